//! `maelctl logs`: prints and searches the output of components, their slow and failed requests, and
//! their access logs.

use std::borrow::Cow;
use std::time::Duration;

use clap::builder::RangedI64ValueParser;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use maelstrom_admin::api::{CONTEXT_MAX, LogLine, LogQuery, TAIL_MAX};
use maelstrom_base::id::InstanceId;
use maelstrom_model::terminal::sanitized;

use super::ps::Selection;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::names;
use crate::output::Format;
use crate::targets::Scope;
use crate::time_spec::{self, TimeSpec};

const EXAMPLES: &str = "\
Examples:
  maelctl logs hello
  maelctl logs -f -n 0 hello
  maelctl logs web db --since 'yesterday 14:00' --until 'yesterday 14:10'
  maelctl logs --since 2d --grep '(?i)error|timeout'
  maelctl logs web --grep ZeroDivisionError -B 20
  maelctl logs --run nightly/2026-11-28T02:00:00Z
  maelctl logs --release shop/3
  maelctl logs shop --requests --since 'yesterday 23:00'
  maelctl logs hello --access --since 1d | goaccess --log-format=COMBINED -
  maelctl logs hello --stream stderr --raw
  maelctl logs hello -o json | jq -r .text
";

/// Time between two looks for new services of a project that is being followed.
const NEW_SERVICE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Stream new log lines as they are written
    #[arg(short, long)]
    follow: bool,
    /// Show logs since this time: 10m, 14:05, "yesterday 14:05", "2026-01-31 14:05" or an RFC 3339
    /// timestamp
    #[arg(long, value_name = "TIME")]
    since: Option<TimeSpec>,
    /// Show logs up to this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<TimeSpec>,
    /// Filter logs by regular expression
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Also show this many lines after each match
    #[arg(short = 'A', long, value_name = "LINES", requires = "grep", value_parser = context_lines())]
    after_context: Option<u32>,
    /// Also show this many lines before each match
    #[arg(short = 'B', long, value_name = "LINES", requires = "grep", value_parser = context_lines())]
    before_context: Option<u32>,
    /// Also show this many lines before and after each match
    #[arg(short = 'C', long, value_name = "LINES", requires = "grep", value_parser = context_lines())]
    context_lines: Option<u32>,
    /// Show the logs of one scheduled run, using an ID from `maelctl es show NAME`
    #[arg(long, value_name = "ID")]
    run: Option<String>,
    /// Show the logs of the instances that one release has started
    #[arg(long, value_name = "PROJECT/NUMBER", conflicts_with = "run")]
    release: Option<String>,
    /// Show the HTTP requests that failed or took a second or more
    #[arg(long, conflicts_with_all = ["stream", "access", "run"])]
    requests: bool,
    /// Show the HTTP access log, which the component's `access_log` field enables
    #[arg(long, conflicts_with_all = ["stream", "instance", "run", "release"])]
    access: bool,
    /// Number of most recent lines to show, or `all` for up to 100000 [default: 100, or all with --since,
    /// --run or --release]
    #[arg(short = 'n', long, value_name = "LINES", value_parser = tail)]
    tail: Option<u32>,
    /// Filter logs by instance
    #[arg(long, value_name = "ID", add = names::instances())]
    instance: Option<InstanceId>,
    /// Filter logs by stream. The `system` stream contains messages from Maelstrom itself
    #[arg(long, value_parser = ["stdout", "stderr", "system"])]
    stream: Option<String>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Omit the node and instance prefix from each line
    #[arg(long, alias = "no-log-prefix")]
    raw: bool,
}

fn tail(text: &str) -> anyhow::Result<u32> {
    let lines = if text == "all" {
        Some(TAIL_MAX)
    } else {
        text.parse().ok()
    };
    let lines = lines.filter(|lines| *lines <= TAIL_MAX);
    lines.ok_or_else(|| anyhow::anyhow!("must be `all`, or a number up to {TAIL_MAX}"))
}

