//! Simulates the failover of one project: its state machine, restores, moves and rows are the real ones.
//!
//! Time advances in ticks, in each of which a running project writes once. Rows travel one by one,
//! clocks drift, and a daemon may die between any two of its actions. `failover/model.pml` searches a
//! smaller system exhaustively.

mod daemon;
mod faults;
mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::NodeId;
use maelstrom_base::rng::Rng;

use host::Host;

const TICK: Duration = Duration::from_secs(2);

/// The project's lease, in ticks.
const LEASE: u64 = 30;

/// How far a clock's rate may be off, in thousandths. Two clocks so differ by less than a tenth.
const DRIFT: u64 = 30;

/// Ticks until the failure detector reports a node.
const DETECTION: u64 = 3;

const ONE_WRITER: &str = "the project has one writer";
const BOUNDED_LOSS: &str = "no more is lost than the offer said";
const NO_STOP: &str = "ordinary operations neither stop nor move the project";
const FAILS_OVER: &str = "a project that is ready survives its node without a command";
const MOVES_ON_USE: &str = "a sleeping project that is needed does not wait for its lease";
const NO_HIDDEN_WRITES: &str = "a copy that counts as merely stale has no writes of its own";
const RECOVERS: &str = "the project runs again once the network heals";

type Violation = (&'static str, String);

/// How often each noteworthy thing has happened.
type Coverage = BTreeMap<&'static str, u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Weather {
    /// Restarts, releases, moves, bad snapshots, a hung Docker, a full disk, and peers that fail one after another.
    Ordinary,
    /// The same, and then the home is lost, maybe with a second crash or a broken standby.
    Loss,
    /// Any fault at any time.
    Storm,
}

/// A copy of the project's volumes.
#[derive(Debug, Clone, Copy, Default)]
struct Data {
    /// The value of [`World::writes`] at its last write.
    writes: u64,
    /// How many later writes it may lack when it is first used.
    may_lose: u64,
}

struct World {
    rng: Rng,
    weather: Weather,
    tick: u64,
    hosts: Vec<Host>,
    /// The pairs of hosts that cannot reach each other.
    cuts: BTreeSet<(usize, usize)>,
    /// The hosts whose rows do not leave them, although they respond.
    congested: BTreeSet<usize>,
    /// The content of each recovery point, and the hosts that store it.
    points: BTreeMap<String, (Data, BTreeSet<NodeId>)>,
    /// The longest upload in ticks. `None` while snapshots fail.
    upload_max: Option<u64>,
    /// Whether the project sleeps, and whether it is in use.
    sleeps: bool,
    is_used: bool,
    /// The number of writes that any host has acknowledged.
    writes: u64,
    violation: Option<Violation>,
    coverage: Coverage,
    is_verbose: bool,
}

impl World {
    fn new(seed: u64, is_verbose: bool) -> Self {
        let mut rng = Rng::from_seed(seed);
        let weather = match seed % 5 {
            0 => Weather::Ordinary,
            1 => Weather::Loss,
            _ => Weather::Storm,
        };
        let count = [3, 3, 4, 5][rng.below(4) as usize];

        let mut world = Self {
            sleeps: rng.below(2) == 0,
            rng,
            weather,
            tick: 0,
            hosts: Vec::new(),
            cuts: BTreeSet::new(),
            congested: BTreeSet::new(),
            points: BTreeMap::new(),
            upload_max: Some(3),
            is_used: true,
            writes: 0,
            violation: None,
            coverage: Coverage::new(),
            is_verbose,
        };

        world.add_host(None);
        world.hosts[0].deploy();
        for _ in 1..count {
            world.add_host(Some(0));
        }
        world
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.rng.below(bound)
    }

    /// True once in `odds` calls, and only in a storm.
    fn misfortune(&mut self, odds: u64) -> bool {
        self.weather == Weather::Storm && self.below(odds) == 0
    }

    fn note(&mut self, host: usize, what: &'static str) {
        *self.coverage.entry(what).or_default() += 1;
        self.trace(host, || what.to_owned());
    }

