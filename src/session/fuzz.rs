//! The fuzzing harness for the frames of a session.

use bytes::BytesMut;

use crate::{Frame, MalformedFrame};

/// A session decodes to the same frames however its bytes are split into reads.
pub fn frames(data: &[u8]) {
    assert_eq!(decode(data, 1), decode(data, usize::MAX));
}

/// Decodes a session that arrives in reads of `size` bytes. Every frame must round-trip.
fn decode(data: &[u8], size: usize) -> Result<Vec<Frame>, MalformedFrame> {
    let mut received = BytesMut::new();
    let mut frames = Vec::new();
    for chunk in data.chunks(size) {
        received.extend_from_slice(chunk);
        while let Some(frame) = Frame::take(&mut received)? {
            let again = Frame::take(&mut frame.encode().as_slice().into());
            assert_eq!(again, Ok(Some(frame.clone())));
            frames.push(frame);
        }
    }
    Ok(frames)
}
