//! Checks the incremental planner against a naive reference implementation, and measures how many
//! instances a change moves.

use std::borrow::Cow;

use maelstrom_base::rng::Rng;

use super::*;
use crate::PlacementSummary;
use crate::samples::{self, MIB, name, node, only_on, want};
use crate::view::{Constraint, Engine};

/// Reference implementation: applies the documented rule to all edges at once.
fn reference_plan(view: &PlannerInput) -> BTreeMap<ComponentName, Targets> {
    let open = |node: &Node| node.presence.keeps_instances() && node.mode == NodeMode::Active;
    let weights: u128 = view
        .nodes
        .values()
        .filter(|node| open(node))
        .map(|node| u128::from(node.weight.get()))
        .sum();
    let total: u128 = view
        .wants
        .values()
        .map(|want| u128::from(want.count()) * u128::from(want.reserve))
        .sum();
    let fits = |want: &PlacementRequest, node: &Node| {
        open(node)
            && node.engines.contains(&want.engine)
            && want
                .constraints
                .iter()
                .all(|constraint| constraint.is_met(&node.labels))
            && want.reserve <= node.capacity
            && (view.majority || want.singleton != Singleton::Strict)
    };
    // Use vector indices, because a map lookup per candidate placement would take minutes in a
    // debug build.
    let nodes: Vec<_> = view.nodes.iter().collect();
    let wants: Vec<_> = view.wants.iter().collect();
    let mut edges = Vec::new();
    for (w, (name, want)) in wants.iter().enumerate() {
        let key = want.key(name);
        for (n, (id, node)) in nodes.iter().enumerate() {
            if fits(want, node) {
                edges.push((key.cost(**id, InverseWeight::of(node.weight)), n, w, 0));
            }
        }
    }
    edges.sort();
    let mut targets = vec![Targets::new(); wants.len()];
    let mut unplaced: Vec<_> = view.wants.values().map(PlacementRequest::count).collect();
    let mut loads = vec![0_u64; nodes.len()];
    let rounds = view
        .wants
        .values()
        .map(|want| want.max_per_node.get())
        .max()
        .unwrap_or(0);
    for (hard, is_above_min) in [(false, false), (false, true), (true, false), (true, true)] {
        for round in 0..rounds {
            for (_, n, w, has) in &mut edges {
                let min = wants[*w].1.min.max(1);
                if *has != round || unplaced[*w] == 0 || (round >= min) != is_above_min {
                    continue;
                }
                let (id, node) = nodes[*n];
                let want = wants[*w].1;
                let load = &mut loads[*n];
                let target = total * u128::from(node.weight.get()) * 5 / (weights * 4);
                let limit = target.max(u128::from(node.capacity / 2));
                if *has < want.max_per_node.get()
                    && *load + want.reserve <= node.capacity
                    && (hard || u128::from(*load) < limit.max(1))
                {
                    *load += want.reserve;
                    *has += 1;
                    unplaced[*w] -= 1;
                    targets[*w].insert(*id, *has);
                }
            }
        }
    }
    view.wants.keys().cloned().zip(targets).collect()
}

fn planned_targets(planner: &Planner, view: &PlannerInput) -> BTreeMap<ComponentName, Targets> {
    view.wants
        .keys()
        .map(|name| (name.clone(), planner.targets(name)))
        .collect()
}

/// Asserts the planner's invariants.
fn check(planner: &Planner, view: &PlannerInput) {
    for (id, node) in &view.nodes {
        let (load, _) = planner.load(*id).expect("a known node");
        assert!(
            load <= node.capacity,
            "{id} has {load} of {}",
            node.capacity
        );
        let target: u64 = planner
            .target(*id)
            .iter()
            .map(|(name, count)| u64::from(*count) * view.wants[name].reserve)
            .sum();
        assert_eq!(target, load);
    }
    for (name, want) in &view.wants {
        assert!(
            planner.targets(name).values().sum::<u32>() <= want.count(),
            "{name}"
        );
    }
    assert!(
        planner.tasks.is_empty() && planner.entries.iter().all(|entry| entry.pending.is_none())
    );
}

