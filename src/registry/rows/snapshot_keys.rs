//! The encrypted passwords of the snapshot repositories on nodes.
//!
//! They are random, because the cluster secret rotates. Each has its own immutable row, so that two
//! nodes that create the first one concurrently cannot overwrite each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_crdt::{Kind, Register, Row};
use maelstrom_transport::token::Secret;

use super::{Definitions, Rows};
use crate::catalog::Catalog;
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Default)]
pub struct SnapshotKeyRows(BTreeMap<String, Row>);

impl Rows for SnapshotKeyRows {
    const KIND: Kind = Kind(29);
    type Name = String;
    type Value = Row;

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

/// Decrypts a key's password. `None` if the key is unknown or unreadable.
pub fn password(catalog: &Catalog, id: &String) -> Option<String> {
    let row = catalog.read().snapshot_keys.0.get(id)?.clone();
    let row_key = SnapshotKeyRows::key(id).ok()?;
    Some(hex::encode(
        catalog.cluster_key.decrypt(&row_key, &row).ok()?,
    ))
}

/// Creates a key unless one exists.
pub fn ensure(catalog: Arc<Catalog>, id: u64, secret: Secret) -> Edit {
    Edit::new(move |definitions, _| {
        if definitions.snapshot_keys.current().is_some() {
            return Ok(EditOutcome::default());
        }
        let id = format!("{id:016x}");
        let row = catalog
            .cluster_key
            .encrypt(&SnapshotKeyRows::key(&id)?, secret.as_bytes())
            .map_err(|error| EditError::Rejected(format!("the snapshot encryption key {error}")))?;
        Ok(EditOutcome::of([SnapshotKeyRows::write(&id, Some(row))?]))
    })
}
