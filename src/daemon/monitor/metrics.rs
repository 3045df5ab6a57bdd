//! The Prometheus scrape endpoint of `--metrics`.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
use http::header::CONTENT_TYPE;

use super::Monitor;

pub(crate) fn router(monitor: Arc<Monitor>) -> Router {
    Router::new()
        .route("/metrics", get(scrape))
        .with_state(monitor)
}

async fn scrape(State(monitor): State<Arc<Monitor>>) -> impl IntoResponse {
    let headers = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (headers, monitor.render_prometheus().await)
}
