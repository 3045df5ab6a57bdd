//! Workers get no events, so none has an event source; and a service that turns out to be a worker
//! becomes one.

use serde_json::Value;

use super::edit::EditError;
use super::rows::Definitions;
use crate::base::id::SourceName;
use crate::model::Component;
use crate::model::component::Kind;

/// Whether a definition says so. Others are services, or what they were before.
pub(crate) fn says_kind(doc: &Value) -> bool {
    doc.get("kind").is_some_and(|kind| !kind.is_null())
}

/// Checks a new definition against the event sources. What was a worker stays one if the definition does
/// not say its kind (`says_kind`) and nothing shows a server.
pub(crate) fn checked(
    definitions: &Definitions,
    new: Component,
    says_kind: bool,
) -> Result<Component, EditError> {
    let sources = definitions.sources.of(&new.name);
    let sources: Vec<&str> = sources.map(SourceName::as_str).collect();
    if new.kind == Kind::Worker && !sources.is_empty() {
        let (name, sources) = (&new.name, sources.join(" "));
        return Err(EditError::Refused(format!(
            "a worker gets no events, but component {name} has event sources; remove them first: \
             `maelctl es rm {sources}`"
        )));
    }
    let before = definitions.component(&new.name);
    let was_worker = before.is_some_and(|before| before.value.kind == Kind::Worker);
    let stays = was_worker && !says_kind && sources.is_empty();
    Ok(new.as_worker().filter(|_| stays).unwrap_or(new))
}

/// This service as a worker. `None` if something shows that it is a server: a port, a health check, an
/// event source, or an earlier revision that has served.
pub(crate) fn taken(definitions: &Definitions, service: &Component) -> Option<Component> {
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

/// Refuses an event source for a worker.
pub(super) fn refuse_source(component: &Component) -> Result<(), EditError> {
    let name = &component.name;
    if component.kind != Kind::Worker {
        return Ok(());
    }
    Err(EditError::Refused(format!(
        "component {name} is a worker and gets no events; if it listens on a port, put it with \
         --kind service, and if its command is meant for one event, with --kind job"
    )))
}
