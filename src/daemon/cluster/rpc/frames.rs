//! Length-prefixed frames on a peer stream, for volume moves and snapshot repository sessions.

use std::io;

use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use maelstrom_proxy::PeerStream;
use maelstrom_transport::DataReader;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio_util::codec::{Encoder as _, FramedRead, LengthDelimitedCodec};

/// The largest frame in bytes.
pub(crate) const FRAME_MAX: usize = 1 << 20;

pub(crate) type FrameReader = FramedRead<DataReader, LengthDelimitedCodec>;

/// A stream that carries only frames from here on, because its reader buffers ahead.
pub(crate) struct FrameStream {
    pub(crate) send: Box<dyn AsyncWrite + Send + Unpin>,
    pub(crate) receive: FrameReader,
}

impl From<PeerStream> for FrameStream {
    fn from(stream: PeerStream) -> Self {
        Self {
            send: stream.send,
            receive: FramedRead::new(stream.receive, codec()),
        }
    }
}

fn codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder()
        .max_frame_length(FRAME_MAX)
        .new_codec()
}

/// Writes a frame. Cancelling it may leave a partial frame on the stream.
pub(crate) async fn write(send: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let mut frame = BytesMut::new();
    codec().encode(bytes, &mut frame)?;
    send.write_all(&frame).await
}

/// Reads a frame, and is cancel safe. Fails at the end of the stream, and with `InvalidData` if the
/// frame is too large.
pub(crate) async fn read(receive: &mut FrameReader) -> io::Result<Bytes> {
    let frame = receive.try_next().await?;
    Ok(frame.ok_or(io::ErrorKind::UnexpectedEof)?.freeze())
}
