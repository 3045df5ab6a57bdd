//! Tests of the check in the registry writer, including a model-based one whose oracle does not use
//! the code that it checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use maelstrom_crdt::WritePrecondition::Any;
use maelstrom_crdt::{Hlc, Registry};
use maelstrom_deploy::release::{Release, Stage};
use maelstrom_deploy::{ChangeReason, Outcome};
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::role::Role;
use maelstrom_model::{Component, Source};
use serde_json::{Value, json};

use super::calls::check_invoke;
use super::{Change, Principal, Token};
use crate::edit::{Edit, EditError, EditOutcome};
use crate::rows::projects::{BeginRelease, ObservedRelease, ProjectRows, ReleaseOwner};
use crate::rows::releases::{DesiredComponent, ProjectState};
use crate::rows::tokens::{self, TokenGrant};
use crate::rows::{
    Definitions, ParsedRow, Rows as _, components, image_volumes, owners, revisions, settings,
    sources,
};
use crate::secrets;

/// `all` is an unscoped token, and `root` an unscoped, privileged one. Any other actor is a token
/// for the project of that name.
fn principal(actor: &str) -> Principal {
    match actor {
        "node" => Principal::System,
        "admin" => Principal::Admin,
        _ => Principal::Token(Token {
            name: actor.to_owned(),
            only: (!["all", "root"].contains(&actor))
                .then(|| actor.to_owned())
                .into_iter()
                .collect(),
            is_privileged: actor == "root",
            node_ports: [8008].into(),
        }),
    }
}

fn name(text: &str) -> ComponentName {
    text.parse().unwrap()
}

fn with_image(mut doc: Value) -> Value {
    doc["image"] = json!("app:1");
    doc
}

fn put(component: &str, doc: Value) -> Edit {
    Edit::from(components::PutComponent {
        component: Component::parse(&name(component), &with_image(doc)).unwrap(),
        precondition: Any,
        ends_instances: false,
        restarted: None,
        node_binding: None,
        is_serving: true,
        reason: ChangeReason::Put,
    })
}

/// Restores a component's first definition.
fn undo(component: &str) -> Edit {
    let name = name(component);
    Edit::new(move |definitions, now| {
        let all = definitions.revisions(&name).unwrap_or_default();
        let doc = all.get(1).and_then(|first| first.doc.clone());
        let put = components::PutComponent {
            component: Component::parse(&name, &doc.ok_or(EditError::Conflict)?).unwrap(),
            precondition: Any,
            ends_instances: false,
            restarted: None,
            node_binding: None,
            is_serving: false,
            reason: ChangeReason::Undo { to: 1 },
        };
        Edit::from(put).check(definitions, now)
    })
}

fn key(text: &str) -> CfgKey {
    CfgKey::from_row_name(text).unwrap()
}

fn put_setting(text: &str) -> Edit {
    settings::put(key(text), secrets::plain(b"a:b"), Any)
}

fn put_source(source: &str, doc: &Value) -> Edit {
    sources::put(Source::parse(&source.parse().unwrap(), doc).unwrap(), Any)
}

fn route(component: &str, http: &Value) -> Edit {
    put_source(component, &json!({"component": component, "http": http}))
}

fn host_mount() -> Value {
    json!({"volumes": ["/srv:/srv"]})
}

/// A registry that authorizes and applies edits like the writer, without its thread and its disk.
struct Model {
    registry: Registry,
    definitions: Definitions,
    now: Wall,
}

impl Model {
    fn new() -> Self {
        Self {
            registry: Registry::restore(NodeId(1), Hlc::default(), []),
            definitions: Definitions::default(),
            now: Wall(1),
        }
    }

    fn edit(&mut self, actor: &str, edit: Edit) -> Result<(), EditError> {
        self.now.0 += 1;
        let writes = edit
            .by(principal(actor))
            .authorized(&self.definitions, self.now)?
            .writes;
        let keys: Vec<_> = writes.iter().map(|write| write.key.clone()).collect();
        self.registry.write(writes, self.now)?;
        for key in &keys {
            let row = ParsedRow::read(key, self.registry.register(key));
            self.definitions.set(row.unwrap());
        }
        Ok(())
    }

