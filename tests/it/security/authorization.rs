//! Inputs of privileged components, and the owners of hosts and ports.

use serde_json::json;

use crate::support::daemon::Daemon;
use crate::support::maelctl::expect;
use crate::support::workstation::{Workstation, assert_has};

/// The exit code of an authorization failure.
const DENIED: i32 = 4;

/// Creates a `deploy` token and returns the `maelctl` flag that uses it.
fn token(node: &Daemon, arguments: &str) -> String {
    let output = expect(0, node, &format!("token create {arguments} --role deploy"));
    let token = output
        .split_whitespace()
        .find(|word| word.starts_with("maelapi1-"));
    format!("--token {}", token.expect("a token"))
}

#[test]
fn privileged_component_gets_no_setting_that_a_token_wrote() {
    let node = Daemon::start("process");
    let ci = token(&node, "ci");
    expect(
        0,
        &node,
        &format!("{ci} cfg put BASH_ENV=x --component panel"),
    );
    let put = "comp put panel --image app:1 --pull never --privileged";
    assert_has(
        &expect(DENIED, &node, put),
        &["BASH_ENV", "written by token ci"],
    );
    for line in [
        "cfg put BASH_ENV=x --component panel",
        put,
        "cfg put USERS=ann:secret --secret",
        "es put panel -c panel --http-host panel.test --basic-auth USERS",
    ] {
        expect(0, &node, line);
    }
    assert_has(
        &expect(DENIED, &node, &format!("{ci} cfg put USERS=ci:chosen")),
        &["may not change setting USERS"],
    );

    let shop = token(&node, "shop --only shop*");
    expect(
        0,
        &node,
        &format!("{shop} comp put shop --image shop:1 --pull never"),
    );
    let guess = format!("{shop} es put shop -c shop --http-host shop.test --basic-auth USERS");
    assert_has(&expect(DENIED, &node, &guess), &["shared setting USERS"]);
}

#[test]
fn token_cannot_overlap_the_routes_of_another_owner_with_a_template() {
    let node = Daemon::start("process");
    let shop = token(&node, "shop --only shop*");
    expect(
        0,
        &node,
        &format!("{shop} comp put shop --image shop:1 --pull never"),
    );
    for line in [
        "comp put bank --command true",
        "es put shop -c shop --http-host a.test",
        "es put bank -c bank --http-host a.test --http-path /bank",
        "es put pay -c bank --http-host a.test --http-path /pay/{id}",
    ] {
        expect(0, &node, line);
    }
    for (code, route) in [
        (DENIED, "/{x}/a/login"),
        (DENIED, "/bank/{x}"),
        (DENIED, "/pay"),
        (DENIED, "/pay/7"),
        (DENIED, "/pay/{key} --method POST"),
        (0, "/cart/{id} --method GET"),
    ] {
        expect(
            code,
            &node,
            &format!("{shop} es put shop-new -c shop --http-host a.test --http-path {route}"),
        );
    }
    // The routes of bank would inherit the policy of `/`.
    let root = format!("{shop} es put shop -c shop --http-host a.test");
    expect(DENIED, &node, &format!("{root} --forward-auth shop/spy"));
    expect(0, &node, &format!("{root} --compress"));
}

#[test]
fn token_cannot_take_the_hosts_or_ports_of_another_owner() {
    let node = Daemon::start("process");
    let [shop, bank] = ["shop", "bank"].map(|name| token(&node, &format!("{name} --only {name}*")));
    for line in [
        format!("{shop} comp put shop --image shop:1 --pull never"),
        format!("{bank} comp put bank --image bank:1 --pull never --publish 6379:80"),
        format!("{bank} es put bank -c bank --http-host bank.test"),
        format!("{bank} es rm bank"),
        format!("{shop} es put shop -c shop --http-host shop.test"),
    ] {
        expect(0, &node, &line);
    }
    let denied = |line: &str, reason| {
        assert_has(&expect(DENIED, &node, &format!("{shop} {line}")), &[reason])
    };
    denied(
        "es put login -c shop --http-host bank.test",
        "hostname bank.test",
    );
    denied("es put raw -c shop --tcp 6379", "port 6379");
    denied(
        "comp put shop --image shop:1 --pull never --publish 6379:80",
        "port 6379",
    );
    denied(
        "comp put shop --image shop:1 --pull never --publish 53:53/udp",
        "port 53",
    );
    let ingress = node.http.port();
    denied(
        &format!("comp set shop --publish {ingress}:80"),
        "reserved for maelstromd",
    );
    denied(
        &format!("es put raw -c shop --tcp {ingress}"),
        "reserved for maelstromd",
    );
    expect(0, &node, "es put bank -c bank --http-path /");
    denied(
        "es put login -c shop --http-host other.test",
        "hostname other.test",
    );
    let mesh = json!({"component": "shop", "tcp": {"listen": 61_000}});
    assert_has(
        &node.api("PUT", "/v1/sources/mesh", &mesh.to_string()).1,
        &["reserved"],
    );
}

