//! Request and response types of the admin API.
//!
//! Separate from internal types, so a refactoring cannot accidentally change the API. Durations are
//! integer milliseconds with the unit in the name, times are RFC 3339 in UTC, and memory is in
//! bytes. An enum in a response is wrapped in [`Open`]. Doc comments become the OpenAPI descriptions.

use maelstrom_base::time::Wall;

mod access;
mod alert;
mod certificate;
mod checkout;
mod definition;
mod doctor;
#[cfg(feature = "server")]
mod edit_error;
mod error;
mod invoke;
mod offsite;
mod open;
mod overview;
mod project;
mod query;
mod queue;
mod restore;
mod rollout;
mod schedule;
mod snapshot;
mod view;
mod volume_move;

pub use access::{ApiToken, RotationSpec, RotationView, TokenSpec, TokenView};
pub use alert::{AlertSpec, AlertTestResult, AlertView};
pub use certificate::{CertificateSpec, CertificateState, CertificateView};
pub use checkout::{Checkout, CheckoutQuery, FileAccess, Variable};
pub use definition::{ComponentDefinition, SourceDefinition};
pub use doctor::{CheckKind, CheckResult, CheckState, Diagnosis};
pub use error::{ApiError, ErrorCode};
pub(crate) use invoke::arguments;
pub use invoke::{ARGUMENTS_HEADER, CALL_ID_HEADER, STATUS_HEADER, TIMING_HEADER, pack, unpack};
pub use invoke::{CallView, EnqueueResponse, InvokeRequest, InvokeTiming, MULTIPLEXED_STREAM};
pub use maelstrom_model::image::UpdatePolicy;
pub use maelstrom_model::node_change::NodeChange;
pub use maelstrom_model::role::Role;
pub use offsite::{OffsiteSpec, OffsiteTaskView, OffsiteView, RecoveryFile};
pub use open::Open;
pub use overview::{
    ByteUsage, ComponentSummary, EventSummary, HealthView, HistoryPoint, HistoryQuery,
    InstanceSummary, MetricsHistory, NodeSummary, Overview, PathMetrics, ProblemCause, ProblemView,
    ProjectRelease, ProjectSummary, QueueSummary, RecentRates, ReleaseSummary, RequestRates,
    RunSummary, ScheduleSummary, TopPaths, Verdict,
};
pub use project::UpdatesView;
pub use project::{
    BlobList, ComponentSpec, Condition, Dependency, FailoverView, PlannedAction, PlannedChange,
    PlannedVolume, ProjectPlan, ProjectSpec, ProjectStatus, ProjectView, ReleaseQuery,
    ReleaseState, ReleaseView, restore_advice,
};
pub use query::{
    CONTEXT_MAX, ComponentQuery, DeleteSettingQuery, EVENTS_MAX, EventQuery, INVOKE_TIMEOUT_MAX,
    InvokeQuery, LogQuery, ModeQuery, PEEK_MAX, PeekQuery, PortQuery, PurgeQuery, PutQuery,
    PutSettingQuery, RedriveQuery, RemoveNodeQuery, RestartQuery, TAIL_MAX, VolumeQuery,
    error_line,
};
pub use queue::{
    MessageView, PEEK_BODY_MAX, PeekResponse, PurgeResponse, QueueView, RedriveResponse,
};
pub use restore::{
    RestorePlan, RestoreQuery, RestoreSelector, RestoreStep, RestoredVolume, VolumeContent,
};
pub use rollout::{
    BakeView, NodePlacementView, PlacementPlanView, RolloutNode, RolloutView, ServiceStatus,
};
pub use schedule::RunView;
pub use snapshot::{
    NodeOutage, OperationState, OperationView, ProtectionView, SnapshotPolicyView, SnapshotQuery,
    SnapshotView,
};
pub use view::{
    API_VERSION, ComponentView, ConflictView, ControllerErrorView, DeleteResponse, EventView,
    InstanceView, List, LogLine, NodeBindingView, NodeMemory, NodeView, PollerView, PutOutcome,
    PutResponse, SettingView, SourceView, StartFailureView, VersionView, VolumeView,
};
pub use volume_move::{MoveQuery, MoveState, ProposedMove, VolumeMoveView};

pub use maelstrom_deploy::release::MIN_READY_TIME;
pub use maelstrom_deploy::{FAILED_STARTS_MAX, ServicePhase, State as RolloutState};
pub use maelstrom_gossip::State as NodeState;

/// The largest request body in bytes. A definition may have 256 KiB as JSON; 1 MiB leaves room for
/// white space and escapes.
pub const BODY_MAX: usize = 1024 * 1024;

/// Maximum size in bytes of an `invoke` request or response body: 6 MiB, the limit of hosted
/// functions for synchronous invocation.
pub const INVOKE_BODY_MAX: usize = 6 * 1024 * 1024;

/// `Upgrade` header value for exec sessions.
pub const EXEC_PROTOCOL: &str = "maelstrom-exec";

/// `Upgrade` header value for TCP tunnels to a component's port.
pub const TCP_PROTOCOL: &str = "tcp";

/// Response header of a write that is stored on only one node, because none of its peers responds.
pub const UNREPLICATED_HEADER: &str = "maelstrom-unreplicated";

/// Version precondition of a write, for optimistic concurrency control.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum VersionPrecondition {
    /// No precondition: the definition may have any version, or not exist.
    #[default]
    Any,
    /// The definition must not exist yet.
    Absent,
    /// The definition must have this version.
    Version(String),
}

impl VersionPrecondition {
    /// Checks the precondition against `current`, the version of the resource `what` if it exists.
    ///
    /// # Errors
    /// A [`ErrorCode::Conflict`] with the current version.
    pub fn check(&self, what: &str, current: Option<&str>) -> Result<(), ApiError> {
        match (self, current) {
            (Self::Any, _) | (Self::Absent, None) => Ok(()),
            (Self::Version(expected), Some(actual)) if expected == actual => Ok(()),
            (Self::Absent, Some(actual)) => Err(ApiError::version_conflict(
                format!("{what} already exists with version {actual}"),
                Some(actual),
            )),
            (Self::Version(expected), Some(actual)) => Err(ApiError::version_conflict(
                format!(
                    "version conflict: {what} has version {actual}, expected version {expected}"
                ),
                Some(actual),
            )),
            (Self::Version(expected), None) => Err(ApiError::version_conflict(
                format!("version conflict: {what} does not exist, expected version {expected}"),
                None,
            )),
        }
    }
}

/// Formats an API timestamp: RFC 3339 in UTC with milliseconds.
pub fn rfc3339(at: Wall) -> String {
    format!("{at:.3}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_mismatch_is_conflict_with_current_version() {
        assert!(
            VersionPrecondition::Any
                .check("component a", Some("2"))
                .is_ok()
        );
        assert!(
            VersionPrecondition::Absent
                .check("component a", None)
                .is_ok()
        );
        assert!(
            VersionPrecondition::Version("2".into())
                .check("component a", Some("2"))
                .is_ok()
        );
        for (expect, current) in [
            (VersionPrecondition::Absent, Some("2")),
            (VersionPrecondition::Version("1".into()), Some("2")),
            (VersionPrecondition::Version("1".into()), None),
        ] {
            let error = expect
                .check("component a", current)
                .expect_err("a conflict");
            assert_eq!(error.code, ErrorCode::Conflict);
            assert_eq!(error.current.as_deref(), current);
        }
    }
}
