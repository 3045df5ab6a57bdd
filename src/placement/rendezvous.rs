//! Weighted rendezvous hashing: each key ranks all nodes in its own order, and a node with twice
//! the weight comes first twice as often. Adding or removing a node does not reorder the others.
//!
//! The cost of a key and node pair is an exponentially distributed value derived from a hash,
//! divided by the node's weight. The lowest cost wins, with ties broken by the lower node ID. All
//! arithmetic is integer, because C libraries' logarithms may differ in the last bit between
//! machines.

use std::num::NonZeroU32;

use maelstrom_base::hash::Hash64;
use maelstrom_base::id::{ComponentName, NodeId, SourceName};

/// Intervals in the logarithm table. The interpolation error is at most 1 in 2,000,
/// indistinguishable from noise with 1,000 nodes.
const LOG_TABLE_STEPS: usize = 1024;

/// Number of fractional bits in a fixed-point logarithm. Leaves space for an integer part of up to
/// 64, plus headroom for computing the cost.
const FRACTION_BITS: u32 = 56;

/// Lookup table of `1 - log2(1 + i / STEPS)` in fixed point, decreasing from 1 to 0.
static LOG: [u64; LOG_TABLE_STEPS + 1] = logarithms();

const fn logarithms() -> [u64; LOG_TABLE_STEPS + 1] {
    let mut table = [0; LOG_TABLE_STEPS + 1];
    let mut step = 0;
    while step < LOG_TABLE_STEPS {
        // Squaring a number doubles its logarithm: whenever the square exceeds 2, the next bit is
        // 1.
        let mut x = (1_u128 << 63) + ((step as u128) << 63) / LOG_TABLE_STEPS as u128;
        let mut log = 0_u64;
        let mut bit = FRACTION_BITS;
        while bit > 0 {
            bit -= 1;
            x = (x * x) >> 63;
            if x >> 64 != 0 {
                x >>= 1;
                log |= 1 << bit;
            }
        }
        table[step] = (1 << FRACTION_BITS) - log;
        step += 1;
    }
    table
}

/// `-log2(hash / 2^64)` with [`FRACTION_BITS`] fractional bits. Never increases with the hash.
fn minus_log2(hash: u64) -> u64 {
    let hash = hash.max(1);
    let zeros = hash.leading_zeros();
    let digits = (hash << zeros) << 1;
    let step = (digits >> (64 - LOG_TABLE_STEPS.ilog2())) as usize;
    let part = u128::from(digits << LOG_TABLE_STEPS.ilog2());
    let fall = (u128::from(LOG[step] - LOG[step + 1]) * part) >> 64;
    (u64::from(zeros) << FRACTION_BITS) + LOG[step] - u64::try_from(fall).unwrap_or(0)
}

/// A rendezvous hashing key for a component or partition.
///
/// # Examples
/// ```
/// use maelstrom_base::id::NodeId;
/// use maelstrom_placement::rendezvous::{Key, ranked};
///
/// let key = Key::component(&"web".parse()?);
/// let ranking = ranked(&key, (1..=5).map(NodeId));
///
/// // Removing a node does not reorder the others.
/// let survivors = (1..=5).map(NodeId).filter(|node| *node != ranking[0]);
/// assert_eq!(ranked(&key, survivors), ranking[1..]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct Key {
    hash: Hash64,
    /// Number of bits by which each cost is shifted right, to give this key priority over other
    /// keys.
    cost_shift: u32,
}

impl Key {
    /// The key that places the instances of a component and elects its owner.
    #[must_use]
    pub fn component(name: &ComponentName) -> Self {
        let mut hash = Hash64::default();
        hash.bytes(name.as_str().as_bytes());
        Self {
            hash,
            cost_shift: 0,
        }
    }

    /// Returns a key with the same node order, but costs below those of all other keys.
    #[must_use]
    pub(super) fn first(self) -> Self {
        Self {
            cost_shift: 32,
            ..self
        }
    }

    /// The key that elects the node for one partition of an event source.
    #[must_use]
    pub(crate) fn partition(source: &SourceName, partition: u32) -> Self {
        let mut hash = Hash64::default();
        hash.bytes(source.as_str().as_bytes());
        // Hashing the partition also separates this key from that of a component with the same
        // name.
        hash.word(u64::from(partition));
        Self {
            hash,
            cost_shift: 0,
        }
    }

    /// The key that elects the leader for one object of a controller.
    #[must_use]
    pub fn controller(controller: &str, object: &str) -> Self {
        let mut hash = Hash64::default();
        hash.bytes(controller.as_bytes());
        hash.bytes(object.as_bytes());
        Self {
            hash,
            cost_shift: 0,
        }
    }

    /// Returns the weighted rendezvous cost of a node for this key. Lower is better, and the result
    /// is never 0.
    pub(super) fn cost(&self, node: NodeId, inverse_weight: InverseWeight) -> u64 {
        let mut hash = self.hash.clone();
        hash.word(node.0);
        let cost = (u128::from(minus_log2(hash.finish())) * u128::from(inverse_weight.0))
            >> (FRACTION_BITS + 6);
        (u64::try_from(cost).unwrap_or(u64::MAX) >> self.cost_shift).max(1)
    }
}

