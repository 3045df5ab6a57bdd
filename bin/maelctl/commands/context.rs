//! `maelctl context`: manages named cluster connections.

use clap::Subcommand;
use maelstrom_admin::client::{Client, Target};
use serde::Serialize;

use crate::cli::{self, Confirmation};
use crate::config::{ClientConfig, Contexts, DEFAULT, local_nodes};
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl context add prod ssh://admin@n1.example.com ssh://admin@n2.example.com\n  \
                   maelctl context use prod\n  maelctl --context default ps\n",
    after_help = "SSH connections use your existing keys and `~/.ssh/config`, so the server needs \
                  no additional open port. The remote user must belong to the `maelstrom` group.",
    disable_help_subcommand = true
)]
pub(crate) enum Command {
    /// Save a cluster connection as a context and test the connection
    #[command(
        before_help = "Examples:\n  maelctl context add prod ssh://admin@n1.example.com\n  MAEL_TOKEN=... maelctl context add prod\n"
    )]
    Add {
        /// Name of the context
        #[arg(value_parser = cli::name)]
        name: String,
        /// URLs of one or more nodes. maelctl connects to the first node that is reachable
        /// [default: the addresses in the API token, which is saved with the context]
        #[arg(value_name = "URL", value_delimiter = ',')]
        nodes: Vec<Target>,
    },
    /// Set the current context
    #[command(
        before_help = "Examples:\n  maelctl context use prod\n  maelctl context use default\n"
    )]
    Use {
        /// Name of the context, or `default` for the local node
        name: String,
    },
    /// List contexts
    #[command(before_help = "Examples:\n  maelctl context ls\n")]
    Ls,
    /// Remove a context without affecting its cluster
    #[command(before_help = "Examples:\n  maelctl context rm staging\n")]
    Rm {
        /// Name of the context
        name: String,
        #[command(flatten)]
        confirm: Confirmation,
    },
}

#[derive(Debug, Serialize)]
struct ContextRow {
    name: String,
    nodes: Vec<String>,
    current: bool,
}

fn rows(all: &Contexts) -> Vec<ContextRow> {
    let own = (DEFAULT.to_owned(), local_nodes());
    let current = all.current.as_deref().unwrap_or(DEFAULT);
    let row = |(name, nodes)| ContextRow {
        current: name == current,
        name,
        nodes,
    };
    [own]
        .into_iter()
        .chain(all.contexts.clone())
        .map(row)
        .collect()
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<(), Failure> {
    let mut all = Contexts::read()?;
    let (name, done) = match command {
        Command::Ls => {
            let rows = rows(&all);
            let table = context
                .table(&rows, |row| &row.name)
                .column("NAME", |row| &row.name)
                .column("CURRENT", |row| if row.current { "*" } else { "" })
                .column("NODES", |row| row.nodes.join(","));
            return context.show_table(&serde_json::json!({"items": rows}), &table, "");
        }
        Command::Add { name, .. } | Command::Rm { name, .. } if name == DEFAULT => {
            return Err(Failure::usage(
                "the context name `default` is reserved for the local node",
            ));
        }
        Command::Add { name, nodes } => {
            if nodes.is_empty() && context.token.is_none() {
                return Err(Failure::usage(
                    "a context requires a node URL, or an API token in the MAEL_TOKEN environment variable",
                ));
            }

            let ClientConfig { nodes, .. } =
                ClientConfig::choose(None, &nodes, context.token.as_deref())?;
            check(&nodes, context).await?;

            all.tokens.remove(&name);
            all.tokens
                .extend(context.token.clone().map(|token| (name.clone(), token)));
            all.contexts.insert(
                name.clone(),
                nodes.iter().map(ToString::to_string).collect(),
            );
            let done = format!("added; switch to it with `maelctl context use {name}`");
            (name, done)
        }
        Command::Use { name } => {
            all.nodes(Some(&name))?;
            all.current = Some(name.clone()).filter(|name| name != DEFAULT);
            if std::env::var_os("MAEL_NODE").is_some() {
                context.print_status("warning: MAEL_NODE is set and overrides the current context");
            }
            (name, "is now the current context".to_owned())
        }
        Command::Rm { name, confirm } => {
            context.confirm_removal("context", &[&name], confirm.yes)?;
            if all.contexts.remove(&name).is_none() {
                // Fails with the error for an unknown context.
                all.nodes(Some(&name))?;
            }
            all.tokens.remove(&name);
            all.current.take_if(|current| *current == name);
            (name, "removed".to_owned())
        }
    };

    all.write()?;
    context.show(
        &serde_json::json!({"name": name}),
        &name,
        format!("context {name} {done}"),
    )
}

/// Fails if no node responds, and warns about each unreachable one.
async fn check(nodes: &[Target], context: &Context) -> Result<(), Failure> {
    let mut failures = Vec::new();
    for node in nodes {
        let client = Client::new([node.clone()], context.token.as_deref())?;
        if let Err(error) = client.version().await {
            failures.push(Failure::from(error));
        }
    }

    let last = if failures.len() == nodes.len() {
        failures.pop()
    } else {
        None
    };
    for failure in failures {
        context.print_status(&format!("warning: {}", failure.message));
    }
    last.map_or(Ok(()), Err)
}
