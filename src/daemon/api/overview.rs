//! The cluster overview, whole or as a stream of changes for the dashboard, and `maelctl doctor`,
//! which combines its problems with active probes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use maelstrom_admin::api::{ApiError, Diagnosis, Overview, RecentRates};
use maelstrom_admin::server::{Json, Query, StreamPermit};
use maelstrom_base::id::NodeId;
use maelstrom_base::time::millis;
use maelstrom_io::telemetry;
use maelstrom_model::source::Trigger;
use maelstrom_observe::metrics::MetricsWindow;
use serde_json::{Map, Value};
use tokio::sync::{mpsc, watch};

use super::access::Caller;
use super::nodes::all_nodes;
use super::{ApiContext, ApiResult, ApiState};
use crate::monitor::NodeSample;
use crate::monitor::doctor::{cluster, dns};
use crate::monitor::overview::recent_rates;
use crate::monitor::rpc::GetSample;
use crate::pki::status::certificate_views;

/// Interval between updates, and between cluster-wide samples.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);

/// Returns an overview of the cluster, with rates averaged over the last ten seconds.
#[utoipa::path(get, path = "/v1/overview", responses((status = 200, body = Overview)))]
pub(super) async fn get_overview(State(context): ApiState, _: Query<()>) -> ApiResult<Overview> {
    let caller = Caller::current()?;
    let request = GetSample(MetricsWindow::TenSeconds);
    let samples = context.cluster.gather_all(&request).await;
    Ok(Json(overview(&context, &caller, &samples.responses)))
}

fn overview(
    context: &ApiContext,
    caller: &Caller,
    samples: &BTreeMap<NodeId, NodeSample>,
) -> Overview {
    let is_visible = visibility(context, caller);
    let mut overview = context.monitor.overview(samples, is_visible);
    overview.role = Some(caller.role().into());
    overview.scoped = !caller.has_all();

    let definitions = context.catalog.read();
    for source in definitions.sources.values().map(|entry| &entry.value) {
        let summary = overview.components.get_mut(source.component.as_str());
        let (Trigger::Http(http), Some(summary)) = (&source.trigger, summary) else {
            continue;
        };
        if !source.enabled || http.guards.hold {
            summary.paused_routes.insert(source.name.to_string());
        }

        if let Some(host) = http.host.as_ref().filter(|host| !host.contains('*'))
            && source.enabled
            && http.template_method().is_none()
        {
            let origin = match context.https_port {
                Some(port) if definitions.expects_certificate(host) => {
                    format!("https://{host}:{port}")
                }
                Some(_) | None => format!("http://{host}:{}", context.plain_http_port),
            };
            summary.urls.insert(origin + &http.browser_path());
        }
    }
    overview
}

/// Which of the current components the caller sees. Holds no lock, since the monitor takes its own.
fn visibility(context: &ApiContext, caller: &Caller) -> impl Fn(&str) -> bool + use<> {
    let definitions = context.catalog.read();
    let visible = (!caller.has_all()).then(|| {
        let names = definitions.names().map(ToString::to_string);
        names
            .filter(|name| caller.sees(&definitions, name))
            .collect::<BTreeSet<_>>()
    });
    move |name| visible.as_ref().is_none_or(|names| names.contains(name))
}

/// Returns request metrics of all components for the last five minutes.
#[utoipa::path(get, path = "/v1/rates", responses((status = 200, body = RecentRates)))]
pub(super) async fn get_rates(State(context): ApiState, _: Query<()>) -> Json<RecentRates> {
    let request = GetSample(MetricsWindow::FiveMinutes);
    let samples = context.cluster.gather_all(&request).await;
    Json(RecentRates {
        span_ms: millis(MetricsWindow::FiveMinutes.length()),
        rates: recent_rates(&samples.responses, MetricsWindow::FiveMinutes),
        missing: context.cluster.names(&samples.missing),
    })
}

