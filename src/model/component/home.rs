//! The home of a component: the node to which its data, or a constraint of its author, bind it. A named
//! volume exists on one node only.
//!
//! A home is a node's ID, so it stays what it is when machines are renamed or share a name. Knows
//! nothing of where anything runs; `node::home` finds the home.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;
use crate::model::component::fields::{uncovered, writes_to};
use crate::model::component::{Component, Kind, Volume, VolumeKind, Workload};
use crate::model::constraint::{Constraint, NODE};
use crate::model::volume_move::Access;

/// The node to which a component is bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    pub node: NodeId,
    /// The name that the node had then, for people.
    pub name: String,
    /// The constraint `node=NAME` that meant this node, if that is the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named: Option<String>,
    /// The volumes that the component has there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes: BTreeSet<String>,
}

impl Home {
    /// Reads the copies of one row that were written at the same time, the latest first. If they
    /// disagree about the node, the earliest one is right: the later ones were written without knowing
    /// of it, and their nodes do not have its data. A copy with another constraint or other volumes
    /// belongs to another definition, and there the latest counts, as of the definitions.
    pub fn read<'a>(copies: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let copies = copies.into_iter();
        let homes = copies.filter_map(|bytes| serde_json::from_slice::<Self>(bytes).ok());
        let mut homes: Vec<Self> = homes.collect();
        let latest = homes.first()?.clone();
        homes.retain(|home| {
            let shares = !home.volumes.is_disjoint(&latest.volumes);
            home.named == latest.named && (home.named.is_some() || shares)
        });
        let node = homes.last().map(|earliest| earliest.node);
        let there = homes.into_iter().find(|home| Some(home.node) == node);
        Some(there.unwrap_or(latest))
    }
}

impl Component {
    /// The volumes that it mounts by a name, also those that belong to it because of its image.
    pub fn named_volumes(&self) -> impl Iterator<Item = &Volume> {
        let volumes = self.volumes.iter().chain(self.kept_image_volumes());
        volumes.filter(|volume| volume.kind == VolumeKind::Volume)
    }

    /// The names of the volumes that it mounts read-write.
    pub fn writable_volumes(&self) -> Vec<String> {
        let writable = self.named_volumes().filter(|volume| !volume.read_only);
        writable.map(|volume| volume.source.clone()).collect()
    }

    /// The volumes of its image that belong to the component and outlive its instances. With several
    /// instances, each has volumes of its own, as in Docker: two databases must not share their files.
    pub fn kept_image_volumes(&self) -> impl Iterator<Item = &Volume> {
        let volumes = uncovered(&self.volumes, &self.image_volumes);
        volumes.filter(|_| self.keeps_image_volumes() && self.max_instances.get() == 1)
    }

    /// Whether the volumes that an image declares are kept at all: a job or a function leaves nothing
    /// behind.
    pub fn keeps_image_volumes(&self) -> bool {
        !matches!(self.kind, Kind::Job | Kind::Function)
    }

    /// The volumes whose data bind the component to one node. Several instances have a volume each, on
    /// their own nodes, unless another component shares it.
    pub fn kept_volumes(&self) -> BTreeSet<&str> {
        let is_one = self.max_instances.get() == 1 || self.named_node().is_some();
        let written = self.named_volumes().filter(|volume| !volume.read_only);
        let written = written.filter(|_| is_one);
        written.map(|volume| volume.source.as_str()).collect()
    }

    /// Whether it may have converted its volumes to a format that the image of `old` cannot read.
    pub fn may_have_upgraded_data(&self, old: &Self) -> bool {
        let (Workload::Image(new), Workload::Image(old)) = (&self.workload, &old.workload) else {
            return false;
        };
        self.kind != Kind::Job
            && writes_to(&self.volumes, &self.image_volumes)
            && (&new.reference, &new.pinned) != (&old.reference, &old.pinned)
    }

    /// Whether it may write to a folder of its host.
    pub fn writes_to_host(&self) -> bool {
        let mut volumes = self.volumes.iter();
        volumes.any(|volume| volume.kind == VolumeKind::Bind && !volume.read_only)
    }

    /// The value of the constraint `node=NAME`.
    pub fn named_node(&self) -> Option<&str> {
        let mut constraints = self.constraints.iter();
        let found = constraints.find(|one| one.names_node())?;
        Some(found.value.as_str())
    }

