//! The log book: the output of instances, access logs and the entries of the event log, stored on disk
//! within bounds and streamed to followers.
//!
//! It outlives instances and the daemon. Text is stored unchanged. Knows nothing of processes,
//! containers or HTTP.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::base::disk::on_disk;
use crate::base::id::{ComponentName, InstanceId};
use crate::base::telemetry;
use crate::base::time::Wall;

mod retention;
mod search;
mod segments;

pub use retention::{Pruned, Retention, Room};
use search::Follower;
pub use search::{Follow, Followed, Found, Search, Selection, Span};
use segments::Segments;

/// The longest line in bytes; a longer one is stored as several. Docker's own log splits at 16 KiB
/// too, so both runtimes show the same lines.
pub const LINE_MAX: usize = 16 * 1024;

/// The time to copy some lines, several times over.
const CATCH_UP: Duration = Duration::from_millis(20);

/// How many of the node's own log lines about a component can wait for the disk. The node writes about
/// three for each start or stop of an instance.
const WAITING_MAX: usize = 64;

/// How many bytes of an access log or of events can wait for the disk: 10,000 events at once, or a fifth of
/// a second at 50,000 requests a second.
const RECORDS_WAITING_MAX: usize = 4 << 20;

/// How many compressed files are read for the last lines of an instance. They have some 60,000 lines.
const RECENT_FILES: usize = 8;

/// How many logs are open at once. Each takes one of the 1024 file descriptors that a process has
/// by default; opening a closed one again takes about 20 µs.
const OPEN_MAX: usize = 128;

/// What a log holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LogKind {
    /// What the instances of a component write.
    #[default]
    Output,
    /// One line for each request to a component.
    Access,
    /// Entries of the event log. The name of such a log is not that of a component.
    Events,
}

/// Identifies a log. As text it is the name of its files.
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
            LogKind::Events => ".events",
        };
        write!(f, "{}{suffix}", self.name)
    }
}

/// Where a line came from.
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
    /// No line feed and at most [`LINE_MAX`] bytes, otherwise as it was written.
    pub text: String,
}

/// What all logs have in common.
#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    retention: Retention,
    /// The running time at the last sweep.
    running: Mutex<Duration>,
    /// Counts the writes to all logs, so that a follower knows which lines its search has seen.
    writes: AtomicU64,
    followers: Mutex<Vec<Follower>>,
}

/// One log.
#[derive(Debug)]
struct Log {
    name: LogName,
    shared: Arc<Shared>,
    /// Locked for moments only, by any thread.
    waiting: Mutex<Waiting>,
    /// Locked while the disk works, so only by threads that may block.
    stored: Mutex<Stored>,
}

/// Messages that are not on disk yet.
#[derive(Debug, Default)]
struct Waiting {
    lines: Vec<Line>,
    /// The length of their texts.
    bytes: usize,
    /// Messages for which there was no place.
    lost: u64,
    /// The number of the last use, counted over all logs: the log with the lowest one is closed
    /// first.
    used: u64,
}

#[derive(Debug)]
struct Stored {
    segments: Segments,
    /// Lines that could not be written since the last successful write.
    lost: u64,
}

impl Log {
    /// Locks the files. Messages that were waiting are written first.
    fn stored(&self) -> MutexGuard<'_, Stored> {
        self.write([])
    }

    fn write(&self, lines: impl IntoIterator<Item = Line>) -> MutexGuard<'_, Stored> {
        let mut stored = self.stored.lock();
        let mut waiting = self.waiting.lock();
        let earlier = std::mem::take(&mut waiting.lines);
        let lost = std::mem::take(&mut waiting.lost);
        waiting.bytes = 0;
        drop(waiting);
        stored.write(self, earlier);
        stored.lost += lost;
        stored.write(self, lines);
        stored
    }
}

impl Stored {
    fn write(&mut self, log: &Log, lines: impl IntoIterator<Item = Line>) {
        let mut ready = Vec::new();
        for line in lines {
            split(line, &mut ready);
        }
        let Some(first) = ready.first() else { return };
        let count = ready.len() as u64;
        if self.lost > 0 {
            let text = format!(
                "{} lines before this one could not be written to the log",
                self.lost
            );
            let gap = Line {
                at: first.at,
                instance: first.instance.clone(),
                stream: Stream::System,
                text,
            };
            ready.insert(0, gap);
        }
        let shared = &log.shared;
        let running = *shared.running.lock();
        match self.segments.write(&ready, running, shared.retention.bytes) {
            Ok(()) => self.lost = 0,
            Err(error) => {
                if self.lost == 0 {
                    tracing::warn!(
                        log = %log.name, error = &error as &dyn std::error::Error,
                        "cannot write a log"
                    );
                }
                self.lost += count;
            }
        }
        let write = shared.writes.fetch_add(1, Ordering::SeqCst) + 1;
        shared
            .followers
            .lock()
            .retain(|follower| follower.send(&log.name, write, &ready));
    }
}

/// All logs of this node. Many threads can use it at once. Calls block on the disk, so tasks make them
/// `on_disk`; only [`LogBook::system`] and [`LogBook::record`] may be called from anywhere.
#[derive(Debug)]
pub struct LogBook {
    shared: Arc<Shared>,
    /// Wakes those who copy the output of instances.
    asked: Notify,
    logs: Mutex<OpenLogs>,
}

