//! Property tests of merging under message loss, duplication, reordering and clock skew. All nodes
//! must converge on exactly the writes that no later write had seen. The reference model tracks
//! causal histories as sets.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use proptest::prelude::*;

use crate::clock::Hlc;
use crate::owned::{OwnedRow, OwnedRows, OwnedVersion};
use crate::registry::{Registry, Write, WritePrecondition};
use crate::row::{Dot, Key, Kind, Register, Row, SIBLINGS_MAX};

const NODE_COUNT: usize = 4;
const KEY_COUNT: u64 = 3;

/// The writes to a key that a node has seen, according to the model.
type CausalHistory = BTreeSet<Dot>;

struct Message {
    to: usize,
    key: Key,
    bytes: Vec<u8>,
    seen: CausalHistory,
}

struct Simulation {
    rng: Rng,
    nodes: Vec<Registry>,
    /// Per-node wall clock skew, in milliseconds.
    skew: Vec<u64>,
    seen: Vec<BTreeMap<Key, CausalHistory>>,
    /// Every write, with the writes that its writer had seen.
    writes: BTreeMap<Key, BTreeMap<Dot, (CausalHistory, Option<Row>)>>,
    in_flight: Vec<Message>,
    now: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::from_seed(seed);
        Self {
            nodes: (0..NODE_COUNT)
                .map(|n| Registry::restore(NodeId(n as u64), Hlc::default(), []))
                .collect(),
            skew: (0..NODE_COUNT).map(|_| rng.below(400)).collect(),
            seen: vec![BTreeMap::new(); NODE_COUNT],
            writes: BTreeMap::new(),
            in_flight: Vec::new(),
            now: 1_000_000,
            rng,
        }
    }

    fn wall(&self, node: usize) -> Wall {
        Wall(self.now + self.skew[node])
    }

    fn node(&mut self) -> usize {
        self.rng.below(NODE_COUNT as u64) as usize
    }

    fn step(&mut self) {
        // Advance time by only 0 to 2 ms, so that the logical counter often has to order the
        // writes.
        self.now += self.rng.below(3);
        match self.rng.below(10) {
            0..4 => self.write(),
            4..9 => self.deliver(),
            _ => self.restart(),
        }
    }

    fn write(&mut self) {
        let node = self.node();
        let key = Key::new(Kind::COMPONENT, &self.rng.below(KEY_COUNT).to_string()).expect("a key");
        let text = self.rng.next_u64().to_le_bytes();
        let row = (self.rng.below(4) > 0).then(|| Row {
            format: 1,
            bytes: text.to_vec().into(),
        });
        let write = Write {
            key: key.clone(),
            row: row.clone(),
            expect: WritePrecondition::Any,
        };

        let wall = self.wall(node);
        let receipt = self.nodes[node].write(vec![write], wall).expect("a write");
        if receipt.is_unchanged() {
            return;
        }

        let dot = self.nodes[node].register(&key).expect("written").siblings()[0].dot;
        let seen = self.seen[node].entry(key.clone()).or_default();
        let fresh = self
            .writes
            .entry(key.clone())
            .or_default()
            .insert(dot, (seen.clone(), row));
        assert!(fresh.is_none(), "a dot was used twice");
        seen.insert(dot);

        for to in 0..NODE_COUNT {
            // Half of the messages are lost.
            if to != node && self.rng.below(2) == 0 {
                let bytes = receipt.changed[0].encoded.to_vec();
                self.in_flight.push(Message {
                    to,
                    key: key.clone(),
                    bytes,
                    seen: self.seen[node][&key].clone(),
                });
            }
        }
    }

    fn deliver(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let index = self.rng.below(self.in_flight.len() as u64) as usize;
        // Sometimes a message stays in flight and is delivered again.
        let is_duplicate = self.rng.below(4) == 0;
        let Message {
            to,
            key,
            bytes,
            seen,
        } = &self.in_flight[index];
        self.nodes[*to].merge(key.clone(), Register::decode(bytes).expect("a register"));
        self.seen[*to].entry(key.clone()).or_default().extend(seen);
        if !is_duplicate {
            self.in_flight.swap_remove(index);
        }
    }

    fn restart(&mut self) {
        let node = self.node();
        let rows: Vec<_> = self.nodes[node]
            .registers()
            .map(|(key, register)| (key.clone(), register.clone()))
            .collect();
        let hlc = self.nodes[node].hlc();
        self.nodes[node] = Registry::restore(NodeId(node as u64), hlc, rows);
        // The wall clock jumps, in either direction.
        self.skew[node] = self.rng.below(400);
    }

    /// Merges every node's registers into all other nodes. Runs two rounds, so that registers also
    /// arrive via intermediate nodes.
    fn sync_all(&mut self) {
        for _ in 0..2 {
            for from in 0..NODE_COUNT {
                let rows: Vec<_> = self.nodes[from]
                    .registers()
                    .map(|(key, row)| (key.clone(), row.clone()))
                    .collect();
                for to in 0..NODE_COUNT {
                    for (key, register) in &rows {
                        self.nodes[to].merge(key.clone(), register.clone());
                    }
                }
            }
        }
    }

    fn check(&self, seed: u64) {
        for node in &self.nodes[1..] {
            assert_eq!(
                node.root(),
                self.nodes[0].root(),
                "seed {seed}: nodes differ"
            );
            assert!(
                node.registers().eq(self.nodes[0].registers()),
                "seed {seed}: nodes differ but for the root"
            );
        }

        for (key, writes) in &self.writes {
            // Expect exactly the writes that no other write causally supersedes.
            let replaced: CausalHistory = writes
                .values()
                .flat_map(|(seen, _)| seen.iter().copied())
                .collect();
            let expected: BTreeMap<Dot, &Option<Row>> = writes
                .iter()
                .filter(|(dot, _)| !replaced.contains(dot))
                .map(|(dot, (_, row))| (*dot, row))
                .collect();
            assert!(
                expected.len() <= SIBLINGS_MAX,
                "four nodes cannot make more"
            );

            let found: BTreeMap<Dot, &Option<Row>> = self.nodes[0]
                .register(key)
                .expect("it was written")
                .siblings()
                .iter()
                .map(|sibling| (sibling.dot, &sibling.row))
                .collect();
            assert_eq!(
                found, expected,
                "seed {seed}, {key}: a put was lost or came back"
            );
        }
    }
}

