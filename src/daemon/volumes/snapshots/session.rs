//! The protocol with which a node accesses a repository on another node.
//!
//! A session is one peer stream. The server first answers the `SessionRequest`, and then each
//! [`FileRequest`] in order. It holds the repository's lock for as long as the stream lasts, so no
//! prune can run between two requests of a session. A message is a frame with a JSON header, and
//! then the payload in frames, terminated by an empty one.

use std::io;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::restic::STALL_TIMEOUT;
use crate::cluster::rpc::frames::{self, FrameStream};

/// Maximum payload in bytes: restic's largest pack size. Ours are about 8 MiB.
pub(super) const PAYLOAD_MAX: usize = 128 << 20;

/// Bytes that must be transferred within the stall timeout.
const CHUNK: usize = 256 << 10;

/// The directories of a restic repository.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::AsRefStr, strum::EnumString,
)]
#[strum(serialize_all = "lowercase")]
pub(super) enum FileKind {
    Data,
    Index,
    Keys,
    Snapshots,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RepositoryFile {
    Config,
    /// A file that is named after the SHA-256 of its content.
    Hashed(FileKind, [u8; 32]),
}

/// There is no request that deletes or changes a file: repositories are append-only.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileRequest {
    /// Returns the file's size, and up to `length` bytes as the payload.
    Read {
        file: RepositoryFile,
        offset: u64,
        length: u64,
    },
    /// Durably stores the payload.
    Write(RepositoryFile),
    /// Returns names and sizes in the format of restic's REST API v2.
    List(FileKind),
    /// Schedules a verification, because restic failed on this repository.
    Verify,
}

/// A response header: the size of the file, if the request concerns one.
pub(super) type Response = Result<u64, StoreError>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("snapshot not found in the snapshot repository")]
    NotFound,
    #[error(
        "not enough disk space for snapshots (the remaining space is reserved for applications); \
         older snapshots are deleted to make room, so try again or free up disk space"
    )]
    DiskFull,
    #[error("this copy of the volume is stale: a later restore replaced it")]
    StaleEpoch,
    #[error("the snapshot repository is being pruned")]
    Busy,
    #[error("invalid snapshot repository request")]
    Invalid,
    #[error("checksum mismatch")]
    Checksum,
    #[error("{0}")]
    Io(String),
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound {
            return Self::NotFound;
        }
        Self::Io(error.to_string())
    }
}

async fn timed<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(STALL_TIMEOUT, work).await?
}

pub(super) async fn send(
    stream: &mut FrameStream,
    header: &(impl Serialize + Sync),
    payload: &[u8],
) -> io::Result<()> {
    let header = serde_json::to_vec(header)?;
    timed(frames::write(&mut stream.send, &header)).await?;
    for chunk in payload.chunks(CHUNK) {
        timed(frames::write(&mut stream.send, chunk)).await?;
    }
    timed(frames::write(&mut stream.send, &[])).await
}

/// Waits for the next request. There is no deadline, because restic may scan unchanged files for a
/// long time; the client ends the session if restic stalls.
pub(super) async fn read_request(stream: &mut FrameStream) -> io::Result<(FileRequest, Vec<u8>)> {
    let header = frames::read(&mut stream.receive).await?;
    read_message(stream, &header).await
}

pub(super) async fn read_response(stream: &mut FrameStream) -> io::Result<(Response, Vec<u8>)> {
    let header = timed(frames::read(&mut stream.receive)).await?;
    read_message(stream, &header).await
}

async fn read_message<T: DeserializeOwned>(
    stream: &mut FrameStream,
    header: &[u8],
) -> io::Result<(T, Vec<u8>)> {
    let mut payload = Vec::new();
    while payload.len() <= PAYLOAD_MAX {
        let chunk = timed(frames::read(&mut stream.receive)).await?;
        if chunk.is_empty() {
            return Ok((serde_json::from_slice(header)?, payload));
        }
        payload.extend_from_slice(&chunk);
    }
    Err(io::ErrorKind::FileTooLarge.into())
}
