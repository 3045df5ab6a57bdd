//! This node's view of the cluster event log: records local events, merges those of peers and
//! serves readers.
//!
//! Blocks of entries replicate as node status rows, published by the node task. Retention is
//! handled by `timeline` in memory and by `event_archive` on disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Key, Kind, Row};
use maelstrom_gossip::Peer;
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::Reason;
use maelstrom_node::status::FORMAT;
use maelstrom_observe::events::{
    Entry, EventBlock, EventRecord, EventRing, Filter, MergedEventLog, Subject,
};
use maelstrom_placement::rendezvous;
use maelstrom_runtime::logs::LogStore;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, broadcast};

use super::event_archive::EventArchive;
use crate::cluster::Cluster;
use crate::cluster::rpc::{Rpc, RpcResult};

tokio::task_local! {
    /// Identity and origin of the current request's caller, attached to every entry that the task
    /// writes.
    pub(crate) static AUTHOR: String;
}

/// Maximum follower lag in entries, sized for 300 instances starting at once.
const FOLLOW_LAG: usize = 1024;

/// Window after a node loss in which new instances of its components are reported as failovers.
/// Replanning takes a few hundred milliseconds, and may wait a few seconds for free memory.
const FAILOVER_WINDOW: Duration = Duration::from_secs(10);

/// Number of peers queried after startup for departed nodes' entries. More than one, in case a peer
/// has just started too.
const QUERIED_PEERS_MAX: u32 = 3;

/// Maximum history response size in bytes. Fits 16 departed nodes at 150 KiB each, which is below
/// the message size limit.
const HISTORY_BYTES_MAX: usize = 4 << 20;

/// Number of nodes that publish a membership event immediately. More than one, in case a reporter
/// fails too.
const REPORTERS: usize = 2;

/// Controls when an entry is replicated to peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PublishMode {
    Now,
    /// Replicated later, together with the next entry that is published immediately.
    Deferred,
}

impl PublishMode {
    /// The publish mode for a membership event about `subject`. Every node records the event, but
    /// only elected nodes publish it immediately; otherwise each flap of an overloaded node would
    /// cost N² messages.
    pub(crate) fn membership(
        me: NodeId,
        subject: NodeId,
        live: impl Iterator<Item = NodeId>,
    ) -> Self {
        let key = rendezvous::Key::controller("membership", &subject.to_string());
        let peers = live.filter(|node| *node != me && *node != subject);
        let ranked = rendezvous::ranked(&key, peers.chain([me]));
        if ranked.iter().take(REPORTERS).any(|node| *node == me) {
            Self::Now
        } else {
            Self::Deferred
        }
    }
}

/// The instances of one component that were lost with a node.
#[derive(Debug)]
struct LostInstances {
    node: String,
    instances: u32,
    at: Wall,
}

impl LostInstances {
    fn is_late(&self, now: Wall) -> bool {
        now.since(self.at) > FAILOVER_WINDOW
    }
}

#[derive(Debug)]
struct EventLogState {
    ring: EventRing,
    timeline: MergedEventLog,
    /// Rows whose new entries are all [`PublishMode::Deferred`]; at most one per block of the ring.
    deferred: BTreeMap<Key, Row>,
    lost: BTreeMap<ComponentName, LostInstances>,
}

/// The local view of the cluster event log.
#[derive(Debug)]
pub(crate) struct EventLog {
    me: NodeId,
    contents: Mutex<EventLogState>,
    archive: EventArchive,
    new_records: broadcast::Sender<Arc<EventRecord>>,
    /// Rows pending publication; at most one per ring block.
    rows: Mutex<BTreeMap<Key, Row>>,
    has_rows: Notify,
    peers_queried: AtomicU32,
}

impl EventLog {
    pub(crate) fn new(me: Peer, name: &str, logs: &Arc<LogStore>) -> Self {
        let contents = EventLogState {
            ring: EventRing::new(me.start, name),
            timeline: MergedEventLog::default(),
            deferred: BTreeMap::new(),
            lost: BTreeMap::new(),
        };
        Self {
            me: me.node,
            archive: EventArchive {
                logs: Arc::clone(logs),
                me: me.node,
                started: Clock::wall(),
            },
            contents: Mutex::new(contents),
            new_records: broadcast::Sender::new(FOLLOW_LAG),
            rows: Mutex::default(),
            has_rows: Notify::new(),
            peers_queried: AtomicU32::new(0),
        }
    }

    /// Records an entry and queues its row for replication.
    fn record(&self, mut entry: Entry, publish: PublishMode) {
        entry.by = AUTHOR.try_with(Clone::clone).ok();
        let mut contents = self.contents.lock();
        let EventLogState { ring, timeline, .. } = &mut *contents;
        let (place, block) = ring.push(entry);
        let row = Row {
            format: FORMAT,
            bytes: block.encode().into(),
        };

        // Broadcast under the lock, so that a new follower gets each entry exactly once.
        for record in timeline.take(self.me, block.clone()) {
            self.announce(record);
        }

        // Cannot fail, because a decimal number is always a valid key name.
        if let Ok(key) = Key::new(Kind::EVENTS, &place.to_string()) {
            contents.deferred.insert(key, row);
        }
        if publish == PublishMode::Now {
            self.rows.lock().append(&mut contents.deferred);
            self.has_rows.notify_one();
        }
    }

    /// Archives a new entry and broadcasts it to followers.
    fn announce(&self, record: Arc<EventRecord>) {
        self.archive.store(&record);
        let _ = self.new_records.send(record);
    }

    /// Waits until there are rows to publish.
    pub(crate) async fn has_rows(&self) {
        self.has_rows.notified().await;
    }

    /// Takes the rows pending publication.
    pub(crate) fn drain_pending_rows(&self) -> BTreeMap<Key, Row> {
        std::mem::take(&mut *self.rows.lock())
    }

