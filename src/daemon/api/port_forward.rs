//! `maelctl port-forward`: connects a client of the admin API with a port of a component.

use std::num::NonZeroU16;

use axum::extract::State;
use axum::response::Response;

use super::Context;
use super::invoke::failure_to_api_error;
use crate::admin::api::{ApiError, PortQuery, TCP_PROTOCOL};
use crate::admin::server::{Name, PendingUpgrade, Query, Upgrade};
use crate::base::id::ComponentName;
use crate::proxy::components::ComponentLookup as _;

/// Opens a TCP tunnel to a component's port, starting or unpausing an instance if needed. Requires
/// the headers `Connection: upgrade` and `Upgrade: tcp`.
#[utoipa::path(
    post,
    path = "/v1/components/{name}/connect",
    params(PortQuery),
    responses((status = 101))
)]
pub(super) async fn connect_to_component(
    State(context): Context,
    Name(name): Name<ComponentName>,
    Query(PortQuery { port }): Query<PortQuery>,
    upgrade: Upgrade,
) -> Result<Response, ApiError> {
    let checked = |port: u32| {
        let valid = u16::try_from(port).ok().and_then(NonZeroU16::new);
        let message = format!("query parameter `port`: {port} is invalid; use 1 to 65535");
        valid
            .map(NonZeroU16::get)
            .ok_or_else(|| ApiError::invalid(message))
    };
    let port = port.map(checked).transpose()?;
    let live = context.catalog.live(&name);
    let live = live.ok_or_else(|| context.unknown_component(&name))?;
    let port = port.and_then(|port| live.0.port_for_caller(port));
    context.may_run(&live.0.name)?;
    let serve = async move |pending: PendingUpgrade| {
        let connected = context.forwarder.connect(&live, port, None).await;
        match connected {
            Ok(callee) => {
                if let Some(client) = pending.accept().await
                    && let Err(error) = callee.join(client).await
                {
                    tracing::debug!(%error, component = %name, "port-forward connection failed");
                }
            }
            Err(failure) => pending.reject(failure_to_api_error(&failure)),
        }
    };
    upgrade.serve(TCP_PROTOCOL, serve).await
}
