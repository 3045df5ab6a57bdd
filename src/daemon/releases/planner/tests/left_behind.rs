//! Tables of the changes that would separate a service from its data.

use maelstrom_model::component::NodeBinding;
use maelstrom_model::volume_move::Stage as MoveStage;
use maelstrom_model::volume_state::VolumeState;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::{image_volumes, node_bindings, volume_claims, volume_moves};

use super::*;

/// The rows of a project whose service `db` has run on `n1`. Its image has `VOLUME /image`.
struct Deployed(Vec<Write>);

impl Deployed {
    fn new(more: &Value) -> Self {
        let name: ComponentName = "db".parse().unwrap();
        let docs = json!({"db": service(more)});
        let mut rows = Self(project_rows(&docs, Stage::Done));
        let stored = ReleaseSide::Target.row_name(&shop(), 1);
        let content = ReleaseRows::write(&stored, Some(json_row(&target(&docs))));
        rows.0.push(content.unwrap());
        let declared = [("/image".to_owned(), "db.image".to_owned())];
        rows.apply(image_volumes::declare(name.clone(), declared.into()));

        let entry = catalog(rows.0.clone()).read().component(&name).cloned();
        let db = &entry.unwrap().value;
        if db.is_stateful() {
            let binding = NodeBinding {
                node: NodeId(1),
                name: "n1".to_owned(),
                named: db.named_node().map(str::to_owned),
                volumes: db.kept_volumes().into_iter().map(str::to_owned).collect(),
                paths: db.kept_paths().into_iter().map(str::to_owned).collect(),
            };
            rows.apply(node_bindings::bind(name, None, binding));
        }
        let volumes = db.writable_volumes().into_iter();
        let claims = volumes.map(|volume| (volume, VolumeState::Marked));
        rows.apply(volume_claims::claim(NodeId(1), claims.collect()));
        rows
    }

    fn apply(&mut self, edit: Edit) {
        let outcome = edit.check(&catalog(self.0.clone()).read(), Wall(1));
        self.0.extend(outcome.unwrap().writes);
    }

    fn move_to_n2(&mut self) {
        let group = catalog(self.0.clone()).read().group(["data".to_owned()]);
        self.apply(volume_moves::begin(
            group.volumes.clone(),
            NodeId(1),
            NodeId(2),
        ));
        for stage in [MoveStage::Preparing, MoveStage::Copying] {
            let current = catalog(self.0.clone());
            let number = current.read().volume_moves.get("data").unwrap().number;
            let numbers = group.volumes.iter().map(|it| (it.clone(), number));
            self.apply(volume_moves::advance(numbers.collect(), stage, "n2".into()));
        }
    }

    /// Returns a refusal with its hint.
    fn plan(&self, target: ProjectState, is_undo: bool) -> Result<ProjectPlan, String> {
        let options = PlanOptions {
            is_undo,
            ..PlanOptions::default()
        };
        let current = catalog(self.0.clone());
        let planned = plan_with(self.0.clone(), target, options, |findings| {
            let definitions = current.read();
            for component in &mut findings.search.components {
                component.home = definitions.node_bindings.of(component);
                component.moves = definitions.volume_moves.of(component);
                let bound = component.home.iter().flat_map(|home| home.volumes.clone());
                findings.search.data.pinning.extend(bound);
            }
        });
        planned.map_err(|error| format!("{}; {}", error.message, error.hint.unwrap_or_default()))
    }
}

fn service(more: &Value) -> Value {
    let mut doc = more.clone();
    doc["image"] = "db:1".into();
    let parsed = Component::parse(&"db".parse().unwrap(), &doc);
    parsed.unwrap().to_doc()
}

fn only(name: &str, more: &Value) -> ProjectState {
    ProjectState {
        prune: true,
        ..target(&json!({name: service(more)}))
    }
}

/// A service whose data is all in `mount`.
fn with(mount: &str, constraints: &[&str]) -> Value {
    let tmpfs = json!({"type": "tmpfs", "target": "/image"});
    json!({"volumes": [mount, tmpfs], "constraints": constraints})
}

fn on(constraint: &str) -> Value {
    with("data:/data", &[constraint])
}

#[test]
fn a_change_that_leaves_data_behind_needs_allow_empty() {
    let free = with("data:/data", &[]);
    let renamed = with("other:/data", &[]);
    let image = json!({});
    let replicas = json!({"max": 2});
    let global = json!({"instances": {"global": true}});
    let path = |node| with("/srv:/data", &[node]);
    let mut everywhere = free.clone();
    everywhere["instances"] = json!({"global": true});
    let moves = "`maelctl volume move data n2`";
    for (before, name, after, remedy) in [
        (&on("node=n1"), "db", &on("node=n2"), moves),
        (&free, "db", &on("node=n2"), moves),
        (&free, "new", &on("node=n2"), moves),
        (&everywhere, "db", &on("node=n2"), "`node=n1`"),
        (
            &image,
            "db",
            &json!({"constraints": ["node=n2"]}),
            "volume move db.image n2",
        ),
        (&path("node=n1"), "db", &path("node=n2"), "copy the path"),
        (&free, "db", &renamed, "`name: data`"),
        (&free, "new", &renamed, "`name: data`"),
        (&free, "db", &with("/srv:/data", &[]), "`name: data`"),
        (&image, "new", &image, "`name: db.image`"),
        (
            &image,
            "db",
            &json!({"volumes": ["data:/image"]}),
            "`name: db.image`",
        ),
        (
            &json!({"volumes": ["data:/image"]}),
            "db",
            &image,
            "`name: data`",
        ),
        (&image, "db", &replicas, "`name: db.image`"),
        (&image, "db", &global, "`name: db.image`"),
        (&image, "db", &json!({"kind": "job"}), "`name: db.image`"),
        (&replicas, "db", &json!({"max": 1}), "`maelctl cp`"),
    ] {
        let deployed = Deployed::new(before);
        let case = format!("{before} to {name} {after}");
        for is_undo in [false, true] {
            let refusal = deployed.plan(only(name, after), is_undo).expect_err(&case);
            assert!(refusal.contains(remedy), "{case}: {refusal}");
            assert!(refusal.contains("`--allow-empty`"), "{case}: {refusal}");
        }

        let mut allowed = only(name, after);
        allowed.allow_empty = true;
        deployed.plan(allowed, false).expect(&case);
    }
}

