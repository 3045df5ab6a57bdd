//! `maelctl node`: node subcommands.

use clap::Subcommand;
use maelstrom_model::node_mode::NodeMode;

use crate::context::Context;
use crate::exit::Failure;
use crate::provision::add;

mod ls;
mod mode;
mod rm;
mod set;
mod show;
mod unfence;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl node ls\n  maelctl node show node2\n  maelctl node drain node2 --wait\n",
    disable_help_subcommand = true
)]
pub(crate) enum NodeCommand {
    /// List nodes
    #[command(before_help = "Examples:\n  maelctl node ls\n  maelctl node ls -o wide\n")]
    Ls,
    /// Show the details of a node
    Show(show::Args),
    /// Install Maelstrom on hosts over SSH, and join them to the cluster
    Add(add::Args),
    /// Change the labels or the name of a node
    Set(set::Args),
    /// Permanently remove nodes from the cluster
    Rm(rm::Args),
    /// Mark nodes as unschedulable and move their instances to other nodes
    Drain(mode::DrainArgs),
    /// Mark nodes as unschedulable without stopping their instances
    #[command(before_help = "Examples:\n  maelctl node cordon node2\n")]
    Cordon(mode::NodeSelector),
    /// Mark drained or cordoned nodes as schedulable again
    #[command(before_help = "Examples:\n  maelctl node uncordon node2\n")]
    Uncordon(mode::NodeSelector),
    /// Let a node use its volumes, and run its projects with failover, without a majority of the nodes
    Unfence(unfence::Args),
}

pub(crate) async fn run(command: NodeCommand, context: &Context) -> Result<(), Failure> {
    match command {
        NodeCommand::Ls => ls::run(context).await,
        NodeCommand::Show(args) => show::run(&args, context).await,
        NodeCommand::Add(args) => add::run(&args, context).await,
        NodeCommand::Set(args) => set::run(args, context).await,
        NodeCommand::Rm(args) => rm::run(&args, context).await,
        NodeCommand::Drain(args) => mode::drain(&args, context).await,
        NodeCommand::Cordon(args) => mode::run(&args, NodeMode::Cordoned, context).await,
        NodeCommand::Uncordon(args) => mode::run(&args, NodeMode::Active, context).await,
        NodeCommand::Unfence(args) => unfence::run(&args, context).await,
    }
}
