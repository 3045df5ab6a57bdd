//! Seed search: runs scenarios on all CPUs, every tenth twice, and reports failures, coverage and
//! throughput.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::str::FromStr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::chaos::code;
use crate::chaos::sim::checks::{SimulationResult, simulate};
use crate::chaos::sim::coverage::{COVERAGE_POINTS, Coverage};
use crate::chaos::sim::script::Script;

/// Runs after which every coverage point in [`COVERAGE_POINTS`] must have been hit. The rarest occurs
/// once in a few hundred.
const COVERAGE_MIN_RUNS: u64 = 3_000;

/// Runs between progress messages (about a minute).
const PROGRESS_EVERY: u64 = 500;

/// Every nth seed is rerun to check determinism. Nondeterminism affects many seeds, so sampling
/// suffices and leaves time for new ones.
const DETERMINISM_CHECK_EVERY: u64 = 10;

/// Maximum failures printed in full. The others get one line.
const FAILURES_SHOWN: usize = 10;

/// Inclusive range of cluster sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeRange(usize, usize);

impl NodeRange {
    pub fn bounds(self) -> (usize, usize) {
        (self.0, self.1)
    }

    pub fn most(self) -> usize {
        self.1
    }
}

impl FromStr for NodeRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            text.parse::<usize>()
                .map_err(|_| format!("{text:?} is no number of nodes"))
        };
        let (min, max) = match text.split_once("..") {
            None => (number(text)?, number(text)?),
            Some((min, max)) => match max.strip_prefix('=') {
                Some(max) => (number(min)?, number(max)?),
                None => (number(min)?, number(max)?.saturating_sub(1)),
            },
        };

        if min < 2 || max < min {
            return Err("allowed are ranges of at least 2 nodes, such as 5..9 or 5..=9".to_owned());
        }
        Ok(Self(min, max))
    }
}

impl fmt::Display for NodeRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..={}", self.0, self.1)
    }
}

/// The commit that is checked out in the source directory, or an empty string.
pub fn commit() -> String {
    let output = Command::new("git")
        .args([
            "-C",
            env!("CARGO_MANIFEST_DIR"),
            "rev-parse",
            "--short=16",
            "HEAD",
        ])
        .output();
    let text = output
        .ok()
        .filter(|output| output.status.success())
        .map(|output| output.stdout)
        .unwrap_or_default();
    String::from_utf8_lossy(&text).trim().to_owned()
}

/// Derives the first seed from the commit hash, so each commit covers different but reproducible
/// scenarios.
///
/// # Errors
/// Git cannot resolve the commit.
pub fn seed_of_commit() -> anyhow::Result<u64> {
    let commit =
        u64::from_str_radix(&commit(), 16).context("--from commit: git names no commit here")?;
    Ok(commit >> 16 << 16)
}

#[derive(Debug)]
pub struct SeedSearch {
    pub from: u64,
    pub seeds: u64,
    pub nodes: NodeRange,
    pub seconds: Option<u64>,
}

/// The property violated by a panic.
pub const NO_PANIC_PROPERTY: &str = "nothing panics";

/// Runs a scenario twice. Returns the panic message on panic.
pub fn run_twice(script: &Script) -> Result<(SimulationResult, SimulationResult), String> {
    Ok((run_once(script)?, run_once(script)?))
}

/// Runs a scenario. Returns the panic message on panic.
pub fn run_once(script: &Script) -> Result<SimulationResult, String> {
    catch_unwind(AssertUnwindSafe(|| simulate(script, false))).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
            .unwrap_or_default()
    })
}

#[derive(Default)]
struct SearchResults {
    failed: Vec<(u64, &'static str, String)>,
    nondeterministic: Vec<u64>,
    coverage: Coverage,
    virtual_time: Duration,
    runs: u64,
    trace: u64,
}

impl SeedSearch {
    /// Runs the seed search and returns the exit code.
    pub fn run(&self) -> u8 {
        #[expect(
            clippy::disallowed_methods,
            reason = "how fast worlds are played is a matter of the real clock"
        )]
        let started_at = Instant::now();
        let until = self
            .seconds
            .map(|seconds| started_at + Duration::from_secs(seconds));

        let next = AtomicU64::new(0);
        let over = AtomicBool::new(false);
        let results = Mutex::new(SearchResults::default());
        let threads = thread::available_parallelism().map_or(2, usize::from);

        thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    while !over.load(Ordering::Relaxed) {
                        let nth = next.fetch_add(1, Ordering::Relaxed);
                        if nth >= self.seeds {
                            return;
                        }

                        let seed = self.from + nth;
                        let script = Script::draw(seed, self.nodes.bounds());
                        let result = match seed % DETERMINISM_CHECK_EVERY {
                            0 => run_twice(&script).map(|(first, rerun)| (first, Some(rerun))),
                            _ => run_once(&script).map(|first| (first, None)),
                        };

                        results
                            .lock()
                            .expect("not poisoned")
                            .add(seed, result)
                            .print_progress();

                        #[expect(clippy::disallowed_methods, reason = "as above")]
                        let is_late = until.is_some_and(|until| Instant::now() >= until);
                        over.fetch_or(is_late, Ordering::Relaxed);
                    }
                });
            }
        });

        self.report(
            results.into_inner().expect("not poisoned"),
            started_at.elapsed(),
        )
    }

    fn report(&self, mut results: SearchResults, elapsed: Duration) -> u8 {
        results.failed.sort_unstable();
        for (seed, property, text) in results.failed.iter().take(FAILURES_SHOWN) {
            println!(
                "FAIL seed={seed} nodes={} commit={}: {property}",
                self.nodes,
                commit()
            );
            println!("  {text}");
            println!("  replay: cargo chaos replay {seed} --nodes {}", self.nodes);
        }
        for (seed, property, _) in results.failed.iter().skip(FAILURES_SHOWN) {
            println!("FAIL seed={seed}: {property}");
        }
        for seed in &results.nondeterministic {
            println!("FAIL seed={seed}: two runs differ");
        }

        println!("\nwhat happened, in {} worlds:", results.runs);
        for point in COVERAGE_POINTS {
            println!(
                "{:>12}  {point}",
                results.coverage.0.get(point).copied().unwrap_or(0)
            );
        }

        let seconds = elapsed.as_secs_f64();
        let uncovered = results.coverage.uncovered();
        let virtual_time = results.virtual_time.as_secs_f64();
        println!("\nsim.worlds={}", results.runs);
        println!("sim.failed={}", results.failed.len());
        println!("sim.not_equal={}", results.nondeterministic.len());
        println!("sim.blind={}", uncovered.len());
        println!("sim.trace={:016x}", results.trace);
        println!("sim.simulated_hours={:.1}", virtual_time / 3600.0);
        println!(
            "sim.simulated_seconds_per_second={:.0}",
            virtual_time / seconds
        );
        println!(
            "sim.seeds_per_minute={:.0}",
            results.runs as f64 * 60.0 / seconds
        );

        if !uncovered.is_empty() {
            println!("never came: {}", uncovered.join(", "));
        }

        match results {
            SearchResults { ref failed, .. } if !failed.is_empty() => code::VIOLATION,
            SearchResults {
                ref nondeterministic,
                ..
            } if !nondeterministic.is_empty() => code::NONDETERMINISTIC,
            SearchResults { runs, .. } if runs >= COVERAGE_MIN_RUNS && !uncovered.is_empty() => {
                code::COVERAGE_GAP
            }
            _ => 0,
        }
    }
}

impl SearchResults {
    /// Prints progress periodically; ten thousand runs take 15 minutes.
    fn print_progress(&self) {
        if self.runs.is_multiple_of(PROGRESS_EVERY) {
            let failed: Vec<u64> = self.failed.iter().map(|(seed, ..)| *seed).collect();
            eprintln!("{} worlds so far, failed: {failed:?}", self.runs);
        }
    }

    fn add(
        &mut self,
        seed: u64,
        result: Result<(SimulationResult, Option<SimulationResult>), String>,
    ) -> &Self {
        self.runs += 1;
        let (first, rerun) = match result {
            Ok(result) => result,
            Err(text) => {
                self.failed.push((seed, NO_PANIC_PROPERTY, text));
                return self;
            }
        };

        // Combine trace hashes commutatively, so that the result is independent of completion
        // order.
        self.trace = self.trace.wrapping_add(first.trace.wrapping_mul(seed | 1));
        if let Some(rerun) = rerun {
            self.virtual_time += rerun.virtual_time;
            if first.trace != rerun.trace {
                self.nondeterministic.push(seed);
            }
        }

        self.coverage.add(&first.coverage);
        self.virtual_time += first.virtual_time;
        if let Some((property, text)) = first.failure {
            self.failed.push((seed, property, text));
        }
        self
    }
}

/// Runs one scenario and prints each node's log.
pub fn replay(script: &Script, lines: usize) -> u8 {
    let outcome = simulate(script, true);
    println!(
        "seed {}, {} nodes, {} steps\n{:#?}",
        script.seed,
        script.hosts,
        script.steps.len(),
        script.mix
    );

    for (host, log) in outcome.log.iter().enumerate() {
        println!(
            "\n==== node {host}, the last {} lines",
            log.len().min(lines)
        );
        log.iter()
            .skip(log.len().saturating_sub(lines))
            .for_each(|line| println!("{line}"));
    }

    println!("\ntrace {:016x}", outcome.trace);
    match outcome.failure {
        Some((property, text)) => {
            println!("FAIL {property}\n  {text}");
            code::VIOLATION
        }
        None => {
            println!("nothing found");
            0
        }
    }
}
