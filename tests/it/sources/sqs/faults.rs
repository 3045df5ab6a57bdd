//! An SQS source while SQS misbehaves, with exact counts: how often each message was delivered to
//! the component, what was deleted, and that nothing is lost. The server is real; a proxy in front
//! of it causes the faults.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use aws_sdk_sqs::Client;
use serde_json::{Value, json};

use crate::support::daemon::{self, Daemon};
use crate::support::fault::{Fault, Proxy};
use crate::support::queue::{self, Kind, Server};
use crate::support::read_log;
use crate::support::sample::testapp;

/// The shortest visibility timeout that a source accepts, so that lost messages return soon.
const VISIBILITY: &str = "10s";

/// One node that reads a queue through the proxy.
struct FaultTestbed {
    node: Daemon,
    log: PathBuf,
    client: Client,
    proxy: Proxy,
    /// The SQS server. Dropped after the node, which needs it to finish its work.
    _server: Server,
}

impl FaultTestbed {
    async fn new() -> Self {
        let server = Server::start(Kind::Fauxqs);
        let client = queue::clients(server.address).await.calls;
        let proxy = Proxy::start(server.address);
        let node = Daemon::start("process");
        let worker = json!({"command": [testapp()], "concurrency": 50});
        node.put("components", "worker", &worker);
        let log = node.dir.join("handled.log");
        Self {
            node,
            log,
            client,
            proxy,
            _server: server,
        }
    }

    fn read(&self, queue: &str) {
        let section = json!({
            "queue": queue, "path": format!("/job?log={}&ms=5", self.log.display()), "visibility": VISIBILITY,
            "backoff": "1s", "region": queue::REGION, "endpoint": format!("http://{}", self.proxy.address),
        });
        self.node.put(
            "sources",
            "jobs",
            &json!({"component": "worker", "sqs": section}),
        );
    }

    async fn send(&self, url: &str, bodies: &[String]) {
        let group = |body: &str| {
            url.ends_with(".fifo")
                .then(|| body.split('-').next().unwrap_or_default().to_owned())
        };
        queue::send(&self.client, url, bodies, group).await;
    }

    /// The receive counts with which each message was delivered to the component, by message text.
    fn deliveries(&self) -> BTreeMap<String, Vec<u32>> {
        let mut deliveries = BTreeMap::<String, Vec<u32>>::new();
        for line in read_log(&self.log).lines() {
            if let Some((count, text)) = line
                .strip_prefix("begin ")
                .and_then(|rest| rest.split_once(' '))
            {
                deliveries
                    .entry(text.to_owned())
                    .or_default()
                    .push(count.parse().expect("a count"));
            }
        }
        deliveries
    }

    /// The messages in the order in which they were delivered to the component.
    fn order(&self) -> Vec<String> {
        let log = read_log(&self.log);
        let started_at = log
            .lines()
            .filter_map(|line| line.strip_prefix("begin ")?.split_once(' '));
        started_at.map(|(_, text)| text.to_owned()).collect()
    }

    async fn until_empty(&self, url: &str) {
        queue::until_empty(&self.client, url, daemon::TEST_TIMEOUT).await;
    }

