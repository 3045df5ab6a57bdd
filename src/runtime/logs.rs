//! The log book: the output of instances, stored on disk within bounds and streamed to followers.
//!
//! It outlives instances and the daemon. Text is stored unchanged. Knows nothing of processes,
//! containers or HTTP.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, broadcast};

use super::disk::on_disk;
use crate::id::{ComponentName, InstanceId};
use crate::telemetry;
use crate::time::Wall;

mod segments;

use segments::Segments;

/// The longest line in bytes; a longer one is stored as several. Docker's own log splits at 16 KiB
/// too, so both runtimes show the same lines.
pub const LINE_MAX: usize = 16 * 1024;

/// How many lines a follower may lag behind. At 100 bytes a line this is 100 KiB per followed
/// component. A terminal over ssh prints about 10,000 lines a second, so 1024 lines cover a stall
/// of 100 ms.
const FOLLOW_LAG: usize = 1024;

/// The time to copy some lines, several times over.
const CATCH_UP: Duration = Duration::from_millis(20);

/// How many of the node's own log lines about a component can wait for the disk. The node writes about
/// three for each start or stop of an instance.
const WAITING_MAX: usize = 64;

/// How many logs are open at once. Each takes one of the 1024 file descriptors that a process has
/// by default; opening a closed one again takes about 20 µs.
const OPEN_MAX: usize = 128;

/// How long the logs of a removed component are kept: a week, so that a failure on Friday can still
/// be examined on Monday.
const REMOVED_AGE: Duration = Duration::from_secs(7 * 24 * 3600);

/// Bytes that the logs of all removed components may take: eight full logs.
const REMOVED_BYTES: u64 = 8 * 2 * segments::SEGMENT_MAX;

/// Where a line came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stream {
    Stdout,
    Stderr,
    /// Messages of the runtime about the instance.
    System,
}

impl fmt::Display for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::System => "system",
        })
    }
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

/// What a follower receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Followed {
    Line(Arc<Line>),
    /// The follower was too slow and missed this many lines. They are still in the log.
    Gap(u64),
}

/// The new lines of one component. The buffer is bounded: a reader that is too slow gets
/// [`Followed::Gap`].
#[derive(Debug)]
pub struct Follow {
    lines: broadcast::Receiver<Arc<Line>>,
    instance: Option<InstanceId>,
}

impl Follow {
    /// Waits for the next line. `None` once the log itself is gone. Cancel safe.
    pub async fn next(&mut self) -> Option<Followed> {
        loop {
            match self.lines.recv().await {
                Ok(line)
                    if self
                        .instance
                        .as_ref()
                        .is_none_or(|wanted| *wanted == line.instance) =>
                {
                    return Some(Followed::Line(line));
                }
                Ok(_) => {}
                Err(broadcast::error::RecvError::Lagged(count)) => {
                    return Some(Followed::Gap(count));
                }
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }
}

/// The log of one component.
#[derive(Debug)]
struct ComponentLog {
    component: ComponentName,
    /// Locked for moments only, by any thread.
    waiting: Mutex<Waiting>,
    /// Locked while the disk works, so only by threads that may block.
    stored: Mutex<Stored>,
}

/// Messages that are not on disk yet.
#[derive(Debug, Default)]
struct Waiting {
    lines: Vec<Line>,
    /// Messages for which there was no place.
    lost: u64,
    /// The number of the last use, counted over all logs: the log with the lowest one is closed
    /// first.
    used: u64,
}

#[derive(Debug)]
struct Stored {
    segments: Segments,
    /// `Some` while anyone follows the log.
    followers: Option<broadcast::Sender<Arc<Line>>>,
    /// Lines that could not be written since the last successful write.
    lost: u64,
}

impl ComponentLog {
    /// Locks the files. Messages that were waiting are written first.
    fn stored(&self) -> MutexGuard<'_, Stored> {
        self.write([])
    }

    fn write(&self, lines: impl IntoIterator<Item = Line>) -> MutexGuard<'_, Stored> {
        let mut stored = lock(&self.stored);
        let mut waiting = lock(&self.waiting);
        let earlier = std::mem::take(&mut waiting.lines);
        let lost = std::mem::take(&mut waiting.lost);
        drop(waiting);
        stored.write(&self.component, earlier);
        stored.lost += lost;
        stored.write(&self.component, lines);
        stored
    }
}

impl Stored {
    fn write(&mut self, component: &ComponentName, lines: impl IntoIterator<Item = Line>) {
        let mut ready = Vec::new();
        for line in lines {
            split(line, &mut ready);
        }
        let Some(first) = ready.first() else { return };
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
        match self.segments.write(&ready) {
            Ok(()) => self.lost = 0,
            Err(error) => {
                if self.lost == 0 {
                    tracing::warn!(
                        %component, error = &error as &dyn std::error::Error,
                        "cannot write the log of a component"
                    );
                }
                self.lost += ready.len() as u64;
            }
        }
        if let Some(followers) = &self.followers {
            for line in ready {
                // Fails if nobody follows any more; later lines are then not sent at all.
                if followers.send(Arc::new(line)).is_err() {
                    self.followers = None;
                    break;
                }
            }
        }
    }
}

/// All logs of this node. Many threads can use it at once. Calls block on the disk, so tasks make them
/// `on_disk`; only [`LogBook::system`] may be called from anywhere.
#[derive(Debug)]
pub struct LogBook {
    dir: PathBuf,
    /// Wakes those who copy the output of instances.
    asked: Notify,
    logs: Mutex<OpenLogs>,
}

