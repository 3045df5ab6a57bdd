//! The only thread that changes the registry. It drives [`Writer`], which decides the order of writes,
//! commits, frames and answers, and carries out its outputs: on the disk, the network and the catalog.
//!
//! Knows nothing of HTTP and sockets: `api` and `node` call it. The files in `rows` say which changes
//! are possible and which rows they write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};

use super::cascade::RemovedAlong;
use super::catalog::{Catalog, FEW, on_all_cores, run_both};
use super::edit::{Edit, EditError, Edited};
use super::rows::{Definition, Definitions, runs};
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, NodeId, SourceName};
use crate::base::telemetry;
use crate::base::time::Mono;
use crate::base::wire;
use crate::crdt::replica::{Lag, Replica, SyncState};
use crate::crdt::writer::{BATCH_MAX, Commit, Output};
use crate::crdt::{Key, Kind, PeerChange, Registry, Writer, Written};
use crate::registry::rows::runs::RunClaim;
use crate::registry::store::{Snapshot, Store, StoreError};

/// A write that takes longer counts as failed until it returns: the disk hangs, and may do so for
/// minutes. The slowest healthy disks, SD cards, take half a second.
const SLOW_WRITE: Duration = Duration::from_secs(2);

/// How long the thread may take to say how far behind peers are: some writes to disk.
const LAGS_TIMEOUT: Duration = Duration::from_secs(1);

/// The note that is written to test the disk: longer than any row that this node writes by itself.
const TEST_NOTE: (&str, [u8; 16 * 1024]) = ("trial", [0; 16 * 1024]);

/// How many places of the queue are kept for requests that must not be lost. Frames of peers do not
/// get them.
const RESERVED: usize = REQUESTS / 4;

/// While changes keep coming, the routing table is built again only after this many times the
/// duration of the last build. So a node that receives a whole registry spends a fifth of its time
/// on routing tables.
const ROUTE_PAUSE_FACTOR: u32 = 4;

/// How many requests can wait for the thread: as many as take a second, at a few milliseconds for
/// each write to disk.
const REQUESTS: usize = 256;

type Reply = oneshot::Sender<Result<Edited, EditError>>;

/// Who waits for an edit, and the answer if it becomes durable.
type Receipt = (Option<Reply>, Edited);

/// A request to the thread.
enum Request {
    Edit(Edit, Reply),
    /// A frame from a peer.
    Frame(NodeId, Bytes),
    /// The members of the cluster have changed.
    Peer(PeerChange),
    /// Asks how far behind peers are.
    Lags(Vec<NodeId>, oneshot::Sender<Vec<Lag>>),
    /// A small value to store, without an acknowledgement.
    Note(&'static str, Vec<u8>, oneshot::Sender<()>),
    /// Asks for the grant of a planned time that must not run twice.
    Grant(RunClaim, oneshot::Sender<bool>),
    /// Asks for what is stored now.
    Snapshot(oneshot::Sender<Result<Snapshot, StoreError>>),
    /// Closes the store, even if there are still handles.
    Close,
}

/// Handle to the thread of the registry writer. The thread ends when it is closed, or when all
/// handles are gone.
#[derive(Debug, Clone)]
pub(crate) struct RegistryWriter(mpsc::Sender<Request>);

impl RegistryWriter {
    /// Starts the thread. The returned task ends when the thread has ended and the store is closed.
    /// `disk` says whether the last write to disk succeeded, and none hangs.
    pub(crate) fn start(
        replica: Replica,
        store: Store,
        catalog: Arc<Catalog>,
        clock: Clock,
        push: Push,
        disk: watch::Sender<bool>,
    ) -> (Self, tokio::task::JoinHandle<()>) {
        let (sender, requests) = mpsc::channel(REQUESTS);
        let handle = tokio::runtime::Handle::current();
        let watch = telemetry::spawn_critical("disk", watch_disk(store.steps(), disk.clone()));
        let writer = Writer::new(replica, *disk.borrow(), clock.mono());
        let thread = Thread {
            writer,
            store,
            catalog,
            clock,
            push,
            disk,
            parsed: Vec::new(),
            disk_error: String::new(),
            removed_along: RemovedAlong::default(),
            routes: Routes::default(),
        };
        let run = move || {
            let _guard = telemetry::TaskGuard::critical("registry writer");
            thread.run(requests, &handle);
            watch.abort();
        };
        (Self(sender), tokio::task::spawn_blocking(run))
    }

    /// Ends the thread after the requests that are already queued. Later changes are refused.
    pub(crate) async fn close(&self) {
        let _ = self.0.send(Request::Close).await;
    }

