use maelstrom_base::id::ComponentName;
use maelstrom_crdt::{Hlc, Registry};
use maelstrom_model::Component;
use maelstrom_model::component::NodeBinding;
use maelstrom_model::snapshot::{ScheduleStatus, SnapshotPolicy};
use maelstrom_node::ClusterView;
use maelstrom_node::status::NodeInfo;
use maelstrom_registry::rows::components::ComponentRows;
use maelstrom_registry::rows::node_bindings::NodeBindingRows;
use maelstrom_registry::rows::snapshot_policies::SnapshotPolicyRows;
use maelstrom_registry::rows::snapshots::SnapshotRows;
use maelstrom_registry::rows::{Rows as _, json_row};
use serde_json::json;

use super::*;

/// The nodes `n1`, `n2` and `n3`.
#[derive(Default)]
struct TestCluster {
    definitions: Definitions,
    nodes: Nodes,
    survey: Survey,
}

impl TestCluster {
    fn new(live: &[u64]) -> Self {
        let mut cluster = Self::default();
        cluster.nodes.members = (1..=3).map(NodeId).collect();
        let info = |number| NodeInfo {
            name: format!("n{number}"),
            runtime: "docker".to_owned(),
            memory: 1 << 30,
            ..NodeInfo::default()
        };
        cluster.nodes.placement = ClusterView::of_idle_nodes((1..=3).map(info)).placement();
        for node in live.iter().copied().map(NodeId) {
            cluster.nodes.live.insert(node);
            cluster.nodes.status.nodes.insert(node, info(node.0));
            cluster.survey.available.insert(node);
            cluster.survey.volumes.insert(node, Vec::new());
        }
        cluster
    }

    /// Binds a group of volumes to a node.
    fn bind(&mut self, volumes: &[&str], node: u64) {
        let binding = NodeBinding {
            node: NodeId(node),
            name: format!("n{node}"),
            named: None,
            volumes: volumes.iter().copied().map(str::to_owned).collect(),
            paths: BTreeSet::new(),
        };
        let component: ComponentName = volumes[0].parse().unwrap();
        NodeBindingRows::set(&mut self.definitions, (&component).into(), Some(binding));
    }

    /// Records snapshot `sN` of a volume, with its only replica on `node`.
    fn snapshot(&mut self, volume: &str, sequence: u64, node: u64) {
        let recorded = self.definitions.snapshots.get(volume);
        let mut history = recorded.cloned().unwrap_or_default();
        history.insert(Snapshot {
            id: format!("s{sequence}"),
            epoch: 0,
            sequence,
            taken: Wall(sequence * 1000),
            verified: Wall(sequence * 1000),
            node: NodeId(1),
            trigger: Trigger::Scheduled,
            components: BTreeSet::new(),
            bytes: 1,
            apparent_bytes: 1,
            freeze_ms: None,
            is_online: false,
            version: sequence,
            key: String::new(),
            replicas: vec![Replica {
                location: Location::Node(NodeId(node)),
                restic_id: String::new(),
                is_damaged: false,
            }],
            retired: None,
            architecture: String::new(),
            release: None,
        });
        SnapshotRows::set(&mut self.definitions, volume.to_owned(), Some(history));
    }

    fn plan(&self, selector: &RestoreSelector) -> (Result<RestorePlan, ApiError>, Vec<Probe>) {
        plan(&self.definitions, &self.nodes, &self.survey, selector, None)
    }

    /// Describes each volume of the plan as `VOLUME from SNAPSHOT on NODE`.
    fn restored(&self, selector: &RestoreSelector) -> Vec<String> {
        let mut restored = Vec::new();
        for step in self.plan(selector).0.unwrap().steps {
            for volume in &step.volumes {
                let source = match &volume.content {
                    VolumeContent::Snapshot { id, .. } => id.as_str(),
                    VolumeContent::Empty => "nothing",
                };
                restored.push(format!("{} from {source} on {}", volume.name, step.node));
            }
        }
        restored
    }

    #[track_caller]
    fn rejects(&self, selector: &RestoreSelector, reason: &str) {
        let error = self.plan(selector).0.unwrap_err();
        assert!(error.message.contains(reason), "{error}");
    }
}

fn select(volume: &str) -> RestoreSelector {
    RestoreSelector {
        volumes: vec![volume.to_owned()],
        ..RestoreSelector::default()
    }
}

