//! The client of the admin API: a method for each request.

use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::Value;

use crate::admin::api::{
    self, ApiError, CallView, CfgView, ComponentQuery, ComponentView, DeleteSettingQuery,
    EventQuery, Expect, InstanceView, Invoke, InvokeQuery, List, LogQuery, ModeQuery, MoveQuery,
    MoveView, NextQuery, NextView, NodeView, PeekQuery, Peeked, PlanView, PurgeQuery, Purged,
    PutAnswer, PutQuery, PutSettingQuery, QueueView, RedriveQuery, Redriven, Removed, RevisionView,
    RolloutView, RunView, STATUS, SourceView, TIMING, Timing, UndoQuery, VersionView, VolumeQuery,
    VolumeView,
};
use crate::base::id::{CallId, ComponentName};
use crate::model::cfg::CfgKey;
use crate::model::node_mode::NodeMode;
use crate::model::session::Exec;

mod access;
mod alerts;
mod certificates;
mod connect;
mod http_client;
mod port_owner;
mod projects;
mod ssh;
mod stream;
mod target;

pub use http_client::Client;
pub use ssh::{DIAL_COMMAND, serve_stdio};
pub use stream::{BodyStream, EventStream, LineStream, LogStream};
pub use target::{Target, TargetError};

/// A connection to a node that no longer speaks HTTP.
pub type Connection = hyper_util::rt::TokioIo<hyper::upgrade::Upgraded>;

/// What is added to the timeout of an `invoke`, so that the node's own refusal still arrives.
const INVOKE_GRACE: Duration = Duration::from_secs(2);

/// How long a node may take to write a backup: a hundred thousand components on a slow disk.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an `invoke` without a timeout is waited for: the longest that the server allows.
const INVOKE_LONGEST: Duration = Duration::from_secs(3605);

/// A request had no answer.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nobody listens there. Nothing was sent.
    #[error("node {target} cannot be reached")]
    Unreachable { target: Target, source: io::Error },
    /// The node did not answer. A change may have been made.
    #[error("node {target} did not answer within {limit:?}")]
    Timeout { target: Target, limit: Duration },
    /// The connection broke, or the answer is not from the admin API. A change may have been made.
    #[error("{target}: {what}")]
    Protocol { target: Target, what: String },
    /// The node refused.
    #[error(transparent)]
    Refused(#[from] ApiError),
}

impl ClientError {
    fn protocol(target: &Target, what: impl Into<String>) -> Self {
        Self::Protocol {
            target: target.clone(),
            what: what.into(),
        }
    }

    /// Whether the node's socket is there and this user may not open it.
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Unreachable { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }
}

/// A component's answer to an event.
#[derive(Debug)]
pub struct Answered {
    pub status: StatusCode,
    pub headers: http::HeaderMap,
    /// Where the time went, up to the head of the answer.
    pub timing: Timing,
    pub body: BodyStream,
}

/// The kind of a definition: its part of the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Component,
    Source,
}

impl Kind {
    fn path(self) -> &'static str {
        match self {
            Self::Component => "components",
            Self::Source => "sources",
        }
    }
}

/// A method for each request. All of them fail with a [`ClientError`].
impl Client {
    /// Creates or replaces a definition; with `dry_run` only checks it.
    pub async fn put(
        &self,
        kind: Kind,
        name: &str,
        doc: &Value,
        expect: &Expect,
        dry_run: bool,
    ) -> Result<PutAnswer, ClientError> {
        let query = PutQuery {
            dry_run,
            ..PutQuery::default()
        };
        let path = [kind.path(), name];
        self.edit(Method::PUT, &path, &query, doc.to_string(), expect)
            .await
    }

    /// Changes some values of a component and keeps the rest (RFC 7396); with `dry_run` only checks
    /// them.
    pub async fn change(
        &self,
        name: &str,
        changes: &Value,
        expect: &Expect,
        query: &PutQuery,
    ) -> Result<PutAnswer, ClientError> {
        let path = ["components", name];
        self.edit(Method::PATCH, &path, query, changes.to_string(), expect)
            .await
    }

