//! Delta replication of node status, the rows that each node publishes about itself.
//!
//! A [`StatusDelta`] holds the owner's changes since a sequence number, or a full sync. A
//! reader that detects a gap requests a full sync, which uniformly handles lost deltas, restarts and
//! network partitions. Nothing is persisted: a restarted node resends all its rows. Sans-IO; the
//! caller schedules sends.
//!
//! A row is addressed either to all peers or to one reader. Both kinds share one sequence, so they
//! stay consistent.
//!
//! Invariant: the rows held for an owner form a consistent point-in-time view.

use std::collections::BTreeMap;

use maelstrom_base::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::owned::{OwnedRow, OwnedRows, OwnedVersion};
use crate::row::{Key, ROW_MAX, Row};

/// Maximum tombstones retained for deltas; a peer that is further behind gets a full sync. A
/// tombstone is created when a component's last instance stops, so this limit far exceeds the churn
/// between two deltas.
const TOMBSTONES_MAX: usize = 1024;

/// Maximum bytes of rows per delta; well below the transport's 2 MiB message limit.
pub(crate) const DELTA_MAX: usize = 1 << 20;

/// One row of a delta.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusRow {
    key: Vec<u8>,
    seq: u64,
    /// `None` if the row was removed.
    row: Option<Row>,
}

/// The changes to one node's status with sequence numbers after `from`, up to and including `upto`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusDelta {
    /// The owner's epoch, which increases on every start.
    pub epoch: u64,
    /// Sequence number of the last write that the reader must already have. 0 marks a full sync,
    /// which replaces the reader's copy of the owner's rows.
    pub from: u64,
    /// Sequence number of the last included write. Below the owner's latest if the delta hit its
    /// size limit.
    pub upto: u64,
    /// The rows in write order.
    pub rows: Vec<StatusRow>,
}

/// A peer's replication position in this node's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Cursor {
    /// The sequence number up to which the peer has received all writes.
    upto: u64,
    /// The sequence number up to which the peer needs no tombstones: the greater of `upto` and the
    /// latest write when the peer's full sync began.
    removals_upto: u64,
}

impl Cursor {
    /// Whether everything that this node wrote up to `head` has been received.
    #[must_use]
    pub fn is_all(self, head: u64) -> bool {
        self.upto == head
    }
}

/// The response to a delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeltaAck {
    /// The delta was applied, or was a duplicate.
    Applied,
    /// The reader lacks an earlier write and needs a full sync.
    #[serde(rename = "NeedSnapshot")]
    NeedFullSync,
}

/// A delta validation error. Nothing was applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    #[error("invalid replication delta: an entry has an invalid key")]
    Key,
    /// A row exceeds [`ROW_MAX`].
    #[error("invalid replication delta: an entry is {0} bytes; the limit is {ROW_MAX}")]
    TooLong(usize),
    /// The writes are out of order, or outside the delta's declared range.
    #[error("invalid replication delta: entries are not sorted")]
    Order,
}

/// One node's replica of all nodes' status.
#[derive(Debug)]
pub struct StatusReplica {
    epoch: u64,
    seq: u64,
    own: BTreeMap<Key, OwnedRow>,
    /// Keys of `own` in sequence (send) order, each with its sole reader, if any.
    order: BTreeMap<u64, (Key, Option<NodeId>)>,
    /// Number of tombstones in `own`.
    tombstones: usize,
    /// Sequence number of the latest dropped tombstone. A peer that is further behind needs a
    /// full sync.
    floor: u64,
    peers: OwnedRows,
    /// The epoch and the last write that were applied for each owner.
    applied: BTreeMap<NodeId, (u64, u64)>,
}

impl StatusReplica {
    /// An empty replica. `epoch` must be greater than at any earlier start of this node.
    #[must_use]
    pub fn new(epoch: u64) -> Self {
        Self {
            epoch,
            seq: 0,
            own: BTreeMap::new(),
            order: BTreeMap::new(),
            tombstones: 0,
            floor: 0,
            peers: OwnedRows::default(),
            applied: BTreeMap::new(),
        }
    }

