//! The encrypted passwords of the snapshot repositories on nodes.
//!
//! They are random, because the cluster secret rotates. Each has its own immutable row, so that two
//! nodes that create the first one concurrently cannot overwrite each other.

use std::collections::BTreeMap;

use maelstrom_crdt::{Key, Kind, Register, Row};

use super::{Definitions, Rows};
use crate::edit::{Edit, EditError, EditOutcome};
use crate::secrets::SecretError;

#[derive(Debug, Default)]
pub struct SnapshotKeyRows(pub BTreeMap<String, Row>);

impl Rows for SnapshotKeyRows {
    const KIND: Kind = Kind(29);
    type Name = String;
    type Value = Row;
    type Stored = super::Sealed;

    fn read(_: &String, register: &Register) -> Option<Row> {
        register.winner().cloned()
    }

    fn set(definitions: &mut Definitions, id: String, row: Option<Row>) {
        super::set(&mut definitions.snapshot_keys.0, id, row);
    }
}

impl SnapshotKeyRows {
    /// The ID of the key for new snapshots.
    pub fn current(&self) -> Option<String> {
        self.0.keys().next().cloned()
    }
}

/// Creates a key unless one exists. `encrypt` binds its password to its row.
pub fn ensure(
    id: u64,
    encrypt: impl FnOnce(&Key) -> Result<Row, SecretError> + Send + Sync + 'static,
) -> Edit {
    Edit::new(move |definitions, _| {
        if definitions.snapshot_keys.current().is_some() {
            return Ok(EditOutcome::default());
        }

        let id = format!("{id:016x}");
        let row = encrypt(&SnapshotKeyRows::key(&id)?)
            .map_err(|error| EditError::Rejected(format!("the snapshot encryption key {error}")))?;
        Ok(EditOutcome::of([SnapshotKeyRows::write(&id, Some(row))?]))
    })
}
