//! The Compose files and variables of each kept release, encrypted. `daemon/releases/checkouts.rs` has their
//! content.

use std::collections::BTreeMap;

use maelstrom_base::id::ProjectName;
use maelstrom_crdt::{Kind, Register, Row, Write};
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;

use super::unknown::Sealed;
use super::{Definitions, Rows};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

/// Keyed by `PROJECT/RELEASE-ID`.
#[derive(Debug, Default)]
pub struct CheckoutRows(BTreeMap<String, Row>);

impl Rows for CheckoutRows {
    const KIND: Kind = Kind(51);
    type Name = String;
    type Value = Row;
    type Stored = Sealed;

    fn read(_: &String, register: &Register) -> Option<Row> {
        register.winner().cloned()
    }

    fn set(definitions: &mut Definitions, name: String, row: Option<Row>) {
        super::set(&mut definitions.checkouts.0, name, row);
    }
}

pub(super) fn row_name(project: &ProjectName, release: u64) -> String {
    format!("{project}/{release:016x}")
}

impl CheckoutRows {
    pub fn get(&self, project: &ProjectName, release: u64) -> Option<&Row> {
        self.0.get(&row_name(project, release))
    }

    /// Deletes a project's rows, except those of the `kept` releases.
    pub(super) fn remove(
        &self,
        project: &ProjectName,
        kept: &[u64],
    ) -> Result<Vec<Write>, EditError> {
        let start = format!("{project}/");
        let names = self.0.range(start.clone()..).map(|(name, _)| name);
        names
            .take_while(|name| name.starts_with(&start))
            .filter(|name| kept.iter().all(|id| **name != row_name(project, *id)))
            .map(|name| Self::write(name, None))
            .collect()
    }
}

impl Definitions {
    /// The checkout of the release in place.
    pub fn current_checkout(&self, project: &ProjectName) -> Option<&Row> {
        self.checkouts
            .get(project, self.projects.get(project)?.in_place()?.id)
    }
}

/// Gives the release in place another checkout that leads to the same definitions. Fails with a conflict
/// unless it still has `old`, and no release is in progress.
pub fn replace(project: ProjectName, old: Option<Row>, new: Row) -> Edit {
    Edit::new(move |definitions, _| {
        let row = definitions.require_project(&project)?;
        let is_same = definitions.current_checkout(&project) == old.as_ref();
        let release = row.in_place().filter(|_| is_same && !row.release.is_open());
        let name = row_name(&project, release.ok_or(EditError::Conflict)?.id);

        let subject = Subject::Project(project.to_string());
        let text = "changed its stored files or variables, which replaces no instance";
        let write = CheckoutRows::write(&name, Some(new))?;
        Ok(EditOutcome::of([write]).logged(AuditEntry::new(EventKind::Put, subject, None, text)))
    })
}
