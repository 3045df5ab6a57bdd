//! Checks schedules and queues against the guarantees in `docs/concepts/guarantees.md`.

use std::collections::BTreeMap;

use super::super::history::{CronFiring, History, Message};
use super::{CheckResult, is_clock_wrong, is_fault_free, seconds};

/// Time after a fault during which a schedule may still duplicate or skip a run. A node rejoins
/// within ten seconds, and partitions then rebalance.
const REASSIGNMENT_MS: u64 = 10_000;

/// Maximum firing delay that counts as on time in a healthy cluster (`cron.missed`).
const FIRING_DELAY_MAX_MS: u64 = 5_000;

/// Time after a fault during which redelivery is allowed: the visibility timeout (10 s, see
/// `queues.rs`) plus a handover.
const REDELIVERY_WINDOW_MS: u64 = 15_000;

/// An at-most-once schedule must never deliver a run twice, under any fault.
pub(super) fn at_most_once(history: &History, verdict: &mut CheckResult) {
    for ((source, planned), fires) in planned(history, |fire| fire.at_most_once) {
        let times = handled(&fires);
        verdict.case(at(&fires), times.len() <= 1, || {
            format!(
                "{source} fired {planned} {} times: at {}",
                times.len(),
                times.join(", ")
            )
        });
    }
}

/// An at-least-once schedule must eventually deliver every run. Not checked under clock skew: a
/// fast clock skips more runs than catch-up covers.
pub(super) fn at_least_once(history: &History, verdict: &mut CheckResult) {
    for ((source, planned), fires) in planned(history, |fire| !fire.at_most_once) {
        let at_ms = planned
            .checked_sub(history.began)
            .unwrap_or_else(|| at(&fires));
        if !is_clock_wrong(history, None, at_ms) {
            verdict.case(at_ms, !handled(&fires).is_empty(), || {
                format!(
                    "{source} never fired what was planned at {} ({planned})",
                    seconds(at_ms)
                )
            });
        }
    }
}

/// Without faults, every scheduled run must fire exactly once.
pub(super) fn exactly_once_without_faults(history: &History, verdict: &mut CheckResult) {
    for ((source, planned), fires) in planned(history, |_| true) {
        // Skip the check if the chaos run's start time is unknown, because scheduled times then
        // cannot be correlated with faults.
        let Some(at_ms) = planned
            .checked_sub(history.began)
            .filter(|_| history.began > 0)
        else {
            continue;
        };

        if is_fault_free(history, at_ms, at_ms + FIRING_DELAY_MAX_MS, REASSIGNMENT_MS)
            && !is_clock_wrong(history, None, at_ms)
        {
            let times = handled(&fires);
            verdict.case(at_ms, times.len() == 1, || {
                let at = seconds(at_ms);
                let count = times.len();
                format!(
                    "{source} fired what was planned at {at} ({planned}) {count} times: at {}",
                    times.join(", ")
                )
            });
        }
    }
}

/// Every message must be either handled successfully or moved to the dead-letter queue.
pub(super) fn no_message_is_lost(history: &History, verdict: &mut CheckResult) {
    for message in &history.messages {
        let is_dead_lettered = message
            .left
            .as_ref()
            .is_some_and(|left| *left != message.queue);

        verdict.case(
            message.sent_ms,
            first_good(message).is_some() || is_dead_lettered,
            || {
                let end = message
                    .left
                    .as_ref()
                    .map_or("is gone", |_| "still waits in the end");
                let subject = describe(message);
                format!(
                    "{subject} was never handled well, failed {} times, and {end}",
                    message.handled.len()
                )
            },
        );
    }
}

/// A message that was handled successfully may be delivered again only because of a fault.
pub(super) fn no_duplicates_without_faults(history: &History, verdict: &mut CheckResult) {
    for message in &history.messages {
        let last = message
            .handled
            .iter()
            .map(|(at_ms, _)| *at_ms)
            .max()
            .unwrap_or(message.sent_ms);

        if is_fault_free(history, message.sent_ms, last, REDELIVERY_WINDOW_MS) {
            let good = message
                .handled
                .iter()
                .filter(|(_, is_good)| *is_good)
                .count();
            verdict.case(last, good <= 1, || {
                format!("{} was handled well {good} times", describe(message))
            });
        }
    }
}

/// A message of a group must not be handled before the previous one succeeded or became a dead
/// letter.
pub(super) fn groups_keep_their_order(history: &History, verdict: &mut CheckResult) {
    let mut groups = BTreeMap::<(&str, &str), BTreeMap<u64, &Message>>::new();
    for message in &history.messages {
        if let Some((group, place)) = &message.group {
            groups
                .entry((&message.queue, group))
                .or_default()
                .insert(*place, message);
        }
    }

    for ((_, group), messages) in groups {
        let in_order: Vec<&Message> = messages.into_values().collect();
        for pair in in_order.windows(2) {
            let [before, after] = pair else { continue };
            let Some(began) = after.handled.iter().map(|(at_ms, _)| *at_ms).min() else {
                continue;
            };

            let is_dead_lettered = before
                .left
                .as_ref()
                .is_some_and(|left| *left != before.queue);
            let done = first_good(before);

            verdict.case(
                began,
                is_dead_lettered || done.is_some_and(|done| done <= began),
                || {
                    let done = done.map_or_else(
                        || "never was".to_owned(),
                        |done| format!("was at {}", seconds(done)),
                    );
                    let before = describe(before);
                    let after = describe(after);
                    format!(
                        "{after} of group {group} was handled at {}, and {before} before it {done}",
                        seconds(began)
                    )
                },
            );
        }
    }
}

/// Groups the records by source and scheduled time.
fn planned(
    history: &History,
    chosen: impl Fn(&CronFiring) -> bool,
) -> BTreeMap<(&str, u64), Vec<&CronFiring>> {
    let mut planned = BTreeMap::<(&str, u64), Vec<&CronFiring>>::new();
    for fire in history.fires.iter().filter(|fire| chosen(fire)) {
        planned
            .entry((&fire.source, fire.planned))
            .or_default()
            .push(fire);
    }
    planned
}

/// Formats the times at which components handled the run.
fn handled(fires: &[&CronFiring]) -> Vec<String> {
    fires
        .iter()
        .filter(|fire| fire.handled)
        .map(|fire| seconds(fire.at_ms))
        .collect()
}

/// Time of a scheduled run's last delivery. For a duplicated run, this is when the violation
/// occurred.
fn at(fires: &[&CronFiring]) -> u64 {
    fires
        .iter()
        .map(|fire| fire.at_ms)
        .max()
        .unwrap_or_default()
}

fn first_good(message: &Message) -> Option<u64> {
    message
        .handled
        .iter()
        .filter(|(_, is_good)| *is_good)
        .map(|(at_ms, _)| *at_ms)
        .min()
}

fn describe(message: &Message) -> String {
    format!(
        "message {} of `{}`, sent at {},",
        message.id,
        message.queue,
        seconds(message.sent_ms)
    )
}
