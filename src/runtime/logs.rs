//! Log store: instance output, access logs, slow and failed requests, and the event log, with bounded
//! disk usage and live tailing.
//!
//! Logs outlive instances and the daemon. Text is stored verbatim.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Wall;
use maelstrom_io::disk::on_disk;
use maelstrom_io::telemetry;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

mod retention;
mod search;
mod segments;

pub use retention::{DiskSpace, PruneSummary, Retention};
use search::Follower;
pub use search::{FollowEvent, LogFilter, LogSubscription, LogTimeRange, Search, SearchResult};
use segments::Segments;

/// Location of the logs in a data directory.
const DIRECTORY: &str = "logs";

/// The longest line in bytes; a longer one is stored as several.
pub const LINE_MAX: usize = 1 << 20;

/// Time allowed for capture tasks to flush pending output.
const CATCH_UP_DELAY: Duration = Duration::from_millis(20);

/// Maximum buffered system lines per component. Each instance start or stop writes about three.
const BUFFERED_LINES_MAX: usize = 64;

/// Maximum buffered bytes per access or event log: 10,000 events, or 200 ms at 50,000 requests per
/// second.
const BUFFERED_BYTES_MAX: usize = 4 << 20;

/// The number of compressed segments searched for an instance's log tail (about 60,000 lines).
const RECENT_FILES: usize = 8;

/// Maximum number of open logs. Each uses one of the process's file descriptors (1024 by default),
/// and reopening a log takes only about 20 µs.
const OPEN_MAX: usize = 128;

/// The type of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LogKind {
    /// Output of a component's instances.
    #[default]
    Output,
    /// One line for each request to a component.
    Access,
    /// The slow requests to a component as [`Stream::Stdout`], and the failed ones as [`Stream::Stderr`].
    Requests,
    /// Event log entries. Unlike other logs, these are not named after a component.
    Events,
}

/// Identifies a log. Its string form is used in the log's file names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LogName {
    kind: LogKind,
    name: ComponentName,
}

impl LogName {
    fn output(component: &ComponentName) -> Self {
        Self {
            kind: LogKind::Output,
            name: component.clone(),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (name, kind) = match text.split_once('.') {
            None => (text, LogKind::Output),
            Some((name, "access")) => (name, LogKind::Access),
            Some((name, "requests")) => (name, LogKind::Requests),
            Some((name, "events")) => (name, LogKind::Events),
            Some(_) => return None,
        };
        Some(Self {
            kind,
            name: name.parse().ok()?,
        })
    }
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = match self.kind {
            LogKind::Output => "",
            LogKind::Access => ".access",
            LogKind::Requests => ".requests",
            LogKind::Events => ".events",
        };
        write!(f, "{}{suffix}", self.name)
    }
}

/// The stream that a log line belongs to.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Stream {
    Stdout,
    Stderr,
    /// Messages of the runtime about the instance.
    System,
}

/// One log line of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// When the line was read.
    pub at: Wall,
    /// The instance that wrote the line, or that the line is about.
    pub instance: InstanceId,
    pub stream: Stream,
    /// The line's verbatim text, without a line feed and at most [`LINE_MAX`] bytes long.
    pub text: String,
}

/// State shared by all logs.
#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    retention: Retention,
    /// Cumulative daemon uptime as of the last retention sweep.
    running: Mutex<Duration>,
    /// Global write sequence number, used by followers to skip lines already returned by their
    /// search.
    writes: AtomicU64,
    followers: Mutex<Vec<Follower>>,
}

/// An open log: its write buffer and files.
#[derive(Debug)]
struct Log {
    name: LogName,
    shared: Arc<Shared>,
    /// Lines waiting to be written. The lock is held only briefly, so any thread may take it.
    waiting: Mutex<WriteBuffer>,
    /// The log's file writer. The lock is held during disk IO, so take it only on blocking threads.
    stored: Mutex<LogWriter>,
}

/// Messages that are not on disk yet.
#[derive(Debug, Default)]
struct WriteBuffer {
    lines: Vec<Line>,
    /// Total text size in bytes.
    bytes: usize,
    /// The messages dropped because the buffer was full.
    lost: Option<Gap>,
    /// LRU sequence number of the last access.
    used: u64,
}

#[derive(Debug)]
struct LogWriter {
    segments: Segments,
    /// The lines that could not be written since the last successful write.
    lost: Option<Gap>,
}

/// Lines that were not stored, with the times of the oldest and the newest.
#[derive(Debug, Clone, Copy)]
struct Gap {
    count: u64,
    first: Wall,
    last: Wall,
}

impl Gap {
    fn of(line: &Line) -> Self {
        Self {
            count: 1,
            first: line.at,
            last: line.at,
        }
    }

    fn add_to(self, total: &mut Option<Self>) {
        *total = Some(total.map_or(self, |total| Self {
            count: total.count + self.count,
            first: total.first.min(self.first),
            last: total.last.max(self.last),
        }));
    }
}

