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
use maelstrom_base::rng::Rng;

/// Range of the delay between episodes in milliseconds. Longer delays exceed the recovery deadline
/// (`check.rs`).
const EPISODE_GAP_MS: (u64, u64) = (3_000, 16_000);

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
    pub duration: Duration,
    /// Fault intensity, drawn uniformly from 0 to 999. Scales the packet loss, delay or clock
    /// shift.
    pub intensity: u64,
}

/// Simultaneous faults, and the pause after them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultEpisode {
    pub faults: Vec<PlannedFault>,
    pub rest: Duration,
}

/// The rolling upgrade for a run that starts on an older binary.
pub fn upgrade(nodes: usize) -> FaultEpisode {
    let fault = PlannedFault {
        kind: FaultKind::Upgrade,
        nodes: (0..nodes).collect(),
        duration: Duration::from_secs(1),
        intensity: 0,
    };
    FaultEpisode {
        faults: vec![fault],
        rest: Duration::from_secs(10),
    }
}

/// An endless sequence of faults. Every kind comes once before any kind is repeated.
pub struct FaultPlan {
    rng: Rng,
    /// Supported fault kinds, each with its eligible nodes.
    supported: Vec<(FaultKind, Vec<usize>)>,
    nodes: usize,
    bag: Vec<(FaultKind, Vec<usize>)>,
}

impl FaultPlan {
    pub fn new(seed: u64, nodes: usize, supported: Vec<(FaultKind, Vec<usize>)>) -> Self {
        Self {
            rng: Rng::from_seed(seed).child("faults"),
            supported,
            nodes,
            bag: Vec::new(),
        }
    }

    fn between(&mut self, (min, max): (u64, u64)) -> u64 {
        min + self.rng.below(max - min + 1)
    }

    fn draw(&mut self) -> (FaultKind, Vec<usize>) {
        if self.bag.is_empty() {
            self.bag = self.supported.clone();
        }
        let at = self.rng.below(self.bag.len() as u64) as usize;
        self.bag.swap_remove(at)
    }

    fn strike(
        &mut self,
        (kind, places): (FaultKind, Vec<usize>),
        excluded: &BTreeSet<usize>,
    ) -> PlannedFault {
        let mut free: Vec<usize> = places
            .into_iter()
            .filter(|node| !excluded.contains(node))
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

        let duration = Duration::from_millis(self.between(kind.duration_range_ms()));
        PlannedFault {
            kind,
            nodes,
            duration,
            intensity: self.rng.below(1000),
        }
    }
}

impl Iterator for FaultPlan {
    type Item = FaultEpisode;

    fn next(&mut self) -> Option<FaultEpisode> {
        if self.supported.is_empty() {
            return None;
        }

        let first = self.draw();
        let first = self.strike(first, &BTreeSet::new());
        let mut faults = vec![first];

        // One in three faults is combined with a second one.
        if self.rng.below(3) == 0 && !faults[0].kind.is_exclusive() {
            let second = self.draw();
            let excluded: BTreeSet<usize> =
                if second.0.is_network_fault() || faults[0].kind.is_network_fault() {
                    BTreeSet::new()
                } else {
                    faults[0].nodes.iter().copied().collect()
                };

            let is_free = !(second.0.is_network_fault() && faults[0].kind.is_network_fault());
            if is_free
                && !second.0.is_exclusive()
                && second.1.iter().any(|node| !excluded.contains(node))
            {
                faults.push(self.strike(second, &excluded));
            } else {
                self.bag.push(second);
            }
        }

        let rest = Duration::from_millis(self.between(EPISODE_GAP_MS));
        Some(FaultEpisode { faults, rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(seed: u64) -> Vec<FaultEpisode> {
        let supported = FaultKind::value_variants()
            .iter()
            .map(|kind| (*kind, (0..5).collect()))
            .collect();
        FaultPlan::new(seed, 5, supported).take(200).collect()
    }

    #[test]
    fn plan_is_deterministic() {
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn simultaneous_faults_can_be_undone_one_by_one() {
        for seed in 0..50 {
            for FaultEpisode { faults, .. } in plan(seed) {
                let kinds: Vec<FaultKind> = faults.iter().map(|fault| fault.kind).collect();
                assert!(
                    kinds.iter().filter(|kind| kind.is_network_fault()).count() < 2,
                    "seed {seed}: {kinds:?}"
                );
                assert!(
                    kinds.len() < 2 || !kinds.iter().any(|kind| kind.is_exclusive()),
                    "seed {seed}: {kinds:?}"
                );
                assert!(
                    faults.iter().all(|fault| !fault.nodes.is_empty()),
                    "seed {seed}: {faults:?}"
                );
                let of_nodes = faults.iter().filter(|fault| !fault.kind.is_network_fault());
                let struck: Vec<usize> = of_nodes.flat_map(|fault| fault.nodes.clone()).collect();
                let once: BTreeSet<&usize> = struck.iter().collect();
                assert_eq!(once.len(), struck.len(), "seed {seed}: {faults:?}");
            }
        }
    }

    #[test]
    fn every_kind_comes_once_before_any_is_repeated() {
        let kinds = |episodes: &[FaultEpisode]| -> BTreeSet<FaultKind> {
            episodes
                .iter()
                .flat_map(|episode| &episode.faults)
                .map(|fault| fault.kind)
                .collect()
        };
        let all = FaultKind::value_variants().len();
        assert_eq!(kinds(&plan(3)[..all]).len(), all);
    }
}
