//! Finds the volumes that a release puts at risk, and the snapshots that revert its changes to them.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_deploy::release::{Release, Stage, restore_points};
use maelstrom_model::Component;

use super::ProjectSnapshot;
use crate::rows::Definitions;
use crate::rows::projects::ReleaseOwner;

impl Definitions {
    /// The volumes whose data a release of `target` may migrate, whether or not they exist.
    pub fn volumes_at_risk(
        &self,
        owner: &ReleaseOwner,
        target: &ProjectSnapshot,
    ) -> BTreeSet<String> {
        let after = |name: &ComponentName| match target.components.get(name) {
            Some(wanted) => self.wanted(name, wanted).ok(),
            None => self
                .component(name)
                .map(|entry| Component::clone(&entry.value)),
        };
        let migrates_project = matches!(owner, ReleaseOwner::Project(_)) && !target.jobs.is_empty();
        let mut affected: Vec<_> = target.components.keys().filter_map(after).collect();
        affected.retain(|new| {
            let old = self.component(&new.name);
            migrates_project || old.is_some_and(|old| new.may_have_upgraded_data(&old.value))
        });
        for job in target.jobs.iter().filter_map(after) {
            affected.extend(job.uses.iter().filter_map(|used| after(&used.component)));
            affected.push(job);
        }
        affected
            .iter()
            .flat_map(Component::writable_volumes)
            .collect()
    }

    /// The commands that restore volumes to their state before `releases`, except for snapshots that
    /// have expired.
    pub fn restore_commands<'a>(
        &self,
        releases: impl IntoIterator<Item = &'a Release>,
    ) -> Vec<String> {
        let mut by_id = BTreeMap::<&str, Vec<&str>>::new();
        for (volume, id) in restore_points(releases) {
            if self
                .snapshots
                .get(volume)
                .is_some_and(|all| all.find(id).is_some())
            {
                by_id.entry(id).or_default().push(volume);
            }
        }
        by_id
            .into_iter()
            .map(|(id, volumes)| format!("maelctl volume restore {} --at {id}", volumes.join(" ")))
            .collect()
    }

    /// Like [`Self::restore_commands`], for the releases that changed a component after `revision`.
    pub(crate) fn restore_commands_since(
        &self,
        name: &ComponentName,
        revision: u32,
    ) -> Vec<String> {
        let Some(since) = self
            .revisions(name)
            .and_then(|all| Some(all.get(revision)?.at()))
        else {
            return Vec::new();
        };
        let own = self.projects.of(&ReleaseOwner::Component(name.clone()));
        let own = own.into_iter().flat_map(|row| row.releases());
        let of_projects = self.projects.values().flat_map(|row| row.releases());
        let releases = own
            .filter(|release| release.stage == Stage::Done)
            .chain(of_projects.filter(|release| release.put.contains(name)));
        let mut releases: Vec<_> = releases
            .filter(|release| release.began > since && release.undo_to.is_none())
            .collect();
        // Skip releases that changed only live fields, such as `peers`: restoring their older
        // snapshots would discard more writes than necessary.
        let replaced = self.revisions(name).and_then(|all| {
            let next = all.iter().find(|candidate| candidate.number > revision);
            next.map(|next| next.at())
        });
        let starts = releases.iter().map(|release| release.began);
        let first = starts.filter(|began| Some(*began) <= replaced).max();
        releases.retain(|release| Some(release.began) >= first);
        self.restore_commands(releases)
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::{Hlc, Registry};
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
        for (owner, image, job, expected) in [
            ("shop", "web:1", None, ""),
            ("shop", "web:2", None, "uploads"),
            ("shop", "web:1", Some("job"), "data state uploads"),
            ("@web", "web:1", Some("job"), "data state"),
        ] {
            let wanted = DesiredComponent {
                doc: web(image),
                ..DesiredComponent::default()
            };
            let target = ProjectSnapshot {
                components: [(name("web"), wanted)].into(),
                jobs: job.into_iter().map(name).collect(),
                ..ProjectSnapshot::default()
            };
            let found = Definitions::of(&registry)
                .volumes_at_risk(&owner.parse().expect("an owner"), &target);
            assert_eq!(
                found.into_iter().collect::<Vec<_>>().join(" "),
                expected,
                "{owner} {image} {job:?}"
            );
        }
    }
}
