//! What the scheduled updates of a project's images have found and tried.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register};
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, decode_siblings, json_row};
use crate::edit::{Edit, EditError};

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Updates {
    /// When the tags were last looked up.
    pub checked: Wall,
    /// The components whose tag named another image than theirs at that time.
    pub newer: BTreeMap<ComponentName, Newer>,
    /// The ID of the release that deploys those of them that are not held, until its outcome is recorded.
    pub release: Option<u64>,
    /// The digests whose release has failed.
    pub failed: BTreeSet<String>,
    /// Why the last check was incomplete, and the time of the first such check in a row.
    pub error: Option<(String, Wall)>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Newer {
    pub digest: String,
    /// The component's digest at that time. Once it has another, this entry is obsolete.
    pub deployed: Option<String>,
    pub hold: Option<Hold>,
}

/// Why a newer image is not deployed.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "kebab-case")]
pub enum Hold {
    #[strum(to_string = "its tag is held by a volume or by `pull_policy`")]
    Policy,
    #[strum(to_string = "its release has failed")]
    Failed,
    #[strum(to_string = "the project was rolled back")]
    RolledBack,
    #[strum(to_string = "the project's last release has halted")]
    Halted,
    #[strum(to_string = "a service of the project is stopped")]
    Stopped,
}

#[derive(Debug, Default)]
pub struct UpdateRows(pub BTreeMap<ProjectName, Updates>);

impl Rows for UpdateRows {
    const KIND: Kind = Kind(52);
    type Name = ProjectName;
    type Value = Updates;
    type Stored = Updates;

    /// The latest check wins, but no failure is forgotten.
    fn read(_: &ProjectName, register: &Register) -> Option<Updates> {
        let mut siblings: Vec<Updates> = decode_siblings(register).collect();
        siblings.sort();
        let mut latest = siblings.pop()?;
        latest
            .failed
            .extend(siblings.into_iter().flat_map(|it| it.failed));
        Some(latest)
    }

    fn set(definitions: &mut Definitions, name: ProjectName, updates: Option<Updates>) {
        super::set(&mut definitions.updates.0, name, updates);
    }
}

impl Definitions {
    /// Whether a project's release in progress is a scheduled update.
    pub fn is_updating(&self, name: &ProjectName) -> bool {
        let id = self.updates.0.get(name).and_then(|it| it.release);
        let release = self.projects.get(name).map(|it| &it.release);
        release.is_some_and(|it| it.is_open() && Some(it.id) == id)
    }
}

/// Replaces the row together with `begin`, the start of a release. Fails with a conflict unless it is
/// still `old`.
pub fn put(project: ProjectName, old: Updates, new: Updates, begin: Option<Edit>) -> Edit {
    Edit::new(move |definitions, now| {
        definitions.require_project(&project)?;
        if definitions
            .updates
            .0
            .get(&project)
            .cloned()
            .unwrap_or_default()
            != old
        {
            return Err(EditError::Conflict);
        }

        let begun = begin.map(|edit| edit.check(definitions, now)).transpose()?;
        let mut outcome = begun.unwrap_or_default();
        outcome
            .writes
            .insert(0, UpdateRows::write(&project, Some(json_row(&new)))?);
        Ok(outcome)
    })
}
