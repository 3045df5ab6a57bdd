//! Reads the logs of a container that has a TTY.
//!
//! Docker does not frame such logs, and bollard buffers them without limit until a line feed, which
//! a progress bar may never print.

use std::io;

use bollard::container::LogOutput;
use bollard::errors::Error;
use bytes::{Bytes, BytesMut};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, UnixStream};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::either::Either;
use tokio_util::io::StreamReader;

use super::capture::FRAGMENT_BYTES;
use super::client::Client;

/// The size of a full fragment with Docker's fixed-width timestamp.
const MESSAGE_MAX: usize = "2006-01-02T15:04:05.000000000Z ".len() + FRAGMENT_BYTES;

/// Streams the timestamped messages since a Unix time.
pub(super) async fn open(
    client: &Client,
    container: &str,
    follow: bool,
    since: i32,
) -> Result<BoxStream<'static, Result<LogOutput, Error>>, Error> {
    let socket = match client.host().split_once("://").unwrap_or_default() {
        ("unix", path) => Either::Left(UnixStream::connect(path).await?),
        (_, address) => Either::Right(TcpStream::connect(address.trim_end_matches('/')).await?),
    };
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    // The connection ends when the response body is dropped, and reports its errors there.
    maelstrom_io::telemetry::spawn("docker-tty-logs", async move { drop(connection.await) });

    let uri = format!(
        "/containers/{container}/logs?stdout=1&stderr=1&timestamps=1&follow={follow}&since={since}"
    );
    let request = http::Request::get(uri).header(http::header::HOST, "docker");
    let response = sender
        .send_request(request.body(Empty::<Bytes>::new())?)
        .await?;
    let status = response.status();
    if !status.is_success() {
        return Err(Error::DockerResponseServerError {
            status_code: status.as_u16(),
            message: status.to_string(),
        });
    }

    let body = response
        .into_body()
        .map_err(io::Error::other)
        .into_data_stream();
    Ok(FramedRead::new(StreamReader::new(body), MessageDecoder)
        .err_into()
        .boxed())
}

struct MessageDecoder;

impl Decoder for MessageDecoder {
    type Item = LogOutput;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<LogOutput>> {
        let mut message = match buffer
            .iter()
            .take(MESSAGE_MAX)
            .position(|byte| *byte == b'\n')
        {
            Some(end) => buffer.split_to(end + 1),
            None if buffer.len() >= MESSAGE_MAX => buffer.split_to(MESSAGE_MAX),
            None => return Ok(None),
        };

        if message.ends_with(b"\r\n") {
            message.truncate(message.len() - 2);
            message.extend_from_slice(b"\n");
        }
        Ok(Some(LogOutput::Console {
            message: message.freeze(),
        }))
    }

    fn decode_eof(&mut self, buffer: &mut BytesMut) -> io::Result<Option<LogOutput>> {
        Ok(self.decode(buffer)?.or_else(|| {
            let message = buffer.split().freeze();
            (!message.is_empty()).then_some(LogOutput::Console { message })
        }))
    }
}
