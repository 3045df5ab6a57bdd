//! What can go wrong with a data directory, as sentences for the operator: what happened, where,
//! and what to do about it.

use std::io;
use std::path::{Path, PathBuf};

use crate::registry::store::FORMAT;

/// Why the data directory could not be used. Data that was committed before is untouched.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "data dir {} is in use by another maelstromd{holder}: stop that one, or start this one with another --data-dir",
        dir.display()
    )]
    InUse {
        dir: PathBuf,
        /// The process that uses it, in brackets; empty if unknown.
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
    /// A backup is not restored over a node.
    #[error(
        "{} already has the data of a node: use an empty directory with --data-dir, or move that one \
         away",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// Nothing was restored from the file.
    #[error("{} is not a complete backup: {why}", path.display())]
    NoBackup {
        path: PathBuf,
        /// What is wrong with the file.
        why: String,
    },
    /// The file is left where it is.
    #[error(
        "{} is damaged ({why}): restore it from a backup, or move it away and start again; \
         the node then starts as a new one without components, or joins its cluster with --join \
         HOST:PORT --token-file FILE",
        path.display()
    )]
    Damaged {
        path: PathBuf,
        /// What is wrong with the file.
        why: String,
    },
    /// The disk is full. Nothing was changed.
    #[error("cannot {doing} {}: no room is left on its disk; nothing was changed; free some space \
             and try again", path.display())]
    Full {
        path: PathBuf,
        /// What was attempted.
        doing: &'static str,
    },
    #[error(
        "cannot {doing} {}: no permission, or the disk is read-only; let the user of maelstromd \
         own the directory and everything in it",
        path.display()
    )]
    Permission {
        path: PathBuf,
        /// What was attempted.
        doing: &'static str,
        source: io::Error,
    },
    /// Any other error of the system. If it was a write, it is unknown whether the disk has it.
    #[error("cannot {doing} {}", path.display())]
    Io {
        path: PathBuf,
        /// What was attempted.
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
