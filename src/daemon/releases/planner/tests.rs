use arc_swap::ArcSwap;
use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_crdt::{Hlc, Registry, Write};
use maelstrom_deploy::release::{Release, Stage};
use maelstrom_node::binding::DataLocations;
use maelstrom_node::status::NodeInfo;
use maelstrom_registry::rows::components::ComponentRows;
use maelstrom_registry::rows::projects::{ProjectRows, ReleaseOwner};
use maelstrom_registry::rows::{Rows as _, json_row};
use maelstrom_registry::secrets::ClusterKey;
use maelstrom_transport::token::Secret;
use serde_json::json;

use super::*;

fn shop() -> ProjectName {
    "shop".parse().unwrap()
}

/// A project of these component definitions, by name.
fn target(docs: &Value) -> ProjectSnapshot {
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

fn plan(rows: Vec<Write>, target: ProjectSnapshot) -> Result<ProjectPlan, ApiError> {
    plan_with_data(rows, target, DataLocations::default())
}

/// Runs all steps for project `shop` on the nodes `n1` and `n2`.
fn plan_with_data(
    rows: Vec<Write>,
    mut target: ProjectSnapshot,
    data: DataLocations,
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
    };
    let name = shop();
    let no_events = |_: &ComponentName| Vec::new();
    let project = catalog.read().projects.get(&name).cloned();
    let project = project.as_deref();
    let (mut plan, _) = planner.plan(&name, project, &mut target, false, None, &no_events)?;
    let search = DataSearch {
        components: planner.target_components(&target),
        data,
        live: [NodeId(1), NodeId(2)].into(),
        unreachable: Vec::new(),
    };
    planner.place_project(&name, &mut plan, &mut target, &search, None, None)?;
    planner.plan_ports(&mut plan, &target)?;
    planner.plan_seeds(&mut plan, &target);
    planner.plan_policies(&mut plan, &mut target, |_, _, _| Ok(()))?;
    planner.plan_snapshots(&ReleaseOwner::Project(name), &mut plan, &mut target, false);
    Ok(plan)
}

fn actions(plan: &ProjectPlan) -> Vec<(PlannedAction, &str)> {
    let changes = plan.changes.iter();
    changes
        .map(|change| (change.action, change.name.as_str()))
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
    let release = |image: &str| {
        let mut target = target(&docs(image));
        for (name, wanted) in &mut target.components {
            wanted.runs = name.as_str() == "migrate";
            if !wanted.runs {
                wanted.after.insert("migrate".parse().unwrap());
            }
        }
        plan(project_rows(&docs("web:1"), Stage::Done), target).unwrap()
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
fn service_is_placed_on_the_node_that_has_its_volume() {
    for (node, name) in [(1, "n1"), (2, "n2")] {
        let target = target(&json!({"db": {"image": "db:1", "volumes": ["data:/data"]}}));
        let data = DataLocations {
            nodes: [("data".to_owned(), [NodeId(node)].into())].into(),
            ..DataLocations::default()
        };
        let volumes = plan_with_data(Vec::new(), target, data).unwrap().volumes;
        assert_eq!(volumes.len(), 1);
        assert_eq!((volumes[0].node.as_str(), volumes[0].new), (name, false));
    }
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
