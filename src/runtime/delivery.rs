//! Queries a job's supervisor for the status of its event. The daemon may have been replaced since
//! delivery, while another node awaits the result.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http::header::HOST;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use maelstrom_model::component::LOCALHOST;
use maelstrom_supervisor::SECRET_HEADER;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

/// Header names for job status queries; must match `src/supervisor/job.rs`.
const STATUS_QUERY_HEADER: &str = "maelstrom-taken";
const DELIVERY_ID: &str = "maelstrom-delivery-id";
const TERMINATE_HEADER: &str = "maelstrom-end";
const EXIT_CODE: &str = "maelstrom-exit-code";

/// Maximum job result size in bytes; exceeds what a supervisor retains.
const RESULT_MAX: usize = 128 * 1024;

/// Response timeout. Supervisors respond within a millisecond unless the host is overloaded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Execution status of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    Running,
    /// The exit code, and the output or the reason of a failure.
    Ended(i32, String),
}

/// Signal used to stop a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminationSignal {
    /// SIGINT, as from Ctrl-C.
    Interrupt,
    Terminate,
}

/// Queries the job at `address` for delivery `id`, optionally signaling it. `None` if it handles
/// another event or does not respond.
pub async fn query_job(
    address: SocketAddr,
    secret: &str,
    id: &str,
    end: Option<TerminationSignal>,
) -> Option<JobState> {
    let exchanged = async {
        let mut request = http::Request::get("/").header(HOST, LOCALHOST);
        request = request.header(SECRET_HEADER, secret);
        request = request.header(STATUS_QUERY_HEADER, id);
        if let Some(signal) = end {
            request = request.header(
                TERMINATE_HEADER,
                match signal {
                    TerminationSignal::Interrupt => "INT",
                    TerminationSignal::Terminate => "TERM",
                },
            );
        }
        let request = request.body(Empty::<Bytes>::new()).ok()?;

        let stream = TcpStream::connect(address).await.ok()?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .ok()?;

        let response = async {
            let (head, body) = sender.send_request(request).await.ok()?.into_parts();
            let body = Limited::new(body, RESULT_MAX)
                .collect()
                .await
                .ok()?
                .to_bytes();
            state(id, &head.headers, &body)
        };

        // The connection must be polled for the response to arrive, and may end before it is read.
        tokio::pin!(response, connection);
        tokio::select! {
            biased;
            state = &mut response => state,
            _ = &mut connection => response.await,
        }
    };

    let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchanged).await;
    response.ok().flatten()
}

fn state(id: &str, headers: &HeaderMap, body: &[u8]) -> Option<JobState> {
    if headers.get(DELIVERY_ID)? != id {
        return None;
    }

    let Some(code) = headers.get(EXIT_CODE) else {
        return Some(JobState::Running);
    };
    let code = code.to_str().ok()?.parse().ok()?;
    Some(JobState::Ended(
        code,
        String::from_utf8_lossy(body).into_owned(),
    ))
}
