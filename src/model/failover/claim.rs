//! A restore that no operator has asked for.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use serde::{Deserialize, Serialize};

use super::{Offer, Vote};
use crate::volume_restore::{ProtocolError, VolumeEpochs, VolumeRestore};

/// A bid for a project's volumes: by a standby that takes up an offer, or by the home that outbids it.
/// It runs the rounds of a [`VolumeRestore`], except for the one after the commit, for which the new
/// home's first offer stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// `None` if the home makes the claim.
    pub offer: Option<Offer>,
    /// The restore epoch of each volume before the claim.
    pub epochs: BTreeMap<String, u64>,
    /// The nodes of which a majority must agree.
    pub voters: BTreeSet<NodeId>,
}

impl Claim {
    pub fn volumes(&self) -> BTreeSet<String> {
        self.epochs.keys().cloned().collect()
    }

    /// Prepares the restore on `node`, whose own vote is `own` and whose replica has these `owners`.
    ///
    /// # Errors
    /// A volume was moved or restored since the claim was decided.
    pub fn begin(
        &self,
        node: NodeId,
        own: Vote,
        owners: BTreeMap<String, NodeId>,
    ) -> Result<VolumeRestore, ProtocolError> {
        let home = self.offer.as_ref().map_or(node, |offer| offer.id.home);
        if !own.has_epochs(&self.epochs) || owners.values().any(|owner| *owner != home) {
            return Err(ProtocolError::OwnerChanged);
        }

        let mut base = own.epochs;
        // The last claim may have been for other volumes.
        for epochs in base.values_mut() {
            epochs.proposed = epochs.proposed.max(own.claim);
        }

        let offered = self.offer.as_ref().and_then(|offer| offer.terms.offered());
        let point = offered.map(|(point, _)| point.to_owned());
        Ok(VolumeRestore::new(node, base, owners, false).taking_over(point))
    }

    /// Like [`VolumeRestore::handle_poll`].
    ///
    /// # Errors
    /// Also if the home has replaced its offer.
    pub fn handle_poll(
        &self,
        restore: &mut VolumeRestore,
        votes: &BTreeMap<NodeId, Vote>,
        is_late: bool,
    ) -> Result<bool, ProtocolError> {
        let mut responses = BTreeMap::<NodeId, VolumeEpochs>::new();
        for (node, vote) in votes {
            let mut epochs = vote.epochs.clone();
            // Rows replicate one by one, and only the claim keeps the home from renewing its lease.
            if vote.claim != restore.epoch() {
                for volume in epochs.values_mut() {
                    volume.proposed = vote.claim;
                }
            }
            responses.insert(*node, epochs);

            if mutants::is(Mutant::NewerOfferIgnored) {
                continue;
            }
            if self
                .offer
                .as_ref()
                .is_some_and(|it| vote.offer > Some(it.id))
            {
                return Err(ProtocolError::OfferReplaced);
            }
        }
        restore.handle_poll(&responses, &self.voters, is_late)
    }
}

impl Vote {
    /// Whether each of these volumes was last restored in this epoch.
    pub(super) fn has_epochs(&self, expected: &BTreeMap<String, u64>) -> bool {
        expected.iter().all(|(volume, epoch)| {
            self.epochs.get(volume).map(|known| known.committed) == Some(*epoch)
        })
    }
}
