//! Tests of log storage, retention and tailing.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

use futures_util::FutureExt as _;
use maelstrom_base::rng::Rng;

use super::search::{FOLLOW_LAG, FOLLOW_LAG_BYTES};
use super::*;

#[test]
fn the_last_lines_come_back_in_order_after_a_restart() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(&component, (0..10).map(|n| line(1, n, "out")));
    drop(logs);
    let logs = LogStore::open(dir.path()).expect("a log store");
    assert_eq!(
        texts(&logs.tail(&component, 3, None)),
        ["out 7", "out 8", "out 9"]
    );
    logs.append(&component, [line(1, 10, "out")]);
    assert_eq!(logs.last_lines(&instance(1), 2), ["out 9", "out 10"]);
}

#[test]
fn lines_of_one_instance_are_found_among_those_of_others() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(
        &component,
        (0..5000).map(|n| line(n % 3, n, "a line that makes the file longer than one block")),
    );
    let lines = logs.tail(&component, usize::MAX, Some(&instance(2)));
    assert_eq!(lines.len(), 1666);
    assert!(lines.is_sorted_by_key(|line| line.at));
    assert_eq!(logs.tail(&component, usize::MAX, None).len(), 5000);
}

#[test]
fn a_torn_last_line_is_dropped_and_the_next_one_is_whole() {
    let (dir, component) = bench();
    let path = dir.path().join("logs/api.log");
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(&component, [line(1, 1, "whole"), line(1, 2, "torn")]);
    drop(logs);
    let bytes = std::fs::read(&path).expect("the file");
    std::fs::write(&path, &bytes[..bytes.len() - 3]).expect("torn");
    let logs = LogStore::open(dir.path()).expect("a log store");
    assert_eq!(texts(&logs.tail(&component, 9, None)), ["whole 1"]);
    logs.append(&component, [line(1, 3, "next")]);
    assert_eq!(
        texts(&logs.tail(&component, 9, None)),
        ["whole 1", "next 3"]
    );
}

#[test]
fn size_limit_is_enforced_and_truncation_is_reported() {
    let (dir, component) = bench();
    let retention = Retention {
        bytes: 2 << 20,
        ..Retention::default()
    };
    let logs = LogStore::open_with(dir.path(), retention).expect("a log store");
    flood(&logs, &component, 0..100);
    let all = LogFilter {
        since: Some(Wall(0)),
        tail: usize::MAX,
        ..LogFilter::default()
    };
    let found = find(&logs, all.clone());
    assert_eq!((found.lines.len(), found.begins), (100, None));
    flood(&logs, &component, 100..400);
    assert!(bytes_in(&dir.path().join("logs")) <= retention.bytes);
    let found = find(&logs, all.clone());
    let times: Vec<u64> = found.lines.iter().map(|line| line.at.0).collect();
    assert!(times.len() > 64 && times[0] > 0, "{times:?}");
    assert_eq!(times, (times[0]..400).collect::<Vec<_>>());
    assert_eq!(found.begins, Some((Wall(times[0]), component)));
    let found = find(
        &logs,
        LogFilter {
            bytes: Some(40_000),
            ..all
        },
    );
    assert!(found.is_too_large && found.lines.len() == 2 && found.lines[1].at == Wall(399));
}

#[test]
fn search_filters_by_time_and_text_with_context() {
    let (dir, api) = bench();
    let db: ComponentName = "db".parse().expect("a name");
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(
        &api,
        [
            line(1, 10, "fine"),
            line(1, 30, "Error:"),
            line(1, 31, "  at main"),
        ],
    );
    logs.append(
        &db,
        [Line {
            instance: InstanceId::new(&db, 1),
            ..line(1, 20, "error")
        }],
    );
    logs.record(LogKind::Access, &api, Wall(25), "GET /error".into());
    logs.sweep(DAY, None, &BTreeSet::new()).expect("a sweep");
    // The clock was set back.
    logs.append(&api, [line(2, 15, "late")]);
    let check = |change: &dyn Fn(&mut LogFilter), expected: &[&str]| {
        let mut selection = LogFilter {
            tail: 9,
            ..LogFilter::default()
        };
        change(&mut selection);
        assert_eq!(texts(&find(&logs, selection).lines), expected);
    };
    check(
        &|s| (s.grep, s.after) = (Some("(?i)error".into()), 1),
        &["error 20", "Error: 30", "  at main 31"],
    );
    check(
        &|s| (s.grep, s.before) = (Some("at main".into()), 1),
        &["Error: 30", "  at main 31"],
    );
    check(
        &|s| (s.since, s.until) = (Some(Wall(15)), Some(Wall(20))),
        &["late 15", "error 20"],
    );
    check(&|s| (s.until, s.tail) = (Some(Wall(29)), 1), &["error 20"]);
    check(&|s| s.names = [db.clone()].into(), &["error 20"]);
    check(&|s| s.kind = LogKind::Access, &["GET /error"]);
    let span = LogTimeRange {
        instance: Some(instance(1)),
        since: Wall(0),
        until: Wall(29),
    };
    check(&|s| s.spans = vec![span.clone()], &["fine 10"]);
}

