//! The event log of the cluster on this node: records what happens here, adds what other nodes
//! report, and gives both to readers.
//!
//! Blocks of entries are replicated as rows of the node status, which the node task publishes.
//! Decides nothing: `timeline` says what is kept in memory, and `event_archive` what is kept on disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast};

use super::event_archive::Archive;
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, InstanceId, NodeId};
use crate::base::telemetry;
use crate::base::time::Wall;
use crate::crdt::{Key, Kind, Row};
use crate::daemon::cluster::Cluster;
use crate::daemon::rpc::monitor::GetPastEvents;
use crate::gossip::Peer;
use crate::model::event_kind::EventKind;
use crate::node::status::FORMAT;
use crate::observe::events::{Block, Entry, EventRecord, Filter, Ring, Subject, Timeline};
use crate::placement::rendezvous;
use crate::runtime::logs::LogBook;

tokio::task_local! {
    /// Who has sent the request that a task serves, and from where. Each entry that the task writes has it.
    pub(crate) static AUTHOR: String;
}

/// How many entries a follower may lag behind: as many as a start of three hundred instances at
/// once makes.
const FOLLOW_LAG: usize = 1024;

/// An instance that starts within this time after a node with instances of its component went away
/// is reported as taking over from that node. The new plan is ready within some hundred
/// milliseconds, and may wait a few seconds for memory to become free.
const TAKEOVER_TIME: Duration = Duration::from_secs(10);

/// After a start, how many peers are asked for the entries of nodes that are gone. One would do,
/// unless it has just started as well.
const PEERS_ASKED_MAX: u32 = 3;

/// The maximum length of its answer in bytes. Sixteen nodes that are gone have 150 KiB each, which
/// is below the longest message.
const PAST_MAX: usize = 4 << 20;

/// How many nodes publish a membership event at once. One would do, unless it fails too.
const REPORTERS: usize = 2;

/// When peers get an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Publish {
    Now,
    /// Together with the next entry that is published.
    Deferred,
}

impl Publish {
    /// For a membership event about `subject`. Every node records it, and if all published it, each
    /// flap of an overloaded node would cost N² messages. So only elected nodes do.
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
struct Lost {
    node: String,
    instances: u32,
    at: Wall,
}

#[derive(Debug)]
struct Contents {
    ring: Ring,
    timeline: Timeline,
    /// Rows whose new entries are all [`Publish::Deferred`]; at most one per block of the ring.
    deferred: BTreeMap<Key, Row>,
    lost: BTreeMap<ComponentName, Lost>,
}

/// The event log of the cluster, as this node knows it.
#[derive(Debug)]
pub(crate) struct EventLog {
    me: NodeId,
    contents: Mutex<Contents>,
    archive: Archive,
    new_records: broadcast::Sender<Arc<EventRecord>>,
    /// Rows that must still be published. There are as many as the ring has blocks, at most.
    rows: Mutex<BTreeMap<Key, Row>>,
    has_rows: Notify,
    peers_asked: AtomicU32,
}

impl EventLog {
    pub(crate) fn new(me: Peer, name: &str, logs: &Arc<LogBook>) -> Self {
        let contents = Contents {
            ring: Ring::new(me.start, name),
            timeline: Timeline::default(),
            deferred: BTreeMap::new(),
            lost: BTreeMap::new(),
        };
        Self {
            me: me.node,
            archive: Archive {
                logs: Arc::clone(logs),
                me: me.node,
                started: Clock::wall(),
            },
            contents: Mutex::new(contents),
            new_records: broadcast::Sender::new(FOLLOW_LAG),
            rows: Mutex::default(),
            has_rows: Notify::new(),
            peers_asked: AtomicU32::new(0),
        }
    }

    fn write(&self, entry: Entry) {
        self.record(entry, Publish::Now);
    }

    /// Records an entry, and prepares the row that tells other nodes about it.
    fn record(&self, mut entry: Entry, publish: Publish) {
        entry.by = AUTHOR.try_with(Clone::clone).ok();
        let mut contents = self.contents.lock();
        let Contents { ring, timeline, .. } = &mut *contents;
        let (place, block) = ring.push(entry);
        let row = Row {
            format: FORMAT,
            bytes: block.encode().into(),
        };
        // There may be no receiver. Sent under the lock, so that a new follower gets each entry
        // exactly once.
        for record in timeline.take(self.me, block.clone()) {
            self.announce(record);
        }
        // A number is a valid key.
        if let Ok(key) = Key::new(Kind::EVENTS, &place.to_string()) {
            contents.deferred.insert(key, row);
        }
        if publish == Publish::Now {
            self.rows.lock().append(&mut contents.deferred);
            self.has_rows.notify_one();
        }
    }

    /// Hands a new entry to the disk and to followers.
    fn announce(&self, record: Arc<EventRecord>) {
        self.archive.store(&record);
        let _ = self.new_records.send(record);
    }

    /// Waits until there are rows to publish.
    pub(crate) async fn has_rows(&self) {
        self.has_rows.notified().await;
    }

    /// The rows that must be published.
    pub(crate) fn take_rows(&self) -> BTreeMap<Key, Row> {
        std::mem::take(&mut *self.rows.lock())
    }

