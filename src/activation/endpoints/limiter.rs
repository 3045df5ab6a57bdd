//! Adaptive concurrency limit for servers that queue requests internally, such as gunicorn.
//!
//! Requests inside such a server cannot be shed, moved to another instance or canceled. The limiter
//! keeps that queue short. Like TCP BBR, it sets the limit to throughput times a target latency
//! (Little's law). It only throttles on evidence of a queue:
//!
//! - Latency grows with concurrency over two doublings. A handler that is simply slow, or a
//!   dependency that slows down, shows no growth or a single step.
//! - Responses do not overtake many earlier requests. One that does proves that the server handles
//!   those requests in parallel, as with streams and long polls.
//!
//! That evidence takes several service times, in which a load spike could fill the server's queue.
//! An instance's first spike is therefore admitted in steps (slow start).

use std::ops::Range;
use std::time::Duration;

use maelstrom_base::time::Mono;
use maelstrom_observe::outliers::{Outcome, Sample};

/// Samples are grouped by the binary logarithm of their concurrency.
const BUCKETS: usize = 14;
const SAMPLES_PER_BUCKET: usize = 3;

/// The lowest bucket in which a queue is detected: 8 to 15 concurrent requests.
const FIRST_BUCKET: usize = 3;

/// Latency below which an internal queue is harmless.
const LATENCY_MIN: Duration = Duration::from_millis(400);

/// Lower bounds of the target latency and the limit. They keep the server's workers busy.
const TARGET_MIN: Duration = Duration::from_millis(250);
const LIMIT_MIN: u32 = 2;

/// Measurement rounds between probes. A round is one response per permit at full concurrency.
const PROBE_ROUNDS: u32 = 10;
const ROUND_SAMPLES_MIN: u32 = 10;

/// Minimum number of responses for which evidence of parallelism is retained.
const PARALLELISM_WINDOW: u32 = 64;

/// The lowest limit during slow start: enough to reveal a queue.
const SLOW_START_LIMIT: u32 = 2 << FIRST_BUCKET;

/// The service times that need slow start. A faster server drains a full queue in seconds.
const SLOW_START_LATENCY: Range<Duration> = Duration::from_millis(50)..Duration::from_secs(2);

/// Minimum time for which slow start waits for a response.
const SLOW_START_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time without any response after which an abandoned request no longer counts as queued.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum SlowStart {
    #[default]
    NotNeeded,
    Active,
    /// The latency has grown to this value at the first limit, which has therefore only doubled. A
    /// server with ten workers needs that to reveal its queue.
    Doubled(Duration),
    Done,
}

/// The adaptive limit of one instance.
#[derive(Debug, Default)]
pub struct Limiter {
    /// The latest latencies per bucket, newest first; zero if there is none.
    latencies: [[Duration; SAMPLES_PER_BUCKET]; BUCKETS],
    /// Highest proven parallelism in the current and the previous window.
    parallelism: [u32; 2],
    window_samples: u32,
    mean_latency: Duration,
    last_response: Option<Sample>,
    /// The last time at which the instance responded or had a free permit.
    last_progress: Mono,
    slow_start: SlowStart,
    throttle: Option<Throttle>,
}

#[derive(Debug)]
struct Throttle {
    /// The limit at which the server is expected to respond within `target`.
    learned: u32,
    target: Duration,
    /// The effective limit. Above `learned` during a probe or a stall.
    limit: u32,
    /// Start of the current measurement round. In the future while an internal backlog drains.
    round_start: Mono,
    phase: Phase,
    round_samples: u32,
    round_latency: Duration,
    /// Requests abandoned since the last response.
    abandoned: u32,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Steady {
        rounds: u32,
    },
    /// The limit is doubled for one round. It stays if the latency remains near `baseline`.
    Probe {
        baseline: Duration,
        is_repeated: bool,
    },
}

impl Throttle {
    fn set_limit(&mut self, limit: u32, round_start: Mono) {
        self.limit = limit;
        self.round_start = round_start;
        self.phase = Phase::Steady { rounds: 0 };
        self.round_samples = 0;
        self.round_latency = Duration::ZERO;
    }

