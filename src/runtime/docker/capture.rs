//! Copies container output to the log store without duplicates, across Docker and daemon restarts. Where
//! Docker has deleted lines before they were read, the log says so.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use maelstrom_base::time::{Backoff, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_io::disk::on_disk;
use maelstrom_model::units::parse_docker_bytes;

use self::cursor::{DuplicateFilter, LogCursors, SkipDetector, index};
use super::Shared;
use super::client::CallError;
use super::instance::Instance;
use super::log_stream::{FRAGMENT_BYTES, LogStream, Start};
use super::retry::RetryBackoff;
use crate::logs::{LINE_MAX, Line, Stream};

mod cursor;

/// After a smaller batch, the reader waits for [`BATCH_PAUSE`], because storing one costs as much as 50 of
/// its lines. Docker's socket holds about 270.
const BATCH_LINES: usize = 200;
const BATCH_PAUSE: Duration = Duration::from_millis(1);

/// How far from its end a long log is reopened, until that reaches back to the stored lines.
const TAILS: [usize; 3] = [1000, 16_000, 256_000];

/// The size of the files in which Docker caches the output of other log drivers, in bytes.
const CACHE_FILE_BYTES: u64 = 20_000_000;

/// Stored lines scanned for the resume position. More lines than this within one millisecond would
/// cause duplicates.
const RESUME_SCAN_LINES: usize = 1000;

/// Backoff for reopening the log stream. The initial delay also bounds how late the capture task
/// detects a container exit.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// How long a log stream may stay silent after its container exits. Docker normally closes it within
/// 10 ms, but never does with some log drivers. Any missing output is then read without following.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the exit event and the removal of a container wait for more of its output. That takes about
/// 10 ms, or longer under CPU or disk load.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The limit for all of it, in case the container has survived its kill.
const OUTPUT_TIME_MAX: Duration = Duration::from_secs(120);

/// Reordering window. Docker reads stdout and stderr separately and may store their lines out of
/// order under load.
const REORDER_WINDOW: Duration = Duration::from_secs(2);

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

/// Why a pass over the log has ended.
enum ReadOutcome {
    /// The stream has ended or broke, or may have skipped lines.
    Closed,
    /// Docker did not open the stream.
    Unopened,
    /// The container no longer exists.
    Gone,
    /// The log driver does not support reading.
    Unsupported(String),
}

impl From<CallError> for ReadOutcome {
    fn from(call: CallError) -> Self {
        match call.status {
            Some(404) => Self::Gone,
            // Docker returns 409 while removing a container, and 5xx if the log driver
            // cannot be read.
            Some(409) => Self::Closed,
            None => Self::Unopened,
            Some(_) => Self::Unsupported(call.message),
        }
    }
}

/// The copying of one container's output.
struct Capture<'a> {
    shared: &'a Shared,
    instance: &'a Instance,
    container: &'a str,
    has_tty: bool,
    /// The size at which Docker begins a new log file, in bytes.
    file_bytes: u64,
    position: LogCursors,
    /// The number of the container's lines that are known to be stored.
    stored: usize,
}

/// Copies a container's output to the log store until the container exits. `is_new` means that no
/// output has been stored yet.
pub(super) async fn follow(
    shared: &Shared,
    instance: &Instance,
    inspected: &ContainerInspectResponse,
    is_new: bool,
) {
    let Some(container) = instance.container() else {
        return;
    };
    let mut capture = Capture::new(shared, instance, container, inspected);
    if !is_new {
        capture.find_position().await;
    }

    let state = inspected.state.clone().unwrap_or_default();
    let [started, finished] = [&state.started_at, &state.finished_at]
        .map(|time| time.as_deref().and_then(Wall::parse).unwrap_or_default());
    // Docker may date the end of a very short run before its start, so the times alone prove nothing.
    if capture.stored == 0 && state.running == Some(true) && finished < started {
        // The output of earlier runs has expired.
        let streams = [Stream::Stdout, Stream::Stderr].into_iter();
        capture.position = LogCursors::of(streams.map(|stream| (stream, finished)));
    }

    let mut retry = RetryBackoff::new(RETRY);
    loop {
        // Check for exit before reading, so that the final pass sees all output.
        let last = instance.is_ended();
        let before = capture.position;
        let silence = async {
            instance.ended.cancelled().await;
            until_silent(instance, CLOSE_TIMEOUT).await;
        };
        let end = tokio::select! {
            biased;
            end = capture.resume(!last) => end,
            () = silence, if !last => ReadOutcome::Closed,
        };
        match end {
            ReadOutcome::Closed | ReadOutcome::Unopened if !last => {}
            ReadOutcome::Closed | ReadOutcome::Gone => break,
            ReadOutcome::Unopened => {
                note_cut(shared, instance);
                break;
            }
            ReadOutcome::Unsupported(reason) => {
                let text = format!(
                    "logs are unavailable for this instance because its log driver does not support reading ({reason})"
                );
                shared.logs.system(started, &instance.id, text);
                break;
            }
        }

        if capture.position != before {
            retry.reset();
        }
        tokio::select! {
            () = instance.ended.cancelled() => {}
            () = retry.wait() => {}
        }
    }

    instance.captured.cancel();
}

