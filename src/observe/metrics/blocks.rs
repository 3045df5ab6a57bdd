//! On-disk format of per-minute and per-hour metrics, and their aggregation into query steps.
//!
//! A file is an append-only sequence of blocks. Each is prefixed with its length and checksum, so
//! readers stop at a torn write. Blocks with the same timestamp are merged.

use std::collections::BTreeMap;

use maelstrom_base::hash::hash64;
use maelstrom_base::time::Wall;
use maelstrom_base::wire;
use serde::{Deserialize, Serialize};

use super::MetricCounters;

pub const MINUTE_MS: u64 = 60_000;
pub const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Block format version, included in file names.
pub const FORMAT: u32 = 1;

/// Maximum block size in bytes: about 50,000 active components.
const BLOCK_MAX: usize = 16 << 20;

/// One node's metrics for one minute or hour.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MetricsBlock {
    /// Start of the minute or hour.
    pub at: Wall,
    pub records: Vec<ComponentRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentRecord {
    pub component: String,
    pub sums: MetricCounters,
}

impl MetricsBlock {
    pub fn encode(&self) -> Vec<u8> {
        // Encoding names and integers cannot fail.
        let body = wire::encode(self).unwrap_or_default();
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        [
            &length.to_le_bytes()[..],
            &hash64(&body).to_le_bytes(),
            &body,
        ]
        .concat()
    }

    /// Decodes the next block from `bytes`. Returns `None` at the end or on corruption.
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

    /// Rolls up minute blocks into the hour starting at `at`.
    pub fn hour(at: Wall, minutes: impl Iterator<Item = Self>) -> Self {
        let mut all: BTreeMap<String, MetricCounters> = BTreeMap::new();
        for ComponentRecord { component, sums } in minutes.flat_map(|minute| minute.records) {
            all.entry(component).or_default().append(&sums);
        }
        let record = |(component, sums)| ComponentRecord { component, sums };
        let records = all.into_iter().map(record).collect();
        Self { at, records }
    }
}

/// A metrics range query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsRange {
    /// The component to query; `None` aggregates all.
    pub component: Option<String>,
    /// Start of the range. Both bounds are multiples of the step.
    pub since: Wall,
    pub until: Wall,
    /// Query step size in milliseconds: a non-zero multiple of one minute.
    pub step_ms: u64,
}

impl MetricsRange {
    /// Adds a block to its time bucket, if that is within the range.
    pub fn add(&self, steps: &mut BTreeMap<Wall, MetricCounters>, block: &MetricsBlock) {
        if !(self.since..self.until).contains(&block.at) {
            return;
        }

        let is_selected = |record: &&ComponentRecord| {
            self.component
                .as_ref()
                .is_none_or(|name| *name == record.component)
        };
        let mut found = MetricCounters::default();
        for record in block.records.iter().filter(is_selected) {
            found.add(&record.sums);
        }

        if !found.is_empty() {
            let at = Wall(block.at.0 - block.at.0 % self.step_ms.max(1));
            steps.entry(at).or_default().append(&found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::sums;
    use super::*;

    fn minute(number: u64) -> MetricsBlock {
        let record = |component: &str| ComponentRecord {
            component: component.to_owned(),
            sums: sums(3, 5, 1),
        };
        MetricsBlock {
            at: Wall(number * MINUTE_MS),
            records: vec![record("db"), record("shop")],
        }
    }

    #[test]
    fn truncated_or_corrupt_file_yields_the_preceding_blocks() {
        let first = minute(1).encode().len();
        let file = [minute(1).encode(), minute(2).encode()].concat();
        let read = |mut bytes: &[u8]| std::iter::from_fn(|| MetricsBlock::take(&mut bytes)).count();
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
        let range = MetricsRange {
            component: Some("shop".to_owned()),
            since: Wall(0),
            until: Wall(HOUR_MS),
            step_ms: HOUR_MS,
        };
        let (mut of_minutes, mut of_hour) = Default::default();
        (0..70).for_each(|number| range.add(&mut of_minutes, &minute(number)));
        range.add(
            &mut of_hour,
            &MetricsBlock::hour(Wall(0), (0..60).map(minute)),
        );
        assert_eq!(of_minutes, of_hour);
        assert_eq!(of_hour[&Wall(0)].requests(), 240);
    }
}