    /// Merges blocks published by a peer. Skips undecodable blocks, which come from a newer
    /// version.
    pub(crate) fn merge_peer_rows(&self, owner: NodeId, rows: &[Row]) {
        let rows = rows.iter().filter(|row| row.format == FORMAT);
        let mut blocks: Vec<EventBlock> = rows
            .filter_map(|row| EventBlock::parse(&row.bytes))
            .collect();
        // Rows are reused as a ring buffer, so row order differs from block order.
        blocks.sort_by_key(|block| (block.incarnation, block.first));

        let mut contents = self.contents.lock();
        for block in blocks {
            for record in contents.timeline.take(owner, block) {
                self.announce(record);
            }
        }
    }

    /// Records a node's departure and its instance count per component.
    pub(crate) fn record_departure(
        &self,
        node: NodeId,
        name: &str,
        instances: BTreeMap<ComponentName, u32>,
    ) {
        let now = Clock::wall();
        let mut contents = self.contents.lock();
        contents.timeline.mark_gone(node);
        contents.lost.retain(|_, lost| !lost.is_late(now));

        for (component, instances) in instances {
            if instances > 0 {
                let lost = LostInstances {
                    node: name.to_owned(),
                    instances,
                    at: now,
                };
                contents.lost.insert(component, lost);
            }
        }
    }

    /// Returns the departed node whose instance a new instance replaces, if any.
    fn claim_lost_instance(&self, component: &ComponentName, now: Wall) -> Option<String> {
        let mut contents = self.contents.lock();
        let lost = contents.lost.get_mut(component)?;
        let is_open = !lost.is_late(now) && lost.instances > 0;
        lost.instances = lost.instances.saturating_sub(1);
        is_open.then(|| lost.node.clone())
    }

    pub(crate) fn read(&self, filter: &Filter) -> Vec<Arc<EventRecord>> {
        self.contents.lock().timeline.read(filter)
    }

    /// Returns the matching entries and a receiver for all later entries, without gaps or
    /// duplicates. The filter is not applied to the receiver.
    pub(crate) fn follow(
        &self,
        filter: &Filter,
    ) -> (Vec<Arc<EventRecord>>, broadcast::Receiver<Arc<EventRecord>>) {
        let contents = self.contents.lock();
        (contents.timeline.read(filter), self.new_records.subscribe())
    }

    /// Records an event on this node.
    pub(crate) fn note(
        &self,
        what: EventKind,
        subject: Subject,
        component: Option<&ComponentName>,
        reason: impl Into<Reason>,
    ) {
        let component = component.map(ComponentName::as_str);
        let entry = Entry::new(Clock::wall(), what, subject, component, reason);
        self.record(entry, PublishMode::Now);
    }

    /// Records an event of an instance on this node.
    pub(crate) fn record_instance_event(
        &self,
        what: EventKind,
        instance: &InstanceId,
        reason: impl Into<Reason>,
    ) {
        let component = instance.component();
        let subject = Subject::Instance(instance.to_string());
        if what == EventKind::Starting
            && let Some(node) = self.claim_lost_instance(&component, Clock::wall())
        {
            let text = format!("rescheduled from unavailable node {node}");
            self.note(EventKind::Moved, subject, Some(&component), &text);
        } else {
            self.note(what, subject, Some(&component), reason);
        }
    }

    /// Records an event about a peer, deduplicated across the nodes that observe it.
    pub(crate) fn record_peer_event(
        &self,
        what: EventKind,
        peer: &Peer,
        name: &str,
        text: &str,
        publish: PublishMode,
    ) {
        let subject = Subject::Node(name.to_owned());
        let entry = Entry::new(Clock::wall(), what, subject, None, text);
        let key = format!("{what}:{}:{}:{}", peer.node, peer.start, peer.incarnation);
        self.record(entry.once(key), publish);
    }

    /// Fetches departed nodes' entries from a peer, unless enough peers have been queried since
    /// startup.
    pub(crate) fn fetch_history(self: &Arc<Self>, cluster: &Cluster, peer: Peer) {
        if self.peers_queried.fetch_add(1, Ordering::Relaxed) >= QUERIED_PEERS_MAX {
            return;
        }

        let log = Arc::clone(self);
        let cluster = cluster.clone();
        telemetry::spawn("timeline", async move {
            let blocks = cluster.call_peer(peer, &GetPastEvents(log.me)).await;
            let mut contents = log.contents.lock();
            for (node, block) in blocks.unwrap_or_default() {
                if block.is_valid() {
                    contents.timeline.add_remembered(node, block);
                }
            }
        });
    }
}

/// Returns event log entries that their origin no longer publishes: entries of departed nodes, of
/// earlier incarnations, and of the calling node, whose ID is the argument.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetPastEvents(NodeId);

impl Rpc for GetPastEvents {
    const METHOD: &'static str = "get_past_events";
    /// The timeout allows for the many round trips needed to transfer a few hundred kilobytes.
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = Vec<(NodeId, EventBlock)>;
    type State = EventLog;

    async fn handle(self, log: Arc<EventLog>) -> RpcResult<Self> {
        let blocks = log.contents.lock().timeline.past(self.0);
        let mut bytes = 0;
        let fit = blocks.into_iter().take_while(|(_, block)| {
            bytes += block.encode().len() + 16;
            bytes < HISTORY_BYTES_MAX / 2
        });
        Ok(fit.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_other_than_its_subject_publish_a_membership_event() {
        let publishes = |me: &u64| {
            PublishMode::membership(NodeId(*me), NodeId(1), (1..=50).map(NodeId))
                == PublishMode::Now
        };
        assert_eq!((2..=50).filter(publishes).count(), 2);
    }
}
