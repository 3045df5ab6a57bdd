//! A component as a document: parsed, written, changed, compared, and hashed.
//!
//! The fields are described in `fields.rs`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::base::hash::hash64;
use crate::base::id::ComponentName;
use crate::model::check_size;
use crate::model::component::{
    Command, Component, Credentials, Image, Kind, Singleton, Volume, Workload,
};
use crate::model::fields::{Part, Written as _};
use crate::model::invalid::Invalid;
use crate::model::reader::{self, Errors, MASK, Object};
use crate::model::schema::{self, FieldSpec};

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
    /// All errors of the document: first those of single fields, in their order, then
    /// contradictions.
    pub fn parse(name: &ComponentName, doc: &Value) -> Result<Self, Invalid> {
        Self::parse_with(name, doc, &[])
    }

    /// The same for a component whose image declares these volumes: the defaults depend on them.
    ///
    /// # Errors
    /// As [`Self::parse`].
    pub fn parse_with(
        name: &ComponentName,
        doc: &Value,
        image_volumes: &[Volume],
    ) -> Result<Self, Invalid> {
        reader::read(doc, |top, e| {
            let mut component = Self::checked(name, image_volumes, top, e);
            let usual = component.kind.usual_grace();
            component.stop.grace.take_if(|grace| *grace == usual);
            check_size(&component.to_doc(), e);
            Some(component)
        })
    }

    /// Parses a stored definition that [`Self::parse`] accepted before. Checks everything again
    /// except the size, because a start may parse a hundred thousand definitions.
    ///
    /// # Errors
    /// As [`Self::parse`].
    pub fn parse_stored(
        name: &ComponentName,
        doc: &Value,
        image_volumes: &[Volume],
    ) -> Result<Self, Invalid> {
        reader::read(doc, |top, e| {
            Some(Self::checked(name, image_volumes, top, e))
        })
    }

    fn checked(
        name: &ComponentName,
        image_volumes: &[Volume],
        top: &Object<'_>,
        e: &mut Errors,
    ) -> Self {
        let workload = Workload::read(top, e);
        let is_image = matches!(workload, Workload::Image(_));
        let mut component = Self::read(name.clone(), workload, image_volumes.to_vec(), top, e);
        component.is_max_set = is_image && top.get("instances.max").is_given();
        component.is_restart_set = is_image && top.get("restart").is_given();
        component.check(top, e);
        component.check_port_variable(e);
        component
    }

    /// The canonical document: what differs from the defaults. Equal components give equal
    /// documents, however they were written. Changing one value in it contradicts nothing, which
    /// can happen in the full document: a new maximum may contradict the old default of `per_node`.
    ///
    /// `instances.max` and `restart` also stay if their author has set them to their defaults, which may
    /// change by themselves.
    ///
    /// It contains `credentials.password`, which the daemon encrypts before. [`Self::redacted`] is for showing to
    /// people.
    pub fn to_doc(&self) -> Value {
        let mut doc = self.part(Part::Set);
        if self.is_max_set {
            Part::Set.put(&mut doc, "instances.max", self.max_instances.written());
        }
        if self.is_restart_set {
            Part::Set.put(&mut doc, "restart", self.restart_order.written());
        }
        Value::Object(doc)
    }

    /// The document with all defaults, for showing to people: `***` stands for the password, and is
    /// refused as a definition.
    pub fn redacted(&self) -> Value {
        let mut doc = self.part(Part::All);
        if matches!(self.workload, Workload::Command(_)) {
            for field in ["volumes", "network", "log", "port_variable"] {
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
        doc
    }

    /// What [`Self::redacted`] has shown, without the defaults: short enough to be edited, and put
    /// again. `None` if this version cannot read it.
    pub fn brief(name: &ComponentName, shown: &Value) -> Option<Value> {
        // The placeholder is no password, and would be refused.
        const READABLE: &str = "-";
        let mut doc = shown.clone();
        let is_masked = replace_password(&mut doc, MASK, READABLE);
        let mut brief = Value::Object(Self::parse(name, &doc).ok()?.part(Part::Set));
        if is_masked {
            replace_password(&mut brief, READABLE, MASK);
        }
        Some(brief)
    }

    /// Replaces `***` in a new definition, which its author has from [`Self::redacted`], by the
    /// password of this one for the same user.
    pub fn unmask(&self, doc: &mut Value) {
        let Workload::Image(Image {
            credentials: Some(login),
            ..
        }) = &self.workload
        else {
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

    fn part(&self, part: Part) -> Map<String, Value> {
        let mut doc = Map::new();
        self.workload.write(part, &mut doc);
        self.write(part, &mut doc);
        doc
    }

    /// A hash of what a running instance depends on: the definition, as far as it differs from the
    /// defaults, and the mark of its settings. So a release with a new field replaces no instance.
    /// The hash is the same in every build, so that adopted instances are recognised.
    pub fn fingerprint(&self, settings: Option<&str>) -> String {
        let mut doc = self.part(Part::Instance);
        doc.extend(settings.map(|mark| ("cfg".to_owned(), mark.into())));
        if self.kind == Kind::Worker {
            // To the program it is the same as a service, which may have turned out to be a worker.
            doc.remove("kind");
        }
        if self.singleton == Singleton::Strict {
            // Its instance has a guard, which is started with it.
            doc.insert("singleton".to_owned(), true.into());
        }
        if self.kind == Kind::Function {
            // The process that hands out its events is started with it, and gets these values then.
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

    /// Whether this is another version of the workload than `old`. Labels do not count, because a restart
    /// changes one.
    pub fn is_new_version_of(&self, old: &Self) -> bool {
        let mut relabelled = self.clone();
        relabelled.labels.clone_from(&old.labels);
        relabelled.fingerprint(None) != old.fingerprint(None) || self.cfg != old.cfg
    }

    /// This service as a worker, with the same fingerprint. `None` if its definition is that of a server.
    pub fn as_worker(&self) -> Option<Self> {
        let is_callee = self.protocol.is_some() || !self.expose.is_empty();
        let is_server = self.port.is_some() || self.health.path.is_some() || is_callee;
        if self.kind != Kind::Service || is_server {
            return None;
        }
        let mut doc = self.to_doc();
        doc["kind"] = Kind::Worker.written();
        Self::parse_stored(&self.name, &doc, &self.image_volumes).ok()
    }

    /// The document of this component after a merge patch (RFC 7396): objects are merged, `null`
    /// removes a value, and everything else replaces the old value.
    pub fn merged(&self, changes: &Value) -> Value {
        let mut doc = self.to_doc();
        if let (Some(fields), Some(changes)) = (doc.as_object_mut(), changes.as_object())
            && changes.contains_key("image")
        {
            // The digest belongs to the image that is replaced.
            fields.remove("pinned");
            fields.retain(|name, value| name != "pull" || value != "cluster");
        }
        merge(&mut doc, changes);
        doc
    }

    /// How another definition differs from this one: the paths of the values that are removed, and
    /// of those that are added or changed.
    pub fn differences(&self, new: &Self) -> (Vec<String>, Vec<String>) {
        let flat = |component: &Self| {
            let mut all = BTreeMap::new();
            flatten(String::new(), &component.to_doc(), &mut all);
            // It follows from the image.
            all.remove("pinned");
            all
        };
        let (before, after) = (flat(self), flat(new));
        let gone = before
            .keys()
            .filter(|path| !after.contains_key(*path))
            .cloned()
            .collect();
        let changed = after
            .iter()
            .filter(|(path, value)| before.get(*path) != Some(*value));
        (gone, changed.map(|(path, _)| path.clone()).collect())
    }
}

/// Replaces this password by another one. Returns whether the document had it.
fn replace_password(doc: &mut Value, before: &str, after: &str) -> bool {
    let password = doc.pointer_mut("/credentials/password");
    let password = password.filter(|password| *password == before);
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
    fn the_canonical_document_has_what_its_author_wrote() {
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
    fn what_is_shown_can_be_put_again_and_keeps_the_password() {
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
        let (gone, changed) = before.differences(&after);
        assert_eq!(
            (gone, changed),
            (
                vec!["env.A".to_owned(), "memory.limit".to_owned()],
                vec!["env.C".to_owned(), "image".to_owned()]
            )
        );
    }
}
