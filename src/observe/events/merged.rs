//! Merges all nodes' entries into one event log. Entries of a bounded number of departed nodes are
//! retained.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use serde::{Deserialize, Serialize};

use crate::events::{ENTRIES_PER_NODE, Entry, EventBlock, Subject};

/// Number of departed nodes whose entries are retained, at about 100 KiB each. Troubleshooting
/// needs only the last few.
const DEPARTED_MAX: usize = 16;

/// An entry and the node that wrote it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    pub node: NodeId,
    pub name: String,
    /// The incarnation of the node when it wrote the entry.
    pub incarnation: u64,
    /// Sequence number within the writing node's incarnation.
    pub number: u64,
    pub entry: Entry,
}

/// Selects entries. All conditions that are set must be met.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// Entries that concern this component.
    pub component: Option<String>,
    /// Entries by or about the node that has these names and IDs.
    pub nodes: BTreeSet<String>,
    /// Entries from this time on.
    pub since: Option<Wall>,
    /// Entries up to this time.
    pub until: Option<Wall>,
}

impl Filter {
    /// Whether an entry meets all conditions.
    #[must_use]
    pub fn takes(&self, record: &EventRecord) -> bool {
        let is_about =
            || matches!(&record.entry.subject, Subject::Node(name) if self.nodes.contains(name));
        let is_by =
            || self.nodes.contains(&record.name) || self.nodes.contains(&record.node.to_string());
        self.component
            .as_ref()
            .is_none_or(|component| record.entry.component.as_ref() == Some(component))
            && (self.nodes.is_empty() || is_by() || is_about())
            && self.since.is_none_or(|since| record.entry.at >= since)
            && self.until.is_none_or(|until| record.entry.at <= until)
    }
}

/// An entry's incarnation and sequence number.
type EntryPosition = (u64, u64);

/// The merged entries of all nodes. Invariant: at most [`ENTRIES_PER_NODE`] per node, and at most 16 departed
/// nodes.
#[derive(Debug, Default)]
pub struct MergedEventLog {
    nodes: BTreeMap<NodeId, BTreeMap<EntryPosition, Arc<EventRecord>>>,
    /// The last entry that each node itself has reported.
    reported: BTreeMap<NodeId, EntryPosition>,
    /// Departed nodes, oldest first.
    departed: VecDeque<NodeId>,
    /// The deduplication keys of all retained entries.
    once_keys: BTreeSet<String>,
}

impl MergedEventLog {
    /// Merges a block published by its origin node, marking that node as alive. Returns the new
    /// entries in order.
    pub fn take(&mut self, node: NodeId, block: EventBlock) -> Vec<Arc<EventRecord>> {
        self.departed.retain(|departed| *departed != node);
        let reported = self.reported.get(&node).copied();
        let last = (
            block.incarnation,
            (block.first + block.entries.len() as u64).saturating_sub(1),
        );

        let mut added = self.put(node, block);
        if let Some(reported) = reported {
            added.retain(|record| (record.incarnation, record.number) > reported);
        }
        self.reported
            .insert(node, reported.map_or(last, |reported| reported.max(last)));
        added
    }

    /// Merges a historical block fetched from a third node.
    pub fn add_remembered(&mut self, node: NodeId, block: EventBlock) {
        if !self.nodes.contains_key(&node) {
            self.departed.push_back(node);
        }
        self.put(node, block);
        self.drop_oldest();
    }

