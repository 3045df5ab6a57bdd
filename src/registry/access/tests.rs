//! A model-based test of the registry writer. Every written value names its author, so the oracle
//! needs neither the author and owner rows nor the code that it checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use super::{Principal, Token};
use crate::base::clock::Clock;
use crate::base::id::{ClusterId, ComponentName, NodeId};
use crate::base::rng::Rng;
use crate::base::time::Wall;
use crate::crdt::WritePrecondition::Any;
use crate::crdt::replica::{Options, Replica, SyncState};
use crate::crdt::{Hlc, Registry};
use crate::deploy::release::{Project, Release, ReleaseFailure, Stage};
use crate::deploy::{ChangeReason, Outcome};
use crate::model::cfg::CfgKey;
use crate::model::{Component, Source};
use crate::registry::catalog::Catalog;
use crate::registry::edit::{Edit, EditError};
use crate::registry::rows::projects::{BeginRelease, ObservedRelease, ReleaseOwner};
use crate::registry::rows::releases::{DesiredComponent, ProjectSnapshot, SnapshotKind};
use crate::registry::rows::{
    Definitions, ParsedRow, components, image_volumes, owners, revisions, settings, sources,
};
use crate::registry::secrets::{self, ClusterKey};
use crate::registry::store::Store;
use crate::registry::writer::RegistryWriter;
use crate::transport::token::Secret;

/// `all` is an unscoped token. Other tokens are scoped to names that start with their own.
fn principal(actor: &str) -> Principal {
    match actor {
        "node" => Principal::System,
        "admin" => Principal::Admin,
        _ => Principal::Token(Token {
            name: actor.to_owned(),
            only: Vec::from_iter((actor != "all").then(|| format!("{actor}*"))),
            node_ports: BTreeSet::new(),
        }),
    }
}

fn name(text: &str) -> ComponentName {
    text.parse().unwrap()
}

fn put(component: &str, mut doc: Value) -> Edit {
    doc["image"] = json!("app:1");
    Edit::from(components::PutComponent {
        component: Component::parse(&name(component), &doc).unwrap(),
        has_explicit_kind: false,
        expect: Any,
        ends: false,
        home: None,
        serves: true,
        why: ChangeReason::Put,
    })
}

fn put_setting(key: &str, value: &str) -> Edit {
    settings::put(
        CfgKey::from_row_name(key).unwrap(),
        secrets::plain(value.as_bytes()),
        Any,
    )
}

fn catalog(registry: &Registry) -> Catalog {
    Catalog::new(
        Definitions::of(registry),
        ClusterKey::new(ClusterId(1), &Secret::from_bytes([1; 32])),
    )
}

/// A registry that authorizes and applies edits like the writer, without its thread and its disk.
struct Model {
    registry: Registry,
    definitions: Definitions,
    now: Wall,
}

impl Model {
    fn new(node: u64) -> Self {
        Self {
            registry: Registry::restore(NodeId(node), Hlc::default(), []),
            definitions: Definitions::default(),
            now: Wall(1),
        }
    }

    fn edit(&mut self, edit: Edit) -> Result<(), EditError> {
        self.now.0 += 1;
        let writes = edit.authorized(&self.definitions, self.now)?.writes;
        let keys = Vec::from_iter(writes.iter().map(|write| write.key.clone()));
        self.registry.write(writes, self.now)?;
        for key in &keys {
            self.definitions
                .set(ParsedRow::read(key, self.registry.register(key)).unwrap());
        }
        Ok(())
    }

    fn merge(&mut self, other: &Self) {
        for (key, register) in other.registry.registers() {
            self.registry.merge(key.clone(), register.clone());
        }
        self.definitions = Definitions::of(&self.registry);
    }
}

struct Node {
    catalog: Arc<Catalog>,
    writer: RegistryWriter,
    _dir: tempfile::TempDir,
}

