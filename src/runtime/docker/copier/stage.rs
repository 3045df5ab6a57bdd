//! Brings the staging copies of a group of volumes to one crash-consistent instant.
//!
//! Pre-copy passes run beside the application. Unless one of them finds nothing to do, the writers
//! are frozen for a last pass.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{VolumeCopier, private_dir};
use crate::base::clock::Clock;
use crate::runtime::docker::quiesce::Quiescence;
use crate::runtime::volume::staging::{self, Staging, Writers};
use crate::runtime::volume::{ByteCounter, CopyError, Staged, blocking};

/// Attempts to fit the last pass into the budget. Together, their delays are long enough for a
/// volume whose writes have ended to need no freeze.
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
        for name in BTreeSet::from_iter(names) {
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
            let private = private_dir(&live);
            if private.exists() {
                Staging::open(&live, &private, cancel)?.discard()?;
            }
            Ok(())
        })
        .await
    }

    async fn open_staging(&self, name: &str) -> Result<Staging, CopyError> {
        let live = self.data_dir(name).await?;
        let opened = blocking(move |cancel| Staging::open(&live, &private_dir(&live), cancel));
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
        if group.update(Writers::Running, copied).await?.is_consistent {
            return Ok(None);
        }
        let mut attempt = 1;
        loop {
            let pass = group
                .update(Writers::Running, ByteCounter::default())
                .await?;
            let result = if pass.is_consistent {
                Ok(None)
            } else if pass.recurring > budget {
                Err(CopyError::FreezeBudget {
                    volume: pass.slowest,
                    budget,
                })
            } else {
                self.update_frozen(group, names, budget, &pass.slowest)
                    .await
            };
            match result {
                Err(error @ (CopyError::FreezeBudget { .. } | CopyError::Freeze { .. }))
                    if attempt < ATTEMPTS =>
                {
                    tracing::debug!(%error, attempt, predicted = ?pass.recurring, "retrying the copy of a volume to the snapshot staging directory");
                }
                result => return result,
            }
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs the last pass. Errors name `volume`.
    async fn update_frozen(
        &self,
        group: &Group,
        names: &[String],
        budget: Duration,
        volume: &str,
    ) -> Result<Option<Duration>, CopyError> {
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
        let pass = pass.await.map_err(|_| CopyError::FreezeBudget {
            volume: volume.to_owned(),
            budget,
        })??;
        let freeze = quiescence
            .has_running_writers()
            .then(|| clock.mono().since(start));
        quiescence.finish(&self.0, names).await.map_err(failed)?;
        if !pass.is_consistent {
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

/// The combined result of one pass over each volume.
struct GroupPass {
    is_consistent: bool,
    recurring: Duration,
    /// The volume that contributes most to `recurring`.
    slowest: String,
}

impl Group {
    async fn update(&self, writers: Writers, copied: ByteCounter) -> Result<GroupPass, CopyError> {
        let group = Arc::clone(&self.0);
        blocking(move |cancel| {
            let mut passes = Vec::new();
            for (name, staging) in group.lock().iter_mut() {
                let pass = staging.update(writers, &copied, cancel);
                passes.push((
                    name.clone(),
                    pass.map_err(|error| with_remedy(name, error))?,
                ));
            }
            let slowest = passes.iter().max_by_key(|(_, pass)| pass.recurring);
            Ok(GroupPass {
                is_consistent: passes.iter().all(|(_, pass)| pass.is_consistent),
                recurring: passes.iter().map(|(_, pass)| pass.recurring).sum(),
                slowest: slowest.map(|(name, _)| name.clone()).unwrap_or_default(),
            })
        })
        .await
    }
}

fn with_remedy(volume: &str, error: CopyError) -> CopyError {
    if matches!(error, CopyError::NoSpace) {
        return CopyError::NoStagingSpace(volume.to_owned());
    }
    error
}
