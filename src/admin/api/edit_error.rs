//! Converts rejected edits to errors of the admin API.

use maelstrom_crdt::PutError;
use maelstrom_registry::access::Denied;
use maelstrom_registry::edit::EditError;

use super::{ApiError, ErrorCode};

impl From<Denied> for ApiError {
    fn from(denied: Denied) -> Self {
        Self::new(ErrorCode::Unauthorized, denied.message).hint(denied.hint)
    }
}

impl From<EditError> for ApiError {
    fn from(error: EditError) -> Self {
        let text = error.to_string();
        let conflict = Self::new(ErrorCode::Conflict, &text);
        match error {
            EditError::Invalid(invalid) => Self::fields("the definition", invalid),
            EditError::NotFound {
                kind,
                name,
                suggestion,
            } => {
                let error = Self::not_found(kind, &name, suggestion.as_deref());
                match kind {
                    "component" if error.hint.is_none() => error.hint(format!(
                        "create the component with `maelctl comp put {name} ...`"
                    )),
                    "setting" if error.hint.is_none() => {
                        error.hint("`maelctl cfg ls` lists all settings")
                    }
                    _ => error,
                }
            }
            EditError::RouteInUse { .. }
            | EditError::Unreadable(_)
            | EditError::UnreadableRow(_) => conflict,
            EditError::InUse { .. } => {
                conflict.hint("update these components to stop using it first, or use --force")
            }
            EditError::CredentialsInUse { .. } => {
                conflict.hint("update or remove the event source first, or use --force")
            }
            EditError::RunsBefore { .. } => {
                conflict.hint("remove the job from the `before` field of these components first")
            }
            EditError::Stale(put) => {
                let current = match put {
                    PutError::Exists { found, .. } | PutError::Stale { found, .. } => {
                        Some(found.to_string())
                    }
                    PutError::Absent { .. }
                    | PutError::Key(_)
                    | PutError::TooLong { .. }
                    | PutError::Repeated(_)
                    | PutError::Encode { .. }
                    | PutError::Clock => None,
                };
                Self::version_conflict(text, current.as_deref())
            }
            EditError::Conflict => {
                conflict.hint("nothing was changed; run the command again to generate a new plan")
            }
            EditError::Concurrent(_) => Self::new(ErrorCode::Busy, text).hint("try again"),
            EditError::Denied(denied) => denied.into(),
            EditError::Rejected(_) => Self::invalid(text),
            EditError::Disk(_) => Self::new(ErrorCode::Unavailable, text)
                .hint("free up disk space on this node, or connect to another node with --node"),
            EditError::Busy | EditError::Stopping | EditError::Joining => {
                Self::new(ErrorCode::Unavailable, text)
            }
        }
    }
}