    fn trace(&self, host: usize, text: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:>4} n{host} {}", self.tick, text());
        }
    }

    fn fail(&mut self, property: &'static str, evidence: &str) {
        let evidence = format!("tick {}: {evidence}", self.tick);
        self.violation.get_or_insert((property, evidence));
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let is_up = |host: usize| self.hosts[host].is_responsive(self.tick);
        is_up(from) && is_up(to) && !self.cuts.contains(&(from.min(to), from.max(to)))
    }

    fn running(&self) -> Vec<usize> {
        let all = 0..self.hosts.len();
        all.filter(|host| self.hosts[*host].is_running).collect()
    }

    fn run_for(&mut self, ticks: u64) {
        self.run_until(ticks, |_| false);
    }

    /// Returns whether `condition` came to hold within `ticks`.
    fn run_until(&mut self, ticks: u64, condition: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..ticks {
            if condition(self) || self.violation.is_some() {
                return true;
            }
            self.step();
        }
        false
    }

    fn step(&mut self) {
        self.tick += 1;
        if self.sleeps && self.below(LEASE / 2) == 0 {
            self.is_used = !self.is_used;
        }

        let count = self.hosts.len();
        let first = self.below(count as u64) as usize;
        for host in (first..count).chain(0..first) {
            self.run_watchdog(host);
            if self.hosts[host].is_responsive(self.tick) {
                self.gossip(host);
                self.run_daemon(host);
            }
        }

        match self.running()[..] {
            [] => {}
            [host] => self.write(host),
            ref all => self.fail(ONE_WRITER, &format!("it runs on the hosts {all:?}")),
        }
    }

    /// Kills the instances when their lease expires, whatever has become of the daemon.
    fn run_watchdog(&mut self, host: usize) {
        let now = self.hosts[host].now(self.tick).mono;
        let Host {
            lease, is_running, ..
        } = &mut self.hosts[host];
        if *is_running && lease.as_ref().is_some_and(|lease| lease.expires <= now) {
            *is_running = false;
            self.note(host, "lease expired");
            if self.weather == Weather::Ordinary {
                self.fail(NO_STOP, &format!("the lease of host {host} has expired"));
            }
        }
    }

    fn write(&mut self, host: usize) {
        let data = self.hosts[host].data;
        let lost = self.writes - data.writes;
        if lost > data.may_lose {
            self.fail(BOUNDED_LOSS, &format!("host {host} lacks {lost} writes"));
        }

        self.writes += 1;
        self.hosts[host].data = Data {
            writes: self.writes,
            may_lose: 0,
        };
    }
}

fn run(seed: u64, is_verbose: bool) -> Result<Coverage, Violation> {
    let mut world = World::new(seed, is_verbose);
    world.play();
    world.violation.map_or(Ok(world.coverage), Err)
}

/// Plays `count` seeds and prints the results. Returns whether all passed.
pub fn search(from: u64, count: u64) -> bool {
    let mut coverage = Coverage::new();
    let mut failed = 0;
    for seed in from..from + count {
        match run(seed, count == 1) {
            Ok(seen) => add(&mut coverage, &seen),
            Err((property, evidence)) => {
                failed += 1;
                println!("seed {seed} violated \"{property}\": {evidence}");
            }
        }
    }

    for (what, times) in coverage {
        println!("{times:>9}  {what}");
    }
    println!("failover.seeds={count}\nfailover.failed={failed}");
    failed == 0
}

fn add(all: &mut Coverage, more: &Coverage) {
    for (what, times) in more {
        *all.entry(what).or_default() += times;
    }
}

/// The property that a mutant of the failover protocol must violate.
#[cfg(feature = "mutants")]
#[expect(clippy::wildcard_enum_match_arm, reason = "the others have a scenario")]
pub fn property_of(mutant: maelstrom_base::mutants::Mutant) -> Option<&'static str> {
    use maelstrom_base::mutants::Mutant;
    Some(match mutant {
        Mutant::RenewsWithoutMajority
        | Mutant::LiveNodesVote
        | Mutant::ClaimsIgnored
        | Mutant::WaitTooShort
        | Mutant::WaitNotRestarted
        | Mutant::NewerOfferIgnored
        | Mutant::StartsAtCommit => ONE_WRITER,
        Mutant::SealedButFree
        | Mutant::SealedAfterWake
        | Mutant::LeaseFromUpload
        | Mutant::CrashRenewsPoint => BOUNDED_LOSS,
        Mutant::FailedDiskWithdraws | Mutant::CrashWithdraws | Mutant::SameStandbyAgain => {
            FAILS_OVER
        }
        Mutant::AnyPointIsStale => NO_HIDDEN_WRITES,
        Mutant::NeverOutbids => RECOVERS,
        Mutant::NeverWithdraws | Mutant::OffersWithoutStandbys => NO_STOP,
        _ => return None,
    })
}

#[cfg(feature = "mutants")]
pub fn finds_violation_of(property: &str) -> bool {
    (0..5000).any(|seed| run(seed, false).is_err_and(|(violated, _)| violated == property))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seed_runner::{count, run_seeds};

    #[test]
    fn a_project_has_one_writer_and_loses_no_more_than_was_offered() {
        let world = |seed| match run(seed, false) {
            Ok(coverage) => Ok((coverage.clone(), coverage)),
            Err((property, evidence)) => Err(format!("{property}: {evidence}")),
        };
        let seen = run_seeds(count("FAILOVER_SEEDS", 40, 5000), world, add).hold();
        for what in [
            "timed takeover",
            "sealed takeover",
            "marked stale",
            "outbid",
            "moved",
            "lease expired",
        ] {
            assert!(seen.contains_key(what), "never: {what}");
        }
    }
}
