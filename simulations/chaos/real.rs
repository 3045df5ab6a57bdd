//! `chaos real`: injects faults into real daemons under load, heals them, and checks the recorded
//! history.
//!
//! This file only sequences the phases of a run.

#![allow(unreachable_pub, reason = "parts of one program")]
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a run takes real time, and says what it found"
)]

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use clap::ValueEnum as _;

mod check;
mod clock;
#[path = "../../tests/support/cluster.rs"]
mod cluster;
mod event_records;
#[cfg(test)]
mod fixtures;
mod history;
mod inspect;
#[path = "../../tests/support/load.rs"]
mod load;
mod monitoring;
mod nemesis;
#[path = "../../tests/support/netns.rs"]
mod netns;
mod network;
mod nodes;
mod plan;
#[path = "../../tests/support/queue.rs"]
mod queue;
mod queues;
mod report;
mod requests;
mod support;
mod testbed;
mod volume;
mod watch;
#[path = "../../tests/support/webhook.rs"]
mod webhook;
mod workload;
mod writers;

use clock::Clock;
use history::History;
use nemesis::supported_faults;
use plan::{FaultKind, FaultPlan};
use testbed::Testbed;

/// Warm-up period under load before the first fault is injected.
const WARM_UP: Duration = Duration::from_secs(8);

/// Recovery period after the last fault, still under load. Exceeds every recovery bound in
/// `check.rs`.
const RECOVERY_PERIOD: Duration = Duration::from_secs(35);

/// Maximum violations printed; see the report for the rest.
const PRINTED_VIOLATIONS_MAX: usize = 20;

/// Number of concurrent registry writers.
const WRITERS: usize = 2;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// How long faults go on; a quiet phase of about a minute follows
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// Decides faults, writes and messages; taken from the clock by default
    #[arg(long)]
    seed: Option<u64>,
    /// Number of daemons
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=7))]
    nodes: u8,
    /// Directory for report.md, history.json and the logs of the nodes
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    out: PathBuf,
    /// Only these faults
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<FaultKind>,
    /// Requests per second
    #[arg(long, default_value_t = 60)]
    rate: u32,
    /// The maelstromd to break; by default the one next to this program
    #[arg(long, value_name = "PATH")]
    daemon: Option<PathBuf>,
    /// An older maelstromd with which all nodes start; a rolling restart replaces it
    #[arg(long, value_name = "PATH")]
    previous: Option<PathBuf>,
}

impl Options {
    /// Formats the options as command-line flags that reproduce the run.
    fn again(&self, seed: u64) -> String {
        let Self {
            minutes,
            nodes,
            rate,
            only,
            previous,
            ..
        } = self;
        let mut flags = format!("--seed {seed} --nodes {nodes} --minutes {minutes} --rate {rate}");

        let only: Vec<_> = only
            .iter()
            .filter_map(|kind| Some(kind.to_possible_value()?.get_name().to_owned()))
            .collect();
        if !only.is_empty() {
            flags.push_str(&format!(" --only {}", only.join(",")));
        }
        if let Some(previous) = previous {
            flags.push_str(&format!(" --previous {}", previous.display()));
        }
        flags
    }
}

/// Executes a chaos run and writes its report. Returns true if no property was violated.
///
/// # Errors
/// The run could not be executed.
pub fn run(options: &Options) -> anyhow::Result<bool> {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let seed = options.seed.unwrap_or(since.as_millis() as u64 % 1_000_000);

    clock::install_signal_handlers()?;
    std::fs::create_dir_all(&options.out)
        .with_context(|| format!("making {}", options.out.display()))?;

    // Use a dedicated thread: it enters another network namespace, which its children inherit.
    let history = std::thread::scope(|scope| scope.spawn(|| record(options, seed)).join());
    let history = history.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;

    ensure!(
        !clock::is_interrupted(),
        "interrupted: nothing can be said of this run"
    );
    write_report(&options.out, &history)
}

