//! Applies a component's restart policy to an instance that has exited by itself, and records the
//! result in the cluster state, where it outlasts the daemon.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::{InstanceId, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_catalog::Catalog;
use maelstrom_catalog::writer::RegistryWriter;
use maelstrom_deploy::Outcome;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, RestartPolicy, Workload};
use maelstrom_model::event_kind::EventKind;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::{components, observations, revisions};
use maelstrom_runtime::{InstanceExit, Runtime};

use super::Agent;
use super::runtime_events::{OpenRuntime, report_exit};
use crate::context::Context;

/// How long a hung disk or runtime may delay the handling of an exit.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

impl OpenRuntime {
    /// Records the instances that completed or failed while no daemon was running. Call it before the
    /// node task starts, which would replace them.
    pub(crate) async fn record_completions(&self, catalog: &Catalog, writer: &RegistryWriter) {
        let record_all = async {
            for id in self.runtime.exited_before_adoption() {
                if let Some(exit) = LimitedExit::look_up(&*self.runtime, catalog, id).await {
                    exit.record(writer, self.owner.node).await;
                }
            }
        };
        _ = tokio::time::timeout(RECORD_TIMEOUT, record_all).await;
    }
}

/// Whether the restart policy may leave an instance unreplaced after this exit.
pub(super) fn may_be_final(catalog: &Catalog, id: &InstanceId, exit: &InstanceExit) -> bool {
    let Some(code) = exit.code.filter(|_| !exit.is_graceful_stop) else {
        return false;
    };
    completing(catalog, id).is_some_and(|it| code == 0 || it.allowed_restarts(false).is_some())
}

/// Reports an exit to the node task: as a completion if it is final, and otherwise for a restart.
pub(super) async fn judge(agent: Arc<Agent>, id: InstanceId, exit: InstanceExit) {
    let context = &agent.context;
    let exited_at = context.clock.mono();
    let Some(limited) = LimitedExit::look_up(&*context.runtime, &context.catalog, &id).await else {
        return report_exit(&agent, id, &exit).await;
    };

    let record = limited.record(&context.registry_writer, context.me.node);
    if !limited.is_final {
        // The next run must find this one counted.
        _ = tokio::time::timeout(RECORD_TIMEOUT, record).await;
        return report_exit(&agent, id, &exit).await;
    }

    if limited.code != 0 {
        if came_too_early(&agent, &limited, exited_at).await {
            return report_exit(&agent, id, &exit).await;
        }
        report_final_failure(context, &id, &exit).await;
    }
    // A quick exit cancels the claim that follows the start.
    let claim = agent
        .volume_guard
        .claim(limited.component.writable_volumes());
    _ = tokio::time::timeout(RECORD_TIMEOUT, claim).await;

    agent
        .report(&id, ActivationInput::Completed(id.clone()))
        .await;
    record.await;
}

/// An exit that ends a replica, or uses up one of its restarts.
struct LimitedExit {
    id: InstanceId,
    component: Arc<Component>,
    fingerprint: String,
    code: i32,
    is_final: bool,
}

impl LimitedExit {
    /// `None` if the instance is simply replaced: its restarts are unlimited, its definition is
    /// outdated, or the runtime cannot confirm that nobody stopped it.
    async fn look_up(runtime: &dyn Runtime, catalog: &Catalog, id: &InstanceId) -> Option<Self> {
        let component = completing(catalog, id)?;
        let name = &component.name;
        let (fingerprint, code) = runtime.own_exit(id).await?;
        if !catalog.read().awaits_completion(name, &fingerprint) {
            return None;
        }

        let is_final = code == 0 || {
            let allowed = component.allowed_restarts(is_server(runtime, &component).await)?;
            catalog.read().observations.restarts(name, &fingerprint) >= allowed
        };
        Some(Self {
            id: id.clone(),
            component,
            fingerprint,
            code,
            is_final,
        })
    }

    async fn record(&self, writer: &RegistryWriter, me: NodeId) {
        if let Err(error) = writer.edit(self.edit(me)).await {
            tracing::warn!(instance = %self.id, %error, "cannot record an exit; the service may run more often than its restart policy allows");
        }
    }

    fn edit(&self, me: NodeId) -> Edit {
        let fingerprint = self.fingerprint.clone();
        if self.is_final {
            observations::complete(self.id.clone(), fingerprint, self.code)
        } else {
            observations::count_restart(self.id.component(), fingerprint, me)
        }
    }
}

/// The definition of an instance's component, if its restart policy lets it complete.
fn completing(catalog: &Catalog, id: &InstanceId) -> Option<Arc<Component>> {
    let component = catalog.definition(&id.component());
    component.filter(|it| it.can_complete())
}

/// Whether a component or its image has a port or a health check. An image that cannot be inspected
/// may be a database's.
async fn is_server(runtime: &dyn Runtime, component: &Component) -> bool {
    let (Kind::Worker, Workload::Image(image)) = (component.kind, &component.workload) else {
        return true;
    };
    let health = &component.health;
    if health.has_command() {
        return true;
    }

    let in_image = runtime.is_server_image(image, health.command.is_empty());
    in_image.await.unwrap_or(true)
}

/// Whether a service has failed while one that it may need was not ready, which earns it another
/// run. With `restart: "no"` it does not if a deploy has started both, as `docker compose up` would.
async fn came_too_early(agent: &Agent, exit: &LimitedExit, exited_at: Mono) -> bool {
    let catalog = &agent.context.catalog;
    let component = &exit.component;
    let revision = revisions::current_revision(&catalog.read(), &component.name);
    let is_deploy = !component.sleeps_with_project() && !revision.is_some_and(|it| it.is_healthy());
    if is_deploy && component.restart_policy == RestartPolicy::No {
        return false;
    }

    let id = exit.id.clone();
    let excuses = agent.inspect(move |node| node.excuses(&id, exited_at));
    for other in excuses.await.unwrap_or_default() {
        // Two scripts that start together must not excuse each other.
        let has_listened = !catalog
            .read()
            .observations
            .listening(&other.name)
            .is_empty();
        if other.is_declared || has_listened || component.kind != Kind::Worker {
            return true;
        }
        if let Some(other) = catalog.definition(&other.name)
            && is_server(&*agent.context.runtime, &other).await
        {
            return true;
        }
    }
    false
}

/// Logs the crash of an instance that is not restarted, and fails its release if that is in progress.
async fn report_final_failure(context: &Context, id: &InstanceId, exit: &InstanceExit) {
    let text = format!("{exit}, and its restart policy does not restart it");
    context
        .event_log
        .record_instance_event(EventKind::Crashed, id, &text);

    let name = id.component();
    let revision = revisions::current_revision(&context.catalog.read(), &name);
    if let Some(revision) = revision {
        let problem = format!("the instance {text}");
        let edit =
            components::record_outcome(name, revision.number, Outcome::failed(problem), None);
        if let Err(error) = context.audited_edit(edit).await {
            tracing::warn!(instance = %id, %error, "cannot record that a revision failed");
        }
    }
}
