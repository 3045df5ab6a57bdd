//! How often a component that fails is restarted.

use serde_json::Value;

use crate::component::{Component, RestartPolicy};
use crate::fields::ToDocValue;
use crate::validation::ValueError;

/// The limit of [`RestartPolicy::OnFailure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartLimit {
    /// A server is always restarted, and anything else never: it may be a script that has done half of
    /// its work. Only the node that has the image can tell which it is.
    Auto,
    /// The number of restarts for each replica.
    Count(u32),
}

impl RestartLimit {
    pub(super) fn parse(text: &str) -> Result<Self, ValueError> {
        if text == "auto" {
            return Ok(Self::Auto);
        }
        let invalid = |_| ValueError::new("is not a number of restarts", "a number, or `auto`");
        text.parse().map(Self::Count).map_err(invalid)
    }
}

impl ToDocValue for RestartLimit {
    fn written(&self) -> Value {
        match *self {
            Self::Auto => "auto".into(),
            Self::Count(count) => count.into(),
        }
    }
}

impl Component {
    /// How many failed instances of this definition are replaced, or `None` for all. Replicas have no
    /// lasting identity, so they share their restarts. `is_server` says whether the definition or its
    /// image has a port or a health check.
    pub fn allowed_restarts(&self, is_server: bool) -> Option<u32> {
        if !self.can_complete() {
            return None;
        }
        if self.restart_policy == RestartPolicy::No {
            return Some(0);
        }

        match self.restart_limit? {
            RestartLimit::Auto => (!is_server).then_some(0),
            RestartLimit::Count(count) => Some(count.saturating_mul(self.min_instances.max(1))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn worker(policy: &str, limit: &Value, replicas: u32) -> Component {
        let doc = json!({
            "image": "app", "kind": "worker", "min": replicas, "max": replicas,
            "restart_policy": policy, "restart_limit": limit,
        });
        Component::parse(&"import".parse().expect("a name"), &doc).expect("a component")
    }

    #[test]
    fn the_limit_applies_only_to_the_policy_on_failure() {
        for (policy, limit, replicas, script, server) in [
            ("on-failure", json!(null), 1, None, None),
            ("on-failure", json!("auto"), 1, Some(0), None),
            ("on-failure", json!(2), 1, Some(2), Some(2)),
            ("on-failure", json!(2), 3, Some(6), Some(6)),
            ("no", json!(2), 1, Some(0), Some(0)),
            ("always", json!("auto"), 1, None, None),
        ] {
            let component = worker(policy, &limit, replicas);
            let allowed = [false, true].map(|is_server| component.allowed_restarts(is_server));
            assert_eq!(allowed, [script, server], "{policy}, {limit}");
        }
    }

    #[test]
    fn a_limit_is_stored_and_replaces_no_instance() {
        let unlimited = worker("on-failure", &Value::Null, 1);
        for limit in [json!("auto"), json!(2)] {
            let limited = worker("on-failure", &limit, 1);
            assert_eq!(limited.to_doc()["restart_limit"], limit);
            assert_eq!(limited.fingerprint(None), unlimited.fingerprint(None));
        }
    }
}
