//! The resource usage and top paths that `maelctl comp show` prints.

use std::collections::BTreeSet;

use maelstrom_admin::api::{HistoryPoint, HistoryQuery, MetricsHistory, PathMetrics, TopPaths};
use maelstrom_model::units::round_bytes;

use crate::context::Context;
use crate::output::{DetailView, Style, Table, age};

/// A chart covers the last hour in this many steps of [`STEP_MS`].
const STEPS: u64 = 30;
const STEP_MS: u32 = 120_000;

/// Paths per list without `-o wide`.
const PATHS_MAX: usize = 5;

#[derive(Default)]
pub(super) struct ComponentMetrics {
    history: Option<MetricsHistory>,
    paths: TopPaths,
}

impl ComponentMetrics {
    /// Fetches the metrics. Errors yield empty metrics so that the rest is still shown.
    pub(super) async fn fetch(name: &str, context: &Context) -> Self {
        if context.format.is_for_scripts() {
            return Self::default();
        }

        let query = HistoryQuery {
            component: name.parse().ok(),
            step: Some(STEP_MS),
            ..HistoryQuery::default()
        };
        let (history, paths) =
            tokio::join!(context.client.history(&query), context.client.paths(name));
        Self {
            history: history.ok(),
            paths: paths.unwrap_or_default(),
        }
    }

    pub(super) fn describe(&self, details: &mut DetailView, style: Style) {
        let mut missing: BTreeSet<_> = self.paths.missing.iter().map(String::as_str).collect();
        if let Some(history) = &self.history {
            missing.extend(history.missing.iter().map(String::as_str));
            let cpu = chart(
                history,
                |point| point.cpu,
                |cores| format!("{cores:.3} cores"),
            );
            let memory = chart(
                history,
                |point| point.memory as f64,
                |bytes| round_bytes(bytes as u64),
            );
            details
                .field("cpu usage", cpu)
                .field("memory usage", memory);
        }

        details
            .field("slowest paths", self.table(&self.paths.slowest, style))
            .field("failing paths", self.table(&self.paths.failing, style))
            .field(
                "nodes not reporting",
                missing.into_iter().collect::<Vec<_>>().join(", "),
            );
    }

    fn table(&self, paths: &[PathMetrics], style: Style) -> String {
        if paths.is_empty() {
            return String::new();
        }

        let count = if style.wide {
            paths.len()
        } else {
            paths.len().min(PATHS_MAX)
        };
        Table::new(&paths[..count], style, |path| &path.path)
            .column(
                &format!("PATH (last {})", age(self.paths.span_ms)),
                |path| &path.path,
            )
            .column("REQUESTS", |path| path.requests)
            .column("ERRORS", |path| path.errors)
            .column("P50", |path| latency(path.p50_ms))
            .column("P95", |path| latency(path.p95_ms))
            .to_string()
    }
}

pub(super) fn latency(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1}ms"),
        ..1000.0 => format!("{ms:.0}ms"),
        _ => format!("{:.1}s", ms / 1000.0),
    }
}

/// Draws a sparkline, with a dot for each step in which nothing ran. Empty without data.
fn chart(
    history: &MetricsHistory,
    value: fn(&HistoryPoint) -> f64,
    unit: fn(f64) -> String,
) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let values = (1..=STEPS).rev().map(|back| {
        let at = history.until.saturating_sub(back * history.step_ms);
        history
            .points
            .iter()
            .find(|point| point.at == at)
            .map(value)
    });
    let Some(peak) = values.clone().flatten().reduce(f64::max) else {
        return String::new();
    };

    let bar = |value: f64| BARS[((value / peak * 7.0).round() as usize).min(7)];
    let bars: String = values.map(|value| value.map_or('·', bar)).collect();
    format!("{bars}  last hour, peak {}", unit(peak))
}
