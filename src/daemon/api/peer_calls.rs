//! What nodes ask each other for the admin API and for the cluster, and how this one answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use super::{ApiContext, PEER_TIMEOUT};
use crate::base::clock::Clock;
use crate::base::id::{ComponentName, NodeId};
use crate::base::telemetry;
use crate::daemon::agent::cron_store::WARM;
use crate::daemon::rpc::request::{GRANTED, PeerCall, PeerRequest};
use crate::node::status::Counters;

/// How long another node may take to read its history, or to list its volumes: a container engine that was busy with a hundred
/// starts needed 2 s.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long another node may take to remove a volume, whose files may be many. It waits for its container
/// engine for a minute.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(65);

/// How long another node may take to begin a move: it waits for its turn, and for its disk.
const MOVE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long another node may take to answer.
fn time_limit(request: &PeerRequest) -> Duration {
    if matches!(
        request,
        PeerRequest::Volumes | PeerRequest::VolumeConflicts(..) | PeerRequest::History(_)
    ) {
        LIST_TIMEOUT
    } else if matches!(request, PeerRequest::RemoveVolume(_)) {
        REMOVE_TIMEOUT
    } else if matches!(request, PeerRequest::MoveVolume(..)) {
        MOVE_TIMEOUT
    } else {
        PEER_TIMEOUT
    }
}

/// Answers the requests of other nodes until the node task has ended.
pub(super) async fn answer_peers(context: Arc<ApiContext>, mut calls: mpsc::Receiver<PeerCall>) {
    while let Some(call) = calls.recv().await {
        let context = Arc::clone(&context);
        telemetry::spawn("peer call", async move {
            let answer = context.answer_peer(call.from, call.request).await;
            call.reply.send(answer);
        });
    }
}

impl ApiContext {
    /// Answers another node; an empty answer is a refusal.
    async fn answer_peer(&self, from: NodeId, request: PeerRequest) -> Bytes {
        let granted = |is_granted| Bytes::from_static(if is_granted { GRANTED } else { &[] });
        match request {
            PeerRequest::Status => match self.own_view().await {
                Ok(view) => json(&view),
                Err(_) => Bytes::new(),
            },
            PeerRequest::Instances(component) => {
                json(&self.instance_views(&self.statuses(component).await.unwrap_or_default()))
            }
            PeerRequest::Counters(component) => {
                let counters = self.view.status().counters(&component, self.node);
                json(&[(self.node, counters)])
            }
            PeerRequest::Past => self.event_log.past(from),
            PeerRequest::Runs(source) => {
                let ledger = self.catalog.read().ledger(&source);
                let row = ledger.map(|ledger| ledger.encode());
                row.unwrap_or_default().into()
            }
            PeerRequest::Grant(claim) => granted(self.cron_store.grant(claim).await),
            PeerRequest::Warm(component) => match self.event_sender.warm(&component, WARM).await {
                Ok(()) => granted(true),
                Err(failure) => failure.to_string().into(),
            },
            PeerRequest::Pollers(source) => json(&self.pollers(&source)),
            PeerRequest::Unreadable => json(&self.queue_statuses.problems()),
            PeerRequest::ForgetFiles(component) => {
                self.files.forget(&component);
                json(&[&self.name])
            }
            PeerRequest::EndInstance(instance) => {
                granted(self.end_instance(instance).await.is_ok())
            }
            PeerRequest::Delivery(call) => {
                let found = self.jobs.find_here(&call).await;
                found.map(|found| json(&found)).unwrap_or_default()
            }
            PeerRequest::Deploy(call) => json(&self.answer_deploy(&call)),
            PeerRequest::Volumes => json(&self.own_volumes().await),
            PeerRequest::VolumeConflicts(name, volumes) => {
                json(&self.own_volume_conflicts(&name, &volumes).await)
            }
            PeerRequest::RemoveVolume(name) => match self.runtime.remove_volume(&name).await {
                Ok(()) => granted(true),
                Err(error) => error.to_string().into(),
            },
            PeerRequest::MoveVolume(name, to) => json(&self.begin_move(&name, to).await),
            PeerRequest::VolumeMove(name) => json(&self.move_view(&name)),
            PeerRequest::Blobs(digests) => json(&self.blobs.here(digests).await),
            PeerRequest::Sample(span) => json(&self.sample(span).await),
            PeerRequest::History(range) => json(&self.own_history(range).await),
            PeerRequest::Time => json(&Clock::wall()),
            // The node task answers them.
            PeerRequest::Node(_) => Bytes::new(),
        }
    }

    /// Asks another node. `None` if it does not answer.
    pub(super) async fn ask_node(&self, node: NodeId, request: &PeerRequest) -> Option<Bytes> {
        let address = self.cluster.address(node)?;
        let transport = &self.cluster.transport;
        let answer = transport.call(node, address, request.encode(), time_limit(request));
        answer.await.ok()
    }

    /// Fetches the counters of a component from the nodes that have it, because only its owner is kept
    /// informed. For a node that does not answer, they are what this one knows.
    pub(super) async fn counters(&self, component: &ComponentName) -> BTreeMap<NodeId, Counters> {
        let hosts: BTreeSet<NodeId> = self.view.status().hosts(component).collect();
        let request = PeerRequest::Counters(component.clone());
        let fetched: Vec<(NodeId, Counters)> = self.ask_nodes(&hosts, &request).await;
        let status = self.view.status();
        let known = hosts
            .into_iter()
            .map(|node| (node, status.counters(component, node)));
        let mut counters: BTreeMap<_, _> = known.collect();
        counters.extend(fetched);
        counters
    }

    /// Whether another node answers a request with yes.
    pub(super) async fn is_granted(&self, node: NodeId, request: &PeerRequest) -> bool {
        let answer = self.ask_node(node, request).await;
        answer.is_some_and(|answer| answer == GRANTED)
    }

    /// Asks each of these nodes but this one for a list, and joins the lists. A node that does not
    /// answer is left out.
    pub(super) async fn ask_nodes<T: DeserializeOwned>(
        &self,
        nodes: &BTreeSet<NodeId>,
        request: &PeerRequest,
    ) -> Vec<T> {
        let members = self.cluster.members.load();
        let transport = &self.cluster.transport;
        let (question, limit) = (request.encode(), time_limit(request));
        let peers = members.all.iter().map(|member| member.peer);
        let peers = peers.filter(|peer| nodes.contains(&peer.node) && peer.node != self.node);
        let lists = peers.map(|peer| {
            let question = question.clone();
            async move {
                let answer = transport.call(peer.node, peer.address, question, limit);
                serde_json::from_slice(&answer.await.ok()?).ok()
            }
        });
        let lists: Vec<Option<Vec<T>>> = futures_util::future::join_all(lists).await;
        lists.into_iter().flatten().flatten().collect()
    }
}

fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}
