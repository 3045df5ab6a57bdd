//! A cluster of real daemons: on loopback, behind fault-injecting relays, or on given [`NetworkLocation`]s.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each test uses its part, and waits in real time"
)]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

#[path = "daemon.rs"]
pub mod daemon;
#[path = "relay.rs"]
pub mod relay;
#[path = "sample.rs"]
pub mod sample;

use daemon::{Daemon, NetworkLocation, Ports, TEST_TIMEOUT, back_off};
use relay::{NetworkFaults, Relay};

pub struct Cluster {
    pub nodes: Vec<Daemon>,
    pub token: String,
    /// One relay per node, if the test injects network faults.
    pub relays: Vec<Relay>,
    pub weather: Arc<NetworkFaults>,
    /// Additional flags for every node.
    pub flags: Vec<String>,
    /// Additional environment variables for every node.
    pub variables: Vec<(&'static str, String)>,
    pub runtime: &'static str,
    /// Declared after `nodes`, so that the daemons stop before their directories are removed.
    hosts: Vec<Host>,
}

/// The place of a node, whether or not it runs. Dropping this removes the data directory.
struct Host {
    dir: PathBuf,
    site: NetworkLocation,
}

impl Drop for Host {
    fn drop(&mut self) {
        end_instances(&self.dir);
        // Ignore errors: most directories were already removed when their nodes were dropped.
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Kills instances leaked by a killed node, identified by their working directory.
fn end_instances(dir: &Path) {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for process in processes {
        let directory = std::fs::read_link(process.path().join("cwd"));
        if directory.is_ok_and(|directory| directory.starts_with(dir)) {
            let _ = daemon::kill(process.file_name().display(), "KILL");
        }
    }
}

pub fn dir(name: &str) -> PathBuf {
    std::env::temp_dir().join(format!("maelstrom-cluster-{}-{name}", std::process::id()))
}

impl Cluster {
    pub fn start(test: &str, count: usize) -> Self {
        Self::start_with(test, count, &[])
    }

    /// Starts nodes on loopback with additional flags.
    pub fn start_with(test: &str, count: usize, flags: &[&str]) -> Self {
        let sites = (0..count).map(|_| Ports::free().into()).collect();
        Self::start_on(test, sites, "process", flags)
    }

    /// Starts nodes on loopback, each behind a relay. A node advertises its relay's address.
    pub fn start_behind_relays(test: &str, count: usize) -> Self {
        let sites: Vec<NetworkLocation> = (0..count).map(|_| Ports::free().into()).collect();
        let faults = Arc::new(NetworkFaults::default());
        let relays = sites
            .iter()
            .map(|site| Relay::start(site.ports.peer, &faults))
            .collect();
        let mut cluster = Self::empty();
        cluster.relays = relays;
        cluster.weather = faults;
        cluster.join(test, sites)
    }

    pub fn start_at(test: &str, sites: Vec<NetworkLocation>) -> Self {
        Self::empty().join(test, sites)
    }

    /// Starts nodes on loopback with this runtime.
    pub fn start_of(test: &str, count: usize, runtime: &'static str) -> Self {
        let sites = (0..count).map(|_| Ports::free().into()).collect();
        Self::start_on(test, sites, runtime, &[])
    }

    /// Starts nodes with this runtime and additional flags, in which `{index}` is replaced.
    pub fn start_on(
        test: &str,
        sites: Vec<NetworkLocation>,
        runtime: &'static str,
        flags: &[&str],
    ) -> Self {
        let mut cluster = Self::empty();
        cluster.runtime = runtime;
        cluster.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        cluster.join(test, sites)
    }

    /// Creates an empty cluster; [`Self::join`] starts the nodes.
    pub fn empty() -> Self {
        Self {
            nodes: Vec::new(),
            token: String::new(),
            relays: Vec::new(),
            weather: Arc::default(),
            flags: Vec::new(),
            variables: Vec::new(),
            runtime: "process",
            hosts: Vec::new(),
        }
    }

    pub fn join(mut self, test: &str, sites: Vec<NetworkLocation>) -> Self {
        for (index, site) in sites.into_iter().enumerate() {
            let dir = dir(&format!("{test}-{index}"));
            self.add_host(dir.clone(), site.clone());
            let node = self.run(dir, index, site, |command| self.join_first(index, command));
            if index == 0 {
                node.until("the first answers", || node.is_responsive());
                self.token = node.token();
            }
            self.nodes.push(node);
        }
        self.nodes
            .iter()
            .for_each(|node| node.until("it answers", || node.is_responsive()));
        self.all_alive();
        self
    }

    /// Adds a host for [`Self::boot`]. Its index, unlike a position in `nodes`, stays the same while
    /// other hosts are off.
    pub fn add_host(&mut self, dir: PathBuf, site: NetworkLocation) {
        self.hosts.push(Host { dir, site });
    }

    /// Starts the daemon of a host after `change` has modified its command, and waits for its API.
    /// It joins the first running node, if there is one.
    pub fn boot(&mut self, host: usize, change: impl FnOnce(&mut Command)) {
        let Host { dir, site } = &self.hosts[host];
        let node = self.run(dir.clone(), host, site.clone(), |command| {
            if let Some(seed) = self.nodes.first() {
                command.args(["--join", &seed.peer.to_string(), "--token", &seed.token()]);
            }
            change(command);
        });
        node.until("it answers", || node.is_responsive());
        let position = (0..host).filter_map(|other| self.on_host(other)).count();
        self.nodes.insert(position, node);
    }

    /// The daemon of a host, if it runs.
    pub fn on_host(&self, host: usize) -> Option<&Daemon> {
        let dir = &self.hosts[host].dir;
        self.nodes.iter().find(|node| node.dir == *dir)
    }

    /// Takes the daemon of a host out of the cluster, if it runs.
    pub fn take(&mut self, host: usize) -> Option<Daemon> {
        let dir = &self.hosts[host].dir;
        let position = self.nodes.iter().position(|node| node.dir == *dir)?;
        Some(self.nodes.remove(position))
    }

    /// Starts or restarts the node with this index without waiting for readiness.
    fn run(
        &self,
        dir: PathBuf,
        index: usize,
        site: NetworkLocation,
        change: impl FnOnce(&mut Command),
    ) -> Daemon {
        let name = format!("n{index}");
        let mut more = vec!["--name".to_owned(), name];
        if !self.flags.iter().any(|flag| flag == "--log") {
            // Enable debug logs for diagnosis. Other crates stay at info, because their debug
            // output is too expensive.
            more.extend(["--log".to_owned(), "info,maelstrom=debug".to_owned()]);
        }
        more.extend(
            self.flags
                .iter()
                .map(|flag| flag.replace("{index}", &index.to_string())),
        );
        if let Some(relay) = self.relays.get(index) {
            more.extend(["--advertise".to_owned(), relay.address.to_string()]);
        }
        Daemon::launch(dir, self.runtime, site, |command| {
            change(command.args(more).envs(self.variables.clone()));
        })
    }

    /// Makes node 0 the seed of every other node.
    fn join_first(&self, index: usize, command: &mut Command) {
        if index > 0 {
            let relay = self.relays.first();
            let seed = relay.map_or_else(|| self.nodes[0].peer, |relay| relay.address);
            command.args(["--join", &seed.to_string(), "--token", &self.token]);
        }
    }

    pub fn kill_9(&mut self, index: usize) -> (PathBuf, NetworkLocation) {
        let node = self.nodes.remove(index);
        let site = node.site.clone();
        (node.kill_9(), site)
    }

    pub fn start_again(&mut self, index: usize, (dir, site): (PathBuf, NetworkLocation)) {
        let node = self.run(dir, index, site, |command| self.join_first(index, command));
        node.until("it answers", || node.is_responsive());
        self.nodes.insert(index, node);
    }

    pub fn until(&self, what: &str, done: impl FnMut() -> bool) {
        self.until_within(TEST_TIMEOUT, what, done);
    }

    /// Waits until a condition holds for all nodes.
    pub fn until_all(&self, what: &str, mut holds: impl FnMut(&Daemon) -> bool) {
        self.until(what, || self.nodes.iter().all(&mut holds));
    }

    /// Waits until `find` returns a value.
    pub fn until_found<T>(&self, what: &str, mut find: impl FnMut() -> Option<T>) -> T {
        let mut found = None;
        self.until(what, || {
            found = find();
            found.is_some()
        });
        found.expect("it was found")
    }

    #[track_caller]
    pub fn until_within(&self, timeout: Duration, what: &str, mut done: impl FnMut() -> bool) {
        let start = std::time::Instant::now();
        while !done() {
            if start.elapsed() > timeout {
                panic!("{what}: not within {timeout:?}\n{}", self.logs());
            }
            back_off(start);
        }
    }

    /// The last 40 log lines of every node.
    pub fn logs(&self) -> String {
        let tail = |node: &Daemon| format!("--- {}\n{}\n", node.dir.display(), node.log_tail());
        self.nodes.iter().map(tail).collect()
    }

    pub fn all_alive(&self) {
        self.until_all("all see all alive", |node| {
            count(node, "alive") == self.nodes.len()
        });
    }

    pub fn everywhere(&self, path: &str, status: u16) {
        self.until_all(&format!("{path} is {status} everywhere"), |node| {
            node.api("GET", path, "").0 == status
        });
    }

    /// The HTTP address of each node.
    pub fn ingresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.http).collect()
    }

