//! Exports and imports Docker volumes as tar archives. As with `docker cp`, Docker does the file
//! IO, so the daemon needs no access to the files. The volumes are mounted in a helper container
//! that has an empty image and never runs.
//!
//! As long as an import's helper container exists, the imported volumes count as incomplete and
//! [`VolumeCopier::clear`] removes them.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountType};
use bollard::query_parameters::{
    CreateContainerOptions, CreateImageOptionsBuilder, DownloadFromContainerOptionsBuilder,
    RemoveContainerOptions, UploadToContainerOptionsBuilder,
};
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};

use super::client::{CallError, LONG_TIMEOUT, SHORT_TIMEOUT};
use super::{Shared, events, local_image, marker, pull, volumes};
use crate::base::disk::on_disk;
use crate::model::blob::VOLUMES;
use crate::model::component::{Image, PullPolicy};
use crate::runtime::{ProgressCallback, RuntimeError};

/// Empty image for helper containers.
const EMPTY_IMAGE: &str = "maelstrom-empty:1";

/// Labels of helper containers. The value is the node ID.
const LABEL_EXPORT: &str = "maelstrom.export";
const LABEL_IMPORT: &str = "maelstrom.import";

/// Import timeout, sized for terabytes over a slow network. The caller detects stalls.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// An error exporting or importing volumes.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("volume {0} has a driver or options of its own, which a copy would lose")]
    CustomDriver(String),
    #[error("its Docker runs on another machine, whose disk it cannot flush")]
    RemoteEngine,
    #[error("a copy would lack files in {path:.200}: {1}", path = .0.to_string_lossy())]
    Unreadable(PathBuf, io::Error),
    #[error("its disk has not taken the copy: {0}")]
    Flush(io::Error),
    #[error(transparent)]
    Engine(#[from] RuntimeError),
}

impl From<CallError> for CopyError {
    fn from(error: CallError) -> Self {
        Self::Engine(error.into())
    }
}

/// Copies the volumes of one engine. Only one copy may be under way at a time.
#[derive(Debug)]
pub struct VolumeCopier(pub(super) Arc<Shared>);

/// Volumes that were imported, and are not durable yet.
#[derive(Debug)]
pub struct PendingImport {
    helper: String,
}

