//! Registry rows for node bindings. Stored separately from definitions because, like volumes, they
//! outlive their component.
//!
//! `node::home` selects the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Definitions, Rows, json_row, values, volume_claims};
use crate::base::hash::hash64;
use crate::base::id::{ComponentName, NodeId};
use crate::crdt::{Kind, Register, Write};
use crate::model::Component;
use crate::model::component::Home;
use crate::registry::audit::AuditEntry;
use crate::registry::catalog::Catalog;
use crate::registry::edit::{Edit, EditError, Edited};

mod group;

pub(crate) use group::Group;

/// Node bindings by component, indexed by volume so that an update need not scan up to 100,000
/// components.
#[derive(Debug, Default)]
pub(crate) struct HomeRows {
    all: BTreeMap<ComponentName, Arc<Home>>,
    /// Components by bound volume.
    having: ByVolume,
    /// Components by mounted volume.
    mounting: ByVolume,
    /// Components whose binding may have changed since the last announcement.
    changed: BTreeSet<ComponentName>,
}

type ByVolume = BTreeMap<String, BTreeSet<ComponentName>>;

impl Rows for HomeRows {
    const KIND: Kind = Kind::HOME;
    type Name = ComponentName;
    type Value = Home;

    fn read(_: &ComponentName, register: &Register) -> Option<Home> {
        register.winner().and_then(|_| Home::read(values(register)))
    }

    fn set(definitions: &mut Definitions, name: ComponentName, home: Option<Home>) {
        for name in definitions.homes.insert(name, home) {
            definitions.components.parse_again(&name);
            definitions.homes.changed.insert(name);
        }
    }

    fn announce(catalog: &Catalog, _: ComponentName, changed: &mut Vec<ComponentName>) {
        catalog.note(|definitions| changed.extend(definitions.homes.take_changed()));
    }
}

/// Binds a component to a node. `from` is the node to which it was bound.
pub(crate) fn bind(name: ComponentName, from: Option<NodeId>, home: Home) -> Edit {
    Edit::new(move |definitions, _| {
        let component = definitions.require_component(&name)?;
        if component.home.as_ref().map(|home| home.node) != from {
            // Lost the race to another node, or the definition changed.
            return Ok(Edited::default());
        }
        let mut writes = volume_claims::follow(definitions, component, home.node)?;
        writes.extend(definitions.homes.replaced(&name, &home)?);
        let edited = Edited::of(writes);
        let text = match from {
            // No audit entry: the user chose this node with a constraint.
            _ if home.volumes.is_empty() => return Ok(edited),
            Some(from) => format!(
                "it stays on node {}, the machine of the removed node {from}: its volume is there",
                home.name
            ),
            None => format!("it stays on node {}, which has its volume", home.name),
        };
        Ok(edited.logged(AuditEntry::put(definitions, &name, text)))
    })
}

/// Builds the writes for a backup restore. Drops bindings made by node name, since another machine
/// may reuse the name, unless the component has since claimed volumes there.
pub(crate) fn restored(definitions: &Definitions) -> Result<Vec<Write>, EditError> {
    let homes = definitions.homes.iter();
    let writes = homes
        .filter(|(_, home)| home.volumes.is_empty())
        .map(|(name, home)| {
            let volumes = definitions
                .component(name)
                .into_iter()
                .flat_map(|entry| entry.value.writable_volumes())
                .filter(|volume| definitions.volume_claims.is_bound(home.node, volume))
                .collect();
            let home = Home {
                volumes,
                ..home.clone()
            };
            write(name, (!home.volumes.is_empty()).then_some(&home))
        });
    writes.collect()
}

/// Name infix of rows that record the location of volumes a component no longer mounts.
const FORMER: &str = "-former-";

/// Extracts the component name from a row name.
pub(crate) fn component_of(row: &ComponentName) -> &str {
    let name = row.as_str();
    name.rsplit_once(FORMER).map_or(name, |(name, _)| name)
}

impl HomeRows {
    /// Builds the writes that replace a component's binding. Volumes dropped from it get their own
    /// row, so that remounting them does not create empty volumes on another node.
    pub(super) fn replaced(
        &self,
        name: &ComponentName,
        home: &Home,
    ) -> Result<Vec<Write>, EditError> {
        let mut writes = vec![write(name, Some(home))?];
        if let Some(before) = self
            .own(name)
            .filter(|one| !one.volumes.is_subset(&home.volumes))
        {
            let former = Home {
                named: None,
                volumes: &before.volumes - &home.volumes,
                ..before.clone()
            };
            let hash = hash64(&json_row(&former).bytes) as u32;
            // A name has 60 bytes at most.
            if let Ok(row) = format!("{:.44}{FORMER}{hash:08x}", name.as_str()).parse() {
                writes.push(write(&row, Some(&former))?);
            }
        }
        Ok(writes)
    }

