//! Decides when a started instance is ready, and explains why it is not.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::{ActivationInput, START_SLOT_DURATION};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_deploy::release::Stage;
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::{HealthPolicy, Kind, PORT_VARIABLE, Workload};
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::units::format_duration;
use maelstrom_node::start_order::WORKER_READY_UPTIME;
use maelstrom_registry::rows::releases::ReleaseSide;
use maelstrom_runtime::listening::{PortDiagnosis, advise, first_port, port_hint};
use maelstrom_runtime::probe;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::health::HealthError;
use super::ports::{ANY_PORT, IDLE_AFTER};
use super::{InstanceTask, PORT_POLL_INTERVAL, SHORT_GRACE, WAKE_POLL_INTERVAL};
use crate::agent::route_probe::{PROBE_INTERVAL, RouteProbe};
use crate::agent::task::Message;
use crate::agent::{Agent, host_ports};

/// Time without CPU usage after which a start counts as waiting: more than two of the kernel's
/// accounting ticks.
const IDLE_START_INTERVAL: Duration = Duration::from_millis(25);

/// Delay before a failing readiness check is first reported. Most fail briefly during startup.
const CHECK_REPORT_DELAY: Duration = Duration::from_secs(5);

/// Backoff between health checks during startup.
const HEALTH_CHECK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Backoff between checks that an instance is accepting connections.
const ACCEPT_CHECK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(1), Duration::from_millis(100));

/// Timeout for the final readiness probe after the start timeout, and again for the port diagnosis
/// that follows.
const FINAL_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which 502 and 503 responses keep a routed service without a health check from being
/// ready.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(15);

/// Delay before falling back to a different port, if it is the only one the instance listens on.
const PORT_FALLBACK_DELAY: Duration = Duration::from_secs(3);

/// Delay before warning the user about an unreachable port. Some processes open a debugger port
/// first.
const WARN_AFTER: Duration = Duration::from_secs(10);

const WORKER_HINT: &str = "if it is not meant to listen on a port, set its `kind` to `worker`";

impl Agent {
    /// Whether an instance of a component is ready on any node.
    fn has_ready_instance(&self, name: &ComponentName) -> bool {
        let status = self.context.view.status();
        status
            .instance_reports(name)
            .any(|it| it.state == InstanceState::Ready)
    }

    /// The probe of a service that a release is changing, with the good answer that it had before.
    fn expected_answer(&self, component: &Component) -> Option<(RouteProbe, u16)> {
        let definitions = self.context.catalog.read();
        let (project, row) = definitions.projects.containing(&component.name)?;
        let release = &row.release;
        if release.stage != Stage::Rolling || !release.put.contains(&component.name) {
            return None;
        }

        let target = definitions
            .releases
            .get(project, release.id, ReleaseSide::Target)?;
        RouteProbe::of(component, target).zip(release.good_answer(&component.name))
    }

    /// The probe that a service has passed in the release that is in place.
    fn passed_probe(&self, component: &Component) -> Option<RouteProbe> {
        let definitions = self.context.catalog.read();
        let (project, row) = definitions.projects.containing(&component.name)?;
        row.in_place()?.good_answer(&component.name)?;
        RouteProbe::of(component, definitions.current_content(project)?)
    }
}

impl InstanceTask {
    /// Waits until the instance is ready, and reports that or the failure. Stops the instance if it
    /// is abandoned.
    pub(super) async fn watch(&self, component: &Arc<Component>, address: SocketAddr) {
        let ready = async {
            tokio::select! {
                biased;
                ready = self.until_ready(component, address, component.start_timeout) => ready,
                never = self.report_unhealthy(component, address) => match never {},
                never = self.report_idle() => match never {},
            }
        };

        match self.abandoned.run_until_cancelled(ready).await {
            Some(Ok(())) => {
                self.agent
                    .recently_used
                    .record_ready(component.name.clone());
                self.report(ActivationInput::Ready(self.id.clone())).await;

                let agent = Arc::clone(&self.agent);
                let id = self.id.clone();
                let component = Arc::clone(component);
                telemetry::spawn("host ports", async move {
                    host_ports::inspect(&agent, &id, &component, address).await;
                    agent.ports(&id, &component).record().await;
                });
            }
            // Only report the failure; the node task then sends the command to stop the instance.
            Some(Err(error)) => self.start_failed(Phase::Ready, error).await,
            None => {
                // A worker may be mid-task even before it is ready, so give it the full stop grace
                // period.
                let may_work = component.kind == Kind::Worker;
                let grace = if may_work {
                    component.stop_grace()
                } else {
                    SHORT_GRACE
                };
                self.abort_start(grace, may_work).await;
            }
        }
    }

