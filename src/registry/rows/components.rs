//! The definitions of components, as rows of the registry.
//!
//! A node stores every component of the cluster but serves few of them. So only a summary of a new
//! component is parsed, and the whole definition when it is first needed or changes.
//!
//! What a newer version writes does not stop a component. It runs without the fields that are unknown
//! here. If it cannot be parsed at all, its instances go on with the previous definition, as nginx does
//! after a failed reload. Either way its row is *unreadable*, so this node does not write it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Version};
use maelstrom_model::cfg::CfgName;
use maelstrom_model::component::NetworkAlias;
use maelstrom_model::constraint::Constraint;
use maelstrom_model::overrides::is_never;
use maelstrom_model::{Component, ValidationErrors};
use serde::Deserialize;

use super::{Definitions, Entry, Rows, entry};
use crate::edit::{EditError, not_found};

mod edits;
#[cfg(test)]
mod tests;

pub use edits::{PutComponent, record_outcome, remove};

#[derive(Debug, Default)]
pub struct ComponentRows(
    BTreeMap<ComponentName, LazyComponent>,
    /// The members of each network.
    BTreeMap<String, BTreeSet<(ComponentName, NetworkAlias)>>,
);

impl Rows for ComponentRows {
    const KIND: Kind = Kind::COMPONENT;
    type Name = ComponentName;
    type Value = LazyComponent;
    type Stored = super::Whole;

    fn read(_: &ComponentName, register: &Register) -> Option<LazyComponent> {
        LazyComponent::new(register)
    }

    fn set(definitions: &mut Definitions, name: ComponentName, mut lazy: Option<LazyComponent>) {
        if let Some(new) = &mut lazy
            && let Some(previous) = definitions.components.0.get(&name)
            && !new.can_run(&name)
        {
            new.fall_back_to(previous);
        }

        let after = lazy
            .as_ref()
            .map(|lazy| (&*lazy.uses, &*lazy.mounts))
            .unwrap_or_default();
        let before = definitions
            .components
            .0
            .get(&name)
            .map(|lazy| (&*lazy.uses, &*lazy.mounts))
            .unwrap_or_default();
        definitions.settings.set_uses(&name, before.0, after.0);
        definitions
            .node_bindings
            .set_mounts(&name, before.1, after.1);

        let Self(all, networks) = &mut definitions.components;
        for alias in all.get(&name).into_iter().flat_map(|old| &old.aliases) {
            if let Some(members) = networks.get_mut(&alias.network) {
                members.remove(&(name.clone(), alias.clone()));
                if members.is_empty() {
                    networks.remove(&alias.network);
                }
            }
        }

        for alias in lazy.iter().flat_map(|new| &new.aliases) {
            networks
                .entry(alias.network.clone())
                .or_default()
                .insert((name.clone(), alias.clone()));
        }
        super::set(all, name, lazy);
    }

    fn announce(_: &mut Definitions, name: ComponentName, changed: &mut Vec<ComponentName>) {
        tracing::debug!(component = name.as_str(), "applied a component change");
        changed.push(name);
    }
}

impl ComponentRows {
    /// Invalidates a component's cached definition after a related row changed. It is reparsed
    /// lazily.
    pub(super) fn invalidate(&mut self, name: &ComponentName) {
        if let Some(lazy) = self.0.get_mut(name) {
            lazy.parsed = OnceLock::new();
        }
    }

    /// Whether the component has a nonzero minimum instance count, or sleeps with its project.
    pub fn has_minimum(&self, name: &ComponentName) -> bool {
        self.0.get(name).is_some_and(|lazy| lazy.has_minimum)
    }
}

/// A component with a lazily parsed definition.
#[derive(Debug)]
pub struct LazyComponent {
    register: Register,
    /// See [`ComponentRows::has_minimum`].
    has_minimum: bool,
    publishes_ports: bool,
    /// Settings referenced by the definition.
    uses: Vec<CfgName>,
    /// The named volumes that the definition mounts.
    mounts: Vec<String>,
    aliases: Vec<NetworkAlias>,
    /// The node selected by name in a constraint.
    named_node: Option<String>,
    /// The row that stands in for `register` if that cannot be parsed.
    fallback: Option<Register>,
    parsed: OnceLock<Parsed>,
}

