//! The numbers of past minutes and hours as they lie in files, and their sums in steps of time.
//!
//! A file is a row of blocks, and grows only at its end. Each block has its length and a checksum in front, so a
//! reader stops where a write was cut off. Blocks with the same time count together.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Sums;
use crate::base::hash::hash64;
use crate::base::time::Wall;
use crate::base::wire;

pub const MINUTE_MS: u64 = 60_000;
pub const HOUR_MS: u64 = 60 * MINUTE_MS;

/// The version of a block, which is part of the names of the files.
pub const FORMAT: u32 = 1;

/// The longest block in bytes: some 50,000 busy components.
const BLOCK_MAX: usize = 16 << 20;

/// What ran on one node in one minute or hour.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Block {
    /// When the minute or hour begins.
    pub at: Wall,
    pub records: Vec<Record>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub component: String,
    /// The number of the revision; 0 for requests that no instance answered.
    pub revision: u32,
    pub sums: Sums,
}

impl Block {
    pub fn encode(&self) -> Vec<u8> {
        // Names and numbers can always be encoded.
        let body = wire::encode(self).unwrap_or_default();
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        [
            &length.to_le_bytes()[..],
            &hash64(&body).to_le_bytes(),
            &body,
        ]
        .concat()
    }

    /// Takes the next block from the front of `bytes`. `None` at their end, or where they are damaged.
    pub fn take(bytes: &mut &[u8]) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk()?;
        let (checksum, rest) = rest.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        if hash64(body) != u64::from_le_bytes(*checksum) {
            return None;
        }
        let block = wire::decode::<Self, BLOCK_MAX>(body).ok()?;
        *bytes = rest;
        Some(block)
    }

    /// The hour that begins `at`, from its minutes.
    pub fn hour(at: Wall, minutes: impl Iterator<Item = Self>) -> Self {
        let mut all: BTreeMap<(String, u32), Sums> = BTreeMap::new();
        for record in minutes.flat_map(|minute| minute.records) {
            let sums = all.entry((record.component, record.revision)).or_default();
            sums.append(&record.sums);
        }
        let record = |((component, revision), sums)| Record {
            component,
            revision,
            sums,
        };
        let records = all.into_iter().map(record).collect();
        Self { at, records }
    }
}

/// Asks for the numbers of a range of time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// `None` for all components together.
    pub component: Option<String>,
    /// Multiples of the step.
    pub since: Wall,
    pub until: Wall,
    /// A multiple of a minute, and not zero.
    pub step_ms: u64,
}

/// The numbers of one step.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Step {
    pub revisions: BTreeSet<u32>,
    pub sums: Sums,
}

impl Range {
    /// Adds a block to the step that it belongs to, if that is in the range.
    pub fn add(&self, steps: &mut BTreeMap<Wall, Step>, block: &Block) {
        if !(self.since..self.until).contains(&block.at) {
            return;
        }
        let is_asked = |record: &&Record| {
            self.component
                .as_ref()
                .is_none_or(|name| *name == record.component)
        };
        let mut found = Step::default();
        for record in block.records.iter().filter(is_asked) {
            found.sums.add(&record.sums);
            if self.component.is_some() && record.revision > 0 && record.sums.requests() > 0 {
                found.revisions.insert(record.revision);
            }
        }
        if !found.sums.is_empty() {
            let step = steps
                .entry(Wall(block.at.0 - block.at.0 % self.step_ms.max(1)))
                .or_default();
            step.sums.append(&found.sums);
            step.revisions.append(&mut found.revisions);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::sums;
    use super::*;

    fn minute(number: u64) -> Block {
        let record = |component: &str, revision| Record {
            component: component.to_owned(),
            revision,
            sums: sums(3, 5, 1),
        };
        Block {
            at: Wall(number * MINUTE_MS),
            records: vec![record("db", 7), record("shop", 1), record("shop", 2)],
        }
    }

    #[test]
    fn a_file_that_is_cut_or_altered_anywhere_gives_the_whole_blocks_before_that() {
        let (first, file) = (
            minute(1).encode().len(),
            [minute(1).encode(), minute(2).encode()].concat(),
        );
        let read = |mut bytes: &[u8]| std::iter::from_fn(|| Block::take(&mut bytes)).count();
        assert_eq!(read(&file), 2);
        for at in 0..file.len() {
            let mut altered = file.clone();
            altered[at] ^= 0x40;
            let whole = usize::from(at >= first);
            assert_eq!((read(&file[..at]), read(&altered)), (whole, whole), "{at}");
        }
    }

    #[test]
    fn an_hour_has_the_sums_of_its_minutes() {
        let range = Range {
            component: Some("shop".to_owned()),
            since: Wall(0),
            until: Wall(HOUR_MS),
            step_ms: HOUR_MS,
        };
        let (mut of_minutes, mut of_hour) = Default::default();
        (0..70).for_each(|number| range.add(&mut of_minutes, &minute(number)));
        range.add(&mut of_hour, &Block::hour(Wall(0), (0..60).map(minute)));
        assert_eq!(of_minutes, of_hour);
        let step = &of_hour[&Wall(0)];
        assert_eq!(
            (step.sums.requests(), &step.revisions),
            (480, &[1, 2].into())
        );
    }
}
