//! SQS event sources on real nodes, against a real SQS server.
//!
//! `scripts/test` selects the ignored tests of this module by name: those that contain `moto`
//! require moto, the others fauxqs.

/// Runs `async fn $name(Kind)` as one test per SQS server.
macro_rules! test_both_servers {
    ($name:ident) => {
        mod $name {
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "requires fauxqs"]
            async fn fauxqs() {
                super::$name(super::Kind::Fauxqs).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "requires moto"]
            async fn moto() {
                super::$name(super::Kind::Moto).await;
            }
        }
    };
}

mod component;
mod ctl;
mod faults;
mod servers;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::MessageAttributeValue;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::components::merged;
use crate::support::daemon::Daemon;
use crate::support::queue::{self, Kind, REGION, Server};
use crate::support::sample::testapp;
use crate::support::{fault, read_log};

/// A cluster with a component that records what it handles, and an SQS server.
struct SqsTestbed {
    client: Client,
    cluster: Cluster,
    log: PathBuf,
    /// The SQS server. Dropped after the nodes, which need it to finish their work.
    server: Server,
}

impl SqsTestbed {
    async fn new(test: &str, nodes: usize) -> Self {
        Self::with(Kind::Fauxqs, test, nodes).await
    }

    async fn with(kind: Kind, test: &str, nodes: usize) -> Self {
        Self::with_flags(kind, test, nodes, &[]).await
    }

    async fn with_flags(kind: Kind, test: &str, nodes: usize, flags: &[&str]) -> Self {
        let server = Server::start(kind);
        let client = queue::clients(server.address).await.calls;
        let cluster = Cluster::start_with(&format!("sqs-{test}"), nodes, flags);
        let log = cluster.nodes[0].dir.join("handled.log");
        let testbed = Self {
            client,
            cluster,
            log,
            server,
        };
        testbed.roll(0);
        testbed
    }

    fn node(&self) -> &Daemon {
        &self.cluster.nodes[0]
    }

    /// Deploys the component. Changing `mark` creates a new revision.
    fn roll(&self, mark: u32) {
        let doc = json!({
            "command": [testapp()], "concurrency": 20, "max": 6, "env": {"MARK": mark.to_string()},
        });
        self.node().put("components", "worker", &doc);
    }

    /// Creates an SQS event source. `more` is merged into its `sqs` section, and `query` is
    /// appended to the handler's URL.
    fn source(&self, name: &str, query: &str, more: Value) {
        self.source_at(self.server.address, name, query, more);
    }

    fn source_at(&self, address: SocketAddr, name: &str, query: &str, more: Value) {
        let path = format!("/job?log={}&{query}", self.log.display());
        // Keep long polls short, because shutdown waits for the pending receive.
        let section = json!({"path": path, "region": REGION, "endpoint": format!("http://{address}"), "wait": "2s"});
        let section = merged(section, &more);
        self.node().put(
            "sources",
            name,
            &json!({"component": "worker", "sqs": section}),
        );
    }

    /// Returns the handler's log lines: `begin COUNT TEXT` and `end COUNT TEXT STATUS`.
    fn notes(&self) -> Vec<String> {
        read_log(&self.log).lines().map(str::to_owned).collect()
    }

    async fn send(&self, url: &str, bodies: &[&str]) {
        let bodies: Vec<String> = bodies.iter().map(|&body| body.to_owned()).collect();
        let group = |body: &str| {
            url.ends_with(".fifo")
                .then(|| body.split(' ').next().unwrap_or_default().to_owned())
        };
        queue::send(&self.client, url, &bodies, group).await;
    }

    async fn until_empty(&self, url: &str) {
        queue::until_empty(&self.client, url, Duration::from_secs(90)).await;
    }
}

