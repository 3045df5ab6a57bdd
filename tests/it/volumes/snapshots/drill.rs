//! A generated disaster drill. A project with Postgres, uploads and migrations goes through random
//! operations under writes, loses its host during the last one, and is restored as `status` advises.
//! [`faults`] has the drill with failover.
//!
//! `DRILL_FROM` is the first seed, and `DRILL_SEEDS` their number.

#![expect(clippy::print_stdout, reason = "tells how a failure came about")]

mod faults;

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use serde::Deserialize;
use serde_json::Value;

use super::Fleet;
use super::databases::parameter;
use crate::support::daemon::{http_post, try_exchange};
use crate::support::maelctl;
use crate::support::workstation::Workstation;

/// The time at which each order was acknowledged.
type Orders = BTreeMap<String, Wall>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Release,
    /// A release after which no snapshot arrives, so that the migration is lost.
    UnsavedRelease,
    Snapshot,
    Move,
    Sleep,
}

#[derive(Debug, Deserialize)]
struct Site {
    code: u32,
    schema: u32,
    schema_at_start: u32,
    rows: BTreeSet<String>,
    files: BTreeSet<String>,
}

struct Drill {
    fleet: Fleet,
    laptop: Workstation,
    code: u32,
    orders: Orders,
    customer: Option<(Arc<AtomicBool>, JoinHandle<Orders>)>,
}

impl Drill {
    fn new(fleet: Fleet) -> Self {
        let laptop = Workstation::new();
        laptop.write("compose.yaml", include_str!("drill.yaml"));
        laptop.write("drill.py", include_str!("drill.py"));
        Self {
            fleet,
            laptop,
            code: 0,
            orders: Orders::new(),
            customer: None,
        }
    }

    fn start_writes(&mut self) {
        let ingresses: Vec<_> = self.fleet.running().map(|node| node.http).collect();
        let is_over = Arc::new(AtomicBool::new(false));
        let flag = Arc::downgrade(&is_over);
        let customer = thread::spawn(move || {
            let mut orders = Orders::new();
            while flag.upgrade().is_some_and(|it| !it.load(Ordering::Relaxed)) {
                let id = format!("{:016x}", fastrand::u64(..));
                let request = http_post("/", "shop", "", &id);
                let stream = TcpStream::connect(ingresses[fastrand::usize(..ingresses.len())]);
                if let Ok((200, _)) = stream.and_then(|stream| try_exchange(stream, &request)) {
                    orders.insert(id, Clock::wall());
                }
                thread::sleep(Duration::from_millis(100));
            }
            orders
        });
        self.customer = Some((is_over, customer));
    }

    fn stop_writes(&mut self) {
        if let Some((is_over, customer)) = self.customer.take() {
            is_over.store(true, Ordering::Relaxed);
            self.orders.extend(customer.join().expect("orders"));
        }
    }

    fn home(&self) -> usize {
        let mut homes = BTreeSet::new();
        self.fleet.until("the nodes agree on the home", || {
            let views = self
                .fleet
                .running()
                .map(|node| node.get_json("/v1/components/shop-db"));
            homes = views
                .map(|view| view["home"]["node"].as_str().map(str::to_owned))
                .collect();
            homes.len() == 1
        });
        homes.pop_first().flatten().expect("a home")[1..]
            .parse()
            .expect("a number")
    }

    fn deploy(&mut self, via: usize, flags: &str) -> Child {
        self.code += 1;
        let mut command = self.laptop.command(&format!("deploy --yes{flags}"));
        command.env("MAEL_NODE", maelctl::address(self.fleet.node(via)));
        command.env("CODE", self.code.to_string());
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it runs")
    }

    /// Returns the client, if the operation is still in progress.
    fn begin(&mut self, operation: Operation, via: usize) -> Option<Child> {
        let home = self.home();
        println!("{operation:?} through n{via}, with the data on n{home}");
        match operation {
            Operation::Release => Some(self.deploy(via, "")),
            Operation::UnsavedRelease => {
                std::fs::write(self.fleet.restic_file(home, "hold-backup"), "").expect("a file");
                let client = self.deploy(via, " --no-snapshot");
                self.finish(client);
                None
            }
            Operation::Snapshot => Some(self.fleet.spawn(via, "volume snapshot shop_postgres")),
            Operation::Move => {
                let to = (home + 1 + via % 2) % 3;
                Some(
                    self.fleet
                        .spawn(via, &format!("volume move shop_postgres n{to} --yes")),
                )
            }
            Operation::Sleep => {
                self.stop_writes();
                self.fleet.until("the project sleeps", || {
                    self.fleet.node(home).instances().is_empty()
                });
                None
            }
        }
    }

    fn finish(&self, client: Child) {
        let output = client.wait_with_output().expect("a status");
        assert!(output.status.success(), "{output:?}\n{}", self.fleet.logs());
    }

    fn advised_command(&self, via: usize) -> Option<String> {
        let status = self.fleet.run(via, "status").1;
        let (_, rest) = status.split_once("`maelctl volume restore")?;
        Some(format!(
            "volume restore{} --yes --timeout 3m",
            rest.split('`').next()?
        ))
    }

