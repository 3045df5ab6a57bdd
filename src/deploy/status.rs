//! Computes rollout progress from all nodes' instance reports.

use std::collections::BTreeMap;

use maelstrom_base::id::NodeId;
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::reason::{ProgramOutput, Reason};
use serde::{Deserialize, Serialize};

use crate::revisions::{ChangeReason, Revision};

/// An instance, as its node reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstanceReport<'a> {
    pub node: NodeId,
    pub id: &'a str,
    /// Fingerprint of the definition that the instance was started with.
    pub fingerprint: &'a str,
    pub state: InstanceState,
}

impl InstanceReport<'_> {
    /// Whether the instance can handle events, possibly after a thaw.
    pub fn serves(&self) -> bool {
        matches!(self.state, InstanceState::Ready | InstanceState::Frozen)
    }
}

/// The last failed start on a node, if none has succeeded since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartFailure<'a> {
    pub node: NodeId,
    /// The fingerprint of the definition that was to be started.
    pub fingerprint: &'a str,
    /// Consecutive failed starts with this fingerprint.
    pub count: u32,
    pub phase: Phase,
    pub problem: &'a str,
    pub output: ProgramOutput,
}

/// Rollout progress on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeProgress {
    /// Instances of the current definition that serve, or are frozen.
    pub ready: u32,
    /// Instances of the current definition that are starting.
    pub starting: u32,
    /// Instances of other definitions that still accept events. Draining instances do not block the
    /// rollout.
    pub old: u32,
    /// Error of the current definition's last failed start.
    pub problem: Option<Reason>,
}

/// The state of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = RolloutState))]
pub enum State {
    /// All instances have the current definition, which is no longer rolled back automatically.
    Done,
    /// New instances are starting, old ones are being stopped, or the bake time is not over.
    Rolling,
    /// New instances fail to start; more attempts follow.
    Failing,
    /// The release failed, and there is no rollback target or rollbacks are disabled.
    Failed,
    /// The previous release failed, and a working one was restored.
    RolledBack,
    /// An operator has stopped the component, so no instance is to start.
    Stopped,
}

/// Counts instances per node and derives the rollout state of the current `revision`. `min` is the
/// minimum instance count, or `None` if the component is stopped.
pub fn progress<'a>(
    revision: &Revision,
    min: Option<u32>,
    instances: impl IntoIterator<Item = InstanceReport<'a>>,
    failures: impl IntoIterator<Item = StartFailure<'a>>,
) -> (State, BTreeMap<NodeId, NodeProgress>) {
    let mut nodes: BTreeMap<NodeId, NodeProgress> = BTreeMap::new();
    for instance in instances {
        let counts = nodes.entry(instance.node).or_default();
        if instance.fingerprint != revision.fingerprint {
            counts.old += u32::from(!matches!(
                instance.state,
                InstanceState::Draining | InstanceState::Stopping
            ));
            continue;
        }
        match instance.state {
            InstanceState::Ready | InstanceState::Frozen => counts.ready += 1,
            InstanceState::Pulling | InstanceState::Starting => counts.starting += 1,
            InstanceState::Draining | InstanceState::Stopping => {}
        }
    }

    for failure in failures
        .into_iter()
        .filter(|failure| failure.fingerprint == revision.fingerprint)
    {
        let text = format!("{} (phase {})", failure.problem, failure.phase);
        let problem = Reason::new(text, failure.output);
        nodes.entry(failure.node).or_default().problem = Some(problem);
    }

    let state = min.map_or(State::Stopped, |min| state(revision, min, &nodes));
    (state, nodes)
}

