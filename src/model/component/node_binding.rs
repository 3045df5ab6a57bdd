//! Node bindings: a component is pinned to a node by its data, its published ports or a constraint.
//! A named volume or a host directory exists on one node only.
//!
//! A binding refers to a node ID, so it is unaffected by renames and duplicate names. Bindings are
//! resolved in `node`.

use std::collections::BTreeSet;
use std::path::Path;

use maelstrom_base::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::component::fields::{uncovered, writes_to};
use crate::component::{Component, Kind, UNPINNED, Volume, VolumeKind, Workload};
use crate::constraint::{Constraint, NODE_LABEL};
use crate::volume_move::VolumeAccess;

/// Host paths that expose the host itself instead of storing application data.
const SYSTEM_PATHS: [&str; 8] = [
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/run",
    "/lib/modules",
    "/etc/localtime",
    "/etc/timezone",
];

/// The node to which a component is bound.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBinding {
    pub node: NodeId,
    /// The node's name at binding time, for display.
    pub name: String,
    /// The `node=NAME` constraint that resolved to this node, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named: Option<String>,
    /// The component's volumes on that node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub volumes: BTreeSet<String>,
    /// The host paths on that node that hold the component's data.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub paths: BTreeSet<String>,
}

impl NodeBinding {
    /// Whether the binding records where data is, and so must outlive its component. With a
    /// `node=NAME` constraint, the definition itself says where its host paths are.
    pub fn locates_data(&self) -> bool {
        !self.volumes.is_empty() || (!self.paths.is_empty() && self.named.is_none())
    }

    /// Merges concurrently written bindings, given newest first. Bindings with a different
    /// constraint or unrelated volumes than the newest belong to older definitions and are ignored.
    /// If the rest disagree on the node, the earliest wins, because only its node has the data.
    pub fn read<'a>(siblings: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let siblings = siblings.into_iter();
        let mut bindings: Vec<Self> = siblings
            .filter_map(|bytes| serde_json::from_slice::<Self>(bytes).ok())
            .collect();
        let latest = bindings.first()?.clone();

        bindings.retain(|binding| {
            let shares = !binding.volumes.is_disjoint(&latest.volumes)
                || !binding.paths.is_disjoint(&latest.paths);
            binding.named == latest.named && (binding.named.is_some() || shares)
        });

        let node = bindings.last().map(|earliest| earliest.node);
        let on_earliest_node = bindings
            .into_iter()
            .find(|binding| Some(binding.node) == node);
        Some(on_earliest_node.unwrap_or(latest))
    }
}

impl Component {
    /// Returns the named volumes, including persistent image volumes.
    pub fn named_volumes(&self) -> impl Iterator<Item = &Volume> {
        let volumes = self.volumes.iter().chain(self.persistent_image_volumes());
        volumes.filter(|volume| volume.kind == VolumeKind::Volume)
    }

    /// Returns the custom driver of a named volume.
    pub fn volume_driver(&self, volume: &str) -> Option<&super::engine::VolumeDriver> {
        let Workload::Image(image) = &self.workload else {
            return None;
        };
        image
            .container
            .volume_drivers
            .iter()
            .find(|driver| driver.volume == volume)
    }

    /// Returns the names of the volumes that the component mounts read-write.
    pub fn writable_volumes(&self) -> Vec<String> {
        let writable = self.named_volumes().filter(|volume| !volume.read_only);
        writable.map(|volume| volume.source.clone()).collect()
    }

    /// Returns the image volumes that persist across instances. Empty with multiple instances,
    /// which each get anonymous volumes as in Docker, because two databases must not share files.
    pub fn persistent_image_volumes(&self) -> impl Iterator<Item = &Volume> {
        let persists = self.keeps_image_volumes() && self.max_instances.get() == 1;
        let declared: &[Volume] = if persists { &self.image_volumes } else { &[] };
        uncovered(&self.volumes, declared)
    }

    /// Returns the image volumes of which each replica has its own, and loses when it is replaced.
    pub fn per_replica_image_volumes(&self) -> impl Iterator<Item = &Volume> {
        let is_replicated = self.keeps_image_volumes() && self.max_instances.get() > 1;
        uncovered(&self.volumes, &self.image_volumes).filter(move |_| is_replicated)
    }

    /// Whether a service has several instances even if its image declares a volume.
    pub fn asks_for_replicas(&self) -> bool {
        let is_explicit = self.is_max_set || self.is_global || self.min_instances > 1;
        is_explicit && self.keeps_image_volumes() && self.max_instances.get() > 1
    }

    /// Whether image volumes can persist. Jobs and functions are stateless.
    pub fn keeps_image_volumes(&self) -> bool {
        !matches!(self.kind, Kind::Job | Kind::Function)
    }

