//! Keeps the slow and the failed requests that enter the cluster at this node, at a bounded rate.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Wall;
use maelstrom_io::clock::Clock;
use maelstrom_io::telemetry;
use maelstrom_model::units::format_duration;
use maelstrom_observe::metrics::paths::masked;
use maelstrom_proxy::admission::NotableRequest;
use maelstrom_runtime::logs::{Line, LogStore, Stream};
use parking_lot::Mutex;

/// Of each component, this many slow requests are kept per window, and as many failed ones. A week of
/// that fits into the default size of a log.
const REQUESTS_MAX: u64 = 20;
const WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct RequestLog {
    logs: Arc<LogStore>,
    /// The open windows, by component and by whether they count failures.
    windows: Mutex<BTreeMap<(ComponentName, bool), Window>>,
}

#[derive(Debug, Default)]
struct Window {
    requests: u64,
    /// The times of the first and the last request that were not kept.
    omitted: Option<(Wall, Wall)>,
}

impl RequestLog {
    pub(super) fn new(logs: &Arc<LogStore>) -> Arc<Self> {
        Arc::new(Self {
            logs: Arc::clone(logs),
            windows: Mutex::default(),
        })
    }

    /// `node_of` names the node of an instance.
    pub(super) fn record(
        self: &Arc<Self>,
        request: &NotableRequest<'_>,
        node_of: impl FnOnce(&InstanceId) -> Option<String>,
    ) {
        let at = Clock::wall();
        let component = &request.route.component;
        if !self.admit((component.clone(), request.is_error), at) {
            return;
        }

        let path = masked(request.method.as_str(), request.path);
        let mut text = format!(
            "{} {} {path}",
            request.status,
            format_duration(request.took)
        );
        if let Some(route) = &request.route.source {
            _ = write!(text, " route={route}");
        }
        if let Some(instance) = request.instance {
            _ = write!(text, " instance={instance}");
            text.extend(node_of(instance).map(|node| format!(" node={node}")));
        }
        if let Some(error) = request.error {
            _ = write!(text, " error={error}");
        }

        let instance = request.instance.cloned();
        self.logs.request(Line {
            at,
            instance: instance.unwrap_or_else(|| InstanceId::new(component, 0)),
            stream: if request.is_error {
                Stream::Stderr
            } else {
                Stream::Stdout
            },
            text,
        });
    }

    /// Counts a request, and returns whether it is kept.
    fn admit(self: &Arc<Self>, key: (ComponentName, bool), at: Wall) -> bool {
        let mut windows = self.windows.lock();
        let window = windows.entry(key).or_insert_with_key(|key| {
            // A request can end because the runtime shuts down.
            if tokio::runtime::Handle::try_current().is_ok() {
                telemetry::spawn("request log", Arc::clone(self).close_later(key.clone()));
            }
            Window::default()
        });

        window.requests += 1;
        if window.requests > REQUESTS_MAX {
            window.omitted.get_or_insert((at, at)).1 = at;
        }
        window.omitted.is_none()
    }

    async fn close_later(self: Arc<Self>, key: (ComponentName, bool)) {
        tokio::time::sleep(WINDOW).await;
        let window = self.windows.lock().remove(&key).unwrap_or_default();
        let Some((first, last)) = window.omitted else {
            return;
        };

        let (component, is_error) = key;
        let count = window.requests - REQUESTS_MAX;
        let kind = if is_error { "failed" } else { "slow" };
        self.logs.request(Line {
            at: last,
            instance: InstanceId::new(&component, 0),
            stream: Stream::System,
            text: format!(
                "{count} more {kind} requests from {first:.3} to {last:.3} are not listed"
            ),
        });
    }
}
