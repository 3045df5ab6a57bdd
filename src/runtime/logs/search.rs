//! Searches local logs, newest first, and follows new lines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use memchr::memmem::Finder;
use parking_lot::Mutex;
use regex::bytes::Regex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::segments::{self, RawLine};
use super::{LINE_MAX, Line, LogKind, LogName, LogStore, Stream};

/// Maximum number of lines that a log follower may lag behind: about 100 KiB at 100 bytes per line.
/// A terminal over SSH prints about 10,000 lines per second, so this covers a 100 ms stall.
pub(super) const FOLLOW_LAG: usize = 1024;

/// Maximum bytes of text that a log follower may lag behind.
pub(super) const FOLLOW_LAG_BYTES: usize = 8 * LINE_MAX;

/// Bytes of non-matching text after which a follower yields to other tasks.
const YIELD_BYTES: usize = 64 * 1024;

/// Bytes added to each line's text length when enforcing the result size limit.
const LINE_OVERHEAD_BYTES: u64 = 200;

/// Selects lines. All conditions that are set must be met.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFilter {
    pub kind: LogKind,
    /// Logs to search; empty means all.
    pub names: BTreeSet<ComponentName>,
    pub instance: Option<InstanceId>,
    pub stream: Option<Stream>,
    /// Start of the time range. Both bounds are inclusive.
    pub since: Option<Wall>,
    pub until: Option<Wall>,
    /// Regular expression that lines must match.
    pub grep: Option<String>,
    /// If non-empty, lines must fall within one of these spans.
    pub spans: Vec<LogTimeRange>,
    /// The maximum number of lines; the newest ones are taken.
    pub tail: usize,
    /// Whether `tail` goes by time, and not by the order of writing, and also takes all other lines of its
    /// oldest millisecond. The next page then ends one millisecond before this one begins.
    #[serde(default)]
    pub is_page: bool,
    /// Maximum total size of the result in bytes.
    pub bytes: Option<u64>,
    /// Lines of context around each match of `grep`, from the same log. They count towards `tail`.
    pub before: usize,
    pub after: usize,
}

/// A time range, optionally restricted to one instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogTimeRange {
    pub instance: Option<InstanceId>,
    pub since: Wall,
    pub until: Wall,
}

/// A compiled log query.
#[derive(Debug, Clone)]
pub struct Search {
    selection: LogFilter,
    /// Finds the instance, so that segments without it are skipped.
    needle: Option<Finder<'static>>,
    regex: Option<Regex>,
    /// Whether `regex` also matches each of its lines as part of a segment.
    can_prefilter: bool,
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct SearchResult {
    /// The matching lines, oldest first.
    pub lines: Vec<Line>,
    /// The earliest available time and the log's name, if retention truncated the requested range.
    /// If several logs were truncated, refers to the one that starts latest.
    pub begins: Option<(Wall, ComponentName)>,
    /// Whether older lines were omitted to stay within the `bytes` limit.
    pub is_too_large: bool,
    /// Whether the search was canceled early.
    pub is_stopped: bool,
    /// Path and error of an unreadable segment, if any.
    pub damaged: Option<String>,
    cursors: BTreeMap<ComponentName, Cursor>,
}

/// Where a follower continues the search of a log.
#[derive(Debug, Default)]
struct Cursor {
    /// The sequence number of the last write included in the search.
    seen: Option<u64>,
    window: Window,
}

/// Selects the matches in a sequence of lines, with their context.
#[derive(Debug, Default)]
struct Window {
    /// The latest lines that were not selected, which the next match needs as its context.
    held: VecDeque<Arc<Line>>,
    /// How many more lines belong to the previous match.
    remaining: usize,
}

impl Window {
    /// Returns the lines that are selected because of this one.
    fn push(
        &mut self,
        line: Arc<Line>,
        is_match: bool,
        leading: usize,
        trailing: usize,
    ) -> VecDeque<Arc<Line>> {
        self.held.push_back(line);
        if is_match || self.remaining > 0 {
            self.remaining = if is_match {
                trailing
            } else {
                self.remaining - 1
            };
            return std::mem::take(&mut self.held);
        }

        while self.held.len() > leading
            || self.held.iter().map(|line| line.text.len()).sum::<usize>() > FOLLOW_LAG_BYTES
        {
            self.held.pop_front();
        }
        VecDeque::new()
    }
}

/// The state of a search in one log, newest lines first.
#[derive(Default)]
struct Scan {
    lines: Vec<Line>,
    /// No older line can be part of the result.
    floor: Wall,
    window: Window,
    /// The end of the log, which determines the context of the lines that follow.
    newest: Vec<Arc<Line>>,
}

/// An item in a live log stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FollowEvent {
    Line(Arc<Line>),
    /// The follower was too slow and missed this many lines. They are still in the log.
    Gap(u64),
}

