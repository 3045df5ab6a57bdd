//! The position in a container's log. Docker numbers no lines, so their timestamps stand in.

use std::time::Duration;

use maelstrom_base::time::Wall;

use crate::logs::Stream;

/// More than Docker can write to a log, in bytes per millisecond.
const WRITE_RATE_MAX: u64 = 500_000;

/// Less than Docker sends while its reader falls behind by a whole file, in bytes.
const BACKLOG_MIN: usize = 64 << 10;

/// Resume cursor for one stream: all lines before `at`, and the first `seen` lines at `at`, are
/// stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct LogCursor {
    at: Wall,
    seen: usize,
}

/// Resume cursors for a container's stdout and stderr.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LogCursors([LogCursor; 2]);

impl LogCursors {
    pub(super) fn of(lines: impl Iterator<Item = (Stream, Wall)>) -> Self {
        let mut positions = Self::default();
        for (stream, at) in lines {
            positions.advance(stream, at);
        }
        positions
    }

    /// Records that a line is stored.
    pub(super) fn advance(&mut self, stream: Stream, at: Wall) {
        self.begin(stream, at);
        let cursor = &mut self.0[index(stream)];
        cursor.seen += usize::from(at == cursor.at);
    }

    /// Records that a line has begun but is not stored yet.
    pub(super) fn begin(&mut self, stream: Stream, at: Wall) {
        let cursor = &mut self.0[index(stream)];
        if at > cursor.at {
            *cursor = LogCursor { at, seen: 0 };
        }
    }

    /// Whether a read that starts with this line misses nothing.
    pub(super) fn is_past(&self, stream: Stream, at: Wall) -> bool {
        at < self.0[index(stream)].at && at < self.resume_from()
    }

    /// The time of the latest line.
    pub(super) fn latest(&self) -> Wall {
        self.0[0].at.max(self.0[1].at)
    }

    /// The time from which to reread. Includes a line that was incomplete when the stream broke.
    pub(super) fn resume_from(&self) -> Wall {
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

pub(super) fn index(stream: Stream) -> usize {
    usize::from(stream == Stream::Stderr)
}

/// Filters out already stored lines when output is reread.
#[derive(Debug)]
pub(super) struct DuplicateFilter {
    until: LogCursors,
    passed: [usize; 2],
}

impl DuplicateFilter {
    pub(super) fn new(until: LogCursors) -> Self {
        Self {
            until,
            passed: [0; 2],
        }
    }

    pub(super) fn is_known(&mut self, stream: Stream, at: Wall) -> bool {
        let until = self.until.0[index(stream)];
        let passed = &mut self.passed[index(stream)];
        if at == until.at && *passed < until.seen {
            *passed += 1;
            return true;
        }
        at < until.at
    }
}

/// Notices where a followed log may have skipped lines. At the end of a file, Docker goes on with the
/// newest one, and tells only its own log if there were others in between.
#[derive(Debug)]
pub(super) struct SkipDetector {
    /// Docker opens all files that exist at this time, and so skips none of them.
    opened: Wall,
    /// The least time in which a file can fill up.
    fill_time: Duration,
    /// When the previous message was written, and when it was received.
    previous: (Wall, Wall),
    /// The bytes received since the reader last had to wait for a message.
    backlog: usize,
}

impl SkipDetector {
    pub(super) fn new(opened: Wall, file_bytes: u64) -> Self {
        Self {
            opened,
            fill_time: Duration::from_millis(file_bytes / WRITE_RATE_MAX),
            previous: (Wall(0), Wall(0)),
            backlog: 0,
        }
    }

    /// Whether a file may lie between the previous message and one that was written `at`.
    pub(super) fn may_skip(&mut self, at: Wall, bytes: usize, received: Wall) -> bool {
        let (written_before, received_before) =
            std::mem::replace(&mut self.previous, (at, received));
        self.backlog = if at <= received_before {
            self.backlog + bytes
        } else {
            0
        };
        self.backlog >= BACKLOG_MIN && at > self.opened && at.since(written_before) > self.fill_time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_pause_in_a_backlog_may_be_a_skipped_file() {
        let after_burst = |opened, received, next| {
            let mut detector = SkipDetector::new(Wall(opened), 100_000_000);
            for _ in 0..1000 {
                assert!(!detector.may_skip(Wall(1000), 100, Wall(received)));
            }
            detector.may_skip(Wall(next), 100, Wall(received.max(next)))
        };

        assert!(after_burst(0, 5000, 3000));
        assert!(!after_burst(0, 5000, 1100), "too short to fill a file");
        assert!(!after_burst(0, 1010, 3000), "the reader had caught up");
        assert!(!after_burst(4000, 5000, 3000), "Docker has all files open");
    }

    #[test]
    fn reading_resumes_at_an_incomplete_line() {
        let mut position = LogCursors::of([(Stream::Stderr, Wall(9000))].into_iter());
        position.begin(Stream::Stdout, Wall(5));
        assert_eq!(position.resume_from(), Wall(5));
        position.advance(Stream::Stdout, Wall(5));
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
            let mut duplicates = DuplicateFilter::new(LogCursors::of(all[..known].iter().copied()));
            let new = all
                .into_iter()
                .filter(|(stream, at)| !duplicates.is_known(*stream, *at));
            assert_eq!(new.collect::<Vec<_>>(), all[known..], "{known} known");
        }
    }
}
