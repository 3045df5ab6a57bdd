//! `maelctl exec`: chooses the instance and its node, and connects the client with that node.

use std::path::Path;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use maelstrom_admin::api::{ApiError, EXEC_PROTOCOL, ErrorCode};
use maelstrom_admin::server::{JsonBody, Name, PendingUpgrade, Query, Upgrade};
use maelstrom_base::id::{ComponentName, InstanceId, NodeId};
use maelstrom_catalog::Catalog;
use maelstrom_model::Component;
use maelstrom_model::component::{Kind, Workload};
use maelstrom_model::instance::InstanceState;
use maelstrom_node::ClusterView;
use maelstrom_placement::scheduler;
use maelstrom_proxy::PeerStream;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_runtime::exec::Pipes;
use maelstrom_session::{Exec, FileCopy, SESSION_IDLE_TIMEOUT, START_TIMEOUT};
use tokio::io::AsyncWriteExt as _;
use tokio_util::sync::CancellationToken;

use super::{ApiContext, ApiState};
use crate::agent::sessions::{reject, relay};
use crate::cluster::Cluster;
use crate::cluster::rpc::stream::{ExecRequest, StreamRequest};

/// Maximum JSON size of an exec request. It is passed to the supervisor as one argument, which
/// Linux limits to 128 KiB.
const EXEC_REQUEST_MAX: usize = 100_000;

/// Runs a command in an instance, selected by component name or instance ID. The request requires
/// the headers `Connection: upgrade` and `Upgrade: maelstrom-exec`. The upgraded connection uses
/// the framing defined in `src/session/lib.rs`.
#[utoipa::path(post, path = "/v1/exec/{name}", request_body = Exec, responses((status = 101)))]
pub(super) async fn exec(
    State(context): ApiState,
    Name(name): Name<String>,
    _: Query<()>,
    upgrade: Upgrade,
    JsonBody(document): JsonBody,
) -> Result<Response, ApiError> {
    if document.to_string().len() > EXEC_REQUEST_MAX {
        let message = format!("the command must not exceed {EXEC_REQUEST_MAX} bytes");
        return Err(
            ApiError::new(ErrorCode::TooLarge, message).hint("pass a script on stdin instead")
        );
    }
    let exec: Exec = serde_json::from_value(document)
        .map_err(|error| ApiError::invalid(format!("the request body is invalid: {error}")))?;

    let (node, request) = place_session(&context, &name, exec)?;
    let serve = async move |pending: PendingUpgrade| {
        let Some(client) = pending.accept().await else {
            return;
        };
        let (receive, send) = tokio::io::split(client);
        let client = Pipes {
            send: Box::new(send),
            receive: Box::new(receive),
        };
        if node == context.me.node {
            context.sessions.serve(request, client).await;
        } else {
            exec_on(&context.cluster, node, request, client).await;
        }
    };

    upgrade.serve(EXEC_PROTOCOL, serve).await
}

/// Selects the node that runs the command and builds its request.
fn place_session(
    context: &ApiContext,
    name: &str,
    exec: Exec,
) -> Result<(NodeId, ExecRequest), ApiError> {
    let (component, requested) = component_or_instance(&context.catalog, name)?;
    let name = &component.name;
    context.may_run(name)?;
    check_upload_lasts(&component, &exec)?;

    // The instances of a project that is going to sleep are about to exit.
    let is_asleep = context.view.status().is_asleep(&component);
    let found = if is_asleep {
        None
    } else {
        best_instance(&context.view, name, requested.as_ref())
    };
    let (node, instance) = match (found, requested) {
        // Use the instance's node, which has the image and that instance's volumes.
        (Some((node, instance)), _) => {
            context.may_enter(&component, &instance)?;
            (node, Some(instance))
        }
        (None, Some(requested)) => {
            let status = context.view.status();
            let known = status.instance_reports(name).map(|report| report.id);
            return Err(ApiError::not_found("instance", requested.as_str(), known));
        }
        (None, None) => {
            let wakes = match component.kind {
                Kind::Service | Kind::Function => true,
                Kind::Worker => component.sleeps_with_project(),
                Kind::Job => false,
            };
            if !exec.new && (!wakes || component.overrides.is_stopped) {
                let message = format!("component {name} has no running instances");
                let hint = if exec.copy.is_some() {
                    "to reach its volumes, add --new".to_owned()
                } else {
                    format!("start a temporary instance with `maelctl run --entrypoint sh {name}`")
                };
                return Err(ApiError::conflict(message).hint(hint));
            }
            (first_node(&context.view, &component)?, None)
        }
    };

    let request = ExecRequest {
        component: name.clone(),
        instance,
        exec,
    };
    Ok((node, request))
}

