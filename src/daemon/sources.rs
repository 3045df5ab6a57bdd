//! Event sources other than HTTP and TCP: cron, SQS, the embedded queue and the Lambda Invoke API.

pub(crate) mod cron_store;
pub(crate) mod event_queue;
pub(crate) mod held_runs;
pub(crate) mod lambda;
pub(crate) mod pollers;
pub(crate) mod queue_advice;

use std::sync::Arc;

use maelstrom_cron::history::NodeIncarnation;
use maelstrom_io::clock::Clock;
use maelstrom_source::cron::CronDriver;
use maelstrom_source::event_sender::EventSender;
use maelstrom_source::sqs::status::QueueStatuses;
use maelstrom_source::sqs::worker::SqsSourceWorker;
use maelstrom_source::worker::SourceWorker;
use tokio_util::sync::CancellationToken;

use self::event_queue::EventQueue;
use crate::agent::Agent;
use crate::agent::source_workers::{SourceDrainHandle, SourceWorkers};
use crate::config::Config;
use crate::context::Context;
use crate::shutdown::Shutdown;

/// The state of this node's event sources.
#[derive(Debug)]
pub(crate) struct Sources {
    context: Arc<Context>,
    event_sender: EventSender,
    pub(crate) event_queue: Arc<EventQueue>,
    pub(crate) queue_statuses: Arc<QueueStatuses>,
    /// Cancelled when node shutdown begins.
    stop: CancellationToken,
}

impl Sources {
    /// Starts the writers of the embedded queue. `seed` must be random.
    pub(crate) fn start(agent: &Agent, seed: u64, shutdown: &Shutdown) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(&agent.context),
            event_sender: agent.event_sender.clone(),
            event_queue: EventQueue::start(&agent.context, seed),
            queue_statuses: Arc::default(),
            stop: shutdown.sources.clone(),
        })
    }

    /// Creates the source workers. Every partitioned kind of event source is registered here.
    pub(crate) fn workers(self: &Arc<Self>, config: &Config) -> (SourceWorkers, SourceDrainHandle) {
        let sender = || self.event_sender.clone();
        let holder = NodeIncarnation {
            node: self.context.me.node,
            incarnation: self.context.me.start,
        };
        let workers: Vec<Arc<dyn SourceWorker>> = vec![
            Arc::new(CronDriver::new(
                holder,
                sender(),
                Arc::clone(self) as Arc<_>,
            )),
            Arc::new(SqsSourceWorker::new(
                sender(),
                Clock::wall,
                Arc::clone(&self.queue_statuses),
                self.stop.clone(),
                config.drain_timeout,
            )),
        ];
        SourceWorkers::new(&self.context, workers, self.event_queue.tasks.clone())
    }
}
