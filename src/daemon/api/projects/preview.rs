//! Plans the release of a preview. `registry::access` keeps its references within the project.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use crate::admin::api::{ApiError, ErrorCode, ProjectSpec};
use crate::base::clock::Clock;
use crate::base::id::ProjectName;
use crate::daemon::api::ApiContext;
use crate::daemon::volumes::rpc::{FindData, volume_users};
use crate::model::component::{VolumeKind, merge};
use crate::registry::rows::previews::Preview;
use crate::registry::rows::releases::ProjectSnapshot;

const TTL_MAX_SECONDS: u64 = 90 * 24 * 3600;

fn conflict(message: String) -> ApiError {
    ApiError::new(ErrorCode::Conflict, message)
        .hint("nothing was changed; to deploy a separate environment, choose another name")
}

impl ApiContext {
    /// Makes `target` a preview if it has a TTL. Expiry deletes all that a preview owns, so it
    /// adopts nothing that exists. Returns the warnings of [`scale_to_zero`].
    pub(super) async fn plan_preview(
        &self,
        name: &ProjectName,
        target: &mut ProjectSnapshot,
        ttl_seconds: Option<u64>,
    ) -> Result<Vec<(String, String)>, ApiError> {
        let old = self.catalog.read().previews.0.get(name).cloned();
        let exists = self.catalog.read().projects.contains_key(name);
        let ttl = match (&old, ttl_seconds) {
            (None, None) => return Ok(Vec::new()),
            (Some(old), _) if old.is_terminating => {
                let hint = "try again after the preview's instances and volumes are deleted; their nodes must be online";
                return Err(ApiError::new(
                    ErrorCode::Conflict,
                    format!("preview environment {name} is being removed"),
                )
                .hint(hint));
            }
            (Some(_), None) => {
                return Err(conflict(format!(
                    "project {name} is a preview environment; use `--preview` to update it"
                )));
            }
            (None, Some(_)) if exists => {
                return Err(conflict(format!(
                    "project {name} exists and is not a preview environment"
                )));
            }
            (_, Some(seconds @ 1..=TTL_MAX_SECONDS)) => Duration::from_secs(seconds),
            (_, Some(_)) => {
                return Err(ApiError::invalid(
                    "the TTL of a preview environment must be between 1s and 90d".to_owned(),
                ));
            }
        };
        let prefix = format!("{name}-");
        if !name.as_str().contains(ProjectSpec::PREVIEW_SEPARATOR)
            || target
                .components
                .keys()
                .any(|one| !one.as_str().starts_with(&prefix))
        {
            return Err(ApiError::invalid(
                "a preview environment must be named PROJECT--NAME, and its components PROJECT--NAME-SERVICE"
                    .to_owned(),
            ));
        }
        let (components, volumes) = old
            .map(|old| (old.components, old.volumes))
            .unwrap_or_default();
        let mut preview = Preview {
            name: name.clone(),
            expires: Clock::wall().after(ttl),
            is_terminating: false,
            components,
            volumes,
        };
        for component in target.components.keys() {
            let definitions = self.catalog.read();
            if preview.components.insert(component.clone())
                && (definitions.previews.of(component).is_some()
                    || !definitions.image_volumes.of(component).is_empty())
            {
                return Err(conflict(format!(
                    "name conflict: component {component} belongs to another preview environment or already has volumes"
                )));
            }
        }
        let named = target.mounts().filter(|one| one.kind == VolumeKind::Volume);
        let mut new = BTreeSet::from_iter(named.map(|one| one.source));
        new.retain(|one| {
            preview.is_prefix_of(one)
                && !preview.volumes.contains(one)
                && !target.external_volumes.contains(one)
        });
        self.check_volumes_are_new(&new).await?;
        preview.volumes.extend(new);
        target.preview = Some(preview);
        let warnings = scale_to_zero(target);
        for (name, wanted) in &target.components {
            let parsed = self.catalog.read().wanted(name, wanted);
            parsed.map_err(|invalid| ApiError::fields(&format!("component {name}"), invalid))?;
        }
        Ok(warnings)
    }

    async fn check_volumes_are_new(&self, volumes: &BTreeSet<String>) -> Result<(), ApiError> {
        if volumes.is_empty() {
            return Ok(());
        }
        let found = self.cluster.gather_all(&FindData(volumes.clone())).await;
        let mut taken = BTreeSet::from_iter(found.responses.into_values().flatten());
        taken.extend(volume_users(&self.catalog).into_keys());
        let definitions = self.catalog.read();
        let has_snapshots = |name: &str| {
            definitions
                .snapshots
                .get(name)
                .is_some_and(|one| !one.snapshots.is_empty())
        };
        match volumes
            .iter()
            .find(|one| taken.contains(*one) || has_snapshots(one))
        {
            Some(volume) => Err(conflict(format!(
                "name conflict: volume {volume} already exists and does not belong to this preview environment"
            ))),
            None => Ok(()),
        }
    }
}

/// Leaves only requests to start instances. Returns warnings, each after the name of its resource.
fn scale_to_zero(target: &mut ProjectSnapshot) -> Vec<(String, String)> {
    let mut warnings = Vec::new();
    for (name, wanted) in &mut target.components {
        let doc = &mut wanted.doc;
        // Published ports need an instance.
        if doc.get("publish").is_some() {
            continue;
        }
        merge(doc, &json!({"instances": {"min": 0, "global": null}}));
        if doc["queue"] == 0 {
            merge(doc, &json!({"queue": null}));
        }
        if doc["kind"] == "worker" {
            let warning = format!(
                "worker {name} is scaled to zero in a preview environment; start it with `maelctl scale {name} 1`"
            );
            warnings.push((name.to_string(), warning));
        } else if doc["kind"] == "service" {
            // A service that has completed would not start for the next request.
            merge(doc, &json!({"restart_policy": null}));
        }
    }
    target.sources.retain(|name, doc| {
        if doc.get("http").is_some() {
            return true;
        }
        doc["enabled"] = false.into();
        // Unlike a queue or port, a schedule is the preview's own, and may be enabled for a test.
        let is_kept = doc.get("cron").is_some();
        // A plan never lists an omitted source, so its component stands for it.
        let component = doc["component"].as_str().filter(|_| !is_kept);
        warnings.push((
            component.map_or_else(|| name.to_string(), str::to_owned),
            format!("event source {name} is disabled in a preview environment"),
        ));
        is_kept
    });
    warnings
}
