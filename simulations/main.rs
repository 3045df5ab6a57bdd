//! All simulations run by `cargo test`, in one binary. They need only layers 1 to 3, so they build
//! without the `daemon` feature.

#![allow(
    unreachable_pub,
    reason = "the parts of a simulation are written like modules of a crate"
)]
#![allow(
    clippy::print_stdout,
    reason = "a seed that fails is found in the output"
)]

mod alerts;
mod assignments;
mod certificates;
#[path = "chaos/tests.rs"]
mod chaos;
mod keyring;
mod membership;
mod net;
mod projects;
mod registry;
mod slow_images;
mod status;
mod worlds;

#[test]
fn a_release_changes_all_components_or_none_and_the_loss_of_a_node_loses_no_blob() {
    let play = |seed| {
        let is_done = projects::play(seed)?;
        Ok((
            is_done,
            [Some(true), Some(false)].map(|end| u64::from(is_done == end)),
        ))
    };
    let add = |all: &mut [u64; 2], one: &[u64; 2]| *all = [all[0] + one[0], all[1] + one[1]];
    let [done, failed] = worlds::play(worlds::count("PROJECT_SEEDS", 100, 2000), play, add).hold();
    assert!(
        done > 0 && failed > 0,
        "{done} were done, {failed} taken back"
    );
}

#[test]
fn an_alert_tells_of_every_problem_and_twice_only_after_a_fault() {
    let play = |seed| {
        let doubles = alerts::play(seed)?;
        Ok((doubles, doubles))
    };
    let add = |all: &mut u64, one: &u64| *all += one;
    let doubles = worlds::play(worlds::count("ALERT_SEEDS", 20, 500), play, add).hold();
    assert!(doubles > 0, "no fault came between sending and marking");
}

#[test]
fn every_name_gets_its_certificates_and_none_is_issued_twice_although_the_orderer_dies() {
    let play = |seed| {
        let deaths = certificates::play(seed)?;
        Ok((deaths, deaths))
    };
    let add =
        |all: &mut [u64; 4], one: &[u64; 4]| *all = std::array::from_fn(|at| all[at] + one[at]);
    let deaths = worlds::play(worlds::count("CERTIFICATE_SEEDS", 20, 500), play, add).hold();
    assert!(
        !deaths.contains(&0),
        "the orderer did not die at each step: {deaths:?}"
    );
}

#[test]
fn a_rotation_locks_out_the_old_secret_and_no_node_that_returns_in_time() {
    let play = |seed| {
        let late = keyring::play(seed)?;
        Ok((late, late))
    };
    let add = |all: &mut u64, one: &u64| *all += one;
    let late = worlds::play(worlds::count("KEYRING_SEEDS", 20, 3000), play, add).hold();
    assert!(late > 0, "no node came too late");
}
