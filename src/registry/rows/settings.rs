//! Registry rows for settings, and their resolution per component. Values stay encrypted.
//!
//! A component receives every setting that its definition references, with component-scoped values
//! overriding global ones. Unreferenced component-scoped settings become environment variables of
//! the same name.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, SourceName};
use maelstrom_base::text::Join;
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Dot, Kind, Register, Row, Sibling, Version, WritePrecondition};
use maelstrom_model::Component;
use maelstrom_model::cfg::{CfgKey, CfgName, SettingRef};
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;

use super::{Definitions, Rows};
use crate::audit::{AuditEntry, verb};
use crate::edit::{Edit, EditError, EditOutcome, not_found};
use crate::secrets;

/// A stored configuration value or secret. Deleted settings are not retained, so the register
/// always has a value.
#[derive(Debug, Clone)]
pub struct Setting(Register);

impl Setting {
    pub fn row(&self) -> Option<&Row> {
        self.0.winner()
    }

    pub fn is_secret(&self) -> bool {
        self.row()
            .is_some_and(|row| secrets::plaintext_value(row).is_none())
    }

    pub fn version(&self) -> Version {
        self.0.version()
    }

    pub fn updated(&self) -> Wall {
        self.0.latest().wall()
    }

    /// Returns the CRDT dot (timestamp and writer node) of the winning write, which identifies the
    /// value without revealing it.
    fn dot(&self) -> Option<Dot> {
        self.0.siblings().first().map(|winner| winner.dot)
    }

    /// Iterates over unresolved conflicting siblings.
    pub fn others(&self) -> impl Iterator<Item = &Sibling> {
        let is_conflict = self.0.is_conflict();
        self.0
            .siblings()
            .iter()
            .skip(1)
            .filter(move |other| is_conflict && other.row.as_ref() != self.row())
    }
}

/// All settings, with an index of the components referencing them.
#[derive(Debug, Default)]
pub struct SettingRows {
    global: BTreeMap<CfgName, Setting>,
    own: BTreeMap<ComponentName, BTreeMap<CfgName, Setting>>,
    users: BTreeMap<CfgName, BTreeSet<ComponentName>>,
}

/// A setting resolved for a component.
#[derive(Debug)]
pub struct ResolvedSetting<'a> {
    pub to: SettingRef,
    /// The matching key, or the global key if the setting is missing.
    pub key: CfgKey,
    pub setting: Option<&'a Setting>,
}

impl Rows for SettingRows {
    const KIND: Kind = Kind::CONFIG;
    /// The row name, as produced by [`CfgKey::row_name`].
    type Name = String;
    type Value = Setting;
    type Stored = super::Sealed;

    fn read(_: &String, register: &Register) -> Option<Setting> {
        register.winner().map(|_| Setting(register.clone()))
    }

    fn set(definitions: &mut Definitions, name: String, setting: Option<Setting>) {
        if let Some(key) = CfgKey::from_row_name(&name) {
            // A changed setting starts a revision, which has not completed.
            for user in definitions.settings.users(&key) {
                if definitions.observations.contains(user) {
                    definitions.components.invalidate(user);
                }
            }
            definitions.settings.insert(key, setting);
        }
    }

    fn announce(definitions: &mut Definitions, name: String, changed: &mut Vec<ComponentName>) {
        if let Some(key) = CfgKey::from_row_name(&name) {
            changed.extend(definitions.settings.users(&key).cloned());
        }
    }

    fn restore(definitions: &Definitions, name: String) -> Option<(ComponentName, Edit)> {
        let key = CfgKey::from_row_name(&name)?;
        let row = definitions.settings.get(&key)?.row()?.clone();
        Some((
            key.component.clone()?,
            put(key, row, WritePrecondition::Absent),
        ))
    }
}

/// Creates or replaces a setting. The row holds the value, encrypted if it is a secret.
pub fn put(key: CfgKey, row: Row, expect: WritePrecondition) -> Edit {
    Edit::new(move |definitions, _| {
        let created = definitions.settings.get(&key).is_none();
        let users = definitions.settings.users(&key).map(ComponentName::as_str);
        let users = Some(users.join(", ")).filter(|users| !users.is_empty());
        let component = key.component.as_ref();
        let text = format!(
            "{} (scope: {}; used by: {})",
            verb(created),
            component.map_or("all", ComponentName::as_str),
            users.as_deref().unwrap_or("none")
        );

        let absent = component.filter(|name| definitions.component(name).is_none());
        let warning = absent
            .map(|name| format!("component {name} does not exist yet"))
            .or_else(|| project_warning(definitions, &key));

        let write = SettingRows::write_if(&key.row_name(), Some(row), expect)?;
        Ok(EditOutcome {
            created,
            warnings: warning.into_iter().collect(),
            ..EditOutcome::of([write]).logged(audit(EventKind::Put, &key, text))
        })
    })
}