/// A subscription to new lines. The buffer is bounded, so a lagging reader gets [`FollowEvent::Gap`].
#[derive(Debug)]
pub struct LogSubscription {
    backlog: Arc<Mutex<Backlog>>,
    wakeups: mpsc::Receiver<()>,
    search: Search,
    cursors: BTreeMap<ComponentName, Cursor>,
    selected: VecDeque<Arc<Line>>,
}

/// Sending half of a [`LogSubscription`].
#[derive(Debug)]
pub(super) struct Follower {
    selection: LogFilter,
    backlog: Arc<Mutex<Backlog>>,
    wakeups: mpsc::Sender<()>,
}

/// A follower's unread lines with their write numbers. Drops the oldest lines when full.
#[derive(Debug, Default)]
struct Backlog {
    lines: VecDeque<(u64, Arc<Line>)>,
    bytes: usize,
    dropped: u64,
}

impl Backlog {
    fn push(&mut self, write: u64, line: Arc<Line>) {
        self.bytes += line.text.len();
        self.lines.push_back((write, line));
        while self.lines.len() > FOLLOW_LAG || self.bytes > FOLLOW_LAG_BYTES {
            self.pop();
            self.dropped += 1;
        }
    }

    fn pop(&mut self) -> Option<(u64, Arc<Line>)> {
        let (write, line) = self.lines.pop_front()?;
        self.bytes -= line.text.len();
        Some((write, line))
    }
}

impl Follower {
    /// Sends the matching lines of write number `write`. Returns false if the receiver was dropped.
    pub(super) fn send(&self, log: &LogName, write: u64, lines: &[Line]) -> bool {
        if self.selection.matches_log(log) {
            for line in lines
                .iter()
                .filter(|line| self.selection.matches_line(&raw(line)))
            {
                let line = Arc::new(line.clone());
                self.backlog.lock().push(write, line);
                // A full channel means that a wakeup is already pending.
                _ = self.wakeups.try_send(());
            }
        }
        !self.wakeups.is_closed()
    }
}

impl LogSubscription {
    /// Waits for the next line. `None` once the log store is dropped. Cancel safe.
    pub async fn next(&mut self) -> Option<FollowEvent> {
        let mut scanned = 0;
        loop {
            if let Some(line) = self.selected.pop_front() {
                return Some(FollowEvent::Line(line));
            }

            let next = {
                let mut backlog = self.backlog.lock();
                if backlog.dropped > 0 {
                    for cursor in self.cursors.values_mut() {
                        cursor.window = Window::default();
                    }
                    return Some(FollowEvent::Gap(std::mem::take(&mut backlog.dropped)));
                }
                backlog.pop()
            };
            let Some((write, line)) = next else {
                self.wakeups.recv().await?;
                continue;
            };

            scanned += line.text.len() + 1;
            let cursor = self.cursors.entry(line.instance.component()).or_default();
            if cursor.seen.is_none_or(|seen| write > seen) {
                self.selected = self.search.advance(&mut cursor.window, line);
            }

            if scanned >= YIELD_BYTES {
                scanned = 0;
                tokio::task::yield_now().await;
            }
        }
    }
}

