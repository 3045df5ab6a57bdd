//! Warnings about surprising consequences of a definition, shown when it is applied.

use crate::component::fields::writes_to;
use crate::component::{Component, Kind, UpdateOrder, Workload};
use crate::units::format_duration;

impl Component {
    /// Returns warnings for this definition.
    pub fn notes(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let writes = writes_to(&self.volumes, &self.image_volumes);
        let is_single = self.max_instances.get() == 1;

        if self.has_shared_writes() && !is_single && !self.is_global {
            warnings.push(format!(
                "up to {} instances may write to the volumes at the same time; unless the program \
                 can share its files, set `instances.max: 1`",
                self.max_instances
            ));
        }

        if !writes
            && self.kind != Kind::Worker
            && is_single
            && self.update_order == UpdateOrder::StartFirst
        {
            warnings.push(
                "during a rollout, two instances run briefly even though `instances.max` is 1; set `update_order: \
                 stop-first` to prevent the overlap"
                    .to_owned(),
            );
        }

        if self.kind == Kind::Service && self.min_instances == 0 {
            warnings.push(format!(
                "an instance stops after being idle for {}; set `instances.min: 1` if the application relies on timers \
                 or in-memory state",
                format_duration(self.stops_after(true))
            ));
        }
        warnings
    }

    /// Returns a warning if this definition no longer mounts data volumes of the previous one.
    pub fn orphaned_data_warning(&self, before: &Self) -> Option<String> {
        let mut left = before.kept_volumes();
        left.retain(|name| self.named_volumes().all(|volume| volume.source != *name));
        let names = left.into_iter().collect::<Vec<_>>().join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "new instances start without the data in volume {names}. The volume is kept on its \
                 node until you run `maelctl volume rm`"
            )
        })
    }

    /// Returns a warning for each data volume that this definition mounts at another path than before.
    pub fn moved_volume_warnings(&self, before: &Self) -> Vec<String> {
        let mut warnings = Vec::new();
        for old in before.named_volumes().filter(|volume| !volume.read_only) {
            let mounts = self.named_volumes().filter(|new| new.source == old.source);
            let targets: Vec<_> = mounts.map(|new| &new.target).collect();
            if let Some(target) = targets.first()
                && !targets.contains(&&old.target)
            {
                warnings.push(format!(
                    "volume {} moves to {target}; new instances no longer find its data in {}",
                    old.source, old.target
                ));
            }
        }
        warnings
    }

    /// Returns warnings for reapplying an unchanged definition.
    pub fn unchanged_warnings(&self) -> Vec<String> {
        // Jobs need no restart warning, because they start a fresh process for each event.
        let (Workload::Command(_), Kind::Service | Kind::Function | Kind::Worker) =
            (&self.workload, self.kind)
        else {
            return Vec::new();
        };

        let name = &self.name;
        let run = self
            .before
            .as_ref()
            .map(|job| format!("maelctl run {job} && "))
            .unwrap_or_default();
        vec![format!(
            "running instances were not restarted; if the application's files changed, run `{run}maelctl \
             restart {name}`"
        )]
    }
}
