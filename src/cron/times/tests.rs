//! Differential tests against a brute-force reference with independent time zone handling.

use jiff::ToSpan as _;
use jiff::civil::date;
use jiff::tz::{AmbiguousOffset, AmbiguousTimestamp, Offset};
use maelstrom_model::Source;
use maelstrom_model::source::Trigger;
use serde_json::{Value, json};

use super::*;

/// Time zones with their DST transition hours: the skipped hour and the repeated hour.
const ZONES: [(&str, [i8; 2]); 6] = [
    ("Europe/Berlin", [1, 2]),
    ("America/New_York", [1, 2]),
    // DST shifts the clock by only 30 minutes in this zone.
    ("Australia/Lord_Howe", [1, 2]),
    // Transitions at midnight; no DST since 2019.
    ("America/Sao_Paulo", [0, 23]),
    // Four transitions a year.
    ("Africa/Casablanca", [2, 3]),
    // Transitions at midnight; no DST since 2022.
    ("Asia/Tehran", [0, 23]),
];

fn times(doc: Value) -> FireTimes {
    let mut cron = json!({"path": "/"});
    cron.as_object_mut()
        .expect("an object")
        .extend(doc.as_object().cloned().unwrap_or_default());
    let name = "s".parse().expect("a name");
    let source = Source::parse(&name, &json!({"component": "c", "cron": cron})).expect("a source");
    let Trigger::Cron(cron) = source.trigger else {
        panic!("a schedule")
    };
    FireTimes::new(&cron).expect("times")
}

fn wall(text: &str) -> Wall {
    Wall::parse(text).expect("a time")
}

fn check(doc: Value, after: &str, expected: &[&str]) {
    let found: Vec<String> = times(doc.clone())
        .following(wall(after))
        .take(expected.len())
        .map(|at| at.to_string())
        .collect();
    assert_eq!(found, expected, "{doc}");
}

#[test]
fn supports_fields_macros_intervals_and_one_shots() {
    let after = "2026-11-27T23:30:00Z";
    check(
        json!({"schedule": "*/20 * * * *"}),
        after,
        &["2026-11-27T23:40:00Z", "2026-11-28T00:00:00Z"],
    );
    check(
        json!({"schedule": "15 30 23 * * *"}),
        after,
        &["2026-11-27T23:30:15Z", "2026-11-28T23:30:15Z"],
    );
    check(
        json!({"schedule": "@yearly"}),
        after,
        &["2027-01-01T00:00:00Z", "2028-01-01T00:00:00Z"],
    );
    check(
        json!({"schedule": "@weekly"}),
        after,
        &["2026-11-29T00:00:00Z", "2026-12-06T00:00:00Z"],
    );
    // Intervals are aligned to the Unix epoch, regardless of when the next fire time is queried.
    check(
        json!({"schedule": "@every 7s"}),
        after,
        &["2026-11-27T23:30:03Z", "2026-11-27T23:30:10Z"],
    );
    check(
        json!({"schedule": "@every 7s"}),
        "2026-11-27T23:30:02.999Z",
        &["2026-11-27T23:30:03Z"],
    );
    check(
        json!({"schedule": "0 8 * * *", "timezone": "Asia/Tokyo"}),
        after,
        &["2026-11-28T23:00:00Z"],
    );
    let once = times(json!({"schedule": "@at 2026-11-28T01:00:00+01:00"}));
    assert_eq!(
        once.following(wall(after)).collect::<Vec<_>>(),
        [wall("2026-11-28T00:00:00Z")]
    );
    assert_eq!(once.after(wall("2026-11-28T00:00:00Z")), None);
}

#[test]
fn weekdays_start_on_sunday_and_restricted_day_fields_are_ored() {
    let after = "2026-11-27T23:30:00Z";
    let sunday = "2026-11-29T00:00:00Z";
    for schedule in ["0 0 * * 0", "0 0 * * 7", "0 0 * * sun", "0 0 * * 7-7"] {
        check(
            json!({"schedule": schedule}),
            after,
            &[sunday, "2026-12-06T00:00:00Z"],
        );
    }
    check(
        json!({"schedule": "0 0 * * 5-7"}),
        after,
        &["2026-11-28T00:00:00Z", sunday, "2026-12-04T00:00:00Z"],
    );
    check(
        json!({"schedule": "0 0 1 * mon"}),
        after,
        &["2026-11-30T00:00:00Z", "2026-12-01T00:00:00Z"],
    );
    // Every other day, if it is a Monday.
    check(
        json!({"schedule": "0 0 */2 * mon"}),
        after,
        &["2026-12-07T00:00:00Z", "2026-12-21T00:00:00Z"],
    );
    check(
        json!({"schedule": "0 0 31 2 mon"}),
        after,
        &["2027-02-01T00:00:00Z", "2027-02-08T00:00:00Z"],
    );
}

