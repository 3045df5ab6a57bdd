//! Runs the [`checks`] of a started instance, and reports whether it is ready, or why not.

mod checks;
mod serving;
mod upstream;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::{ActivationInput, START_SLOT_DURATION};
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::{HealthPolicy, Kind};
use maelstrom_model::failure::Phase;
use maelstrom_model::units::format_duration;
use maelstrom_runtime::probe::{self, AttemptError};
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::checks::{Check, Facts, checks};
use super::health::HealthError;
use super::ports::ANY_PORT;
use super::{InstanceTask, PORT_POLL_INTERVAL, SHORT_GRACE, WAKE_POLL_INTERVAL};
use crate::agent::host_ports;

/// Time without CPU usage after which a start counts as waiting: more than two of the kernel's
/// accounting ticks.
const IDLE_START_INTERVAL: Duration = Duration::from_millis(25);

/// Delay before a failing readiness check is first reported. Most fail briefly during startup.
const CHECK_REPORT_DELAY: Duration = Duration::from_secs(5);

/// Backoff between health checks during startup.
const HEALTH_CHECK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Delay before warning the user about an unreachable port. Some processes open a debugger port
/// first.
const WARN_AFTER: Duration = Duration::from_secs(10);

impl InstanceTask {
    /// Waits until the instance is ready, and reports that or the failure. Stops the instance if it
    /// is abandoned.
    pub(super) async fn watch(&self, component: &Arc<Component>, address: SocketAddr) {
        let ready = async {
            tokio::select! {
                biased;
                ready = self.until_ready(component, address) => ready,
                () = self.until_redefined_as_worker(component) => Ok(None),
                never = self.report_unhealthy(component, address) => match never {},
                never = self.report_idle() => match never {},
            }
        };

        match self.abandoned.run_until_cancelled(ready).await {
            Some(Ok(failure)) => {
                self.agent
                    .recently_used
                    .record_ready(component.name.clone());
                let id = self.id.clone();
                self.report(match failure {
                    Some(failure) => ActivationInput::ReadyButFailing(id, failure.into()),
                    None => ActivationInput::Ready(id),
                })
                .await;
                self.agent.sample_usage(self.id.clone());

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

    fn is_served_by_another(&self) -> bool {
        self.agent
            .context
            .view
            .status()
            .is_serving(&self.id.component())
    }

    /// Resolves once the user has made a worker of this service. That keeps its instances.
    async fn until_redefined_as_worker(&self, component: &Component) {
        loop {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            let definitions = self.agent.context.catalog.read();
            let kind = definitions
                .component(&component.name)
                .map(|it| it.value.kind);
            if component.kind == Kind::Service && kind == Some(Kind::Worker) {
                return;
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

    /// Fails the release of a new revision once Docker would call the instance unhealthy. One that does
    /// not listen yet may only be slow, and has until the start timeout, unless its check cannot run or
    /// a dependent waits for it.
    async fn report_unhealthy(
        &self,
        component: &Arc<Component>,
        address: SocketAddr,
    ) -> Infallible {
        let agent = &self.agent;
        let health = &component.health;
        let clock = Clock::new();
        let image_patience = self.runtime().check_patience(&self.id);
        let patience = image_patience.max(health.patience());
        // A server that listens late still gets all of its retries.
        let retries = image_patience.max(health.interval * health.failures.get());
        let mut listening_since = None;

        while agent.ports(&self.id, component).trial().is_strict {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
            let now = clock.mono();
            if listening_since.is_none() && self.has_opened_port(component, address).await {
                listening_since = Some(now);
            }
            if now.since(Mono(0)) < patience {
                continue;
            }

            let has_listened = listening_since.is_some_and(|since| now.since(since) >= retries);
            if let Some(problem) = self.lasting_failure(component, address, has_listened).await {
                self.report(ActivationInput::Unhealthy(self.id.clone(), problem.into()))
                    .await;
            }
            tokio::time::sleep(health.interval).await;
        }
        std::future::pending().await
    }

    /// Whether the instance listens on the port that it must open, or else on one that it declares.
    async fn has_opened_port(&self, component: &Component, address: SocketAddr) -> bool {
        let ports = self.agent.ports(&self.id, component);
        let is_fixed = component.port_variable || component.named_port().is_some();
        if component.kind.is_supervised() {
            false
        } else if is_fixed && ports.must_listen() {
            TcpStream::connect(address).await.is_ok()
        } else {
            ports.listens(address).await
        }
    }

    /// Runs the health check, and returns a failure that a slow start does not explain.
    async fn lasting_failure(
        &self,
        component: &Arc<Component>,
        address: SocketAddr,
        has_listened: bool,
    ) -> Option<HealthError> {
        let agent = &self.agent;
        // With 502 to 504, an application or the proxy in front of it says that it is still starting.
        if has_listened
            && component.health.path.is_some()
            && let Err(error) = probe::check(agent.probe_target(component, address)).await
            && matches!(error.seen, AttemptError::Status(status) if !(502..=504).contains(&status))
        {
            return Some(error.into());
        }

        let Err(HealthError::Check(problem)) = self.check_command(component, address).await else {
            return None;
        };
        let is_awaited = agent
            .context
            .catalog
            .read()
            .is_health_awaited(&component.name);
        (has_listened || is_awaited || problem.cannot_run()).then(|| problem.into())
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

    /// Gathers what decides the checks of this start. A new version forgets which ports open on demand.
    fn facts(&self, component: &Component, address: SocketAddr) -> Facts {
        let agent = &self.agent;
        let name = &component.name;
        let ports = agent.ports(&self.id, component);
        let trial = ports.trial();
        let is_health_awaited = agent.context.catalog.read().is_health_awaited(name);

        if trial.is_new_version {
            agent.on_demand_ports.lock().remove(name);
        }
        let on_demand = agent.on_demand_ports.lock().get(name).cloned();

        Facts {
            main_port: address.port(),
            gets_requests: ports.gets_requests(),
            is_new_revision: trial.is_strict,
            is_new_version: trial.is_new_version,
            takes_over_url: ports.moved(&trial).contains(&None),
            is_health_awaited,
            recorded: ports.recorded(),
            on_demand: on_demand.unwrap_or_default(),
            image_interval: self.runtime().check_interval(&self.id),
        }
    }

    /// Runs the checks in order. Returns the failure of a health check that is only reported. An error
    /// gives the cause and a suggested fix.
    async fn until_ready(
        &self,
        component: &Arc<Component>,
        mut address: SocketAddr,
    ) -> Result<Option<HealthError>, HealthError> {
        let clock = Clock::new();
        let limit = component.start_timeout;
        let left = || limit.saturating_sub(clock.mono().since(Mono(0)));
        let mut has_served = false;
        let mut failure = None;

        for check in checks(component, &self.facts(component, address)) {
            tracing::debug!(instance = %self.id, ?check, "waiting for a readiness check");
            match check {
                Check::Serves(substitutes) => {
                    let serving = self.until_serving(component, address, substitutes, &left);
                    address = serving.await?;
                    has_served = true;
                }
                Check::Reopens(ports) => {
                    let patience = left().saturating_sub(limit / 2);
                    self.until_reopened(component, &ports, patience).await;
                }
                Check::Listens(patience) => {
                    self.until_listening(component, address, patience).await
                }
                Check::StaysUp(time) => tokio::time::sleep(time).await,
                Check::Runs => _ = timeout(limit, self.until_running()).await,
                Check::Accepts => {
                    if self.is_served_by_another()
                        && (has_served || TcpStream::connect(address).await.is_ok())
                    {
                        self.until_accepting(address, &left).await?;
                    }
                }
                Check::Passes { interval } => {
                    let attempt = || async {
                        if !interval.is_zero() {
                            self.until_listening(component, address, interval).await;
                        }
                        self.last_checks(component, address).await
                    };
                    // A wait for a port that may stay closed does not count against the check.
                    let time = if has_served { left() } else { limit };
                    failure = self.until_passing(component, time, attempt).await?;
                }
                Check::UpstreamAnswers => {
                    self.until_upstream_answers(component, address, &left).await
                }
            }
        }
        Ok(failure)
    }

    /// Repeats a check for up to `limit`, and meanwhile reports why it fails.
    ///
    /// A check that is only reported holds up only its release. A later start, such as after a reboot,
    /// waits as long as Docker takes to report it unhealthy, unless another instance serves, and then
    /// returns the failure.
    async fn until_passing<F>(
        &self,
        component: &Component,
        limit: Duration,
        check: impl Fn() -> F,
    ) -> Result<Option<HealthError>, HealthError>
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
            let is_overdue = elapsed >= health.patience() && !self.is_served_by_another();

            if health.policy == HealthPolicy::Report
                && (self.is_adopted || is_overdue || elapsed >= limit)
                && !agent.ports(&self.id, component).trial().is_strict
                && !matches!(problem, HealthError::MovedPortClosed(_))
            {
                // An adopted instance has failed only once.
                return Ok((!self.is_adopted).then_some(problem));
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
        Ok(None)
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
        if let Some(error) = own.missing(address).await {
            return Err(error);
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

    /// The report of an exit ends this wait too.
    async fn until_running(&self) {
        while !self.runtime().is_running(&self.id).await {
            tokio::time::sleep(PORT_POLL_INTERVAL).await;
        }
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
}

/// Names ports, as in `port 80, 443`.
fn port_list(ports: &BTreeSet<u16>) -> String {
    if ports.first().is_none_or(|port| *port == ANY_PORT) {
        return "any port".to_owned();
    }
    let numbers: Vec<_> = ports.iter().map(u16::to_string).collect();
    format!("port {}", numbers.join(", "))
}
