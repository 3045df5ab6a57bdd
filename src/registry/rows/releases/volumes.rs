//! Finds the volumes that a release puts at risk, and the snapshots that revert its changes to them.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_deploy::plan::{Operation, Scope};
use maelstrom_deploy::release::{Project, Release, Stage, restore_points};
use maelstrom_model::Component;

use super::{ProjectState, ReleaseSide};
use crate::rows::Definitions;
use crate::rows::projects::ReleaseOwner;

impl Definitions {
    /// The volumes whose data a release of `target` may migrate, whether or not they exist.
    pub fn volumes_at_risk(&self, target: &ProjectState) -> BTreeSet<String> {
        let after = |name: &ComponentName| match target.components.get(name) {
            Some(wanted) => self.wanted(name, wanted).ok(),
            None => self
                .component(name)
                .map(|entry| Component::clone(&entry.value)),
        };

        let migrates_project =
            target.plan.scope == Scope::Project && target.plan.jobs().next().is_some();
        let mut affected: Vec<_> = target.components.keys().filter_map(after).collect();
        affected.retain(|new| {
            // A renamed service continues with the data of the one that stops for it.
            let stopped = target.plan.forward.components(Operation::Stop);
            let predecessors = stopped.filter_map(|name| self.component(name));
            let mut old = predecessors.chain(self.component(&new.name));
            migrates_project || old.any(|old| new.may_have_upgraded_data(&old.value))
        });

        for job in target.plan.jobs().filter_map(after) {
            affected.extend(job.uses.iter().filter_map(|used| after(&used.component)));
            affected.push(job);
        }
        affected
            .iter()
            .flat_map(Component::writable_volumes)
            .collect()
    }

    /// The commands that restore the volumes which the reverted releases of `project` may have changed,
    /// except for snapshots that have expired, and for volumes that were restored before a successful undo.
    pub fn restore_commands(&self, owner: &ReleaseOwner, project: &Project) -> Vec<String> {
        let reverted = project.reverted();
        let mut by_id = BTreeMap::<&str, Vec<&str>>::new();
        for (volume, id) in restore_points(reverted.iter().copied()) {
            let snapshots = self.snapshots.get(volume);
            let epoch = self.volume_moves.get(volume).map_or(0, |last| last.epoch);
            let is_done = project.release.stage == Stage::Done;
            if let Some(snapshot) = snapshots.and_then(|all| all.find(id))
                && !(is_done && snapshot.epoch < epoch)
                && reverted
                    .iter()
                    .any(|release| self.has_run_with(owner, release, volume))
            {
                by_id.entry(id).or_default().push(volume);
            }
        }

        by_id
            .into_iter()
            .map(|(id, volumes)| format!("maelctl volume restore {} --at {id}", volumes.join(" ")))
            .collect()
    }

    /// Whether a release has started something that can write to `volume`. A job may reach any data.
    fn has_run_with(&self, owner: &ReleaseOwner, release: &Release, volume: &str) -> bool {
        let Some(target) = self.releases.get(owner, release.id, ReleaseSide::Target) else {
            return false;
        };
        let writes = |name: &ComponentName| {
            let wanted = target.components.get(name);
            let component = wanted.and_then(|wanted| self.wanted(name, wanted).ok());
            component.is_some_and(|it| it.writable_volumes().iter().any(|own| own == volume))
        };
        release
            .started
            .iter()
            .any(|name| target.plan.jobs().any(|job| job == name) || writes(name))
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::{Hlc, Registry};
    use maelstrom_deploy::plan::{Operation, Step};
    use serde_json::json;

    use super::*;
    use crate::rows::releases::DesiredComponent;
    use crate::rows::{ComponentRows, Rows as _, json_row};

    #[test]
    fn migrations_and_image_changes_put_writable_volumes_at_risk() {
        let name = |text: &str| text.parse::<ComponentName>().expect("a name");
        let web =
            |image| json!({"image": image, "volumes": ["uploads:/a", "assets:/b:ro", "/srv:/c"]});
        let writes = [
            ("web", web("web:1")),
            ("db", json!({"image": "db", "volumes": ["data:/a"]})),
            ("other", json!({"image": "db", "volumes": ["other:/a"]})),
            (
                "job",
                json!({"image": "job", "kind": "job", "uses": ["db"], "volumes": ["state:/a"]}),
            ),
        ]
        .map(|(component, doc)| {
            ComponentRows::write(&name(component), Some(json_row(&doc))).expect("a row")
        });
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        registry.write(writes.into(), Wall(5)).expect("written");
        for (scope, image, job, expected) in [
            (Scope::Project, "web:1", None, ""),
            (Scope::Project, "web:2", None, "uploads"),
            (Scope::Project, "web:1", Some("job"), "data state uploads"),
            (Scope::Component, "web:1", Some("job"), "data state"),
        ] {
            let wanted = DesiredComponent {
                doc: web(image),
                ..DesiredComponent::default()
            };
            let mut target = ProjectState {
                components: [(name("web"), wanted)].into(),
                ..ProjectState::default()
            };
            target.plan.scope = scope;
            target.plan.forward.updates.extend(job.map(|job| Step {
                operation: Operation::Run,
                component: name(job),
                after: Vec::new(),
            }));
            let found = Definitions::of(&registry).volumes_at_risk(&target);
            assert_eq!(
                found.into_iter().collect::<Vec<_>>().join(" "),
                expected,
                "{scope:?} {image} {job:?}"
            );
        }
    }
}
