//! Single-node assignment tests. `simulations/assignments.rs` covers multiple nodes.

use super::*;
use crate::samples;
use crate::view::NodeLiveness;

const START: Mono = Mono(0);
const OBSERVATION_END: Mono = Mono(2_000_000_000);

fn nodes(count: u64) -> BTreeMap<NodeId, Node> {
    (0..count)
        .map(|n| (NodeId(n), samples::node(n, 1024)))
        .collect()
}

fn name() -> SourceName {
    "orders".parse().expect("a name")
}

/// Returns the node that is elected for partition 0 in a three-node cluster, and its assignment
/// state.
fn elected() -> (NodeId, Assignments) {
    let first = elect::poller(&name(), 0, &nodes(3)).expect("somebody");
    (first, assignments(first))
}

fn assignments(me: NodeId) -> Assignments {
    let mut assignments = Assignments::new(me, START);
    assignments.handle_nodes(nodes(3));
    assignments.handle_sources(&[name()].into());
    assignments
}

fn outputs(assignments: &mut Assignments, now: Mono) -> Vec<Output> {
    assignments.settle(now);
    std::iter::from_fn(|| assignments.poll_output()).collect()
}

fn claim(held: &[u32], leaving: &[u32]) -> PartitionClaim {
    PartitionClaim {
        held: held.iter().copied().collect(),
        leaving: leaving.iter().copied().collect(),
        partitions: None,
    }
}

fn claims_by(
    by: u64,
    claim: PartitionClaim,
) -> BTreeMap<SourceName, BTreeMap<NodeId, PartitionClaim>> {
    [(name(), [(NodeId(by), claim)].into())].into()
}

#[test]
fn a_node_listens_and_announces_itself_before_it_takes_its_first_partition() {
    let (_, mut assignments) = elected();
    assert_eq!(
        outputs(&mut assignments, START),
        [Output::PartitionCount(name(), 1)]
    );
    let announced = START.after(ANNOUNCED_AFTER);
    assert_eq!(assignments.poll_timeout(), Some(announced));
    assert_eq!(outputs(&mut assignments, announced), [Output::Ready]);
    assert_eq!(assignments.poll_timeout(), Some(OBSERVATION_END));
    let taken = [
        Output::Start(name(), 0),
        Output::Announce(name(), Some(claim(&[0], &[]))),
    ];
    assert_eq!(outputs(&mut assignments, OBSERVATION_END), taken);
    assert!(!assignments.is_idle());
}

#[test]
fn partition_is_taken_after_its_holder_releases_it() {
    let (first, mut assignments) = elected();
    let other = u64::from(first == NodeId(0));
    assignments.handle_claims(&claims_by(other, claim(&[0], &[])));
    outputs(&mut assignments, OBSERVATION_END);
    assert!(assignments.is_idle());
    assignments.handle_claims(&claims_by(other, claim(&[], &[0])));
    assert_eq!(
        outputs(&mut assignments, OBSERVATION_END),
        [],
        "it finishes"
    );
    assignments.handle_claims(&BTreeMap::new());
    assert!(outputs(&mut assignments, OBSERVATION_END).contains(&Output::Start(name(), 0)));
}

#[test]
fn after_a_stall_a_node_keeps_uncontested_partitions() {
    let (first, mut assignments) = elected();
    let other = u64::from(first == NodeId(0));
    outputs(&mut assignments, OBSERVATION_END);
    let resumed = OBSERVATION_END.after(Duration::from_secs(30));
    assignments.listen(resumed);
    assert_eq!(outputs(&mut assignments, resumed), []);
    assert_eq!(
        outputs(&mut assignments, resumed.after(OBSERVATION_PERIOD)),
        []
    );
    assignments.listen(resumed);
    assignments.handle_claims(&claims_by(other, claim(&[0], &[])));
    assert_eq!(outputs(&mut assignments, resumed), [], "it may leave it");
    assert_eq!(
        outputs(&mut assignments, resumed.after(OBSERVATION_PERIOD)),
        [
            Output::Stop(name(), 0),
            Output::Announce(name(), Some(claim(&[], &[0])))
        ]
    );
}

#[test]
fn unelected_node_drains_then_withdraws_its_claim() {
    let (first, mut assignments) = elected();
    outputs(&mut assignments, OBSERVATION_END);
    let mut fewer = nodes(3);
    fewer.get_mut(&first).expect("a node").mode = NodeMode::Draining;
    assignments.handle_nodes(fewer);
    assert_eq!(
        outputs(&mut assignments, OBSERVATION_END),
        [
            Output::Stop(name(), 0),
            Output::Announce(name(), Some(claim(&[], &[0])))
        ]
    );
    assignments.handle_nodes(nodes(3));
    assert_eq!(
        outputs(&mut assignments, OBSERVATION_END),
        [],
        "what was begun to be left is left first"
    );
    assignments.stopped(&name(), 0, OBSERVATION_END);
    assert_eq!(
        outputs(&mut assignments, OBSERVATION_END),
        [Output::Announce(name(), None)],
        "others may be back as well"
    );
    let heard = OBSERVATION_END.after(REJOIN_OBSERVATION_PERIOD);
    assert!(
        outputs(&mut assignments, heard).contains(&Output::Start(name(), 0)),
        "and then taken again"
    );
    assignments.handle_sources(&BTreeSet::new());
    assert!(outputs(&mut assignments, OBSERVATION_END).contains(&Output::Stop(name(), 0)));
    assignments.stopped(&name(), 0, OBSERVATION_END);
    assert_eq!(
        outputs(&mut assignments, OBSERVATION_END),
        [Output::Announce(name(), None)]
    );
    assert!(assignments.is_idle() && assignments.sources.is_empty());
}

