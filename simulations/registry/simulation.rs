//! Registry simulator: hosts with disks and clocks, a network, writers and random faults.
//!
//! All randomness derives from the seed, with a separate generator per purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::hash::hash64;
use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_crdt::writer::{Output, WriteError};
use maelstrom_crdt::{Key, Kind, Options, PeerChange, Registry, Replica, Row, TombstoneGc};

use super::disk::Disk;
use super::model::{self, Model, Writer};
use crate::net::{Host, LinkConditions, Net, NetEvent};

/// The initial wall time in milliseconds. It is far from 0, so that clocks can go back.
const START_WALL_MS: u64 = 1_700_000_000_000;

/// The average time between two steps of the script.
const MEAN_STEP_INTERVAL: Duration = Duration::from_millis(150);

#[derive(Debug, Clone)]
struct Message {
    from: NodeId,
    to: NodeId,
    bytes: bytes::Bytes,
}

struct Machine {
    id: NodeId,
    disk: Disk,
    writer: Option<Writer>,
    /// Wall clock offset in milliseconds.
    skew: i64,
    wakes_at: Option<Mono>,
}

impl Machine {
    fn replica(&self) -> Option<&Replica> {
        self.writer.as_ref().map(Writer::replica)
    }
}

/// Named coverage counters. A run proves nothing about situations it never reached.
#[derive(Debug, Default, Clone)]
pub struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    pub fn add(&mut self, other: &Self) {
        for (what, count) in &other.0 {
            *self.0.entry(what).or_default() += count;
        }
    }

    fn count(&mut self, what: &'static str, count: u64) {
        *self.0.entry(what).or_default() += count;
    }

    /// Returns the coverage points that were never hit.
    pub fn uncovered(&self) -> Vec<&'static str> {
        self.0
            .iter()
            .filter(|(_, count)| **count == 0)
            .map(|(what, _)| *what)
            .collect()
    }
}

pub struct Simulation {
    net: Net<Message>,
    rng: Rng,
    machines: Vec<Machine>,
    keys: Vec<Key>,
    options: Options,
    model: Model,
    next_id: u64,
    may_wipe: bool,
    is_lossy: bool,
    /// Whether the recovery phase has begun, in which no faults or edits occur.
    is_quiet: bool,
    coverage: Coverage,
}

impl Simulation {
    /// Runs one seed. Returns the trace hash or failure, and the coverage.
    pub fn run(seed: u64, collect: TombstoneGc) -> (Result<u64, String>, Coverage) {
        let mut sim = Self::new(seed, collect);
        let end = sim
            .run_fault_phase()
            .and_then(|()| sim.run_recovery_phase());
        sim.tally();
        (end.map(|()| sim.net.trace_hash()), sim.coverage)
    }

    fn new(seed: u64, collect: TombstoneGc) -> Self {
        let mut root = Rng::from_seed(seed);
        let conditions = Self::weather(&mut root.child("weather"));
        let net = Net::new(root.child("net"), conditions);
        let mut rng = root.child("script");

        let count = 3 + rng.below(3) * rng.below(3);
        let keys = (0..2 + rng.below(4))
            .map(|n| Key::new(Kind(1 + n as u16 % 3), &n.to_string()).expect("a key"));

        let options = Options {
            anti_entropy_min_interval: Duration::from_millis(300),
            anti_entropy_max_interval: Duration::from_millis(1500),
            retry_max: Duration::from_secs(2),
            stall: Duration::from_millis(500),
            // Use a chunk size small enough to split responses.
            chunk: 64 << rng.below(6),
            window: 1 + rng.below(3) as usize,
            push_frame: 100,
            flat: 2 + rng.below(6) as usize,
            fan_out: 2,
            own_writes_cover_delay: Duration::from_millis(rng.below(3) * 700),
            tombstone_age: Duration::from_millis(rng.below(3) * 700),
            collect_every: Duration::from_millis(500),
            collect,
            ..Options::default()
        };

        let mut sim = Self {
            net,
            machines: Vec::new(),
            keys: keys.collect(),
            options,
            model: Model::default(),
            next_id: 0,
            may_wipe: true,
            is_quiet: false,
            is_lossy: rng.below(3) > 0,
            coverage: Coverage::default(),
            rng,
        };

        for _ in 0..count.min(7) {
            let id = sim.new_id();
            let skew = sim.rng.below(400) as i64;
            let machine = Machine {
                id,
                disk: Disk::default(),
                writer: None,
                skew,
                wakes_at: None,
            };
            sim.machines.push(machine);
        }
        sim
    }

