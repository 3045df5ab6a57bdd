//! Store recovery: killed processes, full disks, truncated or corrupt files, and other format
//! versions.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use maelstrom_base::id::ClusterId;
use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;
use maelstrom_catalog::store::{LoadedState, SYNC_WATERMARK_KEY, Store, StoreError};
use maelstrom_crdt::clock::Hlc;
use maelstrom_crdt::{Change, Key, Kind, Registry, Row, WritePrecondition};
use redb::{Database, ReadableTable as _, TableDefinition};

use crate::support::disk::SmallDisk;

const CHILD_ENV_VAR: &str = "MAELSTROM_STORE_CHILD";
const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("placed");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

#[test]
fn only_the_owner_can_read_the_registry_file_even_in_a_directory_that_all_can_read() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().expect("a folder");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("our folder");
    drop(open(dir.path()));
    let file = fs::metadata(dir.path().join("registry.redb")).expect("it exists");
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_restart_finds_the_same_node_a_higher_epoch_and_every_row() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, first) = open(dir.path());
    assert!(first.is_first_start && first.registers.is_empty());
    let mut registry = Registry::restore(first.node, first.hlc, first.registers);
    put(&mut store, &mut registry, "api", b"v1").expect("a put");
    store
        .set_metadata("token", Some(b"secret"))
        .expect("a note");
    store.set_cluster(ClusterId(7)).expect("a cluster");
    drop(store);

    let (mut store, second) = open(dir.path());
    assert_eq!((second.node, second.epoch, first.epoch), (first.node, 2, 1));
    assert_eq!(
        (second.cluster, second.hlc, second.is_first_start),
        (ClusterId(7), registry.hlc(), false)
    );
    assert_eq!(
        store.metadata("token").expect("a note").as_deref(),
        Some(&b"secret"[..])
    );
    assert_eq!(
        Registry::restore(second.node, second.hlc, second.registers).root(),
        registry.root()
    );
}

#[test]
fn a_removed_row_is_gone_after_a_restart() {
    let dir = tempfile::tempdir().expect("a folder");
    fill(dir.path(), 2);
    let (mut store, _) = open(dir.path());
    let forgotten = [Key::new(Kind::COMPONENT, "c-00000").expect("a key")];
    store
        .commit_with(&[], &forgotten, Hlc(0), None)
        .expect("forgotten");
    drop(store);
    assert_eq!(
        names(&open(dir.path()).1),
        BTreeSet::from(["c-00001".to_owned()])
    );
}

#[test]
fn a_data_dir_in_use_is_refused_with_the_process_that_uses_it() {
    let dir = tempfile::tempdir().expect("a folder");
    let _first = open(dir.path());
    let error = Store::open(dir.path(), 1, Wall(0))
        .expect_err("in use")
        .to_string();
    let holder = format!(
        "in use by another maelstromd (process {})",
        std::process::id()
    );
    assert!(
        error.contains(&holder) && error.contains("--data-dir"),
        "{error}"
    );
}

#[test]
fn a_data_dir_that_cannot_be_made_is_refused_with_its_path() {
    let dir = tempfile::tempdir().expect("a folder");
    fs::write(dir.path().join("file"), b"").expect("a file");
    let path = dir.path().join("file/data");
    let error = Store::open(&path, 1, Wall(0))
        .expect_err("a file is in the way")
        .to_string();
    assert!(error.contains(path.to_str().expect("a path")), "{error}");
}

#[test]
fn data_dir_of_another_user_is_rejected_with_a_hint() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().expect("a folder");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o500)).expect("our folder");
    let path = dir.path().to_owned();
    let opened = std::thread::spawn(move || {
        // Drop this thread's capabilities, so that file permissions apply even to root. Other
        // threads are unaffected.
        let mut capabilities = rustix::thread::capabilities(None).expect("capabilities");
        capabilities.effective = rustix::thread::CapabilitySet::empty();
        rustix::thread::set_capabilities(None, capabilities).expect("dropped");
        Store::open(&path, 1, Wall(0))
            .expect_err("read-only")
            .to_string()
    });
    let error = opened.join().expect("a thread");
    assert!(error.contains("owns the directory"), "{error}");
}

