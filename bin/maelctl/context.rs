//! State shared by all commands: the API client and output formatting.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::{SystemTime, UNIX_EPOCH};

use maelstrom_admin::api::{List, PutResponse};
use maelstrom_admin::client::{Client, ClientError};
use maelstrom_base::text::Join;
use maelstrom_base::time::Wall;
use maelstrom_model::terminal::sanitized;
use serde::Serialize;
use tokio::sync::mpsc;

use crate::cli::GlobalOptions;
use crate::config::{ClientConfig, DEFAULT};
use crate::exit::{Exit, Failure};
use crate::output::Format;
use crate::output::{Style, Table, age};

/// Age of the node's cluster view above which lists print a staleness warning. Nodes normally
/// exchange status every second.
const STALE_MS: u64 = 10_000;

pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) token: Option<String>,
    /// The name of the context in use.
    pub(crate) name: Option<String>,
    /// The value of `-p`.
    pub(crate) project: Option<String>,
    pub(crate) format: Format,
    pub(crate) terminal: bool,
    pub(crate) style: Style,
    /// Start time of the command.
    pub(crate) now: Wall,
    /// Takes the output in place of stdout and stderr.
    redirect: Option<mpsc::Sender<String>>,
}

impl Context {
    pub(crate) fn new(
        global: &GlobalOptions,
        ClientConfig {
            nodes,
            token,
            context,
        }: ClientConfig,
    ) -> Result<Self, Failure> {
        let terminal = io::stdout().is_terminal();
        let set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let dumb = crate::terminal::is_dumb();
        let client = Client::new(nodes, token.as_deref())?;
        Ok(Self {
            token,
            name: context,
            project: global.project_name.clone(),
            format: global.output,
            terminal,
            style: Style {
                wide: global.output == Format::Wide,
                headers: !global.no_headers,
                color: terminal && !global.no_color && !set("NO_COLOR") && !dumb,
            },
            ..Self::plain(client, None)
        })
    }

