//! Seeds: the local files that a release brings to a volume, and their three-way merge with what
//! containers have written there.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::blob::{Artifact, Digest};
use crate::validation::ValueError;

/// The largest encoded [`Index`] in bytes, which is about a million files.
pub const INDEX_MAX: usize = 256 << 20;

/// As in Git, a file is binary if this many leading bytes include a NUL.
pub const BINARY_PROBE: u64 = 8000;

/// An uploaded tree, written as `INDEX,ARCHIVE` or `INDEX,ARCHIVE,empty`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    /// The [`Index`]. Unlike the archive, it does not depend on modification times.
    pub index: Digest,
    /// A tar archive of the directory `volumes/NAME`.
    pub archive: Digest,
    /// See [`Index::is_empty`].
    pub is_empty: bool,
}

impl Seed {
    pub(crate) fn artifacts(self) -> [Artifact; 2] {
        [self.index, self.archive].map(Artifact::Archive)
    }
}

impl FromStr for Seed {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let stripped = text.strip_suffix(",empty");
        let (index, archive) = stripped.unwrap_or(text).split_once(',').ok_or_else(|| {
            ValueError::new(
                "is not a valid volume seed",
                "two digests, separated by a comma",
            )
        })?;
        Ok(Self {
            index: index.parse()?,
            archive: archive.parse()?,
            is_empty: stripped.is_some(),
        })
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_empty { ",empty" } else { "" };
        write!(f, "{},{}{suffix}", self.index, self.archive)
    }
}

/// What happens to a mounted file that has changed both locally and in its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum OnConflict {
    Keep,
    Overwrite,
}

/// The user's answer to the conflicts that were found before a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolution {
    pub answer: Option<OnConflict>,
    /// Identifies those conflicts, so that no other file is overwritten.
    pub fingerprint: u64,
}

/// The seed that a volume should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DesiredSeed {
    pub seed: Seed,
    pub resolution: Option<Resolution>,
    /// Whether an in-progress release introduces the seed, and fails on an unresolved conflict.
    /// Otherwise, as in a rollback, the volume's version is kept.
    pub is_new: bool,
    pub is_rollback: bool,
}

/// Lists a tree by relative path. The empty path is its root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub entries: BTreeMap<OsString, Entry>,
    /// The paths that `.maelignore` excludes.
    pub excluded: BTreeSet<OsString>,
    /// The paths that Git ignores. Another checkout lacks them without having deleted them.
    pub untracked: BTreeSet<OsString>,
    /// The paths on which other volumes are mounted.
    pub mount_points: BTreeSet<OsString>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub content: Content,
    pub owner: (u32, u32),
    pub mode: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    Directory,
    File {
        size: u64,
        hash: [u8; 32],
        is_binary: bool,
    },
    Symlink(OsString),
    /// A socket, FIFO or device. Never uploaded.
    Special,
}

impl Index {
    /// Whether the tree has only directories and the placeholders that keep them in Git.
    pub fn is_empty(&self) -> bool {
        self.entries.iter().all(|(path, entry)| {
            matches!(
                entry.content,
                Content::Directory | Content::File { size: 0, .. }
            ) || [".gitignore", ".gitkeep", ".keep"]
                .iter()
                .any(|name| Path::new(path).ends_with(name))
        })
    }

    pub fn content(&self, path: &OsStr) -> Option<&Content> {
        self.entries.get(path).map(|entry| &entry.content)
    }

    pub fn is_directory(&self, path: &OsStr) -> bool {
        self.content(path) == Some(&Content::Directory)
    }

    fn is_binary(&self, path: &OsStr) -> bool {
        matches!(
            self.content(path),
            Some(Content::File {
                is_binary: true,
                ..
            })
        )
    }

    /// The files of this tree that `other` lacks or has in another version.
    pub fn files_not_in(&self, other: &Self) -> BTreeSet<OsString> {
        let is_file = |path: &&OsStr| matches!(self.content(path), Some(Content::File { .. }));
        self.changes(other)
            .into_iter()
            .filter(is_file)
            .map(OsStr::to_owned)
            .collect()
    }

    /// The paths whose content differs.
    fn changes<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a OsStr> {
        let paths = self
            .entries
            .keys()
            .chain(other.entries.keys())
            .map(OsString::as_os_str);
        paths
            .filter(|path| self.content(path) != other.content(path))
            .collect()
    }
}

/// Iterates over a relative path and its parents, up to the empty path.
pub fn ancestors(path: &OsStr) -> impl Iterator<Item = &OsStr> {
    Path::new(path).ancestors().map(Path::as_os_str)
}

fn is_within(path: &OsStr, roots: &BTreeSet<OsString>) -> bool {
    ancestors(path).any(|ancestor| roots.contains(ancestor))
}

/// Why a tree cannot be merged file by file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// Binary files have changed on both sides. A mix of them would corrupt a database.
    BinaryFiles,
    /// A new nested mount would hide files that a container has written.
    HiddenFiles,
    /// A file would replace a directory to which a container has written.
    Directory,
    /// The daemon cannot access the files of volumes.
    NoAccess,
}