/// Copies the remaining output of an exited container, unless Docker stalls.
pub(super) async fn copy_rest(shared: &Shared, instance: &Instance, container: &str) {
    let copy = async {
        // Errors are ignored: the container is released next.
        if let Ok(inspected) = shared.client.inspect(container).await {
            let mut capture = Capture::new(shared, instance, container, &inspected);
            capture.find_position().await;
            let _: ReadOutcome = capture.resume(false).await;
        }
    };
    tokio::select! {
        () = copy => {}
        () = await_output(shared, instance) => {}
    }
}

/// Waits until all output of an exited container is stored, or Docker has stopped sending it.
pub(super) async fn await_output(shared: &Shared, instance: &Instance) {
    let silence = until_silent(instance, OUTPUT_TIMEOUT);
    let limit = tokio::time::timeout(OUTPUT_TIME_MAX, silence);
    if instance.captured.run_until_cancelled(limit).await.is_some() {
        note_cut(shared, instance);
    }
}

fn note_cut(shared: &Shared, instance: &Instance) {
    // The reset keeps a second waiter from saying it again.
    if instance.log_batches.swap(0, Ordering::Relaxed) > 0 {
        let text = "the last lines may be missing, because they could not be read in time";
        shared.logs.system(Clock::wall(), &instance.id, text);
    }
}

/// Waits for a period in which no output arrives.
async fn until_silent(instance: &Instance, period: Duration) {
    loop {
        let before = instance.log_batches.load(Ordering::Relaxed);
        tokio::time::sleep(period).await;
        if instance.log_batches.load(Ordering::Relaxed) == before {
            return;
        }
    }
}

impl<'a> Capture<'a> {
    fn new(
        shared: &'a Shared,
        instance: &'a Instance,
        container: &'a str,
        inspected: &ContainerInspectResponse,
    ) -> Self {
        let file_bytes = || {
            let log = inspected.host_config.as_ref()?.log_config.as_ref()?;
            parse_docker_bytes(log.config.as_ref()?.get("max-size")?)
        };
        Self {
            shared,
            instance,
            container,
            has_tty: inspected.config.as_ref().and_then(|it| it.tty) == Some(true),
            file_bytes: file_bytes().unwrap_or(CACHE_FILE_BYTES),
            position: LogCursors::default(),
            stored: 0,
        }
    }

    async fn find_position(&mut self) {
        let logs = Arc::clone(&self.shared.logs);
        let id = self.instance.id.clone();
        let tail = on_disk(move || logs.tail(&id.component(), RESUME_SCAN_LINES, Some(&id)));
        let mut tail = tail.await.unwrap_or_default();
        let is_long = tail.len() == RESUME_SCAN_LINES;

        tail.retain(|line| line.stream != Stream::System);
        self.position = LogCursors::of(tail.iter().map(|line| (line.stream, line.at)));
        self.stored = if is_long && !tail.is_empty() {
            usize::MAX
        } else {
            tail.len()
        };
    }

