//! What `maelctl exec` and the supervisor of its command say to each other. The nodes between them copy
//! the bytes.
//!
//! The client is silent until [`Frame::Started`]. It closes its side after [`Frame::Exit`], or whenever it
//! wants the command to end. The other side closes when nothing of the session is left.
//!
//! Does no IO, and knows nothing of instances.

use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

/// The most bytes of input or output in one frame: half of what a pipe holds.
pub const CHUNK: usize = 32 * 1024;

/// How many frames of input the client may send that are not [`Frame::Taken`] yet. The supervisor has
/// room for them, so it still sees the end of the session if the command reads no input.
pub const WINDOW: usize = 16;

/// How often each side sends [`Frame::Alive`].
pub const HEARTBEAT: Duration = Duration::from_secs(5);

/// After this time without a frame, the other side counts as gone. A laptop that changes its network is
/// back sooner.
pub const SILENCE: Duration = Duration::from_secs(60);

/// How long a node may take to start a command. It may have to pull an image first.
pub const START_TIMEOUT: Duration = Duration::from_secs(600);

/// The bytes in front of each frame, as in Docker's streams: its kind, three zeros, and the length of
/// the rest.
pub const HEAD: usize = 8;

/// A command to run in an instance.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Exec {
    /// The program and its arguments. Without them: bash, or else sh.
    pub command: Vec<String>,
    /// Run it in a new instance, which gets no events and is removed afterwards.
    pub new: bool,
    /// Run it in a terminal of this size.
    pub terminal: Option<TerminalSize>,
    /// The value of the variable `TERM`.
    pub term: Option<String>,
}

/// The size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "client", derive(utoipa::ToSchema))]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// One message of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// From the client. An empty one is the end of the input.
    Input(Bytes),
    /// Also all that is written to a terminal.
    Stdout(Bytes),
    Stderr(Bytes),
    /// The exit code of the command, after all its output.
    Exit(u8),
    /// From the client.
    Resize(TerminalSize),
    /// The command has got one frame of input.
    Taken,
    /// From both sides.
    Alive,
    /// The first frame to the client, if the supervisor runs.
    Started,
    /// The only frame to the client, if the supervisor does not run: a sentence that says why.
    Failed(String),
}

/// Bytes that are not a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the other side has sent something that is not part of a session")]
pub struct Malformed;

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        let frame = |kind: u8, rest: &[u8]| {
            let rest = &rest[..rest.len().min(CHUNK)];
            let length = u32::try_from(rest.len()).unwrap_or_default();
            [&[kind, 0, 0, 0], &length.to_be_bytes(), rest].concat()
        };
        match self {
            Self::Input(bytes) => frame(0, bytes),
            Self::Stdout(bytes) => frame(1, bytes),
            Self::Stderr(bytes) => frame(2, bytes),
            Self::Exit(code) => frame(3, &[*code]),
            Self::Resize(TerminalSize { rows, columns }) => {
                frame(4, &[rows.to_be_bytes(), columns.to_be_bytes()].concat())
            }
            Self::Taken => frame(5, &[]),
            Self::Alive => frame(6, &[]),
            Self::Started => frame(7, &[]),
            Self::Failed(reason) => frame(8, reason.as_bytes()),
        }
    }

    /// Takes the next frame, if it is complete. One of a later release counts as [`Self::Alive`].
    ///
    /// # Errors
    /// The frame is too long, or does not have the length of its kind.
    pub fn take(received: &mut BytesMut) -> Result<Option<Self>, Malformed> {
        let Some((&[kind, _, _, _, length @ ..], rest)) = received.split_first_chunk::<HEAD>()
        else {
            return Ok(None);
        };
        let length = usize::try_from(u32::from_be_bytes(length)).map_err(|_| Malformed)?;
        if length > CHUNK {
            return Err(Malformed);
        }
        if rest.len() < length {
            return Ok(None);
        }
        received.advance(HEAD);
        let mut rest = received.split_to(length).freeze();
        Ok(Some(match (kind, length) {
            (0, _) => Self::Input(rest),
            (1, _) => Self::Stdout(rest),
            (2, _) => Self::Stderr(rest),
            (3, 1) => Self::Exit(rest.get_u8()),
            (4, 4) => Self::Resize(TerminalSize {
                rows: rest.get_u16(),
                columns: rest.get_u16(),
            }),
            (3 | 4, _) => return Err(Malformed),
            (5, _) => Self::Taken,
            (7, _) => Self::Started,
            (8, _) => Self::Failed(String::from_utf8_lossy(&rest).into_owned()),
            _ => Self::Alive,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_that_arrive_byte_by_byte_are_taken_as_they_were_sent() {
        let (rows, columns) = (300, 80);
        let sent = [
            Frame::Started,
            Frame::Input(Bytes::new()),
            Frame::Stdout("out".into()),
            Frame::Stderr("err".into()),
            Frame::Resize(TerminalSize { rows, columns }),
            Frame::Taken,
            Frame::Alive,
            Frame::Exit(200),
            Frame::Failed("why".into()),
        ];
        let (mut received, mut taken) = (BytesMut::new(), Vec::new());
        for byte in sent.iter().flat_map(Frame::encode) {
            received.extend_from_slice(&[byte]);
            taken.extend(Frame::take(&mut received).expect("frames"));
        }
        assert_eq!(taken, sent);
    }

    #[test]
    fn other_bytes_are_refused() {
        for bytes in [&b"HTTP/1.1 200"[..], b"\x04\0\0\0\0\0\0\x01x"] {
            assert_eq!(Frame::take(&mut bytes.into()), Err(Malformed));
        }
    }
}
