//! Invocation lifecycle: queues events for the function, returns results and enforces timeouts.
//!
//! All waiters block on changes to the shared state.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::{Notify, oneshot};

use crate::clock::{self, Timestamp};
use crate::log;
use crate::settings::FunctionSettings;

use super::environment;
use super::extensions::Extension;
use super::id;
use super::invocation::{FunctionError, Invocation, InvocationOutcome, InvocationResponse};
use super::log_lines::{FunctionLog, InvocationReport};
use super::state::{FatalError, FunctionState, RunningInvocation, RuntimeProcess};

/// Maximum queued invocations, each up to several megabytes. The node respects the function's
/// concurrency, but a few extra arrive during a restart.
const QUEUED_INVOCATIONS_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct FunctionInstance {
    pub(super) settings: FunctionSettings,
    pub(super) arn: String,
    pub(super) log: Rc<FunctionLog>,
    state: RefCell<FunctionState>,
    changed: Notify,
}

/// The invocation data passed to the function.
#[derive(Debug)]
pub(super) struct InvocationEvent {
    pub(super) id: String,
    pub(super) json: Bytes,
    pub(super) deadline: Timestamp,
    pub(super) trace: String,
    pub(super) client_context: Option<HeaderValue>,
}

/// A completed invocation.
struct FinishedInvocation {
    id: String,
    duration: Duration,
    /// Init duration, on the first invocation only.
    init: Option<Duration>,
    error: Option<FunctionError>,
}

impl FunctionInstance {
    pub(super) fn new(settings: FunctionSettings) -> Self {
        let region = environment::region();
        Self {
            arn: format!(
                "arn:aws:lambda:{region}:000000000000:function:{}",
                settings.name
            ),
            settings,
            log: Rc::default(),
            state: RefCell::default(),
            changed: Notify::new(),
        }
    }

    /// Updates the state, freezes the function if it is now idle, and wakes all waiters.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut FunctionState) -> T) -> T {
        let mut state = self.state.borrow_mut();
        let result = change(&mut state);

        if state.pending_polls > 0 && !state.extensions.iter().any(Extension::is_busy) {
            state.after_response = None;
        }

        let is_idle = self.log.telemetry.is_idle() && state.is_idle(self.settings.concurrency);
        if self.settings.freeze && is_idle {
            state.signal_all(Signal::STOP);
            state.is_frozen = true;
        }

