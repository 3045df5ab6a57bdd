//! Retries a service that has failed to start because it came before another one of its project.
//!
//! As under Docker Compose, a service waits only for the conditions in its file, and many programs
//! exit if their database is not ready. Files often omit `depends_on`, so any service of the project
//! counts as a possible dependency during its first attempt. Later attempts do not, or two broken
//! services could excuse each other for ever.

use maelstrom_activation::{ActivationInput, StartState, UnreadyDependency};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::Component;
use maelstrom_model::failure::Phase;

use super::Node;
use super::status::StatusView;

impl StatusView {
    /// The start state of a service, as far as the reports of all nodes show it.
    pub fn start_state(&self, service: &Component, now: Mono) -> StartState {
        let name = &service.name;
        if service.is_completed() {
            StartState::Unneeded
        } else if self.instance_reports(name).any(|it| it.serves()) {
            StartState::Ready(now)
        } else if self.start_failures(name).any(|it| it.count > 0) {
            StartState::Down
        } else if self.instance_reports(name).next().is_some() {
            StartState::Started
        } else {
            StartState::Blocked
        }
    }
}

impl Node {
    /// The start state of a component. `None` if this node has not loaded it.
    pub fn start_state(&self, name: &ComponentName, now: Mono) -> Option<StartState> {
        Some(self.instances.get(name)?.start_state(now))
    }

    /// What would explain it if this instance failed to start now.
    pub fn unready_dependency(&self, id: &InstanceId, now: Mono) -> Option<UnreadyDependency> {
        let name = id.component();
        let since = self.instances.get(&name)?.starting_since(id, now)?;

        let mut found = None;
        for (other, is_declared) in self.definitions.possible_dependencies(&name) {
            let Some(service) = self.instances.get(&other) else {
                continue;
            };
            match service.start_state(now) {
                StartState::Unneeded => {}
                StartState::Ready(ready) if ready <= since => {}
                StartState::Down | StartState::Blocked if is_declared => {
                    found = Some(UnreadyDependency::Down);
                }
                StartState::Down | StartState::Blocked => {}
                StartState::Pending | StartState::Started | StartState::Ready(_) => {
                    if is_declared || !service.has_retried() {
                        return Some(UnreadyDependency::Starting(other));
                    }
                }
            }
        }
        found
    }

    /// If `input` is a failed start that another service explains, tells the activation beforehand.
    pub(super) fn explain_failure(&mut self, input: &ActivationInput, now: Now) {
        if let ActivationInput::Exited {
            id,
            is_success: false,
            ..
        }
        | ActivationInput::StartFailed {
            id,
            phase: Phase::Ready,
            ..
        } = input
            && let Some(dependency) = self.unready_dependency(id, now.mono)
        {
            if let UnreadyDependency::Starting(name) = &dependency {
                self.deferred.insert(id.component(), name.clone());
            }
            let input = ActivationInput::DependencyUnready(id.clone(), dependency);
            self.instances.handle(id.component(), input, now);
        }
    }

    /// Resumes the deferred starts whose dependency is ready, or will not be.
    pub(super) fn retry_deferred(&mut self, now: Now) {
        for (name, dependency) in self.deferred.clone() {
            let state = self.start_state(&dependency, now.mono);
            if !state.is_some_and(StartState::is_starting) {
                self.deferred.remove(&name);
                self.instances.handle(name, ActivationInput::Retry, now);
            }
        }
    }
}
