//! Planned maintenance under load: no request fails while a project moves, or is restored in place.
//!
//! `scripts/bench rollout` runs the two benchmarks.

#![expect(clippy::print_stdout, reason = "reports measurements")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Fleet;
use crate::support::daemon::http_post;
use crate::support::load::{Client, Load, RequestResult};
use crate::support::workstation::{Workstation, assert_has};

/// Time between two requests, which go to the nodes in turn.
const INTERVAL: Duration = Duration::from_millis(100);

/// Number of requests before and after the maintenance.
const MARGIN: usize = 10;

/// The shop of `shop.yaml` on three hosts. Each order needs Postgres, Redis and a file server.
struct Shop {
    fleet: Fleet,
    laptop: Workstation,
}

impl Shop {
    /// Deploys the shop with `flags`, after replacing these texts in its file.
    fn deploy(test: &str, edits: &[(&str, &str)], flags: &str) -> Self {
        let laptop = Workstation::new();
        laptop.write("compose.yaml", include_str!("shop.yaml"));
        laptop.write("shop.py", include_str!("shop.py"));
        for (before, after) in edits {
            laptop.edit("compose.yaml", before, after);
        }

        let fleet = Fleet::start(test, 3);
        laptop.expect(0, fleet.node(0), format!("deploy --yes {flags}").trim());
        Self { fleet, laptop }
    }

    /// A shop like most: one container per service, and a database that starts after its clients.
    fn ordinary(test: &str, flags: &str) -> Self {
        let edits = [
            ("{replicas: 3}", "{replicas: 1}"),
            ("{replicas: 2}", "{replicas: 1}"),
            ("exec $$run/postgres", "sleep 2; exec $$run/postgres"),
        ];
        Self::deploy(test, &edits, flags)
    }

    /// Runs a command while orders arrive at every node, and asserts that all of them succeed.
    fn under_load(&self, line: &str) -> Vec<RequestResult> {
        let series = fastrand::u32(..);
        let order = move |id| http_post("/", "shop", "", &format!("{series:08x}{id:08x}"));
        let client = Client::new(&self.fleet.cluster.ingresses(), order);
        let load = Load::open_loop(client, INTERVAL, 0);
        let await_orders = || {
            let count = load.results().len() + MARGIN;
            self.fleet
                .until("further orders are sent", || load.results().len() >= count);
        };

        await_orders();
        self.laptop.expect(0, self.fleet.node(0), line);
        await_orders();

        let results = load.end();
        let failures: Vec<_> = results.iter().filter_map(|it| it.result().err()).collect();
        assert!(
            failures.is_empty(),
            "{line}: {failures:#?}\n{}",
            self.fleet.logs()
        );
        results
    }

    /// Drains the node of `component` under load.
    fn drain(&self, component: &str) -> Vec<RequestResult> {
        let host = self.fleet.await_ready(component);
        self.under_load(&format!("node drain n{host} --yes --wait"))
    }

    /// Asserts that each store has this many orders.
    #[track_caller]
    fn assert_orders(&self, count: usize) {
        let (_, body) = self.fleet.node(0).ask("shop", "/");
        let stores: BTreeMap<String, BTreeSet<String>> = serde_json::from_str(&body).expect(&body);

        let counts: Vec<_> = stores.values().map(BTreeSet::len).collect();
        assert_eq!(counts, [count; 3]);
    }

    /// The position in the event log of the first time that a component stopped.
    fn first_stop(&self, component: &str) -> usize {
        let events = self.fleet.node(0).json_lines("/v1/events");
        let position = events
            .iter()
            .position(|it| it["component"] == component && it["kind"] == "stopped");
        position.expect("the component has stopped")
    }
}

#[test]
#[ignore = "requires root, dockerd, restic and the Debian databases"]
fn a_project_moves_as_one_and_fails_no_request() {
    let shop = Shop::ordinary("move-direct", "");

    let orders = shop.drain("shop-db");

    shop.assert_orders(orders.len());
    assert!(shop.first_stop("shop-web") < shop.first_stop("shop-db"));
}

#[test]
#[ignore = "requires root, dockerd, restic and the Debian databases"]
fn a_restore_in_place_fails_no_request() {
    let shop = Shop::ordinary("restore-direct", "");
    shop.fleet.ok(0, "volume snapshot shop_postgres");

    shop.under_load("volume restore shop_postgres --yes");

    assert!(shop.first_stop("shop-web") < shop.first_stop("shop-db"));
}

#[test]
#[ignore = "requires root, dockerd, restic and the Debian databases"]
fn a_project_that_sleeps_moves_and_fails_no_request() {
    let shop = Shop::ordinary("move-sleeper", "--idle 10m");

    let orders = shop.drain("shop-db");

    shop.assert_orders(orders.len());
}

#[test]
#[ignore = "requires root, dockerd, restic and the Debian databases"]
fn replicas_keep_running_and_fail_no_request_while_their_database_moves() {
    let shop = Shop::deploy("move-replicas", &[("{replicas: 2}", "{replicas: 1}")], "");
    let replicas = || shop.fleet.ok(0, "ps shop-web -q");
    let before = replicas();

    let target = (shop.fleet.await_ready("shop-db") + 1) % 3;
    let orders = shop.under_load(&format!("volume move shop_postgres n{target} --yes"));

    shop.assert_orders(orders.len());
    assert_has(&replicas(), &before.lines().collect::<Vec<_>>());
}

#[test]
#[ignore = "requires root, dockerd, restic and the Debian databases"]
fn benchmark_drain_of_a_project_with_postgres() {
    let edits = [
        ("{replicas: 3}", "{replicas: 1}"),
        ("{replicas: 2}", "{replicas: 1}"),
    ];
    let shop = Shop::deploy("drain-postgres", &edits, "");

    report("a project with Postgres", &shop.drain("shop-db"));
}

#[test]
#[ignore = "requires root, dockerd and Python 3"]
fn benchmark_drain_of_a_slow_service() {
    let (common, _) = include_str!("shop.yaml")
        .split_once("services:")
        .expect("a Compose file");
    let services = "services:
  web:
    <<: *common
    entrypoint: [sh, -c, 'sleep 15; exec python3 /shop.py media']
    expose: [8000]
    tmpfs: [/uploads]
    volumes: [*usr, *bin, *lib, *lib64, *app]
    x-maelstrom: {pull: never, http: {host: shop}}
";
    let file = (include_str!("shop.yaml"), &*format!("{common}{services}"));
    let shop = Shop::deploy("drain-slow", &[file], "");

    report(
        "a service that takes 15 s to start",
        &shop.drain("shop-web"),
    );
}

fn report(subject: &str, results: &[RequestResult]) {
    let latencies = results.iter().map(RequestResult::latency_ms);
    let longest = latencies.fold(0.0, f64::max);
    let failed = results.iter().filter(|it| it.result().is_err()).count();
    println!(
        "\nDrain of {subject}: {failed} of {} requests failed, and the longest took {longest:.0} ms",
        results.len()
    );
}