/// What grep prints for the file of each component, merged by time.
fn grep(lines: &[Line], filter: &LogFilter) -> Vec<Line> {
    let is_printed = |line: &&Line| {
        let file: Vec<_> = lines
            .iter()
            .filter(|other| other.instance.component() == line.instance.component())
            .filter(|other| filter.stream.is_none_or(|stream| stream == other.stream))
            .collect();
        file.iter()
            .position(|other| other == line)
            .is_some_and(|at| {
                let near = file.iter().take(at + filter.before + 1);
                near.skip(at.saturating_sub(filter.after))
                    .any(|other| other.text.contains("hit"))
            })
    };
    lines.iter().filter(is_printed).cloned().collect()
}

#[test]
fn context_is_that_of_grep_across_segments_and_logs_and_when_following() {
    for seed in 0..300 {
        let mut rng = Rng::from_seed(seed);
        let mut below = |bound| rng.below(bound) as usize;
        let (dir, api) = bench();
        let names = [api, "db".parse().expect("a name")];
        let logs = LogStore::open(dir.path()).expect("a log store");
        let filter = LogFilter {
            grep: Some(["hit", "^h.t"][below(2)].into()),
            stream: (below(3) == 0).then_some(Stream::Stdout),
            before: below(5),
            after: below(5),
            tail: below(30),
            ..LogFilter::default()
        };
        let lines: Vec<_> = (0..60)
            .map(|n| Line {
                instance: InstanceId::new(&names[below(2)], n % 2),
                stream: [Stream::Stdout, Stream::Stderr][below(2)],
                ..line(1, n, if below(7) == 0 { "hit" } else { "  other" })
            })
            .collect();
        let (old, new) = lines.split_at(below(60));
        for line in old {
            logs.append(&line.instance.component(), [line.clone()]);
            // A sweep seals the current segments.
            if below(12) == 0 {
                logs.sweep(DAY, None, &BTreeSet::new()).expect("a sweep");
            }
        }
        let search = Search::new(filter.clone()).expect("a pattern");
        let (found, mut follow) = logs.search_and_follow(&search, || true);
        let history = grep(old, &filter);
        let tail = &history[history.len().saturating_sub(filter.tail)..];
        assert_eq!(texts(&found.lines), texts(tail), "seed {seed}");

        for line in new {
            logs.append(&line.instance.component(), [line.clone()]);
        }
        let mut followed = Vec::new();
        while let Some(Some(FollowEvent::Line(line))) = follow.next().now_or_never() {
            followed.push(Line::clone(&line));
        }
        let mut expected = grep(&lines, &filter);
        expected.retain(|line| !history.contains(line));
        // Leading context waits for its match, so only each log keeps its order.
        followed.sort_by_key(|line| line.instance.component());
        expected.sort_by_key(|line| line.instance.component());
        assert_eq!(texts(&followed), texts(&expected), "seed {seed}");
    }
}

#[test]
fn a_pattern_applies_to_the_text_of_each_line_alone() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    let all = ["GET /", "timeout", "", "Ärger", "api refused", "a", "b"];
    logs.append(&component, all.iter().map(|text| line(1, 7, text)));

    for (pattern, expected) in [
        ("timeout|refused", vec!["timeout 7", "api refused 7"]),
        ("^a", vec!["api refused 7", "a 7"]),
        ("/ 7$", vec!["GET / 7"]),
        ("(?i)ärger", vec!["Ärger 7"]),
        ("api", vec!["api refused 7"]),
        ("(?s)GET.*b|^b", vec!["b 7"]),
        ("(?s)GET.*b 7|refused", vec!["api refused 7"]),
    ] {
        let filter = LogFilter {
            grep: Some(pattern.to_owned()),
            tail: 9,
            ..LogFilter::default()
        };
        assert_eq!(texts(&find(&logs, filter).lines), expected, "{pattern}");
    }
}

