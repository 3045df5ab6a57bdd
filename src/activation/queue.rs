//! Admission queue for events waiting for a permit. FIFO, except under overload and for events near
//! their deadline. Bounded by count, bytes and per-event deadline; a full queue rejects new
//! events. Events with session affinity wait for their instance, and the client with the fewest
//! such events is served first.
//!
//! Internal events (schedules, queues) and client requests are served round-robin and limited
//! separately, so neither can starve the other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::base::id::InstanceId;
use crate::base::time::Mono;

/// Identifies one waiting event to the caller.
pub type WaiterId = u64;

/// Limit on the total size of a component's queued events. Bodies are not read while queued, so
/// only request heads count: at 1 KiB each, 65,536 events fit.
pub const MAX_BYTES: u64 = 64 << 20;

/// Time an event waits for its sticky instance before falling back to any instance.
pub const AFFINITY_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiter {
    pub ticket: WaiterId,
    /// Arrival time.
    pub since: Mono,
    pub deadline: Mono,
    /// Bytes of memory that the event occupies while queued.
    pub bytes: u64,
    /// Set when the event has reached the forwarding hop limit.
    pub must_not_forward: bool,
    /// No node had memory for another instance, so the event stays queued until memory is free on
    /// this node.
    pub waits_for_memory: bool,
    /// The event comes from a schedule, a queue or an invocation, and not from a client.
    pub is_internal: bool,
    /// The instance that the client's sticky session is pinned to.
    pub instance: Option<InstanceId>,
    /// The client's address, if known. For IPv6, its /64 prefix.
    pub client: Option<IpAddr>,
}

/// The queue is full. Describes the limit that was reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueFullError(pub String);

/// The order in which client requests are served. Internal events are always FIFO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum QueueOrder {
    #[default]
    Fifo,
    /// Newest first, because that client is the most likely to still be waiting.
    Lifo,
}

/// Sort key of an event without affinity. Within each class (internal or client), late events sort
/// last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    is_internal: bool,
    /// Set when the event reaches the head of the queue with less than half of its timeout left.
    is_late: bool,
    arrival: u64,
}

/// The queue of one component. Invariants: `order`, `arrivals` and `deadlines` hold the same events. Each event is
/// either in `bound` or in `unbound`, and `forwardable` is a subset of `unbound`.
#[derive(Debug, Default)]
pub struct Queue {
    /// Queued events by arrival sequence number.
    order: BTreeMap<u64, Waiter>,
    /// Arrival sequence numbers by waiter ID.
    arrivals: BTreeMap<WaiterId, u64>,
    deadlines: BTreeSet<(Mono, u64)>,
    /// The arrival numbers of the events that may be forwarded.
    forwardable: BTreeSet<u64>,
    /// The target instance of each event with session affinity, by arrival sequence number.
    bound: BTreeMap<u64, InstanceId>,
    /// Events that any instance may serve.
    unbound: BTreeSet<QueuePosition>,
    /// The arrival numbers of the client requests.
    clients: BTreeSet<u64>,
    /// Time since which the queue has not been empty.
    busy_since: Option<Mono>,
    /// How far the backlog of client requests is below its peak since the queue was last empty.
    /// Abandoned and shed requests stay part of the backlog, since they were not served.
    below_peak: u32,
    has_grown: bool,
    /// Whether the last event that got a permit was internal.
    was_internal: bool,
    next: u64,
    bytes: u64,
}

impl QueuePosition {
    fn new(is_internal: bool, is_late: bool, arrival: u64) -> Self {
        Self {
            is_internal,
            is_late,
            arrival,
        }
    }
}

impl Queue {
    /// Appends an event.
    ///
    /// # Errors
    /// Fails if the count or byte limit is reached.
    pub fn push(&mut self, waiter: Waiter, limit: u32) -> Result<(), QueueFullError> {
        let same_class_count = if waiter.is_internal {
            self.order.len() - self.clients.len()
        } else {
            self.has_grown |= self.below_peak == 0;
            self.below_peak = self.below_peak.saturating_sub(1);
            self.clients.len()
        };
        if same_class_count >= limit as usize {
            return Err(QueueFullError(format!("{limit} requests are waiting")));
        }
        if self.bytes.saturating_add(waiter.bytes) > MAX_BYTES {
            return Err(QueueFullError(format!(
                "{} bytes are queued; this request would exceed the limit of {MAX_BYTES} bytes",
                self.bytes
            )));
        }
        let arrival = self.next;
        self.next += 1;
        self.bytes += waiter.bytes;
        if !waiter.is_internal {
            self.clients.insert(arrival);
        }
        self.busy_since.get_or_insert(waiter.since);
        self.arrivals.insert(waiter.ticket, arrival);
        self.deadlines.insert((waiter.deadline, arrival));
        if let Some(instance) = &waiter.instance {
            self.bound.insert(arrival, instance.clone());
        } else {
            self.unbound
                .insert(QueuePosition::new(waiter.is_internal, false, arrival));
            if !waiter.must_not_forward {
                self.forwardable.insert(arrival);
            }
        }
        self.order.insert(arrival, waiter);
        Ok(())
    }

