//! The roles of API tokens.

use serde::{Deserialize, Serialize};

/// The access level of a token. `deploy` includes `view`, and `admin` includes all roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    /// Can only upload certificates.
    Certificates,
    /// Read-only access, excluding secrets.
    View,
    /// Can modify and run unprivileged components.
    Deploy,
    Admin,
}

impl Role {
    /// Whether this role has all permissions of `other`.
    pub fn includes(self, other: Self) -> bool {
        self == other || matches!((self, other), (Self::Admin, _) | (Self::Deploy, Self::View))
    }
}
