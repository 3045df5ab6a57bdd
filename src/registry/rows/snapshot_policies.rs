//! The snapshot settings of the volumes for which any were set. Last writer wins.

use std::collections::BTreeMap;

use maelstrom_crdt::{Kind, Register, Write};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::snapshot::{PolicyUpdate, SnapshotPolicy};
use maelstrom_observe::events::Subject;

use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

#[derive(Debug, Default)]
pub struct SnapshotPolicyRows(BTreeMap<String, SnapshotPolicy>);

impl Rows for SnapshotPolicyRows {
    const KIND: Kind = Kind(28);
    type Name = String;
    type Value = SnapshotPolicy;
    type Stored = SnapshotPolicy;

    fn read(_: &String, register: &Register) -> Option<SnapshotPolicy> {
        super::decode_winner(register)
    }

    fn set(definitions: &mut Definitions, volume: String, policy: Option<SnapshotPolicy>) {
        super::set(&mut definitions.snapshot_policies.0, volume, policy);
    }
}

impl SnapshotPolicyRows {
    pub fn get(&self, volume: &str) -> SnapshotPolicy {
        self.0.get(volume).cloned().unwrap_or_default()
    }

    /// The write that applies `update`. `None` if it changes nothing.
    pub(crate) fn updated(
        &self,
        volume: &String,
        update: &PolicyUpdate,
    ) -> Result<Option<Write>, EditError> {
        let before = self.get(volume);
        let policy = before
            .updated(update)
            .map_err(|(field, error)| EditError::Rejected(format!("{field}: {error}")))?;
        (policy != before)
            .then(|| Self::write(volume, Some(json_row(&policy))))
            .transpose()
    }
}

/// Restores the defaults, so that a new volume does not inherit the settings of a deleted one.
pub fn reset(volume: String) -> Edit {
    Edit::new(move |definitions, _| {
        let stored = definitions.snapshot_policies.0.get(&volume);
        let write = stored.map(|_| SnapshotPolicyRows::write(&volume, None));
        Ok(EditOutcome::of(write.transpose()?))
    })
}

pub fn put(volume: String, update: PolicyUpdate) -> Edit {
    Edit::new(move |definitions, _| {
        let write = definitions.snapshot_policies.updated(&volume, &update)?;
        let subject = Subject::Volume(volume);
        let text = "snapshot settings changed";
        Ok(EditOutcome::of(write).logged(AuditEntry::new(EventKind::Put, subject, None, text)))
    })
}
