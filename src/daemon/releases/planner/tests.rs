use std::collections::BTreeMap;
use std::time::Duration;

use arc_swap::ArcSwap;
use maelstrom_admin::api::ErrorCode;
use maelstrom_base::id::{ClusterId, ProjectName};
use maelstrom_catalog::ClusterKey;
use maelstrom_crdt::{Hlc, Registry, Write};
use maelstrom_deploy::plan::{Dependency, Operation};
use maelstrom_deploy::release::{Release, ReleaseFailure, SnapshotState, Stage};
use maelstrom_model::snapshot::SnapshotHistory;
use maelstrom_node::binding::DataLocations;
use maelstrom_node::status::NodeInfo;
use maelstrom_registry::rows::components::ComponentRows;
use maelstrom_registry::rows::projects::ProjectRows;
use maelstrom_registry::rows::releases::{ReleaseRows, ReleaseSide};
use maelstrom_registry::rows::snapshots::SnapshotRows;
use maelstrom_registry::rows::{Definitions, Rows as _, json_row};
use maelstrom_transport::token::Secret;

use super::*;
use crate::releases::locks::check_unlocked;
use crate::releases::planner::gather::Findings;

mod left_behind;

fn shop() -> ProjectName {
    "shop".parse().unwrap()
}

/// A project of these component definitions, by name.
fn target(docs: &Value) -> ProjectState {
    let docs = docs.as_object().unwrap().iter();
    let components: BTreeMap<_, _> = docs
        .map(|(name, doc)| (name, json!({"doc": doc})))
        .collect();
    serde_json::from_value(json!({"components": components})).unwrap()
}

fn component_rows(docs: &Value) -> Vec<Write> {
    let components = target(docs).components.into_iter();
    components
        .map(|(name, wanted)| ComponentRows::write(&name, Some(json_row(&wanted.doc))).unwrap())
        .collect()
}

/// The rows of project `shop`, whose first release has written `docs` and is in `stage`.
fn project_rows(docs: &Value, stage: Stage) -> Vec<Write> {
    let release = Release {
        stage,
        ..Release::new(None, 1, Wall(1), NodeId(1))
    };
    let project = json_row(&Project::begin(None, release, target(docs).members()));
    let mut rows = component_rows(docs);
    rows.push(ProjectRows::write(&ReleaseOwner::Project(shop()), Some(project)).unwrap());
    rows
}

fn catalog(rows: Vec<Write>) -> Catalog {
    let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
    for row in rows {
        registry.write(vec![row], Wall(1)).unwrap();
    }
    let key = ClusterKey::new(ClusterId(1), &Secret::from_bytes([1; 32]));
    Catalog::new(Definitions::of(&registry), key)
}

fn plan(rows: Vec<Write>, target: ProjectState) -> Result<ProjectPlan, ApiError> {
    plan_with(rows, target, PlanOptions::default(), |_| {})
}

/// Runs all decisions for project `shop` on the nodes `n1` and `n2`. `adjust` adds what they report.
fn plan_with(
    rows: Vec<Write>,
    mut target: ProjectState,
    options: PlanOptions,
    adjust: impl FnOnce(&mut Findings),
) -> Result<ProjectPlan, ApiError> {
    let catalog = &catalog(rows);
    let view = &ClusterView::of_idle_nodes(["n1", "n2"].map(|name| NodeInfo {
        name: name.to_owned(),
        runtime: "docker".to_owned(),
        memory: 1 << 30,
        ..NodeInfo::default()
    }));
    let members = &ArcSwap::default();
    let planner = ReleasePlanner {
        catalog,
        view,
        node_bindings: BindingResolver {
            view,
            members,
            catalog,
        },
        restarting: BTreeSet::new(),
    };
    let owner = ReleaseOwner::Project(shop());
    check_unlocked(&catalog.read(), &owner, &target)?;
    planner.check_names(&owner, &target)?;

    let mut findings = Findings {
        closed_ports: Vec::new(),
        dropped_names: Vec::new(),
        origin: None,
        search: DataSearch {
            components: planner.components_to_place(&owner, &target),
            data: DataLocations::default(),
            live: [NodeId(1), NodeId(2)].into(),
            unreachable: Vec::new(),
        },
        survey: Default::default(),
        cluster_size: 2,
    };
    adjust(&mut findings);

    let mut planned =
        planner.decide_steps(&owner, &mut target, &findings, options, None, &|_| {
            Vec::new()
        })?;
    planner.decide_safeguards(
        &owner,
        &mut target,
        &findings,
        options,
        &mut planned,
        |_, _, _| Ok(()),
    )?;
    Ok(planned.plan)
}

