//! Previews: isolation from production, and removal.

use serde_json::json;

use crate::support::cluster::{Cluster, components};
use crate::support::daemon::Daemon;
use crate::support::machines::DockerHosts;
use crate::support::sample;
use crate::support::workstation::{Workstation, assert_has, laptop};

#[test]
fn preview_runs_beside_production_and_expires_without_its_deploying_node() {
    let mut cluster = Cluster::start("preview", 3);
    let laptop = Workstation::new();
    let file = json!({"name": "shop", "services": {"web": {
        "command": [sample::testapp()],
        "environment": {"API_TOKEN": "${TOKEN}"},
        "x-maelstrom": {"http": {"host": "shop.example"}, "cron": {"schedule": "0 0 1 1 *"}},
    }}});
    laptop.write("compose.yaml", &file.to_string());
    laptop.write(".env", "TOKEN=production");
    laptop.write("preview.env", "TOKEN=preview");
    let node = &cluster.nodes[0];
    let deploy = "deploy --preview pr-1 --env-file preview.env";
    laptop.expect(0, node, "deploy --detach");
    assert_has(
        &laptop.expect(0, node, deploy),
        &[
            "http://pr-1.shop.example",
            "will be deleted at",
            "is disabled in a preview",
        ],
    );
    assert_has(
        &node.ask("pr-1.shop.example", "/env").1,
        &["API_TOKEN=preview"],
    );
    let spec = node.get_json("/v1/projects/shop--pr-1/spec");
    assert_eq!(spec["sources"]["shop--pr-1-web-cron"]["enabled"], false);
    assert_eq!(
        spec["components"]["shop--pr-1-web"]["definition"]["sleep_after"],
        "5m"
    );
    assert_has(
        &laptop
            .run(node, "comp set shop--pr-1-web --uses shop-web")
            .1,
        &["is isolated"],
    );
    assert_has(
        &laptop
            .run(node, "deploy -p shop--pr-1 --unset preview.env")
            .1,
        &["is a preview"],
    );
    laptop.expect(0, node, "project show shop --wait");

    let expiry = |node: &Daemon| node.get_json("/v1/projects/shop--pr-1")["expires_at"].clone();
    let first = expiry(node);
    cluster.routed_everywhere("shop-web");
    cluster.routed_everywhere("shop--pr-1-web");
    let renewal = laptop.expect(0, node, &format!("{deploy} --ttl 5s"));
    assert_has(&renewal, &["no changes"]);
    assert!(!renewal.contains("is disabled"), "{renewal}");
    cluster.until("the TTL has replicated", || {
        expiry(&cluster.nodes[1]) != first
    });
    cluster.kill_9(0);
    cluster.everywhere("/v1/projects/shop--pr-1", 404);
    cluster.components_everywhere(&["shop-web".to_owned()].into());
    let node = &cluster.nodes[0];
    node.until("its secret is gone", || {
        !laptop.expect(0, node, "cfg ls").contains("pr-1")
    });
    node.until("production serves", || {
        node.ask("shop.example", "/env")
            .1
            .contains("API_TOKEN=production")
    });
}

