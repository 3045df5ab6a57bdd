//! redb tables and transactions.

use std::io;
use std::path::Path;

use maelstrom_base::hash::Hash64;
use maelstrom_base::id::{ClusterId, NodeId};
use maelstrom_base::time::Wall;
use maelstrom_crdt::clock::Hlc;
use maelstrom_crdt::registry::Change;
use maelstrom_crdt::row::{Key, Kind, Register};
use maelstrom_crdt::row::{KeyError, RowError};
use maelstrom_crdt::tree;
use redb::{Builder, Database, ReadTransaction, ReadableTable, Table, TableDefinition};

use crate::store::error::StoreError;
use crate::store::{FORMAT, LoadedState, QuarantinedRow, SYNC_WATERMARK_KEY};

type Bytes = &'static [u8];

/// Checksummed metadata: format, IDs, epoch, clock, and other modules' keys under `note/<name>`.
const META: TableDefinition<'_, &'static str, Bytes> = TableDefinition::new("meta");
/// Table of checksummed rows, keyed by key hash followed by key. Peers send rows in hash order, so
/// a joining node only appends.
const ROWS: TableDefinition<'_, Bytes, Bytes> = TableDefinition::new("placed");
/// Table that preserves unreadable rows verbatim.
const QUARANTINE: TableDefinition<'_, Bytes, Bytes> = TableDefinition::new("quarantine");

/// The size of redb's cache in bytes. All rows are in memory anyway, so only the inner pages that a
/// commit visits are worth caching: about 1 % of 40 MB with 100,000 rows. redb's default is 1 GiB.
const CACHE_BYTES: usize = 4 << 20;

/// The cause of a failed database operation.
pub(super) enum DatabaseFailure {
    Engine(redb::Error),
    Damaged(String),
    Format(u64),
}

impl<E: Into<redb::Error>> From<E> for DatabaseFailure {
    fn from(error: E) -> Self {
        Self::Engine(error.into())
    }
}

impl DatabaseFailure {
    /// Converts the failure to an error for the operator.
    pub(super) fn at(self, path: &Path, doing: &'static str) -> StoreError {
        let owned = path.to_owned();
        match self {
            Self::Engine(redb::Error::Io(source)) => StoreError::from_io(path, doing, source),
            Self::Engine(
                error @ (redb::Error::DatabaseAlreadyOpen
                | redb::Error::PreviousIo
                | redb::Error::DatabaseClosed),
            ) => StoreError::Io {
                path: owned,
                doing,
                source: io::Error::other(error),
            },
            Self::Engine(redb::Error::Corrupted(why)) | Self::Damaged(why) => {
                StoreError::Damaged { path: owned, why }
            }
            Self::Engine(error) => StoreError::Damaged {
                path: owned,
                why: error.to_string(),
            },
            Self::Format(found) => StoreError::Format { path: owned, found },
        }
    }
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    // Without the integrity check, redb trusts a cleanly closed file even if it is corrupt, and may
    // later panic or return wrong rows.
    builder
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true);
    builder
}

/// Opens an existing database. An empty file is rejected.
pub(super) fn open(path: &Path) -> Result<Database, DatabaseFailure> {
    Ok(builder().open(path)?)
}

pub(super) fn create(path: &Path, node: NodeId, cluster: ClusterId) -> Result<(), DatabaseFailure> {
    let database = builder().create(path)?;
    let transaction = database.begin_write()?;
    create_tables(&transaction, node, cluster, 0)?;
    transaction.commit()?;
    database.close()?;
    Ok(())
}

fn create_tables(
    transaction: &redb::WriteTransaction,
    node: NodeId,
    cluster: ClusterId,
    hlc: u64,
) -> Result<(), DatabaseFailure> {
    let mut meta = transaction.open_table(META)?;
    for (name, number) in [
        ("format", FORMAT),
        ("node", node.0),
        ("cluster", cluster.0),
        ("epoch", 0),
        ("hlc", hlc),
    ] {
        set_number(&mut meta, name, number)?;
    }
    transaction.open_table(ROWS)?;
    transaction.open_table(QUARANTINE)?;
    Ok(())
}

/// Opens a read transaction as a consistent view.
pub(super) fn freeze(database: &Database) -> Result<ReadTransaction, DatabaseFailure> {
    use redb::ReadableDatabase as _;
    Ok(database.begin_read()?)
}

pub(super) fn fingerprint(of: &ReadTransaction, except: Kind) -> Result<u64, DatabaseFailure> {
    let mut hash = Hash64::default();
    for entry in of.open_table(ROWS)?.iter()? {
        let (key, value) = entry?;
        if !read_row(key.value(), value.value()).is_ok_and(|(key, _)| key.kind() == except) {
            // The value includes a checksum of the key.
            hash.bytes(value.value());
        }
    }
    Ok(hash.finish())
}