fn actions(plan: &ProjectPlan) -> Vec<(PlannedAction, &str)> {
    let changes = plan.changes.iter();
    changes
        .map(|change| (change.action.known().unwrap(), change.name.as_str()))
        .collect()
}

fn web_and_db() -> Value {
    json!({"web": {"image": "web:1"}, "db": {"image": "db:1"}})
}

fn deployed() -> Vec<Write> {
    project_rows(&web_and_db(), Stage::Done)
}

#[test]
fn new_project_creates_every_component() {
    let plan = plan(Vec::new(), target(&web_and_db())).unwrap();
    let create = PlannedAction::Create;
    assert_eq!(actions(&plan), [(create, "db"), (create, "web")]);
}

#[test]
fn unchanged_spec_changes_nothing() {
    let plan = plan(deployed(), target(&web_and_db())).unwrap();
    assert!(plan.changes.is_empty(), "{plan:?}");
}

#[test]
fn changed_service_shows_its_image_but_not_its_environment() {
    let mut docs = web_and_db();
    docs["web"] = json!({"image": "web:2", "env": {"TOKEN": "hunter2"}});
    let plan = plan(deployed(), target(&docs)).unwrap();
    assert_eq!(actions(&plan), [(PlannedAction::Change, "web")]);
    let fields = plan.changes[0].fields.join("; ");
    assert!(fields.contains("image: web:1 -> web:2"), "{fields}");
    assert!(fields.contains("env"), "{fields}");
    assert!(!format!("{plan:?}").contains("hunter2"));
}

#[test]
fn a_volume_that_moves_to_another_path_is_a_warning() {
    let db = |path: &str| json!({"shop-db": {"image": "db", "volumes": [format!("data:{path}")]}});
    let deployed = project_rows(&db("/var/lib/db"), Stage::Done);

    let plan = plan(deployed, target(&db("/var/db"))).unwrap();
    let expected = "shop-db: volume data moves to /var/db; new instances no longer find its data in /var/lib/db";
    assert!(plan.warnings.iter().any(|it| it == expected), "{plan:?}");
}

#[test]
fn dropped_service_is_removed_only_by_pruning() {
    let mut target = target(&json!({"web": {"image": "web:1"}}));
    let kept = plan(deployed(), target.clone()).unwrap();
    assert!(kept.changes.is_empty(), "{kept:?}");
    let warnings = kept.warnings.join("; ");
    assert!(warnings.contains("db is no longer in the project but was kept"));
    target.prune = true;
    let pruned = plan(deployed(), target).unwrap();
    assert_eq!(actions(&pruned), [(PlannedAction::Remove, "db")]);
}

#[test]
fn job_runs_again_only_if_a_dependent_changes() {
    let job = json!({"image": "job:1", "kind": "job"});
    let docs = |image: &str| json!({"migrate": job, "web": {"image": image}});
    let project = |image: &str| {
        let mut target = target(&docs(image));
        for (name, wanted) in &mut target.components {
            wanted.runs = name.as_str() == "migrate";
            if !wanted.runs {
                wanted
                    .depends_on
                    .insert("migrate".parse().unwrap(), Dependency::default());
            }
        }
        target
    };
    let release = |image: &str| {
        let mut rows = project_rows(&docs("web:1"), Stage::Done);
        let stored = ReleaseSide::Target.row_name(&shop(), 1);
        rows.push(ReleaseRows::write(&stored, Some(json_row(&project("web:1")))).unwrap());
        plan(rows, project(image)).unwrap()
    };
    assert!(release("web:1").changes.is_empty());
    assert_eq!(
        actions(&release("web:2")),
        [
            (PlannedAction::Run, "migrate"),
            (PlannedAction::Change, "web")
        ]
    );
}

#[test]
fn a_volume_is_at_risk_if_a_renamed_service_gets_another_image() {
    let service = |image: &str| json!({"image": image, "volumes": ["data:/data"]});
    let catalog = catalog(project_rows(&json!({"db": service("db:1")}), Stage::Done));
    for (image, is_at_risk) in [("db:1", false), ("db:2", true)] {
        let mut target = target(&json!({"database": service(image)}));
        target.plan.forward.updates.push(plan::Step {
            operation: Operation::Stop,
            component: "db".parse().unwrap(),
            after: Vec::new(),
        });
        let volumes = catalog.read().volumes_at_risk(&target);
        assert_eq!(volumes.contains("data"), is_at_risk, "{image}");
    }
}

