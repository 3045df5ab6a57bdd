//! Registry row for the cluster keyring, created by the first rotation. Unencrypted, since any file
//! containing it also contains the node's secret.

use std::sync::Arc;
use std::time::Duration;

use super::{Definitions, Rows, json_row};
use crate::base::id::ComponentName;
use crate::base::time::Wall;
use crate::crdt::{Change, Kind, Register, Registry};
use crate::model::event_kind::EventKind;
use crate::observe::events::Subject;
use crate::pki::keyring::{Keyring, ROW, SecretGeneration, demoted};
use crate::registry::audit::AuditEntry;
use crate::registry::catalog::Catalog;
use crate::registry::edit::{Edit, EditError, EditOutcome};
use crate::transport::token::Secret;

/// Secret generations from all siblings of the row.
#[derive(Debug, Default)]
pub(crate) struct KeyringRows(pub(crate) Vec<SecretGeneration>);

impl Rows for KeyringRows {
    const KIND: Kind = Kind::KEYRING;
    type Name = String;
    type Value = Vec<SecretGeneration>;

    fn read(_: &String, register: &Register) -> Option<Vec<SecretGeneration>> {
        Some(generations(register))
    }

    fn set(definitions: &mut Definitions, _: String, all: Option<Vec<SecretGeneration>>) {
        definitions.keyring.0 = all.unwrap_or_default();
    }

    fn announce(catalog: &Catalog, _: String, _: &mut Vec<ComponentName>) {
        let keyring = catalog.cluster_key.keyring_with(&catalog.read().keyring.0);
        catalog.cluster_key.keyring.send_replace(keyring);
    }
}

/// Starts a rotation. Previous secrets expire after at most `grace`.
pub(crate) fn rotate(catalog: Arc<Catalog>, secret: Secret, grace: Duration) -> Edit {
    Edit::new(move |definitions, now| {
        let keyring = catalog.cluster_key.keyring_with(&definitions.keyring.0);
        let keyring = keyring.rotated(*secret.as_bytes(), now, grace);
        let text = format!(
            "cluster key rotated; previous keys expire once all nodes have the new key, or at {}, whichever comes first",
            now.after(grace)
        );
        save(&keyring, EventKind::Put, keyring.newest(), &text)
    })
}

/// Expires previous secrets as determined by [`Keyring::completed`].
pub(crate) fn complete(catalog: Arc<Catalog>, holders: Vec<Option<String>>) -> Edit {
    Edit::new(move |definitions, now| {
        let keyring = catalog.cluster_key.keyring_with(&definitions.keyring.0);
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
pub(crate) fn demote(
    registry: &mut Registry,
    own: &Secret,
    now: Wall,
) -> Result<Vec<Change>, EditError> {
    let stored = registry.get(Kind::KEYRING, ROW).map(generations);
    let Some(row) = stored.and_then(|stored| demoted(*own.as_bytes(), &stored)) else {
        return Ok(Vec::new());
    };
    let write = KeyringRows::write(&ROW.to_owned(), Some(json_row(&row)))?;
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
pub(crate) fn generations(register: &Register) -> Vec<SecretGeneration> {
    let siblings = super::decode_siblings::<Vec<SecretGeneration>>(register);
    siblings.flatten().collect()
}
