//! Encryption at rest for settings and other row values.
//!
//! Keys derive from the cluster secret, so only cluster members can decrypt. Rotation does not
//! re-encrypt: an attacker who took an old secret from a node also got the values stored then.
//!
//! Uses ChaCha20-Poly1305 with a random 96-bit nonce. Nonce reuse would expose both values; among
//! 2^32 values (100,000 secrets changed daily for 100 years) its probability is 2^-33. The row key
//! is associated data, so a ciphertext cannot be moved to another row.
//!
//! Values never appear in errors or `Debug` output.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use maelstrom_base::id::ClusterId;
use maelstrom_crdt::{Key, Row};
use maelstrom_pki::keyring::{Keyring, SecretGeneration};
use maelstrom_registry::secrets::{SecretError, StoredValue, decode, encode};
use maelstrom_transport::token::Secret;
use maelstrom_transport::trust;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::sync::watch;

/// Domain separation label for key derivation.
const KDF_LABEL: &[u8] = b"maelstrom settings";

/// Domain separation label for the nonces that are derived from their values.
const NONCE_LABEL: &[u8] = b"maelstrom nonce";

/// The keys that encrypt the settings of a cluster: one for each of its secrets.
pub struct ClusterKey {
    pub cluster: ClusterId,
    /// The secret with which this node joined the cluster.
    pub own: [u8; 32],
    /// The last durably committed keyring.
    pub keyring: watch::Sender<Keyring>,
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(hidden)")
    }
}

impl ClusterKey {
    pub fn new(cluster: ClusterId, own: &Secret) -> Self {
        let own = *own.as_bytes();
        let keyring = watch::Sender::new(Keyring::new(own, []));
        Self {
            cluster,
            own,
            keyring,
        }
    }

    /// Builds a keyring from this node's secret and the `stored` generations.
    pub fn keyring_with(&self, stored: &[SecretGeneration]) -> Keyring {
        Keyring::new(self.own, stored.iter().cloned())
    }

    /// Derives a key, which is the same on every node of a cluster.
    fn key(&self, of: &SecretGeneration) -> Option<LessSafeKey> {
        let key = trust::derive(
            &Secret::from_bytes(of.secret),
            KDF_LABEL,
            &self.cluster.0.to_be_bytes(),
        );
        UnboundKey::new(&CHACHA20_POLY1305, &key.ok()?)
            .ok()
            .map(LessSafeKey::new)
    }

    /// Encrypts a secret to base64 for embedding in a row.
    ///
    /// # Errors
    /// The system RNG failed.
    pub fn seal(&self, key: &Key, value: &[u8]) -> Result<String, SecretError> {
        Ok(BASE64_STANDARD.encode(self.encrypt(key, value)?.bytes))
    }

    /// Like [`Self::seal`], but equal arguments give equal results, so that definitions can be compared.
    /// As in SIV mode, the nonce is a keyed hash of all arguments, and so repeats only with them.
    pub(crate) fn seal_repeatably(
        &self,
        key: &Key,
        name: &str,
        value: &[u8],
    ) -> Result<String, SecretError> {
        let secret = Secret::from_bytes(self.keyring.borrow().live()[0].secret);
        let context = [&key.to_bytes()[..], name.as_bytes(), value].join(&0);
        let hash = trust::derive(&secret, NONCE_LABEL, &context).ok();
        let nonce = hash.and_then(|hash| hash.first_chunk().copied());

        let row = self.encrypt_with(key, nonce.ok_or(SecretError::Damaged)?, value)?;
        Ok(BASE64_STANDARD.encode(row.bytes))
    }

    /// Whether the row is encrypted under an earlier secret, whose holders may know the value.
    pub fn is_exposed(&self, key: &Key, row: &Row) -> bool {
        let keyring = self.keyring.borrow();
        let newest = std::slice::from_ref(keyring.newest());
        keyring.all().len() > 1 && self.open(key, row, newest) == Err(SecretError::Sealed)
    }

