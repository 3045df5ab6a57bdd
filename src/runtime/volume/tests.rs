//! Tests the copier on real file systems, with GNU tar as the reference for archives.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use maelstrom_base::hash::hash64;
use rustix::fs::{CWD, RenameFlags, XattrFlags};
use tar::{EntryType, Header};

use super::extract::Origin;
use super::staging::{Staging, Writers};
use super::*;

/// A directory with the subdirectories `live` and `outside`.
struct Sandbox(tempfile::TempDir);

impl Sandbox {
    fn new() -> Self {
        // `/tmp` may be a tmpfs, on which no file is ever clean.
        let target = std::env::current_exe().unwrap().with_file_name("");
        let sandbox = Self(tempfile::tempdir_in(target).unwrap());
        sandbox.sh("mkdir live outside; echo secret >outside/file");
        sandbox
    }

    /// Fills `live` with everything that a copy has to preserve.
    fn filled() -> Self {
        let sandbox = Self::new();
        sandbox.sh(r#"cd live; long=$(printf '%0200d' 0)
            mkdir -p dir/$long empty; head -c 300000 /dev/urandom >dir/$long/big
            ln dir/$long/big twin; ln -s ../outside/file link; ln -s /$long dangling; mkfifo fifo
            echo x >dir/plain; echo y >"$(printf 'a\n\377')"; echo z >program
            truncate -s 1M hole; truncate -s 4M dir/$long/sparse
            for at in 1 2 3 4 5 6; do echo x | dd of=dir/$long/sparse bs=512K seek=$at conv=notrunc; done
            [ "$(id -u)" != 0 ] || chown -hR 3000000:71 .
            chmod 4755 program; chmod 2750 empty .; touch -d @-1.25 program"#);
        // The ID 10 is a newline in the binary form.
        // user::rwx,user:10:rw-,group::---,mask::rw-,other::---
        let acl = hex::decode("0200000001000700ffffffff020006000a00000004000000ffffffff10000600ffffffff20000000ffffffff").unwrap();
        for (path, name, value) in [
            ("live", "user.a=%3D", &b"\0\n\xff"[..]),
            ("live/twin", "system.posix_acl_access", &acl),
            ("live/dir", "system.posix_acl_default", &acl),
        ] {
            rustix::fs::setxattr(sandbox.path(path), name, value, XattrFlags::empty()).unwrap();
        }
        sandbox
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn sh(&self, script: &str) -> Vec<u8> {
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&self.0)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{script}: {}",
            output.stderr.escape_ascii()
        );
        output.stdout
    }

    /// Describes a tree without using the code under test.
    fn describe(&self, root: &str) -> BTreeMap<PathBuf, String> {
        let mut pending = vec![PathBuf::new()];
        let mut entries = BTreeMap::new();
        while let Some(name) = pending.pop() {
            let path = self.path(root).join(&name);
            let meta = path.symlink_metadata().unwrap();
            if meta.is_dir() {
                pending.extend(
                    path.read_dir()
                        .unwrap()
                        .map(|entry| name.join(entry.unwrap().file_name())),
                );
            }
            let is_sparse = meta.blocks() * 512 + (512 << 10) < meta.len();
            let content = meta
                .is_file()
                .then(|| (hash64(&fs::read(&path).unwrap()), meta.nlink(), is_sparse));
            let xattrs = [
                "user.a=%3D",
                "system.posix_acl_access",
                "system.posix_acl_default",
            ]
            .map(|name| {
                let mut value = [0; 100];
                rustix::fs::lgetxattr(&path, name, &mut value)
                    .ok()
                    .map(|length| value[..length].to_vec())
            });
            let status = (
                meta.uid(),
                meta.gid(),
                meta.mode(),
                meta.mtime(),
                meta.mtime_nsec(),
            );
            entries.insert(
                name,
                format!(
                    "{status:?} {content:?} {xattrs:?} {:?}",
                    path.read_link().ok()
                ),
            );
        }
        entries
    }

    #[track_caller]
    fn assert_copy(&self, copy: &str) {
        assert_eq!(self.describe("live"), self.describe(copy));
    }

    fn pack(&self) -> Result<Vec<u8>, CopyError> {
        let mut tar = Vec::new();
        archive::write(&self.path("live"), &mut tar).map(|()| tar)
    }

