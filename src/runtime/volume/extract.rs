//! Extracts the tar archives of seeds and moves, whose content is untrusted.
//!
//! The `tar` crate decodes the headers. Its `Archive` is not used, because it buffers extension
//! headers of any size, splits binary pax values at newlines, lacks pax sparse files, and accepts an
//! archive that is truncated between entries.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use rustix::fs::FileType;
use tar::{EntryType, Header};
use tokio_util::sync::CancellationToken;

use super::archive::{BLOCK, XATTR_PREFIX, padding};
use super::error::quote;
use super::reader::{
    Attributes, EXTENTS_MAX, Inode, Kind, NANOS_PER_SECOND, PATH_MAX, SELINUX_LABEL, chunk_buffer,
    if_present,
};
use super::writer::Writer;
use super::{CopyError, delta};

/// Limit for the extension headers of one entry, and for the padding after an archive, in bytes.
const METADATA_MAX: u64 = 1 << 20;

/// Where an archive comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin<'a> {
    /// A seed, whose paths have this prefix. An instance needs it, so it may use the disk reserve.
    Seed(&'a Path),
    /// Another node. The archive may contain device nodes or be a [`delta`], and another may follow it.
    Move,
}

/// Extracts one archive into `tree`, which is created.
pub(crate) fn extract(
    input: &mut dyn Read,
    tree: &Path,
    origin: Origin<'_>,
    cancel: &CancellationToken,
) -> Result<(), CopyError> {
    let mut writer = Writer::open(tree, cancel)?;
    if matches!(origin, Origin::Seed(_)) {
        writer.use_reserve();
    }

    let mut has_root = false;
    let mut derived_root = None;
    while let Some(member) = Member::read(input).map_err(|error| explain(None, error))? {
        let name = member.name();
        let failed = |error| explain(Some(&name), error);
        let path = relative(&name, origin).map_err(failed)?;
        let attributes = member.attributes().map_err(failed)?;
        member
            .extract(&path, &attributes, origin, input, &mut writer)
            .map_err(failed)?;

        has_root |= path.as_os_str().is_empty();
        // The root is only as readable as its content, because PostgreSQL requires that.
        let root = derived_root.get_or_insert_with(|| implied_directory(&attributes, 0o700));
        if !member.header.entry_type().is_symlink() {
            let readable = attributes.mode & 0o044;
            root.mode |= readable | (readable >> 2);
        }
    }

    let root = derived_root.ok_or_else(|| explain(None, invalid("the archive is empty")))?;
    read_trailer(input, origin).map_err(|error| explain(None, error))?;
    if !has_root {
        let inode = writer.tree.pin(Path::new(""))?;
        writer.set_attributes(&inode, &root)?;
    }
    Ok(())
}

/// Reads the second block of the end marker. Unless another archive follows, also reads to the end
/// of the input, where its producer may still report a failure.
fn read_trailer(input: &mut dyn Read, origin: Origin<'_>) -> io::Result<()> {
    let mut trailer = vec![0; BLOCK];
    input.read_exact(&mut trailer)?;
    if origin != Origin::Move {
        input.take(METADATA_MAX).read_to_end(&mut trailer)?;
    }
    if trailer.len() as u64 > METADATA_MAX || trailer.iter().any(|byte| *byte != 0) {
        return Err(invalid("unexpected data after the end-of-archive marker"));
    }
    Ok(())
}

