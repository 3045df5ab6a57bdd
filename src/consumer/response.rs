//! Interprets a component's response to a delivery.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;

/// The outcome of a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The delivery succeeded, except for the messages listed in the report.
    Done(BatchReport),
    /// Permanently rejected with a non-retryable 4xx status.
    Rejected,
    /// The delivery failed and may be retried.
    Failed,
    /// There was no response in time.
    TimedOut,
    /// The component is overloaded, with an optional retry delay.
    Busy(Option<Duration>),
    /// No instance got the messages.
    Unserved,
}

/// Per-message results of a delivery (partial batch response).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchReport {
    /// All messages succeeded.
    Good,
    /// All messages succeeded except those with these IDs.
    Failed(BTreeSet<String>),
    /// The report is invalid: no message counts as handled.
    Malformed,
}

impl BatchReport {
    /// Whether this message was handled.
    pub(crate) fn is_good(&self, id: &str) -> bool {
        match self {
            Self::Good => true,
            Self::Failed(ids) => !ids.contains(id),
            Self::Malformed => false,
        }
    }
}

/// Retryable 4xx status codes.
const RETRYABLE_STATUSES: [u16; 2] = [408, 425];

#[derive(Deserialize)]
struct BatchResponse {
    #[serde(rename = "batchItemFailures", default)]
    failures: Option<Vec<BatchItemFailure>>,
}

#[derive(Deserialize)]
struct BatchItemFailure {
    #[serde(rename = "itemIdentifier")]
    id: String,
}

/// Interprets a response. `ids` are the messages of a batch; without them the body is ignored.
/// `body` is `None` if it was too long to keep. `pause` is the backoff requested by the response.
pub fn read(
    status: u16,
    pause: Option<Duration>,
    body: Option<&[u8]>,
    ids: Option<&BTreeSet<&str>>,
) -> Outcome {
    match status {
        200..=299 => Outcome::Done(ids.map_or(BatchReport::Good, |ids| report(body, ids))),
        429 | 503 => Outcome::Busy(pause),
        400..=499 if !RETRYABLE_STATUSES.contains(&status) => Outcome::Rejected,
        _ => Outcome::Failed,
    }
}

/// Reads a batch report as Lambda does. An empty body, `null`, and an object without failures or
/// with an empty list mean success. An unknown or empty id, or anything else, makes the report
/// invalid.
fn report(body: Option<&[u8]>, ids: &BTreeSet<&str>) -> BatchReport {
    let Some(body) = body else {
        return BatchReport::Malformed;
    };
    if body.trim_ascii().is_empty() {
        return BatchReport::Good;
    }

    let failures = match serde_json::from_slice::<Option<BatchResponse>>(body) {
        Ok(batch) => batch.and_then(|batch| batch.failures).unwrap_or_default(),
        // Plain text such as `ok` is not a report; a broken JSON object is a malformed one.
        Err(_) if !matches!(body.trim_ascii_start().first(), Some(b'{')) => {
            return BatchReport::Good;
        }
        Err(_) => return BatchReport::Malformed,
    };

    let failed: BTreeSet<String> = failures.into_iter().map(|item| item.id).collect();
    if failed.is_empty() {
        return BatchReport::Good;
    }
    if failed.iter().all(|id| ids.contains(id.as_str())) {
        BatchReport::Failed(failed)
    } else {
        BatchReport::Malformed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_report_follows_lambda_semantics() {
        let ids = BTreeSet::from(["a", "b"]);
        let failed =
            |ids: &[&str]| BatchReport::Failed(ids.iter().map(|&id| id.to_owned()).collect());
        for (body, expected) in [
            ("", BatchReport::Good),
            (" \n", BatchReport::Good),
            ("ok", BatchReport::Good),
            ("null", BatchReport::Good),
            ("{}", BatchReport::Good),
            (r#"{"batchItemFailures":null}"#, BatchReport::Good),
            (r#"{"batchItemFailures":[]}"#, BatchReport::Good),
            (
                r#"{"batchItemFailures":[{"itemIdentifier":"b"}],"more":1}"#,
                failed(&["b"]),
            ),
            (
                r#"{"batchItemFailures":[{"itemIdentifier":"a"},{"itemIdentifier":"b"}]}"#,
                failed(&["a", "b"]),
            ),
            (
                r#"{"batchItemFailures":[{"itemIdentifier":""}]}"#,
                BatchReport::Malformed,
            ),
            (
                r#"{"batchItemFailures":[{"itemIdentifier":"c"}]}"#,
                BatchReport::Malformed,
            ),
            (
                r#"{"batchItemFailures":[{"itemIdentifier":null}]}"#,
                BatchReport::Malformed,
            ),
            (r#"{"batchItemFailures":[{}]}"#, BatchReport::Malformed),
            (r#"{"batchItemFailures":{}}"#, BatchReport::Malformed),
            (r#"{"batchItemFailures":["#, BatchReport::Malformed),
        ] {
            assert_eq!(report(Some(body.as_bytes()), &ids), expected, "{body}");
        }
        assert_eq!(report(None, &ids), BatchReport::Malformed);
    }

    #[test]
    fn status_determines_single_message_outcome() {
        let requested = Some(Duration::from_secs(7));
        for (status, pause, expected) in [
            (200, None, Outcome::Done(BatchReport::Good)),
            (204, requested, Outcome::Done(BatchReport::Good)),
            (301, None, Outcome::Failed),
            (400, None, Outcome::Rejected),
            (404, requested, Outcome::Rejected),
            (408, None, Outcome::Failed),
            (425, None, Outcome::Failed),
            (429, None, Outcome::Busy(None)),
            (429, requested, Outcome::Busy(requested)),
            (500, None, Outcome::Failed),
            (503, requested, Outcome::Busy(requested)),
        ] {
            assert_eq!(
                read(status, pause, Some(b"{\"batchItemFailures\":3}"), None),
                expected,
                "{status}"
            );
        }
    }
}
