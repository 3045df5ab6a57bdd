//! Gives cron workers access to the run history in the registry, cluster membership and peer votes.
//!
//! The scheduling logic is in [`maelstrom_cron`].

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, SourceName};
use maelstrom_catalog::Catalog;
use maelstrom_cron::RunHistory;
use maelstrom_cron::history::RunId;
use maelstrom_cron::worker::{AsyncOperation, Input, WorkerContext};
use maelstrom_io::clock::Clock;
use maelstrom_model::Source;
use maelstrom_model::component::Kind;
use maelstrom_model::encrypted::Holder;
use maelstrom_model::source::Cron;
use maelstrom_proxy::deferred::DeferredRequest;
use maelstrom_registry::rows::runs::{self, RunClaim};
use maelstrom_source::cron::{BoxFuture, CronBackend};
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use super::Sources;
use crate::cluster::rpc::{Rpc, RpcResult};

impl Sources {
    /// Votes for a node's claim to execute a scheduled run, if this node is eligible to vote and
    /// has not already granted that run.
    async fn grant(&self, claim: RunClaim) -> bool {
        let members = self.context.cluster.members.load();
        let may_grant = members.known.may_grant(claim.planned, Clock::wall());
        may_grant && self.context.registry_writer.grant(claim).await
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
        match self.context.registry_writer.edit(edit).await {
            Ok(_) => Input::Recorded(is_current.await.unwrap_or(false)),
            Err(error) => {
                tracing::warn!(%source, %error, "cannot save the run history of the cron schedule; retrying");
                Input::NotRecorded
            }
        }
    }
}

impl CronBackend for Sources {
    fn worker_context(&self, source: &Source) -> WorkerContext {
        let cluster = self.context.cluster.members.load();
        let members = cluster.all.iter().map(|member| {
            let start = member.state.is_live().then_some(member.peer.start);
            (member.peer.node, start)
        });
        let component = self.event_sender.component(&source.component);
        let now = self.context.clock.now();
        let view = &self.context.view;
        let has_rival = view.has_rival(&source.name);
        let definitions = self.context.catalog.read();

        WorkerContext {
            now,
            // Read `current_since` after `now`, so a stall between the two reads cannot go
            // unnoticed.
            current_since: self.event_sender.current_since(),
            history: definitions.run_history(&source.name),
            members: members.collect(),
            sides: definitions.schedule_sides(&source.component, &cluster.known, view, now.mono),
            has_rival,
            kind: component.map_or(Kind::Service, |component| component.kind),
            is_stopping: self.stop.is_cancelled(),
        }
    }

    fn decrypt_headers(&self, source: &SourceName, cron: &mut Cron) -> Result<(), String> {
        let holder = Holder::Source(source.clone());
        let catalog = &self.context.catalog;
        let decrypted = catalog.decrypt_values(&holder, &mut cron.request.headers);
        decrypted.map_err(|error| error.to_string())
    }

    fn changes(&self, source: &SourceName) -> watch::Receiver<u64> {
        self.context.catalog.run_updates(source)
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
                    let runs = self
                        .context
                        .cluster
                        .call(node, &GetRuns(source.name.clone()))
                        .await;
                    // Normalize the peer's run history with `merge`, which enforces its invariants.
                    Input::Fetched(runs.ok().map(|runs| (node, RunHistory::merge(runs))))
                }
                AsyncOperation::Record { old, new } => self.record(&source.name, old, new).await,
                AsyncOperation::Grant(id) => Input::Vote(id, self.grant(claim(id)).await),
                AsyncOperation::RequestGrant(node, id) => {
                    // A node that does not respond does not count towards the majority.
                    let vote = self.context.cluster.call(node, &GrantRun(claim(id))).await;
                    Input::Vote(id, vote == Ok(true))
                }
            }
        })
    }
}

/// Returns the node's replica of a schedule's run history.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GetRuns(SourceName);

impl Rpc for GetRuns {
    const METHOD: &'static str = "get_runs";
    /// The timeout allows for many network round trips.
    const TIMEOUT: Duration = Duration::from_secs(1);
    type Response = Option<RunHistory>;
    type State = Catalog;

    async fn handle(self, catalog: Arc<Catalog>) -> RpcResult<Self> {
        Ok(catalog.read().run_history(&self.0))
    }
}

/// Requests the node's vote to execute one scheduled run. Returns whether the vote was granted.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GrantRun(RunClaim);

impl Rpc for GrantRun {
    const METHOD: &'static str = "grant_run";
    /// The timeout allows for a disk write and many network round trips.
    const TIMEOUT: Duration = Duration::from_secs(1);
    type Response = bool;
    type State = Sources;

    async fn handle(self, sources: Arc<Sources>) -> RpcResult<Self> {
        Ok(sources.grant(self.0).await)
    }
}
