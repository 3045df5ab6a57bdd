//! The registry writer thread. Drives the [`Writer`] state machine, which orders writes, commits,
//! frames and responses, and applies its outputs to disk, network and catalog.
//!
//! Called by `api` and `node`. Edits are defined in `rows`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use maelstrom_base::id::{ComponentName, NodeId, SourceName};
use maelstrom_base::time::Mono;
use maelstrom_base::wire;
use maelstrom_crdt::replica::{Replica, ReplicationLag, SyncState};
use maelstrom_crdt::writer::{BATCH_MAX, Commit, Output};
use maelstrom_crdt::{Dot, Key, Kind, PeerChange, Registry, WriteReceipt, Writer};
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_registry::cascade::CascadeDeletes;
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rows::runs::RunClaim;
use maelstrom_registry::rows::sources::SourceRows;
use maelstrom_registry::rows::{Definitions, ParsedRow};
use tokio::sync::{mpsc, oneshot, watch};

use crate::store::{ReadView, Store, StoreError};
use crate::{Catalog, PARALLEL_THRESHOLD, parallel_map, run_both, run_grants};

/// Disk stall threshold: slower writes count as failed until they return, which may take minutes.
/// The slowest healthy disks (SD cards) take half a second.
const SLOW_WRITE: Duration = Duration::from_secs(2);

/// Timeout for a replication lag query; allows for a few disk writes.
const LAGS_TIMEOUT: Duration = Duration::from_secs(1);

/// Metadata entry written to probe the disk. Larger than any row the node writes on its own.
const DISK_PROBE: (&str, [u8; 16 * 1024]) = ("disk-probe", [0; 16 * 1024]);

/// Queue slots reserved for requests that must not be dropped. Unavailable to peer frames.
const RESERVED_QUEUE_SLOTS: usize = QUEUE_CAPACITY / 4;

/// Throttles routing table rebuilds under load: the delay is this multiple of the last build time,
/// capping rebuilds at 20% of a full sync.
const ROUTE_REBUILD_DELAY_FACTOR: u32 = 4;

/// Request queue capacity: about one second of work at a few milliseconds per disk write.
const QUEUE_CAPACITY: usize = 256;

type EditReplySender = oneshot::Sender<Result<EditOutcome, EditError>>;

/// An edit's reply channel and the result to send once it is durable.
type PendingReply = (Option<EditReplySender>, EditOutcome);

/// A request to the registry writer thread.
enum WriterRequest {
    Edit(Edit, EditReplySender),
    /// A frame from a peer.
    Frame(NodeId, Bytes),
    /// The members of the cluster have changed.
    Peer(PeerChange),
    /// Queries the replication lag of peers.
    Lags(Vec<NodeId>, oneshot::Sender<Vec<ReplicationLag>>),
    /// Asks which of these writes have not arrived.
    Missing(Vec<(Key, Dot)>, oneshot::Sender<Vec<(Key, Dot)>>),
    /// Stores a metadata entry.
    SetMetadata(&'static str, Vec<u8>, oneshot::Sender<()>),
    /// Requests this node's durable grant of a claim on an at-most-once scheduled run.
    Grant(RunClaim, oneshot::Sender<bool>),
    /// Requests a read view of the store.
    ReadView(oneshot::Sender<Result<ReadView, StoreError>>),
    /// Closes the store, even if there are still handles.
    Close,
}

/// Handle to the registry writer thread, which exits when closed or when all handles are dropped.
#[derive(Debug, Clone)]
pub struct RegistryWriter(mpsc::Sender<WriterRequest>);

impl RegistryWriter {
    /// Spawns the thread. The returned task completes once the thread has exited and the store is
    /// closed. `disk` reports disk health: the last write succeeded and none is stalled.
    pub fn start(
        replica: Replica,
        store: Store,
        catalog: Arc<Catalog>,
        clock: Clock,
        push: FrameSender,
        disk: watch::Sender<bool>,
    ) -> (Self, tokio::task::JoinHandle<()>) {
        let (sender, requests) = mpsc::channel(QUEUE_CAPACITY);
        let handle = tokio::runtime::Handle::current();
        let watch = telemetry::spawn_critical("disk", watch_disk(store.steps(), disk.clone()));

        let writer = Writer::new(replica, *disk.borrow(), clock.mono());
        let thread = WriterThread {
            writer,
            store,
            catalog,
            clock,
            push,
            disk,
            parsed: Vec::new(),
            disk_error: String::new(),
            cascade_deletes: CascadeDeletes::default(),
            routes: RouteBuildState::default(),
        };

        let run = move || {
            let _guard = telemetry::TaskGuard::critical("registry writer");
            thread.run(requests, &handle);
            watch.abort();
        };
        (Self(sender), tokio::task::spawn_blocking(run))
    }

