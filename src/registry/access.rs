//! Authorization of registry edits. The writer derives a [`Change`] from the rows of each edit, so
//! that puts, undos, rollbacks, releases and restores all pass the same checks:
//!
//! - `policy`: a token changes only unprivileged components in its scope, and resources they own.
//! - `inputs`: whoever makes the edit, a privileged component has no input that a non-admin wrote.
//! - `previews`: whoever makes the edit, a preview shares no data with anything outside it.
//!
//! `reuse` keeps the authors of the stored inputs that an admin's patch or undo writes again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::edit::{EditError, EditOutcome};
use super::rows::authors::{Author, AuthorRows, Input};
use super::rows::owners::OwnerRows;
use super::rows::releases::{ProjectSnapshot, SnapshotKind};
use super::rows::{Definitions, Rows as _, json_row};
use crate::base::time::Wall;
use crate::crdt::Write;
use crate::deploy::release::ProjectResources;
use crate::proxy::AllowedRevisions;

mod calls;
mod change;
mod inputs;
mod networks;
mod policy;
mod previews;
mod reuse;
#[cfg(test)]
mod tests;

pub(crate) use calls::{CallingInstance, instance_authors};
pub(crate) use change::Change;
pub(crate) use inputs::{check_all_inputs, check_input, may_deliver};
pub(crate) use networks::visible_names;

/// On whose behalf an edit is made.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Principal {
    /// The node itself. Inputs keep their authors.
    #[default]
    System,
    /// What an admin writes becomes trusted.
    Admin,
    Token(Token),
    /// The rollback of a release. Inputs get back these authors.
    Rollback(Authors),
    /// An admin whose edit is derived from stored inputs, which keep these authors.
    Derived(Authors),
}

/// Tokens by the [`Input::name`] of what they wrote.
pub(crate) type Authors = BTreeMap<String, Token>;

/// An API token with the `deploy` role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token {
    pub(crate) name: String,
    /// Allowed names or `prefix*` patterns. Empty allows all.
    pub(crate) only: Vec<String>,
    /// The listener ports of all nodes. Not stored: a release is checked against them when planned.
    #[serde(skip)]
    pub(crate) node_ports: BTreeSet<u16>,
}

impl Token {
    /// The revisions that this token may run.
    pub(crate) fn revisions(&self) -> AllowedRevisions {
        AllowedRevisions::Unprivileged { or_service: false }
    }
}

/// An authorization failure.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}; {hint}")]
pub(crate) struct Denied {
    pub(crate) message: String,
    pub(crate) hint: String,
}

/// Authorizes an edit, and adds the writes that record authors and owners.
pub(super) fn authorize(
    definitions: &Definitions,
    outcome: &mut EditOutcome,
    at: Wall,
) -> Result<(), EditError> {
    let principal = &outcome.principal.reusing(&outcome.reused);
    let mut change = Change::of_writes(definitions, principal, &outcome.writes)?;
    change.filled.extend(outcome.filled_volume.clone());
    change.check()?;
    let mut records = Vec::new();
    for (input, token) in change.authors() {
        if token.is_some() || definitions.authors.of(&input).is_some() {
            let component = change.component_of(&input);
            let row = token.cloned().map(|token| {
                json_row(&Author {
                    token,
                    component,
                    at,
                })
            });
            records.push(AuthorRows::write(&input.name(), row)?);
        }
    }
    for (resource, owner) in change.owners() {
        records.push(OwnerRows::write(
            &resource,
            owner.map(|owner| json_row(&[owner])),
        )?);
    }
    records.retain(|record| outcome.writes.iter().all(|write| write.key != record.key));
    for write in &mut outcome.writes {
        store_principal(definitions, principal, write);
    }
    // The last write determines the version that the edit reports.
    outcome.writes.splice(..0, records);
    Ok(())
}

/// Stores in a new release snapshot on whose behalf the release controller applies it.
fn store_principal(definitions: &Definitions, principal: &Principal, write: &mut Write) {
    let Some((kind, mut snapshot)) = ProjectSnapshot::written_by(write) else {
        return;
    };
    snapshot.principal = match kind {
        SnapshotKind::Target => principal.clone(),
        SnapshotKind::Before => {
            // A source may have been moved to a component outside the project.
            let sources = snapshot.sources.keys().cloned().map(Input::Source);
            let named = Vec::from_iter(sources.map(|input| input.name()));
            let authors = definitions.authors.0.iter().filter(|(input, author)| {
                named.contains(input)
                    || author
                        .component
                        .as_ref()
                        .is_some_and(|name| snapshot.components.contains_key(name))
            });
            Principal::Rollback(
                authors
                    .map(|(input, author)| (input.clone(), author.token.clone()))
                    .collect(),
            )
        }
    };
    write.row = Some(json_row(&snapshot));
}

/// Predicts whether the writer accepts the steps of a release, so that its plan reports a denial.
pub(crate) fn check_release(
    definitions: &Definitions,
    principal: &Principal,
    members: &ProjectResources,
    target: &ProjectSnapshot,
) -> Result<(), EditError> {
    let principal = &principal.reusing(&target.reused);
    let mut change = Change::new(definitions, principal);
    change.begin_release(target);
    change.release_components(members, target)?;
    // A release writes its components while the old event sources still exist.
    change.check()?;
    change.finish_release(members, target)?;
    Ok(change.check()?)
}
