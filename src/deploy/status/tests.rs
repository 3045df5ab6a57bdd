use maelstrom_base::time::Wall;
use maelstrom_model::instance::InstanceState::{Draining, Frozen, Pulling, Ready, Starting};
use serde_json::{Value, json};

use super::*;
use crate::{Outcome, Revisions};

fn component(mut doc: Value) -> Component {
    doc["image"] = "app".into();
    Component::parse(&"api".parse().expect("a name"), &doc).expect("valid")
}

fn service(min: u32) -> Component {
    component(json!({"min": min, "max": 5}))
}

/// One instance on each node. The current fingerprint is `new`.
fn facts<'a>(instances: &[(&'a str, InstanceState)]) -> ServiceFacts<'a> {
    let instances = (1..).zip(instances).map(|(node, it)| InstanceReport {
        node: NodeId(node),
        id: "api-1",
        fingerprint: it.0,
        state: it.1,
        is_unhealthy: false,
    });
    ServiceFacts {
        fingerprint: "new",
        instances: instances.collect(),
        ..ServiceFacts::default()
    }
}

fn failing<'a>(fingerprint: &'a str, count: u32, mut facts: ServiceFacts<'a>) -> ServiceFacts<'a> {
    facts.failures.push(StartFailure {
        node: NodeId(1),
        fingerprint,
        count,
        phase: Phase::Ready,
        problem: "it exits",
        output: ProgramOutput::new(["hunter2"]),
    });
    facts
}

fn revision(why: ChangeReason, outcome: Option<Outcome>) -> Revision {
    let mut all = Revisions::first("old".into(), Wall(1));
    let number = all.push(("old", &json!({})), "new".into(), Wall(2), why, json!({}));
    outcome.map(|outcome| all.mark(number, outcome));
    all.get(number).cloned().expect("pushed")
}

fn rollout(revision: &Revision, min: u32, facts: ServiceFacts<'_>) -> State {
    ServiceStatus::of(&service(min), facts).rollout(revision, START_WINDOW)
}

#[test]
fn the_phase_follows_the_instances_and_the_minimum() {
    for (min, instances, expected) in [
        (0, &[][..], ServicePhase::Idle),
        (0, &[("new", Draining)], ServicePhase::Idle),
        (1, &[], ServicePhase::Pending),
        (2, &[("new", Ready)], ServicePhase::Pending),
        (0, &[("new", Pulling)], ServicePhase::Starting),
        (
            2,
            &[("new", Ready), ("new", Starting)],
            ServicePhase::Starting,
        ),
        (1, &[("new", Ready), ("old", Ready)], ServicePhase::Starting),
        (1, &[("new", Ready), ("old", Draining)], ServicePhase::Ready),
        (1, &[("new", Ready), ("new", Starting)], ServicePhase::Ready),
        (1, &[("new", Frozen)], ServicePhase::Ready),
    ] {
        let status = ServiceStatus::of(&service(min), facts(instances));
        assert_eq!(status.phase, expected, "{min} {instances:?}");
    }
}

#[test]
fn a_service_at_rest_lacks_no_instance() {
    let phase = |component: &Component, facts| ServiceStatus::of(component, facts).phase;
    let mut worker = component(json!({"kind": "worker"}));

    let asleep = ServiceFacts {
        is_asleep: true,
        ..facts(&[])
    };
    assert_eq!(phase(&worker, asleep), ServicePhase::Asleep);

    worker.overrides.is_stopped = true;
    assert_eq!(phase(&worker, facts(&[])), ServicePhase::Stopped);

    worker.overrides.completed = 1;
    assert_eq!(phase(&worker, facts(&[])), ServicePhase::Completed);
    let exited = ServiceFacts {
        exit_code: Some(3),
        ..facts(&[])
    };
    assert_eq!(phase(&worker, exited), ServicePhase::Failed);

    let job = component(json!({"kind": "job"}));
    assert_eq!(phase(&job, facts(&[])), ServicePhase::Idle);
    assert_eq!(phase(&job, facts(&[("new", Ready)])), ServicePhase::Running);
}