impl Log {
    /// Locks the files, flushing pending messages first.
    fn stored(&self) -> MutexGuard<'_, LogWriter> {
        self.write([])
    }

    fn write(&self, lines: impl IntoIterator<Item = Line>) -> MutexGuard<'_, LogWriter> {
        let mut stored = self.stored.lock();
        let mut waiting = self.waiting.lock();
        let earlier = std::mem::take(&mut waiting.lines);
        let lost = std::mem::take(&mut waiting.lost);
        waiting.bytes = 0;
        drop(waiting);

        stored.write(self, earlier);
        if let Some(lost) = lost {
            lost.add_to(&mut stored.lost);
        }
        stored.write(self, lines);
        stored
    }
}

impl LogWriter {
    fn write(&mut self, log: &Log, lines: impl IntoIterator<Item = Line>) {
        let mut ready = Vec::new();
        for line in lines {
            split(line, &mut ready);
        }
        let Some(next) = ready.first() else { return };
        let count = ready.len();

        if let Some(Gap { count, first, last }) = self.lost {
            let gap = Line {
                at: next.at,
                instance: next.instance.clone(),
                stream: Stream::System,
                text: format!(
                    "{count} preceding lines could not be written to the log, from {first:.3} to {last:.3}"
                ),
            };
            ready.insert(0, gap);
        }

        let shared = &log.shared;
        let running = *shared.running.lock();
        match self.segments.write(&ready, running, shared.retention.bytes) {
            Ok(()) => self.lost = None,
            Err(error) => {
                if self.lost.is_none() {
                    tracing::warn!(
                        log = %log.name, error = &error as &dyn std::error::Error,
                        "cannot write to the instance log file"
                    );
                }
                for line in &ready[ready.len() - count..] {
                    Gap::of(line).add_to(&mut self.lost);
                }
            }
        }

        let write = shared.writes.fetch_add(1, Ordering::SeqCst) + 1;
        shared
            .followers
            .lock()
            .retain(|follower| follower.send(&log.name, write, &ready));
    }
}

/// The thread-safe store of this node's logs. Methods block on disk IO, so async tasks must wrap
/// them in `on_disk`, except for [`LogStore::system`] and [`LogStore::record`].
#[derive(Debug)]
pub struct LogStore {
    shared: Arc<Shared>,
    /// Wakes the output capture tasks.
    catch_up_notify: Notify,
    logs: Mutex<OpenLogs>,
}

#[derive(Debug, Default)]
struct OpenLogs {
    logs: BTreeMap<LogName, Arc<Log>>,
    uses: u64,
}