    /// Whether the definition asks for instances on several nodes, which each have their own data.
    pub fn spans_nodes(&self) -> bool {
        (self.is_global || self.max_per_node < self.max_instances) && self.named_node().is_none()
    }

    /// Returns the writable volumes that bind the component to one node.
    pub fn kept_volumes(&self) -> BTreeSet<&str> {
        if self.spans_nodes() {
            return BTreeSet::new();
        }
        let written = self.named_volumes().filter(|volume| !volume.read_only);
        written.map(|volume| volume.source.as_str()).collect()
    }

    /// Returns the bind mounts that may hold data of one node, unlike sockets and devices.
    pub fn data_mounts(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| {
            volume.kind == VolumeKind::Bind
                && !volume.has_option(UNPINNED)
                && !is_system_path(Path::new(&volume.source))
                && !self.spans_nodes()
        })
    }

    /// Returns the volume names and absolute host paths whose location can affect placement.
    pub fn data_sources(&self) -> impl Iterator<Item = &str> {
        let mounts = self.named_volumes().chain(self.data_mounts());
        mounts.map(|mount| mount.source.as_str())
    }

    /// Returns the writable host paths that bind the component to one node.
    pub fn kept_paths(&self) -> BTreeSet<&str> {
        let written = self.data_mounts().filter(|volume| !volume.read_only);
        written.map(|volume| volume.source.as_str()).collect()
    }

    /// Whether a volume or a host path binds the component to one node.
    pub fn is_stateful(&self) -> bool {
        !self.kept_volumes().is_empty() || !self.kept_paths().is_empty()
    }

    /// Whether a direct service keeps its project on its node, by data or a `node=NAME` constraint.
    pub fn anchors_project(&self) -> bool {
        let mut bindings = self.home.iter();
        self.is_stateful()
            || self.named_node().is_some()
            || bindings.any(|binding| binding.locates_data())
    }

    /// Whether the component will be bound to the node on which its first instance becomes ready.
    pub fn awaits_binding(&self) -> bool {
        self.home.is_none() && self.is_stateful() && self.named_node().is_none()
    }

    /// Returns the volume names and host paths in which the component keeps data.
    pub fn written_data(&self) -> BTreeSet<&str> {
        let mounts = self.named_volumes().chain(self.data_mounts());
        mounts
            .filter(|mount| !mount.read_only)
            .map(|mount| mount.source.as_str())
            .collect()
    }

    /// Whether this definition's image may have migrated the data of `old` to a format that the image
    /// of `old` cannot read.
    pub fn may_have_upgraded_data(&self, old: &Self) -> bool {
        let (Workload::Image(image), Workload::Image(old_image)) = (&self.workload, &old.workload)
        else {
            return false;
        };
        let is_same_image = image.pinned == old_image.pinned
            && (image.pinned.is_some() || image.reference == old_image.reference);
        self.kind != Kind::Job
            && !is_same_image
            && !self.written_data().is_disjoint(&old.written_data())
    }

    /// Whether instances on one node write to the same volume or host path.
    pub fn has_shared_writes(&self) -> bool {
        writes_to(&self.volumes, &[])
    }

    /// The value of the constraint `node=NAME`.
    pub fn named_node(&self) -> Option<&str> {
        let mut constraints = self.constraints.iter();
        let found = constraints.find(|constraint| constraint.names_node())?;
        Some(found.value.as_str())
    }

    /// Whether a binding, resolved for an earlier definition or for a component sharing a volume,
    /// applies to this definition.
    pub fn matches_binding(&self, binding: &NodeBinding) -> bool {
        if let Some(name) = self.named_node() {
            return binding.named.as_deref() == Some(name);
        }
        let mut shared = self.named_volumes();
        self.is_pinned_by_ports()
            || shared.any(|volume| binding.volumes.contains(&volume.source))
            || self
                .data_mounts()
                .any(|mount| binding.paths.contains(&mount.source))
    }

    /// Whether the component uses a volume that exists on only one node, and that a restore could
    /// therefore take from that node.
    pub fn has_pinned_volume(&self) -> bool {
        match &self.home {
            Some(binding) => !binding.volumes.is_empty() || !self.writable_volumes().is_empty(),
            None => !self.kept_volumes().is_empty(),
        }
    }

    /// Whether a planned binding should be stored: it pins this definition, and is either its first
    /// binding or adds data on the same node.
    pub fn needs_binding(&self, planned: &NodeBinding) -> bool {
        self.named_node().is_none()
            && self.matches_binding(planned)
            && self.home.as_ref().is_none_or(|current| {
                let is_covered = planned.volumes.is_subset(&current.volumes)
                    && planned.paths.is_subset(&current.paths);
                current.node == planned.node && !is_covered
            })
    }

    /// Returns whether `node` may mount this component's volumes.
    pub fn access(&self, node: NodeId) -> VolumeAccess {
        let unknown = self.overrides.is_placement_unknown;
        let all = self.moves.iter().map(|last| last.access(node));
        let all = all.chain(unknown.then_some(VolumeAccess::Pausing));
        all.max().unwrap_or_else(|| {
            // Image volumes are discovered during a start, possibly on another node than they are
            // then bound to. That node must not retry the start.
            let is_elsewhere = self
                .home
                .as_ref()
                .is_some_and(|binding| binding.node != node);
            if is_elsewhere && self.persistent_image_volumes().next().is_some() {
                VolumeAccess::Stale
            } else {
                VolumeAccess::Open
            }
        })
    }

    /// Returns a copy that inherits the `node=NAME` constraint of the earlier definition `before`,
    /// if they share a volume. Omitting the constraint must not separate a component from its data.
    #[must_use]
    pub fn bound_like(&self, before: &Self) -> Self {
        let mut bound = self.clone();
        if let (Some(name), None) = (before.named_node(), self.named_node())
            && !self.kept_volumes().is_disjoint(&before.kept_volumes())
        {
            bound.constraints.push(Constraint::equals(NODE_LABEL, name));
            bound.constraints.sort();
        }
        bound
    }
}

