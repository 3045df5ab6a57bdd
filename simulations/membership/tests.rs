//! Membership simulations: failures are detected, live nodes are not declared down, and partitions
//! heal.
//!
//! Replay a mixed-fault seed with
//! `MEMBERSHIP_SEED=n cargo test --example chaos membership::tests::one_seed -- --nocapture`.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use maelstrom_gossip::{Event, State};

use super::mixed::{FaultCounts, UNRELIABLE_NETWORK};
use super::simulation::{Simulation, node};

use crate::net::{Host, LinkConditions};
use crate::seed_runner;

const SECOND: Duration = Duration::from_secs(1);

const LOSSY: LinkConditions = LinkConditions {
    loss: 200,
    ..LinkConditions::CALM
};

/// Runs a scenario for some seeds, and replays the first to check that it is deterministic.
fn check(seeds: u64, scenario: impl Fn(u64) -> Simulation + Sync) {
    thread::scope(|scope| {
        for half in 0..2 {
            let scenario = &scenario;
            scope.spawn(move || {
                for seed in (half..seeds).step_by(2) {
                    println!("seed {seed}");
                    let trace = scenario(seed).trace_hash();
                    if seed == 0 {
                        assert_eq!(trace, scenario(seed).trace_hash(), "two runs differ");
                    }
                }
            });
        }
    });
}

fn half(sim: &Simulation, seed: u64) -> BTreeSet<Host> {
    (0..sim.hosts())
        .filter(|host| (*host as u64 + seed).is_multiple_of(2))
        .collect()
}

fn downs(sim: &Simulation) -> u64 {
    sim.events
        .iter()
        .filter(|(_, _, event)| matches!(event, Event::Down(_)))
        .count() as u64
}

#[test]
fn membership_converges_within_seconds_through_one_seed_node() {
    for hosts in [3, 10, 50] {
        for conditions in [LinkConditions::CALM, UNRELIABLE_NETWORK] {
            check(2, |seed| {
                let mut sim = Simulation::empty(seed, hosts, conditions);
                (0..hosts).for_each(|host| sim.start(host, Some(0)));
                assert!(
                    sim.wait(SECOND * 5, Simulation::is_converged),
                    "{hosts}: {:?}",
                    sim.unconverged_pairs()
                );
                sim
            });
        }
    }
}

#[test]
fn a_silent_host_is_detected_by_all_members() {
    for hosts in [3, 10, 50] {
        check(4, |seed| {
            let mut sim = Simulation::joined(seed, hosts, LinkConditions::CALM);
            let gone = seed as usize % hosts;
            sim.lose_host(gone);
            assert!(
                sim.wait(SECOND * 2, |sim| sim.all_see(gone, State::Down)),
                "seed {seed}"
            );
            assert_eq!(sim.count.false_downs, 0);
            sim
        });
    }
}

#[test]
fn a_killed_process_is_detected_by_all_members_within_a_second() {
    for hosts in [3, 10, 50] {
        check(4, |seed| {
            let mut sim = Simulation::joined(seed, hosts, LinkConditions::CALM);
            let gone = seed as usize % hosts;
            sim.kill(gone);
            // No member watches this process over a separate connection, so the next ping finds
            // the port closed.
            let time = Duration::from_millis(1000);
            assert!(
                sim.wait(time, |sim| sim.all_see(gone, State::Down)),
                "seed {seed}"
            );
            sim
        });
    }
}

#[test]
fn a_watched_process_crash_is_known_everywhere_within_200_ms() {
    for hosts in [2, 3, 50] {
        check(4, |seed| {
            let mut sim = Simulation::preloaded(seed, hosts, LOSSY);
            sim.run(SECOND * 2);
            sim.kill_watched(1);
            sim.run(SECOND / 5);
            assert!(sim.all_see(1, State::Down), "{hosts}, seed {seed}");
            sim
        });
    }
}

