//! Where event sources write their lines: those of the access log, one for each run, and why requests
//! failed or were limited.
//!
//! Knows nothing of files.

use std::fmt;
use std::time::Duration;

use crate::base::connections::Client;
use crate::base::id::{ComponentName, InstanceId};
use crate::base::time::{Now, Wall};

/// Takes lines without waiting for a disk; implemented by the daemon.
pub trait LogSink: fmt::Debug + Send + Sync + 'static {
    fn now(&self) -> Now;

    /// Adds a line to the access log of a component.
    fn access(&self, component: &ComponentName, at: Wall, line: String);

    /// Logs why a request failed, and returns the ID under which the line is found. `None` if too many
    /// have failed just now.
    fn failed(&self, component: &ComponentName, reason: String) -> Option<String>;

    /// Tells operators that a limit has met a client. `what` continues a sentence that begins with the client.
    fn limited(&self, client: Client, what: &'static str);

    /// Notes that an instance has just finished a run, so that the lines of the run can be found.
    fn run(&self, id: &str, instance: &InstanceId, took: Duration);
}