fn state(revision: &Revision, min: u32, nodes: &BTreeMap<NodeId, NodeProgress>) -> State {
    let ready: u32 = nodes.values().map(|node| node.ready).sum();
    let old: u32 = nodes.values().map(|node| node.old).sum();
    let has_problem = nodes.values().any(|node| node.problem.is_some());
    if revision.has_failed() && ready == 0 {
        State::Failed
    } else if matches!(revision.why, ChangeReason::Rollback { .. }) {
        State::RolledBack
    } else if has_problem && ready < min.max(1) {
        State::Failing
    } else if old > 0
        || ready < min
        || (ready == 0 && nodes.values().any(|node| node.starting > 0))
        || (ready > 0 && revision.is_pending())
    {
        State::Rolling
    } else {
        State::Done
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::time::Wall;
    use serde_json::json;

    use super::*;
    use crate::{Outcome, Revisions};

    fn new(why: ChangeReason, outcome: Option<Outcome>) -> Revision {
        let mut all = Revisions::first("old".into(), Wall(1));
        let number = all.push(("old", &json!({})), "new".into(), Wall(2), why, json!({}));
        outcome.map(|outcome| all.mark(number, outcome));
        all.get(number).cloned().expect("pushed")
    }

    fn instance(node: u64, fingerprint: &str, state: InstanceState) -> InstanceReport<'_> {
        InstanceReport {
            node: NodeId(node),
            id: "api-1",
            fingerprint,
            state,
        }
    }

    fn failure(fingerprint: &str) -> StartFailure<'_> {
        StartFailure {
            node: NodeId(1),
            fingerprint,
            count: 1,
            phase: Phase::Start,
            problem: "it exits",
            output: ProgramOutput::default(),
        }
    }

    fn check(
        expected: State,
        revision: &Revision,
        min: u32,
        instances: &[InstanceReport<'_>],
        failures: &[StartFailure<'_>],
    ) {
        let (state, nodes) = progress(
            revision,
            Some(min),
            instances.iter().copied(),
            failures.iter().cloned(),
        );
        assert_eq!(state, expected, "{nodes:?}");
    }

    #[test]
    fn done_when_no_old_instances_remain_and_minimum_is_ready() {
        use InstanceState::{Draining, Frozen, Ready, Starting};
        let new = &new(ChangeReason::Put, None);
        check(State::Done, new, 0, &[], &[]);
        check(State::Rolling, new, 1, &[], &[]);
        check(State::Rolling, new, 0, &[instance(1, "new", Starting)], &[]);
        check(
            State::Rolling,
            new,
            1,
            &[instance(1, "new", Ready), instance(2, "old", Ready)],
            &[],
        );
        check(State::Rolling, new, 1, &[instance(1, "new", Ready)], &[]);
        let new = &self::new(ChangeReason::Put, Some(Outcome::Healthy));
        // Draining instances do not block the rollout, because draining can take long, e.g. for an
        // hour-long upload.
        check(
            State::Done,
            new,
            1,
            &[instance(1, "new", Ready), instance(2, "old", Draining)],
            &[],
        );
        check(
            State::Done,
            new,
            1,
            &[instance(1, "new", Ready), instance(2, "new", Starting)],
            &[],
        );
        check(State::Done, new, 1, &[instance(1, "new", Frozen)], &[]);
    }

    #[test]
    fn only_failed_starts_of_the_new_definition_are_reported() {
        let put = &new(ChangeReason::Put, None);
        let old = [instance(1, "old", InstanceState::Ready)];
        check(State::Failing, put, 0, &old, &[failure("new")]);
        check(State::Rolling, put, 0, &old, &[failure("old")]);
        let failed = &new(ChangeReason::Put, Some(Outcome::failed("it exits")));
        check(State::Failed, failed, 0, &old, &[failure("new")]);
        check(
            State::Done,
            failed,
            0,
            &[instance(1, "new", InstanceState::Ready)],
            &[],
        );
    }

    #[test]
    fn rollback_is_reported_as_rolled_back() {
        let back = &new(
            ChangeReason::Rollback {
                of: 2,
                to: 1,
                problem: "x".into(),
                output: Default::default(),
            },
            Some(Outcome::Healthy),
        );
        check(
            State::RolledBack,
            back,
            1,
            &[instance(1, "new", InstanceState::Ready)],
            &[],
        );
    }

    #[test]
    fn a_stopped_component_waits_for_no_instance() {
        let (state, _) = progress(&new(ChangeReason::Put, None), None, [], []);
        assert_eq!(state.to_string(), "stopped");
    }

    #[test]
    fn each_node_is_counted_separately() {
        use InstanceState::{Ready, Starting};
        let all = [
            instance(1, "new", Ready),
            instance(1, "old", Ready),
            instance(2, "new", Starting),
        ];
        let (_, nodes) = progress(
            &new(ChangeReason::Put, None),
            Some(0),
            all,
            [failure("new")],
        );
        let one = NodeProgress {
            ready: 1,
            starting: 0,
            old: 1,
            problem: Some("it exits (phase start)".into()),
        };
        let two = NodeProgress {
            starting: 1,
            ..NodeProgress::default()
        };
        assert_eq!(nodes, [(NodeId(1), one), (NodeId(2), two)].into());
    }
}