/// The result of comparing the last applied tree, the new local tree and the volume.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Merge {
    /// The paths to create, replace or delete.
    pub updates: BTreeSet<OsString>,
    /// The paths that get the local owner and mode.
    pub permissions: BTreeSet<OsString>,
    pub conflicts: BTreeSet<OsString>,
    /// The files that are missing locally, but may be data.
    pub retained: BTreeSet<OsString>,
    /// If set, nothing may be written, and `conflicts` are the cause.
    pub obstacle: Option<Obstacle>,
}

impl Merge {
    /// A rollback passes the paths that the last merge wrote as `undo`, and reverts exactly those.
    pub fn new(
        base: &Index,
        local: &Index,
        live: &Index,
        undo: Option<&BTreeSet<OsString>>,
    ) -> Self {
        let mut written = base.changes(live);
        written.retain(|path| live.content(path) != local.content(path));
        let files = || {
            written
                .iter()
                .copied()
                .filter(|path| live.content(path).is_some() && !live.is_directory(path))
        };
        let in_use: BTreeSet<_> = files().flat_map(ancestors).collect();

        let new_mounts = &local.mount_points - &base.mount_points;
        let hidden: Vec<_> = files()
            .filter(|path| is_within(path, &new_mounts))
            .collect();
        // Without a base, nothing says that the files were visible before.
        if !hidden.is_empty() && !base.entries.is_empty() {
            return Self::blocked(Obstacle::HiddenFiles, hidden);
        }

        let skipped = &local.excluded | &local.mount_points;
        let mut merge = Self::default();
        let is_empty = undo.is_none() && local.is_empty();
        for path in base.changes(local) {
            let new = local.content(path);
            let current = live.content(path);
            if new == current
                || undo.is_some_and(|paths| !paths.contains(path))
                || (current.is_some() && is_within(path, &skipped))
            {
                continue;
            }

            let may_be_data = (undo.is_none() && is_within(path, &base.untracked))
                || ancestors(path).any(|dir| {
                    live.is_directory(dir) && in_use.contains(dir) && local.content(dir).is_none()
                });
            // A container has removed or replaced a parent directory.
            let is_orphan = ancestors(path)
                .skip(1)
                .any(|dir| written.contains(dir) && !live.is_directory(dir));
            if (is_empty && current.is_some()) || (new.is_none() && may_be_data) {
                if !live.is_directory(path) {
                    merge.retained.insert(path.to_owned());
                }
            } else if live.is_directory(path) && in_use.contains(path) {
                return Self::blocked(Obstacle::Directory, vec![path]);
            } else if written.contains(path) || is_orphan {
                merge.conflicts.insert(path.to_owned());
            } else {
                merge.updates.insert(path.to_owned());
            }
        }

        if !is_empty || live.is_empty() {
            merge.update_permissions([base, local, live], &in_use);
        }

        written.retain(|path| !is_within(path, &skipped));
        let diverged = merge.diverged_binaries(&written, [base, local, live]);
        if !diverged.is_empty() {
            return Self::blocked(Obstacle::BinaryFiles, diverged);
        }

        // A photo or an idle database that this checkout lacks may have no other copy.
        let needs_answer = |path: &OsString| {
            undo.is_none() && local.content(path).is_none() && live.is_binary(path)
        };
        merge
            .conflicts
            .extend(merge.updates.extract_if(.., needs_answer));
        merge
    }

    /// Notes the paths whose owner or mode has changed only locally.
    fn update_permissions(&mut self, [base, local, live]: [&Index; 3], in_use: &BTreeSet<&OsStr>) {
        for (path, new) in &local.entries {
            let of = |index: &Index| {
                index
                    .entries
                    .get(path)
                    .map(|entry| (entry.owner, entry.mode))
            };
            // The owner of another checkout must not lock a program out of its data.
            if of(base) == of(live)
                && of(base).is_some_and(|old| old != (new.owner, new.mode))
                && !in_use.contains(path.as_os_str())
            {
                self.permissions.insert(path.clone());
            }
        }
    }

