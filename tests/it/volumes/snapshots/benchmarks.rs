//! The cost of snapshots and restores of large volumes, with and without reflinks. `scripts/bench
//! snapshots` runs these. The repository is on the same node, but on another file system.

#![expect(clippy::print_stdout, reason = "reports measurements")]

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;

use super::Fleet;
use super::databases::parameter;
use super::projects::file;
use crate::support::daemon::Daemon;
use crate::support::maelctl;
use crate::support::workstation::outcome;

const POSTGRES: &str = "chown postgres /data
exec setpriv --reuid postgres --regid postgres --clear-groups sh -ec '
[ -d /data/pg ] || initdb --no-sync --data-checksums -A trust /data/pg
rm -f /data/pg/postmaster.pid
exec postgres -D /data/pg -h 0.0.0.0 -k /dev/shm -c log_checkpoints=off'";

fn file_systems() -> Vec<String> {
    let kinds = std::env::var("SNAPSHOT_FS").unwrap_or_else(|_| "ext4 xfs".to_owned());
    kinds.split(' ').map(str::to_owned).collect()
}

fn start(kind: &str, gigabytes: u32) -> Fleet {
    let mut fleet = Fleet::powered_off("cost", 1);
    fleet.format_volumes(0, kind, &format!("{gigabytes}G"));
    fleet.boot_all();
    fleet
}

/// The CPU time of a daemon and of the programs that it has run.
fn cpu_seconds(daemon: &Daemon) -> f64 {
    let process = procfs::process::Process::new(daemon.pid().cast_signed());
    let stat = process.and_then(|it| it.stat()).expect("a process");
    let ticks = stat.utime + stat.stime + (stat.cutime + stat.cstime).unsigned_abs();
    ticks as f64 / procfs::ticks_per_second() as f64
}

/// Runs a command, and reports its duration, the CPU time of the daemon and restic, and the peak
/// of the space that the volumes' file system uses beyond the volume's files.
fn measure(fleet: &Fleet, label: &str, line: &str) {
    let live = fleet.volume_dir(0, "data");
    let used = || {
        let disk = rustix::fs::statvfs(&live).expect("a file system");
        (disk.f_blocks - disk.f_bfree) * disk.f_frsize
    };
    let cpu = || cpu_seconds(fleet.node(0));
    let start = Instant::now();
    let cpu_before = cpu();
    let mut peak = 0;
    let mut client = fleet.spawn(0, line);
    while client.try_wait().expect("a child").is_none() {
        peak = peak.max(used());
        std::thread::sleep(Duration::from_millis(200));
    }
    let output = client.wait_with_output().expect("a status");
    assert!(output.status.success(), "{output:?}");
    let time = start.elapsed();
    let cpu = cpu() - cpu_before;
    let snapshot = fleet.snapshots(0, "data").remove(0);
    let size = snapshot["bytes"].as_u64().expect("a size");
    println!(
        "{label}: {time:.0?}, CPU {cpu:.0} s, volume {} MB, extra disk {} MB, last freeze {} ms",
        size / 1_000_000,
        peak.saturating_sub(size) / 1_000_000,
        snapshot["freeze_ms"],
    );
}

/// Deploys `db` with the tables of pgbench on the volume `data`. Returns its host.
fn deploy_postgres(fleet: &Fleet, gigabytes: u32) -> usize {
    let mut volumes = super::host_programs();
    volumes.push("data:/data".to_owned());
    let definition = json!({
        "entrypoint": ["sh", "-c", POSTGRES], "volumes": volumes, "memory": "8GiB",
        "env": {"PATH": super::postgres_path(), "PGHOST": "127.0.0.1", "PGUSER": "postgres"},
        "port": 5432, "health": {"command": ["pg_isready"], "interval": "30s"},
        "stop": {"signal": "SIGINT"}, "start_timeout": "10m",
    });
    let host = fleet.deploy_with("db", &definition);
    // The limit is raised so that a long freeze is reported as a number.
    fleet.ok(host, "volume set data --every off --max-freeze 5m");
    // A unit of scale takes 15.7 MB.
    run_in_postgres(fleet, &format!("pgbench -qi -I dtgp -s {}", gigabytes * 64));
    host
}

fn exec(fleet: &Fleet, command: &str) -> Command {
    let line = format!("exec db -- {command}");
    let words: Vec<_> = line.split(' ').collect();
    maelctl::command(&maelctl::address(fleet.node(0)), &words)
}

fn run_in_postgres(fleet: &Fleet, command: &str) {
    let (code, text) = outcome(&mut exec(fleet, command));
    assert_eq!(code, 0, "{command}: {text}");
}

