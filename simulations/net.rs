//! Simulated network and virtual clock, with seeded delay, duplication, reordering and loss.
//!
//! Hosts are indexes and messages are opaque. Every delivery updates a trace hash, used to check
//! determinism.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use maelstrom_base::hash::Hash64;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Mono;

/// The zero-based index of a simulated machine.
pub type Host = usize;

/// A network event. Events are delivered one at a time, in time order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetEvent<M> {
    Deliver {
        from: Host,
        to: Host,
        message: M,
    },
    /// A wake-up that a host requested. It may have requested several.
    Wake(Host),
}

/// The conditions of all links that are not cut.
#[derive(Debug, Clone, Copy)]
pub struct LinkConditions {
    /// Loss rate, per mille.
    pub loss: u64,
    /// Duplication rate, per mille.
    pub twice: u64,
    /// The shortest delay. The range up to `slowest` causes reordering.
    pub fastest: Duration,
    /// The longest delay.
    pub slowest: Duration,
}

impl LinkConditions {
    /// A healthy local network.
    pub const CALM: Self = Self {
        loss: 0,
        twice: 0,
        fastest: Duration::from_micros(100),
        slowest: Duration::from_micros(400),
    };
}

/// A scheduled event. Ties are broken by insertion order.
#[derive(Debug)]
struct ScheduledEvent<M> {
    at: Mono,
    nth: u64,
    event: NetEvent<M>,
}

impl<M> Ord for ScheduledEvent<M> {
    /// Reversed, so that the earliest event is at the top of the heap.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.nth).cmp(&(self.at, self.nth))
    }
}

impl<M> PartialOrd for ScheduledEvent<M> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<M> PartialEq for ScheduledEvent<M> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<M> Eq for ScheduledEvent<M> {}

/// The simulated network. Invariant: time is monotonic.
#[derive(Debug)]
pub struct Net<M> {
    queue: BinaryHeap<ScheduledEvent<M>>,
    next: u64,
    now: Mono,
    rng: Rng,
    conditions: LinkConditions,
    cut: BTreeSet<(Host, Host)>,
    /// The additional delay from one host to another.
    extra_latencies: BTreeMap<(Host, Host), Duration>,
    /// For each stalled link, the time until which its messages are held back.
    clogged: BTreeMap<(Host, Host), Mono>,
    trace: Hash64,
}

impl<M: Clone> Net<M> {
    pub fn new(rng: Rng, conditions: LinkConditions) -> Self {
        Self {
            queue: BinaryHeap::new(),
            next: 0,
            now: Mono(0),
            rng,
            conditions,
            cut: BTreeSet::new(),
            extra_latencies: BTreeMap::new(),
            clogged: BTreeMap::new(),
            trace: Hash64::default(),
        }
    }

    pub fn now(&self) -> Mono {
        self.now
    }

    pub fn set_link_conditions(&mut self, conditions: LinkConditions) {
        self.conditions = conditions;
    }

    /// Drops all messages from one host to another. The opposite direction needs a cut of its own.
    pub fn cut(&mut self, from: Host, to: Host) {
        self.cut.insert((from, to));
    }

    /// Whether messages from one host to another are dropped at the moment.
    pub fn is_cut(&self, from: Host, to: Host) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Repairs all links. Additional delays from [`Self::set_extra_latency`] remain.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.clogged.clear();
    }

    /// Sets the additional delay from one host to another.
    pub fn set_extra_latency(&mut self, from: Host, to: Host, more: Duration) {
        self.extra_latencies.insert((from, to), more);
    }

    /// The additional delay from one host to another.
    pub fn extra_latency(&self, from: Host, to: Host) -> Duration {
        self.extra_latencies
            .get(&(from, to))
            .copied()
            .unwrap_or_default()
    }

    /// Holds back all messages from one host to another until this time.
    pub fn clog(&mut self, from: Host, to: Host, until: Mono) {
        self.clogged.insert((from, to), until);
    }

    /// Delivers a host's message to itself at the given time, unaffected by the network.
    pub fn later(&mut self, host: Host, at: Mono, message: M) {
        self.put(
            at.max(self.now),
            NetEvent::Deliver {
                from: host,
                to: host,
                message,
            },
        );
    }

    /// Drops the scheduled messages that are obsolete.
    pub fn cancel(&mut self, is_obsolete: impl Fn(&M) -> bool) {
        self.queue.retain(|scheduled| !matches!(&scheduled.event, NetEvent::Deliver { message, .. } if is_obsolete(message)));
    }

    /// Sends a datagram, which may be lost, duplicated or reordered.
    pub fn send(&mut self, from: Host, to: Host, message: M) {
        if self.is_cut(from, to) || self.rng.below(1000) < self.conditions.loss {
            return;
        }

        if self.rng.below(1000) < self.conditions.twice {
            let at = self.arrival(from, to);
            self.put(
                at,
                NetEvent::Deliver {
                    from,
                    to,
                    message: message.clone(),
                },
            );
        }

        let at = self.arrival(from, to);
        self.put(at, NetEvent::Deliver { from, to, message });
    }

    /// Sends a message on a stream. Each loss only costs a retransmission timeout, but a cut drops
    /// the message, like a connection that times out. Messages of different streams may overtake
    /// each other.
    pub fn send_stream(&mut self, from: Host, to: Host, message: M) {
        if self.is_cut(from, to) {
            return;
        }

        let mut at = self.arrival(from, to);
        while self.rng.below(1000) < self.conditions.loss {
            at = at.after(self.conditions.slowest * 2);
        }
        self.put(at, NetEvent::Deliver { from, to, message });
    }

    /// Wakes a host at the given time, or at once if that has passed.
    pub fn wake(&mut self, host: Host, at: Mono) {
        self.put(at.max(self.now), NetEvent::Wake(host));
    }

    /// The next event up to and including `end`. Moves the clock to that event, or to `end` if
    /// there is none.
    pub fn next(&mut self, end: Mono) -> Option<NetEvent<M>> {
        if self.queue.peek().is_none_or(|next| next.at > end) {
            self.now = self.now.max(end);
            return None;
        }

        let ScheduledEvent { at, event, .. } = self.queue.pop()?;
        self.now = at;

        let kind = match &event {
            NetEvent::Deliver { from, to, .. } => (*from as u64) << 32 | (*to as u64) << 2,
            NetEvent::Wake(host) => (*host as u64) << 2 | 1,
        };
        self.trace(at.0);
        self.trace(kind);
        Some(event)
    }

    /// Mixes a value into the trace hash. It must be identical across runs with the same seed.
    pub fn trace(&mut self, number: u64) {
        self.trace.word(number);
    }

    /// The number of scheduled events, including messages in transit.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Returns the hash of all events so far, used to check determinism.
    pub fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }

    fn arrival(&mut self, from: Host, to: Host) -> Mono {
        let spread = self
            .conditions
            .slowest
            .saturating_sub(self.conditions.fastest)
            .as_nanos() as u64;
        let jitter = Duration::from_nanos(self.rng.below(spread + 1));
        let departure = self
            .clogged
            .get(&(from, to))
            .map_or(self.now, |until| self.now.max(*until));
        departure.after(self.conditions.fastest + jitter + self.extra_latency(from, to))
    }

    fn put(&mut self, at: Mono, event: NetEvent<M>) {
        self.queue.push(ScheduledEvent {
            at,
            nth: self.next,
            event,
        });
        self.next += 1;
    }
}
