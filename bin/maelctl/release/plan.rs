//! Formats the plan of a release.

use maelstrom_admin::api::{Open, PlannedAction, PlannedChange, PlannedVolume, ProjectPlan};
use maelstrom_base::text::Join;
use maelstrom_model::terminal::sanitized;

/// Maximum number of changed fields that a summary names for each resource.
const FIELDS_MAX: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// One line per change, and only the placement that the release decides.
    Summary,
    /// Every changed field, and the placement of all volumes and services.
    Full,
}

pub(crate) fn plan_text(plan: &ProjectPlan, detail: Detail) -> String {
    if plan.changes.is_empty() {
        return format!("project {}: no changes", plan.name);
    }

    let mut lines = vec![format!("project {}:", plan.name)];
    let label = |change: &PlannedChange| match detail {
        Detail::Full => format!("{:9} {}", change.kind, change.name),
        Detail::Summary if change.kind == "component" => change.name.clone(),
        Detail::Summary => format!("{} {}", change.kind, change.name),
    };
    let mut changes: Vec<_> = plan.changes.iter().collect();
    if !changes.iter().all(|change| change.is_incidental()) {
        changes.retain(|change| !change.is_incidental());
    }

    let widths = changes.iter().map(|change| label(change).len());
    let width = widths.max().unwrap_or(0);
    for change in changes {
        let action = match &change.action {
            Open::Known(PlannedAction::Create) => "+ create",
            Open::Known(PlannedAction::Change) => "~ change",
            Open::Known(PlannedAction::Remove) => "- remove",
            Open::Known(PlannedAction::Run) => "> run",
            Open::Unknown(action) => &format!("? {action}"),
        };
        let start = format!("  {action:8} {:width$}", label(change));
        // Any field of a source can decide who reaches a service.
        if detail == Detail::Summary && !change.fields.is_empty() && change.kind != "source" {
            let fields = summarized(&change.fields);
            lines.push(format!("{start}  {fields}; {}", change.effect));
        } else {
            lines.push(format!("{start}  {}", change.effect));
            lines.extend(change.fields.iter().map(|field| format!("      {field}")));
        }
    }

    let creates_component = |change: &PlannedChange| {
        change.action == PlannedAction::Create && change.kind == "component"
    };
    let shows_placement = detail == Detail::Full || plan.changes.iter().any(creates_component);
    let volumes = plan
        .volumes
        .iter()
        .filter(|volume| shows_placement || volume.new || volume.snapshot);
    lines.extend(volumes.map(volume_line));

    if shows_placement && !plan.direct.is_empty() {
        let node = plan
            .node
            .as_ref()
            .map_or_else(|| "one node".to_owned(), |name| format!("node {name}"));
        let names = plan.direct.join(", ");
        lines.push(format!(
            "  direct, on {node} and the project's networks: {names}"
        ));
        if !plan.mesh.is_empty() {
            lines.push(format!(
                "  through the service mesh: {}",
                plan.mesh.join(", ")
            ));
        }
    }

    lines.iter().map(|line| sanitized(line)).join("\n")
}

fn summarized(fields: &[String]) -> String {
    let (named, rest) = fields.split_at(fields.len().min(FIELDS_MAX));
    match rest.len() {
        0 => named.join(", "),
        count => format!("{} and {count} more", named.join(", ")),
    }
}

fn volume_line(volume: &PlannedVolume) -> String {
    let kind = if volume.host_path {
        "host path"
    } else {
        "volume"
    };
    let state = if volume.new { "will be" } else { "is" };
    let protection = match (volume.snapshot, &volume.unprotected) {
        (false, None) => String::new(),
        (true, None) => "; a snapshot will be taken first".to_owned(),
        (false, Some(reason)) => format!("; its data is not backed up: {reason}"),
        (true, Some(reason)) => {
            format!(
                "; a snapshot will be attempted first, but may fail ({reason}); the release continues either way"
            )
        }
    };
    format!(
        "  {kind} {} {state} on node {}{protection}",
        volume.name, volume.node
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_has_one_line_per_change_and_omits_unchanged_placement() {
        let plan = ProjectPlan {
            name: "p".to_owned(),
            changes: vec![PlannedChange {
                keeps_instances: false,
                action: PlannedAction::Change.into(),
                kind: "component".to_owned(),
                name: "p-web".to_owned(),
                fields: ('a'..='g').map(String::from).collect(),
                effect: "no restart needed".to_owned(),
            }],
            volumes: vec![PlannedVolume::default()],
            direct: vec!["p-web".to_owned()],
            ..ProjectPlan::default()
        };
        assert_eq!(
            plan_text(&plan, Detail::Summary),
            "project p:\n  ~ change p-web  a, b, c, d, e and 2 more; no restart needed"
        );
        assert_eq!(plan_text(&plan, Detail::Full).lines().count(), 11);
    }
}