impl VolumeCopier {
    /// Whether the volume exists.
    ///
    /// # Errors
    /// Docker is unreachable, or the volume is not a plain local directory.
    pub async fn has(&self, name: &str) -> Result<bool, CopyError> {
        let call = self
            .0
            .client
            .call("inspect volume", LONG_TIMEOUT, async |docker| {
                docker.inspect_volume(name).await
            });
        match call.await {
            Ok(volume) if volume.driver == "local" && volume.options.is_empty() => Ok(true),
            Ok(_) => Err(CopyError::CustomDriver(name.to_owned())),
            Err(error) if error.is_missing() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Pulls an image unless the engine already has it.
    ///
    /// # Errors
    /// The image is unavailable, so an instance could not start.
    pub async fn fetch(&self, image: &Image) -> Result<(), CopyError> {
        let client = &self.0.client;
        match self.0.images.metadata(client, image).await {
            Ok(_) => Ok(()),
            Err(error) if !error.is_missing() => Err(error.into()),
            Err(_) if image.pull == PullPolicy::Never => {
                Err(pull::missing_image_error(image).into())
            }
            Err(_) if local_image::find(client, image).await.is_some() => Ok(()),
            Err(_) => {
                let progress: ProgressCallback = Arc::new(|_| {});
                Ok(self.0.pulls.pull(client, image, &progress).await?)
            }
        }
    }

    /// Exports these volumes as an archive. Call [`Self::clear`] afterwards.
    ///
    /// # Errors
    /// The helper container cannot be created, or a directory in a volume is unreadable.
    pub async fn export(
        &self,
        names: &[String],
    ) -> Result<impl Stream<Item = Result<Bytes, CopyError>> + use<>, CopyError> {
        let helper = self.create_helper(LABEL_EXPORT, names).await?;
        let dirs = self.mounted_dirs(&helper).await?;
        // Skip directories that require root to read.
        let walk = move || {
            dirs.iter()
                .filter(|dir| fs::read_dir(dir).is_ok())
                .try_for_each(|dir| walk(dir.into()))
        };
        on_disk(walk).await.unwrap_or(Ok(()))?;
        let options = DownloadFromContainerOptionsBuilder::new().path(&format!("/{VOLUMES}"));
        let client = Arc::clone(&self.0.client);
        let archive = (client.docker()).download_from_container(&helper, Some(options.build()));
        Ok(archive.map_err(move |error| client.explain("read volumes", &error).into()))
    }

    /// Creates these volumes from the archive of [`Self::export`]. Call [`Self::keep`] afterwards, or
    /// [`Self::clear`].
    ///
    /// # Errors
    /// The archive is damaged, or the disk is full.
    pub async fn import(
        &self,
        names: &[String],
        archive: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<PendingImport, CopyError> {
        let client = &self.0.client;
        if !client.is_local() {
            return Err(CopyError::RemoteEngine);
        }
        let helper = self.create_helper(LABEL_IMPORT, names).await?;
        let options = UploadToContainerOptionsBuilder::new().path("/").build();
        let call = client.call("write volumes", IMPORT_TIMEOUT, async |docker| {
            let docker = bollard::Docker::clone(&docker).with_timeout(IMPORT_TIMEOUT);
            let archive = bollard::body_stream(archive);
            (docker.upload_to_container(&helper, Some(options), archive)).await
        });
        call.await?;
        Ok(PendingImport { helper })
    }

    /// Flushes and commits imported volumes.
    ///
    /// # Errors
    /// The data could not be persisted.
    pub async fn keep(&self, PendingImport { helper }: PendingImport) -> Result<(), CopyError> {
        flush(self.mounted_dirs(&helper).await?).await?;
        self.remove_helper(&helper).await?;
        // Sync the removal: a helper reappearing after power loss would cause the volumes to be
        // deleted.
        on_disk(rustix::fs::sync).await;
        Ok(())
    }

    /// Returns the host directories mounted by a helper container.
    async fn mounted_dirs(&self, helper: &str) -> Result<Vec<String>, CopyError> {
        let mounts = self.0.client.inspect(helper).await?.mounts;
        let mounts = mounts.into_iter().flatten();
        Ok(mounts.filter_map(|mount| mount.source).collect())
    }

    /// Removes this node's helper containers and the volumes of any uncommitted import.
    ///
    /// # Errors
    /// Docker fails to remove them.
    pub async fn clear(&self) -> Result<(), CopyError> {
        for label in [LABEL_EXPORT, LABEL_IMPORT] {
            let filter = vec![format!("{label}={}", self.0.owner.node)];
            for helper in events::list_labelled(&self.0, filter).await? {
                // If a concurrent `keep` already removed the helper, this call fails and the
                // committed volumes are preserved.
                self.remove_helper(&helper.id.unwrap_or_default()).await?;
                let mounts = helper.mounts.into_iter().flatten();
                let names = mounts.filter_map(|mount| mount.name);
                for name in names.filter(|_| label == LABEL_IMPORT) {
                    volumes::remove(&self.0.client, &name).await?;
                }
            }
        }
        Ok(())
    }

    /// Creates a helper container, along with any missing volumes.
    async fn create_helper(&self, label: &str, names: &[String]) -> Result<String, CallError> {
        self.create_image().await?;
        let mount = |name: &String| Mount {
            target: Some(format!("/{VOLUMES}/{name}")),
            source: Some(name.clone()),
            typ: Some(MountType::VOLUME),
            read_only: Some(label == LABEL_EXPORT),
            volume_options: (label == LABEL_IMPORT).then(marker::label),
            ..Mount::default()
        };
        let body = ContainerCreateBody {
            image: Some(EMPTY_IMAGE.to_owned()),
            cmd: Some(vec!["never-started".to_owned()]),
            labels: Some([(label.to_owned(), self.0.owner.node.to_string())].into()),
            host_config: Some(HostConfig {
                mounts: Some(names.iter().map(mount).collect()),
                ..HostConfig::default()
            }),
            ..ContainerCreateBody::default()
        };
        let options: Option<CreateContainerOptions> = None;
        let call = self.0.client.call("create", LONG_TIMEOUT, async |docker| {
            docker.create_container(options, body).await
        });
        Ok(call.await?.id)
    }

    async fn create_image(&self) -> Result<(), CallError> {
        /// A tar archive without files.
        const NOTHING: Bytes = Bytes::from_static(&[0; 1024]);
        let client = &self.0.client;
        let found = client.call("inspect", SHORT_TIMEOUT, async |docker| {
            docker.inspect_image(EMPTY_IMAGE).await
        });
        if found.await.is_ok() {
            return Ok(());
        }
        let options = CreateImageOptionsBuilder::new()
            .from_src("-")
            .repo(EMPTY_IMAGE);
        let call = client.call("import", LONG_TIMEOUT, async |docker| {
            let files = Some(bollard::body_full(NOTHING));
            let steps = docker.create_image(Some(options.build()), files, None);
            steps.try_collect::<Vec<_>>().await
        });
        call.await.map(drop)
    }

    async fn remove_helper(&self, helper: &str) -> Result<(), CallError> {
        let options: Option<RemoveContainerOptions> = None;
        let call = self.0.client.call("remove", LONG_TIMEOUT, async |docker| {
            docker.remove_container(helper, options).await
        });
        call.await
    }
}

/// Checks that every entry under `root` is accessible. Docker silently omits unreadable entries
/// from its archive.
fn walk(root: PathBuf) -> Result<(), CopyError> {
    let mut dirs = vec![root];
    while let Some(dir) = dirs.pop() {
        let failed = |error| CopyError::Unreadable(dir.clone(), error);
        for entry in fs::read_dir(&dir).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            if path.symlink_metadata().map_err(failed)?.is_dir() {
                dirs.push(path);
            }
        }
    }
    Ok(())
}

/// Syncs the file systems containing these directories.
async fn flush(dirs: Vec<String>) -> Result<(), CopyError> {
    let flush = |dir: &String| match File::open(dir) {
        Ok(dir) => rustix::fs::syncfs(dir).map_err(io::Error::from),
        // Opening the directory requires root. Fall back to a global `sync`, which reports no
        // errors.
        Err(_) => {
            rustix::fs::sync();
            Ok(())
        }
    };
    let flushed = on_disk(move || dirs.iter().try_for_each(flush)).await;
    let flushed = flushed.unwrap_or_else(|| Err(io::Error::other("see the log of maelstromd")));
    flushed.map_err(CopyError::Flush)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn walk_detects_path_too_long_to_archive() {
        let root = tempfile::tempdir().expect("a folder");
        // Each step nests the tree in a new directory, so no system call needs the full path.
        let (top, new) = (root.path().join("top"), root.path().join("new"));
        fs::create_dir(&top).expect("a folder");
        for depth in 0..22 {
            assert!(depth > 10 || walk(root.path().into()).is_ok());
            fs::create_dir(&new).expect("a folder");
            fs::rename(&top, new.join("x".repeat(200))).expect("a move");
            fs::rename(&new, &top).expect("a move");
        }
        let error = walk(root.path().into()).expect_err("an error");
        assert!(error.to_string().contains("too long"), "{error}");
    }
}
