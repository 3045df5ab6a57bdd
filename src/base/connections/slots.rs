//! Which connection is closed when a server has too many: the idlest one of the client that has most.
//! So whoever opens connections and says nothing closes only its own.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use super::Client;

/// How many of the oldest connections of a client are compared, which bounds the time under the lock.
const COMPARED_MAX: usize = 128;

/// What happens on a connection.
#[derive(Debug, Default)]
pub struct Usage {
    /// Requests in progress.
    pub active: AtomicU64,
    /// Counts changes, so that a standstill can be detected without reading a clock for each of them.
    pub changes: AtomicU64,
    is_closed: AtomicBool,
    waker: AtomicWaker,
}

impl Usage {
    /// Begins a request; it ends when the result is dropped.
    pub fn begin(self: &Arc<Self>) -> ActiveRequest {
        self.active.fetch_add(1, Ordering::AcqRel);
        self.changes.fetch_add(1, Ordering::AcqRel);
        ActiveRequest(Arc::clone(self))
    }

    /// Runs `work` until the connection is chosen to be closed.
    pub async fn unless_closed<F: Future>(&self, mut work: Pin<&mut F>) -> Option<F::Output> {
        // The task of a connection keeps its waker.
        let mut is_registered = false;
        std::future::poll_fn(|cx| {
            if !std::mem::replace(&mut is_registered, true) {
                self.waker.register(cx.waker());
            }
            if self.is_closed.load(Ordering::Acquire) {
                Poll::Ready(None)
            } else {
                work.as_mut().poll(cx).map(Some)
            }
        })
        .await
    }
}

/// A request in progress.
#[derive(Debug)]
pub struct ActiveRequest(Arc<Usage>);

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Ordering::AcqRel);
        self.0.changes.fetch_add(1, Ordering::AcqRel);
    }
}

/// The open connections of a server, by client.
#[derive(Debug)]
pub struct Seats {
    limit: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    taken: usize,
    arrivals: u64,
    clients: BTreeMap<Client, Holder>,
    by_count: BTreeSet<(usize, Client)>,
}

#[derive(Debug, Default)]
struct Holder {
    /// By arrival, each with its `changes` at the last comparison.
    open: BTreeMap<u64, (Arc<Usage>, u64)>,
    is_proxy: bool,
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The place of one connection, until it is dropped.
#[derive(Debug)]
pub struct Seat {
    seats: Arc<Seats>,
    client: Client,
    arrival: u64,
    /// All connections of the client share this lock, to take turns at work that costs much.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    /// The client that has lost a connection for this one.
    pub displaced: Option<Client>,
}

impl Seats {
    pub fn new(limit: usize) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { limit, state })
    }

    /// How many connections to accept for `limit` seats. A new one must be accepted to take the place of another.
    pub const fn room(limit: usize) -> usize {
        limit + limit / 16 + 1
    }

    /// Seats a connection, and closes another one if there are too many. `is_proxy`: its requests may be
    /// those of many clients, so none of them is cut off.
    pub fn take(self: &Arc<Self>, client: Client, is_proxy: bool, usage: &Arc<Usage>) -> Seat {
        let mut state = self.state.lock();
        let displaced = (state.taken >= self.limit).then(|| state.close_one(self.limit));
        (state.taken, state.arrivals) = (state.taken + 1, state.arrivals + 1);
        let arrival = state.arrivals;
        let holder = state.clients.entry(client).or_default();
        holder.is_proxy = is_proxy;
        holder.open.insert(arrival, (Arc::clone(usage), 0));
        let (count, turn) = (holder.open.len(), Arc::clone(&holder.turn));
        state.by_count.remove(&(count - 1, client));
        state.by_count.insert((count, client));
        Seat {
            seats: Arc::clone(self),
            client,
            arrival,
            turn,
            displaced: displaced.flatten(),
        }
    }
}

impl State {
    /// A request is cut off only if its client has more than a 16th of all seats.
    fn close_one(&mut self, limit: usize) -> Option<Client> {
        let mut greediest = self.by_count.iter().rev().take(8);
        let (client, arrival) = greediest.find_map(|&(count, client)| {
            let holder = self.clients.get_mut(&client)?;
            let may_cut = !holder.is_proxy && count > limit / 16;
            let oldest = holder.open.iter_mut().take(COMPARED_MAX);
            let ranked = oldest.map(|(arrival, (usage, seen))| {
                let changes = usage.changes.load(Ordering::Acquire);
                let was_used = std::mem::replace(seen, changes) != changes;
                (usage.active.load(Ordering::Acquire) > 0, was_used, *arrival)
            });
            let (is_busy, _, arrival) = ranked.min()?;
            (may_cut || !is_busy).then_some((client, arrival))
        })?;
        let usage = self.remove(client, arrival)?;
        usage.is_closed.store(true, Ordering::Release);
        usage.waker.wake();
        Some(client)
    }

    fn remove(&mut self, client: Client, arrival: u64) -> Option<Arc<Usage>> {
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

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.state.lock().remove(self.client, self.arrival);
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn open(seats: &Arc<Seats>, client: u8, is_proxy: bool) -> (Seat, Arc<Usage>) {
        let (client, usage) = (IpAddr::from([192, 0, 2, client]), Arc::default());
        (seats.take(client.into(), is_proxy, &usage), usage)
    }

    fn closed(all: &[(Seat, Arc<Usage>)]) -> Vec<usize> {
        let is_closed = |at: &usize| all[*at].1.is_closed.load(Ordering::Acquire);
        (0..all.len()).filter(is_closed).collect()
    }

    #[test]
    fn the_idlest_connection_of_the_client_with_most_is_closed() {
        let seats = Seats::new(4);
        let mut all = Vec::from([1, 2, 2, 2].map(|client| open(&seats, client, false)));
        let _busy = all[1].1.begin();
        drop(all[2].1.begin());
        all.push(open(&seats, 3, false));
        assert_eq!(closed(&all), [3]);
        all.clear();
        let state = seats.state.lock();
        assert!(state.taken == 0 && state.clients.is_empty() && state.by_count.is_empty());
    }

    #[test]
    fn the_requests_of_a_greedy_client_are_cut_off_and_those_of_a_proxy_are_not() {
        for (is_proxy, expected) in [(false, &[0][..]), (true, &[])] {
            let seats = Seats::new(2);
            let mut all = Vec::from([1, 1].map(|client| open(&seats, client, is_proxy)));
            let _busy = [all[0].1.begin(), all[1].1.begin()];
            all.push(open(&seats, 2, false));
            assert_eq!(closed(&all), expected);
        }
    }
}
