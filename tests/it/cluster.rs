//! Several daemons as one cluster: real processes, real QUIC, kill -9, network faults, refused
//! joins.

mod bootstrap;
mod cloned_nodes;
mod drain;
mod edits;
mod netns;
mod restarts;
mod store;
mod transport;

use std::time::Duration;

use serde_json::json;

use crate::support::cluster::{Cluster, component, count, dir, put, states};
use crate::support::daemon::{Daemon, Ports, get};
use crate::support::maelctl::{expect, maelctl};
use crate::support::sample;

#[test]
fn a_put_on_any_of_five_nodes_reaches_all_and_killing_two_loses_nothing() {
    let mut cluster = Cluster::start("five", 5);
    for (index, node) in cluster.nodes.iter().enumerate() {
        put(node, &format!("from-{index}"));
    }
    for index in 0..5 {
        cluster.everywhere(&format!("/v1/components/from-{index}"), 200);
    }
    // Kill each node right after it has acknowledged a put.
    put(&cluster.nodes[4], "last-of-4");
    let four = cluster.kill_9(4);
    put(&cluster.nodes[0], "last-of-0");
    let zero = cluster.kill_9(0);
    cluster.until_all("the others know", |node| count(node, "down") == 2);
    put(&cluster.nodes[1], "while-away");
    assert_eq!(
        cluster.nodes[1]
            .api("DELETE", "/v1/components/from-3", "")
            .0,
        200
    );
    cluster.start_again(0, zero);
    cluster.start_again(4, four);
    cluster.all_alive();
    for name in ["last-of-4", "last-of-0", "while-away", "from-0", "from-4"] {
        cluster.everywhere(&format!("/v1/components/{name}"), 200);
    }
    cluster.everywhere("/v1/components/from-3", 404);
}

#[test]
fn concurrent_puts_in_a_partition_conflict_until_the_next_put() {
    let cluster = Cluster::start_behind_relays("split", 5);
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.ports.peer).collect();
    put(&cluster.nodes[0], "api");
    cluster.everywhere("/v1/components/api", 200);
    cluster.weather.split(&ports[..2], &ports[2..]);
    cluster.until("each side sees the other down", || {
        count(&cluster.nodes[0], "down") == 3 && count(&cluster.nodes[4], "down") == 2
    });
    cluster.nodes[0].put("components", "api", &component("left"));
    cluster.nodes[4].put("components", "api", &component("right"));
    put(&cluster.nodes[0], "only-left");
    put(&cluster.nodes[4], "only-right");
    cluster.weather.heal();
    cluster.everywhere("/v1/components/only-left", 200);
    cluster.everywhere("/v1/components/only-right", 200);
    cluster.all_alive();
    cluster.conflict_everywhere("api");
    cluster.nodes[2].put("components", "api", &component("settled"));
    cluster.until_all("a put settles it everywhere", |node| {
        let view = node.get_json("/v1/components/api");
        view["conflict"].is_null() && view["definition"].to_string().contains("settled")
    });
}

#[test]
fn a_cluster_works_through_loss_delay_and_reorder() {
    let cluster = Cluster::start_behind_relays("rain", 3);
    cluster.weather.set_loss(100);
    cluster.weather.set_delay(Duration::from_millis(20));
    for round in 0..10 {
        put(&cluster.nodes[round % 3], &format!("c{round}"));
    }
    for round in 0..10 {
        cluster.everywhere(&format!("/v1/components/c{round}"), 200);
    }
    cluster.weather.heal();
    cluster.all_alive();
}

#[test]
fn a_node_that_stops_gracefully_is_shown_as_left_and_not_as_down() {
    let mut cluster = Cluster::start("leave", 3);
    let mut last = cluster.nodes.pop().expect("a node");
    assert_eq!(last.terminate(), Some(0));
    cluster.until_all("the others see it leave", |node| {
        states(node).contains(&("n2".to_owned(), "left".to_owned()))
    });
}

