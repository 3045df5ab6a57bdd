//! The log of a function and its extensions: their output, and the lines that AWS writes for each
//! event.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use crate::log::{self, Stream};
use crate::process::{CHUNK, DRAIN_CHUNKS_MAX, OutputPipes};
use crate::tail::TailBuffer;

use super::telemetry::{LogSource, Telemetry};

/// Maximum log tail returned to callers, in bytes, as on AWS.
const TAIL_MAX: usize = 4096;

/// The longest line that the node's log store keeps whole, in bytes.
const LINE_MAX: usize = 1 << 20;

/// The instance's log and its telemetry subscribers.
#[derive(Debug)]
pub(super) struct FunctionLog {
    pub(super) telemetry: Telemetry,
    tail: RefCell<TailBuffer>,
}

impl Default for FunctionLog {
    fn default() -> Self {
        Self {
            telemetry: Telemetry::default(),
            tail: RefCell::new(TailBuffer::new(TAIL_MAX)),
        }
    }
}

impl FunctionLog {
    /// Appends text to the function's log. All output goes to stdout, to preserve line order.
    pub(super) fn write(&self, text: &[u8]) {
        log::write(Stream::Stdout, text);
        self.tail.borrow_mut().push(text);
    }

    pub(super) fn start(&self, id: &str) {
        self.take_tail();
        let line = format!("START RequestId: {id} Version: $LATEST\n");
        self.write(line.as_bytes());
    }

    /// Takes the log tail of the latest invocation.
    pub(super) fn take_tail(&self) -> Bytes {
        self.tail.borrow_mut().take()
    }
}

/// Copies the output of one process.
#[derive(Debug)]
pub(super) struct ProcessLog {
    outputs: OutputPipes,
    source: LogSource,
    log: Rc<FunctionLog>,
    /// Per stream, whether the last byte was a carriage return.
    after_return: [Cell<bool>; 2],
    /// Per stream, whether the last line is unterminated.
    is_open: [Cell<bool>; 2],
    /// Per stream, the start of a line that spans several reads.
    partial: [RefCell<Vec<u8>>; 2],
}

impl ProcessLog {
    pub(super) fn new(outputs: OutputPipes, source: LogSource, log: Rc<FunctionLog>) -> Self {
        Self {
            outputs,
            source,
            log,
            after_return: Default::default(),
            is_open: Default::default(),
            partial: Default::default(),
        }
    }

    /// Copies output until canceled.
    pub(super) async fn copy(&self) {
        let mut buffer = vec![0; CHUNK];
        loop {
            let (stream, count) = self.outputs.next(&mut buffer).await;
            self.write(stream, &buffer[..count]);
        }
    }

    /// Flushes pending output to preserve ordering, and terminates partial lines, which Python's
    /// client leaves after errors.
    pub(super) fn catch_up(&self) {
        let mut buffer = [0; CHUNK];
        for _ in 0..DRAIN_CHUNKS_MAX {
            let Some((stream, count)) = self.outputs.rest(&mut buffer) else {
                break;
            };
            self.write(stream, &buffer[..count]);
        }

        for stream in [Stream::Stdout, Stream::Stderr] {
            if self.is_open[index(stream)].get() {
                self.write(stream, b"\n");
            }
        }
    }

    fn write(&self, stream: Stream, bytes: &[u8]) {
        let text = normalize_newlines(bytes, &self.after_return[index(stream)]);
        if let Some(last) = text.last() {
            self.is_open[index(stream)].set(*last != b'\n');
        }

        let partial = &mut self.partial[index(stream)].borrow_mut();
        let text = whole_lines(partial, text, bytes.len() == CHUNK);
        if text.is_empty() {
            return;
        }
        self.log.write(&text);
        self.log.telemetry.lines(self.source, &text);
    }
}

fn index(stream: Stream) -> usize {
    usize::from(stream == Stream::Stderr)
}

