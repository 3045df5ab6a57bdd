//! `maelctl ps`: lists instances.

use maelstrom_admin::api::ServicePhase;
use maelstrom_base::id::ComponentName;
use maelstrom_model::instance::InstanceState;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::{age, bytes, optional};
use crate::targets::{self, Scope};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl ps\n  maelctl ps --all-projects\n  maelctl ps hello -o wide\n"
)]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Print only the IDs of the instances, like `-o name`
    #[arg(short, long)]
    quiet: bool,
    /// What happens anyway: the services without an instance are named too
    #[arg(short = 'a', long = "all", hide = true)]
    _all: bool,
}

/// The components that `ps` and `logs` show.
#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Names of services, components or projects [default: the project of this directory, or else all]
    #[arg(value_name = "NAME", value_parser = targets::name, add = names::components())]
    names: Vec<String>,
    /// Show the whole cluster, even in a project's directory
    #[arg(long, conflicts_with_all = ["names", "project_name"])]
    all_projects: bool,
}

impl Selection {
    /// Makes the default the whole cluster, for a command that has a filter of its own.
    pub(super) fn default_to_cluster(&mut self) {
        self.all_projects |= self.names.is_empty();
    }

    /// Returns no components for the whole cluster.
    pub(super) async fn components(
        &self,
        scope: &Scope,
        context: &Context,
    ) -> Result<Vec<String>, Failure> {
        if self.all_projects {
            return Ok(Vec::new());
        }
        let named = scope.resolve_all(&self.names, context).await?;
        scope.components(&named, context).await
    }
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let scope = Scope::gather(context).await?;
    let components = args.selection.components(&scope, context).await?;
    for name in components
        .iter()
        .filter(|it| scope.project_of(it).is_none())
    {
        context.client.component(name).await?;
    }

    let only: Option<ComponentName> = match &components[..] {
        [name] => name.parse().ok(),
        _ => None,
    };
    let mut list = context.client.instances(only.as_ref()).await?;
    list.items
        .retain(|instance| components.is_empty() || components.contains(&instance.component));
    if args.quiet {
        context.warn_missing(&list.missing_nodes);
        return list
            .items
            .iter()
            .try_for_each(|instance| context.print(&instance.id));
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
    for name in &components {
        if list
            .items
            .iter()
            .all(|instance| instance.component != *name)
            && let Ok(view) = context.client.component(name).await
            && view.stopped
        {
            let phase = view.phase;
            let verb = if phase == ServicePhase::Stopped {
                "is"
            } else {
                "has"
            };
            context.print_status(&format!(
                "component {name} {verb} {phase}; start it with `maelctl start {name}`"
            ));
            empty = "no instances";
        }
    }

    let asleep: Vec<_> = scope
        .projects()
        .iter()
        .filter(|project| {
            let is_listed = |name: &String| project.components.contains_key(name);
            project.asleep && (components.is_empty() || components.iter().any(is_listed))
        })
        .map(|project| project.name.as_str())
        .collect();
    if !asleep.is_empty() {
        context.print_status(&format!("asleep until the next use: {}", asleep.join(", ")));
        empty = "no instances";
    }
    context.list(&list, &table, empty)
}