    /// Stops the thread after draining queued requests. Later edits are rejected.
    pub async fn close(&self) {
        let _ = self.0.send(WriterRequest::Close).await;
    }

    pub async fn edit(&self, edit: Edit) -> Result<EditOutcome, EditError> {
        let (reply, answer) = oneshot::channel();
        self.0
            .try_send(WriterRequest::Edit(edit, reply))
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => EditError::Busy,
                mpsc::error::TrySendError::Closed(_) => EditError::Stopping,
            })?;
        answer.await.unwrap_or(Err(EditError::Stopping))
    }

    /// Enqueues a peer's frame. Returns false if the queue is full; anti-entropy repairs the loss.
    pub fn frame(&self, from: NodeId, bytes: Bytes) -> bool {
        self.0.capacity() > RESERVED_QUEUE_SLOTS
            && self.0.try_send(WriterRequest::Frame(from, bytes)).is_ok()
    }

    /// Enqueues a membership change.
    ///
    /// # Errors
    /// Returns the change if the queue is full; the caller must retry.
    pub fn peer_change(&self, change: PeerChange) -> Result<(), PeerChange> {
        match self.0.try_send(WriterRequest::Peer(change)) {
            Err(mpsc::error::TrySendError::Full(WriterRequest::Peer(change))) => Err(change),
            // A closed channel is not an error: the writer thread exits only at daemon shutdown.
            _ => Ok(()),
        }
    }

    /// Persists a metadata entry for the next daemon start, and waits for the disk write.
    pub async fn note(&self, name: &'static str, value: &impl serde::Serialize) {
        // Encoding addresses and short names cannot fail.
        let bytes = wire::encode(value).unwrap_or_default();
        let (done, stored) = oneshot::channel();
        let _ = self
            .0
            .send(WriterRequest::SetMetadata(name, bytes, done))
            .await;
        let _ = stored.await;
    }

    /// Grants a claim on an at-most-once run and persists the grant. Returns `false` if the same or
    /// a later scheduled time was already granted.
    pub async fn grant(&self, claim: RunClaim) -> bool {
        let (reply, answer) = oneshot::channel();
        self.0.try_send(WriterRequest::Grant(claim, reply)).is_ok() && answer.await.unwrap_or(false)
    }

    /// Opens a read view of the store. `None` during shutdown.
    pub async fn read_view(&self) -> Option<Result<ReadView, StoreError>> {
        let (reply, answer) = oneshot::channel();
        self.0.send(WriterRequest::ReadView(reply)).await.ok()?;
        answer.await.ok()
    }

    /// Returns those of `writes` that have not reached this node. Empty during shutdown.
    pub async fn missing(&self, writes: Vec<(Key, Dot)>) -> Vec<(Key, Dot)> {
        let (reply, answer) = oneshot::channel();
        let _ = self.0.send(WriterRequest::Missing(writes, reply)).await;
        answer.await.unwrap_or_default()
    }

    /// Returns the replication lag of `peers`, in order. Empty during shutdown or a disk stall.
    pub async fn lags(&self, peers: Vec<NodeId>) -> Vec<ReplicationLag> {
        let (reply, answer) = oneshot::channel();
        let lags = async {
            let _ = self.0.send(WriterRequest::Lags(peers, reply)).await;
            answer.await.unwrap_or_default()
        };
        let lags = tokio::time::timeout(LAGS_TIMEOUT, lags).await;
        lags.unwrap_or_default()
    }
}

/// Watchdog that marks the disk unhealthy when a write stalls.
async fn watch_disk(steps: Arc<AtomicU64>, disk: watch::Sender<bool>) {
    let mut before = 0;
    loop {
        tokio::time::sleep(SLOW_WRITE).await;
        before = check_progress(before, &steps, &disk);
    }
}

