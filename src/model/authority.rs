//! A certificate authority identified by its Ed25519 public key, as embedded in tokens. A token
//! holder can verify the CA's certificates without the CA certificate.

/// Common name of every admin API CA.
pub const API_CA_NAME: &str = "maelstrom admin API";

/// Parent domain of the admin API's wildcard certificates. The first label identifies the CA that
/// the client trusts.
pub const API_DOMAIN: &str = "api.maelstrom";

/// A certificate authority's public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaPublicKey(pub [u8; 32]);

impl CaPublicKey {
    /// Returns the contents of the DER `SubjectPublicKeyInfo` sequence (RFC 8410), in the form that
    /// a trust anchor requires.
    pub fn public_key_info(&self) -> Vec<u8> {
        [&[0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 33, 0], &self.0[..]].concat()
    }

    /// The content of the DER sequence `Name` (RFC 5280) that has only a common name, of at most 100 bytes.
    pub fn subject(name: &str) -> Vec<u8> {
        let length = name.len().min(100) as u8;
        let head = [
            0x31,
            length + 9,
            0x30,
            length + 7,
            6,
            3,
            0x55,
            4,
            3,
            0x0c,
            length,
        ];
        [&head, &name.as_bytes()[..length.into()]].concat()
    }

    /// Returns the admin API server name (SNI) for clients that trust this CA.
    pub fn api_name(&self) -> String {
        format!("a{}.{API_DOMAIN}", hex::encode(&self.0[..8]))
    }
}
