//! The leaderless, fully replicated registry of components, event sources and settings.
//!
//! **Shared rows** may be written on any node. Each key is a multi-value register (`crdts::MVReg`)
//! whose dots are hybrid logical clock timestamps; it holds several values only after concurrent
//! writes. [`Register::merge`] is commutative, associative and idempotent, so messages may be lost,
//! duplicated and reordered, and nodes that merged the same registers hold identical bytes. This
//! relies on three rules:
//! - A delete writes a tombstone that keeps its clock, so an older copy cannot resurrect the row.
//! - A write's causal context is only its own register's clock; a wider one would hide removals.
//! - A dot is (time, node), not a counter, so a key recreated after tombstone collection is still
//!   newer than old copies.
//!
//! **Owned rows** have a single writer, and the greatest (epoch, seq) wins. [`StatusReplica`]
//! replicates them.
//!
//! Sans-IO and deterministic. Row contents are opaque, so nodes store and forward unknown kinds.
//! Changes are returned to be persisted *before* they are acknowledged or sent.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod clock;
mod context;
#[cfg(test)]
mod laws;
mod owned;
pub mod registry;
pub mod replica;
pub mod row;
pub mod status;
pub mod tree;
pub mod writer;

pub use clock::{Clock, Hlc};
pub use context::VersionVector;
pub use owned::{OwnedRow, OwnedRows, OwnedVersion};
pub use registry::{
    Change, MergeOutcome, PutError, Registry, Write, WritePrecondition, WriteReceipt,
};
pub use replica::{Options, Replica, ReplicationLag, Stats, SyncState, TombstoneGc};
pub use row::{Dot, Key, Kind, Register, Row, Sibling, Version};
pub use status::StatusReplica;
pub use writer::{PeerChange, Writer};