#[derive(Debug, Default)]
struct OpenLogs {
    logs: BTreeMap<ComponentName, Arc<ComponentLog>>,
    uses: u64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic during a write leaves at most a torn line, which readers tolerate.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn is_of(line: &Line, instance: Option<&InstanceId>) -> bool {
    instance.is_none_or(|one| *one == line.instance)
}

impl LogBook {
    /// Opens the logs under `data_dir/logs`, readable by the owner alone.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        let dir = data_dir.join("logs");
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)?;
        Ok(Self {
            dir,
            asked: Notify::new(),
            logs: Mutex::default(),
        })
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
        drop(self.component_log(component).write(lines));
    }

    /// Writes a message of the runtime about an instance. Never blocks: while the disk hangs, some
    /// messages wait for it and the rest is counted as lost.
    pub fn system(&self, at: Wall, instance: &InstanceId, text: impl Into<String>) {
        let log = self.component_log(&instance.component());
        let mut waiting = lock(&log.waiting);
        if waiting.lines.len() >= WAITING_MAX {
            waiting.lost += 1;
            return;
        }
        waiting.lines.push(Line {
            at,
            instance: instance.clone(),
            stream: Stream::System,
            text: text.into(),
        });
        let is_first = waiting.lines.len() == 1;
        drop(waiting);
        // Whoever took the first one writes those that come after it too, or the next one does.
        if is_first && tokio::runtime::Handle::try_current().is_ok() {
            telemetry::spawn("log", on_disk(move || drop(log.stored())));
        }
    }

    /// The last `count` lines of a component, or of one of its instances, oldest first. Empty if
    /// there are none or they cannot be read.
    pub fn tail(
        &self,
        component: &ComponentName,
        count: usize,
        instance: Option<&InstanceId>,
    ) -> Vec<Line> {
        let log = self.component_log(component);
        log.stored()
            .segments
            .tail(count, |line| is_of(line, instance))
    }

    /// The text of the last `count` lines that an instance wrote itself, oldest first and not sanitised.
    /// It may be gone already. For the answer that says why it failed.
    pub fn last_lines(&self, instance: &InstanceId, count: usize) -> Vec<String> {
        let log = self.component_log(&instance.component());
        let is_output = |line: &Line| line.stream != Stream::System;
        let mut log = log.stored();
        let lines = log
            .segments
            .tail(count, |line| is_of(line, Some(instance)) && is_output(line));
        lines.into_iter().map(|line| line.text).collect()
    }

    /// The last `count` lines, and a receiver for all later ones, without gap or duplicate.
    pub fn follow(
        &self,
        component: &ComponentName,
        count: usize,
        instance: Option<&InstanceId>,
    ) -> (Vec<Line>, Follow) {
        let log = self.component_log(component);
        let mut log = log.stored();
        let lines = log
            .followers
            .get_or_insert_with(|| broadcast::channel(FOLLOW_LAG).0)
            .subscribe();
        (
            log.segments.tail(count, |line| is_of(line, instance)),
            Follow {
                lines,
                instance: instance.cloned(),
            },
        )
    }

    /// Deletes logs of components that are not `known`: those older than a week, and the oldest
    /// beyond 64 MiB in total. To be called about once an hour; may take milliseconds.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn sweep(&self, now: Wall, known: &BTreeSet<ComponentName>) -> io::Result<()> {
        let mut removed = segments::list(&self.dir)?;
        removed.retain(|found| !known.contains(&found.component));
        // Newest first, so that the oldest logs are the ones beyond the bound.
        removed.sort_by_key(|found| std::cmp::Reverse(found.written));
        let mut kept = 0;
        for found in removed {
            kept += found.bytes;
            let age = now.since(found.written);
            if age > REMOVED_AGE || kept > REMOVED_BYTES {
                let log = self.component_log(&found.component);
                log.stored().segments.delete();
                lock(&self.logs).logs.remove(&found.component);
            }
        }
        Ok(())
    }

    /// The log of a component. Closes another one if too many are open.
    fn component_log(&self, component: &ComponentName) -> Arc<ComponentLog> {
        let mut open = lock(&self.logs);
        open.uses += 1;
        let used = open.uses;
        let log = open.logs.entry(component.clone()).or_insert_with(|| {
            Arc::new(ComponentLog {
                component: component.clone(),
                waiting: Mutex::default(),
                stored: Mutex::new(Stored {
                    segments: Segments::new(&self.dir, component),
                    followers: None,
                    lost: 0,
                }),
            })
        });
        let log = Arc::clone(log);
        if open.logs.len() > OPEN_MAX {
            open.close_oldest(&log);
        }
        drop(open);
        lock(&log.waiting).used = used;
        log
    }
}

impl OpenLogs {
    /// Closes the least recently used log that nobody uses now. Its files stay.
    fn close_oldest(&mut self, except: &Arc<ComponentLog>) {
        let idle = |log: &Arc<ComponentLog>| {
            // The one reference is the map's. A log with followers stays open, or their streams
            // would end.
            if Arc::ptr_eq(log, except) || Arc::strong_count(log) > 1 {
                return None;
            }
            let followed = (log.stored.try_lock().ok()?.followers)
                .as_ref()
                .is_some_and(|followers| followers.receiver_count() > 0);
            let waiting = lock(&log.waiting);
            (!followed && waiting.lines.is_empty()).then_some(waiting.used)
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