#[test]
fn a_file_of_a_newer_release_is_refused_and_left_as_it_is() {
    let dir = tempfile::tempdir().expect("a folder");
    fill(dir.path(), 3);
    raw(dir.path(), |change| set_format(change, 7));
    for _ in 0..2 {
        let error = Store::open(dir.path(), 1, Wall(0))
            .expect_err("newer")
            .to_string();
        let expected = "was written by a newer maelstromd (format 7; this version supports 4): \
                        use that version, or start with an empty --data-dir";
        assert!(error.ends_with(expected), "{error}");
    }
}

#[test]
fn a_damaged_row_is_quarantined_the_others_load_and_it_does_not_count_as_deleted() {
    let dir = tempfile::tempdir().expect("a folder");
    fill(dir.path(), 5);
    open(dir.path())
        .0
        .set_metadata(SYNC_WATERMARK_KEY, Some(b"all of them"))
        .expect("a note");
    raw(dir.path(), |change| {
        let (place, _) = row_of(change, "c-00002");
        change
            .open_table(ROWS)
            .expect("rows")
            .insert(&place[..], &b"nonsense, no register"[..])
            .expect("an insert");
    });
    let (mut store, loaded) = open(dir.path());
    assert_eq!(store.metadata(SYNC_WATERMARK_KEY).expect("readable"), None);
    let [quarantined] = &loaded.quarantined[..] else {
        panic!("{:?}", loaded.quarantined)
    };
    assert_eq!(
        (quarantined.key.as_str(), quarantined.why.as_str()),
        ("component c-00002", "checksum mismatch")
    );
    assert_eq!(names(&loaded).len(), 4);
    drop(store);
    assert_eq!(open(dir.path()).1.quarantined, [], "it is reported once");
}

#[test]
fn a_row_under_the_key_of_another_is_quarantined() {
    let dir = tempfile::tempdir().expect("a folder");
    fill(dir.path(), 5);
    raw(dir.path(), |change| {
        let (mut place, value) = row_of(change, "c-00002");
        let mut rows = change.open_table(ROWS).expect("rows");
        rows.remove(&place[..]).expect("a removal");
        place[0] ^= 1;
        rows.insert(&place[..], &value[..]).expect("an insert");
    });
    let (store, loaded) = open(dir.path());
    let [quarantined] = &loaded.quarantined[..] else {
        panic!("{:?}", loaded.quarantined)
    };
    assert_eq!(
        (quarantined.key.as_str(), quarantined.why.as_str()),
        (
            "component c-00002",
            "the database row is stored under the wrong key"
        )
    );
    assert_eq!(names(&loaded).len(), 4);
    drop(store);
    raw(dir.path(), |change| {
        let mut rows = change.open_table(ROWS).expect("rows");
        let row = (&b"x"[..], &b"under a key that is none"[..]);
        rows.insert(row.0, row.1).expect("an insert");
    });
    let (mut store, loaded) = open(dir.path());
    assert_eq!(loaded.quarantined[0].why, "truncated database key");
    let mut registry = Registry::restore(loaded.node, loaded.hlc, loaded.registers);
    put(&mut store, &mut registry, "c-00002", b"again").expect("a put");
    drop(store);
    assert_eq!(names(&open(dir.path()).1).len(), 5);
}

#[test]
fn of_two_changes_to_one_key_in_one_commit_the_later_one_wins() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, loaded) = open(dir.path());
    let mut registry = Registry::restore(loaded.node, loaded.hlc, loaded.registers);
    let mut changes = Vec::new();
    for text in [&b"first"[..], b"second"] {
        changes.extend(put_in_memory(&mut registry, "api", text).0);
        changes.extend(put_in_memory(&mut registry, "other", text).0);
    }
    store.commit(&changes, registry.hlc()).expect("durable");
    drop(store);
    let loaded = open(dir.path()).1;
    assert_eq!(
        Registry::restore(loaded.node, loaded.hlc, loaded.registers).root(),
        registry.root()
    );
}

#[test]
fn an_emptied_file_does_not_count_as_a_first_start() {
    let dir = tempfile::tempdir().expect("a folder");
    fill(dir.path(), 1);
    fs::write(file(dir.path()), b"").expect("our file");
    let error = Store::open(dir.path(), 1, Wall(0)).expect_err("empty");
    assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
    assert!(
        error.to_string().contains("registry.redb is corrupt"),
        "{error}"
    );
}

