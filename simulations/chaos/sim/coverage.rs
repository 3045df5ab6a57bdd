//! Named coverage counters. A run proves nothing about situations it never reached.

use std::collections::BTreeMap;

/// Coverage points that a long seed search must hit at least once.
pub const COVERAGE_POINTS: &[&str] = &[
    "answered",
    "a request failed",
    "hop",
    "balanced to a peer",
    "shed",
    "sent elsewhere",
    "retried elsewhere",
    "broken on its way",
    "no room",
    "evicted for its memory",
    "suspected",
    "a suspicion was taken back",
    "came back from the dead",
    "frozen after a mass loss",
    "clean split",
    "connection timed out",
    "datagram too long for the way",
    "sent through a third host",
    "the disk was full",
    "several edits were undone",
    "the disk hung",
    "fired although no disk had room",
    "memory lost",
    "power failed during a write",
    "power failed after a write",
    "disk replaced",
    "disk set back",
    "node replaced",
    "node removed",
    "none of the first nodes was left",
    "no voter was left",
    "instances adopted",
    "instance crashed",
    "job ended",
    "function answered",
    "stopped in peace",
    "conflict",
    "conflict settled",
    "fetch finished",
    "delete forgotten",
    "row of the next release passed",
    "component replaced",
    "component removed",
    "component stopped",
    "renamed",
    "project moved",
    "project returned to its node",
    "project slept",
    "project woke",
    "project woke while stopping",
    "project moved while awake",
    "project adopted awake",
    "project slept with its own connection open",
    "dependency stopped after its dependents",
    "probe answered asleep",
    "own call refused asleep",
    "held for a move",
    "volume moved",
    "move of a volume failed",
    "volume restored",
    "volume restored in place",
    "restore forced",
    "restore superseded",
    "restore without a quorum",
    "former owner wrote after a restore",
    "fenced at boot",
    "copy refused",
    "drained",
    "an instance had room beside a slow start",
    "a draining node had room beside a slow start",
    "old instance stopped after its replacement was ready",
    "partition handed over",
    "partition held twice for a moment",
    "one side started the runs",
    "planned time fired",
    "planned time fired again",
    "run of a job taken over",
    "skipped for votes",
    "peers granted a run to a restarted owner",
    "skipped although all nodes were reachable",
    "message deleted",
    "message handled again",
    "lease lost",
    "answer of the queue lost",
    "a consent ran out",
    "stood still",
    "client returned to its instance",
    "client returned through another node",
    "client got another instance",
    "WebSocket kept an instance awake",
    "WebSocket closed because its instance left",
    "retiring instance took its client",
    "new client passed a retiring instance",
    "call woke its callee",
    "call waited for its callee to come back",
    "revision found healthy",
    "rolled back",
    "rolled back at the deadline",
    "rolled back for its answers",
    "no revision to go back to",
];

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Coverage(pub BTreeMap<&'static str, u64>);

impl Coverage {
    pub fn note(&mut self, point: &'static str) {
        self.count(point, 1);
    }

    pub fn count(&mut self, point: &'static str, times: u64) {
        if times > 0 {
            *self.0.entry(point).or_default() += times;
        }
    }

    pub fn add(&mut self, other: &Self) {
        other
            .0
            .iter()
            .for_each(|(point, times)| self.count(point, *times));
    }

    /// The entries of [`COVERAGE_POINTS`] that never happened.
    pub fn uncovered(&self) -> Vec<&'static str> {
        COVERAGE_POINTS
            .iter()
            .copied()
            .filter(|point| !self.0.contains_key(point))
            .collect()
    }
}