    pub(crate) async fn edit(&self, edit: Edit) -> Result<Edited, EditError> {
        let (reply, answer) = oneshot::channel();
        self.0
            .try_send(Request::Edit(edit, reply))
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => EditError::Busy,
                mpsc::error::TrySendError::Closed(_) => EditError::Stopping,
            })?;
        answer.await.unwrap_or(Err(EditError::Stopping))
    }

    /// Hands over a frame from a peer. Returns false if the queue is full; the next comparison with
    /// the peer makes up for it.
    pub(crate) fn frame(&self, from: NodeId, bytes: Bytes) -> bool {
        self.0.capacity() > RESERVED && self.0.try_send(Request::Frame(from, bytes)).is_ok()
    }

    /// Says how the members have changed.
    ///
    /// # Errors
    /// The queue is full. Gives back the change, which must not be lost.
    pub(crate) fn peer_change(&self, change: PeerChange) -> Result<(), PeerChange> {
        match self.0.try_send(Request::Peer(change)) {
            Err(mpsc::error::TrySendError::Full(Request::Peer(change))) => Err(change),
            // The writer ends with the daemon.
            _ => Ok(()),
        }
    }

    /// Stores a value for the next start, and waits until it is on disk.
    pub(crate) async fn note(&self, name: &'static str, value: &impl serde::Serialize) {
        // Addresses and short names can always be encoded.
        let bytes = wire::encode(value).unwrap_or_default();
        let (done, stored) = oneshot::channel();
        let _ = self.0.send(Request::Note(name, bytes, done)).await;
        let _ = stored.await;
    }

    /// Grants a planned time, unless it or a later one was granted before. The grant is durable.
    pub(crate) async fn grant(&self, claim: RunClaim) -> bool {
        let (reply, answer) = oneshot::channel();
        self.0.try_send(Request::Grant(claim, reply)).is_ok() && answer.await.unwrap_or(false)
    }

    /// What is stored now. `None` if this node is stopping.
    pub(crate) async fn snapshot(&self) -> Option<Result<Snapshot, StoreError>> {
        let (reply, answer) = oneshot::channel();
        self.0.send(Request::Snapshot(reply)).await.ok()?;
        answer.await.ok()
    }

    /// How far behind these peers are, in the given order. Empty if this node is stopping, or if its
    /// disk hangs.
    pub(crate) async fn lags(&self, peers: Vec<NodeId>) -> Vec<Lag> {
        let (reply, answer) = oneshot::channel();
        let lags = async {
            let _ = self.0.send(Request::Lags(peers, reply)).await;
            answer.await.unwrap_or_default()
        };
        let lags = tokio::time::timeout(LAGS_TIMEOUT, lags).await;
        lags.unwrap_or_default()
    }
}

/// Reports a disk that takes nothing although no write fails, because the thread waits for one.
async fn watch_disk(steps: Arc<AtomicU64>, disk: watch::Sender<bool>) {
    let mut before = 0;
    loop {
        tokio::time::sleep(SLOW_WRITE).await;
        before = check_progress(before, &steps, &disk);
    }
}

/// Returns what [`Store::steps`] says now, for the next call.
fn check_progress(before: u64, steps: &AtomicU64, disk: &watch::Sender<bool>) -> u64 {
    let step = steps.load(Ordering::Relaxed);
    if step % 2 == 1 && step == before {
        disk.send_if_modified(|works| {
            // Not if the write returns at this moment: the thread has the last word.
            let hangs = steps.load(Ordering::Relaxed) == step;
            hangs && std::mem::replace(works, false)
        });
    }
    step
}

/// Queues a replication frame for a peer. Returns false if the peer is unreachable or its queue is full.
type Push = Box<dyn Fn(NodeId, Bytes) -> bool + Send>;

/// The state of the thread.
struct Thread {
    writer: Writer<Receipt>,
    store: Store,
    catalog: Arc<Catalog>,
    clock: Clock,
    push: Push,
    disk: watch::Sender<bool>,
    /// The rows of peers that were parsed during their commit.
    parsed: Vec<Option<Definition>>,
    /// Why the last commit failed.
    disk_error: String,
    removed_along: RemovedAlong,
    routes: Routes,
}

/// The last build of the routing table, and whether the table is out of date.
#[derive(Debug, Default, Clone, Copy)]
struct Routes {
    stale: bool,
    built: Mono,
    took: Duration,
}

