//! Connection slots with eviction. At the limit, the server closes the idlest connection of the
//! client with the most connections, so a Slowloris attacker only evicts its own.
//!
//! A second table can bound the memory of requests in the same way. There, a connection holds
//! several slots, and is closed if it loses any of them.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Poll, Waker};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::ClientKey;

/// Number of a client's oldest connections scanned for eviction. Bounds the lock hold time.
const EVICTION_SCAN_MAX: usize = 128;

/// Evicted slots that may always await their release: the streams of a few connections.
const BACKLOG_MIN: usize = 1024;

/// Activity counters and eviction signal of one connection.
#[derive(Debug, Default)]
pub struct ConnectionActivity {
    /// Requests in progress.
    pub active: AtomicU64,
    /// Activity counter, used to detect stalls without reading the clock on every change.
    pub changes: AtomicU64,
    is_closed: AtomicBool,
    waker: AtomicWaker,
}

impl ConnectionActivity {
    /// Marks a request as active until the returned guard is dropped.
    pub fn begin(self: &Arc<Self>) -> ActiveRequest {
        self.active.fetch_add(1, Ordering::AcqRel);
        self.changes.fetch_add(1, Ordering::AcqRel);
        ActiveRequest(Arc::clone(self))
    }

    /// Whether the connection was evicted.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Runs `work`, returning `None` if the connection is evicted first.
    pub async fn unless_closed<F: Future>(&self, mut work: Pin<&mut F>) -> Option<F::Output> {
        // Registering takes atomic writes, and the waker of a task does not change.
        let mut registered = Waker::noop().clone();
        std::future::poll_fn(|cx| {
            if !registered.will_wake(cx.waker()) {
                registered.clone_from(cx.waker());
                self.waker.register(cx.waker());
            }
            if !self.is_closed()
                && let Poll::Ready(output) = work.as_mut().poll(cx)
            {
                return Poll::Ready(Some(output));
            }
            // Checked again, because the work may have evicted its own connection. Its memory would
            // otherwise wait behind every other task of an overloaded thread.
            if self.is_closed() {
                Poll::Ready(None)
            } else {
                Poll::Pending
            }
        })
        .await
    }
}

/// Guard that counts a request as active on its connection until dropped.
#[derive(Debug)]
pub struct ActiveRequest(Arc<ConnectionActivity>);

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Ordering::AcqRel);
        self.0.changes.fetch_add(1, Ordering::AcqRel);
    }
}

/// The open connections of a server, by client.
#[derive(Debug)]
pub struct ConnectionSlots {
    limit: usize,
    /// The active requests of a client with at most this many slots are never aborted.
    protected: usize,
    state: Mutex<SlotTable>,
}

#[derive(Debug, Default)]
struct SlotTable {
    taken: usize,
    /// Like `taken`, but includes evicted slots whose holders have not dropped them yet.
    held: usize,
    arrivals: u64,
    clients: BTreeMap<ClientKey, ClientSlots>,
    by_count: BTreeSet<(usize, ClientKey)>,
}

#[derive(Debug, Default)]
struct ClientSlots {
    /// Connections in arrival order, each with its `changes` value at the last eviction scan.
    open: BTreeMap<u64, (Arc<ConnectionActivity>, u64)>,
    is_proxy: bool,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// One connection's slot. Released on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    slots: Arc<ConnectionSlots>,
    client: ClientKey,
    arrival: u64,
    /// Per-client lock that serializes expensive work across its connections.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    /// The client whose connection was evicted to admit this one.
    pub displaced: Option<ClientKey>,
}

impl ConnectionSlots {
    pub fn new(limit: usize) -> Arc<Self> {
        Self::build(limit, limit / 16)
    }

    /// Creates slots for requests. No client is protected, because unlike connections, requests
    /// have no accept limit that would bound them if nothing could be evicted.
    pub fn for_requests(limit: usize) -> Arc<Self> {
        Self::build(limit, 0)
    }

