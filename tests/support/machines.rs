//! Hosts that each have their own Docker engine with the sample image. Requires root, `dockerd` and
//! the prerequisites of [`Hosts`].

#![allow(unreachable_pub, reason = "shared by tests only")]

use std::path::PathBuf;
use std::process::Command;

use super::cluster::{self, Cluster};
use super::engine::{Engine, Store};
use super::netns::Hosts;

/// Hosts and their engines. Declare before the cluster, so that nodes are dropped first.
pub struct DockerHosts {
    pub engines: Vec<Engine>,
    pub hosts: Hosts,
    test: String,
    /// Parent of the engines' directories.
    dir: PathBuf,
}

impl DockerHosts {
    /// Starts the machines and moves this thread into the switch's namespace, which reaches all
    /// HTTP ports.
    pub fn start(test: &str, count: u8) -> Self {
        Self::with_stores(test, &vec![Store::Containerd; count.into()])
    }

    /// Like [`Self::start`], with one machine for each of `stores`.
    pub fn with_stores(test: &str, stores: &[Store]) -> Self {
        let hosts = Hosts::build(u8::try_from(stores.len()).expect("few machines"));
        let mut machines = Self {
            engines: Vec::new(),
            hosts,
            test: test.to_owned(),
            dir: cluster::dir(&format!("{test}-engines")),
        };
        let image = super::image::tarball().expect("the files of the image");
        for (index, site) in machines.hosts.sites().into_iter().enumerate() {
            let dir = machines.dir.join(index.to_string());
            let netns = site.netns;
            let engine =
                Engine::start(dir, netns.expect("a namespace"), stores[index]).expect("an engine");
            engine.import(&image).expect("the image");
            machines.engines.push(engine);
        }
        machines.hosts.enter_switch().expect("at the switch");
        machines
    }

    /// The host path of a volume's files.
    pub fn volume_dir(&self, host: usize, volume: &str) -> PathBuf {
        self.engines[host].volumes().join(volume).join("_data")
    }

    /// Starts a node on each machine.
    pub fn cluster(&self) -> Cluster {
        self.cluster_of(self.engines.len())
    }

    /// Starts a node on each of the first `count` machines.
    pub fn cluster_of(&self, count: usize) -> Cluster {
        self.cluster_with(count, &[])
    }

    /// Like [`Self::cluster_of`], with additional daemon flags.
    pub fn cluster_with(&self, count: usize, flags: &[&str]) -> Cluster {
        let sites: Vec<_> = (0..count).map(|index| self.hosts.site(index)).collect();
        let socket = self.socket_template();
        let flags = [&["--docker-host", &socket], flags].concat();
        Cluster::start_on(&self.test, sites, "docker", &flags)
    }

    /// Runs the Docker CLI on a host's engine, and returns its output.
    pub fn docker(&self, index: usize, line: &str) -> String {
        let mut command = Command::new("docker");
        command.args(["--host", &self.engines[index].host()]);
        super::workstation::outcome(command.args(line.split(' '))).1
    }

    /// Kills a node's daemon, ends its engine and containers, clears its tmpfs, and starts it again.
    pub fn reboot(&mut self, cluster: &mut Cluster, index: usize) {
        let node = cluster.nodes[index].find("/v1/nodes", &format!("n{index}"));
        let host = cluster.kill_9(index);
        self.engines[index].stop();
        let id = node["id"].as_str().expect("a node ID");
        let removed = ["/run", "/dev/shm"]
            .map(|tmpfs| std::fs::remove_dir_all(format!("{tmpfs}/maelstrom-{id}")));
        assert!(removed.iter().any(Result::is_ok), "{removed:?}");
        self.engines[index].begin().expect("the engine starts");
        cluster.start_again(index, host);
    }

    /// The `--docker-host` of a [`Cluster`] on these machines.
    pub fn socket_template(&self) -> String {
        format!("unix://{}/{{index}}/docker.sock", self.dir.display())
    }
}

impl Drop for DockerHosts {
    fn drop(&mut self) {
        self.engines.clear();
        // Unmount the network namespace mounts that the Docker engines leave behind.
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
        let mounts = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        for at in mounts.filter(|at| PathBuf::from(at).starts_with(&self.dir)) {
            let _ = Command::new("umount").args(["--lazy", at]).status();
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}