#[test]
fn a_failed_release_suggests_a_restore_only_if_it_ran_with_the_volume() {
    let docs =
        json!({"web": {"image": "web:2"}, "db": {"image": "db:2", "volumes": ["data:/data"]}});
    let snapshot = json!({
        "id": "0a1b2c3d", "epoch": 0, "sequence": 1, "taken": 1, "verified": 1, "node": NodeId(1),
        "trigger": "release", "components": [], "bytes": 1, "apparent_bytes": 1, "version": 1,
        "key": "", "replicas": [],
    });
    let mut history = SnapshotHistory::default();
    history.insert(serde_json::from_value(snapshot).unwrap());
    let stored = ReleaseSide::Target.row_name(&shop(), 1);
    let mut rows = component_rows(&docs);
    rows.push(ReleaseRows::write(&stored, Some(json_row(&target(&docs)))).unwrap());
    rows.push(SnapshotRows::write(&"data".to_owned(), Some(json_row(&history))).unwrap());
    let catalog = catalog(rows);
    let commands = |started: &[&str]| {
        let taken = SnapshotState::Finished {
            at: Wall(1),
            result: Ok("0a1b2c3d".to_owned()),
        };
        let release = Release {
            stage: Stage::Failed(ReleaseFailure::of(&"db".parse().unwrap(), "it failed")),
            is_locked: true,
            snapshots: [("data".to_owned(), taken)].into(),
            started: started.iter().map(|name| name.parse().unwrap()).collect(),
            ..Release::new(None, 1, Wall(1), NodeId(1))
        };
        let project = Project::begin(None, release, target(&docs).members());
        let owner = ReleaseOwner::Project(shop());
        catalog.read().restore_commands(&owner, &project)
    };
    assert_eq!(commands(&[]), [""; 0]);
    assert_eq!(commands(&["web"]), [""; 0]);
    assert_eq!(
        commands(&["db"]),
        ["maelctl volume restore data --at 0a1b2c3d"]
    );
}

#[test]
fn a_rollback_is_complete_although_it_keeps_newer_credentials() {
    let docs = |password: &str| {
        let credentials = json!({"username": "ci", "password": password});
        json!({"web": {"image": "web:1", "credentials": credentials}})
    };
    let catalog = catalog(project_rows(&docs("new"), Stage::Done));
    let old = target(&docs("old"));
    let (name, wanted) = old.components.first_key_value().unwrap();
    for is_undo in [false, true] {
        let differs = catalog
            .read()
            .differs(name, wanted, &old.members(), is_undo);
        assert_eq!(differs, !is_undo);
    }
}

#[test]
fn service_is_placed_on_the_node_that_has_its_volume() {
    for (node, name) in [(1, "n1"), (2, "n2")] {
        let target = target(&json!({"db": {"image": "db:1", "volumes": ["data:/data"]}}));
        let data = DataLocations {
            nodes: [("data".to_owned(), [NodeId(node)].into())].into(),
            ..DataLocations::default()
        };
        let plan = plan_with(Vec::new(), target, PlanOptions::default(), |findings| {
            findings.search.data = data
        });
        let volumes = plan.unwrap().volumes;
        assert_eq!(volumes.len(), 1);
        assert_eq!((volumes[0].node.as_str(), volumes[0].new), (name, false));
    }
}

#[test]
fn a_takeover_says_where_to_remove_the_compose_containers() {
    let plan = plan_with(
        Vec::new(),
        target(&web_and_db()),
        PlanOptions::default(),
        |findings| {
            findings.origin = Some((NodeId(2), "n2".to_owned()));
        },
    );
    let warnings = plan.unwrap().warnings.join("; ");
    assert!(
        warnings.contains("`docker compose down` on node n2"),
        "{warnings}"
    );
}

fn with_failover() -> ProjectState {
    ProjectState {
        failover_lease: Some(Duration::from_secs(60)),
        ..target(&web_and_db())
    }
}

