//! Stop reasons and the event log entries for instance exits.
//!
//! Contains no decision logic.

use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::reason::{ProgramOutput, Reason};

use super::instance::{Instance, State};
use super::{Activation, Effect};

#[derive(Debug, Clone, PartialEq, Eq, strum::Display)]
pub(super) enum StopReason {
    /// The instance's component was removed.
    #[strum(to_string = "component removed")]
    Removed,
    /// An operator stopped the instance or its component.
    #[strum(to_string = "requested by an operator")]
    OperatorRequest,
    /// An operator is moving or restoring a volume of the instance, or of its project.
    #[strum(to_string = "a volume that it needs is being moved or restored")]
    VolumeMoves,
    /// Replaced by an instance of the current definition.
    #[strum(to_string = "replaced by the current release")]
    Replaced,
    /// Replaced because its health checks fail.
    #[strum(to_string = "replaced after failed health checks")]
    Unhealthy,
    /// There is not enough memory to run the instance and its replacement side by side.
    #[strum(to_string = "freeing memory for the replacement instance")]
    NoMemoryForReplacement,
    /// The instance was rescheduled to another node.
    #[strum(to_string = "moved to another node")]
    Rescheduled,
    /// The instance's node is being drained.
    #[strum(to_string = "the node is being drained")]
    NodeDrained,
    /// Demand is low: fewer instances are enough.
    #[strum(to_string = "scaled down")]
    LowDemand,
    /// The instance was idle for this long.
    #[strum(to_string = "idle for {0:.0?}")]
    Unused(Duration),
    /// Evicted after being idle for this long, to free memory for the named component.
    #[strum(to_string = "idle for {0:.0?}; evicted to free memory for {1}")]
    Evicted(Duration, ComponentName),
    /// Evicted as surplus, despite open connections, to free memory for the named component.
    #[strum(to_string = "no longer needed; evicted to free memory for {0}")]
    Unneeded(ComponentName),
    /// Preempted to free memory for the first instance of the named component.
    #[strum(to_string = "preempted to free memory for {0}")]
    Preempted(ComponentName),
    /// The instance's project goes to sleep on this node.
    #[strum(to_string = "its project sleeps on this node")]
    Asleep,
    /// Thawing the instance failed.
    #[strum(to_string = "failed to resume the frozen instance: {0}")]
    ThawFailed(String),
    /// The instance is a strict singleton, and this node does not hold its lease.
    #[strum(to_string = "lost the quorum that a strict singleton requires")]
    NoLease,
    /// The project may fail over, and its lease on this node is about to expire.
    #[strum(to_string = "no majority has renewed the lease of its project")]
    NoProjectLease,
}

impl StopReason {
    /// Whether the stop is operator-initiated, which overrides every rule that keeps an instance
    /// running.
    pub(super) fn is_operator_initiated(&self) -> bool {
        matches!(
            self,
            Self::Removed | Self::OperatorRequest | Self::VolumeMoves
        )
    }

    /// Whether connected clients are allowed to finish gracefully.
    pub(super) fn is_graceful(&self) -> bool {
        let is_update = matches!(self, Self::Replaced | Self::NoMemoryForReplacement);
        is_update || self.is_move() || matches!(self, Self::LowDemand | Self::Preempted(_))
    }

    /// Whether the instance is stopping because it was rescheduled to another node.
    pub(super) fn is_move(&self) -> bool {
        matches!(self, Self::Rescheduled | Self::NodeDrained)
    }
}

impl Activation {
    /// Logs a stopped instance. Skips failed starts, which are already logged.
    pub(super) fn report_stopped(&self, instance: &Instance, out: &mut Vec<Effect>) {
        let reason = match &instance.stop_reason {
            Some(reason) => reason.to_string(),
            None if self.draining => "the node is stopping".to_owned(),
            None => return,
        };
        out.push(instance.log(Some(EventKind::Stopped), format!("stopped: {reason}")));
    }

    /// Logs an instance exit, whether requested or unexpected.
    pub(super) fn report_ended(
        &self,
        instance: &Instance,
        exit_status: &str,
        log: &[String],
        out: &mut Vec<Effect>,
    ) {
        // Report an exit during daemon shutdown as a stop, not a crash: instances are then stopped
        // outside this state machine.
        if self.draining || instance.is_terminating() {
            return self.report_stopped(instance, out);
        }

        let (what, when) = if matches!(instance.state, State::Starting(_)) {
            (EventKind::Failed, " before it was ready")
        } else {
            (EventKind::Crashed, "")
        };
        let reason = Reason::new(format!("{exit_status}{when}"), ProgramOutput::of_log(log));
        out.push(instance.log(Some(what), reason));
    }

    /// Logs a job's exit if it failed. Successful exits are omitted so frequent jobs do not flood
    /// the event log.
    pub(super) fn job_ended(
        &self,
        instance: &Instance,
        exit_status: &str,
        is_success: bool,
        log: &[String],
        out: &mut Vec<Effect>,
    ) {
        if !is_success {
            let reason = Reason::new(format!("the job {exit_status}"), ProgramOutput::of_log(log));
            out.push(instance.log(Some(EventKind::Failed), reason));
        }
    }
}