    fn record_response(&mut self, sample: &Sample, floor: u32) {
        let now = sample.ended();
        self.abandoned = 0;
        if sample.started < self.round_start || sample.concurrency < self.limit {
            return;
        }

        self.round_samples += 1;
        self.round_latency += sample.latency;
        if self.round_samples < self.limit.max(ROUND_SAMPLES_MIN) {
            return;
        }

        let mean = self.round_latency / self.round_samples;
        let is_on_target = (self.target / 2..self.target * 3).contains(&mean);
        match self.phase {
            Phase::Steady { rounds } if rounds < PROBE_ROUNDS && is_on_target => {
                self.set_limit(self.limit, now);
                self.phase = Phase::Steady { rounds: rounds + 1 };
            }
            Phase::Steady { .. } => self.probe(mean, false, now),
            // The additional requests only queued.
            Phase::Probe { baseline, .. } if mean >= baseline * 13 / 10 => {
                let on_target = (self.target * self.limit).div_duration_f32(mean).round() as u32;
                self.learned = on_target.clamp(self.limit / 4, self.limit / 2).max(floor);
                self.set_limit(self.learned, now);
            }
            Phase::Probe { is_repeated, .. } => {
                if is_repeated {
                    self.target = self.target.max(mean * 2);
                }
                self.learned = self.limit;
                self.probe(mean, true, now);
            }
        }
    }

    fn probe(&mut self, baseline: Duration, is_repeated: bool, now: Mono) {
        self.set_limit(self.limit.saturating_mul(2), now);
        self.phase = Phase::Probe {
            baseline,
            is_repeated,
        };
    }

    /// The server still works through abandoned requests. If nothing else happens, return to the
    /// learned limit, or that backlog would grow for as long as the load lasts.
    fn record_abandoned(&mut self, sample: &Sample) {
        self.abandoned = self.abandoned.saturating_add(1);
        if self.abandoned >= self.learned {
            self.set_limit(self.learned, sample.ended().after(sample.latency * 2));
        }
    }
}

impl Limiter {
    /// Records a request. `completed` is the number of other requests that ended while it was in
    /// flight, and `in_flight` the number that are in flight now.
    pub fn record(&mut self, sample: &Sample, completed: u32, in_flight: u32) {
        let floor = self.floor();
        match (sample.outcome, &mut self.throttle) {
            (Outcome::Abandoned, Some(throttle)) => return throttle.record_abandoned(sample),
            (Outcome::Abandoned, None) => return,
            (_, Some(throttle)) => throttle.record_response(sample, floor),
            (_, None) => {}
        }

        self.mean_latency = match self.last_response.replace(*sample) {
            Some(_) => (self.mean_latency * 7 + sample.latency) / 8,
            None => sample.latency,
        };
        self.record_parallelism(sample.concurrency.saturating_sub(completed), in_flight);

        let bucket = (sample.concurrency.max(1).ilog2() as usize).min(BUCKETS - 1);
        let [newest, second, _] = self.latencies[bucket];
        self.latencies[bucket] = [sample.latency, newest, second];
        if bucket >= FIRST_BUCKET && sample.latency >= LATENCY_MIN {
            self.detect_queue(bucket, sample, in_flight);
        }

        self.last_progress = sample.ended();
        match self.slow_start {
            SlowStart::Doubled(before) if sample.concurrency >= 2 * SLOW_START_LIMIT => {
                self.slow_start = SlowStart::Done;
                if self.throttle.is_none()
                    && (before * 13 / 10..before * 4).contains(&sample.latency)
                {
                    self.throttle =
                        Some(self.throttle_for(self.unloaded_latency(), sample, in_flight));
                }
            }
            SlowStart::Doubled(_) | SlowStart::Done => {}
            SlowStart::NotNeeded | SlowStart::Active => self.advance_slow_start(bucket, sample),
        }
    }

    /// The highest recent latency at a concurrency that is too low for a queue. Zero if unknown.
    fn unloaded_latency(&self) -> Duration {
        let samples = self.latencies[..FIRST_BUCKET].as_flattened().iter();
        samples.copied().max().unwrap_or_default()
    }

    fn advance_slow_start(&mut self, bucket: usize, sample: &Sample) {
        if sample.concurrency >= SLOW_START_LIMIT - 2 {
            if self.slow_start == SlowStart::Active && sample.latency >= LATENCY_MIN {
                let unloaded = self.unloaded_latency();
                if (unloaded * 13 / 10..unloaded * 4).contains(&sample.latency) {
                    self.slow_start = SlowStart::Doubled(sample.latency);
                    return;
                }
            }

            // Fast responses, such as static files, say nothing about slower requests.
            let is_conclusive = sample.latency >= SLOW_START_LATENCY.start * 2;
            self.slow_start = if is_conclusive {
                SlowStart::Done
            } else {
                SlowStart::NotNeeded
            };
        } else if bucket < FIRST_BUCKET - 1 && SLOW_START_LATENCY.contains(&self.mean_latency) {
            self.slow_start = SlowStart::Active;
        }
    }

    /// Begins slow start before the first response, for an instance that starts under load.
    pub(crate) fn begin_slow_start(&mut self) {
        self.slow_start = SlowStart::Active;
    }

