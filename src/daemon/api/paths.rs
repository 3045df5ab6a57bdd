//! A component's slowest and most failing paths, merged from all nodes.

use std::cmp::Reverse;

use axum::extract::State;

use super::{ApiResult, Context};
use crate::admin::api::{PathMetrics, TopPaths};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::ComponentName;
use crate::base::time::millis;
use crate::daemon::monitor::overview::short;
use crate::daemon::monitor::rpc::GetPaths;
use crate::observe::metrics::paths::{PathCounters, PathSummary, WINDOW};

const LIST_LENGTH: usize = 10;

/// Returns a component's slowest and most failing request paths of the last 15 minutes.
#[utoipa::path(get, path = "/v1/components/{name}/paths", responses((status = 200, body = TopPaths)))]
pub(super) async fn get_paths(
    State(context): Context,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<TopPaths> {
    if context.catalog.read().component(&name).is_none() {
        return Err(context.unknown_component(&name));
    }
    let nodes = context.cluster.gather_all(&GetPaths(name)).await;
    let mut merged = PathSummary::default();
    nodes.responses.values().for_each(|node| merged.add(node));
    let mut paths = Vec::from_iter(merged.0.into_iter().map(view));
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

fn view((path, counters): (String, PathCounters)) -> PathMetrics {
    let quantile_ms = |quantile| short(counters.times.quantile(quantile).as_secs_f64() * 1e3);
    PathMetrics {
        path,
        requests: counters.times.count(),
        errors: counters.errors,
        p50_ms: quantile_ms(0.5),
        p95_ms: quantile_ms(0.95),
    }
}
