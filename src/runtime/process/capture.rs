//! Copies an instance's output files to the log store.
//!
//! stdout and stderr are files because a pipe would raise SIGPIPE when the daemon exits, or fill up
//! and block the process. Consumed space is reclaimed by hole punching, without the writer's
//! cooperation. The files grow only while the daemon is down.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_io::clock::Clock;
use rustix::fs::{FallocateFlags, fallocate};

use super::record::InstanceDir;
use crate::logs::{LINE_MAX, Line, LogStore, Stream};

/// Bytes read at once, unless a line is longer: less than a millisecond of work.
const CHUNK: usize = 64 * 1024;

/// Bytes read per stream before yielding to the caller: about 5 ms of work.
const DRAIN_MAX: usize = 16 * CHUNK;

/// The unread backlog above which all but the newest bytes are skipped. It equals the log's
/// capacity, so only lines that would soon be evicted anyway are lost.
const BACKLOG_MAX: u64 = 8 * 1024 * 1024;

/// Newest bytes kept when the backlog exceeds `BACKLOG_MAX`. Small enough that the gap notice is
/// not evicted immediately, even though short lines grow sixfold in the log.
const BACKLOG_KEPT: u64 = 512 * 1024;

/// Space is returned to the file system in steps of this many bytes. Punching a hole takes some 10
/// µs, and a file never takes more space than the backlog plus this.
const HOLE_PUNCH_STEP: u64 = 256 * 1024;

/// File system blocks are at most this large. Holes are punched on their boundaries.
const BLOCK: u64 = 4096;

#[derive(Debug)]
struct OutputFile {
    stream: Stream,
    file: File,
    /// The offset of the first byte that is not in the log yet.
    position: u64,
    /// Length of the unterminated line at `position`, which is not read again until it grows.
    partial: u64,
    /// The offset up to which the file is a hole.
    freed: u64,
}

/// Captures the stdout and stderr of one instance.
#[derive(Debug)]
pub(super) struct OutputCapture {
    component: ComponentName,
    instance: InstanceId,
    logs: Arc<LogStore>,
    outputs: [OutputFile; 2],
    /// File that persists the stdout and stderr read offsets, so that a restarted daemon does not
    /// log lines twice.
    positions: File,
}

/// Creates the files for standard output and error, to be handed to the instance.
pub(super) fn create(instance_dir: &InstanceDir) -> io::Result<(File, File)> {
    let open = |name: &str| {
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(instance_dir.log().join(name))
    };
    Ok((open("out")?, open("err")?))
}

impl OutputCapture {
    /// Opens an instance's output files, resuming at the stored read positions.
    pub(super) fn open(
        instance_dir: &InstanceDir,
        instance: &InstanceId,
        logs: Arc<LogStore>,
    ) -> io::Result<Self> {
        let positions = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(instance_dir.0.join("position"))?;

        let mut kept = [0; 16];
        // Start at offset 0 if the read fails, as it does for a new instance's empty offsets file.
        let kept = positions
            .read_exact_at(&mut kept, 0)
            .map(|()| kept)
            .unwrap_or_default();
        let (out, err) = kept.split_at(8);
        let position = |bytes: &[u8]| bytes.try_into().map_or(0, u64::from_le_bytes);

        let outputs = [
            OutputFile::open(
                &instance_dir.log().join("out"),
                Stream::Stdout,
                position(out),
            )?,
            OutputFile::open(
                &instance_dir.log().join("err"),
                Stream::Stderr,
                position(err),
            )?,
        ];

        Ok(Self {
            component: instance.component(),
            instance: instance.clone(),
            logs,
            outputs,
            positions,
        })
    }

    /// Whether there is output to copy. Does not wait for the disk, because the size of an open file
    /// is in memory.
    pub(super) fn is_behind(&self) -> bool {
        let is_behind = |output: &OutputFile| {
            let metadata = output.file.metadata();
            metadata.is_ok_and(|metadata| metadata.len() > output.position + output.partial)
        };
        self.outputs.iter().any(is_behind)
    }

