//! Handlers for settings. Secrets are encrypted on arrival, and no response has one.

use axum::extract::State;
use axum::response::IntoResponse;
use maelstrom_admin::api::{
    ApiError, BODY_MAX, ComponentQuery, ConflictView, DeleteResponse, DeleteSettingQuery, List,
    PutResponse, PutSettingQuery, SettingView, VersionPrecondition, rfc3339,
};
use maelstrom_admin::server::{Json, LimitedBody, Name, Query, etag};
use maelstrom_catalog::Catalog;
use maelstrom_crdt::Row;
use maelstrom_model::cfg::{CfgKey, CfgName, VALUE_MAX};
use maelstrom_registry::edit::EditOutcome;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::settings::{self, Setting};
use maelstrom_registry::secrets;

use super::{ApiContext, ApiResult, ApiState, change};
use crate::releases::login_files;

/// Maximum value size in list responses, in bytes. Keeps 1,000 settings to about 1 MB.
const MAX_LISTED_VALUE: usize = 1024;

/// Lists configuration values and secrets: first cluster-wide ones, then per-component ones.
#[utoipa::path(get, path = "/v1/cfg", responses((status = 200, body = List<SettingView>)))]
pub(super) async fn list_settings(
    State(context): ApiState,
    _: Query<()>,
) -> ApiResult<List<SettingView>> {
    let definitions = context.catalog.read();
    let views = definitions.settings.iter().map(|(key, setting)| {
        setting_view(&context, &definitions, &key, setting, MAX_LISTED_VALUE)
    });
    Ok(context.list(views.collect()))
}

/// Returns a configuration value. Secret values are omitted.
#[utoipa::path(
    get,
    path = "/v1/cfg/{name}",
    params(ComponentQuery),
    responses((status = 200, body = SettingView))
)]
pub(super) async fn get_setting(
    State(context): ApiState,
    Name(name): Name<CfgName>,
    Query(ComponentQuery { component }): Query<ComponentQuery>,
) -> Result<impl IntoResponse, ApiError> {
    let key = CfgKey { component, name };
    let definitions = context.catalog.read();
    let Some(setting) = definitions.settings.get(&key) else {
        let known = definitions.settings.names_in_scope(&key);
        let same_scope = known.iter().map(CfgName::as_str);
        return Err(ApiError {
            message: format!("{key} does not exist"),
            ..ApiError::not_found("setting", key.name.as_str(), same_scope)
        });
    };

    let view = setting_view(&context, &definitions, &key, setting, VALUE_MAX);
    Ok((etag(&view.version), Json(view)))
}

/// Creates or replaces a configuration value. An existing secret cannot be converted to plain text.
#[utoipa::path(
    put,
    path = "/v1/cfg/{name}",
    params(PutSettingQuery, VersionPrecondition),
    request_body(
        content = String,
        content_type = "application/octet-stream",
        description = "The raw value"
    ),
    responses((status = 200, body = PutResponse), (status = 201, body = PutResponse))
)]
pub(super) async fn put_setting(
    State(context): ApiState,
    Name(name): Name<CfgName>,
    Query(query): Query<PutSettingQuery>,
    precondition: VersionPrecondition,
    LimitedBody(value): LimitedBody<BODY_MAX>,
) -> Result<PutResponse, ApiError> {
    let key = CfgKey {
        component: query.component,
        name,
    };
    let (row, warning) = context.catalog.setting_row(&key, &value, query.secret)?;
    let note = usage_note(&context.catalog.read(), &key);

    context.preflight(|change| _ = change.settings.insert(key.clone(), true))?;
    login_files::check_setting(&context.catalog, &key, &value)?;

    let mut response = if query.dry_run {
        check_setting(&context.catalog, &key, &row, &precondition)?
    } else {
        let edit = settings::put(key.clone(), row, change::expected(precondition)?);
        context.put(key.name.as_str(), edit).await?
    };

    response.warnings.extend(warning);
    response.notes.push(note);
    Ok(response)
}

/// Says who uses a setting, or how to make a component use it.
fn usage_note(definitions: &Definitions, key: &CfgKey) -> String {
    let name = &key.name;
    let components = definitions.settings.users(key).map(ToString::to_string);
    let sources = settings::sources_using(definitions, key).into_iter();
    let users: Vec<_> = components
        .chain(sources.map(|source| format!("event source {source}")))
        .collect();
    if users.is_empty() {
        format!("nothing uses {name} yet")
    } else {
        format!("{name} is used by {}", users.join(", "))
    }
}

/// Removes a configuration value or secret.
#[utoipa::path(
    delete,
    path = "/v1/cfg/{name}",
    params(DeleteSettingQuery, VersionPrecondition),
    responses((status = 200, body = DeleteResponse))
)]
pub(super) async fn delete_setting(
    State(context): ApiState,
    Name(name): Name<CfgName>,
    Query(DeleteSettingQuery { component, force }): Query<DeleteSettingQuery>,
    precondition: VersionPrecondition,
) -> ApiResult<DeleteResponse> {
    let settings = vec![name.to_string()];
    let edit = settings::remove(
        CfgKey { component, name },
        force,
        change::expected(precondition)?,
    );
    context.edit(edit).await?;
    Ok(Json(DeleteResponse {
        settings,
        ..DeleteResponse::default()
    }))
}

/// Builds the response for a dry run.
fn check_setting(
    catalog: &Catalog,
    key: &CfgKey,
    row: &Row,
    precondition: &VersionPrecondition,
) -> Result<PutResponse, ApiError> {
    let definitions = catalog.read();
    let setting = definitions.settings.get(key);
    let current = setting.map(|setting| setting.version().to_string());
    precondition.check(&key.to_string(), current.as_deref())?;

    let absent = key
        .component
        .as_ref()
        .filter(|component| definitions.component(component).is_none())
        .map(|component| format!("component {component} does not exist yet"));
    let outcome = EditOutcome {
        version: setting.map(Setting::version),
        created: setting.is_none(),
        changed: setting.and_then(Setting::row) != Some(row),
        warnings: absent.into_iter().collect(),
        ..EditOutcome::default()
    };
    Ok(change::put_response(key.name.as_str(), outcome))
}

/// Builds a setting's view, omitting the value and size of secrets.
fn setting_view(
    context: &ApiContext,
    definitions: &Definitions,
    key: &CfgKey,
    setting: &Setting,
    longest: usize,
) -> SettingView {
    let value = setting.row().and_then(secrets::plaintext_value);
    let others: Vec<String> = setting
        .others()
        .map(|other| context.sibling(other))
        .collect();
    let users = definitions
        .settings
        .users(key)
        .filter(|user| definitions.component(user).is_some());
    SettingView {
        name: key.name.to_string(),
        component: key.component.as_ref().map(ToString::to_string),
        secret: value.is_none(),
        size: value.as_ref().map(|value| value.len() as u64),
        value: value
            .filter(|value| value.len() <= longest)
            .and_then(|value| String::from_utf8(value).ok()),
        users: users.map(ToString::to_string).collect(),
        sources: settings::sources_using(definitions, key)
            .iter()
            .map(ToString::to_string)
            .collect(),
        version: setting.version().to_string(),
        updated_at: rfc3339(setting.updated()),
        conflict: (!others.is_empty()).then(|| ConflictView {
            others,
            definitions: Vec::new(),
        }),
    }
}