    fn weather(rng: &mut Rng) -> LinkConditions {
        LinkConditions {
            loss: rng.below(4) * rng.below(80),
            twice: rng.below(200),
            fastest: Duration::from_micros(100),
            slowest: Duration::from_micros(200 + rng.below(3) * rng.below(100_000)),
        }
    }

    fn new_id(&mut self) -> NodeId {
        self.next_id += 1;
        NodeId(self.next_id * 0x9e37_79b9 % 0xffff)
    }

    fn now(&self, host: Host) -> Now {
        let mono = self.net.now();
        let wall =
            (START_WALL_MS + mono.0 / 1_000_000).saturating_add_signed(self.machines[host].skew);
        Now {
            mono,
            wall: Wall(wall),
        }
    }

    fn any_host(&mut self) -> Host {
        self.rng.below(self.machines.len() as u64) as usize
    }

    // ---- running a host ----

    fn start(&mut self, host: Host) {
        let now = self.now(host);
        let seed = self.rng.next_u64();
        let machine = &mut self.machines[host];

        let rows = machine
            .disk
            .rows
            .iter()
            .map(|(key, register)| (key.clone(), register.clone()));
        let registry = Registry::restore(machine.id, machine.disk.hlc, rows);
        let saved = machine.disk.saved();
        let options = self.options.clone();
        let rng = Rng::from_seed(seed);
        let replica = Replica::new(registry, machine.id, saved, options, rng, now);

        machine.writer = Some(Writer::new(replica, true, now.mono));
        machine.wakes_at = None;
    }

    fn stop(&mut self, host: Host) {
        if let Some(writer) = self.machines[host].writer.take() {
            self.note(writer.replica());
        }
    }

    fn note(&mut self, replica: &Replica) {
        let stats = replica.stats();
        self.coverage.count("fetches finished", stats.repairs);
        self.coverage.count("fetches given up", stats.stalled);
        self.coverage.count("deletes forgotten", stats.collected);
        self.coverage.count("rows taken", stats.rows_taken);

        let now = START_WALL_MS + self.net.now().0 / 1_000_000;
        let ahead = replica
            .registry()
            .registers()
            .filter(|(_, register)| register.latest().wall().0 > now + 500);
        self.coverage
            .count("rows from the future", ahead.count() as u64);
        self.coverage
            .count("conflicts", replica.registry().conflicts().count() as u64);
    }

    /// Updates the member list of every running host: with all members, or with those that it
    /// reaches.
    fn update_members(&mut self, all: bool) {
        let known: BTreeSet<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
        for host in 0..self.machines.len() {
            let reaches = |other: Host| {
                all || !(self.net.is_cut(host, other) || self.net.is_cut(other, host))
            };
            let up = self
                .machines
                .iter()
                .enumerate()
                .filter(|(_, machine)| machine.writer.is_some());
            let alive: BTreeSet<NodeId> = up
                .filter(|(other, _)| reaches(*other))
                .map(|(_, m)| m.id)
                .collect();

            if let Some(writer) = &mut self.machines[host].writer {
                let known = known.clone();
                writer.handle_peer(PeerChange::Members { alive, known });
            }
        }
    }

    fn connect_all(&mut self) {
        let ids: Vec<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
        for host in 0..self.machines.len() {
            if let Some(writer) = &mut self.machines[host].writer {
                for id in ids.iter().filter(|id| **id != ids[host]) {
                    writer.handle_peer(PeerChange::Connected(*id));
                }
            }
        }
    }

