//! Decides when a booting node opens its [`BootFence`].
//!
//! A restore is acknowledged once a majority has it, so a node that has synced with any majority
//! since it started knows of every restore that was acknowledged while it was down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::NodeId;
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::Now;
use maelstrom_model::volume_move::VolumeAccess;
use maelstrom_model::volume_restore::{BootFence, is_majority};

use super::{Node, Output};

/// The smallest cluster with a boot fence. With two nodes, neither could boot without the other.
const FENCED_MEMBERS_MIN: usize = 3;

/// Time for which events wait for the sync. It normally takes milliseconds, or one anti-entropy
/// interval if a frame is lost.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);

impl Node {
    /// Adds peers whose cluster state this node has fetched since it started. Their changes
    /// must be passed to [`Self::handle_changed`] before the next [`Self::settle`].
    pub fn handle_synced(&mut self, peers: BTreeSet<NodeId>) {
        self.synced.extend(peers);
    }

    /// Opens the boot fence on an operator's request.
    pub fn unfence(&mut self, now: Now) {
        self.set_boot_fence(BootFence::Open, now);
    }

    pub(super) fn close_boot_fence(&self) {
        if mutants::is(Mutant::NoBootFence) {
            return;
        }
        if self.known.members(self.me).len() >= FENCED_MEMBERS_MIN {
            self.view.set_boot_fence(BootFence::Syncing);
        }
    }

    pub(super) fn run_boot_fence(&mut self, now: Now) -> bool {
        // Wait for the plan, because earlier targets may rest on outdated node bindings.
        let is_planned = self.has_planned && self.changes.components.is_empty();
        if !is_planned || self.view.boot_fence() == BootFence::Open {
            return false;
        }

        if is_majority(&self.synced, &self.known.members(self.me)) {
            return self.set_boot_fence(BootFence::Open, now);
        }
        now.mono.since(self.started) >= SYNC_TIMEOUT && self.set_boot_fence(BootFence::Fenced, now)
    }

    /// Returns whether the fence changed.
    fn set_boot_fence(&mut self, fence: BootFence, now: Now) -> bool {
        if self.view.boot_fence() == fence {
            return false;
        }

        self.view.set_boot_fence(fence);
        self.outputs.push_back(Output::BootFence(fence));

        let fenced: Vec<_> = self
            .instances
            .iter()
            .filter(|activation| activation.component().overrides.boot_fence != BootFence::Open)
            .map(|activation| (activation.component().name.clone(), activation.waiting()))
            .collect();
        for (name, waiting) in fenced {
            if waiting > 0
                && let Some((mut component, fingerprint)) = self.component(&name)
                && component.home.iter().any(|binding| binding.node != self.me)
            {
                // Queued events would start an instance here, even though the sync has revealed
                // another binding. Stale access forwards them.
                Arc::make_mut(&mut component).overrides.access = VolumeAccess::Stale;
                self.handle_input(&name, ActivationInput::Define(component, fingerprint), now);
            }
            self.define(&name, now);
            self.publish_load(&name, now.mono);
        }
        true
    }
}
