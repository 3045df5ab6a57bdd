//! Gives cron workers access to the run history in the registry, cluster membership and peer votes.
//!
//! The scheduling logic is in `source::cron`.

pub(crate) mod rpc;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::rpc::{GetRuns, GrantRun, WarmUp};
use super::event_queue::EventQueue;
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, SourceName};
use crate::daemon::cluster::Cluster;
use crate::daemon::cluster::rpc::RpcError;
use crate::model::Source;
use crate::model::component::Kind;
use crate::proxy::admission::Destination;
use crate::proxy::deferred::DeferredRequest;
use crate::registry::catalog::Catalog;
use crate::registry::rows::runs;
use crate::registry::rows::runs::RunClaim;
use crate::registry::writer::RegistryWriter;
use crate::source::cron::RunHistory;
use crate::source::cron::driver::{BoxFuture, CronBackend};
use crate::source::cron::history::RunId;
use crate::source::cron::worker::{AsyncOperation, Input, WorkerContext};
use crate::source::event_sender::EventSender;

/// Readiness timeout for an instance that is started for a release or for a dependent service.
pub(crate) const PREWARM_TIMEOUT: Duration = Duration::from_secs(60);

/// The cron workers' interface to the registry and to peers.
#[derive(Debug)]
pub(crate) struct CronStore {
    pub(crate) clock: Clock,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) registry_writer: RegistryWriter,
    pub(crate) cluster: Cluster,
    pub(crate) event_sender: EventSender,
    pub(crate) event_queue: Arc<EventQueue>,
    /// Cancelled when node shutdown begins.
    pub(crate) stop: CancellationToken,
}

impl CronStore {
    /// Votes for a node's claim to execute a scheduled run, if this node is eligible to vote and
    /// has not already granted that run.
    pub(crate) async fn grant(&self, claim: RunClaim) -> bool {
        let members = self.cluster.members.load();
        let may_grant = members.known.may_grant(claim.planned, Clock::wall());
        may_grant && self.registry_writer.grant(claim).await
    }

    /// Updates the run history by compare-and-swap.
    async fn record(&self, source: &SourceName, old: RunHistory, new: RunHistory) -> Input {
        let (sender, is_current) = oneshot::channel();
        let act = move |history: &mut RunHistory| {
            let is_current = *history == old;
            if is_current {
                *history = new;
            }
            let _ = sender.send(is_current);
        };
        let edit = runs::change(source.clone(), act);
        match self.registry_writer.edit(edit).await {
            Ok(_) => Input::Recorded(is_current.await.unwrap_or(false)),
            Err(error) => {
                tracing::warn!(%source, %error, "cannot save the run history of the cron schedule; retrying");
                Input::NotRecorded
            }
        }
    }

    /// Prewarms an instance on the node that would receive the next event, unless one is already
    /// available.
    pub(crate) async fn warm(
        &self,
        component: &ComponentName,
        limit: Duration,
    ) -> Result<(), RpcError> {
        match self.event_sender.destination(component) {
            Destination::Local => {
                let ready = self.event_sender.warm(component, limit).await;
                ready.map_err(RpcError::remote)
            }
            Destination::Node(node) | Destination::First(node) => {
                let request = WarmUp(component.clone());
                let call = async {
                    // Retry once: if two nodes dial each other simultaneously, one connection is
                    // closed and its request is lost.
                    match self.cluster.call(node, &request).await {
                        Err(RpcError::Unreachable(_)) => self.cluster.call(node, &request).await,
                        result => result,
                    }
                };
                let result = tokio::time::timeout(limit, call).await;
                result.unwrap_or(Err(RpcError::Timeout))
            }
        }
    }
}

impl CronBackend for CronStore {
    fn worker_context(&self, source: &Source) -> WorkerContext {
        let cluster = self.cluster.members.load();
        let members = cluster.all.iter().map(|member| {
            let start = member.state.is_live().then_some(member.peer.start);
            (member.peer.node, start)
        });
        let component = self.event_sender.component(&source.component);
        let now = self.clock.now();
        WorkerContext {
            now,
            // Read `current_since` after `now`, so a stall between the two reads cannot go
            // unnoticed.
            current_since: self.event_sender.current_since(),
            history: self.catalog.read().run_history(&source.name),
            members: members.collect(),
            known: cluster.known.others.clone(),
            kind: component.map_or(Kind::Service, |component| component.kind),
            is_stopping: self.stop.is_cancelled(),
        }
    }

    fn changes(&self, source: &SourceName) -> watch::Receiver<u64> {
        self.catalog.run_updates(source)
    }

    fn store_dead_letter<'a>(
        &'a self,
        run: &'a str,
        to: &'a ComponentName,
        request: DeferredRequest,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Err(error) = self.event_queue.store(to, request, None).await {
                tracing::warn!(run, component = %to, %error, "cannot queue a failed run for delivery to the dead-letter component");
            }
        })
    }

    fn call(
        self: Arc<Self>,
        source: Arc<Source>,
        call: AsyncOperation,
    ) -> BoxFuture<'static, Input> {
        Box::pin(async move {
            let claim = |id: RunId| RunClaim {
                source: source.name.clone(),
                is_manual: id.is_manual,
                planned: id.planned,
            };
            match call {
                AsyncOperation::FetchRuns(node) => {
                    let runs = self.cluster.call(node, &GetRuns(source.name.clone())).await;
                    // Normalize the peer's run history with `merge`, which enforces its invariants.
                    Input::Fetched(runs.ok().flatten().map(|runs| RunHistory::merge([runs])))
                }
                AsyncOperation::Record { old, new } => self.record(&source.name, old, new).await,
                AsyncOperation::Grant(id) => Input::Vote(id, self.grant(claim(id)).await),
                AsyncOperation::RequestGrant(node, id) => {
                    // A node that does not respond does not count towards the majority.
                    let vote = self.cluster.call(node, &GrantRun(claim(id))).await;
                    Input::Vote(id, vote == Ok(true))
                }
            }
        })
    }
}