    /// Sets a row of this node, or removes it with `None`. Returns whether that changed anything.
    pub fn set(&mut self, key: Key, row: Option<Row>) -> bool {
        self.write(key, row, None)
    }

    /// Like [`Self::set`], for a row that only `reader` gets. A key must always have the same reader.
    pub fn set_for(&mut self, reader: NodeId, key: Key, row: Option<Row>) -> bool {
        self.write(key, row, Some(reader))
    }

    fn write(&mut self, key: Key, row: Option<Row>, reader: Option<NodeId>) -> bool {
        let old = self.own.get(&key);
        if old.and_then(|old| old.row.as_ref()) == row.as_ref() {
            return false;
        }

        if let Some(old) = old {
            self.order.remove(&old.version.seq);
            self.tombstones -= usize::from(old.row.is_none());
        }

        self.seq += 1;
        self.tombstones += usize::from(row.is_none());
        self.order.insert(self.seq, (key.clone(), reader));
        self.own.insert(
            key,
            OwnedRow {
                version: OwnedVersion {
                    epoch: self.epoch,
                    seq: self.seq,
                },
                row,
            },
        );

        while self.tombstones > TOMBSTONES_MAX {
            self.drop_oldest_tombstone();
        }
        true
    }

    fn drop_oldest_tombstone(&mut self) {
        let gone = |(seq, (key, _)): (&u64, &(Key, _))| {
            self.own
                .get(key)?
                .row
                .is_none()
                .then(|| (*seq, key.clone()))
        };
        let Some((seq, key)) = self.order.iter().find_map(gone) else {
            return;
        };

        self.order.remove(&seq);
        self.own.remove(&key);
        self.tombstones -= 1;
        self.floor = self.floor.max(seq);
    }

    /// Raises the epoch if peers have seen a higher start counter (`start`) for this node, as after
    /// a restore from backup. They would otherwise ignore this node's status as stale. Adding
    /// `incarnation`, which increases each time this happens, keeps the new epoch unique. Returns
    /// whether the epoch changed.
    pub fn raise_epoch(&mut self, start: u64, incarnation: u64) -> bool {
        let is_behind = start > self.epoch;
        if is_behind {
            self.epoch = start.saturating_add(incarnation);
        }
        is_behind
    }

    /// The sequence number of the last local write.
    #[must_use]
    pub fn head(&self) -> u64 {
        self.seq
    }

    /// The next delta for a peer, and the peer's cursor once it has applied that delta.
    #[must_use]
    pub fn delta(&self, peer: NodeId, cursor: Cursor) -> (StatusDelta, Cursor) {
        let is_known =
            cursor.upto > 0 && cursor.upto <= self.seq && cursor.removals_upto >= self.floor;
        let (from, removals_upto) = if is_known {
            (cursor.upto, cursor.removals_upto)
        } else {
            (0, self.seq)
        };

        let mut delta = StatusDelta {
            epoch: self.epoch,
            from,
            upto: self.seq,
            rows: Vec::new(),
        };
        let mut bytes = 0;
        for (seq, (key, reader)) in self.order.range(from + 1..) {
            if reader.is_some_and(|reader| reader != peer) {
                continue;
            }
            let Some(row) = self.own.get(key).map(|owned| &owned.row) else {
                continue;
            };
            if from == 0 && row.is_none() {
                continue;
            }

            bytes += key.name().len() + row.as_ref().map_or(0, |row| row.bytes.len()) + 32;
            if bytes > DELTA_MAX && !delta.rows.is_empty() {
                // The delta is full. End its range just before this row, which also covers the
                // preceding rows that were skipped as irrelevant to the peer.
                delta.upto = seq - 1;
                break;
            }
            delta.rows.push(StatusRow {
                key: key.to_bytes(),
                seq: *seq,
                row: row.clone(),
            });
        }

        let cursor = Cursor {
            upto: delta.upto,
            removals_upto: removals_upto.max(delta.upto),
        };
        (delta, cursor)
    }

