//! Executes activation effects: sends commands to each instance's [`InstanceWorker`] and replies to
//! events waiting for a permit.

use std::sync::Arc;

use maelstrom_activation::endpoints::Endpoint;
use maelstrom_activation::{ActivationInput, Effect, WaiterId};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_model::component::Singleton;
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;
use maelstrom_placement::assignments::Output as Assignment;
use maelstrom_proxy::admission::WaitResult;
use tokio::sync::oneshot;

use super::{NodeTask, StopScope};
use crate::agent::instance_worker::{InstanceWorker, WorkerCommand};
use crate::agent::source_workers::WorkerReport;

impl NodeTask {
    pub(super) fn execute_effect(&mut self, component: &ComponentName, effect: Effect) {
        let agent = &self.agent;
        match effect {
            Effect::Start(id, component, fingerprint) => {
                self.log_placement(&id);
                self.send_command(&id, WorkerCommand::Start(component, fingerprint))
            }
            Effect::Watch(id, component, address) => {
                self.send_command(&id, WorkerCommand::Watch(component, address))
            }
            Effect::Abandon(id) => {
                if let Some(worker) = self.workers.get(&id) {
                    worker.abandon();
                }
            }
            Effect::Freeze(id) => self.send_command(&id, WorkerCommand::Freeze),
            Effect::Thaw(id) => self.send_command(&id, WorkerCommand::Thaw),
            Effect::Stop(id, component) => {
                self.send_command(&id, WorkerCommand::Stop(Some(component)))
            }
            Effect::Discard(id) => {
                let text = "the component was removed while the node was down";
                tracing::info!(instance = %id, "stopping: {text}");
                self.context
                    .event_log
                    .record_instance_event(EventKind::Stopped, &id, text);
                self.send_command(&id, WorkerCommand::Stop(None));
                self.workers.remove(&id);
            }
            Effect::Check(id, component, address) => agent.check(id, component, address),
            Effect::SampleUsage(id) => agent.sample_usage(id),
            Effect::Grant(ticket, endpoint) => self.grant(ticket, endpoint),
            Effect::Reject(ticket, failure) => drop(self.reply_to_waiter(ticket, Err(failure))),
            Effect::Forward(ticket) => {
                if self.reply_to_waiter(ticket, Ok(None)).is_some() {
                    // The request was cancelled, so report the end of forwarding on its behalf.
                    let now = self.context.clock.now();
                    self.node
                        .handle_input(component, ActivationInput::ForwardEnded, now);
                }
            }
            Effect::Log(instance, kind, reason) => {
                agent.note(component, instance.as_ref(), reason.clone());
                let event_log = &self.context.event_log;
                match (kind, &instance) {
                    (Some(kind), Some(instance)) => {
                        event_log.record_instance_event(kind, instance, reason)
                    }
                    (Some(kind), None) => {
                        let subject = Subject::Component(component.to_string());
                        event_log.note(kind, subject, Some(component), reason);
                    }
                    (None, _) => {}
                }
            }
            Effect::Forget(id) => {
                agent.forget(&id);
                self.finishing.retain(|_, task| !task.is_finished());
                if let Some(worker) = self.workers.remove(&id) {
                    self.finishing.insert(id, worker.close());
                }
            }
            // Lease requests are handled inside the node state machine and need no action here.
            Effect::RequestLease(_) => {}
        }
    }

    /// Logs why an instance starts here: the plan's verdict on this node, and on those that it prefers.
    fn log_placement(&mut self, id: &InstanceId) {
        if tracing::enabled!(tracing::Level::DEBUG)
            && let Some(mut plan) = self.node.explain(&id.component())
        {
            let me = self.context.me.node;
            let rank = plan.nodes.iter().position(|it| it.node == me);
            plan.nodes.truncate(rank.map_or(0, |rank| rank + 1));
            let plan = plan.to_string().trim_end().replace('\n', "; ");
            tracing::debug!(instance = %id, plan, "placed an instance on this node");
        }
    }

