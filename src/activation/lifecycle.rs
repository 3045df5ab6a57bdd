//! Instance lifecycle transitions: start, start failure, freeze, thaw, health checks, exit, and
//! adoption after a daemon restart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::InstanceId;
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::rng::Rng;
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_model::component::Kind;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::ResourceUsage;
use maelstrom_model::reason::{ProgramOutput, Reason};
use maelstrom_model::units::round_bytes;

use super::instance::{Instance, State};
use super::start_order::UnreadyDependency;
use super::stop_reason::StopReason;
use super::{Activation, Effect, EffectError, StartFailureDetails};
use crate::endpoints::Endpoint;

const EARLY_EXIT_HINT: &str = "; a service must keep running and listen on $PORT. If this command \
                            is meant to exit, use `--kind job`";

const COMPOSE_EXIT_HINT: &str = "; if this service is meant to exit, set `restart: on-failure`";

/// An instance that exits or becomes unhealthy within this time of becoming ready counts as a failed
/// start (crash loop).
pub(super) const MIN_UPTIME: Duration = Duration::from_secs(10);

/// An instance without requests counts as busy if it uses more than 1/N of a CPU.
const BUSY_CPU_DIVISOR: u32 = 10;

/// Maximum time that CPU activity alone keeps an instance alive; otherwise a spinning process would
/// never stop.
const BUSY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Minimum interval between event log entries about oversized requests.
const TOO_LARGE_LOG_INTERVAL: Duration = Duration::from_secs(600);

impl Activation {
    pub(super) fn set_phase(&mut self, id: &InstanceId, phase: Phase, now: Now) {
        let Some(instance) = self.instances.get_mut(id) else {
            return;
        };
        let State::Starting(before) = instance.state else {
            return;
        };

        instance.state = State::Starting(phase);
        instance.has_container = phase != Phase::Pull;
        match phase {
            // Record the end of the pull only if there was one, so a cached image has a pull time
            // of zero.
            Phase::Start if before == Phase::Pull => instance.timings.pulled = now.mono,
            Phase::Start => {}
            Phase::Ready => instance.timings.started = now.mono,
            Phase::Queue | Phase::Pull | Phase::Handler | Phase::Health => {}
        }
    }

    pub(super) fn started(
        &mut self,
        id: &InstanceId,
        address: SocketAddr,
        handle: String,
        now: Now,
    ) {
        self.set_phase(id, Phase::Ready, now);
        if let Some(instance) = self.instances.get_mut(id) {
            instance.address = Some(address);
            instance.handle = handle;
        }
    }

    pub(super) fn address_changed(&mut self, id: InstanceId, address: SocketAddr) {
        if let Some(instance) = self.instances.get_mut(&id) {
            let before = instance.address.replace(address);
            if before.is_some_and(|before| before.port() != address.port()) {
                self.ignored_port = Some(id);
            }
        }
    }

    pub(super) fn ready(&mut self, id: &InstanceId, now: Now, out: &mut Vec<Effect>) {
        let needs_slow_start = self.needs_slow_start();
        self.ignored_port.take_if(|ignoring| ignoring != id);
        let Some(instance) = self.instances.get_mut(id) else {
            return;
        };

        if instance.component.kind == Kind::Job
            && let Some(endpoint) = &instance.endpoint
        {
            // This adopted job has not received its event yet, so make its permit available.
            endpoint.release_claim();
            return endpoint.release(now.mono);
        }
        let (State::Starting(_), Some(address)) = (instance.state, instance.address) else {
            return;
        };

        instance.state = State::Ready;
        instance.is_unreachable = false;
        instance.timings.ready = now.mono;
        instance.next_check = now.mono.after(instance.component.health.interval);
        instance.has_health_checks = instance.component.kind != Kind::Job;

        let mut limit = instance.component.max_concurrency().get();
        if mutants::is(Mutant::JobReused) {
            limit += 1;
        }

        let timings = instance.timings;
        let meter = self.endpoints.meter(&instance.fingerprint);
        let phases = [
            timings.pulled.since(timings.asked),
            timings.started.since(timings.pulled),
            timings.ready.since(timings.started),
        ];
        let is_awaited = !self.queue.is_empty() || !self.held.is_empty();
        if is_awaited && !instance.is_adopted {
            meter.count_cold_start(phases);
        }

        let mut endpoint =
            Endpoint::with_timings(id.clone(), address, limit, timings).with_meter(meter);
        endpoint.version.clone_from(&instance.fingerprint);
        endpoint.is_supervised = instance.component.kind.is_supervised();
        if needs_slow_start || instance.is_adopted {
            endpoint.limiter.lock().begin_slow_start();
        }
        endpoint.use_until(instance.used_until);
        instance.endpoint = Some(Arc::new(endpoint));

        self.starts.clear_problem();
        self.starts.has_run |= instance.fingerprint == self.fingerprint;

        // For jobs, only start and exit go to the event log.
        let event = (instance.component.kind != Kind::Job).then_some(EventKind::Ready);
        let all = timings.ready.since(timings.asked).as_millis();
        let [pull, start, ready] = phases.map(|phase| phase.as_millis());
        let text = format!(
            "ready after {all} ms (pull {pull} ms, start {start} ms, readiness check {ready} ms)"
        );
        out.push(Effect::Log(Some(id.clone()), event, text.into()));
    }

