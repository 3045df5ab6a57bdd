//! Fuzz harness for the messages that nodes exchange on streams.

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::codec::Decoder as _;

use super::codec::{self, Envelope, MESSAGE_MAX};
use super::stream::StreamRequest;
use crate::base::wire;
use crate::crdt::Register;
use crate::node::NodeResponse;
use crate::proxy::hop::wire::{Frame, FrameDecoder, RequestHead, ResponseHead};

/// Whatever decodes also round-trips, and framing does not depend on the size of reads. The first
/// byte selects the type of message.
pub(crate) fn message(data: &[u8]) {
    let [kind, data @ ..] = data else { return };
    let (bytes, mut encoded) = (Bytes::copy_from_slice(data), BytesMut::new());
    match kind {
        b'e' => round_trip::<Envelope>(data),
        b'n' => round_trip::<Option<NodeResponse>>(data),
        b's' => round_trip::<StreamRequest>(data),
        b'j' => _ = codec::decode::<Result<(), super::RpcError>>(data),
        b'g' => {
            if let Ok(register) = Register::decode(data) {
                let encoded = register.encode().expect("encodes");
                let again = Register::decode(&encoded).expect("decodes again");
                assert_eq!(again.encode().ok(), Some(encoded));
            }
        }
        b'q' => {
            if let Ok(head) = RequestHead::get(bytes) {
                head.put(&mut encoded);
                assert_eq!(RequestHead::get(head_of(encoded)).ok(), Some(head));
            }
        }
        b'r' => {
            if let Ok(Ok(head)) = ResponseHead::get(bytes) {
                head.put(&mut encoded);
                let again = ResponseHead::get(head_of(encoded)).expect("decodes again");
                assert_eq!(again.ok(), Some(head));
            }
        }
        _ => assert_eq!(frames(data, 3), frames(data, usize::MAX)),
    }
}

fn round_trip<T: Serialize + DeserializeOwned>(data: &[u8]) {
    let canonical = |bytes: &[u8]| wire::encode(&wire::decode::<T, MESSAGE_MAX>(bytes)?);
    if let Ok(first) = canonical(data) {
        assert_eq!(canonical(&first), Ok(first));
    }
}

fn head_of(mut frame: BytesMut) -> Bytes {
    let Ok(Some(Frame::Head(head))) = FrameDecoder.decode(&mut frame) else {
        panic!("not a head frame");
    };
    head
}

/// Decodes a stream that arrives in reads of `size` bytes.
fn frames(data: &[u8], size: usize) -> Option<Vec<String>> {
    let (mut received, mut frames) = (BytesMut::new(), Vec::new());
    for chunk in data.chunks(size) {
        received.extend_from_slice(chunk);
        while let Some(frame) = FrameDecoder.decode(&mut received).ok()? {
            frames.push(format!("{frame:?}"));
        }
    }
    Some(frames)
}
