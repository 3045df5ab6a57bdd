//! Simulates alert delivery under node crashes, partitions, full disks and a receiver that fails or
//! hangs. Each node runs a real `crdt::Registry` and `alerts::Notifier`.
//!
//! A tick is one second. Every tick, each node merges the notification log of one reachable peer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_crdt::{Hlc, Key, Kind, Registry, Row, Write, WritePrecondition};
use maelstrom_model::alert::{Alert, AlertFormat, ProblemKind};
use maelstrom_observe::alerts::{
    NotificationEntry, NotificationError, NotificationLog, Notifier, Problem, SEND_TIMEOUT,
};
use maelstrom_placement::{Candidate, leader, rendezvous};

/// Number of initial ticks during which faults and problems are injected. The remaining ticks
/// outlast the longest retry backoff.
const FAULTY_TICKS: u64 = 600;
const TICKS: u64 = 1500;

const QUIET_PERIOD: Duration = Duration::from_secs(20);
const COMPONENT_COUNT: u64 = 4;

/// Failure detection delay in ticks.
const DETECTION_TICKS: u64 = 3;

/// The property that was violated.
type Violation = &'static str;

/// An in-flight notification.
struct Delivery {
    marks: Vec<NotificationEntry>,
    /// Tick at which the receiver accepts the notification, if ever.
    arrives_at: Option<u64>,
    /// Tick at which the sender gets the result.
    completes_at: u64,
    result: Result<(), NotificationError>,
}

struct Node {
    registry: Registry,
    /// Decoded registry state, as cached by the daemon's catalog.
    stored: NotificationLog,
    notifier: Notifier,
    delivery: Option<Delivery>,
    /// The side of the network partition that this node is on. Only nodes on the same side can
    /// communicate.
    side: u64,
    down: std::ops::Range<u64>,
    full_until: u64,
}

/// Fault class of a scenario. Crashes and full disks are not combined: a node that loses its memory
/// and cannot persist has no record of what it sent.
#[derive(Clone, Copy, PartialEq)]
enum FaultMode {
    None,
    Crashes,
    FullDisks,
}

struct Simulation {
    rng: Rng,
    tick: u64,
    faults: FaultMode,
    nodes: Vec<Node>,
    failing_until: u64,
    /// The open problems, each with the tick at which it began.
    open: BTreeMap<String, u64>,
    /// The problems that were open at any time.
    ever_opened: BTreeSet<String>,
    /// Notifications received per problem: true for open, false for resolved.
    received: BTreeMap<String, Vec<bool>>,
}

fn notifier(rng: &mut Rng) -> Notifier {
    let alert = Alert {
        quiet: QUIET_PERIOD,
        ..Alert::with_defaults(AlertFormat::Webhook)
    };
    Notifier::new(alert, rng.child("notifier"))
}

fn election_key() -> rendezvous::Key {
    rendezvous::Key::controller("alerts", "team")
}

fn key() -> Key {
    Key::new(Kind::NOTIFICATION_LOG, "team").expect("a key")
}

fn notification_log(registry: &Registry) -> NotificationLog {
    let siblings = registry
        .register(&key())
        .into_iter()
        .flat_map(|register| register.siblings());
    let siblings =
        siblings.filter_map(|sibling| serde_json::from_slice(&sibling.row.as_ref()?.bytes).ok());
    siblings.reduce(NotificationLog::merge).unwrap_or_default()
}

impl Simulation {
    fn change_problems(&mut self) {
        let key = format!("crash/c{}", self.rng.below(COMPONENT_COUNT));
        if self.rng.below(25) == 0 && self.open.remove(&key).is_none() {
            self.ever_opened.insert(key.clone());
            self.open.insert(key, self.tick);
        }
    }

    fn fault(&mut self) {
        let at = self.rng.below(self.nodes.len() as u64) as usize;
        let until = self.tick + 1 + self.rng.below(60);
        let is_sending = self.nodes[at].delivery.is_some();
        match self.rng.below(if is_sending { 10 } else { 150 }) {
            // The last node never crashes, so every problem is observed.
            0 | 1 if self.faults == FaultMode::Crashes && at + 1 < self.nodes.len() => {
                let node = &mut self.nodes[at];
                node.down = self.tick..until;
                node.delivery = None;
                node.notifier = notifier(&mut self.rng);
            }
            0 | 1 if self.faults == FaultMode::FullDisks => self.nodes[at].full_until = until,
            2 => self
                .nodes
                .iter_mut()
                .for_each(|node| node.side = self.rng.below(2)),
            3 => self.nodes.iter_mut().for_each(|node| node.side = 0),
            4 => self.failing_until = until,
            _ => {}
        }
    }

    fn sync(&mut self, to: usize) {
        let from = &self.nodes[self.rng.below(self.nodes.len() as u64) as usize];
        let is_reached = from.side == self.nodes[to].side && !from.down.contains(&self.tick);
        let node = &self.nodes[to];
        let register = from.registry.register(&key());
        let update = register.filter(|incoming| Some(*incoming) != node.registry.register(&key()));

        if let Some(register) = update
            .filter(|_| is_reached && node.full_until <= self.tick)
            .cloned()
        {
            let node = &mut self.nodes[to];
            node.registry.merge(key(), register);
            node.stored = notification_log(&node.registry);
        }
    }