    /// Frees the instance's start slot once it only waits, such as for a database.
    async fn report_idle(&self) -> Infallible {
        let idle = async {
            let mut before = None;
            loop {
                tokio::time::sleep(IDLE_START_INTERVAL).await;
                let used = self.runtime().usage(&self.id).await?.processor;
                // Allows for timers, but not for the share of a busy process on a crowded node.
                let is_idle = |before| used < before + IDLE_START_INTERVAL / 50;
                if before.replace(used).is_some_and(is_idle) {
                    return Some(());
                }
            }
        };

        if !self.is_adopted && timeout(START_SLOT_DURATION, idle).await == Ok(Some(())) {
            self.report(ActivationInput::StartIdle(self.id.clone()))
                .await;
        }
        std::future::pending().await
    }

    /// Fails the release of a new revision from the time at which Docker would call the instance
    /// unhealthy, if its check cannot run or a dependent waits for it. Any other check may belong to a
    /// slow start, and has until the start timeout.
    async fn report_unhealthy(
        &self,
        component: &Arc<Component>,
        address: SocketAddr,
    ) -> Infallible {
        let agent = &self.agent;
        let patience = self.runtime().check_patience(&self.id);
        tokio::time::sleep(patience.max(component.health.patience())).await;

        while agent.ports(&self.id, component).is_new_revision() {
            if let Err(HealthError::Check(problem)) = self.check_command(component, address).await
                && (problem.cannot_run()
                    || agent
                        .context
                        .catalog
                        .read()
                        .is_health_awaited(&component.name))
            {
                let input =
                    ActivationInput::Unhealthy(self.id.clone(), HealthError::Check(problem).into());
                self.report(input).await;
            }
            tokio::time::sleep(component.health.interval.max(PORT_POLL_INTERVAL)).await;
        }
        std::future::pending().await
    }

    /// Runs the definition's health check command, or else that of the image where it applies.
    async fn check_command(
        &self,
        component: &Arc<Component>,
        address: SocketAddr,
    ) -> Result<(), HealthError> {
        let health = &component.health;
        // A worker often shares the image of a server, whose check it would fail.
        let has_image_check = health.path.is_none()
            && (component.kind != Kind::Worker || health.policy == HealthPolicy::Report);
        if health.command.is_empty() && has_image_check {
            return Ok(self.runtime().check(&self.id).await.unwrap_or(Ok(()))?);
        }
        let target = self.agent.probe_target(component, address);
        self.agent.run_check(&self.id, component, &target).await
    }

    /// Waits for readiness, for up to `limit` plus one final probe. The error gives the cause and a
    /// suggested fix.
    async fn until_ready(
        &self,
        component: &Arc<Component>,
        mut address: SocketAddr,
        limit: Duration,
    ) -> Result<(), HealthError> {
        let clock = Clock::new();
        let left = || limit.saturating_sub(clock.mono().since(Mono(0)));
        // Half of the time is left for the request that waits.
        let port_patience = || left().saturating_sub(limit / 2);
        let mut awaited = self.awaited_ports(component);

        let ports = self.agent.ports(&self.id, component);
        let must_listen = ports.must_listen();
        if must_listen {
            // Except at a wake, a port that serves must not wait for one that opens on demand.
            awaited.retain(|port| *port != address.port() && component.sleeps_with_project());
            let has_served = ports.recorded().contains(&address.port());
            let patience = (has_served && !ports.is_new_revision()).then(port_patience);
            address = self
                .until_serving(component, address, patience, &left)
                .await?;
        } else if awaited.is_empty() {
            self.until_steady(component, address, limit).await;
        }
        self.until_reopened(component, &awaited, port_patience())
            .await;

        // Check the accept backlog only for services: jobs and functions run behind the supervisor,
        // which accepts connections immediately.
        let is_server = component.kind == Kind::Service && component.health.path.is_none();
        if is_server
            && self.agent.has_ready_instance(&component.name)
            && (must_listen || TcpStream::connect(address).await.is_ok())
        {
            self.until_accepting(address, &left).await?;
        }

        // Docker checks only after each interval, and so misses the server without TCP that a new
        // database runs for its init scripts.
        let interval = self.check_interval(component).min(limit / 2);
        let check = || async {
            if !must_listen && !interval.is_zero() {
                self.until_listening(component, address, interval).await;
            }
            self.last_checks(component, address).await
        };
        let time = if must_listen { left() } else { limit };
        self.until_passing(component, time, check).await?;

        if is_server && !component.health.has_command() {
            self.until_upstream_answers(component, address, &left).await;
        }
        Ok(())
    }