    /// Adds blocks that a node reported about itself. A block that cannot be read is of a later
    /// release and is skipped.
    pub(crate) fn take(&self, owner: NodeId, rows: &[Row]) {
        if rows.is_empty() {
            return;
        }
        let rows = rows.iter().filter(|row| row.format == FORMAT);
        let mut blocks: Vec<Block> = rows.filter_map(|row| Block::parse(&row.bytes)).collect();
        // Rows are reused, so their order is not that of the blocks.
        blocks.sort_by_key(|block| (block.incarnation, block.first));
        let mut contents = self.contents.lock();
        let new_records = blocks
            .into_iter()
            .flat_map(|block| contents.timeline.take(owner, block));
        new_records.for_each(|record| self.announce(record));
    }

    /// Records that a node is gone, and how many instances of each component it had.
    pub(crate) fn part(&self, node: NodeId, name: &str, instances: BTreeMap<ComponentName, u32>) {
        let (now, mut contents) = (Clock::wall(), self.contents.lock());
        contents.timeline.mark_gone(node);
        let is_late =
            |lost: &Lost| now.0.saturating_sub(lost.at.0) > TAKEOVER_TIME.as_millis() as u64;
        contents.lost.retain(|_, lost| !is_late(lost));
        let lost = instances
            .into_iter()
            .filter(|(_, instances)| *instances > 0);
        let lost = lost.map(|(component, instances)| {
            (
                component,
                Lost {
                    node: name.to_owned(),
                    instances,
                    at: now,
                },
            )
        });
        contents.lost.extend(lost);
    }

    /// The node from which an instance that starts now takes over, if there is one.
    fn takes_over(&self, component: &ComponentName, now: Wall) -> Option<String> {
        let mut contents = self.contents.lock();
        let lost = contents.lost.get_mut(component)?;
        let is_late = now.0.saturating_sub(lost.at.0) > TAKEOVER_TIME.as_millis() as u64;
        let is_open = !is_late && lost.instances > 0;
        lost.instances = lost.instances.saturating_sub(1);
        is_open.then(|| lost.node.clone())
    }

    pub(crate) fn read(&self, filter: &Filter) -> Vec<Arc<EventRecord>> {
        self.contents.lock().timeline.read(filter)
    }

    /// Returns the matching entries and a receiver for all later ones, without gap or duplicate.
    /// The caller must filter those from the receiver.
    pub(crate) fn follow(
        &self,
        filter: &Filter,
    ) -> (Vec<Arc<EventRecord>>, broadcast::Receiver<Arc<EventRecord>>) {
        let contents = self.contents.lock();
        (contents.timeline.read(filter), self.new_records.subscribe())
    }

    /// The answer to [`GetPastEvents`].
    pub(crate) fn past(&self, asker: NodeId) -> Vec<(NodeId, Block)> {
        let blocks = self.contents.lock().timeline.past(asker);
        let mut bytes = 0;
        let fit = blocks.into_iter().take_while(|(_, block)| {
            bytes += block.encode().len() + 16;
            bytes < PAST_MAX / 2
        });
        fit.collect()
    }

    /// Records an event on this node.
    pub(crate) fn note(
        &self,
        what: EventKind,
        subject: Subject,
        component: Option<&ComponentName>,
        text: &str,
    ) {
        self.write(Entry::new(
            Clock::wall(),
            what,
            subject,
            component.map(ComponentName::as_str),
            text,
        ));
    }

    /// Records an event of an instance on this node.
    pub(crate) fn note_instance(&self, what: EventKind, instance: &InstanceId, text: &str) {
        let (component, now) = (instance.component(), Clock::wall());
        let lost = (what == EventKind::Starting)
            .then(|| self.takes_over(&component, now))
            .flatten();
        let subject = Subject::Instance(instance.to_string());
        let entry =
            |what, text: &str| Entry::new(now, what, subject, Some(component.as_str()), text);
        match lost {
            Some(node) => self.write(entry(
                EventKind::Moved,
                &format!("takes over from node {node}, which is gone"),
            )),
            None => self.write(entry(what, text)),
        }
    }

    /// Records an event of a peer. All nodes see it, but it is shown once.
    pub(crate) fn note_peer(
        &self,
        what: EventKind,
        peer: &Peer,
        name: &str,
        text: &str,
        publish: Publish,
    ) {
        let entry = Entry::new(
            Clock::wall(),
            what,
            Subject::Node(name.to_owned()),
            None,
            text,
        );
        let key = format!("{what}:{}:{}:{}", peer.node, peer.start, peer.incarnation);
        self.record(entry.once(key), publish);
    }

    /// Asks a peer for the entries of nodes that are gone, unless enough peers were asked since the
    /// start.
    pub(crate) fn ask_for_past(self: &Arc<Self>, cluster: &Cluster, peer: Peer) {
        if self.peers_asked.fetch_add(1, Ordering::Relaxed) >= PEERS_ASKED_MAX {
            return;
        }
        let (log, cluster) = (Arc::clone(self), cluster.clone());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_other_than_its_subject_publish_a_membership_event() {
        let publishes = |me: &u64| {
            Publish::membership(NodeId(*me), NodeId(1), (1..=50).map(NodeId)) == Publish::Now
        };
        assert_eq!((2..=50).filter(publishes).count(), 2);
    }
}
