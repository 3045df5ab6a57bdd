//! `maelctl comp show`: prints the details of a component.

use maelstrom_admin::api::{ComponentView, NodeBindingView, RolloutState, RolloutView};
use maelstrom_model::Component;
use serde_json::Value;

use crate::commands::comp::ls;
use crate::commands::comp::metrics::ComponentMetrics;
use crate::commands::events;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::{DetailView, optional};
use crate::targets;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl comp show hello\n  maelctl comp show hello -o yaml\n"
)]
pub(crate) struct Args {
    /// Name of the component
    #[arg(value_parser = targets::name, add = names::components())]
    name: String,
    /// Also show the fields that have their default values
    #[arg(long)]
    all: bool,
}

/// Returns the component's definition without default values, suitable for editing and passing to
/// `maelctl comp put`.
fn brief(component: &ComponentView) -> Value {
    let name = component.name.parse().ok();
    let brief = name.and_then(|name| Component::brief(&name, &component.definition));
    brief.unwrap_or_else(|| component.definition.clone())
}

/// Says how to pin a component to another node, in the way that it was deployed.
pub(in crate::commands) fn repin_advice(component: &ComponentView) -> String {
    let mut bindings = component.home.iter();
    let has_data = bindings.any(|it| !it.volumes.is_empty() || !it.paths.is_empty());
    let flag = if has_data { " --allow-empty" } else { "" };
    match &component.project {
        Some(_) => format!(
            "add `x-maelstrom: {{constraints: [node=OTHER]}}` to its service and run `maelctl deploy{flag}`"
        ),
        None => format!(
            "run `maelctl comp set {} --constraint node=OTHER{flag}`",
            component.name
        ),
    }
}

/// Describes a rollout that is in progress or has failed.
fn describe_rollout(rollout: &RolloutView) -> String {
    if matches!(
        rollout.state.known(),
        Some(RolloutState::Done | RolloutState::Stopped)
    ) {
        return String::new();
    }
    let bake = rollout.bake.map(|bake| match bake.answers {
        0 => "\nbake time: no requests yet".to_owned(),
        total => format!("\nbake time: {} of {total} requests failed", bake.failed),
    });
    rollout.status.output.after(&rollout.message) + &optional(bake)
}

/// Describes a component's node binding and its reason.
fn describe_binding(component: &ComponentView, binding: &NodeBindingView) -> String {
    let NodeBindingView { id, node, .. } = binding;
    let reason = match binding.volumes.as_slice() {
        [] if binding.paths.is_empty() => match &component.project {
            Some(project) if component.definition["publish"][0].is_null() => {
                format!("runs with the other services and the volumes of project {project}")
            }
            _ => "required by a placement constraint or published ports".to_owned(),
        },
        [] => format!("stores host path {}", binding.paths.join(", ")),
        volumes => format!("stores volume {}", volumes.join(", ")),
    };

    let removed = if binding.removed && !binding.volumes.is_empty() {
        format!(
            "; the node was removed, so the component cannot start until the host rejoins or you \
             restore a snapshot with `maelctl volume restore {}`",
            binding.volumes.join(" ")
        )
    } else if binding.removed {
        format!(
            "; the node was removed, so the component cannot start until the host rejoins. To \
             start the component on another node without its existing data, {}",
            repin_advice(component)
        )
    } else {
        String::new()
    };

    format!("{node} ({id}): {reason}{removed}")
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand([&mut args.name], context).await?;
    let component = context.client.component(&args.name).await?;
    let (rollout, recent, metrics) = tokio::join!(
        context.client.rollout(&component.name),
        ls::RecentMetrics::fetch(context),
        ComponentMetrics::fetch(&component.name, context)
    );

    let updated = context.ago(&component.updated_at);
    let mut details = DetailView::default();
    details
        .field("name", &component.name)
        .field("in project", optional(component.project.as_ref()))
        .field("state", ls::state(&component));
    if let Some(problem) = &component.problem {
        let phase = &problem.phase;
        let at = context.ago(&problem.at);
        let text = format!("{} (phase {phase}, {at} ago)", problem.message);
        details.field("problem", text);
        details.field("last output", problem.log.join("\n"));
    }

    details
        .field("rollout", describe_rollout(&rollout?))
        .field("instances", ls::instances(&component))
        .field("waiting", component.waiting)
        .field("limit", optional(component.limit.as_ref()))
        .field("requests", recent.sentence(&component));
    metrics.describe(&mut details, context.style);
    details
        .field("sources", component.sources.join(", "))
        .field(
            "pinned to",
            optional(
                component
                    .home
                    .as_ref()
                    .map(|at| describe_binding(&component, at)),
            ),
        );

    let events = component.events.iter().map(|event| {
        let at = context.ago(&event.at);
        let subject = events::subject(event);
        format!(
            "{at} ago on {}: {subject} {}: {}",
            event.node,
            event.kind,
            event.output.after(&event.text)
        )
    });
    details.field("events", events.collect::<Vec<_>>().join("\n"));

    if let Some(conflict) = &component.conflict {
        let mut others = String::new();
        for (other, definition) in conflict.others.iter().zip(&conflict.definitions) {
            others += &format!("\n{other}");
            if !definition.is_null() {
                others += &format!(": {definition}");
            }
        }
        details.conflict("definition", &format!("Conflicting version:{others}"));
    }

    let definition = if args.all {
        component.definition.clone()
    } else {
        brief(&component)
    };
    details
        .field("updated", format!("{updated} ago"))
        .field("version", &component.version)
        .definition(&definition);

    let shown = ComponentView {
        definition,
        ..component
    };
    context.show(&shown, &shown.name, details)
}
