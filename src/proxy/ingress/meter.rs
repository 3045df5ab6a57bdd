//! Estimates the memory that hyper holds for what a connection has sent, which no request shows: heads
//! that are not finished, and bodies that nobody has read yet.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http_body::Frame;
use maelstrom_io::connections::{Admitted, ConnectionSlot};
use parking_lot::Mutex;

use super::stream::PREFACE;

/// Frame types and flags of HTTP/2 (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// The memory of decoded header fields, as a multiple of the size that HTTP/2 limits.
const DECODED_FACTOR: usize = 4;

/// The size of the read buffer that a DATA frame keeps allocated, however small the frame is.
const BUFFER_BYTES: usize = 16 << 10;

/// The number of DATA frames of an HTTP/2 connection that have arrived and were not read yet.
#[derive(Debug, Default)]
pub(crate) struct Unread(AtomicUsize);

impl Unread {
    /// Records that a request's body has yielded `frame`.
    pub(crate) fn consume(&self, frame: &Frame<Bytes>) {
        if frame.data_ref().is_some_and(|data| !data.is_empty()) {
            let rest = |unread: usize| unread.checked_sub(1);
            _ = self
                .0
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, rest);
        }
    }
}

/// Charges the memory of one connection to its client.
#[derive(Debug)]
pub(super) struct Meter {
    admitted: Admitted,
    /// A trusted proxy is not charged, because closing its connection would abort the requests of
    /// other clients.
    is_charged: bool,
    head_max: usize,
    pub(super) unread: Arc<Unread>,
    state: Mutex<(Vec<ConnectionSlot>, Frames)>,
}

impl Meter {
    pub(super) fn new(admitted: Admitted, is_charged: bool, head_max: usize) -> Arc<Self> {
        Arc::new(Self {
            admitted,
            is_charged,
            head_max,
            unread: Arc::default(),
            state: Mutex::default(),
        })
    }

    /// Takes slots for `bytes` that a request needs while it is in progress.
    pub(super) fn charge_request(&self, bytes: usize) -> Option<Arc<[ConnectionSlot]>> {
        let mut slots = Vec::new();
        self.hold(&mut slots, bytes);
        (!slots.is_empty()).then(|| slots.into())
    }

    /// Records that the buffers of an HTTP/1 connection have grown to `bytes`. They never shrink.
    pub(super) fn grow(&self, bytes: usize) {
        self.hold(&mut self.state.lock().0, bytes);
    }

    /// Whether an HTTP/1 connection should end with its response, to free its buffers.
    pub(super) fn should_end(&self) -> bool {
        !self.state.lock().0.is_empty() && self.is_memory_scarce()
    }

    pub(super) fn is_memory_scarce(&self) -> bool {
        self.is_charged && self.admitted.is_memory_scarce()
    }

    /// Records the next bytes of an HTTP/2 connection.
    pub(super) fn read_frames(&self, bytes: &[u8]) {
        let (slots, frames) = &mut *self.state.lock();
        let new = frames.read(bytes);
        let before = self.unread.0.fetch_add(new, Ordering::Relaxed);
        if before == 0 {
            frames.backlog = 0;
        }
        frames.backlog += bytes.len();

        let bodies = frames.backlog.min((before + new) * BUFFER_BYTES);
        let decoded = usize::from(frames.is_split) * DECODED_FACTOR * self.head_max;
        self.hold(slots, bodies + decoded);
    }

    /// Lowers the charge of an HTTP/2 connection to what is still unread. Without requests that is
    /// nothing, which forgives the frames that hyper discarded because their stream was reset.
    pub(super) fn refresh(&self) {
        if self.admitted.activity.active.load(Ordering::Acquire) == 0 {
            self.unread.0.store(0, Ordering::Relaxed);
        }
        self.read_frames(&[]);
    }