impl LogStore {
    /// Opens the logs under `data_dir/logs`, readable by the owner alone.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        Self::open_with(data_dir, Retention::default())
    }

    /// Like [`LogStore::open`], with custom retention.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open_with(data_dir: &Path, retention: Retention) -> io::Result<Self> {
        let dir = data_dir.join(DIRECTORY);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)?;

        let running = retention::stored_running_time(&dir);
        let shared = Shared {
            dir,
            retention,
            running: Mutex::new(running),
            writes: AtomicU64::new(0),
            followers: Mutex::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
            catch_up_notify: Notify::new(),
            logs: Mutex::default(),
        })
    }

    pub fn retention(&self) -> Retention {
        self.shared.retention
    }

    /// Briefly waits for pending instance output to be captured, so that logs read right after an
    /// invocation are current.
    pub async fn catch_up(&self) {
        self.catch_up_notify.notify_waiters();
        tokio::time::sleep(CATCH_UP_DELAY).await;
    }

    /// Waits until a log reader requests that pending instance output be captured immediately.
    pub(crate) async fn catch_up_requested(&self) {
        self.catch_up_notify.notified().await;
    }

    /// Writes lines of one component, oldest first. Text that has line feeds or is longer than
    /// [`LINE_MAX`] becomes several lines. A full disk does not stop an instance: lines that cannot
    /// be written are counted, and their number is written as a system line as soon as writing
    /// succeeds again.
    pub(crate) fn append(&self, component: &ComponentName, lines: impl IntoIterator<Item = Line>) {
        drop(self.log(&LogName::output(component)).write(lines));
    }

    /// Logs a runtime message about an instance. Never blocks: during a disk stall, messages are
    /// buffered up to a limit, then dropped and counted.
    pub fn system(&self, at: Wall, instance: &InstanceId, text: impl Into<String>) {
        let line = Line {
            at,
            instance: instance.clone(),
            stream: Stream::System,
            text: text.into(),
        };
        self.write_soon(&LogName::output(&instance.component()), line);
    }

    /// Appends an access or event log line. Non-blocking, like [`LogStore::system`].
    pub fn record(&self, kind: LogKind, name: &ComponentName, at: Wall, text: String) {
        let line = Line {
            at,
            instance: InstanceId::new(name, 0),
            stream: Stream::Stdout,
            text,
        };
        self.write_soon(
            &LogName {
                kind,
                name: name.clone(),
            },
            line,
        );
    }

    /// Appends to the log of slow and failed requests. Non-blocking, like [`LogStore::system`].
    pub fn request(&self, line: Line) {
        let name = LogName {
            kind: LogKind::Requests,
            name: line.instance.component(),
        };
        self.write_soon(&name, line);
    }

    fn write_soon(&self, name: &LogName, line: Line) {
        let log = self.log(name);
        let mut waiting = log.waiting.lock();
        let is_full = match name.kind {
            LogKind::Output => waiting.lines.len() >= BUFFERED_LINES_MAX,
            LogKind::Access | LogKind::Requests | LogKind::Events => {
                waiting.bytes >= BUFFERED_BYTES_MAX
            }
        };
        if is_full {
            Gap::of(&line).add_to(&mut waiting.lost);
            return;
        }

        waiting.bytes += line.text.len();
        waiting.lines.push(line);
        let is_first = waiting.lines.len() == 1;
        drop(waiting);

        // Only the first buffered line schedules a flush, which covers the rest.
        if is_first && tokio::runtime::Handle::try_current().is_ok() {
            telemetry::spawn("log", on_disk(move || drop(log.stored())));
        }
    }

    /// The last `count` lines of a component, or of one of its instances, oldest first. Empty if
    /// there are none or they cannot be read. Only the last few megabytes of the log are read.
    pub fn tail(
        &self,
        component: &ComponentName,
        count: usize,
        instance: Option<&InstanceId>,
    ) -> Vec<Line> {
        let mut files = 0..RECENT_FILES;
        let search = Search::of(component, count, instance);
        self.search(&search, || files.next().is_some()).lines
    }

    /// Returns an instance's last `count` output lines, oldest first and unsanitized, for failure
    /// reports. Works after it has exited.
    pub fn last_lines(&self, instance: &InstanceId, count: usize) -> Vec<String> {
        // Fetch extra lines to make up for the few system lines filtered out below.
        let more = count.saturating_add(BUFFERED_LINES_MAX);
        let mut lines = self.tail(&instance.component(), more, Some(instance));
        lines.retain(|line| line.stream != Stream::System);
        let older = lines.len().saturating_sub(count);
        lines
            .into_iter()
            .skip(older)
            .map(|line| line.text)
            .collect()
    }

    /// Returns the last `count` lines and a subscription to all later lines, without gaps or
    /// duplicates.
    pub fn follow(
        &self,
        component: &ComponentName,
        count: usize,
        instance: Option<&InstanceId>,
    ) -> (Vec<Line>, LogSubscription) {
        let search = Search::of(component, count, instance);
        let (found, follow) = self.search_and_follow(&search, || true);
        (found.lines, follow)
    }

    /// Flushes buffered lines. Called at shutdown.
    pub fn flush(&self) {
        let logs: Vec<Arc<Log>> = self.logs.lock().logs.values().cloned().collect();
        for log in &logs {
            drop(log.stored());
        }
    }

    /// Returns the named log, closing the least recently used log if too many are open.
    fn log(&self, name: &LogName) -> Arc<Log> {
        let mut open = self.logs.lock();
        open.uses += 1;
        let used = open.uses;
        let log = open.logs.entry(name.clone()).or_insert_with(|| {
            Arc::new(Log {
                name: name.clone(),
                shared: Arc::clone(&self.shared),
                waiting: Mutex::default(),
                stored: Mutex::new(LogWriter {
                    segments: Segments::new(&self.shared.dir, name),
                    lost: None,
                }),
            })
        });
        let log = Arc::clone(log);

        if open.logs.len() > OPEN_MAX {
            open.close_oldest(&log);
        }
        drop(open);
        log.waiting.lock().used = used;
        log
    }
}

impl OpenLogs {
    /// Closes the least recently used log that nobody uses now. Its files stay.
    fn close_oldest(&mut self, except: &Arc<Log>) {
        let idle = |log: &Arc<Log>| {
            // A strong count of 1 means that only the map holds the log.
            if Arc::ptr_eq(log, except) || Arc::strong_count(log) > 1 {
                return None;
            }
            let waiting = log.waiting.lock();
            waiting.lines.is_empty().then_some(waiting.used)
        };

        let oldest = self
            .logs
            .iter()
            .filter_map(|(name, log)| Some((idle(log)?, name.clone())))
            .min();
        if let Some((_, name)) = oldest {
            self.logs.remove(&name);
        }
    }
}

/// Splits a text at line feeds and at [`LINE_MAX`], on character boundaries.
fn split(mut line: Line, into: &mut Vec<Line>) {
    let text = line.text.strip_suffix('\n').unwrap_or(&line.text);
    if text.len() <= LINE_MAX && !text.contains('\n') {
        let length = text.strip_suffix('\r').unwrap_or(text).len();
        line.text.truncate(length);
        into.push(line);
        return;
    }

    for mut part in text.split('\n') {
        part = part.strip_suffix('\r').unwrap_or(part);
        loop {
            let cut = part.floor_char_boundary(LINE_MAX);
            let (head, rest) = part.split_at(cut);
            into.push(Line {
                text: head.to_owned(),
                instance: line.instance.clone(),
                ..line
            });
            part = rest;
            if part.is_empty() {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests;
