//! Cluster-wide log queries. Each node filters its own lines and the results are merged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use maelstrom_admin::api::LogLine;
use maelstrom_base::id::{NodeId, NodeName};
use maelstrom_base::time::Wall;
use maelstrom_gossip::Peer;
use maelstrom_runtime::logs::{LogFilter, LogKind, LogSubscription};
use tokio::sync::mpsc;

use super::logs::{self, PeerLogStream};
use crate::agent::Agent;
use crate::cluster::Cluster;
use crate::cluster::rpc::stream::LogRequest;

/// Poll interval for newly joined nodes; about the time an instance takes to write its first line.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Each peer with its name and live log stream.
type PeerStreams = Vec<(Peer, String, PeerLogStream)>;

/// The merged result of a cluster-wide log query.
pub(crate) struct MergedLogs {
    /// Notices about missing lines.
    pub(crate) notes: Vec<LogLine>,
    /// The log tails of all nodes, merged by timestamp.
    pub(crate) lines: Vec<LogLine>,
    /// Components for which any node returned a line.
    pub(crate) seen: BTreeSet<String>,
    /// The live streams, in follow mode.
    rest: Option<(ClusterLogFollower, LogSubscription, PeerStreams)>,
}

impl MergedLogs {
    /// Sends the notices and the lines and then, in follow mode, each new line.
    pub(crate) async fn send(self, sender: mpsc::Sender<LogLine>) {
        for line in self.notes.into_iter().chain(self.lines) {
            if sender.send(line).await.is_err() {
                return;
            }
        }
        if let Some((follower, follow, peers)) = self.rest {
            follower.run(follow, peers, sender).await;
        }
    }
}

/// Queries the logs of all nodes concurrently and merges the results. Event log results are not
/// truncated to `tail`, because the caller must deduplicate them first.
pub(crate) async fn gather(agent: &Agent, selection: LogFilter, follow: bool) -> MergedLogs {
    let context = &agent.context;
    let live_peers = named_peers(&context.cluster);
    let down = context.cluster.names(&context.cluster.down_nodes());
    let bytes = Some(LogRequest::byte_limit(live_peers.len() + 1));
    let kind = selection.kind;
    let mut merged = selection.clone();
    if kind == LogKind::Events {
        merged.tail = usize::MAX;
    }
    let request = LogRequest {
        selection: LogFilter { bytes, ..selection },
        follow,
    };

    let transport = &context.cluster.transport;
    let opened = live_peers
        .iter()
        .map(|(peer, _)| PeerLogStream::open(transport, *peer, &request));
    let ((own, follow), opened) = tokio::join!(
        logs::read_local(&agent.logs, &context.name, &request),
        futures_util::future::join_all(opened)
    );

    let mut follower = ClusterLogFollower {
        cluster: context.cluster.clone(),
        node: context.name.clone(),
        request,
        active: BTreeSet::new(),
        last: BTreeMap::new(),
    };

    let mut tails = vec![own];
    let mut notes = Vec::new();
    let mut peers = Vec::new();
    for ((peer, name), response) in live_peers.into_iter().zip(opened) {
        match response {
            Ok((tail, lines)) => {
                follower.advance_cursor(peer.node, &tail);
                tails.push(tail);
                peers.push((peer, name, lines));
            }
            Err(problem) => {
                tracing::debug!(node = name, %problem, "failed to fetch logs from a node");
                let cause = format!("node {name} did not respond");
                notes.push(logs::unavailable(&name, kind, &cause));
            }
        }
    }

    let is_down = |name: &String| logs::unavailable(name, kind, &format!("node {name} is down"));
    notes.extend(down.iter().map(is_down));

    // A line without a component is a node's notice about its response.
    for tail in &mut tails {
        notes.extend(tail.extract_if(.., |line| line.component.is_empty()));
    }

    let seen: BTreeSet<&String> = tails.iter().flatten().map(|line| &line.component).collect();
    MergedLogs {
        seen: seen.into_iter().cloned().collect(),
        notes,
        lines: logs::merge(tails, &merged),
        rest: follow.map(|follow| (follower, follow, peers)),
    }
}

