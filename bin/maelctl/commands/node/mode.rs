//! `maelctl node drain`, `cordon` and `uncordon`: changes the mode of nodes.

use std::collections::BTreeSet;

use maelstrom_admin::api::{ComponentView, ModeQuery, NodeView, ProposedMove};
use maelstrom_model::node_mode::NodeMode;
use maelstrom_model::terminal::sanitized;

use crate::cli;
use crate::commands::comp::repin_advice;
use crate::commands::volume::move_to;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::wait::WaitOptions;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node drain node2\n  maelctl node drain node2 --wait --timeout 5m\n  maelctl node drain node2 --move-volumes --wait\n",
    after_help = "An instance serves until its replacement on another node is ready, and stops after \
                  its in-flight requests finish. Components that cannot move, such as a database \
                  with a local volume, keep running unless you move their volumes or pass --force. \
                  In a terminal, maelctl offers to move the volumes, and the projects that publish \
                  ports, whose clients then need the new address. A container that moves is \
                  recreated, and loses its files outside volumes. The node remains \
                  drained, even across restarts, until you run `maelctl node uncordon`."
)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    which: NodeSelector,
    /// Wait for the drain to finish, and exit with code 9 if some instances cannot move
    #[arg(long)]
    wait: bool,
    /// Move the node's volumes to other nodes without prompting. The volumes of a project move to
    /// the same node, and their components are stopped for the end of the copy. Stale copies on that node
    /// are saved as snapshots, and replaced. If published ports would move too, also pass --yes
    #[arg(long)]
    move_volumes: bool,
    /// Answer yes to all prompts: move the node's volumes and published ports (unless you pass --force)
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    time: WaitOptions,
}

