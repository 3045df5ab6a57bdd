//! A node's shared rows: conditional writes, merging of remote registers, and a root hash for
//! detecting divergence.
//!
//! Sans-IO: every change is returned, to be persisted before it is acknowledged or sent. Row kinds
//! are opaque.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::Wall;

use crate::clock::{Clock, Hlc};
use crate::context::VersionVector;
use crate::row::{Dot, Key, KeyError, Kind, ROW_MAX, Register, Row, RowError, Version};
use crate::tree::{HashTree, TreeKey};

/// The precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritePrecondition {
    /// No precondition. The write resolves a conflict if there is one.
    Any,
    /// The row does not exist. A conflict between a delete and a put counts as an existing row.
    Absent,
    /// The row has exactly the version that was read.
    Version(Version),
}

/// One write of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub key: Key,
    /// The new value, or `None` to delete the row.
    pub row: Option<Row>,
    pub expect: WritePrecondition,
}

/// A changed register, which must be persisted before it is replicated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub key: Key,
    /// The register as serialized by [`Register::encode`].
    pub encoded: Bytes,
}

/// An accepted write.
#[derive(Debug)]
pub struct WriteReceipt {
    /// Changes to persist before the write is acknowledged; empty for a no-op.
    pub changed: Vec<Change>,
    /// The version of the batch's last key; `None` if the batch deletes that key and it never
    /// existed.
    pub version: Option<Version>,
    /// The clock's high-water mark, to be persisted in the same commit.
    pub hlc: Hlc,
    undo: Vec<(Key, Option<Register>, Version)>,
}

impl WriteReceipt {
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        self.changed.is_empty()
    }
}

/// The reason a write was rejected. No key in the batch was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The precondition was [`WritePrecondition::Absent`], but the row exists.
    #[error("{key} already exists (version {found})")]
    Exists { key: Key, found: Version },
    /// The precondition was [`WritePrecondition::Version`], but the row does not exist.
    #[error("{key} does not exist; expected version {expected}")]
    Absent { key: Key, expected: Version },
    /// The precondition was [`WritePrecondition::Version`], but the row has changed since it was
    /// read.
    #[error(
        "{key} was modified concurrently: found version {found}, expected {expected}; fetch the \
         latest version and try again"
    )]
    Stale {
        key: Key,
        found: Version,
        expected: Version,
    },
    /// The row exceeds [`ROW_MAX`].
    #[error("{key} is too large: {found} bytes; the limit is {ROW_MAX}")]
    TooLong {
        key: Key,
        /// The row's size in bytes.
        found: usize,
    },
    /// Two writes of a batch have the same key, so their order would matter.
    #[error("{0} is written twice in one transaction")]
    Repeated(Key),
    /// The register is too long to be encoded.
    #[error("cannot write {key} to the cluster state")]
    Encode { key: Key, source: RowError },
    /// The clock is beyond [`Hlc::LAST`].
    #[error(
        "the system clock is past the year 6429; set the correct time with `timedatectl` and try again"
    )]
    Clock,
}

/// The result of merging a peer's register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MergeOutcome {
    /// The remote register contained nothing new.
    Unchanged,
    /// The local register changed. Persist the change, then propagate it.
    Changed(Change),
    /// The merge failed; the local register is unchanged.
    Rejected(RowError),
}

#[derive(Debug, Clone)]
struct RegisterEntry {
    register: Register,
    digest: u64,
}

impl RegisterEntry {
    fn new(key: &Key, register: Register) -> Self {
        Self {
            digest: register.digest(key.kind(), key.name()),
            register,
        }
    }
}