/// Creates a database for a fresh node from the rows, clock and given metadata keys of `from`.
/// `node` maps the old node ID to the new one. Fails on corrupt rows.
pub(super) fn copy(
    from: &ReadTransaction,
    to: &Path,
    node: impl FnOnce(NodeId) -> NodeId,
    metadata_keys: &[&str],
) -> Result<(), DatabaseFailure> {
    let meta = from.open_table(META)?;
    check_format(&meta)?;
    let node = node(NodeId(number(&meta, "node")?));
    let cluster = ClusterId(number(&meta, "cluster")?);
    let hlc = number(&meta, "hlc")?;

    let database = builder().create(to)?;
    let transaction = database.begin_write()?;
    create_tables(&transaction, node, cluster, hlc)?;
    {
        let mut new_meta = transaction.open_table(META)?;
        for name in metadata_keys {
            let bytes = read_metadata(&meta, name)?;
            write_metadata(&mut new_meta, name, bytes.as_deref())?;
        }

        let mut rows = transaction.open_table(ROWS)?;
        for entry in from.open_table(ROWS)?.iter()? {
            let (key, value) = entry?;
            read_row(key.value(), value.value())
                .map_err(|error| DatabaseFailure::Damaged(error.to_string()))?;
            rows.insert(key.value(), value.value())?;
        }
    }
    transaction.commit()?;
    database.close()?;
    Ok(())
}

/// Rejects other formats, so that they are not mistaken for corruption and moved aside.
fn check_format(meta: &impl ReadableTable<&'static str, Bytes>) -> Result<(), DatabaseFailure> {
    match number(meta, "format")? {
        FORMAT => Ok(()),
        found => Err(DatabaseFailure::Format(found)),
    }
}

/// Loads all state, increments the epoch and quarantines corrupt rows in one transaction, which is
/// committed only if `is_durable` is set.
pub(super) fn load(
    database: &Database,
    now: Wall,
    is_durable: bool,
) -> Result<LoadedState, DatabaseFailure> {
    let transaction = database.begin_write()?;
    let loaded = {
        let mut meta = transaction.open_table(META)?;
        check_format(&meta)?;
        // The wall clock keeps the epoch ahead of earlier ones that were never persisted.
        let epoch = number(&meta, "epoch")?.saturating_add(1).max(now.0);
        set_number(&mut meta, "epoch", epoch)?;

        let mut rows = transaction.open_table(ROWS)?;
        let (registers, damaged) = read_rows(&rows)?;
        let mut quarantine = transaction.open_table(QUARANTINE)?;
        let mut quarantined = Vec::new();
        for (table_key, value, why) in damaged {
            quarantine.insert(&table_key[..], &value[..])?;
            rows.remove(&table_key[..])?;
            let key = table_key
                .get(size_of::<u64>()..)
                .and_then(|key| Key::from_bytes(key).ok())
                .map_or_else(|| format!("{table_key:02x?}"), |key| key.to_string());
            let why = why.to_string();
            quarantined.push(QuarantinedRow { key, why });
        }
        // Below the watermark, a missing row would count as deleted instead of being fetched again.
        if !quarantined.is_empty() {
            write_metadata(&mut meta, SYNC_WATERMARK_KEY, None)?;
        }

        LoadedState {
            node: NodeId(number(&meta, "node")?),
            cluster: ClusterId(number(&meta, "cluster")?),
            epoch,
            is_durable,
            hlc: Hlc(number(&meta, "hlc")?),
            registers,
            quarantined,
            is_first_start: false,
        }
    };

    if is_durable {
        transaction.commit()?;
    } else {
        transaction.abort()?;
    }
    Ok(loaded)
}