impl Node {
    fn start() -> Self {
        let dir = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .unwrap();
        let (store, _) = Store::open(dir.path(), 1, Clock::wall()).unwrap();
        let (registry, clock) = (
            Registry::restore(NodeId(1), Hlc::default(), []),
            Clock::new(),
        );
        let catalog = Arc::new(catalog(&registry));
        let replica = Replica::new(
            registry,
            NodeId(1),
            SyncState::default(),
            Options::default(),
            Rng::from_seed(1),
            clock.now(),
        );
        let disk = tokio::sync::watch::Sender::new(true);
        let (writer, _) = RegistryWriter::start(
            replica,
            store,
            Arc::clone(&catalog),
            clock,
            Box::new(|_, _| true),
            disk,
        );
        Self {
            catalog,
            writer,
            _dir: dir,
        }
    }

    async fn allows(&self, actor: &str, edit: Edit) {
        self.writer.edit(edit.by(principal(actor))).await.unwrap();
    }

    async fn denies(&self, actor: &str, edit: Edit, reason: &str) {
        let result = self.writer.edit(edit.by(principal(actor))).await;
        assert!(
            matches!(&result, Err(EditError::Denied(denied)) if denied.message.contains(reason)),
            "{result:?}"
        );
    }

    /// Begins a release of the project `shop`, whose only member is the component `shop`.
    async fn begin_release(&self, actor: &str) {
        let target = ProjectSnapshot {
            components: [(name("shop"), DesiredComponent::default())].into(),
            ..ProjectSnapshot::default()
        };
        let base = (None, self.catalog.read().snapshot(&target.members(), &[]));
        let release = Release::new(None, 1, Clock::wall(), NodeId(1));
        self.allows(
            actor,
            BeginRelease {
                name: "shop".parse().unwrap(),
                release,
                target,
                base,
            }
            .into(),
        )
        .await;
    }

    fn release(&self) -> ObservedRelease {
        let name: ReleaseOwner = "shop".parse().unwrap();
        let project = Arc::clone(self.catalog.read().projects.of(&name).unwrap());
        ObservedRelease { name, project }
    }
}

impl Model {
    fn observe(&self) -> BTreeMap<String, Observed> {
        let definitions = &self.definitions;
        let value = |key: &str| {
            let row = definitions
                .settings
                .get(&CfgKey::from_row_name(key)?)?
                .row()?;
            String::from_utf8(secrets::plaintext_value(row)?).ok()
        };
        let mut all = BTreeMap::new();
        for component in definitions.components().map(|entry| &entry.value) {
            let mut seen = Observed {
                is_privileged: component.network.is_some(),
                docs: vec![component.to_doc()],
                authors: vec![component.env["BY"].clone()],
                resources: component
                    .volumes
                    .iter()
                    .map(|one| one.source.clone())
                    .collect(),
            };
            let mut names_setting = !component.cfg.is_empty();
            for source in definitions.sources.of(&component.name) {
                let doc = definitions.sources[source].value.to_doc();
                names_setting |= doc["http"]["basic_auth"].is_string();
                seen.authors.extend(
                    doc["http"]["path"]
                        .as_str()
                        .map(|path| path.replace('/', "")),
                );
                seen.resources
                    .extend(doc["http"]["host"].as_str().map(str::to_owned));
                seen.resources
                    .extend(doc["tcp"]["listen"].as_u64().map(|port| port.to_string()));
                seen.docs.push(doc);
            }
            let own = value(&format!("{}/KEY", component.name));
            seen.authors
                .extend(own.or_else(|| value("KEY").filter(|_| names_setting)));
            all.insert(component.name.to_string(), seen);
        }
        all
    }
}

/// A component with its sources and settings.
#[derive(Debug, PartialEq)]
struct Observed {
    is_privileged: bool,
    docs: Vec<Value>,
    authors: Vec<String>,
    /// Volumes, hosts and ports.
    resources: BTreeSet<String>,
}

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.below(items.len() as u64) as usize]
}

const VOLUMES: [&str; 3] = ["shop-data", "shop-files", "bank-data"];

fn random_definition(rng: &mut Rng, actor: &str) -> Value {
    let mut doc = json!({"image": "app:1", "env": {"BY": actor}});
    for (field, value) in [
        ("network", json!("host")),
        ("cfg", json!(["KEY"])),
        ("volumes", json!([format!("{}:/data", pick(rng, &VOLUMES))])),
    ] {
        if rng.below(3) == 0 {
            doc[field] = value;
        }
    }
    doc
}

