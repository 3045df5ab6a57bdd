//! What the receiver of an alert was told and is still to be told, as a row of the registry keeps it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};

use super::HOUR;
use crate::base::time::Wall;
use crate::model::alert::ProblemKind;
use crate::model::terminal::sanitized;

/// How many problems a ledger takes. A mark has about a kilobyte at most, so two merged ledgers fit into a row.
pub(super) const MARKS_MAX: usize = 100;

/// The longest title and the longest text of a mark, in bytes.
const TITLE_MAX: usize = 150;
const TEXT_MAX: usize = 600;

/// A problem flaps when it begins so often within an hour.
const FLAPPING: u32 = 3;

/// Something that needs a person.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The same on every node, such as `crash/shop`.
    pub key: String,
    pub kind: ProblemKind,
    pub subject: String,
    pub component: Option<String>,
    pub title: String,
    pub text: String,
    pub since: Wall,
}

/// The state of one problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub problem: Problem,
    /// When it was last seen, if it is over.
    pub until: Option<Wall>,
    /// Whether the receiver has certainly heard this state last.
    pub is_told: bool,
    /// How often it has begun since `first`.
    pub times: u32,
    pub first: Wall,
}

impl Mark {
    pub fn is_open(&self) -> bool {
        self.until.is_none()
    }

    pub fn is_flapping(&self) -> bool {
        self.times >= FLAPPING
    }

    /// If two copies disagree, nobody knows what the receiver has heard last, so it is told again. The end of a
    /// problem never takes the place of a beginning that was not told.
    fn merge(&mut self, other: Self) {
        let agree = self.is_open() == other.is_open();
        let is_told = agree && self.is_told && other.is_told;
        let rank = |mark: &Self| {
            (
                mark.is_open() && !mark.is_told,
                mark.problem.since,
                mark.until,
            )
        };
        if rank(&other) > rank(self) {
            *self = other;
        }
        self.is_told = is_told;
    }
}

/// The state of one alert.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ledger {
    /// By the key of the problem.
    pub marks: BTreeMap<String, Mark>,
    /// When the receiver last took a message.
    pub delivered: Option<Wall>,
    /// When and why the last attempt failed.
    pub failed: Option<(Wall, String)>,
    /// The notifier that wrote it, or 0 after a merge.
    pub(super) writer: u64,
}

impl Ledger {
    /// Joins two copies that were written at the same time.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        let attempt = |one: &Self| one.failed.as_ref().map(|(at, _)| *at).or(one.delivered);
        if attempt(&other) > attempt(&self) {
            self.failed = other.failed;
        }
        (self.delivered, self.writer) = (self.delivered.max(other.delivered), 0);
        for (key, mark) in other.marks {
            match self.marks.entry(key) {
                Entry::Occupied(mut ours) => ours.get_mut().merge(mark),
                Entry::Vacant(place) => _ = place.insert(mark),
            }
        }
        self
    }

    /// Notes that a problem has begun. Returns false if there is no room for it.
    pub(super) fn open(&mut self, problem: &Problem, now: Wall) -> bool {
        let earlier = self.marks.remove(&problem.key);
        if earlier.is_none() && self.marks.len() >= MARKS_MAX {
            self.marks.retain(|_, mark| mark.is_open() || !mark.is_told);
            if self.marks.len() >= MARKS_MAX {
                return false;
            }
        }
        let earlier = earlier.filter(|mark| now.since(mark.first) <= HOUR);
        let lines: Vec<_> = problem.text.lines().map(sanitized).collect();
        let mark = Mark {
            problem: Problem {
                title: cut(&sanitized(&problem.title), TITLE_MAX),
                text: cut(&lines.join("\n"), TEXT_MAX),
                ..problem.clone()
            },
            until: None,
            is_told: false,
            times: earlier
                .as_ref()
                .map_or(1, |mark| mark.times.saturating_add(1)),
            first: earlier.map_or(now, |mark| mark.first),
        };
        self.marks.insert(problem.key.clone(), mark);
        true
    }

    /// Notes that the receiver has taken these marks. One that has changed meanwhile is still to be told.
    pub(super) fn told(&mut self, sent: &[Mark]) {
        for sent in sent {
            let mark = self.marks.entry(sent.problem.key.clone());
            let mark = mark.or_insert_with(|| sent.clone());
            mark.is_told = mark.is_open() == sent.is_open();
        }
    }
}

fn cut(text: &str, max: usize) -> String {
    if text.len() > max {
        format!("{}...", &text[..text.floor_char_boundary(max)])
    } else {
        text.to_owned()
    }
}
