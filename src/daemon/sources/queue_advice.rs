//! Checks the queues of an SQS event source when the source is written.

use std::time::Duration;

use maelstrom_model::Source;
use maelstrom_model::source::{RejectionPolicy, Sqs, Trigger};
use maelstrom_source::sqs::advice::advice;
use maelstrom_source::sqs::error::{SqsError, SqsErrorKind};
use maelstrom_source::sqs::inspect::{self, SqsClientCache};

/// Timeout for the advisory queue check when a source is written. Short, because the user is
/// waiting.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum queues checked when a source is written. Others with the same prefix are assumed to be
/// similar.
const MAX_CHECKED: usize = 5;

/// Returns warnings about likely queue misconfiguration, and notices about checks that could not
/// run.
pub(crate) async fn queue_advice(
    queues: &SqsClientCache,
    source: &Source,
) -> (Vec<String>, Vec<String>) {
    let Trigger::Sqs(sqs) = &source.trigger else {
        return (Vec::new(), Vec::new());
    };

    let name = &sqs.queue;
    let problem = match tokio::time::timeout(CHECK_TIMEOUT, read_advice(queues, source, sqs)).await
    {
        Ok(Ok(warnings)) => return (warnings, Vec::new()),
        Ok(Err(error)) if error.cause == SqsErrorKind::NoQueue => {
            let warning = format!(
                "queue {name} not found; check the SQS region and credentials, or create it with `aws sqs create-queue`"
            );
            return (vec![warning], Vec::new());
        }
        Ok(Err(error)) => error.with_hint(),
        Err(_) => format!("timed out after {CHECK_TIMEOUT:?}"),
    };

    let note = format!("could not check queue {name}: {problem}");
    (Vec::new(), vec![note])
}

async fn read_advice(
    queues: &SqsClientCache,
    source: &Source,
    sqs: &Sqs,
) -> Result<Vec<String>, SqsError> {
    let client = &queues.clients(source, sqs).await.calls;
    let mut found = inspect::find(client, sqs).await?;
    if found.is_empty() {
        let text = format!("no queue found with prefix {}", sqs.queue);
        return Ok(vec![text]);
    }

    found.truncate(MAX_CHECKED);
    let lookups = found
        .into_iter()
        .map(|queue| async move { (inspect::attributes(client, &queue).await, queue) });

    let mut warnings = Vec::new();
    for (attributes, queue) in inspect::run_buffered(lookups).await {
        warnings.extend(advice(
            &queue.name,
            &attributes?,
            sqs.refused == RejectionPolicy::DeadLetter,
        ));
    }
    Ok(warnings)
}