impl LogFilter {
    /// How many lines with these times, newest first, make up the tail.
    pub fn taken<T: PartialEq>(&self, mut times: impl ExactSizeIterator<Item = T>) -> usize {
        let count = times.len().min(self.tail);
        let last = count.checked_sub(1).filter(|_| self.is_page);
        let oldest = last.and_then(|last| times.nth(last));
        count + times.take_while(|at| Some(at) == oldest.as_ref()).count()
    }

    fn context(&self) -> usize {
        self.before.saturating_add(self.after)
    }

    fn matches_log(&self, log: &LogName) -> bool {
        log.kind == self.kind && (self.names.is_empty() || self.names.contains(&log.name))
    }

    /// Whether the time range from `first` to `last` may contain matching lines.
    fn overlaps(&self, (first, last): (Wall, Wall)) -> bool {
        let overlaps = |span: &LogTimeRange| span.since <= last && first <= span.until;
        self.since.is_none_or(|since| since <= last)
            && self.until.is_none_or(|until| first <= until)
            && (self.spans.is_empty() || self.spans.iter().any(overlaps))
    }

    /// Whether a line meets all conditions but `grep`.
    fn matches_line(&self, line: &RawLine<'_>) -> bool {
        let is_of = |filter: &Option<InstanceId>| {
            filter
                .as_ref()
                .is_none_or(|id| id.as_str() == line.instance)
        };
        let is_in = |span: &LogTimeRange| {
            is_of(&span.instance) && (span.since..=span.until).contains(&line.at)
        };
        is_of(&self.instance)
            && self.stream.is_none_or(|stream| stream == line.stream)
            && self.overlaps((line.at, line.at))
            && (self.spans.is_empty() || self.spans.iter().any(is_in))
    }
}

impl Search {
    /// Compiles a log filter into a query.
    ///
    /// # Errors
    /// `grep` is not a valid regular expression.
    pub fn new(selection: LogFilter) -> Result<Self, regex::Error> {
        let grep = selection.grep.as_deref();
        let regex = grep.map(Regex::new).transpose()?;
        // In a segment, the text of a line has neither a start nor an end.
        let is_anchored = |grep: &str| ["^", "$", r"\A", r"\z"].iter().any(|it| grep.contains(it));
        let can_prefilter = !grep.is_some_and(is_anchored);

        let instance = match selection.spans.as_slice() {
            [span] => span.instance.as_ref(),
            _ => selection.instance.as_ref(),
        };
        let needle = instance.map(|id| Finder::new(id.as_str()).into_owned());

        Ok(Self {
            selection,
            needle,
            regex,
            can_prefilter,
        })
    }

    /// Builds a query for the last `tail` lines of a component, or of one of its instances.
    pub(super) fn of(
        component: &ComponentName,
        tail: usize,
        instance: Option<&InstanceId>,
    ) -> Self {
        let selection = LogFilter {
            names: [component.clone()].into(),
            instance: instance.cloned(),
            tail,
            ..LogFilter::default()
        };
        Self {
            selection,
            needle: None,
            regex: None,
            can_prefilter: false,
        }
    }

    fn matches(&self, text: &str) -> bool {
        let regex = self.regex.as_ref();
        regex.is_none_or(|regex| regex.is_match(text.as_bytes()))
    }

    fn prefilter(&self) -> Option<&Regex> {
        self.regex.as_ref().filter(|_| self.can_prefilter)
    }

