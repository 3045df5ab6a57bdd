//! Audit entries, which describe a registry edit without the values of settings.

use std::collections::BTreeSet;

use maelstrom_base::id::ComponentName;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::Reason;
use maelstrom_observe::events::Subject;
use serde_json::Value;

use super::rows::Definitions;

/// Event log entry describing an edit.
#[derive(Debug)]
pub struct AuditEntry {
    pub what: EventKind,
    pub subject: Subject,
    /// The component under which the entry appears in the event log.
    pub component: Option<ComponentName>,
    pub text: Reason,
    /// The component's previous fingerprint, if the change may trigger a rollout.
    pub before: Option<String>,
}

impl AuditEntry {
    pub(crate) fn new(
        what: EventKind,
        subject: Subject,
        component: Option<&ComponentName>,
        text: impl Into<Reason>,
    ) -> Self {
        Self {
            what,
            subject,
            component: component.cloned(),
            text: text.into(),
            before: None,
        }
    }

    /// An entry about a component.
    pub(crate) fn component(
        what: EventKind,
        name: &ComponentName,
        text: impl Into<Reason>,
    ) -> Self {
        Self::new(what, Subject::Component(name.to_string()), Some(name), text)
    }

    /// Creates an entry for a definition change. A second entry is logged if it triggers a rollout.
    pub(crate) fn put(before: &Definitions, name: &ComponentName, text: impl Into<Reason>) -> Self {
        Self {
            before: fingerprint(before, name),
            ..Self::component(EventKind::Put, name, text)
        }
    }
}

/// Returns "created" or "changed".
pub(crate) fn verb(is_created: bool) -> &'static str {
    if is_created { "created" } else { "changed" }
}

/// Lists the fields in which two documents differ, as in ` env, image`. Values are omitted because
/// they may be secret.
pub(crate) fn changed_fields(before: &Value, after: &Value) -> String {
    let all = [before, after]
        .into_iter()
        .filter_map(Value::as_object)
        .flatten();
    let changed = all
        .map(|(field, _)| field)
        .filter(|field| before[field] != after[field])
        .map(|field| match field.as_str() {
            // The daemon sets this field, so its name means nothing to the user.
            "pinned" => "image digest",
            field => field,
        });
    let names: BTreeSet<_> = changed.map(|field| format!(" {field}")).collect();
    names.into_iter().collect::<Vec<_>>().join(",")
}

pub fn fingerprint(definitions: &Definitions, name: &ComponentName) -> Option<String> {
    Some(definitions.fingerprint(&definitions.component(name)?.value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rebuilt_image_is_reported_as_a_changed_digest() {
        let doc = |digest: &str| json!({"image": "web", "pinned": digest});
        assert_eq!(changed_fields(&doc("a"), &doc("b")), " image digest");
    }
}
