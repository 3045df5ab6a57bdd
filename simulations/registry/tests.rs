//! Seeded simulations of registry replication. After faults and recovery, no acknowledged write may
//! be lost, no deleted value resurrected, and all replicas must converge.
//!
//! Replay a seed with
//! `REGISTRY_SEED=n cargo test --example chaos registry::tests::one_seed -- --nocapture`.

use maelstrom_crdt::TombstoneGc;

use super::simulation::{Coverage, Simulation};

use crate::seed_runner;

fn count() -> u64 {
    seed_runner::count("REGISTRY_SEEDS", 100, 10_000)
}

fn run_scenarios(seeds: u64, collect: TombstoneGc) -> seed_runner::SeedResults<Coverage> {
    let run = |seed| {
        let (end, seen) = Simulation::run(seed, collect);
        end.map(|trace| (trace, seen))
    };
    seed_runner::run_seeds(seeds, run, Coverage::add)
}

#[test]
fn replicas_converge_without_lost_writes_or_resurrected_deletes() {
    let seen = run_scenarios(count(), TombstoneGc::Proven).hold();
    println!("{seen:?}");
    // Require every coverage point to have been hit, so that the test cannot pass vacuously.
    let uncovered = seen.uncovered();
    assert!(uncovered.is_empty(), "never happened: {uncovered:?}");
}

#[test]
fn removing_tombstones_by_age_alone_is_caught_by_the_same_seeds() {
    let all = run_scenarios(count() / 4, TombstoneGc::ByAge);
    println!(
        "{} of {}: {:?}",
        all.failed.len(),
        count() / 4,
        all.failed.iter().take(5).collect::<Vec<_>>()
    );
    assert!(
        all.failed
            .iter()
            .any(|(_, reason)| reason.contains("came back")),
        "no scenario resurrected a value: {:?}",
        all.seen
    );
}

#[test]
fn one_seed_can_be_run_again() {
    let seed = std::env::var("REGISTRY_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(1);
    let (end, seen) = Simulation::run(seed, TombstoneGc::Proven);
    println!("{end:x?} {seen:?}");
    assert!(end.is_ok(), "{end:?}");
}
