//! The client of the admin API: a method for each request.

use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use maelstrom_base::id::{CallId, ComponentName};
use maelstrom_base::time::Wall;
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::node_mode::NodeMode;
use maelstrom_session::Exec;
use serde_json::Value;

use crate::api::{
    self, ApiError, CallView, ComponentQuery, ComponentView, DeleteResponse, DeleteSettingQuery,
    EventQuery, InstanceView, InvokeQuery, InvokeRequest, InvokeTiming, List, LogQuery, ModeQuery,
    MoveQuery, NodeView, PeekQuery, PeekResponse, PlacementPlanView, PurgeQuery, PurgeResponse,
    PutQuery, PutResponse, PutSettingQuery, QueueView, RedriveQuery, RedriveResponse,
    RemoveNodeQuery, RestartQuery, RolloutView, RunView, STATUS_HEADER, SettingView, SourceView,
    TIMING_HEADER, VersionPrecondition, VersionView, VolumeMoveView, VolumeQuery, VolumeView,
};

mod cluster;
mod connect;
mod http_client;
mod port_owner;
mod projects;
mod snapshots;
mod ssh;
mod stream;
mod target;
mod upload;

pub use http_client::Client;
pub use ssh::{DIAL_COMMAND, serve_stdio, ssh_command};
pub use stream::{BodyStream, EventStream, LineStream, LogStream};
pub use target::{Target, TargetError};

/// An upgraded HTTP connection to a node.
pub type Connection = hyper_util::rt::TokioIo<hyper::upgrade::Upgraded>;

/// Margin added to an `invoke` timeout, so the node's own timeout error arrives first.
const INVOKE_GRACE: Duration = Duration::from_secs(2);

/// Backup timeout, sized for 100,000 components on a slow disk.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Client timeout for an `invoke` without an explicit one. Covers the server's maximum.
const INVOKE_DEFAULT_TIMEOUT: Duration = Duration::from_secs(3605);

/// An error from an admin API request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Connecting failed. Nothing was sent.
    #[error("node {target} cannot be reached")]
    Unreachable { target: Target, source: io::Error },
    /// The request timed out. A write may have been applied.
    #[error("request to node {target} timed out after {limit:?}")]
    Timeout { target: Target, limit: Duration },
    /// The connection broke, or the response is not from the admin API. A write may have been
    /// applied.
    #[error("{target}: {what}")]
    Protocol { target: Target, what: String },
    /// The node returned an error response.
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl ClientError {
    fn protocol(target: &Target, what: impl Into<String>) -> Self {
        Self::Protocol {
            target: target.clone(),
            what: what.into(),
        }
    }

    /// Whether connecting failed with a permission error on the node's socket.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Unreachable { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }
}

/// A component's response to an invocation.
#[derive(Debug)]
pub struct InvokeResponse {
    pub status: StatusCode,
    pub headers: http::HeaderMap,
    /// Latency breakdown up to the response head.
    pub timing: InvokeTiming,
    pub body: BodyStream,
}

/// The resource kind of a definition, which determines its URL path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefinitionKind {
    Component,
    Source,
}

impl DefinitionKind {
    fn path(self) -> &'static str {
        match self {
            Self::Component => "components",
            Self::Source => "sources",
        }
    }
}

/// Admin API methods, one per endpoint. Each returns a [`ClientError`] on failure.
impl Client {
    /// Creates or replaces a definition; with `dry_run` only checks it.
    pub async fn put(
        &self,
        kind: DefinitionKind,
        name: &str,
        doc: &Value,
        precondition: &VersionPrecondition,
        dry_run: bool,
    ) -> Result<PutResponse, ClientError> {
        let query = PutQuery {
            dry_run,
            ..PutQuery::default()
        };
        self.put_with(kind, name, doc, precondition, &query).await
    }

    /// Like [`Self::put`], with all query parameters.
    pub async fn put_with(
        &self,
        kind: DefinitionKind,
        name: &str,
        doc: &Value,
        precondition: &VersionPrecondition,
        query: &PutQuery,
    ) -> Result<PutResponse, ClientError> {
        let path = [kind.path(), name];
        self.edit(Method::PUT, &path, query, doc.to_string(), precondition)
            .await
    }

    /// Applies a JSON merge patch (RFC 7396) to a component. With `dry_run`, only validates it.
    pub async fn change(
        &self,
        name: &str,
        changes: &Value,
        precondition: &VersionPrecondition,
        query: &PutQuery,
    ) -> Result<PutResponse, ClientError> {
        let path = ["components", name];
        self.edit(
            Method::PATCH,
            &path,
            query,
            changes.to_string(),
            precondition,
        )
        .await
    }