#[test]
fn a_wiped_node_at_the_same_address_is_a_new_node_and_gets_everything() {
    let mut cluster = Cluster::start("wiped", 3);
    put(&cluster.nodes[0], "kept");
    let bound = json!({"command": ["true"], "constraints": ["node=n2"]});
    cluster.nodes[0].put("components", "bound", &bound);
    cluster.everywhere("/v1/components/kept", 200);
    let (dir, site) = cluster.kill_9(2);
    std::fs::remove_dir_all(&dir).expect("wiped");
    cluster.start_again(2, (dir, site));
    cluster.everywhere("/v1/components/kept", 200);
    cluster.until("three are alive and one is down", || {
        let has = |node, state, number| count(node, state) == number;
        let all = || cluster.nodes.iter();
        all().all(|node| has(node, "alive", 3) && has(node, "down", 1))
    });
    let nodes = cluster.nodes[0].get_json("/v1/nodes");
    let mut nodes = nodes["items"].as_array().into_iter().flatten();
    let old = nodes
        .find(|node| node["state"] == "down")
        .expect("a node that is down");
    let advice = format!("maelctl node rm {}", old["id"].as_str().expect("an id"));
    cluster.until("the unchanged constraint is explained", || {
        let (_, response) = cluster.nodes[0].api("PUT", "/v1/components/bound", &bound.to_string());
        response.contains(&advice)
    });
    let path = format!("/v1/nodes/{}", old["id"].as_str().expect("an id"));
    assert_eq!(cluster.nodes[0].api("DELETE", &path, "").0, 200);
    let bound = cluster.nodes[0].get_json("/v1/components/bound");
    let text = "its volume is still on that machine";
    assert_eq!(bound["definition"]["constraints"][0], "node=n2", "{text}");
}

#[test]
fn renamed_node_keeps_its_components_and_duplicate_names_are_disambiguated() {
    let mut cluster = Cluster::start("renamed", 2);
    let on = |name: &str| {
        let constraint = format!("node={name}");
        json!({"command": [sample::testapp()], "constraints": [constraint], "min": 1}).to_string()
    };
    cluster.nodes[0].put("components", "bound", &on("n1"));
    let id = cluster.nodes[0].get_json("/v1/nodes/n1")["id"].clone();
    let data_dir = cluster.nodes[0].get_json("/v1/components/bound")["home"].clone();
    assert_eq!((&data_dir["id"], &data_dir["node"]), (&id, &json!("n1")));
    let (dir, site) = cluster.kill_9(1);
    let renamed = Daemon::start_at(dir, "process", site, &["--name", "n0"]);
    cluster.nodes.push(renamed);
    cluster.all_alive();
    let id = id.as_str().expect("an ID");
    let both = json!(format!("n0 ({id})"));
    cluster.until("it runs there again", || {
        let instances = cluster.nodes[0].instances();
        let mut instances = instances.iter();
        instances.any(|instance| instance["node"] == both && instance["state"] == "ready")
    });
    for (method, path, body) in [
        ("GET", "/v1/nodes/n0", String::new()),
        ("POST", "/v1/nodes/n0/drain", String::new()),
        ("GET", "/v1/events?node=n0", String::new()),
        ("PUT", "/v1/components/other", on("n0")),
    ] {
        let (status, response) = cluster.nodes[0].api(method, path, &body);
        assert!(
            status / 100 == 4 && response.contains(id),
            "{path}: {status} {response}"
        );
    }
    cluster.nodes[0].put("components", "other", &on(id));
    cluster.nodes[0].put("components", "bound", &on("n1"));
    let data_dir = cluster.nodes[0].get_json("/v1/components/bound")["home"].clone();
    assert_eq!(
        (&data_dir["id"], &data_dir["node"]),
        (&json!(id), &json!("n0"))
    );
}

