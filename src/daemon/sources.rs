//! Event sources other than HTTP and TCP: cron, SQS, the embedded queue and the Lambda Invoke API.

pub(crate) mod cron_store;
pub(crate) mod event_queue;
pub(crate) mod lambda;
pub(crate) mod pollers;