fn is_system_path(path: &Path) -> bool {
    let is_socket = path
        .extension()
        .is_some_and(|extension| extension == "sock" || extension == "socket");
    let is_system = SYSTEM_PATHS.iter().any(|system| path.starts_with(system));
    // udisks mounts removable disks under /run/media.
    is_socket || path.parent().is_none() || (is_system && !path.starts_with("/run/media"))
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

    fn node_binding(named: Option<&str>) -> NodeBinding {
        NodeBinding {
            node: NodeId(1),
            name: "n1".into(),
            named: named.map(str::to_owned),
            volumes: ["data".to_owned()].into(),
            paths: BTreeSet::new(),
        }
    }

    #[test]
    fn component_keeps_the_binding_of_its_volume_until_moved() {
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
            assert_eq!(
                component.matches_binding(&node_binding(None)),
                is_home,
                "{definition}"
            );
        }
        let named = database(&json!({"constraints": ["node=n2"]}));
        assert!(
            named.matches_binding(&node_binding(Some("n2")))
                && !named.matches_binding(&node_binding(Some("n1")))
        );
    }

    #[test]
    fn concurrent_binding_does_not_replace_an_earlier_one() {
        let on = |node, named, volumes: &str| NodeBinding {
            node: NodeId(node),
            volumes: volumes.split_whitespace().map(str::to_owned).collect(),
            ..node_binding(named)
        };
        let n1 = Some("n1");
        let n2 = Some("n2");
        for (earlier, later, is_kept) in [
            (on(1, None, "data"), on(2, None, "data"), true),
            (on(1, n1, ""), on(2, n1, ""), true),
            (on(1, None, "data"), on(1, None, "data more"), false),
            (on(1, None, "data"), on(2, None, "other"), false),
            (on(1, None, "data"), on(2, n2, "data"), false),
            (on(1, n1, "data"), on(2, n2, "data"), false),
        ] {
            let siblings = [&later, &earlier].map(|binding| json!(binding).to_string());
            let read = NodeBinding::read(siblings.iter().map(String::as_bytes));
            let wanted = if is_kept { earlier } else { later };
            assert_eq!(read, Some(wanted), "{siblings:?}");
        }
    }

    #[test]
    fn only_data_on_one_node_bind_a_component() {
        assert_eq!(database(&json!({})).kept_volumes(), ["data"].into());
        for pinned in [
            json!({"max": 3}),
            json!({"volumes": ["/srv:/data"]}),
            json!({"volumes": ["/devel:/data"], "max": 3}),
        ] {
            assert!(database(&pinned).is_stateful(), "{pinned}");
        }
        for free in [
            json!({"volumes": []}),
            json!({"volumes": ["data:/data:ro", "/srv:/srv:ro"]}),
            json!({"volumes": ["/home/me/docker.sock:/a", "/dev/dri:/b", "/run/dbus:/c"]}),
            json!({"volumes": [{"source": "/nfs", "target": "/a", "options": "unpinned"}]}),
            json!({"max": 3, "instances": {"per_node": 1}}),
            json!({"max": null, "instances": {"global": true}, "volumes": ["data:/a", "/srv:/b"]}),
        ] {
            assert!(!database(&free).is_stateful(), "{free}");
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
