//! The keys that all nodes with https share, as encrypted rows of the registry: that of the ACME account, and
//! those of session tickets. Of two that were made at the same time, the later one wins.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows};
use crate::base::time::Wall;
use crate::crdt::{Kind, Register, Row};
use crate::registry::catalog::Catalog;
use crate::registry::edit::{Edit, EditError, Edited};

#[derive(Debug, Default)]
pub(crate) struct TlsKeyRows(BTreeMap<String, Row>);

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

/// What one of these rows has, when it is decrypted. None has `Debug`.
pub(crate) trait TlsKey: Serialize + DeserializeOwned {
    const NAME: &'static str;

    /// `None` if there is none that this node can read, or it is of before a rotation and must be replaced.
    fn load(catalog: &Catalog) -> Option<Self> {
        let row = catalog.read().tls_keys.0.get(Self::NAME)?.clone();
        let place = TlsKeyRows::key(&Self::NAME.to_owned()).ok()?;
        if catalog.cluster_key.is_exposed(&place, &row) {
            return None;
        }
        serde_json::from_slice(&catalog.cluster_key.decrypt(&place, &row).ok()?).ok()
    }

    /// The edit that stores it.
    fn put(&self, catalog: &Catalog) -> Edit {
        let (name, plain) = (
            Self::NAME.to_owned(),
            serde_json::to_vec(self).unwrap_or_default(),
        );
        let write = TlsKeyRows::key(&name).and_then(|place| {
            let row = catalog.cluster_key.encrypt(&place, &plain);
            let row = row.map_err(|error| EditError::Refused(format!("the key {error}")))?;
            TlsKeyRows::write(&name, Some(row))
        });
        Edit::new(move |_, _| Ok(Edited::of([write?])))
    }
}

/// The one account of the cluster. A certificate authority knows it by its key.
#[derive(Serialize, Deserialize)]
pub(crate) struct AccountKey {
    /// PKCS #8.
    pub(crate) key: Vec<u8>,
    pub(crate) thumbprint: String,
}

impl TlsKey for AccountKey {
    const NAME: &'static str = "acme-account";
}

/// They are random, and not derived from the secret of the cluster: a later leak must not open old recordings.
#[derive(Serialize, Deserialize)]
pub(crate) struct TicketKeys {
    /// The current one, the previous one, and the next one, which a peer may use a moment earlier.
    pub(crate) keys: [[u8; 32]; 3],
    pub(crate) changed: Wall,
}

impl TlsKey for TicketKeys {
    const NAME: &'static str = "session-tickets";
}
