//! Autoscaler: turns demand into a component's cluster-wide desired count. Runs on the component's
//! owner.
//!
//! Demand is the number of in-flight and queued events on all nodes, including long-running ones.
//! Demand above the concurrency limit scales up almost immediately. Demand between the concurrency
//! target and the limit must last about a second. Scaling down requires low demand for a whole
//! stabilization window, with a margin. This hysteresis keeps noise from changing the count,
//! without delaying bursts.
//!
//! The count drops to zero after a window without events. Remaining instances stay warm until their
//! idle timeout or until their memory is needed: they are a cache, not part of the plan.

mod cold_start;

use std::collections::VecDeque;
use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

pub(super) use cold_start::ColdStart;
use maelstrom_base::time::Mono;
use maelstrom_model::Component;
use serde::{Deserialize, Serialize};

/// Maximum scale-down stabilization window. 30 s is the time after which an idle instance is
/// frozen; Knative waits 60 s, but has no frozen instances to fall back on.
pub(crate) const WINDOW: Duration = Duration::from_secs(30);

/// Number of buckets in the sliding stabilization window. With six, a scale-down is at most 5 s
/// late.
const WINDOW_STEPS: usize = 6;

/// Time constant of the demand EWMA that is compared with the concurrency target. Must be well
/// below a typical startup time plus a noticeable delay, and above the gaps in a steady stream of
/// short events.
const TIME_CONSTANT: Duration = Duration::from_secs(1);

/// Time demand must exceed the concurrency limit before more than one instance is started. A
/// forwarded event is counted twice for up to one 100 ms load check plus about 15 ms of
/// propagation. With 50 ms, a load step that needed 20 instances started up to 23
/// (`./scripts/bench scale`).
const BURST_WINDOW: Duration = Duration::from_millis(150);

/// Final part of the [`BURST_WINDOW`] period, whose minimum demand determines how far to scale up. Bursts
/// ramp up over tens of milliseconds, so earlier samples underestimate them. Must exceed the usual
/// reporting delay of a forwarded event.
const BURST_END: Duration = Duration::from_millis(100);

/// Maximum demand samples kept: one per 2 ms of [`BURST_WINDOW`]. The oldest are dropped first.
const RECENT_MAX: usize = 75;

/// After this many time constants the average equals constant demand to one part in 10^8.
const SETTLED_AFTER: u32 = 20;

/// EWMA update interval while demand is above the concurrency target: a tenth of [`TIME_CONSTANT`].
const UPDATE_EVERY: Duration = Duration::from_millis(100);

/// Headroom, in percent of demand, that must remain after scaling down. 10 keeps overprovisioning
/// within the goal (one instance or 10 %), and absorbs fluctuations of 4 % around a threshold.
const SCALE_DOWN_MARGIN_PERCENT: u64 = 10;

const MILLI: u64 = 1000;

/// The scaling settings of a component.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScalingPolicy {
    /// Events per instance above which another instance is added.
    pub target: NonZeroU32,
    /// Events that an instance handles at once; never below the target.
    pub limit: NonZeroU32,
    /// Minimum number of instances.
    pub min: u32,
    /// Maximum number of instances in the cluster; never below `min`. 0 if the component is stopped.
    pub max: u32,
    /// Stabilization window: the time demand must stay low before scaling down.
    pub window: Duration,
}

impl ScalingPolicy {
    /// Lowers the concurrency limit to a measured one, and the target to the default share of it.
    #[must_use]
    pub(crate) fn with_limit(self, limit: NonZeroU32) -> Self {
        let target = NonZeroU32::new(limit.get().saturating_mul(70) / 100).unwrap_or(limit);
        Self {
            limit: limit.min(self.limit),
            target: target.min(self.target),
            ..self
        }
    }
}

impl From<&Component> for ScalingPolicy {
    fn from(component: &Component) -> Self {
        let is_stopped = component.overrides.is_stopped;
        Self {
            target: component.concurrency_target,
            limit: component
                .nominal_concurrency()
                .max(component.concurrency_target),
            // A project's gate adds the minimum while it is awake, so that sleep reserves nothing.
            min: if is_stopped || component.sleeps_with_project() {
                0
            } else {
                component.remaining_min()
            },
            max: if is_stopped {
                0
            } else {
                component
                    .max_instances
                    .get()
                    .saturating_sub(component.overrides.completed)
            },
            // The window never exceeds the idle timeout, except that below a second noise would
            // dominate.
            window: component.stops_after(false).clamp(TIME_CONSTANT, WINDOW),
        }
    }
}

/// The reason for a component's desired count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScaleReason {
    /// No events arrived for a whole window.
    #[default]
    Unused,
    /// The configured minimum.
    Minimum,
    /// Demand exceeds the configured maximum.
    Maximum {
        /// The instance count that demand would require.
        need: u32,
    },
    /// The instance count follows the current average demand.
    Demand {
        /// The average number of events.
        events: u32,
        /// The concurrency target, in events per instance.
        target: u32,
    },
    /// Demand exceeds the instances' capacity, so the moving average is bypassed.
    Burst {
        /// Events in flight and waiting.
        events: u32,
        /// The concurrency target, in events per instance.
        target: u32,
    },
    /// Events were queued during a cold start, and the first instances may be enough for them.
    ColdStart,
    /// Scale-down is delayed because demand was recently higher.
    Recent {
        /// The peak of the average event count within the stabilization window.
        events: u32,
        /// The concurrency target, in events per instance.
        target: u32,
    },
}

