//! When a node parks, claims and removes containers.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::dir;
use crate::support::daemon::{Daemon, consistently};
use crate::support::image::{self, TestImage};
use crate::support::maelctl::expect;
use crate::support::parking::{parked, until_parked};

fn deploy(node: &Daemon, image: &TestImage, name: &str, mut document: Value) {
    document["image"] = json!(image.name);
    document["pull"] = json!("never");
    document["env"] = json!({"BIND": "0.0.0.0", "LEDGER": "/dev/null"});
    if document["kind"] != "job" {
        document["idle"] = json!({"stop": "1s"});
        document["stop"] = json!({"grace": "1s"});
    }
    node.deploy(name, &document);
}

fn request(node: &Daemon, name: &str) -> String {
    let (status, body) = node.ask(&format!("{name}.localhost"), "/env");
    assert_eq!(status, 200, "{body}\n{}", node.log());
    body
}

fn state(id: &str) -> Option<Value> {
    let mut found = image::containers(&format!("maelstrom.instance={id}"));
    found.pop().map(|container| container["State"].clone())
}

fn until_removed(node: &Daemon, id: &str) {
    node.until("the container is removed", || state(id).is_none());
}

#[test]
#[ignore = "requires Docker"]
fn services_functions_and_jobs_start_in_parked_containers() {
    let image = TestImage::get();
    let mut node = Daemon::start("docker");
    let all = [
        ("service", json!({})),
        ("caller", json!({"uses": ["service"]})),
        (
            "function",
            json!({"kind": "function", "command": ["function"]}),
        ),
        ("job", json!({"kind": "job", "command": ["job"]})),
    ];
    let names = all.map(|(name, document)| {
        deploy(&node, &image, name, document);
        request(&node, name);
        name
    });
    let ids = names.map(|name| until_parked(&node, name, 0));
    assert_eq!(node.instances(), Vec::<Value>::new());
    let output = expect(0, &node, "exec service -- /bin/sh -c set");
    assert!(output.contains(&ids[0]), "{output}");
    for (name, id) in names.iter().zip(&ids).skip(1) {
        request(&node, name);
        node.until("the parked container was ready", || {
            node.log()
                .lines()
                .any(|line| line.contains(id) && line.contains("ready"))
        });
    }
    let refilled = names.map(|name| until_parked(&node, name, 1));
    assert_eq!(node.terminate(), Some(0));
    assert_eq!(refilled.iter().find_map(|id| state(id)), None);
}

#[test]
#[ignore = "requires Docker"]
fn parked_containers_follow_changes_and_are_never_leaked() {
    let image = TestImage::get();
    let node = Daemon::start_in(dir("parking-changes"), "docker", &["--name", "n0"]);
    let rotate = |value| assert!(node.api("PUT", "/v1/cfg/TOKEN?secret=true", value).0 < 300);
    let file = node.dir.join("mounted");
    std::fs::write(&file, "one").expect("written");
    rotate("old");
    let job = json!({
        "kind": "job", "entrypoint": ["/bin/sh", "-c", "echo $MAELSTROM_INSTANCE_ID $TOKEN $(cat /file)"],
        "cfg": ["TOKEN"], "volumes": [format!("{}:/file:ro", file.display())], "host_access": true,
    });
    deploy(&node, &image, "job", job.clone());
    request(&node, "job");
    let outdated = until_parked(&node, "job", 0);
    rotate("new");
    until_removed(&node, &outdated);
    let id = until_parked(&node, "job", 1);
    assert!(request(&node, "job").contains(&format!("{id} new one")));

    // Only the claim notices this change, and falls back to a normal start.
    until_parked(&node, "job", 2);
    std::fs::remove_file(&file).expect("removed");
    std::fs::write(&file, "two").expect("written");
    assert!(request(&node, "job").contains("new two"));

    image::remove_containers(&format!(
        "maelstrom.instance={}",
        until_parked(&node, "job", 3)
    ));
    request(&node, "job");

    let id = until_parked(&node, "job", 4);
    expect(0, &node, "node drain n0 --wait --force");
    until_removed(&node, &id);
    expect(0, &node, "node uncordon n0");

    let id = until_parked(&node, "job", 5);
    assert!(node.api("DELETE", "/v1/sources/job", "").0 < 300);
    assert!(node.api("DELETE", "/v1/components/job", "").0 < 300);
    until_removed(&node, &id);

    deploy(&node, &image, "last", job);
    request(&node, "last");
    let id = until_parked(&node, "last", 0);
    let dir = node.kill_9();
    let exit = image::json("POST", &format!("/containers/maelstrom-{id}/wait"), None);
    assert_eq!(exit["StatusCode"], 125);
    until_removed(&Daemon::start_in(dir, "docker", &[]), &id);
}

#[test]
#[ignore = "requires Docker"]
fn parking_is_limited_to_the_most_recent_eligible_components() {
    let image = TestImage::get();
    // 2 % of this is enough for one container.
    let node = Daemon::start_in(dir("parking-lru"), "docker", &["--memory", "512MiB"]);
    let disabled = Daemon::start_in(dir("parking-off"), "docker", &["--parked-containers", "0"]);
    let mut job = json!({"kind": "job", "command": ["job"]});
    deploy(&disabled, &image, "first", job.clone());
    request(&disabled, "first");
    let [first, second] = ["first", "second"].map(|name| {
        deploy(&node, &image, name, job.clone());
        request(&node, name);
        until_parked(&node, name, 0)
    });
    until_removed(&node, &first);

    job["volumes"] = json!([format!("{}:/data", node.dir.display())]);
    job["host_access"] = json!(true);
    deploy(&node, &image, "writer", job);
    request(&node, "writer");
    consistently(Duration::from_secs(2), "nothing else is parked", || {
        state(&second).is_some()
            && parked(&node, "writer").is_empty()
            && parked(&disabled, "first").is_empty()
    });
}

#[test]
#[ignore = "requires Docker"]
fn a_container_that_misses_a_run_serves_the_next() {
    let image = TestImage::get();
    let node = Daemon::start("docker");
    let name = format!("frequent{}", std::process::id());
    let script = "echo $MAELSTROM_INSTANCE_ID; sleep 2";
    deploy(
        &node,
        &image,
        &name,
        json!({"kind": "job", "entrypoint": ["/bin/sh", "-c", script]}),
    );
    request(&node, &name);
    node.until("a container is being parked", || {
        let all = image::containers("maelstrom.parked=true");
        all.iter()
            .any(|container| container["Labels"]["maelstrom.component"] == name)
    });
    let during = request(&node, &name);
    let id = until_parked(&node, &name, 0);
    assert!(during.contains(&id) || request(&node, &name).contains(&id));
}