    /// Whether this home, which was found for an earlier definition or for another component with the
    /// same volume, is also that of this definition.
    pub fn has_home(&self, home: &Home) -> bool {
        if let Some(name) = self.named_node() {
            return home.named.as_deref() == Some(name);
        }
        let mut shared = self.named_volumes();
        shared.any(|volume| home.volumes.contains(&volume.source))
    }

    /// Whether a node may mount its volumes.
    pub fn access(&self, node: NodeId) -> Access {
        let all = self.moves.iter().map(|last| last.access(node));
        all.max().unwrap_or_default()
    }

    /// The same component, with the constraint `node=NAME` of an earlier definition if both have a
    /// volume in common. Omitting the constraint must not separate a component from its data.
    #[must_use]
    pub fn bound_like(&self, before: &Self) -> Self {
        let mut bound = self.clone();
        if let (Some(name), None) = (before.named_node(), self.named_node())
            && !self.kept_volumes().is_disjoint(&before.kept_volumes())
        {
            bound.constraints.push(Constraint {
                key: NODE.to_owned(),
                value: name.to_owned(),
                equal: true,
            });
            bound.constraints.sort();
        }
        bound
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn database(more: &serde_json::Value) -> Component {
        let mut doc = json!({"image": "postgres:16", "max": 1, "volumes": ["data:/data"]});
        let fields = doc.as_object_mut().expect("an object");
        fields.extend(more.as_object().cloned().unwrap_or_default());
        Component::parse(&"db".parse().expect("a name"), &doc).expect("a component")
    }

    fn home(named: Option<&str>) -> Home {
        Home {
            node: NodeId(1),
            name: "n1".into(),
            named: named.map(str::to_owned),
            volumes: ["data".to_owned()].into(),
        }
    }

    #[test]
    fn a_component_has_the_home_of_its_volume_until_it_is_moved() {
        for (definition, is_home) in [
            (json!({}), true),
            (json!({"env": {"A": "1"}}), true),
            (json!({"constraints": ["node!=n1"]}), true),
            (json!({"constraints": ["node=n2"]}), false),
            (json!({"volumes": ["other:/data"]}), false),
            (json!({"volumes": ["/srv:/data"]}), false),
            (json!({"max": 3}), true),
            (json!({"max": 3, "volumes": ["data:/data:ro"]}), true),
        ] {
            let component = database(&definition);
            assert_eq!(component.has_home(&home(None)), is_home, "{definition}");
        }
        let named = database(&json!({"constraints": ["node=n2"]}));
        assert!(named.has_home(&home(Some("n2"))) && !named.has_home(&home(Some("n1"))));
    }

    #[test]
    fn a_home_that_was_found_without_knowing_of_an_earlier_one_does_not_replace_it() {
        let on = |node, named, volumes: &str| Home {
            node: NodeId(node),
            volumes: volumes.split_whitespace().map(str::to_owned).collect(),
            ..home(named)
        };
        let (n1, n2) = (Some("n1"), Some("n2"));
        for (earlier, later, is_kept) in [
            (on(1, None, "data"), on(2, None, "data"), true),
            (on(1, n1, ""), on(2, n1, ""), true),
            (on(1, None, "data"), on(1, None, "data more"), false),
            (on(1, None, "data"), on(2, None, "other"), false),
            (on(1, None, "data"), on(2, n2, "data"), false),
            (on(1, n1, "data"), on(2, n2, "data"), false),
        ] {
            let copies = [&later, &earlier].map(|one| json!(one).to_string());
            let read = Home::read(copies.iter().map(String::as_bytes));
            let wanted = if is_kept { earlier } else { later };
            assert_eq!(read, Some(wanted), "{copies:?}");
        }
    }

    #[test]
    fn only_data_on_one_node_bind_a_component() {
        assert_eq!(database(&json!({})).kept_volumes(), ["data"].into());
        for free in [
            json!({"volumes": []}),
            json!({"volumes": ["/srv:/data"]}),
            json!({"volumes": ["data:/data:ro"]}),
            json!({"max": 3}),
        ] {
            assert!(database(&free).kept_volumes().is_empty(), "{free}");
        }
    }

    #[test]
    fn a_put_keeps_the_node_constraint_while_a_volume_remains() {
        let before = database(&json!({"constraints": ["node=n1"]}));
        let named = |definition| {
            let bound = database(&definition).bound_like(&before);
            bound.named_node().map(str::to_owned)
        };
        assert_eq!(named(json!({})).as_deref(), Some("n1"));
        assert_eq!(
            named(json!({"constraints": ["node=n2"]})).as_deref(),
            Some("n2")
        );
        assert_eq!(named(json!({"volumes": ["other:/data"]})), None);
    }
}