#[test]
fn a_change_that_keeps_the_data_is_planned_on_its_node() {
    let free = with("data:/data", &[]);
    let image = json!({});
    let scaled = |instances: Value| {
        let mut doc = free.clone();
        doc["instances"] = instances;
        doc
    };
    for (before, name, after) in [
        (&on("node=n1"), "db", &free),
        (&on("node=n1"), "new", &free),
        (&on("node=n1"), "new", &on("node=n1")),
        (&free, "db", &on("node=n1")),
        (&free, "db", &on("node!=n2")),
        (&free, "db", &scaled(json!({"max": 3}))),
        (&free, "db", &scaled(json!({"max": 3, "per_node": 1}))),
        (&free, "db", &scaled(json!({"global": true}))),
        (&scaled(json!({"max": 3})), "db", &free),
        (&image, "db", &json!({"env": {"A": "1"}})),
        (&image, "new", &json!({"volumes": ["db.image:/image"]})),
        (
            &image,
            "db",
            &json!({"volumes": ["db.image:/image"], "max": 2}),
        ),
    ] {
        let case = format!("{before} to {name} {after}");
        let plan = Deployed::new(before).plan(only(name, after), false);
        let volumes = plan.expect(&case).volumes;
        assert!(!volumes.is_empty(), "{case}");
        assert!(volumes.iter().all(|it| it.node == "n1"), "{case}");
    }
}

#[test]
fn a_database_gets_no_second_server_on_its_files() {
    let deployed = Deployed::new(&with("data:/data", &[]));
    for (image, instances, is_refused) in [
        ("postgres:17", json!({"max": 2}), true),
        ("postgres:17", json!({"max": 2, "per_node": 1}), false),
        ("db:1", json!({"max": 2}), false),
    ] {
        let mut doc = with("data:/data", &[]);
        (doc["image"], doc["instances"]) = (image.into(), instances);
        let mut target = target(&json!({"db": doc}));
        target.allow_empty = true;

        let refusal = deployed.plan(target, false).err();
        assert_eq!(
            refusal.is_some_and(|it| it.contains("corrupt")),
            is_refused,
            "{doc}"
        );
    }
}

#[test]
fn a_rename_without_pruning_is_refused_too() {
    let renamed = target(&json!({"new": service(&json!({}))}));
    let refusal = Deployed::new(&json!({})).plan(renamed, false).unwrap_err();
    assert!(refusal.contains("if new replaces db"), "{refusal}");
}

#[test]
fn a_constraint_that_excludes_the_node_of_a_volume_names_the_move() {
    for (before, advice) in [
        (
            with("data:/data", &[]),
            "run `maelctl volume move data n2` first",
        ),
        (
            on("node!=n2"),
            "without the label constraints, run `maelctl volume move data n2`",
        ),
    ] {
        let mut deployed = Deployed::new(&before);
        let after = || only("db", &on("node!=n1"));
        let refusal = deployed.plan(after(), false).unwrap_err();
        assert!(refusal.contains(advice), "{refusal}");

        deployed.move_to_n2();
        deployed.plan(after(), false).unwrap();
    }
}

#[test]
fn after_a_move_no_constraint_leads_back_to_the_outdated_copy() {
    let mut deployed = Deployed::new(&on("node=n1"));
    deployed.move_to_n2();
    let node = |deployed: &Deployed, constraint, is_undo| {
        let plan = deployed.plan(only("db", &on(constraint)), is_undo);
        plan.unwrap().volumes.remove(0).node
    };
    assert_eq!(node(&deployed, "node=n1", false), "n2");
    assert_eq!(node(&deployed, "node=n2", false), "n2");

    let binding = NodeBinding {
        node: NodeId(2),
        name: "n2".to_owned(),
        named: Some("n2".to_owned()),
        volumes: ["data".to_owned()].into(),
        paths: BTreeSet::new(),
    };
    let docs = json!({"db": service(&on("node=n2"))});
    deployed.0.extend(component_rows(&docs));
    deployed.apply(node_bindings::bind("db".parse().unwrap(), None, binding));
    assert_eq!(node(&deployed, "node=n1", true), "n2");

    for allow_empty in [false, true] {
        let mut back = only("db", &on("node=n1"));
        back.allow_empty = allow_empty;
        let refusal = deployed.plan(back, false).unwrap_err();
        assert!(
            refusal.contains("`maelctl volume move data n1`"),
            "{refusal}"
        );
    }
}
