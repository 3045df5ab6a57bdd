//! Cold start and thaw latency of host processes, interleaved with a baseline of the same start
//! without the daemon. `coldstart.py` measures containers.
//!
//! Run by `./scripts/bench activation`. `--events` measures only single function events.
//! `--bursts ROUNDS` measures only bursts of 20 events, whose times differ by about 1 % and so need
//! more rounds.

#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "measures time and prints it"
)]

#[path = "../support/cluster.rs"]
mod cluster;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use cluster::Cluster;
use cluster::daemon::{Daemon, exchange, first_200, free_port, millis, quantile};

const PROCESS_ROUNDS: usize = 60;
/// Rounds of the event latency measurement. Many are needed, since events take under a millisecond
/// and vary by a factor of two.
const EVENT_ROUNDS: usize = 2000;

fn main() {
    if std::env::args().any(|argument| argument == "--backend") {
        backend();
    }
    if std::env::args().any(|argument| argument == "--function") {
        let api = std::env::var("AWS_LAMBDA_RUNTIME_API").expect("started as a function");
        function(&api).expect("the runtime API answers");
    }
    let mut measurements = Vec::new();
    let mut arguments = std::env::args().skip_while(|argument| argument != "--bursts");
    if arguments.next().is_some() {
        let rounds = arguments.next().and_then(|rounds| rounds.parse().ok());
        bursts(&mut measurements, rounds.expect("--bursts ROUNDS"));
    } else if std::env::args().any(|argument| argument == "--events") {
        events(&mut measurements);
    } else {
        everything(&mut measurements);
    }
    println!("\n| Response time, ms | p50 | p90 | Rounds |\n| --- | ---: | ---: | ---: |");
    for (name, values) in &mut measurements {
        let p50 = quantile(values, 0.5);
        let p90 = quantile(values, 0.9);
        println!("| {name} | {p50:.2} | {p90:.2} | {} |", values.len());
    }
}

type Measurements = Vec<(String, Vec<f64>)>;

fn everything(measurements: &mut Measurements) {
    process(measurements);
    job(measurements);
    events(measurements);
    bursts(measurements, BURST_ROUNDS);
    across_nodes(measurements);
    frozen(measurements);
}

fn process(measurements: &mut Measurements) {
    let daemon = Daemon::start("process");
    let this = std::env::current_exe().expect("a path");
    let idle = json!({"freeze": "never", "stop": "100ms"});
    daemon.deploy(
        "cold",
        &json!({"command": [this, "--backend"], "idle": idle}),
    );
    let mut raw = Vec::new();
    let mut ours = Vec::new();
    for round in 0..=PROCESS_ROUNDS {
        let port = free_port();
        let start = Instant::now();
        let mut child = Command::new(&this)
            .arg("--backend")
            .env("PORT", port.to_string())
            .stdout(Stdio::null())
            .spawn()
            .expect("the backend starts");
        first_200(SocketAddr::from(([127, 0, 0, 1], port)));
        let baseline = start.elapsed();
        let _ = child.kill();
        let _ = child.wait();
        let start = Instant::now();
        assert_eq!(daemon.get("cold.localhost"), 200);
        let time = start.elapsed();
        daemon.until("the instance stops", || daemon.states().is_empty());
        // The first round warms caches and is not counted.
        if round > 0 {
            raw.push(millis(baseline));
            ours.push(millis(time));
        }
    }
    measurements.push(("raw spawn".into(), raw));
    measurements.push(("process, cold, through maelstromd".into(), ours));
}

const BARE_COMMAND: &str = "a command by itself";
const JOB: &str = "the same command as a job";

/// Measures a job against running its command directly.
fn job(measurements: &mut Measurements) {
    let daemon = Daemon::start("process");
    daemon.deploy("job", &json!({"kind": "job", "command": ["/bin/true"]}));
    let mut raw = Vec::new();
    let mut ours = Vec::new();
    for round in 0..=PROCESS_ROUNDS {
        let start = Instant::now();
        assert!(
            Command::new("/bin/true")
                .status()
                .expect("it runs")
                .success()
        );
        let baseline = start.elapsed();
        let start = Instant::now();
        assert_eq!(daemon.get("job.localhost"), 200);
        let time = start.elapsed();
        if round > 0 {
            raw.push(millis(baseline));
            ours.push(millis(time));
        }
    }
    measurements.push((BARE_COMMAND.into(), raw));
    measurements.push((JOB.into(), ours));
}

