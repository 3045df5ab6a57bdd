//! `maelctl node set`: changes the labels or the name of a node.

use maelstrom_admin::api::NodeChange;

use super::ls;
use crate::context::Context;
use crate::exit::Failure;
use crate::{cli, names};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node set node2 --label zone=a --label disk=ssd\n  maelctl node set node2 --unset-label disk\n  maelctl node set ip-10-0-0-5 --name db1\n",
    after_help = "Components select nodes by label with --constraint. Labels set with this command \
                  override the labels in the node configuration. Components that are pinned to a \
                  node stay on that node when you rename it. Logs and events show the new name \
                  after you reload maelstromd on that node.",
    group = clap::ArgGroup::new("change").required(true).multiple(true)
)]
pub(crate) struct Args {
    /// Name or ID of the node
    #[arg(value_name = "NODE", value_parser = cli::name, add = names::nodes())]
    which: String,
    /// Set a label (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = cli::pair, group = "change")]
    label: Vec<(String, String)>,
    /// Remove a label (repeatable)
    #[arg(long, value_name = "KEY", group = "change")]
    unset_label: Vec<String>,
    /// Rename the node
    #[arg(long, value_parser = cli::name, group = "change")]
    name: Option<String>,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let unset = args.unset_label.into_iter().map(|key| (key, None));
    let set = args
        .label
        .into_iter()
        .map(|(key, value)| (key, Some(value)));
    let change = NodeChange {
        name: args.name,
        labels: unset.chain(set).collect(),
    };
    let node = context.client.change_node(&args.which, &change).await?;

    let labels = if node.labels.is_empty() {
        "no labels".to_owned()
    } else {
        ls::labels(&node)
    };
    let text = match change.name {
        Some(name) => format!("node {} renamed to {name}, with {labels}", args.which),
        None => format!("node {} has {labels}", node.name),
    };
    context.show(&node, &node.name, text)
}