    fn deliver(&mut self, marks: Vec<NotificationEntry>) -> Delivery {
        let soon = self.tick + 1;
        let late = self.tick + SEND_TIMEOUT.as_secs();
        let failed = Err(String::new().into());
        let (arrives_at, completes_at, result) = match self.rng.below(3) {
            _ if self.tick >= self.failing_until => (Some(soon), soon + self.rng.below(3), Ok(())),
            0 => (None, soon, failed),
            1 => (None, late, failed),
            _ => (Some(soon), late, failed),
        };
        Delivery {
            marks,
            arrives_at,
            completes_at,
            result,
        }
    }

    fn step_node(&mut self, at: usize) {
        let tick = self.tick;
        let now = Now {
            mono: Mono(tick * 1_000_000_000),
            wall: Wall(1_790_000_000_000 + tick * 1000),
        };

        let seems_alive = |other: &Node| {
            other.side == self.nodes[at].side
                && !(other.down.start + DETECTION_TICKS..other.down.end).contains(&tick)
        };
        let live = self.nodes.iter().filter(|node| seems_alive(node));
        let candidates = live.map(|node| Candidate {
            lacks_disk: tick < node.full_until,
            ..Candidate::new(node.registry.node())
        });
        let is_owner = leader(&election_key(), candidates) == Some(self.nodes[at].registry.node());

        let node = &mut self.nodes[at];
        for delivery in node
            .delivery
            .iter()
            .filter(|pending| pending.arrives_at == Some(tick))
        {
            for mark in &delivery.marks {
                self.received
                    .entry(mark.problem.key.clone())
                    .or_default()
                    .push(mark.is_open());
            }
        }

        if let Some(delivery) = node
            .delivery
            .take_if(|pending| pending.completes_at == tick)
        {
            node.notifier.handle_sent(delivery.result, now);
        }

        let open = self.open.iter().map(|(key, since)| Problem {
            key: key.clone(),
            kind: ProblemKind::Crash,
            subject: String::new(),
            component: None,
            title: String::new(),
            text: String::new(),
            since: Wall(1_790_000_000_000 + since * 1000),
        });
        node.notifier
            .handle_tick(open.collect(), node.stored.clone(), is_owner, now);

        if let Some(save) = node.notifier.poll_save(now.mono) {
            let has_disk_space = node.full_until <= tick;
            if has_disk_space {
                let bytes = serde_json::to_vec(&save.after).expect("JSON").into();
                let write = Write {
                    key: key(),
                    row: Some(Row { format: 1, bytes }),
                    expect: WritePrecondition::Any,
                };
                node.registry.write(vec![write], now.wall).expect("written");
                node.stored = notification_log(&node.registry);
            }
            node.notifier.handle_saved(has_disk_space, now.mono);
        }

        if let Some(message) = node.notifier.poll_send(now.mono) {
            self.nodes[at].delivery = Some(self.deliver(message.marks));
        }
    }

    /// Checks the delivery properties. Returns the number of duplicate notifications.
    fn check_properties(&self) -> Result<u64, Violation> {
        let mut duplicates = 0;
        for key in &self.ever_opened {
            let received = self
                .received
                .get(key)
                .filter(|received| received.contains(&true));
            let received = received.ok_or("the receiver hears of every problem")?;

            if received.first() != Some(&true) {
                return Err("the receiver hears of no end without a beginning");
            } else if received.last() != Some(&self.open.contains_key(key)) {
                return Err("what the receiver has heard last is true");
            }

            duplicates += received
                .windows(2)
                .filter(|pair| pair[0] == pair[1])
                .count() as u64;
        }

        if duplicates > 0 && self.faults == FaultMode::None {
            Err("nothing is told twice without a fault")
        } else {
            Ok(duplicates)
        }
    }
}

/// Runs one scenario. Returns the number of duplicate notifications.
pub fn simulate(seed: u64) -> Result<u64, Violation> {
    let mut rng = Rng::from_seed(seed);
    let faults = [
        FaultMode::None,
        FaultMode::Crashes,
        FaultMode::Crashes,
        FaultMode::FullDisks,
    ][rng.below(4) as usize];

    // Sort the ids in election order, so that the node that never crashes is the last to lead.
    let ids = rendezvous::ranked(&election_key(), (0..2 + rng.below(3)).map(NodeId));
    let nodes = ids.into_iter().map(|id| Node {
        registry: Registry::restore(id, Hlc::default(), []),
        notifier: notifier(&mut rng),
        stored: NotificationLog::default(),
        delivery: None,
        side: 0,
        down: 0..0,
        full_until: 0,
    });

    let mut sim = Simulation {
        nodes: nodes.collect(),
        rng,
        tick: 0,
        faults,
        failing_until: 0,
        open: BTreeMap::new(),
        ever_opened: BTreeSet::new(),
        received: BTreeMap::new(),
    };

    while sim.tick < TICKS {
        sim.tick += 1;
        if sim.tick >= FAULTY_TICKS {
            sim.nodes.iter_mut().for_each(|node| node.side = 0);
        } else {
            sim.change_problems();
            if faults != FaultMode::None {
                sim.fault();
            }
        }

        for at in 0..sim.nodes.len() {
            if !sim.nodes[at].down.contains(&sim.tick) {
                sim.sync(at);
                sim.step_node(at);
            }
        }
    }

    sim.check_properties()
}