    /// Copies the available output, including an unterminated line if the instance has exited
    /// (`last`). Returns whether more output remains.
    pub(super) fn drain(&mut self, last: bool) -> bool {
        let mut more = false;
        let before = [self.outputs[0].position, self.outputs[1].position];
        for output in &mut self.outputs {
            let read = output.drain(last, &mut |stream, texts| {
                let at = Clock::wall();
                let line = |text| Line {
                    at,
                    instance: self.instance.clone(),
                    stream,
                    text,
                };
                self.logs
                    .append(&self.component, texts.into_iter().map(line));
            });
            match read {
                Ok(rest) => more |= rest,
                Err(error) => {
                    tracing::warn!(
                        instance = %self.instance, error = &error as &dyn std::error::Error,
                        "cannot read the output of an instance"
                    );
                }
            }
        }

        let now = [self.outputs[0].position, self.outputs[1].position];
        if now != before {
            let bytes: Vec<u8> = now
                .iter()
                .flat_map(|position| position.to_le_bytes())
                .collect();
            // Ignore write errors: losing the read offsets only causes duplicate log lines after a
            // crash.
            _ = self.positions.write_all_at(&bytes, 0);
        }
        more
    }
}

impl OutputFile {
    fn open(path: &Path, stream: Stream, position: u64) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Self {
            stream,
            file,
            position,
            partial: 0,
            freed: position / BLOCK * BLOCK,
        })
    }

    /// Passes this stream's unread lines to `sink`. Returns whether more output remains.
    fn drain(
        &mut self,
        last: bool,
        sink: &mut impl FnMut(Stream, Vec<String>),
    ) -> io::Result<bool> {
        // Skip the backlog first: if it has filled the disk, no log lines can be written.
        self.skip_backlog(sink)?;

        let mut chunk = vec![0; CHUNK];
        let mut total = 0;
        self.partial = 0;
        loop {
            let count = self.file.read_at(&mut chunk, self.position)?;
            let is_at_end = count < chunk.len();
            let used = split_lines(&chunk[..count], last && is_at_end, |texts| {
                sink(self.stream, texts)
            });
            if used == 0 && !is_at_end {
                chunk = vec![0; LINE_MAX + 1];
                continue;
            }

            self.position += used as u64;
            total += used;
            self.punch_hole();

            if used == 0 || (is_at_end && !last) {
                self.partial = (count - used) as u64;
                return Ok(false);
            }
            if total >= DRAIN_MAX {
                return Ok(true);
            }
        }
    }

    /// Skips the older part of the output if it is written faster than it can be read, or was
    /// written while no daemon ran.
    fn skip_backlog(&mut self, sink: &mut impl FnMut(Stream, Vec<String>)) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        let backlog = length.saturating_sub(self.position);
        if backlog > BACKLOG_MAX {
            let skipped = backlog - BACKLOG_KEPT;
            self.position += skipped;
            self.punch_hole();
            sink(
                Stream::System,
                vec![format!(
                    "dropped {skipped} bytes of {}: the instance is logging faster than the logs \
                     can be stored",
                    self.stream
                )],
            );
        }
        Ok(())
    }

    /// Reclaims the disk space of consumed bytes by punching a hole.
    fn punch_hole(&mut self) {
        let end = self.position / BLOCK * BLOCK;
        if end < self.freed + HOLE_PUNCH_STEP {
            return;
        }

        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if fallocate(&self.file, flags, self.freed, end - self.freed).is_err() {
            // The file system does not support holes. The file is truncated once everything was
            // read; a line that is written at this moment may be lost.
            if self
                .file
                .metadata()
                .is_ok_and(|metadata| metadata.len() == self.position)
                && self.file.set_len(0).is_ok()
            {
                self.position = 0;
                self.freed = 0;
            }
            return;
        }

        self.freed = end;
    }
}