    #[track_caller]
    fn allows(&mut self, actor: &str, edit: Edit) {
        self.edit(actor, edit).unwrap();
    }

    #[track_caller]
    fn denies(&mut self, actor: &str, edit: Edit, reason: &str) {
        let error = self.edit(actor, edit).unwrap_err();
        let is_denied = matches!(error, EditError::Denied(_));
        assert!(is_denied && error.to_string().contains(reason), "{error}");
    }

    /// Stores the grant of an actor's token.
    fn issue(&mut self, actor: &str) {
        let Principal::Token(token) = principal(actor) else {
            panic!("{actor} has no token");
        };
        let grant = TokenGrant {
            hash: actor.as_bytes().to_vec(),
            role: Role::Deploy,
            only: token.only,
            is_privileged: token.is_privileged,
            created: self.now,
            expires: Wall(1_000_000),
            by: String::new(),
            parent: None,
        };
        self.allows("admin", tokens::create(token.name, grant));
    }

    /// The edit that begins a release of these definitions, by component name.
    fn begin(&self, project: &str, services: &Value) -> Edit {
        let services = services.as_object().unwrap().iter();
        let components = services.map(|(component, doc)| {
            let doc = with_image(doc.clone());
            (
                name(component),
                DesiredComponent {
                    doc,
                    ..DesiredComponent::default()
                },
            )
        });
        let target = ProjectState {
            components: components.collect(),
            ..ProjectState::default()
        };
        let owner: ReleaseOwner = project.parse().unwrap();
        let current = self.definitions.projects.of(&owner).cloned();
        let mut members = target.members();
        members.extend(
            current
                .as_ref()
                .map(|project| project.members.clone())
                .unwrap_or_default(),
        );
        Edit::from(BeginRelease {
            name: owner,
            release: Release::new(current.as_deref(), self.now.0, self.now, NodeId(1)),
            target,
            base: (current, self.definitions.project_state(&members, &[])),
        })
    }

    /// Releases a project. As in the release controller, the node makes all edits but the first.
    #[expect(
        clippy::unwrap_in_result,
        reason = "only the writer's errors are results"
    )]
    fn release(&mut self, actor: &str, project: &str, services: &Value) -> Result<(), EditError> {
        self.edit(actor, self.begin(project, services))?;
        let owner: ReleaseOwner = project.parse().unwrap();
        let observed = ObservedRelease {
            project: Arc::clone(self.definitions.projects.of(&owner).unwrap()),
            name: owner,
        };
        let mut services = services.as_object().unwrap().iter();
        let result = services.try_for_each(|(name, doc)| self.edit("node", put(name, doc.clone())));
        self.allows("node", observed.enter(Stage::Done));
        result
    }

    /// Removes a project, and keeps its data like `project rm`.
    fn remove(&mut self, project: &str) {
        let members: Vec<_> = self
            .definitions
            .members(project)
            .map(|member| member.name.clone())
            .collect();
        for member in members {
            self.allows("node", components::remove(member, Any));
        }
        let row = ProjectRows::write(&project.parse().unwrap(), None).unwrap();
        self.allows("node", Edit::new(|_, _| Ok(EditOutcome::of([row]))));
    }

    /// What a release of these definitions would need consent for.
    fn outside(&self, project: &str, services: &Value) -> Vec<String> {
        let begin = self.begin(project, services);
        let writes = begin.check(&self.definitions, self.now).unwrap().writes;
        let change = Change::of_writes(&self.definitions, &writes).unwrap();
        change.outside_references(self.now).into_iter().collect()
    }
}