fn random_source(rng: &mut Rng, actor: &str, component: &str) -> Source {
    let mut doc = json!({"component": component});
    if rng.below(3) == 0 {
        doc["tcp"] = json!({"listen": pick(rng, &[5432, 6379])});
    } else {
        doc["http"] =
            json!({"host": pick(rng, &["a.test", "b.test"]), "path": format!("/{actor}")});
        if rng.below(3) == 0 {
            doc["http"]["basic_auth"] = json!("KEY");
        }
    }
    Source::parse(&pick(rng, &["a", "b", "c"]).parse().unwrap(), &doc).unwrap()
}

/// An actor, its edit, and the volume that the edit fills.
type Step = (&'static str, Edit, Option<&'static str>);

/// The steps of an apply or an undo of a project with one component. No plan precedes them, and a
/// denied step does not stop the rest, so the writer alone has to uphold the invariants.
fn release(
    rng: &mut Rng,
    model: &Model,
    actor: &'static str,
    component: &'static str,
    by: Principal,
) -> Vec<Step> {
    let (definitions, owner) = (
        &model.definitions,
        component.parse::<ReleaseOwner>().unwrap(),
    );
    let project = definitions.projects.of(&owner).cloned();
    let stored = |side| {
        let snapshot = definitions
            .releases
            .get(&owner, project.as_ref()?.current()?.id, side)?;
        Some(ProjectSnapshot::clone(snapshot))
    };
    let target = match (
        rng.below(4),
        stored(SnapshotKind::Target),
        stored(SnapshotKind::Before),
    ) {
        (0, _, Some(before)) => before.restored(),
        (1, Some(target), Some(before)) => target.applied_to(before),
        _ => {
            let source = random_source(rng, actor, component);
            let setting = ("KEY".to_owned(), (&secrets::plain(actor.as_bytes())).into());
            let wanted = DesiredComponent {
                doc: random_definition(rng, actor),
                settings: BTreeMap::from_iter((rng.below(2) == 0).then_some(setting)),
                ..DesiredComponent::default()
            };
            ProjectSnapshot {
                components: [(name(component), wanted)].into(),
                sources: [(source.name.clone(), source.to_doc())].into(),
                ..ProjectSnapshot::default()
            }
        }
    };
    let mut members = target.members();
    members.extend(
        project
            .as_ref()
            .map(|one| one.members.clone())
            .unwrap_or_default(),
    );
    let before = definitions.snapshot(&members, &[]);
    let release = Release::new(project.as_deref(), model.now.0, model.now, NodeId(1));
    let mut observed = ObservedRelease {
        name: owner.clone(),
        project: Arc::new(Project::begin(None, release.clone(), members)),
    };
    let apply = |actor, observed: &ObservedRelease, content: &ProjectSnapshot| {
        let member = match content.components.get(&name(component)) {
            Some(wanted) => observed.put(
                name(component),
                wanted.clone(),
                put(component, wanted.doc.clone()),
            ),
            None => observed.with(Some(components::remove(name(component), Any)), |_, _| {}),
        };
        let wanted = content
            .sources
            .iter()
            .map(|(name, doc)| Source::parse(name, doc).unwrap());
        let sources = observed.with(
            Some(sources::apply(wanted.collect(), Vec::new())),
            |_, _| {},
        );
        [(actor, member, None), (actor, sources, None)]
    };
    let mut steps = Vec::from(apply(actor, &observed, &target));
    let fails = rng.below(3) == 0;
    let failure = ReleaseFailure {
        component: None,
        text: String::new(),
    };
    if fails {
        let stage = Stage::GoingBack(failure.clone());
        steps.push(("node", observed.enter(stage.clone()), None));
        Arc::make_mut(&mut observed.project).release.stage = stage;
        steps.extend(apply("node", &observed, &before));
    }
    let wanted = target.components.clone();
    let finish = observed.with(None, move |definitions, project| {
        let is_applied = wanted
            .iter()
            .all(|(name, one)| !definitions.differs(name, one, &project.members));
        project.release.stage = if is_applied && !fails {
            Stage::Done
        } else {
            Stage::Failed(failure)
        };
    });
    steps.push(("node", finish, None));
    let begin = BeginRelease {
        name: owner,
        release,
        target,
        base: (project, before),
    };
    steps.insert(0, (actor, Edit::from(begin).by(by), None));
    steps
}