impl fmt::Display for ScaleReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unused => f.write_str("no events need an instance now; one that runs stops once it has been idle long enough"),
            Self::Minimum => f.write_str("the configured minimum"),
            Self::ColdStart => {
                f.write_str("scaling from zero, based on the number of queued events")
            }
            Self::Maximum { need } => {
                write!(
                    f,
                    "capped at the configured maximum; the load would need {need} instances"
                )
            }
            Self::Demand { events, target } => {
                let events = match events {
                    1 => "1 event is".to_owned(),
                    events => format!("{events} events are"),
                };
                write!(
                    f,
                    "{events} in flight or queued, with a target of {target} per instance"
                )
            }
            Self::Burst { events, target } => write!(
                f,
                "a burst of {events} events exceeded capacity, with a target of {target} per \
                 instance"
            ),
            Self::Recent { events, target } => {
                let s = if *events == 1 { "" } else { "s" };
                write!(
                    f,
                    "a recent peak of {events} event{s}, with a target of {target} per instance"
                )
            }
        }
    }
}

/// Autoscaler state of one component, kept by its owner. A new owner resumes from the last
/// published count.
#[derive(Debug, Clone)]
pub struct Autoscaler {
    count: u32,
    because: ScaleReason,
    demand: u32,
    /// The average demand, in thousandths of an event.
    average: u64,
    updated: Mono,
    /// The peak average in each bucket of the sliding window, newest first, in thousandths.
    peaks: [u64; WINDOW_STEPS + 1],
    bucket_start: Mono,
    /// The last time at which demand was not zero.
    last_event: Mono,
    /// Timestamped demand samples covering [`BURST_WINDOW`], oldest first.
    recent: VecDeque<(Mono, u32)>,
}

impl Autoscaler {
    /// Resumes from an existing count as if demand had required it until now, so that a change of
    /// owner does not cause a premature scale-down.
    #[must_use]
    pub(crate) fn resume(policy: &ScalingPolicy, count: u32, now: Mono) -> Self {
        let count = count.clamp(policy.min, policy.max);
        let level = u64::from(count) * u64::from(policy.target.get()) * MILLI * 100
            / (100 + SCALE_DOWN_MARGIN_PERCENT);
        let mut peaks = [0; WINDOW_STEPS + 1];
        peaks[0] = level;
        Self {
            count,
            because: ScaleReason::default(),
            demand: 0,
            average: level,
            updated: now,
            peaks,
            bucket_start: now,
            last_event: now,
            recent: VecDeque::from([(now, 0)]),
        }
    }

    /// The desired count and the reason for it.
    pub(crate) fn desired(&self) -> (u32, ScaleReason) {
        (self.count, self.because)
    }

    /// Lowers the moving average to `demand`, so that earlier demand causes no further scale-up.
    pub(super) fn cap_average(&mut self, demand: u32) {
        self.demand = self.demand.min(demand);
        self.average = self.average.min(u64::from(demand) * MILLI);
    }

    /// Processes the current demand of the whole cluster and returns the desired count.
    pub(crate) fn handle(&mut self, policy: &ScalingPolicy, demand: u32, now: Mono) -> u32 {
        self.smooth(demand, now);
        self.slide(policy, now);
        if demand > 0 {
            self.last_event = now;
        } else if now.since(self.last_event) >= policy.window {
            // Scale to zero after a whole window without events, regardless of the average.
            self.average = 0;
            self.peaks = [0; WINDOW_STEPS + 1];
        }

        let capacity = self.count.saturating_mul(policy.limit.get());
        let steady = self.steady(demand, capacity, now);
        // The first event needs an instance at once.
        let steady = if demand > capacity {
            steady.max(capacity.max(1))
        } else {
            demand
        };
        let burst = steady > capacity;
        if burst {
            self.average = self.average.max(u64::from(steady) * MILLI);
        }

        // Even the shortest event needs one instance.
        let level = self.average.max(if demand > 0 { 1 } else { 0 });
        self.peaks[0] = self.peaks[0].max(level);
        let peak = self.peaks.iter().copied().max().unwrap_or(0);

        // The moving average may lag, but there must be enough permits for current events.
        let now_needed = instances(level, policy).max(steady.div_ceil(policy.limit.get()));
        // Cap the scale-down margin, so that rounding up to whole instances does not enlarge it.
        let recent = instances(peak, policy);
        let upper_bound = recent + (recent * SCALE_DOWN_MARGIN_PERCENT as u32 / 100).max(1);
        let kept =
            instances(peak * (100 + SCALE_DOWN_MARGIN_PERCENT) / 100, policy).min(upper_bound);

        let raw = if now_needed > self.count {
            now_needed
        } else {
            self.count.min(kept).max(now_needed)
        };
        self.count = raw.clamp(policy.min, policy.max);
        self.because = self.reason(
            policy,
            (now_needed, level),
            (instances(peak, policy), peak),
            burst,
        );
        self.count
    }

