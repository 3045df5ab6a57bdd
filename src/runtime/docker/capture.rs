//! Copies container output to the log store without gaps or duplicates, across Docker and daemon
//! restarts.
//!
//! Docker's per-line timestamps are stored and serve as the resume cursor.

use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt as _;

use super::Shared;
use super::instance::Instance;
use super::retry::RetryBackoff;
use crate::base::disk::on_disk;
use crate::base::id::InstanceId;
use crate::base::time::{Backoff, Wall};
use crate::runtime::logs::{Line, Stream};

/// Maximum lines per log store write. Bounds memory (16 KiB per line); batches never wait to fill.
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
        let (logs, id) = (Arc::clone(&shared.logs), id.clone());
        let lines = on_disk(move || logs.tail(&id.component(), RESUME_SCAN_LINES, Some(&id))).await;
        let lines = lines.unwrap_or_default();
        let lines = lines.iter().filter(|line| line.stream != Stream::System);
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
}

fn index(stream: Stream) -> usize {
    usize::from(stream == Stream::Stderr)
}

impl LogCursor {
    fn advance(&mut self, at: Wall) {
        if at > self.at {
            *self = Self { at, seen: 1 };
        } else if at == self.at {
            self.seen += 1;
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
        let (until, passed) = (self.until.0[index(stream)], &mut self.passed[index(stream)]);
        if at == until.at && *passed < until.seen {
            *passed += 1;
            return true;
        }
        at < until.at
    }
}

/// Copies a container's output to the log store until the container exits. `new` means that no
/// output has been stored yet; `at` is the approximate timestamp for system log messages.
pub(super) async fn follow(shared: &Shared, instance: &Instance, new: bool, at: Wall) {
    let Some(container) = instance.container() else {
        return;
    };
    let mut position = if new {
        LogCursors::default()
    } else {
        LogCursors::from_log_store(shared, &instance.id).await
    };
    let mut retry = RetryBackoff::new(RETRY);
    loop {
        // Check for exit before reading, so that the final pass sees all output.
        let last = instance.is_ended();
        let before = position;
        let end = tokio::select! {
            biased;
            end = read(shared, &instance.id, container, !last, &mut position) => end,
            () = is_overdue(instance), if !last => ReadOutcome::Closed,
        };
        match end {
            ReadOutcome::Closed if last => break,
            ReadOutcome::Closed => {}
            ReadOutcome::Gone => break,
            ReadOutcome::Unsupported(reason) => {
                shared
                    .logs
                    .system(at, &instance.id, unreadable_log_message(&reason));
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
async fn is_overdue(instance: &Instance) {
    instance.ended.cancelled().await;
    tokio::time::sleep(CLOSE_TIMEOUT).await;
}

/// Copies the remaining output of an exited container.
pub(super) async fn copy_rest(shared: &Shared, id: &InstanceId, container: &str) {
    let mut position = LogCursors::from_log_store(shared, id).await;
    // An error is ignored: the container is removed next, so there is no later attempt.
    let _: ReadOutcome = read(shared, id, container, false, &mut position).await;
}

fn unreadable_log_message(reason: &str) -> String {
    format!(
        "the output of this instance cannot be shown here, because its log driver does not allow \
         reading ({reason})"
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

async fn read(
    shared: &Shared,
    id: &InstanceId,
    container: &str,
    follow: bool,
    position: &mut LogCursors,
) -> ReadOutcome {
    let since = Duration::from_millis(position.latest().0).saturating_sub(REORDER_WINDOW);
    let since = i32::try_from(since.as_secs()).unwrap_or(i32::MAX);
    let options = LogsOptionsBuilder::new()
        .follow(follow)
        .stdout(true)
        .stderr(true)
        .timestamps(true)
        .since(since)
        .build();
    let docker = shared.client.docker();
    let mut chunks = docker
        .logs(container, Some(options))
        .ready_chunks(BATCH_LINES_MAX);
    let component = id.component();
    let mut skip = DuplicateFilter {
        until: *position,
        passed: [0; 2],
    };
    while let Some(chunk) = chunks.next().await {
        let mut lines = Vec::with_capacity(chunk.len());
        let mut end = None;
        for output in chunk {
            let output = match output {
                Ok(output) => output,
                Err(error) => {
                    let call = shared.client.explain("logs", &error);
                    end = Some(match call.status {
                        Some(404) => ReadOutcome::Gone,
                        // Docker returns 409 while removing a container, and 5xx if the log driver
                        // cannot be read.
                        Some(409) => ReadOutcome::Closed,
                        Some(_) => ReadOutcome::Unsupported(call.message),
                        None => ReadOutcome::Closed,
                    });
                    break;
                }
            };
            let (at, stream, text) = parse(&output, position.latest());
            if skip.is_known(stream, at) {
                continue;
            }
            position.0[index(stream)].advance(at);
            lines.push(Line {
                at,
                instance: id.clone(),
                stream,
                text: text.into_owned(),
            });
        }
        let (logs, component) = (Arc::clone(&shared.logs), component.clone());
        // Waiting for the write loses no output: Docker buffers unread lines during a disk stall.
        on_disk(move || logs.append(&component, lines)).await;
        if let Some(end) = end {
            return end;
        }
    }
    ReadOutcome::Closed
}

/// Parses a line's timestamp prefix, falling back to `last` because some drivers store none.
fn parse(output: &LogOutput, last: Wall) -> (Wall, Stream, std::borrow::Cow<'_, str>) {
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
        return (at, stream, String::from_utf8_lossy(&bytes[space + 1..]));
    }
    (last, stream, String::from_utf8_lossy(bytes))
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
            (at, stream, &*text),
            (Wall(1_795_460_647_681), Stream::Stderr, "hello  world\n")
        );
    }

    #[test]
    fn a_line_without_time_is_kept_whole() {
        let output = LogOutput::StdOut {
            message: "no time here".into(),
        };
        assert_eq!(
            parse(&output, Wall(9)),
            (Wall(9), Stream::Stdout, "no time here".into())
        );
    }

    #[test]
    fn reading_again_repeats_no_line_and_loses_none_of_the_same_millisecond() {
        let (out, err) = (Stream::Stdout, Stream::Stderr);
        let all = [
            (out, 1),
            (out, 5),
            (err, 5),
            (out, 5),
            (out, 7),
            (err, 6),
            (err, 7),
        ];
        let all = all.map(|(stream, at)| (stream, Wall(at)));
        for known in 0..=all.len() {
            let mut skip = DuplicateFilter {
                until: LogCursors::of(all[..known].iter().copied()),
                passed: [0; 2],
            };
            let new = all.into_iter();
            let new = new.filter(|(stream, at)| !skip.is_known(*stream, *at));
            assert_eq!(new.collect::<Vec<_>>(), all[known..], "{known} known");
        }
    }
}
