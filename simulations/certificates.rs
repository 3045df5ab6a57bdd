//! Simulates certificate issuance under ACME controller crashes at every step, partitions, CA
//! outages and lost responses. Each node runs a real `crdt::Registry` and the `certificates` state
//! machine.
//!
//! A tick is one second. Every tick, each node merges the rows of all reachable peers and makes at
//! most one CA call.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Wall};
use maelstrom_crdt::{Hlc, Key, Kind, Registry, Row, Write, WritePrecondition};
use maelstrom_pki::certificates::{
    self, AcmeAction, AcmeOutcome, CaId, Certificate, CertificateRecord, OrderErrorKind,
};
use maelstrom_placement::controller::{DEFAULT_BACKOFF, ElectionView, Scope, WorkQueue};
use maelstrom_placement::{Candidate, rendezvous};

/// Number of initial ticks during which faults are injected. The remaining ticks outlast the
/// longest retry backoff.
const FAULTY_TICKS: u64 = 1500;
const TICKS: u64 = 2000;

/// The tick from which the nodes switch to another CA, one by one. It is late, so that most
/// certificates are not renewed anyway.
const CA_CHANGE_TICK: u64 = TICKS - 100;

/// Certificate lifetime in ticks.
const LIFETIME_TICKS: u64 = 600;
const DOMAINS: [&str; 2] = ["a.example", "b.example"];
const FLOOD: &str = "0.example";

/// Failure detection delay in ticks.
const DETECTION_TICKS: u64 = 3;

/// The property that was violated.
type Violation = &'static str;

/// An order at the CA.
struct Order {
    name: String,
    ca: CaId,
    is_checked: bool,
    issued: Option<u64>,
}

struct Node {
    ca: CaId,
    registry: Registry,
    queue: WorkQueue<()>,
    /// Decoded registry state, as cached by the daemon's catalog.
    records: BTreeMap<String, CertificateRecord>,
    /// The ACME step in progress: the domain name, the action, and the certificate record as of the
    /// start of the step.
    work: Option<(String, AcmeAction, Option<CertificateRecord>)>,
    /// The side of the network partition that this node is on. Only nodes on the same side can
    /// communicate.
    side: u64,
    down: Range<u64>,
}

struct Simulation {
    rng: Rng,
    tick: u64,
    has_partitions: bool,
    /// Whether a new name was preferred to a due renewal.
    is_starved: bool,
    nodes: Vec<Node>,
    orders: Vec<Order>,
    ca_down_until: u64,
    /// Controller crashes by phase: before ordering, before validation, before issuance, after
    /// issuance.
    crashes: [u64; 4],
}

fn wall(tick: u64) -> Wall {
    Wall(1_790_000_000_000 + tick * 1000)
}

fn election_key() -> rendezvous::Key {
    rendezvous::Key::controller("acme", "")
}

fn key(name: &str) -> Key {
    Key::new(Kind::CERTIFICATE, name).expect("a key")
}

impl Node {
    fn read(&mut self, name: &str) {
        let siblings = self
            .registry
            .register(&key(name))
            .into_iter()
            .flat_map(|register| register.siblings());
        let siblings = siblings
            .filter_map(|sibling| serde_json::from_slice(&sibling.row.as_ref()?.bytes).ok());

        self.records.remove(name);
        self.records.extend(
            siblings
                .reduce(CertificateRecord::merge)
                .map(|record| (name.to_owned(), record)),
        );
    }
}

impl Simulation {
    fn fault(&mut self) {
        let at = self.rng.below(self.nodes.len() as u64) as usize;
        let until = self.tick + 1 + self.rng.below(40);
        let is_working = self.nodes[at].work.is_some();

        match self.rng.below(if is_working { 8 } else { 200 }) {
            // The last node never crashes, so every order survives on a live node.
            0..=3 if at + 1 < self.nodes.len() => {
                self.nodes[at].down = self.tick..until;
                if let Some((_, step, _)) = self.nodes[at].work.take() {
                    let progress = |order: &Order| {
                        1 + usize::from(order.is_checked) + usize::from(order.issued.is_some())
                    };
                    let stage = self.order_of(&step).map_or(0, |order| progress(order));
                    self.crashes[stage] += 1;
                }
            }
            4 if self.has_partitions => {
                (self.nodes.iter_mut()).for_each(|node| node.side = self.rng.below(2))
            }
            5 => self.nodes.iter_mut().for_each(|node| node.side = 0),
            6 => self.ca_down_until = until,
            _ => {}
        }
    }