    /// Stops or resumes a component.
    pub async fn set_stopped(
        &self,
        name: &str,
        is_stopped: bool,
    ) -> Result<PutResponse, ClientError> {
        let path = ["components", name, "stop"];
        if is_stopped {
            self.post(&path, &()).await
        } else {
            self.remove(&path, &()).await
        }
    }

    /// Restarts a component, or starts it if it is stopped.
    pub async fn restart(
        &self,
        name: &str,
        query: &RestartQuery,
    ) -> Result<PutResponse, ClientError> {
        let path = ["components", name, "restart"];
        self.edit(Method::POST, &path, query, "", &VersionPrecondition::Any)
            .await
    }

    /// Terminates an instance.
    pub async fn stop_instance(&self, id: &str) -> Result<InstanceView, ClientError> {
        self.post(&["instances", id, "stop"], &()).await
    }

    /// Deletes a definition. Deleting a component cascades to its event sources.
    pub async fn delete(
        &self,
        kind: DefinitionKind,
        name: &str,
        precondition: &VersionPrecondition,
    ) -> Result<DeleteResponse, ClientError> {
        self.edit(Method::DELETE, &[kind.path(), name], &(), "", precondition)
            .await
    }

    pub async fn component(&self, name: &str) -> Result<ComponentView, ClientError> {
        self.get(&["components", name], &()).await
    }

    pub async fn components(&self) -> Result<List<ComponentView>, ClientError> {
        self.get(&["components"], &()).await
    }

    /// Explains a component's placement.
    pub async fn explain(&self, name: &str) -> Result<PlacementPlanView, ClientError> {
        self.get(&["components", name, "explain"], &()).await
    }

    /// Returns a component's rollout progress.
    pub async fn rollout(&self, name: &str) -> Result<RolloutView, ClientError> {
        self.get(&["components", name, "rollout"], &()).await
    }

    /// Starts an instance of a component if there is none.
    pub async fn start(&self, name: &str) -> Result<RolloutView, ClientError> {
        self.post(&["components", name, "start"], &()).await
    }

    pub async fn source(&self, name: &str) -> Result<SourceView, ClientError> {
        self.get(&["sources", name], &()).await
    }

    pub async fn sources(&self) -> Result<List<SourceView>, ClientError> {
        self.get(&["sources"], &()).await
    }

    pub async fn set_source_enabled(
        &self,
        name: &str,
        enabled: bool,
    ) -> Result<PutResponse, ClientError> {
        let action = if enabled { "resume" } else { "pause" };
        self.post(&["sources", name, action], &()).await
    }

    /// The runs of a schedule, the newest first.
    pub async fn runs(&self, name: &str) -> Result<List<RunView>, ClientError> {
        self.get(&["sources", name, "runs"], &()).await
    }

    /// Requests a run of a schedule now.
    pub async fn trigger_run(&self, name: &str) -> Result<RunView, ClientError> {
        self.post(&["sources", name, "run"], &()).await
    }

    /// Creates or replaces a setting; with `dry_run` only checks it.
    pub async fn put_setting(
        &self,
        key: &CfgKey,
        value: impl Into<Bytes>,
        secret: bool,
        precondition: &VersionPrecondition,
        dry_run: bool,
    ) -> Result<PutResponse, ClientError> {
        let query = PutSettingQuery {
            component: key.component.clone(),
            secret,
            dry_run,
        };
        self.edit(
            Method::PUT,
            &["cfg", key.name.as_str()],
            &query,
            value,
            precondition,
        )
        .await
    }

    pub async fn setting(&self, key: &CfgKey) -> Result<SettingView, ClientError> {
        let component = key.component.clone();
        self.get(&["cfg", key.name.as_str()], &ComponentQuery { component })
            .await
    }

    pub async fn settings(&self) -> Result<List<SettingView>, ClientError> {
        self.get(&["cfg"], &()).await
    }

    /// Deletes a setting. With `force`, succeeds even if components require it.
    pub async fn delete_setting(
        &self,
        key: &CfgKey,
        force: bool,
        precondition: &VersionPrecondition,
    ) -> Result<DeleteResponse, ClientError> {
        let component = key.component.clone();
        let query = DeleteSettingQuery { component, force };
        self.edit(
            Method::DELETE,
            &["cfg", key.name.as_str()],
            &query,
            "",
            precondition,
        )
        .await
    }

    /// The embedded queues.
    pub async fn queues(&self) -> Result<List<QueueView>, ClientError> {
        self.get(&["queues"], &()).await
    }

    /// Peeks at a queue's messages.
    pub async fn peek_queue(
        &self,
        name: &str,
        query: &PeekQuery,
    ) -> Result<PeekResponse, ClientError> {
        self.post(&["queues", name, "peek"], query).await
    }

    /// Redrives dead letters to their source queue.
    pub async fn redrive_queue(
        &self,
        name: &str,
        query: &RedriveQuery,
    ) -> Result<RedriveResponse, ClientError> {
        self.post(&["queues", name, "redrive"], query).await
    }

