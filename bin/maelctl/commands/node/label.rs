//! `maelctl node label` and `maelctl node rename`.

use maelstrom::admin::api::{NodeChange, NodeView};

use crate::cli;
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node label node2 zone=a disk=ssd\n  maelctl node label node2 disk-\n",
    after_help = "Components select nodes by label with --constraint. Labels set with this command \
                  override the labels in the node configuration."
)]
pub(crate) struct LabelArgs {
    /// Name or ID of the node
    #[arg(value_parser = cli::name)]
    name: String,
    /// KEY=VALUE sets a label, and KEY- removes one
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, Option<String>)>,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node rename ip-10-0-0-5 db1\n",
    after_help = "Components that are pinned to a node stay on that node when you rename it. Logs \
                  and events show the new node name after you reload maelstromd on that node."
)]
pub(crate) struct RenameArgs {
    /// Name or ID of the node
    #[arg(value_parser = cli::name)]
    name: String,
    /// New name of the node
    #[arg(value_parser = cli::name)]
    new: String,
}

fn label(text: &str) -> Result<(String, Option<String>), &'static str> {
    let set = text
        .split_once('=')
        .map(|(key, value)| (key.to_owned(), Some(value.to_owned())));
    set.or_else(|| Some((text.strip_suffix('-')?.to_owned(), None)))
        .ok_or("must be KEY=VALUE, or KEY- to remove a label")
}

/// Formats a node's labels as comma-separated `key=value` pairs.
pub(super) fn all(node: &NodeView) -> String {
    Vec::from_iter(
        node.labels
            .iter()
            .map(|(key, value)| format!("{key}={value}")),
    )
    .join(",")
}

pub(crate) async fn run(
    LabelArgs { name, labels }: LabelArgs,
    context: &Context,
) -> Result<(), Failure> {
    let change = NodeChange {
        name: None,
        labels: labels.into_iter().collect(),
    };
    let node = context.client.change_node(&name, &change).await?;
    let labels = if node.labels.is_empty() {
        "no labels".to_owned()
    } else {
        all(&node)
    };
    context.show(
        &node,
        &node.name,
        format!("node {} has {labels}", node.name),
    )
}

pub(crate) async fn rename(
    RenameArgs { name, new }: RenameArgs,
    context: &Context,
) -> Result<(), Failure> {
    let change = NodeChange {
        name: Some(new),
        ..NodeChange::default()
    };
    let node = context.client.change_node(&name, &change).await?;
    context.show(
        &node,
        &node.name,
        format!("node {name} renamed to {}", node.name),
    )
}
