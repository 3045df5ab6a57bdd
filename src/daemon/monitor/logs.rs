//! Client and server for reading peers' logs, over one stream per node.
//!
//! The first frame is the request. The response is newline-delimited JSON: single-space keep-alive
//! lines during the search, the tail, and an empty line. In follow mode, new lines come next, with
//! empty lines as keep-alives.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use maelstrom_admin::api::{LogLine, rfc3339};
use maelstrom_base::id::NodeName;
use maelstrom_base::time::Mono;
use maelstrom_gossip::Peer;
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_model::terminal::sanitized;
use maelstrom_proxy::PeerStream;
use maelstrom_runtime::logs::{
    FollowEvent, LINE_MAX, Line, LogFilter, LogKind, LogStore, LogSubscription, Search,
    SearchResult, Stream,
};
use maelstrom_transport::{DataReader, Transport};
use tokio::io::{AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};

use crate::cluster::rpc::stream::{LogRequest, StreamRequest};

/// Read timeout for a peer's tail. Allows for a few round trips and a busy disk.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Search time limit per node. A plain-text search scans a gigabyte in seconds.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Keep-alive interval during a search.
const SEARCH_KEEP_ALIVE: Duration = Duration::from_millis(500);

/// Disk read timeout: the search time limit plus time to finish the last file.
const DISK_TIMEOUT: Duration = Duration::from_secs(12);

/// Timeout for a node's entire tail: a search plus 8 MiB at 1 MB/s. Shorter than the admin API
/// deadline.
const TAIL_TIMEOUT: Duration = Duration::from_secs(20);

/// Keep-alive interval in follow mode. Idle data connections close after 30 s.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Idle timeout of a peer's stream. Keep-alives reset it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);

/// Memory budget in bytes for the tails of all nodes, split evenly. Fits 100,000 typical lines from
/// each of two nodes.
const TAILS_MAX: usize = 64 << 20;

/// Minimum byte budget per node: fits the longest line, even with a hundred nodes.
const TAIL_MIN: usize = LINE_MAX + LINE_MAX / 4;

/// Write buffer size in bytes.
const WRITE_BUFFER_SIZE: usize = 16 * 1024;

impl LogRequest {
    /// Returns the per-node byte budget when querying `nodes` nodes.
    pub(crate) fn byte_limit(nodes: usize) -> u64 {
        (TAILS_MAX / nodes.max(1)).max(TAIL_MIN) as u64
    }
}

/// Returns the tails of the local logs and, in follow mode, a stream of new lines.
pub(crate) async fn read_local(
    logs: &Arc<LogStore>,
    node: &NodeName,
    request: &LogRequest,
) -> (Vec<LogLine>, Option<LogSubscription>) {
    let kind = request.selection.kind;
    if kind == LogKind::Output {
        logs.catch_up().await;
    }

    let logs = Arc::clone(logs);
    let name = node.clone();
    let LogRequest { selection, follow } = request.clone();
    let read = on_disk(move || {
        let search = match Search::new(selection) {
            Ok(search) => search,
            Err(error) => {
                let text = format!("node {name} cannot search logs: {error}");
                return (vec![missing(name.as_str(), text)], None);
            }
        };

        let clock = Clock::new();
        let should_continue = || clock.mono().since(Mono(0)) < SEARCH_TIMEOUT;
        let (found, follow) = if follow {
            let (found, follow) = logs.search_and_follow(&search, should_continue);
            (found, Some(follow))
        } else {
            (logs.search(&search, should_continue), None)
        };

        let mut lines = search_warnings(&found, kind, name.as_str());
        lines.extend(found.lines.iter().map(|line| log_line(line, kind, &name)));
        (lines, follow)
    });

    let read = tokio::time::timeout(DISK_TIMEOUT, read)
        .await
        .ok()
        .flatten();
    read.unwrap_or_else(|| {
        let cause = format!("the disk on node {node} is not responding");
        (
            vec![unavailable(node.as_str(), request.selection.kind, &cause)],
            None,
        )
    })
}

