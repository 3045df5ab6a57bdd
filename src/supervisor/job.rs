//! Jobs: a command run once per event, with the request body as stdin and stdout as the response.

mod input;
mod response;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use rustix::process::Signal;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio_util::io::InspectWriter;

use super::body::{IncompleteBody, ResponseBody, full_response, text_of};
use super::log::{self, Stream};
use super::process::{CHUNK, DRAIN_CHUNKS_MAX, Process, ProcessGroup, Reaper, Signals};
use super::settings::{self, Settings};
use super::{SUPERVISOR_ERROR_CODE, SupervisorError, server, start_failure};
use response::{JobResult, ResponseWriter};

/// Header that marks a status query, used by restarted nodes. In the response it is `yes` or `no`,
/// depending on whether the job has received its event. If the query's value matches the event's
/// [`DELIVERY_ID`], the response is 202 while the job runs, and the job's result afterwards.
const STATUS_QUERY_HEADER: HeaderName = HeaderName::from_static("maelstrom-taken");

/// Identifies a delivery, so that a restarted daemon or another node can await its result. Echoed
/// in status responses.
const DELIVERY_ID: HeaderName = HeaderName::from_static("maelstrom-delivery-id");

/// Sent with [`STATUS_QUERY_HEADER`] to terminate the job with the given signal.
const TERMINATE_HEADER: HeaderName = HeaderName::from_static("maelstrom-end");

/// A JSON array of strings that are appended to the command.
const ARGUMENTS: &str = "maelstrom-arguments";

/// Write inactivity timeout for the response after the job has exited.
const RESPONSE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for the event. The node stops an unused job much sooner.
const EVENT_WAIT: Duration = Duration::from_secs(600);

/// How long a job keeps running, or retains its result, while no node polls it. Long enough for a
/// daemon restart or upgrade. Nodes look for the job of a redelivered event one second longer
/// (`SEARCH_TIMEOUT` in `src/source/delivery.rs`).
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(15);

/// Grace period between the stop signal and SIGKILL.
const GRACE: Duration = Duration::from_secs(10);

/// An event passed from the HTTP connection to the job.
struct JobEvent {
    headers: HeaderMap,
    arguments: Vec<String>,
    body: Incoming,
    reply: oneshot::Sender<Response<ResponseBody>>,
}

/// One-shot slot that admits the first event and rejects the rest.
struct EventSlot {
    secret: Option<String>,
    event: RefCell<Option<oneshot::Sender<JobEvent>>>,
    /// The [`DELIVERY_ID`] of the event.
    delivery: RefCell<Option<HeaderValue>>,
    /// Notified when the event's connection closes.
    closed: Notify,
    is_closed: Cell<bool>,
    /// Notified when the result is polled.
    polled: Notify,
    was_polled: Cell<bool>,
    /// Notified when a poller has fetched the result.
    fetched: Notify,
    result: RefCell<Option<JobResult>>,
    /// Notified when termination is requested.
    end: Notify,
    end_signal: Cell<Signal>,
    /// Bytes that were sent on all connections, to distinguish slow readers from stalled ones.
    sent: Cell<usize>,
}

/// The kind of request that a connection served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    StatusQuery,
    Event,
    Result,
}

/// Waits for an event, runs the command for it and returns its exit code.
pub(super) async fn run(settings: &Settings, command: &[OsString]) -> Result<u8, SupervisorError> {
    let mut signals = Signals::new()?;
    let reaper = Reaper::start()?;
    let listener = listen(settings)
        .await
        .map_err(|error| SupervisorError::Listen(settings.listen, error))?;

    let (sender, event) = oneshot::channel();
    let slot = Rc::new(EventSlot {
        secret: settings.secret.clone(),
        event: RefCell::new(Some(sender)),
        delivery: RefCell::default(),
        closed: Notify::new(),
        is_closed: Cell::new(false),
        polled: Notify::new(),
        was_polled: Cell::new(false),
        fetched: Notify::new(),
        result: RefCell::default(),
        end: Notify::new(),
        end_signal: Cell::new(Signal::TERM),
        sent: Cell::new(0),
    });

    let opened = Rc::clone(&slot);
    tokio::task::spawn_local(async move {
        let connection = |stream| Rc::clone(&opened).connection(stream);
        let _: Infallible = server::accept(listener, connection).await;
    });

    let event = tokio::select! {
        Ok(event) = event => event,
        () = signals.next_end() => return Ok(0),
        () = tokio::time::sleep(EVENT_WAIT) => return Ok(0),
    };

    let policy = TerminationPolicy::of(&event.headers);
    let mut reply = ResponseWriter::new(&event.headers, event.reply);
    let mut job = Command::new(&command[0]);
    job.args(&command[1..])
        .args(&event.arguments)
        .env_remove(settings::VARIABLE)
        .env("MAELSTROM_EVENT", "http")
        .envs(variables(&event.headers));

    let code = match reaper.spawn(&mut job, true) {
        Ok(process) => {
            let group = process.group;
            let ending = tokio::task::spawn_local(terminate_early(group, policy, Rc::clone(&slot)));
            let code = run_to_completion(process, event.body, signals, &mut reply).await;
            ending.abort();
            code
        }
        Err(error) => {
            let command = command[0].display();
            let line = log::note_line(&format!("cannot start {command}: {error}"));
            log::write(Stream::Stderr, line.as_bytes());
            reply.push(Stream::Stderr, line.as_bytes()).await;
            start_failure(&error)
        }
    };

    // Store the exit code before responding, so that an observed result is never lost.
    settings.store_exit_code(code);
    let is_disconnected = slot.is_closed.get();
    let result = reply.finish(code).await;
    slot.result.replace(Some(result));
    slot.response_sent().await;

    if policy.has_id && (is_disconnected || slot.was_polled.get()) {
        _ = tokio::time::timeout(ORPHAN_TIMEOUT, slot.fetched.notified()).await;
    }
    Ok(code)
}

