//! Replaces or creates volumes, for moves, restores and seeds.
//!
//! The new tree is written to a private directory, and exchanged with `_data` once it is durable.
//! Missing volumes are created by a helper container that has an empty image and never runs. It
//! protects them from `docker volume prune`, and tells [`VolumeCopier::clear`] to remove them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig, Mount, MountType, MountVolumeOptions};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, CreateImageOptionsBuilder, RemoveContainerOptions,
    UploadToContainerOptionsBuilder,
};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use maelstrom_io::disk::on_disk;
use maelstrom_model::blob::VOLUMES;
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags};
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::{VolumeCopier, displaced, private_dir};
use crate::docker::client::{CallError, LONG_TIMEOUT};
use crate::docker::{LABEL_CLUSTER, marker, volumes};
use crate::volume::extract::{Origin, extract};
use crate::volume::writer::{create_private_dir, remove_tree};
use crate::volume::{CopyError, blocking, check_canceled, consume};

/// Label of helper containers, and of the volumes that a move or a restore has created. The value is
/// the node ID.
const LABEL_IMPORT: &str = "maelstrom.import";

/// How the names of helper containers start. Any image can have the label, but none can set a name.
pub(crate) const HELPER_PREFIX: &str = "maelstrom_import_";

/// Empty image for helper containers.
pub(crate) const EMPTY_IMAGE: &str = "maelstrom-empty:1";

/// Timeout for Docker to extract a seed from a local file.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// Keeps [`VolumeCopier::clear`] out of the exchanges of a canceled [`VolumeCopier::keep`].
static EXCHANGE: Mutex<()> = Mutex::new(());

/// An import that [`VolumeCopier::keep`] has not committed yet.
#[derive(Debug)]
pub struct PendingImport {
    targets: BTreeMap<String, Target>,
}

impl PendingImport {
    /// Returns an empty directory, in which the caller creates the volume's new tree as `data`. If
    /// the volume is not part of the import, nothing can be created under the returned path.
    pub fn dir(&self, name: &str) -> PathBuf {
        let target = self.targets.get(name);
        target.map_or_else(|| "/dev/null/import".into(), |target| target.dir.clone())
    }

    /// Has the content that this import replaces in a volume kept as [`super::Displaced`].
    ///
    /// # Errors
    /// The volume is not part of the import, or `record` cannot be written.
    pub async fn keep_replaced(&self, name: &str, record: Vec<u8>) -> Result<(), CopyError> {
        let target = self.targets.get(name);
        let target = target.ok_or_else(|| CopyError::Missing(name.to_owned()))?;
        let (dir, live) = (target.dir.clone(), target.live.clone());
        // The commit flushes it.
        blocking(move |_| Ok(fs::write(displaced::record_file(&dir, &live)?, record)?)).await
    }
}

#[derive(Debug)]
struct Target {
    live: PathBuf,
    dir: PathBuf,
}

impl Target {
    fn create(live: PathBuf, imports: &str) -> io::Result<Self> {
        let private = private_dir(&live);
        let imports = private.join(imports);
        let dir = imports.join(format!("{:016x}", fastrand::u64(..)));
        let target = Self { live, dir };

        for dir in [&private, &imports, &target.dir, &target.sentinel()] {
            create_private_dir(dir)?;
        }
        Ok(target)
    }

    /// Exists unless another daemon has cleared the import. The tree is no evidence of that, because
    /// restic recreates missing directories.
    fn sentinel(&self) -> PathBuf {
        self.dir.with_extension("pending")
    }

    fn flush(&self) -> Result<(), CopyError> {
        let flushed = rustix::fs::syncfs(File::open(&self.dir)?);
        flushed.map_err(|error| CopyError::Flush(error.into()))
    }

    fn exchange(&self) -> io::Result<()> {
        let tree = self.dir.join("data");
        if !self.sentinel().exists() || !tree.symlink_metadata().is_ok_and(|tree| tree.is_dir()) {
            return Err(io::Error::other(
                "the temporary files of the volume import are missing; try again",
            ));
        }

        Ok(rustix::fs::renameat_with(
            CWD,
            &tree,
            CWD,
            &self.live,
            RenameFlags::EXCHANGE,
        )?)
    }
}

impl VolumeCopier {
    /// Prepares to replace these volumes, which may be in use. Missing ones are created without the
    /// ownership marker. The caller holds the move lock, and calls [`Self::clear`] at the end.
    ///
    /// # Errors
    /// A volume is not accessible or cannot be created.
    pub async fn begin_import(&self, names: &[String]) -> Result<PendingImport, CopyError> {
        self.check_access()?;
        self.clear().await?;

        let mut missing = Vec::new();
        for name in names {
            if !self.has(name).await? {
                missing.push(name.clone());
            }
        }
        if !missing.is_empty() {
            let options = MountVolumeOptions {
                labels: Some(self.import_labels().into()),
                ..MountVolumeOptions::default()
            };
            self.create_helper(&missing, options).await?;
        }

        self.create_targets(names).await
    }

