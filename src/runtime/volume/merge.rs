//! Merges a seed into a volume that containers may be using.
//!
//! The merge base is recorded in a `trusted` extended attribute of the volume's root. Containers cannot
//! see it, and moves and snapshots carry it along with the data that it describes.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use maelstrom_base::hash::hash64;
use maelstrom_base::wire;
use maelstrom_model::blob::{CONTENT_ENTRY, Digest, VOLUMES};
use maelstrom_model::seed::{
    BINARY_PROBE, Content, DesiredSeed, Entry, INDEX_MAX, Index, Merge, OnConflict, ancestors,
};
use rustix::fs::{self, AtFlags, CWD, FileType, OFlags, XattrFlags};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::extract::{Origin, extract};
use super::reader::{Attributes, Inode, Kind, Stat, Tree, Walk, if_present};
use super::writer::Writer;
use super::{CopyError, check_canceled};
use crate::blobs::BlobStore;

/// The index from which the volume's files derive.
pub(crate) const BASE: &str = "trusted.maelstrom.base";

/// The index that was handled last. It is not the base if it could not be merged.
pub(crate) const SEEN: &str = "trusted.maelstrom.seen";

/// Reads [`BASE`] or [`SEEN`].
pub(crate) fn recorded(volume: &Path, attribute: &str) -> Option<Digest> {
    let mut digest = Digest([0; 32]);
    (fs::getxattr(volume, attribute, &mut digest.0[..]) == Ok(32)).then_some(digest)
}

pub(crate) fn record(volume: &Path, attributes: &[&str], index: Digest) -> io::Result<()> {
    for attribute in attributes {
        match fs::setxattr(volume, *attribute, &index.0, XattrFlags::empty()) {
            // Without a base, every difference is a conflict, which is safe.
            Ok(()) | Err(Errno::NOTSUP | Errno::PERM) => {}
            Err(error) => return Err(error.into()),
        }
    }
    File::open(volume)?.sync_all()
}

/// Makes `link` a hard link to the file of a single-file volume. Docker can mount that safely, whereas
/// a container could replace a path inside the volume with a symbolic link.
pub(crate) fn link_file(volume: &Path, link: &Path) -> io::Result<()> {
    let inode = Tree::open(volume)?.pin(Path::new(CONTENT_ENTRY))?;
    if inode.stat.kind != FileType::RegularFile {
        return Err(io::Error::other(
            "cannot mount a single-file volume: its content is not a regular file",
        ));
    }

    if link
        .symlink_metadata()
        .is_ok_and(|old| old.ino() == inode.stat.id.1)
    {
        return Ok(());
    }

    let new = link.with_extension(fastrand::u64(..).to_string());
    fs::linkat(CWD, inode.proc_path(), CWD, &new, AtFlags::SYMLINK_FOLLOW)?;
    std::fs::rename(&new, link)?;
    // The rename does nothing if a concurrent start has linked the same file.
    if_present(std::fs::remove_file(new)).map(drop)
}

/// The previous base, the new base and the written paths of a volume's last merge.
type Journal = (Option<Digest>, Digest, BTreeSet<OsString>);

/// A volume compared with a seed.
#[derive(Debug)]
pub struct Comparison {
    pub merge: Merge,
    /// See [`maelstrom_model::seed::Resolution::fingerprint`].
    pub fingerprint: u64,
    is_undo: bool,
    base: Index,
    pub local: Index,
    pub live: Index,
    stats: BTreeMap<OsString, Stat>,
}

impl Comparison {
    /// A rollback passes the path of the volume's `journal`.
    pub(crate) fn new(
        volume: &Path,
        store: &BlobStore,
        index: Digest,
        journal: Option<&Path>,
        cancel: &CancellationToken,
    ) -> Result<Self, CopyError> {
        let read = |digest| -> io::Result<Index> {
            let mut bytes = Vec::new();
            File::open(store.path(digest))?
                .take(INDEX_MAX as u64)
                .read_to_end(&mut bytes)?;
            wire::decode::<_, INDEX_MAX>(&bytes).map_err(io::Error::other)
        };
        // The index of an old snapshot may have been garbage-collected.
        let digest = recorded(volume, BASE);
        let base = digest
            .and_then(|digest| read(digest).ok())
            .unwrap_or_default();
        let local = read(index)?;

        let mut live = Index::default();
        let mut stats = BTreeMap::new();
        let mut walk = Walk::new(volume, Path::new(""))?;
        while let Some(entry) = walk.next_entry()? {
            check_canceled(cancel)?;
            let Some(inode) = walk.open(&entry)? else {
                continue;
            };
            let known = [&base, &local].map(|tree| tree.content(entry.path.as_os_str()));
            let found =
                describe(&inode, known).map_err(|error| CopyError::at(&entry.path, error))?;
            if known != [None, None] {
                stats.insert(OsString::from(&entry.path), inode.stat);
            }
            live.entries.insert(entry.path.into(), found);
        }

        let undo = journal.and_then(|path| {
            let (from, to, paths) =
                wire::decode::<Journal, INDEX_MAX>(&std::fs::read(path).ok()?).ok()?;
            (from == Some(index) && Some(to) == digest).then_some(paths)
        });
        let merge = Merge::new(&base, &local, &live, undo.as_ref());

        // A restore replaces the root, and must not be overwritten because of an earlier answer.
        let root = volume.metadata()?.ino();
        let fingerprint = hash64(format!("{root}{digest:?}{:?}", merge.conflicts).as_bytes());
        Ok(Self {
            merge,
            fingerprint,
            is_undo: undo.is_some(),
            base,
            local,
            live,
            stats,
        })
    }