    fn record_parallelism(&mut self, parallelism: u32, in_flight: u32) {
        self.window_samples += 1;
        if self.window_samples > PARALLELISM_WINDOW.max(in_flight) {
            self.parallelism = [0, self.parallelism[0]];
            self.window_samples = 0;
        }
        self.parallelism[0] = self.parallelism[0].max(parallelism);

        if let Some(throttle) = &mut self.throttle {
            throttle.learned = throttle.learned.max(parallelism.saturating_mul(2));
            throttle.limit = throttle.limit.max(throttle.learned);
        }
    }

    /// The lowest limit that keeps all of the server's workers busy.
    fn floor(&self) -> u32 {
        let parallelism = self.parallelism[0].max(self.parallelism[1]);
        parallelism.saturating_mul(2).max(LIMIT_MIN)
    }

    fn detect_queue(&mut self, bucket: usize, sample: &Sample, in_flight: u32) {
        let [low, middle, high] = [bucket - 2, bucket - 1, bucket].map(|bucket| {
            let known = self.latencies[bucket]
                .into_iter()
                .filter(|latency| !latency.is_zero());
            known.min().unwrap_or_default()
        });

        let is_queueing = self.latencies[bucket]
            .iter()
            .all(|latency| *latency >= LATENCY_MIN)
            && (low * 13 / 10..low * 8).contains(&middle)
            && (middle * 13 / 10..middle * 4).contains(&high);
        if !is_queueing {
            return;
        }

        let throttle = self.throttle_for(low, sample, in_flight);
        let current = self
            .throttle
            .as_ref()
            .map_or(in_flight, |throttle| match throttle.phase {
                Phase::Steady { .. } => throttle.limit,
                Phase::Probe { .. } => throttle.learned,
            });
        if throttle.limit < current - current / 4 {
            self.throttle = Some(throttle);
        }
    }

    /// The throttle for a server that queues, and has the latency `low` at a low concurrency.
    fn throttle_for(&self, low: Duration, sample: &Sample, in_flight: u32) -> Throttle {
        let per_request = sample.latency / sample.concurrency;
        let unloaded = Some(self.latencies[0][0]).filter(|latency| !latency.is_zero());
        let target = (unloaded.unwrap_or(low) * 2)
            .clamp(low, low * 2)
            .max(TARGET_MIN);
        let limit = (target.div_duration_f32(per_request).round() as u32).max(self.floor());

        Throttle {
            learned: limit,
            target: per_request * limit,
            limit,
            round_start: sample.ended().after(per_request * in_flight),
            phase: Phase::Steady { rounds: 0 },
            round_samples: 0,
            round_latency: Duration::ZERO,
            abandoned: 0,
        }
    }

    /// The current limit, or `None` if the instance is not limited.
    pub fn limit(&self) -> Option<u32> {
        let slow_start = match self.slow_start {
            SlowStart::Active => Some(SLOW_START_LIMIT.max(self.floor())),
            SlowStart::Doubled(_) => Some((2 * SLOW_START_LIMIT).max(self.floor())),
            SlowStart::NotNeeded | SlowStart::Done => None,
        };
        self.throttle
            .as_ref()
            .map(|throttle| throttle.limit)
            .or(slow_start)
    }

    /// Raises the limit if all permits are held and nothing completes, since long polls would block
    /// the request that completes them. Call several times a second while there is traffic.
    pub(crate) fn check_stall(&mut self, in_flight: u32, now: Mono) {
        if self.limit().is_none_or(|limit| in_flight < limit) {
            self.last_progress = now;
        } else if let Some(throttle) = &mut self.throttle {
            if now.since(self.last_progress.max(throttle.round_start)) >= throttle.target * 4 {
                throttle.set_limit(throttle.limit.saturating_mul(2), now);
            }
        } else if now.since(self.last_progress)
            >= SLOW_START_TIMEOUT.max(self.mean_latency.min(SLOW_START_LATENCY.end) * 5 / 4)
        {
            self.slow_start = SlowStart::NotNeeded;
        }
    }

    /// Whether a request that was sent at `started` and given up at `abandoned` may still wait in
    /// the server's queue: the server makes progress, and no later request has overtaken it.
    pub fn may_be_queued(&self, started: Mono, abandoned: Mono, now: Mono) -> bool {
        let progress = self
            .last_response
            .map_or(abandoned, |last| last.ended().max(abandoned));
        now.since(progress) < ORPHAN_TIMEOUT
            && self
                .last_response
                .is_none_or(|last| last.started <= started.after(TARGET_MIN))
    }

    /// The concurrency that the instance can sustain, if it was seen to queue requests.
    pub(crate) fn capacity(&self) -> Option<u32> {
        Some(self.throttle.as_ref()?.learned)
    }
}