#[test]
fn node_refuses_a_preview_that_shares_anything_with_production() {
    let node = Daemon::start("process");
    let image = "localhost:1/app:1";
    let production = json!({
        "image": image, "pull": "never", "volumes": ["shop--pr_taken:/a"], "publish": ["2222:22"],
    });
    node.put("components", "shop", &production);
    node.put(
        "sources",
        "shop",
        r#"{"component": "shop", "http": {"host": "*.shop.example"}}"#,
    );
    let cases = json!([
        [{"volumes": ["shop_data:/d:ro"]}, null, "volume shop_data, which is not named shop--pr_NAME"],
        [{"volumes": ["shop--pr_taken:/d"]}, null, "does not belong to this preview"],
        [{"volumes": ["/etc/ssl/certs:/d"]}, null, "a host path mount"],
        [{"volumes": ["/srv:/d:ro"]}, null, "a host path mount"],
        [{"volumes": ["/run/docker.sock:/d:ro"], "host_access": true}, null, "a host path mount"],
        [{"volume_drivers": [{"volume": "v", "options": {"type": "nfs"}}]}, null, "a volume driver"],
        [{"publish": ["2222:22"]}, null, "port 2222, which belongs to project shop"],
        [{"network": "host"}, null, "a host or custom Docker network"],
        [{"cap_add": ["SYS_ADMIN"]}, null, "use cap_add"],
        [{"network_aliases": ["web@shop_default"]}, null, "network shop_default, which is not named shop--pr_NAME"],
        [{"uses": ["shop"]}, null, "use component shop"],
        [{"peers": ["db=shop"]}, null, "use component shop"],
        [{"cfg": ["PASSWORD"]}, null, "shared setting PASSWORD"],
        [{}, {"path": "/api"}, "hostname *, which belongs to project shop"],
        [{}, {"host": "acme.shop.example"}, "hostname acme.shop.example, which belongs to project shop"],
        [{}, {"host": "pr.example", "basic_auth": "USERS"}, "shared setting USERS"],
        [{}, {"host": "pr.example", "forward_auth": "shop/auth"}, "use component shop"],
    ]);
    let put =
        |spec: &serde_json::Value| node.api("PUT", "/v1/projects/shop--pr", &spec.to_string());
    for case in cases.as_array().expect("a list") {
        let mut doc = case[0].clone();
        doc["image"] = image.into();
        doc["pull"] = "never".into();
        let mut spec =
            json!({"preview_ttl_seconds": 60, "components": {"shop--pr-web": {"definition": doc}}});
        if !case[1].is_null() {
            spec["sources"] =
                json!({"shop--pr-web": {"component": "shop--pr-web", "http": case[1]}});
        }
        let (status, body) = put(&spec);
        assert!(status >= 400, "{case}: {body}");
        assert_has(&body, &[case[2].as_str().expect("a text")]);
    }
    assert_eq!(components(&node).len(), 1);

    let mut spec = json!({"components": {"shop--pr-job": {"definition": {"command": ["true"], "kind": "job"}}}});
    assert_eq!(put(&spec).0, 200);
    spec["preview_ttl_seconds"] = 1.into();
    assert_has(&put(&spec).1, &["is not a preview"]);
}

#[test]
#[ignore = "requires root and dockerd"]
fn removing_a_preview_deletes_only_its_own_volumes_and_snapshots() {
    let machines = DockerHosts::start("pvol", 1);
    let cluster = machines.cluster();
    let laptop = laptop();
    let node = &cluster.nodes[0];
    laptop.write("p/Dockerfile", "FROM sample-web:1\nVOLUME /declared");
    laptop.write(
        "p/compose.yaml",
        "volumes: {data: {name: live}}
services:
  web:
    build: .
    entrypoint: [sh, -c, 'echo $COMPOSE_PROJECT_NAME >>/data/log; exec httpd -f -p 8080 -h /data']
    ports: ['8080:8080']
    stop_grace_period: 1s
    volumes: ['data:/data']
",
    );
    let run = |line: &str| laptop.expect(0, node, line);
    run("deploy p --host p.example");
    run("deploy p --preview a");
    assert_eq!(
        node.ask("a.p.example", "/log").1.lines().next(),
        Some("p--a")
    );
    run("volume snapshot p--a_data");
    let volumes = || {
        let all = std::fs::read_dir(machines.engines[0].volumes()).expect("a directory");
        all.flatten()
            .filter(|entry| entry.file_name().to_string_lossy().contains("p--a"))
            .count()
    };
    assert_eq!(volumes(), 2);

    run("project rm p--a --yes");
    // A plan is refused while a volume or snapshot of that name is recorded.
    node.until("the name is free", || {
        laptop
            .run(node, "deploy --dry-run -f p/compose.yaml --preview a")
            .0
            == 3
    });
    assert_eq!(volumes(), 0);
    assert_eq!(node.ask("p.example", "/log").1.lines().last(), Some("p"));
}
