//! Clusters that run components as real Docker containers: requests to all nodes, a daemon that is
//! killed while its containers keep running, and an update.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::daemon::Daemon;
use crate::support::image::{self, TestImage};
use crate::support::load::{all_served, under_load};

/// Name of the component in the load test. Its containers are looked up by this name, because other
/// tests run containers of the same image.
const COMPONENT: &str = "served";

fn deploy(cluster: &Cluster, image: &TestImage, mark: &str) {
    let document = json!({
        "rollout": {"bake_time": "0s"},
        "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0", "MARK": mark}, "concurrency": 100,
        "min": 2, "max": 2, "memory": "16MiB", "stop": {"grace": "1s"},
    });
    cluster.nodes[0].put("components", COMPONENT, &document);
}

/// The containers of this test in the given state, or in any state.
fn in_state(image: &TestImage, state: Option<&str>) -> BTreeSet<String> {
    let all = image::containers(&format!("maelstrom.component={COMPONENT}"));
    let is = |container: &&Value| {
        container["Image"] == *image.name && state.is_none_or(|state| container["State"] == *state)
    };
    all.iter()
        .filter(is)
        .filter_map(|container| container["Id"].as_str().map(str::to_owned))
        .collect()
}

fn containers(image: &TestImage) -> BTreeSet<String> {
    in_state(image, None)
}

fn running(image: &TestImage) -> BTreeSet<String> {
    in_state(image, Some("running"))
}

/// The nodes of all ready instances.
fn places(cluster: &Cluster) -> Vec<String> {
    let all = cluster.nodes[0].instances();
    let ready = all.iter().filter(|item| item["state"] == "ready");
    ready
        .filter_map(|item| item["node"].as_str().map(str::to_owned))
        .collect()
}

/// Waits until exactly two containers are running and ready, and returns their nodes.
fn two_of_two(cluster: &Cluster, image: &TestImage, what: &str) -> Vec<String> {
    cluster.until_found(what, || {
        Some(places(cluster)).filter(|found| found.len() == 2 && running(image).len() == 2)
    })
}

/// Removes the test's containers, even if the test fails.
struct ContainerCleanup<'a>(&'a TestImage);

impl Drop for ContainerCleanup<'_> {
    fn drop(&mut self) {
        for id in containers(self.0) {
            drop(image::call(
                "DELETE",
                &format!("/containers/{id}?force=1&v=1"),
                "text/plain",
                b"",
            ));
        }
    }
}

#[test]
#[ignore = "requires Docker"]
fn an_oom_killed_child_process_is_an_event_a_log_line_and_a_problem() {
    let image = TestImage::get();
    let cluster = Cluster::start_of("child-oom", 1, "docker");
    let node = &cluster.nodes[0];
    let document = json!({
        "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "max": 1,
        "memory": {"reserve": "16MiB", "limit": "32MiB"}, "stop": {"grace": "1s"},
    });
    node.deploy("forks", &document);
    cluster.routed_everywhere("forks");
    let (_, status) = node.ask("forks.localhost", "/alloc-child");
    assert!(status.contains("SIGKILL"), "{status}");
    node.until("the problem opens", || {
        node.get_json("/v1/overview")["problems"]["oom-kill/forks"].is_object()
    });
    let (_, events) = node.api("GET", "/v1/events?component=forks", "");
    assert!(
        events.contains("oom-killed") && !events.contains("crashed"),
        "{events}"
    );
    let (_, log) = node.api("GET", "/v1/logs/forks", "");
    assert!(log.contains("a child process ran out of memory"), "{log}");
}

