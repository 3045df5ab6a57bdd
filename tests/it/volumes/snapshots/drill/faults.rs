//! The drill with failover: one fault or two hit a project that is ready, and nobody runs a command.
//!
//! At most one host may run the project, and what `status` has promised before a fault must come true.
//! Consecutive seeds go through all faults and pairs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use serde_json::json;

use super::{Drill, Fleet, begin_drill, parameter};
use crate::support::disk::SmallDisk;
use crate::support::engine::IMAGE;
use crate::support::image_registry::ImageRegistry;
use crate::support::netns::SWITCH;
use crate::support::workstation::assert_has;

const LEASE: Duration = Duration::from_secs(60);

/// By then, a home has either freed itself or lost its lease.
const SETTLED: Duration = Duration::from_secs(75);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    DeadRegistry,
    CordonedStandbys,
    BrokenStandby,
    DeadVolumes,
    HungDocker,
    DeadDocker,
    FullDisk,
    DeadDaemon,
    Partition,
    PowerCut,
    SecondPowerCut,
}

use Fault::{
    BrokenStandby, CordonedStandbys, DeadDaemon, DeadDocker, DeadRegistry, DeadVolumes, FullDisk,
    HungDocker, Partition, PowerCut, SecondPowerCut,
};

/// Each fault alone, and each pair that a host can have.
fn combinations() -> Vec<Vec<Fault>> {
    let elsewhere = [DeadRegistry, CordonedStandbys, BrokenStandby];
    let on_the_home = [
        DeadVolumes,
        HungDocker,
        DeadDocker,
        FullDisk,
        DeadDaemon,
        Partition,
    ];
    let power_cuts = [PowerCut, SecondPowerCut];
    let faults = [&elsewhere[..], &on_the_home, &power_cuts].concat();

    let mut all = Vec::new();
    for (index, &first) in faults.iter().enumerate() {
        all.push(vec![first]);
        for &second in &faults[index + 1..] {
            let is_possible = (first, second) != (HungDocker, DeadDocker)
                && (!power_cuts.contains(&second) || elsewhere.contains(&first));
            if is_possible {
                all.push(vec![first, second]);
            }
        }
    }
    all
}

/// Watches the hosts' process tables, because their Docker may not respond.
struct CopyWatch {
    stop: SyncSender<()>,
    thread: JoinHandle<Option<BTreeSet<usize>>>,
}

impl CopyWatch {
    fn start(fleet: &Fleet) -> Self {
        let volume_dirs = volume_dirs(fleet);
        let (stop, stopped) = sync_channel(1);
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout)
            {
                let hosts = hosts_with_a_copy(&volume_dirs);
                if hosts.len() > 1 {
                    return Some(hosts);
                }
            }
            None
        });
        Self { stop, thread }
    }

    /// Returns the hosts that have run the project at the same time, if any have.
    fn finish(self) -> Option<BTreeSet<usize>> {
        drop(self.stop);
        self.thread.join().expect("the watch")
    }
}

/// For each host, the end of the path of its volumes. A mount table omits what precedes a mount point.
fn volume_dirs(fleet: &Fleet) -> Vec<String> {
    let end = |dir: PathBuf| {
        let depth = dir.components().count();
        let end: PathBuf = dir.components().skip(depth - 4).collect();
        end.display().to_string()
    };
    let engines = fleet.machines.engines.iter();
    engines.map(|engine| end(engine.volumes())).collect()
}

/// The hosts on which Redis, Postgres or the web service has a volume mounted.
fn hosts_with_a_copy(volume_dirs: &[String]) -> BTreeSet<usize> {
    let mut hosts = BTreeSet::new();
    for process in fs::read_dir("/proc").expect("a process table").flatten() {
        let read = |file| fs::read_to_string(process.path().join(file)).unwrap_or_default();
        if ["redis-server", "postgres", "python3"].contains(&read("comm").trim()) {
            let mounts = read("mountinfo");
            hosts.extend(volume_dirs.iter().position(|dir| mounts.contains(dir)));
        }
    }
    hosts
}

/// A project that is ready to fail over from `home`.
struct Scene {
    /// The disks that fail, by host. They are repaired before the hosts go.
    failed_disks: BTreeMap<usize, SmallDisk>,
    drill: Drill,
    registry: Option<ImageRegistry>,
    home: usize,
    standbys: [usize; 2],
}

