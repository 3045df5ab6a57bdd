//! The required role and resource scope of each endpoint. An unlisted endpoint requires `admin` and
//! fails a test.

use std::collections::BTreeMap;

use http::{Method, Uri};
use percent_encoding::percent_decode_str;

use super::Caller;
use super::filter::ScopeFilter;
use crate::admin::api::Role::{Admin, Certificates, Deploy, View};
use crate::admin::api::{ApiError, Role};
use crate::base::id::{ComponentName, InstanceId};
use crate::daemon::api::ApiContext;
use crate::daemon::context::event_log::EventLog;
use crate::model::event_kind::EventKind;
use crate::observe::events::Subject;
use crate::registry::catalog::Catalog;
use ResourceScope::{
    Cluster, Component, Instance, Logs, Metrics, Project, Session, Setting, Source,
};

/// The kind of resource that a request targets, used to enforce a token's name scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResourceScope {
    /// An unscoped resource, or a list that a [`ScopeFilter`] restricts.
    Cluster,
    Component,
    Instance,
    /// The target is a component name or, failing that, an instance ID.
    Session,
    Source,
    /// The target is a setting: scoped to the `component` query parameter if present, otherwise
    /// shared.
    Setting,
    /// The target is the logs of the components in the `components` query parameter.
    Logs,
    /// The target is the `component` query parameter if present, otherwise cluster-wide totals.
    Metrics,
    Project,
}

/// Rows of (methods, path below `/v1/`, minimum role, resource scope).
#[rustfmt::skip]
const ENDPOINTS: &[(&str, &str, Role, ResourceScope)] = &[
    ("GET", "alerts", View, Cluster),
    ("PUT DELETE", "alerts/{name}", Admin, Cluster),
    ("POST", "alerts/{name}/test", Admin, Cluster),
    ("GET", "backup", Admin, Cluster),
    ("POST", "blobs/missing", Deploy, Cluster),
    ("PUT", "blobs/{name}", Deploy, Cluster),
    // Calls need no name scope check: the call ID is known only to its client and acts as a
    // capability.
    ("GET DELETE", "calls/{name}", Deploy, Cluster),
    ("GET", "certificates", View, Cluster),
    // The handler checks the name scope, after normalizing the hostname.
    ("PUT", "certificates/{name}", Certificates, Cluster),
    ("DELETE", "certificates/{name}", Admin, Cluster),
    ("GET", "cfg", View, Cluster),
    ("GET", "cfg/{name}", View, Setting),
    ("PUT DELETE", "cfg/{name}", Deploy, Setting),
    ("GET", "components", View, Cluster),
    ("GET", "components/{name}", View, Component),
    ("PUT PATCH DELETE", "components/{name}", Deploy, Component),
    ("POST", "components/{name}/connect", Deploy, Component),
    ("GET", "components/{name}/paths", View, Component),
    ("GET", "components/{name}/plan", View, Component),
    ("GET", "components/{name}/rollout", View, Component),
    ("POST", "components/{name}/start", Deploy, Component),
    ("POST DELETE", "components/{name}/stop", Deploy, Component),
    ("POST", "doctor", Admin, Cluster),
    ("GET", "events", View, Cluster),
    ("POST", "exec/{name}", Deploy, Session),
    ("GET", "history", View, Metrics),
    ("GET", "instances", View, Cluster),
    ("POST", "instances/{name}/stop", Deploy, Instance),
    ("POST", "invoke/{name}", Deploy, Component),
    ("GET", "live", View, Cluster),
    ("GET", "logs", View, Logs),
    ("GET", "logs/{name}", View, Component),
    ("GET", "nodes", View, Cluster),
    ("GET", "nodes/{name}", View, Cluster),
    ("PATCH DELETE", "nodes/{name}", Admin, Cluster),
    ("POST", "nodes/{name}/cordon", Admin, Cluster),
    ("POST", "nodes/{name}/drain", Admin, Cluster),
    ("POST", "nodes/{name}/uncordon", Admin, Cluster),
    ("POST", "nodes/{name}/unfence", Admin, Cluster),
    ("GET PUT DELETE", "offsite", Admin, Cluster),
    ("POST", "offsite/run", Admin, Cluster),
    ("GET", "openapi.json", View, Cluster),
    ("GET", "overview", View, Cluster),
    ("GET", "projects", View, Cluster),
    ("GET", "projects/{name}", View, Project),
    ("PUT DELETE", "projects/{name}", Deploy, Project),
    ("GET", "projects/{name}/releases", View, Project),
    ("GET", "projects/{name}/spec", View, Project),
    ("POST", "projects/{name}/undo", Deploy, Project),
    ("GET", "queues", View, Cluster),
    // These require `admin`, because queued requests can hold private data.
    ("POST", "queues/{name}/peek", Admin, Cluster),
    ("POST", "queues/{name}/purge", Admin, Cluster),
    ("POST", "queues/{name}/redrive", Admin, Cluster),
    ("GET", "rates", View, Cluster),
    // The handlers of restores authorize each volume.
    ("POST", "restores", Deploy, Cluster),
    ("POST", "restores/plan", Deploy, Cluster),
    ("GET POST", "rotation", Admin, Cluster),
    ("GET", "snapshots", View, Cluster),
    ("GET", "sources", View, Cluster),
    ("GET", "sources/{name}", View, Source),
    ("PUT DELETE", "sources/{name}", Deploy, Source),
    ("POST", "sources/{name}/disable", Deploy, Source),
    ("POST", "sources/{name}/enable", Deploy, Source),
    ("POST", "sources/{name}/run", Deploy, Source),
    ("GET", "sources/{name}/runs", View, Source),
    ("GET", "tokens", Admin, Cluster),
    ("POST DELETE", "tokens/{name}", Admin, Cluster),
    ("GET", "version", View, Cluster),
    ("GET", "volumes", View, Cluster),
    // Like a call ID, an operation ID is random and acts as a capability.
    ("GET", "volumes/{name}/operations/{id}", Deploy, Cluster),
    ("PATCH", "volumes/{name}/policy", Deploy, Cluster),
    ("POST", "volumes/{name}/snapshots", Deploy, Cluster),
    ("DELETE", "volumes/{name}", Admin, Cluster),
    ("POST", "volumes/{name}/accept", Admin, Cluster),
    ("GET", "volumes/{name}/move", View, Cluster),
    ("POST", "volumes/{name}/move", Admin, Cluster),
];

