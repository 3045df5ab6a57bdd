//! Tracks the request counts of the current revision and its predecessor on this node.

use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::time::Mono;
use maelstrom_model::bake::{BakeReport, RequestCounts};
use maelstrom_observe::metrics::Meter;

/// Interval between checkpoints. The baseline of the next revision begins at the last but one.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);

/// Clients that must give up on a revision before it is taken to hang.
const HANG_UPS_MIN: u64 = 5;

#[derive(Debug)]
pub(super) struct BakeState {
    /// Request metrics of the current revision.
    meter: Arc<Meter>,
    /// The meter's counts when the revision became current. Not zero after a rollback.
    initial: RequestCounts,
    initial_hang_ups: u64,
    /// The meter's counts at the last two checkpoints, the older one first.
    checkpoints: [RequestCounts; 2],
    checkpoint_at: Mono,
    baseline: RequestCounts,
}

impl BakeState {
    pub(super) fn new(meter: Arc<Meter>) -> Self {
        let initial = meter.request_counts();
        Self {
            initial_hang_ups: meter.hang_ups(),
            meter,
            initial,
            checkpoints: [initial; 2],
            checkpoint_at: Mono(0),
            baseline: RequestCounts::default(),
        }
    }

    /// Switches to the revision of `meter`. The recent counts of the current one become its baseline.
    pub(super) fn begin(&mut self, meter: Arc<Meter>, now: Mono) {
        self.advance(now);
        *self = Self {
            baseline: self.meter.request_counts().since(self.checkpoints[0]),
            checkpoint_at: now,
            ..Self::new(meter)
        };
    }

    /// Takes a checkpoint if one is due.
    pub(super) fn advance(&mut self, now: Mono) {
        let elapsed = now.since(self.checkpoint_at);
        if elapsed < CHECKPOINT_INTERVAL {
            return;
        }

        let counts = self.meter.request_counts();
        // An idle component has no ticks, so the last checkpoint can be arbitrarily old.
        let is_recent = elapsed < 2 * CHECKPOINT_INTERVAL;
        let older = if is_recent {
            self.checkpoints[1]
        } else {
            counts
        };
        self.checkpoints = [older, counts];
        self.checkpoint_at = now;
    }

    /// The report for the component's owner. `None` if neither revision has had a request.
    pub(super) fn report(&self) -> Option<BakeReport> {
        let mut new = self.meter.request_counts().since(self.initial);
        // A client may leave for reasons of its own. But clients give up long before a timeout, so
        // they are the only sign of a revision that answers nobody, unlike its predecessor.
        let hang_ups = self.meter.hang_ups() - self.initial_hang_ups;
        if hang_ups >= HANG_UPS_MIN && new.answered == 0 && self.baseline.answered > 0 {
            new.requests += hang_ups;
            new.failed += hang_ups;
        }

        (new.requests > 0 || self.baseline.requests > 0).then(|| BakeReport {
            version: self.meter.fingerprint.clone(),
            new,
            old: self.baseline,
        })
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_observe::outliers::Outcome;

    use super::*;

    #[test]
    fn hang_ups_count_only_if_the_new_revision_alone_answers_nobody() {
        for (old_answers, new_answers, hang_ups, failed) in
            [(9, 0, 1, 0), (0, 0, 9, 0), (9, 1, 9, 0), (9, 0, 9, 9)]
        {
            let [old, new] = ["old", "new"].map(|it| Arc::new(Meter::new(it.to_owned())));
            let mut bake = BakeState::new(Arc::clone(&old));
            (0..old_answers).for_each(|_| old.record_outcome(Outcome::Success));
            bake.begin(Arc::clone(&new), Mono(0));
            (0..new_answers).for_each(|_| new.record_outcome(Outcome::Success));
            (0..hang_ups).for_each(|_| new.record_hang_up());

            let counts = bake.report().unwrap_or_default().new;
            assert_eq!(
                (counts.requests, counts.failed),
                (new_answers + failed, failed)
            );
        }
    }

    #[test]
    fn the_baseline_is_the_last_minute_of_the_previous_revision() {
        let old = Arc::new(Meter::new("old".to_owned()));
        let mut bake = BakeState::new(Arc::clone(&old));
        let at = |seconds| Mono(0).after(Duration::from_secs(seconds));
        for second in 0..200 {
            bake.advance(at(second));
            let is_incident = (100..130).contains(&second) || second == 199;
            old.record_outcome(if is_incident {
                Outcome::Failure
            } else {
                Outcome::Success
            });
        }

        bake.begin(Arc::new(Meter::new("new".to_owned())), at(200));

        let report = bake.report().expect("a baseline");
        assert_eq!((report.old.failed, report.old.requests), (1, 50));
        assert_eq!(report.new, RequestCounts::default());
    }
}
