//! What one node should do for one component: its part of the plan of the cluster.
//!
//! Does not say how the target was computed. A node that has no plan yet has the default, which
//! asks for nothing.

/// A node's target for one component. Each target replaces the previous one as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeTarget {
    /// Instances that this node should have, frozen ones included.
    pub count: u32,
    /// How many of them are never frozen.
    pub warm: u32,
    /// Instances that the plan has placed in the whole cluster, this node included.
    pub placed_total: u32,
    /// Ready instances on other nodes.
    pub serving_elsewhere: u32,
    /// Instances that this node will have once their clients on other nodes have disconnected.
    pub held_elsewhere: u32,
    /// The memory that an instance on another node was seen to use, in bytes.
    pub used_memory: u64,
    /// Events that may be forwarded from here at the same time: the permits on other nodes where no
    /// event waits. 0 unless events wait here.
    pub permits_elsewhere: u32,
    /// Other nodes have as many instances as the component may have, so an event alone starts none
    /// here.
    pub full_elsewhere: bool,
    /// It is not this node's turn in a rollout: it keeps its old instances and starts no new ones
    /// in their place.
    pub keep_old: bool,
    /// The hash of the fingerprint of the definition that this target is for; 0 if nothing is
    /// planned. If the definition here is another one, the target does not say whose turn it is.
    pub fingerprint_hash: u64,
    /// A strict singleton cannot run here, because this node does not see a majority of the nodes.
    pub lacks_majority: bool,
    /// Events wait on other nodes for the instance that is planned here: their own instances are full, or the
    /// component is a strict singleton.
    pub is_awaited: bool,
    /// The node is to be emptied: idle instances stop at once instead of after their idle timeout.
    pub draining: bool,
}
