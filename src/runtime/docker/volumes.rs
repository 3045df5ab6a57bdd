//! Docker volumes, including image-declared ones (`VOLUME`). Docker would create an anonymous
//! volume per container for those; Maelstrom creates a named volume per component instead.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{ContainerSummary, Volume};
use bollard::query_parameters::{
    ListContainersOptionsBuilder, ListVolumesOptions, RemoveVolumeOptions,
};
use maelstrom_base::hash::hash64;
use maelstrom_base::id::{ClusterId, ComponentName};
use maelstrom_model::Component;

use super::client::{CallError, Client, LONG_TIMEOUT};
use super::copier::HELPER_PREFIX;
use super::create::LABEL_CLUSTER;
use super::events::{instance_of, is_running};
use super::retention::is_dormant;
use crate::{ComposeMount, VolumeWriter};

/// Length of an anonymous volume's name, in hex digits.
const ANONYMOUS_NAME_LEN: usize = 64;

/// The maximum length of the path part of a volume name. Longer paths are truncated.
const PATH_MAX: usize = 100;

/// Lists all named volumes.
pub(super) async fn list(client: &Client) -> Result<BTreeSet<String>, CallError> {
    let names = all(client).await?.into_iter().map(|volume| volume.name);
    Ok(names.filter(|name| !is_anonymous(name)).collect())
}

pub(super) async fn all(client: &Client) -> Result<Vec<Volume>, CallError> {
    let options: Option<ListVolumesOptions> = None;
    let call = client.call("list volumes", LONG_TIMEOUT, async |docker| {
        docker.list_volumes(options).await
    });
    Ok(call.await?.volumes.unwrap_or_default())
}

/// Lists all volumes and whether each is in use by a container, other than an import helper or a
/// dormant one.
pub(super) async fn uses(client: &Client) -> Result<BTreeMap<String, bool>, CallError> {
    let volumes = all(client).await?;
    let options = ListContainersOptionsBuilder::new().all(true).build();
    let call = client.call("list", LONG_TIMEOUT, async |docker| {
        docker.list_containers(Some(options)).await
    });
    let containers = call.await?;

    let mounts = containers
        .iter()
        .filter(|container| !is_import_helper(container) && !is_dormant(container))
        .flat_map(|container| container.mounts.iter().flatten());
    let used: BTreeSet<&str> = mounts.filter_map(|mount| mount.name.as_deref()).collect();

    let names = volumes.into_iter().map(|volume| volume.name);
    Ok(names
        .map(|name| (name.clone(), used.contains(&*name)))
        .collect())
}

/// The running and paused containers that mount one of these volumes read-write.
pub(super) async fn writers(
    client: &Client,
    cluster: ClusterId,
    names: &[String],
) -> Result<Vec<VolumeWriter>, CallError> {
    // An empty filter would list every container.
    if names.is_empty() {
        return Ok(Vec::new());
    }

    let filters = [("volume".to_owned(), names.to_vec())]
        .into_iter()
        .collect();
    let options = ListContainersOptionsBuilder::new()
        .filters(&filters)
        .build();
    let call = client.call("list", LONG_TIMEOUT, async |docker| {
        docker.list_containers(Some(options)).await
    });

    let cluster = cluster.to_string();
    let mut writers = Vec::new();
    for container in call.await? {
        let label = |key: &str| container.labels.as_ref()?.get(key);
        let is_foreign =
            label(LABEL_CLUSTER) != Some(&cluster) || instance_of(&container).is_none();
        for mount in container.mounts.iter().flatten() {
            if let Some(volume) = &mount.name
                && names.contains(volume)
                && mount.rw != Some(false)
            {
                writers.push(VolumeWriter {
                    volume: volume.clone(),
                    is_foreign,
                    container: name_of(&container),
                    compose_service: label("com.docker.compose.service").cloned(),
                });
            }
        }
    }
    Ok(writers)
}

/// The writable mounts of a Docker Compose project's service containers.
pub(super) async fn compose_mounts(
    client: &Client,
    project: &str,
) -> Result<Vec<ComposeMount>, CallError> {
    let labels = vec![
        format!("com.docker.compose.project={project}"),
        "com.docker.compose.oneoff=False".to_owned(),
    ];

    let mut found = Vec::new();
    for container in client.list_labelled(labels).await? {
        let name = name_of(&container);
        let is_running = is_running(&container);
        let labels = container.labels.unwrap_or_default();
        // An instance can carry any label, and must not block another project.
        if labels.contains_key(LABEL_CLUSTER) {
            continue;
        }

        let label = |key: &str| labels.get(key).cloned().unwrap_or_default();
        for mount in container.mounts.into_iter().flatten() {
            let source = [mount.name, mount.source]
                .into_iter()
                .flatten()
                .find(|source| !source.is_empty());
            if source.is_some() && mount.rw != Some(false) {
                found.push(ComposeMount {
                    container: name.clone(),
                    service: label("com.docker.compose.service"),
                    is_running,
                    directory: label("com.docker.compose.project.working_dir"),
                    source: source.filter(|source| !is_anonymous(source)),
                    target: mount.destination.unwrap_or_default(),
                });
            }
        }
    }
    Ok(found)
}