    /// The binary files among `written` that may belong together with a local binary change.
    fn diverged_binaries<'a>(
        &self,
        written: &BTreeSet<&'a OsStr>,
        trees: [&Index; 3],
    ) -> Vec<&'a OsStr> {
        let [base, _, live] = trees;
        let is_binary = |path: &OsStr| trees.iter().any(|tree| tree.is_binary(path));
        // SQLite keeps `NAME-wal` and `NAME-journal` next to `NAME`.
        let stem = |path: &OsStr| {
            path.to_string_lossy()
                .trim_end_matches("-wal")
                .trim_end_matches("-journal")
                .to_owned()
        };
        let edited: BTreeSet<_> = self
            .updates
            .union(&self.conflicts)
            .map(OsString::as_os_str)
            .filter(|path| is_binary(path))
            .map(stem)
            .collect();

        let is_related = |path: &OsStr| {
            let is_modified = base.content(path).is_some() && live.content(path).is_some();
            is_modified || !self.conflicts.is_empty() || edited.contains(&stem(path))
        };
        let written = written.iter().copied();
        written
            .filter(|path| !edited.is_empty() && is_binary(path) && is_related(path))
            .collect()
    }

    fn blocked(obstacle: Obstacle, paths: Vec<&OsStr>) -> Self {
        Self {
            conflicts: paths.into_iter().map(OsStr::to_owned).collect(),
            obstacle: Some(obstacle),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `PATH=VERSION` (text), `PATH#VERSION` (binary), `!EXCLUDED`, `?UNTRACKED` and `@MOUNT`.
    fn tree(text: &str) -> Index {
        let entry = |content| Entry {
            content,
            owner: (0, 0),
            mode: 0o755,
        };
        let mut index = Index::default();
        index
            .entries
            .insert(OsString::new(), entry(Content::Directory));
        for word in text.split_whitespace() {
            let Some((path, version)) = word.split_once(['=', '#']) else {
                let set = match &word[..1] {
                    "!" => &mut index.excluded,
                    "?" => &mut index.untracked,
                    _ => &mut index.mount_points,
                };
                set.insert(word[1..].into());
                continue;
            };
            for dir in ancestors(path.as_ref()) {
                index.entries.insert(dir.into(), entry(Content::Directory));
            }
            let size = version.parse().expect("a number");
            let is_binary = word.contains('#');
            index.entries.insert(
                path.into(),
                entry(Content::File {
                    size,
                    hash: [0; 32],
                    is_binary,
                }),
            );
        }
        index
    }

    /// Checks rows of base, local tree, volume, and the expected `UPDATES|CONFLICTS`.
    fn check(obstacle: Option<Obstacle>, rows: &[[&str; 4]]) {
        let list = |paths: &BTreeSet<OsString>| {
            paths
                .iter()
                .map(|path| path.to_string_lossy())
                .collect::<Vec<_>>()
                .join(" ")
        };
        for row @ [base, local, live, expected] in rows {
            let merge = Merge::new(&tree(base), &tree(local), &tree(live), None);
            let found = format!("{}|{}", list(&merge.updates), list(&merge.conflicts));
            assert_eq!((&*found, merge.obstacle), (*expected, obstacle), "{row:?}");
        }
    }

    #[test]
    fn local_edits_are_merged_unless_a_container_changed_the_same_path() {
        check(
            None,
            &[
                [
                    "a=1 b=1 d/c=1",
                    "a=2 b=1 e=1",
                    "a=1 b=2 d/c=1 f=1",
                    "a d d/c e|",
                ],
                ["a=1", "a=2", "a=2", "|"],
                ["a=1 b=1 c=1", "a=2 c=2 d=1", "a=3 b=2 d=2", "|a b c d"],
                ["d/a=1", "d/a=1 d/b=1", "d=1", "|d/b"],
                ["a=1 db#1", "a=2 db#1", "a=1 db#2", "a|"],
                ["logo#1", "logo#2", "logo#1 upload#1", "logo|"],
            ],
        );
    }

    #[test]
    fn a_checkout_that_lacks_data_deletes_none() {
        check(
            None,
            &[
                ["a=1", "", "a=1", "|"],
                ["README=1 db#1", "README=1", "README=1 db#1", "|db"],
                ["a=1", "a=0", "a=1", "|"],
                ["a=1 .gitignore=1", ".gitignore=1", "a=1 .gitignore=1", "|"],
                ["a=1 d/b=1 ?d", "a=2", "a=1 d/b=1", "a|"],
                ["a=1 d/b=1", "a=2", "a=1 d/b=1 d/c=1", "a|"],
                ["a#1 d/b#1 d/c#1", "a#2 !d", "a#1 d/b#2 d/c#1", "a|"],
            ],
        );
    }

    #[test]
    fn a_rollback_reverts_only_what_the_release_wrote() {
        let release = tree("added=1 downloaded=1 ?added");
        let written = ["added".into()].into();
        assert_eq!(
            Merge::new(&release, &tree(""), &release, Some(&written)).updates,
            written
        );
    }

    #[test]
    fn diverged_databases_are_never_mixed() {
        check(
            Some(Obstacle::BinaryFiles),
            &[
                ["a/1#1 b/2#1", "a/1#2 b/2#1", "a/1#1 b/2#2", "|b/2"],
                ["db#1", "db#2", "db#1 db-wal#1", "|db-wal"],
                ["", "CURRENT=1 1#1", "CURRENT=2 2#1", "|2"],
            ],
        );
    }

    #[test]
    fn written_files_are_neither_hidden_nor_replaced_with_their_directory() {
        check(
            Some(Obstacle::HiddenFiles),
            &[["a=1", "a=1 @d", "a=1 d/b=1", "|d/b"]],
        );
        check(
            Some(Obstacle::Directory),
            &[["d/a=1", "d=1", "d/a=2", "|d"]],
        );
    }
}
