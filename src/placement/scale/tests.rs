//! Autoscaler tests in virtual time: step loads, idle periods and noisy steady loads.

use maelstrom_base::rng::Rng;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn rule(target: u32, limit: u32) -> ScalingPolicy {
    let number = |n| NonZeroU32::new(n).expect("not zero");
    ScalingPolicy {
        target: number(target),
        limit: number(limit),
        min: 0,
        max: 1000,
        window: WINDOW,
    }
}

/// Drives one component's autoscaler, including its timers.
struct AutoscalerHarness {
    rule: ScalingPolicy,
    scale: Autoscaler,
    now: Mono,
    changes: u32,
}

impl AutoscalerHarness {
    fn new(rule: ScalingPolicy) -> Self {
        Self {
            rule,
            scale: Autoscaler::resume(&rule, 0, Mono(0)),
            now: Mono(0),
            changes: 0,
        }
    }

    fn demand(&mut self, demand: u32) -> u32 {
        let before = self.scale.desired().0;
        let count = self.scale.handle(&self.rule, demand, self.now);
        self.changes += u32::from(count != before);
        count
    }

    /// Holds demand constant for the given duration.
    fn hold(&mut self, demand: u32, time: Duration) -> u32 {
        let end = self.now.after(time);
        self.demand(demand);
        while let Some(due) = self
            .scale
            .poll_timeout(&self.rule)
            .filter(|due| *due <= end)
        {
            assert!(
                due > self.now,
                "a tick that is due at once makes a loop spin"
            );
            self.now = due;
            self.demand(demand);
        }
        self.now = end;
        self.demand(demand)
    }
}

#[test]
fn first_event_scales_up_immediately_and_a_burst_shortly_after() {
    let mut owner = AutoscalerHarness::new(rule(7, 10));
    assert_eq!(owner.demand(1), 1);
    assert_eq!(owner.demand(140), 1);
    assert_eq!(owner.hold(140, BURST_WINDOW), 20);
    assert_eq!(
        owner.scale.desired().1,
        ScaleReason::Demand {
            events: 140,
            target: 7
        }
    );
}

#[test]
fn a_burst_that_comes_within_tens_of_milliseconds_gets_all_its_instances_in_one_step() {
    let mut owner = AutoscalerHarness::new(rule(5, 5));
    assert_eq!(owner.hold(5, SECOND), 1);
    let part = Duration::from_millis(10);
    for demand in [21, 37, 69] {
        owner.hold(demand, part);
    }
    let before = owner.changes;
    assert_eq!(owner.hold(100, BURST_WINDOW - part * 3), 20);
    assert_eq!(owner.changes, before + 1);
}

#[test]
fn sustained_demand_above_target_scales_up_within_two_seconds() {
    let mut owner = AutoscalerHarness::new(rule(7, 10));
    assert_eq!(owner.demand(9), 1, "one takes them all, if barely");
    let mut owner = AutoscalerHarness::new(rule(7, 10));
    owner.hold(6, SECOND);
    assert_eq!(owner.demand(9), 1, "one instance takes 10");
    owner.now = owner.now.after(Duration::from_millis(50));
    assert_eq!(owner.demand(6), 1, "and it was only for a moment");
    assert_eq!(owner.hold(9, SECOND * 2), 2);
}

#[test]
fn the_count_falls_after_the_window_and_to_zero_after_a_window_without_an_event() {
    let mut owner = AutoscalerHarness::new(rule(7, 10));
    owner.hold(140, SECOND * 20);
    assert_eq!(owner.hold(14, WINDOW - SECOND), 20);
    assert_eq!(
        owner.scale.desired().1,
        ScaleReason::Recent {
            events: 140,
            target: 7
        }
    );
    assert_eq!(owner.hold(14, SECOND * 12), 3, "2 and the margin");
    assert_eq!(owner.hold(0, WINDOW - SECOND), 3);
    assert_eq!(owner.hold(0, SECOND * 20), 0);
    assert_eq!(owner.scale.desired().1, ScaleReason::Unused);
    assert_eq!(
        owner.scale.poll_timeout(&owner.rule),
        None,
        "nothing is left to wait for"
    );
}

#[test]
fn one_event_that_runs_for_hours_keeps_its_instance() {
    let mut owner = AutoscalerHarness::new(rule(1, 1));
    assert_eq!(owner.hold(1, SECOND * 36_000), 1);
    assert_eq!(owner.changes, 1);
}

#[test]
fn minimum_and_maximum_are_enforced_and_reported() {
    let mut owner = AutoscalerHarness::new(ScalingPolicy {
        min: 2,
        max: 5,
        ..rule(7, 10)
    });
    assert_eq!(owner.demand(0), 2);
    assert_eq!(owner.hold(140, BURST_WINDOW), 5);
    assert_eq!(owner.scale.desired().1, ScaleReason::Maximum { need: 20 });
    assert_eq!(owner.hold(0, SECOND * 100), 2);
    assert_eq!(owner.scale.desired().1, ScaleReason::Minimum);
}

