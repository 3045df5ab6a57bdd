//! The source `sqs`: messages of queues, each handed to its component like a request.
//!
//! `consumer` decides what to do next; this module does it. `poller` is the task of one poller,
//! `calls` talks to the service, `event` converts messages to requests and responses to outcomes.

pub mod advice;
mod calls;
pub mod client;
pub mod error;
mod event;
pub mod inspect;
pub mod maintenance;
mod poller;
pub mod status;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::model::Source;
use crate::model::source::Trigger;
use crate::source::event_sender::EventSender;
use crate::source::worker::{Partition, SourceWorker};
use crate::time::Wall;
use inspect::Queues;
use status::QueueStatuses;

/// How long a partition is held for work in progress after it must be released. Shorter than the 30
/// s after which another node takes it over anyway (`placement::assignments::HANDOVER`). Work that
/// takes longer goes on beside the next poller, with messages that only this one can see.
const HOLD: Duration = Duration::from_secs(25);

/// The time reserved at the end of a node's grace period to return messages whose requests take too
/// long: a call and its retry.
const GIVE_BACK: Duration = Duration::from_secs(3);

/// Polls queues.
#[derive(Debug)]
pub struct SqsSource {
    event_sender: EventSender,
    wall: fn() -> Wall,
    queues: Arc<Queues>,
    statuses: Arc<QueueStatuses>,
    stop: CancellationToken,
    grace: Duration,
}

impl SqsSource {
    /// `wall` is the wall clock, `stop` is cancelled when the node stops, and `grace` is how long
    /// requests may go on after that.
    pub fn new(
        event_sender: EventSender,
        wall: fn() -> Wall,
        statuses: Arc<QueueStatuses>,
        stop: CancellationToken,
        grace: Duration,
    ) -> Self {
        Self {
            event_sender,
            wall,
            queues: Arc::default(),
            statuses,
            stop,
            grace: grace.saturating_sub(GIVE_BACK),
        }
    }
}

impl SourceWorker for SqsSource {
    fn takes(&self, source: &Source) -> bool {
        matches!(source.trigger, Trigger::Sqs(_))
    }

    fn run(self: Arc<Self>, partition: Partition) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        // A child, because the poller also cancels it when it stops by itself after a change of its
        // settings.
        let (stopping, background) = (partition.stop.child_token(), partition.background.clone());
        Box::pin(async move {
            // In its own task, because it goes on when the partition is released with messages in
            // progress.
            let work = poller::run(self, partition, stopping.clone());
            let mut work = crate::telemetry::spawn("queue poller", background.track_future(work));
            let released = async {
                stopping.cancelled().await;
                tokio::time::sleep(HOLD).await;
            };
            tokio::select! {
                ended = &mut work => {
                    if let Err(error) = ended {
                        tracing::error!(
                            %error,
                            "a queue poller failed; its messages become visible again after their \
                             visibility timeout"
                        );
                    }
                }
                () = released => {}
            }
        })
    }
}