#[derive(Debug)]
struct Parsed {
    entry: Option<Arc<Entry<Component>>>,
    /// Whether `entry` has all that its row says.
    is_complete: bool,
    /// The last hash of `entry`, with the mark of the settings that it includes. Every status needs it.
    hash: Mutex<Option<(Option<String>, String)>>,
}

/// The subset of a component's definition that the node needs before the first event. Missing
/// fields take their defaults; the rest of the row is only validated as JSON.
#[derive(Deserialize, Default)]
#[serde(default)]
struct ComponentSummary {
    kind: String,
    instances: InstancesSummary,
    cfg: Vec<SettingSummary>,
    constraints: Vec<String>,
    publish: Vec<String>,
    network_aliases: Vec<String>,
    volumes: Vec<serde_json::Value>,
    sleep_after: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct InstancesSummary {
    min: Option<u32>,
    global: bool,
}

#[derive(Deserialize)]
struct SettingSummary {
    name: String,
}

impl LazyComponent {
    /// Parses a component row's summary. `None` if the row is deleted.
    fn new(register: &Register) -> Option<Self> {
        let row = register.winner()?;
        // An unreadable row keeps its name, so that it is not mistaken for a removed component.
        let summary = serde_json::from_slice::<ComponentSummary>(&row.bytes).unwrap_or_default();
        let publishes_ports = !summary.publish.is_empty();
        let is_kept = publishes_ports || summary.kind == "worker" || summary.instances.global;

        let uses = summary.cfg.iter();
        let mut constraints = summary
            .constraints
            .iter()
            .filter_map(|text| text.parse::<Constraint>().ok());
        let volumes = summary.volumes.iter();
        let named = volumes.filter(|volume| volume["type"] == "volume");
        let mounts = named.filter_map(|volume| volume["source"].as_str());

        Some(Self {
            register: register.clone(),
            has_minimum: summary.instances.min.map_or(is_kept, |min| min > 0)
                || summary.sleep_after.is_some(),
            publishes_ports,
            uses: uses.filter_map(|named| named.name.parse().ok()).collect(),
            mounts: mounts.map(str::to_owned).collect(),
            aliases: summary
                .network_aliases
                .iter()
                .filter_map(|text| NetworkAlias::parse(text))
                .collect(),
            named_node: constraints
                .find(Constraint::names_node)
                .map(|constraint| constraint.value),
            fallback: None,
            parsed: OnceLock::new(),
        })
    }

    fn can_run(&self, name: &ComponentName) -> bool {
        let parse = |doc: &serde_json::Value| Component::parse_known(name, doc, &[]);
        entry(&self.register, parse, name.as_str()).is_some()
    }

    /// Takes over the definition of `previous`. The settings and volumes of both count as used.
    fn fall_back_to(&mut self, previous: &Self) {
        self.fallback = Some(previous.runnable_row().clone());
        self.has_minimum = previous.has_minimum;
        self.publishes_ports = previous.publishes_ports;
        self.aliases.clone_from(&previous.aliases);
        self.named_node.clone_from(&previous.named_node);

        self.uses.retain(|name| !previous.uses.contains(name));
        self.uses.extend_from_slice(&previous.uses);
        self.mounts.retain(|name| !previous.mounts.contains(name));
        self.mounts.extend_from_slice(&previous.mounts);
    }

    fn runnable_row(&self) -> &Register {
        self.fallback.as_ref().unwrap_or(&self.register)
    }

    /// Returns the definition, parsing it on first use. Returns `None` and logs a warning once if
    /// this Maelstrom version cannot parse it.
    fn entry(&self, name: &ComponentName, all: &Definitions) -> Option<&Arc<Entry<Component>>> {
        let parsed = self.parsed.get_or_init(|| self.parse(name, all));
        parsed.entry.as_ref()
    }