fn operation(rng: &mut Rng, model: &Model, is_enforced: bool) -> Vec<Step> {
    let definitions = &model.definitions;
    let actor = pick(rng, &["admin", "admin", "all", "shop", "bank"]);
    // Without principals, the writer has nothing to enforce.
    let by = principal(if is_enforced { actor } else { "node" });
    let component = pick(rng, &["shop", "shop-db", "bank"]);
    let source = pick(rng, &["a", "b", "c"]).parse().unwrap();
    let key = if rng.below(2) == 0 {
        "KEY".to_owned()
    } else {
        format!("{component}/KEY")
    };
    let current =
        || revisions::current_revision(definitions, &name(component)).map_or(1, |one| one.number);
    let back = pick(rng, &[1, 2, 3]);
    let edit = match rng.below(23) {
        0..=4 => put(component, random_definition(rng, actor)),
        5..=8 => sources::put(random_source(rng, actor, component), Any),
        9 | 10 => put_setting(&key, actor),
        11 => settings::remove(CfgKey::from_row_name(&key).unwrap(), true, Any),
        12 => sources::remove(source, Any),
        13 => components::remove(name(component), Any),
        14 => components::undo(name(component), Some(current().saturating_sub(back))),
        15 => {
            let volume = pick(rng, &VOLUMES);
            return vec![(
                actor,
                owners::fill_volume(volume.to_owned()).by(by),
                Some(volume),
            )];
        }
        16 => sources::enable(source, rng.below(2) == 0),
        17 | 18 => {
            let Some(old) = definitions.component(&name(component)) else {
                return Vec::new();
            };
            let patch = json!({"network": pick(rng, &[Some("host"), None])});
            put(component, old.value.merged(&patch))
                .reusing(definitions.authors.of_definition(&old.value))
        }
        19 | 20 => return release(rng, model, actor, component, by),
        _ => {
            let (current, problem) = (current(), "crashed".to_owned());
            let earlier = Some(current.saturating_sub(back));
            let edit = components::record_outcome(
                name(component),
                current,
                Outcome::Failed { problem },
                earlier,
            );
            return vec![("node", edit, None)];
        }
    };
    vec![(actor, edit.by(by), None)]
}

const VIOLATION_KINDS: usize = 5;

/// Returns each kind of violation with the first seed and step that showed it.
fn violations(is_enforced: bool) -> BTreeMap<&'static str, (u64, u32)> {
    let (mut found, mut accepted, mut releases) = (BTreeMap::new(), 0, 0);
    for seed in 0..20 {
        let (mut model, mut rng, mut untrusted) =
            (Model::new(1), Rng::from_seed(seed), BTreeSet::new());
        let (mut pending, mut after, mut step) =
            (Vec::<Step>::new().into_iter(), model.observe(), 0);
        while step <= 192 {
            if found.len() == VIOLATION_KINDS {
                return found;
            }
            let Some((actor, edit, filled)) = pending.next() else {
                pending = operation(&mut rng, &model, is_enforced).into_iter();
                step += 1;
                continue;
            };
            let mut check = |holds: bool, violation| {
                if !holds {
                    found.entry(violation).or_insert((seed, step));
                }
            };
            if model.edit(edit).is_err() {
                continue;
            }
            let before = std::mem::replace(&mut after, model.observe());
            releases += u32::from(pending.len() > 0 && before != after);
            if !["admin", "node"].contains(&actor) {
                accepted += 1;
                untrusted.extend(filled.map(str::to_owned));
                let in_scope = |name: &str| actor == "all" || name.starts_with(actor);
                for name in before
                    .keys()
                    .chain(after.keys())
                    .filter(|name| before.get(*name) != after.get(*name))
                {
                    let (old, new) = (before.get(name), after.get(name));
                    check(in_scope(name), "changed a component out of scope");
                    check(
                        old.iter().chain(&new).all(|one| !one.is_privileged),
                        "changed a privileged component",
                    );
                    for resource in new.iter().flat_map(|new| &new.resources) {
                        let users = Vec::from_iter(
                            before
                                .iter()
                                .filter(|(_, one)| one.resources.contains(resource)),
                        );
                        check(
                            users.is_empty() || users.iter().any(|(user, _)| in_scope(user)),
                            "took a resource",
                        );
                    }
                }
            }
            for one in after.values() {
                if one.authors[0] != "admin" {
                    untrusted.extend(
                        one.resources
                            .iter()
                            .filter(|name| name.contains('-'))
                            .cloned(),
                    );
                }
                if one.is_privileged {
                    check(
                        one.authors.iter().all(|author| author == "admin"),
                        "untrusted input",
                    );
                    check(one.resources.is_disjoint(&untrusted), "untrusted volume");
                }
            }
        }
    }
    assert!(accepted > 150, "tokens made only {accepted} edits");
    assert!(releases > 100, "releases made only {releases} changes");
    found
}

