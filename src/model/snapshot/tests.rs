//! Tests for snapshot ordering, retention, scheduling and protection.

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const OWNER: NodeId = NodeId(1);
const LOCAL: &[Location] = &[Location::Node(OWNER)];
const PEERS: &[Location] = &[Location::Node(NodeId(2)), Location::Node(NodeId(3))];

fn at(hour: u32) -> Wall {
    Wall(0).after(HOUR * hour)
}

fn snapshot(hour: u32, locations: &[Location]) -> Snapshot {
    let replica = |location: &Location| Replica {
        location: *location,
        restic_id: "ab".repeat(32),
        is_damaged: false,
    };
    Snapshot {
        id: hour.to_string(),
        epoch: 0,
        sequence: hour.into(),
        taken: at(hour),
        verified: at(hour),
        node: OWNER,
        trigger: Trigger::Scheduled,
        components: BTreeSet::new(),
        bytes: 0,
        apparent_bytes: 0,
        freeze_ms: None,
        version: 0,
        key: String::new(),
        replicas: locations.iter().map(replica).collect(),
        retired: None,
    }
}

fn extend(history: &mut SnapshotHistory, snapshots: impl IntoIterator<Item = Snapshot>) {
    for snapshot in snapshots {
        let now = snapshot.taken;
        history.insert(snapshot);
        history.expire(&SnapshotPolicy::default(), now);
    }
}

fn hourly(hours: std::ops::Range<u32>, locations: &[Location]) -> SnapshotHistory {
    let mut history = SnapshotHistory {
        status: Some(ScheduleStatus::new(OWNER, 0, at(0))),
        ..SnapshotHistory::default()
    };
    extend(&mut history, hours.map(|hour| snapshot(hour, locations)));
    history
}

fn ids(history: &SnapshotHistory) -> String {
    Vec::from_iter(history.snapshots.iter().map(|one| one.id.as_str())).join(" ")
}

#[test]
fn retention_keeps_the_last_three_and_seven_daily_even_after_snapshots_stop() {
    let mut history = hourly(0..250, PEERS);
    history.expire(&SnapshotPolicy::default(), at(100_000));
    assert_eq!(ids(&history), "249 248 247 239 215 191 167 143 119 95");
}

#[test]
fn less_durable_snapshots_do_not_displace_replicated_ones() {
    let mut history = hourly(0..1, &[Location::Offsite]);
    extend(&mut history, [snapshot(1, PEERS), snapshot(2, &PEERS[..1])]);
    extend(&mut history, (3..20).map(|hour| snapshot(hour, LOCAL)));
    assert_eq!(ids(&history), "19 18 17 2 1 0");
    assert_eq!(history.latest_outside(OWNER).unwrap().id, "2");
}

#[test]
fn retried_releases_keep_the_first_snapshot_for_a_day() {
    let mut history = SnapshotHistory::default();
    let release = |hour| Snapshot {
        trigger: Trigger::Release,
        ..snapshot(hour, PEERS)
    };
    extend(&mut history, (0..5).map(release));
    assert_eq!(ids(&history), "4 3 2 1 0");
    extend(&mut history, [snapshot(30, PEERS)]);
    assert_eq!(ids(&history), "30 4 3 2");
}

#[test]
fn snapshots_of_a_deleted_volume_last_seven_days() {
    let mut history = hourly(0..2, PEERS);
    history.retire(at(2));
    extend(&mut history, (3..20).map(|hour| snapshot(hour, PEERS)));
    history.expire(&SnapshotPolicy::default(), at(169));
    assert_eq!(ids(&history), "19 18 17 1 0");
    history.expire(&SnapshotPolicy::default(), at(170));
    assert_eq!(ids(&history), "19 18 17");
}

#[test]
fn later_snapshots_of_a_stale_copy_rank_below_the_restored_volume() {
    let mut restored = hourly(0..1, PEERS);
    restored.insert(Snapshot {
        epoch: 1,
        ..snapshot(1, PEERS)
    });
    let stale = hourly(5..9, LOCAL);
    for siblings in [[&restored, &stale], [&stale, &restored]] {
        let merged = SnapshotHistory::merge(siblings.map(Clone::clone)).unwrap();
        assert_eq!(ids(&merged), "1 8 7 6 0");
    }
}

#[test]
fn replaced_data_is_restored_only_by_id() {
    let mut history = hourly(0..2, PEERS);
    history.insert(Snapshot {
        trigger: Trigger::Restore,
        ..snapshot(2, PEERS)
    });
    assert_eq!(history.latest().unwrap().id, "1");
    assert_eq!(history.find("2").unwrap().id, "2");
}

#[test]
fn retries_back_off_up_to_the_interval() {
    let minutes = |history: &SnapshotHistory, lacks| {
        (0..100).find(|minute| history.is_due(HOUR, lacks, Wall(minute * 60_000)))
    };
    assert_eq!(minutes(&hourly(0..0, PEERS), false), Some(5));
    let mut history = hourly(0..1, PEERS);
    assert_eq!(minutes(&history, false), Some(60));
    assert_eq!(minutes(&history, true), Some(1));
    let mut moved = history.clone();
    moved.status = Some(ScheduleStatus {
        attempted: Wall(0),
        ..ScheduleStatus::new(NodeId(2), 0, Wall(1))
    });
    assert_eq!(minutes(&moved, false), Some(1));
    for (failures, expected) in [(1, 1), (3, 4), (100, 60)] {
        history.status.as_mut().unwrap().failures = failures;
        assert_eq!(minutes(&history, true), Some(expected));
    }
}

#[test]
fn only_fresh_replicas_at_other_known_locations_protect() {
    let check = |history: &SnapshotHistory, others: &[Location], hour| {
        let (node, policy) = ((OWNER, SnapshotSupport::Available), Default::default());
        history.protection(&policy, node, &others.iter().copied().collect(), at(hour))
    };
    assert_eq!(check(&hourly(0..0, PEERS), PEERS, 1), Protection::Pending);
    let mut history = hourly(0..1, PEERS);
    assert_eq!(check(&history, PEERS, 3), Protection::Protected);
    assert_ne!(check(&history, &[], 3), Protection::Protected);
    assert_eq!(check(&history, PEERS, 4), Protection::Overdue(None));
    history.insert(snapshot(4, LOCAL));
    assert_eq!(check(&history, &[], 4), Protection::LocalOnly);
    let warning = Some("full".to_owned());
    history.status.as_mut().unwrap().warning = warning.clone();
    assert_eq!(check(&history, PEERS, 4), Protection::Overdue(warning));
}

#[test]
fn an_invalid_setting_names_its_field() {
    let update = |json| SnapshotPolicy::default().updated(&serde_json::from_value(json).unwrap());
    for (field, text) in [
        ("every", "1s"),
        ("keep", "soon"),
        ("max_freeze", "1h"),
        ("command", "tar 'c"),
    ] {
        assert_eq!(
            update(serde_json::json!({field: text})).unwrap_err().0,
            field
        );
    }
    let policy = update(serde_json::json!({"every": "off", "keep": "30d"})).unwrap();
    assert_eq!((policy.every, policy.keep), (None, DAY * 30));
}