    /// Follows the advice of `status`, and returns the time up to which no write may be missing.
    fn recover(&self, lost: usize) -> Wall {
        let via = (lost + 1) % 3;
        self.fleet.await_membership();
        let mut command = None;
        self.fleet.until("status advises a restore", || {
            command = self.advised_command(via);
            // A move may have completed just in time.
            command.is_some() || self.home() != lost
        });
        let Some(command) = command else {
            return Clock::wall();
        };
        let snapshots = self.fleet.snapshots(via, "shop_postgres");
        for it in &snapshots {
            println!("{} {} on {}", it["id"], it["trigger"], it["stored_on"]);
        }
        let plan = self.fleet.ok(via, &command);
        println!("{plan}");
        // The power cut may have come before the newest ones had reached another host.
        let lost = format!("n{lost}");
        let has_survived = |it: &&Value| {
            let mut places = it["stored_on"].as_array().expect("a list").iter();
            it["trigger"] != "restore" && places.any(|place| *place != lost)
        };
        // It may also have come between the two volumes of a recovery point.
        let used = snapshots.iter().filter(has_survived).take(2).find(|it| {
            plan.contains(&format!(
                ": snapshot {} (",
                it["id"].as_str().expect("an ID")
            ))
        });
        used.and_then(|it| Wall::parse(it["verified"].as_str()?))
            .expect("a recent snapshot")
    }

    fn site(&self, via: usize) -> Site {
        let (status, body) = self.fleet.node(via).ask("shop", "/");
        assert_eq!(status, 200, "{body}\n{}", self.fleet.logs());
        serde_json::from_str(&body).expect("JSON")
    }

    fn check_site(&self, via: usize, recovery_point: Wall) {
        let site = self.site(via);
        assert_eq!(&site.rows - &site.files, [].into(), "rows without files");
        // The migration of an interrupted release may have run without its code.
        assert!(
            site.code <= site.schema_at_start && site.schema <= self.code,
            "{site:?}"
        );
        for (id, _) in self.orders.iter().filter(|(_, at)| **at < recovery_point) {
            assert!(site.rows.contains(id), "order {id} is missing");
        }
        println!(
            "{} of {} orders, code {}, schema {}",
            site.rows.len(),
            self.orders.len(),
            site.code,
            site.schema
        );
    }
}

/// Deploys the project with `flags`, and takes it through random operations. Returns the operations
/// that it may go through.
fn begin_drill(
    drill: &mut Drill,
    flags: &str,
    sleeps: bool,
    below: &mut impl FnMut(usize) -> usize,
) -> Vec<Operation> {
    use Operation::{Move, Release, Sleep, Snapshot};
    let mut operations = vec![Release, Snapshot, Move];
    operations.extend(sleeps.then_some(Sleep));
    let idle = if sleeps { " --idle 5s" } else { "" };
    let first = drill.deploy(0, &format!("{flags}{idle}"));
    drill.finish(first);
    drill.start_writes();
    drill.fleet.until("the first release is saved", || {
        (0..3).all(|host| !drill.fleet.snapshots(host, "shop_postgres").is_empty())
    });
    for _ in 0..=below(3) {
        match drill.begin(operations[below(operations.len())], below(3)) {
            Some(client) => drill.finish(client),
            None => drill.start_writes(),
        }
        thread::sleep(Duration::from_millis(below(3000) as u64));
    }

    operations
}

fn run(seed: u32) {
    use Operation::{Release, UnsavedRelease};
    println!("seed {seed}");
    let mut rng = Rng::from_seed(seed.into());
    let mut below = |limit: usize| rng.below(limit as u64) as usize;
    let sleeps = below(3) > 0;
    let mut drill = Drill::new(Fleet::start(&format!("drill{seed}"), 3));
    let mut operations = begin_drill(&mut drill, "", sleeps, &mut below);
    operations.push(UnsavedRelease);
    let last = operations[below(operations.len())];
    let client = drill.begin(last, below(3));
    let limit = if last == Release { 15_000 } else { 6000 };
    thread::sleep(Duration::from_millis(below(limit) as u64));
    let lost = drill.home();
    drill.fleet.power_off(lost);
    let log = std::fs::read_to_string(drill.fleet.data_dir(lost).join("daemon.log"));
    for line in log.expect("a log").lines().filter(|it| it.contains("WARN")) {
        println!("{line}");
    }
    if last == UnsavedRelease {
        drill.fleet.release(lost, "backup");
    }
    if let Some(mut client) = client {
        _ = client.kill();
        _ = client.wait();
    }
    let recovery_point = drill.recover(lost);
    drill.stop_writes();
    assert!(!drill.orders.is_empty());
    drill.check_site((lost + 1) % 3, recovery_point);

    // The engine outlives this power cut, and may have completed a start that was under way.
    drill.fleet.machines.engines[lost].clear();
    drill.fleet.boot(lost);
    for _ in 0..50 {
        let running = drill.fleet.machines.engines[lost]
            .containers()
            .expect("a list");
        assert!(
            running.is_empty(),
            "a second copy runs\n{}",
            drill.fleet.logs()
        );
        thread::sleep(Duration::from_millis(200));
    }
    drill.fleet.await_membership();
    drill.check_site(lost, recovery_point);
}

#[test]
#[ignore = "requires root, dockerd, restic and the Debian databases"]
fn a_project_survives_a_power_cut_at_a_random_moment() {
    let first = parameter("DRILL_FROM", 1);
    (first..first + parameter("DRILL_SEEDS", 2)).for_each(run);
}
