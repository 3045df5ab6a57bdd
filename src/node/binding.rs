//! Resolves a component's node binding: the node that has its volumes or matches its `node=NAME`
//! constraint. Once resolved, only the node ID matters.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use maelstrom_base::id::NodeId;
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_model::volume_move::VolumeAccess;

use super::status::{NodeInfo, StatusView};

mod choice;
mod direct;
mod project;
mod project_node;
mod shared;

pub use choice::{Host, Hosts, NoNode, NodeChoice};
pub use direct::{is_project_fixed, relocate};
pub use project::{DataLocations, ProjectPlacement, combined_needs};
pub use project_node::ProjectNode;
pub use shared::{SharedVolumeUsers, VolumeNodeConflict};

/// A copy of the known nodes, for resolving bindings.
#[derive(Debug, Clone, Copy)]
pub struct NodeDirectory<'a> {
    pub status: &'a StatusView,
    /// Names of all peers, including those that are down.
    pub names: &'a BTreeMap<NodeId, String>,
    /// Permanently removed nodes.
    pub removed: &'a BTreeSet<NodeId>,
}

impl NodeDirectory<'_> {
    /// Returns a component's new binding, or `None` if it is unchanged or not needed.
    ///
    /// Data on a removed node exists nowhere else. The component therefore waits until the same
    /// machine rejoins or an operator rebinds it.
    pub fn new_binding(&self, component: &Component) -> Option<NodeBinding> {
        if let (Some(binding), None) = (&component.home, component.named_node())
            && component.is_stateful()
            && component.locality().is_colocated()
            && !binding.locates_data()
        {
            // The data of a direct service is created on the node of its project.
            return Some(self.binding_for(component, binding.node));
        }

        if component.home.is_some() || component.named_node().is_some() {
            return self.initial_binding(component);
        }
        if !component.is_stateful() {
            return None;
        }

        // Bind to the node that serves the component. Existing volumes indicate the right node only
        // before the first start, because starting an instance creates them.
        let serving = self.serving(component).next();
        serving.map(|node| self.binding_for(component, node))
    }

    /// Resolves the binding of a component that has no instances yet.
    pub fn initial_binding(&self, component: &Component) -> Option<NodeBinding> {
        let node = match (&component.home, component.named_node()) {
            (Some(binding), _)
                if self.removed.contains(&binding.node) && !binding.volumes.is_empty() =>
            {
                self.successor(binding)?
            }
            // Data in a bind mount cannot be detected, so only an operator may rebind such a
            // component.
            (Some(binding), Some(name))
                if self.removed.contains(&binding.node) && component.kept_paths().is_empty() =>
            {
                self.named_by(component, name)?
            }
            (Some(_), _) => return None,
            (None, Some(name)) => self.named_by(component, name)?,
            (None, None) => self.node_with_volumes(&component.kept_volumes())?,
        };
        Some(self.binding_for(component, node))
    }

    fn binding_for(&self, component: &Component, node: NodeId) -> NodeBinding {
        let had = |volume: &&str| {
            component
                .home
                .iter()
                .any(|binding| binding.volumes.contains(*volume))
        };
        let mounted = component
            .named_volumes()
            .map(|volume| volume.source.as_str());
        let volumes = component
            .kept_volumes()
            .into_iter()
            .chain(mounted.filter(had));

        let paths = component.data_mounts().filter(|mount| {
            let mut bindings = component.home.iter();
            !mount.read_only || bindings.any(|binding| binding.paths.contains(&mount.source))
        });

        NodeBinding {
            node,
            name: self.name(node).unwrap_or_else(|| node.to_string()),
            named: component.named_node().map(str::to_owned),
            volumes: volumes.map(str::to_owned).collect(),
            paths: paths.map(|mount| mount.source.clone()).collect(),
        }
    }

    /// Returns the bound node's current name, falling back to its name at binding time.
    pub fn name_of(&self, binding: &NodeBinding) -> String {
        self.name(binding.node)
            .unwrap_or_else(|| binding.name.clone())
    }

    /// The nodes with this name or ID.
    pub fn named(&self, name: &str) -> BTreeSet<NodeId> {
        let live = self
            .status
            .nodes
            .iter()
            .map(|(node, info)| (*node, info.name.as_str()));
        let known = self
            .names
            .iter()
            .filter(|(node, _)| !self.status.nodes.contains_key(node))
            .map(|(node, name)| (*node, name.as_str()));

        let all = live
            .chain(known)
            .filter(|(node, _)| !self.removed.contains(node));
        let found = all.filter(|(node, known)| *known == name || node.to_string() == name);
        found.map(|(node, _)| node).collect()
    }

    /// Resolves a `node=NAME` constraint. If the name is ambiguous, picks the node where the
    /// component serves or has its volumes.
    ///
    /// A node that a move or a restore has taken the volumes from stands for their new node, so that a
    /// rollback to an earlier constraint keeps the component with its data.
    fn named_by(&self, component: &Component, name: &str) -> Option<NodeId> {
        let named = self.named(name);
        let volumes = component.kept_volumes();
        let serving = || only(self.serving(component).filter(|node| named.contains(node)));
        let holders = || {
            self.node_with_volumes(&volumes)
                .filter(|node| named.contains(node))
        };
        let node = only(named.iter().copied())
            .or_else(serving)
            .or_else(holders)?;

        let moved_to = component
            .moves
            .iter()
            .filter(|last| last.access(node) == VolumeAccess::Stale)
            .map(|last| last.holder())
            .find(|holder| !self.removed.contains(holder));
        Some(moved_to.unwrap_or(node))
    }

    fn serving(&self, component: &Component) -> impl Iterator<Item = NodeId> {
        let loads = self.status.loads.get(&component.name).into_iter().flatten();
        let serving = loads.filter(|(_, load)| load.ready > 0);
        serving.map(|(node, _)| *node)
    }

    /// Returns the unique node that already has all these volumes, so that a component does not
    /// start without its data.
    fn node_with_volumes(&self, volumes: &BTreeSet<&str>) -> Option<NodeId> {
        let has_all = |info: &NodeInfo| volumes.iter().all(|name| info.volumes.contains(*name));
        let nodes = self.status.nodes.iter();
        let holders = nodes.filter(|(_, info)| !volumes.is_empty() && has_all(info));
        only(holders.map(|(node, _)| *node))
    }

    /// Returns the unique node that appears to be the bound machine under a new ID.
    fn successor(&self, binding: &NodeBinding) -> Option<NodeId> {
        let is_successor = |info: &NodeInfo| {
            info.formerly.contains(&binding.node) && binding.volumes.is_subset(&info.volumes)
        };
        let nodes = self.status.nodes.iter();
        only(
            nodes
                .filter(|(_, info)| is_successor(info))
                .map(|(node, _)| *node),
        )
    }

    /// The name of a node, if it is still known.
    pub fn name(&self, node: NodeId) -> Option<String> {
        let info = self.status.nodes.get(&node);
        let name = info
            .map(|info| &info.name)
            .or_else(|| self.names.get(&node));
        name.cloned()
    }
}