async fn listen(settings: &Settings) -> io::Result<TcpListener> {
    if !settings.is_listening {
        return TcpListener::bind(settings.listen).await;
    }
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let listener = std::net::TcpListener::from(socket);
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Conditions for terminating a job early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TerminationPolicy {
    time: Option<Duration>,
    /// Signal to send if the caller disconnects; `None` to keep running.
    disconnect_signal: Option<Signal>,
    /// Whether a delivery ID allows the result to be fetched after a disconnect.
    has_id: bool,
}

impl TerminationPolicy {
    /// Reads the job's timeout and disconnect behavior from the event's headers.
    fn of(headers: &HeaderMap) -> Self {
        let text = |name: &str| text_of(headers, name);
        let time = text("maelstrom-deadline-ms").and_then(|time| time.parse().ok());
        let has_id = headers.contains_key(DELIVERY_ID);
        let is_retried = text("maelstrom-delivery") != Some("at-most-once");
        Self {
            time: time.map(Duration::from_millis),
            disconnect_signal: match text("maelstrom-event") {
                None | Some("http") => None,
                // Keep the job running: this invocation is not retried, and its client can stop the
                // job by delivery ID.
                Some("call") if has_id && !is_retried => None,
                // Treat a disconnect as Ctrl-C.
                Some("call") => Some(Signal::INT),
                // Terminate the job if its event source will redeliver the event, so that the two
                // runs do not overlap.
                Some(_) => is_retried.then_some(Signal::TERM),
            },
            has_id,
        }
    }
}

/// Terminates the job on timeout, on request, or when abandoned.
async fn terminate_early(group: ProcessGroup, policy: TerminationPolicy, slot: Rc<EventSlot>) {
    let timed_out = async {
        match policy.time {
            Some(time) => tokio::time::sleep(time).await,
            None => std::future::pending().await,
        }
    };
    let caller_is_gone = async {
        let Some(signal) = policy.disconnect_signal else {
            return std::future::pending().await;
        };
        slot.closed.notified().await;
        // Re-arm the notification for the task awaiting response completion.
        slot.closed.notify_one();
        // Keep the job running while some node polls for its result, allowing time for a daemon
        // restart between polls.
        let polled = || tokio::time::timeout(ORPHAN_TIMEOUT, slot.polled.notified());
        while policy.has_id && polled().await.is_ok() {}
        signal
    };

    let (signal, why) = tokio::select! {
        () = timed_out => (Signal::TERM, "timeout exceeded"),
        () = slot.end.notified() => (slot.end_signal.get(), "cancellation requested"),
        signal = caller_is_gone => (signal, "the caller disconnected"),
    };

    log::note(&format!("terminating the job: {why}"));
    group.signal(signal);
    tokio::time::sleep(GRACE).await;
    group.signal(Signal::KILL);
}

/// Runs the job to completion.
async fn run_to_completion(
    process: Process,
    body: Incoming,
    mut signals: Signals,
    reply: &mut ResponseWriter,
) -> u8 {
    let Process {
        group,
        input,
        outputs,
        mut ended,
    } = process;

    let incomplete = Rc::new(Cell::new(false));
    if let Some(input) = input {
        tokio::task::spawn_local(input::feed(body, input, group, Rc::clone(&incomplete)));
    }
    let forwarding = tokio::task::spawn_local(async move {
        loop {
            group.signal(signals.next().await);
        }
    });

    let mut buffer = vec![0; CHUNK];
    let code = loop {
        tokio::select! {
            (stream, count) = outputs.next(&mut buffer) => {
                log::write(stream, &buffer[..count]);
                reply.push(stream, &buffer[..count]).await;
            }
            code = &mut ended => break code.unwrap_or(SUPERVISOR_ERROR_CODE),
        }
    };

    // Drain without waiting for EOF, since orphaned children may hold the pipes open.
    for _ in 0..DRAIN_CHUNKS_MAX {
        let Some((stream, count)) = outputs.rest(&mut buffer) else {
            break;
        };
        log::write(stream, &buffer[..count]);
        reply.push(stream, &buffer[..count]).await;
    }

    forwarding.abort();
    group.signal(Signal::KILL);
    if incomplete.get() {
        SUPERVISOR_ERROR_CODE
    } else {
        code
    }
}

/// Maps `maelstrom-*` headers to environment variables: `maelstrom-run-id: 7` becomes
/// `MAELSTROM_RUN_ID=7`.
fn variables(headers: &HeaderMap) -> impl Iterator<Item = (String, &OsStr)> {
    let ours = headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with("maelstrom-"))
        .filter(|(name, _)| name.as_str() != ARGUMENTS && *name != DELIVERY_ID);
    ours.map(|(name, value)| {
        let name = name.as_str().replace('-', "_").to_ascii_uppercase();
        (name, OsStr::from_bytes(value.as_bytes()))
    })
}

