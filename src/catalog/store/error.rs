//! Data directory errors with actionable operator-facing messages.

use std::io;
use std::path::{Path, PathBuf};

use crate::store::FORMAT;

/// A data directory error. Previously committed data is unaffected.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "data directory {} is in use by another maelstromd{holder}: stop that process, or use a different --data-dir",
        dir.display()
    )]
    InUse {
        dir: PathBuf,
        /// The process holding the lock, in parentheses; empty if unknown.
        holder: String,
    },
    #[error(
        "{} was written by {} maelstromd (format {found}; this version supports {FORMAT}): use \
         that version, or start with an empty --data-dir",
        path.display(),
        if *found > FORMAT { "a newer" } else { "an older" }
    )]
    Format {
        path: PathBuf,
        /// The format of the file.
        found: u64,
    },
    /// The restore target already contains a node's data.
    #[error(
        "{} already contains a node's data: move the data elsewhere, or pass an empty directory \
         to --data-dir",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// The backup file is invalid. Nothing was restored.
    #[error("{} is not a complete backup: {why}", path.display())]
    NoBackup {
        path: PathBuf,
        /// Description of the defect.
        why: String,
    },
    /// The database is corrupt. The file is left untouched.
    #[error(
        "{} is corrupt ({why}). Restore the node from a backup, or move the file elsewhere and \
         restart with an empty state. If the node was in a cluster, restart with `--join HOST:PORT --token-file FILE` to recover the state from a peer",
        path.display()
    )]
    Damaged {
        path: PathBuf,
        /// Description of the defect.
        why: String,
    },
    /// The disk is full. Nothing was changed.
    #[error("cannot {doing} {}: no space left on device (nothing was changed); free up disk space \
             and try again", path.display())]
    Full {
        path: PathBuf,
        /// The attempted operation.
        doing: &'static str,
    },
    #[error(
        "cannot {doing} {}: permission denied or read-only file system; make sure that the \
         daemon's user owns the directory and its contents, and that the file system is writable",
        path.display()
    )]
    Permission {
        path: PathBuf,
        /// The attempted operation.
        doing: &'static str,
        source: io::Error,
    },
    /// Any other IO error. The outcome of a write is unknown.
    #[error("cannot {doing} {}", path.display())]
    Io {
        path: PathBuf,
        /// The attempted operation.
        doing: &'static str,
        source: io::Error,
    },
}

impl StoreError {
    pub(super) fn from_io(path: &Path, doing: &'static str, source: io::Error) -> Self {
        use io::ErrorKind as Kind;
        let path = path.to_owned();
        let kind = source.kind();
        if matches!(
            kind,
            Kind::StorageFull | Kind::QuotaExceeded | Kind::FileTooLarge
        ) {
            Self::Full { path, doing }
        } else if matches!(kind, Kind::PermissionDenied | Kind::ReadOnlyFilesystem) {
            Self::Permission {
                path,
                doing,
                source,
            }
        } else if matches!(kind, Kind::InvalidData | Kind::UnexpectedEof) {
            Self::Damaged {
                path,
                why: source.to_string(),
            }
        } else {
            Self::Io {
                path,
                doing,
                source,
            }
        }
    }
}