/// Runs `action` while Postgres gets 200 transactions per second, until it stops.
fn under_load<T>(fleet: &Fleet, action: impl FnOnce() -> T) -> T {
    let mut pgbench = exec(fleet, "pgbench -n -c 4 -R 200 -T 86400");
    pgbench.stdout(Stdio::null()).stderr(Stdio::null());
    let mut load = pgbench.spawn().expect("maelctl");
    std::thread::sleep(Duration::from_secs(10));
    assert!(
        load.try_wait().expect("a child").is_none(),
        "the load has ended"
    );

    let result = action();
    load.kill().expect("a process");
    load.wait().expect("a status");
    result
}

#[test]
#[ignore = "requires root, dockerd, restic, XFS, Postgres and 40 GB of disk"]
fn benchmark_busy_postgres() {
    let gigabytes = parameter("SNAPSHOT_GB", 10);
    for kind in file_systems() {
        let fleet = start(&kind, 3 * gigabytes + 10);
        deploy_postgres(&fleet, gigabytes);
        for round in 1..=parameter("SNAPSHOT_ROUNDS", 10) {
            let label = format!("{kind}, Postgres at 200 tps, snapshot {round}");
            under_load(&fleet, || {
                rustix::fs::sync();
                std::fs::write("/proc/sys/vm/drop_caches", "1").expect("a cold cache");
                measure(&fleet, &label, "volume snapshot data");
            });
        }

        let label = format!("{kind}, Postgres, restore");
        measure(
            &fleet,
            &label,
            "volume restore data --no-snapshot --yes --timeout 20m",
        );
        run_in_postgres(&fleet, "pg_amcheck --install-missing postgres");
        println!("{kind}, Postgres: pg_amcheck passed");
    }
}

/// The time for which a command leaves Postgres without a ready instance.
fn outage(fleet: &Fleet, line: &str) -> Duration {
    let is_ready = || {
        fleet
            .node(0)
            .instances()
            .iter()
            .any(|it| it["state"] == "ready")
    };
    let mut client = fleet.spawn(0, line);
    let mut total = Duration::ZERO;
    let mut last = Instant::now();
    loop {
        std::thread::sleep(Duration::from_millis(50));
        let has_ended = client.try_wait().expect("a child").is_some();
        let is_up = is_ready();
        let step = std::mem::replace(&mut last, Instant::now()).elapsed();
        if !is_up {
            total += step;
        } else if has_ended {
            let output = client.wait_with_output().expect("a status");
            assert!(output.status.success(), "{output:?}");
            return total;
        }
    }
}

#[test]
#[ignore = "requires root, dockerd, restic, Postgres and 30 GB of disk"]
fn benchmark_postgres_outages() {
    let fleet = Fleet::start("outages", 2);
    let host = deploy_postgres(&fleet, parameter("SNAPSHOT_GB", 3));
    run_in_postgres(&fleet, "psql -c checkpoint");
    under_load(&fleet, || fleet.snapshot(host, "data"));
    let freeze = &fleet.snapshots(host, "data")[0]["freeze_ms"];
    println!("Postgres at 200 tps, snapshot: frozen for {freeze} ms");

    for line in [
        "restart db --yes".to_owned(),
        format!("volume move data n{} --yes", 1 - host),
        "volume restore data --yes --timeout 20m".to_owned(),
    ] {
        let time = under_load(&fleet, || outage(&fleet, &line));
        println!("Postgres at 200 tps, {line}: not ready for {time:.1?}");
    }
}

#[test]
#[ignore = "requires root, dockerd, restic and XFS"]
fn benchmark_many_files() {
    let count = parameter("SNAPSHOT_FILES", 300_000);
    for kind in file_systems() {
        let fleet = start(&kind, 20);
        // The application keeps appending to one file, so that a freeze is needed.
        let env = json!({"BIND": "0.0.0.0", "WITNESS": "/data/lines"});
        fleet.deploy_with("db", &json!({"volumes": ["data:/data"], "env": env}));
        fleet.ok(0, "volume set data --every off --max-freeze 5m");
        let dir = fleet.volume_dir(0, "data");
        let path = |file: u32| dir.join(format!("{}/{file}", file / 1000));
        for file in 0..count {
            std::fs::create_dir_all(path(file).with_file_name("")).expect("a directory");
            std::fs::write(path(file), file.to_string()).expect("a file");
            let idle = std::fs::File::open(path(file)).expect("a file");
            idle.set_modified(std::time::UNIX_EPOCH).expect("a time");
        }
        for (step, line) in [
            ("snapshot 1", "volume snapshot data"),
            ("snapshot 2", "volume snapshot data"),
            ("restore", "volume restore data --no-snapshot --yes"),
        ] {
            measure(&fleet, &format!("{kind}, {count} idle files, {step}"), line);
        }
        for file in 0..count {
            let content = std::fs::read_to_string(path(file));
            assert_eq!(content.expect("a file"), file.to_string());
        }
    }
}

