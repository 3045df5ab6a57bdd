//! Simulated disk that can fail writes and detects resurrected values.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_crdt::writer::Commit;
use maelstrom_crdt::{Change, Dot, Hlc, Key, Register, SyncState};

/// Durable state of one host.
#[derive(Debug, Default, Clone)]
pub struct Disk {
    pub rows: BTreeMap<Key, Register>,
    pub hlc: Hlc,
    pub sync_state: Vec<u8>,
    pub fails_writes: bool,
    /// Values that were removed from this disk.
    removed: BTreeSet<(Key, Dot)>,
}

impl Disk {
    /// Commits atomically; returns false if the disk is failing writes. An error reports a
    /// resurrected value or other violation.
    pub fn commit<R>(&mut self, commit: &Commit<R>) -> Result<bool, String> {
        let changes = &commit.changes;
        let forgotten = &commit.forgotten;
        let hlc = commit.hlc;

        if self.fails_writes {
            return Ok(false);
        }
        if hlc < self.hlc {
            return Err("the clock went back".to_owned());
        }

        self.hlc = hlc;
        if let Some(saved) = &commit.saved {
            self.sync_state = saved.encode();
        }

        for key in forgotten {
            if let Some(old) = self.rows.remove(key) {
                self.bury(key, &old, None);
            }
        }

        for Change { key, encoded } in changes {
            let register = Register::decode(encoded)
                .map_err(|error| format!("{key} was committed as {error}"))?;
            let back = register.siblings().iter().find(|value| {
                value.row.is_some() && self.removed.contains(&(key.clone(), value.dot))
            });
            if let Some(back) = back {
                return Err(format!("{key} {:?} came back on a disk", back.dot));
            }

            if let Some(old) = self.rows.insert(key.clone(), register.clone()) {
                self.bury(key, &old, Some(&register));
            }
        }
        Ok(true)
    }

    fn bury(&mut self, key: &Key, old: &Register, new: Option<&Register>) {
        for value in old.siblings() {
            if !new.is_some_and(|new| new.has(value.dot)) {
                self.removed.insert((key.clone(), value.dot));
            }
        }
    }

    pub fn saved(&self) -> SyncState {
        if self.sync_state.is_empty() {
            SyncState::default()
        } else {
            SyncState::decode(&self.sync_state).expect("a valid sync state")
        }
    }

    /// Whether a write is on this disk or covered by its causal context.
    pub fn knows(&self, key: &Key, dot: Dot) -> bool {
        let by_row = self
            .rows
            .get(key)
            .is_some_and(|register| register.latest_of(dot.by) >= dot.at);
        by_row || self.saved().context.covers(dot)
    }
}