    fn order_of(&mut self, step: &AcmeAction) -> Option<&mut Order> {
        let AcmeAction::Complete(order) = step else {
            return None;
        };
        self.orders.get_mut(order.parse::<usize>().ok()?)
    }

    fn sync(&mut self, to: usize) {
        for (from, name) in (0..self.nodes.len()).flat_map(|from| DOMAINS.map(|name| (from, name)))
        {
            let from = &self.nodes[from];
            let node = &self.nodes[to];
            let key = key(name);
            let is_reached = from.side == node.side && !from.down.contains(&self.tick);
            let update = from.registry.register(&key);

            if let Some(update) = update
                .filter(|incoming| is_reached && Some(*incoming) != node.registry.register(&key))
                .cloned()
            {
                self.nodes[to].registry.merge(key, update);
                self.nodes[to].read(name);
            }
        }
    }

    /// Simulates one call to the CA. Returns `None` if the step needs more calls.
    fn call(&mut self, ca: CaId, name: &str, step: &AcmeAction) -> Option<AcmeOutcome> {
        let tick = self.tick;
        let no_response = AcmeOutcome::Failed(OrderErrorKind::Transient, String::new());
        if *step == AcmeAction::Abandon {
            return Some(AcmeOutcome::Abandoned);
        }
        if tick < self.ca_down_until {
            return Some(no_response);
        }

        let outcome = match self.order_of(step) {
            None => {
                self.orders.push(Order {
                    name: name.to_owned(),
                    ca,
                    is_checked: false,
                    issued: None,
                });
                Some(AcmeOutcome::Ordered((self.orders.len() - 1).to_string()))
            }
            Some(order) if order.ca != ca => Some(AcmeOutcome::Failed(
                OrderErrorKind::OrderLost,
                String::new(),
            )),
            Some(Order {
                issued: Some(at), ..
            }) => Some(AcmeOutcome::Issued(Certificate {
                chain: String::new(),
                key: String::new(),
                issuer: String::new(),
                not_before: wall(*at),
                not_after: wall(*at + LIFETIME_TICKS),
                stored: wall(tick),
                ca: Some(ca),
            })),
            Some(order) => {
                order.issued = order.is_checked.then_some(tick);
                order.is_checked = true;
                None
            }
        };

        let is_lost = tick < FAULTY_TICKS && self.rng.below(10) == 0;
        if is_lost { Some(no_response) } else { outcome }
    }

    fn step_node(&mut self, at: usize, wanted: &BTreeSet<String>) {
        let tick = self.tick;
        let now = wall(self.tick);

        let seems_alive = |other: &Node| {
            other.side == self.nodes[at].side
                && !(other.down.start + DETECTION_TICKS..other.down.end).contains(&tick)
        };
        let live = self.nodes.iter().filter(|node| seems_alive(node));
        let ca = CaId::unanimous(live.clone().map(|node| node.ca));
        let view = ElectionView {
            me: self.nodes[at].registry.node(),
            is_stale: false,
            candidates: live
                .map(|node| Candidate::new(node.registry.node()))
                .collect(),
        };

        let node = &mut self.nodes[at];
        let scope = Scope::Leader(election_key());
        let mono = Mono(tick * 1_000_000_000);
        let is_leader = node.queue.poll(&(), &scope, &view, mono).is_some();

        let Some((name, step, before)) = node.work.clone() else {
            // A tenant has a new name at all times, whose order fails and takes the whole tick.
            let mut wanted = wanted.clone();
            let is_valid = |name: &&str| {
                let certificate = node
                    .records
                    .get(*name)
                    .and_then(|record| record.certificate.as_ref());
                certificate.is_some_and(|certificate| certificate.not_after > now)
            };
            if DOMAINS.iter().all(is_valid) {
                wanted.insert(FLOOD.to_owned());
            }

            let next = certificates::next(&wanted, &node.records, ca, |_, _| false, now);
            if next.as_ref().is_some_and(|(name, _)| name == FLOOD) {
                wanted.remove(FLOOD);
                self.is_starved |=
                    certificates::next(&wanted, &node.records, ca, |_, _| false, now).is_some();
                return;
            }

            let next = next.filter(|_| is_leader);
            node.work =
                next.map(|(name, step)| (name.clone(), step, node.records.get(&name).cloned()));
            return;
        };

        let Some(outcome) = self.call(self.nodes[at].ca, &name, &step) else {
            return;
        };

        let node = &mut self.nodes[at];
        node.work = None;
        if node.records.get(&name) == before.as_ref() {
            let after =
                before
                    .unwrap_or_default()
                    .after(outcome, node.ca, now, self.rng.next_u64());
            let row = after.map(|record| Row {
                format: 1,
                bytes: serde_json::to_vec(&record).expect("JSON").into(),
            });
            let write = Write {
                key: key(&name),
                row,
                expect: WritePrecondition::Any,
            };
            node.registry.write(vec![write], now).expect("written");
            node.read(&name);
        }
    }

