//! A seeded scenario of random faults followed by a recovery phase.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_base::rng::Rng;

use super::simulation::Simulation;
use crate::net::{Host, LinkConditions};

/// Occurrences of each fault kind. A zero means that kind went untested.
#[derive(Debug, Default, Clone, Copy)]
pub struct FaultCounts(pub [u64; 8]);

/// A lossy network with duplication and jitter.
pub const UNRELIABLE_NETWORK: LinkConditions = LinkConditions {
    loss: 100,
    twice: 50,
    fastest: Duration::from_micros(100),
    slowest: Duration::from_millis(20),
};

/// Runs one scenario. The error lists the members that do not see each other.
pub fn run(seed: u64, counts: &mut FaultCounts) -> Result<u64, String> {
    let mut rng = Rng::from_seed(seed ^ 0x006d_6978_6564);
    let hosts = 3 + rng.below(10) as usize;
    let conditions = if rng.below(2) == 0 {
        LinkConditions::CALM
    } else {
        UNRELIABLE_NETWORK
    };
    let mut sim = Simulation::joined(seed, hosts, conditions);

    for _ in 0..4 + rng.below(5) {
        inject_fault(&mut sim, &mut rng, counts);
        sim.run(Duration::from_millis(200 + rng.below(4000)));
    }

    sim.heal();
    sim.set_link_conditions(LinkConditions::CALM);
    // Restart stopped hosts as a service manager would. Each joins through a running host, because
    // a real node retries its seeds indefinitely.
    for host in 0..hosts {
        if !sim.is_running(host) {
            sim.start(host, other(&sim, host, &mut rng));
        }
    }

    if sim.wait(Duration::from_secs(60), Simulation::is_converged) {
        Ok(sim.trace_hash())
    } else {
        Err(format!("{hosts} hosts: {:?}", sim.unconverged_pairs()))
    }
}

/// A running host other than `excluded`, if there is one.
fn other(sim: &Simulation, excluded: Host, rng: &mut Rng) -> Option<Host> {
    let running: Vec<Host> = sim.running().filter(|host| *host != excluded).collect();
    (!running.is_empty()).then(|| running[rng.below(running.len() as u64) as usize])
}

fn inject_fault(sim: &mut Simulation, rng: &mut Rng, counts: &mut FaultCounts) {
    let hosts = sim.hosts();
    let host = rng.below(hosts as u64) as usize;
    let kind = rng.below(8) as usize;
    // Keep some members running, because a cluster without members cannot be joined.
    let few = sim.running().count() <= 2;

    match kind {
        0 if sim.is_running(host) && !few => sim.lose_host(host),
        1 if sim.is_running(host) && !few => sim.kill(host),
        2 if sim.is_running(host) && !few => sim.leave(host),
        3 if !sim.is_running(host) => sim.start(host, other(sim, host, rng)),
        4 => sim.stall(host, Duration::from_millis(rng.below(12_000))),
        5 | 6 => {
            let side: BTreeSet<Host> = (0..hosts).filter(|_| rng.below(2) == 0).collect();
            sim.partition(&side, kind == 6);
        }
        7 => sim.heal(),
        _ => return,
    }

    counts.0[kind] += 1;
}