#[test]
fn only_a_failed_start_of_the_current_definition_is_failing() {
    let status = |fingerprint, count| {
        let facts = failing(fingerprint, count, facts(&[("new", Starting)]));
        ServiceStatus::of(&service(1), facts)
    };

    let failed = status("new", 2);
    assert_eq!((failed.phase, failed.failures), (ServicePhase::Failing, 2));
    let problem = failed.problem.expect("a problem");
    assert_eq!(problem.text, "it exits (phase ready)");
    assert_eq!(problem.output, ProgramOutput::new(["hunter2"]));

    let slow = status("new", 0);
    assert!(slow.phase == ServicePhase::Starting && slow.problem.is_some());

    let earlier = status("old", 2);
    assert_eq!(
        (earlier.phase, earlier.problem),
        (ServicePhase::Starting, None)
    );
}

#[test]
fn starting_instances_count_towards_the_minimum_unless_starts_fail() {
    let is_below = |facts| ServiceStatus::of(&service(2), facts).is_below_minimum();
    let on_its_way = || facts(&[("new", Ready), ("new", Starting)]);

    assert!(!is_below(on_its_way()));
    assert!(is_below(facts(&[("new", Ready)])));
    assert!(is_below(failing("new", 1, on_its_way())));
}

#[test]
fn a_serving_instance_that_fails_its_check_makes_the_service_unhealthy() {
    let mut facts = facts(&[("new", Ready), ("new", Ready)]);
    facts.instances[1].is_unhealthy = true;

    let status = ServiceStatus::of(&service(1), facts);
    assert_eq!(status.phase, ServicePhase::Unhealthy);
}

#[test]
fn an_instance_is_old_until_its_node_has_learned_of_a_restart() {
    let facts = ServiceFacts {
        unaware: vec![NodeId(1)],
        ..failing("new", 3, facts(&[("new", Ready), ("new", Ready)]))
    };
    let status = ServiceStatus::of(&service(1), facts);

    assert_eq!((status.phase, status.failures), (ServicePhase::Starting, 0));
    let counts = |node| status.nodes[&NodeId(node)].counts;
    assert_eq!((counts(1).old, counts(2).ready), (1, 1));
    assert_eq!(status.counts.serving, 2);
}

#[test]
fn a_service_that_no_node_can_run_is_pending_unless_it_serves() {
    for (instances, expected) in [
        (&[][..], ServicePhase::Pending),
        (&[("new", Ready)], ServicePhase::Ready),
    ] {
        let facts = ServiceFacts {
            obstacle: Some("all are cordoned".to_owned()),
            ..facts(instances)
        };
        let status = ServiceStatus::of(&service(0), facts);

        assert_eq!(status.phase, expected);
        assert_eq!(status.problem.is_some(), instances.is_empty());
    }
}

#[test]
fn a_rollout_is_done_when_its_revision_is_judged_and_no_old_instance_serves() {
    let pending = revision(ChangeReason::Put, None);
    let healthy = revision(ChangeReason::Put, Some(Outcome::Healthy));
    let failed = revision(ChangeReason::Put, Some(Outcome::failed("it exits")));

    for (revision, min, instances, expected) in [
        (&pending, 0, &[][..], State::Done),
        (&pending, 1, &[], State::Rolling),
        (&pending, 0, &[("new", Starting)], State::Rolling),
        (&pending, 1, &[("new", Ready)], State::Rolling),
        (
            &healthy,
            1,
            &[("new", Ready), ("old", Ready)],
            State::Rolling,
        ),
        (
            &healthy,
            1,
            &[("new", Ready), ("old", Draining)],
            State::Done,
        ),
        (&failed, 0, &[("old", Ready)], State::Failed),
        (&failed, 0, &[("new", Ready)], State::Done),
    ] {
        let state = rollout(revision, min, facts(instances));
        assert_eq!(state, expected, "{min} {instances:?} {revision:?}");
    }

    let old = || facts(&[("old", Ready)]);
    assert_eq!(
        rollout(&pending, 0, failing("new", 1, old())),
        State::Failing
    );
    assert_eq!(
        rollout(&pending, 0, failing("old", 1, old())),
        State::Rolling
    );
}

#[test]
fn a_rollout_is_rolled_back_only_once_the_failed_version_has_stopped_serving() {
    let why = ChangeReason::Rollback {
        of: 2,
        to: 1,
        problem: "it answers 500".into(),
        output: ProgramOutput::default(),
    };
    let restored = revision(why, Some(Outcome::Healthy));
    let state = |bad| rollout(&restored, 1, facts(&[("new", Starting), ("bad", bad)]));

    assert_eq!(state(Ready), State::Rolling);
    assert_eq!(state(Draining), State::RolledBack);
}
