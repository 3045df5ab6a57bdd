//! Checks a project's failover setting, and states its price.

use std::collections::BTreeSet;

use maelstrom_admin::api::{ApiError, PlannedAction, PlannedChange, ProjectPlan};
use maelstrom_base::id::ProjectName;
use maelstrom_model::Component;
use maelstrom_model::failover::{NODES_MIN, SNAPSHOT_INTERVAL};
use maelstrom_model::units::format_duration;
use maelstrom_registry::rows::failovers;
use maelstrom_registry::rows::releases::ProjectState;

use super::{ReleasePlanner, planned};
use crate::volumes::failover::status::SPLIT_DATA;

impl ReleasePlanner<'_> {
    /// Refuses failover where it cannot hold. `components` are bound to their nodes, and
    /// `closed_ports` say which of their ports could not become TCP sources.
    pub(crate) fn check_failover(
        &self,
        project: &ProjectName,
        target: &ProjectState,
        components: &[Component],
        closed_ports: &[String],
        nodes: usize,
    ) -> Result<(), ApiError> {
        if target.failover_lease.is_none() {
            return Ok(());
        }

        let mut obstacles = self.failover_obstacles(target, components);
        // Sleep closes such a port with or without failover.
        if !components.iter().any(Component::sleeps_with_project) {
            obstacles.extend(closed_ports.iter().cloned());
        }
        // A cluster that has shrunk gets an alert instead.
        let is_new = self.catalog.read().failover_lease(project).is_none();
        if is_new && nodes < NODES_MIN {
            obstacles.insert(format!(
                "that takes three nodes, and the cluster has {nodes}"
            ));
        }
        if obstacles.is_empty() {
            return Ok(());
        }

        let reasons = Vec::from_iter(obstacles).join("; ");
        let message = format!("project {project} cannot fail over: {reasons}");
        let hint = "use `--failover off`, or change the project: its data must be in ordinary volumes, and each port needs a route (`--host`) or, if it is a public TCP port other than for mail, `--allow tcp-ports`";
        Err(ApiError::invalid(message).hint(hint))
    }

    /// Adds a change of the setting to the plan, and warns about what a failover leaves behind.
    pub(crate) fn plan_failover(
        &self,
        plan: &mut ProjectPlan,
        project: &ProjectName,
        target: &ProjectState,
        components: &[Component],
    ) {
        if target.is_removal() {
            return;
        }

        let mounts = components.iter().flat_map(Component::data_mounts);
        let paths: BTreeSet<_> = mounts.map(|mount| mount.source.as_str()).collect();
        if target.failover_lease.is_some() && !paths.is_empty() {
            plan.warnings.push(format!(
                "failover does not copy host paths, so each node needs its own {}",
                Vec::from_iter(paths).join(", ")
            ));
        }

        if target.failover_lease == self.catalog.read().failover_lease(project) {
            return;
        }
        let effect = match target.failover_lease {
            Some(lease) => {
                let time = format_duration(lease);
                plan.notes.push(format!(
                    "failover: while the project is awake, it is saved every {}; a node that suddenly loses the majority stops it within {time}, and waking it takes a majority",
                    format_duration(lease.mul_f64(SNAPSHOT_INTERVAL))
                ));
                format!(
                    "restarts on another node if its own is lost, and loses at most {time} of writes"
                )
            }
            None => "no longer fails over".to_owned(),
        };
        plan.changes.push(PlannedChange {
            fields: vec!["failover".to_owned()],
            ..planned(PlannedAction::Change, "project", project, &effect)
        });
    }

    fn failover_obstacles(
        &self,
        target: &ProjectState,
        components: &[Component],
    ) -> BTreeSet<String> {
        let mut all: BTreeSet<_> = components.iter().flat_map(failovers::obstacles).collect();

        for volume in components.iter().flat_map(Component::writable_volumes) {
            let policy = self.catalog.read().snapshot_policies.get(&volume);
            let update = target.policies.get(&volume).cloned().unwrap_or_default();
            if policy.updated(&update).is_ok_and(|it| it.every.is_none()) {
                all.insert(format!("volume {volume} has no snapshots"));
            }
        }

        let stateful = components.iter().filter(|it| it.is_stateful());
        let homes: BTreeSet<_> = stateful
            .filter_map(|it| Some(it.home.as_ref()?.node))
            .collect();
        if homes.len() > 1 {
            all.insert(SPLIT_DATA.to_owned());
        }
        all
    }
}
