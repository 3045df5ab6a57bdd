//! Correlates the components' event records with the run's requests, messages and schedules.
//!
//! Parses the line format of `tests/support/testapp.rs`; checks nothing.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::time::Wall;

use super::clock::Clock;
use super::history::{CronFiring, History};
use super::queues;
use super::workload::SCHEDULES;

/// One line of the test application's event log, describing an event that a component handled.
struct EventRecord<'a> {
    /// Arrival time in Unix milliseconds.
    received_ms: u64,
    is_good: bool,
    query: &'a str,
    /// The receive count of a message, or empty for other events.
    count: &'a str,
    source: &'a str,
    planned: &'a str,
    body: &'a str,
}

impl<'a> EventRecord<'a> {
    fn read(line: &'a str) -> Option<Self> {
        let mut parts = line.splitn(10, '\t');
        let received_ms = parts.next()?.parse().ok()?;
        let _version = parts.next()?;
        let _instance = parts.next()?;
        let is_good = parts.next()? == "200";
        let _method = parts.next()?;
        let query = parts.next()?;
        let count = parts.next()?;
        let source = parts.next()?;
        Some(Self {
            received_ms,
            is_good,
            query,
            count,
            source,
            planned: parts.next()?,
            body: parts.next()?,
        })
    }
}

/// Adds request delivery counts, message outcomes and cron runs to the history. Every run scheduled
/// before `paused` (Unix milliseconds) is expected to have fired.
pub fn enter(history: &mut History, records: &str, clock: &Clock, paused: u64) {
    let records: Vec<EventRecord<'_>> = records.lines().filter_map(EventRecord::read).collect();

    let mut requests = BTreeMap::<u64, u32>::new();
    let mut messages = BTreeMap::<&str, Vec<(u64, bool)>>::new();
    for record in &records {
        if !record.source.is_empty() {
            history.fires.extend(fire(record, clock));
        } else if !record.count.is_empty() {
            messages
                .entry(queues::id(record.body))
                .or_default()
                .push((clock.of_wall(record.received_ms), record.is_good));
        } else if let Some(id) = record
            .query
            .split('&')
            .find_map(|pair| pair.strip_prefix("id=")?.parse().ok())
        {
            *requests.entry(id).or_default() += 1;
        }
    }

    for request in &mut history.requests {
        request.handled = requests.get(&request.id).copied().unwrap_or_default();
    }
    for message in &mut history.messages {
        message.handled = messages.remove(message.id.as_str()).unwrap_or_default();
    }

    for (source, _, seconds, at_most_once) in SCHEDULES {
        let fired: BTreeSet<u64> = history
            .fires
            .iter()
            .filter(|fire| fire.source == source)
            .map(|fire| fire.planned)
            .collect();
        let Some(first) = fired.first().copied() else {
            history
                .found
                .push(format!("the schedule {source} never fired"));
            continue;
        };

        let step = seconds * 1000;
        let mut planned = first;
        while planned < paused {
            // Record a missed run. Advancing by a constant interval matches the cron times, because
            // every schedule's interval divides a minute evenly.
            if !fired.contains(&planned) {
                let at_ms = clock.of_wall(planned);
                history.fires.push(CronFiring {
                    source: source.to_owned(),
                    at_most_once,
                    planned,
                    at_ms,
                    handled: false,
                });
            }
            planned += step;
        }
    }
}

fn fire(record: &EventRecord<'_>, clock: &Clock) -> Option<CronFiring> {
    let planned = Wall::parse(record.planned)?.0;
    let (.., at_most_once) = SCHEDULES
        .into_iter()
        .find(|(name, ..)| *name == record.source)?;
    let at_ms = clock.of_wall(record.received_ms);
    Some(CronFiring {
        source: record.source.to_owned(),
        at_most_once,
        planned,
        at_ms,
        handled: true,
    })
}

/// Returns an instance whose heartbeats are interleaved with another's, which means that both ran
/// concurrently.
pub fn find_concurrent_instance(heartbeats: &str) -> Option<String> {
    let mut instance_ids: Vec<&str> = heartbeats.lines().collect();
    instance_ids.dedup();
    let mut seen = BTreeSet::new();
    instance_ids
        .iter()
        .find(|id| !seen.insert(**id))
        .map(|id| (*id).to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{message, ok, request};
    use super::super::history::{Message, Request};
    use super::*;

    #[test]
    fn recorded_events_are_added_to_the_history() {
        let clock = Clock::start();
        let at = |ms: u64| clock.began + ms;
        let planned = |ms: u64| Wall(at(ms));
        let records = [
            format!("{}\tw1\tweb-1\t200\tGET\tid=7&ms=20\t\t\t\t", at(5)),
            format!("{}\tw1\tweb-2\t200\tGET\tid=7&ms=20\t\t\t\t", at(9)),
            format!(
                "{}\tj1\tjobs-1\t500\tPOST\t\t1\t\t\tjobs-all-1 fails",
                at(20)
            ),
            format!(
                "{}\tj1\tjobs-1\t200\tPOST\t\t2\t\t\tjobs-all-1 fails",
                at(30)
            ),
            format!(
                "{}\tj1\tjobs-1\t200\tGET\t\t\toften\t{}\t",
                at(2_001),
                planned(2_000)
            ),
            format!(
                "{}\tj1\tjobs-1\t200\tGET\t\t\toften\t{}\t",
                at(6_001),
                planned(6_000)
            ),
        ];
        let mut history = History {
            requests: vec![Request {
                id: 7,
                ..request("GET", 1, ok("w1"), 0)
            }],
            messages: vec![Message {
                id: "jobs-all-1".to_owned(),
                ..message(1, &[])
            }],
            ..History::default()
        };
        enter(&mut history, &records.join("\n"), &clock, at(7_000));
        assert_eq!(history.requests[0].handled, 2);
        assert_eq!(history.messages[0].handled, [(20, false), (30, true)]);
        let fires: BTreeMap<u64, bool> = history
            .fires
            .iter()
            .map(|fire| (fire.planned - clock.began, fire.handled))
            .collect();
        assert_eq!(
            fires,
            BTreeMap::from([(2_000, true), (4_000, false), (6_000, true)])
        );
        let silent = history
            .found
            .iter()
            .filter(|text| text.contains("never fired"));
        assert_eq!(silent.count(), SCHEDULES.len() - 1);
    }

    #[test]
    fn interleaved_instances_are_detected_as_concurrent() {
        assert_eq!(find_concurrent_instance("a\na\nb\nb\nc\n"), None);
        assert_eq!(find_concurrent_instance("a\nb\na\n"), Some("a".to_owned()));
    }
}
