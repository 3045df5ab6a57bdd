//! Warnings about valid but probably unintended queue and source settings.

use super::inspect::QueueAttributes;

/// Minimum recommended `maxReceiveCount`. Below it, a restart or two can dead-letter a healthy
/// message.
const RECEIVES_MIN: u32 = 3;

/// Returns warnings about a queue's configuration, most severe first. `dead_letter_rejected` is
/// whether rejected messages are dead-lettered immediately.
pub fn advice(
    queue: &str,
    attributes: &QueueAttributes,
    dead_letter_rejected: bool,
) -> Vec<String> {
    let mut warnings = Vec::new();
    match &attributes.redrive {
        None => {
            warnings.push(format!(
                "queue {queue} has no redrive policy, so a message that always fails is retried \
                 until it expires; add a dead-letter queue"
            ));
            if dead_letter_rejected {
                warnings.push(format!(
                    "queue {queue} has no dead-letter queue, so `sqs.refused: dead-letter` has \
                     the same effect as `retry`; add a dead-letter queue"
                ));
            }
        }
        Some(redrive) => {
            if redrive.max_receives < RECEIVES_MIN {
                warnings.push(format!(
                    "queue {queue} has a low `maxReceiveCount` ({}), so node restarts or rollouts \
                     may move unprocessed messages to dead-letter queue {}; set `maxReceiveCount` to at least \
                     {RECEIVES_MIN}",
                    redrive.max_receives,
                    redrive.name()
                ));
            }
            if queue.ends_with(".fifo") != redrive.name().ends_with(".fifo") {
                warnings.push(format!(
                    "queue type mismatch: queue {queue} and its dead-letter queue {} must both be \
                     FIFO or both be standard queues",
                    redrive.name()
                ));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::super::inspect::Redrive;
    use super::*;

    fn check(
        queue: &str,
        redrive: Option<(&str, u32)>,
        dead_letter_rejected: bool,
        words: &[&str],
    ) {
        let redrive = redrive.map(|(name, max_receives)| Redrive {
            target: format!("arn:aws:sqs:us-east-1:1:{name}"),
            max_receives,
        });
        let attributes = QueueAttributes {
            redrive,
            ..QueueAttributes::default()
        };
        let warnings = advice(queue, &attributes, dead_letter_rejected);
        assert_eq!(warnings.len(), words.len(), "{warnings:?}");
        for (warning, word) in warnings.iter().zip(words) {
            assert!(
                warning.contains(word) && warning.contains(queue),
                "{warning:?} says {word:?}"
            );
        }
    }

    #[test]
    fn settings_that_lose_or_repeat_messages_are_reported() {
        check("jobs", Some(("dead", 5)), true, &[]);
        check("jobs.fifo", Some(("dead.fifo", 3)), false, &[]);
        check("jobs", None, false, &["no redrive policy"]);
        check(
            "jobs",
            None,
            true,
            &["no redrive policy", "same effect as `retry`"],
        );
        check("jobs", Some(("dead", 1)), false, &["`maxReceiveCount` (1)"]);
        check(
            "jobs.fifo",
            Some(("dead", 2)),
            false,
            &["`maxReceiveCount` (2)", "FIFO"],
        );
    }
}
