//! A certificate authority as a token names it: by its Ed25519 public key. Whoever has the token can verify the
//! certificates of that authority, without having its certificate.

/// The name of each authority of the admin API.
pub const API: &str = "maelstrom admin API";

/// The certificates of the admin API are for all names below this one. The first label says which authority the client
/// trusts.
pub const API_DOMAIN: &str = "api.maelstrom";

/// The public key of an authority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Authority(pub [u8; 32]);

impl Authority {
    /// The content of the DER sequence `SubjectPublicKeyInfo` (RFC 8410), as a trust anchor has it.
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

    /// The name for which a client asks the admin API, if it trusts this authority.
    pub fn api_name(&self) -> String {
        format!("a{}.{API_DOMAIN}", hex::encode(&self.0[..8]))
    }
}