#[test]
fn random_edits_never_escalate_privileges_or_cross_scopes() {
    assert_eq!(violations(true), BTreeMap::new());
}

#[test]
fn model_finds_every_violation_without_authorization() {
    let found = violations(false);
    assert_eq!(found.len(), VIOLATION_KINDS, "{found:?}");
}

#[tokio::test]
async fn automatic_rollback_does_not_restore_privileges_after_a_token_wrote() {
    let node = Node::start();
    node.allows("admin", put("shop", json!({"network": "host"})))
        .await;
    node.allows("admin", put("shop", json!({}))).await;
    node.allows("shop", put_setting("shop/BASH_ENV", "x")).await;
    let current = || {
        revisions::current_revision(&node.catalog.read(), &name("shop"))
            .unwrap()
            .number
    };
    let (number, failed) = (
        current(),
        Outcome::Failed {
            problem: "crashed".to_owned(),
        },
    );
    node.allows(
        "node",
        components::record_outcome(name("shop"), number, failed, Some(1)),
    )
    .await;
    assert_eq!(current(), number);
    node.denies(
        "admin",
        components::undo(name("shop"), Some(1)),
        "setting shop/BASH_ENV",
    )
    .await;
}

#[tokio::test]
async fn image_volumes_and_clones_keep_their_owner() {
    let node = Node::start();
    let mount = |volume: &str| put("shop", json!({"volumes": [format!("{volume}:/data")]}));
    node.allows("admin", put("agent", json!({"network": "host"})))
        .await;
    node.allows(
        "node",
        image_volumes::declare(name("agent"), [("/app".into(), "agent-app".into())].into()),
    )
    .await;
    node.denies("all", mount("agent-app"), "volume agent-app")
        .await;
    node.allows(
        "admin",
        owners::clone_volume(
            "agent-app".into(),
            "shop-copy".into(),
            [name("agent")].into(),
        ),
    )
    .await;
    node.denies("shop", mount("shop-copy"), "volume shop-copy")
        .await;
}

#[tokio::test]
async fn release_steps_have_only_the_permissions_of_their_author() {
    let node = Node::start();
    node.begin_release("shop").await;
    let step = node
        .release()
        .with(Some(put("shop", json!({"network": "host"}))), |_, _| {});
    assert!(matches!(
        node.writer.edit(step).await,
        Err(EditError::Denied(_))
    ));
}

#[tokio::test]
async fn release_rollback_restores_authors() {
    let node = Node::start();
    node.allows("admin", put("shop", json!({}))).await;
    node.allows("shop", put_setting("shop/KEY", "shop")).await;
    node.begin_release("admin").await;
    let step = |value| {
        node.release()
            .with(Some(put_setting("shop/KEY", value)), |_, _| {})
    };
    node.writer.edit(step("admin")).await.unwrap();
    let failure = ReleaseFailure {
        component: None,
        text: String::new(),
    };
    node.allows("node", node.release().enter(Stage::GoingBack(failure)))
        .await;
    node.writer.edit(step("shop")).await.unwrap();
    node.denies(
        "admin",
        put("shop", json!({"network": "host"})),
        "setting shop/KEY",
    )
    .await;
}