/// The reason that a stored row is unreadable.
#[derive(Debug, thiserror::Error)]
enum CorruptRow {
    #[error("truncated database key")]
    TruncatedKey,
    #[error("checksum mismatch")]
    Checksum,
    #[error("the database row is stored under the wrong key")]
    Misplaced,
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Value(#[from] RowError),
}

/// The result of scanning the row table: the intact rows, and the table key, raw value and error of
/// each corrupt row.
type RowScan = (Vec<(Key, Register)>, Vec<(Vec<u8>, Vec<u8>, CorruptRow)>);

fn read_rows(rows: &Table<'_, Bytes, Bytes>) -> Result<RowScan, DatabaseFailure> {
    let mut registers = Vec::new();
    let mut damaged = Vec::new();
    for entry in rows.iter()? {
        let (table_key, value) = entry?;
        match read_row(table_key.value(), value.value()) {
            Ok(row) => registers.push(row),
            Err(why) => damaged.push((table_key.value().to_vec(), value.value().to_vec(), why)),
        }
    }
    Ok((registers, damaged))
}

fn read_row(table_key: &[u8], value: &[u8]) -> Result<(Key, Register), CorruptRow> {
    let (hash, key) = table_key
        .split_first_chunk::<8>()
        .ok_or(CorruptRow::TruncatedKey)?;
    let bytes = strip_checksum(key, value).ok_or(CorruptRow::Checksum)?;
    let key = Key::from_bytes(key)?;
    if *hash != tree::key_hash(key.kind(), key.name()).to_be_bytes() {
        return Err(CorruptRow::Misplaced);
    }
    Ok((key, Register::decode(bytes)?))
}

/// The table key of a row: the hash of its key, then the key. Invalid keys get one too, and are
/// detected when the row is read.
fn table_key_of(key: &[u8]) -> Vec<u8> {
    let hash = Key::from_bytes(key).map_or(0, |key| tree::key_hash(key.kind(), key.name()));
    [&hash.to_be_bytes(), key].concat()
}

/// Commits row changes, the clock's high-water mark and a metadata entry in one durable
/// transaction.
pub(super) fn commit(
    database: &Database,
    changes: &[Change],
    removed: &[Key],
    hlc: Hlc,
    metadata_entry: Option<(&str, &[u8])>,
) -> Result<(), DatabaseFailure> {
    // If a key was changed twice, the later change must win: the sort is stable.
    let mut sorted: Vec<_> = changes
        .iter()
        .map(|change| (table_key_of(&change.key.to_bytes()), change))
        .collect();
    sorted.sort_by(|(a, _), (b, _)| a.cmp(b));

    let transaction = database.begin_write()?;
    {
        let mut rows = transaction.open_table(ROWS)?;
        for (table_key, Change { key, encoded }) in sorted {
            rows.insert(&table_key[..], &add_checksum(&key.to_bytes(), encoded)[..])?;
        }
        for key in removed {
            rows.remove(&table_key_of(&key.to_bytes())[..])?;
        }

        let mut meta = transaction.open_table(META)?;
        // Batched writes may arrive out of order, but the clock's high-water mark must never
        // decrease.
        let mark = number(&meta, "hlc")?.max(hlc.0);
        set_number(&mut meta, "hlc", mark)?;
        if let Some((name, bytes)) = metadata_entry {
            write_metadata(&mut meta, name, Some(bytes))?;
        }
    }
    Ok(transaction.commit()?)
}

pub(super) fn set_cluster(database: &Database, cluster: ClusterId) -> Result<(), DatabaseFailure> {
    let transaction = database.begin_write()?;
    set_number(&mut transaction.open_table(META)?, "cluster", cluster.0)?;
    Ok(transaction.commit()?)
}

/// Sets a metadata key, or removes it if `bytes` is `None`.
pub(super) fn set_metadata(
    database: &Database,
    name: &str,
    bytes: Option<&[u8]>,
) -> Result<(), DatabaseFailure> {
    let transaction = database.begin_write()?;
    write_metadata(&mut transaction.open_table(META)?, name, bytes)?;
    Ok(transaction.commit()?)
}

fn write_metadata(
    meta: &mut Table<'_, &'static str, Bytes>,
    name: &str,
    bytes: Option<&[u8]>,
) -> Result<(), DatabaseFailure> {
    let name = format!("note/{name}");
    match bytes {
        Some(bytes) => meta.insert(&name[..], &add_checksum(name.as_bytes(), bytes)[..])?,
        None => meta.remove(&name[..])?,
    };
    Ok(())
}

pub(super) fn get_metadata(
    database: &Database,
    name: &str,
) -> Result<Option<Vec<u8>>, DatabaseFailure> {
    read_metadata(&freeze(database)?.open_table(META)?, name)
}

fn read_metadata(
    meta: &impl ReadableTable<&'static str, Bytes>,
    name: &str,
) -> Result<Option<Vec<u8>>, DatabaseFailure> {
    let name = format!("note/{name}");
    let Some(value) = meta.get(&name[..])? else {
        return Ok(None);
    };
    let bytes = strip_checksum(name.as_bytes(), value.value());
    bytes
        .map(|bytes| Some(bytes.to_vec()))
        .ok_or_else(|| DatabaseFailure::Damaged(format!("checksum mismatch in {name}")))
}

fn number(
    meta: &impl ReadableTable<&'static str, Bytes>,
    name: &str,
) -> Result<u64, DatabaseFailure> {
    let value = meta
        .get(name)?
        .ok_or_else(|| DatabaseFailure::Damaged(format!("{name} is missing")))?;
    let bytes =
        strip_checksum(name.as_bytes(), value.value()).and_then(|bytes| bytes.try_into().ok());
    bytes
        .map(u64::from_le_bytes)
        .ok_or_else(|| DatabaseFailure::Damaged(format!("checksum mismatch in {name}")))
}

fn set_number(
    meta: &mut Table<'_, &'static str, Bytes>,
    name: &str,
    number: u64,
) -> Result<(), DatabaseFailure> {
    meta.insert(
        name,
        &add_checksum(name.as_bytes(), &number.to_le_bytes())[..],
    )?;
    Ok(())
}

fn checksum(key: &[u8], bytes: &[u8]) -> [u8; 8] {
    let mut hash = Hash64::default();
    hash.bytes(key);
    hash.bytes(bytes);
    hash.finish().to_le_bytes()
}

/// Prepends a checksum. It covers the key too, so a value that ended up under another key is
/// detected.
fn add_checksum(key: &[u8], bytes: &[u8]) -> Vec<u8> {
    let mut value = checksum(key, bytes).to_vec();
    value.extend_from_slice(bytes);
    value
}

fn strip_checksum<'a>(key: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
    let (sum, bytes) = value.split_first_chunk::<8>()?;
    (*sum == checksum(key, bytes)).then_some(bytes)
}