    /// Whether any queued event must not be forwarded.
    pub fn has_unforwardable(&self) -> bool {
        self.forwardable.len() + self.bound.len() < self.order.len()
    }

    /// Whether any queued event has no instance affinity.
    pub fn has_unbound(&self) -> bool {
        !self.unbound.is_empty()
    }

    /// Returns the pinned events as (arrival time, ticket, instance). Clients with fewer queued
    /// events come first, so a client that floods an instance delays only itself.
    pub fn bound(&self, order: QueueOrder) -> Vec<(Mono, WaiterId, InstanceId)> {
        let waiter = |(arrival, instance)| Some((self.order.get(arrival)?, instance));
        let mut all: Vec<(&Waiter, &InstanceId)> = self.bound.iter().filter_map(waiter).collect();
        let mut counts = BTreeMap::<_, usize>::new();
        for (waiter, instance) in &all {
            *counts.entry((waiter.client, *instance)).or_default() += 1;
        }
        if order == QueueOrder::Lifo {
            all.reverse();
        }
        all.sort_by_cached_key(|(waiter, instance)| counts.get(&(waiter.client, *instance)));
        let all = all.into_iter();
        all.map(|(waiter, instance)| (waiter.since, waiter.ticket, instance.clone()))
            .collect()
    }

    /// Time at which the oldest pinned event's affinity expires.
    pub fn next_unbound(&self) -> Option<Mono> {
        let (arrival, _) = self.bound.first_key_value()?;
        Some(self.order.get(arrival)?.since.after(AFFINITY_WAIT))
    }

    /// Clears the event's instance affinity.
    pub fn unbind(&mut self, ticket: WaiterId) {
        let arrival = self.arrivals.get(&ticket).copied();
        if let Some(arrival) = arrival.filter(|arrival| self.bound.remove(arrival).is_some()) {
            let is_internal = self
                .order
                .get(&arrival)
                .is_some_and(|waiter| waiter.is_internal);
            self.unbound
                .insert(QueuePosition::new(is_internal, false, arrival));
            self.forwardable.insert(arrival);
        }
    }

    /// Whether an internal event is queued and a client request was served last.
    pub fn is_internal_next(&self) -> bool {
        !self.was_internal && self.unbound.last().is_some_and(|last| last.is_internal)
    }

    /// Dequeues the next unpinned event, alternating between internal and client events. Events
    /// past half their timeout go last, to avoid congestion collapse: an overloaded instance would
    /// otherwise get each event just before its deadline, complete few, and stay overloaded by
    /// retries.
    pub fn pop_unbound(&mut self, order: QueueOrder, now: Mono) -> Option<Waiter> {
        // Each event is marked late at most once, so the loop takes amortized O(1) iterations.
        loop {
            // Alternate between internal and client events, falling back to the same class if the
            // other has none queued.
            let preferred = QueuePosition::new(!self.was_internal, false, 0);
            let preferred = self.unbound.range(preferred..).next();
            let mut first = *preferred.or_else(|| self.unbound.first())?;
            if order == QueueOrder::Lifo && !first.is_internal {
                let mut timely = self.unbound.range(..QueuePosition::new(false, true, 0));
                first = *timely.next_back().unwrap_or(&first);
            }
            let waiter = self.order.get(&first.arrival)?;
            if first.is_late || now.since(waiter.since) <= waiter.deadline.since(now) {
                return self.serve(waiter.ticket);
            }
            self.unbound.remove(&first);
            first.is_late = true;
            self.unbound.insert(first);
        }
    }

    /// Dequeues the oldest event.
    pub fn pop(&mut self) -> Option<Waiter> {
        let (&arrival, _) = self.order.first_key_value()?;
        self.take(arrival)
    }

    /// Dequeues the next forwardable event.
    pub fn pop_forwardable(&mut self, order: QueueOrder) -> Option<Waiter> {
        let newest = self.forwardable.last()?;
        let is_lifo = order == QueueOrder::Lifo && self.clients.contains(newest);
        let arrival = if is_lifo {
            newest
        } else {
            self.forwardable.first()?
        };
        self.below_peak += u32::from(self.clients.contains(arrival));
        self.take(*arrival)
    }

    /// Removes an event that has been granted a permit.
    pub fn serve(&mut self, ticket: WaiterId) -> Option<Waiter> {
        let arrival = *self.arrivals.get(&ticket)?;
        self.was_internal = !self.clients.contains(&arrival);
        self.below_peak += u32::from(!self.was_internal);
        self.take(arrival)
    }

