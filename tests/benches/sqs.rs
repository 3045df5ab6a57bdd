//! Compares our SQS source with the simplest working consumer: a loop that receives ten messages,
//! sends each to the component by POST and deletes them. Both use the same SDK, server, component
//! process and concurrency, in alternating rounds. Also compares batches with single messages for
//! a slow handler, and measures what an idle queue costs in a cluster. Run by
//! `./scripts/bench sqs [--messages N] [--rounds N] [--concurrency N] [--work MS]`.
//!
//! All calls pass through the proxy of the fault tests, which counts them.

#![expect(clippy::print_stdout, reason = "a benchmark reports to the terminal")]
#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark waits on the real clock, with tasks of its own"
)]

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sqs::types::DeleteMessageBatchRequestEntry;
use maelstrom_source::sqs::client::Clients;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

#[path = "../support/bench.rs"]
mod bench;
#[path = "../support/fault.rs"]
mod fault;
#[path = "../support/queue.rs"]
mod queue;

use bench::{MetricLines, backend, cluster, cpu_seconds, median, number};
use cluster::Cluster;
use fault::Proxy;
use queue::{Kind, Server};

/// Default number of messages per round, enough to take several seconds.
const MESSAGES: u64 = 3_000;
const ROUNDS: u64 = 5;
/// Default number of messages processed concurrently, for both the SQS source and the baseline
/// loop.
const CONCURRENCY: u64 = 20;
/// Handler latency in milliseconds, like a small database query.
const HANDLER_LATENCY_MS: u64 = 5;
/// The number of messages per receive and per delete.
const BATCH_SIZE: i32 = 10;
/// Time per message of the slow handler, in milliseconds.
const SLOW_HANDLER_MS: u64 = 100;
/// Number of messages for the slow handler: ten seconds of work at the default concurrency.
const SLOW_MESSAGES: u64 = 1_000;
/// Measurement window for an idle queue: three long polls.
const IDLE: Duration = Duration::from_secs(60);
/// Timeout per round.
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--backend") {
        return backend::run().unwrap_or(ExitCode::FAILURE);
    }
    let option = |name, default| number(&arguments, name, default).expect("a number");
    let setup = BenchConfig {
        messages: option("--messages", MESSAGES),
        concurrency: option("--concurrency", CONCURRENCY),
        work: option("--work", HANDLER_LATENCY_MS),
    };
    let rounds = option("--rounds", ROUNDS);
    let server = Server::start(Kind::Fauxqs);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let mut lines = MetricLines::default();
    runtime.block_on(async {
        rate(&setup, rounds, &server, &mut lines).await;
        batches(&server, &mut lines).await;
        idle(&server, &mut lines).await;
    });
    lines.print();
    ExitCode::SUCCESS
}

struct BenchConfig {
    messages: u64,
    concurrency: u64,
    work: u64,
}

impl BenchConfig {
    /// The path of the request for a message.
    fn path(&self) -> String {
        format!("/once?id=1&ms={}", self.work)
    }
}

/// The result of one round of one consumer.
struct RoundResult {
    rate: f64,
    calls: f64,
    /// The node's CPU time per message. `None` for the baseline loop, which runs in this process.
    cpu_us: Option<f64>,
}