/// Builds warnings that explain why search results are incomplete.
fn search_warnings(found: &SearchResult, kind: LogKind, node: &str) -> Vec<LogLine> {
    let mut warnings = Vec::new();
    if let Some((at, name)) = &found.begins {
        let what = match kind {
            LogKind::Output => format!("the log of {name} begins"),
            LogKind::Access => format!("the access log of {name} begins"),
            LogKind::Requests => format!("the slow and failed requests to {name} begin"),
            LogKind::Events => format!("the events for {name} begin"),
        };
        let text = format!("on node {node}, {what} at {at}; older entries were removed");
        warnings.push(LogLine {
            at: rfc3339(*at),
            ..diagnostic_line(node, text)
        });
    }

    if let Some(first) = found.lines.first()
        && found.is_too_large
    {
        let text = format!(
            "the response from node {node} was truncated; lines before {} are omitted",
            first.at
        );
        warnings.push(LogLine {
            at: rfc3339(first.at),
            ..missing(node, text)
        });
    }

    if found.is_stopped {
        let text = format!(
            "the log search on node {node} timed out after {SEARCH_TIMEOUT:?}; use a shorter time range or fewer components"
        );
        warnings.push(missing(node, text));
    }

    let damaged = found.damaged.iter();
    warnings.extend(
        damaged.map(|file| missing(node, format!("node {node} cannot read log file {file}"))),
    );
    warnings
}

/// The next local log line, or `None` at the end of the stream.
pub(crate) async fn next(
    follow: &mut LogSubscription,
    kind: LogKind,
    node: &NodeName,
) -> Option<LogLine> {
    Some(match follow.next().await? {
        FollowEvent::Line(line) => log_line(&line, kind, node),
        FollowEvent::Gap(count) => diagnostic_line(
            node.as_str(),
            format!("{count} lines were skipped because the client is reading too slowly"),
        ),
    })
}

fn log_line(line: &Line, kind: LogKind, node: &NodeName) -> LogLine {
    let (instance, stream, text) = match kind {
        LogKind::Output => (
            line.instance.to_string(),
            line.stream.to_string(),
            sanitized(&line.text).into_owned(),
        ),
        LogKind::Access | LogKind::Requests | LogKind::Events if line.stream == Stream::System => {
            (String::new(), line.stream.to_string(), line.text.clone())
        }
        // Access log lines are written by the node and already escaped.
        LogKind::Access => (String::new(), "access".to_owned(), line.text.clone()),
        LogKind::Requests => {
            let is_failed = line.stream == Stream::Stderr;
            let stream = if is_failed { "failed" } else { "slow" };
            (
                line.instance.to_string(),
                stream.to_owned(),
                line.text.clone(),
            )
        }
        LogKind::Events => (String::new(), "event".to_owned(), line.text.clone()),
    };
    LogLine {
        at: rfc3339(line.at),
        node: node.to_string(),
        component: line.instance.component().to_string(),
        instance,
        stream,
        text,
        missing: false,
    }
}

/// Builds a log line that carries a warning for the client, such as a notice of skipped lines.
pub(crate) fn diagnostic_line(node: &str, text: String) -> LogLine {
    LogLine {
        at: rfc3339(Clock::wall()),
        node: node.to_owned(),
        component: String::new(),
        instance: String::new(),
        stream: Stream::System.to_string(),
        text,
        missing: false,
    }
}

/// A placeholder for all logs or events of a node.
pub(crate) fn unavailable(node: &str, kind: LogKind, cause: &str) -> LogLine {
    let effect = match kind {
        LogKind::Output | LogKind::Access | LogKind::Requests => "its logs are unavailable",
        LogKind::Events => "some of its events may be unavailable",
    };
    missing(node, format!("{cause}; {effect}"))
}

/// A placeholder line explaining why a node's logs are missing.
pub(crate) fn missing(node: &str, text: String) -> LogLine {
    LogLine {
        missing: true,
        ..diagnostic_line(node, text)
    }
}

/// Merges the lines of several nodes by time, and returns the tail that `selection` asks for. The lines of
/// each node keep their order.
pub(crate) fn merge(nodes: Vec<Vec<LogLine>>, selection: &LogFilter) -> Vec<LogLine> {
    let all = nodes.iter().map(Vec::len).sum::<usize>();
    let mut nodes: Vec<_> = nodes
        .into_iter()
        .map(|lines| lines.into_iter().peekable())
        .collect();

    let mut merged = Vec::with_capacity(all);
    loop {
        // The API's RFC 3339 timestamps sort lexicographically.
        let heads = nodes
            .iter_mut()
            .enumerate()
            .filter_map(|(at, lines)| Some((lines.peek()?.at.clone(), at)));
        let Some((_, earliest)) = heads.min() else {
            break;
        };
        merged.extend(nodes[earliest].next());
    }

    let taken = selection.taken(merged.iter().rev().map(|line| &line.at));
    merged.split_off(all - taken)
}