    pub(super) fn ready_but_failing(
        &mut self,
        id: InstanceId,
        reason: Reason,
        now: Now,
        out: &mut Vec<Effect>,
    ) {
        self.ready(&id, now, out);

        if let Some(instance) = self.instances.get_mut(&id)
            && instance.state == State::Ready
        {
            let text =
                reason.reworded(format!("health check has failed since the start: {reason}"));
            instance.failures = instance.component.health.failures.get();
            instance.check_failure = reason;
            out.push(Effect::Log(Some(id), Some(EventKind::Unhealthy), text));
        }
    }

    /// Logs an oversized request, rate-limited.
    pub(super) fn too_large(&mut self, now: Mono, out: &mut Vec<Effect>) {
        let is_known = |at: Mono| now.since(at) < TOO_LARGE_LOG_INTERVAL;
        if self.too_large_at.is_some_and(is_known) {
            return;
        }

        self.too_large_at = Some(now);
        let limit = self.component.max_body.map(round_bytes).unwrap_or_default();
        let text = format!(
            "rejected a request body larger than {limit}; increase the component's `max_body` to accept larger requests"
        );
        out.push(Effect::Log(None, Some(EventKind::Refused), text.into()));
    }

    /// Handles a start failure. Returns false if it is ignored because the start is unknown, was
    /// abandoned, is deferred, or is of an earlier definition.
    pub(super) fn start_failed(
        &mut self,
        id: InstanceId,
        problem: StartFailureDetails,
        now: Now,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) -> bool {
        let Some(instance) = self.instances.get_mut(&id) else {
            return false;
        };

        let text = format!(
            "start failed in phase `{}`: {}",
            problem.phase, problem.reason
        );
        out.push(instance.log(Some(EventKind::Failed), problem.reason.reworded(text)));

        if instance.is_terminating() && problem.phase != Phase::Ready {
            // The start was already abandoned; the failure confirms that there is nothing to clean
            // up.
            self.instances.remove(&id);
            out.push(Effect::Forget(id));
            return false;
        }

        let is_current = instance.fingerprint == self.fingerprint;
        if problem.phase == Phase::Ready {
            // The instance is running, so stop it. Queued events are rejected without waiting for
            // the stop.
            self.starts.has_run |= is_current;
            instance.stop(out);
            if let Some(UnreadyDependency::Starting(_)) = instance.unready_dependency {
                self.starts.defer(now.mono);
                return false;
            }
        } else {
            self.instances.remove(&id);
            out.push(Effect::Forget(id));
        }

        if is_current {
            self.start_backoff(problem, now, rng, out);
        }
        is_current
    }