    /// Lists the volumes that no move or restore has created under this node's ID, finished or not.
    ///
    /// # Errors
    /// Docker does not respond.
    pub async fn not_imported(&self) -> Result<BTreeSet<String>, CopyError> {
        let me = self.0.owner.node.to_string();
        let all = volumes::all(&self.0.client).await?.into_iter();
        let others = all.filter(|volume| volume.labels.get(LABEL_IMPORT) != Some(&me));
        Ok(others.map(|volume| volume.name).collect())
    }

    /// Applies one round of [`Self::export`] for the same names to an import, and flushes it.
    ///
    /// # Errors
    /// An archive is damaged, or the disk has no spare space.
    pub async fn import(
        &self,
        import: PendingImport,
        archives: impl AsyncRead + Unpin + Send + 'static,
    ) -> Result<PendingImport, CopyError> {
        consume(archives, move |input, cancel| {
            for target in import.targets.values() {
                extract(input, &target.dir.join("data"), Origin::Move, cancel)?;
            }
            import.targets.values().try_for_each(Target::flush)?;
            Ok(import)
        })
        .await
    }

    /// Creates a volume, which must not exist, from a seed archive. Call [`Self::clear`] afterwards.
    ///
    /// # Errors
    /// The archive is damaged, or the disk is full.
    pub async fn seed(&self, name: &str, archive: tokio::fs::File) -> Result<(), CopyError> {
        if !self.0.client.is_local() {
            return Err(CopyError::RemoteEngine);
        }

        let names = [name.to_owned()];
        let options = marker::label(self.0.owner.cluster, false);
        let helper = self.create_helper(&names, options).await?;

        // Docker has to write the files if this daemon cannot, or if Docker remaps their owners.
        let live = self.data_dir(name).await.ok();
        if on_disk(move || Some(live?.metadata().ok()?.uid())).await != Some(Some(0)) {
            return self.upload(&helper, archive).await;
        }

        let import = self.create_targets(&names).await?;
        let tree = import.dir(name).join("data");
        let prefix = Path::new(VOLUMES).join(name);
        consume(archive, move |input, cancel| {
            extract(input, &tree, Origin::Seed(&prefix), cancel)
        })
        .await?;
        self.keep(import).await
    }

    /// Durably replaces the content of the volumes with the imported trees. Each volume is replaced
    /// atomically, and the caller keeps containers from using them. The old content is left to
    /// [`Self::clear`], so that deleting it does not prolong the downtime.
    ///
    /// # Errors
    /// A container writes to a volume, or the data could not be persisted.
    pub async fn keep(&self, import: PendingImport) -> Result<(), CopyError> {
        let (names, targets): (Vec<_>, Vec<_>) = import.targets.into_iter().unzip();
        if let Some(writer) = volumes::writers(&self.0.client, self.0.owner.cluster, &names)
            .await?
            .pop()
        {
            return Err(CopyError::InUse {
                volume: writer.volume,
                container: writer.container,
            });
        }

        blocking(move |cancel| commit(&targets, cancel)).await
    }

    /// Undoes this node's uncommitted imports and deletes what committed ones have replaced, also for
    /// a previous daemon. Never removes a volume that existed before its import.
    ///
    /// # Errors
    /// Docker fails to remove a helper container or a volume.
    pub async fn clear(&self) -> Result<(), CopyError> {
        self.remove_import_dirs().await;

        let filter = vec![format!("{LABEL_IMPORT}={}", self.0.owner.node)];
        for helper in self.0.client.list_labelled(filter).await? {
            if !volumes::is_import_helper(&helper) {
                continue;
            }

            // If a concurrent upload already removed the helper, this call fails and the volumes
            // are preserved.
            self.remove_helper(&helper.id.unwrap_or_default()).await?;
            for mount in helper.mounts.unwrap_or_default() {
                let Some(name) = mount.name else { continue };
                // A marker file means that the import was committed, or that an instance has
                // written to the volume since.
                let live = self
                    .volumes_dir()
                    .ok()
                    .map(|dir| dir.join(&name).join("_data"));
                let is_marked =
                    blocking(move |_| Ok(live.is_some_and(|live| marker::beside(&live).exists())));
                if !is_marked.await? {
                    tracing::info!(name, "removing a volume whose import did not finish");
                    volumes::remove(&self.0.client, &name).await?;
                }
            }
        }
        Ok(())
    }

    fn import_labels(&self) -> [(String, String); 2] {
        [
            (LABEL_IMPORT.to_owned(), self.0.owner.node.to_string()),
            (LABEL_CLUSTER.to_owned(), self.0.owner.cluster.to_string()),
        ]
    }

    /// The name of this node's directory in each private directory. Nodes can share an engine.
    fn imports_name(&self) -> String {
        format!("import-{}", self.0.owner.node)
    }