    /// Returns the next deadline for [`Self::handle`], or `None` if only new input can change the
    /// count.
    pub fn poll_timeout(&self, policy: &ScalingPolicy) -> Option<Mono> {
        if self.demand > self.count.saturating_mul(policy.limit.get()) && self.count < policy.max {
            // Wake when the oldest sample leaves the [`BURST_WINDOW`] period.
            let due = self
                .recent
                .get(1)
                .map(|(since, _)| since.after(BURST_WINDOW));
            return Some(
                due.filter(|due| *due > self.updated)
                    .unwrap_or_else(|| self.updated.after(UPDATE_EVERY)),
            );
        }

        let soft = u64::from(self.count) * u64::from(policy.target.get());
        if u64::from(self.demand) > soft && self.count < policy.max {
            return Some(self.updated.after(UPDATE_EVERY));
        }

        let settled = self.count == policy.min && self.peaks.iter().all(|peak| *peak == 0);
        let part = self.bucket_start.after(policy.window / WINDOW_STEPS as u32);
        let unused = Some(self.last_event.after(policy.window))
            .filter(|due| self.demand == 0 && *due > self.updated);
        (!settled).then(|| unused.map_or(part, |unused| unused.min(part)))
    }

    fn smooth(&mut self, demand: u32, now: Mono) {
        // Demand is assumed to be constant between two calls. Small steps make the result
        // independent of how often this is called.
        let held = i128::from(self.demand) * i128::from(MILLI);
        let mut elapsed = now.since(self.updated).min(TIME_CONSTANT * SETTLED_AFTER);
        while !elapsed.is_zero() {
            let step = elapsed.min(UPDATE_EVERY);
            elapsed -= step;
            let part = (held - i128::from(self.average)) * step.as_nanos() as i128;
            let whole = (TIME_CONSTANT + step).as_nanos() as i128;
            self.average = u64::try_from(i128::from(self.average) + part / whole).unwrap_or(0);
        }

        self.demand = demand;
        self.updated = self.updated.max(now);
    }

    /// Records a sample and returns the sustained demand: the minimum over the last [`BURST_WINDOW`], or
    /// over the last `BURST_END` if demand exceeded `capacity` throughout.
    fn steady(&mut self, demand: u32, capacity: u32, now: Mono) -> u32 {
        self.recent.push_back((now, demand));
        while self
            .recent
            .get(1)
            .is_some_and(|(next, _)| now.since(*next) >= BURST_WINDOW)
            || self.recent.len() > RECENT_MAX
        {
            self.recent.pop_front();
        }

        let demands = self.recent.iter().map(|(_, demand)| *demand);
        let lowest = demands.min().unwrap_or(0);
        if lowest <= capacity {
            return lowest;
        }

        // Each sample is valid until the next one.
        let ends = self.recent.iter().skip(1).map(|(until, _)| *until);
        let held = self.recent.iter().zip(ends.chain([now]));
        let at_end = held.filter(|(_, until)| now.since(*until) < BURST_END);
        let demands = at_end.map(|((_, demand), _)| *demand);
        demands.min().unwrap_or(lowest)
    }

    fn slide(&mut self, policy: &ScalingPolicy, now: Mono) {
        let part = policy.window / WINDOW_STEPS as u32;
        for _ in 0..=WINDOW_STEPS {
            if now.since(self.bucket_start) < part {
                return;
            }
            self.peaks.rotate_right(1);
            self.peaks[0] = 0;
            self.bucket_start = self.bucket_start.after(part);
        }
        // More than a window has elapsed: all buckets are empty, and a new one starts now.
        self.bucket_start = self.bucket_start.max(now);
    }

    fn reason(
        &self,
        policy: &ScalingPolicy,
        now: (u32, u64),
        recent: (u32, u64),
        burst: bool,
    ) -> ScaleReason {
        let target = policy.target.get();
        let events = |level: u64| u32::try_from(level.div_ceil(MILLI)).unwrap_or(u32::MAX);
        match self.count {
            0 => ScaleReason::Unused,
            count if now.0 > count => ScaleReason::Maximum { need: now.0 },
            count if count == policy.min && recent.0 <= count => ScaleReason::Minimum,
            _ if burst => ScaleReason::Burst {
                events: events(now.1),
                target,
            },
            count if now.0 == count => ScaleReason::Demand {
                events: events(now.1),
                target,
            },
            _ => ScaleReason::Recent {
                events: events(recent.1),
                target,
            },
        }
    }
}

fn instances(level: u64, policy: &ScalingPolicy) -> u32 {
    u32::try_from(level.div_ceil(u64::from(policy.target.get()) * MILLI)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
