//! A worker has no event sources.

use maelstrom_base::id::SourceName;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;

use super::edit::EditError;
use super::rows::Definitions;

/// Rejects a worker's definition for a component that has event sources.
pub fn check_sources(definitions: &Definitions, new: &Component) -> Result<(), EditError> {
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
    Ok(())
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