/// Merges a token's edit with an admin's concurrent, later edit that makes `shop` privileged.
fn merge_with_privileged(edit: Edit) -> Catalog {
    let shop = |network: Value| {
        put(
            "shop",
            json!({"network": network, "volumes": ["shop-data:/data"]}),
        )
    };
    let [mut ours, mut theirs] = [1, 2].map(Model::new);
    ours.edit(shop(Value::Null)).unwrap();
    theirs.merge(&ours);
    theirs.edit(edit.by(principal("shop"))).unwrap();
    ours.now = Wall(1000);
    ours.edit(shop(json!("host")).by(Principal::Admin)).unwrap();
    ours.merge(&theirs);
    catalog(&ours.registry)
}

fn route(path: &str) -> Source {
    let doc = json!({"component": "shop", "http": {"host": "shop.test", "path": path}});
    Source::parse(&"shop".parse().unwrap(), &doc).unwrap()
}

#[test]
fn input_written_during_a_partition_is_withheld_from_a_privileged_instance() {
    let start = |edit| {
        let catalog = merge_with_privileged(edit);
        let component = Arc::clone(&catalog.read().component(&name("shop")).unwrap().value);
        assert!(component.network.is_some());
        catalog.decrypted_settings(&component).map(drop)
    };
    for (edit, input) in [
        (put_setting("shop/KEY", "x"), "setting shop/KEY"),
        (sources::put(route("/"), Any), "event source shop"),
        (owners::fill_volume("shop-data".into()), "volume shop-data"),
        (
            put("shop-db", json!({"volumes": ["shop-data:/data"]})),
            "component shop-db",
        ),
    ] {
        let error = start(edit).unwrap_err().to_string();
        assert!(
            error.contains(&format!("{input}, which was written by token shop")),
            "{error}"
        );
    }
    start(put("shop", json!({}))).expect("the token's definition lost the merge");
}

#[test]
fn source_written_during_a_partition_does_not_deliver_to_a_privileged_component() {
    let catalog = merge_with_privileged(sources::put(route("/"), Any));
    assert!(!super::may_deliver(&catalog.read(), &route("/")));
}

fn guarded_route(auth: &str) -> Source {
    let doc = json!({"component": "shop", "http": {"host": "shop.test", "forward_auth": auth}});
    Source::parse(&"shop".parse().unwrap(), &doc).unwrap()
}

#[tokio::test]
async fn forward_auth_reaches_only_components_that_the_token_may_use() {
    let (node, guard) = (Node::start(), |auth| sources::put(guarded_route(auth), Any));
    for name in ["shop", "shop-auth", "bank"] {
        node.allows("admin", put(name, json!({}))).await;
    }
    node.allows("admin", put("shop-host", json!({"network": "host"})))
        .await;
    node.denies("shop", guard("bank/"), "component bank").await;
    node.denies("shop", guard("shop-host/"), "component shop-host")
        .await;
    node.allows("shop", guard("shop-auth/")).await;
    let undeclared = node
        .writer
        .edit(guard("shop-host:8374/").by(Principal::Admin))
        .await;
    assert!(matches!(undeclared, Err(EditError::Rejected(_))));
}

#[test]
fn token_cannot_control_the_forward_auth_of_a_privileged_component() {
    let [mut ours, mut theirs] = [1, 2].map(Model::new);
    ours.edit(put("shop", json!({"network": "host"}))).unwrap();
    ours.edit(put("shop-auth", json!({}))).unwrap();
    theirs.merge(&ours);
    let route = guarded_route("shop-auth/");
    let guard = || sources::put(route.clone(), Any).by(Principal::Admin);
    let replace = || put("shop-auth", json!({"env": {"A": "b"}})).by(principal("shop"));
    ours.edit(guard()).unwrap();
    for edit in [
        replace(),
        put_setting("shop-auth/KEY", "x"),
        components::remove(name("shop-auth"), Any),
    ] {
        assert!(matches!(
            ours.edit(edit.by(principal("shop"))),
            Err(EditError::Denied(_))
        ));
    }
    assert!(super::may_deliver(&ours.definitions, &route));

    theirs.edit(replace()).unwrap();
    assert!(matches!(theirs.edit(guard()), Err(EditError::Denied(_))));
    ours.merge(&theirs);
    assert!(!super::may_deliver(&ours.definitions, &route));
}

