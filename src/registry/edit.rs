//! Registry edits and their results. The `rows` modules construct edits; the registry writer
//! applies them serially.

use std::fmt;

use maelstrom_base::id::{ComponentName, SourceName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::writer::WriteError;
use maelstrom_crdt::{Dot, Key, PutError, Version, Write};
use maelstrom_model::cfg::{CfgKey, CfgName};
use maelstrom_model::{ValidationErrors, suggest};

use super::access::{Change, Denied, Principal};
use super::rows::Definitions;
use crate::audit::AuditEntry;

type EditFn = dyn FnOnce(&Definitions, Wall) -> Result<EditOutcome, EditError> + Send + Sync;

/// A registry change, validated against the definitions current when it is applied.
pub struct Edit(Box<EditFn>);

impl Edit {
    /// Creates an edit from a closure that receives the current definitions and time, and returns
    /// the rows to write or an error.
    pub(crate) fn new(
        check: impl FnOnce(&Definitions, Wall) -> Result<EditOutcome, EditError> + Send + Sync + 'static,
    ) -> Self {
        Self(Box::new(check))
    }

    /// Makes this an edit on behalf of `principal` instead of the node.
    pub fn by(self, principal: Principal) -> Self {
        Self::new(|definitions, now| {
            Ok(EditOutcome {
                principal,
                ..self.check(definitions, now)?
            })
        })
    }

    /// Rejects the edit unless `verify` accepts its writes. Nothing can change in between.
    pub fn verified(
        self,
        verify: impl FnOnce(&Definitions, &[Write]) -> Result<(), EditError> + Send + Sync + 'static,
    ) -> Self {
        Self::new(|definitions, now| {
            let outcome = self.check(definitions, now)?;
            verify(definitions, &outcome.writes)?;
            Ok(outcome)
        })
    }

    /// Validates and authorizes the edit. Adds the owners of what it takes into use, and what a newer
    /// version has put into its rows. Only the result of this may be written.
    pub fn authorized(
        self,
        definitions: &Definitions,
        now: Wall,
    ) -> Result<EditOutcome, EditError> {
        let mut outcome = self.check(definitions, now)?;
        if outcome.is_forced {
            return Ok(outcome);
        }

        let change = Change::of_writes(definitions, &outcome.writes)?;
        change.check(&outcome.principal, now)?;

        // The last row gives the outcome its version.
        let records = change.record_owners(&outcome.principal)?;
        outcome.writes.splice(..0, records);

        for write in &mut outcome.writes {
            definitions.unknown.preserve(write)?;
        }
        Ok(outcome)
    }

    pub fn check(self, definitions: &Definitions, now: Wall) -> Result<EditOutcome, EditError> {
        self.0(definitions, now)
    }
}

impl fmt::Debug for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Edit")
    }
}

/// The result of a change.
#[derive(Debug, Default)]
pub struct EditOutcome {
    /// Rows to write atomically. The registry writer consumes them and sets `version` (of the last
    /// row), `changed` and `written`.
    pub writes: Vec<Write>,
    /// The rows that have changed, each with the ID of its write.
    pub written: Vec<(Key, Dot)>,
    pub principal: Principal,
    /// Whether an admin has asked for exactly these writes, which may then replace unreadable rows.
    pub is_forced: bool,
    pub audit: Vec<AuditEntry>,
    pub version: Option<Version>,
    pub created: bool,
    pub changed: bool,
    pub warnings: Vec<String>,
    /// Sources that were removed with their component.
    pub sources: Vec<SourceName>,
    /// Settings of the component itself that were removed with it.
    pub settings: Vec<CfgName>,
    /// The number of queued events and dead letters that were removed with a preview's component.
    pub queued_events: usize,
}

impl EditOutcome {
    pub(super) fn of(writes: impl IntoIterator<Item = Write>) -> Self {
        Self {
            writes: writes.into_iter().collect(),
            ..Self::default()
        }
    }

    pub(super) fn forced(mut self) -> Self {
        self.is_forced = true;
        self
    }

    /// Adds the entry for the event log. It is written if the edit changes anything.
    pub(super) fn logged(self, entry: AuditEntry) -> Self {
        let audit = vec![entry];
        Self { audit, ..self }
    }
}

/// Reason for rejecting an edit. The registry is unchanged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EditError {
    #[error("{0}")]
    Invalid(ValidationErrors),
    #[error("{kind} {name} does not exist")]
    NotFound {
        kind: &'static str,
        name: String,
        suggestion: Option<String>,
    },
    #[error(
        "this node cannot read component {0}, which another version of Maelstrom has written; if that version is newer, upgrade this node"
    )]
    Unreadable(ComponentName),
    #[error(
        "this node cannot read {0}, which another version of Maelstrom has written; if that version is newer, upgrade this node"
    )]
    UnreadableRow(String),
    #[error(
        "route conflict: event source {other} already has this host, path and method; change or disable one of the event sources"
    )]
    RouteInUse { other: SourceName },
    #[error("{key} is still required by {}", names(.users))]
    InUse {
        key: CfgKey,
        users: Vec<ComponentName>,
    },
    #[error("{key} is in use: event source {user} reads its credentials from it")]
    CredentialsInUse { key: CfgKey, user: SourceName },
    #[error("the component is in use as the pre-deploy job of {}", names(.users))]
    RunsBefore { users: Vec<ComponentName> },
    #[error("{0}")]
    Stale(PutError),
    #[error("the project was modified after the deployment plan was created")]
    Conflict,
    #[error("{0} was changed at the same time, so this change was not applied")]
    Concurrent(String),
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Denied(#[from] Denied),
    #[error("cannot write the change to disk; nothing was changed: {0}")]
    Disk(String),
    #[error("too many changes are waiting to be written to disk; try again shortly")]
    Busy,
    #[error("this node is stopping; use another node, or try again later")]
    Stopping,
    #[error("this node has not joined the cluster yet; use another node, or try again later")]
    Joining,
}

impl From<PutError> for EditError {
    fn from(error: PutError) -> Self {
        match error {
            PutError::Exists { .. } | PutError::Absent { .. } | PutError::Stale { .. } => {
                Self::Stale(error)
            }
            PutError::Key(_)
            | PutError::TooLong { .. }
            | PutError::Repeated(_)
            | PutError::Encode { .. }
            | PutError::Clock => Self::Rejected(error.to_string()),
        }
    }
}

impl From<WriteError> for EditError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Blocked => Self::Disk(error.to_string()),
            WriteError::Put(error) => error.into(),
        }
    }
}

/// Formats the first few component names, followed by the number omitted.
fn names(components: &[ComponentName]) -> String {
    /// Maximum names listed; fits in two terminal lines.
    const SHOWN: usize = 8;
    let mut shown: Vec<String> = components
        .iter()
        .take(SHOWN)
        .map(|name| format!("component {name}"))
        .collect();
    if components.len() > SHOWN {
        shown.push(format!("{} more", components.len() - SHOWN));
    }
    shown.join(", ")
}

/// Builds a not-found error for a resource of `kind`, suggesting the closest of `names`.
pub(super) fn not_found<'a>(
    kind: &'static str,
    name: &str,
    names: impl Iterator<Item = &'a str>,
) -> EditError {
    let suggestion = suggest::nearest(name, names).map(str::to_owned);
    EditError::NotFound {
        kind,
        name: name.to_owned(),
        suggestion,
    }
}
