//! A request body that streams from a reader and reports its progress.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, ReadBuf};

/// Read buffer size in bytes.
const CHUNK_SIZE: u64 = 256 * 1024;

pub(super) struct UploadBody<R, F> {
    pub(super) from: R,
    /// The exact number of bytes left to send.
    pub(super) left: u64,
    /// Called with the size in bytes of each chunk.
    pub(super) on_chunk: F,
}

impl<R: AsyncRead + Unpin, F: Fn(u64) + Unpin> Body for UploadBody<R, F> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }

        let mut bytes = vec![0; self.left.min(CHUNK_SIZE) as usize];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.from).poll_read(task, &mut buffer))?;
        let read = buffer.filled().len();
        bytes.truncate(read);

        self.left -= read as u64;
        (self.on_chunk)(read as u64);
        Poll::Ready(match read {
            0 => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            _ => Some(Ok(Frame::data(bytes.into()))),
        })
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
