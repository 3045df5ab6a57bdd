//! What a deploy leaves alone, and when it is done, with the process runtime.

use serde_json::{Value, json};

use crate::support::daemon::Daemon;
use crate::support::sample;
use crate::support::workstation::{Workstation, assert_has};

/// Writes a project whose one service is routed at `shop.test/release`, and has these variables.
fn write_site(laptop: &Workstation, service: &str, environment: &Value) {
    let file = json!({"name": "shop", "services": {service: {
        "command": [sample::testapp()],
        "environment": environment,
        "x-maelstrom": {
            "http": {"host": "shop.test", "path": "/release"},
            "rollout": {"bake_time": "1s"},
        },
    }}});
    laptop.write("compose.yaml", &file.to_string());
}

fn deployed_site() -> (Daemon, Workstation) {
    let node = Daemon::start("process");
    let laptop = Workstation::new();
    write_site(&laptop, "web", &json!({}));
    laptop.expect(0, &node, "deploy");
    (node, laptop)
}

fn assert_answers(node: &Daemon, status: u16) {
    node.until(&format!("the site answers {status}"), || {
        node.ask("shop.test", "/release").0 == status
    });
}

#[test]
fn a_route_that_answers_500_warns_at_first_and_fails_once_it_has_worked() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let deploy = |status: &str, code| {
        write_site(&laptop, "web", &json!({"STATUS": status}));
        laptop.expect(code, node, "deploy")
    };
    assert_has(&deploy("500", 0), &["warning: shop-web answers", "500"]);
    assert!(!deploy("404", 0).contains("warning"));
    assert_has(
        &deploy("500", 1),
        &["GET /release keeps answering 500", "rolled back"],
    );
    assert_answers(node, 404);
}

#[test]
fn pruning_a_service_that_an_unchanged_site_needs_is_rolled_back() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let fault = laptop.path("fault");
    let write_web = || {
        write_site(&laptop, "web", &json!({"FAULT_FILE": fault}));
        laptop.edit("compose.yaml", "/release", "/probe");
    };
    // The site answers 500 while this does not run.
    let script = "rm -f $$0; trap 'printf error >$$0; exit' TERM; sleep 600 & wait";
    let cache = json!({"command": ["sh", "-c", script, fault]});
    write_web();
    laptop.edit(
        "compose.yaml",
        r#""web":"#,
        &format!(r#""cache":{cache},"web":"#),
    );
    laptop.expect(0, node, "deploy");

    write_web();
    assert_has(
        &laptop.expect(1, node, "deploy --prune"),
        &["keeps answering 500"],
    );
    node.until("the site works", || {
        node.ask("shop.test", "/probe").0 == 200
    });
}

#[test]
fn a_version_that_answers_503_gets_no_traffic_and_fails_at_its_start_timeout() {
    let (node, laptop) = &deployed_site();
    write_site(laptop, "web", &json!({"STATUS": "503"}));
    laptop.edit(
        "compose.yaml",
        r#""rollout""#,
        r#""start_timeout":"5s","rollout""#,
    );
    std::thread::scope(|scope| {
        let deploy = scope.spawn(|| laptop.expect(1, node, "deploy"));
        node.until("the release ends", || {
            assert_eq!(node.ask("shop.test", "/release").0, 200);
            deploy.is_finished()
        });
        assert_has(&deploy.join().expect("it fails"), &["keeps answering 503"]);
    });
}

#[test]
fn a_deploy_starts_a_stopped_project_and_its_rollback_stops_it_again() {
    let (node, laptop) = &deployed_site();
    laptop.expect(0, node, "stop shop");
    write_site(laptop, "web", &json!({"EXIT_AT_ONCE": "1"}));
    laptop.expect(1, node, "deploy");
    assert_eq!(
        node.get_json("/v1/projects/shop")["components"]["shop-web"]["phase"],
        "stopped"
    );

    write_site(laptop, "web", &json!({}));
    laptop.expect(0, node, "deploy");
    assert_eq!(node.ask("shop.test", "/release").0, 200);
}