/// Returns the text that can be written. A line that a full read cut off is held in `partial` until
/// it ends, because output of the other stream would otherwise land inside it.
fn whole_lines(partial: &mut Vec<u8>, text: Vec<u8>, is_full_read: bool) -> Vec<u8> {
    if partial.is_empty() && !is_full_read {
        return text;
    }

    let end = match text.iter().rposition(|byte| *byte == b'\n') {
        Some(at) => partial.len() + at + 1,
        None if partial.len() >= LINE_MAX => partial.len(),
        None => {
            partial.extend(text);
            return Vec::new();
        }
    };

    partial.extend(text);
    let rest = partial.split_off(end);
    std::mem::replace(partial, rest)
}

/// Normalizes CR and CRLF to LF. Python's client separates stack trace lines with CR.
fn normalize_newlines(bytes: &[u8], after_return: &Cell<bool>) -> Vec<u8> {
    let mut text = Vec::with_capacity(bytes.len());
    for byte in bytes {
        let is_same_end = after_return.replace(*byte == b'\r') && *byte == b'\n';
        if !is_same_end {
            text.push(if *byte == b'\r' { b'\n' } else { *byte });
        }
    }
    text
}

/// Contents of an invocation's `REPORT` log line.
#[derive(Debug)]
pub(super) struct InvocationReport<'a> {
    pub(super) id: &'a str,
    pub(super) duration: Duration,
    pub(super) memory_size: u32,
    pub(super) memory_used: u64,
    /// Init duration, on the first invocation only.
    pub(super) init: Option<Duration>,
    pub(super) status: &'a str,
}

impl InvocationReport<'_> {
    pub(super) fn lines(&self) -> String {
        let Self {
            id,
            memory_size,
            memory_used,
            ..
        } = self;
        let ms = self.duration.as_secs_f64() * 1000.0;
        let mut text = format!(
            "END RequestId: {id}\n\
             REPORT RequestId: {id}\tDuration: {ms:.2} ms\tBilled Duration: {} ms\t\
             Memory Size: {memory_size} MB\tMax Memory Used: {memory_used} MB\t",
            ms.ceil(),
        );

        if let Some(init) = self.init {
            text += &format!("Init Duration: {:.2} ms\t", init.as_secs_f64() * 1000.0);
        }
        if self.status != "success" {
            text += &format!("Status: {}\t", self.status);
        }
        text.push('\n');
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cr_and_crlf_each_end_one_line() {
        let after_return = Cell::new(false);
        let text = normalize_newlines(b"Error\r  File\r\nnext\r", &after_return);
        assert_eq!(text, b"Error\n  File\nnext\n");
        assert_eq!(normalize_newlines(b"\n\nend", &after_return), b"\nend");
    }

    #[test]
    fn a_line_that_spans_reads_is_written_at_once() {
        let mut partial = Vec::new();
        let mut write = |text: &[u8], is_full| whole_lines(&mut partial, text.to_vec(), is_full);
        assert_eq!(write(b"one\nt", true), b"one\n");
        assert_eq!(write(b"w", false), b"");
        assert_eq!(write(b"o\n", false), b"two\n");
        assert_eq!(write(b"prompt", false), b"prompt");
        assert_eq!(write(&vec![b'x'; LINE_MAX], true), b"");
        assert_eq!(write(b"x", true).len(), LINE_MAX);
    }

    #[test]
    fn report_matches_aws_format() {
        let report = InvocationReport {
            id: "7",
            duration: Duration::from_micros(1234),
            memory_size: 128,
            memory_used: 40,
            init: Some(Duration::from_millis(100)),
            status: "timeout",
        };
        assert_eq!(
            report.lines(),
            "END RequestId: 7\nREPORT RequestId: 7\tDuration: 1.23 ms\tBilled Duration: 2 ms\t\
             Memory Size: 128 MB\tMax Memory Used: 40 MB\tInit Duration: 100.00 ms\t\
             Status: timeout\t\n"
        );
    }
}