#[test]
fn failover_on_two_nodes_is_refused_except_in_a_rollback() {
    let error = plan(deployed(), with_failover()).unwrap_err();
    assert!(
        error.message.contains("the cluster has 2"),
        "{}",
        error.message
    );

    let undo = PlanOptions {
        is_undo: true,
        ..PlanOptions::default()
    };
    let plan = plan_with(deployed(), with_failover(), undo, |_| {}).unwrap();
    assert_eq!(actions(&plan), [(PlannedAction::Change, "shop")]);
}

#[test]
fn a_closed_port_is_a_warning_unless_the_project_fails_over() {
    let reason = "port 5432 of db is not published";
    let release = |target| {
        plan_with(deployed(), target, PlanOptions::default(), |findings| {
            findings.cluster_size = 3;
            findings.closed_ports.push(reason.to_owned());
        })
    };

    let warnings = release(target(&web_and_db())).unwrap().warnings;
    assert!(warnings.iter().any(|it| it == reason), "{warnings:?}");

    let error = release(with_failover()).unwrap_err();
    assert!(error.message.contains(reason), "{}", error.message);
}

#[test]
fn release_in_progress_locks_the_project() {
    let rows = project_rows(&web_and_db(), Stage::Rolling);
    let error = plan(rows, target(&web_and_db())).unwrap_err();
    assert_eq!(error.code, ErrorCode::Busy);
}

#[test]
fn component_outside_the_project_is_not_adopted() {
    let rows = component_rows(&json!({"web": {"image": "web:1"}}));
    let error = plan(rows, target(&web_and_db())).unwrap_err();
    assert_eq!(
        error.message,
        "component web already exists and is not managed by this project"
    );
}

#[test]
fn two_sources_cannot_share_a_route() {
    let mut target = target(&web_and_db());
    for name in ["db", "web"] {
        let doc = json!({"component": name, "http": {"host": "shop.example.com"}});
        target.sources.insert(name.parse().unwrap(), doc);
    }
    let error = plan(Vec::new(), target).unwrap_err();
    assert_eq!(
        error.message,
        "http://shop.example.com/ is already used by event source web"
    );
}

#[test]
fn published_port_of_another_component_is_rejected() {
    let doc = json!({"image": "web:1", "publish": ["8080:80"]});
    let rows = component_rows(&json!({"other": doc}));
    let error = plan(rows, target(&json!({"web": doc}))).unwrap_err();
    assert_eq!(
        error.message,
        "component web: published port 8080 is already used by component other"
    );
}

#[test]
fn a_port_or_volume_changes_hands_only_with_prune() {
    for doc in [
        json!({"image": "db:1", "publish": ["8080:80"]}),
        json!({"image": "db:1", "volumes": ["data:/data"]}),
    ] {
        let deployed = || project_rows(&json!({"db": doc}), Stage::Done);
        let mut renamed = target(&json!({"postgres": doc}));
        let error = plan(deployed(), renamed.clone()).unwrap_err();
        assert!(error.hint.unwrap().contains("--prune"), "{}", error.message);
        renamed.prune = true;
        let plan = plan(deployed(), renamed).unwrap();
        let expected = [
            (PlannedAction::Create, "postgres"),
            (PlannedAction::Remove, "db"),
        ];
        assert_eq!(actions(&plan), expected);
    }
}

#[test]
fn a_service_without_a_node_or_a_setting_is_refused() {
    for (doc, reason) in [
        (
            json!({"image": "web:1", "constraints": ["disk=ssd"]}),
            "no node can run",
        ),
        (
            json!({"image": "web:1", "cfg": ["TOKEN"]}),
            "setting TOKEN does not exist",
        ),
    ] {
        let error = plan(deployed(), target(&json!({"web": doc}))).unwrap_err();
        assert!(error.message.contains(reason), "{}", error.message);
    }
}

#[test]
fn downtime_is_estimated_from_the_start_of_an_instance_and_not_from_its_adoption() {
    let event = |(time, kind)| {
        let at = format!("2027-01-01T00:{time}Z");
        let doc = json!({"at": at, "kind": kind, "node": "n1", "what": "instance", "subject": "db-1", "text": ""});
        serde_json::from_value(doc).unwrap()
    };
    let events = [
        ("00:00", "starting"),
        ("00:09", "ready"),
        ("30:00", "adopted"),
        ("30:01", "ready"),
    ];
    assert_eq!(start_seconds(&events.map(event)), Some(10));
}
