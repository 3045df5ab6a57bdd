//! The replicated registry: components, event sources and settings, known to every node, without a
//! leader.
//!
//! **Shared rows** may be written on any node. Each key has one register (`crdts::MVReg`; several
//! values only while writes are concurrent) whose dots are timestamps of hybrid logical clocks.
//! [`Register::merge`] is commutative, associative and idempotent, so copies may be lost,
//! duplicated and reordered; nodes that have merged the same registers hold equal bytes. This works
//! because
//! - a delete writes an empty value and keeps its clock, so an older copy cannot restore the row;
//! - the context of a write is the clock of its own register and no more (a wider one would hide
//!   removals);
//! - a dot is (time, node), not a counter, so a key that is created again after its tombstone was
//!   dropped is still newer than old copies.
//!
//! **Owned rows** have one writer each, and the greatest (epoch, seq) wins; [`StatusReplica`]
//! replicates them.
//!
//! Does no IO, reads no clock and draws no random numbers. The contents of rows are opaque: a node
//! stores and forwards kinds that it does not know. Changes are returned to be made durable
//! *before* they are acknowledged or sent.

pub mod clock;
pub mod context;
#[cfg(test)]
mod laws;
pub mod owned;
pub mod registry;
pub mod replica;
pub mod row;
pub mod status;
pub mod tree;
pub mod writer;

pub use clock::{Clock, Hlc};
pub use context::VersionVector;
pub use owned::{Owned, OwnedRow, OwnedVersion};
pub use registry::{Change, Expect, Merged, PutError, Registry, Write, Written};
pub use replica::{BadFrame, Collect, Lag, Options, Output, Replica, Stats, SyncState};
pub use row::{Dot, Key, Kind, Register, Row, Sibling, Version};
pub use status::StatusReplica;
pub use writer::{PeerChange, Writer};
