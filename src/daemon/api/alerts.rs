//! Handlers for alerts. Receiver URLs never appear in responses, errors or logs.

use std::time::Duration;

use axum::extract::State;
use maelstrom_admin::api::{
    AlertSpec, AlertTestResult, AlertView, ApiError, ErrorCode, List, PutResponse,
    VersionPrecondition, rfc3339,
};
use maelstrom_admin::server::{Json, JsonBody, Name, Query};
use maelstrom_base::id::AlertName;
use maelstrom_base::time::millis;
use maelstrom_catalog::Catalog;
use maelstrom_crdt::Row;
use maelstrom_io::clock::Clock;
use maelstrom_model::alert::{Alert, AlertFormat};
use maelstrom_model::units::format_duration;
use maelstrom_observe::alerts::AlertMessage;
use maelstrom_registry::edit::EditOutcome;
use maelstrom_registry::rows::alerts::{self, AlertRows};
use maelstrom_registry::rows::{Entry, Rows as _};

use super::{ApiContext, ApiResult, ApiState, change};
use crate::monitor::alerts::receiver::Receiver;
use crate::monitor::alerts::{AlertDefinition, leader};

/// Lists alerts, omitting their confidential receiver URLs.
#[utoipa::path(get, path = "/v1/alerts", responses((status = 200, body = List<AlertView>)))]
pub(super) async fn list_alerts(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<AlertView>> {
    let names: Vec<_> = context.catalog.read().alerts.0.keys().cloned().collect();
    let views = names
        .iter()
        .filter_map(|name| alert_view(&context, name).ok());
    Ok(context.list(views.collect()))
}

/// Creates or replaces an alert. If the alert already has the submitted definition, the request
/// succeeds without a version check.
#[utoipa::path(
    put,
    path = "/v1/alerts/{name}",
    params(VersionPrecondition),
    request_body = AlertSpec,
    responses((status = 200, body = PutResponse), (status = 201, body = PutResponse))
)]
pub(super) async fn put_alert(
    State(context): ApiState,
    Name(name): Name<AlertName>,
    _: Query<()>,
    precondition: VersionPrecondition,
    document: JsonBody,
) -> Result<PutResponse, ApiError> {
    let definition = AlertDefinition::of(document.read()?)?;
    let receiver = definition.receiver()?;
    let checked = receiver.check().await;
    checked.map_err(|error| ApiError::invalid(error.to_string()))?;

    let current = find_alert(&context.catalog, &name).ok();
    if let Some((entry, _)) = current.filter(|(_, current)| *current == definition) {
        let unchanged = EditOutcome {
            version: Some(entry.version),
            ..EditOutcome::default()
        };
        return Ok(change::put_response(name.as_str(), unchanged));
    }

    let key = AlertRows::key(&name)?;
    let plain = serde_json::json!(definition).to_string();
    let row = context
        .catalog
        .cluster_key
        .encrypt(&key, plain.as_bytes())
        .map_err(|error| ApiError::internal(format!("alert {name} {error}")))?;
    let edit = alerts::put(name.clone(), row, change::expected(precondition)?);
    context.put(name.as_str(), edit).await
}

/// Deletes an alert and returns it.
#[utoipa::path(delete, path = "/v1/alerts/{name}", responses((status = 200, body = AlertView)))]
pub(super) async fn delete_alert(
    State(context): ApiState,
    Name(name): Name<AlertName>,
    _: Query<()>,
) -> ApiResult<AlertView> {
    let view = alert_view(&context, &name);
    context.edit(alerts::remove(name)).await?;
    view.map(Json)
}

/// Sends a test notification from this node and waits for its delivery.
#[utoipa::path(post, path = "/v1/alerts/{name}/test", responses((status = 200, body = AlertTestResult)))]
pub(super) async fn test_alert(
    State(context): ApiState,
    Name(name): Name<AlertName>,
    _: Query<()>,
) -> ApiResult<AlertTestResult> {
    let receiver = find_alert(&context.catalog, &name)?.1.receiver()?;
    let node = context.name.to_string();
    let message = AlertMessage::test(name.as_str(), &node, Clock::wall());

    receiver.send(&name, &message).await.map_err(|failed| {
        let text = format!("node {node} cannot deliver alert {name}: {}", failed.reason);
        ApiError::new(ErrorCode::Upstream, text)
    })?;
    Ok(Json(AlertTestResult {
        name: name.to_string(),
        node,
    }))
}

impl AlertDefinition {
    fn of(spec: AlertSpec) -> Result<Self, ApiError> {
        let duration = |field: &str, given: Option<u64>, max: u64| {
            let min = Duration::from_secs(1);
            let max = Duration::from_secs(max);
            match given.map(Duration::from_millis) {
                Some(given) if !(min..=max).contains(&given) => Err(ApiError::invalid(format!(
                    "`{field}` is {}, but must be between 1s and {}",
                    format_duration(given),
                    format_duration(max)
                ))),
                given => Ok(given),
            }
        };

        let mut alert =
            Alert::with_defaults(spec.format.unwrap_or_else(|| AlertFormat::of(&spec.url)));
        alert.wait = duration("wait", spec.wait_ms, 300)?.unwrap_or(alert.wait);
        alert.quiet = duration("quiet", spec.quiet_ms, 3600)?.unwrap_or(alert.quiet);
        if !spec.on.is_empty() {
            alert.on = spec.on.into_iter().collect();
        }

        Ok(Self {
            url: spec.url,
            alert,
        })
    }

    fn receiver(&self) -> Result<Receiver, ApiError> {
        let receiver = Receiver::new(&self.url, self.alert.format);
        receiver.map_err(|problem| ApiError::invalid(format!("url {problem}")))
    }
}

/// Returns an alert's row and its decrypted definition.
fn find_alert(
    catalog: &Catalog,
    name: &AlertName,
) -> Result<(Entry<Row>, AlertDefinition), ApiError> {
    let entry = catalog.read().alerts.require(name).cloned()?;
    let definition = AlertDefinition::decrypt(catalog, name, &entry.value)
        .map_err(|reason| ApiError::conflict(format!("alert {name} {reason}")))?;
    Ok((entry, definition))
}

fn alert_view(context: &ApiContext, name: &AlertName) -> Result<AlertView, ApiError> {
    let (entry, AlertDefinition { alert, .. }) = find_alert(&context.catalog, name)?;
    let notification_log = context.catalog.read().notification_logs.of(name);
    let open = notification_log
        .marks
        .iter()
        .filter(|(_, mark)| mark.is_open());
    let (failed_at, error) = notification_log.failed.unzip();

    Ok(AlertView {
        name: name.to_string(),
        format: alert.format.into(),
        on: alert.on.into_iter().map(Into::into).collect(),
        wait_ms: millis(alert.wait),
        quiet_ms: millis(alert.quiet),
        open: open.map(|(key, _)| key.clone()).collect(),
        pending: notification_log
            .marks
            .values()
            .filter(|mark| !mark.is_told)
            .count() as u64,
        delivered_at: notification_log.delivered.map(rfc3339),
        failed_at: failed_at.map(rfc3339),
        error,
        node: context
            .cluster
            .name(leader(&context.view, name, context.clock.now()).unwrap_or(context.me.node)),
        version: entry.version.to_string(),
        updated_at: rfc3339(entry.updated),
    })
}