impl DrainArgs {
    /// Whether volumes move without a prompt. With --force, there is no prompt for --yes to answer.
    fn moves_volumes(&self) -> bool {
        self.move_volumes || (self.yes && !self.which.force)
    }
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

impl NodeSelector {
    const fn query(&self) -> ModeQuery {
        ModeQuery {
            force: self.force,
            move_project: None,
        }
    }
}

pub(crate) async fn run(
    args: &NodeSelector,
    mode: NodeMode,
    context: &Context,
) -> Result<(), Failure> {
    context
        .each(&args.names, async |name| {
            let node = context.client.set_mode(name, mode, &args.query()).await?;
            show(&node, context)
        })
        .await
}

pub(crate) async fn drain(args: &DrainArgs, context: &Context) -> Result<(), Failure> {
    if args.moves_volumes() {
        // Keep volumes from moving to a node that is drained next. Errors recur in its own drain.
        for name in args.which.names.iter().skip(1) {
            let _ = context
                .client
                .set_mode(name, NodeMode::Draining, &args.which.query())
                .await;
        }
    }

    context
        .each(&args.which.names, async |name| {
            let mode = NodeMode::Draining;
            let force = args.which.force;
            let mut node = context.client.set_mode(name, mode, &args.which.query()).await?;
            offer_moves(&mut node, args, context).await?;
            warn_bound_components(&node, force, context).await;

            // Only the response to the drain request proposes moves.
            let can_move = node.proposed_moves.iter().any(|proposal| proposal.to.is_some());
            if args.wait {
                let problem = format!("node {} still has running instances, or uploads or snapshots to copy", node.name);
                let mut copies = 0;
                let hint = "the drain continues in the background; list the remaining instances with `maelctl ps`, and failed copies with `maelctl node show NODE`";
                node = args
                    .time
                    .until(&problem, hint, async || {
                        poll_drained(&node.id, force, &mut copies, context).await
                    })
                    .await?;
            }

            if !args.wait {
                show(&node, context)
            } else if node.instances > 0 {
                Err(partial_drain_error(&node, can_move))
            } else {
                context.show(&node, &node.name, format!("node {} is drained", node.name))
            }
        })
        .await
}

/// Performs the proposed moves that the user agrees to, and removes them from `node`.
async fn offer_moves(
    node: &mut NodeView,
    args: &DrainArgs,
    context: &Context,
) -> Result<(), Failure> {
    let name = node.name.clone();
    for proposal in node.proposed_moves.clone() {
        let subject = match &proposal.project {
            Some(project) => format!("project {project}"),
            None => format!("volume {}", proposal.volumes.join(", ")),
        };
        let Some(to) = &proposal.to else {
            let problem = proposal.problem.unwrap_or_default();
            context.print_status(&format!("cannot move {subject}: {problem}"));
            continue;
        };

        if !agrees(
            &proposal,
            &format!("{subject} to node {to}"),
            &name,
            args,
            context,
        )? {
            continue;
        }

        if proposal.project.is_some() {
            let query = ModeQuery {
                move_project: proposal.project.clone(),
                ..args.which.query()
            };
            let moved = context
                .client
                .set_mode(&node.id, NodeMode::Draining, &query)
                .await?;
            node.bound = moved.bound;
        }

        let mut remaining: BTreeSet<_> = proposal.volumes.iter().collect();
        while let Some(volume) = remaining.pop_first() {
            let moved = move_to::move_volume(volume, to, context).await?;
            context.print_status(&move_to::summary(volume, &moved));
            remaining.retain(|volume| !moved.volumes.contains(volume));
            node.bound
                .retain(|component| !moved.components.contains(component));
        }

        for component in &proposal.publishers {
            context.print_status(&format!(
                "the published ports of {component} move to node {to}; point DNS and clients there"
            ));
        }
        node.proposed_moves.retain(|other| *other != proposal);
    }

    if args.moves_volumes() && node.proposed_moves.iter().any(|it| it.project.is_none()) {
        let text = format!(
            "node {name} is draining, but still stores volumes that have not been moved; the lines above say why"
        );
        return Err(Failure::new(Exit::Partial, text));
    }
    Ok(())
}

/// Asks for a move off `node`, unless flags have answered. `what` is its subject and destination.
fn agrees(
    proposal: &ProposedMove,
    what: &str,
    node: &str,
    args: &DrainArgs,
    context: &Context,
) -> Result<bool, Failure> {
    let (effect, flag) = match &proposal.publishers[..] {
        [] => (String::new(), "--move-volumes"),
        all => (
            format!(
                ", which changes the address of the ports that {} publishes",
                all.join(" and ")
            ),
            "--yes",
        ),
    };
    let is_given = args.moves_volumes() && (args.yes || proposal.publishers.is_empty());
    let prompt = format!(
        "Move {what}{effect}? Its components are stopped for the end of the copy, and lose their files \
         outside volumes. [y/N] "
    );

    // With --force, the user has already chosen to stop the components instead.
    let may_prompt = context.is_interactive() && !args.which.force;
    let agrees = is_given || (may_prompt && context.confirm(&sanitized(&prompt))?);
    if !agrees {
        context.print_status(&format!(
            "to move {what}{effect}, run `maelctl node drain {node} {flag}`"
        ));
    }
    Ok(agrees)
}

/// Lists the components that only this node can run, due to a volume, a constraint or no other node
/// fitting.
async fn warn_bound_components(node: &NodeView, force: bool, context: &Context) {
    let name = &node.name;
    for component in &node.bound {
        let what = if force {
            format!(
                "the component will be stopped at the end of the drain, and will remain stopped until you run `maelctl node uncordon {name}`"
            )
        } else {
            format!("it keeps running there; to stop it, run `maelctl node drain {name} --force`")
        };
        context.print_status(&format!(
            "component {component} can only run on {name}: {what}"
        ));
        if let Ok(view) = context.client.component(component).await
            && is_pinned_by_ports(&view)
        {
            context.print_status(&format!(
                "component {component} is pinned to node {name} because it publishes ports there; to move the \
                 component, {}, then point the clients to the new node",
                repin_advice(&view)
            ));
        }
    }
}

/// Whether neither data, a constraint nor a project explains the component's node binding.
fn is_pinned_by_ports(view: &ComponentView) -> bool {
    let constraints = view.definition["constraints"].as_array();
    let binding = view.home.as_ref();
    constraints.is_none_or(Vec::is_empty)
        && view.definition["project"].is_null()
        && binding.is_some_and(|binding| binding.volumes.is_empty() && binding.paths.is_empty())
}

/// Returns the node once it is drained. A node that is down or has left counts as drained.
/// Reports when the number of `copies` changes: of the uploads and snapshots that only it has.
async fn poll_drained(
    id: &str,
    force: bool,
    copies: &mut usize,
    context: &Context,
) -> Result<Option<NodeView>, Failure> {
    let node = context.client.node(id).await?;
    let is_gone = !node.state.is_live();
    let leaving = if force { None } else { node.leaving };

    if is_gone && *copies > 0 {
        let text = format!(
            "node {} went away before its uploads and snapshots were copied",
            node.name
        );
        return Err(Failure::other(text).hint("start the node, and drain it again"));
    }

    let reported = node.uploads.map(|it| it + node.snapshots.unwrap_or(0));
    let left = reported.unwrap_or(*copies);
    if std::mem::replace(copies, left) != left && left > 0 {
        context.print_status(&format!(
            "copying uploads and snapshots to other nodes: {left} left"
        ));
    }

    // The node counts them only once it has learned of the drain.
    let is_done = leaving.unwrap_or(node.instances) == 0 && reported == Some(0);
    Ok((is_gone || is_done).then_some(node))
}

/// Error for a drain that leaves pinned components behind.
fn partial_drain_error(node: &NodeView, can_move: bool) -> Failure {
    let name = &node.name;
    let bound = node.bound.join(", ");
    let text =
        format!("drain incomplete: node {name} still runs {bound}, which no other node can run");
    let remedy = if can_move {
        format!(
            "move the volumes with `maelctl node drain {name} --move-volumes` (with `--yes`, also published ports), or "
        )
    } else {
        String::new()
    };

    Failure::new(Exit::Partial, text).hint(format!(
        "all other instances were drained; {remedy}use `maelctl node drain {name} --force` to \
         stop the remaining instances, which then stay stopped until you run `maelctl node uncordon {name}`"
    ))
}

fn show(node: &NodeView, context: &Context) -> Result<(), Failure> {
    let left = match (node.mode.known(), node.answered, node.instances) {
        (Some(NodeMode::Active), ..) | (_, false, _) => String::new(),
        (_, true, 0) => ", with no instances".to_owned(),
        (_, true, 1) => ", with 1 instance".to_owned(),
        (_, true, count) => format!(", with {count} instances"),
    };
    let text = format!("node {} is {}{left}", node.name, node.mode);
    context.show(node, &node.name, text)
}
