//! Enforces the role and resource scope that a route declares. A request that matches no route
//! requires `admin`, unless it reads the dashboard.

use std::collections::BTreeMap;

use axum::routing::MethodFilter;
use http::{Method, Uri};
use maelstrom_admin::api::ApiError;
use maelstrom_admin::api::Role::{self, Admin, Certificates, Deploy, View};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_catalog::Catalog;
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;
use percent_encoding::percent_decode_str;

use super::Caller;
use super::filter::ScopeFilter;
use crate::api::{ApiContext, Endpoint, ResourceScope};
use crate::context::event_log::EventLog;
use ResourceScope::{
    Cluster, Component, Instance, Logs, Metrics, Project, Session, Setting, Source,
};

impl Endpoint {
    /// Whether a request is for this endpoint. `HEAD` does not match a `GET` endpoint.
    pub(super) fn matches(&self, method: &Method, path: &str) -> bool {
        let pattern = self.path.split('/');
        let parts = path.split('/');
        MethodFilter::try_from(method.clone()).is_ok_and(|method| method == self.method)
            && pattern.clone().count() == parts.clone().count()
            && pattern
                .zip(parts)
                .all(|(expected, part)| expected == part || expected.starts_with('{'))
    }

    /// The path pattern below `/v1/`.
    fn pattern(&self) -> &str {
        self.path.trim_start_matches("/v1/")
    }

    /// The response filter, if the endpoint is read-only.
    pub(super) fn scope_filter(&self) -> Option<ScopeFilter> {
        match (self.pattern(), self.role, self.scope) {
            // Its schemas have the field names that are redacted in definitions.
            ("openapi.json", ..) => None,
            (pattern, View, Cluster) => Some(ScopeFilter::of(pattern)),
            // `authorize` has checked the owner of the whole response.
            (_, View, _) => Some(ScopeFilter::Unfiltered),
            (_, Certificates | Deploy | Admin, _) => None,
        }
    }
}

