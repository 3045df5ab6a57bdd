//! API types for tokens and cluster secret rotation.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use maelstrom_model::authority::CaPublicKey;
use maelstrom_model::role::Role;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ApiError, Open};

const TOKEN_PREFIX: &str = "maelapi1-";

/// A client-side token, containing everything needed to connect. `Display` includes the secret;
/// `Debug` redacts it.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiToken {
    pub secret: [u8; 32],
    /// The CA that signs the nodes' admin API certificates.
    pub authority: CaPublicKey,
    /// TLS endpoints of the admin API, as `HOST:PORT`.
    pub addresses: Vec<String>,
}

impl fmt::Debug for ApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiToken")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for ApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [
            &self.secret,
            &self.authority.0,
            self.addresses.join(",").as_bytes(),
        ]
        .concat();
        write!(f, "{TOKEN_PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for ApiToken {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let parse = || {
            let bytes = BASE64_URL_SAFE_NO_PAD
                .decode(text.trim().strip_prefix(TOKEN_PREFIX)?)
                .ok()?;
            let (secret, rest) = bytes.split_first_chunk()?;
            let (authority, addresses) = rest.split_first_chunk()?;
            let addresses = str::from_utf8(addresses)
                .ok()?
                .split_terminator(',')
                .map(str::to_owned)
                .collect();
            Some(Self {
                secret: *secret,
                authority: CaPublicKey(*authority),
                addresses,
            })
        };

        parse().ok_or_else(|| {
            ApiError::new(
                super::ErrorCode::Unauthorized,
                format!(
                    "invalid API token: truncated, malformed or missing the prefix `{TOKEN_PREFIX}`"
                ),
            )
            .hint("copy the complete token from the output of `maelctl token create`")
        })
    }
}

/// A token to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenSpec {
    pub role: Role,
    /// Restricts the token to these projects. A component outside any project counts as a project
    /// of its own name, and a trailing `*` matches any suffix. For the `certificates` role, these
    /// are certificate names. Defaults to all.
    #[serde(default)]
    pub only: Vec<String>,
    /// Lets a `deploy` token use host privileges, which makes it equivalent to root on every node.
    #[serde(default)]
    pub privileged: bool,
    /// The token's lifetime.
    pub valid_ms: u64,
    /// API endpoints to embed in the token, as `HOST:PORT`. Defaults to the nodes' own addresses.
    #[serde(default)]
    pub addresses: Vec<String>,
}

/// A token's permissions and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenView {
    pub name: String,
    pub role: Open<Role>,
    pub only: Vec<String>,
    pub privileged: bool,
    pub created_at: String,
    pub created_by: String,
    pub expires_at: String,
    pub expired: bool,
    /// The token itself, returned only on creation. Send it as `Authorization: Bearer TOKEN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// Tokens created with this one and revoked along with it. Returned only on revocation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_revoked: Vec<String>,
}

/// A request to rotate the cluster secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotationSpec {
    /// Grace period during which the old secret stays valid for offline nodes. Defaults to 24
    /// hours.
    #[serde(default)]
    pub grace_ms: Option<u64>,
    /// Rotates even if no majority of the nodes is reachable, which can split the cluster.
    #[serde(default)]
    pub force: bool,
}

/// Progress of the latest secret rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RotationView {
    /// The generation number of the newest cluster secret; 0 before the first rotation.
    pub number: u32,
    /// Latest expiry time of the old secret. Absent once it has expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<String>,
    /// Nodes that lack the newest secret or are offline.
    pub waiting_for: Vec<String>,
    /// Values stored before the rotation, and thus readable from an old copy of a data directory,
    /// such as `setting DB_PASSWORD`.
    pub exposed: Vec<String>,
}
