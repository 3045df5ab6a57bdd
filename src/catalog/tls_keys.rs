//! The cluster-wide TLS keys, as they are before encryption.

use maelstrom_base::time::Wall;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::tls_keys::{self, TlsKeyRows};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Catalog;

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
        let plain = serde_json::to_vec(self).unwrap_or_default();
        tls_keys::put(Self::NAME, |key| catalog.cluster_key.encrypt(key, &plain))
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