#[test]
fn an_interrupted_first_start_begins_again() {
    let dir = tempfile::tempdir().expect("a folder");
    fs::write(dir.path().join("registry.redb.new"), b"half").expect("a file");
    assert!(open(dir.path()).1.is_first_start);
}

#[test]
fn a_truncated_file_is_refused_or_complete_and_never_causes_a_panic() {
    let (dir, whole) = whole_file();
    let step = (whole.len() / 150).max(1);
    let cuts = (0..whole.len()).step_by(step).chain([
        1,
        63,
        64,
        319,
        320,
        4095,
        4096,
        4097,
        whole.len() - 1,
    ]);
    let mut refused = 0;
    for cut in cuts {
        fs::write(file(dir.path()), &whole[..cut]).expect("our file");
        refused += check_altered(dir.path(), &format!("cut at {cut}"), true);
    }
    println!("cut files refused: {refused}");
}

#[test]
fn a_file_with_an_altered_byte_is_refused_or_its_rows_are_quarantined_and_it_never_causes_a_panic()
{
    let (dir, whole) = whole_file();
    let step = (whole.len() / 300).max(1);
    let mut refused = 0;
    for at in (0..whole.len()).step_by(step).chain(0..330) {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x41;
        fs::write(file(dir.path()), &bytes).expect("our file");
        refused += check_altered(dir.path(), &format!("byte {at} altered"), false);
    }
    println!("altered files refused: {refused}");
}

#[test]
fn every_acknowledged_put_survives_a_kill() {
    if let Some(dir) = std::env::var_os(CHILD_ENV_VAR) {
        return write_until_killed(dir.as_ref());
    }
    let dir = tempfile::tempdir().expect("a folder");
    let mut rng = Rng::from_seed(u64::from(std::process::id()));
    let mut acknowledged = BTreeSet::new();
    for round in 0..8 {
        let mut child = Command::new(std::env::current_exe().expect("this test"))
            .args([
                "--exact",
                "cluster::store::every_acknowledged_put_survives_a_kill",
                "--nocapture",
            ])
            .env(CHILD_ENV_VAR, dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a child");
        let mut lines = BufReader::new(child.stdout.take().expect("its output")).lines();
        let mut news = 0;
        let mut deadline = None;
        // Kill the child at a random moment after its first put, whatever it is doing then.
        let delay = Duration::from_micros(rng.below(60_000));
        while let Some(Ok(line)) = lines.next() {
            let Some((_, key)) = line.split_once("ack ") else {
                continue;
            };
            acknowledged.insert(key.to_owned());
            news += 1;
            if *deadline.get_or_insert_with(|| Instant::now() + delay) <= Instant::now() {
                let _ = child.kill();
            }
        }
        let _ = child.wait();
        assert!(news > 0, "round {round}: the child wrote nothing");
        let (_store, loaded) = open(dir.path());
        let found = names(&loaded);
        let lost: Vec<&String> = acknowledged.difference(&found).collect();
        assert_eq!(
            lost,
            Vec::<&String>::new(),
            "round {round}: acknowledged and lost"
        );
        assert_eq!(loaded.quarantined, []);
        assert_eq!(
            loaded.epoch,
            2 * (round + 1),
            "each start of either side counts"
        );
    }
    println!("{} acknowledged puts outlived 8 kills", acknowledged.len());
}

/// Subprocess of the crash recovery test: writes to the store until it is killed.
fn write_until_killed(dir: &Path) {
    let (mut store, loaded) = open(dir);
    let mut registry = Registry::restore(loaded.node, loaded.hlc, loaded.registers);
    for n in 0.. {
        let name = format!("{}-{n}", loaded.epoch);
        put(&mut store, &mut registry, &name, &[7; 300]).expect("a put");
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "\nack {name}").and_then(|()| out.flush());
    }
}

