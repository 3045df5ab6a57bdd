//! Decides what an instance must do before it is ready. Knows neither a clock nor a socket.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_node::start_order::WORKER_READY_UPTIME;

use crate::agent::instance_worker::ports::{declared, must_listen};

/// How long a starting service may take to open a port, before that counts as idle.
const IDLE_AFTER: Duration = Duration::from_secs(8);

/// Delay before falling back to a different port, if it is the only one the instance listens on.
pub(super) const PORT_FALLBACK_DELAY: Duration = Duration::from_secs(3);

/// What a node knows about an instance when it has started, beyond its definition.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The port to which requests go.
    pub(super) main_port: u16,
    /// Whether an event source sends it requests. A TCP source only keeps a port open.
    pub(super) gets_requests: bool,
    /// Whether its revision has yet to become healthy.
    pub(super) is_new_revision: bool,
    /// Whether this start is the first of a version, as it is after a rollback too.
    pub(super) is_new_version: bool,
    /// Whether a URL has moved to the main port, for which no other port may then stand in.
    pub(super) takes_over_url: bool,
    /// Whether another service waits for it to be healthy.
    pub(super) is_health_awaited: bool,
    /// The ports that were open in the last run.
    pub(super) recorded: BTreeSet<u16>,
    /// Those of them for which an earlier start has waited in vain.
    pub(super) on_demand: BTreeSet<u16>,
    /// The interval of the image's health check, or zero.
    pub(super) image_interval: Duration,
}

/// One wait on the way to readiness. Those that can fail do so at the start timeout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Check {
    /// The main port accepts a connection, or its health path answers. Can fail.
    Serves(Substitutes),
    /// These ports of the last run are open again, or half of the start timeout has passed. The other
    /// half is left for a request that waits.
    Reopens(BTreeSet<u16>),
    /// It listens on a declared port, or this long has passed.
    Listens(Duration),
    /// This long has passed.
    StaysUp(Duration),
    /// The runtime confirms that it runs. A busy engine reports an exit seconds late.
    Runs,
    /// It takes connections from its backlog. Skipped if no other instance could serve. Can fail.
    Accepts,
    /// Its health check passes, and no port is closed that served before. Can fail.
    Passes {
        /// The longest wait for an open port before each attempt. Docker checks only after each
        /// interval, and so misses the server without TCP that a new database runs for its init scripts.
        interval: Duration,
    },
    /// Its route answers with neither 502 nor 503.
    UpstreamAnswers,
}

/// When another port stands in for a main port that stays closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Substitutes {
    /// After this long, requests go to the port that is open, unless the definition names one.
    pub(super) undeclared_after: Duration,
    /// After this long, another declared port is checked instead. It gets no requests.
    pub(super) declared_after: Option<Duration>,
}

/// The checks of a start, in order.
pub(super) fn checks(component: &Component, facts: &Facts) -> Vec<Check> {
    let must_listen = must_listen(component, facts.gets_requests);
    let mut checks = Vec::new();

    // A new version need not open the ports of another.
    let mut awaited = BTreeSet::new();
    if !facts.is_new_version {
        awaited = &facts.recorded - &facts.on_demand;
    }

    if must_listen {
        checks.push(Check::Serves(substitutes(component, facts)));
        // Except at a wake, a port that serves must not wait for one that opens on demand.
        awaited.retain(|port| *port != facts.main_port && component.sleeps_with_project());
    } else if awaited.is_empty()
        && let Some(proof) = proof_of_life(component, facts)
    {
        checks.extend([proof, Check::Runs]);
    }
    if !awaited.is_empty() {
        checks.push(Check::Reopens(awaited));
    }

    // Jobs and functions run behind the supervisor, which accepts at once. A health path has answered.
    let is_unproven = component.kind == Kind::Service && component.health.path.is_none();
    if is_unproven {
        checks.push(Check::Accepts);
    }

    let interval = if must_listen {
        Duration::ZERO
    } else {
        check_interval(component, facts).min(component.start_timeout / 2)
    };
    checks.push(Check::Passes { interval });

    if is_unproven && !component.health.has_command() {
        checks.push(Check::UpstreamAnswers);
    }
    checks
}

fn substitutes(component: &Component, facts: &Facts) -> Substitutes {
    let has_served = facts.recorded.contains(&facts.main_port);
    let (undeclared_after, declared_after) = if facts.is_new_revision {
        (PORT_FALLBACK_DELAY, IDLE_AFTER)
    } else if has_served {
        // The port is probably only late.
        (component.start_timeout / 2, component.start_timeout / 2)
    } else {
        // The release has found it idle already.
        (PORT_FALLBACK_DELAY, Duration::ZERO)
    };

    let may_be_idle = component.named_port().is_some() && !facts.takes_over_url;
    Substitutes {
        undeclared_after,
        declared_after: may_be_idle.then_some(declared_after),
    }
}

/// How an instance proves itself that need not listen, and has no port to reopen.
fn proof_of_life(component: &Component, facts: &Facts) -> Option<Check> {
    let is_wake = component.sleeps_with_project() && !facts.is_new_version;
    if component.health.has_command() || is_wake {
        return None;
    }

    let limit = component.start_timeout;
    Some(if component.kind == Kind::Worker {
        Check::StaysUp(WORKER_READY_UPTIME.min(limit))
    } else if facts.recorded.is_disjoint(&declared(component)) {
        // A server may take long to start, but so far this one may be no server.
        Check::Listens(IDLE_AFTER.min(limit / 2))
    } else {
        Check::Listens(limit / 2)
    })
}

/// The time that Docker would let pass before each health check of a new version, if others rely on
/// the result. Otherwise zero.
fn check_interval(component: &Component, facts: &Facts) -> Duration {
    let is_relied_on = component.kind == Kind::Service || facts.is_health_awaited;
    if !is_relied_on || !facts.is_new_version {
        Duration::ZERO
    } else if component.health.has_command() {
        component.health.interval
    } else {
        facts.image_interval
    }
}

#[cfg(test)]
mod tests;