const BARE_EVENT: &str = "an event of a function, sent to its instance";
const EVENT: &str = "the same through maelstromd";

fn put_function(daemon: &Daemon, more: serde_json::Value) {
    let this = std::env::current_exe().expect("a path");
    let mut document = json!({"kind": "function", "command": [this, "--function"]});
    for (field, value) in more.as_object().into_iter().flatten() {
        document[field] = value.clone();
    }
    daemon.deploy("function", &document);
}

/// Measures event latency of a function that is frozen between events.
fn events(measurements: &mut Measurements) {
    let daemon = Daemon::start("process");
    put_function(&daemon, json!({"max": 1}));
    assert_eq!(daemon.get("function.localhost"), 200);
    let address = daemon.instances()[0]["address"].clone();
    let instance: SocketAddr = address
        .as_str()
        .and_then(|text| text.parse().ok())
        .expect("a parsable value");
    // Derive the instance's secret as the node does.
    let key = std::fs::read(daemon.dir.join("supervisor.key")).expect("a key");
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key);
    let id = daemon.instances()[0]["id"].clone();
    let secret = ring::hmac::sign(&key, id.as_str().expect("an ID").as_bytes());
    let event = format!(
        "GET / HTTP/1.1\r\nHost: function.localhost\r\nConnection: close\r\n\
         maelstrom-supervisor-secret: {}\r\n\r\n",
        hex::encode(secret)
    );
    let mut raw = Vec::new();
    let mut ours = Vec::new();
    for round in 0..=EVENT_ROUNDS {
        let start = Instant::now();
        let stream = std::net::TcpStream::connect(instance).expect("accepted");
        assert_eq!(exchange(stream, &event).0, 200);
        let baseline = start.elapsed();
        let start = Instant::now();
        assert_eq!(daemon.get("function.localhost"), 200);
        let time = start.elapsed();
        if round > 0 {
            raw.push(millis(baseline));
            ours.push(millis(time));
        }
    }
    measurements.push((BARE_EVENT.into(), raw));
    measurements.push((EVENT.into(), ours));
}

/// Instance limits tested with a 20-event burst.
const BURST_INSTANCE_LIMITS: [u32; 4] = [20, 1, 2, 4];
const BURST_ROUNDS: usize = 9;

fn burst_name(max: u32) -> String {
    format!("20 events at once, cold, at most {max} instances")
}

/// Measures a burst of 20 events to a cold function whose start takes 200 ms of CPU time.
fn bursts(measurements: &mut Measurements, rounds: usize) {
    let daemon = Daemon::start("process");
    let mut times = BURST_INSTANCE_LIMITS.map(|_| Vec::new());
    for round in 0..=rounds {
        for (max, times) in BURST_INSTANCE_LIMITS.iter().zip(&mut times) {
            let env = json!({"BUSY": "1"});
            let more = json!({"max": max, "env": env, "idle": {"stop": "100ms"}});
            put_function(&daemon, more);
            daemon.until("no instance is left from the put", || {
                std::thread::sleep(Duration::from_millis(500));
                daemon.states().is_empty()
            });
            let start = Instant::now();
            std::thread::scope(|scope| {
                for _ in 0..20 {
                    scope.spawn(|| assert_eq!(daemon.get("function.localhost"), 200));
                }
            });
            if round > 0 {
                times.push(millis(start.elapsed()));
            }
        }
    }
    for (max, times) in BURST_INSTANCE_LIMITS.into_iter().zip(times) {
        measurements.push((burst_name(max), times));
    }
}

const LOCAL: &str = "three nodes, cold, enters where it starts";
const REMOTE: &str = "three nodes, cold, enters elsewhere";

