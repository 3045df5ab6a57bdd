//! Seeded fault schedule: order, duration and target nodes.
//!
//! To add a fault, define its kind, name and duration here and its injection in `nemesis.rs`.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a kind is named where it is special"
)]

use std::collections::BTreeSet;
use std::time::Duration;

use clap::ValueEnum;
use maelstrom::base::rng::Rng;

/// Range of the delay between episodes in milliseconds. Longer delays exceed the recovery deadline
/// (`check.rs`).
const REST_MS: (u64, u64) = (3_000, 16_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum FaultKind {
    /// The process is killed and started again.
    Kill,
    /// Processes of instances are killed: a server, a job, a function, or the supervisor of one.
    Crash,
    /// The process is paused (SIGSTOP) and resumed.
    Pause,
    /// The daemon is stopped gracefully and started again.
    Restart,
    /// The network is split into two halves.
    Halves,
    /// One node is cut off from all others.
    Isolate,
    /// The network is split into two parts that only one node still reaches.
    Bridge,
    /// One node receives nothing from another, but can still send to it.
    OneWay,
    /// No packet passes between two nodes. All others reach both.
    Link,
    /// Packets are lost.
    Loss,
    /// Packets are delayed and overtake each other.
    Delay,
    /// The disk of the data directory is full.
    Disk,
    /// The Docker engine of a node is restarted.
    Docker,
    /// The Docker engine of a node answers nothing (SIGSTOP).
    Engine,
    /// The process is killed and its data directory is deleted.
    Wipe,
    /// The daemon is restarted with a wrong time.
    Clock,
    /// The secret of the cluster is rotated while two nodes are stopped. One returns in time, and one too late.
    Rotate,
    /// All nodes are restarted gracefully, one after the other. If the run began with an older
    /// program, this starts the new one.
    Upgrade,
}

impl FaultKind {
    /// The name under which this fault kind is recorded in the history.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill -9",
            Self::Crash => "crashing instances",
            Self::Pause => "pause",
            Self::Restart => "restart",
            Self::Halves => "partition halves",
            Self::Isolate => "partition isolate",
            Self::Bridge => "partition bridge",
            Self::OneWay => "partition one-way",
            Self::Link => "cut link",
            Self::Loss => "loss",
            Self::Delay => "delay",
            Self::Disk => "disk full",
            Self::Docker => "docker restart",
            Self::Engine => "docker hangs",
            Self::Wipe => "wiped disk",
            Self::Clock => "clock shift",
            Self::Rotate => "rotation",
            Self::Upgrade => "rolling restart",
        }
    }

    /// Whether this is a network fault. Network faults must not overlap, because healing clears all
    /// of them at once.
    fn is_network_fault(self) -> bool {
        matches!(
            self,
            Self::Halves
                | Self::Isolate
                | Self::Bridge
                | Self::OneWay
                | Self::Link
                | Self::Loss
                | Self::Delay
        )
    }

    /// Duration range in milliseconds, from below the failure detection time to well above it.
    fn duration_range_ms(self) -> (u64, u64) {
        match self {
            Self::Kill | Self::Crash | Self::Restart | Self::Docker | Self::Wipe => (0, 6_000),
            Self::Pause => (300, 12_000),
            // Keep the link cut long enough that the nodes communicate through a relay for most of
            // the fault.
            Self::Link => (15_000, 30_000),
            Self::Upgrade | Self::Rotate => (1_000, 3_000),
            _ => (4_000, 16_000),
        }
    }

    /// Whether the fault must not overlap with another one. The guarantees for a lost disk assume
    /// that the other nodes are healthy.
    fn is_exclusive(self) -> bool {
        matches!(self, Self::Wipe | Self::Rotate | Self::Upgrade)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedFault {
    pub kind: FaultKind,
    /// Indexes of the affected nodes. For a partition, the nodes on one side. For a bridge
    /// partition, the node that reaches both sides, followed by the nodes on one side.
    pub nodes: Vec<usize>,
    pub lasts: Duration,
    /// Fault intensity, drawn uniformly from 0 to 999. Scales the packet loss, delay or clock
    /// shift.
    pub force: u64,
}

/// Simultaneous faults, and the pause after them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultEpisode {
    pub strikes: Vec<PlannedFault>,
    pub rest: Duration,
}

/// The rolling upgrade for a run that starts on an older binary.
pub fn upgrade(nodes: usize) -> FaultEpisode {
    let strike = PlannedFault {
        kind: FaultKind::Upgrade,
        nodes: (0..nodes).collect(),
        lasts: Duration::from_secs(1),
        force: 0,
    };
    FaultEpisode {
        strikes: vec![strike],
        rest: Duration::from_secs(10),
    }
}

/// An endless sequence of faults. Every kind comes once before any kind is repeated.
pub struct FaultPlan {
    rng: Rng,
    /// Supported fault kinds, each with its eligible nodes.
    able: Vec<(FaultKind, Vec<usize>)>,
    nodes: usize,
    bag: Vec<(FaultKind, Vec<usize>)>,
}