#[test]
fn token_changes_the_members_of_its_project_and_no_component_with_a_similar_name() {
    let mut model = Model::new();
    model.allows("admin", put("shop-admin", json!({})));
    model
        .release("admin", "shop-prod", &json!({"shop-prod-web": {}}))
        .unwrap();
    let shop = json!({"shop-web": {"uses": ["shop-db"]}, "shop-db": {"volumes": ["shop_data:/d"]}});
    model.release("shop", "shop", &shop).unwrap();
    model.allows("shop", put("shop-web", json!({"max": 2})));
    model.allows("shop", put_setting("shop-db/KEY"));

    model.denies("shop", put("shop-admin", json!({})), "project shop-admin");
    model.denies(
        "shop",
        put_setting("shop-prod-web/KEY"),
        "project shop-prod",
    );
    model.denies(
        "shop",
        put_setting("shop-future/KEY"),
        "project shop-future",
    );
    model.denies("all", put_setting("KEY"), "a shared setting");
    model.allows("admin", put_setting("shop-prod-db/PASSWORD"));
    model.allows("admin", put_setting("shop-reports/PASSWORD"));
    model.allows("admin", put("reports", json!({"uses": ["shop-api"]})));
    for taken in [
        "shop-admin",
        "shop-prod-web",
        "shop-prod-db",
        "shop-reports",
        "shop-api",
        "bank",
    ] {
        model.denies(
            "shop",
            model.begin("shop", &json!({taken: {}})),
            "use the name",
        );
    }
}

#[test]
fn token_refers_to_nothing_outside_its_project_until_an_admin_shares_it() {
    let bank = json!({"volumes": ["bank_data:/d"], "network_aliases": ["db@bank_default"], "publish": ["7000:80"]});
    for (field, value, reason) in [
        ("volumes", "bank_data:/d", "belongs to project bank"),
        ("volumes", "data:/d", "is not named shop_NAME"),
        ("volumes", "maelstrom-abcdef-bank.www:/d", "reserved name"),
        (
            "network_aliases",
            "web@bank_default",
            "belongs to project bank",
        ),
        ("network_aliases", "web@proxy", "is not named shop_NAME"),
        ("uses", "bank", "belongs to project bank"),
        ("cfg", "KEY", "the shared setting KEY"),
        ("publish", "7000:80", "belongs to project bank"),
        ("publish", "8008:80", "is reserved"),
        ("publish", "22:80", "is reserved"),
    ] {
        let mut model = Model::new();
        model.allows("admin", put_setting("KEY"));
        model.allows("admin", put("bank", bank.clone()));
        let doc = json!({field: [value]});
        model.denies("shop", put("shop", doc.clone()), reason);
        model.denies(
            "shop",
            model.begin("shop", &json!({"shop-web": doc})),
            reason,
        );
        if field != "publish" {
            model
                .release("admin", "shop", &json!({"shop-web": doc}))
                .unwrap();
            model
                .release("shop", "shop", &json!({"shop-web": {}, "shop-api": doc}))
                .unwrap();
        }
    }
}

#[test]
fn token_cannot_widen_what_an_admin_shared() {
    let mut model = Model::new();
    let doc = |volume: &str, alias: &str| json!({"volumes": [volume], "network_aliases": [alias]});
    model.allows("admin", put("bank", doc("bank_data:/d", "db@proxy")));
    model.allows("admin", put("shop", doc("bank_data:/d:ro", "shop@proxy")));
    model.allows("shop", put("shop", doc("bank_data:/e:ro", "shop@proxy")));
    model.denies(
        "shop",
        put("shop", doc("bank_data:/d", "shop@proxy")),
        "volume bank_data",
    );
    model.denies(
        "shop",
        put("shop", doc("bank_data:/d:ro", "db@proxy")),
        "network proxy",
    );
}

#[test]
fn removing_a_setting_does_not_expose_the_shared_one() {
    let mut model = Model::new();
    model.allows("admin", put_setting("KEY"));
    model.allows("shop", put_setting("shop/KEY"));
    model.allows("shop", put("shop", json!({"cfg": ["KEY"]})));
    model.denies(
        "shop",
        settings::remove(key("shop/KEY"), false, Any),
        "shared setting KEY",
    );
    model.allows("shop", put("shop", json!({})));
    model.allows(
        "shop",
        route("shop", &json!({"host": "shop.test", "basic_auth": "KEY"})),
    );
    model.denies(
        "shop",
        settings::remove(key("shop/KEY"), false, Any),
        "shared setting KEY",
    );
    model.allows("shop", components::remove(name("shop"), Any));
}