#[test]
fn nodes_converge_without_lost_or_resurrected_writes() {
    for seed in 0..500 {
        let mut world = Simulation::new(seed);
        for _ in 0..60 {
            world.step();
        }
        world.sync_all();
        world.check(seed);
    }
}

/// The registers of five nodes after a random history, with clocks that are consistent with each
/// other.
fn registers(seed: u64) -> Vec<Register> {
    let mut rng = Rng::from_seed(seed);
    let mut replicas: Vec<Option<Register>> = vec![None; 5];
    let mut at = 1;
    for _ in 0..20 {
        let a = rng.below(5) as usize;
        let b = rng.below(5) as usize;
        if rng.below(2) == 0 {
            at += 1;
            let dot = Dot {
                at: Hlc(at),
                by: NodeId(a as u64),
            };
            let row = (rng.below(3) > 0).then(|| Row {
                format: 1,
                bytes: at.to_le_bytes().to_vec().into(),
            });
            replicas[a] = Some(Register::write(replicas[a].as_ref(), dot, row));
        } else if let (Some(ours), Some(theirs)) = (&replicas[a], &replicas[b]) {
            replicas[a] = Some(ours.merge(theirs));
        }
    }
    replicas.into_iter().flatten().collect()
}

fn owned_row() -> impl Strategy<Value = (u64, u64, OwnedRow)> {
    (0..2_u64, 0..2_u64, 0..3_u64, 0..3_u64, any::<Option<u8>>()).prop_map(
        |(owner, name, epoch, seq, row)| {
            let row = row.map(|byte| Row {
                format: 1,
                bytes: vec![byte].into(),
            });
            (
                owner,
                name,
                OwnedRow {
                    version: OwnedVersion { epoch, seq },
                    row,
                },
            )
        },
    )
}

fn owned_of(rows: &[(u64, u64, OwnedRow)]) -> OwnedRows {
    let mut owned = OwnedRows::default();
    for (owner, name, row) in rows {
        owned.merge(
            NodeId(*owner),
            Key::new(Kind(77), &name.to_string()).expect("a key"),
            row.clone(),
        );
    }
    owned
}

proptest! {
    #[test]
    fn register_merge_is_commutative_associative_and_idempotent(seed in any::<u64>()) {
        let all = registers(seed);
        for a in &all {
            prop_assert_eq!(&a.merge(a), a);
            prop_assert_eq!(Register::decode(&a.encode().expect("a register")), Ok(a.clone()));
            for b in &all {
                let ab = a.merge(b);
                prop_assert_eq!(&ab, &b.merge(a));
                prop_assert_eq!(&ab.merge(b), &ab);
                for c in &all {
                    prop_assert_eq!(ab.merge(c), a.merge(&b.merge(c)));
                }
            }
        }
    }

    #[test]
    fn owned_rows_converge_under_reordering_and_duplication(
        rows in proptest::collection::vec(owned_row(), 0..20), seed in any::<u64>(),
    ) {
        let mut rng = Rng::from_seed(seed);
        let mut other = rows.clone();
        for index in 0..other.len() {
            other.swap(index, rng.below(rows.len() as u64) as usize);
        }
        other.extend(rows.iter().take(3).cloned());
        prop_assert_eq!(owned_of(&rows), owned_of(&other));
    }
}