    /// Waits until a server passes its probe, and returns the address at which it did. No other port
    /// stands in for its main one during `patience`.
    async fn until_serving(
        &self,
        component: &Arc<Component>,
        mut address: SocketAddr,
        patience: Option<Duration>,
        left: &impl Fn() -> Duration,
    ) -> Result<SocketAddr, HealthError> {
        let ports = self.agent.ports(&self.id, component);
        let fallback_delay = patience.unwrap_or(PORT_FALLBACK_DELAY);
        let idle_delay = patience
            .or_else(|| ports.is_new_revision().then_some(IDLE_AFTER))
            .unwrap_or_default();
        let may_be_idle = component.named_port().is_some() && !ports.takes_over_url();

        let readiness = loop {
            let target = || self.agent.probe_target(component, address);
            let report_not_ready = |error: &probe::ProbeError| {
                // Report the probe error only for HTTP health checks; `detect_listen_address` gives
                // a better diagnosis for a closed port.
                if component.health.path.is_some() {
                    let input =
                        ActivationInput::NotReady(self.id.clone(), error.to_string().into());
                    // The report is informational, so dropping it is harmless.
                    let message = Message::Input(self.id.component(), input);
                    let _ = self.agent.messages.try_send(message);
                }
            };
            let left = left().max(FINAL_PROBE_TIMEOUT.min(component.start_timeout));

            let found = tokio::select! {
                biased;
                readiness = probe::wait_ready(target, left, WARN_AFTER, report_not_ready) => break readiness,
                found = self.detect_listen_address(component, address, fallback_delay) => found,
                other = ports.until_idle(address, idle_delay), if may_be_idle => {
                    let text = format!("nothing is listening on port {}; using port {} for the readiness check instead", address.port(), other.port());
                    self.agent.note(&component.name, Some(&self.id), &text);
                    address = other;
                    break Ok(());
                }
            };

            let text = format!(
                "the process is listening on {found}, not on {address}; routing requests to the detected address"
            );
            tracing::warn!(instance = %self.id, "{text}");
            self.agent.logs.system(Clock::wall(), &self.id, &text);
            self.report(ActivationInput::AddressChanged(self.id.clone(), found))
                .await;
            address = found;
        };

        let Err(error) = readiness else {
            return Ok(address);
        };

        let advice = timeout(FINAL_PROBE_TIMEOUT, self.advise(component, address)).await;
        Err(match advice {
            Ok(PortDiagnosis::Warn(text)) if component.kind == Kind::Function => {
                HealthError::FunctionPort(text)
            }
            Ok(PortDiagnosis::Warn(text) | PortDiagnosis::Unreachable(text)) => {
                HealthError::WrongPort(error, text)
            }
            Ok(PortDiagnosis::Use(found)) => {
                HealthError::WrongPort(error, other_port(component, found, address))
            }
            Ok(PortDiagnosis::Wait) if self.looks_like_worker(component).await => {
                HealthError::WrongPort(error, WORKER_HINT.to_owned())
            }
            Ok(PortDiagnosis::Wait) | Err(_) => error.into(),
        })
    }

    /// Waits while a routed service answers 502 or 503. If its previous version did not, the wait has
    /// no end, but fails the release at the start timeout.
    async fn until_upstream_answers(
        &self,
        component: &Component,
        address: SocketAddr,
        left: &impl Fn() -> Duration,
    ) {
        let agent = &self.agent;
        if let Some((probe, before)) = agent.expected_answer(component) {
            // It must not replace a version that works, even after the release has failed.
            while (agent.expected_answer(component).is_some()
                || agent.has_ready_instance(&component.name))
                && let Some(status @ (502 | 503)) = probe.send_to(address).await
            {
                let mut pause = PROBE_INTERVAL;
                if left().is_zero() {
                    let problem = probe.regression(status, before);
                    self.report(ActivationInput::Unhealthy(self.id.clone(), problem.into()))
                        .await;
                    pause = component.health.interval;
                }
                tokio::time::sleep(pause).await;
            }
        } else if agent
            .context
            .catalog
            .read()
            .sources
            .is_routed(&component.name)
        {
            let target = agent.probe_target(component, address);
            let answers = async {
                let is_up = probe::wait_for_upstream(&target, left().min(UPSTREAM_TIMEOUT)).await;
                // A lasting 503 may be a maintenance page, but a 502 is not.
                if !is_up
                    && !self.is_adopted
                    && let Some(probe) = agent.passed_probe(component)
                {
                    while !left().is_zero() && probe.send_to(address).await == Some(502) {
                        tokio::time::sleep(PROBE_INTERVAL).await;
                    }
                }
            };

            tokio::select! {
                () = answers => {}
                () = agent.until_dependency_is_down(&component.name) => {}
            }
        }
    }