#[test]
fn new_owner_resumes_from_the_previous_count() {
    let rule = rule(7, 10);
    let mut owner = AutoscalerHarness {
        scale: Autoscaler::resume(&rule, 20, Mono(5)),
        now: Mono(5),
        rule,
        changes: 0,
    };
    assert_eq!(owner.hold(130, SECOND * 100), 20);
    assert_eq!(owner.changes, 0);
    let mut owner = AutoscalerHarness {
        scale: Autoscaler::resume(&rule, 20, Mono(5)),
        now: Mono(5),
        rule,
        changes: 0,
    };
    assert_eq!(owner.hold(0, WINDOW - SECOND), 20);
    assert_eq!(owner.hold(0, SECOND * 20), 0);
}

/// A random load with a steady rate, whose events take 100 ms to 300 ms, sampled every 50 ms for
/// eleven minutes. Returns the lowest and highest count and the number of changes during the last
/// ten, and the highest demand.
fn steady(rule: ScalingPolicy, rate: u64, seed: u64) -> (u32, u32, u32, u32) {
    let mut rng = Rng::from_seed(seed);
    let mut owner = AutoscalerHarness::new(rule);
    let mut ends: Vec<u64> = Vec::new();
    let mut least = u32::MAX;
    let mut most = 0;
    let mut warm = 0;
    let mut highest = 0;
    for step in 0..11 * 60 * 20_u64 {
        owner.now = Mono(step * 50_000_000);
        ends.retain(|end| *end > step);
        // Ten draws per event approximate a Poisson process.
        let coming = (0..rate / 2).filter(|_| rng.below(10) == 0).count();
        ends.extend((0..coming).map(|_| step + 2 + rng.below(5)));
        let count = owner.demand(ends.len() as u32);
        highest = highest.max(ends.len() as u32);
        if step > 60 * 20 {
            least = least.min(count);
            most = most.max(count);
        } else {
            warm = owner.changes;
        }
    }
    (least, most, owner.changes - warm, highest)
}

#[test]
fn steady_load_rarely_changes_the_count() {
    for (target, limit, rate) in [
        (56, 80, 400),
        (56, 80, 2800),
        (7, 10, 33),
        (7, 10, 350),
        (56, 80, 30),
    ] {
        let mut changes = 0;
        for seed in 0..2 {
            let (least, most, changed, highest) = steady(rule(target, limit), rate, seed);
            let need = (rate as u32 / 5).div_ceil(target);
            // The count may exceed the mean demand only slightly, since the moving average filters
            // out most random variation.
            let peak = highest.div_ceil(target);
            assert!(
                most <= peak && most <= need + 1 + need / 5,
                "{target} {rate} {seed}: {most} for {need}, {peak}"
            );
            assert!(
                least >= need.saturating_sub(1),
                "{target} {rate} {seed}: {least} for {need}"
            );
            changes += changed;
        }
        // `changes` is the total over 20 simulated minutes.
        assert!(changes <= 4, "target {target}, {rate}/s: {changes} changes");
    }
}

#[test]
fn a_count_is_never_above_need_by_more_than_one_or_a_tenth() {
    for seed in 0..200 {
        let mut rng = Rng::from_seed(seed);
        let rule = rule(1 + rng.below(60) as u32, 80);
        let mut owner = AutoscalerHarness::new(rule);
        let mut past: Vec<(Mono, u32)> = Vec::new();
        for _ in 0..400 {
            owner.now = owner.now.after(Duration::from_millis(rng.below(8000)));
            let magnitude = rng.below(11);
            let demand = rng.below(1 << magnitude) as u32;
            let count = owner.hold(demand, BURST_WINDOW * 2);
            past.push((owner.now, demand));
            assert!(count >= 1 || demand == 0, "seed {seed}");
            assert!(
                u64::from(count) * 80 >= u64::from(demand),
                "seed {seed}: more wait than must"
            );
            // Allow 20 s beyond the stabilization window: the moving average takes several time
            // constants to decay, and an update may be late.
            let since = owner
                .now
                .since(Mono(0))
                .saturating_sub(WINDOW + SECOND * 20);
            let from = past
                .partition_point(|(at, _)| at.since(Mono(0)) < since)
                .saturating_sub(1);
            let need = past[from..]
                .iter()
                .map(|(_, demand)| demand.div_ceil(rule.target.get()))
                .max()
                .unwrap_or(0);
            assert!(
                count <= (need + 1).max(need * 110 / 100),
                "seed {seed}: {count} for {need}"
            );
        }
    }
}
