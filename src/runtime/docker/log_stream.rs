//! Reads a container's log from Docker in large pieces.
//!
//! bollard hands over one line at a time, which costs ten times as much as Docker spends on it. For a
//! container with a TTY, it also buffers without limit until a line feed, which a progress bar may never print.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use maelstrom_base::time::Wall;
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

use super::client::{CallError, Client};
use crate::logs::Stream;

/// Docker splits longer lines into fragments of this many bytes.
pub(super) const FRAGMENT_BYTES: usize = 16 * 1024;

/// The size of a full fragment with Docker's fixed-width timestamp.
const TTY_MESSAGE_MAX: usize = "2006-01-02T15:04:05.000000000Z ".len() + FRAGMENT_BYTES;

/// Without a TTY, each message starts with its stream and its length.
const HEADER_BYTES: usize = 8;

/// Where in the log to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// Docker decodes all of its files to find this time.
    Since(Wall),
    /// This many messages before the end.
    Tail(usize),
}

/// A line or a fragment of one.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Message {
    /// `None` if the log driver stores no times.
    pub(super) at: Option<Wall>,
    /// [`Stream::System`] for an error of Docker.
    pub(super) stream: Stream,
    pub(super) bytes: Bytes,
}

impl Message {
    fn new(stream: Stream, mut bytes: Bytes) -> Self {
        let space = bytes.iter().take(40).position(|byte| *byte == b' ');
        let at = space.and_then(|space| Wall::parse(str::from_utf8(&bytes[..space]).ok()?));
        bytes.advance(at.and(space).map_or(0, |space| space + 1));
        Self { at, stream, bytes }
    }
}

pub(super) struct LogStream {
    body: Incoming,
    buffer: BytesMut,
    has_tty: bool,
    follow: bool,
}

impl LogStream {
    pub(super) async fn open(
        client: &Client,
        container: &str,
        has_tty: bool,
        start: Start,
        follow: bool,
    ) -> Result<Self, CallError> {
        let start = match start {
            Start::Since(time) => format!("since={}", time.0 / 1000),
            Start::Tail(count) => format!("tail={count}"),
        };
        let uri = format!(
            "/containers/{container}/logs?stdout=1&stderr=1&timestamps=1&follow={follow}&{start}"
        );
        let response = get(client.host(), &uri).await;
        let (head, body) = response
            .map_err(|error| CallError::other(error.to_string()))?
            .into_parts();

        if !head.status.is_success() {
            let body = body.collect().await.unwrap_or_default().to_bytes();
            let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = error["message"].as_str().unwrap_or(head.status.as_str());
            return Err(CallError {
                status: Some(head.status.as_u16()),
                ..CallError::other(message.to_owned())
            });
        }
        Ok(Self {
            body,
            buffer: BytesMut::new(),
            has_tty,
            follow,
        })
    }

    /// Returns the messages that have arrived, or `None` once the stream has ended or broken.
    pub(super) async fn next(&mut self) -> Option<Vec<Message>> {
        let Some(frame) = self.body.frame().await else {
            // If a followed stream breaks within a line, the next one has all of it.
            let rest = self.buffer.split().freeze();
            return (self.has_tty && !self.follow && !rest.is_empty())
                .then(|| vec![Message::new(Stream::Stdout, rest)]);
        };

        self.buffer.extend_from_slice(frame.ok()?.data_ref()?);
        let split = if self.has_tty {
            split_unframed
        } else {
            split_framed
        };
        Some(std::iter::from_fn(|| split(&mut self.buffer)).collect())
    }
}

async fn get(host: &str, uri: &str) -> io::Result<http::Response<Incoming>> {
    let socket = match host.split_once("://").unwrap_or_default() {
        ("unix", path) => Either::Left(UnixStream::connect(path).await?),
        (_, address) => Either::Right(TcpStream::connect(address.trim_end_matches('/')).await?),
    };
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(socket));
    let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
    // The connection ends when the response body is dropped, and reports its errors there.
    maelstrom_io::telemetry::spawn("docker-log-stream", async move { drop(connection.await) });

    // Over HTTP/1.1, each line would be a chunk of its own.
    let request = http::Request::get(uri)
        .version(http::Version::HTTP_10)
        .header(http::header::HOST, "docker")
        .body(Empty::<Bytes>::new());
    let response = sender.send_request(request.map_err(io::Error::other)?);
    response.await.map_err(io::Error::other)
}

fn split_framed(buffer: &mut BytesMut) -> Option<Message> {
    let &[kind, _, _, _, length @ ..] = buffer.first_chunk::<HEADER_BYTES>()?;
    let end = HEADER_BYTES + u32::from_be_bytes(length) as usize;
    if buffer.len() < end {
        return None;
    }

    let stream = match kind {
        0 | 1 => Stream::Stdout,
        2 => Stream::Stderr,
        _ => Stream::System,
    };
    let mut bytes = buffer.split_to(end).freeze();
    bytes.advance(HEADER_BYTES);
    Some(Message::new(stream, bytes))
}

fn split_unframed(buffer: &mut BytesMut) -> Option<Message> {
    let searched = &buffer[..buffer.len().min(TTY_MESSAGE_MAX)];
    let mut bytes = match memchr::memchr(b'\n', searched) {
        Some(end) => buffer.split_to(end + 1),
        None if buffer.len() >= TTY_MESSAGE_MAX => buffer.split_to(TTY_MESSAGE_MAX),
        None => return None,
    };

    if bytes.ends_with(b"\r\n") {
        bytes.truncate(bytes.len() - 2);
        bytes.extend_from_slice(b"\n");
    }
    Some(Message::new(Stream::Stdout, bytes.freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn framed_messages_are_the_same_wherever_a_read_ends() {
        let frame = |kind: u8, text: &str| {
            [&[kind, 0, 0, 0, 0, 0, 0, text.len() as u8], text.as_bytes()].concat()
        };
        let input = [
            frame(2, "2026-11-23T19:04:07.681030754Z hello  world\n"),
            frame(1, "no time here"),
        ]
        .concat();

        for cut in 0..input.len() {
            let mut buffer = BytesMut::new();
            let mut messages = Vec::new();
            for piece in [&input[..cut], &input[cut..]] {
                buffer.extend_from_slice(piece);
                messages.extend(std::iter::from_fn(|| split_framed(&mut buffer)));
            }
            let message = |at, stream, text: &'static str| Message {
                at,
                stream,
                bytes: text.into(),
            };
            assert_eq!(
                messages,
                [
                    message(
                        Some(Wall(1_795_460_647_681)),
                        Stream::Stderr,
                        "hello  world\n"
                    ),
                    message(None, Stream::Stdout, "no time here"),
                ]
            );
        }
    }
}