/// Checks for a stall and returns the current [`Store::steps`] for the next call.
fn check_progress(before: u64, steps: &AtomicU64, disk: &watch::Sender<bool>) -> u64 {
    let step = steps.load(Ordering::Relaxed);
    if step % 2 == 1 && step == before {
        disk.send_if_modified(|is_healthy| {
            // Recheck under the lock to avoid overriding the writer thread if the write just
            // returned.
            let is_stalled = steps.load(Ordering::Relaxed) == step;
            is_stalled && std::mem::replace(is_healthy, false)
        });
    }
    step
}

/// Queues a replication frame for a peer. Returns false if the peer is unreachable or its queue is full.
type FrameSender = Box<dyn Fn(NodeId, Bytes) -> bool + Send>;

/// State of the registry writer thread.
struct WriterThread {
    writer: Writer<PendingReply>,
    store: Store,
    catalog: Arc<Catalog>,
    clock: Clock,
    push: FrameSender,
    disk: watch::Sender<bool>,
    /// Rows replicated from peers, parsed while they were being committed.
    parsed: Vec<Option<ParsedRow>>,
    /// The error of the last failed commit.
    disk_error: String,
    cascade_deletes: CascadeDeletes,
    routes: RouteBuildState,
}

/// The last build of the routing table, and whether the table is out of date.
#[derive(Debug, Default, Clone, Copy)]
struct RouteBuildState {
    stale: bool,
    built: Mono,
    took: Duration,
}

