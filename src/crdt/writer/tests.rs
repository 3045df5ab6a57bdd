//! Tests the ordering of commits, frames and acknowledgements under injected disk failures.

use maelstrom_base::rng::Rng;
use maelstrom_base::time::Wall;

use super::*;
use crate::{Kind, Options, Registry, Row, WritePrecondition};

const ME: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);

fn at(seconds: u64) -> Now {
    Now {
        mono: Mono(seconds * 1_000_000_000),
        wall: Wall(1_000_000 + seconds * 1000),
    }
}

fn writer(node: NodeId) -> Writer<&'static str> {
    let registry = Registry::restore(node, Hlc::default(), []);
    let saved = SyncState::default();
    let rng = Rng::from_seed(node.0);
    let replica = Replica::new(registry, node, saved, Options::default(), rng, at(0));
    let mut writer = Writer::new(replica, true, at(0).mono);
    let alive = [ME, PEER].into();
    let known = [ME, PEER].into();
    writer.handle_peer(PeerChange::Members { alive, known });
    assert!(writer.poll_output(at(0)).is_none());
    writer
}

fn key() -> Key {
    Key::new(Kind::CONFIG, "greeting").expect("a key")
}

fn put(writer: &mut Writer<&'static str>, value: &'static str) -> Result<Vec<Key>, WriteError> {
    let write = Write {
        key: key(),
        row: Some(Row {
            format: 1,
            bytes: value.into(),
        }),
        expect: WritePrecondition::Any,
    };
    writer.write(vec![write], at(0), |_, _| value)
}

fn value(writer: &Writer<&'static str>) -> Option<Bytes> {
    let register = writer.replica().registry().register(&key())?;
    Some(register.winner()?.bytes.clone())
}

/// Executes all outputs and returns their descriptions.
fn run(writer: &mut Writer<&'static str>, disk_works: bool, now: Now) -> Vec<String> {
    let mut done = Vec::new();
    while let Some(output) = writer.poll_output(now) {
        done.push(match output {
            Output::Send { .. } => "send".to_owned(),
            Output::Commit(commit) => {
                let text = format!("commit {}", commit.edits().len());
                writer.handle_commit(commit, disk_works, now);
                text
            }
            Output::TestDisk => {
                writer.handle_test(disk_works, now.mono);
                "test".to_owned()
            }
            Output::Merged(_) => "merged".to_owned(),
            Output::Acknowledge { edits, .. } => format!("acknowledge {}", edits.join(" ")),
            Output::Undone { edits, .. } => format!("undone {}", edits.join(" ")),
        });
    }
    done
}

/// Builds a peer's push frame for a value.
fn pushed(value: &'static str) -> Bytes {
    let mut peer = writer(PEER);
    put(&mut peer, value).expect("written");
    loop {
        match peer.poll_output(at(0)) {
            Some(Output::Commit(commit)) => peer.handle_commit(commit, true, at(0)),
            Some(Output::Send { frame, .. }) => return frame,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn edits_share_one_commit_and_are_sent_and_acknowledged_after_it() {
    let mut writer = writer(ME);
    for value in ["a", "b"] {
        put(&mut writer, value).expect("written");
    }
    let done = run(&mut writer, true, at(0));
    assert_eq!(done, ["commit 2", "send", "acknowledge a b"]);
}

#[test]
fn failed_commit_rolls_back_all_edits_including_no_ops() {
    let mut writer = writer(ME);
    put(&mut writer, "old").expect("written");
    run(&mut writer, true, at(0));
    for value in ["a", "b", "b"] {
        put(&mut writer, value).expect("written");
    }
    assert_eq!(run(&mut writer, false, at(0)), ["commit 3", "undone a b b"]);
    assert_eq!(value(&writer), Some("old".into()));
}

#[test]
fn a_frame_waits_until_the_edits_are_published_or_undone() {
    let mut writer = writer(ME);
    writer.handle_frame(PEER, pushed("theirs"));
    put(&mut writer, "mine").expect("written");
    let Some(Output::Commit(commit)) = writer.poll_output(at(0)) else {
        panic!("no commit");
    };
    assert!(writer.poll_output(at(0)).is_none());
    writer.handle_commit(commit, false, at(0));
    let done = run(&mut writer, true, at(0));
    assert_eq!(done, ["undone mine", "commit 0", "merged"]);
    let register = writer.replica().registry().register(&key());
    assert!(!register.expect("the row of the peer").is_conflict());
    assert_eq!(value(&writer), Some("theirs".into()));
}

#[test]
fn remote_rows_block_writer_until_committed() {
    let mut writer = writer(ME);
    writer.handle_frame(PEER, pushed("theirs"));
    assert_eq!(run(&mut writer, false, at(0)), ["commit 0"]);
    assert_eq!(put(&mut writer, "mine"), Err(WriteError::Blocked));
    assert_eq!(writer.poll_timeout(), Some(at(1).mono));
    assert_eq!(run(&mut writer, false, at(1)), ["commit 0"]);
    assert_eq!(run(&mut writer, true, at(2))[..2], ["commit 0", "merged"]);
    assert!(writer.disk_works() && put(&mut writer, "mine").is_ok());
}

#[test]
fn a_disk_that_failed_is_tested_until_it_works() {
    let mut writer = writer(ME);
    put(&mut writer, "a").expect("written");
    writer.handle_test(false, at(0).mono);
    run(&mut writer, true, at(0));
    assert!(writer.disk_works(), "a commit is a test too");
    put(&mut writer, "b").expect("written");
    run(&mut writer, false, at(0));
    for (now, works) in [(at(1), false), (at(2), true)] {
        assert!(!writer.disk_works());
        assert!(run(&mut writer, works, now).contains(&"test".to_owned()));
    }
    assert!(writer.disk_works());
}
