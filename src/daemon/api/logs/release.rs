//! Finds the output of a release: that of the instances which it has started, and not its rollback.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_admin::api::{ApiError, ErrorCode};
use maelstrom_base::id::{ComponentName, InstanceId, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::{EventRecord, Filter, Subject};
use maelstrom_runtime::logs::{LogFilter, LogTimeRange};

use crate::api::ApiContext;

/// Narrows a selection to the lines of release `id`, such as `shop/3`.
pub(super) async fn select(
    context: &ApiContext,
    id: &str,
    selection: &mut LogFilter,
) -> Result<(), ApiError> {
    let parse = || {
        let (name, number) = id.split_once('/')?;
        Some((
            name.parse::<ProjectName>().ok()?,
            number.parse::<u32>().ok()?,
        ))
    };
    let (name, number) = parse().ok_or_else(|| {
        ApiError::invalid(
            "query parameter `release` must be a project and a number, such as `shop/3`",
        )
    })?;
    let (_, project) = context.history(&name)?;
    let find = |number| project.releases().find(|it| it.number == number);
    let release = find(number).ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("{name} has no release {number}"),
        )
        .hint(format!("`maelctl project show {name}` lists its releases"))
    })?;

    if selection.names.is_empty() {
        // A rollback removes a new component from the project, but not its logs.
        let failed = release.stage.failure().and_then(|it| it.component.as_ref());
        let components = project.members.components.iter().chain(&release.put);
        let definitions = context.catalog.read();
        let is_own = |it: &&ComponentName| definitions.owner_of(it) == name.as_str();
        selection.names = components.chain(failed).filter(is_own).cloned().collect();
    }
    let filter = Filter {
        since: Some(release.began),
        until: find(number.saturating_add(1)).map(|next| next.began),
        ..Filter::default()
    };
    let events = context.recorded_events(&filter).await;

    let span = |instance| LogTimeRange {
        instance: Some(instance),
        since: release.began,
        until: Wall(u64::MAX),
    };
    let instances = started(&events, &name, &selection.names);
    selection.spans = instances.into_iter().map(span).collect();
    if selection.spans.is_empty() {
        let message = format!(
            "no logs of release {number} of {name} were found: it has started no instance, or its events have \
             expired or are on a node that is down"
        );
        return Err(ApiError::new(ErrorCode::NotFound, message));
    }
    Ok(())
}

/// The instances of `components` that started before their rollout or that of `project` failed.
fn started(
    events: &[Arc<EventRecord>],
    project: &ProjectName,
    components: &BTreeSet<ComponentName>,
) -> BTreeSet<InstanceId> {
    let mut rolling = components.clone();
    let mut started = BTreeSet::new();
    for entry in events.iter().map(|record| &record.entry) {
        let is_failure = matches!(entry.what, EventKind::RolloutFailed | EventKind::RolledBack);
        let is_start = matches!(entry.what, EventKind::Starting | EventKind::Moved);
        if is_failure {
            if entry.subject == Subject::Project(project.to_string()) {
                break;
            }
            rolling.retain(|it| entry.subject != Subject::Component(it.to_string()));
        } else if is_start && let Subject::Instance(id) = &entry.subject {
            let id = id.parse::<InstanceId>().ok();
            started.extend(id.filter(|id| rolling.contains(&id.component())));
        }
    }
    started
}
