//! Handlers to query and cancel the job started by an API call. They work even if the original
//! connection or the daemon that accepted it is gone.

use std::sync::Arc;

use axum::extract::State;
use http::HeaderMap;
use maelstrom_admin::api::{ApiError, CALL_ID_HEADER, CallView, ErrorCode};
use maelstrom_admin::server::{Json, Name, Query};
use maelstrom_base::id::{CallId, ComponentName};
use maelstrom_deploy::release::{ReleaseFailure, Stage};
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::projects::ObservedRelease;
use maelstrom_registry::rows::releases::ReleaseSide;
use maelstrom_runtime::delivery::{JobState, TerminationSignal};

use super::{ApiContext, ApiResult, ApiState};
use crate::agent::rpc::FindJob;

/// Parses the client-supplied call id, if any.
pub(super) fn chosen_id(headers: &HeaderMap) -> Result<Option<CallId>, ApiError> {
    let Some(value) = headers.get(CALL_ID_HEADER) else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(value.as_bytes());
    let id = text.parse::<CallId>();
    id.map(Some)
        .map_err(|error| ApiError::invalid(format!("header {CALL_ID_HEADER}: {text:?} {error}")))
}

/// The delivery id of the job started by this call.
pub(super) fn delivery(id: &CallId) -> String {
    format!("call/{id}")
}

/// Returns the status of a job, identified by the ID that the client sent in the `maelstrom-call`
/// header when it started the job. The result of a finished job can be read once, within 15
/// seconds.
#[utoipa::path(get, path = "/v1/calls/{name}", responses((status = 200, body = CallView)))]
pub(super) async fn get_call(
    State(context): ApiState,
    Name(id): Name<CallId>,
    _: Query<()>,
) -> ApiResult<CallView> {
    context.job_of(&id, None).await
}

/// Cancels a running job, identified by the ID that the client sent in the `maelstrom-call` header
/// when it started the job or deployment. The job receives SIGINT, followed by SIGKILL after 10
/// seconds.
#[utoipa::path(delete, path = "/v1/calls/{name}", responses((status = 200, body = CallView)))]
pub(super) async fn end_call(
    State(context): ApiState,
    Name(id): Name<CallId>,
    _: Query<()>,
) -> ApiResult<CallView> {
    context
        .job_of(&id, Some(TerminationSignal::Interrupt))
        .await
}

impl ApiContext {
    async fn job_of(&self, id: &CallId, end: Option<TerminationSignal>) -> ApiResult<CallView> {
        let deploy = release_of(&self.catalog.read(), id);
        let (component, id_of_job) = match &deploy {
            Some((observed, Some(job))) => {
                (Some(job.clone()), observed.project.release.delivery(job))
            }
            Some((_, None)) | None => (None, delivery(id)),
        };

        let call = FindJob {
            component,
            id: id_of_job,
            end,
        };
        let found = self.agent.jobs.find(&call).await;

        // Abort the release if its job has not started, or the job would run after the client
        // cancelled it.
        if let Some((observed, job)) = deploy
            && call.end.is_some()
            && found.0.is_none()
            && observed.project.release.ran.is_empty()
        {
            let problem = ReleaseFailure::new(job, "canceled by the client");
            self.edit(observed.enter(Stage::GoingBack(problem))).await?;
        }

        match found {
            (Some(found), _) => Ok(Json(CallView {
                instance: found.instance.to_string(),
                exit_code: match found.state {
                    JobState::Running => None,
                    JobState::Ended(code, _) => Some(code),
                },
            })),
            (None, true) => {
                let message = format!(
                    "cannot find the job for invocation {id}: a node is temporarily unreachable"
                );
                Err(ApiError::unavailable(message).hint("try again in a few seconds"))
            }
            (None, false) => {
                let message = format!("no job is running for invocation {id}");
                Err(ApiError::new(ErrorCode::NotFound, message))
            }
        }
    }
}

/// Finds the in-progress release started by the API call `id`, and its pre-deploy job.
fn release_of(
    definitions: &Definitions,
    id: &CallId,
) -> Option<(ObservedRelease, Option<ComponentName>)> {
    definitions.projects.open().find_map(|(name, project)| {
        let target = definitions
            .releases
            .get(&name, project.release.id, ReleaseSide::Target)
            .filter(|target| target.call.as_ref() == Some(id))?;
        let project = Arc::clone(project);
        Some((
            ObservedRelease { name, project },
            target.plan.jobs().next().cloned(),
        ))
    })
}