    fn parse(&self, name: &ComponentName, all: &Definitions) -> Parsed {
        let mut is_complete = false;
        let parse = |doc: &serde_json::Value| {
            let volumes = all.image_volumes.of(name);
            let complete = Component::parse_stored(name, doc, volumes);
            is_complete = complete.is_ok();
            let mut component = complete.or_else(|_| Component::parse_known(name, doc, volumes))?;

            component.overrides = all.overrides.of(name);
            let own = all.node_bindings.of(&component);
            component.home = own.or_else(|| all.project_nodes.of(&component));
            component.moves = all.volume_moves.of(&component);
            // The previous definition must not start again, because the data may be upgraded by now.
            component.overrides.is_placement_unknown =
                self.fallback.is_some() || all.has_unreadable_placement(&component);
            component.overrides.completed = all.completions(&component);
            component.overrides.is_stopped |= component.is_completed();
            Ok::<_, ValidationErrors>(component)
        };

        let entry = entry(self.runnable_row(), parse, name.as_str()).map(Arc::new);
        Parsed {
            entry,
            is_complete,
            hash: Mutex::default(),
        }
    }

    /// Whether the row has turned out to be unreadable. This does not parse it.
    fn is_unreadable(&self) -> bool {
        self.fallback.is_some() || self.parsed.get().is_some_and(|it| !it.is_complete)
    }
}

impl Definitions {
    /// Returns the definition that a component runs. `None` if it has none that this version can parse.
    pub fn component(&self, name: &ComponentName) -> Option<&Arc<Entry<Component>>> {
        self.components.0.get(name)?.entry(name, self)
    }

    /// Whether a component exists, but this version does not understand all of its row.
    pub fn is_unreadable(&self, name: &ComponentName) -> bool {
        let Some(lazy) = self.components.0.get(name) else {
            return false;
        };
        lazy.entry(name, self).is_none() || lazy.is_unreadable()
    }

    /// Fails if one of the components is unreadable. Guards actions that need its whole definition.
    pub fn require_readable<'a>(
        &self,
        names: impl IntoIterator<Item = &'a ComponentName>,
    ) -> Result<(), EditError> {
        let found = names.into_iter().find(|name| self.is_unreadable(name));
        found.map_or(Ok(()), |name| Err(EditError::Unreadable(name.clone())))
    }

    /// The components that have turned out to be unreadable. This parses none.
    pub fn unreadable(&self) -> impl Iterator<Item = &ComponentName> {
        let all = self.components.0.iter();
        all.filter_map(|(name, lazy)| lazy.is_unreadable().then_some(name))
    }

    /// The document of an unreadable component.
    pub(super) fn unreadable_document(&self, name: &ComponentName) -> Option<serde_json::Value> {
        let lazy = self.components.0.get(name)?;
        if !self.is_unreadable(name) {
            return None;
        }
        serde_json::from_slice(&lazy.register.winner()?.bytes).ok()
    }

    /// The members of a network, once for each of their aliases.
    pub(crate) fn network_members(
        &self,
        network: &str,
    ) -> impl Iterator<Item = &(ComponentName, NetworkAlias)> {
        self.components.1.get(network).into_iter().flatten()
    }

    /// Like `component`, but returns an error in place of `None`.
    pub(super) fn require_component(&self, name: &ComponentName) -> Result<&Component, EditError> {
        if let Some(entry) = self.component(name) {
            return Ok(&entry.value);
        }

        self.require_readable([name])?;
        let names = self.names().map(ComponentName::as_str);
        Err(not_found("component", name.as_str(), names))
    }

    /// Fails if a component names `job` in `before`, unless `is_ignored` holds for that component.
    pub fn require_unused_job(
        &self,
        job: &ComponentName,
        is_ignored: impl Fn(&ComponentName) -> bool,
    ) -> Result<(), EditError> {
        let users: Vec<_> = self
            .components()
            .map(|entry| &entry.value)
            .filter(|user| user.before.as_ref() == Some(job) && !is_ignored(&user.name))
            .map(|user| user.name.clone())
            .collect();
        if users.is_empty() {
            return Ok(());
        }
        Err(EditError::RunsBefore { users })
    }