    /// Records a failed start or early exit and backs off. Rejects all queued events unless another
    /// instance may still serve them. Only for instances of the current definition, because its
    /// rollout is judged by these failures.
    fn start_backoff(
        &mut self,
        problem: StartFailureDetails,
        now: Now,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) {
        self.starts.failed(problem, now.mono, rng);
        if self.instances.values().all(Instance::is_terminating)
            && let Some(failure) = self.starts.failure(&self.component.name, now.mono)
        {
            self.reject_all(&failure, out);
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one fact")]
    pub(super) fn exited(
        &mut self,
        id: InstanceId,
        exit_status: String,
        is_success: bool,
        log: Vec<String>,
        now: Now,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) {
        if self.starting_since(&id, now.mono).is_some() {
            self.blame_container(&id);
        }
        let Some(instance) = self.instances.remove(&id) else {
            return;
        };

        if let Some(endpoint) = &instance.endpoint {
            endpoint.close();
        }
        out.push(instance.log(None, exit_status.as_str()));

        let is_ended_job = instance.component.kind == Kind::Job && instance.endpoint.is_some();
        self.reset_failures(&instance, now.mono);
        if is_ended_job && !instance.is_stopped_by_operator() {
            self.job_ended(&instance, &exit_status, is_success, &log, out);
            out.push(Effect::Stop(id.clone(), Arc::clone(&instance.component)));
            return out.push(Effect::Forget(id));
        }

        if let Some(UnreadyDependency::Starting(name)) = &instance.unready_dependency
            && !instance.is_terminating()
        {
            let text = format!("{exit_status} before {name} was ready, and will start again");
            let reason = Reason::new(text, ProgramOutput::of_log(&log));
            out.push(instance.log(Some(EventKind::Stopped), reason));
            self.starts.defer(now.mono);
            return out.extend([Effect::Abandon(id.clone()), Effect::Forget(id)]);
        }

        self.report_ended(&instance, &exit_status, &log, out);
        match instance.state {
            State::Starting(phase) => {
                out.push(Effect::Abandon(id.clone()));
                if self.is_current(&instance) {
                    let reason = format!("the instance {exit_status} before it was ready");
                    let problem = StartFailureDetails::new(phase, reason, log, now);
                    self.exited_before_ready(&instance, problem, is_success, now, rng, out);
                }
            }
            State::Ready | State::Freezing { .. } | State::Frozen | State::Thawing => {
                // Clean up the exited instance's container or directory.
                out.push(Effect::Stop(id.clone(), Arc::clone(&instance.component)));
                let is_early = now.mono.since(instance.timings.ready) < MIN_UPTIME;
                if is_early && self.is_current(&instance) {
                    let reason = format!("the instance {exit_status} shortly after starting");
                    let problem = StartFailureDetails::new(Phase::Handler, reason, log, now);
                    if instance.is_unhealthy() {
                        // Its last health check has counted the failure.
                        self.starts.set_problem(problem);
                    } else {
                        self.start_backoff(problem, now, rng, out);
                    }
                }
            }
            State::Draining { .. } => {
                out.push(Effect::Stop(id.clone(), Arc::clone(&instance.component)))
            }
            State::Stopping => {}
        }

        out.push(Effect::Forget(id));
    }

    /// Counts an exit during startup as a failed start.
    fn exited_before_ready(
        &mut self,
        instance: &Instance,
        mut problem: StartFailureDetails,
        is_success: bool,
        now: Now,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) {
        // A worker may exit with code 0 when it has no work, so do not treat it as a one-shot command.
        let is_one_shot = is_success && instance.component.kind != Kind::Worker;
        if !is_one_shot {
            return self.start_backoff(problem, now, rng, out);
        }

        // Report a clean exit as a readiness failure, so that other nodes do not rerun the one-shot
        // command.
        problem.phase = Phase::Ready;
        problem
            .reason
            .text
            .push_str(if instance.component.port_variable {
                EARLY_EXIT_HINT
            } else {
                COMPOSE_EXIT_HINT
            });
        self.start_backoff(problem, now, rng, out);
        self.starts.pause_after_success(now.mono);
    }

    pub(super) fn completed(&mut self, id: InstanceId, now: Mono, out: &mut Vec<Effect>) {
        let Some(instance) = self.instances.remove(&id) else {
            return;
        };
        if let Some(endpoint) = &instance.endpoint {
            endpoint.close();
        }

        if self.is_current(&instance) {
            self.starts.completed(now);
        }
        let text = "completed: exited, and its restart policy does not replace it".to_owned();
        out.push(instance.log(Some(EventKind::Stopped), text));

        if matches!(instance.state, State::Starting(_)) {
            out.push(Effect::Abandon(id.clone()));
        } else if instance.state != State::Stopping {
            out.push(Effect::Stop(id.clone(), instance.component));
        }
        out.push(Effect::Forget(id));
    }

    pub(super) fn stopped(&mut self, id: InstanceId, now: Mono, out: &mut Vec<Effect>) {
        if let Some(instance) = self.instances.remove(&id) {
            self.reset_failures(&instance, now);
            self.report_stopped(&instance, out);
            out.push(Effect::Forget(id));
        }
    }

    /// Resets the consecutive start failure count if the stopped instance ran the current
    /// definition successfully.
    fn reset_failures(&mut self, instance: &Instance, now: Mono) {
        // Exempt jobs from the minimum uptime, because they are expected to be short-lived.
        let is_job = instance.component.kind == Kind::Job;
        let reached_min_uptime = is_job || now.since(instance.timings.ready) >= MIN_UPTIME;
        let worked = instance.endpoint.is_some() && reached_min_uptime;
        if worked && instance.fingerprint == self.fingerprint {
            self.starts.reset_failures();
        }

        // A project may always fall asleep before the minimum uptime.
        let was_stopped = instance.endpoint.is_some() && instance.is_terminating();
        if let Some(kept) = &mut self.container
            && (worked || was_stopped)
        {
            kept.reset_failures();
        }
    }

    pub(super) fn frozen(
        &mut self,
        id: &InstanceId,
        result: Result<(), EffectError>,
        out: &mut Vec<Effect>,
    ) {
        let Some(instance) = self.instances.get_mut(id) else {
            return;
        };
        let State::Freezing { wake } = instance.state else {
            return;
        };

        match result {
            Ok(()) if wake => {
                instance.state = State::Thawing;
                out.push(Effect::Thaw(id.clone()));
            }
            Ok(()) => {
                instance.state = State::Frozen;
                out.push(instance.log(None, "frozen: idle"));
            }
            Err(reason) => {
                instance.state = State::Ready;
                instance.unfreezable = true;
                if let Some(endpoint) = &instance.endpoint {
                    endpoint.open();
                }
                out.push(instance.log(
                    None,
                    format!("cannot freeze (pause) the instance, so it keeps running: {reason}"),
                ));
            }
        }
    }

    pub(super) fn thawed(
        &mut self,
        id: &InstanceId,
        result: Result<(), EffectError>,
        now: Now,
        out: &mut Vec<Effect>,
    ) {
        let Some(instance) = self.instances.get_mut(id) else {
            return;
        };
        let State::Thawing = instance.state else {
            return;
        };

        match result {
            Ok(()) => {
                instance.state = State::Ready;
                instance.thawed = now.mono;
                instance.next_check = now.mono.after(instance.component.health.interval);
                if let Some(endpoint) = &instance.endpoint {
                    endpoint.open();
                }
                out.push(instance.log(None, "thawed"));
            }
            Err(reason) => {
                out.push(instance.log(
                    None,
                    format!(
                        "failed to resume the frozen instance, which will be replaced: {reason}"
                    ),
                ));
                instance.stop_reason = Some(StopReason::ThawFailed(reason.0));
                instance.stop(out);
            }
        }
    }

    /// Records a resource usage sample. A CPU-busy instance is not idle even without requests: a
    /// notebook may keep training a model after its tab is closed.
    pub(super) fn record_usage(
        &mut self,
        id: &InstanceId,
        usage: ResourceUsage,
        now: Mono,
        out: &mut Vec<Effect>,
    ) {
        let cpu_time = usage.processor;
        let idle_timeout = self.component.stops_after(false);
        let Some(instance) = self.instances.get_mut(id) else {
            return;
        };

        instance.add_memory(usage.memory);
        // A job's usage depends on its event, so it does not predict the next instance's.
        if instance.fingerprint == self.fingerprint && self.component.kind != Kind::Job {
            self.memory.used = instance.used_memory();
        }

        let previous = instance.processor.replace((now, cpu_time));
        let (since, before) = previous.unwrap_or((instance.timings.ready, Duration::ZERO));
        // Skip the first sample of an adopted instance: the previous daemon already recorded that
        // CPU time.
        if previous.is_some() || !instance.is_adopted {
            let meter = self.endpoints.meter(&instance.fingerprint);
            meter.record_cpu_time(cpu_time.saturating_sub(before));
        }

        if self.component.kind == Kind::Worker {
            // Skip idle detection for workers, which their minimum instance count keeps running.
            return;
        }

        let unused = now.since(instance.last_request());
        if cpu_time.saturating_sub(before) * BUSY_CPU_DIVISOR <= now.since(since)
            || unused >= BUSY_MAX
        {
            return;
        }

        let was_logged = instance.last_busy.since(instance.last_request()) >= idle_timeout;
        if unused >= idle_timeout && !was_logged {
            let text = "no recent requests, but still using CPU; the instance will stop when \
                        its CPU is idle, or 24 hours after its last request";
            let kept = Some(EventKind::Kept);
            out.push(Effect::Log(Some(id.clone()), kept, text.into()));
        }
        instance.last_busy = now;
    }

    pub(super) fn checked(
        &mut self,
        id: InstanceId,
        result: Result<(), Reason>,
        now: Now,
        rng: &mut Rng,
        out: &mut Vec<Effect>,
    ) {
        let Some(instance) = self.instances.get_mut(&id) else {
            return;
        };

        instance.checking = false;
        if instance.state != State::Ready {
            return;
        }

        instance.next_check = now.mono.after(instance.component.health.interval);
        match result {
            Ok(()) => {
                if instance.is_failing() {
                    out.push(instance.log(None, "health check is passing again"));
                }
                instance.failures = 0;
            }
            Err(reason) => {
                instance.failures = instance.failures.saturating_add(1);
                let count = instance.failures;
                let of = instance.component.health.failures;
                instance.check_failure.clone_from(&reason);

                // Log failures only up to the threshold, at which the instance is unhealthy.
                if count <= of.get() {
                    let text = format!(
                        "health check failed (consecutive failures: {count}, threshold: {of}): {reason}"
                    );
                    let event = (count == of.get()).then_some(EventKind::Unhealthy);
                    out.push(Effect::Log(Some(id), event, reason.reworded(text)));
                }

                // A crash closes the port first, and a replacement can be ready before the runtime
                // reports the exit.
                if count == of.get()
                    && instance.is_unhealthy()
                    && instance.fingerprint == self.fingerprint
                    && now.mono.since(instance.timings.ready) < MIN_UPTIME
                {
                    let reason = reason.reworded(format!(
                        "the instance failed its health check shortly after starting: {reason}"
                    ));
                    let problem = StartFailureDetails::new(Phase::Handler, reason, Vec::new(), now);
                    self.start_backoff(problem, now, rng, out);
                }
            }
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one fact")]
    pub(super) fn found(
        &mut self,
        id: InstanceId,
        fingerprint: String,
        address: SocketAddr,
        handle: String,
        frozen: bool,
        started_at: Option<Wall>,
        used_until: Mono,
        now: Now,
        out: &mut Vec<Effect>,
    ) {
        if self.instances.contains_key(&id) {
            return;
        }

        let mut instance =
            Instance::starting(id.clone(), Arc::clone(&self.component), fingerprint, now);
        instance.address = Some(address);
        instance.handle = handle;
        instance.used_until = used_until;
        instance.started_at = started_at.unwrap_or(now.wall);
        instance.is_adopted = true;

        let meter = self.endpoints.meter(&instance.fingerprint);
        if self.component.kind == Kind::Job {
            instance.state = State::Ready;
            instance.has_health_checks = false;
            // Assume the job is busy until it reports that it is still waiting for its event.
            let endpoint = Endpoint::of_running_job(id.clone(), address, now.mono);
            instance.endpoint = Some(Arc::new(endpoint.with_meter(meter)));
            out.push(Effect::Watch(
                id.clone(),
                Arc::clone(&self.component),
                address,
            ));
        } else if frozen {
            instance.state = State::Frozen;
            let mut endpoint = Endpoint::with_timings(
                id.clone(),
                address,
                self.component.max_concurrency().get(),
                instance.timings,
            );
            endpoint.version.clone_from(&instance.fingerprint);
            endpoint.is_supervised = self.component.kind.is_supervised();
            endpoint.close();
            instance.endpoint = Some(Arc::new(endpoint.with_meter(meter)));
        } else {
            instance.state = State::Starting(Phase::Ready);
            out.push(Effect::Watch(
                id.clone(),
                Arc::clone(&self.component),
                address,
            ));
        }

        let text = "adopted: already running when the daemon started".to_owned();
        out.push(instance.log(Some(EventKind::Adopted), text));
        self.instances.insert(id, instance);
    }
}