impl Thread {
    fn run(mut self, mut requests: mpsc::Receiver<Request>, handle: &tokio::runtime::Handle) {
        loop {
            let timer = self.clock.sleep_until(self.writer.poll_timeout());
            let mut batch = Vec::new();
            let is_closed = handle.block_on(async {
                tokio::select! {
                    count = requests.recv_many(&mut batch, BATCH_MAX) => count == 0,
                    () = timer => false,
                }
            });
            if is_closed {
                break;
            }
            for request in batch {
                self.handle(request, &mut requests);
            }
            self.carry_out();
            self.restore();
            let Routes { stale, built, took } = self.routes;
            let is_rested = self.clock.mono().since(built) >= took * ROUTE_PAUSE_FACTOR;
            if stale && (requests.is_empty() || is_rested) {
                self.route();
            }
        }
    }

    fn handle(&mut self, request: Request, requests: &mut mpsc::Receiver<Request>) {
        match request {
            Request::Edit(edit, reply) => self.edit(edit, Some(reply)),
            Request::Frame(from, bytes) => self.writer.handle_frame(from, bytes),
            Request::Peer(change) => self.writer.handle_peer(change),
            Request::Lags(peers, reply) => {
                // The answer must describe what is durable.
                self.carry_out();
                let replica = self.writer.replica();
                let _ = reply.send(peers.into_iter().map(|peer| replica.lag(peer)).collect());
            }
            Request::Grant(claim, reply) => {
                self.carry_out();
                let _ = reply.send(self.grant(&claim));
            }
            Request::Snapshot(reply) => drop(reply.send(self.store.snapshot())),
            Request::Note(name, bytes, done) => {
                if let Err(error) = self.store.set_note(name, Some(&bytes)) {
                    tracing::warn!(%error, name, "cannot write a note to disk");
                }
                let _ = done.send(());
            }
            Request::Close => requests.close(),
        }
    }

    /// Checks a change and makes it in memory. The definitions are updated at once, so that the next
    /// change of the batch is checked against them. The change is kept even if its caller has gone.
    fn edit(&mut self, edit: Edit, mut reply: Option<Reply>) {
        let now = self.clock.now();
        let checked = edit.check(&self.catalog.read(), now.wall);
        let written = checked.and_then(|mut edited| {
            let writes = std::mem::take(&mut edited.writes);
            let receipt = |written: &Written, _: &Replica| {
                edited.version = written.version;
                edited.changed = !written.is_unchanged();
                edited.created &= edited.changed;
                (reply.take(), edited)
            };
            Ok(self.writer.write(writes, now, receipt)?)
        });
        match written {
            Ok(keys) => self.define(read(self.writer.replica().registry(), &keys), &keys),
            Err(error) => answer(reply, Err(error)),
        }
    }

    /// Carries out the outputs of the writer, in order.
    fn carry_out(&mut self) {
        while let Some(output) = self.writer.poll_output(self.clock.now()) {
            match output {
                Output::Send { to, frame } => {
                    if !(self.push)(to, frame) {
                        self.writer.handle_peer(PeerChange::Unreachable(to));
                    }
                }
                Output::Commit(commit) => self.commit(commit),
                Output::TestDisk => {
                    let (name, bytes) = &TEST_NOTE;
                    let written = self.store.set_note(name, Some(bytes));
                    let removed = written.and_then(|()| self.store.set_note(name, None));
                    self.writer.handle_test(removed.is_ok(), self.clock.mono());
                }
                Output::Merged(keys) => {
                    let registry = self.writer.replica().registry();
                    (self.removed_along).note(registry, &self.catalog.read(), &keys);
                    let parsed = std::mem::take(&mut self.parsed);
                    self.define(parsed, &keys);
                    self.announce(&keys);
                    self.routes.stale |= !are_ledgers(&keys);
                }
                Output::Acknowledge { keys, edits } => {
                    self.announce(&keys);
                    if !are_ledgers(&keys) {
                        self.route();
                    }
                    for (reply, edited) in edits {
                        answer(reply, Ok(edited));
                    }
                }
                Output::Undone { keys, edits } => {
                    // Readers may have used definitions that are undone now.
                    self.define(read(self.writer.replica().registry(), &keys), &keys);
                    self.announce(&keys);
                    for (reply, _) in edits {
                        answer(reply, Err(EditError::Disk(self.disk_error.clone())));
                    }
                }
            }
        }
        self.report_disk();
    }