#[test]
fn a_node_whose_registry_is_gone_or_damaged_joins_its_cluster_again_by_itself() {
    let mut cluster = Cluster::start("damaged", 3);
    put(&cluster.nodes[0], "kept");
    cluster.everywhere("/v1/components/kept", 200);
    let peers = cluster.nodes[2].dir.join("peers");
    cluster.until("it has stored where the others are", || {
        let peers = std::fs::read_to_string(&peers).unwrap_or_default();
        peers.lines().count() == 2
    });
    let damages: [fn(&std::path::Path); 2] = [
        |registry| std::fs::remove_file(registry).expect("removed"),
        |registry| std::fs::write(registry, [0; 20_000]).expect("overwritten"),
    ];
    for damage in damages {
        let (dir, site) = cluster.kill_9(2);
        damage(&dir.join("registry.redb"));
        // Start it like the packaged systemd unit: without a token or seeds.
        let back = Daemon::start_at(dir, "process", site, &["--name", "n2"]);
        cluster.nodes.push(back);
        cluster.everywhere("/v1/components/kept", 200);
        cluster.until_all("three are alive", |node| count(node, "alive") == 3);
    }
    let files = std::fs::read_dir(&cluster.nodes[2].dir).expect("its directory");
    let names = files.map(|file| file.expect("a file").file_name());
    let mut names = names.map(|name| name.to_string_lossy().into_owned());
    assert!(names.any(|name| name.starts_with("registry.redb.damaged-")));
}

#[test]
fn a_removed_node_that_restarts_says_why_it_cannot_join_and_exits_without_any_work() {
    let mut cluster = Cluster::start("removed", 3);
    let kept = tempfile::tempdir().expect("a directory");
    let file = kept.path().join("events");
    let script = format!("echo event >> {}", file.display());
    let job = json!({"kind": "job", "command": ["sh", "-c", script]});
    cluster.nodes[0].put("components", "note", &job);
    expect(0, &cluster.nodes[0], "invoke note --in 3s");
    let has_event = |node: &Daemon| node.get_json("/v1/queues")["items"] != json!([]);
    cluster.until_all("every node has the event", has_event);
    let (status, body) = cluster.nodes[0].api("DELETE", "/v1/nodes/n2", "");
    assert_eq!(status, 409, "it is alive: {body}");
    let (dir, site) = cluster.kill_9(2);
    cluster.until("it is down", || {
        states(&cluster.nodes[0]).contains(&("n2".to_owned(), "down".to_owned()))
    });
    let (status, body) = cluster.nodes[0].api("DELETE", "/v1/nodes/n2", "");
    assert_eq!(status, 200, "{body}");
    cluster.until_all("nobody lists it", |node| states(node).len() == 2);
    cluster.until("the event is handled", || {
        !cluster.nodes.iter().any(has_event)
    });
    let more = [
        "--join",
        &format!("127.0.0.1:{}", cluster.nodes[0].ports.peer),
        "--token",
        &cluster.token,
    ];
    let mut back = Daemon::spawn(dir, "process", site, &more);
    cluster.until("it ends", || back.ended().is_some());
    assert!(
        back.log()
            .contains("this node was removed from the cluster"),
        "{}",
        back.log()
    );
    assert!(!states(&cluster.nodes[1]).contains(&("n2".to_owned(), "alive".to_owned())));
    let events = std::fs::read_to_string(file).expect("the event of the others");
    assert_eq!(events, "event\n", "{}", back.log());
}

#[test]
fn first_signal_to_a_removed_node_does_not_abort_its_drain() {
    let mut cluster = Cluster::start_with("dismissed", 3, &["--label", "place=n{index}"]);
    let files = tempfile::tempdir().expect("a directory");
    let started_at = files.path().join("begun");
    let may_end = files.path().join("may-end");
    let script = format!(
        "touch {}; until [ -e {} ]; do sleep 0.05; done; echo done",
        started_at.display(),
        may_end.display()
    );
    let job = json!({
        "kind": "job", "command": ["sh", "-c", script], "constraints": ["place=n2"],
    });
    cluster.deploy("slow", &job);
    let ingress = cluster.nodes[2].http;
    let request = std::thread::spawn(move || get(ingress, "slow.localhost"));
    cluster.until("the job runs", || started_at.exists());
    cluster.nodes[2].signal("STOP");
    cluster.until("it is down", || {
        states(&cluster.nodes[0]).contains(&("n2".to_owned(), "down".to_owned()))
    });
    let (status, body) = cluster.nodes[0].api("DELETE", "/v1/nodes/n2", "");
    assert_eq!(status, 200, "{body}");
    cluster.nodes[2].signal("CONT");
    cluster.until("it learns of it", || {
        cluster.nodes[2].log().contains("stopping: ")
    });
    cluster.nodes[2].signal("TERM");
    // Give the node time to mishandle the signal, which would abort the in-flight request.
    std::thread::sleep(Duration::from_millis(200));
    std::fs::write(may_end, "").expect("written");
    assert_eq!(request.join().expect("an answer"), 200);
    let mut removed = cluster.nodes.remove(2);
    cluster.until("it ends", || removed.ended().is_some());
    assert_eq!(removed.ended(), Some(1), "{}", removed.log());
}