#[test]
fn disk_pressure_prunes_largest_log_first() {
    let (dir, loud) = bench();
    let quiet: ComponentName = "quiet".parse().expect("a name");
    let logs = LogStore::open(dir.path()).expect("a log store");
    flood(&logs, &quiet, 0..140);
    flood(&logs, &loud, 1000..1330);
    let sweep = |free| {
        let room = DiskSpace {
            total: 1 << 40,
            free,
        };
        logs.sweep(Duration::ZERO, Some(room), &BTreeSet::new())
            .expect("a sweep")
    };
    assert_eq!(sweep(2 << 30), None);
    let pruned = sweep((2 << 30) - 1).expect("a file is removed");
    let oldest = |name| logs.tail(name, usize::MAX, None)[0].at;
    assert!(pruned.complete_since > Wall(1000));
    assert_eq!(
        (oldest(&loud), oldest(&quiet)),
        (pruned.complete_since, Wall(0))
    );
    assert!(sweep(0).is_some() && sweep(0).is_none());
    assert!(logs.tail(&loud, usize::MAX, None).len() > 60);
}

#[test]
fn a_long_line_is_split_on_a_character_and_line_feeds_end_lines() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    let text = "é".repeat(LINE_MAX);
    logs.append(
        &component,
        [Line {
            text: text.clone(),
            ..line(1, 0, "")
        }],
    );
    let lines = logs.tail(&component, 9, None);
    assert!(lines.len() == 2 && lines.iter().all(|line| line.text.len() <= LINE_MAX));
    assert_eq!(texts(&lines).concat(), text);
    logs.append(
        &component,
        [Line {
            text: "one\r\n\ntwo\n".into(),
            ..line(1, 0, "")
        }],
    );
    logs.system(Wall(0), &instance(1), "health check failed");
    assert_eq!(logs.last_lines(&instance(1), 3), ["one", "", "two"]);
}

#[test]
fn control_characters_are_kept() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(
        &component,
        [Line {
            text: "\u{1b}[2Jgone\ttab".into(),
            ..line(1, 0, "")
        }],
    );
    let lines = logs.tail(&component, 1, None);
    assert_eq!(lines[0].text, "\u{1b}[2Jgone\ttab");
}

#[test]
fn files_are_readable_by_their_owner_alone() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(&component, [line(1, 0, "secret")]);
    let mode = |path: &str| {
        std::fs::metadata(dir.path().join(path))
            .expect("it is there")
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!((mode("logs"), mode("logs/api.log")), (0o700, 0o600));
}

#[tokio::test]
async fn a_follower_gets_old_and_new_lines_and_sees_a_gap() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(&component, [line(1, 0, "before")]);
    let (lines, mut follow) = logs.follow(&component, 10, None);
    assert_eq!(texts(&lines), ["before 0"]);
    logs.append(&component, [line(1, 1, "after")]);
    assert_eq!(
        follow.next().await,
        Some(FollowEvent::Line(Arc::new(line(1, 1, "after"))))
    );
    logs.append(
        &component,
        (0..FOLLOW_LAG as u64 + 5).map(|n| line(1, n, "flood")),
    );
    assert_eq!(follow.next().await, Some(FollowEvent::Gap(5)));
    assert_eq!(
        follow.next().await,
        Some(FollowEvent::Line(Arc::new(line(1, 5, "flood"))))
    );
}

#[tokio::test]
async fn a_followers_backlog_is_bounded_in_bytes() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    let (_, mut follow) = logs.follow(&component, 0, None);
    let long = Line {
        text: "x".repeat(LINE_MAX),
        ..line(1, 0, "")
    };
    logs.append(
        &component,
        vec![long.clone(); FOLLOW_LAG_BYTES / LINE_MAX + 2],
    );
    assert!(follow.next().await == Some(FollowEvent::Gap(2)));
    assert!(follow.next().await == Some(FollowEvent::Line(Arc::new(long))));
}

