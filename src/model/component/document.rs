//! Parsing, serialization, patching, diffing and hashing of component documents.
//!
//! The fields are declared in `fields.rs`.

use std::collections::BTreeMap;

use maelstrom_base::hash::hash64;
use maelstrom_base::id::ComponentName;
use serde_json::{Map, Value, json};

use crate::check_size;
use crate::component::{
    Command, Component, Credentials, HealthPolicy, Image, Kind, Singleton, Volume, Workload,
};
use crate::fields::{FieldSet, ToDocValue as _};
use crate::image::ImageRef;
use crate::reader::{self, Errors, MASK, Object};
use crate::schema::{self, FieldSpec};
use crate::validation::ValidationErrors;

impl Component {
    /// Metadata for every field. Fields that commands and images share appear twice, the second time with
    /// their help text and flag.
    pub fn fields() -> Vec<FieldSpec> {
        let workload = [Command::specs(), Image::specs(), Credentials::specs()];
        workload
            .into_iter()
            .flatten()
            .chain(Self::specs())
            .collect()
    }

    /// The JSON Schema of a definition, and of a merge patch for one.
    pub fn json_schema() -> Value {
        schema::object(&Self::fields())
    }

    /// Parses a definition.
    ///
    /// # Errors
    /// All validation errors: per-field errors in field order, then cross-field conflicts.
    pub fn parse(name: &ComponentName, doc: &Value) -> Result<Self, ValidationErrors> {
        Self::parse_with(name, doc, &[])
    }

    /// Parses a definition given the volumes that its image declares, which affect the defaults.
    ///
    /// # Errors
    /// As [`Self::parse`].
    pub fn parse_with(
        name: &ComponentName,
        doc: &Value,
        image_volumes: &[Volume],
    ) -> Result<Self, ValidationErrors> {
        reader::read(doc, |top, e| {
            let mut component = Self::checked(name, image_volumes, top, e);
            let default_grace = component.kind.default_grace();
            component
                .stop
                .grace
                .take_if(|grace| *grace == default_grace);
            check_size(&component.to_doc(), e);
            Some(component)
        })
    }

    /// Parses a definition that [`Self::parse`] has accepted, possibly in another version. It skips the
    /// rules between fields, so that a stricter one stops nothing that runs.
    ///
    /// # Errors
    /// A field or its value is unknown.
    pub fn parse_stored(
        name: &ComponentName,
        doc: &Value,
        image_volumes: &[Volume],
    ) -> Result<Self, ValidationErrors> {
        reader::read(doc, |top, e| {
            Some(Self::unchecked(name, image_volumes, top, e))
        })
    }

    /// Like [`Self::parse_stored`], but ignores unknown fields. The result may run, but storing it would
    /// drop them.
    ///
    /// # Errors
    /// The value of a known field is unknown.
    pub fn parse_known(
        name: &ComponentName,
        doc: &Value,
        image_volumes: &[Volume],
    ) -> Result<Self, ValidationErrors> {
        reader::read_known(doc, |top, e| {
            Some(Self::unchecked(name, image_volumes, top, e))
        })
    }

    /// Parses the valid fields of a stored definition, which a newer version may have written. The
    /// result shows what the definition refers to, and must be neither run nor stored.
    pub fn parse_lossy(name: &ComponentName, doc: &Value) -> Option<Self> {
        let mut component = None;
        let _ = reader::read(doc, |top, e| {
            component = Some(Self::unchecked(name, &[], top, e));
            Some(())
        });
        component
    }

    fn checked(
        name: &ComponentName,
        image_volumes: &[Volume],
        top: &Object<'_>,
        e: &mut Errors,
    ) -> Self {
        let component = Self::unchecked(name, image_volumes, top, e);
        component.check(top, e);
        component.check_port_variable(e);
        component
    }

    fn unchecked(
        name: &ComponentName,
        image_volumes: &[Volume],
        top: &Object<'_>,
        e: &mut Errors,
    ) -> Self {
        let workload = Workload::read(top, e);
        let is_image = matches!(workload, Workload::Image(_));
        let mut component = Self::read(name.clone(), workload, image_volumes.to_vec(), top, e);
        component.is_max_set = is_image && top.get("instances.max").is_given();
        component.is_update_order_set = is_image && top.get("update_order").is_given();
        component
    }