    /// Reduces the backlog by requests that were served without freeing a permit.
    pub fn credit(&mut self, served: u32) {
        if !self.is_empty() {
            self.below_peak = self.below_peak.saturating_add(served);
        }
    }

    pub fn oldest_client(&self) -> Option<&Waiter> {
        self.order.get(self.clients.first()?)
    }

    /// Time since which the queue has not been empty.
    pub fn busy_since(&self) -> Option<Mono> {
        self.busy_since
    }

    /// Whether the backlog of client requests has reached a new peak since the last call.
    pub fn take_growth(&mut self) -> bool {
        std::mem::take(&mut self.has_grown)
    }

    /// Dequeues the oldest event that is not waiting for memory.
    pub fn pop_not_waiting_for_memory(&mut self) -> Option<Waiter> {
        let mut order = self.order.iter();
        let (&arrival, _) = order.find(|(_, waiter)| !waiter.waits_for_memory)?;
        self.take(arrival)
    }

    /// Removes a canceled event. Returns `None` if it is not queued.
    pub fn cancel(&mut self, ticket: WaiterId) -> Option<Waiter> {
        let arrival = *self.arrivals.get(&ticket)?;
        self.take(arrival)
    }

    /// Removes the next event whose deadline has passed.
    pub fn pop_expired(&mut self, now: Mono) -> Option<Waiter> {
        let &(deadline, arrival) = self.deadlines.first()?;
        if deadline > now {
            return None;
        }
        self.take(arrival)
    }