fn record(options: &Options, seed: u64) -> anyhow::Result<History> {
    let clock = Clock::start();
    clock.print_status(&format!(
        "seed {seed}, {} nodes, {} minutes",
        options.nodes, options.minutes
    ));

    let testbed = Testbed::build(options, clock, seed)?;
    clock.print_status("the cluster stands");
    ensure!(
        !supported_faults(&testbed, &options.only).is_empty(),
        "none of the faults of --only can be made on this machine"
    );

    // Stop flags for the registry writers, the queue message sender and the cluster watcher, in
    // shutdown order.
    let stop_writers = AtomicBool::new(false);
    let should_stop = AtomicBool::new(false);
    let stop_watcher = AtomicBool::new(false);
    let is_stopped = |flag: &AtomicBool| flag.load(Ordering::Relaxed) || clock::is_interrupted();
    let mut paused = 0;
    std::thread::scope(|scope| -> anyhow::Result<()> {
        // Stops the threads on every exit path.
        let _end = ShutdownGuard([&stop_writers, &should_stop, &stop_watcher]);

        let load = requests::LoadGenerator::start(&testbed, options.rate);
        let sender = match &testbed.queues {
            Some(server) => {
                let queues = queues::create(server.address)?;
                for (name, component) in queues::QUEUES {
                    let source = name.trim_end_matches(".fifo");
                    testbed.put(
                        &format!("sources/{source}"),
                        &workload::queue(name, component, server.address),
                    )?;
                }
                let testbed = &testbed;
                let should_stop = &should_stop;
                let address = server.address;
                Some(scope.spawn(move || {
                    queues::send(testbed, address, &queues, seed, || is_stopped(should_stop))
                }))
            }
            None => None,
        };

        for writer in 0..WRITERS {
            let testbed = &testbed;
            let stop_writers = &stop_writers;
            scope.spawn(move || writers::write(testbed, writer, seed, || is_stopped(stop_writers)));
        }
        scope.spawn(|| volume::move_repeatedly(&testbed, || is_stopped(&stop_writers)));

        let notifications = monitoring::deploy(&testbed)?;
        {
            let testbed = &testbed;
            let should_stop = &should_stop;
            let period = Duration::from_secs_f64(options.minutes * 60.0);
            scope.spawn(move || {
                monitoring::run(testbed, &notifications, period, || is_stopped(should_stop))
            });
        }

        let entrances = load.entrances();
        let watcher = {
            let testbed = &testbed;
            let stop_watcher = &stop_watcher;
            let should_stop = move || {
                entrances.iter().for_each(|entrances| entrances.restore());
                is_stopped(stop_watcher)
            };
            scope.spawn(move || watch::watch(testbed, should_stop))
        };

        clock::wait(WARM_UP);
        inject_faults(options, &testbed, seed);

        testbed.network.heal();
        testbed.history().calm_from_ms = clock.ms();
        stop_writers.store(true, Ordering::Relaxed);
        clock.print_status("all is healed: the cluster is left alone");
        clock::wait(RECOVERY_PERIOD);

        let requests = load.end(&clock);
        paused = clock.began + clock.ms();
        inspect::pause_schedules(&testbed);
        should_stop.store(true, Ordering::Relaxed);
        if let Some(sender) = sender {
            sender
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }

        stop_watcher.store(true, Ordering::Relaxed);
        let _ = watcher.join();
        testbed.history().requests = requests;
        Ok(())
    })?;

    clock.print_status("looking at what is left");
    let sample = watch::take_sample(&testbed);
    {
        let mut history = testbed.history();
        history.samples.push(sample);
        history.ends = testbed
            .nodes
            .iter()
            .filter_map(|node| Some((node.index, inspect::registry_contents(node)?)))
            .collect();
        history.wanted = Some(inspect::wanted(&testbed));
    }

    inspect::orphans(&testbed);
    testbed.history().length_ms = clock.ms();
    inspect::end(&testbed);
    keep_logs(&testbed, &options.out);

    let mut history = std::mem::take(&mut *testbed.history());
    let records = std::fs::read_to_string(testbed.record_dir.notes()).unwrap_or_default();
    event_records::enter(&mut history, &records, &clock, paused);
    Ok(history)
}

fn inject_faults(options: &Options, testbed: &Testbed, seed: u64) {
    let end = testbed.clock.ms() + (options.minutes * 60_000.0) as u64;
    let is_old = || {
        testbed
            .nodes
            .iter()
            .any(|node| node.state().binary != testbed.binary)
    };

    for episode in FaultPlan::new(
        seed,
        testbed.nodes.len(),
        supported_faults(testbed, &options.only),
    ) {
        if clock::is_interrupted() || testbed.clock.ms() >= end {
            break;
        }

        if is_old() && testbed.clock.ms() >= end / 2 {
            nemesis::run_episode(testbed, &plan::upgrade(testbed.nodes.len()));
        }
        nemesis::run_episode(testbed, &episode);
        clock::wait(episode.rest);
    }
}

/// Sets the background threads' stop flags when dropped, including after an error or a panic.
struct ShutdownGuard<'a>([&'a AtomicBool; 3]);

impl Drop for ShutdownGuard<'_> {
    fn drop(&mut self) {
        self.0
            .iter()
            .for_each(|flag| flag.store(true, Ordering::Relaxed));
    }
}

fn keep_logs(testbed: &Testbed, out: &Path) {
    for node in &testbed.nodes {
        let _ = std::fs::copy(&node.log, out.join(format!("{}.log", node.name)));
    }
    let _ = std::fs::copy(testbed.record_dir.notes(), out.join("notes.tsv"));
}

/// Re-evaluates a recorded run with the current checks. Returns true if no property was violated.
///
/// # Errors
/// The directory has no history or is not writable.
pub fn recheck(dir: &Path) -> anyhow::Result<bool> {
    let path = dir.join("history.json");
    let text =
        std::fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
    let history =
        serde_json::from_str(&text).with_context(|| format!("{} is no history", path.display()))?;
    write_report(dir, &history)
}

/// Writes the report and prints the result.
fn write_report(out: &Path, history: &History) -> anyhow::Result<bool> {
    let violations = check::check(history);
    let parts = [
        ("history.json", serde_json::to_string(history)?),
        ("report.md", report::markdown(history, &violations)),
    ];
    for (name, text) in &parts {
        let path = out.join(name);
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
    }

    let History {
        seed,
        faults,
        requests,
        writes,
        fires,
        messages,
        ..
    } = history;
    println!(
        "seed {seed}: {} faults, {} requests, {} writes, {} fires, {} messages, {} outages checked: {} violations",
        faults.len(),
        requests.len(),
        writes.len(),
        fires.len(),
        messages.len(),
        check::outages(history).len(),
        violations.len()
    );

    violations
        .iter()
        .take(PRINTED_VIOLATIONS_MAX)
        .for_each(|violation| println!("  {violation}"));
    if violations.len() > PRINTED_VIOLATIONS_MAX {
        println!(
            "  and {} more: see the report",
            violations.len() - PRINTED_VIOLATIONS_MAX
        );
    }

    parts
        .iter()
        .for_each(|(name, _)| println!("{}", out.join(name).display()));
    Ok(violations.is_empty())
}