fn count(records: &[String], text: &str) -> usize {
    records.iter().filter(|note| note.contains(text)).count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn a_message_starts_its_component_is_described_in_headers_and_deleted_after_it_was_handled() {
    let testbed = SqsTestbed::new("message", 1).await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 2, 30).await;
    testbed.source("jobs", "", json!({"queue": "jobs", "backoff": "0s"}));
    let colour = MessageAttributeValue::builder()
        .data_type("String")
        .string_value("green")
        .build()
        .expect("a complete attribute");
    let call = testbed
        .client
        .send_message()
        .queue_url(&jobs)
        .message_body("headers")
        .message_attributes("Colour", colour);
    let id = call.send().await.expect("sent").message_id.expect("an id");
    testbed.send(&jobs, &["poison", "busy"]).await;
    testbed.until_empty(&jobs).await;
    let records = testbed.notes();
    let head = records
        .iter()
        .find(|note| note.starts_with("end 1 headers 200"))
        .expect("the message");
    for expected in [
        format!("maelstrom-message-id: {id}"),
        format!("idempotency-key: {id}"),
        "maelstrom-receive-count: 1".to_owned(),
        "maelstrom-queue: jobs".to_owned(),
        "maelstrom-attribute-colour: green".to_owned(),
        "maelstrom-sent-at: 20".to_owned(),
        "content-type: text/plain; charset=utf-8".to_owned(),
    ] {
        assert!(head.contains(&expected), "{expected} is not in {head}");
    }
    assert_eq!(
        records
            .iter()
            .filter(|note| note.ends_with("poison 500"))
            .count(),
        2,
        "{records:?}"
    );
    assert!(
        records.contains(&"end 1 busy 429".to_owned())
            && records.contains(&"end 2 busy 200".to_owned()),
        "{records:?}"
    );
    assert_eq!(queue::depth(&testbed.client, &dead).await, (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires moto"]
async fn an_event_source_works_with_moto() {
    let testbed = SqsTestbed::with(Kind::Moto, "moto", 1).await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 2, 30).await;
    let (line, _) = queue::create_with_dlq(&testbed.client, "line.fifo", 5, 30).await;
    testbed.source("jobs", "", json!({"queue": "jobs", "backoff": "1s"}));
    testbed.source("line", "", json!({"queue": "line.fifo", "backoff": "1s"}));
    testbed.send(&jobs, &["one", "poison", "two"]).await;
    testbed.send(&line, &["g1 1", "g1 2", "g2 3", "g1 4"]).await;
    testbed.until_empty(&jobs).await;
    testbed.until_empty(&line).await;
    let records = testbed.notes();
    assert_eq!(count(&records, " 200"), 6, "{records:?}");
    assert_eq!(count(&records, "poison 500"), 2, "{records:?}");
    in_order(&records);
    assert_eq!(queue::depth(&testbed.client, &dead).await, (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn a_batch_has_lambdas_format_and_only_reported_failures_are_delivered_again() {
    let testbed = SqsTestbed::new("batch", 1).await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 3, 30).await;
    testbed.send(&jobs, &["a", "b", "poison", "c", "d"]).await;
    testbed.source(
        "jobs",
        "",
        json!({"queue": jobs, "backoff": "0s", "batch": 5, "window": "1s"}),
    );
    testbed.until_empty(&jobs).await;
    let records = testbed.notes();
    let started_at: Vec<_> = records
        .iter()
        .filter(|note| note.starts_with("begin"))
        .collect();
    for good in ["a", "b", "c", "d"] {
        assert_eq!(
            count(&records, &format!("\"body\":\"{good}\"")),
            2,
            "once begun and once ended: {records:?}"
        );
    }
    assert_eq!(
        started_at
            .iter()
            .filter(|note| note.contains("poison"))
            .count(),
        3,
        "{records:?}"
    );
    let last = started_at
        .iter()
        .rfind(|note| note.contains("poison"))
        .expect("a delivery of the poison message");
    assert_eq!(last.matches("\"body\"").count(), 1, "alone at last");
    assert_eq!(queue::depth(&testbed.client, &dead).await, (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn rejected_message_is_dead_lettered_immediately_if_configured() {
    let testbed = SqsTestbed::new("refused", 1).await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 5, 30).await;
    testbed.source(
        "jobs",
        "",
        json!({"queue": "jobs", "refused": "dead-letter"}),
    );
    testbed.send(&jobs, &["refuse", "fine"]).await;
    testbed.until_empty(&jobs).await;
    assert_eq!(count(&testbed.notes(), "begin 1 refuse"), 1);
    assert_eq!(queue::depth(&testbed.client, &dead).await, (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn all_queues_with_a_prefix_are_read_except_their_dead_letter_queues() {
    let testbed = SqsTestbed::new("prefix", 1).await;
    let (first, dead) = queue::create_with_dlq(&testbed.client, "job-a", 1, 30).await;
    let second = queue::create(&testbed.client, "job-b", &[]).await;
    let other = queue::create(&testbed.client, "other", &[]).await;
    testbed.source(
        "jobs",
        "",
        json!({"queue": "job-", "prefix": true, "concurrency": 2}),
    );
    for queue in [&first, &second, &other] {
        testbed.send(queue, &["one", "two", "three"]).await;
    }
    testbed.send(&first, &["poison"]).await;
    testbed.until_empty(&first).await;
    testbed.until_empty(&second).await;
    assert_eq!(count(&testbed.notes(), "begin"), 7);
    assert_eq!(
        queue::depth(&testbed.client, &dead).await,
        (1, 0),
        "nobody reads it"
    );
    assert_eq!(queue::depth(&testbed.client, &other).await, (3, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn a_group_is_handled_in_order_and_its_failures_delay_no_other_group() {
    let testbed = SqsTestbed::new("fifo", 1).await;
    let (jobs, _) = queue::create_with_dlq(&testbed.client, "jobs.fifo", 3, 30).await;
    testbed
        .send(
            &jobs,
            &["a 1", "a 2 poison", "a 3", "b 1", "b 2", "b 3", "a 4"],
        )
        .await;
    testbed.source(
        "jobs",
        "ms=20",
        json!({"queue": "jobs.fifo", "backoff": "1s"}),
    );
    testbed.until_empty(&jobs).await;
    let records = testbed.notes();
    let begun = |group: &str| -> Vec<String> {
        let start = format!(" {group} ");
        let of = records
            .iter()
            .filter(|note| note.starts_with("begin") && note.contains(&start));
        of.map(|note| note.split_once(&start).expect("its group").1.to_owned())
            .collect()
    };
    assert_eq!(
        begun("a"),
        ["1", "2 poison", "2 poison", "2 poison", "3", "4"]
    );
    assert_eq!(begun("b"), ["1", "2", "3"]);
    let at = |text: &str| {
        records
            .iter()
            .position(|note| note.contains(text))
            .expect("a matching record")
    };
    assert!(at("begin 1 b 3") < at("begin 3 a 2 poison"), "{records:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn a_node_that_stops_finishes_and_deletes_its_messages() {
    let mut testbed = SqsTestbed::new("stop", 1).await;
    let jobs = queue::create(&testbed.client, "jobs", &[]).await;
    testbed.source("jobs", "ms=500", json!({"queue": "jobs"}));
    testbed.send(&jobs, &["slow 1", "slow 2", "slow 3"]).await;
    testbed
        .node()
        .until("all have begun", || count(&testbed.notes(), "begin") == 3);
    testbed.cluster.nodes[0].terminate();
    // All messages were handled and deleted within the grace period, so none has to wait for its
    // visibility timeout.
    assert_eq!(queue::depth(&testbed.client, &jobs).await, (0, 0));
    assert_eq!(count(&testbed.notes(), "end 1 slow"), 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn a_long_request_keeps_its_message_and_the_source_reports_its_status() {
    let testbed = SqsTestbed::new("long", 1).await;
    let (jobs, _) = queue::create_with_dlq(&testbed.client, "jobs", 5, 10).await;
    // The request takes 16 s, longer than the visibility timeout of 10 s.
    testbed.source(
        "jobs",
        "ms=1600",
        json!({"queue": "jobs", "visibility": "10s"}),
    );
    testbed.send(&jobs, &["slow"]).await;
    testbed.until_empty(&jobs).await;
    let records = testbed.notes();
    assert_eq!(records, ["begin 1 slow", "end 1 slow 200"]);
    let shown =
        |what: &str| testbed.node().get_json("/v1/sources/jobs")["pollers"][0][what].clone();
    testbed
        .node()
        .until("it is shown", || shown("deleted") == 1);
    assert!(
        shown("extended").as_u64() >= Some(1),
        "{}",
        testbed.node().get_json("/v1/sources/jobs")
    );
    assert_eq!(
        (shown("received"), shown("lease_lost"), shown("in_flight")),
        (json!(1), json!(0), json!(0))
    );
    assert_eq!(
        (shown("queue"), shown("node")),
        (json!("jobs"), json!("n0"))
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn messages_of_a_pending_receive_go_to_the_component_that_the_source_had_then() {
    let testbed = SqsTestbed::new("handed", 1).await;
    let old = queue::create(&testbed.client, "old", &[]).await;
    queue::create(&testbed.client, "new", &[]).await;
    let proxy = fault::Proxy::start(testbed.server.address);
    let settings = json!({"queue": "old", "wait": "15s"});
    testbed.source_at(proxy.address, "jobs", "", settings);
    testbed.send(&old, &["first"]).await;
    testbed.until_empty(&old).await;
    let node = testbed.node();
    node.until("the next receive has started", || {
        let receives = proxy.count("ReceiveMessage");
        receives.calls > receives.answers
    });
    node.put("components", "broken", r#"{"command": ["false"]}"#);
    let sqs = json!({"queue": "new", "path": "/", "region": REGION, "endpoint": testbed.server.endpoint()});
    node.put(
        "sources",
        "jobs",
        &json!({"component": "broken", "sqs": sqs}),
    );
    node.until("it has stopped", || node.log().contains("stopped polling"));
    testbed.send(&old, &["late"]).await;
    node.until("its first receive is delivered", || {
        count(&testbed.notes(), "end 1 late 200") == 1
    });
    testbed.until_empty(&old).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn messages_of_a_pending_receive_are_released_once_the_source_is_disabled() {
    let testbed = SqsTestbed::new("moved", 1).await;
    let old = queue::create(&testbed.client, "old", &[]).await;
    let proxy = fault::Proxy::start(testbed.server.address);
    testbed.source_at(
        proxy.address,
        "jobs",
        "",
        json!({"queue": "old", "wait": "15s"}),
    );
    testbed.send(&old, &["first"]).await;
    testbed.until_empty(&old).await;
    testbed.node().until("the next receive has started", || {
        let receives = proxy.count("ReceiveMessage");
        receives.calls > receives.answers
    });
    // The pending `ReceiveMessage` call is not aborted.
    let node = testbed.node();
    assert_eq!(node.api("POST", "/v1/sources/jobs/pause", "").0, 200);
    node.until("it has stopped", || node.log().contains("stopped polling"));
    testbed.send(&old, &["late"]).await;
    node.until("the poller has ended", || {
        node.get_json("/v1/sources/jobs")["pollers"][0].is_null()
    });
    assert_eq!(queue::depth(&testbed.client, &old).await, (1, 0));
    assert_eq!(count(&testbed.notes(), "begin"), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn a_changed_source_continues_before_its_longest_request_has_ended() {
    // Use a short drain timeout, so that shutdown does not wait for the request, which outlasts the
    // test.
    let testbed =
        SqsTestbed::with_flags(Kind::Fauxqs, "changed", 1, &["--drain-timeout", "1s"]).await;
    let jobs = queue::create(&testbed.client, "jobs", &[]).await;
    let source = |backoff: &str| {
        testbed.source(
            "jobs",
            "ms=4500",
            json!({"queue": "jobs", "backoff": backoff}),
        )
    };
    source("1s");
    testbed.send(&jobs, &["slow"]).await;
    testbed
        .node()
        .until("it has begun", || count(&testbed.notes(), "begin") == 1);
    source("2s");
    testbed.send(&jobs, &["next"]).await;
    testbed.node().until("the next one was handled", || {
        count(&testbed.notes(), "end 1 next 200") == 1
    });
    assert_eq!(
        count(&testbed.notes(), "end 1 slow"),
        0,
        "{:?}",
        testbed.notes()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn failed_broken_and_late_calls_lose_no_message() {
    let testbed = SqsTestbed::new("faults", 1).await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 20, 10).await;
    let (line, _) = queue::create_with_dlq(&testbed.client, "line.fifo", 20, 10).await;
    let proxy = fault::Proxy::start(testbed.server.address);
    let more = json!({"visibility": "10s", "backoff": "1s", "concurrency": 20});
    let with = |queue: &str| {
        let mut more = more.clone();
        more["queue"] = json!(queue);
        more
    };
    testbed.source_at(proxy.address, "jobs", "ms=20", with("jobs"));
    testbed.source_at(proxy.address, "line", "ms=20", with("line.fifo"));
    let plain: Vec<String> = (0..200).map(|n| format!("p {n}")).collect();
    let groups: Vec<String> = (0..60).map(|n| format!("g{} {n}", n % 6)).collect();
    proxy.set(
        fault::Fault::Cut,
        &["ReceiveMessage", "DeleteMessageBatch"],
        200,
    );
    proxy.set(fault::Fault::Unavailable, &[], 200);
    proxy.set(fault::Fault::Throttled, &[], 100);
    proxy.set(fault::Fault::Slow(Duration::from_millis(300)), &[], 100);
    queue::send(&testbed.client, &jobs, &plain, |_| None).await;
    queue::send(&testbed.client, &line, &groups, |body| {
        body.split(' ').next().map(str::to_owned)
    })
    .await;
    testbed
        .node()
        .until("some are handled", || count(&testbed.notes(), "end") > 40);
    proxy.heal();
    // Next, make the SQS service completely unavailable for a while.
    proxy.set(fault::Fault::Unavailable, &[], 1000);
    let before = proxy
        .counts()
        .values()
        .map(|count| count.faults)
        .sum::<u64>();
    tokio::time::sleep(Duration::from_secs(3)).await;
    let storm = proxy
        .counts()
        .values()
        .map(|count| count.faults)
        .sum::<u64>()
        - before;
    // A problem that needs an operator is reported with a hint.
    proxy.heal();
    proxy.set(fault::Fault::Expired, &[], 1000);
    let problem = || {
        testbed.node().get_json("/v1/sources/jobs")["problem"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    testbed
        .node()
        .until("it says that its credentials have expired", || {
            problem().contains("credentials")
        });
    proxy.heal();
    testbed.until_empty(&jobs).await;
    testbed.until_empty(&line).await;
    testbed
        .node()
        .until("all is well again", || problem().is_empty());
    let records = testbed.notes();
    for text in plain.iter().chain(&groups) {
        assert!(
            count(&records, &format!(" {text} 200")) > 0,
            "{text} is lost"
        );
    }
    in_order(&records);
    assert_eq!(queue::depth(&testbed.client, &dead).await, (0, 0));
    println!(
        "{} requests for 260 messages; {storm} calls in a storm of 3 s; {:?}",
        count(&records, "begin"),
        proxy.counts()
    );
    // Bound the SQS calls during the outage: two queues have 20 messages in flight each, and each
    // delete is tried at most five times within 3 s (backoff of 100, 200, 400, 800 and 1600 ms).
    // Another 50 calls are allowed for receives.
    assert!(
        storm < 2 * 20 * 5 + 50,
        "the service is not left alone: {storm} calls"
    );
}

/// Long-poll duration in the test that counts SQS calls.
const LONG_POLL_WAIT: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn an_idle_queue_costs_one_long_poll_in_the_cluster_and_a_busy_one_few_calls() {
    let testbed = SqsTestbed::new("calls", 3).await;
    let jobs = queue::create(&testbed.client, "jobs", &[]).await;
    let proxy = fault::Proxy::start(testbed.server.address);
    testbed.source_at(
        proxy.address,
        "jobs",
        "",
        json!({"queue": "jobs", "concurrency": 50, "wait": "2s"}),
    );
    testbed.send(&jobs, &["first"]).await;
    testbed.until_empty(&jobs).await;
    let bodies: Vec<String> = (0..2000).map(|n| format!("p {n}")).collect();
    let started_at = std::time::Instant::now();
    queue::send(&testbed.client, &jobs, &bodies, |_| None).await;
    testbed.until_empty(&jobs).await;
    // Allow more calls on a slow machine: each of the two pollers may make ten calls of each kind
    // per second, however few messages they carry.
    let slow = 44 * started_at.elapsed().as_secs();
    let counts = proxy.counts();
    let calls: u64 = counts.values().map(|count| count.calls).sum();
    println!("{:.3} calls a message: {counts:?}", calls as f64 / 2001.0);
    // Allow three SQS calls per ten messages. The minimum is two: one batch receive and one batch
    // delete.
    assert!(calls < slow.max(2001 * 30 / 100), "{calls}: {counts:?}");
    // Wait for outstanding receive calls to finish, which takes at most one long poll.
    tokio::time::sleep(2 * LONG_POLL_WAIT).await;
    let started_at = std::time::Instant::now();
    let receives = || proxy.count("ReceiveMessage").calls;
    let before = receives();
    testbed
        .node()
        .until("it is asked again and again", || receives() >= before + 4);
    // With a single poller, each receive after the first starts only when the previous long poll
    // ends. A second poller would halve the elapsed time.
    let took = started_at.elapsed();
    assert!(
        took > LONG_POLL_WAIT * 5 / 2,
        "four receives in {took:?}: one at a time, they take three polls of {LONG_POLL_WAIT:?}"
    );
}

/// Totals of handled messages, requests and failures.
#[derive(Debug, Default)]
struct DeliveryStats {
    handled: usize,
    requests: usize,
    failures: usize,
    handled_twice: usize,
    interrupted: usize,
    dead: u64,
    poison: usize,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn nothing_is_lost_when_a_node_dies_another_drains_and_the_component_is_rolled_out() {
    let total: usize = std::env::var("SQS_MESSAGES")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(1_500);
    let mut testbed = SqsTestbed::new("big", 3).await;
    let (jobs, jobs_dead) = queue::create_with_dlq(&testbed.client, "big", 5, 30).await;
    let (line, line_dead) = queue::create_with_dlq(&testbed.client, "line.fifo", 5, 30).await;
    let poison = |n: usize| if n % 499 == 7 { " poison" } else { "" };
    let ordered = total / 5;
    let plain: Vec<String> = (0..total - ordered)
        .map(|n| format!("p {n}{}", poison(n)))
        .collect();
    let groups: Vec<String> = (0..ordered)
        .map(|n| format!("g{} {n}{}", n % 40, poison(n)))
        .collect();
    let group = |body: &str| body.split(' ').next().map(str::to_owned);
    queue::send(&testbed.client, &jobs, &plain, |_| None).await;
    queue::send(&testbed.client, &line, &groups, group).await;
    let begin = std::time::Instant::now();
    testbed.source(
        "big",
        "ms=50&fail=2",
        json!({"queue": "big", "concurrency": 40, "backoff": "1s"}),
    );
    testbed.source(
        "line",
        "ms=50&fail=2",
        json!({"queue": "line.fifo", "concurrency": 20, "backoff": "1s"}),
    );
    let done = |testbed: &SqsTestbed, percent: usize| {
        count(&testbed.notes(), "end ") * 100 > total * percent
    };
    let timeout = Duration::from_secs(120 + total as u64 / 20);
    let wait = |testbed: &SqsTestbed, percent: usize| {
        let until = std::time::Instant::now() + timeout;
        while !done(testbed, percent) {
            assert!(
                std::time::Instant::now() < until,
                "{percent} % are not handled: {}",
                testbed.cluster.logs()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    // Node 2 is killed, the component is rolled out, node 2 returns, node 1 is drained.
    wait(&testbed, 15);
    let killed = testbed.cluster.kill_9(2);
    wait(&testbed, 35);
    testbed.roll(1);
    wait(&testbed, 50);
    testbed.cluster.start_again(2, killed);
    wait(&testbed, 60);
    let drained = testbed.node().api("POST", "/v1/nodes/n1/drain", "{}");
    assert!(drained.0 < 300, "{drained:?}");
    for url in [&jobs, &line] {
        queue::until_empty(&testbed.client, url, timeout).await;
    }
    let took = begin.elapsed();

    let records = testbed.notes();
    let mut counts = DeliveryStats::default();
    let mut started_at: BTreeMap<&str, usize> = BTreeMap::new();
    let mut good: BTreeMap<&str, usize> = BTreeMap::new();
    for note in &records {
        let Some((kind, rest)) = note.split_once(' ') else {
            continue;
        };
        let Some((_, text)) = rest.split_once(' ') else {
            continue;
        };
        match kind {
            "begin" => {
                counts.requests += 1;
                *started_at.entry(text).or_default() += 1;
            }
            _ => {
                let (text, status) = text.rsplit_once(' ').expect("a status");
                match status {
                    "200" => *good.entry(text).or_default() += 1,
                    _ => counts.failures += 1,
                }
            }
        }
    }
    counts.handled = good.len();
    counts.handled_twice = good.values().map(|times| times - 1).sum();
    counts.interrupted = counts.requests - counts.failures - good.values().sum::<usize>();
    counts.poison = plain
        .iter()
        .chain(&groups)
        .filter(|text| text.ends_with("poison"))
        .count();
    counts.dead = queue::depth(&testbed.client, &jobs_dead).await.0
        + queue::depth(&testbed.client, &line_dead).await.0;
    println!("{total} messages in {took:?}: {counts:?}");

    let missing: Vec<_> = plain
        .iter()
        .chain(&groups)
        .filter(|text| !started_at.contains_key(text.as_str()))
        .collect();
    assert!(missing.is_empty(), "never handed to a handler: {missing:?}");
    let is_good = |text: &&String| text.ends_with("poison") || good.contains_key(text.as_str());
    let lost: Vec<_> = plain
        .iter()
        .chain(&groups)
        .filter(|text| !is_good(text))
        .collect();
    assert!(lost.is_empty(), "never handled: {lost:?}");
    let dead = [
        dead_letters(&testbed.client, &jobs_dead).await,
        dead_letters(&testbed.client, &line_dead).await,
    ]
    .concat();
    let healthy: Vec<_> = dead
        .iter()
        .filter(|text| !text.ends_with("poison"))
        .collect();
    assert!(healthy.is_empty(), "dead and not poison: {healthy:?}");
    assert_eq!(dead.len(), counts.poison, "all poison is among the dead");
    // Only messages of the killed node or of a replaced instance may be handled twice.
    let most = 40 + 20;
    assert!(
        counts.handled_twice <= most,
        "more than a killed node can have had: {counts:?}"
    );
    in_order(&records);
}

/// Checks that each group is handled in order: a message is repeated before any later one begins.
fn in_order(records: &[String]) {
    let mut last: BTreeMap<String, usize> = BTreeMap::new();
    for note in records.iter().filter(|note| note.starts_with("begin")) {
        let args: Vec<&str> = note.split(' ').collect();
        if let [_, _, group, number, ..] = args[..]
            && group.starts_with('g')
        {
            let number: usize = number.parse().expect("a number");
            let before = last.entry(group.to_owned()).or_default();
            assert!(number >= *before, "{group}: {number} began after {before}");
            *before = number;
        }
    }
}

/// Receives and deletes all messages of a queue, and returns their texts.
async fn dead_letters(client: &Client, url: &str) -> Vec<String> {
    let mut texts = Vec::new();
    loop {
        let call = client
            .receive_message()
            .queue_url(url)
            .max_number_of_messages(10)
            .wait_time_seconds(0);
        let messages = call
            .send()
            .await
            .expect("received")
            .messages
            .unwrap_or_default();
        if messages.is_empty() {
            return texts;
        }
        for message in messages {
            texts.push(message.body.clone().unwrap_or_default());
            let receipt = message.receipt_handle.unwrap_or_default();
            client
                .delete_message()
                .queue_url(url)
                .receipt_handle(receipt)
                .send()
                .await
                .expect("deleted");
        }
    }
}