fn context_lines() -> RangedI64ValueParser<u32> {
    (0..=i64::from(CONTEXT_MAX)).into()
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    if context.format == Format::Yaml {
        return Err(Failure::usage("this command does not support -o yaml")
            .hint("use -o json, which prints one object per line"));
    }
    if args.instance.is_some() || args.run.is_some() || args.release.is_some() {
        args.selection.default_to_cluster();
    }

    let (since, until) = time_spec::range(args.since, args.until, context.now)?;
    let mut components = args
        .selection
        .components(&Scope::gather(context).await?, context)
        .await?;

    let query = LogQuery {
        components: Some(components.join(",")),
        since,
        until,
        grep: args.grep.clone(),
        before: args.before_context.or(args.context_lines),
        after: args.after_context.or(args.context_lines),
        run: args.run.clone(),
        release: args.release.clone(),
        page: false,
        tail: args.tail,
        follow: args.follow,
        instance: args.instance.clone(),
        stream: args
            .stream
            .clone()
            .or_else(|| args.access.then(|| "access".to_owned()))
            .or_else(|| args.requests.then(|| "requests".to_owned())),
    };
    if !args.follow {
        return print(query, &args, context).await;
    }

    // A project can get further services, each of which then has its own stream.
    let mut streams = FuturesUnordered::from_iter([print(query.clone(), &args, context)]);
    let mut ticks = tokio::time::interval(NEW_SERVICE_INTERVAL);
    loop {
        tokio::select! {
            Some(ended) = streams.next() => return ended,
            _ = ticks.tick(), if !components.is_empty() => {}
        }

        // The streams report it if the node is gone.
        let Ok(scope) = Scope::gather(context).await else {
            continue;
        };
        for name in args
            .selection
            .components(&scope, context)
            .await
            .unwrap_or_default()
        {
            if !components.contains(&name) {
                let query = LogQuery {
                    components: Some(name.clone()),
                    since: Some(context.now),
                    tail: None,
                    ..query.clone()
                };
                streams.push(print(query, &args, context));
                components.push(name);
            }
        }
    }
}

/// Prints the lines of one query.
async fn print(query: LogQuery, args: &Args, context: &Context) -> Result<(), Failure> {
    let mut lines = context.client.all_logs(&query).await?;
    let mut is_empty = true;
    let mut partial = false;
    while let Some(line) = lines.next().await? {
        partial |= line.missing;
        // Access logs are machine-parsed, so notices go to stderr.
        if line.missing || (line.stream == "system" && line.instance.is_empty()) {
            context.print_status(&line.text);
            continue;
        }

        is_empty = false;
        let text = text(&line, args, context);
        context.stream(&line, &text, &text)?;
    }

    if args.follow {
        context.print_status("the node closed the connection; rerun the command to keep following");
    } else if is_empty && args.tail != Some(0) {
        let names = query.components.unwrap_or_default();
        let names: Vec<_> = names.split_terminator(',').collect();
        context.print_status(&no_lines_message(&names, args));
    }

    if partial {
        Err(Failure::silent(Exit::Partial))
    } else {
        Ok(())
    }
}

fn no_lines_message(names: &[&str], args: &Args) -> String {
    let of = match names {
        [] => String::new(),
        [name] => format!(" for component {name}"),
        names => format!(" for components {}", names.join(", ")),
    };
    if args.requests {
        format!("no slow or failed requests{of}")
    } else if args.access {
        format!(
            "no log lines{of}; if the access log is off, add `x-maelstrom: {{access_log: combined}}` to \
             the service, or outside a project, run `maelctl comp set NAME --access-log combined`"
        )
    } else {
        format!("no log lines{of}")
    }
}

fn text(line: &LogLine, args: &Args, context: &Context) -> String {
    // Strip control characters only when writing to a terminal; files and pipes get the original
    // text.
    let text = if context.terminal {
        sanitized(&line.text)
    } else {
        Cow::Borrowed(line.text.as_str())
    };
    let at = if args.timestamps || args.requests {
        format!("{} ", line.at)
    } else {
        String::new()
    };

    if args.raw || args.access {
        return format!("{at}{text}");
    }
    if args.requests {
        return format!("{at}{} {text}", line.component);
    }
    let mark = if line.stream == "system" { '*' } else { '|' };
    format!("{at}{} {} {mark} {text}", line.node, line.instance)
}
