use std::time::Duration;

use maelstrom_base::time::Wall;
use maelstrom_runtime::blobs::BlobStore;
use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;

use super::*;

const N1: NodeId = NodeId(1);

/// The digest of the blob whose content is the byte `content`.
fn blob(content: u8) -> Digest {
    Digest::of(&[content][..]).unwrap()
}

fn image(number: u8) -> Artifact {
    Artifact::Image(Digest([number; 32]))
}

/// Images that share some of five blobs.
fn artifacts() -> impl Strategy<Value = Artifacts> {
    let blobs = vec((0..5u8).prop_map(blob), 1..3);
    btree_map((0..3u8).prop_map(image), blobs, 1..3)
}

/// Up to four nodes, of which any may be draining or fail to respond.
fn surveys() -> impl Strategy<Value = Survey> {
    let node = || (1..=4u64).prop_map(NodeId);
    let found = btree_map(node(), btree_set((0..5u8).prop_map(blob), 0..=5), 0..=4);
    (artifacts(), found, btree_set(node(), 0..=4)).prop_map(|(artifacts, found, eligible)| Survey {
        artifacts,
        found,
        eligible,
    })
}

/// A survey of one image with the blobs 1 and 2.
fn survey(found: &[(u64, &[u8])], eligible: &[u64]) -> Survey {
    let found = found
        .iter()
        .map(|(node, blobs)| (NodeId(*node), blobs.iter().copied().map(blob).collect()));
    Survey {
        artifacts: [(image(0), vec![blob(1), blob(2)])].into(),
        found: found.collect(),
        eligible: eligible.iter().copied().map(NodeId).collect(),
    }
}

/// The nodes that reported all blobs of an artifact.
fn holders(survey: &Survey, artifact: Artifact) -> BTreeSet<NodeId> {
    let blobs = survey.artifacts[&artifact].iter().copied().collect();
    let complete = survey
        .found
        .iter()
        .filter(|(_, has)| has.is_superset(&blobs));
    complete.map(|(node, _)| *node).collect()
}

proptest! {
    #[test]
    fn collection_deletes_exactly_the_blobs_that_nothing_can_reference(
        needed in artifacts(),
        stored in btree_set(0..5u8, 0..=5),
        has_unreadable: bool,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::new(dir.path());
        store.check_free_space(0).unwrap();
        for content in &stored {
            std::fs::write(store.path(blob(*content)), [*content]).unwrap();
        }
        if let Some(retained) = retained(&needed, has_unreadable) {
            store.sweep(&retained, Duration::ZERO, Wall(u64::MAX));
        }
        for digest in stored.into_iter().map(blob) {
            let is_referenced = needed.values().any(|blobs| blobs.contains(&digest));
            prop_assert_eq!(store.path(digest).exists(), is_referenced || has_unreadable);
        }
    }

    #[test]
    fn artifact_is_either_lost_or_repaired_by_one_node_that_has_it(survey in surveys()) {
        for &artifact in survey.artifacts.keys() {
            let repairs = |node: &NodeId| survey.repairs(*node).any(|(other, _)| other == artifact);
            let repairers: BTreeSet<_> = (1..=4).map(NodeId).filter(repairs).collect();
            let holders = holders(&survey, artifact);
            prop_assert!(repairers.is_subset(&holders));
            prop_assert_eq!(repairers.len(), holders.len().min(1));
            prop_assert_eq!(survey.lost().contains(&artifact), holders.is_empty());
        }
    }

    #[test]
    fn repair_leaves_two_replicas_on_nodes_that_stay_and_makes_no_third(survey in surveys()) {
        for (artifact, deficit) in survey.deficits() {
            let mut replicas = &holders(&survey, artifact) & &survey.eligible;
            let expected = survey.eligible.len().min(2).max(replicas.len());
            replicas.extend(deficit.candidates.iter().take(deficit.count));
            prop_assert!(replicas.is_subset(&survey.eligible));
            prop_assert_eq!(replicas.len(), expected);
        }
    }

    #[test]
    fn drain_waits_while_the_node_may_have_the_only_replica(
        mut survey in surveys(),
        is_any_down: bool,
    ) {
        survey.eligible.remove(&N1);
        let has_successor = is_any_down || !survey.eligible.is_empty();
        let is_at_risk = |artifact: &Artifact| {
            let holders = holders(&survey, *artifact);
            let may_have_it = holders.contains(&N1) || !survey.found.contains_key(&N1);
            may_have_it && holders.is_disjoint(&survey.eligible)
        };
        if has_successor && survey.artifacts.keys().any(is_at_risk) {
            prop_assert!(survey.count_leaving(N1, is_any_down) > 0);
        }
    }
}

#[test]
fn blobs_that_are_spread_over_nodes_are_no_replica() {
    let spread = survey(&[(1, &[1]), (2, &[2])], &[1, 2]);
    assert_eq!(spread.lost(), [image(0)].into());
}

#[test]
fn drain_does_not_wait_for_what_is_safe_lost_or_has_nowhere_to_go() {
    let safe = survey(&[(1, &[1, 2]), (2, &[1, 2])], &[2, 3]);
    let lost = survey(&[(1, &[]), (2, &[])], &[2]);
    let alone = survey(&[(1, &[1, 2])], &[]);
    for survey in [safe, lost, alone] {
        assert_eq!(survey.count_leaving(N1, false), 0, "{survey:?}");
    }
}

#[test]
fn drain_waits_if_the_disk_of_the_draining_node_does_not_respond() {
    assert_eq!(survey(&[(2, &[])], &[2]).count_leaving(N1, false), 1);
}