pub(super) fn is_import_helper(container: &ContainerSummary) -> bool {
    name_of(container).starts_with(HELPER_PREFIX)
}

/// A container's own name, and not one of the `/other/alias` names that Docker's legacy links add.
pub(super) fn name_of(container: &ContainerSummary) -> String {
    let mut names = container
        .names
        .iter()
        .flatten()
        .map(|name| name.trim_start_matches('/'));
    let own = names.find(|name| !name.contains('/'));
    own.unwrap_or_default().to_owned()
}

/// Removes an unused volume. Idempotent.
pub(super) async fn remove(client: &Client, name: &str) -> Result<(), CallError> {
    let options: Option<RemoveVolumeOptions> = None;
    let call = client.call("remove volume", LONG_TIMEOUT, async |docker| {
        docker.remove_volume(name, options).await
    });
    match call.await {
        Err(error) if !error.is_missing() => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns image-declared volumes that should persist but are not yet recorded, as names by path.
pub fn undeclared(
    cluster: ClusterId,
    component: &Component,
    paths: &[String],
) -> BTreeMap<String, String> {
    if !component.keeps_image_volumes() {
        return BTreeMap::new();
    }

    let known: BTreeSet<&str> = component
        .volumes
        .iter()
        .chain(&component.image_volumes)
        .map(|volume| &*volume.target)
        .collect();

    let paths = paths.iter().map(|path| path.trim_end_matches('/'));
    let new = paths.filter(|path| is_kept(path) && !known.contains(path));
    new.map(|path| (path.to_owned(), volume_name(cluster, &component.name, path)))
        .collect()
}

/// Whether a path should persist. Paths under `/tmp` are ephemeral.
fn is_kept(path: &str) -> bool {
    path.starts_with('/') && path != "/tmp" && !path.starts_with("/tmp/")
}

/// Builds a name such as `maelstrom-3f2a90-db.var.lib.data`. Includes the cluster ID, since
/// clusters may share an engine.
fn volume_name(cluster: ClusterId, component: &ComponentName, path: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let plain = |c: char| if is_plain(c) { c } else { '.' };
    let short: String = path.chars().take(PATH_MAX).map(plain).collect();

    // Different paths can shorten to the same text, so a hash tells them apart.
    let is_exact = path.len() <= PATH_MAX && path.chars().all(|c| c == '/' || is_plain(c));
    let mark = if is_exact {
        String::new()
    } else {
        format!(".{:016x}", hash64(path.as_bytes()))
    };

    let cluster: String = cluster.to_string().chars().take(6).collect();
    format!("maelstrom-{cluster}-{component}{short}{mark}")
}

/// Whether `name` is a Docker-generated volume name.
fn is_anonymous(name: &str) -> bool {
    name.len() == ANONYMOUS_NAME_LEN && name.bytes().all(|b| b.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_anonymous_volume_names() {
        assert!(is_anonymous(&"0af".repeat(22)[..ANONYMOUS_NAME_LEN]));
        assert!(!is_anonymous("shop_pgdata") && !is_anonymous(&"z".repeat(ANONYMOUS_NAME_LEN)));
    }

    #[test]
    fn image_paths_get_volumes_unless_ephemeral_or_mounted() {
        let doc = |more: serde_json::Value| {
            let mut doc = serde_json::json!({"image": "postgres:16"});
            let fields = doc.as_object_mut().expect("an object");
            fields.extend(more.as_object().cloned().expect("an object"));
            Component::parse(&"db".parse().expect("a name"), &doc).expect("a component")
        };
        let paths = ["/var/lib/data/", "/tmp", "/tmp/x", "/tmpl"].map(str::to_owned);
        let names = |more| undeclared(ClusterId(0x3f2a_9000_0000_0000), &doc(more), &paths);
        let pairs = [
            ("/tmpl", "maelstrom-3f2a90-db.tmpl"),
            ("/var/lib/data", "maelstrom-3f2a90-db.var.lib.data"),
        ];
        let expected = pairs.map(|(path, name)| (path.to_owned(), name.to_owned()));
        assert_eq!(names(serde_json::json!({})), expected.clone().into());
        let given = serde_json::json!({"volumes": ["data:/var/lib/data"]});
        assert_eq!(names(given), expected.into_iter().take(1).collect());
        assert!(names(serde_json::json!({"kind": "job"})).is_empty());
    }

    #[test]
    fn distinct_paths_get_distinct_volume_names() {
        let name = |path: &str| volume_name(ClusterId(1), &"db".parse().expect("a name"), path);
        let long = format!("/{}", "a".repeat(300));
        let paths = ["/a/b", "/a.b", "/a b", &long, &long[1..]];
        let names: BTreeSet<String> = paths.iter().map(|path| name(path)).collect();
        assert_eq!(names.len(), paths.len());
        assert!(names.iter().all(|name| name.len() < 255));
    }
}
