//! What a node must know about a service's version to start it. The agent reads this, and no release.

use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_deploy::ChangeReason;
use maelstrom_deploy::release::Stage;

use super::{ProjectState, ReleaseSide};
use crate::rows::{Definitions, revisions};

/// How much the current version of a service has yet to prove.
#[derive(Debug, Default)]
pub struct Trial {
    /// Whether it has yet to become healthy. A restored version does not count.
    pub is_unproven: bool,
    /// Whether, in addition, something would replace it if it failed. Nothing does after a halt.
    pub is_strict: bool,
    /// Whether it is being deployed, or restored.
    pub is_new_version: bool,
    /// Whether a release orders the starts of its project.
    pub is_ordered: bool,
    /// The file whose routes it must serve: the one that is being deployed, or else the one in place.
    pub file: Option<Arc<ProjectState>>,
    /// The good status with which the service has answered its route.
    pub answer: Option<u16>,
    /// Whether `file` is still being deployed, so that `answer` is from the previous version.
    pub is_successor: bool,
}

impl Definitions {
    pub fn trial(&self, name: &ComponentName) -> Trial {
        let revision = revisions::current_revision(self, name);
        let is_unproven =
            revision.is_some_and(|it| it.why == ChangeReason::Put && !it.is_healthy());
        let Some((project, row)) = self.projects.containing(name) else {
            return Trial {
                is_unproven,
                is_strict: is_unproven,
                is_new_version: is_unproven,
                ..Trial::default()
            };
        };

        let release = &row.release;
        let is_left =
            matches!(release.stage, Stage::Halted(_)) || release.tolerated.contains_key(name);
        let is_changed = release.is_open() && release.put.contains(name);
        let is_successor = is_changed && release.stage == Stage::Rolling;
        let source = if is_successor {
            Some(release)
        } else {
            row.in_place()
        };

        Trial {
            is_unproven,
            is_strict: is_unproven && !is_left,
            is_new_version: (is_unproven && !is_left) || is_changed,
            is_ordered: release.is_open(),
            file: source.and_then(|it| {
                self.releases
                    .get(project, it.id, ReleaseSide::Target)
                    .cloned()
            }),
            answer: source.and_then(|it| it.good_answer(name)),
            is_successor,
        }
    }
}
