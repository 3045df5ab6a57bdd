//! The stored form of settings and other values that may be encrypted. The catalog has the keys.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use maelstrom_base::wire;
use maelstrom_crdt::Row;
use maelstrom_crdt::row::ROW_MAX;
use serde::{Deserialize, Serialize};

/// The format of the rows that this version writes.
const FORMAT: u16 = 1;

/// A value as it is stored. New variants are only added at the end.
#[derive(Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "values must not be logged")]
pub enum StoredValue {
    Plain(Vec<u8>),
    Sealed { nonce: [u8; 12], bytes: Vec<u8> },
}

/// Encryption or decryption error. The message completes a sentence whose subject is the setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The value was written by a newer Maelstrom version.
    #[error("was written by a newer version of Maelstrom; upgrade this node")]
    Newer,
    /// The encoding is corrupt.
    #[error("is corrupt; set the value again")]
    Damaged,
    /// Authentication failed: wrong key, wrong row, or tampering.
    #[error(
        "cannot be decrypted with the cluster key (the value is corrupt or was encrypted by another cluster); \
         set the value again"
    )]
    Sealed,
    /// The system RNG failed to produce a nonce.
    #[error("cannot be encrypted: failed to generate random bytes")]
    NoRandomness,
}

/// Decodes the output of `ClusterKey::seal` into a row.
pub fn row_of(sealed: &str) -> Row {
    Row {
        format: FORMAT,
        bytes: BASE64_STANDARD.decode(sealed).unwrap_or_default().into(),
    }
}

/// The row that stores a value without encryption.
pub fn plain(value: &[u8]) -> Row {
    encode(&StoredValue::Plain(value.to_vec()))
}

/// The value of a row if it is not encrypted. A row that cannot be read counts as encrypted.
pub fn plaintext_value(row: &Row) -> Option<Vec<u8>> {
    match decode(row) {
        Ok(StoredValue::Plain(value)) => Some(value),
        Ok(StoredValue::Sealed { .. }) | Err(_) => None,
    }
}

pub fn encode(value: &StoredValue) -> Row {
    // Encoding bytes and an array cannot fail.
    Row {
        format: FORMAT,
        bytes: wire::encode(value).unwrap_or_default().into(),
    }
}

pub fn decode(row: &Row) -> Result<StoredValue, SecretError> {
    if row.format > FORMAT {
        return Err(SecretError::Newer);
    }
    wire::decode::<StoredValue, ROW_MAX>(&row.bytes).map_err(|_| SecretError::Damaged)
}