    fn commit(&mut self, commit: Commit<Receipt>) {
        // Parsing many rows of peers takes as long as writing them, so both are done at the same time.
        let is_of_peers = commit.edits().len() == 0;
        let keys: Vec<Key> = commit.keys().filter(|_| is_of_peers).cloned().collect();
        let (registry, mut stored) = (self.writer.replica().registry(), Ok(()));
        let saved = commit.saved.as_ref().map(SyncState::encode);
        let (changes, forgotten) = (&commit.changes, &commit.forgotten);
        self.parsed = run_both(
            keys.len() > FEW,
            || read(registry, &keys),
            || stored = (self.store).commit_with(changes, forgotten, commit.hlc, saved.as_deref()),
        );
        if let Err(error) = &stored {
            self.disk_error = error.to_string();
            if self.writer.disk_works() || !is_of_peers {
                tracing::error!(%error, "cannot write changes of the registry to disk");
            }
        }
        (self.writer).handle_commit(commit, stored.is_ok(), self.clock.now());
        self.report_disk();
    }

    /// This also withdraws what [`watch_disk`] has reported of a write that has returned since.
    fn report_disk(&self) {
        let works = self.writer.disk_works();
        (self.disk).send_if_modified(|known| std::mem::replace(known, works) != works);
    }

    fn route(&mut self) {
        let started_at = self.clock.mono();
        self.catalog.route();
        let built = self.clock.mono();
        self.routes = Routes {
            stale: false,
            built,
            took: built.since(started_at),
        };
    }

    /// Brings back what peers removed along with components that live on.
    fn restore(&mut self) {
        if self.writer.is_blocked() {
            return;
        }
        let restored = self.removed_along.restore(self.writer.replica().registry());
        let mut components = BTreeSet::<ComponentName>::new();
        for (component, edit) in restored {
            if components.insert(component.clone()) {
                tracing::warn!(
                    %component,
                    "a component was removed on one node and changed on another at the same time: it \
                     stays, with its event sources and settings; `maelctl comp rm` removes it"
                );
            }
            // Nobody waits for the answer. If another node was faster, the edit is refused.
            self.edit(edit, None);
        }
        self.carry_out();
    }

    /// Replaces definitions in the catalog. Readers are blocked no longer than that takes.
    fn define(&self, read: Vec<Option<Definition>>, keys: &[Key]) {
        let set = |all: &mut Definitions| read.into_iter().flatten().for_each(|one| all.set(one));
        if are_ledgers(keys) {
            self.catalog.note(set)
        } else {
            self.catalog.change(set)
        }
    }

    /// See [`RegistryWriter::grant`]. What cannot be made durable is not granted.
    fn grant(&mut self, claim: &RunClaim) -> bool {
        let Some(ledger) = self.catalog.read().ledger(&claim.source) else {
            return false;
        };
        runs::grant(&mut self.store, &ledger, claim, Clock::wall()).unwrap_or_else(|error| {
            tracing::warn!(
                %error, source = %claim.source,
                "refused a claim, because it cannot be written to disk"
            );
            false
        })
    }

    /// Announces changes on this node, and deletes the grants of schedules that were removed.
    fn announce(&mut self, keys: &[Key]) {
        self.catalog.announce(keys);
        let sources = keys.iter().filter(|key| key.kind() == Kind::SOURCE);
        for name in sources.filter_map(|key| key.name().parse::<SourceName>().ok()) {
            if !self.catalog.read().sources.contains_key(&name)
                && let Err(error) = runs::forget(&mut self.store, &name)
            {
                tracing::warn!(
                    %error, source = %name,
                    "cannot delete the claims of a removed schedule"
                );
            }
        }
    }
}

/// Runs of schedules begin and end many times a second. They are no definitions, and no route depends on
/// them.
fn are_ledgers(keys: &[Key]) -> bool {
    keys.iter()
        .all(|key| [Kind::RUNS, Kind::ALERT_LEDGER].contains(&key.kind()))
}

/// Parses the rows under these keys.
fn read(registry: &Registry, keys: &[Key]) -> Vec<Option<Definition>> {
    on_all_cores(keys, |key| Definition::read(key, registry.register(key)))
}

fn answer(reply: Option<Reply>, result: Result<Edited, EditError>) {
    if let Some(reply) = reply {
        let _ = reply.send(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_does_not_return_counts_as_failed_and_a_row_of_fast_ones_does_not() {
        let (steps, (disk, works)) = (AtomicU64::new(0), watch::channel(true));
        let mut seen = 0;
        for step in [0, 0, 1, 3, 3 + 2, 6, 6] {
            steps.store(step, Ordering::Relaxed);
            seen = check_progress(seen, &steps, &disk);
            assert!(*works.borrow(), "step {step}");
        }
        steps.store(7, Ordering::Relaxed);
        seen = check_progress(seen, &steps, &disk);
        assert!(*works.borrow(), "it has only begun");
        check_progress(seen, &steps, &disk);
        assert!(!*works.borrow());
    }
}
