//! Message framing: a 4-byte length prefix, the payload, then end of stream.
//!
//! The prefix lets readers reject a message or apply backpressure before allocating, and detect
//! truncation.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum message length in bytes. A batch of registry rows is 64 KiB, and full syncs are split
/// into parts below this limit.
pub const MESSAGE_MAX: usize = 4 << 20;

/// Transfer timeout of a message. 4 MiB in 10 s is 3.4 Mbit/s, below the slowest link a cluster
/// runs on.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes per semaphore permit in memory budgets. Keeps permit counts within 32 bits; a small
/// message costs one permit.
pub(super) const BUDGET_UNIT: usize = 1 << 10;

/// Error reading or writing a framed message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("peer message too large: {0} bytes; the limit is {MESSAGE_MAX}")]
    TooLong(usize),
    #[error("a peer message is truncated or has trailing bytes")]
    Malformed,
    #[error("timed out after {} s reading a peer message", MESSAGE_TIMEOUT.as_secs())]
    TooSlow,
    #[error("timed out after {} s writing to the peer", MESSAGE_TIMEOUT.as_secs())]
    Stalled,
    /// The stream or its connection was closed. The connection's close reason has the details.
    #[error("the stream to the peer was closed")]
    Ended,
}

/// How many semaphore permits a message of this length needs.
pub(super) fn budget_units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(BUDGET_UNIT).max(1)).unwrap_or(u32::MAX)
}

/// Reads a message. Acquires `budget` permits before allocating and holds them until the bytes are
/// dropped, so a slow receiver applies backpressure without penalizing the sender. The timeout
/// argument bounds only the wait for the length prefix.
pub(super) async fn read(
    stream: &mut RecvStream,
    limit: usize,
    budget: &Arc<Semaphore>,
    timeout: Duration,
) -> Result<Bytes, FrameError> {
    let mut head = [0; 4];
    let first = tokio::time::timeout(timeout, stream.read_exact(&mut head)).await;
    first
        .map_err(|_| FrameError::TooSlow)?
        .map_err(|error| ended(&error))?;
    let length = usize::try_from(u32::from_be_bytes(head)).unwrap_or(usize::MAX);
    if length > limit {
        return Err(FrameError::TooLong(length));
    }

    let capacity = Arc::clone(budget)
        .acquire_many_owned(budget_units(length))
        .await
        .map_err(|_| FrameError::Ended)?;
    let body = tokio::time::timeout(MESSAGE_TIMEOUT, async {
        let mut body = BytesMut::zeroed(length);
        stream
            .read_exact(&mut body)
            .await
            .map_err(|error| ended(&error))?;
        match stream.read(&mut [0]).await {
            Ok(None) => Ok(body),
            Ok(Some(_)) => Err(FrameError::Malformed),
            Err(_) => Err(FrameError::Ended),
        }
    })
    .await
    .map_err(|_| FrameError::TooSlow)??;

    Ok(Bytes::from_owner(BudgetedBytes {
        bytes: body,
        _permit: capacity,
    }))
}

/// Like [`read`], for a message that shares its budget with no other.
pub(super) async fn read_unshared(
    stream: &mut RecvStream,
    limit: usize,
    timeout: Duration,
) -> Result<Bytes, FrameError> {
    read(stream, limit, &Arc::new(Semaphore::new(limit)), timeout).await
}

/// Writes a message and ends the stream.
pub(super) async fn write(stream: &mut SendStream, bytes: &Bytes) -> Result<(), FrameError> {
    let length = u32::try_from(bytes.len()).map_err(|_| FrameError::TooLong(bytes.len()))?;
    let head = Bytes::copy_from_slice(&length.to_be_bytes());
    let written = tokio::time::timeout(
        MESSAGE_TIMEOUT,
        stream.write_all_chunks(&mut [head, bytes.clone()]),
    )
    .await;
    written
        .map_err(|_| FrameError::Stalled)?
        .map_err(|_| FrameError::Ended)?;
    stream.finish().map_err(|_| FrameError::Ended)
}

/// Classifies a read error. A truncated stream is the sender's fault; any other error means that
/// the connection closed.
fn ended(error: &quinn::ReadExactError) -> FrameError {
    match error {
        quinn::ReadExactError::FinishedEarly(_) => FrameError::Malformed,
        quinn::ReadExactError::ReadError(_) => FrameError::Ended,
    }
}

/// Message bytes that hold their memory budget permit.
struct BudgetedBytes {
    bytes: BytesMut,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