/// An audit log entry for a request that changes no definition.
#[derive(Debug)]
pub(super) struct AuditEntry(Subject, Option<ComponentName>, &'static str);

impl AuditEntry {
    pub(super) fn log(self, event_log: &EventLog) {
        event_log.note(EventKind::Action, self.0, self.1.as_ref(), self.2);
    }
}

/// Matches a request against `ENDPOINTS`. Returns the pattern, role, scope and `{name}` parameter.
fn find(method: &Method, path: &str) -> Option<(&'static str, Role, ResourceScope, String)> {
    let parts = Vec::from_iter(path.strip_prefix("/v1/")?.split('/'));
    let fits = |pattern: &str| {
        pattern.split('/').count() == parts.len()
            && pattern
                .split('/')
                .zip(&parts)
                .all(|(wanted, part)| wanted == *part || wanted.starts_with('{'))
    };
    let mut rows = ENDPOINTS.iter();
    let (_, pattern, role, scope) = rows.find(|(methods, pattern, ..)| {
        methods.split(' ').any(|one| method == one) && fits(pattern)
    })?;
    let name = percent_decode_str(parts.get(1).unwrap_or(&""))
        .decode_utf8_lossy()
        .into_owned();
    Some((pattern, *role, *scope, name))
}

/// The response filter of a read-only endpoint. `None` for other requests.
pub(super) fn scope_filter(method: &Method, uri: &Uri) -> Option<ScopeFilter> {
    match find(method, uri.path())? {
        // Its schemas have the field names that are redacted in definitions.
        ("openapi.json", ..) => None,
        (pattern, View, Cluster, _) => Some(ScopeFilter::of(pattern)),
        // `authorize` has checked the owner of the whole response.
        (_, View, ..) => Some(ScopeFilter::Unfiltered),
        (_, Certificates | Deploy | Admin, ..) => None,
    }
}

/// Authorizes a request. Returns its audit entry, unless the registry edit logs one itself.
pub(super) fn authorize(
    context: &ApiContext,
    caller: &Caller,
    method: &Method,
    uri: &Uri,
) -> Result<Option<AuditEntry>, ApiError> {
    let path = uri.path();
    let is_dashboard = method == Method::GET && !path.starts_with("/v1");
    let other = (
        "",
        if is_dashboard { View } else { Admin },
        Cluster,
        String::new(),
    );
    let (pattern, role, scope, name) = find(method, path).unwrap_or(other);
    if !caller.role().includes(role) {
        return Err(caller
            .deny(&format!("{method} {path:.200}"))
            .hint(format!("this operation requires the {role} role")));
    }
    // Safe to collect into a map, because handlers reject duplicate parameters.
    let query: BTreeMap<String, String> =
        serde_urlencoded::from_str(uri.query().unwrap_or_default()).unwrap_or_default();
    let component = component_of(&context.catalog, scope, &name, &query);
    if caller.role() != Admin {
        let definitions = context.catalog.read();
        let project = component.as_ref().map(|name| definitions.project_of(name));
        match (
            project.or_else(|| (scope == Project).then_some(&*name)),
            scope,
        ) {
            (Some(project), _) if role == View => caller.require("project", project)?,
            (Some(project), _) => context.token(caller).may_change(&definitions, project)?,
            (None, Logs) => {
                let all = query.get("components").map_or("", String::as_str);
                if let Some(other) = all.split(',').find(|one| !caller.sees(&definitions, one)) {
                    let error = caller.deny(&format!("use the logs API for {other}"));
                    return Err(error.hint("specify components within the token's scope"));
                }
            }
            // There is no component to authorize here. The handler rejects invalid names and
            // authorizes new event sources itself.
            (
                None,
                Cluster | Component | Instance | Metrics | Project | Session | Source | Setting,
            ) => {}
        }
        if scope == Setting && component.is_none() && !caller.has_all() {
            return Err(caller.deny("use a shared setting").hint(
                "add --component NAME to use the setting of a component within the token's scope",
            ));
        }
    }
    let own = || {
        Subject::Component(
            component
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        )
    };
    let (subject, text) = match pattern {
        "backup" => (
            Subject::Node(context.name.to_string()),
            "a backup was downloaded",
        ),
        "components/{name}/connect" => (own(), "a port was forwarded"),
        "exec/{name}" => (own(), "an exec session was opened"),
        "instances/{name}/stop" => (Subject::Instance(name), "stop requested"),
        "nodes/{name}/unfence" => (Subject::Node(name), "unfenced"),
        "offsite/run" => (Subject::Offsite, "a backup was started"),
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
        _ => return Ok(None),
    };
    Ok(Some(AuditEntry(subject, component, text)))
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_endpoint_has_one_role() {
        let (_, document) = crate::daemon::api::routes().split_for_parts();
        let paths = serde_json::to_value(document.paths).expect("JSON");
        let mut served = BTreeSet::new();
        for (path, item) in paths.as_object().expect("paths") {
            let methods = item
                .as_object()
                .expect("methods")
                .keys()
                .filter(|key| *key != "parameters");
            served.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
        }
        let listed = ENDPOINTS.iter().flat_map(|(methods, path, ..)| {
            methods
                .split(' ')
                .map(move |method| format!("{method} /v1/{path}"))
        });
        let mut listed = Vec::from_iter(listed);
        listed.sort();
        assert_eq!(listed, Vec::from_iter(served));
    }
}
