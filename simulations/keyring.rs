//! Simulates cluster secret rotations, including concurrent ones, while nodes are down or
//! partitioned. Each node runs a real `crdt::Registry` and the `keyring` logic.
//!
//! A tick is one second. Every tick, each node merges the row of one peer if they authenticate each
//! other.

use std::ops::Range;
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Hlc, Key, Kind, Registry, Row, Write, WritePrecondition};
use maelstrom_pki::keyring::{Keyring, ROW, SecretGeneration, demoted, must_stop};

/// Number of initial ticks in which rotations and faults may begin. A fault of up to `SHORT_FAULT`
/// ticks ends well before any rotation's deadline.
const FAULTY_TICKS: u64 = 60;
const SHORT_FAULT: u64 = 100;
const GRACE: u64 = 300;
const TICKS: u64 = 600;

const FIRST_SECRET: [u8; 32] = [0; 32];

/// The property that was violated.
type Violation = &'static str;

struct Node {
    /// The cluster secret with which the node joined.
    join_secret: [u8; 32],
    registry: Registry,
    keyring: Keyring,
    /// Ticks during which the node is isolated. It may still rotate the secret.
    isolated: Range<u64>,
}

fn key() -> Key {
    Key::new(Kind::KEYRING, ROW).expect("a key")
}

impl Node {
    fn read(&mut self) {
        let register = self.registry.register(&key());
        let rows = register
            .iter()
            .flat_map(|register| register.siblings())
            .filter_map(|sibling| sibling.row.as_ref());
        let generations = rows.flat_map(|row| {
            serde_json::from_slice::<Vec<SecretGeneration>>(&row.bytes).expect("JSON")
        });
        self.keyring = Keyring::new(self.join_secret, generations);
    }

    fn write(&mut self, keyring: &[SecretGeneration], now: Wall) {
        let bytes = serde_json::to_vec(keyring).expect("JSON").into();
        let row = Some(Row { format: 1, bytes });
        let expect = WritePrecondition::Any;
        self.registry
            .write(
                vec![Write {
                    key: key(),
                    row,
                    expect,
                }],
                now,
            )
            .expect("written");
        self.read();
    }

    /// Whether the nodes share a live secret, which suffices for authentication.
    fn accepts(&self, other: &Self) -> bool {
        self.trusts(other.keyring.live())
    }

    fn trusts(&self, signers: &[SecretGeneration]) -> bool {
        let live = self.keyring.live();
        signers.iter().any(|signer| {
            live.iter()
                .any(|join_secret| join_secret.secret == signer.secret)
        })
    }

    /// Whether this node, after dialing all nodes, would conclude that a rotation has locked it out
    /// and shut down.
    fn stops(&self, nodes: &[Self]) -> bool {
        let signals_lockout =
            |other: &Self| self.trusts(other.keyring.ended()) && !other.accepts(self);
        let reached = nodes.iter().filter(|other| other.accepts(self)).count() - 1;
        nodes.iter().any(signals_lockout) && must_stop(reached, nodes.len() - 1)
    }
}

/// Runs one scenario. Returns 1 if a node missed the deadline and had to rejoin.
pub fn simulate(seed: u64) -> Result<u64, Violation> {
    let mut rng = Rng::from_seed(seed);
    let count = 3 + rng.below(4);
    let has_late_node = rng.below(3) == 0;
    let is_rotated_alone = has_late_node && seed % 2 == 1;

    let mut nodes: Vec<_> = (0..count)
        .map(|index| {
            let from = rng.below(FAULTY_TICKS);
            Node {
                join_secret: FIRST_SECRET,
                registry: Registry::restore(NodeId(index), Hlc::default(), []),
                keyring: Keyring::new(FIRST_SECRET, []),
                isolated: match index {
                    0 if has_late_node => 0..FAULTY_TICKS + GRACE + SHORT_FAULT,
                    _ => from..from + rng.below(2) * rng.below(SHORT_FAULT),
                },
            }
        })
        .collect();

    // The isolated node is forced to rotate as well, which forks the keyring.
    let is_forked = has_late_node && seed % 4 == 2;
    for _ in 0..if is_forked { 1 + rng.below(4) } else { 0 } {
        let secret = std::array::from_fn(|_| rng.below(256) as u8);
        let grace = Duration::from_secs(rng.below(2 * TICKS));
        let rotated = nodes[0].keyring.clone().rotated(secret, Wall(0), grace);
        nodes[0].write(rotated.all(), Wall(0));
    }

    let mut late = 0;
    for tick in 1..TICKS {
        let now = Wall(tick * 1000);

        if tick == FAULTY_TICKS || (tick < FAULTY_TICKS && rng.below(30) == 0) {
            let index = 1 + rng.below(count - 1) as usize;
            let node = &mut nodes[if is_rotated_alone { 0 } else { index }];
            let secret = std::array::from_fn(|_| rng.below(256) as u8);
            let rotated = node
                .keyring
                .clone()
                .rotated(secret, now, Duration::from_secs(GRACE));
            node.write(rotated.all(), now);
        }

        if has_late_node && tick == nodes[0].isolated.end {
            if nodes[1..].iter().any(|node| node.accepts(&nodes[0])) {
                return Err("after the deadline the old secret lets nobody in");
            }
            if nodes[1..].iter().any(|node| node.stops(&nodes)) {
                return Err("no node of the majority stops");
            }
            if is_rotated_alone {
                return Ok(0);
            }

            let all_are_shown = nodes[1].keyring.ended().len() + 1 == nodes[1].keyring.all().len();
            let can_verify = nodes[0].keyring.live()[0].secret == FIRST_SECRET;
            if all_are_shown && can_verify && !nodes[0].stops(&nodes) {
                return Err("a node that has missed the rotation stops");
            }

            // Simulate `maelstromd join`, which gives the node the newest secret.
            nodes[0].join_secret = nodes[1].keyring.newest().secret;
            late = 1;
            if let Some(row) = demoted(nodes[0].join_secret, nodes[0].keyring.all()) {
                nodes[0].write(&row, now);
            }
        }

        for at in 0..nodes.len() {
            let reaches = |other: &Node| {
                let is_connected = |node: &Node| !node.isolated.contains(&tick);
                std::ptr::eq(other, &nodes[at])
                    || (is_connected(other)
                        && is_connected(&nodes[at])
                        && other.accepts(&nodes[at]))
            };
            let holders: Vec<_> = nodes
                .iter()
                .map(|node| reaches(node).then(|| node.keyring.newest().id()))
                .collect();
            let peer = Some(&nodes[rng.below(count) as usize]).filter(|peer| reaches(peer));
            let register = peer.and_then(|peer| peer.registry.register(&key()).cloned());

            let node = &mut nodes[at];
            if let Some(completed) = node.keyring.completed(&holders, now) {
                node.write(completed.all(), now);
            }
            if let Some(register) = register {
                node.registry.merge(key(), register);
                node.read();
            }
        }
    }

    let newest = nodes[1].keyring.newest().secret;
    if late == 1 && newest != nodes[0].join_secret {
        return Err("a node that rejoins does not change the secret of the cluster");
    }
    let has_only_it = |node: &Node| matches!(node.keyring.live(), [only] if only.secret == newest);
    if newest != FIRST_SECRET && nodes.iter().all(has_only_it) {
        Ok(late)
    } else {
        Err("all nodes end with the same new secret, and with no other live one")
    }
}