/// Measures the extra cold start latency when the instance starts on a node other than the ingress.
fn across_nodes(measurements: &mut Measurements) {
    let cluster = Cluster::start_with("across", 3, &["--log", "info"]);
    let this = std::env::current_exe().expect("a path");
    let component = json!({
        "command": [this, "--backend"], "idle": {"freeze": "never", "stop": "100ms"}, "instances": {"max": 1},
    });
    cluster.nodes[0].deploy("cold", &component);
    cluster.everywhere("/v1/sources/cold", 200);
    // Wait for node status to propagate between the nodes.
    std::thread::sleep(Duration::from_secs(1));
    let runs = |node: &Daemon| !node.own_instances().is_empty();
    let mut local = Vec::new();
    let mut remote = Vec::new();
    let mut other = 0;
    for round in 0..PROCESS_ROUNDS * 2 {
        let node = &cluster.nodes[round % 3];
        let start = Instant::now();
        assert_eq!(node.get("cold.localhost"), 200);
        let time = millis(start.elapsed());
        match cluster.nodes.iter().position(runs) {
            // The first request at each node warms caches and is not counted.
            _ if round < 3 => {}
            Some(home) if home == round % 3 => local.push(time),
            Some(_) => remote.push(time),
            // The instance stopped before this check found it.
            None => other += 1,
        }
        cluster.until("the instance stops", || !cluster.nodes.iter().any(runs));
        // Wait for status to propagate.
        std::thread::sleep(Duration::from_millis(100));
    }
    println!(
        "cold across nodes: {other} of {} rounds were not seen",
        PROCESS_ROUNDS * 2
    );
    measurements.push((LOCAL.into(), local));
    measurements.push((REMOTE.into(), remote));
}

fn frozen(measurements: &mut Measurements) {
    let daemon = Daemon::start("process");
    let this = std::env::current_exe().expect("a path");
    let document = json!({
        "command": [this, "--backend"], "idle": {"freeze": "100ms", "stop": "10m"},
    });
    daemon.deploy("frozen", &document);
    assert_eq!(daemon.get("frozen.localhost"), 200);
    let mut times = Vec::new();
    for _ in 0..PROCESS_ROUNDS {
        daemon.until("the instance freezes", || daemon.states() == ["frozen"]);
        // Wait for the freeze to take effect: the API reports "frozen" as soon as the node decides
        // to freeze, a few milliseconds early.
        std::thread::sleep(Duration::from_millis(50));
        let start = Instant::now();
        assert_eq!(daemon.get("frozen.localhost"), 200);
        times.push(millis(start.elapsed()));
    }
    measurements.push(("process, frozen, through maelstromd".into(), times));
}

/// A Lambda function that returns a string for each event.
fn function(api: &str) -> std::io::Result<()> {
    if std::env::var_os("BUSY").is_some() {
        while thread_cpu_time() < Duration::from_millis(200) {}
    }
    let mut stream = std::net::TcpStream::connect(api)?;
    stream.set_nodelay(true)?;
    let mut responses = BufReader::new(stream.try_clone()?);
    let path = "/2018-06-01/runtime/invocation";
    loop {
        write!(stream, "GET {path}/next HTTP/1.1\r\nHost: {api}\r\n\r\n")?;
        let id = read_response(&mut responses)?;
        write!(
            stream,
            "POST {path}/{id}/response HTTP/1.1\r\nHost: {api}\r\nContent-Length: 4\r\n\r\n\"ok\""
        )?;
        read_response(&mut responses)?;
    }
}

/// CPU time consumed by this thread.
fn thread_cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux has it");
    let nanoseconds = text
        .split(' ')
        .next()
        .and_then(|number| number.parse().ok());
    Duration::from_nanos(nanoseconds.expect("a number"))
}

/// Reads a Runtime API response and returns its request id, if any.
fn read_response(responses: &mut impl std::io::BufRead) -> std::io::Result<String> {
    let mut id = String::new();
    let mut length = 0;
    loop {
        let mut line = String::new();
        if responses.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        let Some((name, value)) = line.trim_end().split_once(": ") else {
            if line.trim_end().is_empty() {
                break;
            }
            continue;
        };
        match name.to_ascii_lowercase().as_str() {
            "lambda-runtime-aws-request-id" => id = value.to_owned(),
            "content-length" => length = value.parse().unwrap_or(0),
            _ => {}
        }
    }
    std::io::copy(
        &mut std::io::Read::take(responses, length),
        &mut std::io::sink(),
    )?;
    Ok(id)
}

/// The benchmark component: immediately ready, one thread per connection, returns 200 for every
/// request.
fn backend() -> ! {
    let port: u16 = std::env::var("PORT")
        .ok()
        .and_then(|port| port.parse().ok())
        .expect("PORT");
    let listener = TcpListener::bind(("127.0.0.1", port)).expect("the port is free");
    loop {
        let Ok((stream, _)) = listener.accept() else {
            continue;
        };
        std::thread::spawn(move || {
            let Ok(mut out) = stream.try_clone() else {
                return;
            };
            let _ = stream.set_nodelay(true);
            let mut lines = BufReader::new(stream).lines();
            while let Some(Ok(line)) = lines.next() {
                if line.is_empty()
                    && out
                        .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                        .is_err()
                {
                    return;
                }
            }
        });
    }
}
