//! Tracks pending rollouts: each revision's elapsed startup time, and the nodes' reports about it.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Mono;
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::reason::Reason;

use crate::evaluate::StartupObservation;
use crate::status::{InstanceReport, StartFailure};

/// Rollout poll interval. Three failed starts take about a second, so an extra half second of delay
/// is negligible.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks rollouts whose outcome is pending.
#[derive(Debug, Default)]
pub struct RolloutTracker {
    open: BTreeMap<ComponentName, PendingRollout>,
    /// Time at which the cluster view became up to date, as of the last check. Used to detect
    /// stalls.
    current_since: Option<Mono>,
}

/// Observed state of one pending rollout.
#[derive(Debug)]
struct PendingRollout {
    fingerprint: String,
    /// Time of the first check.
    began: Mono,
    /// Time since an instance was last ready. Excludes image pulls, because a large image on a slow
    /// link is not a failure. Stalled pulls have their own timeout.
    tried: Duration,
    /// Time of the last check.
    at: Mono,
    /// A ready instance and the time since which it has been, with no old one serving.
    ready: Option<(String, Mono)>,
}

impl RolloutTracker {
    /// Whether this node stalled and its cluster view is still stale. A stall resets all tracking:
    /// peers may have finished the rollouts, and unobserved time must not count.
    pub fn are_outdated(&mut self, current_since: Option<Mono>) -> bool {
        let stalled = self.current_since.is_some() && current_since != self.current_since;
        if stalled {
            self.open.clear();
        }
        self.current_since = current_since.or(self.current_since);
        stalled && current_since.is_none()
    }

    /// Retains only the rollouts of components that pass `is_kept`.
    pub fn retain(&mut self, is_kept: impl Fn(&ComponentName) -> bool) {
        self.open.retain(|name, _| is_kept(name));
    }

    /// Updates a component's rollout from node reports. Returns `None` if no node has tried to
    /// start the definition with this fingerprint yet.
    pub fn observe<'a>(
        &mut self,
        name: &ComponentName,
        fingerprint: &str,
        instances: impl Iterator<Item = InstanceReport<'a>>,
        failures: impl Iterator<Item = StartFailure<'a>>,
        now: Mono,
    ) -> Option<StartupObservation> {
        let mut ready = Vec::new();
        let mut observation = StartupObservation::default();
        let mut is_tried = false;
        let mut is_pulling = false;
        for instance in instances {
            if instance.fingerprint == fingerprint {
                is_tried = true;
                is_pulling |= instance.state == InstanceState::Pulling;
                if instance.serves() {
                    ready.push(instance.id);
                }
            } else if instance.serves() {
                observation.serving.insert(instance.fingerprint.to_owned());
            }
        }

        for failure in failures.filter(|failure| failure.fingerprint == fingerprint) {
            is_tried = true;
            observation.failures = observation.failures.saturating_add(failure.count);
            observation.is_unhealthy |= failure.phase == Phase::Health;
            observation.problem = Some(Reason::new(failure.problem, failure.output));
        }

        let known = self.open.remove(name);
        if !is_tried {
            return None;
        }
        let known = known.filter(|rollout| rollout.fingerprint == fingerprint);
        let rollout = self.open.entry(name.clone()).or_insert_with(|| {
            known.unwrap_or_else(|| PendingRollout {
                fingerprint: fingerprint.to_owned(),
                began: now,
                tried: Duration::ZERO,
                at: now,
                ready: None,
            })
        });

        // The instance that was ready at the last check, if it still is.
        let known = rollout
            .ready
            .take()
            .filter(|(id, _)| ready.contains(&id.as_str()) && observation.serving.is_empty());
        rollout.ready = known.or_else(|| Some(((*ready.first()?).to_owned(), now)));

        let elapsed = now.since(std::mem::replace(&mut rollout.at, now));
        if rollout.ready.is_some() {
            // Reset the deadline whenever an instance is ready, because job instances never run
            // long enough to mark the revision healthy.
            rollout.tried = Duration::ZERO;
        } else if !is_pulling {
            rollout.tried += elapsed;
        }

        observation.elapsed = now.since(rollout.began);
        observation.tried = rollout.tried;
        observation.ready = rollout.ready.as_ref().map(|(_, since)| now.since(*since));
        Some(observation)
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;

    use super::*;

    /// Observes a single instance in `state`, and returns the seconds counted towards the deadline.
    fn tried(tracker: &mut RolloutTracker, state: InstanceState, second: u64) -> u64 {
        let instance = InstanceReport {
            node: NodeId(1),
            id: "api-1",
            fingerprint: "a",
            state,
            is_unhealthy: false,
        };
        let name = "api".parse().expect("a name");
        let now = Mono(0).after(Duration::from_secs(second));
        let observed = tracker.observe(&name, "a", [instance].into_iter(), std::iter::empty(), now);
        observed
            .expect("the revision has been tried")
            .tried
            .as_secs()
    }

    #[test]
    fn image_pull_time_does_not_count_towards_the_deadline() {
        let mut tracker = RolloutTracker::default();
        assert_eq!(tried(&mut tracker, InstanceState::Pulling, 0), 0);
        assert_eq!(tried(&mut tracker, InstanceState::Pulling, 600), 0);
        assert_eq!(tried(&mut tracker, InstanceState::Starting, 602), 2);
        assert_eq!(tried(&mut tracker, InstanceState::Pulling, 900), 2);
    }

    #[test]
    fn deadline_resets_when_an_instance_was_ready() {
        let mut tracker = RolloutTracker::default();
        tried(&mut tracker, InstanceState::Starting, 0);
        tried(&mut tracker, InstanceState::Ready, 599);
        assert_eq!(tried(&mut tracker, InstanceState::Starting, 601), 2);
    }

    #[test]
    fn stall_resets_pending_rollouts() {
        let mut tracker = RolloutTracker::default();
        assert!(!tracker.are_outdated(None), "it has just started");
        assert!(!tracker.are_outdated(Some(Mono(1))));
        tried(&mut tracker, InstanceState::Starting, 0);
        assert!(!tracker.are_outdated(Some(Mono(1))));
        assert_eq!(tried(&mut tracker, InstanceState::Starting, 5), 5);
        assert!(tracker.are_outdated(None));
        assert!(tracker.are_outdated(None));
        assert_eq!(tried(&mut tracker, InstanceState::Starting, 10), 0);
        assert!(!tracker.are_outdated(Some(Mono(2))));
        assert_eq!(tried(&mut tracker, InstanceState::Starting, 15), 0);
    }
}