    /// Applies a delta of another node. The second value names the keys that changed.
    ///
    /// # Errors
    /// If the delta is invalid.
    pub fn apply(
        &mut self,
        owner: NodeId,
        delta: StatusDelta,
    ) -> Result<(DeltaAck, Vec<Key>), DeltaError> {
        let rows = validate(&delta)?;

        let head = self.applied.get(&owner).copied();
        match head {
            // Ignore a delta that is from an earlier epoch or already applied, including an
            // out-of-order full sync.
            Some(known) if known >= (delta.epoch, delta.upto) => {
                return Ok((DeltaAck::Applied, Vec::new()));
            }
            Some(known) if known >= (delta.epoch, delta.from) && known.0 == delta.epoch => {}
            _ if delta.from == 0 => {}
            Some(_) | None => return Ok((DeltaAck::NeedFullSync, Vec::new())),
        }

        let mut changed = Vec::new();
        if delta.from == 0 {
            changed.extend(self.keys_of(owner));
            self.peers.drop_owner(owner);
        }
        for (key, row) in rows {
            if self.peers.merge(owner, key.clone(), row) {
                changed.push(key);
            }
        }

        self.applied.insert(owner, (delta.epoch, delta.upto));
        changed.sort_unstable();
        changed.dedup();
        Ok((DeltaAck::Applied, changed))
    }

    /// Forgets a node that is gone, and returns its keys.
    pub fn drop_owner(&mut self, owner: NodeId) -> Vec<Key> {
        let keys = self.keys_of(owner);
        self.peers.drop_owner(owner);
        self.applied.remove(&owner);
        keys
    }

    /// The keys of another node's rows.
    #[must_use]
    pub fn keys_of(&self, owner: NodeId) -> Vec<Key> {
        self.peers.of(owner).map(|(key, _)| key.clone()).collect()
    }

    /// A row of another node.
    #[must_use]
    pub fn get(&self, owner: NodeId, key: &Key) -> Option<&Row> {
        self.peers.get(owner, key)
    }
}

