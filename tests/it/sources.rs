//! Event sources: cron, SQS and the embedded queue.

mod cron;
mod event_queue;
mod sqs;
