//! Copies the output of a container into the log book, from its first line and without gap or
//! duplicate, across restarts of Docker and of the daemon.
//!
//! Every line comes with the time at which Docker read it. The log book stores that time, and so
//! tells where to continue.

use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt as _;

use super::Shared;
use super::instance::Instance;
use super::retry::Retry;
use crate::base::disk::on_disk;
use crate::base::id::InstanceId;
use crate::base::time::{Backoff, Wall};
use crate::runtime::logs::{Line, Stream};

/// Lines written to the log book at once. Docker delivers the lines that are there, so this bounds
/// memory (16 KiB a line) and delays no line.
const BATCH: usize = 64;

/// Lines of the log book that are searched for the position at which to continue. If more of them
/// were written in one millisecond, some would be copied twice.
const LOOK_BACK: usize = 1000;

/// The first and the longest pause before the output is read again. The first one also bounds how
/// late the end of a container is noticed here.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// How long a stream may stay open after the end of its container. Docker closes it within 10 ms,
/// but with some log drivers it never did. What is missing is then read again, as from a file.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How much later than its time a line may come: Docker reads stdout and stderr separately, and a busy
/// machine may store a line of one of them after later lines of the other.
const DISORDER: Duration = Duration::from_secs(2);

/// Where to continue in one of the two streams: all its lines before `at`, and the first `seen` at `at`,
/// are in the log book.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    at: Wall,
    seen: usize,
}

/// The positions in stdout and in stderr.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Positions([Position; 2]);

impl Positions {
    async fn of_log_book(shared: &Shared, id: &InstanceId) -> Self {
        let (logs, id) = (Arc::clone(&shared.logs), id.clone());
        let lines = on_disk(move || logs.tail(&id.component(), LOOK_BACK, Some(&id))).await;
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

impl Position {
    fn advance(&mut self, at: Wall) {
        if at > self.at {
            *self = Self { at, seen: 1 };
        } else if at == self.at {
            self.seen += 1;
        }
    }
}

/// Drops the lines before the positions from an output that is read again.
#[derive(Debug)]
struct Skip {
    until: Positions,
    passed: [usize; 2],
}

impl Skip {
    fn is_known(&mut self, stream: Stream, at: Wall) -> bool {
        let (until, passed) = (self.until.0[index(stream)], &mut self.passed[index(stream)]);
        if at == until.at && *passed < until.seen {
            *passed += 1;
            return true;
        }
        at < until.at
    }
}

/// Copies the output of a container until it ends. `new` says that the log book cannot have any of
/// it yet; `at` is the approximate time for messages of the runtime.
pub(super) async fn follow(shared: &Shared, instance: &Instance, new: bool, at: Wall) {
    let Some(container) = instance.container() else {
        return;
    };
    let mut position = if new {
        Positions::default()
    } else {
        Positions::of_log_book(shared, &instance.id).await
    };
    let mut retry = Retry::new(RETRY);
    loop {
        // Checked before reading, so that the last pass certainly reads everything that was written
        // before the end.
        let last = instance.is_ended();
        let before = position;
        let end = tokio::select! {
            biased;
            end = read(shared, &instance.id, container, !last, &mut position) => end,
            () = is_overdue(instance), if !last => End::Closed,
        };
        match end {
            End::Closed if last => break,
            End::Closed => {}
            End::Gone => break,
            End::Impossible(reason) => {
                shared.logs.system(at, &instance.id, impossible(&reason));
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

/// Waits until Docker should have closed the stream of a container that has ended.
async fn is_overdue(instance: &Instance) {
    instance.ended.cancelled().await;
    tokio::time::sleep(CLOSE_TIMEOUT).await;
}

/// Copies the rest of the output of a container that has ended.
pub(super) async fn copy_rest(shared: &Shared, id: &InstanceId, container: &str) {
    let mut position = Positions::of_log_book(shared, id).await;
    // An error is ignored: the container is removed next, so there is no later attempt.
    let _: End = read(shared, id, container, false, &mut position).await;
}

fn impossible(reason: &str) -> String {
    format!(
        "the output of this instance cannot be shown here, because its log driver does not allow \
         reading ({reason})"
    )
}

enum End {
    /// The stream has ended or broke.
    Closed,
    /// The container no longer exists.
    Gone,
    /// The log driver stores nothing that can be read.
    Impossible(String),
}

async fn read(
    shared: &Shared,
    id: &InstanceId,
    container: &str,
    follow: bool,
    position: &mut Positions,
) -> End {
    let since = Duration::from_millis(position.latest().0).saturating_sub(DISORDER);
    let since = i32::try_from(since.as_secs()).unwrap_or(i32::MAX);
    let options = LogsOptionsBuilder::new()
        .follow(follow)
        .stdout(true)
        .stderr(true)
        .timestamps(true)
        .since(since)
        .build();
    let docker = shared.client.docker();
    let mut chunks = docker.logs(container, Some(options)).ready_chunks(BATCH);
    let component = id.component();
    let mut skip = Skip {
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
                        Some(404) => End::Gone,
                        // Docker answers 409 while it removes a container, and 5xx when a driver
                        // cannot be read.
                        Some(409) => End::Closed,
                        Some(_) => End::Impossible(call.message),
                        None => End::Closed,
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
        // Docker keeps what is not read while the disk hangs.
        on_disk(move || logs.append(&component, lines)).await;
        if let Some(end) = end {
            return end;
        }
    }
    End::Closed
}

/// Splits the time off a line. A line without one (some drivers store none) gets the time `last`.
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
    fn a_line_loses_its_time_and_nothing_else() {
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
            let mut skip = Skip {
                until: Positions::of(all[..known].iter().copied()),
                passed: [0; 2],
            };
            let new = all.into_iter();
            let new = new.filter(|(stream, at)| !skip.is_known(*stream, *at));
            assert_eq!(new.collect::<Vec<_>>(), all[known..], "{known} known");
        }
    }
}
