//! Where event sources write their lines: those of the access log, and one for each run.
//!
//! Knows nothing of files.

use std::fmt;
use std::time::Duration;

use crate::id::{ComponentName, InstanceId};
use crate::time::{Now, Wall};

/// Takes lines without waiting for a disk; implemented by the daemon.
pub trait LogSink: fmt::Debug + Send + Sync + 'static {
    fn now(&self) -> Now;

    /// Adds a line to the access log of a component.
    fn access(&self, component: &ComponentName, at: Wall, line: String);

    /// Notes that an instance has just finished a run, so that the lines of the run can be found.
    fn run(&self, id: &str, instance: &InstanceId, took: Duration);
}
