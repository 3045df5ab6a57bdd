//! Handlers for the off-site backup. Its password and credentials never appear in responses.

use std::sync::Arc;

use axum::extract::State;
use maelstrom_admin::api::{ApiError, ErrorCode, OffsiteSpec, OffsiteView, OperationView};
use maelstrom_admin::server::{Json, JsonBody, Query};
use maelstrom_catalog::Catalog;
use maelstrom_io::clock::Clock;
use maelstrom_model::cfg::CfgKey;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::offsite::configure;
use maelstrom_registry::rows::settings::SettingRows;

use super::{ApiResult, ApiState};
use crate::volumes::offsite::{self, CREDENTIALS, Offsite, OffsiteError, status};
use crate::volumes::snapshots::restic::Repository;

/// restic treats an address without a backend as a local directory, which would hide a typo.
const BACKENDS: [&str; 8] = [
    "s3:", "sftp:", "rest:", "b2:", "azure:", "gs:", "rclone:", "local:/",
];

/// Returns the status of the off-site backup.
#[utoipa::path(get, path = "/v1/backup", responses((status = 200, body = OffsiteView)))]
pub(super) async fn get_backup(State(context): ApiState, _: Query<()>) -> ApiResult<OffsiteView> {
    view(&context.catalog)
}

/// Configures the off-site backup, after opening or creating the repository. Store the password
/// durably first.
#[utoipa::path(
    put,
    path = "/v1/backup",
    request_body = OffsiteSpec,
    responses((status = 200, body = OffsiteView))
)]
pub(super) async fn put_backup(
    State(context): ApiState,
    _: Query<()>,
    document: JsonBody,
) -> ApiResult<OffsiteView> {
    let OffsiteSpec { url, password, cfg } = document.read()?;
    if !BACKENDS.iter().any(|backend| url.starts_with(backend)) {
        let message = format!(
            "the backup repository URL must start with one of these prefixes: {}",
            BACKENDS.join(" ")
        );
        return Err(ApiError::invalid(message));
    }

    // Copy the values, because the `deploy` role can change settings.
    let env = cfg
        .iter()
        .map(|name| Ok((name.clone(), credential(&context.catalog, name)?)))
        .collect::<Result<_, ApiError>>()?;
    let repository = Repository { url, password, env };
    let config = offsite::prepare(&context.volumes, &repository)
        .await
        .map_err(api_error)?;

    // The repository exists now. A 4xx status would tell the client to discard its password.
    let stored = context.edit(configure(Some(config))).await;
    let view = stored.and_then(|_| view(&context.catalog));
    view.map_err(|error| ApiError::unavailable(error.message))
}

/// Stops the off-site backup and returns its last status. The repository is not modified.
#[utoipa::path(delete, path = "/v1/backup", responses((status = 200, body = OffsiteView)))]
pub(super) async fn delete_backup(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<OffsiteView> {
    let view = view(&context.catalog)?;
    context.edit(configure(None)).await?;
    Ok(view)
}

/// Starts a backup of all volumes and the cluster state. Poll the operation under the reserved
/// volume name `_all`.
#[utoipa::path(post, path = "/v1/backup/run", responses((status = 200, body = OperationView)))]
pub(super) async fn run_backup(State(context): ApiState, _: Query<()>) -> ApiResult<OperationView> {
    let manager = Arc::clone(&context.volumes);
    let operations = &context.volumes.snapshots.operations;
    let started = operations.spawn(["_all".to_owned()], |progress| async move {
        Offsite::open(&manager).await?.back_up_all(&progress).await
    });
    started.map(Json)
}

fn view(catalog: &Catalog) -> ApiResult<OffsiteView> {
    status::view(catalog, Clock::wall())
        .map(Json)
        .map_err(api_error)
}

/// Reads the global setting that holds a storage credential.
fn credential(catalog: &Catalog, name: &str) -> Result<String, ApiError> {
    let credential = if CREDENTIALS.contains(&name) {
        name.parse().ok()
    } else {
        None
    };
    let key = credential
        .map(|name| CfgKey {
            component: None,
            name,
        })
        .ok_or_else(|| {
            ApiError::invalid(format!(
                "`--cfg` accepts only these variable names: {}",
                CREDENTIALS.join(", ")
            ))
        })?;

    let row = catalog
        .read()
        .settings
        .get(&key)
        .and_then(|setting| setting.row().cloned())
        .ok_or_else(|| {
            ApiError::new(ErrorCode::NotFound, format!("secret {name} does not exist"))
                .hint("create the secret with `maelctl secret put`")
        })?;

    let row_key = SettingRows::key(&key.row_name())?;
    let value = catalog
        .cluster_key
        .decrypt(&row_key, &row)
        .map_err(|error| ApiError::invalid(format!("{key} {error}")))?;
    Ok(String::from_utf8_lossy(&value).trim().to_owned())
}

fn api_error(error: OffsiteError) -> ApiError {
    use OffsiteError::{Inaccessible, NotConfigured, Timeout, WrongKey};
    let code = if matches!(error, NotConfigured) {
        ErrorCode::NotFound
    } else if matches!(error, WrongKey | Inaccessible(_) | Timeout) {
        ErrorCode::Invalid
    } else {
        ErrorCode::Unavailable
    };
    ApiError::new(code, error.to_string())
}
