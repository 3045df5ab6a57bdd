//! When a project's tags are looked up, and which newer images it may get.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Wall, millis};
use maelstrom_cron::FireTimes;
use maelstrom_deploy::release::{Project, Release};
use maelstrom_registry::rows::updates::{Hold, Newer, Updates};

/// How long after its time a check may begin. A schedule names the hours in which a restart does no harm.
const LATENESS_MAX: Duration = Duration::from_hours(1);

/// When a project next needs the controller: for a check, or to record the outcome of its update.
pub(super) fn due(
    schedule: &str,
    project: &Project,
    updates: Option<&Updates>,
    now: Wall,
) -> Option<Wall> {
    if updates.is_some_and(|it| it.release.is_some()) {
        return Some(now);
    }
    let last = updates.map_or(project.in_place()?.began, |it| it.checked);
    let missed = Wall(now.0.saturating_sub(millis(LATENESS_MAX)));
    FireTimes::in_utc(schedule).ok()?.after(last.max(missed))
}

/// The kept releases that an operator has gone back from.
pub(super) fn undone(project: &Project) -> impl Iterator<Item = &Release> {
    project.releases().filter(|release| {
        let mut all = project.releases();
        all.any(|undo| {
            undo.undo_to
                .is_some_and(|to| to < release.number && release.number < undo.number)
        })
    })
}

/// Holds the newer images that have `failed` or were `undone`, and all of them if an operator has taken
/// charge.
pub(super) fn hold(
    newer: &mut BTreeMap<ComponentName, Newer>,
    failed: &BTreeSet<String>,
    undone: &BTreeSet<String>,
    project: &Project,
    is_stopped: bool,
) {
    let of_project = if is_stopped {
        Some(Hold::Stopped)
    } else if project.halted().is_some() {
        Some(Hold::Halted)
    } else {
        project
            .in_place()
            .and_then(|it| it.undo_to)
            .map(|_| Hold::RolledBack)
    };
    for entry in newer.values_mut() {
        let has_failed = failed.contains(&entry.digest);
        let of_image = undone.contains(&entry.digest).then_some(Hold::RolledBack);
        entry.hold = has_failed
            .then_some(Hold::Failed)
            .or(of_project)
            .or(of_image);
    }
}

/// Records the outcome of an update whose release has ended. If that names one of the updated services, the
/// images of the others get another chance.
pub(super) fn concluded(mut updates: Updates, project: &Project) -> Updates {
    let id = updates.release.take();
    let release = project.releases().find(|it| Some(it.id) == id);
    let Some(failure) = release.and_then(|it| it.stage.failure()) else {
        updates.newer.retain(|_, it| it.hold.is_some());
        return updates;
    };

    let named = failure
        .component
        .as_ref()
        .and_then(|name| updates.newer.get(name));
    let blamed = named
        .filter(|it| it.hold.is_none())
        .map(|it| it.digest.clone());
    for entry in updates.newer.values_mut().filter(|it| it.hold.is_none()) {
        if blamed.as_ref().is_none_or(|digest| *digest == entry.digest) {
            entry.hold = Some(Hold::Failed);
            updates.failed.insert(entry.digest.clone());
        }
    }
    updates
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_deploy::release::{ProjectResources, ReleaseFailure, Stage};

    use super::*;

    const HOUR: u64 = 3_600_000;

    /// A project whose releases have ended so, and have their numbers as IDs.
    fn project(stages: &[Stage]) -> Project {
        let mut project = None;
        for (stage, id) in stages.iter().zip(1..) {
            let release = Release {
                stage: stage.clone(),
                ..Release::new(project.as_ref(), id, Wall(0), NodeId(1))
            };
            project = Some(Project::begin(
                project.as_ref(),
                release,
                ProjectResources::default(),
            ));
        }
        project.expect("a release")
    }

    /// Each service has a newer image, whose digest is its name.
    fn newer(names: &[&str]) -> BTreeMap<ComponentName, Newer> {
        let entry = |name: &str| Newer {
            digest: name.to_owned(),
            deployed: None,
            hold: None,
        };
        names
            .iter()
            .map(|name| (name.parse().expect("a name"), entry(name)))
            .collect()
    }

    #[test]
    fn a_check_that_is_over_an_hour_late_waits_for_its_next_time() {
        let due_at = |now| due("0 3 * * *", &project(&[Stage::Done]), None, Wall(now));
        assert_eq!(due_at(HOUR), Some(Wall(3 * HOUR)));
        assert_eq!(due_at(4 * HOUR - 1), Some(Wall(3 * HOUR)));
        assert_eq!(due_at(5 * HOUR), Some(Wall(27 * HOUR)));
    }

    #[test]
    fn an_update_overrides_no_operator_and_repeats_no_failure() {
        let done = project(&[Stage::Done]);
        let halted = project(&[Stage::Done, Stage::Halted(ReleaseFailure::new(None, ""))]);
        let mut undone = project(&[Stage::Done, Stage::Done, Stage::Done]);
        undone.release.undo_to = Some(1);

        for (project, is_stopped, failed, expected) in [
            (&done, false, "other", None),
            (&done, false, "web", Some(Hold::Failed)),
            (&done, true, "other", Some(Hold::Stopped)),
            (&halted, false, "other", Some(Hold::Halted)),
            (&undone, false, "other", Some(Hold::RolledBack)),
        ] {
            let mut newer = newer(&["web"]);
            hold(
                &mut newer,
                &[failed.to_owned()].into(),
                &[].into(),
                project,
                is_stopped,
            );
            assert_eq!(newer.into_values().next().and_then(|it| it.hold), expected);
        }
    }

    #[test]
    fn an_image_that_was_rolled_back_stays_held_after_another_release() {
        let mut rolled_back = project(&[Stage::Done, Stage::Done, Stage::Done]);
        rolled_back.release.undo_to = Some(1);
        let next = Release::new(Some(&rolled_back), 4, Wall(0), NodeId(1));
        let project = Project::begin(Some(&rolled_back), next, ProjectResources::default());
        assert!(undone(&project).map(|it| it.number).eq([2]));

        let mut newer = newer(&["api", "web"]);
        let after = self::project(&[Stage::Done]);
        hold(
            &mut newer,
            &[].into(),
            &["web".to_owned()].into(),
            &after,
            false,
        );
        assert_eq!(
            newer.into_values().map(|it| it.hold).collect::<Vec<_>>(),
            [None, Some(Hold::RolledBack)]
        );
    }

    #[test]
    fn a_failure_is_blamed_on_its_service_or_else_on_all_that_were_updated() {
        let failure =
            |name: &str| Stage::Failed(ReleaseFailure::of(&name.parse().expect("a name"), ""));
        for (stage, expected) in [
            (Stage::Done, &[][..]),
            (failure("web"), &["web"]),
            (failure("db"), &["api", "web"]),
        ] {
            let updates = Updates {
                newer: newer(&["api", "web"]),
                release: Some(2),
                ..Updates::default()
            };
            let updates = concluded(updates, &project(&[Stage::Done, stage]));
            assert_eq!(Vec::from_iter(updates.failed), expected);
            assert_eq!(updates.release, None);
        }
    }
}
