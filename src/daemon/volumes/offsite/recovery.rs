//! Disaster recovery: creates a node from the off-site repository.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use maelstrom_admin::api::RecoveryFile;
use maelstrom_base::time::Wall;
use maelstrom_catalog::store::{Store, StoreError};
use maelstrom_model::blob::Digest;
use maelstrom_runtime::blobs::BlobStore;
use maelstrom_runtime::volume::ByteCounter;
use tempfile::TempDir;

use super::maintenance::retained_states;
use super::{
    BLOBS_DIR, CREDENTIALS, MANIFEST_FILE, Manifest, OffsiteError, ResticSnapshot, STATE_FILE,
    list, probe,
};
use crate::error::DaemonError;
use crate::volumes::backup::{self, RestoreSummary};
use crate::volumes::snapshots::restic::{Repository, Restic};

/// Restores the cluster state and the blobs into an empty data directory, and returns the time of the
/// backup. `at` is the ID of a backup; the default is the latest. Takes the storage credentials from
/// the environment, and never writes to the repository. Must not be called from an async runtime.
///
/// # Errors
/// The directory is not empty, the repository cannot be read, or it has no single matching backup.
/// No node is created in that case.
pub fn restore_offsite(
    url: &str,
    key_file: &Path,
    at: Option<&str>,
    data_dir: &Path,
) -> Result<(RestoreSummary, Wall), DaemonError> {
    if Store::exists(data_dir) {
        return Err(StoreError::NotEmpty(data_dir.to_owned()).into());
    }

    let key: RecoveryFile = fs::read(key_file)
        .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
        .map_err(DaemonError::io(format!(
            "read the recovery file {}",
            key_file.display()
        )))?;
    let env = CREDENTIALS.map(|name| Some((name.to_owned(), std::env::var(name).ok()?)));
    let repository = Repository {
        url: url.to_owned(),
        password: key.password,
        env: env.into_iter().flatten().collect(),
    };

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let downloaded = runtime.and_then(|runtime| {
        runtime
            .block_on(download(&repository, at, data_dir))
            .map_err(io::Error::other)
    });
    let (dir, time) = downloaded.map_err(DaemonError::io("restore"))?;

    let summary = backup::restore_from(&dir.path().join(STATE_FILE), Some(&repository), data_dir)?;
    Ok((summary, time))
}

/// Downloads the blobs into the blob store, and the state backup into a temporary directory.
async fn download(
    repository: &Repository,
    at: Option<&str>,
    data_dir: &Path,
) -> Result<(TempDir, Wall), OffsiteError> {
    let restic = Restic::find().await?;
    probe(&restic, repository).await?;
    let all = list(&restic, repository).await?;
    let state = select(&all, at)?;

    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(data_dir)?;
    let dir = tempfile::tempdir_in(data_dir)?;
    restic
        .restore(repository, &state.id, dir.path(), ByteCounter::default())
        .await?;

    let manifest: Manifest = serde_json::from_slice(&fs::read(dir.path().join(MANIFEST_FILE))?)?;
    if let Some(id) = manifest.blobs {
        restic
            .restore(repository, &id, dir.path(), ByteCounter::default())
            .await?;
        install_blobs(&dir.path().join(BLOBS_DIR), &BlobStore::new(data_dir))?;
    }
    Ok((dir, state.time()))
}

fn install_blobs(from: &Path, store: &BlobStore) -> io::Result<()> {
    // This also creates the store's directory.
    store.check_free_space(0).map_err(io::Error::other)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if let Some(digest) = entry.file_name().to_str().and_then(Digest::from_hex) {
            fs::rename(entry.path(), store.path(digest))?;
        }
    }
    Ok(rustix::fs::syncfs(File::open(from)?)?)
}

/// Selects a state backup. With several lineages, the latest could be that of a drill or of an empty
/// replacement cluster, so the operator must choose.
fn select<'a>(
    all: &'a [ResticSnapshot],
    at: Option<&str>,
) -> Result<&'a ResticSnapshot, OffsiteError> {
    let retained = retained_states(all);
    let latest = *retained.first().ok_or(OffsiteError::Empty)?;
    let reason = match at {
        None if retained
            .iter()
            .all(|state| state.lineage() == latest.lineage()) =>
        {
            return Ok(latest);
        }
        None => "the backup repository contains backups of several clusters",
        Some(id) => {
            let matching = all
                .iter()
                .filter(|snapshot| snapshot.is_state() && snapshot.id.starts_with(id));
            if let [only] = matching.collect::<Vec<_>>()[..] {
                return Ok(only);
            }
            "the backup ID is unknown or ambiguous"
        }
    };

    let lines = retained.iter().map(|state| {
        let lineage = state.lineage().unwrap_or_default();
        format!(
            "\n  {:.8}  {:.0}  cluster {lineage:016x}",
            state.id,
            state.time()
        )
    });
    let choices: String = lines.collect();
    Err(OffsiteError::Ambiguous { reason, choices })
}