    fn unpack(&self, tar: Vec<u8>) -> Result<Usage, CopyError> {
        let copy = self.path("copy");
        let cancel = CancellationToken::new();
        writer::remove_tree(&copy)?;
        extract::extract(&mut &tar[..], &copy, Origin::Seed(Path::new("")), &cancel)?;
        usage(&copy, &cancel)
    }

    fn staging(&self) -> Staging {
        Staging::open(
            &self.path("live"),
            &self.path("private"),
            StagingMethod::Copy,
            &CancellationToken::new(),
        )
        .unwrap()
    }

    /// Runs one pass. Returns whether it was consistent, the version, and the bytes that were read.
    fn stage(&self, writers: Writers) -> (bool, u64, u64) {
        let mut staging = self.staging();
        let copied = ByteCounter::default();
        let is_consistent = staging
            .update(writers, &copied, &CancellationToken::new())
            .unwrap();
        (
            is_consistent,
            staging.save(None).unwrap().version,
            copied.load(Ordering::Relaxed),
        )
    }

    /// Stages until every entry is clean, and returns the version.
    fn settle(&self) -> u64 {
        for _ in 0..100 {
            if let (true, version, 0) = self.stage(Writers::Running) {
                return version;
            }
            std::thread::sleep(Duration::from_millis(250));
        }
        panic!("the volume never became clean");
    }
}

const STAGED: &str = "private/staging/data";

/// Builds an archive from the types, names and link targets of empty entries.
fn tar_of(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut tar = Vec::new();
    for (kind, name, target) in entries {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_link_name_literal(target).unwrap();
        header.set_entry_type(*kind);
        header.set_uid(rustix::process::geteuid().as_raw().into());
        header.set_gid(rustix::process::getegid().as_raw().into());
        header.set_mode(0o700);
        header.set_size(if kind.is_gnu_longname() { 1 << 40 } else { 0 });
        header.set_cksum();
        tar.extend(header.as_bytes());
    }
    [tar, vec![0; 1024]].concat()
}

#[test]
fn archives_preserve_everything_and_are_compatible_with_gnu_tar() {
    let sandbox = Sandbox::filled();
    let outside = sandbox.describe("outside");
    let tar = sandbox.pack().unwrap();
    assert!(tar.len() < 1 << 20, "holes take no space");
    fs::write(sandbox.path("x.tar"), &tar).unwrap();
    assert_eq!(sandbox.unpack(tar).unwrap().files, 9);
    sandbox.assert_copy("copy");
    assert_eq!(sandbox.describe("outside"), outside);

    sandbox.sh("mkdir gnu; tar -xpf x.tar -C gnu --xattrs --xattrs-include='*'");
    sandbox.assert_copy("gnu");
    sandbox
        .unpack(sandbox.sh("tar -cS --xattrs -C live ."))
        .unwrap();
    sandbox.assert_copy("copy");
    sandbox
        .unpack(sandbox.sh("tar -c --format gnu -C live ."))
        .unwrap();
    sandbox.sh("diff -r --no-dereference -x fifo live copy");
}

#[test]
fn hostile_archives_are_rejected() {
    use EntryType::{Char, Directory, GNULongName, Link, Regular, Symlink};
    let sandbox = Sandbox::new();
    let outside = sandbox.describe("outside");
    let exit = (Symlink, "exit", "../outside");
    for (tar, reason) in [
        (
            tar_of(&[(Regular, "a/../../outside/new", "")]),
            "outside the volume",
        ),
        (tar_of(&[(Regular, "/proc/new", "")]), "outside the volume"),
        (
            tar_of(&[(Link, "a", "../outside/file")]),
            "outside the volume",
        ),
        (tar_of(&[exit, (Regular, "exit/new", "")]), "symbolic link"),
        (
            tar_of(&[exit, (Link, "a", "exit/file")]),
            "not in the archive",
        ),
        (tar_of(&[exit, (Directory, "exit/", "")]), "duplicate"),
        (
            tar_of(&[(Symlink, "a", "../outside/file"), (Regular, "a", "")]),
            "duplicate",
        ),
        (tar_of(&[(Symlink, ".", "../outside")]), "duplicate"),
        (tar_of(&[(Char, "null", "")]), "device"),
        (tar_of(&[(GNULongName, "a", "")]), "too large"),
        (tar_of(&[exit]).repeat(2), "end-of-archive marker"),
        (tar_of(&[]), "empty"),
        (Vec::new(), "empty"),
        (vec![0x1f; 2048], "corrupt"),
    ] {
        let result = sandbox.unpack(tar);
        assert!(
            matches!(&result, Err(CopyError::Archive(text)) if text.contains(reason)),
            "{reason}: {result:?}"
        );
        assert_eq!(sandbox.describe("outside"), outside);
    }
}

