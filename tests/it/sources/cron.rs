//! Tests schedules on real clusters: they survive single-node failures, and operators can trigger,
//! pause and resume them.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use maelstrom_io::clock::Clock;
use serde_json::{Value, json};

use crate::support::cluster::{self, Cluster, count};
use crate::support::cron::{EVERY_SECOND, component, fired, planned, record, runs, schedule};
use crate::support::daemon::{Daemon, TEST_TIMEOUT, quantile};
use crate::support::disk::SmallDisk;
use crate::support::sample::testapp;

fn with_status<'a>(runs: &'a [Value], status: &str) -> Vec<&'a Value> {
    runs.iter().filter(|run| run["status"] == status).collect()
}

/// With `CRON_PERIOD=minute` this takes an hour, and instances go idle between runs. The test ends
/// once the last node has restarted, after about thirty runs.
#[test]
fn every_run_fires_despite_restarts_and_at_most_once_never_duplicates() {
    let (expression, period, least) = match std::env::var("CRON_PERIOD").as_deref() {
        Ok("minute") => ("* * * * *", Duration::from_secs(60), 60),
        Ok(other) => {
            panic!("CRON_PERIOD is {other:?}: it can be minute, or not set for every second")
        }
        Err(_) => (EVERY_SECOND, Duration::from_secs(1), 30),
    };
    let mut cluster = Cluster::start("cron", 3);
    let often = record("survive", "often");
    let once = record("survive", "once");
    component(&cluster.nodes[0]);
    schedule(
        &cluster.nodes[0],
        "often",
        &often,
        json!({"schedule": expression, "missed": "all", "retries": 8}),
    );
    let rule = json!({"schedule": expression, "missed": "all", "delivery": "at-most-once"});
    schedule(&cluster.nodes[1], "once", &once, rule);
    let times = |record: &Path| planned(&fired(record)).len();
    let until_fired = |cluster: &Cluster, record: &Path, count: usize| {
        cluster.until_within(TEST_TIMEOUT + 60 * period, "it fires", || {
            times(record) >= count
        });
    };
    until_fired(&cluster, &often, 8);
    until_fired(&cluster, &once, 5);
    for index in 0..3 {
        let node = cluster.nodes.remove(index);
        let site = node.site.clone();
        cluster.start_again(index, (node.stop(), site));
        cluster.until_all("it is back for all", |node| count(node, "alive") == 3);
        until_fired(&cluster, &often, times(&often) + 4);
    }
    let before = planned(&fired(&often));
    let rolled = before.values().filter(|count| **count > 1).count();

    // Kill the node that runs the schedule.
    let node = runs(&cluster.nodes[0], "often")
        .iter()
        .find_map(|run| run["node"].as_str().map(str::to_owned));
    let index = ["n0", "n1", "n2"]
        .iter()
        .position(|name| Some(*name) == node.as_deref())
        .expect("the node that owns the schedule");
    let killed = cluster.kill_9(index);
    until_fired(&cluster, &often, times(&often) + 6);
    cluster.start_again(index, killed);
    cluster.until_all("it is back for all", |node| count(node, "alive") == 3);
    until_fired(&cluster, &often, least.max(times(&often) + 4));
    until_fired(&cluster, &once, times(&once) + 4);

    for name in ["often", "once"] {
        assert_eq!(
            cluster.nodes[0]
                .api("POST", &format!("/v1/sources/{name}/pause"), "")
                .0,
            200
        );
        cluster.until("nothing is under way", || {
            let runs = runs(&cluster.nodes[0], name);
            with_status(&runs, "running").is_empty() && with_status(&runs, "waiting").is_empty()
        });
    }
    let often = fired(&often);
    let once = fired(&once);
    let times = planned(&often);
    let first = *times.keys().next().expect("at least one run");
    let last = *times.keys().next_back().expect("at least one run");
    let step = u64::try_from(period.as_millis()).expect("a period that fits u64");
    let missing: Vec<u64> = (first..=last)
        .step_by(step as usize)
        .filter(|time| !times.contains_key(time))
        .collect();
    let mut errors: Vec<f64> = often
        .iter()
        .filter(|delivery| delivery.header("maelstrom-cause") == "schedule")
        .map(|delivery| delivery.received_ms.abs_diff(delivery.planned()) as f64)
        .collect();
    println!(
        "cron.planned {} cron.fired {} cron.doubled_by_restarts {rolled}",
        times.len(),
        often.len()
    );
    println!(
        "cron.once_planned {} cron.once_fired {}",
        (last - first) / step + 1,
        once.len()
    );
    println!(
        "cron.fire_error_p50_ms {} cron.fire_error_p99_ms {}",
        quantile(&mut errors, 0.5),
        quantile(&mut errors, 0.99)
    );
    assert_eq!(missing, [0; 0], "planned and not fired; {}", cluster.logs());
    assert!(times.len() >= least);
    let doubled: Vec<_> = planned(&once)
        .into_iter()
        .filter(|(_, count)| *count > 1)
        .collect();
    assert_eq!(doubled, [], "fired twice; {}", cluster.logs());
    let identities: BTreeSet<&str> = often
        .iter()
        .map(|delivery| delivery.header("idempotency-key"))
        .collect();
    assert_eq!(identities.len(), times.len());
    let delivery = often.first().expect("at least one run");
    assert_eq!(delivery.header("maelstrom-cron-source"), "often");
    assert_eq!(
        delivery.header("maelstrom-run-id"),
        delivery.header("idempotency-key")
    );
    assert_eq!(delivery.header("maelstrom-attempt"), "1");
}

