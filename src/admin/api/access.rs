//! Tokens of the admin API, the rotation of the cluster's secret, and the names and labels of nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ApiError;
use crate::model::authority::Authority;

const PREFIX: &str = "maelapi1-";

/// What a token may do. Each role may do all that those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    /// Reads, but no secrets.
    View,
    /// Changes and runs components that have no power over their nodes.
    Deploy,
    Admin,
}

/// A token as its holder has it: all that a client needs. `Display` shows the secret, and `Debug` does not.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiToken {
    pub secret: [u8; 32],
    /// Signs the certificates of the nodes' admin API.
    pub authority: Authority,
    /// Of nodes that serve the API with TLS, as `HOST:PORT`.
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
        write!(f, "{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for ApiToken {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let parse = || {
            let bytes = BASE64_URL_SAFE_NO_PAD
                .decode(text.trim().strip_prefix(PREFIX)?)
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
                authority: Authority(*authority),
                addresses,
            })
        };
        parse().ok_or_else(|| {
            ApiError::new(
                super::Code::Unauthorized,
                format!("this is no token of the admin API, which begins with `{PREFIX}`"),
            )
            .hint("copy the whole line that `maelctl token create` prints")
        })
    }
}

/// A token to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenSpec {
    pub role: Role,
    /// The names of its components, volumes and projects. A `*` at the end stands for any rest. Without it: all names.
    #[serde(default)]
    pub only: Vec<String>,
    /// How long it is valid.
    pub valid_ms: u64,
    /// Where its holder reaches nodes, as `HOST:PORT`. Without it: the addresses that the nodes know.
    #[serde(default)]
    pub addresses: Vec<String>,
}

/// What a token allows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenView {
    pub name: String,
    pub role: Role,
    pub only: Vec<String>,
    pub created_at: String,
    pub created_by: String,
    pub expires_at: String,
    pub expired: bool,
    /// The token itself, only in the answer that creates it. Send it as `Authorization: Bearer TOKEN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The tokens that were created with this one, only in the answer that revokes them all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_revoked: Vec<String>,
}

/// A rotation to begin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotationSpec {
    /// How long the earlier secret waits for nodes that are away. Without it: 24 hours.
    #[serde(default)]
    pub grace_ms: Option<u64>,
}

/// How far the last rotation is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RotationView {
    /// The number of the newest secret; 0 before the first rotation.
    pub number: u32,
    /// When the earlier secret ends at the latest. Missing if it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<String>,
    /// The nodes that do not have the newest secret, or are away.
    pub waiting_for: Vec<String>,
    /// What was stored before, so that whoever has copied a data directory knows it: `setting DB_PASSWORD`.
    pub exposed: Vec<String>,
}

/// Another name or other labels for a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NodeChange {
    pub name: Option<String>,
    /// `null` removes a label. Those that are not named stay.
    pub labels: BTreeMap<String, Option<String>>,
}

impl NodeChange {
    pub fn apply(&self, name: &mut String, labels: &mut BTreeMap<String, String>) {
        if let Some(new) = &self.name {
            name.clone_from(new);
        }
        for (key, value) in &self.labels {
            labels.remove(key);
            labels.extend(value.clone().map(|value| (key.clone(), value)));
        }
    }
}
