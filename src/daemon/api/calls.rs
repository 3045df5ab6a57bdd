//! Calls that run a job: what has become of it, and its end by order of the caller. The connection on
//! which the call came may be gone, and so may the process of the node that took it.

use axum::extract::State;
use http::HeaderMap;

use super::{Answer, ApiContext, Context};
use crate::admin::api::{ApiError, CALL, CallView, Code};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::CallId;
use crate::daemon::api::deploys::delivery_before;
use crate::daemon::rpc::instances::FindJob;
use crate::runtime::delivery::{EndSignal, JobState};

/// The id that the client has chosen for a call, if there is one.
pub(super) fn chosen_id(headers: &HeaderMap) -> Result<Option<CallId>, ApiError> {
    let Some(value) = headers.get(CALL) else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(value.as_bytes());
    let id = text.parse::<CallId>();
    id.map(Some)
        .map_err(|error| ApiError::invalid(format!("header {CALL}: {text:?} {error}")))
}

/// Identifies the job of a call that came with this id.
pub(super) fn delivery(id: &CallId) -> String {
    format!("call/{id}")
}

/// Shows what has become of the job of a call. The result is kept for 15 seconds, or until somebody
/// has asked for it.
#[utoipa::path(get, path = "/v1/calls/{name}", responses((status = 200, body = CallView)))]
pub(super) async fn get_call(
    State(context): Context,
    Name(id): Name<CallId>,
    _: Query<()>,
) -> Answer<CallView> {
    context.job_of(&id, None).await
}

/// Ends the job of a call with SIGINT, and with SIGKILL after 10 seconds. If the call is a change of a
/// component, it is the job that runs before the change.
#[utoipa::path(delete, path = "/v1/calls/{name}", responses((status = 200, body = CallView)))]
pub(super) async fn end_call(
    State(context): Context,
    Name(id): Name<CallId>,
    _: Query<()>,
) -> Answer<CallView> {
    context.job_of(&id, Some(EndSignal::Interrupt)).await
}

impl ApiContext {
    async fn job_of(&self, id: &CallId, end: Option<EndSignal>) -> Answer<CallView> {
        let deploy = {
            let turns = self.turns.lock();
            let running = turns.running(id.as_str());
            running.map(|(component, deploy)| (deploy.job.clone(), delivery_before(component)))
        };
        let (component, id_of_job) = match deploy {
            Some((job, id)) => (Some(job), id),
            None => (None, delivery(id)),
        };
        let call = FindJob {
            component,
            id: id_of_job,
            end,
        };
        match self.jobs.find(&call).await {
            (Some(found), _) => Ok(Json(CallView {
                instance: found.instance.to_string(),
                exit_code: match found.state {
                    JobState::Running => None,
                    JobState::Ended(code, _) => Some(code),
                },
            })),
            (None, true) => {
                let message = format!("no job of call {id} was found yet: a node is just away");
                Err(ApiError::new(Code::Unavailable, message).hint("try again in some seconds"))
            }
            (None, false) => {
                let message = format!("no job of call {id} runs");
                Err(ApiError::new(Code::NotFound, message))
            }
        }
    }
}
