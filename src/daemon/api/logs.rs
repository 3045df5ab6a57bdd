//! Cluster-wide log queries. Each node filters its own lines and the results are merged.

mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;

use super::{ApiContext, Context, STREAM_QUEUE_CAPACITY};
use crate::admin::api::{ApiError, LogLine, LogQuery, TAIL_MAX};
use crate::admin::server::{Name, Query, StreamPermit};
use crate::base::id::{ComponentName, NodeId, NodeName};
use crate::base::time::Wall;
use crate::daemon::cluster::Cluster;
use crate::daemon::monitor::logs::{self, LogRequest, PeerLogStream};
use crate::gossip::Peer;
use crate::runtime::logs::{LogFilter, LogKind, LogSubscription, Search, Stream};

/// Default number of lines; fits a large terminal.
const DEFAULT_TAIL: u32 = 100;

/// Maximum `grep` pattern length in bytes, which bounds the search cost.
const GREP_MAX: usize = 1024;

/// Poll interval for newly joined nodes; about the time an instance takes to write its first line.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Streams a component's log as JSON Lines, oldest first.
#[utoipa::path(
    get,
    path = "/v1/logs/{name}",
    params(LogQuery),
    responses((status = 200, body = LogLine, content_type = "application/jsonl"))
)]
pub(super) async fn get_logs(
    State(context): Context,
    permit: StreamPermit,
    Name(component): Name<ComponentName>,
    Query(query): Query<LogQuery>,
) -> Result<Response, ApiError> {
    if query.components.is_some() {
        let error = ApiError::invalid(
            "query parameter `components` is not allowed when the URL path specifies a component",
        );
        return Err(error.hint("use `/v1/logs` for several components"));
    }
    send(&context, permit, [component].into(), query).await
}

/// Streams the logs of several or all components as JSON Lines, oldest first.
#[utoipa::path(
    get,
    path = "/v1/logs",
    params(LogQuery),
    responses((status = 200, body = LogLine, content_type = "application/jsonl"))
)]
pub(super) async fn get_all_logs(
    State(context): Context,
    permit: StreamPermit,
    Query(query): Query<LogQuery>,
) -> Result<Response, ApiError> {
    let name = |name: &str| {
        let invalid =
            |error| ApiError::invalid(format!("query parameter `components`: {name:?} {error}"));
        name.parse::<ComponentName>().map_err(invalid)
    };
    let names = query.components.iter().flat_map(|names| names.split(','));
    let names = names.map(name).collect::<Result<_, _>>()?;
    send(&context, permit, names, query).await
}

async fn send(
    context: &ApiContext,
    permit: StreamPermit,
    names: BTreeSet<ComponentName>,
    query: LogQuery,
) -> Result<Response, ApiError> {
    let mut selection = selection(names.clone(), &query)?;
    if let Some(run) = &query.run {
        runs::select(context, run, &mut selection).await?;
    }
    let MergedLogs {
        mut notes,
        lines,
        seen,
        rest,
    } = gather(context, selection, query.follow && query.until.is_none()).await;
    for name in names.iter().filter(|name| !seen.contains(name.as_str())) {
        let is_known = context.catalog.read().component(name).is_some();
        if !is_known && !has_lines(context, name).await {
            return Err(context.unknown_component(name));
        }
    }
    notes.extend(retired_nodes(context, query.since));
    let (sender, receiver) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    crate::base::telemetry::spawn("logs", async move {
        for line in notes.into_iter().chain(lines) {
            if sender.send(line).await.is_err() {
                return;
            }
        }
        if let Some((follower, follow, peers)) = rest {
            follower.run(follow, peers, sender).await;
        }
    });
    Ok(permit.lines(receiver))
}

/// Notices about stopped and removed nodes, whose logs may be missing.
fn retired_nodes(context: &ApiContext, since: Option<Wall>) -> Vec<LogLine> {
    let stopped = context.cluster.names(&context.cluster.stopped_nodes());
    let mut notes = Vec::from_iter(stopped.iter().map(|name| {
        logs::missing(
            name,
            format!("node {name} is stopped; its logs are unavailable"),
        )
    }));
    let removal = context.catalog.read().nodes.last_removal();
    if since.is_some_and(|since| since < removal) {
        let text = format!(
            "a node was removed at {removal}; its logs are missing from this output unless the node was drained and then shut down"
        );
        notes.push(logs::diagnostic_line(context.name.as_str(), text));
    }
    notes
}

/// Whether any node has logs for a (possibly removed) component.
async fn has_lines(context: &ApiContext, name: &ComponentName) -> bool {
    let last = LogFilter {
        names: [name.clone()].into(),
        tail: 1,
        ..LogFilter::default()
    };
    !gather(context, last, false).await.lines.is_empty()
}

