//! Discounts the backlog that builds up while a component has no ready instance.
//!
//! That backlog measures the startup time, not the load: 3 requests/s of 50 ms queue 24 events
//! during an 8 s start, and one instance serves them before another could start. Demand is therefore
//! capped until an instance is ready, and then for as long as the backlog shrinks fast enough to be
//! gone within one more startup time.

use std::time::Duration;

use maelstrom_base::time::Mono;

use super::{ScalingPolicy, UPDATE_EVERY};

/// Instances that a backlog may start before any is ready. The second is a hedge against a start
/// that fails or hangs.
const INITIAL_INSTANCES: u32 = 2;

/// Cap on the assumed startup time. Longer outages include image pulls or failed starts, which
/// further instances need not repeat.
const STARTUP_MAX: Duration = Duration::from_secs(10);

/// The backlog must begin to shrink after a quarter of the startup time, or at most after this
/// time. Bounds the scale-out delay for slow events.
const GRACE_MAX: Duration = Duration::from_secs(1);

/// The cold start phase of one component, tracked by its owner. The autoscaler sees at most the
/// demand of `cap` instances.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum ColdStart {
    #[default]
    Inactive,
    /// Events are queued, and no instance is ready.
    Starting { cap: u32, since: Mono },
    /// The first instances are serving the backlog.
    CatchingUp {
        cap: u32,
        /// Peak demand during the grace period.
        backlog: u32,
        grace_end: Mono,
        startup: Duration,
    },
}

impl ColdStart {
    /// Returns the part of `demand` to scale for. `count` is the number of instances that already
    /// exist or are desired, which the cap always covers.
    pub(crate) fn limit(
        &mut self,
        policy: &ScalingPolicy,
        demand: u32,
        count: u32,
        has_ready: bool,
        now: Mono,
    ) -> u32 {
        match *self {
            _ if demand == 0 => *self = Self::Inactive,
            Self::Inactive | Self::CatchingUp { .. } if !has_ready => {
                let cap = count.max(INITIAL_INSTANCES);
                *self = Self::Starting { cap, since: now };
            }
            Self::Starting { cap, since } if has_ready => {
                let startup = now.since(since).min(STARTUP_MAX);
                let grace_end = now.after(GRACE_MAX.min(startup / 4));
                *self = Self::CatchingUp {
                    cap,
                    backlog: 0,
                    grace_end,
                    startup,
                };
            }
            Self::Inactive | Self::Starting { .. } | Self::CatchingUp { .. } => {}
        }

        // The concurrency target can fall during a cold start, once it has been measured.
        let demand_of = |instances: u32| instances.saturating_mul(policy.target.get());
        match self {
            Self::Inactive => demand,
            Self::Starting { cap, .. } => demand.min(demand_of(*cap)),
            Self::CatchingUp {
                cap,
                backlog,
                grace_end,
                startup,
            } => {
                let has_backlog = demand > *cap;
                let cap = demand_of(*cap);
                if now < *grace_end {
                    *backlog = demand.max(*backlog);
                }

                let excess = demand.saturating_sub(cap);
                let initial = backlog.saturating_sub(cap);
                // The allowed backlog falls linearly to zero over one startup time.
                let left = startup.saturating_sub(now.since(*grace_end));
                if has_backlog && !left.is_zero() && *startup * excess <= left * initial {
                    return demand.min(cap);
                }
                *self = Self::Inactive;
                demand
            }
        }
    }

    /// The next time at which [`Self::limit`] may lift the cap although its inputs are unchanged.
    pub(crate) fn poll_timeout(&self, now: Mono) -> Option<Mono> {
        self.is_catching_up().then(|| now.after(UPDATE_EVERY))
    }

    pub(crate) fn is_catching_up(&self) -> bool {
        matches!(self, Self::CatchingUp { .. })
    }
}