#[test]
fn a_newer_deploy_replaces_a_release_that_hangs() {
    let (node, laptop) = &deployed_site();
    write_site(laptop, "web", &json!({"NEVER_LISTEN": "1"}));
    laptop.expect(0, node, "deploy --detach");
    write_site(laptop, "web", &json!({"STATUS": "201"}));
    assert_has(
        &laptop.expect(0, node, "deploy"),
        &["replacing", "release 3 is done"],
    );
    assert_answers(node, 201);
}

#[test]
fn a_release_that_may_not_roll_back_halts_until_a_rollback_restores_the_last_good_one() {
    let (node, laptop) = &deployed_site();
    write_site(laptop, "web", &json!({"STATUS": "500"}));
    let pause = r#""deploy":{"update_config":{"failure_action":"pause"}},"command""#;
    laptop.edit("compose.yaml", r#""command""#, pause);
    assert_has(
        &laptop.expect(1, node, "deploy"),
        &[
            "a failure halts",
            "left in place",
            "`maelctl rollback shop`",
        ],
    );
    assert_answers(node, 500);
    laptop.expect(0, node, "rollback --yes");
    assert_answers(node, 200);
}

#[test]
fn a_rollback_after_an_automatic_one_undoes_only_a_release_that_is_named() {
    let (node, laptop) = &deployed_site();
    let mark = || node.get_json("/v1/components/shop-web")["definition"]["env"]["MARK"].clone();
    let assert_refused = |change: &str| {
        assert_has(
            &laptop.expect(6, node, "rollback --yes"),
            &[change, "`maelctl rollback shop --to 1`"],
        );
        assert_eq!(node.api("POST", "/v1/projects/shop/rollback", "").0, 409);
        assert_eq!(mark(), "2");
    };
    write_site(laptop, "web", &json!({"MARK": "2"}));
    laptop.expect(0, node, "deploy");

    laptop.expect(1, node, "comp set web --env EXIT_AT_ONCE=1 --wait");
    assert_refused("the last change of shop-web failed");

    write_site(laptop, "web", &json!({"EXIT_AT_ONCE": "1"}));
    laptop.expect(1, node, "deploy");
    assert_refused("release 3 failed");

    laptop.expect(0, node, "rollback shop --to 1 --yes");
    assert_eq!(mark(), Value::Null);
}

#[test]
fn a_pause_and_a_protection_outlast_renames_and_rollbacks() {
    let (node, laptop) = &deployed_site();
    let route = "es put shop-web --component shop-web --http-host shop.test --http-path /release";
    laptop.expect(0, node, "es pause web");
    laptop.expect(0, node, &format!("{route} --allow 192.0.2.0/24"));
    assert_has(
        &laptop.expect(0, node, "deploy"),
        &["no changes", "http.allow"],
    );

    write_site(laptop, "app", &json!({}));
    laptop.expect(0, node, "deploy --prune");
    assert_eq!(node.get_json("/v1/sources/shop-app")["enabled"], false);
    laptop.expect(0, node, "es resume app");
    assert_answers(node, 403);

    laptop.expect(0, node, "rollback --yes");
    write_site(laptop, "web", &json!({"EXIT_AT_ONCE": "1"}));
    laptop.expect(1, node, "deploy");
    write_site(laptop, "web", &json!({}));
    assert_has(&laptop.expect(0, node, "deploy --prune"), &["no changes"]);
    assert_answers(node, 403);

    // Nothing says that this route succeeds the protected one.
    write_site(laptop, "app", &json!({}));
    laptop.edit("compose.yaml", "/release", "/");
    assert_has(
        &laptop.expect(6, node, "deploy --prune"),
        &["es rm shop-web"],
    );

    assert_has(&laptop.expect(6, node, route), &["`--unset allow`"]);
    assert_answers(node, 403);
    laptop.expect(0, node, &format!("{route} --unset allow"));
    assert_answers(node, 200);
}

#[test]
fn a_second_hostname_bypasses_a_protection_only_with_consent() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let web =
        json!({"command": [sample::testapp()], "x-maelstrom": {"rollout": {"bake_time": "0s"}}});
    laptop.write(
        "compose.yaml",
        &json!({"name": "shop", "services": {"web": web}}).to_string(),
    );
    laptop.expect(0, node, "deploy --host shop.test=web");
    let protect = "es put shop-web --component shop-web --http-host shop.test --allow 192.0.2.0/24";
    laptop.expect(0, node, protect);

    let both = "deploy --host shop.test=web --host www.test=web";
    assert_has(&laptop.expect(6, node, both), &["`--allow open-routes`"]);
    laptop.expect(0, node, &format!("{both} --allow open-routes"));
    assert_has(&laptop.expect(0, node, "deploy"), &["no changes"]);
}