    /// Like [`Daemon::deploy`] on the first node, and waits until every node has the route.
    pub fn deploy(&self, name: &str, document: &Value) {
        self.nodes[0].deploy(name, document);
        self.routed_everywhere(name);
    }

    /// Waits until every node sends the requests for an event source to its component.
    pub fn routed_everywhere(&self, source: &str) {
        let path = format!("/v1/sources/{source}");
        self.until_all(&format!("{path} is complete everywhere"), |node| {
            // Wait until the event source is no longer orphaned, because its component may
            // replicate later than the source.
            node.get_json(&path)["orphaned"] == false
        });
        // A source is listed shortly before it is routable. This request passes through the thread
        // that builds the routing table, so it acts as a barrier.
        for node in &self.nodes {
            let _ = states(node);
        }
    }

    /// Waits until all nodes have exactly these components.
    pub fn components_everywhere(&self, expected: &BTreeSet<String>) {
        self.until(
            &format!("all have these {} components", expected.len()),
            || self.nodes.iter().all(|node| components(node) == *expected),
        );
    }

    /// Waits until all nodes show the same conflict and the same winner for a component that was
    /// written twice at the same moment.
    pub fn conflict_everywhere(&self, name: &str) {
        self.until("all show the conflict and the same winner", || {
            let views: Vec<Value> = self
                .nodes
                .iter()
                .map(|node| node.get_json(&format!("/v1/components/{name}")))
                .collect();
            views.iter().all(|view| {
                view["conflict"]["others"]
                    .as_array()
                    .is_some_and(|others| others.len() == 1)
                    && view["version"] == views[0]["version"]
                    && view["definition"] == views[0]["definition"]
            })
        });
    }