/// The shared rows of one node.
///
/// Invariants: the tree sums the digests of all entries; the clock is at or after every dot of this
/// node in them; a write that the version vector covers but that is not a current value has been
/// overwritten, and is not merged again.
///
/// A row whose writer's clock was ahead needs no special treatment: every node that has seen it
/// writes with a later timestamp. Against concurrent writes it wins until wall time has reached its
/// timestamp; as in any conflict, both values are kept.
///
/// # Examples
/// ```
/// use maelstrom_base::{id::NodeId, time::Wall};
/// use maelstrom_crdt::{Hlc, Kind, Registry, Row, WritePrecondition};
///
/// let [mut a, mut b] = [1, 2].map(|id| Registry::restore(NodeId(id), Hlc::default(), []));
/// let row = |text: &'static str| Row { format: 1, bytes: text.into() };
/// a.put(Kind::COMPONENT, "web", row("v1"), WritePrecondition::Any, Wall(1_000))?;
/// b.put(Kind::COMPONENT, "web", row("v2"), WritePrecondition::Any, Wall(2_000))?;
/// for (key, register) in b.registers() {
///     a.merge(key.clone(), register.clone());
/// }
///
/// // Both concurrent writes are kept, and the later one takes effect.
/// let register = a.get(Kind::COMPONENT, "web").unwrap();
/// assert_eq!(register.siblings().len(), 2);
/// assert_eq!(register.winner(), Some(&row("v2")));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Registry {
    node: NodeId,
    clock: Clock,
    rows: BTreeMap<TreeKey, RegisterEntry>,
    tree: HashTree,
    context: VersionVector,
}

impl Registry {
    /// Restores a registry from its durable state: the clock's high-water mark and the registers in
    /// any order; the order of [`TreeKey`] is fastest. Two registers of one key are merged.
    pub fn restore(
        node: NodeId,
        high_water: Hlc,
        rows: impl IntoIterator<Item = (Key, Register)>,
    ) -> Self {
        let mut clock = Clock::new(high_water);
        let rows = rows
            .into_iter()
            .inspect(|(_, register)| clock.restore(register.latest_of(node)));
        let mut all: Vec<(TreeKey, Register)> =
            rows.map(|(key, register)| (key.into(), register)).collect();

        all.sort_by(|a, b| a.0.cmp(&b.0));
        all.dedup_by(|again, first| {
            let is_same = again.0 == first.0;
            if is_same {
                first.1 = first.1.merge(&again.1);
            }
            is_same
        });

        let mut tree = HashTree::default();
        let rows = all
            .into_iter()
            .map(|(tree_key, register)| {
                let entry = RegisterEntry::new(&tree_key.key, register);
                tree.change(tree_key.hash, None, Some(entry.digest));
                (tree_key, entry)
            })
            .collect();

        if mutants::is(Mutant::ClockForgotten) {
            clock = Clock::default();
        }
        Self {
            node,
            clock,
            rows,
            tree,
            context: VersionVector::default(),
        }
    }

    /// Writes one row.
    ///
    /// # Errors
    /// See [`Registry::write`].
    pub fn put(
        &mut self,
        kind: Kind,
        name: &str,
        row: Row,
        precondition: WritePrecondition,
        now: Wall,
    ) -> Result<WriteReceipt, PutError> {
        let key = Key::new(kind, name)?;
        self.write(
            vec![Write {
                key,
                row: Some(row),
                expect: precondition,
            }],
            now,
        )
    }

    /// Deletes one row. With [`WritePrecondition::Any`], deleting a missing row succeeds and changes nothing.
    ///
    /// # Errors
    /// See [`Registry::write`].
    pub fn delete(
        &mut self,
        kind: Kind,
        name: &str,
        precondition: WritePrecondition,
        now: Wall,
    ) -> Result<WriteReceipt, PutError> {
        let key = Key::new(kind, name)?;
        self.write(
            vec![Write {
                key,
                row: None,
                expect: precondition,
            }],
            now,
        )
    }

    /// Writes a batch atomically. Keys that already hold the same row without a conflict are
    /// skipped.
    ///
    /// The change is visible immediately; if it cannot be persisted, pass the result to
    /// [`Registry::undo`].
    ///
    /// # Errors
    /// Names the first rejected key. Nothing was changed.
    pub fn write(&mut self, batch: Vec<Write>, now: Wall) -> Result<WriteReceipt, PutError> {
        let mut keys = BTreeSet::new();
        for write in &batch {
            if !keys.insert(&write.key) {
                return Err(PutError::Repeated(write.key.clone()));
            }
            self.check(write)?;
        }

        let last = batch.last().map(|write| write.key.clone());
        let batch: Vec<Write> = batch
            .into_iter()
            .filter(|write| !self.is_noop(write))
            .collect();

        // Encode every register before changing any, so that an error leaves the registry as it was.
        let mut changed = Vec::with_capacity(batch.len());
        let mut after = Vec::with_capacity(batch.len());
        if !batch.is_empty() {
            // Use one timestamp for the whole batch, since a write's dot (timestamp and node) only
            // has to be unique per key.
            let seen = batch
                .iter()
                .filter_map(|write| self.register(&write.key))
                .map(Register::latest)
                .max();
            let at = self
                .clock
                .tick(now, seen.unwrap_or_default())
                .ok_or(PutError::Clock)?;
            for Write { key, row, .. } in batch {
                let register = Register::write(self.register(&key), Dot { at, by: self.node }, row);
                match register.encode() {
                    Ok(bytes) => changed.push(Change {
                        key: key.clone(),
                        encoded: bytes.into(),
                    }),
                    Err(source) => return Err(PutError::Encode { key, source }),
                }
                after.push((key, register));
            }
        }

        let mut undo = Vec::with_capacity(after.len());
        for (key, register) in after {
            let version = register.version();
            let before = self.set(key.clone().into(), Some(register));
            undo.push((key, before, version));
        }

        let version = last.and_then(|key| self.register(&key).map(Register::version));
        Ok(WriteReceipt {
            changed,
            version,
            hlc: self.clock.last(),
            undo,
        })
    }