    /// Marks a node as departed. Its entries are retained until evicted by later departures.
    pub fn mark_gone(&mut self, node: NodeId) {
        if self.nodes.contains_key(&node) && !self.departed.contains(&node) {
            self.departed.push_back(node);
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        while self.departed.len() > DEPARTED_MAX
            && let Some(node) = self.departed.pop_front()
        {
            self.reported.remove(&node);
            for record in self.nodes.remove(&node).unwrap_or_default().into_values() {
                if let Some(key) = &record.entry.once {
                    self.once_keys.remove(key);
                }
            }
        }
    }

    fn put(&mut self, node: NodeId, block: EventBlock) -> Vec<Arc<EventRecord>> {
        let incarnation = block.incarnation;
        let known = self.nodes.entry(node).or_default();
        let mut added = Vec::new();
        for (number, entry) in (block.first..).zip(block.entries) {
            let is_old = known.len() >= ENTRIES_PER_NODE
                && known
                    .first_key_value()
                    .is_some_and(|(least, _)| (incarnation, number) < *least);
            if is_old || known.contains_key(&(incarnation, number)) {
                continue;
            }
            if entry
                .once
                .as_ref()
                .is_some_and(|key| !self.once_keys.insert(key.clone()))
            {
                // Another node has reported the same event.
                continue;
            }

            let record = Arc::new(EventRecord {
                node,
                name: block.name.clone(),
                incarnation,
                number,
                entry,
            });
            known.insert((incarnation, number), Arc::clone(&record));
            added.push(record);
        }

        while known.len() > ENTRIES_PER_NODE
            && let Some((_, record)) = known.pop_first()
        {
            if let Some(key) = &record.entry.once {
                self.once_keys.remove(key);
            }
        }
        added
    }

    /// All entries that pass the filter, sorted by time.
    #[must_use]
    pub fn read(&self, filter: &Filter) -> Vec<Arc<EventRecord>> {
        let mut all: Vec<_> = self
            .nodes
            .values()
            .flat_map(BTreeMap::values)
            .filter(|record| filter.takes(record))
            .map(Arc::clone)
            .collect();
        all.sort_by_key(|record| {
            (
                record.entry.at,
                record.node,
                record.incarnation,
                record.number,
            )
        });
        all
    }

    /// Returns the blocks that their origin no longer publishes: those of departed nodes and
    /// earlier incarnations. Also includes all entries of the requesting node.
    #[must_use]
    pub fn past(&self, requester: NodeId) -> Vec<(NodeId, EventBlock)> {
        let mut blocks = Vec::new();
        for (node, entries) in &self.nodes {
            let now = if *node != requester && !self.departed.contains(node) {
                self.reported.get(node)
            } else {
                None
            };
            let mut past: Vec<_> = entries.values().collect();
            past.retain(|entry| {
                now.is_none_or(|(incarnation, _)| entry.incarnation < *incarnation)
            });

            let runs =
                past.chunk_by(|a, b| (a.incarnation, a.number + 1) == (b.incarnation, b.number));
            for run in runs {
                let block = EventBlock {
                    incarnation: run[0].incarnation,
                    name: run[0].name.clone(),
                    first: run[0].number,
                    entries: run.iter().map(|record| record.entry.clone()).collect(),
                };
                blocks.push((*node, block));
            }
        }
        blocks
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_model::event_kind::EventKind;

    use super::*;

    fn entry(at: u64, component: &str) -> Entry {
        Entry::new(
            Wall(at),
            EventKind::Put,
            Subject::Component(component.into()),
            Some(component),
            "by the API",
        )
    }

    fn block(incarnation: u64, first: u64, entries: Vec<Entry>) -> EventBlock {
        EventBlock {
            incarnation,
            name: format!("n{incarnation}"),
            first,
            entries,
        }
    }

    fn times(log: &MergedEventLog) -> Vec<u64> {
        log.read(&Filter::default())
            .iter()
            .map(|record| record.entry.at.0)
            .collect()
    }

    fn down(at: u64) -> Entry {
        let entry = Entry::new(
            Wall(at),
            EventKind::Down,
            Subject::Node("n9".into()),
            None,
            "no answer",
        );
        entry.once("down:9:1".into())
    }

    #[test]
    fn entries_are_merged_by_time_and_reported_as_new_once() {
        let mut log = MergedEventLog::default();
        assert_eq!(
            log.take(NodeId(1), block(1, 0, vec![entry(10, "a"), entry(30, "b")]))
                .len(),
            2
        );
        assert_eq!(
            log.take(NodeId(2), block(2, 0, vec![entry(20, "a")])).len(),
            1
        );
        // The same block again, with a new entry.
        let again = block(1, 0, vec![entry(10, "a"), entry(30, "b"), entry(40, "a")]);
        let added = log.take(NodeId(1), again);
        assert_eq!(
            added
                .iter()
                .map(|record| record.entry.at.0)
                .collect::<Vec<_>>(),
            [40]
        );
        assert_eq!(times(&log), [10, 20, 30, 40]);
    }

    #[test]
    fn filter_matches_component_node_and_time() {
        let mut log = MergedEventLog::default();
        log.take(NodeId(1), block(1, 0, vec![entry(10, "a"), entry(30, "b")]));
        log.take(NodeId(2), block(2, 0, vec![down(20)]));
        let check = |filter: Filter, expected: &[u64]| {
            let found: Vec<u64> = log
                .read(&filter)
                .iter()
                .map(|record| record.entry.at.0)
                .collect();
            assert_eq!(found, expected, "{filter:?}");
        };
        check(
            Filter {
                component: Some("b".into()),
                ..Filter::default()
            },
            &[30],
        );
        check(
            Filter {
                nodes: ["n9".to_owned()].into(),
                ..Filter::default()
            },
            &[20],
        );
        check(
            Filter {
                nodes: ["n1".to_owned()].into(),
                ..Filter::default()
            },
            &[10, 30],
        );
        check(
            Filter {
                nodes: [NodeId(2).to_string()].into(),
                ..Filter::default()
            },
            &[20],
        );
        check(
            Filter {
                since: Some(Wall(20)),
                ..Filter::default()
            },
            &[20, 30],
        );
    }

    #[test]
    fn event_observed_by_several_nodes_is_deduplicated() {
        let mut log = MergedEventLog::default();
        assert_eq!(log.take(NodeId(1), block(1, 0, vec![down(20)])).len(), 1);
        assert!(log.take(NodeId(2), block(2, 0, vec![down(21)])).is_empty());
        assert_eq!(times(&log), [20]);
    }

    #[test]
    fn entries_per_node_and_departed_nodes_are_bounded() {
        let mut log = MergedEventLog::default();
        for first in 0..(2 * ENTRIES_PER_NODE as u64) {
            log.take(NodeId(1), block(1, first, vec![entry(first, "a")]));
        }
        assert_eq!(
            (times(&log).len(), times(&log)[0]),
            (ENTRIES_PER_NODE, ENTRIES_PER_NODE as u64)
        );
        for node in 2..(2 + 2 * DEPARTED_MAX as u64) {
            log.take(NodeId(node), block(node, 0, vec![entry(node, "a")]));
            log.mark_gone(NodeId(node));
            log.mark_gone(NodeId(node));
        }
        assert_eq!(
            (log.nodes.len(), log.departed.len()),
            (1 + DEPARTED_MAX, DEPARTED_MAX)
        );
        // A rejoined node is not evicted with the departed ones.
        let back = NodeId(1 + 2 * DEPARTED_MAX as u64);
        log.take(back, block(back.0, 1, vec![entry(9, "a")]));
        assert!(!log.departed.contains(&back));
        assert_eq!(log.nodes[&back].len(), 2);
    }

    #[test]
    fn restarted_node_recovers_its_own_and_departed_nodes_history() {
        let mut other = MergedEventLog::default();
        other.take(NodeId(1), block(1, 0, vec![entry(10, "a"), entry(11, "b")]));
        other.take(NodeId(3), block(1, 0, vec![entry(12, "dead")]));
        other.mark_gone(NodeId(3));
        other.take(NodeId(2), block(1, 5, vec![entry(13, "earlier")]));
        other.take(NodeId(2), block(2, 0, vec![entry(14, "now")]));
        // Node 1 has restarted and knows only the entries of its second incarnation.
        let mut log = MergedEventLog::default();
        log.take(NodeId(1), block(2, 0, vec![entry(20, "again")]));
        for (node, block) in other.past(NodeId(1)) {
            log.add_remembered(node, block);
        }
        assert_eq!(times(&log), [10, 11, 12, 13, 20]);
        // Node 2 publishes its current entries itself, and each entry is returned as new only once.
        assert_eq!(
            log.take(NodeId(2), block(2, 0, vec![entry(14, "now")]))
                .len(),
            1
        );
        assert_eq!(times(&log), [10, 11, 12, 13, 14, 20]);
        assert_eq!(Vec::from(log.departed), [NodeId(3)]);
    }
}
