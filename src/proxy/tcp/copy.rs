//! Bidirectional stream copy. Uses a thread-local buffer and retains only unwritten bytes, so idle
//! connections hold no buffer.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// Maximum read size in bytes (one loopback segment). Bounds buffering for a slow reader.
pub(super) const CHUNK: usize = 64 * 1024;

/// Liveness check interval for half-closed connections. The closed side is no longer read, so its
/// failure would otherwise go undetected.
const HALF_CLOSED_CHECK: Duration = Duration::from_secs(5);

thread_local! {
    pub(super) static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; CHUNK].into());
}

/// Periodically checks a socket that is no longer read.
#[derive(Default)]
pub(super) struct HalfCloseCheck(Option<Pin<Box<Sleep>>>);

impl HalfCloseCheck {
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let timer = || Box::pin(sleep(HALF_CLOSED_CHECK));
        while self
            .0
            .get_or_insert_with(timer)
            .as_mut()
            .poll(cx)
            .is_ready()
        {
            self.0 = None;
            // An empty write sends nothing, and fails if the connection is dead.
            _ = Pin::new(&mut *socket).poll_write(cx, &[])?;
        }
        Ok(())
    }
}

/// The progress of a copy between two local sockets.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LocalCopy {
    up: CopyHalf,
    down: CopyHalf,
}

impl LocalCopy {
    /// `preamble` is sent to the server before the client's bytes.
    pub(crate) fn new(preamble: &[u8]) -> Self {
        let mut copy = Self::default();
        copy.up.rest = Bytes::copy_from_slice(preamble);
        copy
    }

    /// Copies until both directions are closed, propagating half-closes. Cancel safe.
    ///
    /// # Errors
    /// One side was reset or is unreachable.
    pub(crate) async fn run(
        &mut self,
        mut client: impl AsyncRead + AsyncWrite + Unpin,
        mut server: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let Self { up, down } = self;
        let mut check = HalfCloseCheck::default();
        poll_fn(|cx| {
            _ = up.poll(cx, &mut client, &mut server)?;
            _ = down.poll(cx, &mut server, &mut client)?;
            if up.is_done && down.is_done {
                return Poll::Ready(Ok(()));
            } else if up.is_done && up.has_read_all {
                check.poll(cx, &mut client)?;
            } else if down.is_done && down.has_read_all {
                check.poll(cx, &mut server)?;
            }
            Poll::Pending
        })
        .await
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct CopyHalf {
    /// Bytes read but not yet written.
    rest: Bytes,
    has_read_all: bool,
    is_done: bool,
}

impl CopyHalf {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        while !self.is_done {
            if !self.rest.is_empty() {
                let written = ready!(Pin::new(&mut *to).poll_write(cx, &self.rest));
                self.wrote(&written);
            } else if self.has_read_all {
                // Ignore shutdown errors: the destination may already have disconnected.
                let _ = ready!(Pin::new(&mut *to).poll_shutdown(cx));
                self.is_done = true;
            } else {
                ready!(BUFFER.with_borrow_mut(|buffer| self.pass(cx, from, to, buffer)))?;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Performs one read and writes as much of it as the destination accepts.
    fn pass(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        buffer: &mut [u8],
    ) -> Poll<io::Result<()>> {
        let mut buffer = ReadBuf::new(buffer);
        ready!(Pin::new(from).poll_read(cx, &mut buffer))?;
        let read = buffer.filled();
        self.has_read_all = read.is_empty();
        if !read.is_empty() {
            match Pin::new(to).poll_write(cx, read) {
                Poll::Ready(Ok(written)) => self.rest = Bytes::copy_from_slice(&read[written..]),
                Poll::Pending => self.rest = Bytes::copy_from_slice(read),
                Poll::Ready(failed) => self.wrote(&failed),
            }
        }
        Poll::Ready(Ok(()))
    }

    fn wrote(&mut self, written: &io::Result<usize>) {
        match written {
            Ok(written @ 1..) if *written < self.rest.len() => self.rest.advance(*written),
            Ok(1..) => self.rest = Bytes::new(),
            // Discard pending data and finish this direction, because the destination stopped
            // reading. The opposite direction continues.
            Ok(0) | Err(_) => (self.rest, self.is_done) = (Bytes::new(), true),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn a_half_closed_connection_ends_when_its_client_is_gone() {
        let (client, near) = duplex(8);
        let (far, _silent_server) = duplex(8);
        drop(client);
        assert!(LocalCopy::default().run(near, far).await.is_err());
    }

    #[tokio::test]
    async fn slow_server_receives_all_data_and_responds_after_half_close() {
        let (mut client, near) = duplex(1 << 20);
        let (far, mut server) = duplex(7);
        let sent: Vec<u8> = (0..200_000_u32).map(|n| (n % 251) as u8).collect();
        client.write_all(&sent).await.expect("the receiver is open");
        client.shutdown().await.expect("a shutdown");
        let serve = async move {
            let mut got = Vec::new();
            server.read_to_end(&mut got).await.expect("all bytes");
            server
                .write_all(b"the answer")
                .await
                .expect("the receiver is open");
            got
        };
        let mut copy = LocalCopy::default();
        let (copied, got) = tokio::join!(copy.run(near, far), serve);
        copied.expect("no error");
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("a text");
        assert!(got == sent);
        assert_eq!(answer, "the answer");
    }
}