    /// Updates `paths` in the volume from the seed that was extracted to `scratch`.
    fn write(
        &self,
        paths: &BTreeSet<OsString>,
        scratch: &Path,
        volume: &Path,
    ) -> Result<(), CopyError> {
        // A rollback could not tell half a merge from the writes of a container, so finish it.
        let uncanceled = CancellationToken::new();
        let mut extracted = Tree::open(scratch)?;
        let mut writer = Writer::open(volume, &uncanceled)?;
        writer.use_reserve();

        let failed = |path: &OsString, error| CopyError::at(Path::new(path), error);
        // Check every path first, so that a concurrent write is found before anything has changed.
        for path in paths {
            self.pin_unchanged(path, &mut writer.tree)
                .map_err(|error| failed(path, error))?;
        }

        // Children sort after their directory, and must be removed before it.
        for path in paths.iter().rev() {
            self.remove(path, &mut writer.tree)
                .map_err(|error| failed(path, error))?;
        }

        for (path, &Entry { owner, mode, .. }) in &self.local.entries {
            if paths.contains(path) {
                self.install(path, &mut extracted, &mut writer)
                    .map_err(|error| failed(path, error))?;
            }

            // If Docker has created the volume, its root does not have the local owner yet.
            let is_new_root =
                path.is_empty() && self.base.entries.is_empty() && self.live.is_empty();
            if (is_new_root || self.merge.permissions.contains(path))
                && let Some(inode) = if_present(writer.tree.pin(Path::new(path)))?
            {
                writer.set_attributes(
                    &inode,
                    &Attributes {
                        owner,
                        mode,
                        ..inode.attributes()?
                    },
                )?;
            }
        }
        Ok(())
    }

    /// Removes an entry that is deleted, or that a rename cannot replace.
    fn remove(&self, path: &OsStr, volume: &mut Tree) -> io::Result<()> {
        let is_dir = self.live.is_directory(path);
        let is_replaced =
            self.local.content(path).is_some() && is_dir == self.local.is_directory(path);
        if is_replaced || self.pin_unchanged(path, volume)?.is_none() {
            return Ok(());
        }

        let (dir, name) = volume.locate(Path::new(path))?;
        match fs::unlinkat(
            dir,
            name,
            if is_dir {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            },
        ) {
            Err(Errno::NOTEMPTY) => Ok(()),
            result => Ok(result?),
        }
    }

    /// Moves an entry from the extracted seed into the volume.
    fn install(&self, name: &OsStr, seed: &mut Tree, volume: &mut Writer<'_>) -> io::Result<()> {
        let path = Path::new(name);
        let new = seed.pin(path)?;
        let old = self.pin_unchanged(name, &mut volume.tree)?;
        let mut attributes = new.attributes()?;
        // Editing a file does not undo a container's chown or chmod.
        if let Some(old) = old.as_ref().filter(|old| old.stat.kind == new.stat.kind)
            && !self.merge.permissions.contains(name)
        {
            attributes.owner = old.stat.owner;
            attributes.mode = old.stat.mode;
        }

        match old {
            None if new.stat.kind == FileType::Directory => {
                let created = volume.create(path, &Kind::Directory)?;
                volume.set_attributes(&created, &attributes)
            }
            Some(_) if new.stat.kind == FileType::Directory => Ok(()),
            // A single-file mount is bound to its inode.
            Some(old)
                if name == CONTENT_ENTRY
                    && [old.stat.kind, new.stat.kind] == [FileType::RegularFile; 2] =>
            {
                let mut file = old.open(OFlags::WRONLY)?;
                let size = io::copy(&mut new.open(OFlags::RDONLY)?, &mut file)?;
                file.set_len(size)
            }
            Some(_) | None => {
                volume.set_attributes(&new, &attributes)?;
                let (from, name) = seed.locate(path)?;
                let (to, _) = volume.tree.locate(path)?;
                Ok(fs::renameat(from, name, to, name)?)
            }
        }
    }

