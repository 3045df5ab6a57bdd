//! Hosts that can be isolated: network namespaces on one bridge, connected by veth pairs, with
//! iptables rules.
//!
//! Needs root, `ip` and `iptables`. Packets are dropped silently, as with a dead host: there are
//! no "port unreachable" responses.

#![allow(dead_code, reason = "each test uses its part")]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use super::cluster::daemon::{NetworkLocation, Ports, enter_netns};

/// The prefix of the namespaces of these tests. The process id of the test run follows.
const PREFIX: &str = "maelstrom";

/// IP address of the bridge that connects the hosts, above the range used for host addresses.
pub const SWITCH: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 254);

/// The number of host groups that this process has created.
static NEXT_GROUP_ID: AtomicU32 = AtomicU32::new(0);

/// A set of network namespaces that act as hosts, and the bridge that connects them. Removed on
/// drop.
pub struct Hosts {
    hosts: Vec<String>,
    switch: String,
}

impl Hosts {
    /// Creates `count` hosts on a bridge. Panics if this machine cannot create network namespaces.
    pub fn build(count: u8) -> Self {
        remove_leftovers();
        Self::try_build(count)
            .expect("network namespaces, which require root, iproute2 and iptables")
    }

    /// Like [`Self::build`], but returns the reason for a failure.
    pub fn try_build(count: u8) -> Result<Self, String> {
        let group = format!(
            "{PREFIX}-{}-{}",
            std::process::id(),
            NEXT_GROUP_ID.fetch_add(1, Ordering::Relaxed)
        );
        // On failure, dropping this removes what was created so far.
        let mut made = Self {
            hosts: Vec::new(),
            switch: format!("{group}-switch"),
        };
        let switch = made.switch.clone();
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link set lo up"))?;
        ip(&format!("-n {switch} link add bridge up type bridge"))?;
        ip(&format!("-n {switch} address add {SWITCH}/24 dev bridge"))?;
        for index in 0..usize::from(count) {
            let host = format!("{group}-{index}");
            let port = format!("port{index}");
            ip(&format!("netns add {host}"))?;
            made.hosts.push(host.clone());
            let peer = format!("peer name {port} netns {switch}");
            ip(&format!("-n {host} link add eth0 type veth {peer}"))?;
            ip(&format!("-n {switch} link set {port} master bridge up"))?;
            let address = address(index);
            ip(&format!("-n {host} address add {address}/24 dev eth0"))?;
            ip(&format!("-n {host} link set eth0 up"))?;
            ip(&format!("-n {host} link set lo up"))?;
            // Try a packet loss rule now, so that missing kernel support fails the setup rather
            // than the middle of a test.
            made.filter(index, &loss_rule("0.5"))?;
            made.filter(index, "-F INPUT")?;
        }
        Ok(made)
    }

    /// Returns a daemon's location on this host. Hosts have separate networks, so all use the same
    /// ports.
    pub fn site(&self, index: usize) -> NetworkLocation {
        let ports = Ports {
            http: 8080,
            api: 7401,
            peer: 7400,
        };
        NetworkLocation {
            ports,
            host: address(index),
            netns: Some(self.hosts[index].clone()),
        }
    }

    pub fn sites(&self) -> Vec<NetworkLocation> {
        (0..self.hosts.len())
            .map(|index| self.site(index))
            .collect()
    }

    /// Moves this thread, and threads that it spawns later, into the bridge's network namespace,
    /// from which all hosts are reachable despite partitions.
    pub fn enter_switch(&self) -> std::io::Result<()> {
        enter_netns(&self.switch)
    }

    /// Runs `act` on a host, on a new thread.
    pub fn on<T: Send>(&self, index: usize, act: impl FnOnce() -> T + Send) -> std::io::Result<T> {
        let host = &self.hosts[index];
        let done = std::thread::scope(|scope| {
            scope
                .spawn(move || enter_netns(host).map(|()| act()))
                .join()
        });
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Drops all traffic from host `from` to host `at`.
    pub fn cut(&self, at: usize, from: usize) {
        let rule = format!("-A INPUT -s {} -j DROP", address(from));
        self.filter(at, &rule).expect("a rule");
    }

    /// Partitions the two groups.
    pub fn split(&self, side: &[usize], other: &[usize]) {
        for a in side {
            for b in other {
                self.cut(*a, *b);
                self.cut(*b, *a);
            }
        }
    }

    /// Drops this fraction of each host's incoming packets.
    pub fn lose(&self, probability: &str) {
        for index in 0..self.hosts.len() {
            self.filter(index, &loss_rule(probability)).expect("a rule");
        }
    }

    /// Removes all rules.
    pub fn heal(&self) {
        for index in 0..self.hosts.len() {
            self.filter(index, "-F INPUT").expect("rules removed");
        }
    }

    /// Runs `iptables` on a host.
    fn filter(&self, index: usize, rule: &str) -> Result<(), String> {
        let host = &self.hosts[index];
        ip(&format!("netns exec {host} iptables -w {rule}"))
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // Deleting a namespace without processes also deletes its interfaces.
        for name in self.hosts.iter().chain([&self.switch]) {
            let _ = ip(&format!("netns delete {name}"));
        }
    }
}

/// The address of a host, from the range that RFC 2544 reserves for network tests.
fn address(index: usize) -> IpAddr {
    Ipv4Addr::new(198, 18, 0, u8::try_from(index + 1).expect("few hosts")).into()
}

/// The iptables rule that drops this fraction of the incoming packets.
fn loss_rule(probability: &str) -> String {
    format!("-A INPUT -i eth0 -m statistic --mode random --probability {probability} -j DROP")
}

/// Runs `ip` with space-separated arguments.
fn ip(line: &str) -> Result<(), String> {
    let output = Command::new("ip")
        .args(line.split(' '))
        .output()
        .map_err(|error| format!("ip: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!("ip {line}: {}", errors.trim()))
}

/// Removes network namespaces left behind by killed test runs.
fn remove_leftovers() {
    for entry in std::fs::read_dir("/run/netns")
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').nth(1))
            .and_then(|pid| pid.parse().ok());
        if pid.is_some_and(|pid: u32| !std::path::Path::new(&format!("/proc/{pid}")).exists()) {
            let _ = ip(&format!("netns delete {name}"));
        }
    }
}
