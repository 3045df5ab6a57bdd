//! Function state: queued and running invocations, processes, and the idle condition for freezing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio_util::sync::DropGuard;

use crate::process::ProcessGroup;

use super::extensions::Extension;
use super::invocation::{FunctionError, Invocation, InvocationResponse};
use super::log_lines::ProcessLog;

#[derive(Debug, Default)]
pub(super) struct FunctionState {
    pub(super) waiting: VecDeque<Invocation>,
    /// Running invocations by request ID.
    pub(super) running: BTreeMap<String, RunningInvocation>,
    /// Timed-out invocations that the function may still be processing.
    pub(super) overrun: BTreeSet<String>,
    pub(super) runtime: Option<RuntimeProcess>,
    /// Runtime process generation. Requests from earlier generations receive no events.
    pub(super) generation: u64,
    /// Number of pending `/next` requests.
    pub(super) pending_polls: usize,
    pub(super) extensions: Vec<Extension>,
    /// The processes of extensions, by their names.
    pub(super) external: BTreeMap<String, ProcessGroup>,
    pub(super) is_frozen: bool,
    pub(super) is_shutting_down: bool,
    pub(super) failure: Option<FatalError>,
    /// Timer of the last completed invocation. The function and its extensions must call `/next`
    /// before it fires.
    pub(super) last_timer: Option<AbortHandle>,
    /// [`Invocation::in_progress`] of that invocation, until they do or it fires.
    pub(super) after_response: Option<DropGuard>,
    /// Duration of the function's init phase. Cleared once the first invocation has reported it.
    pub(super) init: Option<Duration>,
    /// Peak memory usage in MB.
    pub(super) memory_used: u64,
}

/// The process of the function.
#[derive(Debug)]
pub(super) struct RuntimeProcess {
    pub(super) group: ProcessGroup,
    pub(super) log: Rc<ProcessLog>,
    pub(super) started: Instant,
    /// Whether the process has called `/next`, completing init.
    pub(super) has_polled: bool,
    pub(super) had_event: bool,
    pub(super) init_error: Option<FunctionError>,
}

/// An invocation in progress.
#[derive(Debug)]
pub(super) struct RunningInvocation {
    /// Reply channel; `None` once the response is streaming.
    pub(super) reply: Option<oneshot::Sender<InvocationResponse>>,
    pub(super) wants_log: bool,
    pub(super) is_http: bool,
    pub(super) started: Instant,
    pub(super) timer: AbortHandle,
    pub(super) in_progress: DropGuard,
}

/// A fatal error that terminates the supervisor.
#[derive(Debug, Clone)]
pub(super) struct FatalError {
    pub(super) exit_code: u8,
    pub(super) reason: String,
}

impl FunctionState {
    /// Whether the function and all extensions are blocked in `/next` with no work queued. An
    /// initialized function has `concurrency` such requests pending.
    pub(super) fn is_idle(&self, concurrency: usize) -> bool {
        let is_quiet = self.waiting.is_empty() && self.running.is_empty();
        self.pending_polls >= concurrency.max(1)
            && is_quiet
            && !(self.is_frozen || self.is_shutting_down)
            && self.extensions.iter().all(Extension::is_idle)
            && self.extensions_have_started()
    }

    pub(super) fn extensions_have_started(&self) -> bool {
        self.external.keys().all(|name| {
            self.extensions
                .iter()
                .any(|extension| extension.has_started(name))
        })
    }

    pub(super) fn measure_memory(&mut self) -> u64 {
        let now = self
            .runtime
            .as_ref()
            .map(|runtime| runtime.group.memory_used());
        self.memory_used = self.memory_used.max(now.unwrap_or_default());
        self.memory_used
    }

    pub(super) fn thaw(&mut self) {
        if std::mem::take(&mut self.is_frozen) {
            self.signal_all(Signal::CONT);
        }
    }

    pub(super) fn signal_all(&self, signal: Signal) {
        let runtime = self.runtime.iter().map(|runtime| runtime.group);
        for group in runtime.chain(self.external.values().copied()) {
            group.signal(signal);
        }
    }

    pub(super) fn kill_runtime(&mut self) {
        self.generation += 1;
        self.pending_polls = 0;
        if let Some(runtime) = &self.runtime {
            runtime.group.signal(Signal::KILL);
        }
    }

    /// Replaces the runtime process. Returns the previous one and the IDs of its in-flight
    /// invocations.
    pub(super) fn set_runtime(
        &mut self,
        next: Option<RuntimeProcess>,
    ) -> (Option<RuntimeProcess>, Vec<String>) {
        self.generation += 1;
        self.pending_polls = 0;
        self.overrun.clear();
        self.extensions
            .retain(|extension| self.external.contains_key(&extension.name));
        let events = self.running.keys().cloned().collect();
        (std::mem::replace(&mut self.runtime, next), events)
    }
}