    /// Executes a writer's outputs. Power may fail just before or after a commit of edits.
    fn drain(&mut self, host: Host) -> Result<(), String> {
        let now = self.now(host);
        while let Some(writer) = &mut self.machines[host].writer
            && let Some(output) = writer.poll_output(now)
        {
            let machine = &mut self.machines[host];
            let writer = machine.writer.as_mut().expect("just polled");
            match output {
                Output::Commit(commit) => {
                    let edits = commit.edits().len() as u64;
                    let crash_point = (edits > 0).then(|| self.rng.below(40));
                    let is_durable = crash_point != Some(0) && machine.disk.commit(&commit)?;
                    if is_durable {
                        self.model.commit(&commit)?;
                    }

                    self.coverage.count("commits refused", (!is_durable).into());
                    self.coverage.count("shared commits", (edits > 1).into());
                    match crash_point {
                        Some(0 | 1) => self.stop(host),
                        _ => writer.handle_commit(commit, is_durable, now),
                    }
                }
                Output::TestDisk => writer.handle_test(!machine.disk.fails_writes, now.mono),
                Output::Send { to, frame } => self.send(host, to, frame),
                Output::Acknowledge { edits, .. } => {
                    self.coverage.count("edits", edits.len() as u64)
                }
                Output::Undone { edits, .. } => {
                    self.coverage.count("edits undone", edits.len() as u64)
                }
                Output::Merged(_) => {}
            }
        }

        let machine = &mut self.machines[host];
        if let Some(due) = machine.writer.as_ref().and_then(Writer::poll_timeout) {
            let is_sooner = machine
                .wakes_at
                .is_none_or(|at| due < at || at <= self.net.now());
            if is_sooner {
                machine.wakes_at = Some(due);
                self.net.wake(host, due);
            }
        }
        Ok(())
    }

    fn send(&mut self, host: Host, to: NodeId, bytes: bytes::Bytes) {
        let from = self.machines[host].id;
        let Some(other) = self.machines.iter().position(|machine| machine.id == to) else {
            return;
        };

        // Lossy scenarios send unreliable datagrams; all others use streams, as the daemon does.
        if self.is_lossy {
            self.net.send(host, other, Message { from, to, bytes });
        } else {
            self.net
                .send_stream(host, other, Message { from, to, bytes });
        }

        if self.net.is_cut(host, other)
            && self.rng.below(2) == 0
            && let Some(writer) = &mut self.machines[host].writer
        {
            writer.handle_peer(PeerChange::Unreachable(to));
        }
    }

    fn handle(&mut self, event: NetEvent<Message>) -> Result<(), String> {
        match event {
            NetEvent::Deliver { to, message, .. } => {
                self.net.trace(hash64(&message.bytes));
                // Occasionally truncate the message to simulate corruption.
                let mut bytes = message.bytes.to_vec();
                if self.rng.below(200) == 0 && !bytes.is_empty() {
                    let cut = self.rng.below(bytes.len() as u64) as usize;
                    bytes.truncate(cut);
                }

                let machine = &mut self.machines[to];
                if let Some(writer) = machine.writer.as_mut().filter(|_| machine.id == message.to) {
                    writer.handle_frame(message.from, bytes.into());
                }

                // Occasionally make a local edit concurrently with the incoming message.
                if !self.is_quiet && self.rng.below(100) == 0 {
                    self.edit(to)?;
                }
                self.drain(to)
            }
            NetEvent::Wake(host) => {
                self.machines[host].wakes_at = None;
                self.drain(host)
            }
        }
    }

    fn run_until(&mut self, end: Mono) -> Result<(), String> {
        while let Some(event) = self.net.next(end) {
            self.handle(event)?;
        }
        Ok(())
    }

    fn run_for(&mut self, time: Duration) -> Result<(), String> {
        self.run_until(self.net.now().after(time))
    }

