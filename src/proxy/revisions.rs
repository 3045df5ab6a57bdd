//! Restricts a request to the revisions for which it was authorized.

#[cfg(feature = "daemon")]
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

use crate::model::component::PrivilegeClass;

/// Carries the restriction between nodes. Clients cannot set or remove a reserved header.
#[cfg(feature = "daemon")]
const HEADER: HeaderName = HeaderName::from_static("maelstrom-allowed-revisions");

/// The revisions whose instances may serve a request. A component can gain privileges while a
/// request is queued, so the node that picks the instance checks this last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllowedRevisions {
    #[default]
    Any,
    Unprivileged {
        /// Also allows privileged services, which authenticate their clients themselves.
        or_service: bool,
    },
}

impl AllowedRevisions {
    /// The reason given for a rejected request.
    pub const DENIED: &str = "the instance runs a privileged revision that the caller is not authorized to invoke; try again after the rollout";

    pub fn is_any(&self) -> bool {
        *self == Self::Any
    }

    pub fn contains(self, fingerprint: &str) -> bool {
        self.is_any() || self.allows(PrivilegeClass::of_fingerprint(fingerprint))
    }

    pub fn allows(self, class: PrivilegeClass) -> bool {
        match self {
            Self::Any => true,
            Self::Unprivileged { or_service } => {
                !class.is_privileged() || (or_service && !class.is_job_or_function())
            }
        }
    }

    #[cfg(feature = "daemon")]
    pub fn write(self, headers: &mut HeaderMap) {
        if let Self::Unprivileged { or_service } = self {
            let value = if or_service {
                "unprivileged,service"
            } else {
                "unprivileged"
            };
            headers.insert(HEADER, HeaderValue::from_static(value));
        }
    }

    #[cfg(feature = "daemon")]
    pub(crate) fn read(headers: &HeaderMap) -> Self {
        headers.get(HEADER).map_or(Self::Any, |value| {
            let value = value.to_str().unwrap_or_default();
            Self::Unprivileged {
                or_service: value.contains("service"),
            }
        })
    }
}

#[cfg(all(test, feature = "daemon"))]
mod tests {
    use super::*;
    use crate::model::Component;

    #[test]
    fn hash_collision_does_not_authorize_a_privileged_revision() {
        let colliding = |kind: &str, privileged: bool| {
            let doc = serde_json::json!({"kind": kind, "image": "x", "privileged": privileged});
            let component = Component::parse(&"a".parse().unwrap(), &doc).unwrap();
            format!("{:016}{}", 0, &component.fingerprint(None)[16..])
        };
        for or_service in [false, true] {
            let mut headers = HeaderMap::new();
            AllowedRevisions::Unprivileged { or_service }.write(&mut headers);
            let allowed = AllowedRevisions::read(&headers);
            assert!(allowed.contains(&colliding("job", false)));
            assert!(!allowed.contains(&colliding("job", true)));
            assert!(!allowed.contains("malformed"));
            assert_eq!(allowed.contains(&colliding("service", true)), or_service);
        }
    }
}