/// Passes complete lines to `sink` and returns the number of bytes consumed. An incomplete line is
/// left unread unless it exceeds `LINE_MAX` or `last` is set.
fn split_lines(bytes: &[u8], last: bool, sink: impl FnOnce(Vec<String>)) -> usize {
    let end = match memchr::memrchr(b'\n', bytes) {
        Some(at) => at + 1,
        // Do not split before a UTF-8 continuation byte.
        None if bytes.len() > LINE_MAX => (LINE_MAX - 3..=LINE_MAX)
            .rfind(|at| bytes[*at] & 0xc0 != 0x80)
            .unwrap_or(LINE_MAX),
        None if last => bytes.len(),
        None => return 0,
    };

    let whole = bytes[..end].strip_suffix(b"\n").unwrap_or(&bytes[..end]);
    if end > 0 {
        sink(
            whole
                .split(|byte| *byte == b'\n')
                .map(|line| String::from_utf8_lossy(line).into_owned())
                .collect(),
        );
    }
    end
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_line_is_copied_once_complete_and_a_partial_last_one_at_the_end() {
        let mut bench = Fixture::new();
        bench.write(b"one\ntw");
        assert_eq!(bench.drain(false), ["one"]);
        bench.write(b"o\nthree");
        assert_eq!(bench.drain(false), ["one", "two"]);
        assert_eq!(bench.drain(true), ["one", "two", "three"]);
    }

    #[test]
    fn a_restarted_reader_repeats_no_line() {
        let mut bench = Fixture::new();
        bench.write(b"one\ntwo\nthr");
        bench.drain(false);
        bench.capture = OutputCapture::open(
            &bench.instance_dir,
            &bench.instance,
            Arc::clone(&bench.logs),
        )
        .expect("a capture");
        bench.write(b"ee\n");
        assert_eq!(bench.drain(true), ["one", "two", "three"]);
    }

    #[test]
    fn the_disk_space_of_output_that_was_read_is_released() {
        let mut bench = Fixture::new();
        for _ in 0..40 {
            bench.write(
                "some line of forty characters, no more.\n"
                    .repeat(5000)
                    .as_bytes(),
            );
            while bench.capture.drain(false) {}
        }
        let used = bench.out.metadata().expect("its size").blocks() * 512;
        assert!(
            used < 2 * HOLE_PUNCH_STEP,
            "{used} bytes of 8 MB are still there"
        );
    }

    #[test]
    fn a_skipped_backlog_is_reported_in_the_log() {
        let mut bench = Fixture::new();
        bench.write("0123456789abcde\n".repeat(2 * 1024 * 1024).as_bytes());
        while bench.capture.drain(false) {}
        let lines = bench
            .logs
            .tail(&bench.instance.component(), 1_000_000, None);
        let gap = lines
            .iter()
            .find(|line| line.stream == Stream::System)
            .expect("a gap is told");
        assert!(
            gap.text.contains("the instance is logging faster"),
            "{gap:?}"
        );
    }

    #[test]
    fn a_long_line_written_in_parts_stays_whole() {
        let mut bench = Fixture::new();
        let half = "é".repeat(LINE_MAX / 4);
        for _ in 0..2 {
            bench.write(half.as_bytes());
            assert!(bench.capture.is_behind());
            assert!(bench.drain(false).is_empty() && !bench.capture.is_behind());
        }
        bench.write(format!("\n{half}").as_bytes());
        assert!(bench.drain(false) == [half.repeat(2)]);
        assert!(bench.drain(true) == [half.repeat(2), half]);
    }

    #[test]
    fn an_endless_line_is_split() {
        let mut bench = Fixture::new();
        bench.write(&vec![b'x'; LINE_MAX + 10]);
        assert_eq!(bench.drain(false).len(), 1);
        assert_eq!(
            bench.drain(true).iter().map(String::len).sum::<usize>(),
            LINE_MAX + 10
        );
    }

    struct Fixture {
        _dir: tempfile::TempDir,
        instance_dir: InstanceDir,
        instance: InstanceId,
        logs: Arc<LogStore>,
        out: File,
        capture: OutputCapture,
    }

    impl Fixture {
        fn new() -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            let instance: InstanceId = "api-1".parse().expect("an id");
            let instance_dir = InstanceDir(dir.path().join("api-1"));
            instance_dir.create(false, None).expect("a home");
            let (out, _) = create(&instance_dir).expect("files");
            let logs = Arc::new(LogStore::open(dir.path()).expect("a log store"));
            let capture = OutputCapture::open(&instance_dir, &instance, Arc::clone(&logs))
                .expect("a capture");
            Self {
                _dir: dir,
                instance_dir,
                instance,
                logs,
                out,
                capture,
            }
        }

        fn write(&mut self, bytes: &[u8]) {
            self.out.write_all(bytes).expect("written");
        }

        fn drain(&mut self, last: bool) -> Vec<String> {
            self.capture.drain(last);
            self.logs.last_lines(&self.instance, 1000)
        }
    }
}
