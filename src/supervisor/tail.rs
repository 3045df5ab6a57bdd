//! Bounded buffer that retains the tail of an output stream.

use bytes::Bytes;

/// The last bytes of an output.
#[derive(Debug)]
pub(super) struct TailBuffer {
    bytes: Vec<u8>,
    max: usize,
    is_truncated: bool,
}

impl TailBuffer {
    pub(super) fn new(max: usize) -> Self {
        Self {
            bytes: Vec::new(),
            max,
            is_truncated: false,
        }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        // Trim lazily to amortize the copy.
        if self.bytes.len() > self.max.saturating_mul(2) {
            self.cut();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    fn cut(&mut self) {
        let excess = self.bytes.len().saturating_sub(self.max);
        self.is_truncated |= excess > 0;
        self.bytes.drain(..excess);
    }

    /// Takes the tail, aligned to a UTF-8 character boundary.
    pub(super) fn take(&mut self) -> Bytes {
        self.cut();
        let bytes = Bytes::from(std::mem::take(&mut self.bytes));
        let is_inside = |byte: &&u8| **byte & 0b1100_0000 == 0b1000_0000;
        let inside = bytes.iter().take(3).take_while(is_inside).count();
        bytes.slice(if self.is_truncated { inside } else { 0 }..)
    }

    /// Takes the tail, dropping a truncated first line unless it is the only one.
    pub(super) fn take_lines(&mut self) -> Bytes {
        let bytes = self.take();
        let first = bytes.iter().position(|byte| *byte == b'\n');
        match first {
            Some(end) if self.is_truncated && end + 1 < bytes.len() => bytes.slice(end + 1..),
            _ => bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_starts_at_character_or_line_boundary() {
        let mut tail = TailBuffer::new(8);
        tail.push("one\ntwo\n".as_bytes());
        assert_eq!(tail.take_lines(), "one\ntwo\n");
        tail.push("one\ntwo\nthree".as_bytes());
        assert_eq!(tail.take_lines(), "three");
        let mut tail = TailBuffer::new(4);
        tail.push("€€".as_bytes());
        assert_eq!(tail.take(), "€");
        let mut tail = TailBuffer::new(4);
        tail.push(&[0x80; 4]);
        assert_eq!(tail.take(), [0x80; 4].as_slice());
    }
}
