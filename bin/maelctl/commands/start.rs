//! `maelctl start` and `maelctl restart`: after either, the services run.

use maelstrom_admin::api::{Condition, PutQuery, VersionPrecondition, rfc3339};
use maelstrom_model::component::RESTART_LABEL;
use serde_json::json;

use super::comp;
use super::lifecycle::{self, Request, Services, Wait, Waiting};
use super::targets::{self, Named, Target};
use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::{Exit, Failure};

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
    /// Fail instead of restarting such dependents
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    confirm: Confirmation,
    #[command(flatten)]
    waiting: Waiting,
}

pub(crate) async fn start(args: &Start, context: &Context) -> Result<(), Failure> {
    let (scope, named) = args.services.resolve(context).await?;
    let targets = targets::load(
        &scope,
        &scope.components(&named, context).await?,
        true,
        context,
    )
    .await?;
    bring_up(targets, &named, Request::Start, args.waiting, context).await
}

pub(crate) async fn restart(args: &Restart, context: &Context) -> Result<(), Failure> {
    let (scope, named) = args.services.resolve(context).await?;
    let components = scope.components(&named, context).await?;
    let targets = targets::load(&scope, &components, false, context).await?;

    let projects = components.iter().filter_map(|name| scope.project_of(name));
    for project in projects.filter(|_| args.no_deps) {
        for (name, spec) in context.client.project_spec(&project.name).await?.components {
            let mut entries = spec.depends_on.iter();
            if !components.contains(&name)
                && entries.any(|(other, entry)| entry.restart && components.contains(other))
            {
                let problem =
                    format!("--no-deps: {name} would restart, because it has `restart: true`");
                return Err(Failure::usage(problem).hint("use `maelctl stop` and `maelctl start`"));
            }
        }
    }

    args.services
        .confirm("Restart", &scope, args.confirm.yes, context)?;
    bring_up(targets, &named, Request::Restart, args.waiting, context).await
}

/// How far one service has come.
enum Step {
    /// It waits for its dependencies.
    Pending(Request),
    Requested(Wait),
    Done,
}

/// Starts or restarts each target as soon as its dependencies allow, and waits until all run.
async fn bring_up(
    targets: Vec<Target>,
    named: &[Named],
    request: Request,
    waiting: Waiting,
    context: &Context,
) -> Result<(), Failure> {
    // All are looked up first, so that a wrong name changes nothing.
    let mut steps = Vec::new();
    for target in targets::sorted(targets, Target::depends_on) {
        let view = context.client.component(&target.name).await?;
        if request == Request::Restart || target.spec.runs {
            lifecycle::check_not_job(&view, named)?;
        }
        let has_instances =
            !view.stopped && view.completed == 0 && view.definition["kind"] != "job";
        let request = if has_instances {
            request
        } else {
            Request::Start
        };
        steps.push((target, Step::Pending(request)));
    }

    let advance = async || {
        for index in 0..steps.len() {
            let is_optional = is_optional(&steps, index, named);
            let (earlier, [(target, step), ..]) = steps.split_at_mut(index) else {
                break;
            };
            if let Step::Pending(request) = *step
                && (waiting.detach || earlier.iter().all(|other| allows(other, target)))
            {
                *step = Step::Requested(send(&target.name, request, context).await?);
            }

            if let Step::Requested(wait) = step {
                if waiting.detach {
                    wait.detach(context).await?;
                } else if !wait
                    .poll(context)
                    .await
                    .or_else(|it| tolerate(it, is_optional, context))?
                {
                    continue;
                }
                *step = Step::Done;
            }
        }
        Ok(steps.iter().all(|(_, step)| matches!(step, Step::Done)))
    };
    lifecycle::until(waiting.time, advance).await
}

/// Whether a target is not named, and all that depend on it say `required: false`.
fn is_optional(steps: &[(Target, Step)], index: usize, named: &[Named]) -> bool {
    let name = &steps[index].0.name;
    let entries = steps
        .iter()
        .filter_map(|(it, _)| it.spec.depends_on.get(name));
    let mut entries = entries.peekable();
    named.iter().all(|it| it.name != *name)
        && entries.peek().is_some()
        && entries.all(|entry| entry.optional)
}

/// Ends the wait for an optional service that has failed, with a warning.
fn tolerate(failure: Failure, is_optional: bool, context: &Context) -> Result<bool, Failure> {
    if !is_optional || failure.exit != Exit::Failure {
        return Err(failure);
    }
    context.warn_all([failure.message]);
    Ok(true)
}

/// Whether `other` has come far enough for `target` to follow.
fn allows((other, step): &(Target, Step), target: &Target) -> bool {
    let Some(entry) = target.spec.depends_on.get(&other.name) else {
        return true;
    };
    match step {
        Step::Pending(_) => false,
        // A restart is an outage, in which a new instance of the dependent could fail.
        Step::Requested(wait) => {
            wait.request == Request::Start && entry.condition == Condition::Started
        }
        Step::Done => true,
    }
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