    /// Deletes all messages of a queue.
    pub async fn purge_queue(
        &self,
        name: &str,
        query: &PurgeQuery,
    ) -> Result<PurgeResponse, ClientError> {
        self.post(&["queues", name, "purge"], query).await
    }

    /// The volumes on all nodes.
    pub async fn volumes(&self) -> Result<List<VolumeView>, ClientError> {
        self.get(&["volumes"], &()).await
    }

    /// Removes a volume and its data. The node is only required if the volume name is ambiguous.
    pub async fn remove_volume(
        &self,
        name: &str,
        node: Option<&str>,
    ) -> Result<VolumeView, ClientError> {
        let node = node.map(str::to_owned);
        self.remove(&["volumes", name], &VolumeQuery { node }).await
    }

    /// Accepts a missing or recreated volume in its current state.
    pub async fn accept_volume(
        &self,
        name: &str,
        node: Option<&str>,
    ) -> Result<VolumeView, ClientError> {
        let path = ["volumes", name, "accept"];
        let node = node.map(str::to_owned);
        self.post(&path, &VolumeQuery { node }).await
    }

    /// Starts an asynchronous move of a volume to a node.
    pub async fn move_volume(&self, name: &str, node: &str) -> Result<VolumeMoveView, ClientError> {
        let path = ["volumes", name, "move"];
        let node = node.to_owned();
        self.post(&path, &MoveQuery { node }).await
    }

    /// Fetches the status of a volume's most recent move.
    pub async fn volume_move(&self, name: &str) -> Result<VolumeMoveView, ClientError> {
        self.get(&["volumes", name, "move"], &()).await
    }

    pub async fn nodes(&self) -> Result<List<NodeView>, ClientError> {
        self.get(&["nodes"], &()).await
    }

    /// The state of the whole cluster.
    pub async fn overview(&self) -> Result<api::Overview, ClientError> {
        self.get(&["overview"], &()).await
    }

    /// Runs the diagnostic checks.
    pub async fn doctor(&self) -> Result<api::Diagnosis, ClientError> {
        self.post(&["doctor"], &()).await
    }

    /// Returns recent request metrics for all components.
    pub async fn rates(&self) -> Result<api::RecentRates, ClientError> {
        self.get(&["rates"], &()).await
    }

    /// Returns a time series of metrics.
    pub async fn history(
        &self,
        query: &api::HistoryQuery,
    ) -> Result<api::MetricsHistory, ClientError> {
        self.get(&["history"], query).await
    }

    /// Returns a component's slowest and most failing paths.
    pub async fn paths(&self, name: &str) -> Result<api::TopPaths, ClientError> {
        self.get(&["components", name, "paths"], &()).await
    }

    /// Fetches a node by name or ID.
    pub async fn node(&self, name: &str) -> Result<NodeView, ClientError> {
        self.get(&["nodes", name], &()).await
    }

    /// Removes a node that is down or has left.
    pub async fn remove_node(&self, name: &str, force: bool) -> Result<NodeView, ClientError> {
        self.remove(&["nodes", name], &RemoveNodeQuery { force })
            .await
    }

    /// Lets a node use its volumes without having synced with a majority.
    pub async fn unfence_node(&self, name: &str) -> Result<NodeView, ClientError> {
        self.post(&["nodes", name, "unfence"], &()).await
    }

    pub async fn set_mode(
        &self,
        name: &str,
        mode: NodeMode,
        query: &ModeQuery,
    ) -> Result<NodeView, ClientError> {
        let action = match mode {
            NodeMode::Active => "uncordon",
            NodeMode::Cordoned => "cordon",
            NodeMode::Draining => "drain",
        };
        self.post(&["nodes", name, action], query).await
    }

    /// Lists instances, optionally filtered by component.
    pub async fn instances(
        &self,
        component: Option<&ComponentName>,
    ) -> Result<List<InstanceView>, ClientError> {
        let component = component.cloned();
        self.get(&["instances"], &ComponentQuery { component })
            .await
    }

    pub async fn version(&self) -> Result<VersionView, ClientError> {
        self.get(&["version"], &()).await
    }

    /// Streams the log of a component.
    pub async fn logs(&self, component: &str, query: &LogQuery) -> Result<LogStream, ClientError> {
        self.stream(&["logs", component], query).await
    }

    /// Streams the logs of the components selected by the query (all by default).
    pub async fn all_logs(&self, query: &LogQuery) -> Result<LogStream, ClientError> {
        self.stream(&["logs"], query).await
    }

    /// Streams a backup of the cluster state for `maelstromd restore`.
    pub async fn backup(&self) -> Result<BodyStream, ClientError> {
        let request = self.request(Method::GET, &["backup", "file"], &(), "")?;
        let response = self.send(request, BACKUP_TIMEOUT).await?;
        Ok(BodyStream::new(self.target().clone(), response.into_body()))
    }