/// The live peers with their names.
fn named_peers(cluster: &Cluster) -> Vec<(Peer, String)> {
    let peers = cluster.live_peers().into_iter();
    peers.map(|peer| (peer, cluster.name(peer.node))).collect()
}

/// Follows the logs of all live nodes.
struct ClusterLogFollower {
    cluster: Cluster,
    /// The local node's name.
    node: NodeName,
    request: LogRequest,
    /// Nodes with an open or pending stream.
    active: BTreeSet<NodeId>,
    /// Timestamp of each node's last line, for resuming.
    last: BTreeMap<NodeId, Wall>,
}

/// A line's timestamp, or `None` for a notice about the response itself.
fn written_at(line: &LogLine) -> Option<Wall> {
    if line.component.is_empty() {
        return None;
    }
    Wall::parse(&line.at)
}

impl ClusterLogFollower {
    fn advance_cursor(&mut self, node: NodeId, lines: &[LogLine]) {
        let last = lines.iter().filter_map(written_at).max();
        self.last.extend(last.map(|last| (node, last)));
    }

    async fn run(
        mut self,
        mut follow: LogSubscription,
        peers: PeerStreams,
        sender: mpsc::Sender<LogLine>,
    ) {
        let mut peer_tasks = FuturesUnordered::new();
        for (peer, name, lines) in peers {
            self.active.insert(peer.node);
            peer_tasks.push(self.follow_peer(peer, name, Some(lines), &sender));
        }

        let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let kind = self.request.selection.kind;
        let local_node = self.node.clone();
        let mut local = std::pin::pin!(async {
            while let Some(line) = logs::next(&mut follow, kind, &local_node).await {
                if sender.send(line).await.is_err() {
                    return;
                }
            }
        });

        // Never send outside the `select!`: unpolled peer futures could hold all channel capacity.
        loop {
            tokio::select! {
                () = sender.closed() => return,
                () = &mut local => return,
                Some((node, last)) = peer_tasks.next(), if !peer_tasks.is_empty() => {
                    self.active.remove(&node);
                    self.last.extend(last.map(|last| (node, last)));
                }
                _ = poll_timer.tick() => {
                    for (peer, name) in named_peers(&self.cluster) {
                        if self.active.insert(peer.node) {
                            peer_tasks.push(self.follow_peer(peer, name, None, &sender));
                        }
                    }
                }
            }
        }
    }

    /// Forwards a peer's lines until its stream ends. A new stream resumes after the last line seen
    /// from that peer. Resolves to the peer's ID and the timestamp of its last line.
    fn follow_peer(
        &self,
        peer: Peer,
        name: String,
        lines: Option<PeerLogStream>,
        sender: &mpsc::Sender<LogLine>,
    ) -> impl Future<Output = (NodeId, Option<Wall>)> + Send + use<> {
        let transport = self.cluster.transport.clone();
        let sender = sender.clone();
        let mut last = self.last.get(&peer.node).copied();
        let mut request = self.request.clone();
        let after = last.map(|last| last.after(Duration::from_millis(1)));
        request.selection.since = request.selection.since.max(after);
        let node = peer.node;

        async move {
            let (tail, mut lines) = match lines {
                Some(lines) => (Vec::new(), lines),
                None => match PeerLogStream::open(&transport, peer, &request).await {
                    Ok(response) => response,
                    Err(_) => return (node, last),
                },
            };

            let mut tail = tail.into_iter();
            loop {
                let line = match tail.next() {
                    Some(line) => Some(line),
                    None => lines.next().await,
                };
                let Some(line) = line else {
                    let text = format!(
                        "lost the log stream from node {name}; streaming will resume when the node is back online"
                    );
                    _ = sender.send(logs::missing(&name, text)).await;
                    return (node, last);
                };

                last = written_at(&line).max(last);
                if sender.send(line).await.is_err() {
                    return (node, last);
                }
            }
        }
    }
}
