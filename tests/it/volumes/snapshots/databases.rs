//! Restores snapshots of real databases that were taken under write load. `bank.py` is the
//! workload and the consistency check.

#![expect(clippy::print_stdout, reason = "reports measurements")]
#![expect(
    clippy::unwrap_in_result,
    reason = "`Err` means inconsistent data, so other failures must panic"
)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use procfs::process::all_processes;
use serde_json::{Value, json};

use super::Fleet;
use crate::support::daemon::Daemon;
use crate::support::load::under_load_at;
use crate::support::{image, sample};

const DATABASES: [&str; 4] = ["postgres", "mariadb", "sqlite", "redis"];

/// The component `api`, which runs a database on a volume of the same name.
struct Bank<'a> {
    fleet: &'a Fleet,
    host: usize,
    database: &'a str,
}

impl<'a> Bank<'a> {
    fn deploy(fleet: &'a Fleet, database: &'a str, megabytes: u32) -> Self {
        let path = maelstrom_testing::root().join("tests/it/volumes/snapshots/bank.py");
        let script = path.display();
        let mut volumes = super::host_programs();
        volumes.push(format!("{script}:{script}:ro"));
        volumes.push(format!("{database}:/data"));
        // The shell remains the main process, which `escape_freezer` relies on.
        let command = format!("trap exit TERM; python3 '{script}' {database} {megabytes} & wait");
        let definition = json!({
            "entrypoint": ["sh", "-c", command], "volumes": volumes, "memory": "2GiB",
        });
        let host = fleet.deploy_with("api", &definition);
        fleet.ok(host, &format!("volume set {database} --every off "));
        Self {
            fleet,
            host,
            database,
        }
    }

    /// Returns the number of commits, or the application's error.
    fn get(&self, path: &str) -> Result<u64, String> {
        match self.fleet.node(self.host).ask("api", path) {
            (200, body) => Ok(body.parse().expect("a number")),
            (422, body) => Err(body),
            response => panic!("{path}: {response:?}\n{}", self.fleet.logs()),
        }
    }

    /// Runs `action` while clients commit through every node, and asserts that no request fails.
    fn under_load(&self, action: impl FnOnce()) {
        let ingresses: Vec<_> = self.fleet.running().map(|node| node.http).collect();
        // A second client keeps the database busy between the requests of the first.
        let mut failed = under_load_at("api", &ingresses.repeat(2), "/commit", action);
        failed.retain(|(status, _)| *status != 200);
        assert!(failed.is_empty(), "{failed:?}\n{}", self.fleet.logs());
    }

    /// Takes a snapshot under load and restores it. Returns the result of the consistency check.
    fn round_trip(&self) -> Result<(), String> {
        let Self {
            fleet,
            host,
            database,
        } = *self;
        let mut acknowledged = 0;
        self.under_load(|| {
            acknowledged = self.get("/commit").expect("a commit");
            fleet.ok(host, &format!("volume snapshot {database}"));
        });
        let last = self.get("/commit").expect("a commit");
        let snapshot = fleet.snapshots(host, database).remove(0);

        let start = Instant::now();
        fleet.ok(
            host,
            &format!("volume restore {database} --no-snapshot --yes"),
        );
        self.get("/")?;
        println!(
            "{database}: {} MB, frozen for {} ms, serving {:.1?} after the restore command",
            snapshot["bytes"].as_u64().expect("a size") / 1_000_000,
            snapshot["freeze_ms"],
            start.elapsed(),
        );
        self.check(acknowledged, last)
    }

    /// Checks a copy that was taken between the commits `acknowledged` and `last`.
    fn check(&self, acknowledged: u64, last: u64) -> Result<(), String> {
        self.fleet.await_ready("api");
        let commits = self.get("/check")?;
        assert!(commits < last, "the restore did not replace the data");
        if commits < acknowledged {
            return Err(format!("{commits} of {acknowledged} acknowledged commits"));
        }
        Ok(())
    }

    /// Disables the freeze without the daemon's knowledge: moves all of the container's processes
    /// except its idle main process to the root cgroup. Lasts until the container is replaced.
    fn escape_freezer(&self) {
        let engine = &self.fleet.machines.engines[self.host];
        let path = format!(
            "/containers/{}/json",
            engine.containers().expect("a list")[0]
        );
        let (_, body) = image::call_at(&engine.socket(), "GET", &path, "", b"").expect("Docker");
        let container: Value = serde_json::from_slice(&body).expect("JSON");
        let main = container["State"]["Pid"].to_string();
        let groups = std::fs::read_to_string(format!("/proc/{main}/cgroup")).expect("cgroups");
        let (root, prefix) = if groups.contains(":freezer:") {
            ("/sys/fs/cgroup/freezer", ":freezer:")
        } else {
            ("/sys/fs/cgroup", "0::")
        };
        let group = groups.lines().find_map(|line| line.split_once(prefix));
        let members = format!("{root}{}/cgroup.procs", group.expect("a cgroup").1);
        self.fleet.until("only the main process is left", || {
            let members = std::fs::read_to_string(&members).expect("a cgroup");
            for pid in members.lines().filter(|pid| *pid != main) {
                // The process may have exited.
                let _ = std::fs::write(format!("{root}/cgroup.procs"), pid);
            }
            members.trim() == main
        });
    }

