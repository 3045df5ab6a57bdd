//! A direct service runs under one ID, and so in one container, until it must have another.

use super::*;

fn service() -> Arc<Component> {
    let doc = serde_json::json!({"image": "app", "project": "shop", "direct": true, "min": 1, "max": 1, "memory": 0});
    let component = Component::parse(&"shop-api".parse().expect("a name"), &doc);
    Arc::new(component.expect("a component"))
}

fn running() -> (Harness, InstanceId) {
    let mut harness = Harness::new(|component| *component = Component::clone(&service()));
    harness.target(1, 1);
    let id = harness.starts().remove(0);
    harness.up(&id);
    harness.pass(Duration::from_secs(60));
    (harness, id)
}

/// Ends a run, and returns the ID of the next.
fn crash(harness: &mut Harness, id: &InstanceId) -> InstanceId {
    harness.handle_input(ActivationInput::Exited {
        id: id.clone(),
        how: "exited with code 1".to_owned(),
        is_success: false,
        log: Vec::new(),
    });
    harness.pass(Duration::from_secs(60));
    harness.starts().remove(0)
}

#[test]
fn only_three_failures_of_its_own_in_a_row_cost_a_service_its_container() {
    let mut recreations = 0;
    for seed in 0..100 {
        let mut rng = Rng::from_seed(seed);
        let (mut harness, mut id) = running();
        assert_eq!(crash(&mut harness, &id), id);
        let mut failures = 0;
        for _ in 0..12 {
            harness.up(&id);
            let unready = |dependency| ActivationInput::DependencyUnready(id.clone(), dependency);
            let db = "shop-db".parse().expect("a name");
            match rng.below(6) {
                0 => harness.handle_input(unready(UnreadyDependency::Starting(db))),
                1 => harness.handle_input(unready(UnreadyDependency::Down)),
                2 => {
                    harness.pass(Duration::from_secs(60));
                    failures = 0;
                }
                _ => failures += 1,
            }
            let next = crash(&mut harness, &id);
            assert_eq!(next != id, failures == 3, "seed {seed}");
            assert!(harness.activation.needs_container(&id), "seed {seed}");
            recreations += failures / 3;
            failures %= 3;
            id = next;
        }
    }
    assert!(recreations > 0);
}

#[test]
fn a_failed_volume_check_is_not_the_fault_of_the_container() {
    let (mut harness, id) = running();
    crash(&mut harness, &id);
    for _ in 0..5 {
        harness.handle_input(ActivationInput::StartFailed {
            id: id.clone(),
            phase: Phase::Start,
            reason: "the volume is in use".into(),
            log: Vec::new(),
        });
        harness.pass(Duration::from_secs(60));
        assert_eq!(harness.starts().remove(0), id);
    }
}

#[test]
fn a_container_stays_if_a_new_one_cannot_be_started_either() {
    let (mut harness, kept) = running();
    let mut id = crash(&mut harness, &kept);
    for failures in 1..10 {
        harness.handle_input(ActivationInput::Creating(id.clone()));
        harness.handle_input(ActivationInput::StartFailed {
            id,
            phase: Phase::Start,
            reason: "port is already allocated".into(),
            log: Vec::new(),
        });
        harness.pass(Duration::from_secs(60));
        id = harness.starts().remove(0);
        assert_eq!(id != kept, failures == 3);
        assert!(harness.activation.needs_container(&kept));
    }
}

#[test]
fn a_new_container_that_exits_too_is_dropped_and_tried_again_much_later() {
    let (mut harness, kept) = running();
    let mut id = crash(&mut harness, &kept);
    for failures in 1..40 {
        let address = ([127, 0, 0, 1], 1).into();
        let handle = id.to_string();
        harness.handle_input(ActivationInput::Creating(id.clone()));
        harness.handle_input(ActivationInput::Started(id.clone(), address, handle));
        id = crash(&mut harness, &id);
        assert_eq!(id != kept, [3, 34].contains(&failures));
        assert!(harness.activation.needs_container(&kept));
    }
}

#[test]
fn the_next_run_waits_until_the_container_has_stopped() {
    let (mut harness, id) = running();
    harness.handle_input(ActivationInput::Terminate(id.clone()));
    harness.wait(1);
    assert_eq!(harness.starts(), []);
    harness.handle_input(ActivationInput::Stopped(id.clone(), Ok(())));
    assert_eq!(harness.starts(), [id]);
}

#[test]
fn an_outdated_container_stays_until_its_successor_is_ready() {
    let mut harness = Harness::new(|component| *component = Component::clone(&service()));
    let old: InstanceId = "shop-api-old".parse().expect("an ID");
    harness.handle_input(ActivationInput::Retained(
        old.clone(),
        "v0".into(),
        "1".into(),
    ));
    harness.target(1, 1);
    let new = harness.starts().remove(0);
    harness.handle_input(ActivationInput::Started(
        new.clone(),
        ([127, 0, 0, 1], 1).into(),
        "2".into(),
    ));
    assert!(new != old && harness.activation.needs_container(&old));
    harness.up(&new);
    assert!(!harness.activation.needs_container(&old));
}

/// Redefines the service as the registry does for a restart.
fn restart(harness: &mut Harness) {
    let mut component = Component::clone(harness.activation.component());
    component.overrides = component.overrides.end(Wall(1));
    let fingerprint = harness.activation.fingerprint().to_owned();
    harness.handle_input(ActivationInput::Define(Arc::new(component), fingerprint));
}

#[test]
fn a_restart_stops_and_starts_the_same_container() {
    let (mut harness, id) = running();
    restart(&mut harness);
    assert_eq!(harness.starts(), []);
    harness.handle_input(ActivationInput::Stopped(id.clone(), Ok(())));
    assert_eq!(harness.starts(), [id]);
}

#[test]
fn a_restart_ends_the_backoff() {
    let (mut harness, id) = running();
    crash(&mut harness, &id);
    harness.handle_input(ActivationInput::Exited {
        id: id.clone(),
        how: "exited with code 1".to_owned(),
        is_success: false,
        log: Vec::new(),
    });
    assert_eq!(harness.starts(), []);

    restart(&mut harness);
    assert_eq!(harness.starts(), [id]);
}
