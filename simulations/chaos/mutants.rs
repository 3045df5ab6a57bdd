//! Plants each known bug in turn and plays worlds until one fails. A bug that no world catches
//! shows a gap in the checks.

use std::sync::Mutex;
use std::thread;

use maelstrom::planted::{self, Bug};

use crate::code;
use crate::hunt::{PANICS, once};
use crate::sim::script::Script;

/// For each bug, the seed of a world that caught it. That seed is tried first, which saves hundreds
/// of others. When the worlds change, another one may catch the bug; then all seeds are tried, and
/// this list should be updated.
const CAUGHT: &str = include_str!("caught.txt");

/// Which property caught a bug, and in which world.
struct Caught {
    bug: Bug,
    by: Option<(u64, &'static str)>,
}

/// Returns the exit code.
///
/// # Errors
/// If a name belongs to no bug.
pub fn run(seeds: u64, only: &[String]) -> anyhow::Result<u8> {
    let chosen: Vec<Bug> = only
        .iter()
        .map(|name| name.parse())
        .collect::<Result<_, _>>()?;
    let bugs: Vec<Bug> = Bug::ALL
        .iter()
        .copied()
        .filter(|bug| only.is_empty() || chosen.contains(bug))
        .collect();
    // Planted bugs may cause panics, whose messages are not interesting here.
    std::panic::set_hook(Box::new(|_| {}));
    let (next, done) = (Mutex::new(bugs.iter().copied()), Mutex::new(Vec::new()));
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(2, usize::from) {
            scope.spawn(|| {
                loop {
                    let Some(bug) = next.lock().expect("nobody panics with it").next() else {
                        return;
                    };
                    planted::plant(Some(bug));
                    let mut tried = known(bug).into_iter().chain(0..seeds);
                    let by = tried.find_map(|seed| Some((seed, fails_for(bug, seed)?)));
                    planted::plant(None);
                    let caught = Caught { bug, by };
                    println!("{}", caught.line());
                    done.lock().expect("nobody panics with it").push(caught);
                }
            });
        }
    });
    let done = done
        .into_inner()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    let mut worlds: Vec<u64> = done
        .iter()
        .filter_map(|caught| Some(caught.by.as_ref()?.0 + 1))
        .collect();
    worlds.sort_unstable();
    println!("\nmutants.planted={}", bugs.len());
    println!("mutants.caught={}", worlds.len());
    println!(
        "mutants.median_seeds={}",
        worlds.get(worlds.len() / 2).copied().unwrap_or_default()
    );
    println!(
        "mutants.most_seeds={}",
        worlds.last().copied().unwrap_or_default()
    );
    Ok(if worlds.len() == bugs.len() {
        0
    } else {
        code::VIOLATION
    })
}

/// The seed from [`CAUGHT`].
fn known(bug: Bug) -> Option<u64> {
    let lines = CAUGHT.lines().filter_map(|line| line.split_once(' '));
    lines
        .filter(|(name, _)| *name == bug.name())
        .find_map(|(_, seed)| seed.parse().ok())
}

/// The property that the planted bug breaks in the world of a seed, if any. A world that also fails
/// without the bug does not count.
fn fails_for(bug: Bug, seed: u64) -> Option<&'static str> {
    let found = fails(bug, seed)?;
    planted::plant(None);
    let fails_anyway = fails(bug, seed).is_some();
    planted::plant(Some(bug));
    (!fails_anyway).then_some(found)
}

/// The property that fails in the world of a seed, if any.
fn fails(bug: Bug, seed: u64) -> Option<&'static str> {
    // These have worlds of their own.
    if [
        Bug::ReleaseInAnyOrder,
        Bug::ReleaseStaysClosed,
        Bug::DrainedCopyCounts,
    ]
    .contains(&bug)
    {
        return crate::projects::play(seed).err();
    }
    if bug == Bug::ToldBeforeSent {
        return crate::alerts::play(seed).err();
    }
    if [Bug::AbsentNodeLockedOut, Bug::MajorityLockedOut].contains(&bug) {
        return crate::keyring::play(seed).err();
    }
    if bug == Bug::OrderForgotten {
        return crate::certificates::play(seed).err();
    }
    let script = if bug == Bug::FreezeNeverEnds {
        // In drawn worlds the lost nodes return too soon.
        serde_json::from_str(include_str!("worlds/long-mass-failure.json")).expect("a world")
    } else {
        Script::draw(seed, (5, 8))
    };
    let Ok(first) = once(&script) else {
        return Some(PANICS);
    };
    // Only this bug needs a second run to show.
    if bug == Bug::HashedOrder && once(&script).is_ok_and(|again| again.trace != first.trace) {
        return Some("two runs of one world are equal");
    }
    first.failure.map(|(property, _)| property)
}

impl Caught {
    fn line(&self) -> String {
        let (bug, what) = (self.bug.name(), self.bug.what());
        match &self.by {
            Some((seed, property)) => {
                format!("caught  {bug:<22} {:>5} worlds  {property}", seed + 1)
            }
            None => format!("MISSED  {bug:<22}               {what}"),
        }
    }
}
