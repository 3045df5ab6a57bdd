//! Tests for snapshot ordering, retention, and scheduling.

use super::*;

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
        is_online: false,
        version: 0,
        key: String::new(),
        replicas: locations.iter().map(replica).collect(),
        retired: None,
        architecture: String::new(),
        release: None,
    }
}

fn within_hour(hour: u32, id: u32, locations: &[Location]) -> Snapshot {
    Snapshot {
        taken: at(hour).after(Duration::from_secs(id.into())),
        ..snapshot(id, locations)
    }
}

fn extend(history: &mut SnapshotHistory, snapshots: impl IntoIterator<Item = Snapshot>) {
    for snapshot in snapshots {
        let now = snapshot.taken;
        history.insert(snapshot);
        history.expire(&SnapshotPolicy::default(), false, now);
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
    history
        .snapshots
        .iter()
        .map(|snapshot| snapshot.id.as_str())
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn retention_keeps_hourly_and_daily_snapshots_even_after_snapshots_stop() {
    let mut history = hourly(0..250, PEERS);
    history.expire(&SnapshotPolicy::default(), false, at(100_000));
    let day = (225..250)
        .rev()
        .map(|hour| hour.to_string())
        .collect::<Vec<_>>()
        .join(" ");
    assert_eq!(ids(&history), format!("{day} 215 191 167 143 119 95"));
}

#[test]
fn frequent_snapshots_do_not_displace_the_hourly_ones() {
    let mut history = hourly(0..3, PEERS);
    extend(&mut history, (10..30).map(|id| within_hour(3, id, PEERS)));
    assert_eq!(ids(&history), "29 28 27 2 1 0");
}

#[test]
fn less_durable_snapshots_do_not_displace_replicated_ones() {
    let mut history = hourly(0..1, &[Location::Offsite]);
    let locations = [PEERS, &PEERS[..1]].into_iter().chain([LOCAL; 17]);
    extend(
        &mut history,
        (1..).zip(locations).map(|(id, at)| within_hour(0, id, at)),
    );
    assert_eq!(ids(&history), "19 18 17 2 1 0");
    assert_eq!(history.latest_outside(OWNER).unwrap().id, "2");
}

#[test]
fn unscheduled_snapshots_last_a_week() {
    let mut history = SnapshotHistory::default();
    let triggers = [Trigger::Manual, Trigger::Release, Trigger::Restore];
    let unscheduled = (0..).zip(triggers).map(|(hour, trigger)| Snapshot {
        trigger,
        ..snapshot(hour, PEERS)
    });
    extend(&mut history, unscheduled);
    extend(&mut history, (3..169).map(|hour| snapshot(hour, PEERS)));
    assert!(ids(&history).ends_with(" 47 23 2 1 0"));
    extend(&mut history, (169..172).map(|hour| snapshot(hour, PEERS)));
    assert!(ids(&history).ends_with(" 47 23"));
}

#[test]
fn the_last_snapshot_of_a_long_idle_volume_outlasts_the_damage_that_follows() {
    let mut history = hourly(0..1, PEERS);
    extend(&mut history, (500..530).map(|hour| snapshot(hour, PEERS)));
    assert!(history.find("0").is_some());
}

#[test]
fn a_full_disk_gives_up_the_oldest_snapshot_but_never_the_last() {
    let mut history = hourly(0..3, PEERS);
    history.insert(Snapshot {
        trigger: Trigger::Restore,
        ..snapshot(3, PEERS)
    });
    history.insert(snapshot(4, LOCAL));
    while let Some(oldest) = history.oldest_expendable(PEERS[0]).cloned() {
        assert_eq!(history.snapshots.pop(), Some(oldest));
    }
    assert_eq!(ids(&history), "4 3 2");
}

fn second_writer(since: Wall) -> SecondWriter {
    let container = "shop-db-1".to_owned();
    SecondWriter { since, container }
}

#[test]
fn snapshots_after_a_second_writer_displace_no_earlier_one_for_a_week() {
    let mut history = hourly(0..3, PEERS);
    extend(&mut history, (10..15).map(|id| within_hour(3, id, PEERS)));
    history.add_second_writer(second_writer(within_hour(3, 15, PEERS).taken));
    extend(&mut history, (15..30).map(|id| within_hour(3, id, PEERS)));
    assert_eq!(ids(&history), "29 28 27 14 13 12 2 1 0");

    let marked = history.snapshots.iter();
    let marked = marked.filter(|it| history.second_writer_after(it).is_some());
    assert_eq!(marked.map(|it| &it.id).collect::<Vec<_>>(), ["14"]);

    extend(&mut history, (30..172).map(|hour| snapshot(hour, PEERS)));
    assert!(ids(&history).ends_with(" 47 29 14 13 12 2 1 0"));
    extend(&mut history, [snapshot(172, PEERS)]);
    assert!(ids(&history).ends_with(" 47 29"));
    assert_eq!(history.second_writers, []);
}

#[test]
fn a_further_second_writer_keeps_the_last_snapshots_before_it_at_every_kind_of_location() {
    let mut history = hourly(0..1, PEERS);
    history.add_second_writer(second_writer(at(1)));
    let locations = [&[Location::Offsite], PEERS].into_iter().chain([LOCAL; 5]);
    extend(
        &mut history,
        (1..).zip(locations).map(|(id, at)| within_hour(1, id, at)),
    );
    history.add_second_writer(second_writer(within_hour(1, 8, PEERS).taken));

    let everywhere = [PEERS, &[Location::Offsite]].concat();
    extend(
        &mut history,
        (8..20).map(|id| within_hour(1, id, &everywhere)),
    );
    assert_eq!(ids(&history), "19 18 17 7 6 5 2 1 0");
}

#[test]
fn a_second_writer_that_runs_every_hour_keeps_the_history_bounded() {
    let mut history = hourly(0..1, PEERS);
    for hour in 1..400 {
        history.add_second_writer(second_writer(at(hour)));
        let snapshots = (0..5).map(|index| Snapshot {
            verified: at(hour),
            ..within_hour(hour, hour * 5 + index, PEERS)
        });
        extend(&mut history, snapshots);
        assert!(history.snapshots.len() < 120, "{hour}");
        assert!(hour > 160 || history.find("0").is_some(), "{hour}");
    }
}

#[test]
fn a_second_writer_survives_a_concurrent_write() {
    let plain = hourly(0..2, PEERS);
    let mut marked = plain.clone();
    marked.add_second_writer(second_writer(at(2)));
    for siblings in [[&plain, &marked], [&marked, &plain], [&marked, &marked]] {
        let merged = SnapshotHistory::merge(siblings.map(Clone::clone));
        assert_eq!(merged.as_ref(), Some(&marked));
    }
}

#[test]
fn a_full_disk_gives_up_later_snapshots_first_and_never_the_last_before_a_second_writer() {
    let mut history = hourly(0..6, PEERS);
    history.add_second_writer(second_writer(at(3)));
    let mut deleted = Vec::new();
    while let Some(next) = history.oldest_expendable(PEERS[0]).cloned() {
        history.snapshots.retain(|snapshot| *snapshot != next);
        deleted.push(next.id);
    }
    assert_eq!(deleted, ["3", "4", "0", "1"]);
}

#[test]
fn a_snapshot_depends_on_the_node_with_its_only_intact_replica_that_remains() {
    let mut snapshot = snapshot(0, PEERS);
    assert!(!snapshot.depends_on(NodeId(2), |_| true));
    assert!(snapshot.depends_on(NodeId(2), |_| false));
    assert!(!snapshot.depends_on(OWNER, |_| false));

    snapshot.replicas[1].is_damaged = true;
    assert!(snapshot.depends_on(NodeId(2), |_| true));
    assert!(!snapshot.depends_on(NodeId(3), |_| false));
}

#[test]
fn snapshots_of_a_deleted_volume_last_seven_days() {
    let mut history = hourly(0..2, PEERS);
    history.retire(at(2));
    extend(&mut history, (3..20).map(|id| within_hour(3, id, PEERS)));
    history.expire(&SnapshotPolicy::default(), false, at(169));
    assert_eq!(ids(&history), "19 18 17 1 0");
    history.expire(&SnapshotPolicy::default(), false, at(170));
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
        assert_eq!(ids(&merged), "1 8 7 6 5 0");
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
fn hitting_max_freeze_suspends_the_schedule_for_a_day_unless_the_limit_is_raised() {
    let limit = Duration::from_secs(30);
    let mut status = ScheduleStatus::new(OWNER, 0, at(5));
    status.failures = 1;
    assert!(!status.is_suspended(limit, at(5)), "another failure");

    status.exceeded_freeze = Some(limit);
    // A restarted daemon has only the stored row.
    let status: ScheduleStatus = serde_json::from_value(serde_json::json!(status)).unwrap();
    let first_attempt = |limit| (5..100).find(|hour| !status.is_suspended(limit, at(*hour)));
    assert_eq!(first_attempt(limit), Some(29));
    assert_eq!(first_attempt(limit / 2), Some(29));
    assert_eq!(first_attempt(limit * 2), Some(5));
    assert!(!status.is_suspended(limit, at(4)), "the clock was set back");
}

#[test]
fn retries_of_an_upload_neither_take_nor_delay_a_snapshot() {
    let mut history = hourly(0..1, PEERS);
    let minute = |minutes: u64| Wall(minutes * 60_000);
    let status = history.status.as_mut().unwrap();
    status.failures = 6;
    status.attempted = minute(31);
    assert!(history.recent(HOUR, minute(59)).is_some());
    assert!(!history.is_due(HOUR, true, minute(59)));
    assert!(history.recent(HOUR, minute(60)).is_none());
    assert!(history.is_due(HOUR, true, minute(60)));
}

#[test]
fn local_snapshots_are_overdue_only_if_another_location_was_missed() {
    let mut history = hourly(0..1, PEERS);
    assert!(!history.is_overdue(HOUR, at(3)));
    assert!(history.is_overdue(HOUR, at(4)));
    history.insert(snapshot(4, LOCAL));
    assert!(!history.is_overdue(HOUR, at(4)));
    history.status.as_mut().unwrap().warning = Some("full".to_owned());
    assert!(history.is_overdue(HOUR, at(4)));
}

#[test]
fn an_invalid_setting_names_its_field() {
    let update = |json| SnapshotPolicy::default().updated(&serde_json::from_value(json).unwrap());
    for (field, text) in [("every", "1s"), ("keep", "soon"), ("max_freeze", "1h")] {
        assert_eq!(
            update(serde_json::json!({field: text})).unwrap_err().0,
            field
        );
    }
    let policy = update(serde_json::json!({"every": "off", "keep": "30d"})).unwrap();
    assert_eq!((policy.every, policy.keep), (None, DAY * 30));
}

#[test]
fn with_failover_going_back_costs_little_more_than_the_time_since_the_damage() {
    let mut history = SnapshotHistory::default();
    let mut lasting = BTreeSet::new();
    for step in 0..1000 {
        let taken = Wall(u64::from(step) * 24_000);
        history.insert(Snapshot {
            taken,
            verified: taken,
            ..snapshot(step, PEERS)
        });
        history.expire(&SnapshotPolicy::default(), true, taken);
        lasting.extend(
            history
                .lasting(0, taken)
                .map(|it| (it.taken, it.id.clone())),
        );
        let mut recent = lasting.iter().filter(|(at, _)| taken.since(*at) < 2 * HOUR);
        assert!(recent.all(|(_, id)| history.find(id).is_some()));

        for (minutes, extra) in [(1, 2), (10, 2), (17, 2), (30, 10), (100, 10)] {
            let Some(damage) = taken.0.checked_sub(minutes * 60_000).map(Wall) else {
                continue;
            };
            // The first period's latest point may be later than the damage.
            let before = history.last_before(damage).map_or(Wall(0), |it| it.taken);
            let cost = damage.since(before);
            assert!(
                cost <= Duration::from_secs(extra * 60 + 24),
                "{step}: {cost:?}"
            );
        }
    }
    assert!(history.snapshots.len() < 32, "{}", history.snapshots.len());
}

#[test]
fn only_a_later_snapshot_with_other_content_follows_a_point() {
    let mut history = hourly(0..2, PEERS);
    assert_eq!(history.after("0"), None);
    for (hour, epoch, trigger) in [
        (2, 0, Trigger::Manual),
        (3, 0, Trigger::Restore),
        (4, 1, Trigger::Scheduled),
    ] {
        history.insert(Snapshot {
            epoch,
            trigger,
            version: hour.into(),
            ..snapshot(hour, PEERS)
        });
    }
    assert_eq!(history.after("0").map(|it| &*it.id), Some("2"));
    assert_eq!(history.after("2"), None);
}
