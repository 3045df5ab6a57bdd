//! Placement in a large simulated cluster: how long planning takes after each kind of change, and
//! how many instances a change moves compared with the minimum.
//!
//! The minimum for a lost node is the number of its instances; for a new node, the number of
//! instances that it gets. Arguments: nodes and components, by default 1000 and 100000.

#![allow(clippy::print_stdout, reason = "a benchmark prints")]
#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::rng::Rng;
use maelstrom_placement::{
    Engine, Node, NodeLiveness, NodeMode, PlacementRequest, Planner, PlannerInput, ScaleReason,
    Singleton, Targets,
};

const MIB: u64 = 1 << 20;

/// Number of changes to a component's desired instance count that are timed; enough for a p99.
const SCALE_SAMPLES: usize = 200;

/// Node losses, returns and joins to sample. Each takes a few milliseconds.
const NODE_CHURN_SAMPLES: usize = 60;

fn main() {
    // `cargo bench` adds a flag of its own, so ignore what is not a number.
    let numbers: Vec<u64> = std::env::args()
        .skip(1)
        .filter_map(|argument| argument.parse().ok())
        .collect();
    let (nodes, components) = match numbers[..] {
        [nodes, components] => (nodes, components),
        [] => (1000, 100_000),
        _ => return println!("usage: placement [NODES COMPONENTS]"),
    };
    let mut rng = Rng::from_seed(1);
    let view = cluster(nodes, components, &mut rng);
    let instances: u64 = view.wants.values().map(|want| u64::from(want.wanted)).sum();
    let started_at = Instant::now();
    let mut planner = Planner::of(&view);
    let whole = started_at.elapsed();
    println!("{nodes} nodes, {components} components, {instances} instances\n");
    println!("{:<44}{:>12}{:>12}{:>12}", "", "p50 ms", "p99 ms", "max ms");
    println!("{:<44}{:>12.1}", "a plan from nothing", millis(whole));

    let ids: Vec<NodeId> = view.nodes.keys().copied().collect();
    let mut lost = ChurnStats::default();
    let mut back = ChurnStats::default();
    for _ in 0..NODE_CHURN_SAMPLES {
        let id = ids[rng.below(ids.len() as u64) as usize];
        let node = view.nodes[&id].clone();
        let held = total(&planner.target(id));
        lost.change(&mut planner, |planner| {
            planner.handle_node(
                id,
                Some(Node {
                    presence: NodeLiveness::Down,
                    ..node.clone()
                }),
            )
        });
        lost.min_moves += held;
        back.change(&mut planner, |planner| planner.handle_node(id, Some(node)));
        back.min_moves += total(&planner.target(id));
    }
    let mut added = ChurnStats::default();
    for index in 0..NODE_CHURN_SAMPLES as u64 {
        let id = NodeId(rng.next_u64());
        added.change(&mut planner, |planner| {
            planner.handle_node(id, Some(a_node(nodes + index)))
        });
        added.min_moves += total(&planner.target(id));
        planner.handle_node(id, None);
        planner.settle();
    }
    let names: Vec<&ComponentName> = view.wants.keys().collect();
    let mut counts = ChurnStats::default();
    for _ in 0..SCALE_SAMPLES {
        let name = names[rng.below(names.len() as u64) as usize];
        let wanted = rng.below(6) as u32;
        let want = PlacementRequest {
            wanted,
            ..view.wants[name].clone()
        };
        counts.change(&mut planner, |planner| {
            planner.handle_want(name, Some(want))
        });
    }
    lost.print("a node is lost");
    back.print("it comes back");
    added.print("a new node comes");
    counts.print("a component is wanted more or less often");
    println!();
    println!("placement.plan_ms={:.1}", millis(whole));
    for (name, moves) in [("lost", &lost), ("back", &back), ("added", &added)] {
        println!("placement.{name}_p99_ms={:.2}", moves.percentile(99));
        println!("placement.{name}_moved_ratio={:.4}", moves.ratio());
    }
    println!("placement.count_p99_ms={:.2}", counts.percentile(99));
}

#[derive(Debug, Default)]
struct ChurnStats {
    durations: Vec<Duration>,
    moved: u64,
    min_moves: u64,
}

impl ChurnStats {
    fn change(&mut self, planner: &mut Planner, change: impl FnOnce(&mut Planner)) {
        let started_at = Instant::now();
        change(planner);
        let before = planner.settle();
        self.durations.push(started_at.elapsed());
        self.durations.sort_unstable();
        self.moved += before
            .iter()
            .map(|(name, before)| moved(before, &planner.targets(name)))
            .sum::<u64>();
    }

    fn percentile(&self, percent: usize) -> f64 {
        self.durations
            .get((self.durations.len() * percent / 100).min(self.durations.len() - 1))
            .map_or(f64::NAN, |durations| millis(*durations))
    }

    fn ratio(&self) -> f64 {
        self.moved as f64 / self.min_moves as f64
    }

    fn print(&self, what: &str) {
        let moves = if self.min_moves > 0 {
            format!(
                "   moved {} of at least {}: {:.4}",
                self.moved,
                self.min_moves,
                self.ratio()
            )
        } else {
            String::new()
        };
        let p50 = self.percentile(50);
        let p99 = self.percentile(99);
        let max = self.percentile(100);
        println!("{what:<44}{p50:>12.2}{p99:>12.2}{max:>12.2}{moves}");
    }
}

/// The number of instances that moved to another node.
fn moved(before: &Targets, after: &Targets) -> u64 {
    let came = after
        .iter()
        .map(|(node, count)| count.saturating_sub(before.get(node).copied().unwrap_or(0)));
    came.map(u64::from).sum()
}

fn total(target: &BTreeMap<ComponentName, u32>) -> u64 {
    target.values().map(|count| u64::from(*count)).sum()
}

fn millis(durations: Duration) -> f64 {
    durations.as_secs_f64() * 1000.0
}

/// Nodes of three sizes, and components of common sizes with one to three instances. About 60 % of
/// the memory is reserved, more than in a usual cluster, so that capacity limits matter.
fn cluster(nodes: u64, components: u64, rng: &mut Rng) -> PlannerInput {
    let sizes = [64, 128, 128, 256, 512];
    let want = |rng: &mut Rng| PlacementRequest {
        wanted: 1 + rng.below(3) as u32,
        min: 0,
        because: ScaleReason::Minimum,
        reserve: sizes[rng.below(5) as usize] * MIB,
        max_per_node: NonZeroU32::new(10).unwrap_or(NonZeroU32::MIN),
        engine: Engine::Process,
        constraints: Vec::new(),
        singleton: Singleton::No,
    };
    let name = |index: u64| format!("component-{index}").parse().ok();
    PlannerInput {
        nodes: (0..nodes)
            .map(|index| (NodeId(rng.next_u64()), a_node(index)))
            .collect(),
        wants: (0..components)
            .filter_map(|index| Some((name(index)?, want(rng))))
            .collect(),
        majority: true,
    }
}

fn a_node(index: u64) -> Node {
    let gib = [32, 64, 128][index as usize % 3];
    Node {
        name: format!("node-{index}")
            .parse()
            .unwrap_or_else(|_| unreachable!("a letter and a number")),
        presence: NodeLiveness::Alive,
        mode: NodeMode::Active,
        capacity: gib << 30,
        weight: u32::try_from(gib << 10)
            .ok()
            .and_then(NonZeroU32::new)
            .unwrap_or(NonZeroU32::MIN),
        labels: BTreeMap::new(),
        keeps_bound: false,
        lacks_disk: false,
        engines: [Engine::Docker, Engine::Process].into(),
    }
}