/// Applies one random change to both the view and the planner.
fn change(
    view: &mut PlannerInput,
    planner: &mut Planner,
    (nodes, components): (u64, u64),
    rng: &mut Rng,
) {
    match rng.below(10) {
        0 => {
            view.majority = !view.majority;
            planner.handle_majority(view.majority);
        }
        1..=3 => {
            let id = NodeId(rng.below(nodes) * 0x9e37_79b9);
            let new = (rng.below(4) > 0).then(|| samples::random_node(id.0, rng));
            planner.handle_node(id, new.clone());
            match new {
                Some(new) => drop(view.nodes.insert(id, new)),
                None => drop(view.nodes.remove(&id)),
            }
        }
        4..=6 => {
            let name = name(rng.below(components));
            let new = (rng.below(5) > 0).then(|| samples::random_component(rng));
            planner.handle_want(&name, new.clone());
            match new {
                Some(new) => drop(view.wants.insert(name, new)),
                None => drop(view.wants.remove(&name)),
            }
        }
        _ => {
            // Change only the component's desired instance count.
            let name = name(rng.below(components));
            if let Some(want) = view.wants.get_mut(&name) {
                want.wanted = rng.below(9) as u32;
                planner.handle_want(&name, Some(want.clone()));
            }
        }
    }
}

fn history(seed: u64, sizes: (u64, u64), changes: u64) {
    let mut rng = Rng::from_seed(seed);
    let mut view = PlannerInput::default();
    let mut planner = Planner::default();
    let mut settled: BTreeMap<ComponentName, Targets> = BTreeMap::new();
    for step in 0..changes {
        change(&mut view, &mut planner, sizes, &mut rng);
        if rng.below(3) > 0 && step + 1 < changes {
            continue;
        }
        let changed = planner.settle();
        check(&planner, &view);
        let right = reference_plan(&view);
        assert!(
            planned_targets(&planner, &view) == right,
            "seed {seed}, step {step}"
        );
        for (name, targets) in &right {
            let previous = changed.get(name).unwrap_or(targets);
            let was = settled.get(name).cloned().unwrap_or_default();
            assert_eq!(
                *previous, was,
                "seed {seed}, step {step}: {name} is {targets:?}"
            );
        }
        settled = right;
    }
    assert_eq!(
        planned_targets(&Planner::of(&view), &view),
        planned_targets(&planner, &view),
        "seed {seed}: history left a trace"
    );
}

#[test]
fn any_change_history_matches_the_reference_plan() {
    for seed in 0..1000 {
        history(seed, (2 + seed % 9, 3 + seed % 37), 60);
    }
}

#[test]
fn large_clusters_with_long_histories_match_the_reference_plan() {
    for seed in 0..12 {
        history(seed, (40, 150), 500);
    }
}

#[test]
fn a_full_cluster_of_many_nodes_follows_the_rule() {
    // Use enough nodes that cached rankings are truncated, and too little memory to fit all
    // instances.
    for seed in 0..8 {
        let mut rng = Rng::from_seed(seed);
        let mut view = samples::cluster(60, 512, 150 + 40 * seed, &mut rng);
        let mut planner = Planner::of(&view);
        assert_eq!(
            planned_targets(&planner, &view),
            reference_plan(&view),
            "seed {seed}"
        );
        let ids: Vec<_> = view.nodes.keys().copied().collect();
        for id in ids.iter().take(6) {
            view.nodes.get_mut(id).expect("a node").presence = NodeLiveness::Down;
            planner.handle_node(*id, view.nodes.get(id).cloned());
            planner.settle();
            check(&planner, &view);
            assert_eq!(
                planned_targets(&planner, &view),
                reference_plan(&view),
                "seed {seed}"
            );
        }
        for index in 0..40 {
            view.wants.remove(&name(index));
            planner.handle_want(&name(index), None);
            planner.settle();
        }
        check(&planner, &view);
        assert_eq!(
            planned_targets(&planner, &view),
            reference_plan(&view),
            "seed {seed}"
        );
    }
}

/// Counts the instances newly placed on a node since `before`.
fn moved(planner: &Planner, before: &BTreeMap<ComponentName, Targets>) -> u64 {
    let of = |(name, before): (&ComponentName, &Targets)| {
        let more = |(node, count): (&NodeId, &u32)| {
            u64::from(count.saturating_sub(before.get(node).copied().unwrap_or(0)))
        };
        planner.targets(name).iter().map(more).sum::<u64>()
    };
    before.iter().map(of).sum()
}