    // ---- the script ----

    fn run_fault_phase(&mut self) -> Result<(), String> {
        for host in 0..self.machines.len() {
            self.start(host);
        }
        self.update_members(true);

        for _ in 0..40 + self.rng.below(60) {
            let delay =
                Duration::from_micros(self.rng.below(2 * MEAN_STEP_INTERVAL.as_micros() as u64));
            self.run_for(delay)?;

            match self.rng.below(100) {
                0..60 => self.write()?,
                60..66 => self.partition(),
                66..70 => self.cut_one_way(),
                70..77 => self.heal(),
                77..80 => self.crash(),
                80..88 => self.restart(),
                88..91 => self.step_clock(),
                91..94 => self.fail_disk_writes(),
                94..95 => self.wipe(),
                95..97 => self.run_for(Duration::from_secs(5))?,
                _ => self.net.set_link_conditions(Self::weather(&mut self.rng)),
            }

            for host in 0..self.machines.len() {
                let heals = self.rng.below(4) == 0;
                self.machines[host].disk.fails_writes &= !heals;
                self.drain(host)?;
            }
        }
        Ok(())
    }

    /// Makes one edit on a random host, or several edits that share a commit.
    fn write(&mut self) -> Result<(), String> {
        let host = self.any_host();
        for _ in 0..1 + self.rng.below(3) * self.rng.below(3) {
            self.edit(host)?;
        }
        self.drain(host)
    }

    fn edit(&mut self, host: Host) -> Result<(), String> {
        let key = self.keys[self.rng.below(self.keys.len() as u64) as usize].clone();
        let text = vec![b'x'; self.rng.below(60) as usize];
        let mut bytes = self.rng.next_u64().to_le_bytes().to_vec();
        bytes.extend(text);
        let row = (self.rng.below(10) < 6).then(|| Row {
            format: 1,
            bytes: bytes.into(),
        });

        let now = self.now(host);
        let writer = self.machines[host].writer.as_mut();
        match writer.map(|writer| model::edit(writer, vec![model::opaque_write(key, row)], now)) {
            Some(Err(WriteError::Put(error))) => Err(error.to_string()),
            Some(Ok(()) | Err(WriteError::Blocked)) | None => Ok(()),
        }
    }

    fn partition(&mut self) {
        let side: Vec<bool> = self
            .machines
            .iter()
            .map(|_| self.rng.below(2) == 0)
            .collect();
        for a in 0..side.len() {
            for b in (0..side.len()).filter(|b| side[a] != side[*b]) {
                self.net.cut(a, b);
            }
        }

        self.coverage.count("partitions", 1);
        // In half of the cases, membership detects the partition immediately.
        if self.rng.below(2) == 0 {
            self.update_members(false);
        }
    }

    fn cut_one_way(&mut self) {
        let from = self.any_host();
        let to = self.any_host();
        self.net.cut(from, to);
        self.coverage.count("one-way cuts", 1);
    }

    fn heal(&mut self) {
        self.net.heal();
        self.update_members(true);
        if self.rng.below(2) == 0 {
            self.connect_all();
        }
    }

    fn crash(&mut self) {
        let host = self.any_host();
        self.stop(host);
        self.coverage.count("crashes", 1);
        if self.rng.below(2) == 0 {
            self.update_members(false);
        }
    }

    fn restart(&mut self) {
        // Restart a host that is down, if there is one.
        let down = self
            .machines
            .iter()
            .position(|machine| machine.writer.is_none());
        let host = down.unwrap_or_else(|| self.any_host());
        self.stop(host);
        self.start(host);
        self.update_members(false);
        self.coverage.count("restarts", 1);
    }

    fn step_clock(&mut self) {
        let host = self.any_host();
        let skew = match self.rng.below(4) {
            0 => -(self.rng.below(3_600_000) as i64),
            1 => self.rng.below(3_600_000) as i64,
            2 => self.rng.below(2000) as i64,
            _ => 0,
        };
        self.machines[host].skew = skew;
        self.coverage.count("clock steps", 1);
    }