    /// Repeats a check for up to `limit`, and meanwhile reports why it fails.
    ///
    /// A check that is only reported holds up only its release. A later start, such as after a reboot,
    /// waits as long as Docker takes to report it unhealthy, unless another instance serves.
    async fn until_passing<F>(
        &self,
        component: &Component,
        limit: Duration,
        check: impl Fn() -> F,
    ) -> Result<(), HealthError>
    where
        F: Future<Output = Result<(), HealthError>>,
    {
        let clock = Clock::new();
        let mut failures = 0;
        let mut report_after = CHECK_REPORT_DELAY;
        while let Err(problem) = check().await {
            let elapsed = clock.mono().since(Mono(0));
            let agent = &self.agent;
            let health = &component.health;
            let is_overdue =
                elapsed >= health.patience() && !agent.has_ready_instance(&component.name);

            if health.policy == HealthPolicy::Report
                && (self.is_adopted || is_overdue || elapsed >= limit)
                && !agent.ports(&self.id, component).is_new_revision()
            {
                return Ok(());
            }
            if elapsed >= limit {
                return Err(problem);
            }

            if elapsed >= report_after {
                report_after = elapsed * 2;
                self.report(ActivationInput::NotReady(self.id.clone(), problem.into()))
                    .await;
            }

            failures += 1;
            tokio::time::sleep(HEALTH_CHECK_BACKOFF.pause(failures, fastrand::u64(..))).await;
        }
        Ok(())
    }

    /// Runs the readiness checks that follow an open port: the definition's health command, or else
    /// protocol-specific and image-defined checks.
    async fn last_checks(
        &self,
        component: &Arc<Component>,
        address: SocketAddr,
    ) -> Result<(), HealthError> {
        let own = self.agent.ports(&self.id, component);
        let ports = if own.must_listen() {
            self.runtime().check_port(&self.id, address).await?;
            [address.port()].into()
        } else {
            own.reachable().await.unwrap_or_default()
        };
        if let Some(port) = own.missing(address).await {
            return Err(HealthError::PortClosed(port));
        }

        let health = &component.health;
        for port in ports {
            let address = SocketAddr::new(address.ip(), port);
            if health.command.is_empty()
                && health.path.is_none()
                && probe::is_postgres(component, address)
            {
                probe::postgres(address).await?;
            }
        }
        self.check_command(component, address).await
    }

    /// Whether this start is the first of a version, so that the last run was that of another.
    fn is_new_version(&self, component: &Component) -> bool {
        self.agent.ports(&self.id, component).is_new_revision() || self.is_changed_by_release()
    }

    /// The ports of the last run that this start waits for.
    fn awaited_ports(&self, component: &Component) -> BTreeSet<u16> {
        let is_new = self.is_new_version(component);
        let recorded = self.agent.ports(&self.id, component).recorded();

        let mut on_demand = self.agent.on_demand_ports.lock();
        if is_new {
            on_demand.remove(&component.name);
            return BTreeSet::new();
        }
        match on_demand.get(&component.name) {
            Some(skipped) => &recorded - skipped,
            None => recorded,
        }
    }

    /// Waits for up to `limit` until `awaited` are open. Later starts skip those that stay closed.
    async fn until_reopened(
        &self,
        component: &Component,
        awaited: &BTreeSet<u16>,
        limit: Duration,
    ) {
        let ports = self.agent.ports(&self.id, component);
        let are_open = || async { ports.closed(awaited).await.is_empty() };
        if self.poll_ports(awaited, limit, are_open).await {
            return;
        }

        let closed = ports.closed(awaited).await;
        let text = format!(
            "has not opened the port of its last run ({}); later starts do not wait for it",
            port_list(&closed)
        );
        self.agent.note(&component.name, Some(&self.id), &text);

        let mut on_demand = self.agent.on_demand_ports.lock();
        let skipped = on_demand.entry(component.name.clone()).or_default();
        skipped.extend(closed);
    }

