//! Single-writer rows in which a node publishes its own status. The greatest version wins, and a
//! node's rows are dropped when it is gone.
//!
//! Contents are opaque. See `status` for replication.

use std::collections::BTreeMap;

use maelstrom_base::id::NodeId;

use crate::row::{Key, Row};

/// The version of an owned row. The epoch increases on every start of the owner and is persisted
/// before the owner sends anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OwnedVersion {
    pub epoch: u64,
    /// Counts the owner's writes in this epoch.
    pub seq: u64,
}

/// A versioned single-writer row; `row` is `None` if the owner removed it.
///
/// Ordered by version. The content breaks ties, which occur only if a faulty owner reuses a
/// version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnedRow {
    pub version: OwnedVersion,
    pub row: Option<Row>,
}

/// The local copy of all nodes' owned rows.
///
/// Invariant: all rows of one owner have the same epoch, the highest seen.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnedRows(BTreeMap<NodeId, (u64, BTreeMap<Key, OwnedRow>)>);

impl OwnedRows {
    /// Merges a row. Returns whether that changed anything. A row of a higher epoch replaces all
    /// rows of the earlier one.
    pub fn merge(&mut self, owner: NodeId, key: Key, row: OwnedRow) -> bool {
        let (epoch, rows) = self
            .0
            .entry(owner)
            .or_insert_with(|| (row.version.epoch, BTreeMap::new()));

        if row.version.epoch < *epoch {
            return false;
        }
        if row.version.epoch > *epoch {
            *epoch = row.version.epoch;
            rows.clear();
        }

        match rows.get(&key) {
            Some(known) if *known >= row => false,
            _ => {
                rows.insert(key, row);
                true
            }
        }
    }

    pub(crate) fn drop_owner(&mut self, owner: NodeId) {
        self.0.remove(&owner);
    }

    /// Returns the owner's row for `key`, or `None` if it is absent or removed.
    pub fn get(&self, owner: NodeId, key: &Key) -> Option<&Row> {
        self.0.get(&owner)?.1.get(key)?.row.as_ref()
    }

    /// The rows of one owner, without removed ones.
    pub(crate) fn of(&self, owner: NodeId) -> impl Iterator<Item = (&Key, &Row)> {
        let rows = self.0.get(&owner).into_iter().flat_map(|(_, rows)| rows);
        rows.filter_map(|(key, row)| Some((key, row.row.as_ref()?)))
    }
}
