//! Request metrics per path.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A component's slowest and most failing paths, merged from all nodes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, ToSchema)]
pub struct TopPaths {
    /// The maximum age of the included requests.
    pub span_ms: u64,
    /// Up to ten paths, by descending p95 latency.
    pub slowest: Vec<PathMetrics>,
    /// Up to ten paths with errors, by descending error count.
    pub failing: Vec<PathMetrics>,
    /// Names of the nodes that did not respond, whose metrics are excluded.
    pub missing: Vec<String>,
}

/// The metrics of one path. Counts are estimates if traffic is heavy or has many distinct paths.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PathMetrics {
    /// The method and the normalized path, such as `GET /users/:id`.
    pub path: String,
    pub requests: u64,
    /// Requests that got a 5xx or no response.
    pub errors: u64,
    /// Median latency to the response head.
    pub p50_ms: f64,
    pub p95_ms: f64,
}
