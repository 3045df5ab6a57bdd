//! Nodes, components and random clusters for the tests of placement.

use std::num::NonZeroU32;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_model::constraint::{Constraint, NODE_LABEL};

use super::scale::ScaleReason;
use super::view::{
    Engine, Node, NodeLiveness, NodeMode, PlacementRequest, PlannerInput, Singleton,
};

pub(super) const MIB: u64 = 1 << 20;

pub(super) fn name(index: u64) -> ComponentName {
    format!("component-{index}").parse().expect("a name")
}

/// Builds an active node that supports both runtimes, weighted by its memory.
pub(super) fn node(index: u64, mib: u32) -> Node {
    Node {
        name: format!("node-{index}").parse().expect("a name"),
        presence: NodeLiveness::Alive,
        mode: NodeMode::Active,
        capacity: u64::from(mib) * MIB,
        weight: NonZeroU32::new(mib).expect("some memory"),
        labels: [
            (
                "zone".to_owned(),
                if index.is_multiple_of(2) { "a" } else { "b" }.to_owned(),
            ),
            (NODE_LABEL.to_owned(), format!("node-{index}")),
        ]
        .into(),
        keeps_bound: false,
        lacks_disk: false,
        engines: [Engine::Docker, Engine::Process].into(),
    }
}

/// The constraint that only one node meets.
pub(super) fn only_on(index: u64) -> Constraint {
    Constraint {
        key: NODE_LABEL.to_owned(),
        value: format!("node-{index}"),
        equal: true,
    }
}

/// A component without constraints.
pub(super) fn want(wanted: u32, mib: u64) -> PlacementRequest {
    PlacementRequest {
        wanted,
        min: 0,
        because: ScaleReason::Minimum,
        reserve: mib * MIB,
        max_per_node: NonZeroU32::new(10).expect("not zero"),
        engine: Engine::Process,
        constraints: Vec::new(),
        singleton: Singleton::No,
    }
}

/// Builds a cluster of nodes with `mib` MiB each, and typically sized components that need one to
/// three instances.
pub(super) fn cluster(nodes: u64, mib: u32, components: u64, rng: &mut Rng) -> PlannerInput {
    let sizes = [64, 128, 128, 256, 512];
    PlannerInput {
        nodes: (0..nodes)
            .map(|n| (NodeId(rng.next_u64()), node(n, mib)))
            .collect(),
        wants: (0..components)
            .map(|c| {
                (
                    name(c),
                    want(1 + rng.below(3) as u32, sizes[rng.below(5) as usize]),
                )
            })
            .collect(),
        majority: true,
    }
}

/// A random node with little memory that may be gone, draining, or lack labels or engines.
pub(super) fn random_node(index: u64, rng: &mut Rng) -> Node {
    let mut node = node(index, 64 << rng.below(6));
    if rng.below(4) == 0 {
        node.weight = NonZeroU32::new(1 + rng.below(5000) as u32).expect("not zero");
    }
    node.presence = match rng.below(12) {
        0 => NodeLiveness::Down,
        1 => NodeLiveness::Left,
        2 => NodeLiveness::Missing,
        3 => NodeLiveness::Suspect,
        _ => NodeLiveness::Alive,
    };
    node.mode = match rng.below(12) {
        0 => NodeMode::Draining,
        1 => NodeMode::Cordoned,
        _ => NodeMode::Active,
    };
    if rng.below(6) == 0 {
        node.engines.remove(&Engine::Docker);
    }
    if rng.below(6) == 0 {
        node.labels.clear();
    }
    node
}

/// A random component that may have any constraint.
pub(super) fn random_component(rng: &mut Rng) -> PlacementRequest {
    let mut want = want(
        rng.below(7) as u32,
        [0, 1, 16, 64, 64, 128, 300, 1024][rng.below(8) as usize],
    );
    want.min = rng.below(u64::from(want.wanted) + 1) as u32;
    want.max_per_node = NonZeroU32::new(1 + rng.below(4) as u32).expect("not zero");
    if rng.below(3) == 0 {
        want.engine = Engine::Docker;
    }
    if rng.below(4) == 0 {
        want.constraints = vec![Constraint {
            key: "zone".into(),
            value: "a".into(),
            equal: rng.below(2) == 0,
        }];
    }
    if rng.below(8) == 0 {
        want.constraints.push(only_on(rng.below(8)));
    }
    want.singleton = match rng.below(10) {
        0 => Singleton::Strict,
        1 => Singleton::BestEffort,
        _ => Singleton::No,
    };
    want
}