/// Infers from a machine's volumes which removed node IDs it formerly had. Nodes in `met` were
/// alive at the same time, so they are different machines and the volumes at most copies.
pub fn infer_former_ids<'a>(
    bindings: impl IntoIterator<Item = &'a NodeBinding>,
    removed: &BTreeSet<NodeId>,
    met: &BTreeSet<NodeId>,
    volumes: &BTreeSet<String>,
) -> BTreeSet<NodeId> {
    let is_here = |binding: &&NodeBinding| {
        let is_lost = removed.contains(&binding.node) && !met.contains(&binding.node);
        is_lost && !binding.volumes.is_empty() && binding.volumes.is_subset(volumes)
    };
    let bindings = bindings.into_iter().filter(is_here);
    bindings.map(|binding| binding.node).collect()
}

/// Whether two mount sources share data: the same volume, or equal or nested host paths.
pub fn overlaps(path: &str, other: &str) -> bool {
    Path::new(path).starts_with(other) || Path::new(other).starts_with(path)
}

/// Returns the iterator's only item, or `None` if it has none or several.
fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

#[cfg(test)]
mod tests {
    use maelstrom_model::volume_move::VolumeMove;
    use maelstrom_placement::{PlacementSummary, Planner, PlannerInput};
    use serde_json::{Value, json};