    /// Asserts that no node ever declared a peer down.
    pub fn assert_no_false_downs(&self) {
        for (index, node) in self.nodes.iter().enumerate() {
            let log = node.log();
            let lines: Vec<&str> = log
                .lines()
                .filter(|line| line.contains("node is down"))
                .collect();
            assert!(
                lines.is_empty(),
                "node {index} gave a healthy node up: {lines:#?}\n{}",
                self.logs()
            );
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Signal all nodes first, so that they shut down in parallel. Dropping each node then waits
        // for its exit.
        self.nodes.iter().for_each(Daemon::request_stop);
    }
}

/// The name and state of each node, as `node` sees them.
pub fn states(node: &Daemon) -> Vec<(String, String)> {
    let items = node.list("/v1/nodes");
    let text = |item: &Value, key: &str| item[key].as_str().unwrap_or_default().to_owned();
    items
        .iter()
        .map(|item| (text(item, "name"), text(item, "state")))
        .collect()
}

pub fn count(node: &Daemon, state: &str) -> usize {
    states(node).iter().filter(|(_, is)| is == state).count()
}

pub fn components(node: &Daemon) -> BTreeSet<String> {
    node.list("/v1/components")
        .iter()
        .map(|item| item["name"].as_str().unwrap_or_default().to_owned())
        .collect()
}

pub fn component(mark: &str) -> String {
    json!({"command": ["sh", "-c", format!("echo {mark}; exec sleep 1000")]}).to_string()
}

pub fn put(node: &Daemon, name: &str) {
    node.put("components", name, &component(name));
}

/// The index of the node with this name.
pub fn index_of(name: &Value) -> usize {
    let index = name.as_str().and_then(|name| name[1..].parse().ok());
    index.expect("a node name")
}
