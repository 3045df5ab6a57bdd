//! `maelctl start` and `maelctl restart`: after either, the services run.

use std::collections::BTreeMap;

use maelstrom_admin::api::{Condition, PutOutcome, RestartQuery};

use super::comp;
use super::lifecycle::{self, Services, Waiting};
use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;
use crate::targets::{self, Named, Scope, Target};
use crate::wait::services::{Awaited, Goal, Wait};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl start\n  maelctl start web\n",
    after_help = "The services in `depends_on` start too, and first. A job that they await does not run again."
)]
pub(crate) struct Start {
    #[command(flatten)]
    services: Services,
    #[command(flatten)]
    waiting: Waiting,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl restart web\n  maelctl restart --yes\n",
    after_help = "A direct service stops and starts in the same container, and keeps its files. \
                  Any other component gets new instances, as in an update. A service that is stopped \
                  starts. Dependents restart only if their `depends_on` has `restart: true`."
)]
pub(crate) struct Restart {
    #[command(flatten)]
    services: Services,
    #[command(flatten)]
    confirm: Confirmation,
    /// Replace replicas although they lose the files in their image's VOLUME
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    waiting: Waiting,
}

pub(crate) async fn start(args: &Start, context: &Context) -> Result<(), Failure> {
    let (scope, named) = args.services.resolve(context).await?;
    let components = scope.components(&named, context).await?;
    let targets = targets::load(&scope, &components, true, context).await?;

    bring_up(targets, &named, None, args.waiting, context).await
}

pub(crate) async fn restart(args: &Restart, context: &Context) -> Result<(), Failure> {
    let (scope, named) = args.services.resolve(context).await?;
    let components = scope.components(&named, context).await?;
    let components = with_followers(&scope, components, context).await?;
    let targets = targets::load(&scope, &components, false, context).await?;

    args.services
        .confirm("Restart", &scope, args.confirm.yes, context)?;
    let restart = RestartQuery {
        allow_empty: args.allow_empty,
    };
    bring_up(targets, &named, Some(restart), args.waiting, context).await
}

/// Adds the running services that ask to restart along with one of `components`.
async fn with_followers(
    scope: &Scope,
    mut components: Vec<String>,
    context: &Context,
) -> Result<Vec<String>, Failure> {
    let mut specs = BTreeMap::new();
    for name in &components {
        if let Some(project) = scope.project_of(name)
            && !specs.contains_key(name)
        {
            specs.extend(context.client.project_spec(&project.name).await?.components);
        }
    }

    let mut pending = components.clone();
    while let Some(restarted) = pending.pop() {
        for (name, spec) in &specs {
            let follows = spec.depends_on.get(&restarted).is_some_and(|it| it.restart);
            if follows
                && !components.contains(name)
                && spec.definition["kind"] != "job"
                && !context.client.component(name).await?.stopped
            {
                components.push(name.clone());
                pending.push(name.clone());
            }
        }
    }
    Ok(components)
}

/// Starts or restarts each target after its dependencies, and waits until all run.
async fn bring_up(
    targets: Vec<Target>,
    named: &[Named],
    restart: Option<RestartQuery>,
    waiting: Waiting,
    context: &Context,
) -> Result<(), Failure> {
    // All are looked up first, so that a wrong name changes nothing.
    let targets = targets::sorted(targets, Target::depends_on);
    let mut requests = Vec::new();
    for target in &targets {
        let view = context.client.component(&target.name).await?;
        if restart.is_some() || target.spec.runs {
            lifecycle::check_not_job(&view, named)?;
        }
        let has_instances = view.instances.values().sum::<u32>() > 0;
        if !view.asleep
            && view.definition["kind"] == "worker"
            && view.definition["instances"]["min"] == 0
            && named.iter().any(|it| it.name == view.name)
            && !has_instances
        {
            let name = &view.name;
            return Err(Failure::usage(format!("{name} is scaled to 0"))
                .hint(format!("start it with `maelctl scale {name}=1`")));
        }

        let kind = &view.definition["kind"];
        let is_completed = view.completed > 0 && !has_instances;
        let is_idle = view.stopped || is_completed || kind == "job";
        let restart = restart.filter(|_| !is_idle);

        // Only an event starts the others, unless the start is to wake their project.
        let is_kept = kind == "worker" && view.definition["instances"]["min"] != 0;
        let must_run = kind == "service" || is_kept || (view.asleep && kind != "job");
        let goal = match restart {
            _ if !must_run => Goal::Scale,
            Some(_) => Goal::Restart,
            None => Goal::Start,
        };
        requests.push((restart, goal));
    }

    let mut wait = Wait::new(waiting.time, context);
    let mut responses = Vec::new();
    for (target, (restart, goal)) in targets.iter().zip(requests) {
        wait.until_reached(|other, goal| {
            // A restart is an outage, in which a new instance of the dependent could fail.
            let entry = target.spec.depends_on.get(other);
            entry.is_some_and(|it| it.condition != Condition::Started || goal == Goal::Restart)
        })
        .await?;

        let name = &target.name;
        let response = match &restart {
            Some(query) => {
                comp::retry_while_busy(|| context.client.restart(name, query), context).await??
            }
            None => context.client.set_stopped(name, false).await?,
        };
        context.warn_all(&response.warnings);

        let is_changed = response.changed != PutOutcome::Unchanged;
        let is_named = named.iter().any(|it| it.name == *name);
        wait.add(Awaited::new(name, goal, is_changed, is_named));
        responses.push(response);
    }
    waiting.finish(wait, &responses, context).await
}
