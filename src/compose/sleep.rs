//! Translates a project's `idle` setting, with which all its services sleep and wake together.

use std::time::Duration;

use maelstrom_model::component::SLEEP_AFTER_RANGE;
use maelstrom_model::units::{format_duration, parse_duration};

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::service::Service;
use super::setting::Setting;
use super::topology::Topology;
use super::yaml::Node;

const PREVIEW_IDLE: Duration = Duration::from_mins(5);

impl ComposeFiles {
    /// The time without use after which the project sleeps. `top` has the top-level keys.
    pub(super) fn sleep_after(&self, top: &Node, diagnostics: &Diagnostics) -> Option<Duration> {
        let Some(setting) = Setting::find(self.idle.as_deref(), top, "idle") else {
            return self.preview.as_ref().map(|_| PREVIEW_IDLE);
        };

        let idle = parse_duration(setting.text).ok();
        let idle = idle.filter(|idle| SLEEP_AFTER_RANGE.contains(idle));
        if idle.is_none() && setting.text != "never" {
            let valid = "`never`, or a duration from 1s to 365d, such as 15m";
            setting.refuse("idle time", valid, diagnostics);
        }
        idle
    }

    /// Makes all services sleep with the project.
    pub(super) fn sleep_together(&self, services: &mut [Service<'_>], after: Duration) {
        let topology = Topology { services };
        let constraints: Vec<_> = services.iter().map(Service::constraints).collect();
        for (service, own) in services.iter().zip(&constraints) {
            let mut others = services.iter().zip(&constraints);
            if let Some((other, _)) = others.find(|(_, theirs)| !own.is_subset(theirs)) {
                let text = format!(
                    "{} has a placement constraint that {} lacks, but a project that sleeps runs on one node; give all services the same constraints, or deploy with `--idle never`",
                    service.name, other.name
                );
                service.diagnostics.error(&service.node, text);
            }
            if topology.is_queue_server(service) && self.preview.is_none() {
                let text = "polling this queue server counts as use, so the project never sleeps";
                service.diagnostics.warn(&service.node, text);
            }
        }

        for service in services {
            let node = service.node.clone();
            service.set("project", &node, self.name.as_str());
            service.set("sleep_after", &node, format_duration(after));
        }
    }
}
