//! Load balancing for events that found no free local permit.
//!
//! Each node decides independently, from peers' recent reports. If a component has no instances,
//! all nodes with the same plan pick the same node, so simultaneous events cause one cold start
//! rather than one per node. A wrong choice costs one hop: the chosen node queues the event, or
//! rejects it and another node is tried.

use crate::base::id::NodeId;

/// A peer's reported load for one component.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerLoad {
    pub node: NodeId,
    /// Instances that accept events.
    pub ready: u32,
    /// Instances that are starting or frozen.
    pub starting: u32,
    /// Total concurrency of the ready instances.
    pub permits: u32,
    /// In-flight and queued events on that node.
    pub load: u32,
}

impl PeerLoad {
    fn has_capacity(&self) -> bool {
        self.ready > 0 && self.load < self.permits
    }

    /// Whether this peer has lower utilization than `other`.
    fn is_freer_than(&self, other: &Self) -> bool {
        u64::from(self.load) * u64::from(other.permits.max(1))
            < u64::from(other.load) * u64::from(self.permits.max(1))
    }
}

/// The node that gets the event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// This node: it queues the event and starts an instance if needed.
    Local,
    /// A peer that has an instance or is starting one.
    Node(NodeId),
    /// A peer that should start the component's first instance.
    First(NodeId),
}

/// Chooses the node for an event. `local` is the number of this node's instances, whether ready,
/// starting or frozen. `peers` lists the other nodes, without those that were already tried for the
/// event. `is_sent` means that the event has waited here and should go elsewhere if possible.
/// `first` returns the node that should start the first instance, which may be this one; it is
/// called only if nothing runs or starts anywhere.
pub fn choose(
    me: NodeId,
    local: u32,
    peers: &[PeerLoad],
    is_sent: bool,
    random: u64,
    first: impl FnOnce() -> Option<NodeId>,
) -> Destination {
    let free: Vec<&PeerLoad> = peers.iter().filter(|peer| peer.has_capacity()).collect();
    if let Some(best) = power_of_two_choices(&free, random) {
        return Destination::Node(best.node);
    }
    if is_sent {
        // Treat a peer as full only if it has queued events, because its reported load includes
        // events forwarded from this node.
        let open: Vec<&PeerLoad> = peers
            .iter()
            .filter(|peer| peer.ready > 0 && peer.load <= peer.permits)
            .collect();
        if let Some(best) = power_of_two_choices(&open, random) {
            return Destination::Node(best.node);
        }
    }
    // Queue locally even behind other events: queued events raise the desired count, and are
    // redirected once a peer has capacity.
    if local > 0 {
        return Destination::Local;
    }
    let busy: Vec<&PeerLoad> = peers
        .iter()
        .filter(|peer| peer.ready + peer.starting > 0)
        .collect();
    if let Some(best) = power_of_two_choices(&busy, random) {
        return Destination::Node(best.node);
    }
    match first() {
        Some(node) if node != me => Destination::First(node),
        Some(_) | None => Destination::Local,
    }
}

/// Power of two choices: picks the less loaded of two random nodes. Nearly as balanced as
/// least-loaded, and avoids herding on stale reports.
fn power_of_two_choices<'a>(of: &[&'a PeerLoad], random: u64) -> Option<&'a PeerLoad> {
    let count = of.len();
    let first = of.get((random & 0xffff_ffff) as usize % count.max(1))?;
    if count == 1 {
        return Some(first);
    }
    let step = 1 + (random >> 32) as usize % (count - 1);
    let second = of.get(((random & 0xffff_ffff) as usize + step) % count)?;
    Some(if second.is_freer_than(first) {
        second
    } else {
        first
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);

    fn peer(node: u64, ready: u32, starting: u32, load: u32) -> PeerLoad {
        PeerLoad {
            node: NodeId(node),
            ready,
            starting,
            permits: ready * 10,
            load,
        }
    }

    fn choose_alone(local: u32, peers: &[PeerLoad], first: u64) -> Destination {
        let choices = (0..8).map(|random| {
            choose(ME, local, peers, false, random << 32 | random, || {
                Some(NodeId(first))
            })
        });
        let choices: Vec<Destination> = choices.collect();
        assert!(
            choices.windows(2).all(|pair| pair[0] == pair[1]),
            "chance decides nothing here: {choices:?}"
        );
        choices[0]
    }

    #[test]
    fn cold_start_goes_to_the_top_ranked_node() {
        assert_eq!(choose_alone(0, &[], 1), Destination::Local);
        assert_eq!(choose_alone(0, &[], 2), Destination::First(NodeId(2)));
        assert_eq!(
            choose(ME, 0, &[], false, 0, || None),
            Destination::Local,
            "nobody can: this node says why"
        );
    }

    #[test]
    fn running_or_starting_instance_prevents_a_second_cold_start() {
        assert_eq!(
            choose_alone(0, &[peer(3, 1, 0, 2)], 1),
            Destination::Node(NodeId(3))
        );
        assert_eq!(
            choose_alone(0, &[peer(3, 1, 0, 10)], 1),
            Destination::Node(NodeId(3))
        );
        assert_eq!(
            choose_alone(0, &[peer(3, 0, 1, 4)], 1),
            Destination::Node(NodeId(3))
        );
        assert_eq!(choose_alone(0, &[peer(3, 0, 0, 0)], 1), Destination::Local);
    }

    #[test]
    fn event_goes_to_free_capacity_or_queues_at_existing_instances() {
        assert_eq!(
            choose_alone(1, &[peer(3, 1, 0, 9)], 2),
            Destination::Node(NodeId(3))
        );
        assert_eq!(choose_alone(1, &[peer(3, 1, 0, 10)], 2), Destination::Local);
        assert_eq!(choose_alone(1, &[], 2), Destination::Local);
        let sent = |load| choose(ME, 1, &[peer(3, 1, 0, load)], true, 0, || None);
        assert_eq!(
            (sent(10), sent(11)),
            (Destination::Node(NodeId(3)), Destination::Local),
            "it is full when some wait"
        );
    }

    #[test]
    fn less_loaded_peer_is_chosen_and_a_full_one_never() {
        let peers = [peer(2, 2, 0, 15), peer(3, 1, 0, 3), peer(4, 1, 0, 10)];
        for random in 0..1000_u64 {
            let random = random.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let choice = choose(ME, 0, &peers, false, random, || None);
            assert_eq!(
                choice,
                Destination::Node(NodeId(3)),
                "both with room are always drawn"
            );
        }
    }
}