#[test]
fn token_cannot_route_the_hostname_of_another_project() {
    let mut model = Model::new();
    model.allows("admin", put("bank", json!({})));
    model.allows(
        "admin",
        route("bank", &json!({"host": "bank.test", "path": "/shop/admin"})),
    );
    model.allows("shop", put("shop", json!({})));
    model.allows("shop", route("shop", &json!({"host": "shop.test"})));
    for http in [
        json!({"host": "bank.test"}),
        json!({"host": "*.test"}),
        json!({"path": "/x"}),
    ] {
        model.denies("shop", route("shop", &http), "belongs to project bank");
    }
    let auth = json!({"host": "shop.test", "forward_auth": "bank/verify"});
    model.denies("shop", route("shop", &auth), "component bank");

    // The route below would inherit a new policy.
    let mut shared = json!({"host": "bank.test", "path": "/shop"});
    model.allows("admin", route("shop", &shared));
    model.allows("shop", route("shop", &shared));
    shared["forward_auth"] = json!("shop/verify");
    model.denies("shop", route("shop", &shared), "hostname bank.test");
}

#[test]
fn token_reads_new_queues_only_with_its_own_credentials() {
    let read = |mut sqs: Value, queue: &str| {
        sqs["queue"] = json!(queue);
        sqs["region"] = json!("us-east-1");
        put_source("shop", &json!({"component": "shop", "sqs": sqs}))
    };
    let mut model = Model::new();
    model.allows("admin", put("shop", json!({})));
    model.allows("admin", put("bank", json!({})));
    model.allows("admin", put_setting("SHARED"));
    model.allows("admin", read(json!({"credentials": "SHARED"}), "jobs"));
    model.denies(
        "shop",
        read(json!({"credentials": "SHARED"}), "payroll"),
        "setting SHARED",
    );
    model.allows("shop", put_setting("shop/KEY"));
    model.allows("shop", read(json!({"credentials": "KEY"}), "payroll"));
    model.denies(
        "shop",
        read(json!({}), "payroll"),
        "the nodes' AWS credentials",
    );
    let local = json!({"credentials": "KEY", "endpoint": "http://127.0.0.1:8374"});
    model.denies(
        "shop",
        read(local, "payroll"),
        "outside AWS and the cluster",
    );
    model.denies(
        "shop",
        read(json!({"endpoint": "http://bank"}), "jobs"),
        "component bank",
    );
}

#[test]
fn privileged_project_is_changed_only_by_admins_and_privileged_tokens() {
    let mut model = Model::new();
    let shop = json!({"shop-web": {"volumes": ["data:/d"]}, "shop-backup": host_mount()});
    model.denies("all", model.begin("shop", &shop), "a host path mount");
    model.release("root", "shop", &shop).unwrap();
    for edit in [
        put("shop-web", json!({})),
        put_setting("shop-web/KEY"),
        route("shop-web", &json!({"host": "shop.test"})),
        put("other", json!({"volumes": ["data:/d"]})),
        put("other", json!({"uses": ["shop-backup"]})),
        model.begin("shop", &json!({"shop-web": {}})),
    ] {
        model.denies("all", edit, "project shop");
    }
    model.allows("root", put("shop-web", json!({})));

    // The release that removes the privilege can still be rolled back.
    model.allows("admin", model.begin("shop", &json!({"shop-backup": {}})));
    model.allows("node", put("shop-backup", json!({})));
    model.denies("all", put_setting("shop-backup/BASH_ENV"), "project shop");
}

#[test]
fn project_that_a_token_can_change_gains_no_privileges() {
    let mut model = Model::new();
    model.issue("all");
    model.issue("root");
    model.allows("admin", put("new", host_mount()));
    let volume = json!({"volumes": ["/srv:/srv", "scripts:/s"]});
    for (target, preparation, doc) in [
        ("a", put("a", json!({})), host_mount()),
        ("b", put_setting("b/BASH_ENV"), host_mount()),
        ("c", put("caller", json!({"uses": ["c"]})), host_mount()),
        (
            "d",
            put("writer", json!({"volumes": ["scripts:/s"]})),
            volume,
        ),
    ] {
        model.allows("all", preparation);
        model.denies("admin", put(target, doc), "token all can change");
    }
    model.allows("all", put("e", json!({})));
    let declared = BTreeMap::from([("/www".to_owned(), "maelstrom-abcdef-e.www".to_owned())]);
    model.allows("node", image_volumes::declare(name("e"), declared));
    model.allows("all", components::remove(name("e"), Any));
    model.denies("admin", put("e", host_mount()), "token all can change");

    model.allows("admin", tokens::revoke("all".to_owned()));
    model.allows("admin", put("a", host_mount()));
}

