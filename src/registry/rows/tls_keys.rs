//! Encrypted registry rows for cluster-wide TLS keys: the ACME account key and session ticket keys.
//! Last writer wins.

use std::collections::BTreeMap;

use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Row};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows};
use crate::catalog::Catalog;
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Default)]
pub struct TlsKeyRows(BTreeMap<String, Row>);

impl Rows for TlsKeyRows {
    const KIND: Kind = Kind::TLS_KEY;
    type Name = String;
    type Value = Row;

    fn read(_: &String, register: &Register) -> Option<Row> {
        register.winner().cloned()
    }

    fn set(definitions: &mut Definitions, name: String, row: Option<Row>) {
        super::set(&mut definitions.tls_keys.0, name, row);
    }
}

/// Decrypted contents of a TLS key row. Implementors do not implement `Debug`, so that keys cannot
/// leak into logs.
pub trait TlsKey: Serialize + DeserializeOwned {
    const NAME: &'static str;

    /// Loads the key. `None` if it is missing, unreadable, or predates a rotation and must be
    /// replaced.
    fn load(catalog: &Catalog) -> Option<Self> {
        let (key, is_exposed) = Self::load_any(catalog)?;
        (!is_exposed).then_some(key)
    }

    /// Loads the key, and whether it predates a rotation.
    fn load_any(catalog: &Catalog) -> Option<(Self, bool)> {
        let row = catalog.read().tls_keys.0.get(Self::NAME)?.clone();
        let row_key = TlsKeyRows::key(&Self::NAME.to_owned()).ok()?;
        let key =
            serde_json::from_slice(&catalog.cluster_key.decrypt(&row_key, &row).ok()?).ok()?;
        Some((key, catalog.cluster_key.is_exposed(&row_key, &row)))
    }

    /// Returns an edit that stores the key.
    fn put(&self, catalog: &Catalog) -> Edit {
        let name = Self::NAME.to_owned();
        let plain = serde_json::to_vec(self).unwrap_or_default();
        let write = TlsKeyRows::key(&name).and_then(|row_key| {
            let row = catalog.cluster_key.encrypt(&row_key, &plain);
            let row =
                row.map_err(|error| EditError::Rejected(format!("the TLS private key {error}")))?;
            TlsKeyRows::write(&name, Some(row))
        });
        Edit::new(move |_, _| Ok(EditOutcome::of([write?])))
    }
}

/// Key identifying the cluster's ACME account.
#[derive(Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "keys must not be logged")]
pub struct AccountKey {
    /// The private key in PKCS #8 format.
    pub key: Vec<u8>,
    pub thumbprint: String,
}

impl TlsKey for AccountKey {
    const NAME: &'static str = "acme-account";
}

/// Session ticket keys. Random rather than derived from the cluster secret, for forward secrecy.
#[derive(Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "keys must not be logged")]
pub struct TicketKeys {
    /// The current, previous and next key. A peer may switch to the next one slightly earlier.
    pub keys: [[u8; 32]; 3],
    pub changed: Wall,
}

impl TlsKey for TicketKeys {
    const NAME: &'static str = "session-tickets";
}