/// Validates the whole delta before any of it is applied.
fn validate(delta: &StatusDelta) -> Result<Vec<(Key, OwnedRow)>, DeltaError> {
    let mut last = delta.from;
    let mut rows = Vec::with_capacity(delta.rows.len());
    for entry in &delta.rows {
        let key = Key::from_bytes(&entry.key).map_err(|_| DeltaError::Key)?;
        let length = entry.row.as_ref().map_or(0, |row| row.bytes.len());
        if length > ROW_MAX {
            return Err(DeltaError::TooLong(length));
        }
        if entry.seq <= last || entry.seq > delta.upto {
            return Err(DeltaError::Order);
        }

        last = entry.seq;
        let version = OwnedVersion {
            epoch: delta.epoch,
            seq: entry.seq,
        };
        let row = entry.row.clone();
        rows.push((key, OwnedRow { version, row }));
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::row::Kind;

    const OWNER: NodeId = NodeId(7);
    const READER: NodeId = NodeId(8);

    fn all(owner: &StatusReplica) -> StatusDelta {
        owner.delta(READER, Cursor::default()).0
    }

    fn after(owner: &StatusReplica, upto: u64) -> StatusDelta {
        owner
            .delta(
                READER,
                Cursor {
                    upto,
                    removals_upto: upto,
                },
            )
            .0
    }

    fn key(name: &str) -> Key {
        Key::new(Kind(9), name).expect("a key")
    }

    fn row(text: &str) -> Option<Row> {
        Some(Row {
            format: 1,
            bytes: text.to_owned().into(),
        })
    }

    fn text(reader: &StatusReplica, name: &str) -> Option<String> {
        reader
            .get(OWNER, &key(name))
            .map(|row| String::from_utf8_lossy(&row.bytes).into_owned())
    }

    #[test]
    fn an_up_to_date_reader_needs_only_what_changed_since() {
        let mut owner = StatusReplica::new(1);
        let mut reader = StatusReplica::new(1);
        assert!(
            owner.set(key("a"), row("1"))
                && owner.set(key("b"), row("1"))
                && !owner.set(key("b"), row("1"))
        );
        assert_eq!(
            reader.apply(OWNER, all(&owner)),
            Ok((DeltaAck::Applied, vec![key("a"), key("b")]))
        );
        assert!(owner.set(key("a"), None) && owner.set(key("b"), row("2")));
        let delta = after(&owner, 2);
        assert_eq!((delta.from, delta.upto, delta.rows.len()), (2, 4, 2));
        assert_eq!(
            reader.apply(OWNER, delta.clone()),
            Ok((DeltaAck::Applied, vec![key("a"), key("b")]))
        );
        assert_eq!(
            (text(&reader, "a"), text(&reader, "b").as_deref()),
            (None, Some("2"))
        );
        assert_eq!(
            reader.apply(OWNER, delta),
            Ok((DeltaAck::Applied, Vec::new()))
        );
    }

    #[test]
    fn a_reader_that_missed_a_write_asks_for_a_full_sync() {
        let mut owner = StatusReplica::new(1);
        let mut reader = StatusReplica::new(1);
        owner.set(key("a"), row("1"));
        owner.set(key("b"), row("1"));
        assert_eq!(
            reader.apply(OWNER, after(&owner, 1)),
            Ok((DeltaAck::NeedFullSync, Vec::new()))
        );
        assert_eq!(
            reader.apply(OWNER, all(&owner)).map(|(ack, _)| ack),
            Ok(DeltaAck::Applied)
        );
        // The owner restarts, which resets its sequence numbers.
        let mut again = StatusReplica::new(2);
        again.set(key("b"), row("9"));
        assert_eq!(
            reader.apply(OWNER, all(&again)),
            Ok((DeltaAck::Applied, vec![key("a"), key("b")]))
        );
        assert_eq!(
            (text(&reader, "a"), text(&reader, "b").as_deref()),
            (None, Some("9"))
        );
        assert_eq!(
            reader.apply(OWNER, all(&owner)),
            Ok((DeltaAck::Applied, Vec::new())),
            "of an earlier life"
        );
        assert_eq!(text(&reader, "b").as_deref(), Some("9"));
        assert_eq!(reader.drop_owner(OWNER), [key("b")]);
        assert_eq!(
            reader.apply(OWNER, after(&again, 1)).map(|(ack, _)| ack),
            Ok(DeltaAck::NeedFullSync)
        );
    }

    #[test]
    fn node_with_reset_start_counter_is_accepted_again() {
        let mut owner = StatusReplica::new(9);
        let mut reader = StatusReplica::new(1);
        owner.set(key("a"), row("before"));
        assert!(reader.apply(OWNER, all(&owner)).is_ok());
        let mut again = StatusReplica::new(7);
        again.set(key("a"), row("now"));
        assert_eq!(
            reader.apply(OWNER, all(&again)),
            Ok((DeltaAck::Applied, Vec::new()))
        );
        again.raise_epoch(9, 1);
        assert_eq!(
            reader.apply(OWNER, all(&again)),
            Ok((DeltaAck::Applied, vec![key("a")]))
        );
        assert_eq!(text(&reader, "a").as_deref(), Some("now"));
        again.raise_epoch(7, 2);
        assert_eq!(all(&again).epoch, 10, "it was only taken for dead");
    }

    #[test]
    fn reordered_full_sync_reverts_nothing() {
        let mut owner = StatusReplica::new(1);
        let mut reader = StatusReplica::new(1);
        owner.set(key("a"), row("old"));
        let late = all(&owner);
        owner.set(key("a"), row("new"));
        assert!(reader.apply(OWNER, all(&owner)).is_ok());
        assert_eq!(
            reader.apply(OWNER, late),
            Ok((DeltaAck::Applied, Vec::new()))
        );
        assert_eq!(text(&reader, "a").as_deref(), Some("new"));
    }

    #[test]
    fn rows_that_do_not_fit_into_one_delta_are_sent_in_several() {
        let mut owner = StatusReplica::new(1);
        let mut reader = StatusReplica::new(1);
        for number in 0..40 {
            owner.set(key(&format!("k{number}")), row(&"x".repeat(60_000)));
        }
        // Force tombstones newer than the rows above to be dropped. A full sync that spans several
        // deltas must still complete.
        for number in 0..=TOMBSTONES_MAX {
            owner.set(key(&format!("gone{number}")), row("1"));
            owner.set(key(&format!("gone{number}")), None);
        }
        let mut cursor = Cursor::default();
        let mut deltas = 0;
        while !cursor.is_all(owner.head()) {
            let (delta, after) = owner.delta(READER, cursor);
            cursor = after;
            assert_eq!(
                reader.apply(OWNER, delta).map(|(ack, _)| ack),
                Ok(DeltaAck::Applied)
            );
            deltas += 1;
        }
        assert_eq!(deltas, 3);
        assert!((0..40).all(|number| text(&reader, &format!("k{number}")).is_some()));
    }

    #[test]
    fn tombstones_are_bounded_and_removals_still_reach_every_peer() {
        let mut owner = StatusReplica::new(1);
        let mut reader = StatusReplica::new(1);
        owner.set(key("stays"), row("1"));
        owner.set(key("first"), row("1"));
        let known = owner.head();
        assert!(reader.apply(OWNER, all(&owner)).is_ok());
        owner.set(key("first"), None);
        for number in 0..TOMBSTONES_MAX + 5 {
            owner.set(key(&format!("k{number}")), row("1"));
            owner.set(key(&format!("k{number}")), None);
        }
        assert!(owner.own.len() <= TOMBSTONES_MAX + 2);
        let delta = after(&owner, known);
        assert_eq!(delta.from, 0);
        assert!(reader.apply(OWNER, delta).is_ok());
        assert_eq!(
            (text(&reader, "first"), text(&reader, "stays").as_deref()),
            (None, Some("1"))
        );
    }

    #[test]
    fn invalid_delta_is_rejected_atomically() {
        let mut owner = StatusReplica::new(1);
        owner.set(key("a"), row("1"));
        owner.set(key("b"), row("1"));
        let good = all(&owner);
        let mut reader = StatusReplica::new(1);
        let with = |change: &dyn Fn(&mut StatusDelta)| {
            let mut delta = good.clone();
            change(&mut delta);
            delta
        };
        let cases = [
            (with(&|delta| delta.rows.swap(0, 1)), DeltaError::Order),
            (with(&|delta| delta.upto = 1), DeltaError::Order),
            (with(&|delta| delta.rows[1].key.clear()), DeltaError::Key),
            (
                with(&|delta| delta.rows[1].row = row(&"x".repeat(ROW_MAX + 1))),
                DeltaError::TooLong(ROW_MAX + 1),
            ),
        ];
        for (delta, error) in cases {
            assert_eq!(reader.apply(OWNER, delta), Err(error));
            assert_eq!(text(&reader, "a"), None);
        }
    }

    proptest! {
        #[test]
        fn reader_converges_despite_loss_and_duplication(
            steps in proptest::collection::vec((0..5_u8, any::<bool>(), 0..4_u8), 1..60),
        ) {
            let mut owner = StatusReplica::new(1);
            let mut reader = StatusReplica::new(1);
            let mut cursor = Cursor::default();
            let send = |owner: &StatusReplica, reader: &mut StatusReplica, cursor: &mut Cursor, is_lost: bool| {
                let (delta, after) = owner.delta(READER, *cursor);
                match reader.apply(OWNER, delta) {
                    // The delta arrived, but its ack was lost.
                    Ok(_) if is_lost => {}
                    Ok((DeltaAck::Applied, _)) => *cursor = after,
                    Ok((DeltaAck::NeedFullSync, _)) => *cursor = Cursor::default(),
                    Err(error) => panic!("{error}"),
                }
            };
            for (name, is_there, event) in steps {
                owner.set(key(&name.to_string()), is_there.then(|| row(&format!("{}", owner.head()))).flatten());
                match event {
                    0 => send(&owner, &mut reader, &mut cursor, false),
                    1 => send(&owner, &mut reader, &mut cursor, true),
                    2 => drop(reader.drop_owner(OWNER)),
                    _ => {}
                }
            }
            send(&owner, &mut reader, &mut cursor, false);
            send(&owner, &mut reader, &mut cursor, false);
            for name in 0..5_u8 {
                let key = key(&name.to_string());
                let expected = owner.own.get(&key).and_then(|owned| owned.row.as_ref());
                prop_assert_eq!(reader.get(OWNER, &key), expected);
            }
        }
    }
}