/// Serves a peer's log request until all lines are sent or the peer closes the stream.
pub(crate) async fn serve(
    logs: Arc<LogStore>,
    node: NodeName,
    request: LogRequest,
    send: Box<dyn AsyncWrite + Send + Unpin>,
    abandoned: impl Future<Output = ()>,
) {
    tokio::select! {
        () = abandoned => {}
        written = write(&logs, &node, &request, send) => {
            // A write error means that the peer closed the stream.
            let _ = written.inspect_err(|error| tracing::debug!(
                %error,
                "cannot send log lines to another node"
            ));
        }
    }
}

async fn write(
    logs: &Arc<LogStore>,
    node: &NodeName,
    request: &LogRequest,
    send: Box<dyn AsyncWrite + Send + Unpin>,
) -> std::io::Result<()> {
    let mut send = BufWriter::with_capacity(WRITE_BUFFER_SIZE, send);
    let mut searching = std::pin::pin!(read_local(logs, node, request));
    let (lines, follow) = loop {
        if let Ok(found) = tokio::time::timeout(SEARCH_KEEP_ALIVE, &mut searching).await {
            break found;
        }
        send.write_all(b" \n").await?;
        send.flush().await?;
    };

    for line in lines {
        send.write_all(&encoded(&line)).await?;
    }
    send.write_all(b"\n").await?;
    send.flush().await?;

    let Some(mut follow) = follow else {
        return send.shutdown().await;
    };
    loop {
        let next = next(&mut follow, request.selection.kind, node);
        let bytes = match tokio::time::timeout(KEEP_ALIVE, next).await {
            Ok(Some(line)) => encoded(&line),
            Ok(None) => return send.shutdown().await,
            Err(_) => b"\n".to_vec(),
        };
        send.write_all(&bytes).await?;
        send.flush().await?;
    }
}

fn encoded(line: &LogLine) -> Vec<u8> {
    // A struct of strings can always be serialized.
    let mut bytes = serde_json::to_vec(line).unwrap_or_default();
    bytes.push(b'\n');
    bytes
}

/// An error reading a peer's log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TailError {
    #[error("the request timed out")]
    TimedOut,
    #[error("the connection was lost")]
    Disconnected,
    #[error("the peer sent more data than requested")]
    TooLarge,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Framing(#[from] LinesCodecError),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
}

/// A stream of log lines from another node.
pub(crate) struct PeerLogStream {
    lines: FramedRead<DataReader, LinesCodec>,
}

impl PeerLogStream {
    /// Requests a peer's logs. Returns the tail and the stream of later lines, or an error message.
    pub(crate) async fn open(
        transport: &Transport,
        peer: Peer,
        request: &LogRequest,
    ) -> Result<(Vec<LogLine>, Self), TailError> {
        let timed_out = |_| TailError::TimedOut;
        let exchange = async {
            let stream_request = StreamRequest::Logs(request.clone());
            let PeerStream { mut send, receive } = stream_request.send(transport, peer).await?;
            send.shutdown().await?;
            let mut peer = Self {
                lines: FramedRead::new(
                    receive,
                    LinesCodec::new_with_max_length(LogLine::ENCODED_MAX),
                ),
            };
            let tail = peer.tail(request).await?;
            Ok((tail, peer))
        };
        tokio::time::timeout(TAIL_TIMEOUT, exchange)
            .await
            .map_err(timed_out)?
    }