/// The header of an entry, with the records of the extension headers before it.
struct Member {
    header: Header,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Member {
    /// Returns `None` at the first block of the end marker.
    fn read(input: &mut dyn Read) -> io::Result<Option<Self>> {
        let mut records = BTreeMap::new();
        let mut total = 0_u64;
        loop {
            let mut header = Header::new_old();
            input.read_exact(header.as_mut_bytes())?;
            if *header.as_bytes() == [0; BLOCK] && records.is_empty() {
                return Ok(None);
            }

            let checksum = header.cksum().ok();
            header.set_cksum();
            if checksum != header.cksum().ok() {
                return Err(invalid("a tar header is corrupt"));
            }

            let flag = header.entry_type().as_byte();
            if !b"xLK".contains(&flag) {
                return Ok(Some(Self { header, records }));
            }

            let size = header.entry_size().map_err(malformed)?;
            total = total.saturating_add(size.max(BLOCK as u64));
            if total > METADATA_MAX {
                return Err(invalid("an extension header is too large"));
            }

            let mut data = vec![0; size as usize + padding(size)];
            input.read_exact(&mut data)?;
            let data = &data[..size as usize];
            let name = || data.strip_suffix(&[0]).unwrap_or(data).to_vec();
            match flag {
                b'x' => records.extend(parse_records(data).ok_or_else(|| malformed(()))?),
                b'L' => _ = records.insert(b"path".to_vec(), name()),
                _ => _ = records.insert(b"linkpath".to_vec(), name()),
            }
        }
    }

    fn record(&self, keyword: &str) -> Option<&[u8]> {
        self.records.get(keyword.as_bytes()).map(Vec::as_slice)
    }

    /// Returns a numeric record, or else the header field that it overrides.
    fn number<T: TryFrom<u64>>(&self, keyword: &str, field: io::Result<u64>) -> io::Result<T> {
        let number = self.record(keyword).map_or_else(|| field.ok(), parse);
        number
            .and_then(|number| number.try_into().ok())
            .ok_or_else(|| malformed(()))
    }

    fn name(&self) -> PathBuf {
        let field = self.header.path_bytes();
        let record = self
            .record("GNU.sparse.name")
            .or_else(|| self.record("path"));
        OsStr::from_bytes(record.unwrap_or(&field)).into()
    }

    fn target(&self) -> PathBuf {
        let field = self.header.link_name_bytes().unwrap_or_default();
        OsStr::from_bytes(self.record("linkpath").unwrap_or(&field)).into()
    }

    fn attributes(&self) -> io::Result<Attributes> {
        let mut xattrs = BTreeMap::<Vec<u8>, _>::new();
        for (keyword, value) in &self.records {
            if let Some(name) = keyword.strip_prefix(XATTR_PREFIX) {
                xattrs.insert(
                    percent_encoding::percent_decode(name).collect(),
                    value.clone(),
                );
            }
        }
        xattrs.remove(SELINUX_LABEL);

        let header = &self.header;
        let mtime = match self.record("mtime") {
            Some(text) => parse_time(text).ok_or_else(|| malformed(()))?,
            None => i128::from(header.mtime().map_err(malformed)?.cast_signed()) * NANOS_PER_SECOND,
        };

        Ok(Attributes {
            owner: (
                self.number("uid", header.uid())?,
                self.number("gid", header.gid())?,
            ),
            mode: header.mode().map_err(malformed)? & 0o7777,
            mtime,
            xattrs,
        })
    }

    fn extract(
        &self,
        path: &Path,
        attributes: &Attributes,
        origin: Origin<'_>,
        input: &mut dyn Read,
        writer: &mut Writer<'_>,
    ) -> io::Result<()> {
        let is_delta = |keyword| self.record(keyword).filter(|_| origin == Origin::Move);
        if is_delta(delta::REMOVE).is_some() {
            return if_present(writer.remove(path)).map(drop);
        }
        create_parents(path, attributes, writer)?;

        let device = |kind| {
            if origin != Origin::Move {
                return Err(invalid("device files are not allowed"));
            }
            let major = self.header.device_major()?.unwrap_or(0);
            let minor = self.header.device_minor()?.unwrap_or(0);
            Ok(Kind::Special(kind, rustix::fs::makedev(major, minor)))
        };
        #[expect(clippy::wildcard_enum_match_arm, reason = "any byte is an entry type")]
        let kind = match self.header.entry_type() {
            EntryType::Regular => Kind::File,
            EntryType::Directory => Kind::Directory,
            EntryType::Symlink => Kind::Symlink(self.target()),
            EntryType::Fifo => Kind::Special(FileType::Fifo, 0),
            EntryType::Char => device(FileType::CharacterDevice)?,
            EntryType::Block => device(FileType::BlockDevice)?,
            EntryType::Link => {
                let linked = if_present(writer.link(path, &relative(&self.target(), origin)?))?;
                return linked.ok_or_else(|| invalid("the hard link target is not in the archive"));
            }
            _ => return Err(invalid("the file type is not supported")),
        };

        let patched_size = is_delta(delta::PATCH);
        let may_exist = kind == Kind::Directory || patched_size.is_some();
        let inode = match if_present(writer.tree.pin(path))? {
            Some(inode) if may_exist && inode.kind()? == kind => inode,
            Some(_) | None => writer.create(path, &kind)?,
        };

        if let Some(size) = patched_size {
            patch(
                &inode,
                parse(size).ok_or_else(|| malformed(()))?,
                input,
                writer,
            )?;
        } else if kind == Kind::File {
            let stored = self.number("size", self.header.entry_size())?;
            let (size, extents) = self.read_extents(stored, input)?;
            writer.set_content(&inode, size, &extents, |buffer, _| input.read_exact(buffer))?;
            input.read_exact(&mut [0; BLOCK][..padding(stored)])?;
        }
        writer.set_attributes(&inode, attributes)
    }

    /// Returns the length and the data extents of a file that takes `stored` bytes in the archive.
    fn read_extents(
        &self,
        mut stored: u64,
        input: &mut dyn Read,
    ) -> io::Result<(u64, Vec<Range<u64>>)> {
        let (size, map) = if let Some(size) = self.record("GNU.sparse.realsize") {
            let mut input = input.take(stored);
            let map = read_pax_map(&mut input)?;
            let padding = padding(stored - input.limit());
            input.read_exact(&mut [0; BLOCK][..padding])?;
            stored = input.limit();
            (parse(size).ok_or_else(|| malformed(()))?, map)
        } else {
            (stored, vec![(0, stored)])
        };

        let extents = extents_of(map, size)?;
        if extents.iter().map(|it| it.end - it.start).sum::<u64>() != stored {
            return Err(malformed(()));
        }
        Ok((size, extents))
    }
}

/// Applies the map and the pieces of a [`delta::PATCH`].
fn patch(
    inode: &Inode,
    size: u64,
    input: &mut dyn Read,
    writer: &mut Writer<'_>,
) -> io::Result<()> {
    let extents = extents_of(read_pax_map(input)?, size)?;
    let file = writer.set_extents(inode, size, &extents)?;

    let mut buffer = chunk_buffer(size.min(delta::PIECE as u64));
    for (offset, length) in delta::pieces(&extents) {
        let mut is_changed = [0];
        input.read_exact(&mut is_changed)?;
        if is_changed != [0] {
            input.read_exact(&mut buffer[..length])?;
            writer.write_at(&file, &buffer[..length], offset)?;
        }
    }
    Ok(())
}

/// Checks that a map ascends within a file of `size` bytes.
fn extents_of(map: SparseMap, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents = Vec::new();
    let mut end = 0;
    for (offset, length) in map {
        if offset < end || offset > size || length > size - offset {
            return Err(malformed(()));
        }
        end = offset + length;
        extents.push(offset..end);
    }
    Ok(extents)
}

/// The offsets and lengths of a sparse file's data.
type SparseMap = Vec<(u64, u64)>;

fn read_pax_map(input: &mut dyn Read) -> io::Result<SparseMap> {
    let mut number = || {
        let mut line = [0; 21];
        for end in 0..line.len() {
            input.read_exact(&mut line[end..=end])?;
            if line[end] == b'\n' {
                return parse::<u64>(&line[..end]).ok_or_else(|| malformed(()));
            }
        }
        Err(malformed(()))
    };

    let count = number()?;
    // The map ends with an empty extent.
    if count > EXTENTS_MAX as u64 + 1 {
        return Err(invalid("the sparse file map is too large"));
    }
    (0..count).map(|_| Ok((number()?, number()?))).collect()
}

/// Creates the directories above `path` that have no entry of their own so far.
fn create_parents(path: &Path, child: &Attributes, writer: &mut Writer<'_>) -> io::Result<()> {
    if if_present(writer.tree.locate(path))?.is_some() {
        return Ok(());
    }

    let mut parent = PathBuf::new();
    for name in path.parent().into_iter().flatten() {
        parent.push(name);
        match if_present(writer.tree.pin(&parent))? {
            Some(inode) if inode.stat.kind == FileType::Directory => {}
            Some(_) => {
                return Err(invalid(
                    "a parent directory in the path is a symbolic link or a file",
                ));
            }
            None => {
                let inode = writer.create(&parent, &Kind::Directory)?;
                writer.set_attributes(&inode, &implied_directory(child, 0o755))?;
            }
        }
    }
    Ok(())
}

fn implied_directory(child: &Attributes, mode: u32) -> Attributes {
    Attributes {
        mode,
        xattrs: BTreeMap::new(),
        ..*child
    }
}

/// Normalizes a name in the archive to a path beneath the volume's root.
fn relative(mut name: &Path, origin: Origin<'_>) -> io::Result<PathBuf> {
    let outside = || invalid("the path points outside the volume");
    if let Origin::Seed(prefix) = origin {
        name = name.strip_prefix(prefix).map_err(|_| outside())?;
    }

    let mut path = PathBuf::new();
    for component in name.components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            Component::ParentDir | Component::RootDir | Component::Prefix(_) => {
                return Err(outside());
            }
        }
    }

    if path.as_os_str().len() > PATH_MAX {
        return Err(invalid("the path is too long"));
    }
    Ok(path)
}