    /// Lets an instance that has neither a health command nor a port to reopen prove itself, by
    /// listening on a declared port or else by staying up. A wake does not wait for that.
    async fn until_steady(&self, component: &Component, address: SocketAddr, limit: Duration) {
        let is_wake = component.sleeps_with_project() && !self.is_new_version(component);
        if component.health.has_command() || is_wake {
            return;
        }

        if component.kind == Kind::Worker {
            tokio::time::sleep(WORKER_READY_UPTIME.min(limit)).await;
        } else {
            // A server may take long to start, but so far this one may be no server.
            let has_served = !self.agent.ports(&self.id, component).served().is_empty();
            let patience = if has_served { limit } else { IDLE_AFTER };
            self.until_listening(component, address, patience.min(limit / 2))
                .await;
        }

        // A busy engine reports an exit seconds late. That report ends this wait.
        let is_confirmed = async {
            while !self.runtime().is_running(&self.id).await {
                tokio::time::sleep(PORT_POLL_INTERVAL).await;
            }
        };
        _ = timeout(limit, is_confirmed).await;
    }

    /// Waits for up to `limit` until the instance listens.
    async fn until_listening(&self, component: &Component, address: SocketAddr, limit: Duration) {
        let ports = self.agent.ports(&self.id, component);
        self.poll_ports(&ports.declared(), limit, || ports.listens(address))
            .await;
    }

    /// Polls for up to `limit`, and returns whether `condition` has come to hold. Meanwhile reports
    /// that the start waits for `ports`.
    async fn poll_ports<F: Future<Output = bool>>(
        &self,
        ports: &BTreeSet<u16>,
        limit: Duration,
        condition: impl Fn() -> F,
    ) -> bool {
        let clock = Clock::new();
        let mut is_reported = false;
        while !condition().await {
            let waited = clock.mono().since(Mono(0));
            if waited >= limit {
                return false;
            }

            if waited >= WARN_AFTER && !is_reported {
                is_reported = true;
                let text = format!(
                    "waiting up to {} for it to listen on {}",
                    format_duration(Duration::from_secs(limit.as_secs())),
                    port_list(ports)
                );
                self.report(ActivationInput::NotReady(self.id.clone(), text.into()))
                    .await;
            }
            tokio::time::sleep(WAKE_POLL_INTERVAL.max(waited / 100)).await;
        }
        true
    }

    /// The time that Docker would let pass before each health check of a new version, if others rely on
    /// the result. Otherwise zero.
    fn check_interval(&self, component: &Component) -> Duration {
        let is_awaited = {
            let definitions = self.agent.context.catalog.read();
            component.kind == Kind::Service || definitions.is_health_awaited(&component.name)
        };

        if !is_awaited || !self.is_new_version(component) {
            Duration::ZERO
        } else if component.health.has_command() {
            component.health.interval
        } else {
            self.runtime().check_interval(&self.id)
        }
    }

    /// Whether a service has neither a port in its definition nor an open one.
    async fn looks_like_worker(&self, component: &Component) -> bool {
        let listening = timeout(FINAL_PROBE_TIMEOUT, self.listening());
        component.may_be_worker() && listening.await == Ok(Some(Vec::new()))
    }

    /// Waits until the instance accepts connections. Prefork servers such as gunicorn listen before
    /// loading the application, leaving connections in the backlog.
    async fn until_accepting(
        &self,
        address: SocketAddr,
        left: &impl Fn() -> Duration,
    ) -> Result<(), HealthError> {
        let mut connection = TcpStream::connect(address).await;
        let mut is_held = false;
        let mut checks = 0;

        loop {
            tokio::time::sleep(ACCEPT_CHECK_BACKOFF.pause(checks, fastrand::u64(..))).await;
            checks += 1;
            match self.runtime().queued(&self.id, address.port()).await {
                Some(0) if connection.is_ok() => return Ok(()),
                Some(1..) => is_held = true,
                // The port has closed since the probe, or the runtime cannot inspect the sockets. Only
                // the latter counts as ready. An exit is reported separately.
                queued => {
                    connection = TcpStream::connect(address).await;
                    if queued.is_none() && !is_held && connection.is_ok() {
                        return Ok(());
                    }
                }
            }

            if left().is_zero() {
                return Err(HealthError::NotAccepting(address));
            }
        }
    }