    use super::*;
    use crate::status::{ComponentLoad, node_of};

    /// Test cluster with live, down and removed nodes.
    struct TestCluster {
        status: StatusView,
        names: BTreeMap<NodeId, String>,
        removed: BTreeSet<NodeId>,
    }

    impl TestCluster {
        /// Each entry of `nodes` is (name, volume if any, is alive).
        fn new(nodes: &[(&str, &str, bool)]) -> Self {
            let mut status = StatusView::default();
            let mut names = BTreeMap::new();
            for (id, (name, volume, is_alive)) in (1..).map(NodeId).zip(nodes) {
                names.insert(id, (*name).to_owned());
                let info = NodeInfo {
                    name: (*name).to_owned(),
                    runtime: "docker".into(),
                    serves_sources: true,
                    memory: 1 << 30,
                    volumes: volume.split_whitespace().map(str::to_owned).collect(),
                    ..NodeInfo::default()
                };
                if *is_alive {
                    status.nodes.insert(id, info);
                }
            }
            Self {
                status,
                names,
                removed: BTreeSet::new(),
            }
        }

        fn places(&self) -> NodeDirectory<'_> {
            NodeDirectory {
                status: &self.status,
                names: &self.names,
                removed: &self.removed,
            }
        }

        fn serves(mut self, component: &Component, node: u64) -> Self {
            let load = ComponentLoad {
                ready: 1,
                ..ComponentLoad::default()
            };
            self.status
                .set_load(&component.name, NodeId(node), Some(load));
            self
        }

        fn without(mut self, node: u64) -> Self {
            self.removed.insert(NodeId(node));
            self
        }