#[test]
fn failed_worker_is_restarted_after_a_delay() {
    let (_, mut assignments) = elected();
    outputs(&mut assignments, OBSERVATION_END);
    assignments.stopped(&name(), 0, OBSERVATION_END);
    assert_eq!(
        outputs(&mut assignments, OBSERVATION_END),
        [Output::Announce(name(), None)]
    );
    let again = OBSERVATION_END.after(RESTART_DELAY);
    assert_eq!(assignments.poll_timeout(), Some(again));
    assert!(outputs(&mut assignments, again).contains(&Output::Start(name(), 0)));
}

#[test]
fn holder_of_partition_zero_sets_the_count_and_partitions_are_spread() {
    let (first, mut assignments) = elected();
    outputs(&mut assignments, OBSERVATION_END);
    assignments.set_partition_count(&name(), 6);
    let out = outputs(&mut assignments, OBSERVATION_END);
    assert!(out.contains(&Output::PartitionCount(name(), 6)), "{out:?}");
    let mine: Vec<u32> = (0..6)
        .filter(|partition| elect::poller(&name(), *partition, &nodes(3)) == Some(first))
        .collect();
    let announced = PartitionClaim {
        partitions: Some(6),
        ..claim(&mine, &[])
    };
    assert!(
        out.contains(&Output::Announce(name(), Some(announced.clone()))),
        "{out:?}"
    );
    let other = NodeId(u64::from(first == NodeId(0)));
    let mut theirs = self::assignments(other);
    theirs.handle_claims(&claims_by(first.0, announced));
    let taken = outputs(&mut theirs, OBSERVATION_END);
    for partition in
        (0..6).filter(|partition| elect::poller(&name(), *partition, &nodes(3)) == Some(other))
    {
        assert!(
            taken.contains(&Output::Start(name(), partition)),
            "{taken:?}"
        );
    }
    assignments.set_partition_count(&name(), 1);
    let out = outputs(&mut assignments, OBSERVATION_END);
    assert_eq!(
        out.iter()
            .filter(|output| matches!(output, Output::Stop(..)))
            .count(),
        mine.len() - 1,
        "{out:?}"
    );
}

#[test]
fn duplicate_claim_is_released_by_the_unelected_node() {
    let (first, mut assignments) = elected();
    outputs(&mut assignments, OBSERVATION_END);
    let other = NodeId(u64::from(first == NodeId(0)));
    let mut theirs = self::assignments(other);
    let mut cut_off = nodes(3);
    cut_off
        .iter_mut()
        .filter(|(id, _)| **id != other)
        .for_each(|(_, node)| node.presence = NodeLiveness::Down);
    theirs.handle_nodes(cut_off);
    assert!(outputs(&mut theirs, OBSERVATION_END).contains(&Output::Start(name(), 0)));
    theirs.handle_nodes(nodes(3));
    theirs.handle_claims(&claims_by(first.0, claim(&[0], &[])));
    assert!(outputs(&mut theirs, OBSERVATION_END).contains(&Output::Stop(name(), 0)));
    assignments.handle_claims(&claims_by(other.0, claim(&[0], &[])));
    assert_eq!(outputs(&mut assignments, OBSERVATION_END), []);
}

#[test]
fn of_two_nodes_that_start_together_only_the_elected_one_takes_a_partition() {
    const NEWS_TIME: Duration = Duration::from_millis(100);
    let elected = elect::poller(&name(), 0, &nodes(2)).expect("somebody");
    let start =
        |node: NodeId| START.after(Duration::from_millis(if node == elected { 10 } else { 0 }));
    let mut cores: BTreeMap<NodeId, Assignments> = [NodeId(0), NodeId(1)]
        .map(|node| (node, Assignments::new(node, start(node))))
        .into();
    let mut ready = BTreeMap::new();
    let mut claims = Vec::new();
    let mut taken = Vec::new();
    for now in (0..3_000).map(|ms| START.after(Duration::from_millis(ms))) {
        for (me, assignments) in &mut cores {
            let is_known = |by: NodeId, since: Mono| by == *me || since.after(NEWS_TIME) <= now;
            let mut seen = nodes(2);
            for (id, node) in &mut seen {
                if !ready.get(id).is_some_and(|since| is_known(*id, *since)) {
                    node.mode = NodeMode::Cordoned;
                }
            }
            assignments.handle_sources(&[name()].into());
            assignments.handle_nodes(seen);
            let known = claims
                .iter()
                .filter(|(since, by, _)| is_known(*by, *since))
                .map(|(_, by, claim): &(_, _, PartitionClaim)| (*by, claim.clone()));
            assignments.handle_claims(&[(name(), known.collect())].into());
            for output in outputs(assignments, now) {
                match output {
                    Output::Ready => drop(ready.insert(*me, now)),
                    Output::Start(..) => taken.push(*me),
                    Output::Announce(_, claim) => {
                        claims.push((now, *me, claim.unwrap_or_default()));
                    }
                    Output::Stop(..) | Output::PartitionCount(..) => {}
                }
            }
        }
    }
    assert_eq!(taken, [elected]);
}