#[test]
fn schedule_can_be_triggered_paused_and_resumed_without_a_burst() {
    let cluster = Cluster::start("cron-hand", 2);
    let path = record("hand", "hand");
    let node = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    component(node);
    let document = json!({"component": "job", "cron": {"schedule": "30 2 * * *", "timezone": "Europe/Berlin",
        "path": format!("/record?path={}", path.display())}});
    let (status, response) = node.api("PUT", "/v1/sources/hand", &document.to_string());
    assert_eq!(status, 201, "{response}");
    assert!(
        response.contains("next runs at ") && response.contains("T02:30:00+0"),
        "{response}"
    );
    cluster.until("all have it", || {
        other.api("GET", "/v1/sources/hand", "").0 == 200
    });
    let hand = other.get_json("/v1/sources/hand");
    assert_eq!(hand["next"].as_array().map(Vec::len), Some(5), "{hand}");

    // A manual run requested on one node is started by the partition owner and is visible on all
    // nodes.
    assert_eq!(other.api("POST", "/v1/sources/hand/run", "").0, 200);
    cluster.until_all("it ran", |node| {
        with_status(&runs(node, "hand"), "ok").len() == 1
    });
    let ran = runs(node, "hand").remove(0);
    assert_eq!(
        (&ran["cause"], &ran["http_status"], &ran["output"]),
        (&json!("manual"), &json!(200), &json!("recorded\n"))
    );
    assert_eq!(
        fired(&path)
            .iter()
            .map(|delivery| delivery.header("maelstrom-cause").to_owned())
            .collect::<Vec<_>>(),
        ["manual"]
    );

    // A failed run is shown with its reason.
    let failing =
        json!({"component": "job", "cron": {"schedule": "@yearly", "path": "/status/500"}});
    node.put("sources", "failing", &failing);
    assert_eq!(node.api("POST", "/v1/sources/failing/run", "").0, 200);
    cluster.until("it failed", || {
        with_status(&runs(node, "failing"), "failed").len() == 1
    });
    cluster.until_all("all nodes say so where people look first", |node| {
        let sources = node.list("/v1/sources");
        let source = sources.iter().find(|source| source["name"] == "failing");
        let is_shown = source
            .is_some_and(|source| source["problem"].to_string().contains("returned HTTP 500"));
        is_shown
            && node
                .api("GET", "/v1/events", "")
                .1
                .contains("returned HTTP 500")
    });

    // Runs missed while paused are not caught up.
    schedule(node, "rests", &path, json!({"missed": "all"}));
    cluster.until("it fires", || {
        fired(&path)
            .iter()
            .any(|delivery| delivery.header("maelstrom-cron-source") == "rests")
    });
    assert_eq!(node.api("POST", "/v1/sources/rests/pause", "").0, 200);
    let (status, refusal) = node.api("POST", "/v1/sources/rests/run", "");
    assert_eq!(status, 409, "{refusal}");
    cluster.until("all know that it rests", || {
        let rests = |node: &Daemon| node.get_json("/v1/sources/rests")["enabled"] == false;
        cluster.nodes.iter().all(rests)
    });
    let rested = || planned(&fired(&path)).into_keys().max();
    let mut last = rested();
    std::thread::sleep(Duration::from_secs(4));
    last = last.max(rested());
    assert_eq!(node.api("POST", "/v1/sources/rests/resume", "").0, 200);
    cluster.until("it fires again", || rested() > last.map(|last| last + 1000));
    let gaps: Vec<u64> = planned(&fired(&path))
        .into_keys()
        .filter(|at| at % 1000 == 0)
        .collect();
    let widest = gaps.windows(2).map(|pair| pair[1] - pair[0]).max();
    assert!(
        widest > Some(3000),
        "nothing of the rest was made up for: {gaps:?}"
    );

    assert_eq!(node.api("DELETE", "/v1/sources/rests", "").0, 200);
    let (status, refusal) = node.api("GET", "/v1/sources/rests/runs", "");
    assert_eq!(status, 404, "{refusal}");
}

