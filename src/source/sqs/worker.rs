//! The source worker that runs one poller per assigned partition.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Wall;
use maelstrom_model::Source;
use maelstrom_model::source::Trigger;
use tokio_util::sync::CancellationToken;

use super::inspect::SqsClientCache;
use super::poller;
use super::status::QueueStatuses;
use crate::event_sender::EventSender;
use crate::worker::{Partition, SourceWorker};

/// Maximum drain time before releasing a partition. Shorter than the forced takeover after 30 s
/// (`placement::assignments::HANDOVER_TIMEOUT`). Slower deliveries keep running after the handover, and
/// their messages stay invisible to the next poller.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(25);

/// Time reserved at the end of the shutdown grace period for releasing unfinished messages. Enough
/// for one SQS call and one retry.
const RELEASE_MARGIN: Duration = Duration::from_secs(3);

/// Source worker for SQS queues.
#[derive(Debug)]
pub struct SqsSourceWorker {
    pub(super) event_sender: EventSender,
    pub(super) wall: fn() -> Wall,
    pub(super) queues: Arc<SqsClientCache>,
    pub(super) statuses: Arc<QueueStatuses>,
    pub(super) stop: CancellationToken,
    pub(super) grace: Duration,
}

impl SqsSourceWorker {
    /// Creates the SQS source worker. `wall` reads the wall clock, `stop` is canceled at node
    /// shutdown, and `grace` is how long deliveries may continue afterwards.
    pub fn new(
        event_sender: EventSender,
        wall: fn() -> Wall,
        statuses: Arc<QueueStatuses>,
        stop: CancellationToken,
        grace: Duration,
    ) -> Self {
        Self {
            queues: Arc::new(SqsClientCache::new(event_sender.clone())),
            event_sender,
            wall,
            statuses,
            stop,
            grace: grace.saturating_sub(RELEASE_MARGIN),
        }
    }
}

impl SourceWorker for SqsSourceWorker {
    fn takes(&self, source: &Source) -> bool {
        matches!(source.trigger, Trigger::Sqs(_))
    }

    fn run(self: Arc<Self>, partition: Partition) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        // Use a child token, because the poller also cancels it when stopping itself after a
        // settings change.
        let stopping = partition.stop.child_token();
        let background = partition.background.clone();
        Box::pin(async move {
            // Spawned because the poller outlives the partition if messages are still in flight on
            // release.
            let work = poller::run(self, partition, stopping.clone());
            let mut work =
                maelstrom_io::telemetry::spawn("queue poller", background.track_future(work));

            let released = async {
                stopping.cancelled().await;
                tokio::time::sleep(DRAIN_TIMEOUT).await;
            };
            tokio::select! {
                ended = &mut work => {
                    if let Err(error) = ended {
                        tracing::error!(
                            %error,
                            "an SQS poller failed; in-flight messages will be redelivered after \
                             the visibility timeout"
                        );
                    }
                }
                () = released => {}
            }
        })
    }
}
