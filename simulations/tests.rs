//! Runs the simulations of releases, alerts, certificates and key rotation over many seeds.

use crate::{alerts, certificates, keyring, projects, seed_runner};

#[test]
fn releases_are_atomic_and_blobs_survive_node_loss() {
    let play = |seed| {
        let is_done = projects::simulate(seed)?;
        Ok((
            is_done,
            [Some(true), Some(false)].map(|end| u64::from(is_done == end)),
        ))
    };
    let add =
        |all: &mut [u64; 2], counts: &[u64; 2]| *all = [all[0] + counts[0], all[1] + counts[1]];
    let [done, failed] =
        seed_runner::run_seeds(seed_runner::count("PROJECT_SEEDS", 20, 2000), play, add).hold();
    assert!(
        done > 0 && failed > 0,
        "{done} were done, {failed} taken back"
    );
}

/// A stale release coordinator writes a component for the second time while another node rolls the
/// release back.
#[test]
fn a_repeated_release_step_conflicts_with_a_concurrent_rollback() {
    assert_eq!(projects::simulate(729), Ok(Some(false)));
}

#[test]
fn alerts_report_every_problem_and_duplicate_only_after_faults() {
    let play = |seed| {
        let doubles = alerts::simulate(seed)?;
        Ok((doubles, doubles))
    };
    let add = |all: &mut u64, count: &u64| *all += count;
    let doubles =
        seed_runner::run_seeds(seed_runner::count("ALERT_SEEDS", 20, 500), play, add).hold();
    assert!(doubles > 0, "no fault came between sending and marking");
}

#[test]
fn certificates_are_issued_exactly_once_despite_controller_crashes() {
    let play = |seed| {
        let deaths = certificates::simulate(seed)?;
        Ok((deaths, deaths))
    };
    let add = |all: &mut [u64; 4], counts: &[u64; 4]| {
        *all = std::array::from_fn(|at| all[at] + counts[at])
    };
    let deaths =
        seed_runner::run_seeds(seed_runner::count("CERTIFICATE_SEEDS", 20, 500), play, add).hold();
    assert!(
        !deaths.contains(&0),
        "the orderer did not die at each step: {deaths:?}"
    );
}

#[test]
fn a_rotation_locks_out_the_old_secret_and_no_node_that_returns_in_time() {
    let play = |seed| {
        let late = keyring::simulate(seed)?;
        Ok((late, late))
    };
    let add = |all: &mut u64, count: &u64| *all += count;
    let late =
        seed_runner::run_seeds(seed_runner::count("KEYRING_SEEDS", 10, 3000), play, add).hold();
    assert!(late > 0, "no node came too late");
}
