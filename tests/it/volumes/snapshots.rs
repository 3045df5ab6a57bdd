//! System tests of volume snapshots and restores, and their harness: hosts with separate Docker
//! engines that can lose power or their disk. They require root, `dockerd` and `restic`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, count};
use crate::support::components::{container_with, host_programs};
use crate::support::daemon::{Daemon, TEST_TIMEOUT};
use crate::support::disk::SmallDisk;
use crate::support::machines::DockerHosts;
use crate::support::maelctl;

mod benchmarks;
mod capacity;
mod crashes;
mod databases;
mod drain;
mod drill;
mod failover;
mod fencing;
mod freeze;
mod maintenance;
mod moves;
mod offsite;
mod online_backup;
mod pitr;
mod projects;
mod release_crashes;
mod releases;
mod replication;
mod restore;
mod second_writers;
mod shop;
mod status;

/// Runs restic after logging its subcommand. The file `hold-SUBCOMMAND` delays that subcommand, and
/// `fail-SUBCOMMAND` makes it fail.
const RESTIC: &str = r#"#!/bin/sh
dir=${0%/*}
echo "$2" >>"$dir/log"
[ ! -e "$dir/fail-$2" ] || { echo "injected failure" >&2; exit 1; }
while [ -e "$dir/hold-$2" ]; do touch "$dir/held"; sleep 0.1; done
kill -0 $PPID && PATH=${PATH#*:} exec restic "$@"
"#;

/// A `PATH` for a container with [`host_programs`] that includes the server programs of Postgres.
fn postgres_path() -> String {
    let versions = std::fs::read_dir("/usr/lib/postgresql").expect("Postgres");
    let newest = versions.flatten().map(|entry| entry.path()).max();
    format!("{}/bin:/usr/bin:/bin", newest.expect("a version").display())
}

/// A cluster on the hosts `n0`, `n1`, ..., with their engines and disks.
struct Fleet {
    // Fields are dropped in this order.
    cluster: Cluster,
    disks: Vec<SmallDisk>,
    machines: DockerHosts,
    dir: tempfile::TempDir,
}

impl Fleet {
    /// Starts a cluster with default settings. `test` must be unique and short, because it is part
    /// of Unix socket paths.
    fn start(test: &str, hosts: u8) -> Self {
        let mut fleet = Self::powered_off(test, hosts);
        fleet.boot_all();
        fleet
    }

    /// Starts only the Docker engines.
    fn powered_off(test: &str, hosts: u8) -> Self {
        let mut fleet = Self {
            cluster: Cluster::empty(),
            disks: Vec::new(),
            machines: DockerHosts::start(test, hosts),
            dir: tempfile::tempdir().expect("a directory"),
        };
        let socket = fleet.machines.socket_template();
        fleet.cluster.runtime = "docker";
        fleet.cluster.flags = vec![
            "--docker-host".into(),
            socket,
            "--log".into(),
            "info".into(),
        ];
        for (host, site) in fleet.machines.hosts.sites().into_iter().enumerate() {
            let dir = fleet.data_dir(host);
            fleet.cluster.add_host(dir, site);
        }
        fleet
    }

    /// Boots the hosts that are off and waits until all nodes see each other.
    fn boot_all(&mut self) {
        for host in 0..self.machines.engines.len() {
            if self.cluster.on_host(host).is_none() {
                self.boot(host);
            }
        }
        self.await_membership();
    }

    /// Starts the daemon and waits for its API. It joins the first running node, if there is one.
    fn boot(&mut self, host: usize) {
        self.boot_with(host, |_| {});
    }

    /// Like [`Self::boot`], after `change` has modified the daemon's command.
    fn boot_with(&mut self, host: usize, change: impl FnOnce(&mut Command)) {
        let restic = self.restic_file(host, "restic");
        if !restic.exists() {
            std::fs::create_dir(restic.with_file_name("")).expect("a directory");
            std::fs::write(&restic, RESTIC).expect("a script");
            std::fs::set_permissions(&restic, std::fs::Permissions::from_mode(0o755))
                .expect("a mode");
        }
        let path = std::env::var("PATH").expect("a PATH");
        let path = format!("{}:{path}", restic.parent().expect("a directory").display());
        self.cluster
            .boot(host, |command| change(command.env("PATH", &path)));
    }

    /// Sends SIGKILL to the daemon. Its containers keep running.
    fn kill_daemon(&mut self, host: usize) {
        self.cluster.take(host).map(Daemon::kill_9);
    }

    /// Sends SIGKILL to the daemon and all containers.
    fn power_off(&mut self, host: usize) {
        self.kill_daemon(host);
        self.machines.engines[host].clear();
    }

    /// Powers a host off and deletes its data directory and volumes. Only the test image remains.
    fn destroy_disk(&mut self, host: usize) {
        self.power_off(host);
        let engine = &self.machines.engines[host];
        engine.call("POST", "/containers/prune", None);
        for entry in engine.volumes().read_dir().expect("a directory").flatten() {
            if entry.path().join("_data").exists() {
                let path = format!("/volumes/{}", entry.file_name().display());
                engine.call("DELETE", &path, None);
            }
        }
        // Retry, because an orphaned restic process may still be writing.
        let dir = self.data_dir(host);
        self.until("the data directory is deleted", || {
            std::fs::remove_dir_all(&dir).is_ok() || !dir.exists()
        });
    }

    /// Mounts a tmpfs of `size`, such as `64m`, until the fleet is dropped.
    fn mount_disk(&mut self, at: PathBuf, size: &str) -> &SmallDisk {
        self.disks.push(SmallDisk::mount(&at, size));
        self.disks.last().expect("just added")
    }

    /// Gives a host's Docker volumes a file system of their own, until the fleet is dropped.
    fn format_volumes(&mut self, host: usize, kind: &str, size: &str) {
        let at = self.machines.engines[host].volumes();
        self.disks.push(SmallDisk::format(&at, kind, size));
    }

    /// Makes the disk of a host's volumes fail, until the result is dropped.
    fn break_volumes(&self, host: usize) -> SmallDisk {
        SmallDisk::read_only(&self.machines.engines[host].volumes())
    }

    /// A file of the [`RESTIC`] script on a host.
    fn restic_file(&self, host: usize, name: &str) -> PathBuf {
        self.dir.path().join(format!("bin{host}/{name}"))
    }

    /// Starts `maelctl` on host `via`, and returns when `host` is about to run a restic subcommand.
    /// That waits until [`Self::release`] is called.
    fn hold(&self, via: usize, line: &str, host: usize, subcommand: &str) -> Child {
        self.delay(host, subcommand);
        let client = self.spawn(via, line);
        self.until(&format!("`{line}` runs restic {subcommand}"), || {
            self.restic_file(host, "held").exists()
        });
        client
    }

    /// Makes a restic subcommand of `host` wait, and create the file `held`.
    fn delay(&self, host: usize, subcommand: &str) {
        let _ = std::fs::remove_file(self.restic_file(host, "held"));
        std::fs::write(self.restic_file(host, &format!("hold-{subcommand}")), "").expect("a file");
    }

    fn release(&self, host: usize, subcommand: &str) {
        std::fs::remove_file(self.restic_file(host, &format!("hold-{subcommand}")))
            .expect("a hold");
    }

    /// Starts `maelctl` with whitespace-separated arguments.
    fn spawn(&self, host: usize, line: &str) -> Child {
        maelctl::spawn(
            self.node(host),
            &line.split_whitespace().collect::<Vec<_>>(),
        )
    }

    /// Takes a snapshot, and waits until every node knows of all its replicas.
    fn snapshot(&self, owner: usize, volume: &str) {
        self.ok(owner, &format!("volume snapshot {volume}"));
        self.until("the snapshot is replicated", || {
            let expected = self.node(owner).get_json("/v1/snapshots");
            self.running()
                .all(|node| node.get_json("/v1/snapshots")["items"] == expected["items"])
        });
    }

    /// The `protection` of the volume `data`, as `host` lists it.
    fn protection(&self, host: usize) -> Value {
        let volumes = self.node(host).get_json("/v1/volumes");
        let volumes = volumes["items"].as_array().into_iter().flatten();
        let mut found =
            volumes.filter(|volume| volume["name"] == "data" && volume["stale"] != true);
        found.next().expect("a volume")["protection"].clone()
    }

    fn await_stopping(&self, host: usize) {
        self.until("an instance is stopping", || {
            self.node(host)
                .states()
                .iter()
                .any(|state| state == "stopping")
        });
    }

    #[track_caller]
    fn node(&self, host: usize) -> &Daemon {
        self.cluster.on_host(host).expect("a running host")
    }

    fn running(&self) -> impl Iterator<Item = &Daemon> {
        self.cluster.nodes.iter()
    }

    fn data_dir(&self, host: usize) -> PathBuf {
        self.dir.path().join(host.to_string())
    }

    /// The host path of a volume's files.
    fn volume_dir(&self, host: usize, volume: &str) -> PathBuf {
        self.machines.volume_dir(host, volume)
    }

    /// Runs `maelctl` with whitespace-separated arguments. Returns its exit code and output.
    fn run(&self, host: usize, line: &str) -> (i32, String) {
        maelctl::code_and_text(
            self.node(host),
            &line.split_whitespace().collect::<Vec<_>>(),
        )
    }

    /// Asserts that `maelctl` succeeds. Returns its output.
    #[track_caller]
    fn ok(&self, host: usize, line: &str) -> String {
        let (code, text) = self.run(host, line);
        assert!(code == 0, "{line}: {text}\n{}", self.logs());
        text
    }

    /// Asserts that `maelctl` fails with a message that contains `part`.
    #[track_caller]
    fn fails(&self, host: usize, line: &str, part: &str) {
        let (code, text) = self.run(host, line);
        let is_expected = code != 0 && text.contains(part);
        assert!(is_expected, "{line}: exit {code}: {text}\n{}", self.logs());
    }

    /// Deploys the sample component at the hostname `name` with `volume` at `/data`. Returns its host.
    fn deploy(&self, name: &str, volume: &str) -> usize {
        self.deploy_with(name, &json!({"volumes": [format!("{volume}:/data")]}))
    }

    /// Like [`Self::deploy`], with these fields added to the definition or replaced in it.
    fn deploy_with(&self, name: &str, overrides: &Value) -> usize {
        let document = container_with(overrides);
        let node = self.running().next().expect("a running host");
        node.put("components", name, &document);
        node.route(name, name);
        let host = self.await_ready(name);
        // The node binding is written shortly after the first instance becomes ready.
        let path = format!("/v1/components/{name}");
        self.until(&format!("{name} is pinned"), || {
            document["volumes"].is_null()
                || self
                    .running()
                    .all(|node| node.get_json(&path)["home"].is_object())
        });
        host
    }

    /// Waits until all running nodes report a ready instance on the same running host. Returns it.
    fn await_ready(&self, component: &str) -> usize {
        let is_ready_on = |host: &usize| {
            let is_match = |instance: &Value| {
                instance["component"] == component
                    && instance["state"] == "ready"
                    && instance["node"] == format!("n{host}")
            };
            self.cluster.on_host(*host).is_some()
                && self
                    .running()
                    .all(|node| node.instances().iter().any(is_match))
        };
        let mut host = None;
        self.until(&format!("{component} is ready"), || {
            host = (0..self.machines.engines.len()).find(is_ready_on);
            host.is_some()
        });
        host.expect("a host")
    }

    /// Waits until every running node sees the running nodes as alive and suspects no other.
    fn await_membership(&self) {
        let expected = self.running().count();
        self.until("membership has converged", || {
            self.running()
                .all(|node| count(node, "alive") == expected && count(node, "suspect") == 0)
        });
    }

    /// The snapshots of a volume as `host` lists them, newest first.
    fn snapshots(&self, host: usize, volume: &str) -> Vec<Value> {
        let path = format!("/v1/snapshots?volume={volume}");
        self.node(host).list(&path)
    }

    /// Writes the file `/data/row` of the sample component, on the host.
    fn write(&self, host: usize, volume: &str, text: &str) {
        std::fs::write(self.volume_dir(host, volume).join("row"), text).expect("a file");
    }

    /// Reads `/data/row` in the sample component's container, through the ingress of `host`.
    #[track_caller]
    fn read(&self, host: usize, component: &str) -> String {
        let (status, body) = self.node(host).ask(component, "/read?path=/data/row");
        assert!(status == 200, "{status} {body}\n{}", self.logs());
        body
    }

    #[track_caller]
    fn until(&self, what: &str, done: impl FnMut() -> bool) {
        self.cluster.until_within(2 * TEST_TIMEOUT, what, done);
    }

    fn logs(&self) -> String {
        self.cluster.logs()
    }
}