impl Scene {
    fn set_up(seed: u32, is_asleep: bool, below: &mut impl FnMut(usize) -> usize) -> Self {
        let mut fleet = Fleet::powered_off(&format!("lease{seed}"), 3);
        for host in 0..3 {
            fleet.mount_disk(fleet.data_dir(host), "400m");
        }
        fleet.boot_all();

        // A stock Redis overwrites its environment, and has no `init` above it. No host has its image.
        let registry = ImageRegistry::start(SWITCH, None);
        let image = format!("{}/redis:1", registry.address);
        fleet.machines.docker(0, &format!("tag {IMAGE} {image}"));
        fleet.machines.docker(0, &format!("push {image}"));
        fleet.machines.docker(0, &format!("rmi {image}"));
        let mounts = ["/usr", "/lib", "/lib64"].map(|dir| format!("{dir}:{dir}:ro"));
        let redis = json!({
            "services": {"redis": {
                "image": image,
                "entrypoint": ["/usr/bin/redis-server", "--dir", "/data", "--appendonly", "yes"],
                "volumes": ([&mounts[..], &["redis:/data".to_owned()]].concat()),
            }},
            "volumes": {"redis": {}},
        });

        let mut drill = Drill::new(fleet);
        drill
            .laptop
            .write("compose.override.yaml", &redis.to_string());
        let sleeps = is_asleep || below(2) > 0;
        begin_drill(&mut drill, " --failover 1m", sleeps, below);

        if is_asleep {
            drill.stop_writes();
            drill.fleet.await_failover("asleep and saved");
        } else {
            thread::sleep(Duration::from_millis(below(20_000) as u64));
            drill.fleet.await_failover("loses at most");
        }

        let home = drill.home();
        let running = hosts_with_a_copy(&volume_dirs(&drill.fleet));
        assert_eq!(running, (!is_asleep).then_some(home).into_iter().collect());
        Self {
            failed_disks: BTreeMap::new(),
            drill,
            registry: Some(registry),
            home,
            standbys: [(home + 1) % 3, (home + 2) % 3],
        }
    }

    /// Whether `status` says that the project needs no command, and its words.
    fn promise(&self) -> (bool, String) {
        let node = self.drill.fleet.node(self.standbys[0]);
        let failover = &node.get_json("/v1/projects/shop")["failover"];
        (failover["ready"] == true, failover["text"].to_string())
    }