    /// The runs of whole lines in a segment that may be selected. Searching all of it at once is several
    /// times as fast as decoding each line.
    fn candidates<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let regex = self.prefilter().filter(|_| self.selection.context() == 0);
        let mut rest = Some(text);
        std::iter::from_fn(move || {
            let text = rest.take().filter(|text| !text.is_empty())?;
            let Some(regex) = regex else {
                return Some(text);
            };

            let found = regex.find(text)?;
            let start = memchr::memrchr(b'\n', &text[..found.start()]).map_or(0, |at| at + 1);
            let end = memchr::memchr(b'\n', &text[found.end()..])
                .map_or(text.len(), |at| found.end() + at + 1);
            rest = Some(&text[end..]);
            Some(&text[start..end])
        })
    }

    /// Moves a window forward in time by one line.
    fn advance(&self, window: &mut Window, line: Arc<Line>) -> VecDeque<Arc<Line>> {
        let is_match = self.matches(&line.text);
        window.push(line, is_match, self.selection.before, self.selection.after)
    }

    fn is_complete(&self, scan: &Scan) -> bool {
        let selection = &self.selection;
        !selection.is_page
            && scan.lines.len() >= selection.tail
            && scan.newest.len() >= selection.context()
    }

    /// Continues a scan with the lines of the next older segment.
    fn scan(&self, text: &[u8], scan: &mut Scan) {
        if self
            .needle
            .as_ref()
            .is_some_and(|needle| needle.find(text).is_none())
        {
            return;
        }

        // Of a segment without a match, only the first lines can matter: as the context of an older one.
        let selection = &self.selection;
        let is_idle = selection.context() > 0
            && scan.window.remaining == 0
            && scan.newest.len() >= selection.context();
        let has_no_match = is_idle && self.prefilter().is_some_and(|regex| !regex.is_match(text));
        let needed = if has_no_match {
            selection.after
        } else {
            usize::MAX
        };
        let lines: Vec<RawLine<'_>> = self
            .candidates(text)
            .flat_map(segments::decode)
            .filter(|line| line.at >= scan.floor && selection.matches_line(line))
            .take(needed)
            .collect();
        for line in lines.iter().rev() {
            if self.is_complete(scan) {
                break;
            }

            let is_match = self.matches(line.text);
            if (is_match || selection.context() > 0)
                && let Ok(instance) = line.instance.parse()
            {
                let line = Arc::new(Line {
                    at: line.at,
                    instance,
                    stream: line.stream,
                    text: line.text.to_owned(),
                });
                if scan.newest.len() < selection.context() {
                    scan.newest.push(Arc::clone(&line));
                }

                let selected = scan
                    .window
                    .push(line, is_match, selection.after, selection.before);
                scan.lines
                    .extend(selected.into_iter().map(Arc::unwrap_or_clone));
            }
        }

        if selection.is_page {
            scan.lines.sort_by_key(|line| Reverse(line.at));
            let last = scan.lines.get(selection.tail.saturating_sub(1));
            scan.floor = last.map_or(scan.floor, |line| line.at.max(scan.floor));
        }
        let times = scan.lines.iter().map(|line| line.at);
        scan.lines.truncate(selection.taken(times));
    }

    /// Counts how many of `lines` (newest first) fit within the filter's byte limit.
    fn fitting<'a>(&self, lines: impl Iterator<Item = &'a Line>) -> usize {
        let mut held = 0;
        let fits = |line: &&Line| {
            held += line.text.len() as u64 + LINE_OVERHEAD_BYTES;
            self.selection.bytes.is_none_or(|bytes| held <= bytes)
        };
        lines.take_while(fits).count()
    }
}

impl LogStore {
    /// Returns the newest matching lines. Calls `should_continue` before each sealed segment to allow
    /// cancellation.
    pub fn search(
        &self,
        search: &Search,
        mut should_continue: impl FnMut() -> bool,
    ) -> SearchResult {
        let selection = &search.selection;
        let mut found = SearchResult::default();
        let kind = selection.kind;
        let mut logs: Vec<LogName> = if selection.names.is_empty() {
            segments::list(&self.shared.dir).unwrap_or_default()
        } else {
            selection
                .names
                .iter()
                .cloned()
                .map(|name| LogName { kind, name })
                .collect()
        };

        // Include new logs that have not been flushed yet.
        logs.extend(self.logs.lock().logs.keys().cloned());
        logs.retain(|log| selection.matches_log(log));
        logs.sort();
        logs.dedup();

        for log in logs {
            let is_full = found.is_too_large || found.lines.len() >= selection.tail;
            // A match that is too old may have context that is not.
            let oldest = if is_full && selection.context() == 0 {
                found.lines.first()
            } else {
                None
            };
            let floor = oldest.map_or(Wall(0), |oldest| oldest.at);
            let lines = self.search_log(&log, search, floor, &mut should_continue, &mut found);

            // Sort by timestamp only when merging several logs, so that a single log keeps its
            // write order even if the clock jumped.
            let is_mixed = !found.lines.is_empty() && !lines.is_empty();
            found.lines.extend(lines.into_iter().rev());
            if is_mixed {
                found.lines.sort_by_key(|line| line.at);
            }

            let within_tail = selection.taken(found.lines.iter().rev().map(|line| line.at));
            let kept = search.fitting(found.lines.iter().rev().take(within_tail));
            found.is_too_large |= kept < within_tail;
            found.lines.drain(..found.lines.len() - kept);
        }
        found
    }

