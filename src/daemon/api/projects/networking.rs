//! Gives a project's direct services their addresses.

use std::collections::BTreeSet;

use serde_json::json;

use crate::admin::api::{ApiError, rfc3339};
use crate::base::id::ProjectName;
use crate::daemon::api::ApiContext;
use crate::model::Component;
use crate::model::component::{HOST_NUMBERS, Kind, RESTART_LABEL, UpdateOrder, merge};
use crate::registry::rows::releases::ProjectSnapshot;

impl ApiContext {
    /// Gives a fixed address to each direct service, except to one that can roll without downtime:
    /// it is routed, and nothing keeps two instances from running at once.
    pub(super) fn assign_addresses(
        &self,
        project: &ProjectName,
        target: &mut ProjectSnapshot,
    ) -> Result<(), ApiError> {
        let definitions = self.catalog.read();
        // A rollback brings back a removed service while its successors still run.
        let taken = definitions.host_numbers(project);
        let mut free = HOST_NUMBERS.filter(|number| taken.values().all(|one| one != number));
        let routes = target.sources.values();
        let routes = routes.filter(|doc| doc.get("http").or_else(|| doc.get("tcp")).is_some());
        let routed = BTreeSet::from_iter(routes.filter_map(|doc| doc["component"].as_str()));
        for (name, wanted) in &mut target.components {
            merge(&mut wanted.doc, &json!({"host_number": null}));
            let Ok(new) = Component::parse_stored(name, &wanted.doc, &[]) else {
                continue;
            };
            let rolls =
                routed.contains(name.as_str()) && new.update_order == UpdateOrder::StartFirst;
            if new.direct_project().is_none() || new.kind == Kind::Job || rolls {
                continue;
            }
            let number = taken.get(name).copied().or_else(|| free.next());
            wanted.doc["host_number"] = json!(number.ok_or_else(|| {
                let most = HOST_NUMBERS.count();
                let message = format!("project {project} has more than {most} direct services");
                ApiError::invalid(message).hint("split the project")
            })?);
        }
        Ok(())
    }

    /// Makes a release restart the services whose dependency gives up its fixed address.
    pub(super) fn restart_stale_callers(&self, target: &mut ProjectSnapshot) {
        let (definitions, mut stale) = (self.catalog.read(), Vec::new());
        for (name, wanted) in &target.components {
            if let (Some(old), Ok(new)) = (
                definitions.component(name),
                definitions.wanted(name, wanted),
            ) {
                // Not the current time, because a plan must equal the one that was confirmed.
                let restart = json!({"labels": {RESTART_LABEL: rfc3339(old.updated)}});
                let callers = definitions.stale_callers(&old.value, &new).into_iter();
                stale.extend(callers.map(|caller| (caller, restart.clone())));
            }
        }
        for (caller, restart) in stale {
            if let Some(wanted) = target.components.get_mut(&caller) {
                merge(&mut wanted.doc, &restart);
            }
        }
    }
}
