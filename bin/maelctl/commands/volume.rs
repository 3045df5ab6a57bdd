//! `maelctl volume`: lists the volumes of the cluster, moves them, and removes them.

use clap::Subcommand;
use maelstrom::admin::api::VolumeView;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;

mod move_to;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl volume ls\n  maelctl volume move pgdata node2\n  maelctl volume rm pgdata\n",
    disable_help_subcommand = true
)]
pub(crate) enum Volume {
    /// List volumes on all nodes
    #[command(alias = "list", before_help = "Examples:\n  maelctl volume ls\n")]
    Ls,
    /// Move a volume and the components that mount it to another node
    #[command(alias = "mv")]
    Move(move_to::Args),
    /// Confirm that components may start even though their volume was deleted or recreated outside
    /// Maelstrom
    #[command(
        before_help = "Examples:\n  maelctl volume accept pgdata\n  maelctl volume accept pgdata --on node2\n",
        after_help = "As a safety check against data loss, Maelstrom does not start a component \
                      whose volume `maelctl volume ls` reports as missing or recreated. `maelctl \
                      volume accept` overrides the safety check, so the component starts with the \
                      volume's current contents, or with a new, empty volume if none exists. The \
                      command does not delete any data."
    )]
    Accept(VolumeSelector),
    /// Remove volumes and permanently delete their data
    #[command(
        aliases = ["delete", "remove"],
        before_help = "Examples:\n  maelctl volume rm pgdata\n  maelctl volume rm pgdata --on node2\n",
        after_help = "You cannot remove a volume that a component uses, but you can remove the old \
                      copy left by `maelctl volume move`. If a volume no longer exists on its \
                      node, `maelctl volume rm` deletes the cluster's record of the volume."
    )]
    Rm(VolumeSelector),
}

#[derive(Debug, clap::Args)]
pub(crate) struct VolumeSelector {
    /// Names of the volumes
    #[arg(required = true, add = names::volumes())]
    names: Vec<String>,
    /// Name or ID of the node (required if several nodes have a volume with this name)
    #[arg(long, value_name = "NODE", add = names::nodes())]
    on: Option<String>,
}

pub(crate) async fn run(command: Volume, context: &Context) -> Result<(), Failure> {
    match command {
        Volume::Ls => list(context).await,
        Volume::Move(args) => move_to::run(&args, context).await,
        Volume::Accept(args) => accept(&args, context).await,
        Volume::Rm(args) => remove(&args, context).await,
    }
}

async fn list(context: &Context) -> Result<(), Failure> {
    let list = context.client.volumes().await?;
    let components = |volume: &VolumeView| match volume.components.as_slice() {
        [] => "-".to_owned(),
        components => components.join(","),
    };
    let table = context
        .table(&list.items, |volume| &volume.name)
        .column("NAME", |volume| &volume.name)
        .column("NODE", |volume| &volume.node)
        .column("COMPONENT", components)
        .column("IN USE", |volume| match (volume.moving, volume.stale) {
            _ if volume.recreated => "no (recreated)",
            _ if volume.missing => "no (missing)",
            (true, _) => "moving",
            (false, true) => "no (old copy)",
            (false, false) if volume.in_use => "yes",
            (false, false) => "no",
        });
    context.list(&list, &table, "no volumes")
}

async fn accept(args: &VolumeSelector, context: &Context) -> Result<(), Failure> {
    context
        .each(&args.names, async |name| {
            let volume = context
                .client
                .accept_volume(name, args.on.as_deref())
                .await?;
            let text = format!(
                "volume {name} on node {} accepted; failed starts are retried within 30 s",
                volume.node
            );
            context.show(&volume, &volume.name, text)
        })
        .await
}

async fn remove(args: &VolumeSelector, context: &Context) -> Result<(), Failure> {
    context
        .each(&args.names, async |name| {
            let volume = context
                .client
                .remove_volume(name, args.on.as_deref())
                .await?;
            let text = format!("volume {} on node {} removed", volume.name, volume.node);
            context.show(&volume, &volume.name, text)
        })
        .await
}