#[test]
#[ignore = "requires root"]
fn a_full_disk_refuses_a_put_keeps_earlier_ones_and_works_again_when_there_is_space() {
    let directory = tempfile::tempdir().expect("a folder");
    let disk = SmallDisk::mount(directory.path(), "1536k");
    let dir = disk.path().join("data");
    let (mut store, loaded) = open(&dir);
    let mut registry = Registry::restore(loaded.node, loaded.hlc, loaded.registers);
    let ballast = disk.path().join("ballast");
    fs::write(&ballast, vec![0; 512 * 1024]).expect("half of the disk");
    let mut kept = BTreeSet::new();
    let error = (0..)
        .find_map(|n| {
            let name = format!("c-{n}");
            let written = put(&mut store, &mut registry, &name, &[n as u8; 8000]);
            written.map(|()| kept.insert(name)).err()
        })
        .expect("it must fill up");
    assert!(
        error
            .to_string()
            .contains("no space left on device (nothing was changed)"),
        "{error}"
    );
    let again = put(&mut store, &mut registry, "again", &[1; 8000]).expect_err("still full");
    assert!(matches!(again, StoreError::Full { .. }), "{again}");
    // The sync watermark must not be stored without the rows that it covers.
    store
        .set_metadata(SYNC_WATERMARK_KEY, Some(b"before"))
        .expect("a few bytes");
    let mut changes = Vec::new();
    let mut all = Vec::new();
    for n in 0..40 {
        let (change, written) = put_in_memory(&mut registry, &format!("vouched-{n}"), &[3; 60_000]);
        changes.extend(change);
        all.push(written);
    }
    let refused = store.commit_with(&changes, &[], registry.hlc(), Some(b"after"));
    assert!(
        matches!(refused, Err(StoreError::Full { .. })),
        "{refused:?}"
    );
    assert_eq!(
        store
            .metadata(SYNC_WATERMARK_KEY)
            .expect("readable")
            .as_deref(),
        Some(&b"before"[..])
    );
    all.into_iter()
        .rev()
        .for_each(|written| registry.undo(written));
    let root = registry.root();
    fs::remove_file(&ballast).expect("the ballast is removed");
    put(&mut store, &mut registry, "with-room", &[2; 8000]).expect("there is room");
    kept.insert("with-room".to_owned());
    assert_ne!(registry.root(), root);
    drop(store);
    let (_store, loaded) = open(&dir);
    assert_eq!(
        names(&loaded),
        kept,
        "refused puts are not there, acknowledged ones are"
    );
    assert_eq!(
        Registry::restore(loaded.node, loaded.hlc, loaded.registers).root(),
        registry.root()
    );
}

#[test]
#[ignore = "requires root"]
fn a_node_starts_on_a_full_disk_with_all_rows_and_a_higher_epoch_each_time() {
    let directory = tempfile::tempdir().expect("a folder");
    let disk = SmallDisk::mount(directory.path(), "3m");
    let dir = disk.path().join("data");
    fill(&dir, 20);
    let ballast = disk.fill();
    {
        let (mut store, loaded) = open(&dir);
        let mut registry = Registry::restore(loaded.node, loaded.hlc, loaded.registers);
        // Also exhaust the free pages inside the database file.
        for size in [8000, 10] {
            let refused = (0..).find(|n| {
                let name = format!("d-{size}-{n}");
                put(&mut store, &mut registry, &name, &vec![1; size]).is_err()
            });
            assert!(refused.is_some());
        }
    }
    // Fill the disk again, because closing the database file released some space.
    assert_eq!(disk.fill(), ballast);
    let start = |now| Store::open(&dir, 1, Wall(now)).expect("it starts").1;
    let first = start(5_000);
    let second = start(6_000);
    assert_eq!((first.epoch, second.epoch), (5_000, 6_000));
    assert!(names(&second).len() >= 20 && second.registers == first.registers);
    fs::remove_file(ballast).expect("the ballast is removed");
    let third = start(7_000);
    assert_eq!((third.epoch, third.is_durable), (7_000, true));
    assert_eq!(start(0).epoch, 7_001, "the clock was set back");
}

fn open(dir: &Path) -> (Store, LoadedState) {
    Store::open(dir, 42, Wall(0)).unwrap_or_else(|error| panic!("{error}"))
}

fn file(dir: &Path) -> PathBuf {
    dir.join("registry.redb")
}

