//! `maelctl top`: the dashboard overview in the terminal.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use maelstrom::admin::api::Overview;
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::cli::Format;
use crate::context::Context;
use crate::exit::Failure;
use crate::terminal::{self, RawMode};

pub(super) mod screen;

use screen::Screen;

const EXAMPLES: &str = "\
Examples:
  maelctl top
  maelctl top --once
  maelctl top --once -o name
  maelctl top --once -o json | jq .rates
";

const AFTER_HELP: &str = "\
    Request and error rates are averaged over the last 10 seconds. Press q to quit. With `-o \
    name`, the command prints one line for each unresolved problem, such as a crashing component, \
    and prints nothing if there is none. In scripts, use `maelctl status`.";

/// Refresh interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Request latency after which the displayed overview is marked stale. Allows for the half second
/// that the node waits for its peers.
const STALE_AFTER: Duration = Duration::from_secs(4);

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// Print one snapshot and exit (the default if stdout is not a terminal or TERM is `dumb`)
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let overview = context.client.overview().await?;
    let is_human_readable = matches!(context.format, Format::Table | Format::Wide);
    if args.once || !is_human_readable || !context.terminal || terminal::is_dumb() {
        let screen = Screen::new(&overview, context.style, columns(context));
        let mut keys = screen.problems.iter().map(|problem| &problem.key);
        if context.format == Format::Name {
            return keys.try_for_each(|key| context.print(key));
        }
        return context.show(&overview, "", screen.lines(usize::MAX).join("\n"));
    }
    let _raw = RawMode::enter();
    // Enter the alternate screen and hide the cursor.
    context.data(b"\x1b[?1049h\x1b[?25l")?;
    let result = tokio::select! {
        failed = watch(overview, context) => failed,
        () = quit() => Ok(()),
    };
    context.data(b"\x1b[?25h\x1b[?1049l")?;
    result
}

pub(super) fn columns(context: &Context) -> usize {
    if context.terminal {
        terminal::size().columns.into()
    } else {
        usize::MAX
    }
}

/// Fetches and redraws the overview periodically, marking it stale while requests fail.
async fn watch(mut overview: Overview, context: &Context) -> Result<(), Failure> {
    loop {
        draw(&overview, None, context)?;
        sleep(REFRESH_INTERVAL).await;
        overview = loop {
            // Keep the request alive past the timeout: the client may be failing over to another
            // node.
            let mut request = std::pin::pin!(context.client.overview());
            let response = match timeout(STALE_AFTER, &mut request).await {
                Ok(response) => response,
                Err(_) => {
                    draw(&overview, Some("the node is not responding"), context)?;
                    request.await
                }
            };
            match response {
                Ok(overview) => break overview,
                Err(error) => draw(&overview, Some(&error.to_string()), context)?,
            }
            sleep(REFRESH_INTERVAL).await;
        };
    }
}

fn draw(overview: &Overview, stale_reason: Option<&str>, context: &Context) -> Result<(), Failure> {
    let mut screen = Screen::new(overview, context.style, columns(context));
    screen.stale_reason = stale_reason;
    let lines = screen.lines(terminal::size().rows.into());
    // Each line is erased just before it is written, so nothing flickers.
    let text = lines.join("\r\n\x1b[K");
    context.data(format!("\x1b[H\x1b[K{text}\x1b[J").as_bytes())
}

/// Waits for q, Ctrl-C, Ctrl-D or a termination signal.
async fn quit() {
    let key = async {
        if !io::stdin().is_terminal() {
            std::future::pending::<()>().await;
        }
        let mut keys = tokio::io::stdin();
        while !matches!(keys.read_u8().await, Ok(b'q' | 3 | 4) | Err(_)) {}
    };
    let terminated = async { signal(SignalKind::terminate()).ok()?.recv().await };
    tokio::select! {
        () = key => {}
        Some(()) = terminated => {}
        Ok(()) = tokio::signal::ctrl_c() => {}
    }
}