    /// The negative control. The daemon detects the writes and refuses the snapshot, so this installs
    /// the staging copy that it rejected. Returns the result of the consistency check, or `Ok` if no
    /// copy was rejected.
    fn round_trip_without_freeze(&self) -> Result<(), String> {
        let Self {
            fleet,
            host,
            database,
        } = *self;
        self.escape_freezer();
        let private = fleet.volume_dir(host, database).with_file_name("maelstrom");
        let rejected = private.join("staging/data");
        let mut lock = None;
        let mut acknowledged = 0;
        self.under_load(|| {
            // An attempt succeeds if nothing happens to be written during its last pass, which is
            // common for Redis, because it only appends to a small file.
            for _ in 0..3 {
                acknowledged = self.get("/commit").expect("a commit");
                let (code, text) = fleet.run(host, &format!("volume snapshot {database}"));
                assert!(code == 0 || text.contains("files changed"), "{text}");
                // The lock keeps the daemon from deleting the unused copy, unless it already has.
                lock = Some(sample::lock(&private)).filter(|_| code != 0 && rejected.exists());
                if lock.is_some() {
                    break;
                }
            }
        });
        if lock.is_none() {
            return Ok(());
        }
        let last = self.get("/commit").expect("a commit");
        let copy = private.join("rejected");
        std::fs::rename(&rejected, &copy).expect("renamed");
        drop(lock);
        fleet.ok(host, "stop api");
        fleet.until("the database has stopped", || {
            fleet.machines.engines[host]
                .containers()
                .is_ok_and(|all| all.is_empty())
        });
        let live = fleet.volume_dir(host, database);
        std::fs::remove_dir_all(&live).expect("removed");
        std::fs::rename(copy, live).expect("renamed");
        fleet.ok(host, "start api");
        self.check(acknowledged, last)
    }

    /// Returns the first inconsistency within `rounds` unfrozen copies.
    fn corruption_without_freeze(&self, rounds: u32) -> Option<String> {
        let found = (1..=rounds).find_map(|round| {
            let error = self.round_trip_without_freeze().err()?;
            Some(format!("round {round}: {error}"))
        });
        println!("{} without the freeze: {found:?}", self.database);
        found
    }

    fn remove(self) {
        let Self {
            fleet,
            host,
            database,
        } = self;
        fleet.ok(host, "es rm api");
        fleet.ok(host, "comp rm api");
        fleet.ok(host, &format!("volume rm {database} --yes"));
        fleet.until("no instance is left", || {
            fleet.running().all(|node| node.instances().is_empty())
        });
    }
}

#[test]
#[ignore = "requires root, dockerd, restic and the Debian databases"]
fn snapshots_of_busy_databases_are_consistent() {
    let fleet = Fleet::start("databases", 1);
    for database in DATABASES {
        let bank = Bank::deploy(&fleet, database, 8);
        assert_eq!(bank.round_trip(), Ok(()), "{database}");
        bank.remove();
    }
}

#[test]
#[ignore = "requires root, dockerd and restic"]
fn without_the_freeze_a_snapshot_is_refused_and_its_copy_fails_the_check() {
    let fleet = Fleet::start("unfrozen", 1);
    let bank = Bank::deploy(&fleet, "sqlite", 32);
    let error = bank
        .corruption_without_freeze(10)
        .expect("an inconsistent copy");
    assert!(
        error.contains("their sum") || error.contains("malformed"),
        "{error}"
    );
}

/// Samples the peak RSS in KiB of the daemons' restic processes, until the result is dropped.
fn watch_restic(fleet: &Fleet) -> Arc<AtomicU64> {
    let daemons: BTreeSet<_> = fleet.running().map(Daemon::pid).collect();
    let peak = Arc::new(AtomicU64::new(0));
    let weak = Arc::downgrade(&peak);
    std::thread::spawn(move || {
        while let Some(peak) = weak.upgrade() {
            for process in all_processes().expect("/proc").flatten() {
                if let Ok(stat) = process.stat()
                    && stat.comm == "restic"
                    && daemons.contains(&stat.ppid.unsigned_abs())
                    && let Ok(status) = process.status()
                {
                    peak.fetch_max(status.vmhwm.unwrap_or(0), Ordering::Relaxed);
                }
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    peak
}

pub(super) fn parameter(name: &str, default: u32) -> u32 {
    std::env::var(name).map_or(default, |value| value.parse().expect(name))
}

#[test]
#[ignore = "requires root, dockerd, restic, the Debian databases and 10 GB of disk"]
fn benchmark_large_databases() {
    for database in DATABASES {
        // A new cluster, because the snapshots of a removed volume still take disk space.
        let fleet = Fleet::start("large", 3);
        let peak = watch_restic(&fleet);
        let bank = Bank::deploy(&fleet, database, parameter("SNAPSHOT_MB", 300));
        let rounds = parameter("SNAPSHOT_ROUNDS", 5);
        for _ in 0..rounds {
            assert_eq!(bank.round_trip(), Ok(()), "{database}");
        }
        let peak = peak.load(Ordering::Relaxed) / 1024;
        println!("{database}: {rounds} consistent restores, restic's peak RSS {peak} MiB");
        // Only reported, because log replay repairs some unfrozen copies.
        bank.corruption_without_freeze(rounds.min(3));
    }
}
