//! Reference model of the registry: every durable write and its causal history.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::time::Now;
use maelstrom_crdt::writer::{Commit, WriteError};
use maelstrom_crdt::{
    self as crdt, Dot, Key, Kind, Register, Registry, Replica, Row, Write, WritePrecondition,
    WriteReceipt,
};

#[derive(Debug, Clone)]
struct DurableWrite {
    seen: BTreeSet<Dot>,
    is_put: bool,
    /// Whether the write is durable on some disk. If not, it may or may not survive.
    is_certain: bool,
}

/// An in-memory write. It enters the model once durable.
#[derive(Debug)]
pub struct PendingWrite {
    key: Key,
    dot: Dot,
    before: Option<Register>,
    is_put: bool,
}

/// The writer of a simulated node. The receipt of an edit lists its writes.
pub type Writer = crdt::Writer<Vec<PendingWrite>>;

/// An unconditional write of a row that no edit knows.
pub fn opaque_write(key: Key, row: Option<Row>) -> Write {
    let expect = WritePrecondition::Any;
    Write { key, row, expect }
}

/// Makes an edit in memory, as the daemon does for an operator.
pub fn edit(writer: &mut Writer, writes: Vec<Write>, now: Now) -> Result<(), WriteError> {
    let registry = writer.replica().registry();
    let mut before: BTreeMap<Key, Register> = writes
        .iter()
        .filter_map(|Write { key, .. }| Some((key.clone(), registry.register(key)?.clone())))
        .collect();

    let receipt = |written: &WriteReceipt, replica: &Replica| {
        // Exclude cron run history rows: they change too often for the reference model and are
        // checked separately.
        let keys = written.changed.iter().map(|change| &change.key);
        let pending = keys.filter(|key| key.kind() != Kind::RUNS).map(|key| {
            let value = &replica
                .registry()
                .register(key)
                .expect("written")
                .siblings()[0];
            PendingWrite {
                key: key.clone(),
                dot: value.dot,
                before: before.remove(key),
                is_put: value.row.is_some(),
            }
        });
        pending.collect()
    };

    writer.write(writes, now, receipt).map(drop)
}

/// All durable writes of a simulation.
#[derive(Debug, Default)]
pub struct Model(BTreeMap<Key, BTreeMap<Dot, DurableWrite>>);

impl Model {
    /// Returns the causal history implied by a key's current value.
    fn seen(&self, key: &Key, before: Option<&Register>) -> BTreeSet<Dot> {
        let mut seen = BTreeSet::new();
        for value in before.map(Register::siblings).unwrap_or_default() {
            seen.insert(value.dot);
            if let Some(write) = self.0.get(key).and_then(|writes| writes.get(&value.dot)) {
                seen.extend(&write.seen);
            }
        }
        seen
    }

    /// Records the edits of a durable commit.
    pub fn commit(&mut self, commit: &Commit<Vec<PendingWrite>>) -> Result<(), String> {
        commit
            .edits()
            .flatten()
            .try_for_each(|pending| self.write(pending))
    }

    fn write(&mut self, pending: &PendingWrite) -> Result<(), String> {
        let key = &pending.key;
        let dot = pending.dot;
        let is_put = pending.is_put;
        let seen = self.seen(key, pending.before.as_ref());

        // A node restored from an old disk copy has lost its own later writes. A new write may
        // supersede them or become their sibling, depending on their causal history, so they become
        // indeterminate.
        for (earlier, write) in self.0.get_mut(key).into_iter().flatten() {
            write.is_certain &= earlier.by != dot.by || seen.contains(earlier);
        }

        let write = DurableWrite {
            seen,
            is_put,
            is_certain: true,
        };
        match self.0.entry(key.clone()).or_default().insert(dot, write) {
            None => Ok(()),
            Some(_) => Err(format!("{key}: {dot:?} was given twice")),
        }
    }

    /// Handles a disk loss: writes on no other disk become indeterminate.
    pub fn lost_disk(&mut self, is_known: impl Fn(&Key, Dot) -> bool) {
        for (key, writes) in &mut self.0 {
            for (dot, write) in writes {
                write.is_certain &= is_known(key, *dot);
            }
        }
    }

    /// Checks that the registry holds exactly the writes that are not causally superseded.
    pub fn check(&self, registry: &Registry) -> Result<(), String> {
        for (key, writes) in &self.0 {
            let values = registry
                .register(key)
                .map(Register::siblings)
                .unwrap_or_default();

            for value in values.iter().filter(|value| value.row.is_some()) {
                if !writes.contains_key(&value.dot) {
                    return Err(format!("{key}: nobody wrote {:?}", value.dot));
                }
                let by = writes
                    .iter()
                    .find(|(_, write)| write.is_certain && write.seen.contains(&value.dot));
                if let Some((by, write)) = by {
                    let what = if write.is_put {
                        "overwritten"
                    } else {
                        "deleted"
                    };
                    return Err(format!(
                        "{key}: {:?} came back; it was {what} by {by:?}",
                        value.dot
                    ));
                }
            }

            for (dot, write) in writes
                .iter()
                .filter(|(_, write)| write.is_certain && write.is_put)
            {
                let is_over = writes.values().any(|other| other.seen.contains(dot));
                if !is_over && !values.iter().any(|value| value.dot == *dot) {
                    return Err(format!(
                        "{key}: {dot:?} was lost; seen {:?}, found {values:?}",
                        write.seen
                    ));
                }
            }
        }
        Ok(())
    }
}