    /// Streams the cluster's event log.
    pub async fn events(&self, query: &EventQuery) -> Result<EventStream, ClientError> {
        self.stream(&["events"], query).await
    }

    /// Returns the status of the job started under this client's call id.
    pub async fn call(&self) -> Result<CallView, ClientError> {
        self.get(&["calls", self.call_id()?], &()).await
    }

    /// Terminates the job started under this client's call id.
    pub async fn end_call(&self) -> Result<CallView, ClientError> {
        self.remove(&["calls", self.call_id()?], &()).await
    }

    fn call_id(&self) -> Result<&str, ApiError> {
        let id = self.call.as_ref().map(CallId::as_str);
        id.ok_or_else(|| ApiError::invalid("cannot identify the job run: no call ID is set"))
    }

    /// Runs a command in a component or instance. The connection carries the frames of [`maelstrom_session`].
    pub async fn exec(&self, name: &str, exec: &Exec) -> Result<Connection, ClientError> {
        let body = serde_json::json!(exec).to_string();
        let request = self.request(Method::POST, &["exec", name], &(), body)?;
        let limit = http_client::RESPONSE_TIMEOUT;
        self.upgrade(request, api::EXEC_PROTOCOL, limit).await
    }

    /// Opens a connection to a port of a component, or to its main port. It may have to start first.
    pub async fn connect_to(
        &self,
        name: &str,
        port: Option<NonZeroU16>,
    ) -> Result<Connection, ClientError> {
        let port = port.map(|port| port.get().into());
        let path = ["components", name, "port-forward"];
        let request = self.request(Method::POST, &path, &api::PortQuery { port }, "")?;
        self.upgrade(request, api::TCP_PROTOCOL, INVOKE_DEFAULT_TIMEOUT)
            .await
    }

    /// Sends an event to a component.
    pub async fn invoke(
        &self,
        component: &str,
        event: &InvokeRequest,
    ) -> Result<InvokeResponse, ClientError> {
        let request = self.invoke_request(component, event, InvokeQuery::default())?;
        let limit = event
            .timeout
            .map_or(INVOKE_DEFAULT_TIMEOUT, |timeout| timeout + INVOKE_GRACE);
        let response = self.send(request, limit).await?;

        let header = |name| {
            response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
        };
        let status = header(STATUS_HEADER).and_then(|status| status.parse().ok());
        let timing = header(TIMING_HEADER)
            .and_then(|timing| serde_json::from_str(timing).ok())
            .unwrap_or_default();
        let Some(status) = status else {
            return Err(self.protocol(
                "the response has no `maelstrom-status` header; is another server listening on this address?",
            ));
        };

        let headers = api::unpack(response.headers())?;
        Ok(InvokeResponse {
            status,
            headers,
            timing,
            body: BodyStream::new(self.target().clone(), response.into_body()),
        })
    }

    /// Stores an event in a component's embedded queue, to be delivered now or `at` that time.
    pub async fn enqueue(
        &self,
        component: &str,
        event: &InvokeRequest,
        retries: Option<u32>,
        at: Option<Wall>,
    ) -> Result<api::EnqueueResponse, ClientError> {
        let query = InvokeQuery {
            is_async: true,
            retries,
            at,
            ..InvokeQuery::default()
        };
        let request = self.invoke_request(component, event, query)?;
        self.request_json(request, http_client::RESPONSE_TIMEOUT)
            .await
    }

    fn invoke_request(
        &self,
        component: &str,
        event: &InvokeRequest,
        query: InvokeQuery,
    ) -> Result<http::Request<http_body_util::Full<Bytes>>, ApiError> {
        let timeout = event.timeout.map(|timeout| timeout.as_millis());
        let query = InvokeQuery {
            method: Some(event.method.to_string()),
            path: Some(event.path.clone()),
            timeout_ms: timeout.map(|timeout| timeout.try_into().unwrap_or(u32::MAX)),
            ..query
        };

        let path = ["invoke", component];
        let mut request = self.request(Method::POST, &path, &query, event.body.clone())?;
        api::pack(&event.headers, request.headers_mut());
        if let Some(arguments) = &event.arguments {
            let headers = request.headers_mut();
            headers.insert(api::ARGUMENTS_HEADER, api::arguments(arguments));
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_not_shown() {
        let token = api::ApiToken {
            secret: [77; 32],
            authority: maelstrom_model::authority::CaPublicKey([1; 32]),
            addresses: Vec::new(),
        };
        let target = "http://localhost:1".parse().expect("a target");
        let token = token.to_string();
        let shown = format!(
            "{:?}",
            Client::new([target], Some(&token)).expect("a client")
        );
        assert!(!shown.contains("77") && !shown.contains(&token), "{shown}");
    }
}
