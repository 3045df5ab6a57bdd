//! Evaluates a rollout from the status that the nodes report.

use maelstrom_base::time::Now;
use maelstrom_deploy::{Revision, Revisions, RolloutDecision, RolloutTracker, decide};
use maelstrom_model::Component;

use crate::ClusterView;

impl ClusterView {
    /// Returns the outcome to record for the `current` revision of `component`, once there is one.
    /// `is_other` is passed to [`decide`], and may take locks.
    pub fn evaluate_rollout(
        &self,
        tracker: &mut RolloutTracker,
        component: &Component,
        all: &Revisions,
        current: &Revision,
        now: Now,
        is_other: impl FnOnce(&Revision) -> bool,
    ) -> Option<RolloutDecision> {
        let name = &component.name;
        let fingerprint = &current.fingerprint;
        let status = self.status();
        let instances = status.instance_reports(name);
        let failures = status.start_failures(name);
        let observed = tracker.observe(name, fingerprint, instances, failures, now.mono)?;
        let bake = status.bake(name, fingerprint);
        drop(status);
        let revision = (current.number, now.wall.since(current.at()));
        decide(component, all, revision, &observed, bake.as_ref(), is_other)
    }
}
