//! `maelctl ps`: lists instances.

use maelstrom_base::id::ComponentName;
use maelstrom_model::instance::InstanceState;

use super::targets::Target;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::{age, bytes, optional};

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl ps\n  maelctl ps hello -o wide\n")]
pub(crate) struct Args {
    /// Filter instances by project or component
    #[arg(value_name = "NAME", add = names::components())]
    component: Option<ComponentName>,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let names: Vec<_> = args.component.iter().map(ToString::to_string).collect();
    let targets = super::targets::resolve(&names, context).await?;
    let is_project = targets.iter().any(|target| target.spec.is_some());
    let first_target = if is_project { None } else { targets.first() };
    let component: Option<ComponentName> = first_target.and_then(|target| target.name.parse().ok());
    let mut list = context.client.instances(component.as_ref()).await?;
    if is_project {
        list.items.retain(|instance| {
            targets
                .iter()
                .any(|target| target.name == instance.component)
        });
    }
    let table = context
        .table(&list.items, |instance| &instance.id)
        .column("INSTANCE", |instance| &instance.id)
        .wide("COMPONENT", |instance| &instance.component)
        .column("STATE", |instance| {
            if instance.unhealthy && instance.state == InstanceState::Ready {
                "unhealthy".to_owned()
            } else {
                instance.state.to_string()
            }
        })
        .column("NODE", |instance| &instance.node)
        .column("IN-FLIGHT", |instance| instance.in_flight)
        .column("CONNECTED", |instance| instance.connections)
        .column("MEMORY", |instance| optional(instance.memory.map(bytes)))
        .column("SERVED", |instance| instance.served)
        .column("LAST-USED", |instance| {
            optional(instance.last_used_ms_ago.map(age))
        })
        .wide("ADDRESS", |instance| optional(instance.address.as_ref()))
        .wide("RUNTIME", |instance| &instance.runtime)
        .wide("HANDLE", |instance| optional(instance.handle.as_ref()))
        .wide("VERSION", |instance| &instance.version)
        .column("AGE", |instance| context.ago(&instance.started_at));
    let mut empty = "no instances; to start one, send a request or run `maelctl invoke NAME`";
    for name in targets.iter().map(|target| &target.name) {
        if list
            .items
            .iter()
            .all(|instance| instance.component != *name)
            && let Ok(view) = context.client.component(name).await
            && view.stopped
        {
            let state = if view.completed > 0 {
                "has completed"
            } else {
                "is stopped"
            };
            context.print_status(&format!(
                "component {name} {state}; start it with `maelctl start {name}`"
            ));
            empty = "no instances";
        }
    }
    let projects = context.client.projects().await?.items;
    let asleep: Vec<_> = projects
        .iter()
        .filter(|project| {
            let is_listed = |target: &Target| project.components.contains_key(&target.name);
            project.asleep && (targets.is_empty() || targets.iter().any(is_listed))
        })
        .map(|project| project.name.as_str())
        .collect();
    if !asleep.is_empty() {
        context.print_status(&format!("asleep until the next use: {}", asleep.join(", ")));
        empty = "no instances";
    }
    context.list(&list, &table, empty)
}