    /// Encrypts a secret for the row under `key`.
    ///
    /// # Errors
    /// The system provides no randomness.
    pub fn encrypt(&self, key: &Key, value: &[u8]) -> Result<Row, SecretError> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| SecretError::NoRandomness)?;
        self.encrypt_with(key, nonce, value)
    }

    fn encrypt_with(
        &self,
        key: &Key,
        nonce: [u8; NONCE_LEN],
        value: &[u8],
    ) -> Result<Row, SecretError> {
        let mut bytes = value.to_vec();
        // Use the oldest live key, which all nodes have even during a rotation.
        let oldest = self
            .key(&self.keyring.borrow().live()[0])
            .ok_or(SecretError::Damaged)?;
        let sealed = oldest.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(key.to_bytes()),
            &mut bytes,
        );
        // Encryption only fails above 256 GiB.
        sealed.map_err(|_| SecretError::Damaged)?;
        Ok(encode(&StoredValue::Sealed { nonce, bytes }))
    }

    /// Returns the value of the row at `key`, decrypting it if necessary.
    ///
    /// # Errors
    /// The row is corrupt, has a newer format, or fails authentication.
    pub fn decrypt(&self, key: &Key, row: &Row) -> Result<Vec<u8>, SecretError> {
        self.open(key, row, self.keyring.borrow().all())
    }

    fn open(
        &self,
        key: &Key,
        row: &Row,
        secrets: &[SecretGeneration],
    ) -> Result<Vec<u8>, SecretError> {
        let (nonce, sealed) = match decode(row)? {
            StoredValue::Plain(value) => return Ok(value),
            StoredValue::Sealed { nonce, bytes } => (nonce, bytes),
        };

        let open = |secret: &SecretGeneration| {
            let nonce = Nonce::assume_unique_for_key(nonce);
            let mut bytes = sealed.clone();
            let value =
                self.key(secret)?
                    .open_in_place(nonce, Aad::from(key.to_bytes()), &mut bytes);
            value.ok().map(|value| value.to_vec())
        };
        secrets
            .iter()
            .rev()
            .find_map(open)
            .ok_or(SecretError::Sealed)
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_crdt::Kind;
    use maelstrom_crdt::row::ROW_MAX;
    use maelstrom_model::cfg::VALUE_MAX;
    use maelstrom_registry::secrets::{plain, plaintext_value};
    use proptest::prelude::*;

    use super::*;

    fn seal(cluster: u64, secret: u8) -> ClusterKey {
        ClusterKey::new(ClusterId(cluster), &Secret::from_bytes([secret; 32]))
    }

    fn key(name: &str) -> Key {
        Key::new(Kind::CONFIG, name).expect("a key")
    }

    #[test]
    fn released_values_are_compatible() {
        maelstrom_testing::fixtures::assert_compatible::<StoredValue>("StoredValue");
    }

    #[test]
    fn only_cluster_members_can_decrypt() {
        let row = seal(1, 2).encrypt(&key("A"), b"hush").expect("sealed");
        assert_eq!(seal(1, 2).decrypt(&key("A"), &row), Ok(b"hush".to_vec()));
        for other in [seal(1, 3), seal(2, 2)] {
            assert_eq!(other.decrypt(&key("A"), &row), Err(SecretError::Sealed));
        }
    }

    #[test]
    fn ciphertext_is_bound_to_its_row() {
        let seal = seal(1, 2);
        let row = seal.encrypt(&key("api/A"), b"hush").expect("sealed");
        for other in ["api/B", "A", "apiA", "web/A"] {
            assert_eq!(
                seal.decrypt(&key(other), &row),
                Err(SecretError::Sealed),
                "{other}"
            );
        }
        let other = Key::new(Kind::SOURCE, "api/A").expect("a key");
        assert_eq!(seal.decrypt(&other, &row), Err(SecretError::Sealed));
    }

    #[test]
    fn truncated_or_tampered_ciphertext_is_rejected() {
        let seal = seal(1, 2);
        let row = seal.encrypt(&key("A"), b"hush").expect("sealed");
        for end in 0..row.bytes.len() {
            let cut = Row {
                format: row.format,
                bytes: row.bytes.slice(..end),
            };
            assert!(seal.decrypt(&key("A"), &cut).is_err(), "{end}");
            let mut altered = row.bytes.to_vec();
            altered[end] ^= 1;
            let altered = Row {
                format: row.format,
                bytes: altered.into(),
            };
            assert_ne!(
                seal.decrypt(&key("A"), &altered),
                Ok(b"hush".to_vec()),
                "{end}"
            );
            assert_eq!(
                plaintext_value(&altered)
                    .filter(|value| value.windows(4).any(|four| four == b"hush")),
                None
            );
        }
    }

    #[test]
    fn ciphertext_is_randomized_and_hides_plaintext() {
        let seal = seal(1, 2);
        let rows = [(); 2].map(|()| seal.encrypt(&key("A"), b"hush-hush").expect("sealed"));
        assert_ne!(rows[0], rows[1]);
        for row in &rows {
            assert!(!row.bytes.windows(4).any(|four| four == b"hush"));
            assert_eq!(plaintext_value(row), None);
        }
        assert_eq!(format!("{seal:?}"), "ClusterKey(hidden)");
    }

    #[test]
    fn a_repeatable_nonce_depends_on_the_secret_and_on_every_argument() {
        let nonce = |secret, row, name, value: &str| {
            let seal = seal(1, secret);
            let sealed = seal.seal_repeatably(&key(row), name, value.as_bytes());
            let stored = maelstrom_registry::secrets::row_of(&sealed.expect("sealed"));
            assert_eq!(seal.decrypt(&key(row), &stored), Ok(value.into()));
            match decode(&stored) {
                Ok(StoredValue::Sealed { nonce, .. }) => nonce,
                Ok(StoredValue::Plain(_)) | Err(_) => panic!("not sealed"),
            }
        };
        let first = nonce(2, "web", "A", "hush");
        assert_eq!(nonce(2, "web", "A", "hush"), first);
        for other in [
            nonce(3, "web", "A", "hush"),
            nonce(2, "api", "A", "hush"),
            nonce(2, "web", "B", "hush"),
            nonce(2, "web", "A", "hushed"),
            nonce(2, "web", "Ah", "ush"),
        ] {
            assert_ne!(other, first);
        }
    }

    #[test]
    fn plain_value_is_visible_and_encoding_is_stable() {
        let row = plain(b"ab");
        assert_eq!((row.format, &*row.bytes), (1, &[1, 0, 2, b'a', b'b'][..]));
        assert_eq!(
            (plaintext_value(&row), seal(1, 2).decrypt(&key("A"), &row)),
            (Some(b"ab".to_vec()), Ok(b"ab".to_vec()))
        );
    }

    #[test]
    fn newer_format_is_reported_and_hidden() {
        let newer = Row {
            format: 2,
            ..plain(b"ab")
        };
        assert_eq!(
            (
                plaintext_value(&newer),
                seal(1, 2).decrypt(&key("A"), &newer)
            ),
            (None, Err(SecretError::Newer))
        );
    }

    #[test]
    fn the_largest_value_fits_a_row() {
        let value = vec![7; VALUE_MAX];
        let row = seal(1, 2).encrypt(&key("A"), &value).expect("sealed");
        assert!(row.bytes.len() <= ROW_MAX, "{}", row.bytes.len());
        assert_eq!(seal(1, 2).decrypt(&key("A"), &row), Ok(value));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(format in 0..3_u16, bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let row = Row { format, bytes: bytes.into() };
            let _ = seal(1, 2).decrypt(&key("A"), &row);
            let _ = plaintext_value(&row);
        }
    }
}