/// Refuses to copy files into a temporary container, unless they go to a volume.
fn check_upload_lasts(component: &Component, exec: &Exec) -> Result<(), ApiError> {
    let Some(FileCopy::Upload { path, name, .. }) = &exec.copy else {
        return Ok(());
    };
    let destination = Path::new(path).join(name);
    let mut mounts = component.named_volumes().chain(component.data_mounts());
    let is_temporary = exec.new && matches!(component.workload, Workload::Image(_));
    if !is_temporary || mounts.any(|mount| destination.starts_with(&mount.target)) {
        return Ok(());
    }

    let message =
        format!("{path} is in no volume, so the files would be lost with the temporary instance");
    Err(ApiError::invalid(message).hint("name an absolute path in a volume, or omit --new"))
}

/// Resolves a name to a component, falling back to an instance ID.
fn component_or_instance(
    catalog: &Catalog,
    name: &str,
) -> Result<(Arc<Component>, Option<InstanceId>), ApiError> {
    let find = |name: ComponentName| Some(catalog.live(&name)?.0);
    let by_name = || Some((find(name.parse().ok()?)?, None));
    let by_id = || {
        let id: InstanceId = name.parse().ok()?;
        Some((find(id.component())?, Some(id)))
    };
    by_name().or_else(by_id).ok_or_else(|| {
        let definitions = catalog.read();
        let known = definitions.names().map(ComponentName::as_str);
        ApiError::not_found("component", name, known)
    })
}

/// Deterministically picks the best instance for a command, and its node: ready, then frozen,
/// starting and draining.
fn best_instance(
    view: &ClusterView,
    component: &ComponentName,
    requested: Option<&InstanceId>,
) -> Option<(NodeId, InstanceId)> {
    let status = view.status();
    let reports = status
        .instance_reports(component)
        .filter(|report| requested.is_none_or(|id| id.as_str() == report.id));
    let ranked = reports.filter_map(|report| {
        let rank = match report.state {
            InstanceState::Ready => 0,
            InstanceState::Frozen => 1,
            InstanceState::Starting | InstanceState::Pulling => 2,
            InstanceState::Draining => 3,
            InstanceState::Stopping => return None,
        };
        Some((rank, report.id, report.node))
    });

    let (_, id, node) = ranked.min()?;
    Some((node, id.parse().ok()?))
}

/// The node that would start the first instance; the bound node, if there is one.
fn first_node(view: &ClusterView, component: &Component) -> Result<NodeId, ApiError> {
    let placement = view.placement();
    let needs = scheduler::needs(component);
    let first = placement.first(&component.name, &needs, &[], |_| true);
    first.ok_or_else(|| {
        let name = &component.name;
        let reason = placement.explain_no_fit(&needs);
        ApiError::unavailable(format!("no node can run {name}: {reason}"))
    })
}

async fn exec_on(cluster: &Cluster, node: NodeId, request: ExecRequest, mut client: Pipes) {
    let component = request.component.clone();
    let opened = match cluster.live_peer(node) {
        Some(peer) => {
            let request = StreamRequest::Exec(request);
            request.send(&cluster.transport, peer).await
        }
        None => Err(std::io::Error::new(
            std::io::ErrorKind::HostUnreachable,
            "the node is down",
        )),
    };

    match opened {
        Ok(PeerStream { send, receive }) => {
            // This idle timeout is only a backstop: once the command runs, the remote node applies
            // a shorter one.
            let idle_timeout = START_TIMEOUT + SESSION_IDLE_TIMEOUT;
            let never = CancellationToken::new();
            relay(
                &mut client,
                &mut Pipes { send, receive },
                idle_timeout,
                &never,
            )
            .await;
        }
        Err(error) => {
            let reason = format!("node {} is unreachable: {error}", cluster.name(node));
            reject(&mut client, &component, &reason).await;
        }
    }
    let _ = client.send.shutdown().await;
}