#[test]
fn privileged_project_adopts_no_name_that_a_token_prepared() {
    let mut model = Model::new();
    model.issue("all");
    let agent = json!({"ops-agent": host_mount()});
    model.release("admin", "ops", &agent).unwrap();
    model.allows("all", put_setting("ops-a/BASH_ENV"));
    model.allows("all", put("caller", json!({"uses": ["ops-b"]})));
    for prepared in ["ops-a", "ops-b"] {
        let release = model.begin("ops", &json!({prepared: host_mount()}));
        model.denies("admin", release, "token all can change");
    }
    let fresh = json!({"ops-c": host_mount()});
    model.release("admin", "ops", &fresh).unwrap();
}

#[test]
fn automatic_rollback_does_not_restore_privileges_after_a_token_could_write() {
    let mut model = Model::new();
    model.issue("shop");
    model.allows("admin", put("shop", host_mount()));
    model.allows("admin", put("shop", json!({})));
    model.allows("shop", put_setting("shop/BASH_ENV"));
    let current = |model: &Model| {
        revisions::current_revision(&model.definitions, &name("shop"))
            .unwrap()
            .number
    };
    let number = current(&model);
    let problem = "crashed".to_owned();
    let failed =
        components::record_outcome(name("shop"), number, Outcome::failed(problem), Some(1));
    model.allows("node", failed);
    assert_eq!(current(&model), number);
    model.denies("shop", undo("shop"), "a host path mount");
    model.denies("admin", undo("shop"), "token shop");
}

#[test]
fn automatic_rollback_does_not_fall_back_to_a_shared_setting() {
    let mut model = Model::new();
    model.issue("shop");
    model.allows("admin", put_setting("KEY"));
    model.allows("shop", put_setting("shop/KEY"));
    model.allows("shop", put("shop", json!({"cfg": ["KEY"]})));
    model.allows("shop", put("shop", json!({"env": {"CRASH": "1"}})));
    model.allows("shop", settings::remove(key("shop/KEY"), false, Any));
    let current = revisions::current_revision(&model.definitions, &name("shop")).unwrap();
    let problem = "crashed".to_owned();
    let failed = components::record_outcome(
        name("shop"),
        current.number,
        Outcome::failed(problem),
        Some(1),
    );
    model.allows("node", failed);
    let shop = model.definitions.component(&name("shop")).unwrap();
    assert!(shop.value.cfg.is_empty());
}

#[test]
fn instance_invokes_only_its_project_its_uses_and_its_networks() {
    let mut model = Model::new();
    let caller = json!({"uses": ["used"], "network_aliases": ["blog@shared"]});
    model
        .release("admin", "blog", &json!({"blog-web": caller, "blog-fn": {}}))
        .unwrap();
    model.allows(
        "admin",
        put("neighbor", json!({"network_aliases": ["fn@shared"]})),
    );
    for (callee, expected) in [
        ("blog-fn", true),
        ("used", true),
        ("neighbor", true),
        ("blog-admin", false),
    ] {
        let result = check_invoke(&model.definitions, &name("blog-web"), &name(callee));
        assert_eq!(result.is_ok(), expected, "{callee}");
    }
}

