//! Restricts a request to the revisions for which it was authorized.

use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

/// Carries the restriction between nodes. Clients cannot set or remove a reserved header.
const HEADER: HeaderName = HeaderName::from_static("maelstrom-allowed-revisions");

/// The revisions whose instances may serve a request. A component can gain privileges while a
/// request is queued, so the node that picks the instance checks this last.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AllowedRevisions {
    Any,
    /// Revision fingerprints.
    Only(Vec<String>),
}

impl AllowedRevisions {
    /// The reason given for a rejected request.
    pub const DENIED: &str =
        "the request was not authorized for the instance's revision; try again after the rollout";

    pub fn contains(&self, fingerprint: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Only(allowed) => allowed.iter().any(|one| one == fingerprint),
        }
    }

    pub fn write(&self, headers: &mut HeaderMap) {
        if let Self::Only(allowed) = self {
            let value = HeaderValue::try_from(allowed.join(","));
            headers.insert(
                HEADER,
                value.unwrap_or_else(|_| HeaderValue::from_static("")),
            );
        }
    }

    pub(super) fn read(headers: &HeaderMap) -> Self {
        headers.get(HEADER).map_or(Self::Any, |value| {
            let allowed = value.to_str().unwrap_or_default().split_terminator(',');
            Self::Only(allowed.map(str::to_owned).collect())
        })
    }
}