#[test]
fn a_run_may_exceed_the_request_timeout_of_its_component_and_a_rollout_waits_for_it() {
    let cluster = Cluster::start("cron-long", 2);
    let node = &cluster.nodes[0];
    let job = |mark: u32| {
        let document = json!({"command": [testapp()], "request_timeout": "1s", "env": {"MARK": mark.to_string()}});
        node.put("components", "job", &document);
    };
    job(1);
    for (name, timeout) in [("long", json!("2m")), ("short", json!(null))] {
        let cron = json!({"schedule": "@yearly", "path": "/sleep?ms=3000", "timeout": timeout});
        node.put("sources", name, &json!({"component": "job", "cron": cron}));
        assert_eq!(
            node.api("POST", &format!("/v1/sources/{name}/run"), "").0,
            200
        );
    }
    // Wait until both runs have started. Accept any status but `waiting` for the short run, which
    // may already have finished.
    cluster.until("both have begun", || {
        let short = runs(node, "short");
        !with_status(&runs(node, "long"), "running").is_empty()
            && short.len() > with_status(&short, "waiting").len()
    });
    job(2);
    cluster.until("both have ended", || {
        ["long", "short"]
            .iter()
            .all(|name| with_status(&runs(node, name), "running").is_empty())
    });
    let ended = |name: &str| {
        runs(node, name)
            .iter()
            .map(|run| run["status"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        (ended("long"), ended("short")),
        (vec![json!("ok")], vec![json!("failed")]),
        "{}",
        cluster.logs()
    );
}

#[test]
fn a_run_that_a_stopping_node_cannot_finish_is_started_again_as_after_a_crash() {
    let mut cluster = Cluster::start_with("cron-stop", 1, &["--drain-timeout", "300ms"]);
    let document = json!({"command": [testapp()], "stop": {"grace": "100ms"}});
    cluster.nodes[0].put("components", "job", &document);
    let cron = json!({"schedule": "@yearly", "path": "/sleep?ms=4000"});
    cluster.nodes[0].put(
        "sources",
        "long",
        &json!({"component": "job", "cron": cron}),
    );
    assert_eq!(
        cluster.nodes[0].api("POST", "/v1/sources/long/run", "").0,
        200
    );
    cluster.until("it has begun", || {
        with_status(&runs(&cluster.nodes[0], "long"), "running").len() == 1
    });
    let node = cluster.nodes.remove(0);
    let site = node.site.clone();
    cluster.start_again(0, (node.stop(), site));
    cluster.until("it is done", || {
        with_status(&runs(&cluster.nodes[0], "long"), "ok").len() == 1
    });
    let all = runs(&cluster.nodes[0], "long");
    assert_eq!(
        (all.len(), with_status(&all, "lost").len()),
        (2, 1),
        "{all:?}"
    );
}

#[test]
fn a_node_that_is_cut_off_holds_runs_back_until_the_others_return_or_are_removed() {
    let mut cluster = Cluster::start_behind_relays("cron-split", 3);
    let ports: Vec<_> = cluster.nodes.iter().map(|node| node.ports.peer).collect();
    let record = record("split", "tick");
    let times = || planned(&fired(&record));
    let hold = |node: &Daemon| {
        let problem = &node.get_json("/v1/overview")["problems"]["missing-run/tick"];
        problem["text"].as_str().unwrap_or_default().to_owned()
    };
    component(&cluster.nodes[0]);
    schedule(&cluster.nodes[0], "tick", &record, json!({"missed": "all"}));
    cluster.everywhere("/v1/sources/tick", 200);

    cluster.weather.split(&ports[..2], &ports[2..]);
    cluster.until("status says so", || {
        hold(&cluster.nodes[2]).contains("n2 cannot reach n0, n1")
    });
    let source = cluster.nodes[2].get_json("/v1/sources/tick");
    let problem = source["problem"].as_str().unwrap_or_default();
    assert!(problem.contains("`maelctl node rm n0`"), "{source}");

    // Runs from before all nodes noticed the split may have started on both sides.
    cluster.until_all("all have noticed", |node| count(node, "down") > 0);
    let noticed = Clock::wall().after(Duration::from_secs(1)).0;
    let since = || times().split_off(&noticed);
    cluster.until("the others go on", || since().len() >= 4);
    assert_eq!(hold(&cluster.nodes[0]), "");
    cluster.weather.heal();
    cluster.all_alive();
    let healed = Clock::wall().0;
    cluster.until("it goes on", || times().split_off(&healed).len() >= 6);
    assert!(since().values().all(|count| *count == 1), "{:?}", since());

    let _data = [cluster.kill_9(0), cluster.kill_9(0)];
    let survivor = &cluster.nodes[0];
    survivor.until("it holds runs back", || {
        hold(survivor).contains("cannot reach n0, n1")
    });
    let held = Clock::wall().0 / 1000 * 1000;
    assert_eq!(survivor.api("DELETE", "/v1/nodes/n0", "").0, 200);
    survivor.until("it catches up", || {
        times().contains_key(&held) && hold(survivor).is_empty()
    });
}

#[test]
#[ignore = "requires root"]
fn schedules_move_away_from_a_node_whose_disk_is_full() {
    let dirs = (0..3).map(|index| cluster::dir(&format!("cron-full-{index}")));
    let disks: Vec<SmallDisk> = dirs.map(|dir| SmallDisk::mount(&dir, "24m")).collect();
    let cluster = Cluster::start("cron-full", 3);
    component(&cluster.nodes[0]);
    let path = record("full", "often");
    schedule(&cluster.nodes[0], "often", &path, json!({"missed": "all"}));
    let times = || planned(&fired(&path)).len();
    cluster.until("it fires", || times() >= 3);
    let holder = || {
        runs(&cluster.nodes[0], "often")
            .iter()
            .find_map(|run| run["node"].as_str().map(str::to_owned))
    };
    // The run history may reach the first node after the component has received the runs.
    cluster.until("it is known who fires", || holder().is_some());
    let full = ["n0", "n1", "n2"]
        .iter()
        .position(|name| Some(*name) == holder().as_deref())
        .expect("the node that owns the schedule");
    // Query another node, because the one with the full disk no longer replicates the run history.
    let other = &cluster.nodes[(full + 1) % 3];
    let holder = || {
        runs(other, "often")
            .iter()
            .find_map(|run| run["node"].as_str().map(str::to_owned))
    };
    let ballast = disks[full].fill();
    // Fill the free space inside the registry's file as well.
    let large = json!({"command": [testapp()], "env": {"TEXT": "x".repeat(30_000)}}).to_string();
    let refused = (0..400).find(|index| {
        cluster.nodes[full]
            .api("PUT", &format!("/v1/components/large-{index}"), &large)
            .0
            >= 500
    });
    assert!(refused.is_some(), "its disk is full");
    cluster.until("another node fires", || {
        holder().is_some_and(|name| name != format!("n{full}"))
    });
    let before = times();
    cluster.until("it goes on", || times() >= before + 5);
    std::fs::remove_file(ballast).expect("the ballast is removed");
    cluster.until("it writes again", || {
        cluster.nodes[full]
            .api("PUT", "/v1/components/again", &large)
            .0
            < 300
    });
    // Poll until no scheduled time is missing: consecutive runs may arrive out of order, leaving a
    // transient gap.
    cluster.until("no planned time is missing", || {
        let all: Vec<u64> = planned(&fired(&path)).into_keys().collect();
        all.windows(2).all(|pair| pair[1] - pair[0] == 1000)
    });
    drop(cluster);
}

#[test]
fn a_schedule_does_not_replace_a_route_of_the_same_name() {
    let node = Daemon::start("process");
    component(&node);
    let route = json!({"component": "job", "http": {"host": "shop.localhost"}});
    node.put("sources", "shop", &route);
    let schedule = json!({"component": "job", "cron": {"schedule": "@daily"}});
    let (status, text) = node.api("PUT", "/v1/sources/shop", &schedule.to_string());
    assert!(status == 400 && text.contains("is of type http"), "{text}");
    let (status, text) = node.api("DELETE", "/v1/components/nope", "");
    assert!(status == 404 && !text.contains("comp put"), "{text}");
}
