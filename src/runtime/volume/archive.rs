//! Writes a tree as a POSIX (pax) tar archive, with GNU tar's extensions for extended attributes
//! and sparse files (format 1.0).

use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{FileType, OFlags};
use tar::{EntryType, Header};

use super::CopyError;
use super::reader::{self, Attributes, Entry, Inode, Kind, NANOS_PER_SECOND, Walk};

/// The size of a tar block in bytes.
pub(super) const BLOCK: usize = 512;

/// The prefix of the pax keywords for extended attributes.
pub(super) const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

pub(super) const END_OF_ARCHIVE: [u8; 2 * BLOCK] = [0; 2 * BLOCK];

/// Writes the archive of `tree`. After an error it has no end marker, so it cannot be imported.
pub(crate) fn write(tree: &Path, output: &mut dyn Write) -> Result<(), CopyError> {
    let mut walk = Walk::new(tree, Path::new(""))?;
    while let Some(entry) = walk.next_entry()? {
        // tar cannot represent sockets, which are useless without their process.
        if entry.stat.kind == FileType::Socket {
            continue;
        }

        let failed = |error| CopyError::at(&entry.path, error);
        let inode = walk
            .open(&entry)
            .map_err(failed)?
            .ok_or(CopyError::Changed)?;
        write_entry(&entry, &inode, output).map_err(failed)?;
        walk.has_raced |= inode.current_stat()?.ctime != entry.stat.ctime;
    }

    if walk.has_raced {
        return Err(CopyError::Changed);
    }
    Ok(output.write_all(&END_OF_ARCHIVE)?)
}

/// Writes the archive of a volume that Docker has just created.
pub(crate) fn write_empty(output: &mut dyn Write) -> io::Result<()> {
    let attributes = Attributes {
        mode: 0o755,
        ..Attributes::default()
    };
    Headers::new(&attributes).write(Path::new("./"), EntryType::Directory, 0, output)?;
    output.write_all(&END_OF_ARCHIVE)
}

/// Returns the number of bytes between `size` and the next block boundary.
pub(super) fn padding(size: u64) -> usize {
    (size.wrapping_neg() % BLOCK as u64) as usize
}

pub(super) fn write_entry(entry: &Entry, inode: &Inode, output: &mut dyn Write) -> io::Result<()> {
    let mut headers = Headers::new(&inode.attributes()?);
    let path = &entry.path;
    if let Some(target) = &entry.first_link {
        headers.set_target(target);
        return headers.write(path, EntryType::Link, 0, output);
    }

    match inode.kind()? {
        Kind::File => write_file(headers, path, inode, output),
        Kind::Directory => {
            let path = if path.as_os_str().is_empty() {
                Path::new(".")
            } else {
                path
            };
            headers.write(&path.join(""), EntryType::Directory, 0, output)
        }
        Kind::Symlink(target) => {
            headers.set_target(&target);
            headers.write(path, EntryType::Symlink, 0, output)
        }
        Kind::Special(FileType::Fifo, _) => headers.write(path, EntryType::Fifo, 0, output),
        Kind::Special(kind, device) => {
            headers.ustar.set_device_major(rustix::fs::major(device))?;
            headers.ustar.set_device_minor(rustix::fs::minor(device))?;
            let kind = if kind == FileType::BlockDevice {
                EntryType::Block
            } else {
                EntryType::Char
            };
            headers.write(path, kind, 0, output)
        }
    }
}

fn write_file(
    mut headers: Headers,
    path: &Path,
    inode: &Inode,
    output: &mut dyn Write,
) -> io::Result<()> {
    let file = inode.open(OFlags::RDONLY)?;
    let size = inode.stat.size;
    let extents = reader::extents(&file, size)?;
    let stored: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();

    if stored == size {
        headers.write(path, EntryType::Regular, size, output)?;
    } else {
        let mut map = Vec::new();
        write_map(&extents, size, &mut map)?;
        map.resize(map.len().next_multiple_of(BLOCK), 0);

        headers.add(b"GNU.sparse.major", b"1");
        headers.add(b"GNU.sparse.minor", b"0");
        headers.add(b"GNU.sparse.name", path.as_os_str().as_bytes());
        headers.add(b"GNU.sparse.realsize", size.to_string().as_bytes());

        // A reader without sparse support must not mistake the map for the file's content.
        let alias = format!("GNUSparseFile.0/{}", inode.stat.id.1);
        headers.write(
            Path::new(&alias),
            EntryType::Regular,
            map.len() as u64 + stored,
            output,
        )?;
        output.write_all(&map)?;
    }

    let mut buffer = reader::chunk_buffer(size);
    for (offset, length) in reader::chunks(&extents) {
        file.read_exact_at(&mut buffer[..length], offset)?;
        output.write_all(&buffer[..length])?;
    }
    output.write_all(&[0; BLOCK][..padding(stored)])
}