    /// Returns the canonical document, which omits defaults. Equal components give equal documents.
    /// It is safer to edit than the full document, where a new maximum could conflict with the old
    /// default of `per_node`.
    ///
    /// Explicit `instances.max` and `update_order` are kept even at their defaults, because those
    /// defaults can change.
    ///
    /// Includes `credentials.password`, which the daemon encrypts beforehand. Use
    /// [`Self::redacted`] for display.
    pub fn to_doc(&self) -> Value {
        let mut doc = self.doc_of(FieldSet::Set);
        if self.is_max_set {
            FieldSet::Set.put(&mut doc, "instances.max", self.max_instances.written());
        }
        if self.is_update_order_set {
            FieldSet::Set.put(&mut doc, "update_order", self.update_order.written());
        }
        // Stored without either field, `project` is an earlier version's way to say `direct`.
        if self.project.is_some() && self.sleep_after.is_none() {
            doc.insert("direct".to_owned(), self.direct.into());
        }
        Value::Object(doc)
    }

    /// The document as a release stores it, which names the `kind` even if that is the default.
    pub fn to_doc_with_kind(&self) -> Value {
        let mut doc = self.to_doc();
        doc["kind"] = self.kind.written();
        doc
    }

    /// Returns the document with all defaults, for display. The password is masked as `***`, which
    /// parsing rejects. Encrypted variables are masked too.
    pub fn redacted(&self) -> Value {
        let mut doc = self.doc_of(FieldSet::All);

        if matches!(self.workload, Workload::Command(_)) {
            for field in [
                "volumes",
                "network",
                "log",
                "peers",
                "network_aliases",
                "network_links",
                "direct",
                "host_number",
                "network_options",
                "container_name",
                "port_variable",
                "restart_policy",
                "restart_limit",
            ] {
                doc.remove(field);
            }
        }
        if self.kind != Kind::Function {
            for field in ["handler", "event_timeout", "events", "dead_letter"] {
                doc.remove(field);
            }
        }

        let mut doc = Value::Object(doc);
        doc["stop"]["grace"] = self.stop_grace().written();
        if matches!(self.kind, Kind::Job | Kind::Function)
            && let Some(health) = doc["health"].as_object_mut()
        {
            health.remove("command");
        }
        if let Some(password) = doc.pointer_mut("/credentials/password") {
            *password = json!(MASK);
        }
        crate::encrypted::mask(&mut doc);
        doc
    }

    /// Strips defaults from the output of [`Self::redacted`], for editing and resubmitting. Returns
    /// `None` if this version cannot parse it.
    pub fn brief(name: &ComponentName, shown: &Value) -> Option<Value> {
        // Temporary replacement for the `***` password mask, which parsing would reject.
        const READABLE: &str = "-";
        let mut doc = shown.clone();
        let is_masked = replace_password(&mut doc, MASK, READABLE);
        let mut brief = Value::Object(Self::parse(name, &doc).ok()?.doc_of(FieldSet::Set));
        if is_masked {
            replace_password(&mut brief, READABLE, MASK);
        }
        Some(brief)
    }

    /// Replaces the `***` mask from [`Self::redacted`] in `doc` with this definition's password, if
    /// the username and the registry match.
    pub fn unmask(&self, doc: &mut Value) {
        let Some(login) = self.login_for(doc) else {
            return;
        };
        for group in ["credentials", "image"] {
            if let Some(given) = doc.get_mut(group)
                && given["username"] == *login.username
                && given["password"] == MASK
            {
                given["password"] = json!(login.password);
            }
        }
    }

    /// Gives `doc` this definition's credentials, if it has none and its image is in their registry.
    pub fn lend_credentials(&self, doc: &mut Value) {
        let has_own = !doc["credentials"].is_null() || !doc["image"]["username"].is_null();
        if let Some(login) = self.login_for(doc).filter(|_| !has_own) {
            doc["credentials"] = json!({"username": login.username, "password": login.password});
        }
    }

    /// This definition's credentials, if the image of `doc` is in the registry that they are for.
    fn login_for(&self, doc: &Value) -> Option<&Credentials> {
        let Workload::Image(image) = &self.workload else {
            return None;
        };
        let registry = |reference: &str| Some(ImageRef::parse(reference).ok()?.listed().registry);

        let other = doc["image"]
            .get("reference")
            .unwrap_or_else(|| &doc["image"]);
        let is_same = registry(other.as_str()?) == registry(&image.reference);
        image.credentials.as_ref().filter(|_| is_same)
    }

