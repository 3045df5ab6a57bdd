//! Connections between nodes through outages, upgrades and crashes.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use maelstrom_base::rng::Rng;
use serde_json::json;

use super::{caller, connect, echo, ping};
use crate::support::cluster::Cluster;
use crate::support::successor::SuccessorProcess;

/// Returns the address on the first node of an echo server on the second.
fn remote_echo(cluster: &Cluster) -> SocketAddr {
    let on = |node: &str| json!({"constraints": [format!("node={node}")], "max": 1});
    echo(&cluster.nodes[0], "db", on("n1"));
    caller(&cluster.nodes[0], ["db"], on("n0"))[0]
}

/// `INTERRUPTIONS` sets the number of interruptions. Those after the first four are random.
#[test]
fn a_stream_survives_upgrades_and_outages() {
    let count = std::env::var("INTERRUPTIONS").map_or(4, |count| count.parse().expect("a number"));
    let cluster = Cluster::start_behind_relays("resume", 2);
    let db = remote_echo(&cluster);
    let idle = connect(db);
    let busy = connect(db);
    let echoed = AtomicU64::new(0);
    ping(&idle).expect("a response");
    let line = |number: u64| format!("{number} ").repeat(2000);
    let interrupt = || {
        let mut rng = Rng::from_seed(1);
        let mut successors = [None, None];
        let mut upgrades = [0; 2];
        let [first, other] = [0, 1].map(|index| [cluster.nodes[index].ports.peer]);
        for round in 0..count {
            let kind = if round < 4 { round } else { rng.below(4) };
            let upgraded: &[usize] = [&[0][..], &[1], &[0, 1], &[]][kind as usize];
            for &index in upgraded {
                match &successors[index] {
                    Some(process) => SuccessorProcess::signal(process, "USR2"),
                    None => cluster.nodes[index].signal("USR2"),
                }
            }
            for &index in upgraded {
                let node = &cluster.nodes[index];
                for message in ["started the new binary", "took over TCP"] {
                    node.until(message, || {
                        node.log().matches(message).count() > upgrades[index]
                    });
                }
                upgrades[index] += 1;
                // The replaced process exits by itself, and its PID may be reused.
                std::mem::forget(successors[index].replace(SuccessorProcess::of(node)));
            }
            if upgraded.is_empty() {
                cluster.weather.split(&first, &other);
                thread::sleep(Duration::from_millis(if round < 4 {
                    30_000
                } else {
                    rng.below(8000)
                }));
                cluster.weather.heal();
            }
            ping(&idle)
                .unwrap_or_else(|error| panic!("round {round}: {error}\n{}", cluster.logs()));
            let before = echoed.load(Ordering::Relaxed);
            cluster.until("data flows", || echoed.load(Ordering::Relaxed) > before);
        }
        successors
    };
    thread::scope(|scope| {
        let interruptions = scope.spawn(interrupt);
        let reader = scope.spawn(|| {
            let lines = BufReader::new(&busy)
                .lines()
                .map(|got| got.expect("a line"));
            for got in lines.take_while(|got| got != "bye") {
                assert!(got == line(echoed.fetch_add(1, Ordering::Relaxed)));
            }
        });
        busy.set_write_timeout(Some(Duration::from_secs(90)))
            .expect("a timeout");
        let mut sent = 0;
        while !interruptions.is_finished() {
            (&busy)
                .write_all((line(sent) + "\n").as_bytes())
                .expect("an open connection");
            sent += 1;
            thread::sleep(Duration::from_millis(20));
        }
        busy.shutdown(Shutdown::Write).expect("a shutdown");
        reader.join().expect("intact lines");
        assert_eq!(echoed.load(Ordering::Relaxed), sent);
        drop(interruptions.join().expect("no failure"));
    });
}

#[test]
fn a_connection_is_reset_if_the_other_daemon_crashes() {
    let mut cluster = Cluster::start("resume-crash", 2);
    let mut stream = connect(remote_echo(&cluster));
    ping(&stream).expect("a response");
    // Shorter than the resume timeout, which would also cause a reset.
    stream
        .set_read_timeout(Some(Duration::from_secs(45)))
        .expect("a timeout");

    let killed = cluster.kill_9(1);
    let read = stream.read(&mut [0]).map_err(|error| error.kind());
    cluster.start_again(1, killed);

    assert_eq!(read, Err(ErrorKind::ConnectionReset));
}