    fn fail_disk_writes(&mut self) {
        let host = self.any_host();
        self.machines[host].disk.fails_writes = true;
    }

    /// Replaces a disk, making the machine a new node. At most once per run, so that a key cannot
    /// get nine siblings.
    fn wipe(&mut self) {
        if !std::mem::replace(&mut self.may_wipe, false) {
            return;
        }

        let host = self.any_host();
        self.stop(host);
        let id = self.new_id();
        self.machines[host].disk = Disk::default();
        self.machines[host].id = id;

        let machines = &self.machines;
        self.model
            .lost_disk(|key, dot| machines.iter().any(|machine| machine.disk.knows(key, dot)));

        self.start(host);
        self.update_members(false);
        self.coverage.count("wiped disks", 1);
    }

    // ---- the quiet phase ----

    fn is_equal(&self) -> bool {
        let mut copies = self.machines.iter().map(|machine| {
            let registry = machine.replica().map(Replica::registry);
            registry.map(|registry| (registry.root(), registry.context().digest()))
        });
        let first = copies.next();
        // Also require that no writer is blocked on a failed commit, which is retried after a
        // second.
        let mut writers = self.machines.iter().flat_map(|machine| &machine.writer);
        copies.all(|copy| Some(copy) == first) && !writers.any(Writer::is_blocked)
    }

    fn converge(&mut self) -> Result<(), String> {
        let mut seconds = 0;
        while !self.is_equal() {
            seconds += 1;
            if seconds > 60 {
                return Err(self.difference());
            }
            self.run_for(Duration::from_secs(1))?;
        }
        Ok(())
    }

    fn run_recovery_phase(&mut self) -> Result<(), String> {
        self.is_quiet = true;
        self.net.set_link_conditions(LinkConditions::CALM);
        self.net.heal();

        for host in 0..self.machines.len() {
            self.machines[host].skew = host as i64;
            self.machines[host].disk.fails_writes = false;
            if self.machines[host].writer.is_none() {
                self.start(host);
            }
        }

        self.update_members(true);
        self.connect_all();
        for host in 0..self.machines.len() {
            self.drain(host)?;
        }

        self.converge()?;
        self.check()?;

        // Tombstone GC now runs and must not resurrect values. A node that has only just synced
        // with every member advances its own version vector entry, which must propagate.
        self.run_for(Duration::from_secs(4))?;
        self.converge()?;
        self.check()?;

        for machine in &self.machines {
            let root = machine.replica().map(|replica| replica.registry().root());
            self.net.trace(root.unwrap_or(0));
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        let mut first = None;
        for (host, machine) in self.machines.iter().enumerate() {
            let Some(replica) = machine.replica() else {
                continue;
            };

            let registry = replica.registry();
            self.model
                .check(registry)
                .map_err(|reason| format!("host {host}: {reason}"))?;

            let first = first.get_or_insert(registry);
            if !registry.registers().eq(first.registers()) {
                return Err("equal roots, other rows".to_owned());
            }
            let rows: BTreeMap<_, _> = registry.registers().collect();
            if !machine.disk.rows.iter().eq(rows) {
                return Err(format!(
                    "host {host}: the disk has other rows than the memory"
                ));
            }
        }
        Ok(())
    }

    fn difference(&self) -> String {
        let mut text = format!("not equal after {:?}", self.net.now());
        for machine in &self.machines {
            let Some(replica) = machine.replica() else {
                continue;
            };

            let registry = replica.registry();
            let rows: Vec<_> = registry
                .registers()
                .map(|(key, register)| (key, register.siblings()))
                .collect();
            let context: Vec<_> = registry.context().iter().collect();
            text += &format!(
                "\n  {}: {rows:?} {context:?} {:?}",
                machine.id,
                replica.stats()
            );
        }
        text
    }

    fn tally(&mut self) {
        for host in 0..self.machines.len() {
            self.stop(host);
        }
    }
}
