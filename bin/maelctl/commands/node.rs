//! `maelctl node`: node subcommands.

use clap::Subcommand;
use maelstrom::model::node_mode::NodeMode;

use crate::context::Context;
use crate::exit::Failure;

mod label;
mod ls;
mod mode;
mod rm;
mod show;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl node ls\n  maelctl node show node2\n  maelctl node drain node2 --wait\n",
    disable_help_subcommand = true
)]
pub(crate) enum Node {
    /// List nodes
    #[command(
        alias = "list",
        before_help = "Examples:\n  maelctl node ls\n  maelctl node ls -o wide\n"
    )]
    Ls,
    /// Show a node in full
    #[command(aliases = ["get", "inspect", "describe"])]
    Show(show::Args),
    /// Set or remove labels of a node
    Label(label::Label),
    /// Give a node another name
    Rename(label::Rename),
    /// Remove nodes that will not come back
    #[command(aliases = ["delete", "remove"])]
    Rm(rm::Args),
    /// Move all instances away from nodes, and start none there
    Drain(mode::Drain),
    /// Start no new instances on nodes; running ones continue
    #[command(before_help = "Examples:\n  maelctl node cordon node2\n")]
    Cordon(mode::NodeSelector),
    /// Put drained or cordoned nodes back into service
    #[command(before_help = "Examples:\n  maelctl node uncordon node2\n")]
    Uncordon(mode::NodeSelector),
}

pub(crate) async fn run(command: Node, context: &Context) -> Result<(), Failure> {
    match command {
        Node::Ls => ls::run(context).await,
        Node::Show(args) => show::run(&args, context).await,
        Node::Label(args) => label::run(args, context).await,
        Node::Rename(args) => label::rename(args, context).await,
        Node::Rm(args) => rm::run(&args, context).await,
        Node::Drain(args) => mode::drain(&args, context).await,
        Node::Cordon(args) => mode::run(&args, NodeMode::Cordoned, context).await,
        Node::Uncordon(args) => mode::run(&args, NodeMode::Active, context).await,
    }
}
