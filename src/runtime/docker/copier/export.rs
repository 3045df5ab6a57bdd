//! Reads the volumes that a move takes away, and recognizes the copies that it has left.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use futures_util::Stream;
use maelstrom_base::time::{Wall, millis};
use parking_lot::Mutex;

use super::{VolumeCopier, private_dir};
use crate::volume::delta::Delta;
use crate::volume::reader::if_present;
use crate::volume::writer::create_private_dir;
use crate::volume::{self, CopyError, archive, blocking, fingerprint};

/// The file in a volume's private directory with the epoch, the sequence number and the fingerprint of a
/// [`LeftCopy`], as three little-endian words. It was last modified when the move ended.
const LEFT_FILE: &str = "left-by-move";

/// What the target of a move has received so far, by volume.
#[derive(Debug, Clone, Default)]
pub struct Export(Arc<Mutex<BTreeMap<String, Delta>>>);

/// What a round of a move sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Round {
    /// The changes since the last round, while the volumes are in use.
    Ahead,
    /// The remaining changes. No container may write to the volumes.
    Last,
    /// Everything at once, as plain archives, for a target that knows no others.
    Whole,
}

/// The copy of a volume that a move has left on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeftCopy {
    pub at: Wall,
    /// The volume's restore epoch at that time, and the sequence number of its next snapshot.
    pub epoch: u64,
    pub next_snapshot: u64,
    fingerprint: u64,
}

impl VolumeCopier {
    /// Streams one archive after another for [`Self::import`]. A volume that was never mounted does not
    /// exist yet, and is exported as empty.
    ///
    /// # Errors
    /// A volume is not accessible.
    pub async fn export(
        &self,
        names: &[String],
        export: &Export,
        round: Round,
    ) -> Result<impl Stream<Item = Result<Bytes, CopyError>> + use<>, CopyError> {
        let mut dirs = Vec::new();
        for name in names {
            let is_unsent = export.0.lock().get(name).is_none_or(Delta::is_empty);
            let dir = match self.data_dir(name).await {
                Err(CopyError::Missing(_)) if is_unsent => None,
                result => Some(result?),
            };

            if let Some(dir) = dir.clone().filter(|_| round == Round::Ahead) {
                let (export, name) = (export.clone(), name.clone());
                blocking(move |_| Ok(export.0.lock().entry(name).or_default().flush(&dir)?))
                    .await?;
            }
            dirs.push((name.clone(), dir));
        }

        let export = export.clone();
        Ok(volume::produce(move |output| {
            dirs.into_iter().try_for_each(|(name, dir)| match dir {
                None => Ok(archive::write_empty(output)?),
                Some(dir) if round == Round::Whole => archive::write(&dir, output),
                Some(dir) => {
                    let mut all = export.0.lock();
                    all.entry(name)
                        .or_default()
                        .write(&dir, round == Round::Last, output)
                }
            })
        }))
    }

    /// Records that a move has just left this copy of a volume behind, unless it has changed after its last
    /// round began at `sent`.
    ///
    /// # Errors
    /// The volume is missing or not accessible.
    pub async fn mark_left(
        &self,
        name: &str,
        sent: Wall,
        epoch: u64,
        next_snapshot: u64,
    ) -> Result<(), CopyError> {
        let live = self.data_dir(name).await?;
        blocking(move |cancel| {
            let Some(fingerprint) = volume::fingerprint_since(&live, sent, cancel)? else {
                return Ok(());
            };
            let words = [epoch, next_snapshot, fingerprint];
            create_private_dir(&private_dir(&live))?;
            Ok(fs::write(
                left_file(&live),
                words.map(u64::to_le_bytes).as_flattened(),
            )?)
        })
        .await
    }

    /// Returns what [`Self::mark_left`] has recorded.
    ///
    /// # Errors
    /// Docker's data root is not accessible.
    pub async fn left_copy(&self, name: &str) -> Result<Option<LeftCopy>, CopyError> {
        let file = left_file(&self.volumes_dir()?.join(name).join("_data"));
        blocking(move |_| {
            let bytes = if_present(fs::read(&file))?.unwrap_or_default();
            let (&[epoch, next_snapshot, fingerprint], []) = bytes.as_chunks() else {
                return Ok(None);
            };
            let time = file.metadata()?.modified()?.duration_since(UNIX_EPOCH);
            Ok(Some(LeftCopy {
                at: Wall(millis(time.unwrap_or_default())),
                epoch: u64::from_le_bytes(epoch),
                next_snapshot: u64::from_le_bytes(next_snapshot),
                fingerprint: u64::from_le_bytes(fingerprint),
            }))
        })
        .await
    }

    /// Whether a volume is still as it was `left`. If not, it no longer counts as such a copy.
    ///
    /// # Errors
    /// The volume is missing or not accessible.
    pub async fn is_as_left(&self, name: &str, left: LeftCopy) -> Result<bool, CopyError> {
        let live = self.data_dir(name).await?;
        blocking(move |cancel| {
            let is_same = fingerprint(&live, cancel)? == left.fingerprint;
            if !is_same {
                fs::remove_file(left_file(&live))?;
            }
            Ok(is_same)
        })
        .await
    }
}

fn left_file(live: &Path) -> PathBuf {
    private_dir(live).join(LEFT_FILE)
}