    /// Reads on from the stored lines. Docker takes seconds to find a time in a long log, but finds its end at once.
    async fn resume(&mut self, follow: bool) -> ReadOutcome {
        for tail in TAILS {
            if self.stored <= tail {
                break;
            }
            if let Some(outcome) = self.read(Start::Tail(tail), follow).await {
                return outcome;
            }
        }

        let since =
            Duration::from_millis(self.position.resume_from().0).saturating_sub(REORDER_WINDOW);
        let outcome = self.read(Start::Since(Wall(0).after(since)), follow).await;
        outcome.unwrap_or(ReadOutcome::Closed)
    }

    /// Returns `None` if a tail does not reach back to the stored lines.
    async fn read(&mut self, start: Start, follow: bool) -> Option<ReadOutcome> {
        let mut skips = SkipDetector::new(Clock::wall(), self.file_bytes);
        let client = &self.shared.client;
        let mut log =
            match LogStream::open(client, self.container, self.has_tty, start, follow).await {
                Ok(log) => log,
                Err(error) => return Some(error.into()),
            };

        let mut duplicates = DuplicateFilter::new(self.position);
        let mut reassembler = Reassembler::default();
        let mut is_first = true;
        while let Some(messages) = log.next().await {
            let received = Clock::wall();
            let is_small = messages.len() < BATCH_LINES;

            let mut records = Vec::with_capacity(messages.len());
            let mut may_skip = false;
            for message in messages {
                let at = message.at.unwrap_or_else(|| self.position.latest());
                if message.stream == Stream::System {
                    records.push((received, message.stream, message.bytes.into()));
                    continue;
                }

                if std::mem::take(&mut is_first) && !self.position.is_past(message.stream, at) {
                    match start {
                        Start::Tail(_) => return None,
                        Start::Since(_) => records.extend(self.gap_before(at)),
                    }
                }
                may_skip = follow && skips.may_skip(at, message.bytes.len(), received);
                if may_skip {
                    break;
                }
                reassembler.push(at, message.stream, &message.bytes, &mut records);
            }

            let before = self.position;
            self.store(records, &mut duplicates, &reassembler).await;
            // Rereading is progress only in the final pass, which is not repeated.
            if !follow || self.position != before {
                self.instance.log_batches.fetch_add(1, Ordering::Relaxed);
            }
            if may_skip {
                return Some(ReadOutcome::Closed);
            }
            if is_small && follow {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
        }

        // Only the final pass stores incomplete lines. Otherwise the next pass rereads them.
        if !follow {
            let rest = reassembler.0.iter_mut().filter_map(Option::take).collect();
            self.store(rest, &mut duplicates, &reassembler).await;
        }
        Some(ReadOutcome::Closed)
    }

    /// The notice of a gap, if the `oldest` line that Docker has is newer than all stored ones.
    fn gap_before(&self, oldest: Wall) -> Option<Record> {
        let latest = self.position.latest();
        (self.stored > 0 && oldest > latest).then(|| {
            let text = format!(
                "lines from {latest:.3} to {oldest:.3} are missing, because Docker deleted them before they \
                 were read; to let it keep more, raise the log option `max-size`"
            );
            (latest, Stream::System, text.into_bytes())
        })
    }

    /// Stores the records that are new, and advances past them and to the lines that are `incomplete`.
    async fn store(
        &mut self,
        records: Vec<Record>,
        duplicates: &mut DuplicateFilter,
        incomplete: &Reassembler,
    ) {
        let mut lines = Vec::with_capacity(records.len());
        for (at, stream, bytes) in records {
            if stream != Stream::System {
                if duplicates.is_known(stream, at) {
                    continue;
                }
                self.position.advance(stream, at);
                self.stored = self.stored.saturating_add(1);
            }
            let text = String::from_utf8(bytes)
                .unwrap_or_else(|invalid| String::from_utf8_lossy(invalid.as_bytes()).into_owned());
            lines.push(Line {
                at,
                instance: self.instance.id.clone(),
                stream,
                text,
            });
        }
        for (at, stream, _) in incomplete.0.iter().flatten() {
            self.position.begin(*stream, *at);
        }

        if !lines.is_empty() {
            let logs = Arc::clone(&self.shared.logs);
            let component = self.instance.id.component();
            // Docker keeps the unread lines during a disk stall.
            on_disk(move || logs.append(&component, lines)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
