//! Decides which side of a network partition starts the runs of a schedule.
//!
//! Each side decides alone, from the membership that it already has. A side that alone can run the
//! component starts the runs. Otherwise the larger side does, or of two halves the one with the lowest
//! node ID. Two nodes cannot tell a partition from a crash, so each of them carries on.

use std::collections::BTreeSet;

use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};

/// The smallest cluster in which the smaller side holds its runs back.
const MEMBERS_MIN: usize = 3;

/// The nodes of the cluster, and those that a schedule depends on.
#[derive(Debug, Clone, Default)]
pub struct Sides {
    /// This node and its peers, reachable or not, except those that were shut down or removed.
    pub members: BTreeSet<NodeId>,
    /// One entry for the schedule's component, and one for each service that it waits for.
    pub needs: Vec<Need>,
}

/// Where a component can run.
#[derive(Debug, Clone, Default)]
pub struct Need {
    /// The members that can run it now, or of which too little is known.
    pub hosts: BTreeSet<NodeId>,
    /// The members to which another side could move it.
    pub substitutes: BTreeSet<NodeId>,
}

/// Why a side starts no runs, with the unreachable nodes that it waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hold {
    /// Only these nodes can run the component, or a service that it waits for.
    RunsElsewhere(BTreeSet<NodeId>),
    /// These nodes outnumber this side, or win the tie.
    Outnumbered(BTreeSet<NodeId>),
}

impl Sides {
    /// Returns `None` if the nodes of `side`, which reach each other, start the runs.
    pub fn hold(&self, side: &BTreeSet<NodeId>) -> Option<Hold> {
        if mutants::is(Mutant::EverySideStartsRuns) {
            return None;
        }

        let away = &self.members - side;
        let (here, missing): (Vec<_>, Vec<_>) = self
            .needs
            .iter()
            .filter(|need| !need.hosts.is_empty())
            .partition(|need| !need.hosts.is_disjoint(side));
        if let Some(need) = missing.first() {
            return Some(Hold::RunsElsewhere(need.hosts.clone()));
        }

        // Every other side then lacks that component, and holds back for the reason above.
        let is_only_here =
            |need: &&Need| need.hosts.is_disjoint(&away) && need.substitutes.is_disjoint(&away);
        if here.iter().any(is_only_here) || self.members.len() < MEMBERS_MIN {
            return None;
        }

        let is_outnumbered = away.len() * 2 > self.members.len()
            || (away.len() * 2 == self.members.len() && away.first() == self.members.first());
        is_outnumbered.then_some(Hold::Outnumbered(away))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nodes whose bits are set.
    fn nodes(bits: u64) -> BTreeSet<NodeId> {
        let ids = (0..8).filter(|id| bits & (1 << id) != 0);
        ids.map(NodeId).collect()
    }

    fn sides(members: u64, hosts: u64, substitutes: u64) -> Sides {
        Sides {
            members: nodes(members),
            needs: vec![Need {
                hosts: nodes(hosts),
                substitutes: nodes(substitutes),
            }],
        }
    }

    #[test]
    fn of_two_sides_exactly_one_starts_runs_and_it_can_run_them() {
        for all in [0b111, 0b1111, 0b1_1111, 0b11_1111] {
            for (hosts, side) in (0..=all).flat_map(|it| (1..all).map(move |side| (it, side))) {
                let sides = sides(all, hosts, 0);
                let mut starting = vec![side, all - side];
                starting.retain(|side| sides.hold(&nodes(*side)).is_none());

                assert_eq!(starting.len(), 1, "{sides:?}, split at {side:b}");
                assert!(hosts == 0 || hosts & starting[0] != 0, "{sides:?}");
            }
        }
    }

    #[test]
    fn the_larger_side_wins_and_the_lowest_id_breaks_a_tie() {
        let four = sides(0b1111, 0b1111, 0);
        assert_eq!(four.hold(&nodes(0b1110)), None);
        assert_eq!(four.hold(&nodes(0b1001)), None);
        let hold = Hold::Outnumbered(nodes(0b1001));
        assert_eq!(four.hold(&nodes(0b0110)), Some(hold));
    }

    #[test]
    fn each_of_two_nodes_carries_on_unless_only_the_other_can_run_the_component() {
        for side in [0b01, 0b10] {
            assert_eq!(sides(0b11, 0b11, 0).hold(&nodes(side)), None);
        }
        let hold = Hold::RunsElsewhere(nodes(0b01));
        assert_eq!(sides(0b11, 0b01, 0).hold(&nodes(0b10)), Some(hold));
    }

    #[test]
    fn a_project_that_runs_on_both_sides_starts_its_runs_on_the_larger() {
        let [alone, others] = [0b001, 0b110].map(nodes);
        assert!(sides(0b111, 0b001, 0b111).hold(&alone).is_some());
        let text = "the project has yet to move";
        assert!(sides(0b111, 0b001, 0b111).hold(&others).is_some(), "{text}");
        assert_eq!(sides(0b111, 0b010, 0b111).hold(&others), None);
    }

    #[test]
    fn runs_follow_a_service_that_the_job_waits_for() {
        let mut sides = sides(0b111, 0b111, 0);
        sides.needs.push(Need {
            hosts: nodes(0b100),
            ..Need::default()
        });
        assert_eq!(sides.hold(&nodes(0b100)), None);
        let hold = Hold::RunsElsewhere(nodes(0b100));
        assert_eq!(sides.hold(&nodes(0b011)), Some(hold));
    }
}