    /// The context of a command that starts now and prints plain text. Text that does not fit into
    /// `redirect` is dropped, so that the command does not depend on its reader.
    #[expect(
        clippy::disallowed_methods,
        reason = "ages are shown relative to when the command was typed"
    )]
    pub(crate) fn plain(client: Client, redirect: Option<mpsc::Sender<String>>) -> Self {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        // The PID plus a nanosecond timestamp is unique across the cluster in practice.
        let call = format!("{}-{}", std::process::id(), now.as_nanos());
        Self {
            client: client.with_call(call.parse().ok()),
            token: None,
            name: None,
            project: None,
            format: Format::Table,
            terminal: false,
            style: Style {
                wide: false,
                headers: true,
                color: false,
            },
            now: Wall::default().after(now),
            redirect,
        }
    }

    /// Names the cluster that the command acts on.
    pub(crate) fn cluster(&self) -> String {
        match &self.name {
            Some(name) if name != DEFAULT => format!("context {name}"),
            _ => self.client.target().to_string(),
        }
    }

    /// Formats the time since an RFC 3339 timestamp, e.g. `3m12s`.
    pub(crate) fn ago(&self, timestamp: &str) -> String {
        let at = Wall::parse(timestamp);
        at.map_or_else(|| "?".to_owned(), |at| age(self.now.0.saturating_sub(at.0)))
    }

    /// Formats the time until an RFC 3339 timestamp.
    pub(crate) fn until(&self, timestamp: &str) -> String {
        let at = Wall::parse(timestamp);
        at.map_or_else(|| "?".to_owned(), |at| age(at.0.saturating_sub(self.now.0)))
    }

    /// Writes data to stdout.
    pub(crate) fn data(&self, bytes: &[u8]) -> Result<(), Failure> {
        if let Some(redirect) = &self.redirect {
            let _ = redirect.try_send(String::from_utf8_lossy(bytes).into_owned());
            return Ok(());
        }

        let mut stdout = io::stdout().lock();
        match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
            Ok(()) => Ok(()),
            // Exit successfully if the reader closed the pipe, as with `| head`.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                Err(Failure::silent(Exit::Ok))
            }
            Err(error) => Err(Failure::other(format!("cannot write to stdout: {error}"))),
        }
    }

    /// Prints a line to stdout.
    pub(crate) fn print(&self, text: impl Display) -> Result<(), Failure> {
        self.data(format!("{text}\n").as_bytes())
    }

    /// Prints a message to stderr.
    pub(crate) fn print_status(&self, text: &str) {
        self.write_status(format!("{}\n", sanitized(text)));
    }

    fn write_status(&self, text: String) {
        // Ignore errors: there is nowhere to report them.
        match &self.redirect {
            Some(redirect) => drop(redirect.try_send(text)),
            None => drop(io::stderr().write_all(text.as_bytes())),
        }
    }

    /// Prints an error to stderr.
    pub(crate) fn print_failure(&self, failure: &Failure) {
        self.write_status(failure.formatted(self.format));
    }

    /// Warns if no other node has a change that the command has made.
    pub(crate) fn warn_unreplicated(&self) {
        if self.client.has_unreplicated_write() {
            self.print_status(
                "warning: the node cannot reach any of its peers, so the change is stored only on \
                 that node until they reconnect; check `maelctl node ls`",
            );
        }
    }

    pub(crate) fn warn_all(&self, warnings: impl IntoIterator<Item = impl Display>) {
        for warning in warnings {
            self.print_status(&format!("warning: {warning}"));
        }
    }

    /// Whether both stdin and stdout are terminals.
    pub(crate) fn is_interactive(&self) -> bool {
        self.terminal && io::stdin().is_terminal()
    }

    /// Prompts for confirmation. Returns true for `y` or `yes`.
    pub(crate) fn confirm(&self, prompt: &str) -> Result<bool, Failure> {
        let failed =
            |error: io::Error| Failure::other(format!("cannot prompt for confirmation: {error}"));
        let mut response = String::new();
        io::stderr().write_all(prompt.as_bytes()).map_err(failed)?;
        io::stdin().read_line(&mut response).map_err(failed)?;
        Ok(matches!(
            response.trim().to_ascii_lowercase().as_str(),
            "y" | "yes"
        ))
    }

    /// Asks for confirmation, unless `yes` is set. Every destructive command calls this.
    pub(crate) fn require_confirmation(&self, prompt: &str, yes: bool) -> Result<(), Failure> {
        if yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(
                Failure::usage("confirmation required, but stdin is not a terminal")
                    .hint("nothing was changed; add --yes to confirm"),
            );
        }

        if self.confirm(&format!("{prompt} [y/N] "))? {
            Ok(())
        } else {
            Err(Failure::other("nothing was changed"))
        }
    }

    /// Asks before removing these resources, unless `yes` is set.
    pub(crate) fn confirm_removal(
        &self,
        kind: &str,
        names: &[impl Display],
        yes: bool,
    ) -> Result<(), Failure> {
        let names = names.iter().join(", ");
        let prompt = format!("Remove {kind} {names}?");
        self.require_confirmation(&prompt, yes)
    }

    /// Prints a value in the selected format: `name` for `-o name`, `text` for human-readable
    /// output.
    pub(crate) fn show(
        &self,
        value: &impl Serialize,
        name: impl Display,
        text: impl Display,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.print(serde_json::to_string_pretty(value).map_err(unprintable)?),
            Format::Yaml => {
                let text = serde_saphyr::to_string(value).map_err(unprintable)?;
                self.data(text.as_bytes())
            }
            Format::Name => self.print(name),
            Format::Table | Format::Wide => self.print(text),
        }
    }

    /// Prints one item of a stream. Like `show`, but emits JSON Lines.
    pub(crate) fn stream(
        &self,
        value: &impl Serialize,
        name: impl Display,
        text: impl Display,
    ) -> Result<(), Failure> {
        if self.format == Format::Json {
            return self.print(serde_json::to_string(value).map_err(unprintable)?);
        }
        self.show(value, name, text)
    }

    /// Creates a table with no columns yet. `name` supplies the `-o name` output.
    pub(crate) fn table<'a, T, N: Display>(
        &self,
        items: &'a [T],
        name: impl Fn(&'a T) -> N,
    ) -> Table<'a, T> {
        Table::new(items, self.style, name)
    }

    /// Prints `value` as `table`, or the `empty` notice if human-readable output has no rows.
    pub(crate) fn show_table<T>(
        &self,
        value: &impl Serialize,
        table: &Table<'_, T>,
        empty: &str,
    ) -> Result<(), Failure> {
        if table.names.is_empty() && !self.format.is_for_scripts() {
            self.print_status(empty);
            return Ok(());
        }
        self.show(value, table.names.join("\n"), table)
    }

    /// Prints a list, and warns if it is stale or incomplete.
    pub(crate) fn list<T: Serialize>(
        &self,
        list: &List<T>,
        table: &Table<'_, T>,
        empty: &str,
    ) -> Result<(), Failure> {
        if list.view_age_ms > STALE_MS {
            self.print_status(&format!(
                "warning: this list may be stale; the node has been out of sync for {}",
                age(list.view_age_ms)
            ));
        }
        self.warn_missing(&list.missing_nodes);
        self.show_table(list, table, empty)
    }

    /// Warns that the output lacks the data of these nodes.
    pub(crate) fn warn_missing(&self, nodes: &[String]) {
        if !nodes.is_empty() {
            let nodes = nodes.join(", ");
            self.print_status(&format!(
                "warning: no response from {nodes}; this output may be incomplete"
            ));
        }
    }

    /// Runs an action for each name, and reports each failure.
    pub(crate) async fn each<N>(
        &self,
        names: &[N],
        mut action: impl AsyncFnMut(&N) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut failures = Vec::new();
        for name in names {
            if let Err(failure) = action(name).await {
                let is_fatal = failure.exit == Exit::Unreachable || failure.is_interrupted();
                if names.len() == 1 || is_fatal {
                    return Err(failure);
                }
                self.print_failure(&failure);
                failures.push(failure.exit);
            }
        }

        match failures[..] {
            [] => Ok(()),
            // If every action failed with the same exit code, exit with that code.
            [first, ..]
                if failures.len() == names.len() && failures.iter().all(|exit| *exit == first) =>
            {
                Err(Failure::silent(first))
            }
            _ => Err(Failure::silent(Exit::Partial)),
        }
    }

    /// Prints the result of a create-or-update request, including its warnings and notes.
    pub(crate) fn put(
        &self,
        kind: &str,
        response: Result<PutResponse, ClientError>,
        dry_run: bool,
    ) -> Result<(), Failure> {
        let response = response?;
        self.warn_all(&response.warnings);
        for note in &response.notes {
            self.print_status(&format!("note: {note}"));
        }

        let mut text = format!("{kind} {} {}", response.name, response.changed);
        if dry_run {
            text.push_str(" (dry run)");
        }
        if self.style.wide {
            text.push_str(&format!(", version {}", response.version));
        }
        self.show(&response, &response.name, text)
    }
}

fn unprintable(error: impl Display) -> Failure {
    Failure::other(format!("cannot format the response: {error}"))
}