fn put_in_memory(
    registry: &mut Registry,
    name: &str,
    bytes: &[u8],
) -> (Vec<Change>, maelstrom_crdt::WriteReceipt) {
    let row = Row {
        format: 1,
        bytes: bytes.to_vec().into(),
    };
    let written = registry
        .put(
            Kind::COMPONENT,
            name,
            row,
            WritePrecondition::Any,
            Wall(1_000_000),
        )
        .expect("a put");
    (written.changed.clone(), written)
}

/// A put as the daemon does it: applied in memory, written to disk, and undone if the disk fails.
fn put(
    store: &mut Store,
    registry: &mut Registry,
    name: &str,
    bytes: &[u8],
) -> Result<(), StoreError> {
    let (_, written) = put_in_memory(registry, name, bytes);
    store
        .commit(&written.changed, written.hlc)
        .inspect_err(|_| registry.undo(written))
}

fn fill(dir: &Path, rows: usize) {
    let (mut store, loaded) = open(dir);
    let mut registry = Registry::restore(loaded.node, loaded.hlc, loaded.registers);
    for n in 0..rows {
        put(
            &mut store,
            &mut registry,
            &format!("c-{n:05}"),
            &[n as u8; 300],
        )
        .expect("a put");
    }
}

fn names(loaded: &LoadedState) -> BTreeSet<String> {
    loaded
        .registers
        .iter()
        .map(|(key, _)| key.name().to_owned())
        .collect()
}

/// Modifies the database file directly, bypassing the store.
fn raw(dir: &Path, act: impl FnOnce(&redb::WriteTransaction)) {
    let database = Database::open(file(dir)).expect("a database");
    let change = database.begin_write().expect("a change");
    act(&change);
    change.commit().expect("a commit");
}

/// The stored key and value of a component's row.
fn row_of(change: &redb::WriteTransaction, name: &str) -> (Vec<u8>, Vec<u8>) {
    let rows = change.open_table(ROWS).expect("rows");
    let mut all = rows.iter().expect("rows").map(|row| row.expect("a row"));
    let row = all
        .find(|(place, _)| place.value().ends_with(name.as_bytes()))
        .expect("it exists");
    (row.0.value().to_vec(), row.1.value().to_vec())
}

#[test]
fn a_successor_sees_whether_it_could_read_the_database_of_the_running_node() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), 1, Wall(1)).expect("a first start");
    Store::check_holder(dir.path()).expect("the same format");
    fs::write(dir.path().join("lock"), "4711\n2\n").expect("written");
    let refused = Store::check_holder(dir.path()).err();
    assert!(
        matches!(refused, Some(StoreError::Format { found: 2, .. })),
        "{refused:?}"
    );
    drop(store);
    Store::check_holder(dir.path()).expect("no node runs");
}

/// Writes the format number with its checksum.
fn set_format(change: &redb::WriteTransaction, format: u64) {
    let mut hash = maelstrom_base::hash::Hash64::default();
    hash.bytes(b"format");
    hash.bytes(&format.to_le_bytes());
    let sealed = [hash.finish().to_le_bytes(), format.to_le_bytes()].concat();
    change
        .open_table(META)
        .expect("meta")
        .insert("format", &sealed[..])
        .expect("an insert");
}

const INTACT_ROW_COUNT: usize = 120;

fn whole_file() -> (tempfile::TempDir, Vec<u8>) {
    let dir = tempfile::tempdir().expect("a folder");
    fill(dir.path(), INTACT_ROW_COUNT);
    let whole = fs::read(file(dir.path())).expect("our file");
    (dir, whole)
}

/// Opens a damaged file. It must be refused with its path, or every row must be loaded or
/// quarantined. Returns 1 if it was refused.
fn check_altered(dir: &Path, what: &str, every_row: bool) -> usize {
    let opened = std::panic::catch_unwind(|| Store::open(dir, 1, Wall(0)));
    match opened.unwrap_or_else(|_| panic!("{what}: it panicked")) {
        Ok((_store, loaded)) => {
            let quarantined = if every_row {
                0
            } else {
                loaded.quarantined.len()
            };
            assert_eq!(
                names(&loaded).len() + quarantined,
                INTACT_ROW_COUNT,
                "{what}: rows are missing and nobody said so"
            );
            assert!(!loaded.is_first_start, "{what}");
            0
        }
        Err(error) => {
            let text = error.to_string();
            assert!(text.contains("registry.redb"), "{what}: {text}");
            1
        }
    }
}
