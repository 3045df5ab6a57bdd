//! The log of the instance: whatever the supervisor writes to its own standard output and error.

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::BorrowedFd;
use rustix::io::Errno;

/// stdout or stderr. The values match Docker's stream frame types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout = 1,
    Stderr = 2,
}

/// Writes to the log unbuffered. Blocks on a full pipe, so the instance sees the same backpressure
/// as without a supervisor.
pub(super) fn write(stream: Stream, mut bytes: &[u8]) {
    let file: BorrowedFd<'_> = match stream {
        Stream::Stdout => rustix::stdio::stdout(),
        Stream::Stderr => rustix::stdio::stderr(),
    };
    while !bytes.is_empty() {
        match rustix::io::write(file, bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => {
                // Wait until the descriptor is writable: another process has made it non-blocking.
                _ = poll(&mut [PollFd::new(&file, PollFlags::OUT)], None);
            }
            // Drop the output on any other error, such as a broken pipe or full disk.
            Err(_) => return,
        }
    }
}

/// Logs a supervisor message.
pub(super) fn note(text: &str) {
    write(Stream::Stderr, note_line(text).as_bytes());
}

/// Formats a supervisor message as a log line, as [`note`] writes it.
pub(super) fn note_line(text: &str) -> String {
    format!("maelstrom-supervisor: {text}\n")
}