#[test]
fn an_archive_that_is_truncated_anywhere_is_rejected() {
    let sandbox = Sandbox::new();
    sandbox.sh("echo x >live/a; truncate -s 1M live/b");
    let tar = sandbox.pack().unwrap();
    for length in (0..tar.len()).step_by(256) {
        let error = sandbox.unpack(tar[..length].to_vec()).unwrap_err();
        assert!(error.to_string().contains("truncated"), "{length}: {error}");
    }
}

#[test]
fn a_missing_root_entry_is_derived_from_the_files() {
    let sandbox = Sandbox::new();
    for (file, root) in [("600", b"700\n"), ("644", b"755\n")] {
        let tar = sandbox.sh(&format!(" tar -c --mode {file} outside/file"));
        sandbox.unpack(tar).unwrap();
        assert_eq!(sandbox.sh("stat -c %a copy"), root);
    }
}

#[test]
fn staging_mirrors_every_change_and_touches_nothing_else() {
    let sandbox = Sandbox::filled();
    let ctimes = || sandbox.sh(&format!("find {STAGED} -printf '%i %C@ %p\n'"));
    let (_, mut version, _) = sandbox.stage(Writers::Running);
    sandbox.assert_copy(STAGED);
    let before = ctimes();
    assert_eq!(sandbox.settle(), version);
    assert_eq!(ctimes(), before);

    for change in [
        // The files in the directory come back with the same ctime.
        "mv dir away",
        "mv away dir",
        "echo more >>twin",
        "rm twin; echo separate >twin",
        "ln -f dir/plain twin",
        "touch -r twin ../time; echo y >twin; touch -r ../time twin",
        "truncate -s 0 dir/*/sparse; truncate -s 4M dir/*/sparse",
        "chmod 600 program",
        "rm link; echo file >link",
        "rm -r dir; ln -s ../outside dir",
        "rm dir; mkdir dir; echo new >dir/file",
    ] {
        sandbox.sh(&format!("cd live; {change}"));
        let (is_consistent, next, _) = sandbox.stage(Writers::Running);
        assert!(!is_consistent && next != version, "{change}");
        assert_eq!(
            sandbox.describe("live"),
            sandbox.describe(STAGED),
            "{change}"
        );
        version = next;
    }
    assert_eq!(sandbox.sh("cat outside/*"), b"secret\n");
}

#[test]
fn a_write_right_after_a_pass_is_copied() {
    let sandbox = Sandbox::new();
    let file = File::create(sandbox.path("live/file")).unwrap();
    for byte in 0..50 {
        file.write_all_at(&[byte], 0).unwrap();
        sandbox.stage(Writers::Running);
        assert_eq!(fs::read(sandbox.path(STAGED).join("file")).unwrap(), [byte]);
    }
}

#[test]
fn a_write_during_the_freeze_is_detected() {
    let sandbox = Sandbox::new();
    sandbox.sh("echo x >live/file");
    let frozen = Writers::Frozen(staging::now());
    assert!(sandbox.stage(frozen).0);
    sandbox.sh("sleep 0.1; echo y >live/file");
    assert!(!sandbox.stage(frozen).0);
}

#[test]
fn the_index_is_distrusted_after_a_crash_or_a_reboot() {
    let sandbox = Sandbox::new();
    sandbox.sh("echo x >live/file");
    let crash = || drop(sandbox.staging());
    let reboot = || drop(sandbox.sh("printf other-id | dd of=private/staging.index conv=notrunc"));
    for interrupt in [&crash as &dyn Fn(), &reboot] {
        let version = sandbox.settle();
        sandbox.sh(&format!("echo y >{STAGED}/file"));
        interrupt();
        assert_ne!(sandbox.settle(), version);
        sandbox.assert_copy(STAGED);
    }
}

