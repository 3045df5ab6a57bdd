//! Logs what the audit entries of a release do not tell: its steps that write nothing, and what it
//! waits for. Each pass decides the same again, so only what is new is logged.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_deploy::release::{Health, Observation, Presence, ReleaseAction};

use super::Pass;
use crate::releases::status::Service;
use crate::releases::waiting;

#[derive(Debug, Default)]
pub(super) struct ReleaseLog {
    /// The actions of the last pass.
    actions: Vec<ReleaseAction>,
    /// All reasons so far, because those of a crashing service alternate.
    waits: BTreeSet<String>,
}

impl ReleaseLog {
    /// Returns whether one of `actions` is new.
    pub(super) fn record(
        &mut self,
        pass: &Pass<'_>,
        observations: &BTreeMap<ComponentName, Observation>,
        actions: &[ReleaseAction],
    ) -> bool {
        let new = actions.iter().filter(|it| !self.actions.contains(it));
        let has_new = new.inspect(|it| log_action(it)).count() > 0;
        self.actions = actions.to_vec();

        let context = &pass.agent.context;
        let observed = pass.observed;
        let mut reasons = waiting::reasons(
            &context.catalog,
            &context.view,
            &observed.name,
            &observed.project,
        );
        for (name, seen) in observations {
            if seen.presence == Presence::Stopping {
                reasons.push(format!("{name}: its instances have not exited yet"));
            } else if seen.health == Health::Baking {
                reasons.push(format!("{name}: its bake time is not over"));
            } else if !seen.differs
                && let Some(service) = Service::find(context, name)
                && let Some(problem) = service.status(context).problem
            {
                reasons.push(format!("{name}: {problem}"));
            }
        }
        if let Some(ReleaseAction::Probe(_) | ReleaseAction::CheckRoutes(_)) = actions.last() {
            reasons.push("the probes of its routes have not finished".to_owned());
        }

        for reason in reasons {
            if self.waits.insert(reason.clone()) {
                tracing::info!(reason, "the release is waiting");
            }
        }
        has_new
    }
}

fn log_action(action: &ReleaseAction) {
    if let ReleaseAction::Run(job) = action {
        tracing::info!(%job, "running a job");
    } else if let ReleaseAction::Ran(job) = action {
        tracing::info!(%job, "the job has succeeded");
    } else if let ReleaseAction::Tolerate(component, reason) = action {
        tracing::info!(%component, %reason, "continuing without an optional service");
    } else {
        tracing::debug!(?action, "a step is due");
    }
}
