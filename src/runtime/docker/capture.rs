//! Copies container output to the log store without gaps or duplicates, across Docker and daemon
//! restarts.
//!
//! Docker's per-line timestamps are stored and serve as the resume cursor.

use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::models::ContainerState;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::{StreamExt as _, TryFutureExt as _};
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::{Backoff, Wall};
use maelstrom_io::disk::on_disk;

use super::client::CallError;
use super::instance::Instance;
use super::retry::RetryBackoff;
use super::{Shared, tty_logs};
use crate::logs::{LINE_MAX, Line, Stream};

/// Docker splits longer lines into fragments of this many bytes.
pub(super) const FRAGMENT_BYTES: usize = 16 * 1024;

/// Maximum lines or fragments per log store write. Bounds memory; batches never wait to fill.
const BATCH_LINES_MAX: usize = 64;

/// Stored lines scanned for the resume position. More lines than this within one millisecond would
/// cause duplicates.
const RESUME_SCAN_LINES: usize = 1000;

/// Backoff for reopening the log stream. The initial delay also bounds how late the capture task
/// detects a container exit.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// How long a log stream may stay open after its container exits. Docker normally closes it within
/// 10 ms, but never does with some log drivers. Any missing output is then read without following.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reordering window. Docker reads stdout and stderr separately and may store their lines out of
/// order under load.
const REORDER_WINDOW: Duration = Duration::from_secs(2);

/// Resume cursor for one stream: all lines before `at`, and the first `seen` lines at `at`, are
/// stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct LogCursor {
    at: Wall,
    seen: usize,
}

/// Resume cursors for a container's stdout and stderr.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct LogCursors([LogCursor; 2]);

impl LogCursors {
    async fn from_log_store(shared: &Shared, id: &InstanceId) -> Self {
        let logs = Arc::clone(&shared.logs);
        let id = id.clone();
        let tail = on_disk(move || logs.tail(&id.component(), RESUME_SCAN_LINES, Some(&id)))
            .await
            .unwrap_or_default();
        let lines = tail.iter().filter(|line| line.stream != Stream::System);
        Self::of(lines.map(|line| (line.stream, line.at)))
    }

    fn of(lines: impl Iterator<Item = (Stream, Wall)>) -> Self {
        let mut positions = Self::default();
        for (stream, at) in lines {
            positions.0[index(stream)].advance(at);
        }
        positions
    }

    /// The time of the latest line.
    fn latest(&self) -> Wall {
        self.0[0].at.max(self.0[1].at)
    }

    /// The time from which to reread. Includes a line that was incomplete when the stream broke.
    fn resume_from(&self) -> Wall {
        let incomplete = self
            .0
            .iter()
            .filter(|cursor| cursor.seen == 0 && cursor.at > Wall(0));
        incomplete
            .map(|cursor| cursor.at)
            .min()
            .unwrap_or_else(|| self.latest())
    }
}

fn index(stream: Stream) -> usize {
    usize::from(stream == Stream::Stderr)
}

impl LogCursor {
    /// Records that a line has begun but is not stored yet.
    fn begin(&mut self, at: Wall) {
        if at > self.at {
            *self = Self { at, seen: 0 };
        }
    }

    fn advance(&mut self, at: Wall) {
        self.begin(at);
        self.seen += usize::from(at == self.at);
    }
}

/// A line's timestamp, stream and bytes.
type Record = (Wall, Stream, Vec<u8>);

/// Reassembles Docker's fragments into lines of up to [`LINE_MAX`] bytes, per stream.
#[derive(Debug, Default)]
struct Reassembler([Option<Record>; 2]);

impl Reassembler {
    fn push(&mut self, at: Wall, stream: Stream, bytes: &[u8], complete: &mut Vec<Record>) {
        let partial = &mut self.0[index(stream)];
        let terminated = bytes.strip_suffix(b"\n");
        let text = terminated.unwrap_or(bytes);
        complete.extend(partial.take_if(|(_, _, line)| line.len() + text.len() > LINE_MAX));
        let (_, _, line) = partial.get_or_insert_with(|| (at, stream, Vec::new()));
        line.extend_from_slice(text);
        // The `local` log driver of Docker 20.10 omits the line feed after the last fragment.
        if terminated.is_some() || text.len() < FRAGMENT_BYTES {
            complete.extend(partial.take());
        }
    }
}

/// Filters out already stored lines when output is reread.
#[derive(Debug)]
struct DuplicateFilter {
    until: LogCursors,
    passed: [usize; 2],
}

impl DuplicateFilter {
    fn is_known(&mut self, stream: Stream, at: Wall) -> bool {
        let until = self.until.0[index(stream)];
        let passed = &mut self.passed[index(stream)];
        if at == until.at && *passed < until.seen {
            *passed += 1;
            return true;
        }
        at < until.at
    }
}

