//! Plans the changes to a project's event sources.

use maelstrom_admin::api::{ApiError, ErrorCode, PlannedAction, PlannedChange};
use maelstrom_model::Source;
use maelstrom_model::source::Trigger;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::releases::{ProjectSnapshot, dropped_sources};
use maelstrom_router::table::conflict;

use super::planned;

/// Plans the source changes. Rejects a source whose route or port conflicts with another.
pub(super) fn source_changes(
    definitions: &Definitions,
    before: &ProjectSnapshot,
    target: &ProjectSnapshot,
    https_port: Option<u16>,
) -> Result<Vec<PlannedChange>, ApiError> {
    let all = || definitions.sources.values().map(|entry| &*entry.value);
    let own = all().filter(|source| before.sources.contains_key(&source.name));
    let dropped: Vec<_> = dropped_sources(own, target).collect();
    let new = target.sources.iter();
    let new: Vec<_> = new
        .filter_map(|(name, doc)| Source::parse(name, doc).ok())
        .collect();
    let staying = all()
        .filter(|source| !dropped.contains(source) && !target.sources.contains_key(&source.name));
    let future: Vec<_> = staying.chain(&new).collect();
    let change = |action, source: &Source| {
        let trigger = listens_to(source, definitions, https_port);
        planned(action, "source", &source.name, &trigger)
    };
    let mut changes: Vec<_> = dropped
        .iter()
        .map(|source| change(PlannedAction::Remove, source))
        .collect();
    for source in &new {
        let has_port =
            |other: &&&Source| other.name != source.name && other.tcp_port() == source.tcp_port();
        let port = source.tcp_port().and_then(|_| future.iter().find(has_port));
        let other = conflict(source, future.iter().copied()).or_else(|| Some(&port?.name));
        if let Some(other) = other {
            let message = format!(
                "{} is already used by event source {other}",
                listens_to(source, definitions, https_port)
            );
            let hint = if before.sources.contains_key(other) {
                "use `--prune` to remove resources that are no longer in the project"
            } else {
                "choose another hostname with `--host`, or publish another port"
            };
            return Err(ApiError::new(ErrorCode::Conflict, message).hint(hint));
        }
        match before.sources.get(&source.name) {
            None => changes.push(change(PlannedAction::Create, source)),
            Some(doc) if *doc != source.to_doc() => {
                changes.push(change(PlannedAction::Change, source))
            }
            Some(_) => {}
        }
    }
    Ok(changes)
}

/// A short description of a source's trigger.
pub(crate) fn listens_to(
    source: &Source,
    definitions: &Definitions,
    https_port: Option<u16>,
) -> String {
    match &source.trigger {
        Trigger::Http(http) => {
            let host = http.host.as_deref().unwrap_or("*");
            let path = format!("{}{}", http.path, http.method_label());
            match https_port.filter(|_| definitions.expects_certificate(host)) {
                Some(443) => format!("https://{host}{path}"),
                Some(port) => format!("https://{host}:{port}{path}"),
                None => format!("http://{host}{path}"),
            }
        }
        Trigger::Tcp(tcp) => format!("TCP port {}", tcp.listen.map_or(0, u16::from)),
        Trigger::Cron(cron) => format!("schedule {}", cron.expression),
        Trigger::Sqs(_) => "a queue".to_owned(),
    }
}