#[test]
fn aws_expressions_have_aws_semantics() {
    let first = |schedule: &str| -> Vec<Wall> {
        let is_interval = schedule.starts_with(['r', '@']);
        let zone = if is_interval { "UTC" } else { "Europe/Berlin" };
        let times = times(json!({"schedule": schedule, "timezone": zone}));
        times
            .following(wall("2026-11-27T23:30:00Z"))
            .take(200)
            .collect()
    };
    for (aws, equivalent) in [
        ("cron(0 8 ? * 2-6 *)", "0 8 * * mon-fri"),
        ("cron(0 8 ? * MON-FRI *)", "0 8 * * 1-5"),
        ("cron(0 8 ? * 1 *)", "0 8 * * sun"),
        ("cron(0 8 ? * 7-2 *)", "0 8 * * sat,sun,mon"),
        ("cron(0 8 ? * 2/2 *)", "0 8 * * mon,wed,fri"),
        ("cron(0 8 30-2 * ? *)", "0 8 30,31,1,2 * *"),
        ("cron(0/30 20-2 * * ? *)", "0,30 0-2,20-23 * * *"),
        ("rate(5 minutes)", "@every 5m"),
        ("rate(1 hour)", "@every 1h"),
        ("rate(7 days)", "@every 168h"),
    ] {
        assert_eq!(first(aws), first(equivalent), "{aws}");
    }
    assert_eq!(
        first("cron(0 8 1 1 ? 2020,2028-2029)"),
        ["2028-01-01T07:00:00Z", "2029-01-01T07:00:00Z"].map(wall)
    );
}

#[test]
fn search_terminates_without_future_match() {
    assert_eq!(
        times(json!({"schedule": "0 0 29 2 *"}))
            .following(wall("2026-01-01T00:00:00Z"))
            .count(),
        18
    );
    // 02:30 on March 28 falls in the DST gap in 2027, so that year is skipped.
    let skipped =
        json!({"schedule": "30 2 28 3 *", "timezone": "Europe/Berlin", "dst_gap": "skip"});
    check(skipped, "2026-04-01T00:00:00Z", &["2028-03-28T00:30:00Z"]);
    for text in ["2100-12-31T23:59:59Z", "9999-12-30T00:00:00Z"] {
        assert_eq!(
            times(json!({"schedule": "* * * * *"})).after(wall(text)),
            None
        );
    }
    assert_eq!(
        times(json!({"schedule": "* * * * *"})).after(Wall(u64::MAX)),
        None
    );
    assert_eq!(
        times(json!({"schedule": "@every 1s"})).after(Wall(u64::MAX)),
        None
    );
}

fn offset(zone: &TimeZone, second: i64) -> Offset {
    zone.to_offset(Timestamp::from_second(second).expect("a time"))
}

/// Returns the time of the transition that skipped a local time.
fn change_over(zone: &TimeZone, skipped: AmbiguousTimestamp) -> i64 {
    let mut at = skipped.earlier().expect("a time");
    while zone.to_datetime(at) < skipped.datetime() {
        at += SECOND * 60;
    }
    at.as_second()
}

/// Reference implementation: computes the expected instants from each local time of each day.
fn reference(zone: &TimeZone, at: &[(i8, i8)], gap: &str, overlap: &str) -> Vec<i64> {
    let mut all = Vec::new();
    for day in date(2006, 12, 31)
        .series(1.day())
        .take_while(|day| day.year() < 2038)
    {
        for (hour, minute) in at {
            let found = zone.to_ambiguous_timestamp(day.at(*hour, *minute, 0, 0));
            let [first, second] =
                [found.earlier(), found.later()].map(|at| at.expect("a time").as_second());
            match found.offset() {
                AmbiguousOffset::Unambiguous { .. } => all.push(first),
                AmbiguousOffset::Fold { .. } => {
                    all.extend((overlap != "second").then_some(first));
                    all.extend((overlap != "first").then_some(second));
                }
                AmbiguousOffset::Gap { .. } => {
                    all.extend((gap != "skip").then(|| change_over(zone, found)));
                }
            }
        }
    }
    let from = wall("2007-01-01T00:00:00Z");
    let until = wall("2037-12-31T00:00:00Z");
    let span = |second: &i64| {
        (from.0 / 1000..until.0 / 1000).contains(&u64::try_from(*second).expect("after 1970"))
    };
    all.retain(span);
    all.sort_unstable();
    all.dedup();
    all
}

