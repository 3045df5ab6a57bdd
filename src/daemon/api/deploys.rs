//! Deploys that run a job first: one at a time for each component, whichever nodes they come to.
//! `rollout::Turns` decides whose turn it is.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use tokio::sync::OwnedRwLockReadGuard;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{ApiContext, calls};
use crate::admin::api::{ApiError, Code, rfc3339};
use crate::base::clock::Clock;
use crate::base::id::ComponentName;
use crate::base::telemetry;
use crate::daemon::rpc::deploy_lock::DeployCall;
use crate::daemon::rpc::instances::FindJob;
use crate::deploy::{Deploy, Turns};

/// How often a deploy says that it is still there: some times before it would lose its turn.
const KEEP: Duration = Duration::from_secs(3);

/// The turn of a deploy, which ends when this is dropped.
#[derive(Debug)]
pub(super) struct Turn {
    _kept: DropGuard,
    _upgrade_waits: OwnedRwLockReadGuard<()>,
}

/// Identifies the job that runs before a change of a component.
pub(super) fn delivery_before(component: &ComponentName) -> String {
    format!("before/{component}")
}

impl ApiContext {
    /// Takes the turn for a change of `component` that runs `job` first.
    ///
    /// # Errors
    /// Another deploy has it. Who asks again with the same id keeps the place in the line.
    pub(super) async fn take_turn(
        self: &Arc<Self>,
        component: &ComponentName,
        job: &ComponentName,
        headers: &HeaderMap,
    ) -> Result<Turn, ApiError> {
        let Ok(upgrade_waits) = Arc::clone(&self.deploys).try_read_owned() else {
            let message =
                format!("component {component} cannot be changed while this node is upgraded");
            return Err(ApiError::new(Code::Busy, message).hint(HINT));
        };
        let id = calls::chosen_id(headers)?;
        let may_return = id.is_some();
        let mut deploy = Deploy {
            id: id.map_or_else(|| self.admission.random().to_string(), String::from),
            job: job.clone(),
            node: self.name.to_string(),
            since: Clock::wall(),
            is_running: false,
        };
        if let Err(refusal) = self.begin(component, &mut deploy).await {
            if !may_return || deploy.is_running {
                // Its place would keep others waiting, also the next attempt of the same client.
                self.end_turn(component, &deploy).await;
            }
            return Err(refusal);
        }
        let ended = CancellationToken::new();
        let kept = ended.clone().drop_guard();
        let (context, component) = (Arc::clone(self), component.clone());
        telemetry::spawn("deploy", async move {
            while ended
                .run_until_cancelled(tokio::time::sleep(KEEP))
                .await
                .is_some()
            {
                context.ask_for_turn(&component, &deploy).await;
            }
            context.end_turn(&component, &deploy).await;
        });
        Ok(Turn {
            _kept: kept,
            _upgrade_waits: upgrade_waits,
        })
    }

    /// Marks a deploy as running if no other one is before it.
    async fn begin(&self, component: &ComponentName, deploy: &mut Deploy) -> Result<(), ApiError> {
        if let Some(before) = self.ask_for_turn(component, deploy).await {
            return Err(busy(component, &before));
        }
        let job = &deploy.job;
        // The node that began the last deploy may have been replaced since.
        let earlier = FindJob {
            component: Some(job.clone()),
            id: delivery_before(component),
            end: None,
        };
        let (found, is_unclear) = self.jobs.find(&earlier).await;
        if found.is_some_and(|found| found.is_running()) || is_unclear {
            let message = format!(
                "component {component} is being changed: job {job}, which an earlier deploy has \
                 begun, may still run"
            );
            return Err(ApiError::new(Code::Busy, message).hint(HINT));
        }
        deploy.is_running = true;
        // If a node does not answer, the search takes seconds, and the place may be lost by then.
        match self.ask_for_turn(component, deploy).await {
            Some(before) => Err(busy(component, &before)),
            None => Ok(()),
        }
    }

    /// Asks all nodes. Returns the deploy that is before this one.
    async fn ask_for_turn(&self, component: &ComponentName, deploy: &Deploy) -> Option<Deploy> {
        let call = DeployCall {
            component: component.clone(),
            deploy: deploy.clone(),
            has_ended: false,
        };
        for nodes in Turns::rounds(self.cluster.live_nodes()) {
            // Missing nodes are skipped for availability. `begin` also searches for a running job.
            let queue = self.cluster.gather(nodes, &call).await;
            let before = queue.responses.into_values().flatten().next();
            if before.is_some() {
                return before;
            }
        }
        None
    }

    async fn end_turn(&self, component: &ComponentName, deploy: &Deploy) {
        let call = DeployCall {
            component: component.clone(),
            deploy: deploy.clone(),
            has_ended: true,
        };
        self.cluster.gather_all(&call).await;
    }
}

const HINT: &str = "try again later; `maelctl` waits for it";

fn busy(component: &ComponentName, before: &Deploy) -> ApiError {
    let Deploy {
        job, node, since, ..
    } = before;
    let since = rfc3339(*since);
    let what = if before.is_running {
        format!("runs job {job} since {since}")
    } else {
        format!("waits for its turn since {since}")
    };
    let message = format!(
        "component {component} is being changed: another deploy, which came to node {node}, {what}"
    );
    ApiError::new(Code::Busy, message).hint(HINT)
}
