//! Client identity and per-client quotas on a shared resource.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use maelstrom_base::hash::hash64;
use maelstrom_base::id::InstanceId;
use parking_lot::Mutex;

/// The key for per-client limits: an IPv4 address or an IPv6 /64 prefix, since one subscriber
/// controls a whole /64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey(IpAddr);

impl ClientKey {
    /// The key of an instance in the service mesh, where all have the same address. It is outside the
    /// keys of addresses, whose last 64 bits are zero.
    pub fn of_instance(id: &InstanceId) -> Self {
        let hash = hash64(id.as_str().as_bytes());
        Self(Ipv6Addr::from_bits(u128::from(hash) << 64 | 1).into())
    }

    /// The IPv4 address or IPv6 network address.
    pub fn address(self) -> IpAddr {
        self.0
    }
}

impl From<IpAddr> for ClientKey {
    fn from(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
            v4 @ IpAddr::V4(_) => v4,
        })
    }
}

impl fmt::Display for ClientKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            IpAddr::V4(address) => address.fmt(f),
            IpAddr::V6(network) => write!(f, "{network}/64"),
        }
    }
}

/// A resource budget shared between clients. The first half is unrestricted, because one address
/// may be a load balancer or a whole office. The second half is reserved for clients holding at
/// most 1/32 of the total, rounded up.
#[derive(Debug)]
pub struct Quota {
    limit: u64,
    used: Mutex<QuotaUsage>,
}

#[derive(Debug, Default)]
struct QuotaUsage {
    all: u64,
    by_client: BTreeMap<ClientKey, u64>,
}

impl Quota {
    pub fn new(limit: u64) -> Arc<Self> {
        let used = Mutex::default();
        Arc::new(Self { limit, used })
    }

    /// Creates an empty permit for a client.
    pub fn open(self: &Arc<Self>, client: ClientKey) -> QuotaPermit {
        QuotaPermit {
            quota: Arc::clone(self),
            client,
            amount: 0,
        }
    }

    /// Total usage across all clients.
    pub fn used(&self) -> u64 {
        self.used.lock().all
    }
}

/// One request's allocation from a [`Quota`]. Released on drop.
#[derive(Debug)]
pub struct QuotaPermit {
    quota: Arc<Quota>,
    client: ClientKey,
    amount: u64,
}

impl QuotaPermit {
    /// Grows the allocation. Returns false, changing nothing, if that would exceed the quota.
    pub fn grow(&mut self, more: u64) -> bool {
        let limit = self.quota.limit;
        let mut used = self.quota.used.lock();
        let own = used.by_client.get(&self.client).copied().unwrap_or(0) + more;
        let all = used.all + more;
        if all > limit / 2 && (all > limit || own > limit.div_ceil(32)) {
            return false;
        }

        used.all = all;
        used.by_client.insert(self.client, own);
        self.amount += more;
        true
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut used = self.quota.used.lock();
        used.all -= self.amount;
        let own = used.by_client.remove(&self.client).unwrap_or(0) - self.amount;
        if own > 0 {
            used.by_client.insert(self.client, own);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(text: &str) -> ClientKey {
        text.parse::<IpAddr>().expect("an address").into()
    }

    #[test]
    fn an_ipv6_network_is_one_client_and_a_mapped_address_is_ipv4() {
        assert_eq!(client("2001:db8:1:2::7"), client("2001:db8:1:2:ffff::1"));
        assert_ne!(client("2001:db8:1:2::7"), client("2001:db8:1:3::7"));
        assert_eq!(client("::ffff:192.0.2.7").to_string(), "192.0.2.7");
    }

    #[test]
    fn a_greedy_client_gets_half_and_leaves_the_rest_to_others() {
        let quota = Quota::new(320);
        let mut greedy = quota.open(client("192.0.2.1"));
        assert!(greedy.grow(160));
        assert!(!quota.open(client("192.0.2.1")).grow(1));
        let mut other = quota.open(client("192.0.2.2"));
        assert!(other.grow(10));
        assert!(!other.grow(1));
        drop(greedy);
        assert!(other.grow(100));
        drop(other);
        assert!(quota.used() == 0 && quota.used.lock().by_client.is_empty());
    }
}
