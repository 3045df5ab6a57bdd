//! A seeded scenario of random faults followed by a recovery phase.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom::base::rng::Rng;

use super::simulation::Simulation;
use crate::net::{Host, LinkConditions};

/// Occurrences of each fault kind. A zero means that kind went untested.
#[derive(Debug, Default, Clone, Copy)]
pub struct FaultCounts(pub [u64; 8]);

/// A lossy network with duplication and jitter.
pub const ROUGH: LinkConditions = LinkConditions {
    loss: 100,
    twice: 50,
    fastest: Duration::from_micros(100),
    slowest: Duration::from_millis(20),
};

/// Runs one scenario. The error lists the members that do not see each other.
pub fn run(seed: u64, seen: &mut FaultCounts) -> Result<u64, String> {
    let mut chance = Rng::from_seed(seed ^ 0x006d_6978_6564);
    let hosts = 3 + chance.below(10) as usize;
    let weather = if chance.below(2) == 0 {
        LinkConditions::CALM
    } else {
        ROUGH
    };
    let mut world = Simulation::joined(seed, hosts, weather);
    for _ in 0..4 + chance.below(5) {
        inject_fault(&mut world, &mut chance, seen);
        world.run(Duration::from_millis(200 + chance.below(4000)));
    }
    world.heal();
    world.set_link_conditions(LinkConditions::CALM);
    // Restart stopped hosts as a service manager would. Each joins through a running host, because
    // a real node retries its seeds indefinitely.
    for host in 0..hosts {
        if !world.is_running(host) {
            world.start(host, other(&world, host, &mut chance));
        }
    }
    if world.wait(Duration::from_secs(60), Simulation::is_converged) {
        Ok(world.trace_hash())
    } else {
        Err(format!("{hosts} hosts: {:?}", world.unconverged_pairs()))
    }
}

/// A running host other than `than`, if there is one.
fn other(world: &Simulation, than: Host, chance: &mut Rng) -> Option<Host> {
    let running: Vec<Host> = world.running().filter(|host| *host != than).collect();
    (!running.is_empty()).then(|| running[chance.below(running.len() as u64) as usize])
}

fn inject_fault(world: &mut Simulation, chance: &mut Rng, seen: &mut FaultCounts) {
    let hosts = world.hosts();
    let host = chance.below(hosts as u64) as usize;
    let kind = chance.below(8) as usize;
    // Keep some members running, because a cluster without members cannot be joined.
    let few = world.running().count() <= 2;
    match kind {
        0 if world.is_running(host) && !few => world.lose_host(host),
        1 if world.is_running(host) && !few => world.kill(host),
        2 if world.is_running(host) && !few => world.leave(host),
        3 if !world.is_running(host) => world.start(host, other(world, host, chance)),
        4 => world.stall(host, Duration::from_millis(chance.below(12_000))),
        5 | 6 => {
            let side: BTreeSet<Host> = (0..hosts).filter(|_| chance.below(2) == 0).collect();
            world.partition(&side, kind == 6);
        }
        7 => world.heal(),
        _ => return,
    }
    seen.0[kind] += 1;
}