impl EventSlot {
    /// Waits until the response is sent, fails or stalls.
    async fn response_sent(&self) {
        let mut before = None;
        while before != Some(self.sent.get()) {
            before = Some(self.sent.get());
            let closed = tokio::time::timeout(RESPONSE_STALL_TIMEOUT, self.closed.notified()).await;
            if closed.is_ok() {
                return;
            }
        }
    }

    async fn connection(self: Rc<Self>, stream: TcpStream) {
        let stream = InspectWriter::new(stream, |bytes| {
            self.sent.update(|sent| sent.wrapping_add(bytes.len()));
        });
        let purpose = Cell::new(RequestKind::StatusQuery);
        server::serve(stream, false, self.secret.as_deref(), |request| {
            self.handle_request(request, &purpose)
        })
        .await;

        match purpose.get() {
            RequestKind::StatusQuery => {}
            RequestKind::Event => {
                self.is_closed.set(true);
                self.closed.notify_one();
            }
            RequestKind::Result => self.fetched.notify_one(),
        }
    }

    /// Handles a status query and records that the result is still awaited.
    fn handle_status_query(
        &self,
        query: &HeaderMap,
        purpose: &Cell<RequestKind>,
    ) -> Response<ResponseBody> {
        let is_taken = self.event.borrow().is_none();
        let id = query.get(STATUS_QUERY_HEADER).cloned();
        if id.is_none() || id != *self.delivery.borrow() {
            return taken(StatusCode::OK, if is_taken { "yes" } else { "no" });
        }

        self.was_polled.set(true);
        self.polled.notify_one();
        if let Some(signal) = query.get(TERMINATE_HEADER) {
            let signal = if signal == "INT" {
                Signal::INT
            } else {
                Signal::TERM
            };
            self.end_signal.set(signal);
            self.end.notify_one();
        }

        let mut response = match &*self.result.borrow() {
            Some(result) => {
                purpose.set(RequestKind::Result);
                result.response()
            }
            None => taken(StatusCode::ACCEPTED, "yes"),
        };
        response
            .headers_mut()
            .extend(id.map(|id| (DELIVERY_ID, id)));
        response
    }

    async fn handle_request(
        &self,
        request: Request<Incoming>,
        purpose: &Cell<RequestKind>,
    ) -> Result<Response<ResponseBody>, IncompleteBody> {
        let (head, body) = request.into_parts();
        if head.headers.contains_key(STATUS_QUERY_HEADER) {
            return Ok(self.handle_status_query(&head.headers, purpose));
        }

        let arguments = match head.headers.get(ARGUMENTS) {
            Some(list) => serde_json::from_slice(list.as_bytes()),
            None => Ok(Vec::new()),
        };
        let Ok(arguments) = arguments else {
            let text = format!("the `{ARGUMENTS}` header must be a JSON array of strings\n");
            return Ok(full_response(StatusCode::BAD_REQUEST, text));
        };

        let Some(sender) = self.event.take() else {
            return Ok(taken(StatusCode::SERVICE_UNAVAILABLE, "yes"));
        };
        purpose.set(RequestKind::Event);
        self.delivery
            .replace(head.headers.get(DELIVERY_ID).cloned());

        let (reply, reply_rx) = oneshot::channel();
        _ = sender.send(JobEvent {
            headers: head.headers,
            arguments,
            body,
            reply,
        });
        reply_rx.await.map_err(|_| IncompleteBody)
    }
}

fn taken(status: StatusCode, is_taken: &'static str) -> Response<ResponseBody> {
    let mut response = full_response(
        status,
        format!("a job instance accepts only one event (accepted: {is_taken})\n"),
    );
    let value = HeaderValue::from_static(is_taken);
    response.headers_mut().insert(STATUS_QUERY_HEADER, value);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_maelstrom_headers_become_env_vars() {
        let mut headers = HeaderMap::new();
        headers.insert("maelstrom-run-id", HeaderValue::from_static("r-7"));
        headers.insert(ARGUMENTS, HeaderValue::from_static("[]"));
        headers.insert("user-agent", HeaderValue::from_static("curl"));
        let found: Vec<_> = variables(&headers).collect();
        assert_eq!(found, [("MAELSTROM_RUN_ID".to_owned(), OsStr::new("r-7"))]);
    }
}