/// Says so if a project's own value of the setting hides this one, or will replace it.
fn project_warning(definitions: &Definitions, key: &CfgKey) -> Option<String> {
    let name = &key.name;
    let projects = definitions
        .projects
        .iter()
        .filter(|(_, project)| {
            let own = project.members.settings.iter();
            own.filter_map(|own| CfgKey::from_row_name(own))
                .any(|own| own == *key || (key.component.is_none() && own.name == *name))
        })
        .map(|(project, _)| project.as_str())
        .join(", ");

    let effect = if key.component.is_none() {
        "ignores this value"
    } else {
        "replaces this value at its next deployment"
    };
    (!projects.is_empty()).then(|| {
        format!(
            "project {projects} sets {name} itself, and {effect}; change it in the project's \
             `.env` or Compose file, and run `maelctl deploy`"
        )
    })
}

/// Removes a setting. Without `force`, fails if a component or an event source requires it.
pub fn remove(key: CfgKey, force: bool, expect: WritePrecondition) -> Edit {
    Edit::new(move |definitions, _| {
        let settings = &definitions.settings;
        if settings.get(&key).is_none() {
            let known = settings.names_in_scope(&key);
            let same_scope = known.iter().map(CfgName::as_str);
            return Err(not_found("setting", key.name.as_str(), same_scope));
        }

        let users = settings.needed_by(&key);
        if !force && !users.is_empty() {
            return Err(EditError::InUse { key, users });
        }
        let has_fallback = key.component.is_some() && settings.global.contains_key(&key.name);
        if !force
            && !has_fallback
            && let Some(user) = sources_using(definitions, &key).pop()
        {
            return Err(EditError::CredentialsInUse { key, user });
        }

        let write = SettingRows::write_if(&key.row_name(), None, expect)?;
        Ok(EditOutcome::of([write]).logged(audit(EventKind::Removed, &key, "removed".to_owned())))
    })
}

/// The event sources that take their credentials from a setting.
pub fn sources_using(definitions: &Definitions, key: &CfgKey) -> Vec<SourceName> {
    let applies_to = |component: &ComponentName| match &key.component {
        Some(scope) => scope == component,
        None => definitions
            .settings
            .own(component)
            .all(|name| *name != key.name),
    };
    let sources = definitions.sources.values().map(|entry| &entry.value);
    sources
        .filter(|source| source.credentials().contains(&&key.name) && applies_to(&source.component))
        .map(|source| source.name.clone())
        .collect()
}

fn audit(kind: EventKind, key: &CfgKey, text: String) -> AuditEntry {
    let subject = Subject::Setting(key.name.to_string());
    AuditEntry::new(kind, subject, key.component.as_ref(), text)
}

impl SettingRows {
    fn insert(&mut self, key: CfgKey, setting: Option<Setting>) {
        match (key.component, setting) {
            (None, setting) => drop(super::set(&mut self.global, key.name, setting)),
            (Some(component), Some(setting)) => {
                self.own
                    .entry(component)
                    .or_default()
                    .insert(key.name, setting);
            }
            (Some(component), None) => {
                if let Some(own) = self.own.get_mut(&component) {
                    own.remove(&key.name);
                    if own.is_empty() {
                        self.own.remove(&component);
                    }
                }
            }
        }
    }

    pub fn get(&self, key: &CfgKey) -> Option<&Setting> {
        match &key.component {
            None => self.global.get(&key.name),
            Some(component) => self.own.get(component)?.get(&key.name),
        }
    }

    /// The names of the settings that have the same scope as `key`.
    pub fn names_in_scope(&self, key: &CfgKey) -> Vec<CfgName> {
        let keys = self.iter().map(|(other, _)| other);
        let in_scope = keys.filter(|other| other.component == key.component);
        in_scope.map(|other| other.name).collect()
    }