    /// Reverts a write that failed to persist and was not replicated. A key into which a peer's
    /// register has since been merged is not reverted, because the merged register is already
    /// durable and the write cannot be separated from it.
    pub fn undo(&mut self, receipt: WriteReceipt) {
        for (key, before, version) in receipt.undo {
            if self.register(&key).map(Register::version) == Some(version) {
                self.set(key.into(), before);
            }
        }
    }

    fn check(&self, write: &Write) -> Result<(), PutError> {
        let key = write.key.clone();
        if let Some(row) = &write.row
            && row.bytes.len() > ROW_MAX
        {
            return Err(PutError::TooLong {
                key,
                found: row.bytes.len(),
            });
        }

        let live = self
            .register(&write.key)
            .filter(|register| !register.is_tombstone())
            .map(Register::version);
        match (write.expect, live) {
            (WritePrecondition::Any, _) | (WritePrecondition::Absent, None) => Ok(()),
            (WritePrecondition::Absent, Some(found)) => Err(PutError::Exists { key, found }),
            (WritePrecondition::Version(expected), None) => Err(PutError::Absent { key, expected }),
            (WritePrecondition::Version(expected), Some(found)) if expected == found => Ok(()),
            (WritePrecondition::Version(expected), Some(found)) => Err(PutError::Stale {
                key,
                found,
                expected,
            }),
        }
    }

    fn is_noop(&self, write: &Write) -> bool {
        match self.register(&write.key) {
            None => write.row.is_none(),
            Some(register) => register.winner() == write.row.as_ref() && !register.is_conflict(),
        }
    }

    /// Merges a register that a peer sent. Order, loss and duplication do not matter.
    pub fn merge(&mut self, key: Key, remote: Register) -> MergeOutcome {
        let tree_key = TreeKey::from(key);
        let known = self.rows.get(&tree_key).map(|entry| &entry.register);
        if known == Some(&remote) {
            return MergeOutcome::Unchanged;
        }

        let is_old = |dot| {
            if mutants::is(Mutant::OldValueAccepted) {
                return false;
            }
            self.context.covers(dot) && !known.is_some_and(|known| known.has(dot))
        };
        let Some(remote) = remote.without(is_old) else {
            return MergeOutcome::Unchanged;
        };

        let merged = known.map_or_else(|| remote.clone(), |known| known.merge(&remote));
        if known == Some(&merged) {
            return MergeOutcome::Unchanged;
        }

        let encoded = match merged.encode() {
            Ok(bytes) => bytes.into(),
            Err(error) => return MergeOutcome::Rejected(error),
        };
        let key = tree_key.key.clone();
        self.set(tree_key, Some(merged));
        MergeOutcome::Changed(Change { key, encoded })
    }

    /// Returns a row's register, or `None` if the row does not exist or its winning value is a
    /// tombstone.
    #[must_use]
    pub fn get(&self, kind: Kind, name: &str) -> Option<&Register> {
        let key = Key::new(kind, name).ok()?;
        self.register(&key)
            .filter(|register| register.winner().is_some())
    }

    /// All existing rows of a kind, by name. Scans the whole registry.
    pub fn list(&self, kind: Kind) -> impl Iterator<Item = (&str, &Register)> {
        let mut rows: Vec<(&str, &Register)> = self
            .rows
            .iter()
            .filter(|(tree_key, entry)| {
                tree_key.key.kind() == kind && entry.register.winner().is_some()
            })
            .map(|(tree_key, entry)| (tree_key.key.name(), &entry.register))
            .collect();
        rows.sort_unstable_by_key(|(name, _)| *name);
        rows.into_iter()
    }