    fn status(&self) -> String {
        let screen = self.drill.fleet.run(self.standbys[0], "status").1;
        screen.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn has_moved(&self) -> bool {
        let node = self.drill.fleet.node(self.standbys[0]);
        node.get_json("/v1/components/shop-db")["home"]["node"] != format!("n{}", self.home)
    }

    fn serves(&self) -> bool {
        self.drill.fleet.node(self.standbys[0]).get("shop") == 200
    }

    fn inject(&mut self, fault: Fault) {
        let fleet = &mut self.drill.fleet;
        let home = self.home;
        match fault {
            DeadRegistry => self.registry = None,
            CordonedStandbys => {
                for host in self.standbys {
                    fleet.ok(host, &format!("node cordon n{host}"));
                }
                fleet.await_failover("cordoned");
            }
            BrokenStandby | DeadVolumes => {
                let host = if fault == DeadVolumes {
                    home
                } else {
                    self.standbys[1]
                };
                self.failed_disks.insert(host, fleet.break_volumes(host));
            }
            HungDocker => fleet.machines.engines[home].signal("STOP"),
            DeadDocker => fleet.machines.engines[home].stop(),
            FullDisk => _ = fleet.disks[home].fill(),
            DeadDaemon => fleet.kill_daemon(home),
            Partition => fleet.machines.hosts.split(&[home], &self.standbys),
            PowerCut => fleet.power_off(home),
            SecondPowerCut => {
                fleet.power_off(home);
                fleet.boot_all();
                fleet.power_off(home);
            }
        }
    }

    fn repair(&mut self, fault: Fault) {
        let fleet = &mut self.drill.fleet;
        let home = self.home;
        match fault {
            DeadRegistry | DeadDaemon | PowerCut | SecondPowerCut => {}
            BrokenStandby | DeadVolumes => self.failed_disks.clear(),
            CordonedStandbys => {
                for host in self.standbys {
                    fleet.ok(host, &format!("node uncordon n{host}"));
                }
            }
            HungDocker => fleet.machines.engines[home].signal("CONT"),
            DeadDocker => fleet.machines.engines[home].begin().expect("an engine"),
            FullDisk => fs::remove_file(fleet.data_dir(home).join("ballast")).expect("a file"),
            Partition => fleet.machines.hosts.heal(),
        }
    }

    /// Waits until the project serves for good, on its home or elsewhere.
    fn await_promise(&self, since: Instant) {
        let mut is_kept = false;
        while !is_kept {
            is_kept = self.serves() && (self.has_moved() || since.elapsed() > SETTLED);

            let status = self.status();
            assert!(
                since.elapsed() < 4 * LEASE,
                "the promise is broken: {status}\n{}",
                self.drill.fleet.logs()
            );
            assert!(
                !(status.contains("No command is needed") && status.contains("volume restore")),
                "{status}"
            );
            thread::sleep(Duration::from_secs(1));
        }
    }

    /// Checks that the writes which are missing are within the promise. Returns when the first was made.
    fn check_loss(&self, may_lose: bool) -> Wall {
        let site = self.drill.site(self.standbys[0]);
        let orders = self.drill.orders.iter();
        let missing = orders.filter(|(id, _)| !site.rows.contains(*id));
        let missing: BTreeSet<_> = missing.map(|(_, at)| *at).collect();

        let period = missing.last().zip(missing.first());
        let period = period.map(|(last, first)| last.since(*first));
        println!("lost {} orders of {period:?}", missing.len());
        assert!(period <= may_lose.then_some(LEASE));
        missing.first().copied().unwrap_or(Wall(u64::MAX))
    }

    /// Checks what the old home makes of its copy, once it is back.
    fn check_old_copy(&self, faults: &[Fault], is_asleep: bool) {
        let fleet = &self.drill.fleet;
        let events = fleet.ok(self.standbys[0], "events");
        assert_eq!(events.matches("with recovery point").count(), 1, "{events}");

        fleet.until("the old home has ended its lease", || {
            !fleet.data_dir(self.home).join("leases/shop").exists()
        });

        let is_diverged = || fleet.run(self.home, "status").1.contains("diverged copy");
        // Its images are still there, also without the registry.
        let back = format!("volume move shop_postgres n{} --yes", self.home);
        let accepts = || fleet.run(self.standbys[0], &back).0 == 0;

        let is_unreachable = |fault| matches!(fault, &(DeadDaemon | Partition | PowerCut));
        if !is_asleep {
            fleet.until("the old copy is reported", is_diverged);
        } else if faults.iter().any(is_unreachable) {
            fleet.until("the old home accepts the project", accepts);
            let events = fleet.ok(self.home, "events");
            assert!(!events.contains("diverged"), "{events}");
        } else {
            // A visitor may have reached the home, which cannot know what its Docker then started.
            fleet.until("the old copy is judged", || is_diverged() || accepts());
        }
    }
}

fn run(seed: u32, faults: &[Fault], is_asleep: bool) {
    println!("seed {seed}: {faults:?}, asleep: {is_asleep}");
    let mut rng = Rng::from_seed(seed.into());
    let mut below = |limit: usize| rng.below(limit as u64) as usize;
    let mut scene = Scene::set_up(seed, is_asleep, &mut below);
    let watch = CopyWatch::start(&scene.drill.fleet);

    // A second fault comes at once, or while the nodes are dealing with the first.
    let first_hit_at = Instant::now();
    let mut is_promised = false;
    for (index, &fault) in faults.iter().enumerate() {
        if index > 0 && below(2) == 0 {
            thread::sleep(Duration::from_secs(below(50) as u64));
        }
        let text;
        (is_promised, text) = scene.promise();
        println!("{fault:?} after {text}");
        scene.inject(fault);
    }
    let hit_at = Instant::now();

    if is_promised {
        if !is_asleep && matches!(faults, [DeadDaemon | Partition | PowerCut]) {
            let fleet = &scene.drill.fleet;
            fleet.until("status says that the operator can wait", || {
                scene.status().contains("No command is needed for shop")
            });
        }

        scene.await_promise(hit_at);
        assert!(is_asleep || first_hit_at.elapsed() > LEASE);
        println!(
            "serves after {:.0?}, moved: {}",
            hit_at.elapsed(),
            scene.has_moved()
        );
    } else {
        thread::sleep(SETTLED);
        let status = scene.status();
        assert_has(&status, &["Failover of shop: not ready"]);
        assert!(!status.contains("No command is needed"), "{status}");
    }

    if scene.has_moved() && faults.contains(&Partition) {
        scene.drill.fleet.until("status names the old copy", || {
            scene.status().contains("was restored on another node")
        });
    }

    for &fault in faults {
        scene.repair(fault);
    }
    scene.drill.fleet.boot_all();
    scene
        .drill
        .fleet
        .until("the site serves", || scene.serves());
    scene.drill.stop_writes();

    let has_moved = scene.has_moved();
    let first_lost = scene.check_loss(has_moved && !is_asleep);
    scene.drill.check_site(scene.home, first_lost);
    if has_moved {
        scene.check_old_copy(faults, is_asleep);
    }
    assert_eq!(watch.finish(), None, "{}", scene.drill.fleet.logs());
}

#[test]
#[ignore = "requires root, dockerd, docker-registry, restic and the Debian databases"]
fn a_project_leaves_a_host_that_is_cut_off_while_its_docker_hangs() {
    run(1000, &[Partition, HungDocker], false);
}

#[test]
#[ignore = "requires root, dockerd, docker-registry, restic and the Debian databases"]
fn failover_keeps_its_promise_through_one_fault_or_two() {
    let all = combinations();
    let first = parameter("DRILL_FROM", 29);
    for seed in first..first + parameter("DRILL_SEEDS", 1) {
        let is_asleep = (seed + seed / all.len() as u32).is_multiple_of(3);
        run(seed, &all[seed as usize % all.len()], is_asleep);
    }
}