#[test]
fn a_node_that_cannot_receive_or_cannot_send_gets_no_healthy_member_declared_down() {
    for hosts in [3, 5, 12] {
        for unreachable in [0..1, 1..hosts] {
            check(6, |seed| {
                let mut sim = Simulation::preloaded(seed, hosts, LinkConditions::CALM);
                sim.keeps_events = true;
                sim.run(SECOND * 2);
                sim.partition(&unreachable.clone().collect(), true);
                // Vary the partition's length by seed, so that it heals at different stages of the
                // faulty node's suspicions.
                sim.run(SECOND * 3 + SECOND * seed as u32 * 7 / 10);
                assert!(sim.all_see(0, State::Down), "{hosts}, seed {seed}");
                sim.heal();
                sim.run(SECOND * 4);
                assert!(sim.is_converged(), "{hosts}: {:?}", sim.unconverged_pairs());
                let is_false = |by, event: &Event| {
                    by != 0 && matches!(event, Event::Down(peer) if peer.node != node(0))
                };
                assert!(!sim.any_event(is_false), "{hosts}, seed {seed}");
                sim
            });
        }
    }
}

#[test]
fn nodes_behind_nat_stay_alive_and_still_detect_failures() {
    check(4, |seed| {
        let mut sim = Simulation::joined(seed, 16, LinkConditions::CALM);
        sim.isolate_behind(seed as usize);
        sim.run(SECOND * 30);
        assert_eq!((downs(&sim), sim.count.renewals), (0, 0), "seed {seed}");
        sim.lose_host(9);
        assert!(sim.wait(SECOND * 3, |sim| sim.all_see(9, State::Down)));
        sim
    });
}

#[test]
fn traffic_returns_to_one_ping_and_ack_per_period_after_loss_and_relaying() {
    check(2, |seed| {
        let mut sim = Simulation::joined(seed, 12, LOSSY);
        sim.set_link_conditions(LinkConditions::CALM);
        sim.isolate_behind(0);
        sim.run(SECOND * 5);
        sim.heal();
        sim.run(SECOND * 10);
        let before = sim.count.packets;
        sim.run(SECOND * 10);
        assert_eq!((sim.count.packets - before + 60) / (12 * 10), 8);
        sim
    });
}

#[test]
fn overloaded_nodes_send_less_than_idle_ones_and_recover_their_detection_time() {
    check(4, |seed| {
        let mut sim = Simulation::joined(seed, 16, LinkConditions::CALM);
        // Simulate queueing delay inside the nodes, which the transport's RTT does not show.
        sim.set_link_conditions(LinkConditions {
            fastest: Duration::from_millis(100),
            slowest: Duration::from_millis(250),
            ..LinkConditions::CALM
        });
        sim.run(SECOND * 10);
        let before = sim.count.packets;
        sim.run(SECOND * 20);
        let rate = (sim.count.packets - before) / (16 * 20);
        assert!(rate < 8, "seed {seed}: {rate} packets per node and second");
        assert_eq!(downs(&sim), 0, "seed {seed}");
        sim.set_link_conditions(LinkConditions::CALM);
        sim.run(SECOND * 8);
        sim.lose_host(3);
        assert!(sim.wait(SECOND * 3, |sim| sim.all_see(3, State::Down)));
        sim
    });
}

#[test]
fn a_slow_relay_does_not_collapse_under_retransmissions() {
    for rate in [500, 250] {
        check(2, |seed| {
            let mut sim = Simulation::joined(seed, 16, LinkConditions::CALM);
            sim.isolate_behind(0);
            sim.run(SECOND * 10);
            sim.throttle(0, rate, SECOND / 2);
            sim.run(SECOND * 30);
            assert_eq!(downs(&sim), 0, "{rate} per second, seed {seed}");
            sim
        });
    }
}

