//! Delays a start until the conditions of its `depends_on` hold.

use maelstrom_activation::{ActivationInput, StartState};
use maelstrom_base::id::ComponentName;
use maelstrom_deploy::plan::Condition;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, WAKE_TIMEOUT};

use super::{InstanceTask, PORT_POLL_INTERVAL, WAKE_POLL_INTERVAL};
use crate::agent::Agent;

impl Agent {
    /// The start state of a service, as this node or else the cluster's status knows it.
    async fn start_state(&self, service: &Component) -> StartState {
        let name = service.name.clone();
        let now = self.context.clock.mono();
        let home = service.home.as_ref();
        // While a project leaves a drained node, its new instances cannot reach the old ones.
        if home.is_some_and(|home| home.node == self.context.me.node) {
            let state = self.inspect(move |node| node.start_state(&name, now)).await;
            return state.flatten().unwrap_or(StartState::Blocked);
        }
        self.context.view.status().start_state(service, now)
    }

    /// Resolves once another service that this one may depend on is down.
    pub(super) async fn until_dependency_is_down(&self, name: &ComponentName) {
        loop {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            let others = self.context.catalog.read().possible_dependencies(name);
            for (other, _) in others {
                if let Some(other) = self.event_sender.component(&other)
                    && self.start_state(&other).await == StartState::Down
                {
                    return;
                }
            }
        }
    }
}

impl InstanceTask {
    /// If a dependency fails, the component starts anyway, as it would keep running.
    pub(super) async fn await_dependencies(&self, component: &Component) {
        let agent = &self.agent;
        // This is a further instance, or a replacement whose turn a release has chosen.
        if let StartState::Ready(_) = agent.start_state(component).await {
            return;
        }

        self.await_jobs(&component.name).await;
        let services = agent
            .context
            .catalog
            .read()
            .required_services(&component.name);
        let waits = services
            .into_iter()
            .map(|(service, mut condition)| async move {
                // A job gets no second attempt.
                if component.kind == Kind::Job
                    && !agent.ports(&self.id, component).trial().is_ordered
                {
                    condition = Condition::Ready;
                }
                if !self.await_service(&service, condition).await {
                    self.note(&format!("starting although {service} is not ready"));
                }
            });
        futures_util::future::join_all(waits).await;
    }

    /// Waits without a deadline, because code that runs on an older schema can damage the data.
    async fn await_jobs(&self, name: &ComponentName) {
        let awaited = || self.agent.context.catalog.read().awaited_job(name);
        let Some(job) = awaited() else {
            return;
        };

        self.note(&format!(
            "waiting for {job} to succeed on the restored data; `maelctl stop {job}` skips it"
        ));
        self.report(ActivationInput::StartIdle(self.id.clone()))
            .await;
        while awaited().is_some() {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
        }
    }

    /// Returns whether the condition has come to hold.
    async fn await_service(&self, name: &ComponentName, condition: Condition) -> bool {
        let agent = &self.agent;
        let clock = agent.context.clock;
        let mut waiting_since = None;
        while let Some(service) = agent.event_sender.component(name) {
            let limit = match agent.start_state(&service).await {
                StartState::Ready(_) => return true,
                StartState::Started if condition == Condition::Started => return true,
                _ if service.min_instances == 0 => service.start_timeout,
                StartState::Unneeded => return true,
                StartState::Down => return false,
                StartState::Blocked => WAKE_TIMEOUT,
                StartState::Pending | StartState::Started => service.start_timeout,
            };

            if waiting_since.is_none() {
                self.note(&format!("waiting for {name}"));
                // The dependency may need the start slot.
                self.report(ActivationInput::StartIdle(self.id.clone()))
                    .await;
            }

            if service.min_instances == 0 {
                return match service.locality().project() {
                    // This is the project's own call, which must not wait for the project to wake.
                    Some(_) => agent.event_sender.warm(name, limit).await.is_ok(),
                    None => agent.warm(name, limit).await.is_ok(),
                };
            }

            let now = clock.mono();
            let waited = now.since(*waiting_since.get_or_insert(now));
            if waited >= limit {
                return false;
            }
            tokio::time::sleep(WAKE_POLL_INTERVAL.max(waited / 100)).await;
        }
        true
    }

    fn note(&self, text: &str) {
        self.agent.note(&self.id.component(), Some(&self.id), text);
    }
}
