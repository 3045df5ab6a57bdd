//! The `once` source: a single request at a given time, after which the source is removed.

use std::time::Duration;

use crate::base::id::ComponentName;
use crate::base::time::Wall;
use crate::model::component::component_name;
use crate::model::fields::fields;
use crate::model::source::{RequestTemplate, TriggerSection};
use crate::model::validation::ValueError;

/// One request at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Once {
    /// The time to fire. A past time fires immediately.
    pub at: Wall,
    /// Retry window, measured from `at`.
    pub give_up_after: Duration,
    /// Maximum retries; `None` retries until the window ends.
    pub retries: Option<u32>,
    /// The component that receives the event once retries are exhausted.
    pub dead_letter: Option<ComponentName>,
    pub request: RequestTemplate,
}

fields! { Once {
    /// Delivery time in RFC 3339 format. An event with a past time is delivered immediately
    at: "at" required("a time such as 2030-01-31T08:00:00Z", moment) = Wall(u64::MAX)
        => at.to_string().into(),
    /// How long Maelstrom keeps retrying a failed delivery, measured from the event's scheduled
    /// time
    // The default outlasts a failed rollout and its rollback. The maximum matches a queue's
    // two-week message retention.
    give_up_after: "give_up_after"
        duration(Duration::ZERO..=Duration::from_secs(14 * 24 * 3600)) = Duration::from_secs(3600),
    /// Maximum number of retries [default: unlimited]
    retries: "retries" whole(0..=100),
    /// Component that receives the event if all attempts fail [default: the target component's
    /// `dead_letter`]
    dead_letter: "dead_letter" parsed(component_name),
    ..request: RequestTemplate,
}}

impl TriggerSection for Once {
    const NAME: &'static str = "once";
}

fn moment(text: &str) -> Result<Wall, ValueError> {
    Wall::parse(text).ok_or_else(|| {
        ValueError::new(
            "is not a valid timestamp",
            "a time with a UTC offset, such as 2030-01-31T08:00:00+01:00",
        )
    })
}