/// Waits until `node` has persisted the name of `peer`, which must be two characters long. Creates
/// the component `later` as a side effect.
fn until_name_is_durable(node: &Daemon, peer: &str) {
    let encoded = format!("\x02{peer}");
    node.until("the name is stored", || {
        let bytes = std::fs::read(node.dir.join("registry.redb")).unwrap_or_default();
        bytes.windows(3).any(|part| part == encoded.as_bytes())
    });
    // An acknowledged put makes earlier writes durable.
    put(node, "later");
}

#[test]
fn a_dead_node_keeps_its_name_on_a_node_that_restarts() {
    let mut cluster = Cluster::start("dead-name", 3);
    until_name_is_durable(&cluster.nodes[0], "n2");
    cluster.kill_9(2);
    cluster.until("it is down", || count(&cluster.nodes[1], "down") == 1);
    let first = cluster.kill_9(0);
    cluster.start_again(0, first);
    cluster.until("it has rejoined", || count(&cluster.nodes[0], "alive") == 2);
    assert!(states(&cluster.nodes[0]).contains(&("n2".to_owned(), "down".to_owned())));
}

#[test]
fn a_new_node_knows_the_name_of_one_that_was_lost_before() {
    let mut cluster = Cluster::start("replaced", 3);
    let (lost, _) = cluster.kill_9(2);
    cluster.until("it is down", || count(&cluster.nodes[0], "down") == 1);
    let flags = ["--token", &cluster.token];
    let new = Daemon::start_at(dir("replaced-new"), "process", Ports::free(), &flags);
    new.until("it has the name", || {
        states(&new).contains(&("n2".to_owned(), "down".to_owned()))
    });
    expect(0, &new, "node rm n2 --yes");
    std::fs::remove_dir_all(lost).expect("removed");
}

#[test]
fn nodes_that_are_not_found_after_a_start_are_listed_as_down_and_logged_as_a_warning() {
    let mut cluster = Cluster::start("missing", 3);
    cluster.until("its disk has their names", || {
        let file = cluster.nodes[0].dir.join("registry.redb");
        let bytes = std::fs::read(file).unwrap_or_default();
        // Names are stored length-prefixed.
        let has = |name: &[u8]| bytes.windows(name.len()).any(|part| part == name);
        has(b"\x02n1") && has(b"\x02n2")
    });
    // An acknowledged put makes earlier writes durable.
    put(&cluster.nodes[0], "later");
    let first = cluster.kill_9(0);
    // Stop the other nodes, as if their addresses had changed.
    cluster.nodes.clear();
    cluster.start_again(0, first);
    let expected = [("n0", "alive"), ("n1", "down"), ("n2", "down")]
        .map(|(name, is)| (name.to_owned(), is.to_owned()));
    cluster.until("they are listed", || states(&cluster.nodes[0]) == expected);
    cluster.until("it says so", || {
        let log = cluster.nodes[0].log();
        log.lines()
            .any(|line| line.contains("WARN") && line.contains("n1, n2") && line.contains("--join"))
    });
}

#[test]
fn node_joins_with_only_a_token_and_accepts_no_change_without_peers() {
    let cluster = Cluster::start("token", 1);
    let token = cluster.token.clone();
    let token = ["--token", &token];
    let joined = Daemon::start_at(dir("token-joined"), "process", Ports::free(), &token);
    cluster.until("it has joined", || count(&joined, "alive") == 2);
    // A join token needs a live node, so use the cluster secret directly, as the demo does.
    let secret = std::fs::read_to_string(cluster.nodes[0].dir.join("token")).expect("a file");
    let token = ["--token", secret.trim()];
    drop((joined, cluster));
    let lonely = Daemon::start_at(dir("token-lonely"), "process", Ports::free(), &token);
    lonely.until("it says so", || {
        lonely
            .api("GET", "/v1/events", "")
            .1
            .contains("no cluster member found")
    });
    assert_eq!(lonely.api("PUT", "/v1/cfg/A", "1").0, 503);
}

