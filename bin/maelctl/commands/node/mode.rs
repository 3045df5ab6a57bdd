//! `maelctl node drain`, `cordon` and `uncordon`: changes the mode of nodes.

use maelstrom::admin::api::NodeView;
use maelstrom::model::node_mode::NodeMode;

use crate::cli;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::wait::WaitOptions;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node drain node2\n  maelctl node drain node2 --wait --timeout 5m\n",
    after_help = "New requests are routed to other nodes immediately, and instances stop after \
                  their in-flight requests finish. Components that cannot move, such as a database \
                  with a local volume, keep running unless you pass --force. The node remains \
                  drained, even across restarts, until you run `maelctl node uncordon`."
)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    which: NodeSelector,
    /// Wait for the drain to finish, and exit with code 9 if some instances cannot move
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    time: WaitOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct NodeSelector {
    /// Names or IDs of the nodes
    #[arg(required = true, value_name = "NAME", value_parser = cli::name)]
    names: Vec<String>,
    /// Proceed even if no schedulable node would remain. With `maelctl node drain`, --force also
    /// stops components that cannot be rescheduled on another node
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(
    args: &NodeSelector,
    mode: NodeMode,
    context: &Context,
) -> Result<(), Failure> {
    context
        .each(&args.names, async |name| {
            let node = context.client.set_mode(name, mode, args.force).await?;
            show(&node, context)
        })
        .await
}

pub(crate) async fn drain(args: &DrainArgs, context: &Context) -> Result<(), Failure> {
    context
        .each(&args.which.names, async |name| {
            let (mode, force) = (NodeMode::Draining, args.which.force);
            let mut node = context.client.set_mode(name, mode, force).await?;
            warn_bound_components(&node, force, context);
            if args.wait {
                let problem = format!("node {} still runs instances", node.name);
                let hint = "the drain continues; `maelctl ps` lists the instances";
                node = args
                    .time
                    .until(&problem, hint, async || {
                        poll_drained(&node.id, force, context).await
                    })
                    .await?;
            }
            if args.wait && node.instances > 0 {
                return Err(partial_drain_error(&node));
            }
            show(&node, context)
        })
        .await
}

/// Lists the components that only this node can run, due to a volume, a constraint or no other node
/// fitting.
fn warn_bound_components(node: &NodeView, force: bool, context: &Context) {
    let name = &node.name;
    for component in &node.bound {
        let what = if force {
            format!("it stops last, and does not run until `maelctl node uncordon {name}`")
        } else {
            format!("it stays there; `maelctl node drain {name} --force` stops it after all others")
        };
        context.print_status(&format!(
            "component {component} can only run on {name}: {what}"
        ));
    }
}

/// Returns the node once it is drained. A node that is down or has left counts as drained.
async fn poll_drained(
    id: &str,
    force: bool,
    context: &Context,
) -> Result<Option<NodeView>, Failure> {
    let node = context.client.node(id).await?;
    let is_gone = !node.state.is_live();
    let leaving = node.leaving.filter(|_| !force);
    let is_done = node.answered && leaving.unwrap_or(node.instances) == 0;
    Ok((is_gone || is_done).then_some(node))
}

/// Error for a drain that cannot complete without `--force`.
fn partial_drain_error(node: &NodeView) -> Failure {
    let (name, bound) = (&node.name, node.bound.join(", "));
    let text = format!("node {name} still runs {bound}: no other node can run it now");
    Failure::new(Exit::Partial, text).hint(format!(
        "all else has left; `maelctl node drain {name} --force` stops it too, and it does not run until \
         `maelctl node uncordon {name}`"
    ))
}

fn show(node: &NodeView, context: &Context) -> Result<(), Failure> {
    let left = match (node.mode, node.answered, node.instances) {
        (NodeMode::Active, ..) | (_, false, _) => String::new(),
        (_, true, 0) => ", without instances".to_owned(),
        (_, true, 1) => ", with 1 instance".to_owned(),
        (_, true, count) => format!(", with {count} instances"),
    };
    let text = format!("node {} is {}{left}", node.name, node.mode);
    context.show(node, &node.name, text)
}