    /// The number of the HTTP/2 header block that has begun to arrive, if any.
    pub(super) fn unfinished_head(&self) -> Option<u64> {
        let frames = &self.state.lock().1;
        (frames.is_split || (frames.kind() == HEADERS && frames.left > 0)).then_some(frames.heads)
    }

    fn hold(&self, slots: &mut Vec<ConnectionSlot>, bytes: usize) {
        if self.is_charged {
            self.admitted.hold(slots, bytes);
        }
    }
}

/// Follows the frame boundaries in what an HTTP/2 client sends.
#[derive(Debug)]
struct Frames {
    /// The header of the current frame, of which `filled` bytes have arrived if `left` is zero.
    header: [u8; 9],
    filled: usize,
    /// The bytes until the next frame.
    left: usize,
    /// The number of header blocks that have begun.
    heads: u64,
    /// Whether a header block of several frames is unfinished. Its fields are decoded as they arrive.
    is_split: bool,
    /// The bytes that have arrived since no DATA frame was unread.
    backlog: usize,
}

impl Default for Frames {
    fn default() -> Self {
        Self {
            // The preface is skipped like a frame of an unknown type.
            header: [u8::MAX; 9],
            filled: 0,
            left: PREFACE.len(),
            heads: 0,
            is_split: false,
            backlog: 0,
        }
    }
}

impl Frames {
    fn kind(&self) -> u8 {
        self.header[3]
    }

    /// Returns the number of DATA frames with a payload that begin in these bytes.
    fn read(&mut self, mut bytes: &[u8]) -> usize {
        let mut data = 0;
        while let [first, rest @ ..] = bytes {
            if self.left > 0 {
                let count = self.left.min(bytes.len());
                self.left -= count;
                bytes = &bytes[count..];
            } else {
                self.header[self.filled] = *first;
                self.filled = (self.filled + 1) % self.header.len();
                bytes = rest;
                if self.filled == 0 {
                    let [high, middle, low, ..] = self.header.map(usize::from);
                    self.left = high << 16 | middle << 8 | low;
                    data += usize::from(self.kind() == DATA && self.left > 0);
                    self.heads += u64::from(self.kind() == HEADERS);
                }
            }

            let is_frame_over = self.left == 0 && self.filled == 0;
            if is_frame_over && matches!(self.kind(), HEADERS | CONTINUATION) {
                self.is_split = self.header[4] & END_HEADERS == 0;
            }
        }
        data
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::rng::Rng;

    use super::*;

    fn frame(kind: u8, flags: u8, length: u16) -> Vec<u8> {
        let [middle, low] = length.to_be_bytes();
        let mut frame = vec![0, middle, low, kind, flags, 0, 0, 0, 1];
        frame.resize(frame.len() + usize::from(length), HEADERS);
        frame
    }

    #[test]
    fn frames_are_followed_however_they_are_cut_into_reads() {
        for seed in 0..200 {
            let mut rng = Rng::from_seed(seed);
            let mut bytes = PREFACE.to_vec();
            let (mut data, mut heads, mut is_split) = (0, 0, false);
            for _ in 0..rng.below(12) {
                let length = [0, 1, 9, 300][rng.below(4) as usize];
                let kind = match rng.below(3) {
                    _ if is_split => CONTINUATION,
                    0 => DATA,
                    1 => HEADERS,
                    _ => 6,
                };
                let flags = END_HEADERS * rng.below(2) as u8;
                data += usize::from(kind == DATA && length > 0);
                heads += u64::from(kind == HEADERS);
                is_split = matches!(kind, HEADERS | CONTINUATION) && flags == 0;
                bytes.extend(frame(kind, flags, length));
            }
            let mut frames = Frames::default();
            let reads = bytes.chunks(1 + rng.below(40) as usize);
            let found: usize = reads.map(|read| frames.read(read)).sum();
            assert_eq!(
                (found, frames.heads, frames.is_split, frames.left),
                (data, heads, is_split, 0),
                "seed {seed}"
            );
        }
    }
}
