//! Applies audited registry edits and converts their results to API responses.

use std::cell::Cell;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderValue;
use maelstrom_admin::api::{
    ApiError, PutOutcome, PutResponse, UNREPLICATED_HEADER, VersionPrecondition,
};
use maelstrom_crdt::WritePrecondition;
use maelstrom_crdt::row::VersionError;
use maelstrom_gossip::State as MemberState;
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rows::Entry;

use super::ApiContext;
use crate::context::edit_lock;

/// Time for which a change waits for this node to join. Nodes that start together list each other
/// moments before they have formed their cluster.
const JOIN_WAIT: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// Whether the current request has made a change that no peer could receive.
    static IS_UNREPLICATED: Cell<bool>;
}

/// Middleware that adds [`UNREPLICATED_HEADER`] to the response to such a request.
pub(super) async fn flag_unreplicated(request: Request, next: Next) -> Response {
    let answer = async {
        let mut response = next.run(request).await;
        if IS_UNREPLICATED.with(Cell::get) {
            let value = HeaderValue::from_static("true");
            response.headers_mut().insert(UNREPLICATED_HEADER, value);
        }
        response
    };
    IS_UNREPLICATED.scope(Cell::new(false), answer).await
}

impl ApiContext {
    pub(super) async fn edit(&self, edit: Edit) -> Result<EditOutcome, ApiError> {
        self.try_edit(edit).await.map_err(ApiError::from)
    }

    /// Applies an edit of the resource `name`, and builds the response.
    pub(super) async fn put(&self, name: &str, edit: Edit) -> Result<PutResponse, ApiError> {
        Ok(put_response(name, self.edit(edit).await?))
    }

    /// Like `edit`, for an authorized request that has no principal: a cleanup task or a
    /// certificate upload.
    pub(super) async fn edit_as_node(&self, edit: Edit) -> Result<EditOutcome, ApiError> {
        self.write(edit).await.map_err(ApiError::from)
    }

    /// Like `edit`, but returns the underlying `EditError`.
    pub(super) async fn try_edit(&self, edit: Edit) -> Result<EditOutcome, EditError> {
        let principal = self
            .principal()
            .map_err(|error| EditError::Rejected(error.message))?;
        self.write(edit.by(principal)).await
    }

    /// A joining node cannot check a change against the cluster's state, which it would later
    /// overwrite.
    async fn write(&self, edit: Edit) -> Result<EditOutcome, EditError> {
        let joined = async {
            while self.cluster.members.load().known.is_joining {
                tokio::time::sleep(JOIN_WAIT / 100).await;
            }
        };
        let joined = tokio::time::timeout(JOIN_WAIT, joined).await;
        joined.map_err(|_| EditError::Joining)?;

        let edited = edit_lock::edit(&self.agent.context, edit).await?;
        if edited.changed && self.is_isolated() {
            // A cleanup task has no response to flag.
            let _ = IS_UNREPLICATED.try_with(|flag| flag.set(true));
        }
        Ok(edited)
    }

    /// Whether the cluster has other nodes, but none of them responds.
    fn is_isolated(&self) -> bool {
        // The membership does not reflect a removal that this request has just made.
        let removed = self.catalog.read().nodes.removed();
        let members = self.cluster.members.load();
        let mut peers = members.known.others.union(&members.known.stopped);
        peers.any(|node| !removed.contains(node))
            && members
                .all
                .iter()
                .all(|member| member.state != MemberState::Alive)
    }
}

/// Converts an API precondition to a registry precondition.
pub(super) fn expected(precondition: VersionPrecondition) -> Result<WritePrecondition, ApiError> {
    Ok(match precondition {
        VersionPrecondition::Any => WritePrecondition::Any,
        VersionPrecondition::Absent => WritePrecondition::Absent,
        VersionPrecondition::Version(text) => {
            let invalid = |error: VersionError| ApiError::invalid(error.to_string());
            WritePrecondition::Version(text.parse().map_err(invalid)?)
        }
    })
}

/// Builds the response for an applied edit.
pub(super) fn put_response(name: &str, edited: EditOutcome) -> PutResponse {
    let version = edited.version.map(|version| version.to_string());
    PutResponse {
        name: name.to_owned(),
        version: version.unwrap_or_default(),
        changed: match (edited.changed, edited.created) {
            (false, _) => PutOutcome::Unchanged.into(),
            (true, true) => PutOutcome::Created.into(),
            (true, false) => PutOutcome::Updated.into(),
        },
        warnings: edited.warnings,
        notes: Vec::new(),
        unresolved: false,
    }
}

/// Builds the response for a dry run that would replace `old` with `new`.
pub(super) fn dry_run<T: PartialEq>(
    name: &str,
    new: &T,
    old: Option<&Entry<T>>,
    precondition: &VersionPrecondition,
) -> Result<PutResponse, ApiError> {
    let current = old.map(|entry| entry.version.to_string());
    precondition.check(name, current.as_deref())?;
    let outcome = EditOutcome {
        version: old.map(|entry| entry.version),
        created: old.is_none(),
        changed: old.is_none_or(|entry| *entry.value != *new),
        ..EditOutcome::default()
    };
    Ok(put_response(name, outcome))
}
