//! Length-prefixed framing for TCP connections tunneled between nodes.
//!
//! Peer streams, direct or relayed, do not distinguish a clean close from a failure. A zero-length
//! chunk therefore marks EOF; a stream that ends without one was reset.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::proxy::PeerStream;

/// Size of the length prefix in bytes.
const LENGTH_PREFIX_LEN: usize = 4;

/// A peer stream with length-prefixed framing. After a partial write, the next write must start
/// with the remaining bytes.
#[derive(Debug)]
pub(in crate::proxy) struct Framed {
    peer: PeerStream,
    sent: ChunkProgress,
    received: ChunkProgress,
}

/// State of the in-flight chunk in one direction.
#[derive(Debug, Default)]
struct ChunkProgress {
    head: [u8; LENGTH_PREFIX_LEN],
    /// Number of header bytes transferred. `left` counts the remaining payload bytes.
    passed: usize,
    left: usize,
}

impl Framed {
    pub(in crate::proxy) fn new(peer: PeerStream) -> Self {
        let (sent, received) = Default::default();
        Self {
            peer,
            sent,
            received,
        }
    }

    /// Writes the header for a chunk of `length`, unless a chunk is in progress.
    fn poll_head(&mut self, cx: &mut Context<'_>, length: usize) -> Poll<io::Result<()>> {
        let chunk = &mut self.sent;
        if chunk.passed == 0 {
            let length = u32::try_from(length).unwrap_or(u32::MAX);
            (chunk.head, chunk.left) = (length.to_be_bytes(), length as usize);
        }
        while chunk.passed < LENGTH_PREFIX_LEN {
            let rest = &chunk.head[chunk.passed..];
            chunk.passed += ready!(Pin::new(&mut self.peer.send).poll_write(cx, rest))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Framed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Pin::new(&mut self.peer.send).poll_write(cx, bytes);
        }
        ready!(self.poll_head(cx, bytes.len()))?;
        let bytes = &bytes[..bytes.len().min(self.sent.left)];
        let written = ready!(Pin::new(&mut self.peer.send).poll_write(cx, bytes))?;
        self.sent.left -= written;
        if self.sent.left == 0 {
            self.sent.passed = 0;
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.peer.send).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_head(cx, 0))?;
        Pin::new(&mut self.peer.send).poll_shutdown(cx)
    }
}

impl AsyncRead for Framed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { peer, received, .. } = &mut *self;
        let mut read = |into: &mut [u8]| {
            let mut into = ReadBuf::new(into);
            ready!(Pin::new(&mut peer.receive).poll_read(cx, &mut into))?;
            Poll::Ready(match into.filled().len() {
                0 => Err(io::Error::from(io::ErrorKind::ConnectionReset)),
                count => Ok(count),
            })
        };
        while received.passed < LENGTH_PREFIX_LEN {
            received.passed += ready!(read(&mut received.head[received.passed..]))?;
            received.left = u32::from_be_bytes(received.head) as usize;
        }
        let wanted = received.left.min(buffer.remaining());
        if wanted > 0 {
            let count = ready!(read(buffer.initialize_unfilled_to(wanted)))?;
            buffer.advance(count);
            received.left -= count;
            if received.left == 0 {
                received.passed = 0;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};

    use super::*;

    fn framed(stream: DuplexStream) -> Framed {
        let (receive, send) = split(stream);
        let (receive, send) = (Box::new(receive), Box::new(send));
        Framed::new(PeerStream { send, receive })
    }

    #[tokio::test]
    async fn a_stream_that_was_not_shut_down_ends_with_an_error_after_all_its_bytes() {
        for is_shut_down in [true, false] {
            let (near, far) = duplex(3);
            let send = async move {
                let mut near = framed(near);
                for chunk in ["one ", "and another one"] {
                    near.write_all(chunk.as_bytes()).await.expect("room");
                }
                if is_shut_down {
                    near.shutdown().await.expect("a shutdown");
                }
            };
            let (mut far, mut got) = (framed(far), Vec::new());
            let ((), read) = tokio::join!(send, far.read_to_end(&mut got));
            assert_eq!(got, b"one and another one");
            assert_eq!(read.is_ok(), is_shut_down);
        }
    }
}
