//! Metrics merged from all nodes: the history of the last month, and the slowest and most failing
//! paths.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use maelstrom_admin::api::{
    ApiError, HistoryPoint, HistoryQuery, MetricsHistory, PathMetrics, TopPaths,
};
use maelstrom_admin::server::{Json, Name, Query};
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Wall, millis};
use maelstrom_io::clock::Clock;
use maelstrom_observe::metrics::MetricCounters;
use maelstrom_observe::metrics::blocks::{HOUR_MS, MINUTE_MS, MetricsRange};
use maelstrom_observe::metrics::paths::{PathCounters, PathSummary, WINDOW};

use super::{ApiResult, ApiState};
use crate::monitor::files::MINUTE_RESOLUTION_HOURS;
use crate::monitor::overview::{rates, short};
use crate::monitor::rpc::{GetHistory, GetPaths};

/// Maximum steps per response; covers two days at minute resolution.
const STEPS_MAX: u64 = 3000;

/// CPU time is sampled with each health check, by default at this interval. Dividing a sample by a
/// shorter time would show a spike at the start of each step.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Length of each list of paths.
const LIST_LENGTH: usize = 10;

/// Returns a time series of requests, errors and latency for one component or for the whole
/// cluster.
#[utoipa::path(get, path = "/v1/history", params(HistoryQuery), responses((status = 200, body = MetricsHistory)))]
pub(super) async fn get_history(
    State(context): ApiState,
    Query(query): Query<HistoryQuery>,
) -> ApiResult<MetricsHistory> {
    let now = Clock::wall();
    let range = range(query, now)?;
    let history = context.cluster.gather_all(&GetHistory(range.clone())).await;
    let mut steps: BTreeMap<Wall, MetricCounters> = BTreeMap::new();
    for (at, step) in history.responses.values().flatten() {
        steps.entry(*at).or_default().add(step);
    }

    let point = |(at, step): (Wall, MetricCounters)| {
        // Compute rates over the elapsed part of the step, since the latest step may be incomplete.
        let length = now
            .0
            .checked_sub(at.0)
            .map_or(range.step_ms, |past| past.clamp(1000, range.step_ms));
        point(at, &step, Duration::from_millis(length))
    };
    Ok(Json(MetricsHistory {
        step_ms: range.step_ms,
        until: range.until.0,
        points: steps.into_iter().map(point).collect(),
        missing: context
            .cluster
            .names(&(&history.missing | &context.cluster.stopped_nodes())),
    }))
}

fn range(query: HistoryQuery, now: Wall) -> Result<MetricsRange, ApiError> {
    let time = |name: &str, text: Option<String>| {
        let invalid = |text| {
            format!(
                "query parameter `{name}`: {text:?} is invalid; use a time such as 2030-01-31T08:00:00Z"
            )
        };
        text.map(|text| Wall::parse(&text).ok_or_else(|| ApiError::invalid(invalid(text))))
            .transpose()
    };

    let until = time("until", query.until)?.unwrap_or(now).0;
    let since =
        time("since", query.since)?.map_or_else(|| until.saturating_sub(HOUR_MS), |since| since.0);
    if since > until {
        return Err(ApiError::invalid(
            "query parameter `since` must not be later than `until`",
        ));
    }

    // Minutes are kept only for the recent hours, so an older range needs steps of whole hours.
    let has_minutes = now.0.saturating_sub(since) <= (MINUTE_RESOLUTION_HOURS as u64 - 1) * HOUR_MS;
    let min_step_ms = u64::from(query.step.unwrap_or_default())
        .max((until - since) / STEPS_MAX)
        .max(1);
    let step_ms = min_step_ms.next_multiple_of(if has_minutes && min_step_ms < HOUR_MS {
        MINUTE_MS
    } else {
        HOUR_MS
    });

    Ok(MetricsRange {
        component: query.component.map(|name| name.to_string()),
        since: Wall(since - since % step_ms),
        until: Wall((until + 1).next_multiple_of(step_ms)),
        step_ms,
    })
}

fn point(at: Wall, sums: &MetricCounters, length: Duration) -> HistoryPoint {
    HistoryPoint {
        at: at.0,
        rates: rates(sums, length),
        statuses: sums.classes,
        cold_start_ms: sums
            .cold_micros
            .map(|micros| micros / sums.cold_starts.max(1) / 1000),
        instances: sums.peak.instances,
        cpu: short(
            sums.processor_micros as f64 / 1e6 / length.max(CPU_SAMPLE_INTERVAL).as_secs_f64(),
        ),
        memory: sums.peak.memory,
    }
}

/// Returns a component's slowest and most failing request paths of the last 15 minutes.
#[utoipa::path(get, path = "/v1/components/{name}/paths", responses((status = 200, body = TopPaths)))]
pub(super) async fn get_paths(
    State(context): ApiState,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<TopPaths> {
    if context.catalog.read().component(&name).is_none() {
        return Err(context.unknown_component(&name));
    }

    let nodes = context.cluster.gather_all(&GetPaths(name)).await;
    let mut merged = PathSummary::default();
    nodes.responses.values().for_each(|node| merged.add(node));

    let mut paths: Vec<_> = merged.0.into_iter().map(path_metrics).collect();
    paths.sort_by(|a, b| b.p95_ms.total_cmp(&a.p95_ms));
    let slowest = paths.iter().take(LIST_LENGTH).cloned().collect();
    paths.retain(|path| path.errors > 0);
    paths.sort_by_key(|path| Reverse(path.errors));
    paths.truncate(LIST_LENGTH);

    Ok(Json(TopPaths {
        span_ms: millis(WINDOW),
        slowest,
        failing: paths,
        missing: context.cluster.names(&nodes.missing),
    }))
}

fn path_metrics((path, counters): (String, PathCounters)) -> PathMetrics {
    let quantile_ms = |quantile| short(counters.times.quantile(quantile).as_secs_f64() * 1e3);
    PathMetrics {
        path,
        requests: counters.times.count(),
        errors: counters.errors,
        p50_ms: quantile_ms(0.5),
        p95_ms: quantile_ms(0.95),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolution_is_minutes_for_two_days_then_hours() {
        let now = Wall(1000 * HOUR_MS + 5);
        let step = |hours: u64, step| {
            let since = Some(Wall(now.0 - hours * HOUR_MS).to_string());
            range(
                HistoryQuery {
                    since,
                    step,
                    ..HistoryQuery::default()
                },
                now,
            )
            .expect("a range")
            .step_ms
        };
        assert_eq!(
            [step(48, None), step(1, Some(0)), step(1, Some(61_000))],
            [MINUTE_MS, MINUTE_MS, 2 * MINUTE_MS]
        );
        assert_eq!(
            [step(50, Some(1)), step(720, Some(4_000_000))],
            [HOUR_MS, 2 * HOUR_MS]
        );
        let until = Some("yesterday".to_owned());
        let rejection = range(
            HistoryQuery {
                until,
                ..HistoryQuery::default()
            },
            now,
        )
        .expect_err("no time");
        assert!(
            rejection.message.contains("until") && rejection.message.contains("2030-01-31"),
            "{rejection}"
        );
    }
}