/// The steady cost of a project with failover, most of which is restic's key derivation.
#[test]
#[ignore = "a benchmark; requires root, dockerd and restic"]
fn benchmark_small_project() {
    const ROUNDS: u32 = 8;
    let fleet = Fleet::start("small", 3);
    let volumes = ["rows", "files", "cache"];
    let mounts = volumes.map(|name| format!("{name}:/{name}"));
    let home = fleet.deploy_with("app", &json!({"volumes": mounts}));
    let cpu = || -> f64 { fleet.running().map(cpu_seconds).sum() };
    fleet.snapshot(home, "rows");
    let before = cpu();
    for round in 0..ROUNDS {
        for volume in volumes {
            fleet.write(home, volume, &round.to_string());
        }
        fleet.ok(home, "volume snapshot rows");
    }
    let each = (cpu() - before) / f64::from(ROUNDS);
    println!("three small volumes: {each:.1} CPU-seconds per snapshot, on all three nodes");
}

/// The steady cost of `FAILOVER_PROJECTS` projects with `FAILOVER_MB` each on one node, and the time
/// after which each serves again when that node loses power.
#[test]
#[ignore = "a benchmark; requires root, dockerd and restic"]
fn benchmark_failover() {
    /// Two rounds of snapshots.
    const STEADY: Duration = Duration::from_mins(4);
    let mut fleet = Fleet::start("takeover", 3);
    let projects = (0..parameter("FAILOVER_PROJECTS", 10)).map(|number| format!("p{number}"));
    let mut projects: Vec<_> = projects.collect();
    let mut data = vec![0; parameter("FAILOVER_MB", 10) as usize * 1_000_000];
    let cordon = |verb: &str| ["n1", "n2"].map(|node| fleet.ok(0, &format!("node {verb} {node}")));
    cordon("cordon");
    for project in &projects {
        super::projects::deploy(&fleet, &file(project), "--failover 5m");
        fastrand::fill(&mut data);
        let dir = fleet.volume_dir(0, &format!("{project}_files"));
        std::fs::write(dir.join("data"), &data).expect("a file");
    }
    cordon("uncordon");
    let change_all = |text: &str| {
        for project in &projects {
            fleet.write(0, &format!("{project}_rows"), text);
        }
    };
    let is_ready = |project: &String| {
        fleet.node(1).get_json(&format!("/v1/projects/{project}"))["failover"]["ready"] == true
    };
    fleet.until("all are ready", || projects.iter().all(is_ready));
    // The first round uploads the data.
    change_all("first");
    std::thread::sleep(STEADY / 2);

    let cpu = || -> f64 { fleet.running().map(cpu_seconds).sum() };
    let before = cpu();
    let start = Instant::now();
    while start.elapsed() < STEADY {
        change_all(&format!("{:?}", start.elapsed()));
        std::thread::sleep(Duration::from_secs(5));
    }
    let cores = (cpu() - before) / start.elapsed().as_secs_f64();
    println!("steady state: {cores:.2} cores, on all three nodes");
    assert!(projects.iter().all(is_ready), "{}", fleet.logs());

    fleet.power_off(0);
    let lost_at = Instant::now();
    let timeout = Duration::from_mins(15);
    fleet.cluster.until_within(timeout, "all serve", || {
        projects.retain(|project| {
            let view = fleet
                .node(1)
                .get_json(&format!("/v1/components/{project}-web"));
            let has_moved = view["home"]["node"] != "n0";
            let serves = has_moved && fleet.node(1).get(&format!("{project}-web")) == 200;
            if serves {
                println!("{project} serves after {:.0?}", lost_at.elapsed());
            }
            !serves
        });
        projects.is_empty()
    });
}

/// The time from a power cut to the first response of a sleeping project, for which a visitor waits.
#[test]
#[ignore = "a benchmark; requires root, dockerd and restic"]
fn benchmark_sleeping_takeover() {
    for megabytes in [0, 100] {
        let mut fleet = Fleet::start(&format!("asleep{megabytes}"), 3);
        super::projects::deploy(&fleet, &file("shop"), "--failover 5m --idle 5s");
        let home = fleet.await_ready("shop-db");
        let mut data = vec![0; megabytes * 1_000_000];
        fastrand::fill(&mut data);
        std::fs::write(fleet.volume_dir(home, "shop_files").join("data"), &data).expect("a file");
        fleet.write(home, "shop_rows", "last");
        fleet.await_failover("asleep and saved");

        // Peers notice a process that dies, but not a host.
        let peers = [(home + 1) % 3, (home + 2) % 3];
        fleet.machines.hosts.split(&[home], &peers);
        fleet.power_off(home);
        let lost_at = Instant::now();

        let mut requests = 1;
        while fleet.node(peers[0]).get("shop-web") != 200 {
            requests += 1;
            assert!(requests < 10, "{}", fleet.logs());
        }
        println!(
            "{megabytes} MB: request {requests} is served after {:.1?}",
            lost_at.elapsed()
        );
        assert_eq!(fleet.read(peers[0], "shop-db"), "last");
    }
}
