//! Brings the staging copies of volumes to one crash-consistent instant.
//!
//! Pre-copy passes run beside the application. Unless one of them finds nothing to do, all writers
//! are frozen together for a last pass. Each is thawed as soon as its own volumes are copied, so a
//! large volume does not prolong the pause of the others. The tables of a large Postgres are left out of
//! that pass, because its [`OnlineBackup`] has copied them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use maelstrom_base::time::{Mono, Wall};
use maelstrom_io::clock::Clock;
use maelstrom_model::reason::Reason;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::online_backup::{OnlineBackup, Refusal};
use super::{VolumeCopier, private_dir};
use crate::docker::quiesce::Quiescence;
use crate::volume::postgres::DataDirectory;
use crate::volume::staging::{self, Staging, Writers};
use crate::volume::{ByteCounter, CopyError, Staged, StagingMethod, blocking, usage};

/// Attempts at the last pass, unless it exceeds the budget. Together, their delays are long enough
/// for a volume whose writes have ended to need no freeze.
const ATTEMPTS: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Unchanged volumes that take longer than this to scan are not worth a pause of their writers.
const SCAN_MAX: Duration = Duration::from_secs(1);

/// A Postgres gets an online backup, which costs it a checkpoint, if the frozen pass would have to compare
/// more bytes or visit more files. Either takes up to 0.3 s.
const ONLINE_BYTES: u64 = 128 << 20;
const ONLINE_FILES: u64 = 15_000;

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

/// What has become of a [`VolumeSet`].
#[derive(Debug)]
pub struct StagingResult {
    pub staged: Result<StagedSet, CopyError>,
    /// For each volume whose Postgres needed an online backup and got none, the reason.
    pub online_refusals: BTreeMap<String, Reason>,
}

