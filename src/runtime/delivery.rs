//! Asks the supervisor of a job what has become of its event. Its node may have been replaced since it
//! got the event, and another one may wait for the result.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http::header::HOST;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::model::component::LOCALHOST;

/// The headers of `src/supervisor/job.rs`.
const TAKEN: &str = "maelstrom-taken";
const DELIVERY_ID: &str = "maelstrom-delivery-id";
const END: &str = "maelstrom-end";
const EXIT_CODE: &str = "maelstrom-exit-code";

/// The longest result in bytes: more than a supervisor keeps.
const RESULT_MAX: usize = 128 * 1024;

/// A supervisor answers within a millisecond, unless the machine is short of everything.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What has become of the event of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    Running,
    /// The exit code, and the output or the reason of a failure.
    Ended(i32, String),
}

/// How a job is asked to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndSignal {
    /// Somebody pressed Ctrl-C.
    Interrupt,
    Terminate,
}

/// Asks the job at this address for the delivery of an event, and ends it if there is a signal. `None`
/// if the job has another event, or does not answer.
pub async fn ask(address: SocketAddr, id: &str, end: Option<EndSignal>) -> Option<JobState> {
    let exchanged = async {
        let mut request = http::Request::get("/").header(HOST, LOCALHOST);
        request = request.header(TAKEN, id);
        if let Some(signal) = end {
            request = request.header(
                END,
                match signal {
                    EndSignal::Interrupt => "INT",
                    EndSignal::Terminate => "TERM",
                },
            );
        }
        let request = request.body(Empty::<Bytes>::new()).ok()?;
        let stream = TcpStream::connect(address).await.ok()?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .ok()?;
        let answer = async {
            let (head, body) = sender.send_request(request).await.ok()?.into_parts();
            let body = Limited::new(body, RESULT_MAX)
                .collect()
                .await
                .ok()?
                .to_bytes();
            state(id, &head.headers, &body)
        };
        tokio::pin!(answer, connection);
        tokio::select! {
            biased;
            state = &mut answer => state,
            _ = &mut connection => answer.await,
        }
    };
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, exchanged).await;
    answer.ok().flatten()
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