#[tokio::test]
async fn a_follower_of_one_instance_gets_no_lines_of_others() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    let (_, mut follow) = logs.follow(&component, 0, Some(&instance(2)));
    logs.append(&component, [line(1, 0, "theirs"), line(2, 1, "ours")]);
    assert_eq!(
        follow.next().await,
        Some(FollowEvent::Line(Arc::new(line(2, 1, "ours"))))
    );
}

#[test]
fn logs_survive_lru_close() {
    let (dir, _) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    let names: Vec<ComponentName> = (0..OPEN_MAX + 10)
        .map(|n| format!("c{n}").parse().expect("a name"))
        .collect();
    for _ in 0..2 {
        for name in &names {
            let instance = InstanceId::new(name, 1);
            logs.append(
                name,
                [Line {
                    instance,
                    ..line(1, 0, "hello")
                }],
            );
        }
    }
    assert!(logs.logs.lock().logs.len() <= OPEN_MAX + 1);
    assert!(names.iter().all(|name| logs.tail(name, 9, None).len() == 2));
}

#[test]
fn retention_uses_uptime_not_wall_clock() {
    let (dir, component) = bench();
    let open = || LogStore::open(dir.path()).expect("a log store");
    // One line is dated 1970 and one in the far future.
    open().append(&component, [line(1, 0, "old"), line(1, 1 << 46, "old")]);
    let advance_one_day = || open().sweep(DAY, None, &BTreeSet::new()).expect("a sweep");
    for _ in 0..7 {
        advance_one_day();
    }
    open().append(&component, [line(1, 5, "new")]);
    assert_eq!(open().tail(&component, 9, None).len(), 3);
    advance_one_day();
    advance_one_day();
    assert_eq!(texts(&open().tail(&component, 9, None)), ["new 5"]);
    for _ in 0..7 {
        advance_one_day();
    }
    assert_eq!(
        segments::list(&dir.path().join("logs")).expect("a list"),
        []
    );
}

const DAY: Duration = Duration::from_secs(24 * 3600);

fn find(logs: &LogStore, selection: LogFilter) -> SearchResult {
    logs.search(&Search::new(selection).expect("a search"), || true)
}

/// Writes 16 KiB lines that zstd can only compress by half.
fn flood(logs: &LogStore, component: &ComponentName, times: std::ops::Range<u64>) {
    for n in times {
        let mut rng = Rng::from_seed(n);
        let parts = (0..1024).map(|_| format!("{:016x}", rng.next_u64()));
        let text = parts.collect::<Vec<_>>().concat();
        logs.append(
            component,
            [Line {
                text,
                ..line(1, n, "")
            }],
        );
    }
}

fn bytes_in(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => std::fs::metadata(path).expect("a file").len(),
    }
}

fn bench() -> (tempfile::TempDir, ComponentName) {
    (
        tempfile::tempdir().expect("a directory"),
        "api".parse().expect("a name"),
    )
}

fn instance(number: u64) -> InstanceId {
    InstanceId::new(&"api".parse().expect("a name"), number)
}

fn line(instance_number: u64, n: u64, text: &str) -> Line {
    Line {
        at: Wall(n),
        instance: instance(instance_number),
        stream: Stream::Stdout,
        text: format!("{text} {n}"),
    }
}

fn texts(lines: &[Line]) -> Vec<&str> {
    lines.iter().map(|line| line.text.as_str()).collect()
}

#[test]
fn system_messages_do_not_block_on_disk_stall_and_drops_are_counted() {
    let (dir, component) = bench();
    let logs = LogStore::open(dir.path()).expect("a log store");
    logs.append(&component, [line(1, 0, "before")]);
    let log = logs.log(&LogName::output(&component));
    // Simulate a stalled write. A blocking `system` call would deadlock.
    let hanging = log.stored();
    for n in 0..BUFFERED_LINES_MAX + 3 {
        logs.system(Wall(n as u64), &instance(1), format!("message {n}"));
    }
    drop(hanging);
    logs.append(&component, [line(1, 0, "after")]);
    let lines = logs.tail(&component, usize::MAX, None);
    let texts = texts(&lines);
    assert_eq!(texts.len(), 1 + BUFFERED_LINES_MAX + 2);
    assert_eq!(texts[..2], ["before 0", "message 0"]);
    assert_eq!(
        texts[1 + BUFFERED_LINES_MAX..],
        [
            "3 preceding lines could not be written to the log, from 1970-01-01T00:00:00.064Z to 1970-01-01T00:00:00.066Z",
            "after 0"
        ]
    );
}