    /// Pins an entry, and fails if a container has written to it since the comparison.
    fn pin_unchanged(&self, path: &OsStr, volume: &mut Tree) -> io::Result<Option<Inode>> {
        let inode = if_present(volume.pin(Path::new(path)))?;
        let state = |stat: &Stat| (stat.id, stat.size, stat.mtime);
        if let Some(Inode { stat, .. }) = &inode
            && stat.kind != FileType::Directory
            && self.stats.get(path).map(state) != Some(state(stat))
        {
            return Err(io::Error::other(
                "a container is writing to the file; stop the container and try again",
            ));
        }
        Ok(inode)
    }
}

/// Describes an entry of a volume. Hashes a file only if it may equal one of the `known` versions.
fn describe(inode: &Inode, known: [Option<&Content>; 2]) -> io::Result<Entry> {
    let Stat {
        size, owner, mode, ..
    } = inode.stat;
    let content = match inode.kind()? {
        Kind::Directory => Content::Directory,
        Kind::Symlink(target) => Content::Symlink(target.into()),
        Kind::Special(..) => Content::Special,
        Kind::File => {
            let file = inode.open(OFlags::RDONLY)?;
            let mut head = Vec::new();
            (&file).take(BINARY_PROBE).read_to_end(&mut head)?;

            let may_match = known.iter().any(
                |content| matches!(content, Some(Content::File { size: other, .. }) if *other == size),
            );
            let hash = if may_match {
                Digest::of(head.as_slice().chain(file).take(size))?.0
            } else {
                [0; 32]
            };
            Content::File {
                size,
                hash,
                is_binary: head.contains(&0),
            }
        }
    };

    Ok(Entry {
        content,
        owner,
        mode,
    })
}

/// Merges a seed into the volume `name`. `scratch` is a new private path on the same file system, which
/// the caller removes. An interrupted merge can be repeated.
pub(crate) fn apply(
    name: &str,
    volume: &Path,
    scratch: &Path,
    journal: &Path,
    store: &BlobStore,
    desired: DesiredSeed,
    cancel: &CancellationToken,
) -> Result<(), CopyError> {
    let DesiredSeed {
        seed,
        resolution,
        is_new,
        is_rollback,
    } = desired;
    let found = Comparison::new(
        volume,
        store,
        seed.index,
        is_rollback.then_some(journal),
        cancel,
    )?;
    let Comparison {
        merge,
        base,
        local,
        live,
        ..
    } = &found;
    let answer = resolution.and_then(|resolution| resolution.answer);
    let is_expected =
        resolution.is_some_and(|resolution| resolution.fingerprint == found.fingerprint);
    if !is_new && !is_expected && base.entries.is_empty() && !live.is_empty() {
        // A restore of another volume has replaced the content on purpose.
        return Ok(record(volume, &[BASE, SEEN], seed.index)?);
    }

    let mut paths = merge.updates.clone();
    if is_expected && answer == Some(OnConflict::Overwrite) {
        for path in &merge.conflicts {
            paths.extend(
                ancestors(path)
                    .filter(|ancestor| !live.is_directory(ancestor))
                    .map(OsStr::to_owned),
            );
            paths.insert(path.clone());
        }
    } else if let Some(path) = merge.conflicts.first()
        && is_new
        && answer != Some(OnConflict::Keep)
    {
        let cause = "a container changed the file during the release; run `maelctl deploy` again";
        return Err(CopyError::at(Path::new(path), io::Error::other(cause)));
    }

    if merge.obstacle.is_some() {
        return Ok(record(volume, &[SEEN], seed.index)?);
    }

    let mut archive = BufReader::new(File::open(store.path(seed.archive))?);
    extract(
        &mut archive,
        scratch,
        Origin::Seed(&Path::new(VOLUMES).join(name)),
        cancel,
    )?;
    let flush = || io::Result::Ok(fs::syncfs(File::open(volume)?)?);
    flush()?;

    found.write(&paths, scratch, volume)?;

    let entry: Journal = (recorded(volume, BASE), seed.index, paths);
    std::fs::write(journal, wire::encode(&entry).map_err(io::Error::other)?)?;
    flush()?;

    let keeps_base = !found.is_undo && local.is_empty() && !base.is_empty();
    let attributes: &[&str] = if keeps_base { &[SEEN] } else { &[BASE, SEEN] };
    Ok(record(volume, attributes, seed.index)?)
}
