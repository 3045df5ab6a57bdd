//! `maelctl stop`: stops components until they are started, or terminates single instances.

use std::collections::VecDeque;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{InstanceView, PutOutcome, PutResponse, ReleaseState};
use maelstrom_admin::client::ClientError;
use maelstrom_base::id::InstanceId;

use super::lifecycle::{Services, Waiting};
use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::targets::{self, Kind, Named, Scope};
use crate::wait::WaitOptions;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl stop web\n  maelctl stop --yes\n  maelctl stop nightly-4t2kx0pm\n",
    after_help = "Services stop in reverse dependency order. NAME may also be an instance ID from \
                  `maelctl ps`. A stopped component stays stopped across node restarts until you run `maelctl \
                  start`. `maelctl deploy` starts it only if it changes it, or if the whole project \
                  is stopped. While a component is stopped, its routes return status 503 \
                  and its schedules and queues are paused. When you stop a component, its \
                  in-flight requests have one minute to finish. Running jobs receive the stop \
                  signal immediately and are not retried. If you stop a single instance, Maelstrom \
                  starts a replacement when one is needed."
)]
pub(crate) struct Stop {
    #[command(flatten)]
    services: Services,
    #[command(flatten)]
    confirm: Confirmation,
    #[command(flatten)]
    waiting: Waiting,
}

/// Response to a stop request.
enum StopResponse {
    Component(PutResponse),
    Instance(InstanceView),
}

pub(crate) async fn stop(args: &Stop, context: &Context) -> Result<(), Failure> {
    let Waiting { detach, time, .. } = args.waiting;
    let (scope, named) = args.services.resolve(context).await?;
    let components = scope.components(&named, context).await?;
    let targets = targets::load(&scope, &components, false, context).await?;
    let targets = targets::sorted(targets, |target, other| other.depends_on(target));

    check_no_release(&scope, &named)?;

    // A wrong name changes nothing.
    for target in &targets {
        if scope.project_of(&target.name).is_none() && target.name.parse::<InstanceId>().is_err() {
            context.client.component(&target.name).await?;
        }
    }

    args.services
        .confirm("Stop", &scope, args.confirm.yes, context)?;

    // Send all stop requests first, so that each waits only for the instances of its dependents.
    let mut responses = VecDeque::new();
    for target in &targets {
        let stop_in_order = async {
            for dependent in targets
                .iter()
                .filter(|other| !detach && other.depends_on(target))
            {
                until_empty(&dependent.name, time, context).await?;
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
                    if !detach {
                        until_empty(name, time, context).await?;
                    }
                    let state = match response.changed.known() {
                        Some(PutOutcome::Unchanged) => "already stopped",
                        _ if detach => "stopping",
                        _ => "stopped",
                    };
                    context.show(&response, name, format!("{name}: {state}"))
                }
                Some(StopResponse::Instance(instance)) if detach => {
                    context.show(&instance, name, format!("instance {name} is stopping"))
                }
                Some(StopResponse::Instance(instance)) => {
                    until_gone(name, &instance.node, time, context).await?;
                    context.show(&instance, name, format!("instance {name} is stopped"))
                }
                None => Ok(()),
            }
        })
        .await
}

/// Refuses to stop a project during a release. The release would skip a stopped service and start
/// its dependents, or fail on a stopped job and remove the components that are being stopped.
fn check_no_release(scope: &Scope, named: &[Named]) -> Result<(), Failure> {
    for Named { name, .. } in named.iter().filter(|it| it.kind == Kind::Project) {
        if let Some(project) = scope.project(name)
            && project.state == ReleaseState::Rolling
        {
            let number = project.number;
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

pub(super) async fn until_gone(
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
