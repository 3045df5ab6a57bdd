//! Decides when a started instance is ready, and explains why it is not.

mod serving;
mod upstream;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::{ActivationInput, START_SLOT_DURATION};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::component::{HealthPolicy, Kind};
use maelstrom_model::failure::Phase;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::units::format_duration;
use maelstrom_node::start_order::WORKER_READY_UPTIME;
use maelstrom_runtime::probe;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::health::HealthError;
use super::ports::{ANY_PORT, IDLE_AFTER};
use super::{InstanceTask, PORT_POLL_INTERVAL, SHORT_GRACE, WAKE_POLL_INTERVAL};
use crate::agent::{Agent, host_ports};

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

impl Agent {
    /// Whether an instance of a component is ready on any node.
    fn has_ready_instance(&self, name: &ComponentName) -> bool {
        let status = self.context.view.status();
        status
            .instance_reports(name)
            .any(|it| it.state == InstanceState::Ready)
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
}

/// Names ports, as in `port 80, 443`.
fn port_list(ports: &BTreeSet<u16>) -> String {
    if ports.first().is_none_or(|port| *port == ANY_PORT) {
        return "any port".to_owned();
    }
    let numbers: Vec<_> = ports.iter().map(u16::to_string).collect();
    format!("port {}", numbers.join(", "))
}