#[test]
fn release_lists_what_it_newly_gets_from_outside_its_project() {
    let mut model = Model::new();
    let db = json!({"volumes": ["bank_data:/d"], "network_aliases": ["db@bank_default"]});
    assert_eq!(model.outside("bank", &json!({"bank-db": db})), [""; 0]);
    model
        .release("admin", "bank", &json!({"bank-db": db}))
        .unwrap();
    model.allows("admin", put_setting("PLAIN"));
    let wiki = json!({"wiki-web": {
        "volumes": ["bank_data:/d:ro", "unused:/e"],
        "network_aliases": ["web@bank_default"],
        "cfg": ["PLAIN", "LATER"],
        "uses": ["bank-db", "bank-later"],
    }});
    let all = [
        "component:bank-db@bank",
        "component:bank-later",
        "network:bank_default@bank",
        "secret:LATER",
        "volume:bank_data@bank",
    ];
    assert_eq!(model.outside("wiki", &wiki), all);
    model.release("admin", "wiki", &wiki).unwrap();
    assert_eq!(model.outside("wiki", &wiki), [""; 0]);

    // The owner still adds services to the network that it shares.
    let api = json!({"bank-db": db, "bank-api": {"network_aliases": ["api@bank_default"]}});
    assert_eq!(model.outside("bank", &api), [""; 0]);
    model.release("bank", "bank", &api).unwrap();
    let taken = json!({"bank-web": {"network_aliases": ["web@bank_default"]}});
    model.denies(
        "bank",
        model.begin("bank", &taken),
        "belongs to project wiki",
    );

    // Readers and other members do not lock it out.
    model.remove("bank");
    assert_eq!(model.outside("bank", &api), [""; 0]);
    model.release("bank", "bank", &api).unwrap();
    model.remove("bank");
    model.allows("admin", put("editor", json!({"volumes": ["bank_data:/d"]})));
    model.denies(
        "bank",
        model.begin("bank", &api),
        "belongs to project editor",
    );

    // A clone is its owner's, whoever else mounts the source or has named the clone.
    model.allows(
        "admin",
        put("backup", json!({"volumes": ["bank_data:/d:ro"]})),
    );
    model.allows("node", owners::inherit("copy".into(), "unused".into()));
    model.allows("node", owners::inherit("copy".into(), "bank_data".into()));
    assert_eq!(model.definitions.volume_owners("copy"), ["bank"].into());
}

#[test]
fn release_lists_the_sqs_queues_that_another_project_reads() {
    let mut model = Model::new();
    for project in ["shop", "staging"] {
        let services = json!({format!("{project}-web"): {}});
        model.release("admin", project, &services).unwrap();
    }
    let url = |account| format!("https://sqs.eu-west-1.amazonaws.com/{account}/orders");
    let production = json!({"component": "shop-web", "sqs": {"queue": url(1)}});
    model.allows("admin", put_source("shop-sqs", &production));

    let source = |sqs: &Value| json!({"component": "staging-web", "sqs": sqs});
    let shares = |model: &Model, sqs: &Value| {
        let target = ProjectState {
            sources: [("staging-sqs".parse().unwrap(), source(sqs))].into(),
            ..ProjectState::default()
        };
        let mut change = Change::new(&model.definitions);
        change
            .release(&"staging".parse().unwrap(), &target)
            .unwrap();
        let mut outside = change.outside_references(model.now).into_iter();
        outside.any(|it| it.starts_with("queue:") && it.ends_with("@shop"))
    };
    let by_name = json!({"queue": "orders"});
    for (sqs, is_shared) in [
        (by_name.clone(), true),
        (json!({"queue": url(1)}), true),
        (json!({"queue": "ord", "prefix": true}), true),
        (json!({"queue": url(2)}), false),
        (json!({"queue": "orders-staging"}), false),
        (json!({"queue": "orders", "region": "us-east-1"}), false),
        (
            json!({"queue": "orders", "endpoint": "http://staging-web:4566"}),
            false,
        ),
    ] {
        assert_eq!(shares(&model, &sqs), is_shared, "{sqs}");
    }

    model.allows("admin", put_source("staging-sqs", &source(&by_name)));
    assert!(!shares(&model, &by_name));
}