    fn doc_of(&self, set: FieldSet) -> Map<String, Value> {
        let mut doc = Map::new();
        self.workload.write(set, &mut doc);
        self.write(set, &mut doc);
        doc
    }

    /// Hashes everything that a running instance depends on: non-default fields and the settings
    /// hash. Adding a field in a new version therefore replaces no instances. The hash is stable
    /// across builds, so that adopted instances are recognized.
    pub fn fingerprint(&self, settings: Option<&str>) -> String {
        let mut doc = self.doc_of(FieldSet::Instance);
        doc.extend(settings.map(|mark| ("cfg".to_owned(), mark.into())));

        if self.has_peers() {
            // Running instances follow changes of their peers, including those that they use.
            let fixed = self
                .uses
                .iter()
                .filter(|dependency| self.peers.binary_search(dependency).is_err());
            doc.insert(
                "uses".to_owned(),
                fixed.map(|dependency| dependency.written()).collect(),
            );
            doc.insert("peers".to_owned(), true.into());
        }

        let networks = self.project_networks();
        if !networks.is_empty() {
            // Docker cannot change a container's addresses or aliases.
            let endpoints = json!([networks, self.network_options, self.fixed_host_number()]);
            doc.insert("project".to_owned(), endpoints);
        }
        if let Some(name) = self.fixed_container_name() {
            doc.insert("container_name".to_owned(), name.into());
        }

        if self.kind == Kind::Worker {
            // Both run alike, so a service that gains or loses its route keeps its instances.
            doc.remove("kind");
        }
        if self.health.policy == HealthPolicy::Report && self.health.has_command() {
            // Such a check holds up only the start of an instance, so a new one needs a new instance.
            doc.insert("health".to_owned(), json!(self.health.command));
        }
        if self.singleton == Singleton::Strict {
            // Include strict singleton mode in the hash, because the fencing watchdog can only be
            // started together with the instance.
            doc.insert("singleton".to_owned(), true.into());
        }
        if self.kind == Kind::Function {
            // Include these fields in the hash, because a function's supervisor receives them only
            // at startup.
            let set = self.to_doc();
            for field in ["/concurrency/limit", "/idle/freeze", "/max_body"] {
                let value = set.pointer(field).cloned();
                doc.extend(value.map(|value| (field.to_owned(), value)));
            }
        }

        // Strings, numbers and lists can always be serialized.
        let bytes = serde_json::to_vec(&doc).unwrap_or_default();
        format!("{:016x}", hash64(&bytes))
    }

    /// Whether the fingerprint or setting references differ from those of `old`. Labels are
    /// ignored, because they do not change what a program does.
    pub fn is_new_version_of(&self, old: &Self) -> bool {
        let mut relabelled = self.clone();
        relabelled.labels.clone_from(&old.labels);
        relabelled.fingerprint(None) != old.fingerprint(None) || self.cfg != old.cfg
    }

    /// Whether this is a service whose definition says nothing of a port.
    pub fn may_be_worker(&self) -> bool {
        let is_callee = self.protocol.is_some() || !self.expose.is_empty();
        let is_server = self.port.is_some() || self.health.path.is_some() || is_callee;
        self.kind == Kind::Service && !is_server
    }

    /// The document of this component after a merge patch (RFC 7396): objects are merged, `null`
    /// removes a value, and everything else replaces the old value.
    pub fn merged(&self, changes: &Value) -> Value {
        let mut doc = self.to_doc();
        if let (Some(fields), Some(changes)) = (doc.as_object_mut(), changes.as_object())
            && changes.contains_key("image")
        {
            // Drop the pinned digest, which belongs to the previous image.
            fields.remove("pinned");
            fields.retain(|name, value| name != "pull" || (value != "cluster" && value != "local"));
        }

        merge(&mut doc, changes);
        doc
    }

    /// Diffs against `new`. Returns the paths of removed values, and those of added or changed
    /// values.
    pub fn differences(&self, new: &Self) -> (Vec<String>, Vec<String>) {
        let flat = |component: &Self| {
            let mut all = BTreeMap::new();
            flatten(String::new(), &component.to_doc(), &mut all);
            // Ignore the pinned digest, which is derived from the image reference.
            all.remove("pinned");
            all
        };

        let before = flat(self);
        let after = flat(new);
        let removed = before
            .keys()
            .filter(|path| !after.contains_key(*path))
            .cloned()
            .collect();
        let changed = after
            .iter()
            .filter(|(path, value)| before.get(*path) != Some(*value));
        (removed, changed.map(|(path, _)| path.clone()).collect())
    }
}

