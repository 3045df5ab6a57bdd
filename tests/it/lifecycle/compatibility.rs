//! This version opens the data directories and backups in `tests/compatibility/`.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::process::Command;

use tempfile::TempDir;

use crate::support::daemon::{Daemon, binary};
use crate::support::maelctl::expect;

const RELEASES: &[&str] = &[include_str!("../../compatibility/0.1.0/disk.txt")];

/// The inverse of `dump` in `tests/compatibility/record.py`.
fn unpack(dump: &str) -> TempDir {
    let root = tempfile::tempdir().expect("a directory");
    let mut current = None;
    for line in dump.lines() {
        match (&line.split(' ').collect::<Vec<_>>()[..], &current) {
            (["file", size, path], _) => {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
                let file = File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(path);
                let file = file.expect("a file");
                file.set_len(size.parse().expect("a size"))
                    .expect("resized");
                current = Some(file);
            }
            ([offset, text], Some(file)) => {
                let bytes: Vec<_> = percent_encoding::percent_decode_str(text).collect();
                File::write_all_at(file, &bytes, offset.parse().expect("an offset"))
                    .expect("written");
            }
            _ => panic!("invalid line: {line}"),
        }
    }
    root
}

#[track_caller]
fn assert_prints(node: &Daemon, command: &str, expected: &str) {
    let output = expect(0, node, command);
    assert!(output.contains(expected), "{command}: {output}");
}

fn assert_cluster_state(node: &Daemon) {
    // The job prints a secret and a setting.
    assert_prints(node, "run peek", "example debug");
    assert_prints(node, "es ls", "GET shop.example.com/reports/{id}");
    assert_prints(node, "comp show wiki-worker -o yaml", "after: 1h");
}

#[test]
fn data_directories_of_earlier_releases_are_usable() {
    for dump in RELEASES {
        let root = unpack(dump);
        let flags = ["--name", "n1", "--log-retention", "3650d"];
        let node = Daemon::start_in(root.path().join("data"), "process", &flags);
        assert_prints(&node, "logs peek", "example debug");
        assert_prints(&node, "events", "PASSWORD");
        assert_cluster_state(&node);
        assert_prints(&node, "node ls -o wide", "zone=a");
        assert_prints(&node, "run shop-report", "release 2");
        expect(0, &node, "rollback shop --yes");
        assert_prints(&node, "run shop-report", "release 1");
    }
}

#[test]
fn backups_of_earlier_releases_are_restorable() {
    for dump in RELEASES {
        let root = unpack(dump);
        let restored = Command::new(binary())
            .args(["restore", "backup", "--data-dir", "restored"])
            .current_dir(root.path())
            .output()
            .expect("maelstromd runs");
        assert!(restored.status.success(), "{restored:?}");
        assert_cluster_state(&Daemon::start_in(
            root.path().join("restored"),
            "process",
            &[],
        ));
    }
}