        drop(state);
        self.changed.notify_waiters();
        result
    }

    /// Waits until `check` returns `Some`.
    pub(super) async fn until<T>(
        &self,
        mut check: impl FnMut(&mut FunctionState) -> Option<T>,
    ) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = check(&mut self.state.borrow_mut()) {
                return found;
            }
            changed.await;
        }
    }

    /// Waits until the function and all extensions have started.
    pub(super) async fn ready(&self) {
        let is_ready = |state: &mut FunctionState| {
            let has_polled = state.runtime.as_ref()?.has_polled;
            (has_polled && state.extensions_have_started()).then_some(())
        };
        self.until(is_ready).await;
    }

    pub(super) async fn failure(&self) -> FatalError {
        self.until(|state| state.failure.clone()).await
    }

    pub(super) fn fail(&self, exit_code: u8, reason: String) {
        let failure = FatalError { exit_code, reason };
        self.update(|state| _ = state.failure.get_or_insert(failure));
    }

    /// Enqueues an invocation. Returns false if the queue is full or the function is shutting down.
    pub(super) fn push(&self, invocation: Invocation) -> bool {
        self.update(|state| {
            state.waiting.retain(|waiting| !waiting.reply.is_closed());
            if state.is_shutting_down || state.waiting.len() >= QUEUED_INVOCATIONS_MAX {
                return false;
            }
            state.thaw();
            state.waiting.push_back(invocation);
            true
        })
    }

    pub(super) fn has_waiting(state: &mut FunctionState) -> Option<()> {
        (!state.waiting.is_empty()).then_some(())
    }

    /// Waits for the next invocation. `None` if a single-concurrency function has not responded to
    /// the previous one.
    pub(super) async fn next(self: &Rc<Self>) -> Option<InvocationEvent> {
        let is_serial = self.settings.concurrency <= 1;
        let generation = self.update(|state| {
            if is_serial && !state.running.is_empty() {
                return None;
            }
            let runtime = state.runtime.as_mut()?;
            if !runtime.has_polled {
                runtime.has_polled = true;
                state.init = Some(clock::now() - runtime.started);
            }
            state.pending_polls += 1;
            Some(state.generation)
        })?;

        let _poll_guard = PollGuard {
            instance: self,
            generation,
        };

        let take = |state: &mut FunctionState| {
            let is_busy = is_serial && state.extensions.iter().any(Extension::is_busy);
            if state.generation != generation || state.is_shutting_down || is_busy {
                return None;
            }
            // If the process has exited unnoticed, leave the invocation for its replacement.
            let has_ended = |runtime: &RuntimeProcess| runtime.group.has_ended();
            if state.waiting.is_empty() || state.runtime.as_ref().is_none_or(has_ended) {
                return None;
            }

            let now = clock::now();
            let is_wanted = |invocation: &Invocation| {
                !invocation.reply.is_closed()
                    && invocation.expires.is_none_or(|expires| expires > now)
            };
            std::iter::from_fn(|| state.waiting.pop_front()).find(is_wanted)
        };

        let invocation = self.until(take).await;
        Some(self.begin(invocation))
    }

    fn begin(self: &Rc<Self>, invocation: Invocation) -> InvocationEvent {
        let Invocation {
            mut id,
            event: json,
            expires,
            is_http,
            trace,
            client_context,
            wants_log,
            reply,
            in_progress,
        } = invocation;

        let started = clock::now();
        let limit = Duration::from_millis(self.settings.timeout_ms);
        let limit = expires.map_or(limit, |expires| limit.min(expires - started));
        let deadline = Timestamp(Timestamp::now().0 + limit.as_millis() as u64);

        // Borrow the state directly: `update` would freeze the function, which appears idle until
        // this invocation is recorded as running.
        let mut state = self.state.borrow_mut();
        // Use a fresh request ID if an earlier attempt with the same ID may still respond.
        if state.running.contains_key(&id) || state.overrun.contains(&id) {
            id = id::random_uuid();
        }
        if let Some(timer) = state.last_timer.take() {
            timer.abort();
        }
        let generation = state.generation;
        drop(state);

        let instance = Rc::clone(self);
        let timed = id.clone();
        let timer = tokio::task::spawn_local(async move {
            tokio::time::sleep(limit).await;
            instance.time_out(&timed, limit, generation);
        });

        self.log.start(&id);
        self.log
            .telemetry
            .platform("start", || json!({"requestId": id, "version": "$LATEST"}));

        self.update(|state| {
            if let Some(runtime) = &mut state.runtime {
                runtime.had_event = true;
            }
            if self.settings.concurrency <= 1 {
                for extension in &mut state.extensions {
                    extension.invoke(&id, deadline, &self.arn, &trace);
                }
            }
            let running = RunningInvocation {
                reply: Some(reply),
                wants_log,
                is_http,
                started,
                timer: timer.abort_handle(),
                in_progress,
            };
            state.running.insert(id.clone(), running);
        });

        InvocationEvent {
            id,
            json,
            deadline,
            trace,
            client_context,
        }
    }

    /// Takes the reply channel for streaming, along with whether the caller is an HTTP client. The
    /// invocation stays active until [`Self::finish`].
    pub(super) fn take_reply(
        &self,
        id: &str,
    ) -> Option<(oneshot::Sender<InvocationResponse>, bool)> {
        let mut state = self.state.borrow_mut();
        let running = state.running.get_mut(id)?;
        Some((running.reply.take()?, running.is_http))
    }

    pub(super) async fn finished(&self, id: &str) {
        self.until(|state| (!state.running.contains_key(id)).then_some(()))
            .await;
    }

    /// Completes an invocation. Returns false if it is not running, for example after a timeout.
    pub(super) fn finish(self: &Rc<Self>, id: &str, outcome: InvocationOutcome) -> bool {
        let found = self.update(|state| {
            state.overrun.remove(id);
            Some((state.running.remove(id)?, state.init.take()))
        });
        let Some((event, init)) = found else {
            return false;
        };

        if self.settings.concurrency <= 1 {
            self.update(|state| {
                state.last_timer = Some(event.timer);
                state.after_response = Some(event.in_progress);
            });
        } else {
            // A poll cannot be attributed to one of several invocations, so each ends here.
            event.timer.abort();
        }

        let finished = FinishedInvocation {
            id: id.to_owned(),
            duration: clock::now() - event.started,
            init,
            error: match &outcome {
                InvocationOutcome::Error(error) => Some(error.clone()),
                InvocationOutcome::Result(_) | InvocationOutcome::Stream { .. } => None,
            },
        };

        let reply = |log| {
            // The receiver may have been dropped.
            if let Some(reply) = event.reply {
                _ = reply.send(InvocationResponse { outcome, log });
            }
        };
        if event.wants_log {
            self.report(&finished);
            reply(self.log.take_tail());
        } else {
            reply(Bytes::new());
            // Report in a separate task so that the response is sent first.
            let instance = Rc::clone(self);
            tokio::task::spawn_local(async move { instance.report(&finished) });
        }
        true
    }

    /// Reports an invocation's outcome to the log and telemetry subscribers.
    fn report(&self, finished: &FinishedInvocation) {
        let memory_used = self.update(FunctionState::measure_memory);
        if let Some(runtime) = &self.state.borrow().runtime {
            runtime.log.catch_up();
        }

        let FinishedInvocation {
            id,
            duration,
            init,
            error,
        } = finished;
        let status = match error {
            None => "success",
            Some(error) if error.kind == "Sandbox.Timedout" => "timeout",
            Some(_) => "error",
        };

        if let Some(error) = error {
            let line = format!("{}: {}\n", error.kind, error.message);
            self.log.write(line.as_bytes());
        }

        let report = InvocationReport {
            id,
            duration: *duration,
            memory_size: self.settings.memory_mb,
            memory_used,
            init: *init,
            status,
        };
        self.log.write(report.lines().as_bytes());

        let ms = duration.as_secs_f64() * 1000.0;
        let telemetry = &self.log.telemetry;
        telemetry.platform(
            "runtimeDone",
            || json!({"requestId": id, "status": status, "metrics": {"durationMs": ms}}),
        );
        telemetry.platform("report", || {
            json!({"requestId": id, "status": status, "metrics": {
                "durationMs": ms, "billedDurationMs": ms.ceil(),
                "memorySizeMB": self.settings.memory_mb, "maxMemoryUsedMB": memory_used,
            }})
        });
    }

    /// Handles an invocation timeout. `generation` identifies the runtime process that received it.
    fn time_out(self: &Rc<Self>, id: &str, limit: Duration, generation: u64) {
        let seconds = limit.as_secs_f64();
        let message = format!("RequestId: {id} Error: Task timed out after {seconds:.2} seconds");
        let error = FunctionError::new("Sandbox.Timedout", message);

        // Measure memory usage now, because the process is killed before the report is written.
        self.update(FunctionState::measure_memory);
        let has_run = self.finish(id, InvocationOutcome::Error(error));

        self.update(|state| {
            state.after_response = None;
            if has_run {
                state.overrun.insert(id.to_owned());
            } else {
                for extension in &mut state.extensions {
                    extension.give_up(id);
                }
            }

            let is_stuck = !has_run && state.generation == generation && state.pending_polls == 0;
            if is_stuck {
                log::note("terminating the function: timed out waiting for the runtime to request the next invocation");
            }
            // Kill the runtime only if it is stuck or timed-out invocations occupy every slot,
            // since that also aborts concurrent invocations.
            if is_stuck || state.overrun.len() >= self.settings.concurrency {
                state.kill_runtime();
            }
        });
    }
}

/// Guard for a pending `/next` request.
struct PollGuard<'a> {
    instance: &'a FunctionInstance,
    generation: u64,
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.instance.update(|state| {
            if state.generation == self.generation {
                state.pending_polls -= 1;
            }
        });
    }
}