#[derive(Debug, Default)]
struct OpenLogs {
    logs: BTreeMap<LogName, Arc<Log>>,
    uses: u64,
}

impl LogBook {
    /// Opens the logs under `data_dir/logs`, readable by the owner alone.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        Self::open_with(data_dir, Retention::default())
    }

    /// As [`LogBook::open`], for logs that keep more or less than usual.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open_with(data_dir: &Path, retention: Retention) -> io::Result<Self> {
        let dir = data_dir.join("logs");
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
            asked: Notify::new(),
            logs: Mutex::default(),
        })
    }

    pub fn retention(&self) -> Retention {
        self.shared.retention
    }

    /// Waits until what instances have written so far is in the log, as far as that takes no longer than
    /// a moment: whoever calls a function looks for its lines next.
    pub async fn catch_up(&self) {
        self.asked.notify_waiters();
        tokio::time::sleep(CATCH_UP).await;
    }

    /// Waits until somebody reads the log.
    pub async fn asked(&self) {
        self.asked.notified().await;
    }

    /// The current time, for lines that have no time of their own. Reads the clock here instead of
    /// getting a time from the caller, because lines arrive between two turns of any loop.
    #[expect(
        clippy::disallowed_methods,
        reason = "the stamp of a line decides nothing"
    )]
    pub fn stamp() -> Wall {
        let since = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        Wall(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Writes lines of one component, oldest first. Text that has line feeds or is longer than
    /// [`LINE_MAX`] becomes several lines. A full disk does not stop an instance: lines that cannot
    /// be written are counted, and their number is written as a system line as soon as writing
    /// succeeds again.
    pub fn append(&self, component: &ComponentName, lines: impl IntoIterator<Item = Line>) {
        drop(self.log(&LogName::output(component)).write(lines));
    }

    /// Writes a message of the runtime about an instance. Never blocks: while the disk hangs, some
    /// messages wait for it and the rest is counted as lost.
    pub fn system(&self, at: Wall, instance: &InstanceId, text: impl Into<String>) {
        let line = Line {
            at,
            instance: instance.clone(),
            stream: Stream::System,
            text: text.into(),
        };
        self.write_soon(&LogName::output(&instance.component()), line);
    }

    /// Writes a line that no instance wrote: that of a request, or an event. Never blocks, as
    /// [`LogBook::system`].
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

    fn write_soon(&self, name: &LogName, line: Line) {
        let log = self.log(name);
        let mut waiting = log.waiting.lock();
        let is_full = match name.kind {
            LogKind::Output => waiting.lines.len() >= WAITING_MAX,
            LogKind::Access | LogKind::Events => waiting.bytes >= RECORDS_WAITING_MAX,
        };
        if is_full {
            waiting.lost += 1;
            return;
        }
        waiting.bytes += line.text.len();
        waiting.lines.push(line);
        let is_first = waiting.lines.len() == 1;
        drop(waiting);
        // Whoever took the first one writes those that come after it too, or the next one does.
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

    /// The text of the last `count` lines that an instance wrote itself, oldest first and not sanitised.
    /// It may be gone already. For the answer that says why it failed.
    pub fn last_lines(&self, instance: &InstanceId, count: usize) -> Vec<String> {
        // The node writes only a few lines of its own about an instance.
        let more = count.saturating_add(WAITING_MAX);
        let mut lines = self.tail(&instance.component(), more, Some(instance));
        lines.retain(|line| line.stream != Stream::System);
        let older = lines.len().saturating_sub(count);
        lines
            .into_iter()
            .skip(older)
            .map(|line| line.text)
            .collect()
    }

    /// The last `count` lines, and a receiver for all later ones, without gap or duplicate.
    pub fn follow(
        &self,
        component: &ComponentName,
        count: usize,
        instance: Option<&InstanceId>,
    ) -> (Vec<Line>, Follow) {
        let search = Search::of(component, count, instance);
        let (found, follow) = self.search_and_follow(&search, || true);
        (found.lines, follow)
    }

    /// Writes the lines that wait for the disk. For the end of the daemon.
    pub fn flush(&self) {
        let logs: Vec<Arc<Log>> = self.logs.lock().logs.values().cloned().collect();
        logs.iter().for_each(|log| drop(log.stored()));
    }

    /// The log of this name. Closes another one if too many are open.
    fn log(&self, name: &LogName) -> Arc<Log> {
        let mut open = self.logs.lock();
        open.uses += 1;
        let used = open.uses;
        let log = open.logs.entry(name.clone()).or_insert_with(|| {
            Arc::new(Log {
                name: name.clone(),
                shared: Arc::clone(&self.shared),
                waiting: Mutex::default(),
                stored: Mutex::new(Stored {
                    segments: Segments::new(&self.shared.dir, name),
                    lost: 0,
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
            // The one reference is the map's.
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
fn split(line: Line, into: &mut Vec<Line>) {
    let text = line.text.strip_suffix('\n').unwrap_or(&line.text);
    if text.len() <= LINE_MAX && !text.contains('\n') {
        let text = text.strip_suffix('\r').unwrap_or(text).to_owned();
        into.push(Line { text, ..line });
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