#[test]
fn data_of_a_removed_project_goes_only_to_its_namesake_or_where_an_admin_mounts_it() {
    let mut model = Model::new();
    let db = json!({"volumes": ["shop_eu_data:/d"]});
    let own = json!({"shop_eu-db": db});
    model.release("shop_eu", "shop_eu", &own).unwrap();
    model.remove("shop_eu");
    assert_eq!(model.definitions.owner_of(&name("shop_eu-db")), "shop_eu");
    model.release("shop_eu", "shop_eu", &own).unwrap();
    model.remove("shop_eu");

    let other = json!({"shop-db": db});
    model.denies(
        "shop",
        model.begin("shop", &other),
        "belongs to project shop_eu",
    );
    assert_eq!(
        model.outside("shop", &other),
        ["volume:shop_eu_data@shop_eu"]
    );
    let is_named_by_token =
        |model: &Model| model.definitions.is_only_named_by_token("shop_eu_data");
    assert!(is_named_by_token(&model));
    model.release("admin", "shop", &other).unwrap();
    assert!(!is_named_by_token(&model));
    model.remove("shop");
    model.denies(
        "shop_eu",
        model.begin("shop_eu", &own),
        "belongs to project shop",
    );
}

#[test]
fn reference_to_a_removed_component_does_not_reach_the_next_one_of_its_name() {
    let mut model = Model::new();
    model.issue("shop");
    let web = json!({"uses": ["shop-prod-db"]});
    model.denies("shop", put("shop", web.clone()), "does not exist");
    let shop = json!({"shop-web": web, "shop-prod-db": {}});
    model.release("shop", "shop", &shop).unwrap();
    model.allows("shop", components::remove(name("shop-prod-db"), Any));
    model
        .release("shop", "shop", &json!({"shop-web": web}))
        .unwrap();
    let later = model.begin("shop-prod", &json!({"shop-prod-db": {}}));
    model.denies("admin", later, "project shop still refers to it");

    // Nor does one in a release that the token has stalled.
    model.allows("shop", put("shop-web", json!({})));
    let stalled = json!({"shop-web": web});
    model.allows("shop", model.begin("shop", &stalled));
    let later = put("shop-prod-db", json!({}));
    model.denies("admin", later, "project shop still refers to it");
}

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[usize::try_from(rng.below(items.len() as u64)).unwrap()]
}

/// Projects whose names, and whose components' and volumes' names, are prefixes of each other.
const PROJECTS: [&str; 3] = ["shop", "shop-prod", "shop_eu"];
const SERVICES: [&str; 3] = ["web", "db", "prod-db"];
const SUFFIXES: [&str; 2] = ["data", "eu_data"];

/// The volumes, networks and components that a definition reaches, including its own name.
fn resources(component: &Component) -> Vec<String> {
    let volumes = component
        .named_volumes()
        .map(|volume| format!("volume {}", volume.source));
    let networks = component
        .network_aliases
        .iter()
        .map(|alias| format!("network {}", alias.network));
    let names = component
        .uses
        .iter()
        .map(|used| &used.component)
        .chain([&component.name])
        .map(|name| format!("component {name}"));
    volumes.chain(networks).chain(names).collect()
}