#[test]
fn a_restarted_node_is_seen_with_its_new_start_by_all_members() {
    for pause in [0, 300, 5000] {
        check(4, |seed| {
            let mut sim = Simulation::joined(
                seed,
                8,
                if seed < 2 {
                    LinkConditions::CALM
                } else {
                    UNRELIABLE_NETWORK
                },
            );
            sim.kill(3);
            sim.run(Duration::from_millis(pause));
            sim.start(3, Some(5));
            let is_new = |sim: &Simulation| {
                let is_new = |by: Host| {
                    sim.member(by).is_some_and(|core| {
                        core.members()
                            .any(|m| m.peer.node == node(3) && m.peer.start == 2)
                    })
                };
                sim.is_converged() && sim.running().filter(|by| *by != 3).all(is_new)
            };
            assert!(
                sim.wait(SECOND * 6, is_new),
                "seed {seed}: {:?}",
                sim.unconverged_pairs()
            );
            sim.run(SECOND * 5);
            assert!(is_new(&sim), "seed {seed}: {:?}", sim.unconverged_pairs());
            sim
        });
    }
}

#[test]
fn a_partition_heals_by_itself_and_no_member_stays_down() {
    for hosts in [2, 3, 5, 20] {
        for is_one_way in [false, true] {
            check(2, |seed| {
                let mut sim = Simulation::joined(seed, hosts, LinkConditions::CALM);
                let side = half(&sim, seed);
                sim.partition(&side, is_one_way);
                sim.run(SECOND * 20);
                sim.heal();
                assert!(
                    sim.wait(SECOND * 15, Simulation::is_converged),
                    "{hosts}, seed {seed}: {:?}",
                    sim.unconverged_pairs()
                );
                sim.run(SECOND * 10);
                assert!(
                    sim.is_converged(),
                    "it stays so: {:?}",
                    sim.unconverged_pairs()
                );
                sim
            });
        }
    }
}

#[test]
fn a_member_that_was_wrongly_declared_down_comes_back() {
    check(4, |seed| {
        let mut sim = Simulation::joined(seed, 10, LinkConditions::CALM);
        sim.partition(&BTreeSet::from([4]), false);
        assert!(sim.wait(SECOND * 4, |sim| {
            (0..10).all(|by| by == 4 || sim.seen(by, 4) == Some(State::Down))
        }));
        sim.heal();
        assert!(
            sim.wait(SECOND * 12, Simulation::is_converged),
            "seed {seed}: {:?}",
            sim.unconverged_pairs()
        );
        assert!(sim.any_event(|by, event| by == 4 && matches!(event, Event::Renewed(_))));
        sim
    });
}

#[test]
fn graceful_leave_reaches_all_members_and_is_not_a_failure() {
    for (hosts, conditions) in [
        (3, LinkConditions::CALM),
        (20, LinkConditions::CALM),
        (20, UNRELIABLE_NETWORK),
        (80, UNRELIABLE_NETWORK),
    ] {
        check(2, |seed| {
            let mut sim = if hosts > 50 {
                Simulation::preloaded(seed, hosts, conditions)
            } else {
                Simulation::joined(seed, hosts, conditions)
            };
            sim.keeps_events = true;
            sim.run(SECOND);
            sim.leave(1);
            assert!(
                sim.wait(SECOND, |sim| sim.all_see(1, State::Left)),
                "{hosts}, seed {seed}"
            );
            sim.run(SECOND * 5);
            assert!(sim.all_see(1, State::Left));
            assert!(!sim.any_event(|_, event| matches!(event, Event::Down(_))));
            sim
        });
    }
}

#[test]
fn lossy_network_causes_no_false_positives() {
    for hosts in [3, 10, 30] {
        check(2, |seed| {
            let mut sim = Simulation::joined(seed, hosts, UNRELIABLE_NETWORK);
            sim.run(SECOND * 60);
            assert_eq!(
                (sim.count.false_downs, downs(&sim), sim.count.renewals),
                (0, 0, 0),
                "{hosts}, seed {seed}"
            );
            assert!(
                sim.wait(SECOND * 3, Simulation::is_converged),
                "{:?}",
                sim.unconverged_pairs()
            );
            sim
        });
    }
}