    /// Resolves once the instance is confirmed to listen on a different address, and returns it. A
    /// different port counts only after `fallback_delay`.
    async fn detect_listen_address(
        &self,
        component: &Component,
        address: SocketAddr,
        fallback_delay: Duration,
    ) -> SocketAddr {
        let mut waited = Duration::ZERO;
        let mut has_warned = component.kind != Kind::Service;
        let mut has_reported_unreachable = false;

        loop {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            waited += PORT_POLL_INTERVAL;

            let is_free = !component.port_variable && component.named_port().is_none();
            if is_free && waited >= fallback_delay {
                let listening = self.listening().await;
                if let Some(found) = first_port(address, &listening.unwrap_or_default()) {
                    return found;
                }
            }

            match self.advise(component, address).await {
                PortDiagnosis::Use(found) if found.port() == address.port() => return found,
                // Switch ports only after a delay and an HTTP probe, because the process may open a
                // debugger or metrics port first.
                PortDiagnosis::Use(found)
                    if waited >= fallback_delay && probe::speaks_http(found).await =>
                {
                    return found;
                }
                PortDiagnosis::Wait
                    if waited >= PORT_FALLBACK_DELAY
                        && self.is_only_on_ipv6(component, address).await =>
                {
                    return (Ipv6Addr::LOCALHOST, address.port()).into();
                }
                PortDiagnosis::Warn(text) if waited >= WARN_AFTER && !has_warned => {
                    has_warned = true;
                    self.report(ActivationInput::NotReady(self.id.clone(), text.into()))
                        .await;
                }
                // The detected port does not speak HTTP and may belong to a database, so warn
                // instead of switching to it.
                PortDiagnosis::Use(found) if waited >= WARN_AFTER && !has_warned => {
                    has_warned = true;
                    let text = other_port(component, found, address);
                    self.report(ActivationInput::NotReady(self.id.clone(), text.into()))
                        .await;
                }
                PortDiagnosis::Unreachable(text)
                    if waited >= PORT_FALLBACK_DELAY && !has_reported_unreachable =>
                {
                    has_reported_unreachable = true;
                    self.report(ActivationInput::Unreachable(self.id.clone(), text))
                        .await;
                }
                PortDiagnosis::Use(_)
                | PortDiagnosis::Wait
                | PortDiagnosis::Warn(_)
                | PortDiagnosis::Unreachable(_) => {}
            }
        }
    }

    /// Whether the process listens on the IPv6 wildcard address without the usual dual-stack IPv4
    /// support.
    async fn is_only_on_ipv6(&self, component: &Component, address: SocketAddr) -> bool {
        let [any, local] =
            [Ipv6Addr::UNSPECIFIED, Ipv6Addr::LOCALHOST].map(|ip| (ip, address.port()).into());
        matches!(component.workload, Workload::Command(_))
            && self
                .listening()
                .await
                .is_some_and(|listening| listening.contains(&any))
            && !probe::speaks_http(address).await
            && probe::speaks_http(local).await
    }

    async fn advise(&self, component: &Component, address: SocketAddr) -> PortDiagnosis {
        if component.kind == Kind::Function {
            // For a function, a closed port means that it has not polled for an event, since its
            // supervisor listens only after the first poll.
            return PortDiagnosis::Warn(
                "the function is running but has not polled for an event from the Lambda Runtime API; use a Lambda runtime \
                 client as the entrypoint, or remove `kind: function`"
                    .to_owned(),
            );
        }

        let listening = self.listening().await.unwrap_or_default();
        let is_container = matches!(component.workload, Workload::Image(_));
        // Treat the configured port as authoritative only if the `PORT` variable is not also set.
        let is_chosen = component.port.is_some() && !component.env.contains_key(PORT_VARIABLE);
        advise(
            address,
            &listening,
            is_chosen,
            is_container,
            !component.port_variable,
        )
    }

    async fn listening(&self) -> Option<Vec<SocketAddr>> {
        self.runtime().listening(&self.id).await
    }
}

/// Names ports, as in `port 80, 443`.
fn port_list(ports: &BTreeSet<u16>) -> String {
    if ports.first().is_none_or(|port| *port == ANY_PORT) {
        return "any port".to_owned();
    }
    let numbers: Vec<_> = ports.iter().map(u16::to_string).collect();
    format!("port {}", numbers.join(", "))
}

/// Formats the hint for a process that listens on an unexpected port.
fn other_port(component: &Component, found: SocketAddr, expected: SocketAddr) -> String {
    let found = found.port();
    let expected = expected.port();
    let hint = port_hint(found, !component.port_variable);
    format!("the process is listening on port {found}, not on {expected}: {hint}")
}
