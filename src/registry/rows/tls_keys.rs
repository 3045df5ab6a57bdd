//! Encrypted registry rows for cluster-wide TLS keys: the ACME account key and session ticket keys.
//! Last writer wins.

use std::collections::BTreeMap;

use maelstrom_crdt::{Key, Kind, Register, Row};

use super::{Definitions, Rows};
use crate::edit::{Edit, EditError, EditOutcome};
use crate::secrets::SecretError;

#[derive(Debug, Default)]
pub struct TlsKeyRows(pub BTreeMap<String, Row>);

impl Rows for TlsKeyRows {
    const KIND: Kind = Kind::TLS_KEY;
    type Name = String;
    type Value = Row;
    type Stored = super::Sealed;

    fn read(_: &String, register: &Register) -> Option<Row> {
        register.winner().cloned()
    }

    fn set(definitions: &mut Definitions, name: String, row: Option<Row>) {
        super::set(&mut definitions.tls_keys.0, name, row);
    }
}

/// Stores a key, which `encrypt` binds to its row.
pub fn put(name: &str, encrypt: impl FnOnce(&Key) -> Result<Row, SecretError>) -> Edit {
    let name = name.to_owned();
    let write = TlsKeyRows::key(&name).and_then(|row_key| {
        let row = encrypt(&row_key)
            .map_err(|error| EditError::Rejected(format!("the TLS private key {error}")))?;
        TlsKeyRows::write(&name, Some(row))
    });
    Edit::new(move |_, _| Ok(EditOutcome::of([write?])))
}