fn selection(names: BTreeSet<ComponentName>, query: &LogQuery) -> Result<LogFilter, ApiError> {
    check_range(query.since, query.until)?;
    let is_range = query.since.is_some() || query.run.is_some();
    let stream = query.stream.as_deref();
    let streams = [Stream::Stdout, Stream::Stderr, Stream::System];
    let selection = LogFilter {
        kind: if stream == Some("access") {
            LogKind::Access
        } else {
            LogKind::Output
        },
        names,
        instance: query.instance.clone(),
        stream: streams
            .into_iter()
            .find(|one| stream == Some(one.to_string().as_str())),
        since: query.since,
        until: query.until,
        grep: query.grep.clone(),
        tail: query
            .tail
            .unwrap_or(if is_range { TAIL_MAX } else { DEFAULT_TAIL }) as usize,
        ..LogFilter::default()
    };
    let grep = query.grep.as_deref().unwrap_or_default();
    if grep.len() > GREP_MAX {
        return Err(ApiError::invalid(format!(
            "the `grep` pattern must not exceed {GREP_MAX} bytes"
        )));
    }
    match Search::new(selection.clone()) {
        Ok(_) => Ok(selection),
        Err(error) => Err(ApiError::invalid(format!(
            "the `grep` pattern {grep:?} is not a valid regular expression: {error}"
        ))
        .hint("escape special characters such as `(` or `[` with a backslash")),
    }
}

pub(super) fn check_range(since: Option<Wall>, until: Option<Wall>) -> Result<(), ApiError> {
    match since.zip(until).filter(|(since, until)| since > until) {
        Some((since, until)) => Err(ApiError::invalid(format!(
            "query parameter `since` ({since}) must not be later than `until` ({until})"
        ))),
        None => Ok(()),
    }
}

/// Each peer with its name and live log stream.
type PeerStreams = Vec<(Peer, String, PeerLogStream)>;

/// The merged result of a cluster-wide log query.
pub(super) struct MergedLogs {
    /// Notices about missing lines.
    pub(super) notes: Vec<LogLine>,
    /// The log tails of all nodes, merged by timestamp.
    pub(super) lines: Vec<LogLine>,
    /// Components for which any node returned a line.
    seen: BTreeSet<String>,
    /// The live streams, in follow mode.
    rest: Option<(ClusterLogFollower, LogSubscription, PeerStreams)>,
}

/// Queries the logs of all nodes concurrently and merges the results. Event log results are not
/// truncated to `tail`, because the caller must deduplicate them first.
pub(super) async fn gather(context: &ApiContext, selection: LogFilter, follow: bool) -> MergedLogs {
    let live_peers = named_peers(&context.cluster);
    let down = context.cluster.names(&context.cluster.down_nodes());
    let bytes = Some(LogRequest::byte_limit(live_peers.len() + 1));
    let max = if selection.kind == LogKind::Events {
        usize::MAX
    } else {
        selection.tail
    };
    let request = LogRequest {
        selection: LogFilter { bytes, ..selection },
        follow,
    };
    let transport = &context.cluster.transport;
    let opened = live_peers
        .iter()
        .map(|(peer, _)| PeerLogStream::open(transport, *peer, &request));
    let ((own, follow), opened) = tokio::join!(
        logs::read_local(&context.logs, &context.name, &request),
        futures_util::future::join_all(opened)
    );
    let mut follower = ClusterLogFollower {
        cluster: context.cluster.clone(),
        node: context.name.clone(),
        request,
        active: BTreeSet::new(),
        last: BTreeMap::new(),
    };
    let (mut tails, mut notes, mut peers) = (vec![own], Vec::new(), Vec::new());
    for ((peer, name), response) in live_peers.into_iter().zip(opened) {
        match response {
            Ok((tail, lines)) => {
                follower.advance_cursor(peer.node, &tail);
                tails.push(tail);
                peers.push((peer, name, lines));
            }
            Err(problem) => {
                tracing::debug!(node = name, %problem, "failed to fetch logs from a node");
                let text = format!("node {name} did not respond; its logs are unavailable");
                notes.push(logs::missing(&name, text));
            }
        }
    }
    notes.extend(down.into_iter().map(|name| {
        let text = format!("node {name} is down; its logs are unavailable");
        logs::missing(&name, text)
    }));
    for tail in &mut tails {
        notes.extend(tail.extract_if(.., |line| line.component.is_empty()));
    }
    let seen: BTreeSet<&String> = tails.iter().flatten().map(|line| &line.component).collect();
    MergedLogs {
        seen: seen.into_iter().cloned().collect(),
        notes,
        lines: logs::merge(tails, max),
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
    Wall::parse(&line.at).filter(|_| !line.component.is_empty())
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
        let (kind, local_node) = (self.request.selection.kind, self.node.clone());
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
        let (transport, sender) = (self.cluster.transport.clone(), sender.clone());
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