    async fn until(&self, what: &str, mut done: impl FnMut() -> bool) {
        let end = std::time::Instant::now() + daemon::TEST_TIMEOUT;
        while !done() {
            assert!(
                std::time::Instant::now() < end,
                "{what}: {:?}\n{}",
                self.proxy.counts(),
                self.node.log()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// The status of the source's poller.
    fn poller(&self) -> Value {
        self.node.get_json("/v1/sources/jobs")["pollers"][0].clone()
    }

    /// The number of messages that were deleted successfully.
    fn deleted(&self) -> u64 {
        self.proxy.count("DeleteMessage").entries + self.proxy.count("DeleteMessageBatch").entries
    }

    /// Waits until the fault proxy has counted `count` deletes. Its count lags behind the SQS
    /// server.
    async fn until_deleted(&self, count: u64) {
        self.until("all deletes are answered", || self.deleted() >= count)
            .await;
    }
}

fn texts(count: u32) -> Vec<String> {
    (0..count).map(|number| format!("m-{number:03}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn messages_of_a_truncated_response_are_redelivered_and_handled_once() {
    let testbed = FaultTestbed::new().await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 5, 30).await;
    let bodies = texts(40);
    testbed.send(&jobs, &bodies).await;
    testbed.proxy.set(Fault::Cut, &["ReceiveMessage"], 1000);
    testbed.read("jobs");
    testbed
        .until("answers broke off", || {
            testbed.proxy.count("ReceiveMessage").lost >= 10
        })
        .await;
    testbed.proxy.heal();
    testbed.until_empty(&jobs).await;
    let deliveries = testbed.deliveries();
    let lost = testbed.proxy.count("ReceiveMessage").lost;
    assert_eq!(
        deliveries.keys().collect::<Vec<_>>(),
        bodies.iter().collect::<Vec<_>>(),
        "none is lost"
    );
    let again = deliveries
        .values()
        .filter(|counts| counts[..] != [1])
        .count() as u64;
    assert!(
        deliveries.values().all(|counts| counts.len() == 1),
        "each is handed over once: {deliveries:?}"
    );
    // The same message may be in several truncated responses, so fewer distinct messages may be
    // redelivered than were lost.
    assert!(
        (1..=lost).contains(&again),
        "{again} came back of {lost} that were lost: {deliveries:?}"
    );
    let receives: u32 = deliveries.values().flatten().sum();
    assert_eq!(
        u64::from(receives),
        40 + lost,
        "each loss is one more receive, and there are no others"
    );
    testbed.until_deleted(40).await;
    assert_eq!(
        (
            testbed.deleted(),
            queue::depth(&testbed.client, &dead).await
        ),
        (40, (0, 0))
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn lost_fifo_receive_is_retried_with_the_same_attempt_id_in_order() {
    let testbed = FaultTestbed::new().await;
    let (line, _) = queue::create_with_dlq(&testbed.client, "line.fifo", 9, 30).await;
    let bodies: Vec<String> = (0..30)
        .map(|number| format!("g{}-{number:03}", number % 3))
        .collect();
    testbed.proxy.set(Fault::Cut, &["ReceiveMessage"], 1000);
    testbed.read("line.fifo");
    testbed.send(&line, &bodies).await;
    testbed
        .until("an answer with messages broke off", || {
            testbed.proxy.count("ReceiveMessage").lost > 0
        })
        .await;
    testbed.proxy.heal();
    testbed.until_empty(&line).await;
    let names: Vec<String> = testbed
        .proxy
        .calls_of("ReceiveMessage")
        .iter()
        .filter_map(|body| {
            serde_json::from_str::<Value>(body).ok()?["ReceiveRequestAttemptId"]
                .as_str()
                .map(str::to_owned)
        })
        .collect();
    assert!(
        names.windows(2).any(|pair| pair[0] == pair[1]),
        "no receive was repeated: {names:?}"
    );
    let order = testbed.order();
    assert_eq!(order.len(), 30, "each once: {order:?}");
    for group in ["g0", "g1", "g2"] {
        let of: Vec<_> = order
            .iter()
            .filter(|text| text.starts_with(group))
            .collect();
        assert!(of.len() == 10 && of.is_sorted(), "{of:?}");
    }
    testbed.until_deleted(30).await;
    assert_eq!(testbed.deleted(), 30);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn while_deletes_are_unavailable_messages_stay_invisible_and_are_not_handled_again() {
    without_deletes(Fault::Unavailable).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn while_deletes_are_throttled_messages_stay_invisible_and_are_not_handled_again() {
    without_deletes(Fault::Throttled).await;
}

async fn without_deletes(fault: Fault) {
    let testbed = FaultTestbed::new().await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 5, 30).await;
    testbed
        .proxy
        .set(fault, &["DeleteMessage", "DeleteMessageBatch"], 1000);
    testbed.send(&jobs, &texts(10)).await;
    testbed.read("jobs");
    testbed
        .until("all are handled", || testbed.deliveries().len() == 10)
        .await;
    // Wait longer than the visibility timeout, so that the source must extend it.
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(
        queue::depth(&testbed.client, &jobs).await,
        (0, 10),
        "{fault:?}: they are handled, and still ours"
    );
    testbed.proxy.heal();
    testbed.until_empty(&jobs).await;
    let deliveries = testbed.deliveries();
    assert!(
        deliveries.values().all(|counts| counts[..] == [1]),
        "{fault:?}: {deliveries:?}"
    );
    testbed.until_deleted(10).await;
    assert_eq!(
        (
            testbed.deleted(),
            queue::depth(&testbed.client, &dead).await
        ),
        (10, (0, 0)),
        "{fault:?}"
    );
    testbed
        .until("it is told", || testbed.poller()["deleted"] == 10)
        .await;
    assert_eq!(
        testbed.poller()["lease_lost"],
        0,
        "{fault:?}: {}",
        testbed.poller()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn an_unavailable_service_gets_few_calls_and_no_message_is_lost() {
    storm(Fault::Unavailable).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn a_service_that_throttles_gets_few_calls_and_no_message_is_lost() {
    storm(Fault::Throttled).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn expired_credentials_cause_few_calls_and_the_problem_says_what_to_do() {
    storm(Fault::Expired).await;
}

/// Tests a source while every receive fails for some time.
async fn storm(fault: Fault) {
    let testbed = FaultTestbed::new().await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 5, 30).await;
    testbed.send(&jobs, &texts(50)).await;
    testbed.proxy.set(fault, &["ReceiveMessage"], 1000);
    testbed.read("jobs");
    testbed
        .until("it tries and tries", || {
            testbed.proxy.count("ReceiveMessage").faults >= 4
        })
        .await;
    let mut problem = String::new();
    testbed
        .until("people are told", || {
            let reported = testbed.poller()["problem"].as_str().map(str::to_owned);
            problem = reported.unwrap_or_default();
            !problem.is_empty()
        })
        .await;
    if fault == Fault::Expired {
        assert!(
            problem.contains("expired") && problem.contains("renew the credentials"),
            "{problem}"
        );
    }
    testbed.proxy.heal();
    testbed.until_empty(&jobs).await;
    let deliveries = testbed.deliveries();
    assert!(
        deliveries.len() == 50 && deliveries.values().all(|counts| counts[..] == [1]),
        "{fault:?}: {deliveries:?}"
    );
    testbed.until_deleted(50).await;
    assert_eq!(
        (
            testbed.deleted(),
            queue::depth(&testbed.client, &dead).await
        ),
        (50, (0, 0)),
        "{fault:?}"
    );
    testbed
        .until("it is well again", || testbed.poller()["problem"].is_null())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires fauxqs"]
async fn slow_responses_cause_no_duplicate_work() {
    let testbed = FaultTestbed::new().await;
    let (jobs, dead) = queue::create_with_dlq(&testbed.client, "jobs", 5, 30).await;
    testbed.send(&jobs, &texts(30)).await;
    // The delay is below both the call deadline and a third of the visibility timeout.
    testbed
        .proxy
        .set(Fault::Slow(Duration::from_secs(3)), &[], 1000);
    testbed.read("jobs");
    // Wait for the delayed delete responses, which arrive after the queue is already empty.
    testbed.until_deleted(30).await;
    testbed.until_empty(&jobs).await;
    let deliveries = testbed.deliveries();
    assert!(
        deliveries.len() == 30 && deliveries.values().all(|counts| counts[..] == [1]),
        "{deliveries:?}"
    );
    assert_eq!(
        (
            testbed.deleted(),
            queue::depth(&testbed.client, &dead).await
        ),
        (30, (0, 0))
    );
}