    /// The earliest deadline.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.first().map(|&(deadline, _)| deadline)
    }

    /// Arrival time of the oldest event.
    pub fn first_arrival(&self) -> Option<Mono> {
        let (_, waiter) = self.order.first_key_value()?;
        Some(waiter.since)
    }

    pub fn len(&self) -> u32 {
        u32::try_from(self.order.len()).unwrap_or(u32::MAX)
    }

    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    fn take(&mut self, arrival: u64) -> Option<Waiter> {
        let waiter = self.order.remove(&arrival)?;
        self.arrivals.remove(&waiter.ticket);
        self.deadlines.remove(&(waiter.deadline, arrival));
        self.forwardable.remove(&arrival);
        self.bound.remove(&arrival);
        for is_late in [false, true] {
            self.unbound
                .remove(&QueuePosition::new(waiter.is_internal, is_late, arrival));
        }
        self.bytes -= waiter.bytes;
        self.clients.remove(&arrival);
        if self.order.is_empty() {
            (self.busy_since, self.below_peak) = (None, 0);
        }
        Some(waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(ticket: WaiterId, deadline: u64, bytes: u64) -> Waiter {
        Waiter {
            ticket,
            since: Mono(0),
            deadline: Mono(deadline),
            bytes,
            must_not_forward: ticket.is_multiple_of(2),
            waits_for_memory: false,
            is_internal: false,
            client: None,
            instance: None,
        }
    }

    #[test]
    fn events_are_dequeued_in_fifo_order() {
        let mut queue = Queue::default();
        for ticket in [5, 3, 9] {
            queue
                .push(waiter(ticket, 100 - ticket, 1), 10)
                .expect("room");
        }
        assert_eq!(queue.cancel(3).map(|w| w.ticket), Some(3));
        assert_eq!(queue.pop().map(|w| w.ticket), Some(5));
        assert_eq!(queue.pop().map(|w| w.ticket), Some(9));
        assert!(queue.is_empty() && queue.next_deadline().is_none() && queue.bytes == 0);
    }

    #[test]
    fn internal_events_alternate_with_client_requests() {
        let mut queue = Queue::default();
        for ticket in 1..=6 {
            let waiter = Waiter {
                is_internal: ticket > 3,
                ..waiter(ticket, 9, 1)
            };
            queue.push(waiter, 3).expect("each kind has room for three");
        }
        assert!(queue.push(waiter(7, 9, 1), 3).is_err());
        let order = std::iter::from_fn(|| {
            queue
                .pop_unbound(QueueOrder::Fifo, Mono(0))
                .map(|waiter| waiter.ticket)
        });
        assert_eq!(Vec::from_iter(order), [4, 1, 5, 2, 6, 3]);
    }

    #[test]
    fn events_with_less_than_half_of_their_time_left_come_after_the_others() {
        let mut queue = Queue::default();
        for (ticket, since) in [(1, 0), (2, 30), (3, 40), (4, 80)] {
            let waiter = Waiter {
                since: Mono(since),
                ..waiter(ticket, since + 100, 1)
            };
            queue.push(waiter, 10).expect("room");
        }
        let order = std::iter::from_fn(|| {
            queue
                .pop_unbound(QueueOrder::Fifo, Mono(90))
                .map(|waiter| waiter.ticket)
        });
        assert_eq!(Vec::from_iter(order), [3, 4, 1, 2]);
    }

    #[test]
    fn late_events_go_last_while_other_class_is_pinned() {
        let mut queue = Queue::default();
        let bound = Waiter {
            instance: Some(InstanceId::new(&"api".parse().expect("a name"), 7)),
            ..waiter(1, 30_000, 1)
        };
        queue.push(bound, 10).expect("room");
        for (ticket, since) in [(2, 0), (3, 70), (4, 80)] {
            let waiter = Waiter {
                since: Mono(since),
                is_internal: true,
                ..waiter(ticket, since + 100, 1)
            };
            queue.push(waiter, 10).expect("room");
        }
        let order = std::iter::from_fn(|| {
            queue
                .pop_unbound(QueueOrder::Fifo, Mono(90))
                .map(|waiter| waiter.ticket)
        });
        assert_eq!(Vec::from_iter(order), [3, 4, 2]);
    }

    #[test]
    fn a_late_event_that_expires_leaves_nothing_behind() {
        let mut queue = Queue::default();
        for (ticket, deadline) in [(1, 100), (2, 1_000)] {
            queue.push(waiter(ticket, deadline, 1), 10).expect("room");
        }
        assert_eq!(
            queue
                .pop_unbound(QueueOrder::Fifo, Mono(90))
                .map(|w| w.ticket),
            Some(2)
        );
        assert_eq!(queue.pop_expired(Mono(100)).map(|w| w.ticket), Some(1));
        assert!(!queue.has_unbound());
    }

    #[test]
    fn full_queue_reports_which_limit_was_reached() {
        let mut queue = Queue::default();
        queue.push(waiter(1, 1, 0), 1).expect("room");
        assert_eq!(
            queue.push(waiter(2, 1, 0), 1),
            Err(QueueFullError("1 requests are waiting".into()))
        );
        assert!(queue.push(waiter(2, 1, MAX_BYTES + 1), 10).is_err());
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn only_events_past_their_deadline_expire_and_the_earliest_first() {
        let mut queue = Queue::default();
        for (ticket, deadline) in [(1, 30), (2, 10), (3, 20)] {
            queue.push(waiter(ticket, deadline, 1), 10).expect("room");
        }
        assert_eq!(queue.next_deadline(), Some(Mono(10)));
        assert_eq!(queue.pop_expired(Mono(20)).map(|w| w.ticket), Some(2));
        assert_eq!(queue.pop_expired(Mono(20)).map(|w| w.ticket), Some(3));
        assert_eq!(queue.pop_expired(Mono(20)), None);
    }

    #[test]
    fn pinned_event_is_skipped_until_unpinned() {
        let mut queue = Queue::default();
        let instance = InstanceId::new(&"api".parse().expect("a name"), 7);
        let bound = Waiter {
            instance: Some(instance.clone()),
            ..waiter(1, 30_000, 1)
        };
        queue.push(bound, 10).expect("room");
        queue.push(waiter(3, 30_000, 1), 10).expect("room");
        assert_eq!(queue.bound(QueueOrder::Fifo), [(Mono(0), 1, instance)]);
        assert_eq!(queue.next_unbound(), Some(Mono(0).after(AFFINITY_WAIT)));
        assert_eq!(
            queue
                .pop_unbound(QueueOrder::Fifo, Mono(0))
                .map(|waiter| waiter.ticket),
            Some(3)
        );
        assert!(
            queue.pop_unbound(QueueOrder::Fifo, Mono(0)).is_none()
                && queue.pop_forwardable(QueueOrder::Fifo).is_none()
        );
        assert!(!queue.has_unforwardable());
        queue.unbind(1);
        assert!(queue.bound(QueueOrder::Fifo).is_empty() && queue.next_unbound().is_none());
        assert_eq!(
            queue
                .pop_forwardable(QueueOrder::Fifo)
                .map(|waiter| waiter.ticket),
            Some(1)
        );
    }

    #[test]
    fn only_forwardable_events_are_forwarded() {
        let mut queue = Queue::default();
        for ticket in 1..=4 {
            queue.push(waiter(ticket, 9, 1), 10).expect("there is room");
        }
        assert_eq!(
            queue
                .pop_forwardable(QueueOrder::Fifo)
                .map(|waiter| waiter.ticket),
            Some(1)
        );
        assert_eq!(queue.cancel(3).map(|waiter| waiter.ticket), Some(3));
        assert_eq!(
            (queue.pop_forwardable(QueueOrder::Fifo), queue.len()),
            (None, 2)
        );
    }
}