    /// All keys in conflict, including those whose winner is a delete.
    pub fn conflicts(&self) -> impl Iterator<Item = (&Key, &Register)> {
        self.registers()
            .filter(|(_, register)| register.is_conflict())
    }

    /// The register of a key, deleted or not.
    #[must_use]
    pub fn register(&self, key: &Key) -> Option<&Register> {
        self.rows
            .get(&TreeKey::from(key.clone()))
            .map(|entry| &entry.register)
    }

    /// Every register, deleted ones included, in the order of [`TreeKey`], in which replication
    /// compares and sends them.
    pub fn registers(&self) -> impl Iterator<Item = (&Key, &Register)> {
        self.rows
            .iter()
            .map(|(tree_key, entry)| (&tree_key.key, &entry.register))
    }

    /// Garbage-collects a key that holds only tombstones, and returns whether it did. Safe once the
    /// version vector covers the deletes or every member has them.
    pub(crate) fn forget(&mut self, key: &Key) -> bool {
        let gone = self.register(key).is_some_and(Register::is_tombstone);
        if gone {
            self.set(key.clone().into(), None);
        }
        gone
    }

    /// A digest of all registers, for detecting divergence between replicas.
    #[must_use]
    pub fn root(&self) -> u64 {
        self.tree.root()
    }

    /// The hash tree of register digests, used by anti-entropy.
    #[must_use]
    pub(crate) fn tree(&self) -> &HashTree {
        &self.tree
    }

    /// Yields (key hash, key, register, register digest) for each key whose hash lies in
    /// `from..=to`.
    pub(crate) fn range(
        &self,
        from: u64,
        to: u64,
    ) -> impl Iterator<Item = (u64, &Key, &Register, u64)> {
        let start = self
            .rows
            .range(TreeKey::first(from)..)
            .take_while(move |(tree_key, _)| tree_key.hash <= to);
        start.map(|(tree_key, entry)| (tree_key.hash, &tree_key.key, &entry.register, entry.digest))
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// This node's version vector.
    #[must_use]
    pub fn context(&self) -> &VersionVector {
        &self.context
    }

    /// Merges `context` into the version vector. The caller must ensure that every write it covers
    /// is present locally or has been overwritten.
    pub(crate) fn adopt(&mut self, context: &VersionVector) -> bool {
        self.context.adopt(context)
    }

    /// Advances the clock to a timestamp that a peer has already seen from this node, so that no
    /// timestamp is reused after a restore from backup.
    pub(crate) fn restore_clock(&mut self, timestamp: Hlc) {
        self.clock.restore(timestamp);
    }

    /// Removes values that are known to have been overwritten. Returns `None` if there were none,
    /// `Some(None)` if nothing is left of the key, and the change otherwise.
    pub(crate) fn drop_values(&mut self, key: &Key, gone: &[Dot]) -> Option<Option<Change>> {
        let register = self.register(key)?;
        if !gone.iter().any(|dot| register.has(*dot)) {
            return None;
        }

        let Some(remaining) = register.clone().without(|dot| gone.contains(&dot)) else {
            self.set(key.clone().into(), None);
            return Some(None);
        };
        let encoded = remaining.encode().ok()?.into();
        self.set(key.clone().into(), Some(remaining));
        Some(Some(Change {
            key: key.clone(),
            encoded,
        }))
    }

    /// The number of keys, deleted ones included.
    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The clock's high-water mark, to be made durable together with merged rows.
    #[must_use]
    pub fn hlc(&self) -> Hlc {
        self.clock.last()
    }

    /// Replaces or removes an entry and returns the previous register. All mutations go through
    /// here, to keep the hash tree in sync.
    fn set(&mut self, tree_key: TreeKey, register: Option<Register>) -> Option<Register> {
        let hash = tree_key.hash;
        let new = register.map(|register| RegisterEntry::new(&tree_key.key, register));
        let digest = new.as_ref().map(|new| new.digest);
        let old = match new {
            Some(new) => self.rows.insert(tree_key, new),
            None => self.rows.remove(&tree_key),
        };
        self.tree
            .change(hash, old.as_ref().map(|old| old.digest), digest);
        old.map(|old| old.register)
    }
}

#[cfg(test)]
mod tests;
