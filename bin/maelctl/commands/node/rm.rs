//! `maelctl node rm`: removes nodes that will not come back.

use maelstrom_admin::api::NodeView;

use crate::cli::{self, Confirmation};
use crate::commands::comp::repin_advice;
use crate::context::Context;
use crate::exit::Failure;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node rm node2\n",
    after_help = "Only nodes in the `down` or `left` state can be removed. The node's logs and \
                  metrics are no longer available afterwards. A removed node can \
                  never rejoin with the same node ID. Removing a node also invalidates all \
                  existing join tokens. If someone else may have access to the node's disk, also \
                  run `maelctl cluster rotate`. To reuse the machine, join it again with an empty \
                  data directory and a new token. Components whose volumes are on the removed \
                  machine stay stopped until it rejoins or you run `maelctl volume restore`."
)]
pub(crate) struct Args {
    /// Names or IDs of the nodes
    #[arg(required = true, value_parser = cli::name)]
    names: Vec<String>,
    /// Remove a node even if it has the only copy of a snapshot
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: Confirmation,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    warn_about_volumes(&args.names, context).await?;

    let prompt = format!("Permanently remove node {}?", args.names.join(", "));
    context.require_confirmation(&prompt, args.confirm.yes)?;
    context
        .each(&args.names, async |name| {
            let node = context.client.remove_node(name, args.force).await?;
            context.show(&node, &node.name, format!("node {} removed", node.name))?;
            warn_stranded_components(&node, context).await
        })
        .await
}

/// Names the volumes whose current data would be lost with these nodes.
async fn warn_about_volumes(nodes: &[String], context: &Context) -> Result<(), Failure> {
    for volume in context.client.volumes().await?.items {
        if !volume.stale && (nodes.contains(&volume.node) || nodes.contains(&volume.node_id)) {
            context.print_status(&format!(
                "warning: node {} has the only current copy of volume {name}; `maelctl volume show \
                 {name}` lists the snapshots that can replace it",
                volume.node,
                name = volume.name,
            ));
        }
    }
    Ok(())
}

/// Warns about components whose data was on the removed node.
async fn warn_stranded_components(node: &NodeView, context: &Context) -> Result<(), Failure> {
    for component in context.client.components().await?.items {
        let binding = component
            .home
            .as_ref()
            .filter(|binding| binding.id == node.id);
        let Some(binding) = binding else { continue };

        if let Some(project) = &component.project
            && let Ok(view) = context.client.project(project).await
            && view.failover.is_some_and(|failover| failover.ready)
        {
            let name = &component.name;
            context.print_status(&format!(
                "component {name} will fail over; no command is needed"
            ));
            continue;
        }

        if binding.volumes.is_empty() {
            if !binding.paths.is_empty() {
                context.print_status(&format!(
                    "component {name} cannot start: its data is on removed node {node} (host path \
                     {paths}). Rejoin that host to the cluster, or, to start the component on another \
                     node without that data, {advice}",
                    advice = repin_advice(&component),
                    name = component.name,
                    node = binding.node,
                    paths = binding.paths.join(", "),
                ));
            }
            continue;
        }

        context.print_status(&format!(
            "component {name} cannot start: its data is on removed node {node} (volume \
             {volumes}). Rejoin that host to the cluster, or restore the latest snapshot on \
             another node with `maelctl volume restore {volumes}`",
            name = component.name,
            node = binding.node,
            volumes = binding.volumes.join(" "),
        ));
    }
    Ok(())
}
