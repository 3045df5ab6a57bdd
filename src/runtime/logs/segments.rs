//! Log segment files. Line format: `<Unix ms> <o|e|s> <instance> <text>`.
//!
//! Lines are appended to the plain-text `NAME.log`, where a torn write affects only the last line.
//! When full, it is sealed into an immutable zstd segment in the directory `NAME`. Segment names
//! contain their time range, so searches can skip them.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use maelstrom_base::time::Wall;

use super::{Line, LogName, Stream};

/// Size in bytes at which the active segment is sealed: about 8,000 lines, which zstd compresses
/// 6:1 in 2 ms. Larger segments compress no better, and a search reads each segment in full.
pub(super) const SEGMENT_MAX: u64 = 1 << 20;

/// zstd compression level. On logs, level 3 is slower and no smaller.
const COMPRESSION_LEVEL: i32 = 1;

/// Maximum decompressed segment size in bytes. A segment that declares more is corrupt.
const UNPACKED_MAX: usize = 64 << 20;

/// A log's segment files. The active segment is opened on the first write.
#[derive(Debug)]
pub(super) struct Segments {
    current: PathBuf,
    sealed_dir: PathBuf,
    open: Option<File>,
}

/// An immutable, compressed log segment.
#[derive(Debug, Clone)]
pub(super) struct SealedSegment {
    pub(super) path: PathBuf,
    /// Sequence number, starting at 1.
    number: u64,
    /// The minimum and maximum timestamps. After a clock jump, they may not belong to the first and
    /// last lines.
    pub(super) times: (Wall, Wall),
    /// Cumulative node uptime when the segment was sealed.
    pub(super) sealed_at: Duration,
    pub(super) bytes: u64,
}

/// A log line borrowed from a segment's text.
#[derive(Debug, Clone, Copy)]
pub(super) struct RawLine<'a> {
    pub(super) at: Wall,
    pub(super) stream: Stream,
    pub(super) instance: &'a str,
    pub(super) text: &'a str,
}

/// Lists the logs in a directory, ignoring foreign files.
pub(super) fn list(dir: &Path) -> io::Result<Vec<LogName>> {
    let name =
        |entry: fs::DirEntry| LogName::parse(entry.file_name().to_str()?.strip_suffix(".log")?);
    let mut all: Vec<LogName> = fs::read_dir(dir)?.flatten().filter_map(name).collect();
    all.sort();
    Ok(all)
}

impl Segments {
    pub(super) fn new(dir: &Path, name: &LogName) -> Self {
        Self {
            current: dir.join(format!("{name}.log")),
            sealed_dir: dir.join(name.to_string()),
            open: None,
        }
    }

    /// The size of the current file in bytes.
    pub(super) fn current_bytes(&self) -> u64 {
        fs::metadata(&self.current).map_or(0, |metadata| metadata.len())
    }

    /// Writes all lines or none. If the current file is full, it is sealed first, and the oldest files
    /// beyond `max_bytes` are removed.
    pub(super) fn write(
        &mut self,
        lines: &[Line],
        uptime: Duration,
        max_bytes: u64,
    ) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(lines.iter().map(|line| line.text.len() + 96).sum());
        for line in lines {
            encode(line, &mut bytes);
        }

        let mut file = match self.open.take() {
            Some(open) => open,
            None => self.open_current()?,
        };
        let mut size = file.metadata()?.len();
        if size > 0 && size + bytes.len() as u64 > SEGMENT_MAX {
            self.seal(uptime)?;
            self.trim(max_bytes, |_| false);
            size = 0;
        }