    async fn tail(&mut self, request: &LogRequest) -> Result<Vec<LogLine>, TailError> {
        let mut tail = Vec::new();
        let mut bytes = 0;
        loop {
            let buffered = self.lines.read_buffer().len();
            let line = tokio::time::timeout(READ_TIMEOUT, self.lines.next()).await;
            if line.is_err() && self.lines.read_buffer().len() > buffered {
                // A long line is still arriving.
                continue;
            }
            let line = match line.map_err(|_| TailError::TimedOut)? {
                None => return Err(TailError::Disconnected),
                Some(line) => line?,
            };

            if line.is_empty() {
                return Ok(tail);
            }
            if line == " " {
                continue;
            }

            bytes += line.len() as u64;
            // Allow twice the byte limit, to cover metadata and JSON escaping.
            let limit = request.selection.bytes.unwrap_or(TAILS_MAX as u64);
            if bytes > limit.saturating_mul(2).max(LogLine::ENCODED_MAX as u64 * 2) {
                return Err(TailError::TooLarge);
            }
            tail.push(serde_json::from_str(&line)?);
        }
    }

    /// The next line, or `None` if there will be no more.
    pub(crate) async fn next(&mut self) -> Option<LogLine> {
        loop {
            let line = tokio::time::timeout(IDLE_TIMEOUT, self.lines.next())
                .await
                .ok()??
                .ok()?;
            if !line.is_empty() {
                return serde_json::from_str(&line).ok();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::InstanceId;
    use maelstrom_base::time::Wall;
    use proptest::prelude::*;

    use super::*;

    fn lines(node: &str, times: &[u64]) -> Vec<LogLine> {
        let line = |at: &u64| LogLine {
            at: rfc3339(Wall(*at)),
            text: format!("{node} {at}"),
            ..missing(node, "".into())
        };
        times.iter().map(line).collect()
    }

    fn last(tail: usize) -> LogFilter {
        LogFilter {
            tail,
            ..LogFilter::default()
        }
    }

    fn texts(lines: &[LogLine]) -> Vec<&str> {
        lines.iter().map(|line| line.text.as_str()).collect()
    }

    #[test]
    fn merge_orders_lines_by_time_and_keeps_the_tail() {
        let merged = merge(
            vec![
                lines("a", &[1, 5, 5]),
                lines("b", &[]),
                lines("c", &[2, 5, 9]),
            ],
            &last(4),
        );
        assert_eq!(texts(&merged), ["a 5", "a 5", "c 5", "c 9"]);
        assert!(merge(vec![lines("a", &[1])], &last(0)).is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// A line has a node, a component, an instance and one of few times, in any order. Long ones fill
        /// several segments.
        #[test]
        fn paging_gets_every_line_once(
            written in prop::collection::vec((0..3_usize, 0..2_u8, 0..3_u64, 1..30_u64, prop::bool::weighted(0.2)), 1..150),
            tail in 1..20_usize,
            is_search: bool,
        ) {
            let nodes = [(); 3].map(|()| {
                let dir = tempfile::tempdir().unwrap();
                (LogStore::open(dir.path()).unwrap(), dir)
            });
            for (number, (node, component, instance, at, is_long)) in written.iter().enumerate() {
                let instance = InstanceId::new(&format!("c{component}").parse().unwrap(), *instance);
                let text = format!("{number} {}", "x".repeat(usize::from(*is_long) * 250_000));
                nodes[*node].0.system(Wall(*at), &instance, text);
                nodes[*node].0.flush();
            }

            let mut selection = LogFilter {
                is_page: true,
                grep: is_search.then(|| "[05] ".to_owned()),
                ..last(tail)
            };
            let mut found = Vec::new();
            loop {
                let search = Search::new(selection.clone()).unwrap();
                let tails = nodes.iter().map(|(logs, _)| {
                    let lines = logs.search(&search, || true).lines.into_iter();
                    lines.map(|line| LogLine { at: rfc3339(line.at), ..missing("n", line.text) }).collect()
                });
                let page = merge(tails.collect(), &selection);
                found.extend(page.iter().map(|line| line.text.split(' ').next().unwrap().parse::<usize>().unwrap()));
                if page.len() < tail {
                    break;
                }
                selection.until = Wall::parse(&page[0].at).map(|oldest| Wall(oldest.0 - 1));
            }

            found.sort_unstable();
            let expected: Vec<_> = (0..written.len()).filter(|number| !is_search || number % 5 == 0).collect();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn backward_clock_jump_preserves_per_node_order() {
        let merged = merge(vec![lines("a", &[7, 3, 8]), lines("b", &[5])], &last(9));
        assert_eq!(texts(&merged), ["b 5", "a 7", "a 3", "a 8"]);
    }
}
