//! Simultaneous edits of one definition through connected nodes.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, component, count, put};
use crate::support::daemon::Daemon;
use crate::support::maelctl::expect;

/// A cluster whose replication is slower than its edits, so that simultaneous ones do overlap.
fn distant_nodes(test: &str) -> Cluster {
    let cluster = Cluster::start_behind_relays(test, 3);
    cluster.weather.set_least_delay(Duration::from_millis(40));
    cluster.weather.set_delay(Duration::from_millis(50));
    cluster
}

/// Runs `edit` for all nodes at the same time.
fn at_once<T: Send>(cluster: &Cluster, edit: impl Fn(usize, &Daemon) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let edit = &edit;
        let nodes = cluster.nodes.iter().enumerate();
        let threads: Vec<_> = nodes
            .map(|(index, node)| scope.spawn(move || edit(index, node)))
            .collect();
        let results = threads.into_iter().map(|it| it.join().expect("an edit"));
        results.collect()
    })
}

/// Waits until all nodes have the same version of a definition, and returns it. It has no conflict.
#[track_caller]
fn settled(cluster: &Cluster, path: &str) -> Value {
    let view = cluster.until_found("the nodes agree", || {
        let views: Vec<_> = cluster.nodes.iter().map(|it| it.get_json(path)).collect();
        let agree = views.iter().all(|it| it["version"] == views[0]["version"]);
        agree.then(|| views[0].clone())
    });
    assert!(view["conflict"].is_null(), "{view}");
    view
}

fn worker(mark: usize) -> Value {
    json!({"command": "sleep 600", "kind": "worker", "min": 0, "env": {"MARK": mark.to_string()}})
}

#[test]
fn simultaneous_changes_of_a_component_all_apply() {
    let cluster = distant_nodes("edits-set");
    cluster.nodes[0].put("components", "api", &worker(0));
    cluster.everywhere("/v1/components/api", 200);

    at_once(&cluster, |index, node| {
        expect(0, node, &format!("comp set api --env V{index}=set"));
        let own = node.get_json("/v1/components/api");
        assert_eq!(own["definition"]["env"][format!("V{index}")], "set");
    });
    let env = json!({"MARK": "0", "V0": "set", "V1": "set", "V2": "set"});
    let view = settled(&cluster, "/v1/components/api");
    assert_eq!(view["definition"]["env"], env);
}

#[test]
fn simultaneous_replacements_apply_in_order_and_keep_a_pause() {
    let cluster = distant_nodes("edits-put");
    let route = |index| json!({"component": "api", "http": {"host": format!("h{index}.test")}});
    at_once(&cluster, |index, node| {
        node.put("components", "api", &component(&index.to_string()));
        node.put("cfg", "LEVEL", &index);
        node.put("sources", "api", &route(index));
    });
    for path in ["/v1/components/api", "/v1/cfg/LEVEL", "/v1/sources/api"] {
        settled(&cluster, path);
    }

    let statuses = at_once(&cluster, |index, node| match index {
        0 => node.api("POST", "/v1/sources/api/pause", "").0,
        _ => {
            node.api("PUT", "/v1/sources/api", &route(index + 3).to_string())
                .0
        }
    });
    assert_eq!(statuses[0], 200);
    assert!(
        statuses.iter().all(|it| [200, 409].contains(it)),
        "{statuses:?}"
    );
    assert_eq!(settled(&cluster, "/v1/sources/api")["enabled"], false);
}

#[test]
fn each_of_simultaneous_deploys_is_a_release_or_fails() {
    let cluster = distant_nodes("edits-deploy");
    let responses = at_once(&cluster, |index, node| {
        let spec = json!({"components": {"p-a": {"service": "a", "definition": worker(index)}}});
        node.api("PUT", "/v1/projects/p", &spec.to_string())
    });
    let accepted = responses
        .iter()
        .filter(|(status, _)| *status == 200)
        .count();
    let refused = responses
        .iter()
        .filter(|(status, _)| *status == 409)
        .count();
    assert!(accepted > 0 && accepted + refused == 3, "{responses:?}");

    cluster.everywhere("/v1/projects/p", 200);
    cluster.until_all("each accepted deploy is done", |node| {
        let releases = node.list("/v1/projects/p/releases");
        releases.iter().filter(|it| it["state"] == "done").count() == accepted
    });
}

#[test]
fn every_node_accepts_edits_from_the_first_moment_of_a_partition() {
    let cluster = Cluster::start_behind_relays("edits-split", 3);
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.ports.peer).collect();
    cluster.weather.split(&ports[..1], &ports[1..]);
    cluster.weather.split(&ports[1..2], &ports[2..]);
    at_once(&cluster, |index, node| put(node, &format!("early-{index}")));

    cluster.until_all("each node is alone", |node| count(node, "down") == 2);
    at_once(&cluster, |index, node| put(node, &format!("late-{index}")));
    cluster.weather.heal();
    for index in 0..3 {
        cluster.everywhere(&format!("/v1/components/early-{index}"), 200);
        cluster.everywhere(&format!("/v1/components/late-{index}"), 200);
    }
}