    /// The selected lines of one log, the newest first.
    fn search_log(
        &self,
        log: &LogName,
        search: &Search,
        floor: Wall,
        should_continue: &mut impl FnMut() -> bool,
        found: &mut SearchResult,
    ) -> Vec<Line> {
        let selection = &search.selection;
        let open = self.log(log);
        // Block writers only for this copy. Sealed segments are immutable.
        let stored = open.stored();
        let current = stored.segments.current();
        let sealed = stored.segments.sealed();
        let is_truncated = stored.segments.is_truncated(&sealed);
        let seen = Some(self.shared.writes.load(Ordering::SeqCst));
        drop(stored);

        let mut scan = Scan {
            floor,
            ..Scan::default()
        };
        search.scan(&current, &mut scan);
        for file in sealed.iter().rev() {
            if file.times.1 < scan.floor || !selection.overlaps(file.times) {
                continue;
            }
            if search.is_complete(&scan) || search.fitting(scan.lines.iter()) < scan.lines.len() {
                break;
            }
            if !should_continue() {
                found.is_stopped = true;
                break;
            }
            match file.read() {
                Ok(text) => search.scan(&text, &mut scan),
                // Retention deleted the segment during the search.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => found.damaged = Some(format!("{}: {error}", file.path.display())),
            }
        }

        let oldest = sealed
            .first()
            .map(|oldest| oldest.times.0)
            .or_else(|| segments::decode(&current).next().map(|line| line.at))
            .unwrap_or_else(Clock::wall);
        let needs_older_lines = match selection.since {
            Some(since) => since < oldest,
            None => {
                selection.until.is_some() && floor < oldest && scan.lines.len() < selection.tail
            }
        };
        if is_truncated && needs_older_lines {
            found.begins = found.begins.take().max(Some((oldest, log.name.clone())));
        }

        let mut window = Window::default();
        for line in scan.newest.into_iter().rev() {
            search.advance(&mut window, line);
        }
        found
            .cursors
            .insert(log.name.clone(), Cursor { seen, window });
        scan.lines
    }

    /// As [`LogStore::search`], with a receiver for all later lines, without gap or duplicate.
    pub fn search_and_follow(
        &self,
        search: &Search,
        should_continue: impl FnMut() -> bool,
    ) -> (SearchResult, LogSubscription) {
        let (sender, wakeups) = mpsc::channel(1);
        let backlog = Arc::default();
        let mut followers = self.shared.followers.lock();
        followers.retain(|follower| !follower.wakeups.is_closed());
        followers.push(Follower {
            selection: search.selection.clone(),
            backlog: Arc::clone(&backlog),
            wakeups: sender,
        });
        drop(followers);

        let mut found = self.search(search, should_continue);
        let search = search.clone();
        let cursors = std::mem::take(&mut found.cursors);
        (
            found,
            LogSubscription {
                backlog,
                wakeups,
                search,
                cursors,
                selected: VecDeque::new(),
            },
        )
    }
}

fn raw(line: &Line) -> RawLine<'_> {
    RawLine {
        at: line.at,
        stream: line.stream,
        instance: line.instance.as_str(),
        text: &line.text,
    }
}