#[test]
fn node_loss_moves_its_instances_and_a_new_node_takes_its_fair_share() {
    let mut lost = 0;
    let mut moved_lost = 0;
    let mut fair = 0.0;
    let mut moved_added = 0;
    for seed in 0..6 {
        let mut rng = Rng::from_seed(seed);
        let view = samples::cluster(100, 32_768, 5000, &mut rng);
        let mut planner = Planner::of(&view);
        let all: u32 = view.wants.values().map(PlacementRequest::count).sum();
        for (id, known) in view.nodes.iter().take(20) {
            let had: u64 = planner
                .target(*id)
                .values()
                .map(|count| u64::from(*count))
                .sum();
            planner.handle_node(
                *id,
                Some(Node {
                    presence: NodeLiveness::Down,
                    ..known.clone()
                }),
            );
            let away = planner.settle();
            lost += had;
            moved_lost += moved(&planner, &away);
            planner.handle_node(*id, Some(known.clone()));
            planner.settle();
            let new = NodeId(rng.next_u64());
            planner.handle_node(new, Some(node(1000, 32_768)));
            let here = planner.settle();
            fair += f64::from(all) / 101.0;
            moved_added += moved(&planner, &here);
            planner.handle_node(new, None);
            planner.settle();
        }
        assert!(
            planned_targets(&planner, &view) == planned_targets(&Planner::of(&view), &view),
            "seed {seed}: history left a trace"
        );
    }
    println!(
        "lost: {moved_lost} moved, {lost} at least; added: {moved_added} moved, fair share {fair:.0}"
    );
    assert!(
        moved_lost * 100 <= lost * 105,
        "{moved_lost} moved for {lost}"
    );
    // The 5% tolerance covers random variation: with 120 new nodes of 100 instances each, the
    // standard deviation is 1%.
    assert!(
        moved_added as f64 <= fair * 1.05,
        "{moved_added} moved for {fair}"
    );
}

#[test]
fn below_load_bounds_node_loss_moves_only_its_instances_and_is_reversible() {
    // One instance per component, small relative to a node's fair share, so no node nears its load
    // bound.
    let view = PlannerInput {
        nodes: (0..10).map(|n| (NodeId(n), node(n, 65_536))).collect(),
        wants: (0..4000).map(|c| (name(c), want(1, 64))).collect(),
        ..PlannerInput::default()
    };
    let mut planner = Planner::of(&view);
    for (id, known) in &view.nodes {
        let had = planner.target(*id).len() as u64;
        planner.handle_node(
            *id,
            Some(Node {
                presence: NodeLiveness::Down,
                ..known.clone()
            }),
        );
        let away = planner.settle();
        assert_eq!((away.len() as u64, moved(&planner, &away)), (had, had));
        planner.handle_node(*id, Some(known.clone()));
        let back = planner.settle();
        assert_eq!((back.len() as u64, moved(&planner, &back)), (had, had));
        assert_eq!(planner.target(*id).len() as u64, had);
    }
}

#[test]
fn no_node_is_beyond_its_bound_by_more_than_one_instance() {
    for seed in 0..60 {
        let mut rng = Rng::from_seed(seed);
        let count = 2 + rng.below(12);
        let mut view = samples::cluster(count, 1 << 20, 10 + rng.below(200), &mut rng);
        for known in view.nodes.values_mut() {
            known.weight = [1, 2, 4][rng.below(3) as usize]
                .try_into()
                .expect("not zero");
        }
        // With at most two instances, every node is a candidate, so one is always within its load
        // bound.
        view.wants
            .values_mut()
            .for_each(|want| want.wanted = want.wanted.min(2));
        let planner = Planner::of(&view);
        for id in view.nodes.keys() {
            let (load, limit) = planner.load(*id).expect("a node");
            assert!(
                load < limit + 512 * MIB,
                "seed {seed}: {load} above {limit}"
            );
        }
        assert!(
            view.wants
                .iter()
                .all(|(name, want)| planner.targets(name).values().sum::<u32>() == want.wanted)
        );
    }
}

#[test]
fn missing_node_keeps_its_instances_until_declared_down() {
    let mut rng = Rng::from_seed(7);
    let view = samples::cluster(9, 8192, 60, &mut rng);
    let mut planner = Planner::of(&view);
    let lost: Vec<_> = view.nodes.iter().take(4).collect();
    for presence in [NodeLiveness::Suspect, NodeLiveness::Missing] {
        lost.iter().for_each(|(id, node)| {
            planner.handle_node(
                **id,
                Some(Node {
                    presence,
                    ..(*node).clone()
                }),
            )
        });
        assert!(planner.settle().is_empty(), "{presence:?} moved something");
    }
    lost.iter().for_each(|(id, node)| {
        planner.handle_node(
            **id,
            Some(Node {
                presence: NodeLiveness::Down,
                ..(*node).clone()
            }),
        );
    });
    assert!(!planner.settle().is_empty());
    assert!(lost.iter().all(|(id, _)| planner.target(**id).is_empty()));
}

