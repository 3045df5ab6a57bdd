//! Rootless network fault injection: a UDP relay in front of each node drops and delays packets.
//!
//! Each node advertises its relay's address, as behind a NAT. Responses return through the same
//! relay.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each test uses its part, in real time"
)]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Active network faults: cut links (by real port), packet loss and delay.
#[derive(Debug, Default)]
pub struct NetworkFaults {
    cut: Mutex<BTreeSet<(u16, u16)>>,
    /// Packet loss, per mille.
    loss: AtomicU64,
    /// Minimum and maximum added delay in microseconds. Delays are random per packet, which causes
    /// reordering.
    min_delay: AtomicU64,
    delay: AtomicU64,
    random_state: AtomicU64,
}

impl NetworkFaults {
    /// Drops all packets between the two groups, in both directions.
    pub fn split(&self, side: &[u16], other: &[u16]) {
        let mut cut = self.cut.lock().expect("not poisoned");
        for a in side {
            for b in other {
                cut.insert((*a, *b));
                cut.insert((*b, *a));
            }
        }
    }

    /// Drops all packets in one direction.
    pub fn cut(&self, from: u16, to: u16) {
        self.cut.lock().expect("not poisoned").insert((from, to));
    }

    pub fn heal(&self) {
        self.cut.lock().expect("not poisoned").clear();
        self.set_loss(0);
        self.set_delay(Duration::ZERO);
    }

    pub fn set_loss(&self, of_1000: u64) {
        self.loss.store(of_1000, Ordering::Relaxed);
    }

    /// Sets the shortest delay. [`Self::set_delay`] sets the longest.
    pub fn set_least_delay(&self, min_delay: Duration) {
        self.min_delay
            .store(min_delay.as_micros() as u64, Ordering::Relaxed);
    }

    pub fn set_delay(&self, longest: Duration) {
        self.delay
            .store(longest.as_micros() as u64, Ordering::Relaxed);
    }

    fn random(&self) -> u64 {
        // splitmix64 over a counter: the same sequence in every run, shared by all links.
        let mut z = self
            .random_state
            .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn send(&self, from: u16, to: u16, bytes: &[u8], out: impl FnOnce(&[u8]) + Send + 'static) {
        let is_cut = self.cut.lock().expect("not poisoned").contains(&(from, to));
        if is_cut || self.random() % 1000 < self.loss.load(Ordering::Relaxed) {
            return;
        }
        let longest = self.delay.load(Ordering::Relaxed);
        if longest == 0 {
            return out(bytes);
        }
        let min_delay = self.min_delay.load(Ordering::Relaxed).min(longest);
        let wait = Duration::from_micros(min_delay + self.random() % (longest - min_delay).max(1));
        let bytes = bytes.to_vec();
        std::thread::spawn(move || {
            std::thread::sleep(wait);
            out(&bytes);
        });
    }
}

/// The relay in front of one node. Dropping it stops it.
pub struct Relay {
    pub address: SocketAddr,
    stop: Arc<AtomicBool>,
}

impl Relay {
    pub fn start(node: u16, faults: &Arc<NetworkFaults>) -> Self {
        Self::start_at(
            (Ipv4Addr::LOCALHOST, 0).into(),
            (Ipv4Addr::LOCALHOST, node).into(),
            faults,
        )
    }

    /// Starts a relay that listens on `front` and forwards to the local address `node`, in the
    /// calling thread's network namespace.
    pub fn start_at(front: SocketAddr, node: SocketAddr, faults: &Arc<NetworkFaults>) -> Self {
        let front = UdpSocket::bind(front).expect("a relay");
        let address = front.local_addr().expect("its address");
        let stop = Arc::new(AtomicBool::new(false));
        let faults = Arc::clone(faults);
        let ended = Arc::clone(&stop);
        std::thread::spawn(move || serve(&front, node, &faults, &ended));
        Self { address, stop }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn serve(front: &UdpSocket, node: SocketAddr, faults: &Arc<NetworkFaults>, stop: &Arc<AtomicBool>) {
    let mut flows: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
    front
        .set_read_timeout(Some(Duration::from_millis(100)))
        .expect("a timeout");
    let mut packet = [0; 65_536];
    while !stop.load(Ordering::Relaxed) {
        let Ok((length, from)) = front.recv_from(&mut packet) else {
            continue;
        };
        let flow = flows.entry(from).or_insert_with(|| {
            let back = Arc::new(UdpSocket::bind((node.ip(), 0)).expect("a socket for the flow"));
            back.set_read_timeout(Some(Duration::from_millis(100)))
                .expect("a timeout");
            let reader = Arc::clone(&back);
            let front = front.try_clone().expect("a handle");
            let faults = Arc::clone(faults);
            let stop = Arc::clone(stop);
            std::thread::spawn(move || {
                let mut packet = [0; 65_536];
                while !stop.load(Ordering::Relaxed) {
                    // Leave this socket unconnected. Otherwise the kernel would reply "port
                    // unreachable" to other senders, which a NAT does not. Nodes send such probes
                    // to unresponsive peers.
                    let Ok((length, sender)) = reader.recv_from(&mut packet) else {
                        continue;
                    };
                    if sender != node {
                        continue;
                    }
                    let Ok(front) = front.try_clone() else { return };
                    faults.send(node.port(), from.port(), &packet[..length], move |bytes| {
                        let _ = front.send_to(bytes, from);
                    });
                }
            });
            back
        });
        let flow = Arc::clone(flow);
        faults.send(from.port(), node.port(), &packet[..length], move |bytes| {
            let _ = flow.send_to(bytes, node);
        });
    }
}