    /// The global settings, then those of each component, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (CfgKey, &Setting)> {
        let key = |component: Option<&ComponentName>, name: &CfgName| CfgKey {
            component: component.cloned(),
            name: name.clone(),
        };
        let global = self
            .global
            .iter()
            .map(move |(name, setting)| (key(None, name), setting));
        let own = self.own.iter().flat_map(move |(component, own)| {
            own.iter()
                .map(move |(name, setting)| (key(Some(component), name), setting))
        });
        global.chain(own)
    }

    /// The names of the settings that belong to this component alone.
    pub(crate) fn own(&self, component: &ComponentName) -> impl Iterator<Item = &CfgName> {
        self.own.get(component).into_iter().flat_map(BTreeMap::keys)
    }

    /// Replaces the names of the settings that a component's definition uses.
    pub(crate) fn set_uses(
        &mut self,
        component: &ComponentName,
        before: &[CfgName],
        after: &[CfgName],
    ) {
        super::reindex(&mut self.users, component, before, after);
    }

    /// Components that reference a setting, including those that override it.
    pub(crate) fn named_by(&self, name: &CfgName) -> impl Iterator<Item = &ComponentName> {
        self.users.get(name).into_iter().flatten()
    }

    /// The components that get this setting, or would get it if it existed.
    pub fn users<'a>(&'a self, key: &'a CfgKey) -> impl Iterator<Item = &'a ComponentName> {
        let is_overridden =
            |component: &&ComponentName| self.own(component).any(|name| *name == key.name);
        let named = self
            .named_by(&key.name)
            .filter(move |component| key.component.is_none() && !is_overridden(component));
        named.chain(&key.component)
    }

    /// Components that reference this setting and have no fallback for it.
    pub(crate) fn needed_by(&self, key: &CfgKey) -> Vec<ComponentName> {
        match &key.component {
            None => self.users(key).cloned().collect(),
            Some(_) if self.global.contains_key(&key.name) => Vec::new(),
            Some(own) => self
                .named_by(&key.name)
                .filter(|component| *component == own)
                .cloned()
                .collect(),
        }
    }

    /// All settings that a component gets.
    pub fn resolve(&self, component: &Component) -> Vec<ResolvedSetting<'_>> {
        let look_up = |to: SettingRef| {
            let (key, setting) = self.effective(&component.name, &to.name);
            ResolvedSetting { to, key, setting }
        };
        let mut all: Vec<_> = component.cfg.iter().cloned().map(look_up).collect();
        for name in self.own(&component.name) {
            if !component.cfg.iter().any(|named| named.name == *name) {
                all.push(look_up(SettingRef::plain(name.clone())));
            }
        }
        all
    }

    /// Looks up the component's own setting of this name or, if it has none, the global one.
    pub fn effective(
        &self,
        component: &ComponentName,
        name: &CfgName,
    ) -> (CfgKey, Option<&Setting>) {
        let mut key = CfgKey {
            component: Some(component.clone()),
            name: name.clone(),
        };
        if self.get(&key).is_none() {
            key.component = None;
        }
        let setting = self.get(&key);
        (key, setting)
    }

    /// Fingerprints a component's settings without revealing their values. Changes on every write,
    /// even of the same value. `None` if it has no settings.
    pub fn mark(&self, component: &Component) -> Option<String> {
        let resolved = self.resolve(component);
        let marks = resolved.iter().map(|resolved| {
            let dot = resolved.setting.and_then(Setting::dot).map_or_else(
                || "missing".to_owned(),
                |dot| format!("{:x}@{}", dot.at.0, dot.by),
            );

            // Running instances are recognized by this text, so it must stay as it is.
            let SettingRef {
                name,
                to,
                permissions,
            } = &resolved.to;
            let owner = permissions.map(|it| format!(" {}:{} {:o}", it.uid, it.gid, it.mode));
            let owner = owner.unwrap_or_default();
            format!("SettingRef {{ name: {name}, to: {to:?} }}{owner}={dot}")
        });
        (!resolved.is_empty()).then(|| marks.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_crdt::Hlc;
    use serde_json::json;

    use super::*;

    fn key(text: &str) -> CfgKey {
        CfgKey::from_row_name(text).expect("a key")
    }

    fn setting(at: u64) -> Option<Setting> {
        let dot = Dot {
            at: Hlc(at),
            by: NodeId(1),
        };
        SettingRows::read(
            &String::new(),
            &Register::write(None, dot, Some(secrets::plain(b"same"))),
        )
    }

    fn component(name: &str, cfg: serde_json::Value) -> Component {
        let doc = json!({"image": "x", "cfg": cfg});
        Component::parse(&name.parse().expect("a name"), &doc).expect("a component")
    }

    fn settings(rows: &[&str]) -> SettingRows {
        let mut settings = SettingRows::default();
        rows.iter()
            .for_each(|row| settings.insert(key(row), setting(1)));
        settings
    }

    fn found(settings: &SettingRows, component: &Component) -> Vec<String> {
        let resolved = settings.resolve(component);
        resolved
            .iter()
            .map(|resolved| {
                format!(
                    "{}{}",
                    resolved.key.row_name(),
                    resolved.setting.map_or("?", |_| "")
                )
            })
            .collect()
    }

    fn names(component: &Component) -> Vec<CfgName> {
        component
            .cfg
            .iter()
            .map(|setting| setting.name.clone())
            .collect()
    }

    #[test]
    fn component_scoped_settings_override_global_ones() {
        let settings = settings(&["A", "B", "C", "api/B", "api/D", "web/E"]);
        assert_eq!(
            found(&settings, &component("api", json!(["A", "B", "X"]))),
            ["A", "api/B", "X?", "api/D"]
        );
        assert_eq!(found(&settings, &component("web", json!([]))), ["web/E"]);
        assert_eq!(
            found(&settings, &component("other", json!([]))),
            Vec::<String>::new()
        );
    }

    #[test]
    fn fingerprint_changes_only_when_a_used_setting_is_written() {
        let mut settings = settings(&["A", "B"]);
        let api = component("api", json!(["A"]));
        let before = settings.mark(&api);
        settings.insert(key("B"), setting(2));
        settings.insert(key("web/A"), setting(2));
        assert_eq!(settings.mark(&api), before);
        for (change, at) in [
            ("A", Some(2)),
            ("api/A", Some(3)),
            ("api/Z", Some(3)),
            ("api/A", None),
            ("A", None),
        ] {
            let before = settings.mark(&api);
            settings.insert(key(change), at.and_then(setting));
            assert_ne!(settings.mark(&api), before, "{change} {at:?}");
        }
        assert!(!settings.mark(&api).expect("a mark").contains("same"));
        assert_eq!(settings.mark(&component("other", json!([]))), None);
        let renamed = component("api", json!(["A=B"]));
        assert_ne!(settings.mark(&renamed), settings.mark(&api));
    }

    #[test]
    fn a_file_keeps_its_released_fingerprint_unless_it_has_permissions() {
        let mark = |entry| settings(&[]).mark(&component("api", json!([entry])));
        let released = r#"SettingRef { name: A, to: File { path: "/a", variable: None } }=missing"#;
        let public = mark(json!({"name": "A", "file": "/a", "uid": 0, "mode": "0444"}));
        assert_eq!(public.as_deref(), Some(released));
        for key in ["uid", "gid", "mode"] {
            assert_ne!(mark(json!({"name": "A", "file": "/a", key: "400"})), public);
        }
    }

    #[test]
    fn users_track_definitions_and_exclude_overriding_components() {
        let mut settings = settings(&["A", "api/A"]);
        let api = component("api", json!(["A"]));
        let web = component("web", json!(["A", "B"]));
        for component in [&api, &web] {
            settings.set_uses(&component.name, &[], &names(component));
        }
        let users = |settings: &SettingRows, row: &str| {
            settings
                .users(&key(row))
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            (
                users(&settings, "A"),
                users(&settings, "api/A"),
                users(&settings, "B")
            ),
            ("web".into(), "api".into(), "web".into())
        );
        let needed = |settings: &SettingRows, row: &str| settings.needed_by(&key(row)).len();
        assert_eq!((needed(&settings, "A"), needed(&settings, "api/A")), (1, 0));
        settings.insert(key("A"), None);
        assert_eq!(needed(&settings, "api/A"), 1);
        settings.set_uses(&web.name, &names(&web), &[]);
        assert_eq!(
            (users(&settings, "B"), needed(&settings, "A")),
            (String::new(), 0)
        );
    }
}