/// The days whose UTC offset differs from the previous day's, as Unix seconds at the start of the
/// day.
fn days_of_change(zone: &TimeZone) -> Vec<i64> {
    let noon = |day: i64| offset(zone, day * 86_400 + 43_200);
    let from = (wall("2007-01-05T00:00:00Z").0 / 86_400_000).cast_signed();
    let until = (wall("2037-12-25T00:00:00Z").0 / 86_400_000).cast_signed();
    (from..until)
        .filter(|day| noon(*day) != noon(day - 1))
        .map(|day| day * 86_400)
        .collect()
}

#[test]
fn fixed_times_follow_each_rule_in_each_zone_from_2007_to_2037() {
    for (name, hours) in ZONES {
        let schedule = format!("15,45 {},{} * * *", hours[0], hours[1]);
        let at: Vec<(i8, i8)> = hours
            .into_iter()
            .flat_map(|hour| [(hour, 15), (hour, 45)])
            .collect();
        let zone = TimeZone::get(name).expect("a zone");
        let changes = days_of_change(&zone);
        assert!(changes.len() >= 24, "{name}: {} changes", changes.len());
        let mut seen = std::collections::BTreeSet::new();
        let first = [("skip", "first"), ("run-at-transition", "first")];
        for (gap, overlap) in first
            .into_iter()
            .chain([("run-at-transition", "second"), ("skip", "both")])
        {
            let expected = reference(&zone, &at, gap, overlap);
            let doc = json!({"schedule": schedule, "timezone": name, "dst_gap": gap, "dst_overlap": overlap});
            let times = times(doc);
            for day in &changes {
                let span = day - 3 * 86_400..day + 3 * 86_400;
                let expected: Vec<i64> = expected
                    .iter()
                    .copied()
                    .filter(|second| span.contains(second))
                    .collect();
                let after = Wall(u64::try_from(span.start * 1000 - 1).expect("after 1970"));
                let found: Vec<i64> = times
                    .following(after)
                    .map(|at| (at.0 / 1000).cast_signed())
                    .take_while(|second| span.contains(second))
                    .collect();
                assert_eq!(found, expected, "{name} {gap} {overlap} around {after}");
            }
            seen.insert(expected);
        }
        assert_eq!(seen.len(), 4, "{name}: each rule makes a difference");
    }
}

#[test]
fn daily_schedule_fires_every_day_from_2007_to_2037() {
    for (name, hours) in ZONES {
        let zone = TimeZone::get(name).expect("a zone");
        let expected = reference(&zone, &[(hours[1], 15)], "run-at-transition", "first");
        let times = times(json!({"schedule": format!("15 {} * * *", hours[1]), "timezone": name}));
        let found = times
            .following(wall("2006-12-31T23:59:59Z"))
            .map(|at| (at.0 / 1000).cast_signed());
        assert_eq!(
            found.take(expected.len()).collect::<Vec<_>>(),
            expected,
            "{name}"
        );
        assert!(
            expected.len() >= 31 * 365,
            "{name}: {} days",
            expected.len()
        );
    }
}

#[test]
fn every_hour_follows_elapsed_time_around_each_change_in_each_zone() {
    for (name, _) in ZONES {
        let zone = TimeZone::get(name).expect("a zone");
        let docs = ["first", "second", "both"].map(|overlap| {
            times(json!({"schedule": "*/15 * * * *", "timezone": name, "dst_overlap": overlap, "dst_gap": "skip"}))
        });
        let mut changes = 0;
        let offset = |minute: i64| offset(&zone, minute * 60).seconds() / 60;
        let mut hour = wall("2007-01-01T00:00:00Z").0 / 3_600_000;
        let last = wall("2037-12-31T00:00:00Z").0 / 3_600_000;
        while hour < last {
            let minute = (hour * 60).cast_signed();
            if offset(minute + 60) != offset(minute) {
                changes += 1;
                let minutes = (minute - 180)..(minute + 240);
                let expected: Vec<i64> = minutes
                    .filter(|minute| (*minute + i64::from(offset(*minute))) % 15 == 0)
                    .collect();
                for times in &docs {
                    let after =
                        Wall(u64::try_from((minute - 180) * 60_000 - 1).expect("after 1970"));
                    let found = times
                        .following(after)
                        .map(|at| (at.0 / 60_000).cast_signed());
                    assert_eq!(
                        found.take(expected.len()).collect::<Vec<_>>(),
                        expected,
                        "{name}, minute {minute}"
                    );
                }
            }
            hour += 1;
        }
        assert!(changes >= 24, "{name}: {changes} changes");
    }
}

#[test]
fn two_local_times_in_one_dst_gap_fire_once() {
    let doc = json!({"schedule": "0,15,30 2 * * *", "timezone": "Europe/Berlin"});
    check(
        doc,
        "2027-03-28T00:00:00Z",
        &[
            "2027-03-28T01:00:00Z",
            "2027-03-29T00:00:00Z",
            "2027-03-29T00:15:00Z",
            "2027-03-29T00:30:00Z",
        ],
    );
}
