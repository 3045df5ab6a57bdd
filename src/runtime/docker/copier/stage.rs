//! Brings the staging copies of a group of volumes to one crash-consistent instant.
//!
//! Pre-copy passes run beside the application. Unless one of them finds nothing to do, the writers
//! are frozen for a last pass.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_io::clock::Clock;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{VolumeCopier, private_dir};
use crate::docker::quiesce::Quiescence;
use crate::volume::staging::{self, Staging, Writers};
use crate::volume::{ByteCounter, CopyError, Staged, StagingMethod, blocking, usage};

/// Attempts at the last pass, unless it exceeds the budget. Together, their delays are long enough
/// for a volume whose writes have ended to need no freeze.
const ATTEMPTS: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl VolumeCopier {
    /// Updates the staging copies of these volumes to one instant, as a power failure would leave
    /// them. No freeze lasts longer than `max_freeze`. `copied` counts the bytes of the first pass.
    ///
    /// # Errors
    /// No consistent copy was possible within the budget, or the disk has no spare space, in which
    /// case the staging copies are deleted.
    pub async fn stage(
        &self,
        names: &[String],
        max_freeze: Duration,
        copied: ByteCounter,
    ) -> Result<BTreeMap<String, Staged>, CopyError> {
        let group = Group::default();
        for name in names.iter().collect::<BTreeSet<_>>() {
            let staging = self.open_staging(name).await?;
            group.0.lock().insert(name.clone(), staging);
        }
        let result = self.converge(&group, names, max_freeze, copied).await;
        blocking(move |_| {
            let is_full = matches!(result, Err(CopyError::NoStagingSpace(_)));
            let freeze = *result.as_ref().unwrap_or(&None);
            let mut staged = BTreeMap::new();
            for (name, mut staging) in std::mem::take(&mut *group.0.lock()) {
                if is_full {
                    staging.discard()?;
                } else {
                    // After a failure too, so that the next snapshot is incremental.
                    staged.insert(name, staging.save(freeze)?);
                }
            }
            result.map(|_| staged)
        })
        .await
    }

    /// Returns the method by which volumes are staged on this node.
    ///
    /// # Errors
    /// Docker's data root is not accessible.
    pub async fn staging_method(&self) -> Result<StagingMethod, CopyError> {
        let dir = self.volumes_dir()?.to_owned();
        blocking(move |_| Ok(StagingMethod::detect(&dir))).await
    }

    /// Returns the bytes that deleting a volume's staging copy would free, and those that a complete
    /// one takes. Both are zero with reflinks.
    ///
    /// # Errors
    /// The volume is missing or not accessible.
    pub async fn staging_space(&self, name: &str) -> Result<(u64, u64), CopyError> {
        let live = self.data_dir(name).await?;
        blocking(move |cancel| {
            let copy = private_dir(&live).join(staging::DIR);
            if StagingMethod::detect(&live.with_file_name("")) == StagingMethod::Reflink {
                return Ok((0, 0));
            }
            let present = copy.exists().then(|| usage(&copy, cancel)).transpose()?;
            Ok((
                present.unwrap_or_default().bytes,
                usage(&live, cancel)?.bytes,
            ))
        })
        .await
    }

    /// Deletes the staging copy of a volume, if there is one.
    ///
    /// # Errors
    /// Docker is unreachable, or the files cannot be removed.
    pub async fn discard_staging(&self, name: &str) -> Result<(), CopyError> {
        let live = match self.data_dir(name).await {
            Ok(live) => live,
            Err(error @ CopyError::Engine(_)) => return Err(error),
            // This volume cannot have been staged.
            Err(_) => return Ok(()),
        };
        blocking(move |cancel| {
            if private_dir(&live).exists() {
                open(&live, cancel)?.discard()?;
            }
            Ok(())
        })
        .await
    }

    /// Deletes the clones of the files that are in use. Call it when a snapshot has been uploaded.
    ///
    /// # Errors
    /// The volume is missing or not accessible.
    pub async fn release_clones(&self, name: &str) -> Result<(), CopyError> {
        let mut staging = self.open_staging(name).await?;
        blocking(move |_| {
            staging.release_clones()?;
            Ok(staging.save(None).map(drop)?)
        })
        .await
    }

    async fn open_staging(&self, name: &str) -> Result<Staging, CopyError> {
        let live = self.data_dir(name).await?;
        let opened = blocking(move |cancel| open(&live, cancel));
        opened.await.map_err(|error| with_remedy(name, error))
    }

    /// Makes the copies consistent, and returns the duration of the freeze if there was one.
    async fn converge(
        &self,
        group: &Group,
        names: &[String],
        budget: Duration,
        copied: ByteCounter,
    ) -> Result<Option<Duration>, CopyError> {
        if group.update(Writers::Running, copied).await? {
            return Ok(None);
        }
        let mut attempt = 1;
        loop {
            if group
                .update(Writers::Running, ByteCounter::default())
                .await?
            {
                return Ok(None);
            }
            match self.update_frozen(group, names, budget).await {
                Err(error @ CopyError::Freeze { .. }) if attempt < ATTEMPTS => {
                    tracing::debug!(%error, attempt, "retrying the copy of a volume to the snapshot staging directory");
                }
                result => return result,
            }
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs the last pass.
    async fn update_frozen(
        &self,
        group: &Group,
        names: &[String],
        budget: Duration,
    ) -> Result<Option<Duration>, CopyError> {
        let volume = names.first().map_or("", String::as_str);
        let failed = |cause| CopyError::Freeze {
            volume: volume.to_owned(),
            cause,
        };
        let quiescence = Quiescence::prepare(&self.0, names, budget)
            .await
            .map_err(failed)?;
        let clock = Clock::new();
        let start = clock.mono();
        // The timeout does not wait for the pass, so a hanging disk cannot prolong the freeze.
        let pass = tokio::time::timeout(budget, async {
            quiescence.freeze().await.map_err(failed)?;
            group
                .update(Writers::Frozen(staging::now()), ByteCounter::default())
                .await
        });
        let is_consistent = pass.await.map_err(|_| CopyError::FreezeBudget {
            volume: volume.to_owned(),
            budget,
        })??;
        let freeze = quiescence
            .has_running_writers()
            .then(|| clock.mono().since(start));
        quiescence.finish(&self.0, names).await.map_err(failed)?;
        if !is_consistent {
            return Err(failed(io::Error::other(
                "files changed during the copy, although all containers that use the volume were paused; check whether a process on the host writes to the volume",
            )));
        }
        Ok(freeze)
    }
}

/// The staging copies by volume name. The mutex makes a pass wait for one that was canceled.
#[derive(Default)]
struct Group(Arc<Mutex<BTreeMap<String, Staging>>>);

impl Group {
    /// Runs one pass over each volume. Returns whether all copies are consistent.
    async fn update(&self, writers: Writers, copied: ByteCounter) -> Result<bool, CopyError> {
        let group = Arc::clone(&self.0);
        blocking(move |cancel| {
            let mut is_consistent = true;
            for (name, staging) in group.lock().iter_mut() {
                let pass = staging.update(writers, &copied, cancel);
                is_consistent &= pass.map_err(|error| with_remedy(name, error))?;
            }
            Ok(is_consistent)
        })
        .await
    }
}

fn open(live: &Path, cancel: &CancellationToken) -> Result<Staging, CopyError> {
    let method = StagingMethod::detect(&live.with_file_name(""));
    Staging::open(live, &private_dir(live), method, cancel)
}

fn with_remedy(volume: &str, error: CopyError) -> CopyError {
    if matches!(error, CopyError::NoSpace) {
        return CopyError::NoStagingSpace(volume.to_owned());
    }
    error
}