#[test]
fn a_token_of_another_cluster_is_refused_with_an_explanation() {
    let cluster = Cluster::start("one", 1);
    let mut other = Cluster::start("other", 1);
    put(&other.nodes[0], "mine");
    let ports = Ports::free();
    let more = [
        "--join",
        &format!("127.0.0.1:{}", cluster.nodes[0].ports.peer),
        "--token",
        &other.token,
    ];
    let stranger = Daemon::start_at(dir("stranger"), "process", ports, &more);
    stranger.until("both sides say so", || {
        stranger.log().contains("another cluster")
            && cluster.nodes[0].log().contains("another cluster")
    });
    // A node with a non-empty data directory cannot join a different cluster.
    let data_dir = other.nodes.remove(0).kill_9();
    let mut command = Daemon::command(&data_dir, "process", Ports::free());
    let status = command
        .args(["--token", &cluster.token])
        .status()
        .expect("it runs");
    assert_eq!(status.code(), Some(1));
    let log = std::fs::read_to_string(data_dir.join("daemon.log")).expect("a log");
    assert!(
        log.contains("the data directory belongs to cluster"),
        "{log}"
    );
    let _ = std::fs::remove_dir_all(data_dir);
}

#[test]
fn listings_name_the_nodes_that_did_not_respond() {
    let mut cluster = Cluster::start("missing-nodes", 2);
    until_name_is_durable(&cluster.nodes[0], "n1");
    let missing = |node: &Daemon, path: &str| node.get_json(path).get("missing_nodes").cloned();
    cluster.until("the list is complete", || {
        missing(&cluster.nodes[0], "/v1/volumes").is_none()
    });

    cluster.kill_9(1);

    // The killed node must be listed as missing whether or not the failure detector has declared it
    // down yet.
    let node = &cluster.nodes[0];
    assert_eq!(missing(node, "/v1/volumes"), Some(json!(["n1"])));
    cluster.until("n1 is down", || count(node, "down") == 1);
    assert_eq!(missing(node, "/v1/instances"), Some(json!(["n1"])));
    for args in [&["ps"][..], &["volume", "ls"]] {
        let (code, _, errors) = maelctl(node, args);
        assert!(
            code == 0 && errors.contains("warning: no response from n1"),
            "{args:?}: {errors}"
        );
    }
    // No node is reported missing here: without a queue source, the source list is served from the
    // local registry alone.
    assert_eq!(missing(node, "/v1/sources"), None);

    // After a restart, n1 is known from disk but is not a member.
    let killed = cluster.kill_9(0);
    cluster.start_again(0, killed);
    let node = &cluster.nodes[0];
    assert_eq!(missing(node, "/v1/instances"), Some(json!(["n1"])));
    let (_, _, errors) = maelctl(node, &["logs", "later"]);
    assert!(errors.contains("node n1 is down"), "{errors}");

    assert_eq!(node.api("DELETE", "/v1/nodes/n1", "").0, 200);
    cluster.until("a removed node is not missing", || {
        missing(node, "/v1/volumes").is_none()
    });
}

#[test]
fn a_write_that_reaches_no_peer_says_so() {
    let warning = "cannot reach any of its peers";
    let mut cluster = Cluster::start("unreplicated", 2);
    assert!(!expect(0, &cluster.nodes[0], "cfg put A=1").contains(warning));

    cluster.kill_9(1);
    let node = &cluster.nodes[0];
    cluster.until("the peer is down", || count(node, "down") == 1);
    assert_eq!(expect(0, node, "cfg put A=2").matches(warning).count(), 1);
    assert!(!expect(0, node, "cfg ls").contains(warning));

    assert!(!expect(0, node, "node rm n1 --yes").contains(warning));
    assert!(!expect(0, node, "cfg put A=3").contains(warning));
}
