//! Test network with fault injection: namespaces on a switch or, if unavailable, loopback with a
//! relay in front of each node.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use super::cluster::daemon::{NetworkLocation, Ports};
use super::cluster::relay::{NetworkFaults, Relay};
use super::netns::{Hosts, SWITCH};

/// The port on which a relay listens on a host, in front of the node's own port.
const RELAY_PORT: u16 = 7399;

pub struct TestNetwork {
    hosts: Option<Hosts>,
    pub sites: Vec<NetworkLocation>,
    /// The relay in front of each node, if it has one.
    relays: Vec<Option<Relay>>,
    faults: Arc<NetworkFaults>,
}

impl TestNetwork {
    /// Builds the network and moves the calling thread into the switch's namespace. Records
    /// unsupported features in `missing`.
    pub fn build(count: usize, missing: &mut Vec<String>) -> anyhow::Result<Self> {
        match Hosts::try_build(u8::try_from(count)?) {
            Ok(hosts) => Self::on_hosts(hosts),
            Err(reason) => {
                missing.push(format!(
                    "no network namespaces ({reason}): the nodes are on loopback, each behind a relay for its UDP traffic"
                ));
                Ok(Self::on_loopback(count))
            }
        }
    }

    fn on_hosts(hosts: Hosts) -> anyhow::Result<Self> {
        hosts
            .enter_switch()
            .context("entering the network namespace of the switch")?;
        let sites = hosts.sites();
        let faults = Arc::default();

        // Put a UDP relay in front of every second node, because the kernel's netem is often
        // unavailable. A relay can delay packets and, like a NAT, hides that a port is closed.
        let relay = |(index, site): (usize, &NetworkLocation)| {
            let front = (site.host, RELAY_PORT).into();
            let node = (site.host, site.ports.peer).into();
            let relay = || Relay::start_at(front, node, &faults);
            (index % 2 == 1).then(|| hosts.on(index, relay)).transpose()
        };
        let relays = sites
            .iter()
            .enumerate()
            .map(relay)
            .collect::<Result<_, _>>()
            .context("starting a relay")?;

        Ok(Self {
            hosts: Some(hosts),
            sites,
            relays,
            faults,
        })
    }

    fn on_loopback(count: usize) -> Self {
        let sites: Vec<NetworkLocation> = (0..count).map(|_| Ports::free().into()).collect();
        let faults = Arc::default();
        let relays = sites
            .iter()
            .map(|site| Some(Relay::start(site.ports.peer, &faults)))
            .collect();
        Self {
            hosts: None,
            sites,
            relays,
            faults,
        }
    }

    /// Address at which all nodes can reach the harness's servers.
    pub fn shared(&self) -> Ipv4Addr {
        if self.hosts.is_some() {
            SWITCH
        } else {
            Ipv4Addr::LOCALHOST
        }
    }

    /// The address at which other nodes reach this one.
    pub fn peer(&self, index: usize) -> SocketAddr {
        let site = &self.sites[index];
        let direct = || (site.host, site.ports.peer).into();
        self.relays[index]
            .as_ref()
            .map_or_else(direct, |relay| relay.address)
    }

    pub fn http(&self) -> Vec<SocketAddr> {
        self.sites
            .iter()
            .map(|site| (site.host, site.ports.http).into())
            .collect()
    }

    /// The nodes whose traffic can be delayed.
    pub fn behind_relays(&self) -> Vec<usize> {
        (0..self.relays.len())
            .filter(|index| self.relays[*index].is_some())
            .collect()
    }

    /// Drops all traffic from node `from` to node `at`.
    pub fn cut(&self, at: usize, from: usize) {
        match &self.hosts {
            Some(hosts) => hosts.cut(at, from),
            None => self
                .faults
                .cut(self.sites[from].ports.peer, self.sites[at].ports.peer),
        }
    }

    pub fn split(&self, side: &[usize], other: &[usize]) {
        for (a, b) in side
            .iter()
            .flat_map(|a| other.iter().map(move |b| (*a, *b)))
        {
            self.cut(a, b);
            self.cut(b, a);
        }
    }

    /// Sets the packet loss on all links, per mille.
    pub fn lose(&self, of_1000: u64) {
        match &self.hosts {
            Some(hosts) => hosts.lose(&format!("0.{of_1000:03}")),
            None => self.faults.set_loss(of_1000),
        }
    }

    /// Delays relayed packets randomly, which also reorders them.
    pub fn delay(&self, longest: Duration) {
        self.faults.set_least_delay(longest / 4);
        self.faults.set_delay(longest);
    }

    pub fn heal(&self) {
        if let Some(hosts) = &self.hosts {
            hosts.heal();
        }
        self.faults.heal();
    }
}