#[test]
#[ignore = "requires Docker"]
fn a_component_stays_on_the_node_that_has_its_volume() {
    let image = TestImage::get();
    let mut cluster = Cluster::start_of("volume", 2, "docker");
    let volume = format!("maelstrom-test-{}", std::process::id());
    let document = json!({
        "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "min": 1, "memory": "16MiB",
        "volumes": [format!("{volume}:/data")], "stop": {"grace": "1s"},
    });
    cluster.nodes[0].put("components", "db", &document);
    let bound = |node: &Daemon| node.get_json("/v1/components/db")["home"]["id"].clone();
    // The binding must reach the first node before the put below.
    cluster.until_all("all know that it is bound", |node| bound(node).is_string());
    let home = bound(&cluster.nodes[1]);
    let found = cluster.until_found("the first node knows where it runs", || {
        Some(places(&cluster)).filter(|found| !found.is_empty())
    });
    let id_of =
        |node: &Daemon, name: &str| node.get_json(&format!("/v1/nodes/{name}"))["id"].clone();
    assert_eq!(home, id_of(&cluster.nodes[0], &found[0]));
    let mut changed = document;
    changed["env"]["A"] = json!("1");
    cluster.nodes[0].put("components", "db", &changed);
    cluster.until("a put keeps that", || {
        cluster.nodes[1].get_json("/v1/components/db")["definition"]["env"]["A"] == "1"
    });
    assert_eq!(bound(&cluster.nodes[1]), home);

    // Wipe the bound node, which rejoins under a new ID. The other node must never run the
    // component, although the shared Docker engine gives it a volume of the same name.
    let node_index: usize = found[0].trim_start_matches('n').parse().expect("a number");
    let (dir, site) = cluster.kill_9(node_index);
    std::fs::remove_dir_all(&dir).expect("wiped");
    // Without a seed, the former first node would bootstrap a new cluster.
    let seed = format!("127.0.0.1:{}", cluster.nodes[0].ports.peer);
    let more = [
        "--name",
        &found[0],
        "--join",
        &seed,
        "--token",
        &cluster.token,
    ];
    let again = Daemon::start_at(dir, "docker", site, &more);
    cluster.nodes.insert(node_index, again);
    let old = home.as_str().expect("an ID");
    cluster.until("the old node is removed", || {
        let path = format!("/v1/nodes/{old}");
        cluster.nodes[1 - node_index].api("DELETE", &path, "").0 == 200
    });
    cluster.until("the machine has its component back", || {
        places(&cluster) == found && bound(&cluster.nodes[0]) != home
    });
    let (_, events) = cluster.nodes[1 - node_index].api("GET", "/v1/events?component=db", "");
    let starts: Vec<&str> = events
        .lines()
        .filter(|line| line.contains("starting"))
        .collect();
    let is_there = |line: &&str| line.contains(&format!("\"node\":\"{}\"", found[0]));
    assert!(starts.len() > 1 && starts.iter().all(is_there), "{events}");
    cluster.nodes[0].api("DELETE", "/v1/components/db", "");
    cluster.until("its container is gone", || places(&cluster).is_empty());
    drop(cluster);
    let _ = image::call(
        "DELETE",
        &format!("/volumes/{volume}?force=1"),
        "text/plain",
        b"",
    );
}

#[test]
#[ignore = "requires Docker"]
fn the_data_of_an_image_stay_with_its_component_until_their_volume_is_removed() {
    const KEEPER: &str = "keeper";
    let base = TestImage::get();
    let image = base.derived(&["VOLUME /data"]);
    let cluster = Cluster::start_of("imagevolume", 1, "docker");
    let node = &cluster.nodes[0];
    let put = |mark: &str| {
        let document = json!({
            "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0", "MARK": mark}, "min": 1,
            "memory": "16MiB", "stop": {"grace": "1s"},
        });
        node.put("components", KEEPER, &document);
    };
    // Lists the running containers, each with its volume.
    let running = || {
        let all = image::containers(&format!("maelstrom.component={KEEPER}"));
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let ours = all.iter().filter(|container| {
            container["Image"] == *image.name && container["State"] == "running"
        });
        let found = ours.map(|container| {
            let mounts = container["Mounts"].as_array().into_iter().flatten();
            let volume = mounts.map(|mount| text(&mount["Name"])).collect::<String>();
            (text(&container["Id"]), volume)
        });
        found.collect::<Vec<_>>()
    };
    put("1");
    cluster.until("it serves", || places(&cluster).len() == 1);
    let first = running();
    assert_eq!(first.len(), 1);
    let (container, volume) = &first[0];
    let definition = node.get_json(&format!("/v1/components/{KEEPER}"))["definition"].clone();
    assert_eq!(definition["instances"]["max"], 1);
    put("2");
    let mut most = 0;
    cluster.until("it is replaced", || {
        let now = running();
        most = most.max(now.len());
        places(&cluster).len() == 1 && now.len() == 1 && now[0].0 != *container
    });
    assert_eq!((&running()[0].1, most), (volume, 1), "never two at once");
    let path = format!("/v1/volumes/{volume}");
    assert_eq!(node.api("DELETE", &path, "").0, 409);
    node.api("DELETE", &format!("/v1/components/{KEEPER}"), "");
    cluster.until("it is gone", || running().is_empty());
    let listed = || {
        let all = node.get_json("/v1/volumes")["items"].clone();
        let all = all.as_array().cloned().unwrap_or_default();
        all.into_iter().find(|listed| listed["name"] == **volume)
    };
    assert_eq!(listed().expect("it is kept")["components"], json!([KEEPER]));
    cluster.until("it is removed", || node.api("DELETE", &path, "").0 == 200);
    assert_eq!(listed(), None);
}