/// Replaces the password if it equals `before`. Returns whether it did.
fn replace_password(doc: &mut Value, before: &str, after: &str) -> bool {
    let password = doc
        .pointer_mut("/credentials/password")
        .filter(|password| *password == before);
    password.map(|password| *password = json!(after)).is_some()
}

/// Applies a merge patch (RFC 7396) to a document.
pub fn merge(target: &mut Value, changes: &Value) {
    let Some(changes) = changes.as_object() else {
        *target = changes.clone();
        return;
    };

    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Some(fields) = target.as_object_mut() else {
        return;
    };
    for (name, change) in changes {
        if change.is_null() {
            fields.remove(name);
        } else {
            merge(fields.entry(name.clone()).or_insert(Value::Null), change);
        }
    }
}

fn flatten(path: String, value: &Value, all: &mut BTreeMap<String, String>) {
    match value.as_object() {
        Some(fields) => {
            for (name, value) in fields {
                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                flatten(path, value, all);
            }
        }
        None => drop(all.insert(path, value.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn good(doc: &Value) -> Component {
        Component::parse(&"api".parse().expect("a name"), doc)
            .unwrap_or_else(|errors| panic!("{doc}: {errors}"))
    }

    #[test]
    fn canonical_document_keeps_explicit_values() {
        for doc in [
            json!({"command": ["serve"]}),
            json!({"image": "nginx:1", "port": 80, "env": {"A": "1"}, "instances": {"max": 3}}),
            json!({"image": "postgres:16", "volumes": ["data:/data"], "memory": {"limit": "1GiB"}, "idle": {"stop": "1h"}}),
        ] {
            let component = good(&doc);
            let written = component.to_doc();
            assert_eq!(good(&written), component);
            let fields = |doc: &Value| {
                doc.as_object()
                    .expect("an object")
                    .keys()
                    .cloned()
                    .collect::<Vec<_>>()
            };
            assert_eq!(fields(&written), fields(&doc), "{written}");
        }
    }

    #[test]
    fn merging_changes_the_given_values_and_keeps_the_rest() {
        let component = good(
            &json!({"image": "nginx:1", "env": {"A": "1", "B": "2"}, "instances": {"max": 10}}),
        );
        let merged = component.merged(
            &json!({"env": {"A": "3", "B": null}, "instances": {"max": 2}, "image": "nginx:2"}),
        );
        assert_eq!(
            merged,
            json!({"image": "nginx:2", "env": {"A": "3"}, "instances": {"max": 2}})
        );
        assert_eq!(good(&merged).max_per_node.get(), 2);
    }

    #[test]
    fn redacted_document_round_trips_and_keeps_the_password() {
        let login = |username: &str, password: &str| {
            let login = json!({"username": username, "password": password});
            json!({"image": "nginx:1", "credentials": login})
        };
        let before = good(&login("u", "hunter2"));
        let brief = Component::brief(&before.name, &before.redacted());
        assert_eq!(brief, Some(login("u", "***")));
        let mut shown = [
            before.redacted(),
            login("u", "***"),
            json!({"image": {"reference": "nginx:1", "username": "u", "password": "***"}}),
        ];
        for doc in &mut shown {
            before.unmask(doc);
            assert_eq!(good(doc).workload, before.workload);
        }
        for (other, earlier) in [("v", &before), ("u", &good(&json!({"image": "nginx:1"})))] {
            let mut doc = login(other, "***");
            earlier.unmask(&mut doc);
            let refused = Component::parse(&before.name, &doc).expect_err("no password");
            assert_eq!(refused.0[0].field, "credentials.password");
        }
    }

    #[test]
    fn differences_are_the_removed_and_the_changed_values() {
        let before = good(
            &json!({"image": "nginx:1", "env": {"A": "1", "B": "2"}, "memory": {"limit": "1GiB"}}),
        );
        let after = good(&json!({"image": "nginx:2", "env": {"B": "2", "C": "3"}}));
        let (removed, changed) = before.differences(&after);
        assert_eq!(
            (removed, changed),
            (
                vec!["env.A".to_owned(), "memory.limit".to_owned()],
                vec!["env.C".to_owned(), "image".to_owned()]
            )
        );
    }
}