#[test]
fn volume_on_a_live_node_is_restored_in_place_without_its_group() {
    let mut cluster = TestCluster::new(&[1, 2, 3]);
    cluster.bind(&["data", "wal"], 1);
    cluster.snapshot("data", 1, 2);
    cluster.snapshot("data", 2, 2);
    let mut selector = select("data");
    assert_eq!(cluster.restored(&selector), ["data from s2 on n1"]);
    selector.at = Some("s1".to_owned());
    assert_eq!(cluster.restored(&selector), ["data from s1 on n1"]);
}

#[test]
fn lost_group_is_restored_to_one_instant_on_the_node_with_the_replicas() {
    let mut cluster = TestCluster::new(&[2, 3]);
    cluster.bind(&["data", "wal"], 1);
    cluster.snapshot("data", 1, 3);
    cluster.snapshot("wal", 1, 3);
    cluster.snapshot("data", 2, 3);
    cluster.snapshot("wal", 2, 1);
    assert_eq!(
        cluster.restored(&select("data")),
        ["data from s1 on n3", "wal from s1 on n3"]
    );
    let warnings = cluster.plan(&select("data")).0.unwrap().warnings.join("; ");
    assert!(warnings.contains("snapshot s2 of volume data is corrupt or unreachable"));
    assert!(warnings.contains("if node n1 is unreachable but still running"));
}

#[test]
fn incomplete_recovery_point_is_used_only_if_the_missing_volume_keeps_failing() {
    let mut cluster = TestCluster::new(&[2, 3]);
    cluster.bind(&["data", "files"], 1);
    cluster.snapshot("data", 1, 3);
    cluster.snapshot("files", 1, 3);
    cluster.snapshot("data", 2, 3);
    assert_eq!(
        cluster.restored(&select("data")),
        ["data from s1 on n3", "files from s1 on n3"]
    );

    let mut history = cluster.definitions.snapshots.get("files").cloned().unwrap();
    history.status = Some(ScheduleStatus {
        error: Some("too large".to_owned()),
        failures: 2,
        ..ScheduleStatus::new(NodeId(1), 0, Wall(0))
    });
    SnapshotRows::set(&mut cluster.definitions, "files".to_owned(), Some(history));
    assert_eq!(
        cluster.restored(&select("data")),
        ["data from s2 on n3", "files from s1 on n3"]
    );
    let warnings = cluster.plan(&select("data")).0.unwrap().warnings.concat();
    assert!(
        warnings.contains("different points in time; `--at s1`"),
        "{warnings}"
    );
}

#[test]
fn volume_that_did_not_exist_at_the_recovery_point_needs_no_common_instant() {
    let mut cluster = TestCluster::new(&[2, 3]);
    cluster.bind(&["data", "late"], 1);
    cluster.snapshot("data", 1, 3);
    cluster.snapshot("late", 2, 3);
    let step = &cluster.plan(&select("data")).0.unwrap().steps[0];
    let compare = |late| consistency::compare_instants(&cluster.definitions, step, &late);

    assert!(compare(Volumes::new()).unwrap().contains("`--at s1`"));
    assert_eq!(compare(Volumes::from(["late".to_owned()])), None);
}

#[test]
fn all_selects_lost_volumes_and_skips_those_without_a_snapshot() {
    let mut cluster = TestCluster::new(&[2, 3]);
    cluster.bind(&["cache"], 1);
    for (volume, node) in [("data", 1), ("intact", 2), ("missing", 2)] {
        cluster.bind(&[volume], node);
        cluster.snapshot(volume, 1, 3);
    }
    let missing = VolumeView {
        name: "missing".to_owned(),
        missing: true,
        ..VolumeView::default()
    };
    cluster.survey.volumes.insert(NodeId(2), vec![missing]);
    let selector = RestoreSelector {
        all: true,
        ..RestoreSelector::default()
    };
    assert_eq!(
        cluster.restored(&selector),
        ["data from s1 on n3", "missing from s1 on n2"]
    );
    let skipped = cluster.plan(&selector).0.unwrap().skipped;
    assert_eq!(skipped.len(), 1);
    assert!(skipped[0].starts_with("volume cache has no snapshot"));

    let off = SnapshotPolicy {
        every: None,
        ..SnapshotPolicy::default()
    };
    SnapshotPolicyRows::set(&mut cluster.definitions, "cache".to_owned(), Some(off));
    let plan = cluster.plan(&selector).0.unwrap();
    assert!(plan.skipped.is_empty());
    assert!(
        plan.warnings
            .concat()
            .contains("volume cache has no snapshot")
    );
}