    /// Stops a component until it is started again, or starts it again.
    pub async fn set_stopped(
        &self,
        name: &str,
        is_stopped: bool,
    ) -> Result<PutAnswer, ClientError> {
        let path = ["components", name, "stop"];
        if is_stopped {
            self.post(&path, &()).await
        } else {
            self.edit(Method::DELETE, &path, &(), "", &Expect::Any)
                .await
        }
    }

    /// Ends an instance.
    pub async fn stop_instance(&self, id: &str) -> Result<InstanceView, ClientError> {
        self.post(&["instances", id, "stop"], &()).await
    }

    /// Removes a definition; a component takes its event sources with it.
    pub async fn delete(
        &self,
        kind: Kind,
        name: &str,
        expect: &Expect,
    ) -> Result<Removed, ClientError> {
        self.edit(Method::DELETE, &[kind.path(), name], &(), "", expect)
            .await
    }

    /// Removes the kept files of a component. Returns the nodes that did not answer.
    pub async fn forget_files(&self, name: &str) -> Result<List<String>, ClientError> {
        self.post(&["components", name, "forget-files"], &()).await
    }

    pub async fn component(&self, name: &str) -> Result<ComponentView, ClientError> {
        self.get(&["components", name], &()).await
    }

    pub async fn components(&self) -> Result<List<ComponentView>, ClientError> {
        self.get(&["components"], &()).await
    }

    /// Why a component runs where it runs.
    pub async fn explain(&self, name: &str) -> Result<PlanView, ClientError> {
        self.get(&["components", name, "plan"], &()).await
    }

    /// How far the rollout of a component is.
    pub async fn rollout(&self, name: &str) -> Result<RolloutView, ClientError> {
        self.get(&["components", name, "rollout"], &()).await
    }

    /// Starts an instance of a component if there is none.
    pub async fn start(&self, name: &str) -> Result<RolloutView, ClientError> {
        self.post(&["components", name, "start"], &()).await
    }

    /// The history of a component, the newest revision first.
    pub async fn revisions(&self, name: &str) -> Result<List<RevisionView>, ClientError> {
        self.get(&["components", name, "revisions"], &()).await
    }

    /// Puts an earlier definition again: that of a revision, or the one before.
    pub async fn undo(&self, name: &str, to: Option<u32>) -> Result<PutAnswer, ClientError> {
        self.post(&["components", name, "undo"], &UndoQuery { to })
            .await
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
    ) -> Result<PutAnswer, ClientError> {
        let action = if enabled { "enable" } else { "disable" };
        self.post(&["sources", name, action], &()).await
    }

    /// The runs of a schedule, the newest first.
    pub async fn runs(&self, name: &str) -> Result<List<RunView>, ClientError> {
        self.get(&["sources", name, "runs"], &()).await
    }

    /// The next planned times of a schedule.
    pub async fn next_runs(&self, name: &str, count: u32) -> Result<NextView, ClientError> {
        let (path, count) = (["sources", name, "next"], Some(count));
        self.get(&path, &NextQuery { count }).await
    }

    /// Requests a run of a schedule now.
    pub async fn ask_run(&self, name: &str) -> Result<RunView, ClientError> {
        self.post(&["sources", name, "run"], &()).await
    }