#[test]
fn a_paused_member_comes_back_and_declares_no_healthy_one_down() {
    for (hosts, conditions) in [
        (3, LinkConditions::CALM),
        (10, LinkConditions::CALM),
        (20, UNRELIABLE_NETWORK),
    ] {
        check(4, |seed| {
            let mut sim = Simulation::joined(seed, hosts, conditions);
            sim.stall(1, SECOND * 10);
            sim.run(SECOND * 10);
            assert!(
                sim.wait(SECOND * 10, Simulation::is_converged),
                "{hosts}, seed {seed}: {:?}",
                sim.unconverged_pairs()
            );
            sim.run(SECOND * 10);
            assert_eq!(sim.count.false_downs, 0, "{hosts}, seed {seed}");
            assert!(sim.is_converged());
            sim
        });
    }
}

#[test]
fn losing_more_than_a_third_freezes_the_membership_until_they_return() {
    check(4, |seed| {
        let mut sim = Simulation::joined(seed, 9, LinkConditions::CALM);
        sim.partition(&BTreeSet::from([1, 4, 5, 8]), false);
        sim.run(SECOND * 6);
        assert!(
            (0..9).all(|host| sim.member(host).is_some_and(|core| core.is_frozen())),
            "seed {seed}"
        );
        sim.heal();
        let is_thawed = |sim: &Simulation| {
            sim.running()
                .all(|by| sim.member(by).is_some_and(|m| !m.is_frozen()))
        };
        assert!(
            sim.wait(SECOND * 20, is_thawed),
            "seed {seed}: {:?}",
            sim.unconverged_pairs()
        );
        sim
    });
}

#[test]
fn older_process_detects_cloned_data_directory() {
    check(2, |seed| {
        let mut sim = Simulation::empty(seed, 6, LinkConditions::CALM);
        (0..5).for_each(|host| sim.start(host, Some(0)));
        sim.run(SECOND * 5);
        sim.start_copy(2, 5, 0);
        sim.run(SECOND * 5);
        assert!(
            sim.any_event(|by, event| by == 2 && matches!(event, Event::DuplicateNodeId { .. })),
            "seed {seed}"
        );
        assert!(
            !sim.any_event(|by, event| by == 5 && matches!(event, Event::DuplicateNodeId { .. }))
        );
        sim
    });
}

#[test]
fn a_suspicion_is_resolved_even_if_the_member_that_raised_it_dies() {
    check(12, |seed| {
        let mut sim = Simulation::joined(seed, 10, LinkConditions::CALM);
        sim.lose_host(4);
        let accuser = |sim: &Simulation| {
            let is_it =
                |event: &Event| matches!(event, Event::Suspect(peer) if peer.node == node(4));
            sim.events
                .iter()
                .find(|(_, _, event)| is_it(event))
                .map(|(_, by, _)| *by)
        };
        assert!(sim.wait(SECOND * 3, |sim| accuser(sim).is_some()));
        let lost = BTreeSet::from([accuser(&sim).expect("an accuser"), 3, 5]);
        lost.iter().for_each(|host| sim.lose_host(*host));
        assert!(
            sim.wait(SECOND * 6, |sim| sim.all_see(4, State::Down)),
            "seed {seed}"
        );
        assert!(sim.wait(SECOND * 3, |sim| {
            lost.iter().all(|host| sim.all_see(*host, State::Down))
        }));
        sim
    });
}

#[test]
fn after_any_faults_all_live_members_see_each_other_alive() {
    let run = |seed| {
        let mut seen = FaultCounts::default();
        super::mixed::run(seed, &mut seen).map(|trace| (trace, seen))
    };
    let add = |all: &mut FaultCounts, counts: &FaultCounts| {
        all.0 = std::array::from_fn(|at| all.0[at] + counts.0[at]);
    };
    let seeds = seed_runner::count("MEMBERSHIP_SEEDS", 40, 300);
    let seen = seed_runner::run_seeds(seeds, run, add).hold();
    assert!(!seen.0.contains(&0), "never happened: {seen:?}");
}

#[test]
fn one_seed_can_be_run_again() {
    let seed = std::env::var("MEMBERSHIP_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(1);
    let end = super::mixed::run(seed, &mut FaultCounts::default());
    println!("{end:x?}");
    assert!(end.is_ok(), "{end:?}");
}
