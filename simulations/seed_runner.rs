//! Generic runner that executes a simulation for many seeds and aggregates failures and
//! observations.

use std::thread;

/// Every nth seed is run twice to check determinism.
const DETERMINISM_CHECK_EVERY: u64 = 10;

/// Aggregated results of many seeds.
pub struct SeedResults<S> {
    seed_count: u64,
    /// Failures, by seed.
    pub failed: Vec<(u64, String)>,
    /// Merged observations of all passing runs.
    pub seen: S,
}

impl<S> SeedResults<S> {
    /// Returns the observations. Panics if any seed failed.
    pub fn hold(self) -> S {
        let failed: Vec<String> = self
            .failed
            .iter()
            .map(|(seed, reason)| format!("seed {seed}: {reason}"))
            .collect();
        assert!(
            failed.is_empty(),
            "{} of {} worlds:\n{}",
            failed.len(),
            self.seed_count,
            failed.join("\n")
        );
        self.seen
    }
}

/// Number of seeds: the environment variable if set, else `quick` in debug builds and `many` in
/// optimized ones.
pub fn count(variable: &str, quick: u64, many: u64) -> u64 {
    let default_count = if cfg!(debug_assertions) { quick } else { many };
    std::env::var(variable).map_or(default_count, |seeds| {
        seeds
            .parse()
            .unwrap_or_else(|_| panic!("{variable} is a number"))
    })
}

/// Runs seeds 0 to `seed_count`. `run` returns a trace, which must be deterministic, and the
/// observations.
pub fn run_seeds<T: PartialEq, S: Default + Send>(
    seed_count: u64,
    run: impl Fn(u64) -> Result<(T, S), String> + Sync,
    add: fn(&mut S, &S),
) -> SeedResults<S> {
    let part = |first: u64, step: u64| {
        let mut results = SeedResults {
            seed_count,
            failed: Vec::new(),
            seen: S::default(),
        };

        for seed in (first..seed_count)
            .step_by(usize::try_from(step).expect("a thread count that fits usize"))
        {
            match run(seed) {
                Ok((trace, seen)) => {
                    if (seed / step).is_multiple_of(DETERMINISM_CHECK_EVERY)
                        && run(seed).map(|(again, _)| again) != Ok(trace)
                    {
                        results.failed.push((seed, "two runs differ".to_owned()));
                    }
                    add(&mut results.seen, &seen);
                }
                Err(reason) => results.failed.push((seed, reason)),
            }
        }
        results
    };

    let threads = thread::available_parallelism().map_or(2, usize::from) as u64;
    thread::scope(|scope| {
        let parts: Vec<_> = (0..threads)
            .map(|first| scope.spawn(move || part(first, threads)))
            .collect();

        let mut all = SeedResults {
            seed_count,
            failed: Vec::new(),
            seen: S::default(),
        };
        for part in parts {
            let part = part.join().expect("no scenario panics");
            all.failed.extend(part.failed);
            add(&mut all.seen, &part.seen);
        }
        all.failed.sort();
        all
    })
}