impl VolumeCopier {
    /// Updates the staging copies of `sets` to one instant, as a power failure would leave them, and
    /// returns the result for each. `copied` counts the bytes of the first pass.
    ///
    /// A set that was left out of the freeze, and turns out to have changed, gets a later instant. A
    /// set fails if no consistent copy is possible within its budget, or if the disk has no spare
    /// space, in which case its staging copies are deleted.
    pub async fn stage(&self, sets: Vec<VolumeSet>, copied: ByteCounter) -> Vec<StagingResult> {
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
            results.push(StagingResult {
                online_refusals: std::mem::take(&mut group.refusals),
                staged: blocking(move |_| group.save(instant)).await,
            });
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

    /// Returns the bytes that deleting a volume's staging copy would free, which is none with reflinks.
    ///
    /// # Errors
    /// The volume is missing or not accessible.
    pub async fn staging_space(&self, name: &str) -> Result<u64, CopyError> {
        let live = self.data_dir(name).await?;
        blocking(move |cancel| {
            let copy = private_dir(&live).join(staging::DIR);
            let method = StagingMethod::detect(&live.with_file_name(""));
            if method == StagingMethod::Reflink || !copy.exists() {
                return Ok(0);
            }
            Ok(usage(&copy, cancel)?.bytes)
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
        Group {
            set,
            copies,
            state,
            backups: BTreeMap::new(),
            refusals: BTreeMap::new(),
        }
    }

    /// Makes the copies consistent, and returns their instant. `None` if no volume has changed since
    /// the previous pass over it.
    async fn converge(&self, groups: &mut [Group], copied: &ByteCounter) -> Option<Wall> {
        if precopy(groups, copied).await {
            return None;
        }

        let mut attempt = 1;
        loop {
            // The log that has piled up during a backup gets a pass of its own.
            if self.back_up_databases(groups).await {
                precopy(groups, &ByteCounter::default()).await;
            }

            let mut instant = Clock::wall();
            if !precopy(groups, &ByteCounter::default()).await {
                // This pass may have met a database that has only just become busy.
                if self.back_up_databases(groups).await {
                    continue;
                }
                // One slow pass may only have met a burst of writes.
                if groups.iter().any(Group::exceeds_budget) {
                    precopy(groups, &ByteCounter::default()).await;
                }
                instant = self.update_frozen(groups).await;
            }

            for group in &mut *groups {
                group.confirm_backups().await;
            }
            if attempt == ATTEMPTS || !groups.iter().any(Group::may_retry) {
                return Some(instant);
            }

            tracing::debug!(attempt, "retrying the freeze of a snapshot");
            attempt += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Copies the tables of each Postgres for which the freeze would be long. Returns whether there was any.
    /// A volume gets one try.
    async fn back_up_databases(&self, groups: &mut [Group]) -> bool {
        let mut has_copied = false;
        for group in groups
            .iter_mut()
            .filter(|it| matches!(it.state, State::Changed))
        {
            for (name, live) in group.long_freezes() {
                match self.back_up_database(&group.copies, &name, live).await {
                    Ok(None) => {}
                    Ok(Some(backup)) => {
                        tracing::info!(
                            volume = name,
                            "copied the tables of Postgres by its online backup"
                        );
                        group.backups.insert(name, backup);
                        has_copied = true;
                    }
                    Err(refusal) => group.refuse(name, refusal),
                }
            }
        }
        has_copied
    }

    async fn back_up_database(
        &self,
        copies: &Copies,
        name: &str,
        live: PathBuf,
    ) -> Result<Option<OnlineBackup>, Refusal> {
        let Some(directory) = blocking(move |_| Ok(DataDirectory::find(&live)?)).await? else {
            return Ok(None);
        };
        let mut backup = OnlineBackup::start(&self.0, name, directory).await?;

        let (copies, name) = (Arc::clone(copies), name.to_owned());
        let tables = backup.directory.tables();
        blocking(move |cancel| {
            let mut copies = copies.lock();
            let copy = copies.get_mut(&name).ok_or(CopyError::Missing(name))?;
            copy.update_logged(tables, cancel)
        })
        .await?;

        backup.stop().await?;
        Ok(Some(backup))
    }

    /// Runs the last pass, and returns the time at which all writers were frozen.
    async fn update_frozen(&self, groups: &mut [Group]) -> Wall {
        let mut members = Vec::new();
        for group in groups {
            match group.state {
                State::Unchanged { scan } if scan > SCAN_MAX => group.state = State::Deferred,
                // The writers would be paused for the whole budget, and in vain.
                State::Changed if group.exceeds_budget() => {
                    group.state = State::Failed(group.budget_error());
                }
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

/// The staging copies by volume name. The mutex makes a pass wait for one that was canceled.
type Copies = Arc<Mutex<BTreeMap<String, Staging>>>;

/// A [`VolumeSet`] that is being staged.
struct Group {
    set: VolumeSet,
    copies: Copies,
    state: State,
    /// By volume name.
    backups: BTreeMap<String, OnlineBackup>,
    refusals: BTreeMap<String, Reason>,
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

    /// The volumes for which an online backup is worth a try, with their directories.
    fn long_freezes(&self) -> Vec<(String, PathBuf)> {
        let copies = self.copies.lock();
        let long = copies.iter().filter(|(name, copy)| {
            let is_untried =
                !self.backups.contains_key(*name) && !self.refusals.contains_key(*name);
            is_untried && (copy.backlog.bytes > ONLINE_BYTES || copy.backlog.files > ONLINE_FILES)
        });
        long.map(|(name, copy)| (name.clone(), copy.live().to_owned()))
            .collect()
    }

    /// Whether the last pass shows that a frozen one would take too long.
    fn exceeds_budget(&self) -> bool {
        let time = || {
            self.copies
                .lock()
                .values()
                .map(|it| it.backlog.time)
                .sum::<Duration>()
        };
        matches!(self.state, State::Changed) && time() > self.set.max_freeze
    }

    /// Goes on without the online backup of a volume.
    fn refuse(&mut self, name: String, refusal: Refusal) {
        tracing::warn!(volume = name, %refusal, "cannot use the online backup of Postgres");
        if let Some(copy) = self.copies.lock().get_mut(&name) {
            copy.forget_logged();
        }
        self.refusals.insert(name, refusal.into());
    }

    /// Gives up the backups whose log is in doubt, which takes another attempt.
    async fn confirm_backups(&mut self) {
        // A pass that was canceled may still hold the copies, and they will not be used.
        if matches!(self.state, State::Failed(_)) && !self.may_retry() {
            return;
        }
        for (name, mut backup) in std::mem::take(&mut self.backups) {
            match backup.confirm().await {
                Ok(()) => _ = self.backups.insert(name, backup),
                Err(refusal) => {
                    let cause = io::Error::other(refusal.to_string());
                    self.state = State::Failed(self.freeze_error(cause));
                    self.refuse(name, refusal);
                }
            }
        }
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
        let left = self.set.max_freeze.saturating_sub(start.elapsed());
        timeout(left, work).await.map_err(|_| self.budget_error())
    }

    fn budget_error(&self) -> CopyError {
        CopyError::FreezeBudget {
            volume: self.name(),
            budget: self.set.max_freeze,
        }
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

    fn save(mut self, instant: Wall) -> Result<StagedSet, CopyError> {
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
                continue;
            }

            if let Some(backup) = self.backups.remove(&name).filter(|_| result.is_ok()) {
                backup.complete(&mut staging)?;
            }
            // After a failure too, so that the next snapshot is incremental.
            volumes.insert(name, staging.save(freeze)?);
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