#[test]
fn volume_starts_empty_only_if_allowed_for_it() {
    let mut cluster = TestCluster::new(&[2, 3]);
    cluster.bind(&["cache", "data"], 1);
    cluster.snapshot("data", 1, 2);
    let expected = ["cache from nothing on n2", "data from s1 on n2"];
    for allow_empty in [false, true] {
        let selector = RestoreSelector {
            allow_empty,
            ..select("data")
        };
        cluster.rejects(&selector, "volume cache has no snapshot");
    }
    let mut selector = select("cache");
    cluster.rejects(&selector, "--allow-empty");
    selector.allow_empty = true;
    assert_eq!(cluster.restored(&selector), expected);
    selector.at = Some("typo".to_owned());
    cluster.rejects(&selector, "volume data has no snapshot that matches --at");
}

#[test]
fn minority_restores_only_with_force() {
    let mut cluster = TestCluster::new(&[2]);
    cluster.bind(&["data"], 1);
    cluster.snapshot("data", 1, 2);
    let mut selector = select("data");
    cluster.rejects(&selector, "no quorum");
    selector.force = true;
    assert_eq!(cluster.restored(&selector), ["data from s1 on n2"]);
}

#[test]
fn failed_probe_rules_out_its_node() {
    let mut cluster = TestCluster::new(&[2, 3]);
    cluster.bind(&["data"], 1);
    cluster.snapshot("data", 1, 2);
    for node in [2, 3] {
        let probe = (NodeId(node), Volumes::from(["data".to_owned()]));
        let (_, assumed) = cluster.plan(&select("data"));
        assert_eq!(assumed, std::slice::from_ref(&probe));
        let foreign = Ok(Some("data".to_owned()));
        cluster.survey.probes.insert(probe, foreign);
    }
    cluster.rejects(&select("data"), "no eligible node for volume data");
}

#[test]
fn clone_needs_an_unused_name() {
    let mut cluster = TestCluster::new(&[1, 2, 3]);
    cluster.bind(&["data"], 1);
    cluster.snapshot("data", 1, 2);
    let clone_as = |name: &str| RestoreSelector {
        clone_as: Some(name.to_owned()),
        ..select("data")
    };
    assert_eq!(cluster.restored(&clone_as("copy")), ["copy from s1 on n2"]);
    cluster.rejects(&clone_as("data"), "volume data already exists");

    let info = cluster.nodes.status.nodes.get_mut(&NodeId(3)).unwrap();
    info.volumes.insert("copy".to_owned());
    let probe = (NodeId(3), Volumes::from(["copy".to_owned()]));
    let foreign = Ok(Some("copy".to_owned()));
    cluster.survey.probes.insert(probe, foreign);
    cluster.rejects(&clone_as("copy"), "on node n3 and is not managed");
}

/// Tries every naming of three live nodes, with the replica on each. The volume's node 4 is lost.
#[test]
fn a_node_constraint_is_only_ever_overridden_by_the_operator() {
    let doc = json!({"image": "db", "volumes": ["data:/data"], "constraints": ["node=n4"]});
    let name = "data".parse().unwrap();
    let doc = Component::parse(&name, &doc).unwrap().to_doc();
    for (namesakes, replica) in (0..8).flat_map(|set| (1..=3).map(move |node| (set, node))) {
        let is_namesake = |node: u64| namesakes >> (node - 1) & 1 == 1;
        let mut cluster = TestCluster::new(&[1, 2, 3]);
        for (node, info) in &mut cluster.nodes.status.nodes {
            if is_namesake(node.0) {
                info.name = "n4".to_owned();
            }
        }
        let infos = cluster.nodes.status.nodes.values().cloned();
        cluster.nodes.placement = ClusterView::of_idle_nodes(infos).placement();
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        let row = ComponentRows::write(&name, Some(json_row(&doc)));
        registry.write(vec![row.unwrap()], Wall(1)).unwrap();
        cluster.definitions = Definitions::of(&registry);
        let binding = NodeBinding {
            node: NodeId(4),
            name: "n4".to_owned(),
            named: Some("n4".to_owned()),
            volumes: ["data".to_owned()].into(),
            paths: BTreeSet::new(),
        };
        NodeBindingRows::set(&mut cluster.definitions, (&name).into(), Some(binding));
        cluster.snapshot("data", 1, replica);

        let selector = select("data");
        if namesakes == 0 {
            cluster.rejects(&selector, "has the constraint node=n4");
        } else {
            assert_eq!(cluster.restored(&selector), ["data from s1 on n4"]);
        }
        let TestCluster {
            definitions,
            nodes,
            survey,
        } = &cluster;
        let (chosen, _) = plan(definitions, nodes, survey, &selector, Some(NodeId(2)));
        assert_eq!(chosen.unwrap().steps[0].node_id, NodeId(2).to_string());
    }
}
