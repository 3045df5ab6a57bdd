//! `maelctl node unfence`: overrides the boot fence of a node.

use crate::cli;
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node unfence node1\n",
    after_help = "In a cluster of three or more nodes, a node that boots starts no components with \
                  volumes until it has synced with a majority. This command lifts that restriction \
                  until the daemon restarts. If a volume was restored on another node in the \
                  meantime, writes to this node's copy are no longer served once the nodes reconnect. \
                  It also starts the node's projects that have failover. Make sure first that the \
                  other nodes are off and not just cut off, or such a project runs twice."
)]
pub(crate) struct Args {
    /// Name or ID of the node
    #[arg(value_parser = cli::name)]
    name: String,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    context.print_status(
        "warning: if the other nodes are only cut off, volumes and projects with failover may now be in use twice",
    );
    let node = context.client.unfence_node(&args.name).await?;
    context.show(&node, &node.name, format!("node {} unfenced", node.name))
}