/// Writes the map of a sparse file.
pub(super) fn write_map(
    extents: &[Range<u64>],
    size: u64,
    output: &mut dyn Write,
) -> io::Result<()> {
    writeln!(output, "{}", extents.len() + 1)?;
    // GNU tar takes the length of the file from the last extent.
    for extent in extents.iter().chain([&(size..size)]) {
        writeln!(output, "{}\n{}", extent.start, extent.end - extent.start)?;
    }
    Ok(())
}

/// The ustar header of an entry, and the pax records for what does not fit in it.
pub(super) struct Headers {
    ustar: Header,
    records: Vec<u8>,
}

impl Headers {
    pub(super) fn new(attributes: &Attributes) -> Self {
        let mtime = attributes.mtime;
        let seconds = mtime / NANOS_PER_SECOND;
        let nanos = mtime % NANOS_PER_SECOND;
        let mut ustar = Header::new_ustar();
        ustar.set_uid(attributes.owner.0.into());
        ustar.set_gid(attributes.owner.1.into());
        ustar.set_mode(attributes.mode);
        ustar.set_mtime(seconds.try_into().unwrap_or(0));

        let mut headers = Self {
            ustar,
            records: Vec::new(),
        };
        let sign = if mtime < 0 { "-" } else { "" };
        headers.add(
            b"mtime",
            format!("{sign}{}.{:09}", seconds.abs(), nanos.abs()).as_bytes(),
        );

        for (name, value) in &attributes.xattrs {
            let mut keyword = XATTR_PREFIX.to_vec();
            for byte in name {
                match byte {
                    b'%' => keyword.extend(b"%25"),
                    b'=' => keyword.extend(b"%3D"),
                    _ => keyword.push(*byte),
                }
            }
            headers.add(&keyword, value);
        }
        headers
    }

    /// Adds the record `LENGTH KEYWORD=VALUE\n`, whose length includes its own digits.
    pub(super) fn add(&mut self, keyword: &[u8], value: &[u8]) {
        let rest = [b" ", keyword, b"=", value, b"\n"].concat();
        let digits = |number: usize| number.to_string().len();
        let length = rest.len() + digits(rest.len() + digits(rest.len()));
        self.records
            .extend_from_slice(length.to_string().as_bytes());
        self.records.extend_from_slice(&rest);
    }

    /// Returns a ustar name field, and adds a record if the name is truncated there.
    fn name_field(&mut self, keyword: &[u8], name: &Path) -> [u8; 100] {
        let name = name.as_os_str().as_bytes();
        let mut field = [0; 100];
        let length = name.len().min(field.len());
        field[..length].copy_from_slice(&name[..length]);
        if length < name.len() {
            self.add(keyword, name);
        }
        field
    }

    fn set_target(&mut self, target: &Path) {
        self.ustar.as_old_mut().linkname = self.name_field(b"linkpath", target);
    }

    pub(super) fn write(
        mut self,
        path: &Path,
        kind: EntryType,
        size: u64,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        self.ustar.as_old_mut().name = self.name_field(b"path", path);

        let mut pax = self.ustar.clone();
        pax.as_old_mut().name = self.name_field(b"path", Path::new("PaxHeader"));
        pax.set_entry_type(EntryType::XHeader);
        pax.set_size(self.records.len() as u64);
        pax.set_cksum();
        self.records
            .resize(self.records.len().next_multiple_of(BLOCK), 0);

        self.ustar.set_entry_type(kind);
        self.ustar.set_size(size);
        self.ustar.set_cksum();

        output.write_all(pax.as_bytes())?;
        output.write_all(&self.records)?;
        output.write_all(self.ustar.as_bytes())
    }
}