    /// The versions of a component's definition and of its revisions. `None` if there is no such
    /// component.
    pub fn versions(&self, name: &ComponentName) -> Option<(Version, Option<Version>)> {
        let component = self.components.0.get(name)?.register.version();
        Some((component, self.revisions.version(name)))
    }

    /// The definitions of all components, ordered by name. This parses all of them.
    pub fn components(&self) -> impl Iterator<Item = &Arc<Entry<Component>>> {
        let all = self.components.0.iter();
        all.filter_map(|(name, lazy)| lazy.entry(name, self))
    }

    /// Components constrained to a named node whose binding is missing or points to a lost node.
    pub fn unbound_components(
        &self,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> impl Iterator<Item = &ComponentName> {
        let all = self.components.0.iter();
        let named = all.filter_map(|(name, lazy)| Some((name, lazy.named_node.as_deref()?)));
        let without = named.filter(move |(name, node)| {
            let binding = self
                .node_bindings
                .own(name)
                .filter(|binding| binding.named.as_deref() == Some(*node));
            binding.is_none_or(|binding| is_lost(binding.node))
        });
        without.map(|(name, _)| name)
    }

    /// The components that publish ports.
    pub fn publishers(&self) -> impl Iterator<Item = &Component> {
        let all = self
            .components
            .0
            .iter()
            .filter(|(_, lazy)| lazy.publishes_ports);
        all.filter_map(|(name, lazy)| Some(&*lazy.entry(name, self)?.value))
    }

    /// The names of all components, in order.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &ComponentName> {
        self.components.0.keys()
    }

    /// The names of the form `PROJECT-SERVICE`, which include all of a project's direct services.
    pub(super) fn names_in(&self, project: &ProjectName) -> Vec<ComponentName> {
        let prefix = format!("{project}-");
        let Ok(first) = prefix.parse::<ComponentName>() else {
            return Vec::new();
        };
        let names = self.components.0.range(first..).map(|(name, _)| name);
        let own = names.take_while(|name| name.as_str().starts_with(&prefix));
        own.cloned().collect()
    }

    /// Components with a nonzero minimum instance count, and those that sleep with their project.
    pub fn kept(&self) -> impl Iterator<Item = &ComponentName> {
        self.components
            .0
            .iter()
            .filter(|(_, lazy)| lazy.has_minimum)
            .map(|(name, _)| name)
    }

    /// A hash of what a running instance depends on: the definition of its component and the
    /// settings, and its last restart. Encrypting stored values does not change it.
    pub fn fingerprint(&self, component: &Component) -> String {
        self.fingerprint_after(component, self.overrides.of(&component.name).restarted)
    }

    /// The fingerprint after the restart at `restarted`.
    pub fn fingerprint_after(&self, component: &Component, restarted: Wall) -> String {
        let hash = self.hash_after(component, restarted);
        let former = self.observations.former_fingerprint(&component.name, &hash);
        former.cloned().unwrap_or(hash)
    }

    /// The fingerprint of a definition that has always been stored as it is now.
    pub(super) fn hash(&self, component: &Component) -> String {
        self.hash_after(component, self.overrides.of(&component.name).restarted)
    }

    fn hash_after(&self, component: &Component, restarted: Wall) -> String {
        let mut mark = self.settings.mark(component);
        if !is_never(&restarted) {
            *mark.get_or_insert_default() += &format!("\nrestarted {}", restarted.0);
        }

        let lazy = self.components.0.get(&component.name);
        let is_current = |parsed: &&Parsed| {
            parsed
                .entry
                .iter()
                .any(|it| std::ptr::eq(&*it.value, component))
        };
        let Some(parsed) = lazy.and_then(|it| it.parsed.get()).filter(is_current) else {
            return component.fingerprint(mark.as_deref());
        };

        let mut known = parsed.hash.lock().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|(hashed, _)| *hashed != mark);
        let (_, hash) =
            known.get_or_insert_with(|| (mark.clone(), component.fingerprint(mark.as_deref())));
        hash.clone()
    }
}
