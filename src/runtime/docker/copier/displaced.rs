//! Keeps the tree that a restore has replaced, until it is stored as a snapshot.
//!
//! An import that has a record for the inode of its tree is kept instead of deleted. Only the exchange with
//! the volume puts that inode there, so a crash at any moment loses nothing and keeps no download.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{VolumeCopier, private_dir};
use crate::volume::reader::if_present;
use crate::volume::writer::remove_tree;
use crate::volume::{CopyError, Staged, blocking, usage};

/// The former content of a volume, which no container can reach.
#[derive(Debug, Clone)]
pub struct Displaced {
    pub volume: String,
    /// What was passed to [`super::PendingImport::keep_replaced`].
    pub record: Vec<u8>,
    /// Contains the tree, as `data`.
    pub dir: PathBuf,
}

impl Displaced {
    /// Describes the tree for an upload.
    ///
    /// # Errors
    /// It cannot be read.
    pub async fn staged(&self) -> Result<Staged, CopyError> {
        let dir = self.dir.clone();
        blocking(move |cancel| {
            Ok(Staged {
                usage: usage(&dir.join("data"), cancel)?,
                dir,
                version: fastrand::u64(..),
                freeze: None,
                is_online: false,
            })
        })
        .await
    }

    /// # Errors
    /// The files cannot be removed.
    pub async fn remove(self) -> Result<(), CopyError> {
        blocking(move |_| {
            // First, so that a part of the tree is never uploaded.
            fs::remove_file(record_file(&self.dir, &self.dir.join("data"))?)?;
            // The next listing removes what is left, and may be doing so already.
            _ = remove_tree(&self.dir);
            Ok(())
        })
        .await
    }
}

impl VolumeCopier {
    /// Lists the displaced trees of this node. [`Self::clear`] adds those of the last import.
    ///
    /// # Errors
    /// Docker's data root is not accessible.
    pub async fn displaced(&self) -> Result<Vec<Displaced>, CopyError> {
        let volumes = self.volumes_dir()?.to_owned();
        let name = self.displaced_name();
        blocking(move |_| {
            let mut all = Vec::new();
            for volume in entries(&volumes)? {
                for dir in entries(&private_dir(&volume.join("_data")).join(&name))? {
                    let Some(record) = read_record(&dir)? else {
                        _ = remove_tree(&dir);
                        continue;
                    };
                    let volume = volume.file_name().unwrap_or_default();
                    let volume = volume.to_string_lossy().into_owned();
                    all.push(Displaced {
                        volume,
                        record,
                        dir,
                    });
                }
            }
            Ok(all)
        })
        .await
    }

    /// Checks that removing a volume would delete no displaced tree.
    ///
    /// # Errors
    /// [`CopyError::Unsaved`], or Docker's data root cannot be read.
    pub async fn check_not_displaced(&self, name: &str) -> Result<(), CopyError> {
        if self.check_access().is_err() {
            return Ok(());
        }
        let found = self
            .displaced()
            .await?
            .into_iter()
            .find(|it| it.volume == name);
        found.map_or(Ok(()), |it| Err(CopyError::Unsaved(it.dir)))
    }

    /// The name of this node's directory in each private directory. Nodes can share an engine.
    pub(super) fn displaced_name(&self) -> String {
        format!("displaced-{}", self.0.owner.node)
    }
}

/// The file in the import `dir` that makes it keep `tree`, once it has that.
pub(super) fn record_file(dir: &Path, tree: &Path) -> io::Result<PathBuf> {
    Ok(dir.join(format!("{}.record", tree.symlink_metadata()?.ino())))
}

/// Moves those of the `imports` that have a displaced tree into the directory `to`.
pub(super) fn rescue(imports: &Path, to: &Path) -> io::Result<()> {
    for dir in entries(imports)? {
        if read_record(&dir)?.is_some() {
            fs::create_dir_all(to)?;
            fs::rename(&dir, to.join(dir.file_name().unwrap_or_default()))?;
            fs::File::open(to)?.sync_all()?;
        }
    }
    Ok(())
}

fn read_record(dir: &Path) -> io::Result<Option<Vec<u8>>> {
    if_present(record_file(dir, &dir.join("data")).and_then(fs::read))
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let all = if_present(fs::read_dir(dir))?.into_iter().flatten();
    all.map(|entry| Ok(entry?.path())).collect()
}
