//! Tests the staging copy and the freeze of a volume's writers.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::json;

use super::Fleet;
use crate::support::daemon::consistently;
use crate::support::engine::IMAGE;
use crate::support::maelctl;

/// The freezer control files of some containers.
struct Freezers(Vec<String>);

impl Freezers {
    fn of(containers: &[String]) -> Self {
        let find = |id: &String| {
            // With both cgroup versions mounted, the version 1 freezer is used.
            ["freezer.state", "cgroup.freeze"].iter().find_map(|file| {
                let mut find = Command::new("find");
                find.args(["/sys/fs/cgroup", "-path", &format!("*{id}*/{file}")]);
                let found = find.output().expect("find runs").stdout;
                String::from_utf8_lossy(&found)
                    .lines()
                    .next()
                    .map(str::to_owned)
            })
        };
        Self(
            containers
                .iter()
                .map(|id| find(id).expect("a cgroup"))
                .collect(),
        )
    }

    fn frozen(&self) -> usize {
        let states = self
            .0
            .iter()
            .map(|file| fs::read_to_string(file).expect("the container runs"));
        states
            .filter(|state| !["THAWED", "0"].contains(&state.trim()))
            .count()
    }
}

/// Starts a snapshot, and suspends the daemon while all writers are frozen. Returns `maelctl`.
fn suspend_during_freeze(fleet: &Fleet, freezers: &Freezers) -> Child {
    let node = fleet.node(0);
    for _ in 0..20 {
        let mut command =
            maelctl::command(&maelctl::address(node), &["volume", "snapshot", "data"]);
        let mut client = command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("maelctl runs");
        while client.try_wait().expect("a child").is_none() {
            if freezers.frozen() == freezers.0.len() {
                node.signal("STOP");
                // The signal is asynchronous, so the daemon may still thaw.
                std::thread::sleep(Duration::from_millis(100));
                if freezers.frozen() == freezers.0.len() {
                    return client;
                }
                node.signal("CONT");
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        client.wait().expect("maelctl has exited");
    }
    panic!("the writers were never frozen together\n{}", fleet.logs());
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn all_writers_are_thawed_if_the_daemon_hangs_or_dies_during_a_freeze() {
    let mut fleet = Fleet::start("thaw", 1);
    // Docker cannot run this check in a frozen container, and one failure replaces the instance.
    let health = json!({
        "command": ["/testapp", "connect", "127.0.0.1:1"],
        "interval": "100ms", "timeout": "1m", "failures": 1,
    });
    fleet.deploy_with("db", &json!({"volumes": ["data:/data"], "health": health}));
    // A large file that keeps changing makes the freeze long enough to observe.
    fs::write(fleet.volume_dir(0, "data").join("lines"), vec![1; 64 << 20]).expect("a file");
    let engine = &fleet.machines.engines[0];
    let sidecar = json!({"Image": IMAGE, "Env": ["WITNESS=/data/lines"], "HostConfig": {"Binds": ["data:/data"]}});
    engine.call("POST", "/containers/create?name=sidecar", Some(&sidecar));
    engine.call("POST", "/containers/sidecar/start", None);
    let freezers = Freezers::of(&engine.containers().expect("a list"));
    assert_eq!(freezers.0.len(), 2);

    fleet.ok(0, "volume set data --max-freeze 1ms");
    fleet.fails(
        0,
        "volume snapshot data",
        "volume set data --max-freeze 10s",
    );

    fleet.ok(0, "volume set data --max-freeze 4s");
    let mut client = suspend_during_freeze(&fleet, &freezers);
    fleet.until("the budget ends the freeze", || freezers.frozen() == 0);
    fleet.node(0).signal("CONT");
    client.wait().expect("maelctl exits");

    fleet.ok(0, "volume set data --max-freeze 5m");
    let mut client = suspend_during_freeze(&fleet, &freezers);
    fleet.kill_daemon(0);
    _ = client.kill();
    client.wait().expect("maelctl exits");
    fleet.until("the daemon's exit ends the freeze", || {
        freezers.frozen() == 0
    });

    fleet.boot(0);
    fleet.await_ready("db");
    fleet.ok(0, "volume snapshot data");
    assert_eq!(fleet.node(0).get("db"), 200);
    let log = fleet.node(0).log();
    assert!(!log.contains("health check failed"), "{log}");
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn a_snapshot_that_hit_max_freeze_is_retried_only_with_a_higher_limit() {
    let mut fleet = Fleet::start("freeze-limit", 1);
    fleet.deploy("db", "data");
    // A large file that keeps changing cannot be copied without a freeze.
    fs::write(fleet.volume_dir(0, "data").join("lines"), vec![1; 64 << 20]).expect("a file");
    let engine = &fleet.machines.engines[0];
    let sidecar = json!({"Image": IMAGE, "Env": ["WITNESS=/data/lines"], "HostConfig": {"Binds": ["data:/data"]}});
    engine.call("POST", "/containers/create?name=sidecar", Some(&sidecar));
    engine.call("POST", "/containers/sidecar/start", None);

    fleet.ok(0, "volume set data --every 10s --max-freeze 1ms");
    fleet.until("the volume is reported as unprotected", || {
        fleet.run(0, "status").1.contains("unprotected")
    });
    let attempts = |fleet: &Fleet| fleet.ok(0, "events").matches("snapshot failed").count();
    assert_eq!(attempts(&fleet), 1);
    fleet.kill_daemon(0);
    fleet.boot(0);
    fleet.await_ready("db");
    let before = attempts(&fleet);
    fleet.ok(0, "volume set data --keep 2d");
    consistently(Duration::from_secs(15), "it is not retried", || {
        attempts(&fleet) == before
    });

    fleet.ok(0, "volume set data --max-freeze 1m");
    fleet.until("the schedule has resumed", || {
        !fleet.snapshots(0, "data").is_empty()
    });
}

#[test]
#[ignore = "requires root, dockerd, restic and Python"]
fn a_store_to_a_dirty_memory_mapped_page_is_staged() {
    const STORE_EACH_BYTE: &str = "import mmap, os, sys
page = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 1)
while byte := os.read(0, 1):
    page[:] = byte
    os.write(1, byte)";
    let fleet = Fleet::start("mmap", 1);
    fleet.deploy("db", "data");
    fleet.write(0, "data", "0");
    let live = fleet.volume_dir(0, "data");
    let staged = live.with_file_name("maelstrom/staging/data/row");
    let mut python = Command::new("python3")
        .args(["-c", STORE_EACH_BYTE])
        .arg(live.join("row"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("Python runs");
    for byte in [b"1", b"2"] {
        python
            .stdin
            .as_mut()
            .expect("a pipe")
            .write_all(byte)
            .expect("sent");
        python
            .stdout
            .as_mut()
            .expect("a pipe")
            .read_exact(&mut [0])
            .expect("stored");
        fleet.until("the file is old enough to be indexed as clean", || {
            let modified = live.join("row").metadata().and_then(|meta| meta.modified());
            modified
                .expect("a file")
                .elapsed()
                .is_ok_and(|age| age.as_secs() >= 3)
        });
        fleet.ok(0, "volume snapshot data");
        assert_eq!(fs::read(&staged).expect("a staging copy"), byte);
    }
    python.wait().expect("Python exits");
}
