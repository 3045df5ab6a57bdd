//! Event sources: cron, SQS and the embedded queue.

pub(crate) mod cron;
mod event_queue;
mod sqs;
