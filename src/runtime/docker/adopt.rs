//! Adopts this node's running containers and releases exited and parked ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use bollard::models::{ContainerInspectResponse, ContainerSummary};
use maelstrom_base::id::InstanceId;
use maelstrom_base::time::Wall;

use super::client::CallError;
use super::create::{LABEL_CLUSTER, LABEL_NODE, LABEL_PORT, LABEL_VERSION};
use super::events::{instance_of, is_running, list};
use super::instance::{FreezeState, Instance};
use super::termination::{release_with_retries, report};
use super::volumes::name_of;
use super::{Shared, capture, create, parking};
use crate::{AdoptedInstance, RunningInstance};

pub(super) async fn adopt(shared: &Arc<Shared>) -> Result<Vec<AdoptedInstance>, CallError> {
    let _no_freeze = shared.freeze_locks.for_adoption().await;

    let mut all = Vec::new();
    let mut exited = Vec::new();
    let mut running = BTreeSet::new();
    for listed in list(shared, &shared.owner).await? {
        let label = |name: &str| listed.labels.as_ref()?.get(name).cloned();
        let Some(container) = listed.id.clone() else {
            continue;
        };
        let Some(id) = instance_of(&listed) else {
            tracing::info!(
                container,
                "ignoring a container that has this node's Docker labels but an unexpected name (probably a copy of an instance)"
            );
            continue;
        };

        if !is_running(&listed) || parking::is_unclaimed(shared, &id) {
            let is_handled = shared.retained.contains(&container) && !shared.files.contains(&id);
            if !is_handled && let Some(entry) = shared.table.insert(&id) {
                exited.push(id);
                release_exited(shared, entry, container);
            }
            continue;
        }

        // A watchdog must also find what an earlier version has started, or what is skipped below.
        if let Err(error) = shared.files.record(&id, Some(&container)) {
            tracing::warn!(container, %error, "a watchdog will not find this container");
        }
        running.insert(id.clone());

        let inspected = match shared.client.inspect(&container).await {
            Ok(inspected) => inspected,
            // The container was removed after it was listed.
            Err(error) if error.is_missing() => continue,
            // One container that Docker cannot inspect must not keep the node from serving the
            // others.
            Err(error) if !error.unavailable => {
                tracing::warn!(
                    container, %error,
                    "cannot inspect a container; skipping the container"
                );
                continue;
            }
            Err(error) => return Err(error),
        };

        let port = label(LABEL_PORT)
            .and_then(|port| port.parse().ok())
            .unwrap_or(0);
        let Some(frozen) = take_over(shared, &id, &container, &inspected, port).await else {
            exited.push(id);
            continue;
        };

        let started = RunningInstance {
            address: create::address(&inspected, port),
            handle: container,
            warnings: Default::default(),
        };
        let started_at = inspected
            .state
            .as_ref()
            .and_then(|state| Wall::parse(state.started_at.as_deref()?))
            // A parked container starts long before its instance.
            .max(parking::claimed_at(shared, &id).await);
        all.push(AdoptedInstance {
            id,
            version: label(LABEL_VERSION).unwrap_or_default(),
            started,
            started_at,
            frozen,
        });
    }

    _ = shared.exited_before_adoption.set(exited);
    shared
        .files
        .sweep(|id| shared.table.contains(id) || running.contains(id));
    all.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(all)
}

/// Warns about containers of other clusters on this engine. A node that lost its data directory
/// forms a new cluster, and its orphaned containers may share volumes with new ones.
pub(super) async fn warn_about_foreign(shared: &Shared) {
    let own = shared.owner.cluster.to_string();
    let labels = vec![LABEL_CLUSTER.to_owned()];
    let Ok(listed) = shared.client.list_labelled(labels).await else {
        return;
    };

    let is_foreign = |container: &&ContainerSummary| {
        let labels = container.labels.as_ref();
        is_running(container)
            && labels.is_some_and(|labels| labels.get(LABEL_CLUSTER) != Some(&own))
    };
    let names = instance_names(listed.iter().filter(is_foreign));
    if !names.is_empty() {
        tracing::warn!(
            "containers from another Maelstrom cluster are running on this host. If they were \
             orphaned when this node lost its data directory, remove them with `docker rm -f {}`",
            names.join(" ")
        );
    }
}

/// The names of the containers of other nodes of this cluster that run on this engine.
pub(super) async fn of_other_nodes(shared: &Shared) -> Result<Vec<String>, CallError> {
    let own = shared.owner.node.to_string();
    let cluster = format!("{LABEL_CLUSTER}={}", shared.owner.cluster);
    let listed = shared.client.list_labelled(vec![cluster]).await?;

    let is_other = |container: &&ContainerSummary| {
        let labels = container.labels.as_ref();
        is_running(container) && labels.is_some_and(|labels| labels.get(LABEL_NODE) != Some(&own))
    };
    Ok(instance_names(listed.iter().filter(is_other)))
}

fn instance_names<'a>(containers: impl Iterator<Item = &'a ContainerSummary>) -> Vec<String> {
    let instances = containers.filter(|container| instance_of(container).is_some());
    instances.map(name_of).collect()
}

/// Adds a running container to the table if absent. Returns whether it is frozen, or `None` if it
/// is starting or terminating.
async fn take_over(
    shared: &Arc<Shared>,
    id: &InstanceId,
    container: &str,
    inspected: &ContainerInspectResponse,
    port: u16,
) -> Option<bool> {
    let Some(instance) = shared.table.insert(id) else {
        let known = shared.table.get(id)?;
        let running =
            known.is_started() && !known.is_ended() && known.container() == Some(container);
        return if running {
            Some(*known.frozen.lock().await != FreezeState::Thawed)
        } else {
            None
        };
    };

    _ = instance.container.set(container.to_owned());
    if let Some(port) = create::host_port(inspected, port) {
        shared.table.claim_port(&instance, port);
    }
    let state = inspected.state.clone().unwrap_or_default();
    _ = instance.pid.set(state.pid.unwrap_or(0));

    let is_frozen = find_frozen(shared, &instance, container, state.paused == Some(true)).await;
    shared.capture(&instance, inspected, false);

    let mut ended = instance.set_started();
    if state.running == Some(false) {
        // The container exited between the list and inspect calls.
        ended |= instance.set_ended(state.exit_code.and_then(|code| i32::try_from(code).ok()));
    }
    if ended {
        report(shared, instance);
        return None;
    }
    Some(is_frozen)
}

/// Detects whether a container is frozen. Also checks the cgroup, since Docker reports only its own
/// pauses.
async fn find_frozen(shared: &Shared, instance: &Instance, container: &str, paused: bool) -> bool {
    let mut frozen = instance.frozen.lock().await;
    if paused {
        *frozen = FreezeState::Paused;
    } else if let Some(freezer) = shared.freezer(instance.pid(), container)
        && freezer.is_frozen()
    {
        *frozen = FreezeState::Cgroup(freezer);
    }
    *frozen != FreezeState::Thawed
}

/// Logs the final output of a container that exited while the daemon was down, then releases it. Its
/// `entry` in the table keeps the next start from logging the same output.
fn release_exited(shared: &Arc<Shared>, entry: Arc<Instance>, container: String) {
    shared.files.remove(&entry.id);
    let shared = Arc::clone(shared);
    maelstrom_io::telemetry::spawn("docker-clear", async move {
        capture::copy_rest(&shared, &entry, &container).await;
        shared.table.remove(&entry);
        release_with_retries(&shared, &container).await;
    });
}