impl WriterThread {
    fn run(mut self, mut requests: mpsc::Receiver<WriterRequest>, handle: &tokio::runtime::Handle) {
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
            self.drain_outputs();
            self.undo_cascade_deletes();
            self.report_synced();

            let RouteBuildState { stale, built, took } = self.routes;
            let is_delay_over = self.clock.mono().since(built) >= took * ROUTE_REBUILD_DELAY_FACTOR;
            if stale && (requests.is_empty() || is_delay_over) {
                self.rebuild_routes();
            }
        }
    }

    fn handle(&mut self, request: WriterRequest, requests: &mut mpsc::Receiver<WriterRequest>) {
        match request {
            WriterRequest::Edit(edit, reply) => self.edit(edit, Some(reply)),
            WriterRequest::Frame(from, bytes) => self.writer.handle_frame(from, bytes),
            WriterRequest::Peer(change) => self.writer.handle_peer(change),
            WriterRequest::Lags(peers, reply) => {
                // Flush first, so that the response reflects durable state.
                self.drain_outputs();
                let replica = self.writer.replica();
                let _ = reply.send(peers.into_iter().map(|peer| replica.lag(peer)).collect());
            }
            WriterRequest::Missing(mut writes, reply) => {
                // Flush first, so that the next edit sees all that has arrived.
                self.drain_outputs();
                let registry = self.writer.replica().registry();
                writes.retain(|(key, dot)| {
                    let latest = registry.register(key).map(|it| it.latest_of(dot.by));
                    latest < Some(dot.at) && !registry.context().covers(*dot)
                });
                let _ = reply.send(writes);
            }
            WriterRequest::Grant(claim, reply) => {
                self.drain_outputs();
                let _ = reply.send(self.grant(&claim));
            }
            WriterRequest::ReadView(reply) => {
                // Flush first, so that the view has everything that the catalog already shows.
                self.drain_outputs();
                let _ = reply.send(self.store.read_view());
            }
            WriterRequest::SetMetadata(name, bytes, done) => {
                if let Err(error) = self.store.set_metadata(name, Some(&bytes)) {
                    tracing::warn!(%error, name, "cannot write node metadata to disk");
                }
                let _ = done.send(());
            }
            WriterRequest::Close => requests.close(),
        }
    }

    /// Validates an edit and applies it in memory. Definitions are updated immediately, so later
    /// edits in the batch are validated against them. The edit is kept even if its caller was
    /// canceled.
    fn edit(&mut self, edit: Edit, mut reply: Option<EditReplySender>) {
        let now = self.clock.now();
        let checked = edit.authorized(&self.catalog.read(), now.wall);
        let written = checked.and_then(|mut edited| {
            let writes = std::mem::take(&mut edited.writes);
            let receipt = |written: &WriteReceipt, replica: &Replica| {
                let dots = written.changed.iter().filter_map(|change| {
                    let register = replica.registry().register(&change.key)?;
                    Some((change.key.clone(), register.siblings().first()?.dot))
                });
                edited.written = dots.collect();
                edited.version = written.version;
                edited.changed = !written.is_unchanged();
                edited.created &= edited.changed;
                (reply.take(), edited)
            };
            Ok(self.writer.write(writes, now, receipt)?)
        });

        match written {
            Ok(keys) => self.set_rows(parse_rows(self.writer.replica().registry(), &keys), &keys),
            Err(error) => send_reply(reply, Err(error)),
        }
    }

    /// Executes the writer's outputs in order.
    fn drain_outputs(&mut self) {
        while let Some(output) = self.writer.poll_output(self.clock.now()) {
            match output {
                Output::Send { to, frame } => {
                    if !(self.push)(to, frame) {
                        self.writer.handle_peer(PeerChange::Unreachable(to));
                    }
                }
                Output::Commit(commit) => self.commit(commit),
                Output::TestDisk => {
                    let (name, bytes) = &DISK_PROBE;
                    let written = self.store.set_metadata(name, Some(bytes));
                    let removed = written.and_then(|()| self.store.set_metadata(name, None));
                    self.writer.handle_test(removed.is_ok(), self.clock.mono());
                }
                Output::Merged(keys) => {
                    let registry = self.writer.replica().registry();
                    self.cascade_deletes
                        .record(registry, &self.catalog.read(), &keys);
                    let parsed = std::mem::take(&mut self.parsed);
                    self.set_rows(parsed, &keys);
                    self.announce(&keys);
                    self.routes.stale |= !are_history_rows(&keys);
                }
                Output::Acknowledge { keys, edits } => {
                    self.announce(&keys);
                    if !are_history_rows(&keys) {
                        self.rebuild_routes();
                    }
                    for (reply, edited) in edits {
                        send_reply(reply, Ok(edited));
                    }
                }
                Output::Undone { keys, edits } => {
                    // Restore the previous definitions and notify readers, which may have seen the
                    // rolled-back values.
                    self.set_rows(parse_rows(self.writer.replica().registry(), &keys), &keys);
                    self.announce(&keys);
                    for (reply, _) in edits {
                        send_reply(reply, Err(EditError::Disk(self.disk_error.clone())));
                    }
                }
            }
        }
        self.report_disk();
    }

    fn commit(&mut self, commit: Commit<PendingReply>) {
        // Parse large batches of replicated rows in parallel with the disk write, since both take
        // about as long.
        let is_replicated = commit.edits().len() == 0;
        let keys: Vec<Key> = if is_replicated {
            commit.keys().cloned().collect()
        } else {
            Vec::new()
        };

        let registry = self.writer.replica().registry();
        let mut stored = Ok(());
        let saved = commit.saved.as_ref().map(SyncState::encode);
        let changes = &commit.changes;
        let forgotten = &commit.forgotten;
        self.parsed = run_both(
            keys.len() > PARALLEL_THRESHOLD,
            || parse_rows(registry, &keys),
            || {
                stored = self
                    .store
                    .commit_with(changes, forgotten, commit.hlc, saved.as_deref())
            },
        );

        if let Err(error) = &stored {
            self.disk_error = error.to_string();
            if self.writer.disk_works() || !is_replicated {
                tracing::error!(%error, "cannot write cluster state changes to disk");
            }
        }

        self.writer
            .handle_commit(commit, stored.is_ok(), self.clock.now());
        self.report_disk();
    }

    /// Publishes disk health, clearing any past stall reported by [`watch_disk`].
    fn report_disk(&self) {
        let is_healthy = self.writer.disk_works();
        self.disk
            .send_if_modified(|known| std::mem::replace(known, is_healthy) != is_healthy);
    }

    fn report_synced(&self) {
        let synced = &self.catalog.synced;
        if !synced.is_closed()
            && let Some(peers) = self.writer.synced_peers()
        {
            synced.send_if_modified(|known| std::mem::replace(known, peers) != *known);
        }
    }

    fn rebuild_routes(&mut self) {
        let started_at = self.clock.mono();
        self.catalog.rebuild_routes();
        let built = self.clock.mono();
        self.routes = RouteBuildState {
            stale: false,
            built,
            took: built.since(started_at),
        };
    }

    /// Restores cascade-deleted rows of components that survived a concurrent removal.
    fn undo_cascade_deletes(&mut self) {
        if self.writer.is_blocked() {
            return;
        }

        let restored = self
            .cascade_deletes
            .restore(self.writer.replica().registry());
        let mut components = BTreeSet::<ComponentName>::new();
        for (component, edit) in restored {
            if components.insert(component.clone()) {
                tracing::warn!(
                    %component,
                    "conflict: a component was concurrently removed and updated on different \
                     nodes; keeping the component with its event sources and settings; to remove \
                     the component, run `maelctl comp rm`"
                );
            }
            // The result is not needed: the edit is rejected if another node has already restored
            // the row.
            self.edit(edit, None);
        }
        self.drain_outputs();
    }

    /// Swaps definitions into the catalog, blocking readers only for the swap.
    fn set_rows(&self, rows: Vec<Option<ParsedRow>>, keys: &[Key]) {
        let set = |all: &mut Definitions| rows.into_iter().flatten().for_each(|row| all.set(row));
        if are_history_rows(keys) {
            self.catalog.change_silently(set)
        } else {
            self.catalog.change(set)
        }
    }

    /// See [`RegistryWriter::grant`]. Denies the grant if it cannot be persisted.
    fn grant(&mut self, claim: &RunClaim) -> bool {
        let Some(history) = self.catalog.read().run_history(&claim.source) else {
            return false;
        };
        run_grants::grant(&mut self.store, &history, claim, Clock::wall()).unwrap_or_else(|error| {
            tracing::warn!(
                %error, source = %claim.source,
                "cannot persist the lock for a scheduled run; denying the lock request"
            );
            false
        })
    }

    /// Notifies local subscribers of changed rows, and deletes the at-most-once run grants of
    /// removed schedules.
    fn announce(&mut self, keys: &[Key]) {
        self.catalog.announce(keys);
        let sources = keys.iter().filter(|key| key.kind() == Kind::SOURCE);
        for name in sources.filter_map(|key| key.name().parse::<SourceName>().ok()) {
            let definitions = self.catalog.read();
            let exists = definitions.sources.contains_key(&name)
                || definitions.unknown.is_unreadable::<SourceRows>(&name);
            drop(definitions);

            if !exists && let Err(error) = run_grants::forget(&mut self.store, &name) {
                tracing::warn!(
                    %error, source = %name,
                    "cannot delete the run locks of a removed schedule"
                );
            }
        }
    }
}