/// The reciprocal of a weight, so that each cost takes a multiplication and not a division.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InverseWeight(u64);

impl InverseWeight {
    pub(super) fn of(weight: NonZeroU32) -> Self {
        Self(u64::MAX / u64::from(weight.get()))
    }
}

/// The highest-ranked node for this key, or `None` if there are no nodes.
pub(crate) fn elected(
    key: &Key,
    nodes: impl IntoIterator<Item = (NodeId, NonZeroU32)>,
) -> Option<NodeId> {
    nodes
        .into_iter()
        .map(|(node, weight)| (key.cost(node, InverseWeight::of(weight)), node))
        .min()
        .map(|(_, node)| node)
}

/// Equally weighted nodes in order of preference.
pub fn ranked(key: &Key, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let mut nodes: Vec<_> = nodes.into_iter().collect();
    nodes.sort_by_cached_key(|node| (key.cost(*node, InverseWeight::of(NonZeroU32::MIN)), *node));
    nodes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// All nodes in rendezvous order for this key.
    fn ranked(key: &Key, nodes: impl IntoIterator<Item = (NodeId, NonZeroU32)>) -> Vec<NodeId> {
        let mut order: Vec<_> = nodes
            .into_iter()
            .map(|(node, weight)| (key.cost(node, InverseWeight::of(weight)), node))
            .collect();
        order.sort_unstable();
        order.into_iter().map(|(_, node)| node).collect()
    }

    fn name(index: u32) -> ComponentName {
        format!("component-{index}").parse().expect("a name")
    }

    fn weight(of: u32) -> NonZeroU32 {
        NonZeroU32::new(of).expect("a weight")
    }

    #[test]
    fn logarithm_is_accurate_to_one_in_two_thousand_and_monotonic() {
        let mut last = u64::MAX;
        for power in 0..64 {
            for step in 0..5000_u64 {
                let hash = (1 << power) + ((u128::from(step) << power) / 5000) as u64;
                let log = minus_log2(hash);
                assert!(power < 13 || log <= last, "{hash}");
                last = log;
                let right = 64.0 - (hash as f64).log2();
                let error = (log as f64 / (1_u64 << FRACTION_BITS) as f64 - right).abs();
                assert!(error <= right / 2000.0 + 1e-9, "{hash}: {error} of {right}");
            }
        }
    }

    #[test]
    fn costs_are_stable_across_versions() {
        // The cost must be stable across releases, so that mixed-version clusters agree.
        let cost =
            |node, of| Key::component(&name(1)).cost(NodeId(node), InverseWeight::of(weight(of)));
        let costs = (cost(1, 1), cost(2, 65_536), cost(u64::MAX, 3));
        assert_eq!(
            costs,
            (
                125_545_994_323_759_339,
                6_539_615_162_396,
                165_271_878_693_741_955
            )
        );
    }

    #[test]
    fn nodes_rank_first_in_proportion_to_their_weight() {
        let nodes: Vec<_> = (0..10)
            .map(|n| (NodeId(n), weight(if n < 5 { 1024 } else { 3072 })))
            .collect();
        let mut first = BTreeMap::new();
        for index in 0..100_000 {
            *first
                .entry(elected(&Key::component(&name(index)), nodes.clone()).expect("a node"))
                .or_insert(0_u32) += 1;
        }
        for (node, count) in first {
            let fair = if node.0 < 5 { 5_000.0 } else { 15_000.0 };
            // The tolerance is four standard deviations.
            assert!(
                (f64::from(count) - fair).abs() < 4.0 * f64::sqrt(fair),
                "{node}: {count}"
            );
        }
    }

    #[test]
    fn without_a_node_the_others_keep_their_order() {
        let nodes: Vec<_> = (0..20)
            .map(|n| (NodeId(n * 7), weight(1 + n as u32)))
            .collect();
        for index in 0..200 {
            let key = Key::component(&name(index));
            let all = ranked(&key, nodes.clone());
            assert_eq!(elected(&key, nodes.clone()), all.first().copied());
            let rest = ranked(
                &key,
                nodes.iter().copied().filter(|(node, _)| *node != all[0]),
            );
            assert_eq!(rest, all[1..]);
        }
    }

    #[test]
    fn partitions_of_one_source_are_elected_independently() {
        let nodes: Vec<_> = (0..8).map(|n| (NodeId(n), weight(1))).collect();
        let source: SourceName = "orders".parse().expect("a name");
        let owners: Vec<_> = (0..64)
            .map(|partition| elected(&Key::partition(&source, partition), nodes.clone()))
            .collect();
        for (node, _) in &nodes {
            assert!(
                owners.contains(&Some(*node)),
                "{node} polls nothing of 64 partitions"
            );
        }
        assert_eq!(elected(&Key::partition(&source, 0), []), None);
    }
}
