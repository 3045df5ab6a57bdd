//! Data directory errors with actionable operator-facing messages.

use std::io;
use std::path::{Path, PathBuf};

use crate::registry::store::FORMAT;

/// A data directory error. Previously committed data is unaffected.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "data dir {} is in use by another maelstromd{holder}: stop that one, or start this one with another --data-dir",
        dir.display()
    )]
    InUse {
        dir: PathBuf,
        /// The process holding the lock, in parentheses; empty if unknown.
        holder: String,
    },
    #[error(
        "{} was written by {} maelstromd (format {found}, this one knows {FORMAT}): use that \
         version, or start with an empty --data-dir",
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
        "{} already has the data of a node: use an empty directory with --data-dir, or move that one \
         away",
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
        "{} is damaged ({why}): restore it from a backup, or move it away and start again; \
         the node then starts as a new one without components, or joins its cluster with --join \
         HOST:PORT --token-file FILE",
        path.display()
    )]
    Damaged {
        path: PathBuf,
        /// Description of the defect.
        why: String,
    },
    /// The disk is full. Nothing was changed.
    #[error("cannot {doing} {}: no room is left on its disk; nothing was changed; free some space \
             and try again", path.display())]
    Full {
        path: PathBuf,
        /// The attempted operation.
        doing: &'static str,
    },
    #[error(
        "cannot {doing} {}: no permission, or the disk is read-only; let the user of maelstromd \
         own the directory and everything in it",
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