/// Whether all keys are run histories, notification logs or queued events, which change frequently
/// and affect neither definitions nor routes.
fn are_history_rows(keys: &[Key]) -> bool {
    keys.iter()
        .all(|key| [Kind::RUNS, Kind::NOTIFICATION_LOG, Kind::QUEUED_EVENT].contains(&key.kind()))
}

/// Parses the rows under these keys.
fn parse_rows(registry: &Registry, keys: &[Key]) -> Vec<Option<ParsedRow>> {
    parallel_map(keys, |key| ParsedRow::read(key, registry.register(key)))
}

fn send_reply(reply: Option<EditReplySender>, result: Result<EditOutcome, EditError>) {
    if let Some(reply) = reply {
        let _ = reply.send(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_write_marks_disk_unhealthy_but_fast_writes_do_not() {
        let steps = AtomicU64::new(0);
        let (disk, is_healthy) = watch::channel(true);
        let mut seen = 0;
        for step in [0, 0, 1, 3, 3 + 2, 6, 6] {
            steps.store(step, Ordering::Relaxed);
            seen = check_progress(seen, &steps, &disk);
            assert!(*is_healthy.borrow(), "step {step}");
        }
        steps.store(7, Ordering::Relaxed);
        seen = check_progress(seen, &steps, &disk);
        assert!(*is_healthy.borrow(), "it has only begun");
        check_progress(seen, &steps, &disk);
        assert!(!*is_healthy.borrow());
    }
}