    fn build(limit: usize, protected: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            protected,
            state: Mutex::default(),
        })
    }

    /// The accept limit for `limit` slots. Includes headroom, because a connection must be accepted
    /// before it can evict another.
    pub const fn accept_limit(limit: usize) -> usize {
        limit + limit / 16 + 1
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.state.lock().taken > self.limit / 2
    }

    /// Acquires a slot, evicting another connection if at the limit. With `is_proxy`, the address
    /// may represent many clients, so its active requests are never aborted.
    pub fn take(
        self: &Arc<Self>,
        client: ClientKey,
        is_proxy: bool,
        activity: &Arc<ConnectionActivity>,
    ) -> ConnectionSlot {
        let mut state = self.state.lock();
        let displaced = if state.taken >= self.limit {
            state.close_one(self.protected)
        } else {
            None
        };
        // An overloaded thread can accept work faster than it drops what was evicted.
        let is_greediest = || state.by_count.last().is_some_and(|(_, key)| *key == client);
        if state.held > self.limit + (self.limit / 4).max(BACKLOG_MIN) && is_greediest() {
            activity.close();
        }

        state.held += 1;
        state.taken += 1;
        state.arrivals += 1;
        let arrival = state.arrivals;
        let holder = state.clients.entry(client).or_default();
        holder.is_proxy = is_proxy;
        holder.open.insert(arrival, (Arc::clone(activity), 0));
        let count = holder.open.len();
        let turn = Arc::clone(&holder.turn);
        state.by_count.remove(&(count - 1, client));
        state.by_count.insert((count, client));

        ConnectionSlot {
            slots: Arc::clone(self),
            client,
            arrival,
            turn,
            displaced,
        }
    }
}

impl SlotTable {
    /// Evicts one connection. An active request is aborted only if its client holds more than
    /// `protected` slots.
    fn close_one(&mut self, protected: usize) -> Option<ClientKey> {
        let mut greediest = self.by_count.iter().rev().take(8);
        let (client, arrival) = greediest.find_map(|&(count, client)| {
            let holder = self.clients.get_mut(&client)?;
            let may_abort = !holder.is_proxy && count > protected;
            let oldest = holder.open.iter_mut().take(EVICTION_SCAN_MAX);
            let ranked = oldest.map(|(arrival, (activity, seen))| {
                let changes = activity.changes.load(Ordering::Acquire);
                let was_used = std::mem::replace(seen, changes) != changes;
                (
                    activity.active.load(Ordering::Acquire) > 0,
                    was_used,
                    *arrival,
                )
            });
            let (is_busy, _, arrival) = ranked.min()?;
            (may_abort || !is_busy).then_some((client, arrival))
        })?;

        self.remove(client, arrival)?.close();
        Some(client)
    }

    fn remove(&mut self, client: ClientKey, arrival: u64) -> Option<Arc<ConnectionActivity>> {
        let holder = self.clients.get_mut(&client)?;
        let (usage, _) = holder.open.remove(&arrival)?;
        let count = holder.open.len();
        self.taken -= 1;
        self.by_count.remove(&(count + 1, client));
        if count == 0 {
            self.clients.remove(&client);
        } else {
            self.by_count.insert((count, client));
        }
        Some(usage)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        state.held -= 1;
        state.remove(self.client, self.arrival);
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn open(
        slots: &Arc<ConnectionSlots>,
        client: u8,
        is_proxy: bool,
    ) -> (ConnectionSlot, Arc<ConnectionActivity>) {
        let client = IpAddr::from([192, 0, 2, client]);
        let usage = Arc::default();
        (slots.take(client.into(), is_proxy, &usage), usage)
    }

    #[test]
    fn greediest_client_gets_no_more_slots_while_its_evicted_ones_are_held() {
        let slots = ConnectionSlots::for_requests(10);
        let held: Vec<_> = (0..=10 + BACKLOG_MIN)
            .map(|_| open(&slots, 1, false))
            .collect();
        assert!(open(&slots, 1, false).1.is_closed());
        assert!(!open(&slots, 2, false).1.is_closed());
        drop(held);
        assert!(!open(&slots, 1, false).1.is_closed());
    }

    fn closed(all: &[(ConnectionSlot, Arc<ConnectionActivity>)]) -> Vec<usize> {
        let is_closed = |at: &usize| all[*at].1.is_closed.load(Ordering::Acquire);
        (0..all.len()).filter(is_closed).collect()
    }

    #[test]
    fn the_idlest_connection_of_the_client_with_most_is_closed() {
        let slots = ConnectionSlots::new(4);
        let mut all = Vec::from([1, 2, 2, 2].map(|client| open(&slots, client, false)));
        let _busy = all[1].1.begin();
        drop(all[2].1.begin());
        all.push(open(&slots, 3, false));
        assert_eq!(closed(&all), [3]);
        all.clear();
        let state = slots.state.lock();
        assert!(state.taken == 0 && state.clients.is_empty() && state.by_count.is_empty());
    }

    #[test]
    fn the_requests_of_a_greedy_client_are_cut_off_and_those_of_a_proxy_are_not() {
        for (is_proxy, expected) in [(false, &[0][..]), (true, &[])] {
            let slots = ConnectionSlots::new(2);
            let mut all = Vec::from([1, 1].map(|client| open(&slots, client, is_proxy)));
            let _busy = [all[0].1.begin(), all[1].1.begin()];
            all.push(open(&slots, 2, false));
            assert_eq!(closed(&all), expected);
        }
    }
}
