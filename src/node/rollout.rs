//! Gathers what the nodes report about a component, for its status and for the verdict on its rollout.

use maelstrom_base::time::Now;
use maelstrom_deploy::{
    Revision, Revisions, RolloutDecision, RolloutTracker, ServiceFacts, ServiceStatus, decide,
};
use maelstrom_model::Component;
use maelstrom_placement::scheduler::needs;

use crate::ClusterView;

impl ClusterView {
    /// The status of `component`, whose definition has this `fingerprint`. `exit_code` is that of a replica
    /// that has failed for good.
    pub fn service_status(
        &self,
        component: &Component,
        fingerprint: &str,
        exit_code: Option<i32>,
    ) -> ServiceStatus {
        let name = &component.name;
        let placement = self.placement();
        let needs = needs(component);
        // The placement summary is empty until the first plan.
        let fits = placement.candidates().next().is_none() || placement.fits_anywhere(&needs);

        let status = self.status();
        let mut facts = ServiceFacts {
            fingerprint,
            instances: status.instance_reports(name).collect(),
            failures: status.start_failures(name).collect(),
            is_asleep: status.is_asleep(component),
            exit_code,
            obstacle: (!fits).then(|| placement.explain_no_fit(&needs)),
            ..ServiceFacts::default()
        };

        for (node, load) in status.loads.get(name).into_iter().flatten() {
            facts.unlisted += load
                .ready
                .saturating_sub(load.ready_instances().count() as u32);
            if load.ended.is_some_and(|it| it < component.overrides.ended) {
                facts.unaware.push(*node);
            }
            if let Some(what) = &load.waits_for {
                let node = status.node_name(*node);
                facts.delay = Some(format!("node {node} is waiting for {what}"));
            }
        }
        if let Some(sleep) = status.sleep_status(component)
            && let Some(failure) = &sleep.failure
            && !status.serves(name, fingerprint)
        {
            facts.delay = Some(format!("the project failed to wake: {failure}"));
        }

        ServiceStatus::of(component, facts)
    }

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