#[test]
fn swapping_entries_for_links_and_fifos_neither_leaks_nor_blocks() {
    let sandbox = Sandbox::new();
    sandbox.sh(r#"out=$PWD/outside; cd live; mkdir a; touch a/file c e; ln -s "$out" b; ln -s "$out/file" d; mkfifo f"#);
    let stop = CancellationToken::new();
    std::thread::scope(|scope| {
        let _guard = stop.clone().drop_guard();
        scope.spawn(|| {
            while !stop.is_cancelled() {
                for pair in [["a", "b"], ["c", "d"], ["e", "f"]] {
                    let [path, other] = pair.map(|name| sandbox.path("live").join(name));
                    rustix::fs::renameat_with(CWD, path, CWD, other, RenameFlags::EXCHANGE)
                        .unwrap();
                }
            }
        });
        for _ in 0..300 {
            // Only the file outside has content.
            assert_eq!(sandbox.stage(Writers::Running).2, 0);
        }
    });
    sandbox.stage(Writers::Running);
    sandbox.assert_copy(STAGED);
}

#[test]
fn a_tree_that_is_too_deep_is_an_error_and_can_be_removed() {
    let sandbox = Sandbox::new();
    let mut dir = reader::open_dir(CWD, sandbox.path("live").as_os_str()).unwrap();
    for _ in 0..3000 {
        rustix::fs::mkdirat(&dir, "deep", rustix::fs::Mode::RWXU).unwrap();
        dir = reader::open_dir(&dir, "deep".as_ref()).unwrap();
    }
    drop(dir);
    let error = sandbox.pack().unwrap_err();
    assert!(error.to_string().contains("too long"), "{error}");
    writer::remove_tree(&sandbox.path("live")).unwrap();
    assert!(!sandbox.path("live").exists());
}

#[test]
fn punching_holes_keeps_content_and_metadata() {
    let sandbox = Sandbox::filled();
    sandbox.sh("cp -a --sparse=never live copy");
    punch_holes(&sandbox.path("copy")).unwrap();
    sandbox.assert_copy("copy");
}

#[test]
fn a_single_file_mount_never_follows_a_link() {
    let sandbox = Sandbox::new();
    let [live, link] = ["live", "link"].map(|name| sandbox.0.path().join(name));
    sandbox.sh("printf own >live/content");
    merge::link_file(&live, &link).unwrap();
    sandbox.sh("ln -sf ../outside/file live/content");
    assert!(merge::link_file(&live, &link).is_err());
    assert_eq!(fs::read(link).unwrap(), b"own");
}

#[test]
fn a_logged_directory_and_an_overlay_last_for_one_snapshot() {
    let sandbox = Sandbox::new();
    sandbox.sh("cd live; mkdir base global; echo early >base/table; echo late >global/control");
    sandbox.settle();

    let cancel = CancellationToken::new();
    let mut staging = sandbox.staging();
    staging.update_logged("base".into(), &cancel).unwrap();
    sandbox.sh("echo later >live/base/table");
    let is_consistent = staging.update(Writers::Running, &ByteCounter::default(), &cancel);
    assert!(is_consistent.unwrap());
    let control = Path::new("global/control");
    staging.overlay(control, control, b"soon\n").unwrap();
    staging
        .overlay(Path::new("label"), control, b"start\n")
        .unwrap();

    let staged = staging.save(None).unwrap();
    assert_eq!((staged.is_online, staged.usage.files), (true, 2));
    let content = sandbox.sh(&format!("cd {STAGED}; cat base/table global/control label"));
    assert_eq!(content, b"early\nsoon\nstart\n");
    sandbox.settle();
    sandbox.assert_copy(STAGED);
}

#[test]
fn an_online_backup_is_refused_for_layouts_that_it_could_miss() {
    for (change, obstacle) in [
        (":", None),
        ("rmdir pg_wal; ln -s /wal pg_wal", Some("pg_wal")),
        ("ln -s /space pg_tblspc/1", Some("tablespaces")),
        ("touch backup_label", Some("another backup")),
        ("ln base/1/table ../old", Some("links")),
        ("ln -s /database base/2", Some("links")),
    ] {
        let sandbox = Sandbox::new();
        sandbox.sh(&format!(
            r"mkdir -p live/18/docker; cd live/18/docker; mkdir -p base/1 pg_wal pg_tblspc; touch base/1/table
            echo 18 >PG_VERSION; printf '1\n/data\n0\n5433\n/run\n' >postmaster.pid; {change}"
        ));
        let found = postgres::DataDirectory::find(&sandbox.path("live"));
        let found = found.unwrap().unwrap();
        assert_eq!(
            (found.major_version, &*found.host, &*found.port),
            (18, "/run", "5433")
        );

        let reason = found.obstacle().unwrap();
        assert_eq!(reason.is_some(), obstacle.is_some(), "{change}");
        assert!(
            reason
                .unwrap_or_default()
                .contains(obstacle.unwrap_or_default())
        );
    }
}

#[test]
fn pg_control_is_never_taken_from_a_read_that_overlaps_with_a_write() {
    let mut reads = ["old", "torn", "torn again", "new", "new", "new"].into_iter();
    let control = postgres::read_untorn(|| Ok(reads.next().unwrap().into()));
    assert_eq!(control.unwrap(), b"new");

    let mut versions = 0_u8..;
    assert!(postgres::read_untorn(|| Ok(versions.by_ref().take(1).collect())).is_err());
}

#[test]
fn a_copy_that_changes_after_it_was_sent_has_no_fingerprint() {
    let cancel = &CancellationToken::new();
    for change in [
        "echo y >>dir/plain",
        "rm dir/plain",
        "chmod 600 dir/plain",
        "echo y >dir/plain; touch -d @0 dir/plain",
    ] {
        let sandbox = Sandbox::new();
        sandbox.sh("mkdir live/dir; echo x >live/dir/plain");
        let live = &sandbox.path("live");
        let sent = last_change(live, cancel).unwrap();
        assert_eq!(
            fingerprint_since(live, sent, cancel).unwrap(),
            Some(fingerprint(live, cancel).unwrap())
        );

        sandbox.sh(&format!("sleep 0.02; cd live; {change}"));
        assert_eq!(
            fingerprint_since(live, sent, cancel).unwrap(),
            None,
            "{change}"
        );
    }
}

impl Sandbox {
    /// Sends one round of a move to `copy`, and returns its size.
    fn send(&self, delta: &mut delta::Delta, is_last: bool) -> usize {
        let mut tar = Vec::new();
        if !is_last {
            delta.flush(&self.path("live")).unwrap();
        }
        delta.write(&self.path("live"), is_last, &mut tar).unwrap();

        let cancel = CancellationToken::new();
        extract::extract(&mut &tar[..], &self.path("copy"), Origin::Move, &cancel).unwrap();
        tar.len()
    }
}

#[test]
fn the_rounds_of_a_move_follow_random_changes() {
    const CHANGES: [&str; 14] = [
        "head -c 70000 /dev/urandom >$a",
        "echo x | dd of=$a bs=5000 seek=9 conv=notrunc",
        "truncate -s 20000 $a",
        "truncate -s 2M $a",
        "fallocate -p -o 4096 -l 40960 $a",
        "rm -r $a",
        "mkdir $a",
        "mv -T $a $b",
        "ln -fT $a $b",
        "ln -sfT $b $a",
        "mv -T $a t; mv -T $b $a; mv -T t $b",
        "chmod 751 $a",
        "touch -hd @5 $a",
        "cp -T $a t; mv -T t $a",
    ];
    let paths = ["a", "b", "c", "a/a", "a/b", "b/a", "dir/plain", "twin"];
    for seed in 0..10 {
        let mut rng = maelstrom_base::rng::Rng::from_seed(seed);
        let mut pick = |all: &[&'static str]| all[rng.below(all.len() as u64) as usize];
        let sandbox = Sandbox::filled();
        let mut delta = delta::Delta::default();
        for round in 0..5 {
            let changes = [(); 15]
                .map(|()| format!("a={} b={}; {}", pick(&paths), pick(&paths), pick(&CHANGES)));
            sandbox.sh(&format!("cd live; set +e; {}; :", changes.join("; ")));
            sandbox.send(&mut delta, round == 4);
            assert_eq!(
                sandbox.describe("live"),
                sandbox.describe("copy"),
                "{seed}: {changes:?}"
            );
        }
    }
}

#[test]
fn a_move_sends_only_the_pieces_that_have_changed() {
    let sandbox = Sandbox::new();
    sandbox.sh("cd live; head -c 4M /dev/urandom >table; cp table idle");
    sandbox.settle();
    let mut delta = delta::Delta::default();
    assert!(sandbox.send(&mut delta, false) > 8 << 20);

    // The size and the modification time stay the same.
    sandbox.sh("cd live; echo x | dd of=table bs=1M seek=2 conv=notrunc; touch -r idle table");
    assert!(sandbox.send(&mut delta, true) < 2 * delta::PIECE);
    sandbox.assert_copy("copy");
}