        let written = file.write_all(&bytes);
        // Truncate after a failed write, since a partial line would merge with the next line. If
        // truncation also fails, the file is repaired when it is reopened.
        if written.is_ok() || file.set_len(size).is_ok() {
            self.open = Some(file);
        }
        written
    }

    /// Opens the current file. Cuts off a last line that was torn by a crash.
    fn open_current(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(0o600);
        let file = options.open(&self.current)?;

        let mut last = [b'\n'];
        if let Some(at) = file.metadata()?.len().checked_sub(1) {
            file.read_exact_at(&mut last, at)?;
        }
        if last != [b'\n'] {
            file.set_len(whole_lines(&fs::read(&self.current)?).len() as u64)?;
        }
        Ok(file)
    }

    /// Compresses the lines of the current file, and empties it. The file itself stays, because during an
    /// upgrade two daemons have it open.
    pub(super) fn seal(&self, uptime: Duration) -> io::Result<()> {
        self.compress(uptime)?;
        OpenOptions::new()
            .write(true)
            .open(&self.current)?
            .set_len(0)
    }

    fn compress(&self, uptime: Duration) -> io::Result<()> {
        let text = fs::read(&self.current)?;
        let times = decode(&text).map(|line| (line.at, line.at));
        let Some((first, last)) = times.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))) else {
            return Ok(());
        };

        // If all earlier segments were deleted, number this segment 2: readers detect a truncated
        // log by the absence of segment 1.
        let before = u64::from(self.sealed_dir.exists());
        let number = 1 + self.sealed().last().map_or(before, |last| last.number);
        let name = format!(
            "{number:010}-{}-{}-{}.zst",
            first.0,
            last.0,
            uptime.as_millis()
        );

        let unfinished = self.current.with_extension("tmp");
        let write = || {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o600);
            let mut file = options.open(&unfinished)?;
            file.write_all(&zstd::bulk::compress(
                whole_lines(&text),
                COMPRESSION_LEVEL,
            )?)?;

            // Sync first, or a power failure could lose previously durable lines.
            file.sync_data()?;
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.sealed_dir)?;
            fs::rename(&unfinished, self.sealed_dir.join(name))
        };
        write().inspect_err(|_| drop(fs::remove_file(&unfinished)))
    }

    /// The text of the current file. Empty if it cannot be read.
    pub(super) fn current(&self) -> Vec<u8> {
        fs::read(&self.current).unwrap_or_default()
    }

    /// The sealed files, oldest first.
    pub(super) fn sealed(&self) -> Vec<SealedSegment> {
        let entries = fs::read_dir(&self.sealed_dir)
            .into_iter()
            .flatten()
            .flatten();
        let mut all: Vec<SealedSegment> = entries
            .filter_map(|entry| SealedSegment::of(&entry))
            .collect();
        all.sort_by_key(|sealed| sealed.number);
        all
    }

    /// Whether older segments than `sealed` were deleted.
    pub(super) fn is_truncated(&self, sealed: &[SealedSegment]) -> bool {
        sealed
            .first()
            .map_or_else(|| self.sealed_dir.exists(), |oldest| oldest.number > 1)
    }

    /// Removes the oldest segments until none is expired and a full active segment fits within
    /// `max_bytes`. Returns the remaining ones.
    pub(super) fn trim(
        &self,
        max_bytes: u64,
        is_old: impl Fn(&SealedSegment) -> bool,
    ) -> Vec<SealedSegment> {
        let mut all = self.sealed();
        let mut bytes = SEGMENT_MAX + all.iter().map(|sealed| sealed.bytes).sum::<u64>();
        all.retain(|sealed| {
            let is_removed =
                (bytes > max_bytes || is_old(sealed)) && fs::remove_file(&sealed.path).is_ok();
            bytes -= if is_removed { sealed.bytes } else { 0 };
            !is_removed
        });
        all
    }

    /// Deletes the files of an empty log. The next sweep retries after an error.
    pub(super) fn delete(&mut self) {
        self.open = None;
        _ = fs::remove_dir(&self.sealed_dir);
        _ = fs::remove_file(&self.current);
    }
}

impl SealedSegment {
    fn of(entry: &fs::DirEntry) -> Option<Self> {
        let name = entry.file_name();
        let mut parts = name.to_str()?.strip_suffix(".zst")?.split('-');
        let mut next = || parts.next()?.parse::<u64>().ok();
        Some(Self {
            number: next()?,
            times: (Wall(next()?), Wall(next()?)),
            sealed_at: Duration::from_millis(next()?),
            bytes: entry.metadata().ok()?.len(),
            path: entry.path(),
        })
    }

    /// Reads and decompresses the segment.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        let compressed = fs::read(&self.path)?;
        let size = zstd::zstd_safe::get_frame_content_size(&compressed)
            .ok()
            .flatten()
            .and_then(|size| usize::try_from(size).ok());
        zstd::bulk::decompress(&compressed, size.unwrap_or(0).min(UNPACKED_MAX))
    }
}

/// Returns `text` up to its last line feed, dropping any partial line left by a crash.
fn whole_lines(text: &[u8]) -> &[u8] {
    &text[..memchr::memrchr(b'\n', text).map_or(0, |at| at + 1)]
}

fn encode(line: &Line, into: &mut Vec<u8>) {
    let tag = match line.stream {
        Stream::Stdout => 'o',
        Stream::Stderr => 'e',
        Stream::System => 's',
    };
    // Writing to a vector cannot fail.
    _ = write!(into, "{} {tag} {} ", line.at.0, line.instance.as_str());
    into.extend_from_slice(line.text.as_bytes());
    into.push(b'\n');
}

/// Parses a segment's lines, skipping malformed ones.
pub(super) fn decode(text: &[u8]) -> impl Iterator<Item = RawLine<'_>> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', text).filter_map(move |end| {
        let line = &text[std::mem::replace(&mut start, end + 1)..end];
        let mut parts = std::str::from_utf8(line).ok()?.splitn(4, ' ');
        Some(RawLine {
            at: Wall(parts.next()?.parse().ok()?),
            stream: match parts.next()? {
                "o" => Stream::Stdout,
                "e" => Stream::Stderr,
                "s" => Stream::System,
                _ => return None,
            },
            instance: parts.next()?,
            text: parts.next()?,
        })
    })
}
