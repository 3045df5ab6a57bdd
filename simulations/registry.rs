//! Seeded simulations of registry replication. After faults and recovery, no acknowledged write may
//! be lost, no deleted value resurrected, and all replicas must converge.
//!
//! Replay a seed with
//! `REGISTRY_SEED=n cargo test --no-default-features --test simulations registry::one_seed -- --nocapture`.

pub mod disk;
pub mod model;
mod world;

use maelstrom::crdt::Collect;
use world::{Seen, World};

use crate::worlds;

fn count() -> u64 {
    worlds::count("REGISTRY_SEEDS", 300, 10_000)
}

fn play(worlds: u64, collect: Collect) -> worlds::Tried<Seen> {
    let run = |seed| {
        let (end, seen) = World::run(seed, collect);
        end.map(|trace| (trace, seen))
    };
    worlds::play(worlds, run, Seen::add)
}

#[test]
fn no_acknowledged_write_is_lost_no_delete_is_undone_and_all_copies_end_equal() {
    let seen = play(count(), Collect::Proven).hold();
    println!("{seen:?}");
    // Guard against a vacuous pass.
    let blind = seen.blind();
    assert!(blind.is_empty(), "never happened: {blind:?}");
}

#[test]
fn removing_tombstones_by_age_alone_is_caught_by_the_same_seeds() {
    let all = play(count() / 4, Collect::ByAge);
    println!(
        "{} of {}: {:?}",
        all.failed.len(),
        count() / 4,
        all.failed.iter().take(5).collect::<Vec<_>>()
    );
    assert!(
        all.failed.iter().any(|(_, why)| why.contains("came back")),
        "the worlds are too kind: {:?}",
        all.seen
    );
}

#[test]
fn one_seed_can_be_run_again() {
    let seed = std::env::var("REGISTRY_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(1);
    let (end, seen) = World::run(seed, Collect::Proven);
    println!("{end:x?} {seen:?}");
    assert!(end.is_ok(), "{end:?}");
}