    /// Sends the admission result to a queued event. Returns the undelivered result if the request
    /// was canceled.
    fn reply_to_waiter(&mut self, ticket: WaiterId, response: WaitResult) -> Option<WaitResult> {
        match self.replies.remove(&ticket) {
            Some(reply) => reply.send(response).err(),
            None => Some(response),
        }
    }

    /// Delivers the permit, or releases it if the request was cancelled.
    fn grant(&mut self, ticket: WaiterId, endpoint: Arc<Endpoint>) {
        if let Some(Ok(Some(endpoint))) = self.reply_to_waiter(ticket, Ok(Some(endpoint))) {
            let now = self.context.clock.now();
            endpoint.release(now.mono);
            self.node.handle_input(
                &endpoint.instance.component(),
                ActivationInput::PermitReleased,
                now,
            );
        }
    }

    fn send_command(&mut self, id: &InstanceId, command: WorkerCommand) {
        let worker = self.workers.entry(id.clone()).or_insert_with(|| {
            InstanceWorker::start(
                id.clone(),
                Arc::clone(&self.agent),
                self.finishing.remove(id),
            )
        });
        worker.send(command);
    }

    /// Stops instances without replacing them. Except for a single component, the node must be
    /// draining.
    pub(super) fn stop_instances(&mut self, done: oneshot::Sender<()>, scope: &StopScope) {
        if let StopScope::Component(name) = scope {
            let now = self.context.clock.now();
            self.node.handle_input(name, ActivationInput::Drain, now);
        }

        let all = self
            .node
            .instances()
            .iter()
            .filter(|activation| match scope {
                StopScope::All => true,
                StopScope::StrictSingletons => {
                    activation.component().singleton == Singleton::Strict
                }
                StopScope::Component(name) => activation.component().name == *name,
            });
        let instances: Vec<_> = all
            .flat_map(|activation| {
                let component = activation.component();
                activation
                    .instances()
                    .map(move |shown| (shown.id, Arc::clone(component)))
            })
            .collect();

        let mut stopped = Vec::new();
        for (id, component) in instances {
            tracing::info!(instance = %id, "stopping: the daemon is shutting down");
            self.send_command(&id, WorkerCommand::Stop(Some(component)));
            if let Some(worker) = self.workers.remove(&id) {
                worker.shut_down();
                stopped.push(worker);
            }
        }

        if *scope == StopScope::All {
            // Also wait for the remaining workers, including those of instances that are already
            // stopping.
            self.workers.values().for_each(InstanceWorker::shut_down);
            stopped.extend(std::mem::take(&mut self.workers).into_values());
        }
        InstanceWorker::finish(stopped, done);
    }

    pub(super) fn execute_assignment(&mut self, assignment: Assignment) {
        let workers = &mut self.source_workers;
        match assignment {
            Assignment::Start(name, partition) => {
                if !workers.start(name.clone(), partition) {
                    // The source was removed, so report its worker as stopped. The state machine
                    // learns of the removal at the next source update.
                    let now = self.context.clock.now();
                    self.node.handle_worker_stopped(&name, partition, now);
                }
            }
            Assignment::Stop(name, partition) => workers.stop(name, partition),
            Assignment::PartitionCount(name, count) => workers.set_partition_count(name, count),
            // These assignments are handled inside the node state machine and need no action here.
            Assignment::Ready | Assignment::Announce(..) => {}
        }
    }

    pub(super) fn handle_report(&mut self, report: WorkerReport) {
        match report {
            WorkerReport::PartitionCount(name, count) => {
                self.node.set_partition_count(&name, count)
            }
            WorkerReport::Ended(name, partition) => {
                let now = self.context.clock.now();
                self.source_workers.remove(name.clone(), partition);
                self.sources_due = Some(now.mono);
                self.node.handle_worker_stopped(&name, partition, now);
            }
        }
    }
}
