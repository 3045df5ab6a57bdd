//! Registry row for the cluster keyring, created by the first rotation. Unencrypted, since any file
//! containing it also contains the node's secret.

use std::time::Duration;

use maelstrom_base::time::Wall;
use maelstrom_crdt::{Change, Kind, Register, Registry};
use maelstrom_model::component::merge;
use maelstrom_model::event_kind::EventKind;
use maelstrom_observe::events::Subject;
use maelstrom_pki::keyring::{Keyring, ROW, SecretGeneration, demoted};
use serde_json::{Value, json};

use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome};

/// Secret generations from all siblings of the row.
#[derive(Debug, Default)]
pub struct KeyringRows(pub Vec<SecretGeneration>);

impl Rows for KeyringRows {
    const KIND: Kind = Kind::KEYRING;
    type Name = String;
    type Value = Vec<SecretGeneration>;
    type Stored = Vec<SecretGeneration>;

    fn read(_: &String, register: &Register) -> Option<Vec<SecretGeneration>> {
        Some(generations(register))
    }

    fn set(definitions: &mut Definitions, _: String, all: Option<Vec<SecretGeneration>>) {
        definitions.keyring.0 = all.unwrap_or_default();
    }
}

/// Starts a rotation. Previous secrets expire after at most `grace`. This node has joined with `own`.
pub fn rotate(own: [u8; 32], secret: [u8; 32], grace: Duration) -> Edit {
    Edit::new(move |definitions, now| {
        let keyring = Keyring::new(own, definitions.keyring.0.clone()).rotated(secret, now, grace);
        let text = format!(
            "cluster key rotated; previous keys expire once all nodes have the new key, or at {}, whichever comes first",
            now.after(grace)
        );
        save(&keyring, EventKind::Put, keyring.newest(), &text)
    })
}

/// Expires previous secrets as determined by [`Keyring::completed`].
pub fn complete(own: [u8; 32], holders: Vec<Option<String>>) -> Edit {
    Edit::new(move |definitions, now| {
        let keyring = Keyring::new(own, definitions.keyring.0.clone());
        match keyring.completed(&holders, now) {
            Some(keyring) => save(
                &keyring,
                EventKind::RolledOut,
                &keyring.live()[0],
                "cluster key rotation completed; all previous keys have expired",
            ),
            None => Ok(EditOutcome::default()),
        }
    })
}

/// Applies [`demoted`] to a registry that does not replicate yet. Returns the changes to persist.
pub fn demote(registry: &mut Registry, own: [u8; 32], now: Wall) -> Result<Vec<Change>, EditError> {
    let Some(register) = registry.get(Kind::KEYRING, ROW) else {
        return Ok(Vec::new());
    };
    let Some(generations) = demoted(own, &generations(register)) else {
        return Ok(Vec::new());
    };

    // Unknown fields are normally put back by the number of their generation, which changes here.
    let stored = super::decode_siblings::<Vec<Value>>(register);
    let mut docs: Vec<_> = stored.flatten().collect();
    for (doc, generation) in docs.iter_mut().zip(generations) {
        merge(doc, &json!(generation));
    }

    let name = ROW.to_owned();
    let definitions = Definitions::of(registry);
    definitions.unknown.require_row::<KeyringRows>(&name)?;
    let write = KeyringRows::write(&name, Some(json_row(&docs)))?;
    Ok(registry.write(vec![write], now)?.changed)
}

fn save(
    keyring: &Keyring,
    kind: EventKind,
    generation: &SecretGeneration,
    text: &str,
) -> Result<EditOutcome, EditError> {
    let write = KeyringRows::write(&ROW.to_owned(), Some(json_row(keyring)))?;
    let subject = Subject::ClusterKey(generation.number.to_string());
    Ok(EditOutcome::of([write]).logged(AuditEntry::new(kind, subject, None, text)))
}

/// Collects the generations from all siblings of the keyring row.
pub fn generations(register: &Register) -> Vec<SecretGeneration> {
    let siblings = super::decode_siblings::<Vec<SecretGeneration>>(register);
    siblings.flatten().collect()
}