#[test]
fn token_releases_a_project_whose_privileged_job_is_unchanged() {
    let (node, laptop) = (Daemon::start("process"), Workstation::new());
    let write = |web: &str, backup: &str| {
        let job = |version: &str, privileged: bool| {
            json!({
                "image": "shop:1", "privileged": privileged, "environment": {"V": version},
                "x-maelstrom": {"kind": "job", "pull": "never", "cron": {"schedule": "0 2 1 1 *"}},
            })
        };
        let services = json!({"report": job(web, false), "backup": job(backup, true)});
        laptop.write(
            "compose.yaml",
            &json!({"name": "shop", "services": services}).to_string(),
        );
    };
    write("1", "1");
    laptop.expect(0, &node, "apply --allow all");
    let ci = token(&node, "ci --only shop*");
    write("2", "1");
    laptop.expect(0, &node, &format!("{ci} apply --allow all"));
    write("2", "2");
    assert_has(
        &laptop.expect(DENIED, &node, &format!("{ci} diff")),
        &["may not", "shop-backup", "changed env"],
    );
}

#[test]
fn admin_adopts_only_what_the_request_contains() {
    let node = Daemon::start("process");
    let ci = token(&node, "ci");
    let put = "comp put shop --image app:1 --pull never";
    let escalate = "comp set shop --privileged";
    for line in [
        &format!("{ci} {put} --env BASH_ENV=x"),
        "comp set shop --env A=1",
        "comp rollout undo shop",
    ] {
        expect(0, &node, line);
        assert_has(
            &expect(DENIED, &node, escalate),
            &["stored definition", "written by token ci", "comp show shop"],
        );
    }
    expect(DENIED, &node, &format!("{escalate} --dry-run"));
    expect(0, &node, &format!("{put} --privileged"));
    expect(0, &node, "comp set shop --env A=2");
    expect(0, &node, "comp rollout undo shop");
    expect(0, &node, "comp rollout undo shop --to 1");
    expect(DENIED, &node, escalate);

    expect(0, &node, put);
    expect(
        0,
        &node,
        &format!("{ci} es put shop -c shop --http-host shop.test"),
    );
    expect(0, &node, "es disable shop");
    assert_has(&expect(DENIED, &node, escalate), &["event source shop"]);
}

#[test]
fn project_undo_and_kept_secrets_keep_their_authors() {
    let (node, laptop) = (Daemon::start("process"), Workstation::new());
    let ci = token(&node, "ci");
    let apply = |privileged: bool| {
        let job = json!({
            "image": "shop:1", "privileged": privileged,
            "x-maelstrom": {"kind": "job", "pull": "never", "cron": {"schedule": "0 2 1 1 *"}},
        });
        laptop.write(
            "compose.yaml",
            &json!({"name": "shop", "services": {"job": job}}).to_string(),
        );
        laptop.expect(0, &node, "apply --allow all");
    };
    apply(false);
    expect(
        0,
        &node,
        &format!("{ci} comp set shop-job --env BASH_ENV=x"),
    );
    apply(true);
    for undo in ["project undo shop", "project undo shop --to 3"] {
        expect(0, &node, undo);
        assert_has(
            &expect(DENIED, &node, "comp set shop-job --privileged"),
            &["stored definition"],
        );
        expect(0, &node, "project undo shop --to 2");
    }

    expect(
        0,
        &node,
        &format!("{ci} cfg put KEY=x --secret --component bank"),
    );
    let definition = json!({"command": ["true"]});
    let spec = json!({"components": {"bank": {"service": "bank", "definition": definition, "secrets": {"KEY": null}}}});
    assert_has(
        &node.api("PUT", "/v1/projects/bank", &spec.to_string()).1,
        &["setting bank/KEY, which was written by token ci"],
    );
}

#[test]
#[ignore = "requires root and Docker"]
fn token_adds_a_service_without_changing_a_privileged_member_of_its_network() {
    let image = crate::support::image::TestImage::get();
    let (node, laptop) = (Daemon::start("docker"), Workstation::new());
    let service = json!({"image": image.name, "expose": [8080], "environment": {"BIND": "0.0.0.0", "PORT": "8080"}, "stop_grace_period": "0s", "x-maelstrom": {"pull": "never"}});
    let mut file = json!({"name": "grow", "services": {"agent": service, "old": service}});
    file["services"]["agent"]["volumes"] = json!(["/usr/share:/host:ro"]);
    laptop.write("compose.yaml", &file.to_string());
    laptop.expect(0, &node, "apply");

    file["services"]["new"] = service;
    laptop.write("compose.yaml", &file.to_string());
    let apply = format!("{} apply", token(&node, "ci"));
    assert_has(
        &laptop.expect(0, &node, &apply),
        &["grow-agent is privileged"],
    );
    assert!(!expect(0, &node, "comp show grow-agent -o json").contains("grow-new"));
}
