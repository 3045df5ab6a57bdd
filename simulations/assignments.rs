//! Seeded simulations of partition assignment under crashes, network partitions, drains, leaves and
//! joins. Dual ownership between connected nodes, and the gap after an owner is lost, are both
//! bounded by view staleness. Eventually each partition has exactly one owner.
//!
//! Replay a seed with
//! `ASSIGNMENTS_SEED=n cargo test --example chaos assignments::one_seed -- --nocapture`.

mod simulation;

use std::time::Duration;

use simulation::{FAULTS, Fault, HANDOVER_BOUND, HandoverStats, Simulation};

use crate::seed_runner;

/// Mean time between faults. Deliberately too short for the nodes' membership views to converge
/// after every fault.
const MEAN_FAULT_INTERVAL: Duration = Duration::from_secs(4);

/// Number of scenarios. Each simulates three minutes.
fn count() -> u64 {
    seed_runner::count("ASSIGNMENTS_SEEDS", 12, 500)
}

#[test]
fn ownership_overlaps_and_gaps_are_bounded_by_view_staleness() {
    let all = seed_runner::run_seeds(
        count(),
        |seed| Simulation::run(seed, &FAULTS, MEAN_FAULT_INTERVAL, None),
        HandoverStats::add,
    )
    .hold();

    for fault in FAULTS {
        assert!(
            all.faults.contains_key(&fault),
            "no scenario injected {fault:?}"
        );
    }
    assert!(
        !all.overlaps.is_empty() && !all.gaps.is_empty(),
        "the scenarios must produce both overlaps and gaps"
    );

    println!(
        "{} worlds, {} partitions taken, bound {HANDOVER_BOUND:?}, faults {:?}",
        count(),
        all.handed_over,
        all.faults
    );
}

/// Prints the cost of each kind of fault when workers stop at once, for the guarantees in
/// docs/concepts/guarantees.md.
#[test]
fn the_cost_of_a_handover_is_measured_for_each_fault() {
    println!(
        "{:<10} {:>7} {:>22} {:>22}",
        "fault", "faults", "overlap p50 / max ms", "gap p50 / max ms"
    );
    for fault in FAULTS {
        let run = |seed| {
            Simulation::run(
                seed,
                &[fault],
                Duration::from_secs(20),
                Some(Duration::ZERO),
            )
        };
        let all = seed_runner::run_seeds(count() / 4, run, HandoverStats::add).hold();

        let count = all.faults.values().sum::<u64>();
        assert!(count > 0, "{fault:?} was never injected");
        let overlap = median_and_max(all.overlaps);
        let gap = median_and_max(all.gaps);
        println!(
            "{:<10} {count:>7} {overlap:>22} {gap:>22}",
            format!("{fault:?}")
        );

        assert!(
            fault != Fault::Crash || gap != "-",
            "a crash leaves a partition without a holder until it is seen"
        );
    }
}

fn median_and_max(mut times: Vec<u64>) -> String {
    times.sort_unstable();
    match times.last() {
        Some(most) => format!("{} / {most}", times[times.len() / 2]),
        None => "-".to_owned(),
    }
}

#[test]
fn one_seed_can_be_run_again() {
    let seed = std::env::var("ASSIGNMENTS_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(7);

    let trace =
        |seed| Simulation::run(seed, &FAULTS, MEAN_FAULT_INTERVAL, None).map(|(trace, _)| trace);
    assert_eq!(trace(seed), trace(seed));
    trace(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
}
