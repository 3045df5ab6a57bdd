//! Retries a service that has failed to start because it came before another one of its project.
//!
//! As under Docker Compose, a service waits only for the conditions in its file, and many programs
//! exit if their database is not ready. Files often omit `depends_on`, so any service of the project
//! counts as a possible dependency during its first attempt. Later attempts do not, or two broken
//! services could excuse each other for ever.

use std::time::Duration;

use maelstrom_activation::{ActivationInput, StartState, UnreadyDependency};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::failure::Phase;

use super::Node;
use super::status::StatusView;

/// Uptime after which a worker counts as ready. Most broken workers exit within seconds, once they
/// have loaded their code and tried their dependencies.
pub const WORKER_READY_UPTIME: Duration = Duration::from_secs(5);

/// The time from a refused connection to the report that the program has exited.
const EXIT_DELAY: Duration = Duration::from_secs(2);

/// Another service of the project that can explain a failed start.
#[derive(Debug)]
pub struct Suspect {
    pub name: ComponentName,
    /// Whether the failed service has it in `depends_on`, directly or not.
    pub is_declared: bool,
    is_down: bool,
}

impl StatusView {
    /// The start state of a service, as far as the reports of all nodes show it.
    pub fn start_state(&self, service: &Component, now: Mono) -> StartState {
        let name = &service.name;
        if service.is_completed() {
            StartState::Unneeded
        } else if self.is_serving(name) {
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
        let suspects = self.suspects(id, now, |_, _| Duration::MAX);
        let is_any = !suspects.is_empty();
        match suspects.into_iter().find(|it| !it.is_down) {
            Some(starting) => Some(UnreadyDependency::Starting(starting.name)),
            None => is_any.then_some(UnreadyDependency::Down),
        }
    }

    /// The services that justify another run of an instance that has failed at `now`, although its
    /// restarts are limited. A worker that went on after they were ready may have done part of its work.
    pub fn excuses(&self, id: &InstanceId, now: Mono) -> Vec<Suspect> {
        let service = self.instances.get(&id.component());
        let is_worker = service.is_some_and(|it| it.component().kind == Kind::Worker);
        self.suspects(id, now, |other, uptime| {
            if is_worker {
                exit_delay(other, uptime)
            } else {
                Duration::MAX
            }
        })
    }

    /// The services that have not been ready for all of an instance's start. Given such a service and the
    /// length of that start, `window` says for how long it stays a suspect once it is ready.
    fn suspects(
        &self,
        id: &InstanceId,
        now: Mono,
        window: impl Fn(&Component, Duration) -> Duration,
    ) -> Vec<Suspect> {
        let name = id.component();
        let own = self.instances.get(&name);
        let Some(since) = own.and_then(|it| it.starting_since(id, now)) else {
            return Vec::new();
        };

        let others = self.definitions.possible_dependencies(&name).into_iter();
        let suspects = others.filter_map(|(name, is_declared)| {
            let service = self.instances.get(&name)?;
            let window = window(service.component(), now.since(since));
            let is_down = match service.start_state(now) {
                StartState::Unneeded => return None,
                StartState::Ready(ready) if ready <= since || now.since(ready) > window => {
                    return None;
                }
                StartState::Down | StartState::Blocked => true,
                StartState::Pending | StartState::Started | StartState::Ready(_) => false,
            };
            let is_first_attempt = !is_down && !service.has_retried();
            (is_declared || is_first_attempt).then_some(Suspect {
                name,
                is_declared,
                is_down,
            })
        });
        suspects.collect()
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

/// For how long after `other` has become ready a worker with this `uptime` may still exit because of it.
fn exit_delay(other: &Component, uptime: Duration) -> Duration {
    // Such a service may be called ready long after it has opened its port.
    if other.is_ready_by_uptime() && uptime >= WORKER_READY_UPTIME {
        Duration::ZERO
    } else {
        EXIT_DELAY
    }
}