impl FaultPlan {
    pub fn new(seed: u64, nodes: usize, able: Vec<(FaultKind, Vec<usize>)>) -> Self {
        Self {
            rng: Rng::from_seed(seed).child("faults"),
            able,
            nodes,
            bag: Vec::new(),
        }
    }

    fn between(&mut self, (least, most): (u64, u64)) -> u64 {
        least + self.rng.below(most - least + 1)
    }

    fn draw(&mut self) -> (FaultKind, Vec<usize>) {
        if self.bag.is_empty() {
            self.bag = self.able.clone();
        }
        let at = self.rng.below(self.bag.len() as u64) as usize;
        self.bag.swap_remove(at)
    }

    fn strike(
        &mut self,
        (kind, places): (FaultKind, Vec<usize>),
        spared: &BTreeSet<usize>,
    ) -> PlannedFault {
        let mut free: Vec<usize> = places
            .into_iter()
            .filter(|node| !spared.contains(node))
            .collect();
        let count = match kind {
            FaultKind::Halves => self.nodes / 2,
            // Select the bridge node, which reaches both sides of the partition, plus the nodes of
            // one side.
            FaultKind::Bridge => 1 + (self.nodes - 1) / 2,
            FaultKind::OneWay | FaultKind::Link | FaultKind::Rotate => 2,
            FaultKind::Loss | FaultKind::Delay | FaultKind::Upgrade => free.len(),
            // One time in four, target the largest minority of nodes, so that a majority remains.
            FaultKind::Kill | FaultKind::Pause if self.rng.below(4) == 0 => (self.nodes - 1) / 2,
            _ => 1,
        };
        let mut nodes = Vec::new();
        while nodes.len() < count && !free.is_empty() {
            nodes.push(free.swap_remove(self.rng.below(free.len() as u64) as usize));
        }
        let lasts = Duration::from_millis(self.between(kind.duration_range_ms()));
        PlannedFault {
            kind,
            nodes,
            lasts,
            force: self.rng.below(1000),
        }
    }
}

impl Iterator for FaultPlan {
    type Item = FaultEpisode;

    fn next(&mut self) -> Option<FaultEpisode> {
        if self.able.is_empty() {
            return None;
        }
        let first = self.draw();
        let first = self.strike(first, &BTreeSet::new());
        let mut strikes = vec![first];
        // One in three faults is combined with a second one.
        if self.rng.below(3) == 0 && !strikes[0].kind.is_exclusive() {
            let second = self.draw();
            let spared: BTreeSet<usize> =
                if second.0.is_network_fault() || strikes[0].kind.is_network_fault() {
                    BTreeSet::new()
                } else {
                    strikes[0].nodes.iter().copied().collect()
                };
            let is_free = !(second.0.is_network_fault() && strikes[0].kind.is_network_fault());
            if is_free
                && !second.0.is_exclusive()
                && second.1.iter().any(|node| !spared.contains(node))
            {
                strikes.push(self.strike(second, &spared));
            } else {
                self.bag.push(second);
            }
        }
        let rest = Duration::from_millis(self.between(REST_MS));
        Some(FaultEpisode { strikes, rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(seed: u64) -> Vec<FaultEpisode> {
        let able = FaultKind::value_variants()
            .iter()
            .map(|kind| (*kind, (0..5).collect()))
            .collect();
        FaultPlan::new(seed, 5, able).take(200).collect()
    }

    #[test]
    fn plan_is_deterministic() {
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn simultaneous_faults_can_be_undone_one_by_one() {
        for seed in 0..50 {
            for FaultEpisode { strikes, .. } in plan(seed) {
                let kinds: Vec<FaultKind> = strikes.iter().map(|strike| strike.kind).collect();
                assert!(
                    kinds.iter().filter(|kind| kind.is_network_fault()).count() < 2,
                    "seed {seed}: {kinds:?}"
                );
                assert!(
                    kinds.len() < 2 || !kinds.iter().any(|kind| kind.is_exclusive()),
                    "seed {seed}: {kinds:?}"
                );
                assert!(
                    strikes.iter().all(|strike| !strike.nodes.is_empty()),
                    "seed {seed}: {strikes:?}"
                );
                let of_nodes = strikes
                    .iter()
                    .filter(|strike| !strike.kind.is_network_fault());
                let struck: Vec<usize> = of_nodes.flat_map(|strike| strike.nodes.clone()).collect();
                let once: BTreeSet<&usize> = struck.iter().collect();
                assert_eq!(once.len(), struck.len(), "seed {seed}: {strikes:?}");
            }
        }
    }

    #[test]
    fn every_kind_comes_once_before_any_is_repeated() {
        let kinds = |episodes: &[FaultEpisode]| -> BTreeSet<FaultKind> {
            episodes
                .iter()
                .flat_map(|episode| &episode.strikes)
                .map(|strike| strike.kind)
                .collect()
        };
        let all = FaultKind::value_variants().len();
        assert_eq!(kinds(&plan(3)[..all]).len(), all);
    }
}