    /// Creates or replaces a setting; with `dry_run` only checks it.
    pub async fn put_setting(
        &self,
        key: &CfgKey,
        value: impl Into<Bytes>,
        secret: bool,
        expect: &Expect,
        dry_run: bool,
    ) -> Result<PutAnswer, ClientError> {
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
            expect,
        )
        .await
    }

    pub async fn setting(&self, key: &CfgKey) -> Result<CfgView, ClientError> {
        let component = key.component.clone();
        self.get(&["cfg", key.name.as_str()], &ComponentQuery { component })
            .await
    }

    pub async fn settings(&self) -> Result<List<CfgView>, ClientError> {
        self.get(&["cfg"], &()).await
    }

    /// Removes a setting; with `force` also one that components need.
    pub async fn delete_setting(
        &self,
        key: &CfgKey,
        force: bool,
        expect: &Expect,
    ) -> Result<Removed, ClientError> {
        let component = key.component.clone();
        let query = DeleteSettingQuery { component, force };
        self.edit(
            Method::DELETE,
            &["cfg", key.name.as_str()],
            &query,
            "",
            expect,
        )
        .await
    }

    /// The queues that event sources read.
    pub async fn queues(&self) -> Result<List<QueueView>, ClientError> {
        self.get(&["queues"], &()).await
    }

    /// Messages of a queue.
    pub async fn peek_queue(&self, name: &str, query: &PeekQuery) -> Result<Peeked, ClientError> {
        self.post(&["queues", name, "peek"], query).await
    }

    /// Moves dead letters back to their queue, as many as one request can.
    pub async fn redrive_queue(
        &self,
        name: &str,
        query: &RedriveQuery,
    ) -> Result<Redriven, ClientError> {
        self.post(&["queues", name, "redrive"], query).await
    }

    /// Deletes all messages of a queue.
    pub async fn purge_queue(&self, name: &str, query: &PurgeQuery) -> Result<Purged, ClientError> {
        self.post(&["queues", name, "purge"], query).await
    }

    /// The volumes on all nodes.
    pub async fn volumes(&self) -> Result<List<VolumeView>, ClientError> {
        self.get(&["volumes"], &()).await
    }

    /// Removes a volume with its data. The node is only needed if several have one of this name.
    pub async fn remove_volume(
        &self,
        name: &str,
        node: Option<&str>,
    ) -> Result<VolumeView, ClientError> {
        let node = node.map(str::to_owned);
        let path = ["volumes", name];
        self.edit(
            Method::DELETE,
            &path,
            &VolumeQuery { node },
            "",
            &Expect::Any,
        )
        .await
    }

    /// Accepts a missing or recreated volume in its current state.
    pub async fn accept_volume(
        &self,
        name: &str,
        node: Option<&str>,
    ) -> Result<VolumeView, ClientError> {
        let (path, node) = (["volumes", name, "accept"], node.map(str::to_owned));
        self.edit(Method::POST, &path, &VolumeQuery { node }, "", &Expect::Any)
            .await
    }

    /// Begins to move a volume to a node. The move goes on after the answer.
    pub async fn move_volume(&self, name: &str, node: &str) -> Result<MoveView, ClientError> {
        let (path, node) = (["volumes", name, "move"], node.to_owned());
        self.edit(Method::POST, &path, &MoveQuery { node }, "", &Expect::Any)
            .await
    }

    /// The last move of a volume.
    pub async fn volume_move(&self, name: &str) -> Result<MoveView, ClientError> {
        self.get(&["volumes", name, "move"], &()).await
    }

    pub async fn nodes(&self) -> Result<List<NodeView>, ClientError> {
        self.get(&["nodes"], &()).await
    }

    /// The state of the whole cluster.
    pub async fn overview(&self) -> Result<api::Overview, ClientError> {
        self.get(&["overview"], &()).await
    }

    /// The requests of all components in the last minutes.
    pub async fn rates(&self) -> Result<api::RecentRates, ClientError> {
        self.get(&["rates"], &()).await
    }

    /// One node, by name or id.
    pub async fn node(&self, name: &str) -> Result<NodeView, ClientError> {
        self.get(&["nodes", name], &()).await
    }

    /// Removes a node that is down or has left.
    pub async fn remove_node(&self, name: &str) -> Result<NodeView, ClientError> {
        let path = ["nodes", name];
        self.edit(Method::DELETE, &path, &(), "", &Expect::Any)
            .await
    }

    pub async fn set_mode(
        &self,
        name: &str,
        mode: NodeMode,
        force: bool,
    ) -> Result<NodeView, ClientError> {
        let action = match mode {
            NodeMode::Active => "uncordon",
            NodeMode::Cordoned => "cordon",
            NodeMode::Draining => "drain",
        };
        self.post(&["nodes", name, action], &ModeQuery { force })
            .await
    }

    /// Instances of one component or of all.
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

    /// The log of a component.
    pub async fn logs(&self, component: &str, query: &LogQuery) -> Result<LogStream, ClientError> {
        self.stream(&["logs", component], query).await
    }

    /// The logs of the components that the query names, or of all.
    pub async fn all_logs(&self, query: &LogQuery) -> Result<LogStream, ClientError> {
        self.stream(&["logs"], query).await
    }

    /// What the cluster knows, as a file for `maelstromd restore`.
    pub async fn backup(&self) -> Result<BodyStream, ClientError> {
        let request = self.request(Method::GET, &["backup"], &(), "")?;
        let response = self.send(request, BACKUP_TIMEOUT).await?;
        Ok(BodyStream::new(self.target().clone(), response.into_body()))
    }

    /// The event log of the cluster.
    pub async fn events(&self, query: &EventQuery) -> Result<EventStream, ClientError> {
        self.stream(&["events"], query).await
    }

    /// What has become of the job of a request that this client has sent.
    pub async fn call(&self) -> Result<CallView, ClientError> {
        self.get(&["calls", self.call_id()?], &()).await
    }

    /// Ends the job of a request that this client has sent.
    pub async fn end_call(&self) -> Result<CallView, ClientError> {
        let path = ["calls", self.call_id()?];
        self.edit(Method::DELETE, &path, &(), "", &Expect::Any)
            .await
    }

    fn call_id(&self) -> Result<&str, ApiError> {
        let id = self.call.as_ref().map(CallId::as_str);
        id.ok_or_else(|| ApiError::invalid("this client gives no id to its requests"))
    }

    /// Runs a command in a component or instance. The connection carries the frames of [`crate::model::session`].
    pub async fn exec(&self, name: &str, exec: &Exec) -> Result<Connection, ClientError> {
        let body = serde_json::json!(exec).to_string();
        let request = self.request(Method::POST, &["exec", name], &(), body)?;
        let limit = http_client::ANSWER_TIMEOUT;
        self.upgrade(request, api::EXEC_PROTOCOL, limit).await
    }

    /// Opens a connection to a port of a component, which may have to start first.
    pub async fn connect_to(
        &self,
        name: &str,
        port: NonZeroU16,
    ) -> Result<Connection, ClientError> {
        let port = Some(port.get().into());
        let path = ["components", name, "connect"];
        let request = self.request(Method::POST, &path, &api::PortQuery { port }, "")?;
        self.upgrade(request, api::TCP_PROTOCOL, INVOKE_LONGEST)
            .await
    }

    /// Sends an event to a component.
    pub async fn invoke(&self, component: &str, event: &Invoke) -> Result<Answered, ClientError> {
        let timeout = event.timeout.map(|timeout| timeout.as_millis());
        let query = InvokeQuery {
            method: Some(event.method.to_string()),
            path: Some(event.path.clone()),
            timeout_ms: timeout.map(|timeout| timeout.try_into().unwrap_or(u32::MAX)),
        };
        let path = ["invoke", component];
        let mut request = self.request(Method::POST, &path, &query, event.body.clone())?;
        api::pack(&event.headers, request.headers_mut());
        if let Some(arguments) = &event.arguments {
            let headers = request.headers_mut();
            headers.insert(api::ARGUMENTS, api::arguments(arguments));
        }
        let limit = event
            .timeout
            .map_or(INVOKE_LONGEST, |timeout| timeout + INVOKE_GRACE);
        let response = self.send(request, limit).await?;
        let header = |name| {
            response
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
        };
        let status = header(STATUS).and_then(|status| status.parse().ok());
        let timing = header(TIMING)
            .and_then(|timing| serde_json::from_str(timing).ok())
            .unwrap_or_default();
        let Some(status) = status else {
            return Err(self.protocol(
                "the answer has no header maelstrom-status; is another program listening there?",
            ));
        };
        let headers = api::unpack(response.headers())?;
        Ok(Answered {
            status,
            headers,
            timing,
            body: BodyStream::new(self.target().clone(), response.into_body()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_not_shown() {
        let token = api::ApiToken {
            secret: [77; 32],
            authority: crate::model::authority::Authority([1; 32]),
            addresses: Vec::new(),
        };
        let (target, token) = (
            "http://localhost:1".parse().expect("a target"),
            token.to_string(),
        );
        let shown = format!(
            "{:?}",
            Client::new([target], Some(&token)).expect("a client")
        );
        assert!(!shown.contains("77") && !shown.contains(&token), "{shown}");
    }
}