    fn check_properties(&self) -> Result<[u64; 4], Violation> {
        if self.is_starved {
            return Err("new names never delay a renewal");
        }

        for name in DOMAINS {
            let end = |node: &Node| Some(node.records.get(name)?.certificate.as_ref()?.not_after);
            if self
                .nodes
                .iter()
                .any(|node| end(node) <= Some(wall(self.tick)))
            {
                return Err("in the end every node has a valid certificate for every name");
            }

            let issuer = |node: &Node| node.records.get(name)?.certificate.as_ref()?.ca;
            if self.nodes.iter().any(|node| issuer(node) != Some(node.ca)) {
                return Err("in the end every certificate is from the configured CA");
            }

            let orders = self.orders.iter().filter(|order| order.name == name);
            let mut issued: Vec<_> = orders
                .filter_map(|order| Some((order.issued?, order.ca)))
                .collect();
            issued.sort_unstable_by_key(|(tick, _)| *tick);
            if !self.has_partitions
                && issued.windows(2).any(|pair| {
                    pair[0].1 == pair[1].1 && pair[1].0 - pair[0].0 < LIFETIME_TICKS / 3 * 2
                })
            {
                return Err(
                    "without a partition no certificate is issued before the last one is due",
                );
            }
        }

        Ok(self.crashes)
    }
}

/// Runs one scenario. Returns the number of controller crashes per phase.
pub fn simulate(seed: u64) -> Result<[u64; 4], Violation> {
    let mut rng = Rng::from_seed(seed);

    // Sort the ids in election order, so that the node that never crashes is the last to lead.
    let ids = rendezvous::ranked(&election_key(), (0..2 + rng.below(3)).map(NodeId));
    let nodes = ids.into_iter().map(|id| Node {
        ca: CaId::of("staging"),
        registry: Registry::restore(id, Hlc::default(), []),
        records: BTreeMap::new(),
        queue: WorkQueue::new(DEFAULT_BACKOFF),
        work: None,
        side: 0,
        down: 0..0,
    });

    let mut sim = Simulation {
        nodes: nodes.collect(),
        has_partitions: rng.below(3) == 0,
        rng,
        tick: 0,
        is_starved: false,
        orders: Vec::new(),
        ca_down_until: 0,
        crashes: [0; 4],
    };

    let wanted = certificates::wanted(DOMAINS.into_iter(), &BTreeMap::new());
    while sim.tick < TICKS {
        sim.tick += 1;
        if sim.tick < FAULTY_TICKS {
            sim.fault();
        } else {
            sim.nodes.iter_mut().for_each(|node| node.side = 0);
        }

        for at in 0..sim.nodes.len() {
            if sim.tick == CA_CHANGE_TICK + 5 * at as u64 {
                sim.nodes[at].ca = CaId::of("production");
                sim.nodes[at].work = None;
            }
            if !sim.nodes[at].down.contains(&sim.tick) {
                sim.sync(at);
                sim.step_node(at, &wanted);
            }
        }
    }

    sim.check_properties()
}