/// Copies a container's output to the log store until the container exits. `is_new` means that no
/// output has been stored yet.
pub(super) async fn follow(
    shared: &Shared,
    instance: &Instance,
    state: &ContainerState,
    is_new: bool,
) {
    let Some(container) = instance.container() else {
        return;
    };

    let [started, finished] = [&state.started_at, &state.finished_at]
        .map(|time| time.as_deref().and_then(Wall::parse).unwrap_or_default());
    let mut position = if is_new {
        LogCursors::default()
    } else {
        LogCursors::from_log_store(shared, &instance.id).await
    };
    // Docker may date the end of a very short run before its start, so the times alone prove nothing.
    if position == LogCursors::default() && state.running == Some(true) && finished < started {
        // The output of earlier runs has expired.
        for cursor in &mut position.0 {
            cursor.advance(finished);
        }
    }

    let has_tty = instance.has_tty.get().copied();
    let mut retry = RetryBackoff::new(RETRY);
    loop {
        // Check for exit before reading, so that the final pass sees all output.
        let last = instance.is_ended();
        let before = position;
        let end = tokio::select! {
            biased;
            end = read(shared, &instance.id, container, has_tty, !last, &mut position) => end,
            () = close_deadline(instance), if !last => ReadOutcome::Closed,
        };
        match end {
            ReadOutcome::Closed if last => break,
            ReadOutcome::Closed => {}
            ReadOutcome::Gone => break,
            ReadOutcome::Unsupported(reason) => {
                shared
                    .logs
                    .system(started, &instance.id, unreadable_log_message(&reason));
                break;
            }
        }

        if position != before {
            retry.reset();
        }
        tokio::select! {
            () = instance.ended.cancelled() => {}
            () = retry.wait() => {}
        }
    }

    instance.captured.cancel();
}

/// Resolves once the log stream of an exited container should have been closed.
async fn close_deadline(instance: &Instance) {
    instance.ended.cancelled().await;
    tokio::time::sleep(CLOSE_TIMEOUT).await;
}

/// Copies the remaining output of an exited container.
pub(super) async fn copy_rest(shared: &Shared, id: &InstanceId, container: &str) {
    let mut position = LogCursors::from_log_store(shared, id).await;
    // An error is ignored: the container is released next.
    let _: ReadOutcome = read(shared, id, container, None, false, &mut position).await;
}

fn unreadable_log_message(reason: &str) -> String {
    format!(
        "logs are unavailable for this instance because its log driver does not support reading \
         ({reason})"
    )
}

enum ReadOutcome {
    /// The stream has ended or broke.
    Closed,
    /// The container no longer exists.
    Gone,
    /// The log driver does not support reading.
    Unsupported(String),
}

impl ReadOutcome {
    fn of(call: CallError) -> Self {
        match call.status {
            Some(404) => Self::Gone,
            // Docker returns 409 while removing a container, and 5xx if the log driver
            // cannot be read.
            Some(409) => Self::Closed,
            Some(_) => Self::Unsupported(call.message),
            None => Self::Closed,
        }
    }
}

async fn read(
    shared: &Shared,
    id: &InstanceId,
    container: &str,
    has_tty: Option<bool>,
    follow: bool,
    position: &mut LogCursors,
) -> ReadOutcome {
    let since = Duration::from_millis(position.resume_from().0).saturating_sub(REORDER_WINDOW);
    let since = i32::try_from(since.as_secs()).unwrap_or(i32::MAX);
    let options = LogsOptionsBuilder::new()
        .follow(follow)
        .stdout(true)
        .stderr(true)
        .timestamps(true)
        .since(since)
        .build();

    let docker = shared.client.docker();
    let has_tty = match has_tty {
        Some(known) => known,
        None => match shared.client.inspect(container).await {
            Ok(inspected) => inspected.config.and_then(|config| config.tty) == Some(true),
            Err(error) if error.is_missing() => return ReadOutcome::Gone,
            Err(_) => return ReadOutcome::Closed,
        },
    };

    let messages = if has_tty {
        tty_logs::open(&shared.client, container, follow, since)
            .try_flatten_stream()
            .boxed()
    } else {
        docker.logs(container, Some(options)).boxed()
    };
    let mut chunks = messages.ready_chunks(BATCH_LINES_MAX);

    let component = id.component();
    let mut duplicates = DuplicateFilter {
        until: *position,
        passed: [0; 2],
    };
    let mut reassembler = Reassembler::default();

    loop {
        let chunk = chunks.next().await;
        let mut end = chunk.is_none().then_some(ReadOutcome::Closed);
        let mut records = Vec::new();
        for output in chunk.into_iter().flatten() {
            let output = match output {
                Ok(output) => output,
                Err(error) => {
                    end = Some(ReadOutcome::of(shared.client.explain("logs", &error)));
                    break;
                }
            };
            let (at, stream, bytes) = parse(&output, position.latest());
            reassembler.push(at, stream, bytes, &mut records);
        }

        // Only the final pass stores incomplete lines. Otherwise the next pass rereads them.
        if end.is_some() && !follow {
            records.extend(reassembler.0.iter_mut().filter_map(Option::take));
        }

        let lines = new_lines(id, records, &mut duplicates, position);
        for (at, stream, _) in reassembler.0.iter().flatten() {
            position.0[index(*stream)].begin(*at);
        }

        if !lines.is_empty() {
            let logs = Arc::clone(&shared.logs);
            let component = component.clone();
            // Waiting loses no output: Docker buffers unread lines during a disk stall.
            on_disk(move || logs.append(&component, lines)).await;
        }

        if let Some(end) = end {
            return end;
        }
    }
}

