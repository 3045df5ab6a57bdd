//! Decides whether to mount the volume of a `VOLUME` that only an earlier image declared.
//!
//! Such a volume may hold the application's data, or an old copy of the image's files that would hide
//! the new ones. It stays with its component either way, so that a rollback finds it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;

use bollard::models::ContainerCreateBody;
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, DownloadFromContainerOptionsBuilder,
    RemoveContainerOptionsBuilder,
};
use futures_util::TryStreamExt as _;
use maelstrom_model::Component;
use tokio::sync::Mutex;

use super::Shared;
use super::client::{CallError, Client, LONG_TIMEOUT};
use super::image::ImageMetadata;

/// How much of an archive is searched for a file. That has room for two thousand empty entries.
const SEARCHED_BYTES: usize = 1 << 20;

/// Whether an image has files at a path, by image ID and path.
pub(super) type ImageFiles = Mutex<BTreeMap<(String, String), bool>>;

/// Removes from `body` the volumes that would hide files of the image. Returns a warning for each
/// volume that the image does not declare, whether it stays or not.
pub(super) async fn unmount_hiding(
    shared: &Shared,
    component: &Component,
    image: &ImageMetadata,
    body: &mut ContainerCreateBody,
) -> Result<BTreeSet<String>, CallError> {
    let declared = || image.volumes.iter().map(Path::new);

    let mut warnings = BTreeSet::new();
    for volume in component.persistent_image_volumes() {
        let (name, path) = (&volume.source, Path::new(&volume.target));
        if declared().any(|other| other == path) {
            continue;
        }

        // Images move their `VOLUME` up or down, as that of PostgreSQL 18 did.
        let overlaps = declared().any(|other| other.starts_with(path) || path.starts_with(other));
        let hides = !overlaps
            && !component.is_database()
            && has_files(shared, &image.id, &volume.target).await?;

        let effect = if hides {
            let host = body.host_config.get_or_insert_default();
            let mounts = host.mounts.get_or_insert_default();
            mounts.retain(|mount| mount.source.as_ref() != Some(name));
            format!(
                "has its own files there, so volume {name} is not mounted; its data is kept, and a rollback mounts it again"
            )
        } else {
            format!("volume {name} stays mounted there, because it may hold data")
        };
        let path = path.display();
        warnings.insert(format!(
            "the image no longer has `VOLUME {path}`, and {effect}"
        ));
    }
    Ok(warnings)
}

/// Whether an image has a file with content at or under `path`.
async fn has_files(shared: &Shared, image: &str, path: &str) -> Result<bool, CallError> {
    // The lock also gives this search the helper container to itself.
    let mut known = shared.image_files.lock().await;
    let key = (image.to_owned(), path.to_owned());
    if let Some(found) = known.get(&key) {
        return Ok(*found);
    }

    let helper = format!("maelstrom_search_{}", shared.owner.node);
    let start = read_start(&shared.client, &helper, image, path).await;
    remove(&shared.client, &helper).await;

    let found = match start {
        Ok(bytes) => {
            let mut archive = tar::Archive::new(&bytes[..]);
            let mut entries = archive.entries().into_iter().flatten().flatten();
            entries.any(|entry| entry.size() > 0)
        }
        Err(error) if error.is_missing() => false,
        Err(error) => return Err(error),
    };
    known.insert(key, found);
    Ok(found)
}

/// Reads the start of a tar archive of `path`. Docker shows the files of an image only through a
/// container, which here never runs.
async fn read_start(
    client: &Client,
    helper: &str,
    image: &str,
    path: &str,
) -> Result<Vec<u8>, CallError> {
    // A crash may have left it behind.
    remove(client, helper).await;

    let call = client.call("search image", LONG_TIMEOUT, async |docker| {
        let options = CreateContainerOptionsBuilder::new().name(helper).build();
        let body = ContainerCreateBody {
            image: Some(image.to_owned()),
            cmd: Some(vec!["never-started".to_owned()]),
            ..ContainerCreateBody::default()
        };
        docker.create_container(Some(options), body).await?;

        let options = DownloadFromContainerOptionsBuilder::new().path(path);
        let mut chunks = pin!(docker.download_from_container(helper, Some(options.build())));
        let mut bytes = Vec::new();
        while bytes.len() < SEARCHED_BYTES
            && let Some(chunk) = chunks.try_next().await?
        {
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    });
    call.await
}

/// Removes the helper container with its anonymous volumes. After a failure, the next search does.
async fn remove(client: &Client, helper: &str) {
    let options = RemoveContainerOptionsBuilder::new().v(true).build();
    let call = client.call("remove", LONG_TIMEOUT, async |docker| {
        docker.remove_container(helper, Some(options)).await
    });
    _ = call.await;
}
