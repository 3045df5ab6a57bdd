//! Brings the staging copies of volumes to one crash-consistent instant.
//!
//! Pre-copy passes run beside the application. Unless one of them finds nothing to do, all writers
//! are frozen together for a last pass. Each is thawed as soon as its own volumes are copied, so a
//! large volume does not prolong the pause of the others.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use maelstrom_base::time::{Mono, Wall};
use maelstrom_io::clock::Clock;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{VolumeCopier, private_dir};
use crate::docker::quiesce::Quiescence;
use crate::volume::staging::{self, Staging, Writers};
use crate::volume::{ByteCounter, CopyError, Staged, StagingMethod, blocking, usage};

/// Attempts at the last pass, unless it exceeds the budget. Together, their delays are long enough
/// for a volume whose writes have ended to need no freeze.
const ATTEMPTS: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Unchanged volumes that take longer than this to scan are not worth a pause of their writers.
const SCAN_MAX: Duration = Duration::from_secs(1);

/// Volumes that share writers, such as a database and its log. All are staged, or none.
#[derive(Debug, Clone)]
pub struct VolumeSet {
    pub names: Vec<String>,
    /// The longest time for which their writers may be frozen.
    pub max_freeze: Duration,
}

/// The staging copies of a [`VolumeSet`].
#[derive(Debug)]
pub struct StagedSet {
    pub volumes: BTreeMap<String, Staged>,
    /// When the volumes had this content.
    pub instant: Wall,
}