/// Runs random edits, in which admins consent to nothing, and returns the first broken invariant.
/// Every definition names its author. Data outlives its project, so a volume or a component's name
/// must only ever be reached from one project.
fn violation(seed: u64, is_enforced: bool) -> Option<&'static str> {
    let mut rng = Rng::from_seed(seed);
    let mut model = Model::new();
    if is_enforced {
        PROJECTS
            .into_iter()
            .for_each(|project| model.issue(project));
    }
    let mut reached_from = BTreeMap::new();
    for _ in 0..60 {
        let project = pick(&mut rng, &PROJECTS);
        let stranger = pick(&mut rng, &PROJECTS);
        let actor = pick(&mut rng, &["admin", project, project, stranger]);
        let other = pick(&mut rng, &[project, stranger]);
        let shared = format!("{other}_{}", pick(&mut rng, &SUFFIXES));
        let mut doc = match rng.below(5) {
            0 => host_mount(),
            1 => json!({"volumes": [format!("{shared}:/d")]}),
            2 => json!({"network_aliases": [format!("web@{shared}")]}),
            3 => json!({"uses": [format!("{other}-{}", pick(&mut rng, &SERVICES))]}),
            _ => json!({}),
        };
        doc["env"] = json!({"AUTHOR": actor});
        let component = format!("{project}-{}", pick(&mut rng, &SERVICES));
        let by = if is_enforced { actor } else { "node" };
        let holder = model.definitions.projects.containing(&name(&component));
        let is_free = holder.is_none_or(|(holder, _)| holder.as_str() == project);
        let is_editable = holder.is_some() && actor != "admin";
        let services = json!({&component: doc});
        // Denied and invalid edits are part of the test.
        match rng.below(8) {
            0 => model.remove(project),
            1 if is_editable => _ = model.edit(by, put(&component, doc)),
            2 if is_editable => _ = model.edit(by, undo(&component)),
            _ if !is_free || Component::parse(&name(&component), &with_image(doc)).is_err() => {}
            _ if by == "admin" && !model.outside(project, &services).is_empty() => {}
            _ => _ = model.release(by, project, &services),
        }
        // A network keeps nothing.
        reached_from.retain(|resource: &String, _| !resource.starts_with("network"));
        for project in PROJECTS {
            let members: Vec<_> = model.definitions.members(project).collect();
            let is_privileged = members
                .iter()
                .any(|member| member.host_paths().next().is_some());
            if is_privileged && members.iter().any(|member| member.env["AUTHOR"] != "admin") {
                return Some("a token's definition is in a privileged project");
            }
            let mut reached = members.into_iter().flat_map(resources);
            if reached.any(|resource| *reached_from.entry(resource).or_insert(project) != project) {
                return Some("a definition crosses projects");
            }
        }
    }
    None
}

#[test]
fn random_edits_never_escalate_privileges_or_cross_projects() {
    for seed in 0..50 {
        assert_eq!(violation(seed, true), None, "seed {seed}");
    }
    let found: std::collections::BTreeSet<_> =
        (0..50).filter_map(|seed| violation(seed, false)).collect();
    assert_eq!(
        found.len(),
        2,
        "without authorization, the oracle finds only {found:?}"
    );
}

#[test]
fn admin_consents_once_to_each_source_that_a_token_is_refused() {
    let queue = json!({"queue": "q", "region": "us-east-1", "endpoint": "http://10.0.0.1"});
    for (trigger, fields, expected) in [
        ("http", json!({"host": "shop.test"}), None),
        (
            "http",
            json!({"host": "bank.test", "path": "/login"}),
            Some("hostname:bank.test@bank"),
        ),
        (
            "http",
            json!({"host": "*.test"}),
            Some("hostname:*.test@bank"),
        ),
        ("http", json!({"path": "/login"}), Some("hostname:*@bank")),
        ("sqs", queue, Some("aws-credentials:http://10.0.0.1/q")),
    ] {
        let mut model = Model::new();
        model.allows("admin", put("bank", json!({})));
        model.allows("admin", route("bank", &json!({"host": "bank.test"})));
        model.allows("admin", put("shop", json!({})));
        let outside = |model: &Model, project: &str, doc: &Value| {
            let source = Source::parse(&"new".parse().unwrap(), doc).unwrap();
            let mut change = Change::new(&model.definitions);
            change.project = project.parse().ok();
            change.sources.insert(source.name.clone(), Some(source));
            change.outside_references(model.now).pop_first()
        };
        let doc = json!({"component": "shop", trigger: fields});
        assert_eq!(outside(&model, "shop", &doc).as_deref(), expected);
        let by_token = model.edit("shop", put_source("shop", &doc));
        assert_eq!(by_token.is_err(), expected.is_some(), "{doc}");
        model.allows("admin", put_source("shop", &doc));
        assert_eq!(outside(&model, "shop", &doc), None);
        let own = json!({"component": "bank", "http": {"host": "bank.test", "path": "/new"}});
        assert_eq!(outside(&model, "bank", &own), None);
        model.allows("admin", route("bank", &json!({"path": "/"})));
        for (host, is_taken) in [("new.example", true), ("shop.localhost", false)] {
            let doc = json!({"component": "shop", "http": {"host": host}});
            assert_eq!(outside(&model, "shop", &doc).is_some(), is_taken);
        }
    }
}