#[test]
fn instances_are_spread_until_every_node_has_one() {
    let view = PlannerInput {
        nodes: (0..4).map(|n| (NodeId(n), node(n, 4096))).collect(),
        wants: (0..50)
            .map(|c| (name(c), want(1 + c as u32 % 4, 1)))
            .collect(),
        ..PlannerInput::default()
    };
    let planner = Planner::of(&view);
    let doubled = view
        .wants
        .keys()
        .filter(|name| planner.targets(name).values().any(|count| *count > 1))
        .count();
    // Two instances share a node only if another node was at its load bound.
    assert!(
        doubled <= 5,
        "{doubled} of 50 components have two instances on one node"
    );
    let mut planner = Planner::of(&PlannerInput {
        wants: [(name(0), want(10, 64))].into(),
        ..view
    });
    let counts: Vec<_> = planner.targets(&name(0)).into_values().collect();
    assert!(
        counts.iter().all(|count| (2..=3).contains(count)) && counts.len() == 4,
        "{counts:?}"
    );
    planner.handle_want(
        &name(0),
        Some(PlacementRequest {
            max_per_node: NonZero::new(1).expect("one"),
            ..want(10, 64)
        }),
    );
    planner.settle();
    assert!(
        planner
            .targets(&name(0))
            .into_values()
            .all(|count| count == 1)
    );
}

#[test]
fn a_burst_displaces_no_minimum_that_fits() {
    for seed in 0..200 {
        let mut rng = Rng::from_seed(seed);
        let nodes = 1 + rng.below(3) as u32;
        let min = 1 + rng.below(u64::from(nodes) * 8) as u32;
        let kept = PlacementRequest {
            min,
            ..want(min, 128)
        };
        let view = PlannerInput {
            nodes: (0..nodes)
                .map(|n| (NodeId(rng.next_u64()), node(n.into(), 1152)))
                .collect(),
            wants: [(name(seed), kept), (name(seed + 1), want(50, 128))].into(),
            majority: true,
        };
        let placed: u32 = Planner::of(&view).targets(&name(seed)).values().sum();
        assert_eq!(placed, min, "seed {seed}");
    }
}

#[test]
fn pinned_components_get_memory_before_movable_ones() {
    for others in 1..30 {
        let database = PlacementRequest {
            constraints: vec![only_on(0)],
            ..want(1, 200)
        };
        let web = (1..=others).map(|index| (name(index), want(1, 100)));
        let view = PlannerInput {
            nodes: (0..4).map(|n| (NodeId(n), node(n, 256))).collect(),
            wants: web.chain([(name(0), database)]).collect(),
            majority: true,
        };
        let targets = Planner::of(&view).targets(&name(0));
        assert_eq!(targets, [(NodeId(0), 1)].into(), "beside {others} others");
    }
}

use std::num::NonZero;

