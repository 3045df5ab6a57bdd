//! `maelctl stop` and `maelctl start`: stop and resume components, or terminate single instances.

use std::collections::VecDeque;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{InstanceView, PutOutcome, PutResponse, ReleaseState};
use maelstrom_admin::client::ClientError;
use maelstrom_base::id::{InstanceId, NameError};

use crate::cli;
use crate::commands::{comp, targets};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::names;
use crate::wait::WaitOptions;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl stop hello\n  maelctl stop nightly-4t2kx0pm\n",
    after_help = "A stopped component stays stopped across node restarts until you run `maelctl \
                  start`. `maelctl deploy` starts it only if it changes it, or if the whole project \
                  is stopped. While a component is stopped, its routes return status 503 \
                  and its schedules and queues are paused. When you stop a component, its \
                  in-flight requests have one minute to finish. Running jobs receive the stop \
                  signal immediately and are not retried. If you stop a single instance, Maelstrom \
                  starts a replacement when one is needed."
)]
pub(crate) struct Stop {
    /// Names of projects or components, or instance IDs from `maelctl ps`. A project stops in
    /// reverse dependency order
    #[arg(required = true, value_name = "NAME", value_parser = name_or_instance, add = names::components())]
    names: Vec<String>,
    /// Exit without waiting for the instances to stop
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    time: WaitOptions,
}

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl start hello\n  maelctl start hello --wait\n")]
pub(crate) struct Start {
    /// Names of projects or components. A project starts in dependency order
    #[arg(required = true, value_name = "NAME", value_parser = cli::name, add = names::components())]
    names: Vec<String>,
    /// Wait for an instance to become ready, and exit with code 1 if it fails
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    time: WaitOptions,
}

/// Accepts a component name or an instance ID, which may exceed the name length limit.
pub(super) fn name_or_instance(text: &str) -> Result<String, NameError> {
    match text.parse::<InstanceId>() {
        Ok(id) => Ok(id.into()),
        Err(_) => cli::name(text),
    }
}

/// Response to a stop request.
enum StopResponse {
    Component(PutResponse),
    Instance(InstanceView),
}

pub(crate) async fn stop(args: &Stop, context: &Context) -> Result<(), Failure> {
    let targets = targets::resolve(&args.names, context).await?;
    check_no_release(&args.names, context).await?;
    let targets = targets::sorted(targets, |target, other| other.depends_on(target));
    // Send all stop requests first, so that each waits only for the instances of its dependents.
    let mut responses = VecDeque::new();
    for target in &targets {
        let stop_in_order = async {
            for dependent in targets
                .iter()
                .filter(|other| !args.no_wait && other.depends_on(target))
            {
                until_empty(&dependent.name, args.time, context).await?;
            }
            request_stop(&target.name, context).await
        };
        let response = stop_in_order.await;
        let is_fatal = response
            .as_ref()
            .is_err_and(|failure| failure.exit == Exit::Unreachable);
        responses.push_back(response);
        if is_fatal {
            break;
        }
    }
    context
        .each(&targets, async |target| {
            let name = &target.name;
            match responses.pop_front().transpose()? {
                Some(StopResponse::Component(response)) => {
                    if !args.no_wait {
                        until_empty(name, args.time, context).await?;
                    }
                    let text = match response.changed {
                        PutOutcome::Unchanged => format!("component {name} is already stopped"),
                        PutOutcome::Created | PutOutcome::Updated => format!(
                            "component {name} is stopped; start it again with `maelctl start {name}`"
                        ),
                    };
                    context.show(&response, name, text)
                }
                Some(StopResponse::Instance(instance)) if args.no_wait => {
                    context.show(&instance, name, format!("instance {name} is stopping"))
                }
                Some(StopResponse::Instance(instance)) => {
                    until_gone(name, &instance.node, args.time, context).await?;
                    context.show(&instance, name, format!("instance {name} is stopped"))
                }
                None => Ok(()),
            }
        })
        .await
}

/// Refuses to stop a project during a release. The release would skip a stopped service and start
/// its dependents, or fail on a stopped job and remove the components that are being stopped.
async fn check_no_release(names: &[String], context: &Context) -> Result<(), Failure> {
    for project in context.client.projects().await?.items {
        let number = project.number;
        let name = &project.name;
        if project.state == ReleaseState::Rolling
            && names.contains(name)
            && context.client.component(name).await.is_err()
        {
            let text = format!("cannot stop project {name} while release {number} is in progress");
            return Err(Failure::new(Exit::Conflict, text).hint(format!(
                "wait for the release to finish, roll it back with `maelctl rollback {name}`, or stop individual components"
            )));
        }
    }
    Ok(())
}

async fn request_stop(name: &str, context: &Context) -> Result<StopResponse, Failure> {
    match context.client.set_stopped(name, true).await {
        Err(ClientError::Api(error))
            if error.code == ErrorCode::NotFound && name.parse::<InstanceId>().is_ok() =>
        {
            Ok(StopResponse::Instance(
                context.client.stop_instance(name).await?,
            ))
        }
        response => Ok(StopResponse::Component(response?)),
    }
}

async fn until_empty(name: &str, time: WaitOptions, context: &Context) -> Result<(), Failure> {
    let problem = format!("component {name} still has running instances");
    let hint = "instances stop after their in-flight requests finish; list them with `maelctl ps`";
    let is_empty = async || {
        let view = context.client.component(name).await?;
        Ok((view.instances.values().sum::<u32>() == 0).then_some(()))
    };
    time.until(&problem, hint, is_empty).await
}

async fn until_gone(
    id: &str,
    node: &str,
    time: WaitOptions,
    context: &Context,
) -> Result<(), Failure> {
    let problem = format!("instance {id} has not stopped yet");
    let hint = "the instance stops after its in-flight requests finish";
    let is_gone = async || {
        let list = context.client.instances(None).await?;
        let is_listed = list.items.iter().any(|instance| instance.id == id);
        let is_unknown = list.missing_nodes.iter().any(|missing| missing == node);
        Ok((!is_listed && !is_unknown).then_some(()))
    };
    time.until(&problem, hint, is_gone).await
}

pub(crate) async fn start(args: &Start, context: &Context) -> Result<(), Failure> {
    let targets = targets::resolve(&args.names, context).await?;
    context
        .each(&targets, async |target| {
            let name = &target.name;
            let response = context.client.set_stopped(name, false).await?;
            let view = context.client.component(name).await?;
            // A service that completes never becomes ready, and its minimum starts it anyway.
            let may_complete = view.definition["restart_policy"] == "on-failure"
                && view.definition["instances"]["min"] != 0;
            let wakes =
                view.definition["sleep"]["project"].is_string() && view.definition["kind"] != "job";
            if wakes || (view.definition["kind"] == "service" && !may_complete) {
                // Jobs and functions start on events, unless their project must wake.
                context.client.start(name).await?;
            }
            let text = match response.changed {
                PutOutcome::Unchanged if view.asleep => format!("component {name} is waking"),
                PutOutcome::Unchanged => format!("component {name} is already started"),
                PutOutcome::Created | PutOutcome::Updated => format!("component {name} started"),
            };
            context.show(&response, name, text)?;
            let has_dependents = targets.iter().any(|other| other.depends_on(target));
            if (args.wait || has_dependents) && !target.runs_on_demand() {
                comp::wait(name, args.time, context).await?;
            }
            Ok(())
        })
        .await
}
