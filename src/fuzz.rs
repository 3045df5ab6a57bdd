//! The targets of `scripts/fuzz`. Each one panics if an input violates a property.
//!
//! The harnesses are in `fuzz` modules next to the private parsers that they call, where the lint
//! tier compiles them. If a target has several harnesses, the first input byte selects one.

use bytes::BytesMut;

use crate::model::session::{Frame, MalformedFrame};
use crate::{compose, daemon, gossip, proxy, runtime, supervisor};

/// Request paths, against the routing table and models of the ways in which servers resolve them.
pub fn paths(data: &[u8]) {
    proxy::ingress::fuzz::path(data);
}

/// Bytes from HTTP clients: the PROXY protocol, request heads, forwarding headers and cookies.
pub fn ingress(data: &[u8]) {
    proxy::ingress::fuzz::preamble(data);
    proxy::ingress::fuzz::head(data);
}

/// Bytes from instances: exec sessions, socket holder messages and function results.
pub fn instance(data: &[u8]) {
    match data {
        [b's', rest @ ..] => assert_eq!(session(rest, 1), session(rest, usize::MAX)),
        [b'h', rest @ ..] => daemon::fuzz_mesh::socket_holder(rest),
        _ => supervisor::fuzz::result(data),
    }
}

/// Compose files, `.env` files and `docker save` archives.
pub fn compose(data: &[u8]) {
    let result = match data {
        [b'$', rest @ ..] => return compose::fuzz::env_file(&String::from_utf8_lossy(rest)),
        [b'@', rest @ ..] => compose::fuzz::image(rest),
        _ => compose::fuzz::project(data),
    };
    result.expect("the temporary directory is writable");
}

/// Sequences of membership datagrams.
pub fn gossip(data: &[u8]) {
    gossip::fuzz::datagrams(data);
}

/// Archives from containers: volume seeds, volume moves and `maelctl cp`.
pub fn archive(data: &[u8]) {
    runtime::volume::fuzz::archive(data).expect("the temporary directory is writable");
}

/// Decodes an exec session that arrives in reads of `size` bytes. Every frame must round-trip.
fn session(data: &[u8], size: usize) -> Result<Vec<Frame>, MalformedFrame> {
    let (mut received, mut frames) = (BytesMut::new(), Vec::new());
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
