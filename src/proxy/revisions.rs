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
        /// The argument of `Component::privilege`.
        has_users: bool,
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
            Self::Unprivileged {
                has_users,
                or_service,
            } => !class.is_privileged(has_users) || (or_service && !class.is_job_or_function()),
        }
    }

    #[cfg(feature = "daemon")]
    pub fn write(self, headers: &mut HeaderMap) {
        if let Self::Unprivileged {
            has_users,
            or_service,
        } = self
        {
            let value = match (has_users, or_service) {
                (false, false) => "unprivileged",
                (false, true) => "unprivileged,service",
                (true, false) => "unprivileged,auto-user",
                (true, true) => "unprivileged,auto-user,service",
            };
            headers.insert(HEADER, HeaderValue::from_static(value));
        }
    }

    #[cfg(feature = "daemon")]
    pub(crate) fn read(headers: &HeaderMap) -> Self {
        headers.get(HEADER).map_or(Self::Any, |value| {
            let value = value.to_str().unwrap_or_default();
            Self::Unprivileged {
                has_users: value.contains("auto-user"),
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
        let colliding = |kind: &str, user: &str| {
            let doc = serde_json::json!({"kind": kind, "command": "x", "user": user});
            let component = Component::parse(&"a".parse().unwrap(), &doc).unwrap();
            format!("{:016}{}", 0, &component.fingerprint(None)[16..])
        };
        for (has_users, or_service) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let mut headers = HeaderMap::new();
            AllowedRevisions::Unprivileged {
                has_users,
                or_service,
            }
            .write(&mut headers);
            let allowed = AllowedRevisions::read(&headers);
            assert!(allowed.contains(&colliding("job", "own")));
            assert!(!allowed.contains(&colliding("job", "root")));
            assert!(!allowed.contains("malformed"));
            assert_eq!(allowed.contains(&colliding("job", "auto")), has_users);
            assert_eq!(allowed.contains(&colliding("service", "root")), or_service);
        }
    }
}