fn check(test: &str, count: usize) {
    let image = TestImage::get();
    let mut cluster = Cluster::start_of(test, count, "docker");
    let _sweep = ContainerCleanup(&image);
    deploy(&cluster, &image, "1");
    let source = json!({"component": COMPONENT, "http": {"host": "api.localhost"}});
    cluster.nodes[0].put("sources", "api", &source);
    cluster.routed_everywhere("api");
    two_of_two(&cluster, &image, "two containers run");
    let ingresses = cluster.ingresses();
    let responses = under_load(&ingresses, "/", || {
        deploy(&cluster, &image, "2");
        cluster.until("both are new", || {
            let view = cluster.nodes[1].get_json(&format!("/v1/components/{COMPONENT}/rollout"));
            view["state"] == "done"
                && view["release"] == 2
                && view["ready"] == 2
                && view["old"] == 0
        });
    });
    all_served(&cluster, &responses);
    let found = two_of_two(&cluster, &image, "the old ones are gone");

    let before = running(&image);
    let node_index: usize = found[0].trim_start_matches('n').parse().expect("a number");
    let others: Vec<SocketAddr> = ingresses
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != node_index)
        .map(|(_, ingress)| *ingress)
        .collect();
    let home = cluster.kill_9(node_index);
    assert!(
        running(&image).is_superset(&before),
        "containers outlive their daemon"
    );
    cluster.until("the others have made up for it", || {
        places(&cluster).len() == 2
    });
    let now = running(&image);
    assert!(
        now.len() == 3 && now.is_superset(&before),
        "its container still runs: {before:?} became {now:?}\n{}",
        cluster.logs()
    );
    let responses = under_load(&others, "/", || {
        cluster.start_again(node_index, home);
        cluster.all_alive();
        two_of_two(&cluster, &image, "the one too many goes");
    });
    all_served(&cluster, &responses);
    let log = cluster.nodes[node_index].log();
    assert!(
        log.contains("adopted"),
        "it takes over what it finds\n{log}"
    );
    for node in &cluster.nodes {
        assert_eq!(node.get("api.localhost"), 200);
    }
    let path = format!("/v1/components/{COMPONENT}");
    assert_eq!(cluster.nodes[0].api("DELETE", &path, "").0 / 100, 2);
    cluster.until("nothing is left", || containers(&image).is_empty());
}

#[test]
#[ignore = "requires Docker"]
fn clusters_of_three_and_five_keep_containers_serving_through_an_update_and_a_daemon_crash() {
    check("containers-3", 3);
    check("containers-5", 5);
}

#[test]
#[ignore = "requires Docker"]
fn an_image_whose_health_check_never_succeeds_is_reported_with_the_result_of_the_check() {
    let image = TestImage::get();
    let unwell = image.derived(&["HEALTHCHECK CMD [\"/bin/sh\", \"-c\", \"exit 3\"]"]);
    let daemon = Daemon::start("docker");
    let document = json!({
        "image": unwell.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "start_timeout": "1s",
    });
    daemon.put("components", "unwell", &document);
    let source = r#"{"component":"unwell","http":{"host":"unwell.localhost"}}"#;
    daemon.put("sources", "unwell", source);
    let (status, body) = daemon.ask("unwell.localhost", "/");
    assert_eq!(status, 503, "{body}");
    let reason = "the health check exited with code 3";
    assert!(body.contains(reason), "{body}");
}

#[test]
#[ignore = "requires Docker"]
fn containers_have_a_pid_limit() {
    let image = TestImage::get();
    let node = Daemon::start("docker");
    let document = json!({"image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "memory": "16MiB", "stop": {"grace": "1s"}});
    node.deploy("bounded", &document);
    assert_eq!(node.ask("bounded.localhost", "/alloc?mb=8").0, 200);
    let container = node.instances()[0]["handle"]
        .as_str()
        .expect("an ID")
        .to_owned();
    let shown = image::json("GET", &format!("/containers/{container}/json"), None);
    assert_eq!(shown["HostConfig"]["PidsLimit"], 4096);
}

#[test]
#[ignore = "requires Docker"]
fn containers_have_ping_sockets_and_raw_sockets_only_on_request() {
    const NET_RAW: u64 = 1 << 13;
    let image = TestImage::get();
    let node = Daemon::start("docker");
    for (name, cap_add, expected) in [
        ("raw-default", json!([]), 0),
        ("raw-added", json!(["cap_net_raw"]), NET_RAW),
    ] {
        let document = json!({
            "image": image.name, "pull": "never", "env": {"BIND": "0.0.0.0"}, "cap_add": cap_add,
            "stop": {"grace": "1s"},
        });
        node.put("components", name, &document);
        node.route(name, name);
        let read = |path: &str| node.ask(name, &format!("/read?path={path}")).1;

        let status = read("/proc/self/status");
        let bounding = status
            .lines()
            .find_map(|line| line.strip_prefix("CapBnd:\t"));
        let bounding = u64::from_str_radix(bounding.expect(&status), 16).expect("a mask");
        assert_eq!(bounding & NET_RAW, expected, "{name}");
        assert_eq!(
            read("/proc/sys/net/ipv4/ping_group_range").trim(),
            "0\t2147483647"
        );
    }
}