/// Converts the records that are not stored yet to lines, and advances `position` past them.
fn new_lines(
    id: &InstanceId,
    records: Vec<Record>,
    duplicates: &mut DuplicateFilter,
    position: &mut LogCursors,
) -> Vec<Line> {
    let mut lines = Vec::with_capacity(records.len());
    for (at, stream, bytes) in records {
        if duplicates.is_known(stream, at) {
            continue;
        }
        position.0[index(stream)].advance(at);
        lines.push(Line {
            at,
            instance: id.clone(),
            stream,
            text: String::from_utf8_lossy(&bytes).into_owned(),
        });
    }
    lines
}

/// Parses a line's timestamp prefix, falling back to `last` because some drivers store none.
fn parse(output: &LogOutput, last: Wall) -> (Wall, Stream, &[u8]) {
    let (stream, bytes) = match output {
        LogOutput::StdErr { message } => (Stream::Stderr, message),
        LogOutput::StdOut { message }
        | LogOutput::StdIn { message }
        | LogOutput::Console { message } => (Stream::Stdout, message),
    };

    if let Some(space) = bytes.iter().take(40).position(|byte| *byte == b' ')
        && let Ok(time) = std::str::from_utf8(&bytes[..space])
        && let Some(at) = Wall::parse(time)
    {
        return (at, stream, &bytes[space + 1..]);
    }
    (last, stream, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_strips_only_the_timestamp() {
        let message = "2026-11-23T19:04:07.681030754Z hello  world\n".into();
        let output = LogOutput::StdErr { message };
        let (at, stream, text) = parse(&output, Wall(0));
        assert_eq!(
            (at, stream, text),
            (
                Wall(1_795_460_647_681),
                Stream::Stderr,
                &b"hello  world\n"[..]
            )
        );
    }

    #[test]
    fn a_line_without_time_is_kept_whole() {
        let output = LogOutput::StdOut {
            message: "no time here".into(),
        };
        assert_eq!(
            parse(&output, Wall(9)),
            (Wall(9), Stream::Stdout, &b"no time here"[..])
        );
    }

    #[test]
    fn fragments_are_reassembled_per_stream_up_to_the_limit() {
        let lengths = |fragments, last: &[u8]| {
            let mut reassembler = Reassembler::default();
            let mut lines = Vec::new();
            for _ in 0..fragments {
                reassembler.push(Wall(1), Stream::Stdout, &[b'x'; FRAGMENT_BYTES], &mut lines);
            }
            reassembler.push(Wall(2), Stream::Stderr, b"error\n", &mut lines);
            reassembler.push(Wall(1), Stream::Stdout, last, &mut lines);
            lines
                .iter()
                .map(|(_, _, line)| line.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(lengths(2, b"end\n"), [5, 2 * FRAGMENT_BYTES + 3]);
        assert_eq!(lengths(2, b"end"), [5, 2 * FRAGMENT_BYTES + 3]);
        assert_eq!(lengths(64, b"\n"), [5, LINE_MAX]);
        assert_eq!(lengths(65, b""), [LINE_MAX, 5, FRAGMENT_BYTES]);
    }

    #[test]
    fn reading_resumes_at_an_incomplete_line() {
        let mut position = LogCursors::of([(Stream::Stderr, Wall(9000))].into_iter());
        position.0[0].begin(Wall(5));
        assert_eq!(position.resume_from(), Wall(5));
        position.0[0].advance(Wall(5));
        assert_eq!(position.resume_from(), Wall(9000));
    }

    #[test]
    fn reading_again_repeats_no_line_and_loses_none_of_the_same_millisecond() {
        let out = Stream::Stdout;
        let err = Stream::Stderr;
        let times = [
            (out, 1),
            (out, 5),
            (err, 5),
            (out, 5),
            (out, 7),
            (err, 6),
            (err, 7),
        ];
        let all = times.map(|(stream, at)| (stream, Wall(at)));
        for known in 0..=all.len() {
            let mut duplicates = DuplicateFilter {
                until: LogCursors::of(all[..known].iter().copied()),
                passed: [0; 2],
            };
            let new = all
                .into_iter()
                .filter(|(stream, at)| !duplicates.is_known(*stream, *at));
            assert_eq!(new.collect::<Vec<_>>(), all[known..], "{known} known");
        }
    }
}
