//! Checks monitoring against an independent client and a webhook receiver, with default settings.
//!
//! If most requests to a component keep failing, a problem and an alert must name the component,
//! or the dead node that takes it down.
//! The rows of a table run concurrently, as separate components of one cluster.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, index_of};
use crate::support::daemon::{Daemon, consistently, kill};
use crate::support::load::{Prober, Traffic, all_served};
use crate::support::sample::testapp;
use crate::support::successor::SuccessorProcess;
use crate::support::webhook::{self, RecordedRequests};
use crate::support::workstation::Workstation;

/// The 60 s after which an outage must be reported, plus slack for a busy machine. It is far below
/// the default request and start timeouts, which would eventually reveal any outage.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(90);

/// A healthy component that receives traffic next to the broken ones.
const CONTROL: &str = "control";

#[derive(Clone, Copy)]
enum Fault {
    /// The definition can never serve a request.
    Definition,
    /// A fault of `testapp`'s `/probe`, from the first request on.
    FromStart(&'static str),
    /// A fault of `/probe`, after the component has served requests.
    Later(&'static str),
    Sigstop,
    /// The test takes down the node `n2`.
    NodeLoss,
}

struct Row {
    name: &'static str,
    fault: Fault,
    /// Fields of the component that differ from the defaults.
    fields: Value,
    traffic: Traffic,
}

impl Row {
    fn new(name: &'static str, fault: Fault) -> Self {
        Self {
            name,
            fault,
            fields: json!({}),
            traffic: Traffic::default(),
        }
    }

    fn with(self, fields: Value) -> Self {
        Self { fields, ..self }
    }

    fn interval_ms(mut self, ms: u64) -> Self {
        self.traffic.interval = Duration::from_millis(ms);
        self
    }

    fn timeout_secs(mut self, seconds: u64) -> Self {
        self.traffic.timeout = Duration::from_secs(seconds);
        self
    }

    fn starts_healthy(&self) -> bool {
        !matches!(self.fault, Fault::Definition | Fault::FromStart(_))
    }
}

#[test]
fn application_and_scheduling_outages_are_reported() {
    use Fault::{Definition, FromStart, Later, Sigstop};
    let rows = [
        Row::new("errors-from-start", FromStart("error")),
        Row::new("errors-later", Later("error")),
        Row::new("errors-two-in-three", Later("flaky")),
        Row::new("errors-low-traffic", Later("error")).interval_ms(5000),
        Row::new("hang-impatient", Later("hang")).timeout_secs(2),
        Row::new("hang-patient", Later("hang"))
            .with(json!({"request_timeout": "10s"}))
            .timeout_secs(600),
        Row::new("hang-from-start", FromStart("hang")),
        Row::new("closed-connections", Later("close")),
        Row::new("invalid-http", Later("garbage")),
        Row::new("sigstop", Sigstop).with(json!({"max": 1})),
        Row::new("crash-on-request", Later("exit")),
        Row::new("failing-health-check", Later("error"))
            .with(json!({"health": {"path": "/probe"}})),
        Row::new("overload", Later("slow"))
            .with(json!({"max": 1, "concurrency": 1}))
            .interval_ms(250),
        Row::new("crash-loop", Definition).with(json!({"env": {"EXIT_AT_ONCE": "1"}})),
        Row::new("missing-program", Definition).with(json!({"command": ["/nonexistent"]})),
        Row::new("never-ready", Definition).with(json!({"env": {"NEVER_LISTEN": "1"}})),
        Row::new("function-never-polls", Definition).with(json!({"kind": "function", "max": 1})),
        Row::new("unschedulable", Definition).with(json!({"constraints": ["zone=none"]})),
        Row::new("no-memory", Definition).with(json!({"memory": "512GiB"})),
    ];
    Testbed::start("outages").assert_reported(&rows, |_| {});
}

fn node_loss_rows() -> [Row; 3] {
    let forwarder = json!([
        "sh",
        "-c",
        "FORWARD=$DB_HOST:$DB_PORT exec \"$0\"",
        testapp()
    ]);
    [
        ("db", json!({"constraints": ["node=n2"], "min": 1})),
        ("pinned-on-demand", json!({"constraints": ["node=n2"]})),
        (
            "dead-dependency",
            json!({"constraints": ["node=n0"], "uses": ["db"], "command": forwarder}),
        ),
    ]
    .map(|(name, fields)| Row::new(name, Fault::NodeLoss).with(fields))
}

#[test]
fn a_check_that_fails_before_the_start_timeout_is_no_crash() {
    let node = Daemon::start("process");
    // By the time that the second fails, the first has said why it is not ready.
    for (name, timeout) in [("patient", "5m"), ("impatient", "7s")] {
        let health = json!({"command": ["false"]});
        let document =
            json!({"command": [testapp()], "min": 1, "health": health, "start_timeout": timeout});
        node.put("components", name, &document);
    }
    let is_open = |key: &str| node.get_json("/v1/overview")["problems"][key].is_object();
    node.until("one is reported", || is_open("crash/impatient"));
    consistently(Duration::from_secs(3), "the other is not", || {
        !is_open("crash/patient")
    });
}

#[test]
fn a_failed_replacement_is_no_problem_once_the_lost_node_is_back() {
    let cluster = Cluster::start("outages-replacement", 2);
    let broken = cluster.nodes[0].dir.join("broken");
    let command = json!(["sh", "-c", "[ ! -e $1 ] && exec $0", testapp(), broken]);
    cluster.deploy("app", &json!({"command": command, "min": 1}));
    cluster.until_all("it runs", |node| node.states() == ["ready"]);
    let home = index_of(&cluster.nodes[0].instances()[0]["node"]);
    let (home, peer) = (&cluster.nodes[home], &cluster.nodes[1 - home]);
    let is_open =
        |node: &Daemon| node.get_json("/v1/overview")["problems"]["crash/app"].is_object();

    std::fs::write(&broken, "").expect("written");
    home.signal("STOP");
    cluster.until("the peer fails to replace it", || is_open(peer));
    home.signal("CONT");

    cluster.until_within(DETECTION_TIMEOUT, "the problem closes", || {
        !cluster.nodes.iter().any(is_open)
    });
    assert_eq!(peer.get("app.localhost"), 200);
}

#[test]
fn a_failed_start_is_no_problem_once_the_component_is_switched_off() {
    let node = Daemon::start("process");
    let broken = |kind, min| json!({"command": ["/nonexistent"], "kind": kind, "min": min});
    node.put("components", "web", &broken("service", 1));
    node.put("components", "mailer", &broken("worker", 1));
    let is_open = |key| node.get_json("/v1/overview")["problems"][key].is_object();
    let keys = ["crash/web", "crash/mailer"];
    node.until("both are reported", || keys.into_iter().all(is_open));

    assert_eq!(node.api("POST", "/v1/components/web/stop", "").0, 200);
    node.put("components", "mailer", &broken("worker", 0));

    node.until("both problems close", || !keys.into_iter().any(is_open));
}

#[test]
fn outages_caused_by_a_killed_node_are_reported() {
    Testbed::start("outages-killed")
        .assert_reported(&node_loss_rows(), |cluster| _ = cluster.kill_9(2));
}

#[test]
fn outages_caused_by_a_stopped_node_are_reported() {
    Testbed::start("outages-stopped").assert_reported(&node_loss_rows(), |cluster| {
        _ = cluster.nodes.remove(2).stop()
    });
}

#[test]
fn releases_daemon_upgrades_and_scale_to_zero_send_no_alert() {
    let testbed = Testbed::start("outages-none");
    let cluster = &testbed.cluster;
    let workstation = &testbed.workstation;
    let node = &cluster.nodes[0];
    let release = |version: &str| {
        let service = |host: &str, restart: &str, min: u32| {
            json!({
                "command": [testapp()],
                "environment": {"VERSION": version, "START_DELAY_MS": "1000"},
                "x-maelstrom": {"http": {"host": host}, "update_order": restart, "instances": {"min": min}},
            })
        };
        let services =
            json!({"web": service("web", "start-first", 3), "db": service("db", "stop-first", 1)});
        workstation.write(
            "compose.yaml",
            &format!("{:#}", json!({"name": "shop", "services": services})),
        );
        workstation.expect(0, node, "deploy");
    };
    let scale_from_and_to_zero = || {
        all_served(cluster, &[node.ask("on-demand", "/probe")]);
        cluster.until("it has scaled to zero", || {
            instances(node, "on-demand").is_empty()
        });
    };
    release("1");
    testbed.deploy("on-demand", json!({"idle": {"stop": "1s"}}));
    let probers = ["web", "db"].map(|host| testbed.probe(host, Traffic::default()));

    scale_from_and_to_zero();
    release("2");
    let mut successors = Vec::new();
    for node in &cluster.nodes {
        successors.push(SuccessorProcess::upgrade(node));
        cluster.all_alive();
    }
    release("3");
    scale_from_and_to_zero();

    // Long enough for a problem to pass its pending period and the alert's batching window.
    consistently(Duration::from_secs(45), "no alert is sent", || {
        // The test machine's disk may really be nearly full.
        let mut alerts = webhook::alerts(&testbed.notifications);
        alerts.retain(|alert| alert["labels"]["kind"] != "disk");
        alerts.iter().for_each(|alert| println!("{alert:#}"));
        alerts.is_empty()
    });
    for prober in &probers {
        let (failed, total) = failures(prober);
        assert!(failed * 2 < total, "{failed} of {total} requests failed");
    }
    // The silence means nothing unless the receiver is reachable.
    workstation.expect(0, node, "alert test team");
    assert!(!webhook::alerts(&testbed.notifications).is_empty());
}

/// Three nodes with an alert.
struct Testbed {
    cluster: Cluster,
    workstation: Workstation,
    notifications: RecordedRequests,
}

impl Testbed {
    fn start(test: &str) -> Self {
        // A fixed memory size makes scheduling independent of the machine.
        let cluster = Cluster::start_with(test, 3, &["--log", "info", "--memory", "8GiB"]);
        let (url, notifications) = webhook::receiver(200);
        cluster.nodes[0].put("alerts", "team", &json!({"url": url}));
        Self {
            cluster,
            workstation: Workstation::new(),
            notifications,
        }
    }

    /// Deploys `testapp`, with its name as the hostname.
    fn deploy(&self, name: &str, mut fields: Value) {
        fields["env"]["FAULT_FILE"] = json!(self.workstation.path(name));
        if fields["command"].is_null() {
            fields["command"] = json!([testapp()]);
        }
        let node = &self.cluster.nodes[0];
        node.put("components", name, &fields);
        node.route(name, name);
        self.cluster.routed_everywhere(name);
    }

    fn probe(&self, host: &str, traffic: Traffic) -> Prober {
        Prober::start(&self.cluster.ingresses(), host, traffic)
    }

    fn inject(&self, row: &Row) {
        match row.fault {
            Fault::FromStart(fault) | Fault::Later(fault) => {
                self.workstation.write(row.name, fault)
            }
            Fault::Sigstop => {
                for instance in instances(&self.cluster.nodes[0], row.name) {
                    kill(instance["handle"].as_str().expect("a PID"), "STOP").expect("stopped");
                }
            }
            Fault::Definition | Fault::NodeLoss => {}
        }
        if !row.starts_healthy() {
            self.deploy(row.name, row.fields.clone());
        }
    }

    /// Causes all outages, and waits until each is visible to its client, on every node and at the webhook.
    #[expect(clippy::print_stdout, reason = "`--nocapture` shows detection times")]
    fn assert_reported(mut self, rows: &[Row], break_cluster: impl FnOnce(&mut Cluster)) {
        self.deploy(CONTROL, json!({"min": 2}));
        for row in rows.iter().filter(|row| row.starts_healthy()) {
            self.deploy(row.name, row.fields.clone());
            let responses = self
                .cluster
                .nodes
                .iter()
                .map(|node| node.ask(row.name, "/probe"));
            all_served(&self.cluster, &responses.collect::<Vec<_>>());
        }
        let before = self.observe();
        rows.iter()
            .for_each(|row| before.assert_never_named(row.name));

        rows.iter().for_each(|row| self.inject(row));
        break_cluster(&mut self.cluster);
        let control = self.probe(CONTROL, Traffic::default());
        let probers: Vec<_> = rows
            .iter()
            .map(|row| self.probe(row.name, row.traffic))
            .collect();

        let start = Instant::now();
        loop {
            std::thread::sleep(Duration::from_secs(2));
            let elapsed = start.elapsed();
            let observation = self.observe();
            observation.assert_never_named(CONTROL);
            let pending: Vec<_> = rows
                .iter()
                .zip(&probers)
                .filter_map(|(Row { name, .. }, prober)| {
                    let (failed, total) = failures(prober);
                    let is_outage = total >= 5 && failed * 2 > total;
                    let problem = observation.has_open_problem(name);
                    let alert = observation.has_alert(name);
                    (!(is_outage && problem && alert)).then(|| {
                        format!(
                            "{name}: {failed} of {total} failed, problem: {problem}, alert: {alert}"
                        )
                    })
                })
                .collect();
            println!("pending after {elapsed:.0?}: {pending:?}");
            if pending.is_empty() {
                break;
            }
            assert!(
                elapsed < DETECTION_TIMEOUT,
                "{pending:#?}\n{}",
                self.cluster.logs()
            );
        }
        let (failed, total) = failures(&control);
        assert!(failed * 2 < total, "{CONTROL}: {failed} of {total} failed");
    }

    fn observe(&self) -> Observation {
        let problems = self.cluster.nodes.iter().map(|node| {
            let overview = node.get_json("/v1/overview");
            let problems = overview["problems"].as_object().expect("problems").values();
            // A failed rollout does not report a lasting outage.
            problems
                .filter(|problem| problem["kind"] != "rollback")
                .cloned()
                .collect()
        });
        Observation {
            problems: problems.collect(),
            alerts: webhook::alerts(&self.notifications),
        }
    }
}

/// What monitoring has reported so far.
struct Observation {
    /// The open and resolved problems of each node.
    problems: Vec<Vec<Value>>,
    alerts: Vec<Value>,
}

impl Observation {
    fn has_open_problem(&self, component: &str) -> bool {
        let matches = |problem: &Value| {
            (problem["component"] == component || takes_down(problem, component))
                && problem["until"].is_null()
        };
        self.problems
            .iter()
            .all(|problems| problems.iter().any(matches))
    }

    fn has_alert(&self, component: &str) -> bool {
        let is_node_down = self
            .problems
            .iter()
            .flatten()
            .any(|problem| takes_down(problem, component));
        self.alerts.iter().any(|alert| {
            let labels = &alert["labels"];
            let is_own = labels["component"] == component && labels["kind"] != "rollback";
            (is_own || (is_node_down && labels["kind"] == "node")) && alert["status"] == "firing"
        })
    }

    fn assert_never_named(&self, component: &str) {
        for problem in self.problems.iter().flatten() {
            assert!(problem["component"] != component, "{problem:#}");
        }
        assert!(!self.has_alert(component), "{:#?}", self.alerts);
    }
}

/// Whether this is the problem of a dead node, and lists the component.
fn takes_down(problem: &Value, component: &str) -> bool {
    let text = problem["text"].as_str().unwrap_or_default();
    text.strip_prefix("It affects ")
        .and_then(|rest| rest.split_once('.'))
        .is_some_and(|(names, _)| names.split(", ").any(|name| name == component))
}

/// The number of failed probes, and of all probes.
fn failures(prober: &Prober) -> (usize, usize) {
    let results = prober.results();
    (
        results.iter().filter(|(_, is_success)| !is_success).count(),
        results.len(),
    )
}

fn instances(node: &Daemon, component: &str) -> Vec<Value> {
    let mut instances = node.instances();
    instances.retain(|instance| instance["component"] == component);
    instances
}