async fn rate(setup: &BenchConfig, rounds: u64, server: &Server, lines: &mut MetricLines) {
    let cluster = Cluster::start_with("sqs-rate", 1, &["--log", "info"]);
    let node = &cluster.nodes[0];
    put_component(&cluster);
    node.put(
        "sources",
        "web",
        &json!({"component": "worker", "http": {"host": "w.localhost"}}),
    );
    node.until("the component answers", || node.get("w.localhost") == 200);
    let address = node.instances()[0]["address"]
        .as_str()
        .expect("an address")
        .parse()
        .expect("an address");
    let proxy = Proxy::start(server.address);
    let direct = queue::clients(server.address).await.calls;
    let proxied = queue::clients(proxy.address).await;

    println!(
        "{:<7} {:>12} {:>14} {:>14} {:>12}",
        "round", "consumer", "messages/s", "calls/message", "node us/msg"
    );
    let mut plain = Vec::new();
    let mut ours = Vec::new();
    for round in 0..=rounds {
        // Each consumer's first round is an uncounted warm-up. The consumers alternate in going
        // first.
        let order = if round % 2 == 0 {
            ["plain", "ours"]
        } else {
            ["ours", "plain"]
        };
        for consumer in order {
            let name = format!("{consumer}-{round}");
            let url = queue::create(&direct, &name, &[]).await;
            let bodies: Vec<String> = (0..setup.messages)
                .map(|number| format!("message {number}"))
                .collect();
            queue::send(&direct, &url, &bodies, |_| None).await;
            proxy.forget();
            let done = if consumer == "plain" {
                let stop = Arc::new(AtomicBool::new(false));
                let loops = (0..setup.concurrency.div_ceil(10)).map(|_| {
                    tokio::spawn(consume(
                        proxied.clone(),
                        url.clone(),
                        address,
                        setup.path(),
                        Arc::clone(&stop),
                    ))
                });
                let loops: Vec<_> = loops.collect();
                let done = finished(setup.messages, &proxy, || None).await;
                stop.store(true, Ordering::Relaxed);
                // Do not wait for long polls that will receive nothing.
                loops.iter().for_each(tokio::task::JoinHandle::abort);
                done
            } else {
                let source = json!({"component": "worker", "sqs": {
                    "queue": name, "path": setup.path(), "concurrency": setup.concurrency,
                    "region": queue::REGION, "endpoint": format!("http://{}", proxy.address),
                }});
                let cpu = cpu_seconds(node.pid());
                node.put("sources", "queue", &source);
                let done = finished(setup.messages, &proxy, || {
                    Some(cpu_seconds(node.pid()) - cpu)
                })
                .await;
                let (status, _) = node.api("DELETE", "/v1/sources/queue", "");
                assert_eq!(status, 200);
                done
            };
            let counts = proxy.counts();
            let cpu = done
                .cpu_us
                .map_or_else(|| "-".to_owned(), |cpu| format!("{cpu:.0}"));
            println!(
                "{round:<7} {consumer:>12} {:>14.0} {:>14.3} {cpu:>12}",
                done.rate, done.calls
            );
            if round == rounds {
                for (action, count) in &counts {
                    println!(
                        "{:20}{action}: {} calls, {} messages",
                        "",
                        count.calls,
                        count.messages + count.entries
                    );
                }
            }
            if round > 0 {
                if consumer == "plain" {
                    plain.push(done)
                } else {
                    ours.push(done)
                }
            }
            // Wait for pending responses, so that they count toward this round.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    let of =
        |rounds: &[RoundResult], value: fn(&RoundResult) -> f64| median(rounds.iter().map(value));
    let ratio = |value: fn(&RoundResult) -> f64| of(&ours, value) / of(&plain, value);
    lines.put("sqs.rate_plain_loop", of(&plain, |round| round.rate), 0);
    lines.put("sqs.rate_ours", of(&ours, |round| round.rate), 0);
    lines.put(
        "sqs.calls_per_message_plain_loop",
        of(&plain, |round| round.calls),
        3,
    );
    lines.put(
        "sqs.calls_per_message_ours",
        of(&ours, |round| round.calls),
        3,
    );
    lines.put(
        "sqs.node_cpu_us_per_message",
        of(&ours, |round| round.cpu_us.unwrap_or(f64::NAN)),
        0,
    );
    lines.put("sqs.rate_ratio_vs_plain_loop", ratio(|round| round.rate), 3);
    // A ratio above 1 means that our source makes fewer calls than the baseline loop.
    lines.put(
        "sqs.calls_ratio_vs_plain_loop",
        1.0 / ratio(|round| round.calls),
        3,
    );
}

/// Compares batches with single messages at the default concurrency. The handler's time per message
/// is the same, so the rates are equal if batches keep as many handlers busy.
async fn batches(server: &Server, lines: &mut MetricLines) {
    let cluster = Cluster::start_with("sqs-batches", 1, &["--log", "info"]);
    put_component(&cluster);
    let direct = queue::clients(server.address).await.calls;
    let bodies: Vec<String> = (0..SLOW_MESSAGES)
        .map(|number| format!("message {number}"))
        .collect();
    let mut rates = Vec::new();
    for batch in [1_u64, 10] {
        let name = format!("batch-{batch}");
        let url = queue::create(&direct, &name, &[]).await;
        queue::send(&direct, &url, &bodies, |_| None).await;
        let proxy = Proxy::start(server.address);
        // The backend does not read the body, so a partial batch takes as long as a full one.
        let path = format!("/once?id=1&ms={}", SLOW_HANDLER_MS * batch);
        let source = json!({"component": "worker", "sqs": {
            "queue": name, "path": path, "batch": batch,
            "region": queue::REGION, "endpoint": format!("http://{}", proxy.address),
        }});
        cluster.nodes[0].put("sources", &name, &source);
        let rate = finished(SLOW_MESSAGES, &proxy, || None).await.rate;
        let (status, _) = cluster.nodes[0].api("DELETE", &format!("/v1/sources/{name}"), "");
        assert_eq!(status, 200);
        lines.put(&format!("sqs.rate_slow_handler_batch_{batch}"), rate, 0);
        rates.push(rate);
    }
    lines.put("sqs.rate_ratio_batch_10_vs_1", rates[1] / rates[0], 3);
}

fn put_component(cluster: &Cluster) {
    let this = std::env::current_exe().expect("a path");
    let component = json!({
        "command": [this, "--backend"], "concurrency": 1000, "instances": {"min": 1, "max": 1},
    });
    cluster.nodes[0].put("components", "worker", &component);
}

/// Waits until all messages are deleted. The rate counts from the first receive with messages to
/// the last delete.
async fn finished(messages: u64, proxy: &Proxy, cpu: impl Fn() -> Option<f64>) -> RoundResult {
    let end = Instant::now() + ROUND_TIMEOUT;
    loop {
        let deleted =
            proxy.count("DeleteMessage").entries + proxy.count("DeleteMessageBatch").entries;
        if deleted >= messages {
            let started_at = proxy.began().expect("messages");
            let now = Instant::now();
            let calls = proxy.calls();
            let messages = messages as f64;
            let rate = messages / now.duration_since(started_at).as_secs_f64();
            return RoundResult {
                rate,
                calls: calls as f64 / messages,
                cpu_us: cpu().map(|cpu| cpu * 1e6 / messages),
            };
        }
        assert!(
            Instant::now() < end,
            "{deleted} of {messages} after {ROUND_TIMEOUT:?}: {:?}",
            proxy.counts()
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Runs the baseline consumer loop: receive, POST, delete. It never extends visibility timeouts and
/// ignores other consumers. A failed message is redelivered when its visibility timeout expires.
async fn consume(
    clients: Clients,
    url: String,
    component: SocketAddr,
    path: String,
    stop: Arc<AtomicBool>,
) {
    let mut connections = Vec::new();
    for _ in 0..BATCH_SIZE {
        let stream = TcpStream::connect(component)
            .await
            .expect("the component accepts");
        stream.set_nodelay(true).expect("a socket");
        connections.push(stream);
    }
    while !stop.load(Ordering::Relaxed) {
        let receive = clients
            .polls
            .receive_message()
            .queue_url(&url)
            .max_number_of_messages(BATCH_SIZE)
            .wait_time_seconds(20);
        let got = receive
            .send()
            .await
            .expect("received")
            .messages
            .unwrap_or_default();
        let handled = connections
            .iter_mut()
            .zip(&got)
            .map(async |(stream, message)| {
                post(stream, &path, message.body().unwrap_or_default())
                    .await
                    .then(|| message.receipt_handle().map(str::to_owned))
            });
        let handled = futures_util::future::join_all(handled).await;
        let mut delete = clients.calls.delete_message_batch().queue_url(&url);
        for (index, handle) in handled.into_iter().flatten().enumerate() {
            let entry = DeleteMessageBatchRequestEntry::builder()
                .id(index.to_string())
                .set_receipt_handle(handle);
            delete = delete.entries(entry.build().expect("an entry"));
        }
        if !got.is_empty() {
            delete.send().await.expect("deleted");
        }
    }
}

/// Posts a message and returns whether the response status was 200.
async fn post(stream: &mut TcpStream, path: &str, body: &str) -> bool {
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut response = Vec::new();
    let mut part = [0; 1024];
    loop {
        let count = stream.read(&mut part).await.expect("an answer");
        assert!(count > 0, "the component closed");
        response.extend_from_slice(&part[..count]);
        let text = String::from_utf8_lossy(&response);
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Length: "));
        if length
            .and_then(|length| length.parse().ok())
            .is_some_and(|length: usize| body.len() >= length)
        {
            return head.starts_with("HTTP/1.1 200");
        }
    }
}

/// Measures what a queue without messages costs while three nodes are ready to read it.
async fn idle(server: &Server, lines: &mut MetricLines) {
    let cluster = Cluster::start_with("sqs-idle", 3, &["--log", "info"]);
    put_component(&cluster);
    let proxy = Proxy::start(server.address);
    let direct = queue::clients(server.address).await.calls;
    queue::create(&direct, "idle", &[]).await;
    let source = json!({"component": "worker", "sqs": {
        "queue": "idle", "path": "/", "region": queue::REGION, "endpoint": format!("http://{}", proxy.address),
    }});
    cluster.nodes[0].put("sources", "idle", &source);
    cluster.until("somebody polls", || proxy.count("ReceiveMessage").calls > 0);
    // Ignore the first poll and the calls around it: they are not part of being idle.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = proxy.counts();
    println!("\nwatching an idle queue for {IDLE:?}");
    tokio::time::sleep(IDLE).await;
    for (action, count) in proxy.counts() {
        let was = before.get(&action).map_or(0, |count| count.calls);
        println!("{action}: {} calls", count.calls - was);
    }
    let receives = proxy.count("ReceiveMessage").calls
        - before.get("ReceiveMessage").map_or(0, |count| count.calls);
    let all = proxy.calls() - before.values().map(|count| count.calls).sum::<u64>();
    lines.put("sqs.idle_polls_cluster", receives as f64, 0);
    lines.put("sqs.idle_calls_cluster", all as f64, 0);
}
