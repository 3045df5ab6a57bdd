//! Benchmarks failure detection of the membership state machine on lossy networks, in virtual time.
//!
//! Prints one row per network: cluster-wide detection time for an unresponsive host and for a
//! process crash, false positives, and steady-state traffic (payload only, excluding about 60 bytes
//! of QUIC, UDP and IP headers per datagram).

use std::time::Duration;

use maelstrom_base::rng::Rng;
use maelstrom_gossip::State;

use crate::membership::simulation::Simulation;
use crate::net::{Host, LinkConditions};

const SECOND: Duration = Duration::from_secs(1);

/// Number of failures of each kind that are sampled per row of the results table.
const SAMPLES: usize = 300;

/// Hours of steady-state operation simulated per row of the results table, summed over all nodes.
const NODE_HOURS: u32 = 10;

/// Measures clusters of this size and prints a Markdown table.
pub fn run(hosts: usize) {
    println!(
        "| nodes | loss | silent host p50 / p99 ms | crash p50 / p99 ms | node-hours | false deaths \
         | renewals | datagrams/node/s | B/node/s |\n|{}",
        " ---: |".repeat(9)
    );

    for (loss, has_stalls) in [(0, false), (100, false), (200, false), (100, true)] {
        let conditions = LinkConditions {
            loss,
            ..LinkConditions::CALM
        };
        let count = steady_state(hosts, conditions, has_stalls).count;
        let mut false_downs = count.false_downs;

        let [silent, crash] = [Simulation::lose_host, Simulation::kill_watched].map(|fail| {
            if has_stalls {
                return String::new();
            }
            let times = detection_times(hosts, conditions, fail, &mut false_downs);
            let percentile = |p: usize| times[(times.len() * p).div_ceil(100) - 1].as_millis();
            format!("{} / {}", percentile(50), percentile(99))
        });

        let rate = |total: u64| total as f64 / f64::from(NODE_HOURS * 3600);
        println!(
            "| {hosts} | {} %{} | {silent} | {crash} | {NODE_HOURS} | {false_downs} | {} | {:.1} | {:.0} |",
            loss / 10,
            if has_stalls { ", stalls" } else { "" },
            count.renewals,
            rate(count.packets),
            rate(count.bytes),
        );
    }
}

/// Simulates a cluster without node failures. With `has_stalls`, about one node in fifty is paused
/// at any time, for 0.2 to 3 s.
fn steady_state(hosts: usize, conditions: LinkConditions, has_stalls: bool) -> Simulation {
    let mut rng = Rng::from_seed(conditions.loss);
    let mut sim = Simulation::preloaded(rng.next_u64(), hosts, conditions);

    for _ in 0..NODE_HOURS as usize * 3600 / hosts {
        for host in 0..hosts {
            if has_stalls && rng.below(80) == 0 {
                sim.stall(host, Duration::from_millis(200 + rng.below(2800)));
            }
        }
        sim.run(SECOND);
    }
    sim
}

/// Returns the sorted durations from a host's failure until all other members have declared it
/// down.
fn detection_times(
    hosts: usize,
    conditions: LinkConditions,
    fail: fn(&mut Simulation, Host),
    false_downs: &mut u64,
) -> Vec<Duration> {
    let mut rng = Rng::from_seed(conditions.loss);
    let mut times = Vec::new();

    while times.len() < SAMPLES {
        let mut sim = Simulation::preloaded(rng.next_u64(), hosts, conditions);
        // Fail only a tenth of the hosts, so that the cluster keeps roughly its size.
        for host in 0..hosts.div_ceil(10) {
            sim.run(Duration::from_millis(2000 + rng.below(1000)));
            let failed = sim.now();
            fail(&mut sim, host);
            let is_detected = sim.wait(SECOND * 30, |sim| sim.all_see(host, State::Down));
            assert!(is_detected, "a failure was not detected");
            times.push(sim.now().since(failed));
        }
        *false_downs += sim.count.false_downs;
    }

    times.sort();
    times
}