impl VolumeCopier {
    /// Updates the staging copies of `sets` to one instant, as a power failure would leave them, and
    /// returns the result for each. `copied` counts the bytes of the first pass.
    ///
    /// A set that was left out of the freeze, and turns out to have changed, gets a later instant. A
    /// set fails if no consistent copy is possible within its budget, or if the disk has no spare
    /// space, in which case its staging copies are deleted.
    pub async fn stage(
        &self,
        sets: Vec<VolumeSet>,
        copied: ByteCounter,
    ) -> Vec<Result<StagedSet, CopyError>> {
        let mut groups = Vec::new();
        for set in sets {
            groups.push(self.open_group(set).await);
        }

        let began = Clock::wall();
        let shared = self.converge(&mut groups, &copied).await.unwrap_or(began);

        let has_others = groups.len() > 1;
        let mut results = Vec::new();
        for mut group in groups {
            let mut instant = shared;
            if has_others && (matches!(group.state, State::Deferred) || group.may_retry()) {
                let alone = std::slice::from_mut(&mut group);
                instant = self.converge(alone, &copied).await.unwrap_or(shared);
            }
            results.push(blocking(move |_| group.save(instant)).await);
        }
        results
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

    async fn open_group(&self, set: VolumeSet) -> Group {
        let mut copies = BTreeMap::new();
        let mut state = State::Changed;
        for name in &set.names {
            match self.open_staging(name).await {
                Ok(staging) => _ = copies.insert(name.clone(), staging),
                Err(error) => state = State::Failed(error),
            }
        }

        let copies = Arc::new(Mutex::new(copies));
        Group { set, copies, state }
    }

    /// Makes the copies consistent, and returns their instant. `None` if no volume has changed since
    /// the previous pass over it.
    async fn converge(&self, groups: &mut [Group], copied: &ByteCounter) -> Option<Wall> {
        if precopy(groups, copied).await {
            return None;
        }

        let mut attempt = 1;
        loop {
            let began = Clock::wall();
            if precopy(groups, &ByteCounter::default()).await {
                return Some(began);
            }

            let instant = self.update_frozen(groups).await;
            if attempt == ATTEMPTS || !groups.iter().any(Group::may_retry) {
                return Some(instant);
            }

            tracing::debug!(attempt, "retrying the freeze of a snapshot");
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs the last pass, and returns the time at which all writers were frozen.
    async fn update_frozen(&self, groups: &mut [Group]) -> Wall {
        let mut members = Vec::new();
        for group in groups {
            match group.state {
                State::Unchanged { scan } if scan > SCAN_MAX => group.state = State::Deferred,
                State::Unchanged { .. } | State::Changed => members.push(group),
                State::Deferred | State::Captured { .. } | State::Failed(_) => {}
            }
        }

        for group in &members {
            Quiescence::await_stops(&self.0, &group.set.names).await;
        }
        let prepared = members
            .iter()
            .map(|group| Quiescence::prepare(&self.0, &group.set.names, group.set.max_freeze));
        let prepared = join_all(prepared).await;

        let start = Stopwatch::start();
        let freezes = members
            .iter()
            .zip(prepared)
            .map(|(group, it)| group.freeze(it, start));
        let frozen = join_all(freezes).await;
        let instant = Clock::wall();

        let passes = members
            .iter()
            .zip(frozen)
            .map(|(group, it)| self.capture(group, it, start));
        let results = join_all(passes).await;

        for (group, result) in members.into_iter().zip(results) {
            group.state = result.unwrap_or_else(State::Failed);
        }
        instant
    }

    /// Copies the last changes of a group whose freeze began at `start`, and thaws its writers.
    async fn capture(
        &self,
        group: &Group,
        frozen: Result<Quiescence, CopyError>,
        start: Stopwatch,
    ) -> Result<State, CopyError> {
        let quiescence = frozen?;
        let pass = group.update(Writers::Frozen(staging::now()), ByteCounter::default());
        let is_consistent = group.within_budget(start, pass).await??;

        let freeze = quiescence.has_running_writers().then(|| start.elapsed());
        let thawed = quiescence.finish(&self.0, &group.set.names).await;
        thawed.map_err(|cause| group.freeze_error(cause))?;
        if !is_consistent {
            return Err(group.freeze_error(io::Error::other(
                "files changed during the copy, although all containers that use the volume were paused; check whether a process on the host writes to the volume",
            )));
        }
        Ok(State::Captured { freeze })
    }
}

/// Runs a pass beside the writers. Returns whether it found no change.
async fn precopy(groups: &mut [Group], copied: &ByteCounter) -> bool {
    for group in &mut *groups {
        if matches!(group.state, State::Failed(_)) && !group.may_retry() {
            continue;
        }
        let start = Stopwatch::start();
        group.state = match group.update(Writers::Running, Arc::clone(copied)).await {
            Ok(true) => State::Unchanged {
                scan: start.elapsed(),
            },
            Ok(false) => State::Changed,
            Err(error) => State::Failed(error),
        };
    }

    !groups
        .iter()
        .any(|group| matches!(group.state, State::Changed))
}

/// A [`VolumeSet`] that is being staged.
struct Group {
    set: VolumeSet,
    /// The staging copies by volume name. The mutex makes a pass wait for one that was canceled.
    copies: Arc<Mutex<BTreeMap<String, Staging>>>,
    state: State,
}

/// The result of the last pass over a group.
enum State {
    Changed,
    Unchanged {
        scan: Duration,
    },
    /// Left out of the freeze; see [`SCAN_MAX`].
    Deferred,
    Captured {
        freeze: Option<Duration>,
    },
    Failed(CopyError),
}

impl Group {
    fn may_retry(&self) -> bool {
        matches!(self.state, State::Failed(CopyError::Freeze { .. }))
    }

    /// Runs one pass over each volume. Returns whether all copies are consistent.
    async fn update(&self, writers: Writers, copied: ByteCounter) -> Result<bool, CopyError> {
        let copies = Arc::clone(&self.copies);
        blocking(move |cancel| {
            let mut is_consistent = true;
            for (name, staging) in copies.lock().iter_mut() {
                let pass = staging.update(writers, &copied, cancel);
                is_consistent &= pass.map_err(|error| with_remedy(name, error))?;
            }
            Ok(is_consistent)
        })
        .await
    }

    async fn freeze(
        &self,
        prepared: io::Result<Quiescence>,
        start: Stopwatch,
    ) -> Result<Quiescence, CopyError> {
        let failed = |cause| self.freeze_error(cause);
        let quiescence = prepared.map_err(failed)?;
        self.within_budget(start, quiescence.freeze())
            .await?
            .map_err(failed)?;
        Ok(quiescence)
    }

    /// The timeout does not wait for a pass, so a hanging disk cannot prolong the freeze.
    async fn within_budget<T>(
        &self,
        start: Stopwatch,
        work: impl Future<Output = T>,
    ) -> Result<T, CopyError> {
        let budget = self.set.max_freeze;
        timeout(budget.saturating_sub(start.elapsed()), work)
            .await
            .map_err(|_| CopyError::FreezeBudget {
                volume: self.name(),
                budget,
            })
    }

    fn freeze_error(&self, cause: io::Error) -> CopyError {
        CopyError::Freeze {
            volume: self.name(),
            cause,
        }
    }

    fn name(&self) -> String {
        self.set.names.first().cloned().unwrap_or_default()
    }

    fn save(self, instant: Wall) -> Result<StagedSet, CopyError> {
        let result = match self.state {
            State::Captured { freeze } => Ok(freeze),
            State::Unchanged { .. } => Ok(None),
            State::Changed | State::Deferred => Err(CopyError::Changed),
            State::Failed(error) => Err(error),
        };
        let freeze = *result.as_ref().unwrap_or(&None);

        let mut volumes = BTreeMap::new();
        for (name, mut staging) in std::mem::take(&mut *self.copies.lock()) {
            if matches!(result, Err(CopyError::NoStagingSpace(_))) {
                staging.discard()?;
            } else {
                // After a failure too, so that the next snapshot is incremental.
                volumes.insert(name, staging.save(freeze)?);
            }
        }
        result.map(|_| StagedSet { volumes, instant })
    }
}

#[derive(Clone, Copy)]
struct Stopwatch(Clock, Mono);

impl Stopwatch {
    fn start() -> Self {
        let clock = Clock::new();
        Self(clock, clock.mono())
    }

    fn elapsed(self) -> Duration {
        self.0.mono().since(self.1)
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
