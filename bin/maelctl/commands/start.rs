//! `maelctl start` and `maelctl restart`: after either, the services run.

use std::time::Duration;

use maelstrom_admin::api::{Condition, PutQuery, VersionPrecondition, rfc3339};
use maelstrom_model::component::RESTART_LABEL;
use serde_json::json;

use super::comp;
use super::lifecycle::{self, Request, Services, Wait, Waiting};
use super::targets::{self, Named, Target};
use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;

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
    after_help = "A service that runs gets new instances, and one that is stopped starts. Its \
                  dependents restart only if their `depends_on` has `restart: true`."
)]
pub(crate) struct Restart {
    #[command(flatten)]
    services: Services,
    #[command(flatten)]
    confirm: Confirmation,
    #[command(flatten)]
    waiting: Waiting,
}

pub(crate) async fn start(args: &Start, context: &Context) -> Result<(), Failure> {
    let (scope, named) = args.services.resolve(context).await?;
    let components = scope.components(&named, context).await?;
    let targets = targets::load(&scope, &components, true, context).await?;

    bring_up(targets, &named, Request::Start, args.waiting, context).await
}

pub(crate) async fn restart(args: &Restart, context: &Context) -> Result<(), Failure> {
    let (scope, named) = args.services.resolve(context).await?;
    let components = scope.components(&named, context).await?;
    let targets = targets::load(&scope, &components, false, context).await?;

    args.services
        .confirm("Restart", &scope, args.confirm.yes, context)?;
    bring_up(targets, &named, Request::Restart, args.waiting, context).await
}

/// Starts or restarts each target after its dependencies, and waits until all run.
async fn bring_up(
    targets: Vec<Target>,
    named: &[Named],
    request: Request,
    waiting: Waiting,
    context: &Context,
) -> Result<(), Failure> {
    // All are looked up first, so that a wrong name changes nothing.
    let targets = targets::sorted(targets, Target::depends_on);
    let mut requests = Vec::new();
    for target in &targets {
        let view = context.client.component(&target.name).await?;
        if request == Request::Restart || target.spec.runs {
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

        let is_completed = view.completed > 0 && !has_instances;
        let is_idle = view.stopped || is_completed || view.definition["kind"] == "job";
        requests.push(if is_idle { Request::Start } else { request });
    }

    let mut waits: Vec<Wait> = Vec::new();
    for (target, request) in targets.iter().zip(requests) {
        for wait in waits.iter_mut().filter(|wait| delays(wait, target)) {
            wait.until_settled(Duration::ZERO, waiting.time, context)
                .await?;
        }

        let mut wait = send(&target.name, request, context).await?;
        wait.is_optional = is_optional(&target.name, &targets, named);
        waits.push(wait);
    }
    lifecycle::finish(waits, waiting, context).await
}

/// Whether `target` may start only after the component of `wait` is ready.
fn delays(wait: &Wait, target: &Target) -> bool {
    // A restart is an outage, in which a new instance of the dependent could fail.
    let entry = target.spec.depends_on.get(wait.name());
    entry.is_some_and(|it| it.condition != Condition::Started || wait.request == Request::Restart)
}

/// Whether a target is not named, and all that depend on it say `required: false`.
fn is_optional(name: &str, targets: &[Target], named: &[Named]) -> bool {
    let entries = targets.iter().filter_map(|it| it.spec.depends_on.get(name));
    let mut entries = entries.peekable();
    named.iter().all(|it| it.name != name)
        && entries.peek().is_some()
        && entries.all(|entry| entry.optional)
}

async fn send(name: &str, request: Request, context: &Context) -> Result<Wait, Failure> {
    let response = if request == Request::Restart {
        let changes = json!({"labels": {RESTART_LABEL: rfc3339(context.now)}});
        let query = PutQuery::default();
        comp::patch(name, &changes, &VersionPrecondition::Any, &query, context).await?
    } else {
        context.client.set_stopped(name, false).await?
    };
    Ok(Wait::new(request, response, context))
}
