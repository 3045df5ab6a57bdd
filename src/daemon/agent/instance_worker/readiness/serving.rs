//! Waits until a server listens and accepts connections, and explains a closed port.

use std::net::SocketAddr;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::time::Backoff;
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, Workload};
use maelstrom_runtime::listening::{PortDiagnosis, advise, first_port};
use maelstrom_runtime::probe;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::WARN_AFTER;
use super::checks::{PORT_FALLBACK_DELAY, Substitutes};
use crate::agent::instance_worker::health::HealthError;
use crate::agent::instance_worker::{InstanceTask, PORT_POLL_INTERVAL};
use crate::agent::task::Message;

/// Backoff between checks that an instance is accepting connections.
const ACCEPT_CHECK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(1), Duration::from_millis(100));

/// Timeout for the final readiness probe after the start timeout, and again for the port diagnosis
/// that follows.
const FINAL_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const WORKER_HINT: &str = "if it is not meant to listen on a port, set its `kind` to `worker`";

impl InstanceTask {
    /// Waits until a server passes its probe, and returns the address at which it did.
    pub(super) async fn until_serving(
        &self,
        component: &Component,
        mut address: SocketAddr,
        substitutes: Substitutes,
        left: &impl Fn() -> Duration,
    ) -> Result<SocketAddr, HealthError> {
        let ports = self.agent.ports(&self.id, component);
        let fallback_delay = substitutes.undeclared_after;
        let idle_delay = substitutes.declared_after;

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
                other = ports.until_idle(address, idle_delay.unwrap_or_default()), if idle_delay.is_some() => {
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
            Ok(PortDiagnosis::Wait) if self.looks_like_worker(component).await => {
                HealthError::WrongPort(error, WORKER_HINT.to_owned())
            }
            Ok(PortDiagnosis::Wait | PortDiagnosis::Use(_)) | Err(_) => error.into(),
        })
    }

    /// Whether a service has neither a port in its definition nor an open one.
    async fn looks_like_worker(&self, component: &Component) -> bool {
        let listening = timeout(FINAL_PROBE_TIMEOUT, self.listening());
        component.may_be_worker() && listening.await == Ok(Some(Vec::new()))
    }

    /// Waits until the instance accepts connections. Prefork servers such as gunicorn listen before
    /// loading the application, leaving connections in the backlog.
    pub(super) async fn until_accepting(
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

            // A `PORT` from an env file may be meant for another service.
            let is_free = !component.port_variable && component.port.is_none();
            if is_free && waited >= fallback_delay {
                let listening = self.listening().await;
                if let Some(found) = first_port(address, &listening.unwrap_or_default()) {
                    return found;
                }
            }

            match self.advise(component, address).await {
                PortDiagnosis::Use(found) => return found,
                PortDiagnosis::Warn(text) if waited >= WARN_AFTER && !has_warned => {
                    has_warned = true;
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
                PortDiagnosis::Wait | PortDiagnosis::Warn(_) | PortDiagnosis::Unreachable(_) => {}
            }
        }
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
        advise(address, &listening, is_container, !component.port_variable)
    }

    async fn listening(&self) -> Option<Vec<SocketAddr>> {
        self.runtime().listening(&self.id).await
    }
}
