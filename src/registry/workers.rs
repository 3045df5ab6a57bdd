//! Worker validation and inference: workers cannot have event sources, and services that behave
//! like workers are reclassified.

use maelstrom_base::id::SourceName;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use serde_json::Value;

use super::edit::EditError;
use super::rows::Definitions;

/// Whether a component definition sets `kind` explicitly. If not, the component defaults to a
/// service or keeps its previous kind.
pub fn has_explicit_kind(doc: &Value) -> bool {
    doc.get("kind").is_some_and(|kind| !kind.is_null())
}

/// Validates a new definition against its event sources. A worker stays a worker unless `kind` is
/// explicit or there is evidence of a server.
pub fn checked(
    definitions: &Definitions,
    new: Component,
    has_explicit_kind: bool,
) -> Result<Component, EditError> {
    let sources: Vec<&str> = definitions
        .sources
        .of(&new.name)
        .map(SourceName::as_str)
        .collect();
    if new.kind == Kind::Worker && !sources.is_empty() {
        let name = &new.name;
        let sources = sources.join(" ");
        return Err(EditError::Rejected(format!(
            "a worker cannot receive events, but component {name} has event sources; remove the \
             event sources first: `maelctl es rm {sources}`"
        )));
    }

    let before = definitions.component(&new.name);
    let was_worker = before.is_some_and(|before| before.value.kind == Kind::Worker);
    let stays = was_worker && !has_explicit_kind && sources.is_empty();
    if stays && let Some(worker) = new.as_worker() {
        return Ok(worker);
    }
    Ok(new)
}

/// Converts a service to a worker. `None` if there is evidence of a server: a port, health check,
/// event source, or earlier revision that served.
pub fn infer_worker(definitions: &Definitions, service: &Component) -> Option<Component> {
    let has_served = definitions.revisions(&service.name).is_some_and(|all| {
        all.iter().any(|revision| {
            let kind = revision.doc.as_ref().and_then(|doc| doc.get("kind"));
            revision.is_healthy() && kind.is_none_or(|kind| kind != "worker")
        })
    });
    if has_served || definitions.sources.of(&service.name).next().is_some() {
        return None;
    }
    service.as_worker()
}

/// Rejects an event source for a worker.
pub(super) fn check_accepts_events(component: &Component) -> Result<(), EditError> {
    let name = &component.name;
    if component.kind != Kind::Worker {
        return Ok(());
    }
    Err(EditError::Rejected(format!(
        "component {name} is a worker and cannot receive events; use `--kind service` if it listens \
         on a port, or `--kind job` if it runs once per event (in a Compose file, set `kind` under \
         `x-maelstrom`)"
    )))
}