#[test]
fn every_unschedulable_reason_has_a_message() {
    let mut view = PlannerInput {
        majority: true,
        ..PlannerInput::default()
    };
    for n in 0..9 {
        view.nodes.insert(NodeId(n), node(n, 1024));
    }
    let mut set =
        |n: u64, change: fn(&mut Node)| change(view.nodes.get_mut(&NodeId(n)).expect("a node"));
    set(0, |node| node.presence = NodeLiveness::Down);
    set(1, |node| node.presence = NodeLiveness::Left);
    set(2, |node| node.mode = NodeMode::Draining);
    set(3, |node| node.mode = NodeMode::Cordoned);
    set(4, |node| node.engines = [Engine::Docker].into());
    set(5, |node| {
        node.labels = [("zone".to_owned(), "c".to_owned())].into()
    });
    set(6, |node| node.capacity = 100 * MIB);
    set(7, |node| node.capacity = 300 * MIB);
    let constraints = vec![Constraint {
        key: "zone".into(),
        value: "c".into(),
        equal: false,
    }];
    view.wants.insert(
        name(1),
        PlacementRequest {
            constraints,
            max_per_node: NonZero::new(2).expect("two"),
            ..want(5, 200)
        },
    );
    let explanation = Planner::of(&view).explain(&name(1)).expect("it is known");
    assert_eq!((explanation.wanted, explanation.unplaced), (5, 2));
    let text = explanation.to_string();
    for sentence in [
        "component-1: 5 desired (the configured minimum)\n",
        "2 unschedulable",
        "no instances, because the node is down",
        "no instances, because the node left the cluster",
        "no instances, because the node is draining",
        "no instances, because the node is cordoned",
        "no instances, because the node runs only containers: host processes require a node with `--runtime process`",
        "no instances, because the node does not match the constraint zone!=c",
        "no instances, because the node has only 100MiB of allocatable memory, and an instance needs 200MiB",
        "1 instance; no additional instances, because the node has insufficient memory: 100MiB of 300MiB \
         available, and an instance needs 200MiB",
        "2 instances; no additional instances, because the node has reached the per-node instance limit of 2",
    ] {
        assert!(text.contains(sentence), "{sentence}\nis not in\n{text}");
    }
    let strict = PlacementRequest {
        singleton: Singleton::Strict,
        ..want(3, 1)
    };
    let view = PlannerInput {
        wants: [(name(1), strict)].into(),
        majority: false,
        ..view
    };
    let text = Planner::of(&view)
        .explain(&name(1))
        .expect("it is known")
        .to_string();
    assert!(
        text.contains("component-1: 1 desired") && text.contains("has no quorum"),
        "{text}"
    );
}

#[test]
fn explanation_names_load_bounds_and_unneeded_nodes() {
    // Few components and little headroom, so that some node reaches its load bound by chance.
    let texts = |seed| {
        let view = samples::cluster(5, 3072, 30, &mut Rng::from_seed(seed));
        let planner = Planner::of(&view);
        view.wants
            .keys()
            .filter_map(|name| planner.explain(name))
            .map(|e| e.to_string())
            .collect::<String>()
    };
    for sentence in ["not needed", "has reached its load limit: "] {
        assert!(
            (0..500).any(|seed| texts(seed).contains(sentence)),
            "{sentence}"
        );
    }
}

#[test]
fn cold_start_node_matches_the_plan() {
    let mut rng = Rng::from_seed(5);
    let view = samples::cluster(8, 65_536, 200, &mut rng);
    let mut planner = Planner::of(&view);
    let mut same = 0;
    for index in 200..400 {
        let name = name(index);
        let want = want(1, 128);
        let needs = &NodeRequirements {
            engine: want.engine,
            constraints: Cow::default(),
            reserve: want.reserve,
        };
        let first = PlacementSummary::of(&planner).first(&name, needs, &[], |_| true);
        planner.handle_want(&name, Some(want));
        planner.settle();
        same += u32::from(planner.targets(&name).keys().next().copied() == first);
        planner.handle_want(&name, None);
        planner.settle();
    }
    assert_eq!(same, 200, "no node is near its bound");
}

#[test]
fn the_first_instance_starts_where_its_image_is() {
    let view = samples::cluster(8, 65_536, 20, &mut Rng::from_seed(5));
    let nodes = PlacementSummary::of(&Planner::of(&view));
    let needs = NodeRequirements {
        engine: Engine::Docker,
        constraints: Cow::default(),
        reserve: 1 << 20,
    };
    let first = |has_image: &dyn Fn(NodeId) -> bool| nodes.first(&name(1), &needs, &[], has_image);
    for node in view.nodes.keys() {
        assert_eq!(first(&|id| id == *node), Some(*node));
    }
    assert_eq!(
        first(&|_| false),
        first(&|_| true),
        "then it does not count"
    );
}

#[test]
fn a_dead_node_is_the_first_reason_only_for_what_is_pinned_to_it() {
    let mut view = samples::cluster(8, 65_536, 0, &mut Rng::from_seed(5));
    let dead = view.nodes.values_mut().last().expect("a node");
    dead.presence = NodeLiveness::Down;
    dead.labels.insert("node".to_owned(), "db1".to_owned());
    let reason = format!("node {} is down", dead.name);
    let nodes = PlacementSummary::of(&Planner::of(&view));
    let explain = |constraint: &str| {
        nodes.explain_no_fit(&NodeRequirements {
            engine: Engine::Docker,
            constraints: vec![constraint.parse().expect("a constraint")].into(),
            reserve: 1 << 20,
        })
    };
    assert!(explain("node=db1").starts_with(&reason));
    assert!(!explain("node=db2").contains("is down"));
    assert!(!explain("disk=none").contains("is down"));
}
