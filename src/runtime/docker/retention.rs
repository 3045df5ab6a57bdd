//! Decides which containers outlive their runs.
//!
//! A container that was created with [`LABEL_RETAINED`] stays until [`collect`] is told that it is
//! obsolete. The next start of its instance starts it again. All others are removed when they exit.

use std::collections::BTreeMap;

use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerSummary,
    ContainerSummaryStateEnum as State,
};
use maelstrom_base::hash::hash64;
use maelstrom_base::id::InstanceId;
use parking_lot::Mutex;

use super::Shared;
use super::client::CallError;
use super::create::{LABEL_CLUSTER, LABEL_RETAINED, LABEL_VERSION};
use super::events::{instance_of, is_running};
use super::project_networks::Endpoints;
use super::termination::remove;
use crate::RetainedContainer;

/// This node's retained containers, whether they run or not, by container ID. It may include some
/// that another program has removed.
#[derive(Debug, Default)]
pub(super) struct Retained(Mutex<BTreeMap<String, RetainedContainer>>);

impl Retained {
    pub(super) fn insert(&self, container: RetainedContainer) {
        self.0.lock().insert(container.handle.clone(), container);
    }

    pub(super) fn forget(&self, container: &str) {
        self.0.lock().remove(container);
    }

    pub(super) fn contains(&self, container: &str) -> bool {
        self.0.lock().contains_key(container)
    }

    pub(super) fn all(&self) -> Vec<RetainedContainer> {
        self.0.lock().values().cloned().collect()
    }
}

/// Describes a listed container, if it is a retained one.
pub(super) fn read(listed: &ContainerSummary) -> Option<RetainedContainer> {
    let labels = listed.labels.as_ref()?;
    // One that has never run has no files to keep, and may not be on all its networks yet.
    if labels.get(LABEL_RETAINED)?.is_empty() || listed.state == Some(State::CREATED) {
        return None;
    }
    Some(RetainedContainer {
        id: instance_of(listed)?,
        version: labels.get(LABEL_VERSION)?.clone(),
        handle: listed.id.clone()?,
    })
}

/// Whether a container is only kept for a later start.
pub(super) fn is_dormant(listed: &ContainerSummary) -> bool {
    !is_running(listed) && read(listed).is_some()
}

/// Hashes what Docker fixes at creation, and what can change although the definition does not. A
/// network that was pruned, for example, comes back with another ID.
pub(super) fn attachments(body: &ContainerCreateBody, endpoints: &Endpoints) -> String {
    let mut parts: Vec<_> = endpoints.network_ids().collect();
    if let Some(host) = &body.host_config {
        parts.extend(host.extra_hosts.iter().flatten().map(String::as_str));
        parts.extend(
            host.mounts
                .iter()
                .flatten()
                .filter_map(|it| it.source.as_deref()),
        );
    }
    format!("{:016x}", hash64(parts.join("\n").as_bytes()))
}

/// The container of an earlier run of this instance.
pub(super) async fn find(
    shared: &Shared,
    id: &InstanceId,
) -> Result<Option<ContainerInspectResponse>, CallError> {
    for container in shared.retained.all().iter().filter(|it| it.id == *id) {
        match shared.client.inspect(&container.handle).await {
            Err(error) if error.is_missing() => shared.retained.forget(&container.handle),
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Removes a container whose run is over, unless it is retained.
pub(super) async fn release(shared: &Shared, container: &str) -> Result<(), CallError> {
    if shared.retained.contains(container) {
        return Ok(());
    }
    remove(shared, container).await
}

/// Removes a retained container, unless its instance is starting or running.
pub(super) async fn collect(
    shared: &Shared,
    container: &RetainedContainer,
) -> Result<(), CallError> {
    // The entry keeps a start waiting.
    let Some(entry) = shared.table.insert(&container.id) else {
        return Ok(());
    };
    tracing::debug!(instance = %container.id, "removing a stopped container that its service no longer needs");
    let result = remove(shared, &container.handle).await;
    shared.table.remove(&entry);
    result
}

/// Removes the dormant containers that mount a volume, because Docker would refuse to remove it.
pub(super) async fn unmount(shared: &Shared, volume: &str) -> Result<(), CallError> {
    let cluster = format!("{LABEL_CLUSTER}={}", shared.owner.cluster);
    for listed in shared.client.list_labelled(vec![cluster]).await? {
        let mut mounts = listed.mounts.iter().flatten();
        if is_dormant(&listed) && mounts.any(|mount| mount.name.as_deref() == Some(volume)) {
            tracing::info!(
                volume,
                "removing a stopped container, because its volume is being removed"
            );
            remove(shared, &listed.id.unwrap_or_default()).await?;
        }
    }
    Ok(())
}
