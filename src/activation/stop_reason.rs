//! Why an instance is stopped, and what the event log says of its end.
//!
//! Decides nothing.

use std::fmt;
use std::time::Duration;

use super::instance::{Instance, State};
use super::{Activation, Effect};
use crate::base::id::ComponentName;
use crate::model::event_kind::EventKind;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StopReason {
    /// Its component was removed.
    Removed,
    /// An operator stopped it, or its component.
    Ordered,
    /// An operator moves its volume to another node.
    VolumeMoves,
    /// Instances of the current definition take over.
    Replaced,
    /// The same, because its health checks fail.
    Unhealthy,
    /// There is no memory to run its successor beside it.
    NoRoomForSuccessor,
    /// The plan places it on another node.
    Elsewhere,
    /// Its node is being emptied.
    NodeEmptied,
    /// Demand is low: fewer instances are enough.
    LowDemand,
    /// It was unused for this long.
    Unused(Duration),
    /// It was unused for this long, and the named component needs its memory.
    Evicted(Duration, ComponentName),
    /// It is not needed any more, and the named component needs its memory. Clients are connected.
    Unneeded(ComponentName),
    /// It could not be thawed.
    ThawFailed(String),
    /// It is a strict singleton, and this node does not hold its lease.
    NoLease,
}

impl StopReason {
    /// Whether an operator wants the instance to end. Then no other rule keeps it running.
    pub(super) fn is_order(&self) -> bool {
        matches!(self, Self::Removed | Self::Ordered | Self::VolumeMoves)
    }

    /// Whether clients that are connected may finish what they do.
    pub(super) fn is_patient(&self) -> bool {
        let is_update = matches!(self, Self::Replaced | Self::NoRoomForSuccessor);
        is_update || self.is_move() || *self == Self::LowDemand
    }

    /// Whether it stops because the plan places it on another node.
    pub(super) fn is_move(&self) -> bool {
        matches!(self, Self::Elsewhere | Self::NodeEmptied)
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => f.write_str("component removed"),
            Self::Ordered => f.write_str("an operator stopped it"),
            Self::VolumeMoves => f.write_str("its volume moves to another node"),
            Self::Replaced => f.write_str("replaced by the current revision"),
            Self::Unhealthy => f.write_str("replaced, because its health checks fail"),
            Self::NoRoomForSuccessor => {
                f.write_str("there is not enough memory to start its replacement first")
            }
            Self::Elsewhere => f.write_str("moved to another node"),
            Self::NodeEmptied => f.write_str("its node is being drained"),
            Self::LowDemand => f.write_str("fewer instances are needed"),
            Self::Unused(unused) => write!(f, "idle for {unused:.0?}"),
            Self::Evicted(unused, by) => {
                write!(f, "idle for {unused:.0?}, and {by} needs its memory")
            }
            Self::Unneeded(by) => {
                write!(f, "not needed any more, and {by} needs its memory")
            }
            Self::ThawFailed(reason) => write!(f, "it could not be thawed: {reason}"),
            Self::NoLease => f.write_str(
                "a strict singleton needs the votes of more than half of the nodes, and too few \
                 have answered",
            ),
        }
    }
}

impl Activation {
    /// Reports an instance that was stopped. Says nothing after a failed start, which was reported
    /// already.
    pub(super) fn report_stopped(&self, instance: &Instance, out: &mut Vec<Effect>) {
        let why = match &instance.stop_reason {
            Some(why) => why.to_string(),
            None if self.draining => "its node is stopping".to_owned(),
            None => return,
        };
        out.push(Effect::Note(
            Some(instance.id.clone()),
            Some(EventKind::Stopped),
            format!("stopped: {why}"),
        ));
    }

    /// Reports an instance that ended, whether it was stopped or ended by itself.
    pub(super) fn report_ended(
        &self,
        instance: &Instance,
        how: &str,
        log: &[String],
        out: &mut Vec<Effect>,
    ) {
        // When the daemon stops, instances are ended without this core.
        if self.draining || instance.is_leaving() {
            return self.report_stopped(instance, out);
        }
        let last = last_output(log);
        let (what, when) = if matches!(instance.state, State::Starting(_)) {
            (EventKind::Failed, " before it was ready")
        } else {
            (EventKind::Crashed, "")
        };
        out.push(Effect::Note(
            Some(instance.id.clone()),
            Some(what),
            format!("{how}{when}{last}"),
        ));
    }

    /// Reports a job that failed. Others only have their start in the event log, so that frequent
    /// ones do not fill it.
    pub(super) fn job_ended(
        &self,
        instance: &Instance,
        how: &str,
        is_success: bool,
        log: &[String],
        out: &mut Vec<Effect>,
    ) {
        if !is_success {
            out.push(Effect::Note(
                Some(instance.id.clone()),
                Some(EventKind::Failed),
                format!("the job {how}{}", last_output(log)),
            ));
        }
    }
}

/// The last line of an instance. A line about a missing permission is added, because a stack trace often follows it.
pub(super) fn last_output(log: &[String]) -> String {
    let lines = log.iter().rev().map(|line| line.trim());
    let mut lines = lines.filter(|line| !line.is_empty()).peekable();
    let Some(last) = lines.peek().copied() else {
        return String::new();
    };
    let denied = lines.find(|line| line.to_ascii_lowercase().contains("permission denied"));
    match denied.filter(|denied| *denied != last) {
        Some(denied) => format!("; last output: {last}; before that: {denied}"),
        None => format!("; last output: {last}"),
    }
}
