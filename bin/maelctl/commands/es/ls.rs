//! `maelctl es ls`: lists event sources.

use maelstrom_admin::api::SourceView;
use maelstrom_router::pattern::covers;
use serde_json::Value;

use crate::context::Context;
use crate::exit::Failure;
use crate::output::optional;

/// Maximum width of the trigger column without `-o wide`.
const TRIGGER_MAX: usize = 40;

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let list = context.client.sources().await?;
    let last = |source: &SourceView| {
        let run = source.last_run.as_ref();
        optional(run.map(|run| format!("{} {} ago", run.status, context.ago(&run.planned_at))))
    };
    let next = |source: &SourceView| {
        let at = source.next_at.as_ref();
        optional(at.map(|at| format!("in {}", context.until(at))))
    };

    let mut table = context
        .table(&list.items, |source| &source.name)
        .column("NAME", |source| &source.name)
        .column("KIND", |source| &source.kind)
        .long("TRIGGER", TRIGGER_MAX, trigger)
        .column("COMPONENT", |source| &source.component)
        .column("STATE", state)
        .column("ACCESS", |source| access(source, &list.items));
    if list.items.iter().any(|source| source.kind == "cron") {
        table = table.column("LAST RUN", last).column("NEXT RUN", next);
    }
    let table = table
        .wide("VERSION", |source| &source.version)
        .column("AGE", |source| context.ago(&source.updated_at))
        .wide("PROBLEM", |source| optional(source.problem.as_ref()));

    let empty = "no event sources; create one with `maelctl es put NAME --component COMPONENT --http-path /PATH`";
    context.list(&list, &table, empty)
}

/// The state of an event source in one word.
pub(super) fn state(source: &SourceView) -> &'static str {
    if source.conflict.is_some() {
        "conflict"
    } else if source.orphaned {
        "orphaned"
    } else if !source.enabled {
        "paused"
    } else if source.stopped {
        "stopped"
    } else if source.definition["http"]["hold"] == true {
        "held"
    } else if source.problem.is_some() {
        "failing"
    } else {
        "enabled"
    }
}

/// Lists the access restrictions of a route or TCP port. A route without any inherits those of the
/// longest prefix among `all` that has some.
fn access(source: &SourceView, all: &[SourceView]) -> String {
    let own = restrictions(source);
    if !own.is_empty() || !matches!(source.kind.as_str(), "http" | "tcp") {
        return own;
    }

    let route = |source: &SourceView, field: &str| {
        let value = source.definition["http"][field].as_str();
        value.unwrap_or_default().to_owned()
    };
    let parents = all.iter().filter(|other| {
        let prefix = route(other, "path");
        other.kind == "http"
            && route(other, "host") == route(source, "host")
            && route(other, "method").is_empty()
            && covers(prefix.trim_end_matches('/'), &route(source, "path"))
            && !restrictions(other).is_empty()
    });
    match parents.max_by_key(|parent| route(parent, "path").len()) {
        Some(parent) => format!("{}(inherited)", restrictions(parent)),
        None => "public".to_owned(),
    }
}

fn restrictions(source: &SourceView) -> String {
    let trigger = &source.definition[&source.kind];
    let restrictions = [
        ("allow", "allowlist"),
        ("basic_auth", "basic-auth"),
        ("bearer_auth", "bearer-auth"),
        ("forward_auth", "forward-auth"),
    ];
    let active = restrictions
        .into_iter()
        .filter(|(field, _)| trigger[field].is_string() || trigger[field][0].is_string());
    let labels: Vec<_> = active.map(|(_, label)| label).collect();
    labels.join(",")
}

/// Summarizes the trigger: host and path, port, schedule or queue.
fn trigger(source: &SourceView) -> String {
    let text = |pointer: &str| {
        source
            .definition
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    match source.kind.as_str() {
        "http" => {
            let host = text("/http/host");
            let redirect = text("/http/redirect");
            let method = text("/http/method");
            let space = if method.is_empty() { "" } else { " " };
            let arrow = if redirect.is_empty() { "" } else { " -> " };
            format!(
                "{method}{space}{}{}{arrow}{redirect}",
                if host.is_empty() { "*" } else { host },
                text("/http/path")
            )
        }
        "tcp" => format!(":{}", source.definition["tcp"]["listen"]),
        "cron" => text("/cron/schedule").to_owned(),
        "sqs" => {
            let is_prefix = source.definition.pointer("/sqs/prefix") == Some(&Value::Bool(true));
            format!("{}{}", text("/sqs/queue"), if is_prefix { "*" } else { "" })
        }
        _ => String::new(),
    }
}
