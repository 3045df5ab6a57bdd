//! Handlers for rollout status, revision history and rollback.

use std::sync::Arc;

use axum::extract::State;

use super::components::ComponentRelease;
use super::projects::check_not_releasing;
use super::{ApiContext, ApiResult, Context, change};
use crate::admin::api::{
    ApiError, List, PutResponse, RevisionView, RolloutView, UndoQuery, restore_advice,
};
use crate::admin::server::{Json, Name, Query};
use crate::base::id::ComponentName;
use crate::daemon::agent::cron_store::PREWARM_TIMEOUT;
use crate::model::Component;
use crate::registry::rollout_view;
use crate::registry::rows::{components, revisions};

/// Returns a component's rollout progress.
#[utoipa::path(
    get,
    path = "/v1/components/{name}/rollout",
    responses((status = 200, body = RolloutView))
)]
pub(super) async fn get_rollout(
    State(context): Context,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<RolloutView> {
    context.rollout(&name).await
}

/// Starts an instance if the component has none, without waiting for readiness.
#[utoipa::path(
    post,
    path = "/v1/components/{name}/start",
    responses((status = 200, body = RolloutView))
)]
pub(super) async fn start_component(
    State(context): Context,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<RolloutView> {
    let view = context.rollout(&name).await?;
    let cron_store = Arc::clone(&context.cron_store);
    crate::base::telemetry::spawn("requested start", async move {
        if let Err(problem) = cron_store.warm(&name, PREWARM_TIMEOUT).await {
            tracing::info!(component = %name, %problem, "failed to start the component");
        }
    });
    Ok(view)
}

/// Lists the revisions of a component, newest first.
#[utoipa::path(
    get,
    path = "/v1/components/{name}/revisions",
    responses((status = 200, body = List<RevisionView>))
)]
pub(super) async fn list_revisions(
    State(context): Context,
    Name(name): Name<ComponentName>,
    _: Query<()>,
) -> ApiResult<List<RevisionView>> {
    let views = rollout_view::history(&context.catalog.read(), &name);
    let views = views.ok_or_else(|| context.unknown_component(&name))?;
    Ok(context.list(views))
}

/// Rolls a component back to an earlier revision.
#[utoipa::path(
    post,
    path = "/v1/components/{name}/undo",
    params(UndoQuery),
    responses((status = 200, body = PutResponse))
)]
pub(super) async fn undo_component(
    State(context): Context,
    Name(name): Name<ComponentName>,
    Query(UndoQuery { to, no_snapshot }): Query<UndoQuery>,
) -> Result<PutResponse, ApiError> {
    // Authorize the target revision's definition. If it is unreadable, the edit below reports the
    // error.
    let (old, earlier) = {
        let definitions = context.catalog.read();
        let earlier = revisions::rollback_target(&definitions, &name, to).ok();
        (definitions.component(&name).cloned(), earlier)
    };
    let earlier = earlier
        .and_then(|(number, doc)| Some((number, Component::parse_stored(&name, &doc, &[]).ok()?)));
    let (mut notes, mut release) = (Vec::new(), None);
    if let Some((number, earlier)) = &earlier {
        context.may_put(earlier).await?;
        let home = old.as_ref().and_then(|old| old.value.home.as_ref());
        context
            .may_mount(earlier, home.map(|home| home.node))
            .await?;
        let release = release.insert(ComponentRelease::new(earlier, true, None));
        release.undo_to = Some(*number);
        if !no_snapshot {
            release.plan_snapshots(&context, &mut notes)?;
        }
    }
    check_not_releasing(&context.catalog.read(), &name)?;
    let edited = match release.filter(ComponentRelease::is_needed) {
        Some(release) => release.run(&context, old.as_deref(), &mut notes).await?,
        None => context.edit(components::undo(name.clone(), to)).await?,
    };
    if let Some((number, _)) = &earlier {
        let commands = context
            .catalog
            .read()
            .restore_commands_since(&name, *number);
        notes.extend(commands.iter().map(|command| restore_advice(command)));
    }
    Ok(PutResponse {
        notes,
        ..change::put_response(name.as_str(), edited)
    })
}

impl ApiContext {
    async fn rollout(&self, name: &ComponentName) -> ApiResult<RolloutView> {
        let counters = super::instances::counters(self, name).await;
        let view = rollout_view::status(&self.catalog, &self.view, name, &counters);
        view.map(Json).ok_or_else(|| self.unknown_component(name))
    }
}
