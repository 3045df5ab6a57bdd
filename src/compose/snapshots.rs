//! Reads the snapshot settings under `x-maelstrom` of top-level volumes.

use std::collections::BTreeMap;

use maelstrom_model::snapshot::{PolicyUpdate, SnapshotPolicy};

use super::diagnostics::Diagnostics;
use super::mounts::volume_name;
use super::yaml::Node;

/// Returns the settings that the file specifies, by the volume's name in the cluster.
pub(super) fn policies(
    project: &str,
    top: &Node,
    diagnostics: &Diagnostics,
) -> BTreeMap<String, PolicyUpdate> {
    let mut policies = BTreeMap::new();
    for (key, volume) in top.entries_at("volumes") {
        let Some(settings) = volume.get("x-maelstrom") else {
            continue;
        };
        let path = format!("volumes.{key}.x-maelstrom");
        let mut update = PolicyUpdate::default();
        if !settings.is_map() {
            diagnostics.error(
                settings,
                format!("{path} must be a map, such as `{{every: 1h}}`"),
            );
        }

        for (field, value) in settings.entries() {
            let slot = match field.as_str() {
                "every" => &mut update.every,
                "keep" => &mut update.keep,
                "max_freeze" => &mut update.max_freeze,
                _ => {
                    let allowed = "`every`, `keep`, `max_freeze`";
                    diagnostics.error(
                        value,
                        format!("{path} has an unknown key {field}; allowed: {allowed}"),
                    );
                    continue;
                }
            };
            *slot = value.text().map(str::to_owned);
            if slot.is_none() {
                diagnostics.error(value, format!("{path}.{field} must be a string"));
            }
        }

        if let Err((field, error)) = SnapshotPolicy::default().updated(&update) {
            diagnostics.error(
                settings.get(field).unwrap_or(settings),
                format!("{path}.{field}: {error}"),
            );
        }
        policies.insert(volume_name(project, key, volume), update);
    }
    policies
}
