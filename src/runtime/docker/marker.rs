//! Marks volumes, to tell them from a later volume of the same name.
//!
//! Docker gives volumes no ID. `CreatedAt` changes with writes (before version 23) and with a moved
//! data root, and a file inside the volume breaks programs such as `initdb`. So either of two markers
//! counts:
//!
//! - A label, which needs no privileges but can only be set when the volume is created.
//! - A file beside the volume's `_data` directory, which also works for existing volumes but needs
//!   access to the data root. Containers do not see it, and Docker removes it with the volume.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bollard::models::{MountVolumeOptions, Volume};
use maelstrom_base::id::ClusterId;
use maelstrom_io::disk::on_disk;
use maelstrom_model::volume_state::VolumeState;

use super::client::{CallError, Client};
use super::create::LABEL_CLUSTER;

/// The name of both the label and the file.
const MARKER: &str = "maelstrom.claimed";

/// The label of a volume that a read-only mount created. It is no marker, since it holds no data.
const CREATED_EMPTY: &str = "maelstrom.empty";

/// Returns mount options that label the volume if the mount creates it.
pub(super) fn label(cluster: ClusterId, is_read_only: bool) -> MountVolumeOptions {
    let label = if is_read_only { CREATED_EMPTY } else { MARKER };
    let labels = [
        (label.to_owned(), "true".to_owned()),
        (LABEL_CLUSTER.to_owned(), cluster.to_string()),
    ];
    MountVolumeOptions {
        labels: Some(labels.into()),
        ..MountVolumeOptions::default()
    }
}

/// See [`crate::Runtime::is_foreign_volume`].
pub(super) async fn is_foreign(client: &Client, name: &str) -> Result<bool, CallError> {
    let volume = match client.inspect_volume(name).await {
        Err(error) if error.is_missing() => return Ok(false),
        result => result?,
    };
    let is_ours =
        volume.labels.contains_key(CREATED_EMPTY) || is_marked(client, &volume, Path::exists).await;
    Ok(!is_ours || volume.driver != "local" || !volume.options.is_empty())
}

pub(super) async fn state(client: &Client, name: &str) -> Result<VolumeState, CallError> {
    inspect(client, name, Path::exists).await
}

/// Adds the ownership marker to a volume if possible, and returns the volume's new state. Labeled
/// volumes also get the marker file, because labels are lost if Docker's `metadata.db` is.
pub(super) async fn mark(client: &Client, name: &str) -> Result<VolumeState, CallError> {
    inspect(client, name, |path| {
        path.exists()
            || create(path)
                .inspect_err(|error| tracing::debug!(%error, ?path, "cannot write a volume's ownership marker file"))
                .is_ok()
    })
    .await
}

async fn inspect(
    client: &Client,
    name: &str,
    has_file: fn(&Path) -> bool,
) -> Result<VolumeState, CallError> {
    let volume = match client.inspect_volume(name).await {
        Err(error) if error.is_missing() => return Ok(VolumeState::Absent),
        result => result?,
    };
    Ok(if is_marked(client, &volume, has_file).await {
        VolumeState::Marked
    } else {
        VolumeState::Unmarked
    })
}

async fn is_marked(client: &Client, volume: &Volume, has_file: fn(&Path) -> bool) -> bool {
    let has_file = match file_path(volume) {
        Some(path) if client.is_local() => on_disk(move || has_file(&path)).await == Some(true),
        _ => false,
    };
    has_file || volume.labels.contains_key(MARKER)
}

/// Returns the path of a volume's marker file. `None` unless the volume has the `local` driver's
/// layout.
fn file_path(volume: &Volume) -> Option<PathBuf> {
    let data = Path::new(&volume.mountpoint);
    (volume.driver == "local" && data.ends_with(Path::new(&volume.name).join("_data")))
        .then(|| beside(data))
}

/// Returns the path of the marker file for a volume's `_data` directory.
pub(super) fn beside(data: &Path) -> PathBuf {
    data.with_file_name(MARKER)
}

/// Creates and fsyncs the marker file. It must be durable before the claim is written, or the
/// volume would appear replaced after a power failure.
pub(super) fn create(path: &Path) -> io::Result<()> {
    File::create(path)?.sync_all()?;
    File::open(path.with_file_name("."))?.sync_all()
}