/// Streams the cluster status: first a full snapshot, and then changes as JSON merge patches (RFC
/// 7396), up to four times per second.
#[utoipa::path(get, path = "/v1/live", responses((status = 200, body = Overview, content_type = "text/event-stream")))]
pub(super) async fn get_live(
    State(context): ApiState,
    permit: StreamPermit,
    _: Query<()>,
) -> Result<Response, ApiError> {
    let caller = Caller::current()?;
    // Backpressure: a slow client gets fewer, larger patches.
    let (sender, receiver) = mpsc::channel(1);
    telemetry::spawn("live overview", async move {
        send(&context, &caller, sender).await
    });
    Ok(permit.events(receiver))
}

async fn send(context: &ApiContext, caller: &Caller, client: mpsc::Sender<Value>) {
    let request = GetSample(MetricsWindow::TenSeconds);
    let samples = watch::Sender::new(Arc::new(context.cluster.gather_all(&request).await));

    // Sample separately, so an unresponsive node delays metrics but not the report that it is down.
    let sample_loop = async {
        loop {
            tokio::time::sleep(UPDATE_INTERVAL).await;
            samples.send_replace(Arc::new(context.cluster.gather_all(&request).await));
        }
    };

    let send_loop = async {
        let mut known = Value::Null;
        while let Ok(permit) = client.reserve().await {
            let latest = Arc::clone(&samples.borrow());
            let overview = overview(context, caller, &latest.responses);
            let now = serde_json::to_value(overview).unwrap_or_default();
            permit.send(patch(&known, &now).unwrap_or_else(|| Map::new().into()));
            known = now;
            tokio::time::sleep(UPDATE_INTERVAL).await;
        }
    };

    tokio::select! {
        () = sample_loop => {}
        () = send_loop => {}
    }
}

/// Computes the JSON merge patch from `old` to `new`, or `None` if they are equal. `new` must not
/// contain `null`.
fn patch(old: &Value, new: &Value) -> Option<Value> {
    let (Value::Object(old), Value::Object(new)) = (old, new) else {
        return (old != new).then(|| new.clone());
    };

    let removed = old.keys().filter(|key| !new.contains_key(*key));
    let mut changes: Map<String, Value> = removed.map(|key| (key.clone(), Value::Null)).collect();
    for (key, value) in new {
        let change = patch(old.get(key).unwrap_or(&Value::Null), value);
        changes.extend(change.map(|change| (key.clone(), change)));
    }
    (!changes.is_empty()).then(|| changes.into())
}

/// Checks UDP between nodes, clocks, Docker, disks, DNS records and certificates.
#[utoipa::path(post, path = "/v1/doctor", responses((status = 200, body = Diagnosis)))]
pub(super) async fn diagnose(State(context): ApiState, _: Query<()>) -> ApiResult<Diagnosis> {
    let nodes = all_nodes(&context).await?;
    let (mut checks, hosts) = tokio::join!(
        cluster::check_nodes(&context, &nodes),
        dns::check(&context.catalog, context.plain_http_port, &nodes)
    );
    checks.extend(hosts);

    let certificates = certificate_views(&context);
    let has_https = context.https_port.is_some();
    checks.extend(cluster::check_certificates(certificates, has_https));

    let samples = context
        .cluster
        .gather_all(&GetSample(MetricsWindow::TenSeconds))
        .await;
    cluster::add_problems(
        &mut checks,
        context.monitor.overview(&samples.responses, |_| true),
    );
    Ok(Json(Diagnosis::new(checks)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_patch_has_only_what_was_changed_added_or_removed() {
        let old = json!({"same": {"a": 1}, "nodes": {"n1": {"load": 1, "state": "alive"}, "n2": {}}, "runs": [1]});
        let new = json!({"same": {"a": 1}, "nodes": {"n1": {"load": 2, "state": "alive"}, "n3": {}}, "runs": [1, 2]});
        let expected = json!({"nodes": {"n1": {"load": 2}, "n2": null, "n3": {}}, "runs": [1, 2]});
        assert_eq!(
            (patch(&old, &new), patch(&new, &new)),
            (Some(expected), None)
        );
    }
}
