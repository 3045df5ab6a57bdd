//! The snapshot settings of a volume.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::DAY;
use crate::units::{format_duration, parse_duration};
use crate::validation::ValueError;

const EVERY: RangeInclusive<Duration> = Duration::from_secs(10)..=DAY.saturating_mul(30);
/// The upper bound keeps a volume's history within one row of the cluster state.
const KEEP: RangeInclusive<Duration> = DAY..=DAY.saturating_mul(180);
const MAX_FREEZE: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(300);

/// When and how a volume's snapshots are taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotPolicy {
    /// Interval between scheduled snapshots. `None` turns automatic snapshots off.
    pub every: Option<Duration>,
    /// How long daily and unscheduled snapshots are kept.
    pub keep: Duration,
    /// The longest time for which the volume's writers may be frozen.
    pub max_freeze: Duration,
}

impl Default for SnapshotPolicy {
    fn default() -> Self {
        Self {
            every: Some(Duration::from_secs(3600)),
            keep: DAY * 7,
            max_freeze: Duration::from_secs(30),
        }
    }
}

/// Changes to a volume's snapshot settings. Omitted fields keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PolicyUpdate {
    /// Interval between snapshots, such as `15m`, or `off`.
    pub every: Option<String>,
    /// How long daily and unscheduled snapshots are kept, such as `30d`.
    pub keep: Option<String>,
    /// The longest time for which containers may be frozen, such as `10s`.
    pub max_freeze: Option<String>,
}

impl SnapshotPolicy {
    /// Returns this policy with the changes applied.
    ///
    /// # Errors
    /// The name of the first invalid field, and what is wrong with it.
    pub fn updated(&self, update: &PolicyUpdate) -> Result<Self, (&'static str, ValueError)> {
        let mut policy = self.clone();
        match update.every.as_deref() {
            Some("off") => policy.every = None,
            Some(text) => policy.every = Some(duration("every", text, EVERY, ", or off")?),
            None => {}
        }
        if let Some(text) = &update.keep {
            policy.keep = duration("keep", text, KEEP, "")?;
        }
        if let Some(text) = &update.max_freeze {
            policy.max_freeze = duration("max_freeze", text, MAX_FREEZE, "")?;
        }
        Ok(policy)
    }

    /// Returns the smallest update that turns this policy into `to`.
    pub fn diff(&self, to: &Self) -> PolicyUpdate {
        let changed = |old, new| (old != new).then(|| format_duration(new));
        PolicyUpdate {
            every: (self.every != to.every)
                .then(|| to.every.map_or_else(|| "off".to_owned(), format_duration)),
            keep: changed(self.keep, to.keep),
            max_freeze: changed(self.max_freeze, to.max_freeze),
        }
    }
}

fn duration(
    field: &'static str,
    text: &str,
    range: RangeInclusive<Duration>,
    alternative: &str,
) -> Result<Duration, (&'static str, ValueError)> {
    let problem = match parse_duration(text) {
        Ok(duration) if range.contains(&duration) => return Ok(duration),
        Ok(_) => "is out of range",
        Err(_) => "is not a valid duration",
    };
    let [min, max] = [*range.start(), *range.end()].map(format_duration);
    let allowed = format!("a duration from {min} to {max}{alternative}");
    Err((field, ValueError::new(problem, allowed)))
}