    async fn create_targets(&self, names: &[String]) -> Result<PendingImport, CopyError> {
        let mut targets = BTreeMap::new();
        for name in names {
            let live = self.data_dir(name).await?;
            let imports = self.imports_name();
            let target = blocking(move |_| Ok(Target::create(live, &imports)?)).await?;
            targets.insert(name.clone(), target);
        }
        Ok(PendingImport { targets })
    }

    /// Deletes uncommitted and replaced trees. What cannot be deleted must not block other imports.
    async fn remove_import_dirs(&self) {
        let Ok(volumes) = self.volumes_dir().map(Path::to_owned) else {
            return;
        };

        let (imports, kept) = (self.imports_name(), self.displaced_name());
        let removed = blocking(move |cancel| {
            for volume in fs::read_dir(volumes)? {
                check_canceled(cancel)?;
                let dir = private_dir(&volume?.path().join("_data")).join(&imports);
                if let Err(error) = discard(&dir, &kept) {
                    tracing::warn!(%error, ?dir, "cannot remove the temporary files of a volume import");
                }
            }
            Ok(())
        });
        if let Err(error) = removed.await {
            tracing::warn!(%error, "cannot list the temporary files of volume imports");
        }
    }

    /// Has Docker extract a seed, like `docker cp`, and commits it by removing the helper.
    async fn upload(&self, helper: &str, archive: tokio::fs::File) -> Result<(), CopyError> {
        let options = UploadToContainerOptionsBuilder::new().path("/").build();
        let call = self
            .0
            .client
            .call("write volumes", UPLOAD_TIMEOUT, async |docker| {
                let docker = bollard::Docker::clone(&docker).with_timeout(UPLOAD_TIMEOUT);
                let archive =
                    bollard::body_try_stream(ReaderStream::with_capacity(archive, 1 << 20));
                docker
                    .upload_to_container(helper, Some(options), archive)
                    .await
            });
        call.await?;

        on_disk(rustix::fs::sync).await;
        self.remove_helper(helper).await?;
        // A helper that reappeared after a power failure would cause the volume to be deleted.
        on_disk(rustix::fs::sync).await;
        Ok(())
    }

    /// Creates a helper container, along with any missing volumes.
    async fn create_helper(
        &self,
        names: &[String],
        options: MountVolumeOptions,
    ) -> Result<String, CallError> {
        self.create_image().await?;

        let mount = |name: &String| Mount {
            target: Some(format!("/{VOLUMES}/{name}")),
            source: Some(name.clone()),
            typ: Some(MountType::VOLUME),
            volume_options: Some(options.clone()),
            ..Mount::default()
        };
        let body = ContainerCreateBody {
            image: Some(EMPTY_IMAGE.to_owned()),
            cmd: Some(vec!["never-started".to_owned()]),
            labels: Some(self.import_labels().into()),
            host_config: Some(HostConfig {
                mounts: Some(names.iter().map(mount).collect()),
                ..HostConfig::default()
            }),
            ..ContainerCreateBody::default()
        };

        let name = format!("{HELPER_PREFIX}{:016x}", fastrand::u64(..));
        let options = CreateContainerOptionsBuilder::new().name(&name).build();
        let call = self.0.client.call("create", LONG_TIMEOUT, async |docker| {
            docker.create_container(Some(options), body).await
        });
        Ok(call.await?.id)
    }

    async fn create_image(&self) -> Result<(), CallError> {
        /// A tar archive without files.
        const NOTHING: Bytes = Bytes::from_static(&[0; 1024]);
        let client = &self.0.client;
        if client.inspect_image(EMPTY_IMAGE).await.is_ok() {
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

/// Flushes the new trees, and exchanges all of them or none.
fn commit(targets: &[Target], cancel: &CancellationToken) -> Result<(), CopyError> {
    targets.iter().try_for_each(Target::flush)?;

    let _guard = EXCHANGE.lock();
    check_canceled(cancel)?;
    for (index, target) in targets.iter().enumerate() {
        if let Err(error) = target.exchange() {
            targets[..index].iter().try_for_each(Target::exchange)?;
            return Err(error.into());
        }
    }

    // This also flushes the directory that contains `_data`.
    let marked = targets
        .iter()
        .try_for_each(|target| marker::create(&marker::beside(&target.live)));
    marked.map_err(CopyError::Flush)
}

/// Renames a directory before deleting it, so that a partly deleted tree is never committed. Displaced
/// trees move to its sibling `kept`.
fn discard(dir: &Path, kept: &str) -> io::Result<()> {
    let trash = dir.with_extension("trash");
    remove_tree(&trash)?;
    if dir.exists() {
        let guard = EXCHANGE.lock();
        displaced::rescue(dir, &dir.with_file_name(kept))?;
        fs::rename(dir, &trash)?;
        drop(guard);
        remove_tree(&trash)?;
    }
    Ok(())
}