fn put_queue(mut sqs: Value, queue: &str) -> Edit {
    (sqs["queue"], sqs["region"]) = (json!(queue), json!("us-east-1"));
    let doc = json!({"component": "shop", "sqs": sqs});
    sources::put(Source::parse(&"shop".parse().unwrap(), &doc).unwrap(), Any)
}

#[tokio::test]
async fn queue_servers_are_within_the_scope_and_trusted_by_privileged_consumers() {
    let (node, read) = (Node::start(), |url| {
        put_queue(json!({"endpoint": url}), "jobs")
    });
    for name in ["shop", "shop-queue", "bank"] {
        node.allows("admin", put(name, json!({}))).await;
    }
    node.allows("admin", put("shop-host", json!({"network": "host"})))
        .await;
    node.denies("shop", read("http://bank"), "component bank")
        .await;
    node.denies("shop", read("http://shop-host"), "component shop-host")
        .await;
    node.allows("shop", read("http://shop-queue")).await;
    node.allows("admin", read("http://shop-queue")).await;
    node.allows("admin", put("shop", json!({"network": "host"})))
        .await;
    let replace = put("shop-queue", json!({"env": {"A": "b"}}));
    node.denies("shop", replace, "component shop with").await;
}

#[tokio::test]
async fn token_reads_new_queues_only_with_its_own_credentials() {
    let (node, read) = (Node::start(), |secret, queue| {
        put_queue(json!({"credentials": secret}), queue)
    });
    node.allows("admin", put("shop", json!({}))).await;
    node.allows("admin", put_setting("SHARED", "a:b")).await;
    node.allows("admin", read("SHARED", "jobs")).await;
    node.denies("shop", read("SHARED", "payroll"), "setting SHARED")
        .await;
    node.allows("shop", put_setting("shop/KEY", "a:b")).await;
    node.allows("shop", read("KEY", "payroll")).await;
    node.denies(
        "shop",
        put_queue(json!({}), "payroll"),
        "the nodes' AWS credentials",
    )
    .await;
    let local = json!({"credentials": "KEY", "endpoint": "http://127.0.0.1:8374"});
    node.denies("shop", put_queue(local, "payroll"), "sqs.endpoint")
        .await;
}

#[test]
fn networks_share_names_across_scopes_only_if_an_admin_joined_them() {
    let mut model = Model::new(1);
    let join = |model: &mut Model, actor: &str, component: &str, aliases: &[&str]| {
        let edit = put(component, json!({"network_aliases": aliases}));
        model.edit(edit.by(principal(actor))).unwrap();
    };
    let names = |model: &Model, caller: &str, is_privileged| {
        let caller = &model.definitions.component(&name(caller)).unwrap().value;
        let all = super::visible_names(&model.definitions, caller, is_privileged);
        let short = all.iter().filter(|(name, _)| !name.contains('.'));
        Vec::from_iter(short.map(|(name, member)| format!("{name}={member}"))).join(" ")
    };
    join(&mut model, "a", "a1", &["db@net", "early@net"]);
    join(&mut model, "a", "a2", &["two@net"]);
    join(&mut model, "admin", "b1", &["web@net"]);
    join(&mut model, "admin", "c1", &["db@net"]);
    assert_eq!(names(&model, "a2", false), "db=a1 early=a1 two=a2");
    assert_eq!(names(&model, "a2", true), "two=a2");
    assert_eq!(names(&model, "b1", false), "db=c1 web=b1");

    // The grant survives the token's edit, but does not extend to its new alias.
    join(&mut model, "b", "b1", &["web@net", "bank@net"]);
    assert_eq!(names(&model, "b1", false), "bank=b1 db=c1 web=b1");
    assert_eq!(names(&model, "c1", false), "db=c1 web=b1");
    join(&mut model, "b", "b1", &[]);
    assert_eq!(names(&model, "c1", false), "db=c1");
}