#[test]
fn a_renamed_job_does_not_run_under_both_names() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    let write = |name: &str| {
        let job = json!({"command": ["true"], "x-maelstrom": {"kind": "job", "cron": {"schedule": "@yearly"}}});
        laptop.write(
            "compose.yaml",
            &json!({"name": "shop", "services": {name: job}}).to_string(),
        );
    };
    write("report");
    laptop.expect(0, node, "deploy");

    write("nightly");
    assert_has(
        &laptop.expect(6, node, "deploy"),
        &["shop-report", "`--prune`"],
    );
    laptop.expect(0, node, "deploy --prune");
    assert_eq!(
        laptop.expect(0, node, "es ls -o name").trim(),
        "shop-nightly-cron"
    );
}

#[test]
fn the_file_removes_its_own_protection_but_drops_a_hostname_only_with_prune() {
    let (node, laptop) = &deployed_site();
    laptop.edit(
        "compose.yaml",
        r#""host""#,
        r#""allow":["192.0.2.0/24"],"host""#,
    );
    laptop.expect(0, node, "deploy");
    assert_answers(node, 403);
    write_site(laptop, "web", &json!({}));
    assert_has(
        &laptop.expect(0, node, "deploy"),
        &[r#"http.allow: ["192.0.2.0/24"] -> none"#],
    );

    laptop.edit("compose.yaml", "shop.test", "shpo.test");
    assert_has(
        &laptop.expect(6, node, "deploy"),
        &["shop.test -> shpo.test", "--prune"],
    );
    assert_answers(node, 200);
    laptop.expect(0, node, "deploy --prune");
    assert_answers(node, 404);
}

#[test]
fn omitting_a_flag_that_selected_other_files_or_services_needs_unset() {
    let node = &Daemon::start("process");
    let laptop = Workstation::new();
    laptop.write(
        "compose.yaml",
        "services:
  job: &job {command: [echo, '${TEXT}'], x-maelstrom: {kind: job, run: false}}
  extra: {<<: *job, profiles: [tools]}",
    );
    laptop.write("more.yaml", "services: {job: {environment: {MORE: '1'}}}");
    laptop.write(".env", "TEXT=production");
    laptop.write("staging.env", "TEXT=staging");
    for (project, flags, name) in [
        ("a", "--env-file staging.env", "staging.env"),
        ("b", "-f compose.yaml -f more.yaml", "more.yaml"),
        ("c", "--profile tools", "tools"),
    ] {
        let deploy = format!("deploy -p {project}");
        laptop.expect(0, node, &format!("{deploy} {flags}"));
        assert_has(
            &laptop.expect(1, node, &deploy),
            &[&format!("--unset {name}")],
        );
        laptop.expect(0, node, &format!("{deploy} --unset {name} --prune"));
        laptop.expect(0, node, &deploy);
    }
    laptop.expect(0, node, "deploy -p d -f ./compose.yaml --env-file .env");
    laptop.expect(0, node, "deploy -p d");
}