        /// Returns the component's new bound node, if it changes.
        fn binding_for(&self, component: &Component) -> Option<u64> {
            let binding = self.places().new_binding(component)?;
            Some(binding.node.0)
        }
    }

    fn component(more: &Value) -> Component {
        let mut doc = json!({"image": "postgres:16"});
        let fields = doc.as_object_mut().expect("an object");
        fields.extend(more.as_object().cloned().expect("an object"));
        Component::parse(&"db".parse().expect("a name"), &doc).expect("a component")
    }

    fn database() -> Component {
        component(&json!({"volumes": ["data:/data"]}))
    }

    fn named(node: &str) -> Component {
        component(&json!({"constraints": [format!("node={node}")]}))
    }

    /// Returns the component with its binding resolved in this cluster.
    fn with_binding(mut component: Component, cluster: &TestCluster) -> Component {
        let directory = cluster.places();
        let binding = directory
            .new_binding(&component)
            .or_else(|| directory.initial_binding(&component));
        component.home = Some(binding.expect("a home").into());
        component
    }

    #[test]
    fn database_binds_to_its_serving_node_or_existing_volume() {
        let cluster = TestCluster::new(&[("debian", "", true), ("debian", "", true)]);
        assert_eq!(cluster.binding_for(&database()), None);
        assert_eq!(
            cluster.serves(&database(), 2).binding_for(&database()),
            Some(2)
        );
        let cluster = TestCluster::new(&[("n1", "", true), ("n2", "old data", true)]);
        let first = cluster
            .places()
            .initial_binding(&database())
            .map(|binding| binding.node.0);
        assert_eq!(first, Some(2), "it must not start empty");
        assert_eq!(
            cluster.binding_for(&database()),
            None,
            "it may be starting elsewhere"
        );
        let cache = component(&json!({"instances": {"global": true}, "volumes": ["data:/data"]}));
        assert_eq!(cluster.serves(&cache, 1).binding_for(&cache), None);
        let cluster = TestCluster::new(&[("n1", "data", true), ("n2", "data", true)]);
        let first = cluster.places().initial_binding(&database());
        assert_eq!(first, None, "who knows which is right");
        let database = with_binding(database(), &cluster.serves(&database(), 1));
        let cluster = TestCluster::new(&[("new", "data", true), ("n1", "data", true)]);
        assert_eq!(
            cluster.serves(&database, 2).binding_for(&database),
            None,
            "it stays"
        );
    }

    fn numbered((index, doc): (usize, &Value)) -> Component {
        let mut component = component(doc);
        component.name = format!("c{index}").parse().expect("a name");
        component
    }

    /// Places a project on three nodes, given where data exists. Returns each component's node.
    fn place(
        docs: &[Value],
        existing: &[(&str, u64)],
        preferred: Option<u64>,
    ) -> Result<Vec<u64>, VolumeNodeConflict> {
        let cluster = TestCluster::new(&[("n1", "", true), ("n2", "", true), ("n3", "", true)]);
        let mut planner = Planner::of(&PlannerInput::default());
        for (id, info) in &cluster.status.nodes {
            planner.handle_node(*id, node_of(*id, info));
        }
        planner.settle();
        let components: Vec<_> = docs.iter().enumerate().map(numbered).collect();
        let mut data = DataLocations::default();
        for (source, node) in existing {
            data.nodes
                .insert((*source).to_owned(), [NodeId(*node)].into());
        }
        let placement = PlacementSummary::of(&planner);
        let placed = cluster.places().place_project(
            &components,
            &data,
            preferred.map(NodeId),
            None,
            &Hosts::new(),
            &placement,
        )?;
        Ok(placed
            .bindings
            .values()
            .map(|binding| binding.node.0)
            .collect())
    }

    #[test]
    fn project_shares_a_node_unless_data_constraints_or_memory_prevent_it() {
        let with = |source: &str, constraints: &[&str]| json!({"volumes": [format!("{source}:/data")], "constraints": constraints});
        let free = [with("a", &[]), with("/srv", &[]), json!({})];
        for node in 1..=3 {
            assert_eq!(place(&free, &[], Some(node)), Ok(vec![node; 3]));
            assert_eq!(place(&free, &[("/srv", node)], Some(1)), Ok(vec![node; 3]));
        }
        let apart = [("a", 1), ("/srv", 2)];
        assert_eq!(place(&free[..2], &apart, None), Ok(vec![1, 2]));
        assert!(place(&[json!({"volumes": ["a:/a", "/srv:/b"]})], &apart, None).is_err());
        for only_n3 in [&["node=n3"][..], &["node!=n1", "node!=n2"]] {
            let project = [with("a", &[]), with("/srv", only_n3)];
            assert_eq!(place(&project, &[], None), Ok(vec![3, 3]));
            assert_eq!(place(&project, &apart, None), Ok(vec![1, 3]));
        }
        let large = ["a:/a", "b:/b"].map(|mount| json!({"volumes": [mount], "memory": "600MiB"}));
        let nodes = place(&large, &[], None).expect("placed");
        assert_ne!(nodes[0], nodes[1]);
        let global = json!({"volumes": ["a:/a"], "instances": {"global": true}});
        assert_eq!(place(&[global.clone(), global], &[], None), Ok(Vec::new()));
    }

    #[test]
    fn name_stays_bound_to_the_node_that_had_it_first() {
        let cluster = TestCluster::new(&[("n1", "", true), ("n2", "", true)]);
        assert_eq!(cluster.binding_for(&named("n2")), Some(2));
        assert_eq!(cluster.binding_for(&named(&NodeId(2).to_string())), Some(2));
        assert_eq!(cluster.binding_for(&named("n3")), None);
        let bound = with_binding(named("n2"), &cluster);
        let renamed = TestCluster::new(&[("n2", "", true), ("other", "", true)]);
        assert_eq!(renamed.binding_for(&bound), None);
    }

    #[test]
    fn another_machine_with_the_name_replaces_only_a_removed_node_that_had_no_data() {
        let cluster = TestCluster::new(&[("n1", "", true), ("n2", "", true)]);
        let bound = with_binding(named("n2"), &cluster);
        let rebooting = || TestCluster::new(&[("n2", "", true), ("n2", "", false)]);
        assert_eq!(rebooting().binding_for(&bound), None);
        assert_eq!(rebooting().without(2).binding_for(&bound), Some(1));
        let folder = json!({"volumes": ["/srv/db:/data"], "constraints": ["node=n2"]});
        let database = with_binding(component(&folder), &cluster);
        assert_eq!(rebooting().without(2).binding_for(&database), None);
    }

    #[test]
    fn a_constraint_follows_a_volume_that_has_left_its_node() {
        let cluster = || TestCluster::new(&[("n1", "data", true), ("n2", "data", true)]);
        let mut database = component(&json!({
            "volumes": ["data:/data"], "constraints": ["node=n1"],
        }));
        let begun = VolumeMove::begin(None, NodeId(1), NodeId(2)).expect("a move");
        database.moves = vec![begun.advanced().advanced().into()];

        assert_eq!(cluster().binding_for(&database), Some(2));
        assert_eq!(cluster().without(2).binding_for(&database), Some(1));
    }

    #[test]
    fn ambiguous_name_resolves_to_the_node_with_the_instance_or_data() {
        let world = || TestCluster::new(&[("debian", "", true), ("debian", "data", true)]);
        let stateless = named("debian");
        assert_eq!(world().binding_for(&stateless), None);
        assert_eq!(
            world().serves(&stateless, 1).binding_for(&stateless),
            Some(1)
        );
        let database = component(&json!({
            "volumes": ["data:/data"], "constraints": ["node=debian"],
        }));
        assert_eq!(world().binding_for(&database), Some(2));
    }

    #[test]
    fn binding_to_a_removed_node_moves_only_to_the_rejoined_machine() {
        let before = TestCluster::new(&[("n1", "data", true), ("n2", "", true)]);
        for database in [
            with_binding(database(), &before),
            with_binding(
                component(&json!({"volumes": ["data:/data"], "constraints": ["node=n1"]})),
                &before,
            ),
        ] {
            // Node 3 has the same node name and volume name as node 1, which is down.
            let nodes = [("n1", "", false), ("n2", "", true), ("n1", "data", true)];
            assert_eq!(TestCluster::new(&nodes).binding_for(&database), None);
            assert_eq!(
                TestCluster::new(&nodes).without(1).binding_for(&database),
                None
            );
            let mut again = TestCluster::new(&nodes).without(1);
            let successor = again.status.nodes.get_mut(&NodeId(3)).expect("a node");
            successor.formerly.insert(NodeId(1));
            assert_eq!(again.binding_for(&database), Some(3));
            let copy = again.status.nodes.get_mut(&NodeId(2)).expect("a node");
            copy.formerly.insert(NodeId(1));
            copy.volumes.insert("data".to_owned());
            assert_eq!(again.binding_for(&database), None, "two machines have it");
        }
    }

    #[test]
    fn former_identity_is_inferred_from_volumes_unless_nodes_coexisted() {
        let cluster = TestCluster::new(&[("n1", "data", true)]);
        let database = with_binding(database(), &cluster);
        let binding = database.home.as_deref();
        let check = |removed: &[u64], met: &[u64], volume: &str| {
            let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
            let volumes = [volume.to_owned()].into();
            !infer_former_ids(binding, &nodes(removed), &nodes(met), &volumes).is_empty()
        };
        assert!(check(&[1], &[2], "data"));
        assert!(!check(&[], &[], "data") && !check(&[1], &[1], "data"));
        assert!(!check(&[1], &[], "other"));
    }
}