/// Parses pax records of the form `LENGTH KEYWORD=VALUE\n`.
fn parse_records(mut data: &[u8]) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut records = BTreeMap::new();
    while !data.is_empty() {
        let space = memchr::memchr(b' ', data)?;
        let (record, rest) = data.split_at_checked(parse(&data[..space])?)?;
        let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = memchr::memchr(b'=', record)?;
        records.insert(record[..equals].to_vec(), record[equals + 1..].to_vec());
        data = rest;
    }
    Some(records)
}

/// Parses decimal seconds into nanoseconds.
fn parse_time(text: &[u8]) -> Option<i128> {
    let text = str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{seconds}{fraction:0<9.9}").parse().ok()
}

fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// Discards the cause, because the messages of the `tar` crate contain unescaped input.
fn malformed<E>(_cause: E) -> io::Error {
    invalid("a header is malformed")
}

/// Distinguishes faults of the archive from those of the disk or the connection.
fn explain(entry: Option<&Path>, error: io::Error) -> CopyError {
    CopyError::Archive(match (error.kind(), entry) {
        (ErrorKind::UnexpectedEof, None) => "the archive is empty or truncated".to_owned(),
        (ErrorKind::UnexpectedEof, Some(path)) => format!("truncated at entry {}", quote(path)),
        (ErrorKind::AlreadyExists, Some(path)) => format!("duplicate entry {}", quote(path)),
        (ErrorKind::InvalidData, Some(path)) => format!("entry {}: {error}", quote(path)),
        (ErrorKind::InvalidData, None) => error.to_string(),
        (_, Some(path)) => return CopyError::at(path, error),
        (_, None) => return error.into(),
    })
}
