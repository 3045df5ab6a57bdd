//! Logging interface for event sources: access logs, runs, request failures and limit violations.

use std::fmt;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::{Now, Wall};
use maelstrom_io::connections::ClientKey;

/// Non-blocking log sink, implemented by the daemon.
pub trait LogSink: fmt::Debug + Send + Sync + 'static {
    fn now(&self) -> Now;

    /// Adds a line to the access log of a component.
    fn access(&self, component: &ComponentName, at: Wall, line: String);

    /// Logs a request failure and returns its error ID. `None` if logging is rate limited.
    fn failed(&self, component: &ComponentName, reason: String) -> Option<String>;

    /// Reports that a client hit a limit. `what` completes a sentence whose subject is the client.
    fn limited(&self, client: ClientKey, what: &'static str);

    /// Records a just-finished run so that its log lines can be located.
    fn run(&self, id: &str, instance: &InstanceId, took: Duration);
}
