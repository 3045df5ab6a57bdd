//! Plans the snapshots and snapshot settings of a release, and reports its unprotected volumes.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{ApiError, PlannedAction, PlannedChange, PlannedVolume, ProjectPlan};
use maelstrom_base::id::NodeId;
use maelstrom_deploy::plan::Scope;
use maelstrom_deploy::release::SnapshotState;
use maelstrom_model::Component;
use maelstrom_model::snapshot::SnapshotPolicy;
use maelstrom_model::volume_state::VolumeState;
use maelstrom_registry::rows::releases::ProjectState;

use super::{ReleasePlanner, json_hash, planned};
use crate::volumes::snapshots;

impl ReleasePlanner<'_> {
    /// Authorizes the changes to snapshot settings and adds them to the plan.
    pub(crate) fn plan_policies(
        &self,
        plan: &mut ProjectPlan,
        target: &mut ProjectState,
        may_set_policy: impl Fn(&str, &SnapshotPolicy, &SnapshotPolicy) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let mounted: BTreeSet<_> = self
            .target_components(target)
            .iter()
            .flat_map(Component::writable_volumes)
            .collect();
        for (volume, update) in std::mem::take(&mut target.policies) {
            if !mounted.contains(&volume) {
                plan.warnings.push(format!(
                    "the snapshot settings of volume {volume:.80} are ignored, because no service of the project writes to it"
                ));
                continue;
            }

            let old = self.catalog.read().snapshot_policies.get(&volume);
            let new = old.updated(&update).map_err(|(field, error)| {
                ApiError::invalid(format!("volume {volume}: {field}: {error}"))
            })?;
            if new != old {
                may_set_policy(&volume, &old, &new)?;
                let effect = "changes the snapshot settings";
                plan.changes.push(PlannedChange {
                    fields: changed_fields(&old, &new),
                    ..planned(PlannedAction::Change, "volume", &volume, effect)
                });
            }
            target.policies.insert(volume, update);
        }
        Ok(())
    }

    /// Adds the protection of each volume to the plan, and returns the snapshots to take.
    pub(crate) fn plan_snapshots(
        &self,
        plan: &mut ProjectPlan,
        target: &mut ProjectState,
        no_snapshot: bool,
    ) -> BTreeMap<String, SnapshotState> {
        let at_risk = self.existing_volumes_at_risk(target);
        self.list_volumes(plan, &at_risk);
        let components = self.target_components(target);
        warn_of_spread_volumes(plan, &components);

        let wanted = self.catalog.read().volumes_at_risk(target);
        for volume in &mut plan.volumes {
            let node = match volume.node_id.parse() {
                Ok(node) if !volume.host_path => node,
                _ => {
                    volume.unprotected = Some("snapshots do not cover bind mounts".to_owned());
                    continue;
                }
            };
            if components
                .iter()
                .any(|component| component.volume_driver(&volume.name).is_some())
            {
                volume.unprotected =
                    Some("snapshots do not cover volumes with a custom driver".to_owned());
                continue;
            }

            let is_requested = !no_snapshot && wanted.contains(&volume.name);
            let exists = at_risk.get(&volume.name) == Some(&node);
            self.plan_snapshot(volume, node, target, is_requested, exists);
        }

        // A snapshot is optional only if the confirmed plan said so.
        let optional = json_hash(&target.optional_snapshots) >> 32;
        plan.base.insert_str(0, &format!("{optional:08x}"));
        let planned = plan.volumes.iter().filter(|volume| volume.snapshot);
        planned
            .map(|volume| (volume.name.clone(), SnapshotState::Pending))
            .collect()
    }

    /// Adds the volumes that the plan does not list yet.
    fn list_volumes(&self, plan: &mut ProjectPlan, volumes: &BTreeMap<String, NodeId>) {
        for (volume, node) in volumes {
            let node_id = node.to_string();
            if !plan
                .volumes
                .iter()
                .any(|planned| planned.name == *volume && planned.node_id == node_id)
            {
                plan.volumes.push(PlannedVolume {
                    name: volume.clone(),
                    node: self.node_bindings.name(*node),
                    node_id,
                    ..PlannedVolume::default()
                });
            }
        }
    }

    /// Decides whether the release takes a snapshot of an ordinary volume, or says why that is
    /// unprotected. `exists` is whether the volume is at risk and already on `node`.
    fn plan_snapshot(
        &self,
        volume: &mut PlannedVolume,
        node: NodeId,
        target: &mut ProjectState,
        is_requested: bool,
        exists: bool,
    ) {
        let old = self.catalog.read().snapshot_policies.get(&volume.name);
        let update = target.policies.get(&volume.name);
        let new = update
            .and_then(|update| old.updated(update).ok())
            .unwrap_or_else(|| old.clone());
        volume.unprotected = self.snapshot_obstacle(&new, node);
        // A failure under other settings may not happen again.
        let failure = if new == old && volume.unprotected.is_none() {
            snapshots::failure(&self.catalog.read(), &volume.name)
        } else {
            None
        };

        let is_wanted = is_requested && volume.unprotected.is_none();
        volume.snapshot = is_wanted && exists;
        if is_wanted && !volume.snapshot && !volume.new {
            volume.unprotected =
                Some("snapshots begin after the volume is first mounted".to_owned());
        } else if let Some(cause) = failure {
            volume.unprotected = Some(format!("the last snapshot failed: {cause}"));
            // Only a project's plan is shown before it is applied.
            if volume.snapshot && target.plan.scope == Scope::Project {
                target.optional_snapshots.insert(volume.name.clone());
            }
        }
    }

    fn existing_volumes_at_risk(&self, target: &ProjectState) -> BTreeMap<String, NodeId> {
        let definitions = self.catalog.read();
        let at_risk = definitions.volumes_at_risk(target);
        if at_risk.is_empty() {
            return BTreeMap::new();
        }
        let mut owners = snapshots::owners(&definitions);
        owners.retain(|volume, node| {
            at_risk.contains(volume)
                && !definitions.has_volume_driver(volume)
                && definitions.volume_claims.expected(*node, volume) != VolumeState::Absent
        });
        owners
    }

    /// The reason why no snapshot can be attempted, if there is one.
    fn snapshot_obstacle(&self, policy: &SnapshotPolicy, node: NodeId) -> Option<String> {
        if policy.every.is_none() {
            return Some("snapshots are disabled".to_owned());
        }
        let support = snapshots::unsupported(self.view, node)?;
        Some(format!("{support} on the volume's node"))
    }
}

fn warn_of_spread_volumes(plan: &mut ProjectPlan, components: &[Component]) {
    let spread = components
        .iter()
        .filter(|component| component.spans_nodes());
    for volume in spread
        .flat_map(Component::writable_volumes)
        .collect::<BTreeSet<_>>()
    {
        if plan.volumes.iter().all(|planned| planned.name != volume) {
            plan.warnings.push(format!(
                    "volume {volume} is unprotected: it has a separate copy on each node, and snapshots do not cover such volumes"
                ));
        }
    }
}

fn changed_fields(old: &SnapshotPolicy, new: &SnapshotPolicy) -> Vec<String> {
    let from = new.diff(old);
    let to = old.diff(new);
    [
        ("every", from.every, to.every),
        ("keep", from.keep, to.keep),
        ("max_freeze", from.max_freeze, to.max_freeze),
    ]
    .into_iter()
    .filter_map(|(field, from, to)| Some(format!("{field}: {} -> {}", from?, to?)))
    .collect()
}