/// An audit log entry for a request that changes no definition.
#[derive(Debug)]
pub(super) struct AuditEntry(Subject, Option<ComponentName>, &'static str);

impl AuditEntry {
    pub(super) fn log(self, event_log: &EventLog) {
        event_log.note(EventKind::Action, self.0, self.1.as_ref(), self.2);
    }
}

/// Authorizes a request. Returns its audit entry, unless the registry edit logs one itself.
pub(super) fn authorize(
    context: &ApiContext,
    caller: &Caller,
    endpoint: Option<&Endpoint>,
    method: &Method,
    uri: &Uri,
) -> Result<Option<AuditEntry>, ApiError> {
    let path = uri.path();
    let (pattern, role, scope) = match endpoint {
        Some(endpoint) => (endpoint.pattern(), endpoint.role, endpoint.scope),
        None if method == Method::GET && !path.starts_with("/v1") => ("", View, Cluster),
        None => ("", Admin, Cluster),
    };
    if !caller.role().includes(role) {
        return Err(caller
            .deny(&format!("{method} {path:.200}"))
            .hint(format!("this operation requires the {role} role")));
    }

    // Every pattern that has a `{name}` begins with `/v1/KIND/{name}`.
    let name = percent_decode_str(path.split('/').nth(3).unwrap_or_default())
        .decode_utf8_lossy()
        .into_owned();
    // Safe to collect into a map, because handlers reject duplicate parameters.
    let query: BTreeMap<String, String> =
        serde_urlencoded::from_str(uri.query().unwrap_or_default()).unwrap_or_default();
    let component = component_of(&context.catalog, scope, &name, &query);

    if caller.role() != Admin {
        check_scope(
            context,
            caller,
            role,
            scope,
            &name,
            component.as_ref(),
            &query,
        )?;
    }

    Ok(audit_entry(context, pattern, role, name, component))
}

/// Checks that the target of a request is within the scope of a caller who is not an admin.
fn check_scope(
    context: &ApiContext,
    caller: &Caller,
    role: Role,
    scope: ResourceScope,
    name: &str,
    component: Option<&ComponentName>,
    query: &BTreeMap<String, String>,
) -> Result<(), ApiError> {
    let released = query.get("release").and_then(|id| id.split('/').next());
    if let Some(project) = released {
        caller.require("project", project)?;
    }

    let definitions = context.catalog.read();
    let project = component.map(|name| {
        // The settings of a removed component went with it, so these await the next one.
        if scope == Setting {
            definitions.project_of(name)
        } else {
            definitions.owner_of(name)
        }
    });
    match (
        project.or_else(|| (scope == Project).then_some(name)),
        scope,
    ) {
        (Some(project), _) if role == View => caller.require("project", project)?,
        (Some(project), _) => context.token(caller).may_change(&definitions, project)?,
        (None, Logs)
            if released.is_some() && query.get("components").is_none_or(String::is_empty) => {}
        (None, Logs) => {
            let all = query.get("components").map_or("", String::as_str);
            if let Some(other) = all.split(',').find(|name| !caller.sees(&definitions, name)) {
                let other = if other.is_empty() {
                    "all components"
                } else {
                    other
                };
                let error = caller.deny(&format!("use the logs API for {other}"));
                return Err(error.hint("specify components within the token's scope"));
            }
        }
        // There is no component to authorize here. The handler rejects invalid names and
        // authorizes new event sources itself.
        (None, Cluster | Component | Instance | Metrics | Project | Session | Source | Setting) => {
        }
    }

    if scope == Setting && component.is_none() && !caller.has_all() {
        return Err(caller.deny("use a shared setting").hint(
            "add --component NAME to use the setting of a component within the token's scope",
        ));
    }
    Ok(())
}

fn audit_entry(
    context: &ApiContext,
    pattern: &str,
    role: Role,
    name: String,
    component: Option<ComponentName>,
) -> Option<AuditEntry> {
    let own = || {
        Subject::Component(
            component
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        )
    };

    let (subject, text) = match pattern {
        "backup/file" => (
            Subject::Node(context.name.to_string()),
            "a backup was downloaded",
        ),
        "backup/run" => (Subject::Offsite, "a backup was started"),
        "components/{name}/port-forward" => (own(), "a port was forwarded"),
        "exec/{name}" => (own(), "an exec session was opened"),
        "instances/{name}/stop" => (Subject::Instance(name), "stop requested"),
        "nodes/{name}/unfence" => (Subject::Node(name), "unfenced"),
        "queues/{name}/purge" => (Subject::Queue(name), "purged"),
        "queues/{name}/redrive" => (Subject::Queue(name), "dead-lettered messages were redriven"),
        "sources/{name}/run" => (Subject::Source(name), "a run was started"),
        "volumes/{name}" => (Subject::Volume(name), "removed"),
        "volumes/{name}/snapshots" => (Subject::Volume(name), "a snapshot was requested"),
        "volumes/{name}/accept" => (
            Subject::Volume(name),
            "the volume's current contents were accepted with `maelctl volume accept`",
        ),
        "volumes/{name}/move" if role != View => {
            (Subject::Volume(name), "a move to another node was started")
        }
        _ => return None,
    };
    Some(AuditEntry(subject, component, text))
}

/// The component that a request targets.
fn component_of(
    catalog: &Catalog,
    scope: ResourceScope,
    name: &str,
    query: &BTreeMap<String, String>,
) -> Option<ComponentName> {
    let of_instance = || Some(name.parse::<InstanceId>().ok()?.component());
    match scope {
        Component => name.parse().ok(),
        Instance => of_instance(),
        Session => {
            let known = name
                .parse()
                .ok()
                .filter(|name| catalog.read().component(name).is_some());
            known.or_else(of_instance).or_else(|| name.parse().ok())
        }
        Source => Some(
            catalog
                .read()
                .sources
                .get(&name.parse().ok()?)?
                .value
                .component
                .clone(),
        ),
        Metrics | Setting => query.get("component")?.parse().ok(),
        Cluster | Logs | Project => None,
    }
}