    /// Marks a component as changed for the next announcement.
    pub(super) fn note_changed(&mut self, name: ComponentName) {
        self.changed.insert(name);
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<ComponentName> {
        std::mem::take(&mut self.changed)
    }

    /// Replaces a component's binding. Returns the affected components: itself and those mounting
    /// its volumes.
    fn insert(&mut self, name: ComponentName, home: Option<Home>) -> BTreeSet<ComponentName> {
        let before = self.all.remove(&name);
        let before = before.iter().flat_map(|home| &home.volumes);
        let after = home.iter().flat_map(|home| &home.volumes);
        replace(&mut self.having, &name, before.clone(), after.clone());
        let mounting = before.chain(after);
        let mounting = mounting.filter_map(|volume| self.mounting.get(volume));
        let mut concerned: BTreeSet<ComponentName> = mounting.flatten().cloned().collect();
        if let Some(home) = home {
            self.all.insert(name.clone(), Arc::new(home));
        }
        concerned.insert(name);
        concerned
    }

    /// Replaces the volumes that the definition of a component mounts.
    pub(super) fn set_mounts(
        &mut self,
        component: &ComponentName,
        before: &[String],
        after: &[String],
    ) {
        replace(&mut self.mounting, component, before, after);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ComponentName, &Home)> {
        self.all.iter().map(|(name, home)| (name, &**home))
    }

    /// Returns the component's own binding, ignoring inherited ones.
    pub(super) fn own(&self, name: &ComponentName) -> Option<&Home> {
        self.all.get(name).map(|home| &**home)
    }

    /// Iterates over the bindings that include `volume`, with their row names.
    pub(crate) fn having(&self, volume: &str) -> impl Iterator<Item = (ComponentName, Arc<Home>)> {
        let rows = self.having.get(volume).into_iter().flatten();
        rows.filter_map(|row| Some((row.clone(), Arc::clone(self.all.get(row)?))))
    }

    /// Whether any component mounts `volume` or has it in its binding.
    pub(crate) fn has_users(&self, volume: &str) -> bool {
        self.having.contains_key(volume) || self.mounting.contains_key(volume)
    }

    /// Returns the nodes holding volumes, with their recorded names.
    pub(crate) fn by_node(&self) -> BTreeMap<NodeId, String> {
        let homes = self.all.values().filter(|home| !home.volumes.is_empty());
        homes.map(|home| (home.node, home.name.clone())).collect()
    }

    /// Returns the components that may be bound to `nodes`, directly or through a shared volume.
    pub(crate) fn on(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<ComponentName> {
        let there = self.iter().filter(|(_, home)| nodes.contains(&home.node));
        let concerned = there.flat_map(|(name, home)| {
            let volumes = home.volumes.iter();
            let mounting = volumes.filter_map(move |volume| self.mounting.get(volume));
            mounting.flatten().chain([name])
        });
        concerned.cloned().collect()
    }

    /// Builds the writes that move all bindings from `from` to `to`.
    pub(crate) fn moved(&self, from: NodeId, to: NodeId) -> Result<Vec<Write>, EditError> {
        let there = self.iter().filter(|(_, home)| home.node == from);
        let moved = there.map(|(name, home)| {
            let home = Home {
                node: to,
                ..home.clone()
            };
            write(name, Some(&home))
        });
        moved.collect()
    }

    /// Builds the writes that remove `volume` from bindings to `node`. Other bindings remain, since
    /// a down node may still hold the data.
    pub(super) fn without(&self, volume: &str, node: NodeId) -> Result<Vec<Write>, EditError> {
        let there = self.iter().filter(|(_, home)| home.node == node);
        let having = there.filter(|(_, home)| home.volumes.contains(volume));
        let writes = having.map(|(name, home)| {
            let mut home = home.clone();
            home.volumes.remove(volume);
            let is_bound = !home.volumes.is_empty() || home.named.is_some();
            write(name, is_bound.then_some(&home))
        });
        writes.collect()
    }

    /// Returns a component's effective binding: its own, or one inherited through a shared volume
    /// known to exist on only one node.
    pub(crate) fn of(&self, component: &Component) -> Option<Arc<Home>> {
        let is_home = |home: &&Arc<Home>| component.has_home(home);
        let own = self.all.get(&component.name);
        if let Some(own) = own.filter(is_home) {
            return Some(Arc::clone(own));
        }
        if component.volumes.is_empty() || component.named_node().is_some() {
            return None;
        }
        let volumes = component.named_volumes();
        let having = volumes.filter_map(|volume| self.having.get(&volume.source));
        let homes = having.flatten().filter_map(|name| self.all.get(name));
        let mut shared = homes.filter(is_home);
        let first = shared.next()?;
        let is_only = shared.all(|other| other.node == first.node);
        is_only.then(|| Arc::clone(first))
    }
}

/// Updates a component's entries in a by-volume index.
fn replace<'a>(
    components: &mut ByVolume,
    name: &ComponentName,
    before: impl IntoIterator<Item = &'a String>,
    after: impl IntoIterator<Item = &'a String>,
) {
    for volume in before {
        if let Some(names) = components.get_mut(volume) {
            names.remove(name);
            if names.is_empty() {
                components.remove(volume);
            }
        }
    }
    for volume in after {
        let names = components.entry(volume.clone()).or_default();
        names.insert(name.clone());
    }
}

/// Builds the write for a component's binding. `None` deletes it.
pub(super) fn write(name: &ComponentName, home: Option<&Home>) -> Result<Write, EditError> {
    HomeRows::write(name, home.map(json_row))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn component(name: &str, more: &Value) -> Component {
        let mut doc = json!({"image": "postgres:16"});
        let fields = doc.as_object_mut().expect("an object");
        fields.extend(more.as_object().cloned().expect("an object"));
        Component::parse(&name.parse().expect("a name"), &doc).expect("a component")
    }

    fn home(node: u64, volume: &str) -> Option<Home> {
        Some(Home {
            node: NodeId(node),
            name: format!("n{node}"),
            named: None,
            volumes: [volume.to_owned()].into(),
        })
    }

    #[test]
    fn a_volume_of_an_earlier_definition_keeps_its_home() {
        let (mut homes, name) = (HomeRows::default(), "db".parse().expect("a name"));
        homes.insert(ComponentName::clone(&name), home(1, "old"));
        let writes = homes.replaced(&name, &home(2, "new").expect("a home"));
        for write in writes.expect("possible") {
            let row: ComponentName = write.key.name().parse().expect("a name");
            assert_eq!(component_of(&row), "db");
            homes.insert(
                row,
                serde_json::from_slice(&write.row.expect("a row").bytes).ok(),
            );
        }
        for (volume, node) in [("old:/data", 1), ("new:/data", 2)] {
            let found = homes.of(&component("db", &json!({"volumes": [volume]})));
            assert_eq!(found.map(|home| home.node), Some(NodeId(node)), "{volume}");
        }
    }

    #[test]
    fn who_uses_the_volume_of_another_component_has_the_same_home() {
        let mut homes = HomeRows::default();
        homes.insert("db".parse().expect("a name"), home(1, "data"));
        let of = |homes: &HomeRows, name: &str, more: &Value| {
            homes.of(&component(name, more)).map(|home| home.node.0)
        };
        let written = json!({"volumes": ["data:/data"]});
        let read = json!({"volumes": ["data:/data:ro"], "kind": "job"});
        let many = json!({"volumes": ["data:/data"], "max": 3});
        let elsewhere = json!({"volumes": ["data:/data"], "constraints": ["node=n2"]});
        assert_eq!(of(&homes, "db", &written), Some(1));
        assert_eq!(of(&homes, "backup", &read), Some(1));
        assert_eq!(of(&homes, "cache", &many), Some(1));
        assert_eq!(of(&homes, "db", &many), Some(1), "it has data there");
        assert_eq!(of(&homes, "db", &elsewhere), None);

        // Volumes on different nodes may have the same name.
        homes.insert("db2".parse().expect("a name"), home(2, "data"));
        assert_eq!(of(&homes, "db2", &written), Some(2));
        assert_eq!(of(&homes, "backup", &read), None);
    }

    #[test]
    fn a_change_of_a_home_concerns_who_mounts_its_volumes() {
        let name = |text: &str| text.parse::<ComponentName>().expect("a name");
        let volume = |text: &str| [text.to_owned()];
        let mut homes = HomeRows::default();
        homes.set_mounts(&name("backup"), &[], &volume("data"));
        homes.set_mounts(&name("cache"), &[], &volume("other"));
        assert!(homes.has_users("other") && !homes.has_users("third"));
        let both = BTreeSet::from([name("backup"), name("db")]);
        assert_eq!(homes.insert(name("db"), home(1, "data")), both);
        assert_eq!(homes.on(&[NodeId(1)].into()), both);
        assert_eq!(homes.insert(name("db"), None), both);
        homes.set_mounts(&name("backup"), &volume("data"), &[]);
        let alone = homes.insert(name("db"), home(1, "data"));
        assert_eq!(alone, BTreeSet::from([name("db")]));
    }

    #[test]
    fn a_volume_that_was_removed_from_one_node_still_binds_to_another() {
        let mut homes = HomeRows::default();
        homes.insert("db".parse().expect("a name"), home(1, "data"));
        homes.insert("other".parse().expect("a name"), home(1, "files"));
        // This node may be down and hold all of the component's data.
        homes.insert("db2".parse().expect("a name"), home(2, "data"));
        let removed = homes.without("data", NodeId(1)).expect("rows");
        let rows = removed.iter().map(|write| (write.key.name(), &write.row));
        assert_eq!(rows.collect::<Vec<_>>(), [("db", &None)]);
    }

    #[test]
    fn what_is_bound_to_a_node_can_be_bound_to_its_copy() {
        let mut homes = HomeRows::default();
        homes.insert("db".parse().expect("a name"), home(1, "data"));
        homes.insert("other".parse().expect("a name"), home(2, "data"));
        let moved = homes.moved(NodeId(1), NodeId(3)).expect("rows");
        let rows = moved.iter().map(|write| {
            let bytes = &write.row.as_ref().expect("a home").bytes;
            let home: Home = serde_json::from_slice(bytes).expect("a home");
            (write.key.name().to_owned(), home.node)
        });
        assert_eq!(rows.collect::<Vec<_>>(), [("db".to_owned(), NodeId(3))]);
    }
}
