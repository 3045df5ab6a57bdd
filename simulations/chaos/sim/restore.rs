//! Executes the steps of [`VolumeRestore`], and checks fencing.
//!
//! Rows replicate through the simulated network. A poll reads a peer's disk if both hosts are up and
//! connected. A restore also begins without a live majority, which the daemon refuses, because the
//! protocol must not rely on that check.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_crdt::{Key, Kind, Register};
use maelstrom_model::volume_move::VolumeMove;
use maelstrom_model::volume_restore::{
    BootFence, Epochs, ProtocolError, Step, VolumeEpochs, VolumeRestore, read_proposal,
};
use maelstrom_registry::recovery::Recovery;
use maelstrom_registry::rows::volume_moves::ownership_digest;
use maelstrom_registry::rows::volume_restores;

use super::simulation::{SimTask, Simulation};
use super::volume::{POLL_INTERVAL, VolumeCopy};
use crate::net::Host;

/// Time after which a restore gives up on a step. Shorter than in the daemon, so that simulated
/// partitions outlast it.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);

/// Maximum age of a delivered frame. Unlike QUIC, simulated streams deliver frames to a process
/// that started after they were sent.
const FRAME_AGE_MAX: Duration = Duration::from_secs(9);

/// A running restore on its target host.
#[derive(Debug)]
pub struct Restore {
    protocol: VolumeRestore,
    phase: Phase,
    /// The steps of the phase that have not begun.
    remaining: &'static [Step],
    /// The step that has begun, and since when.
    current: Option<(Step, Mono)>,
    downloaded_at: Mono,
    /// The end of the proposal round, and the beginning of the last confirmation round.
    download: (Mono, Mono),
    is_forced: bool,
    /// Whether the guarantees apply: the restore is not forced, and its host knows all nodes.
    is_safe: bool,
}

/// The work on the data that follows the remaining steps.
#[derive(Debug, Clone, Copy)]
enum Phase {
    BeforeDownload,
    BeforeSwap,
    AfterSwap,
}

/// The oracle's record of a restore. The times are known only if it used a quorum.
#[derive(Debug, Default)]
pub struct CommittedRestore {
    /// The time between the proposal round and the confirmation round.
    download: Option<(Mono, Mono)>,
    acknowledged_at: Option<Mono>,
}

impl Simulation {
    /// Starts a restore on `host`. It replaces a stale copy, as if the operator had removed that.
    pub fn restore_volume(
        &mut self,
        name: &ComponentName,
        host: Host,
        downloaded_at: Mono,
        is_forced: bool,
    ) {
        let now = self.net.now();
        let base = self.epochs(host, name);
        let Some(owners) = self.restorable_owners(host, name) else {
            return;
        };

        let hosts = self.machines.len();
        let is_up = self.responds(host, host);
        let Some(process) = self.process(host).filter(|_| is_up) else {
            return;
        };
        if process.sending.contains_key(name) || process.restoring.contains_key(name) {
            return;
        }

        let restore = Restore {
            protocol: VolumeRestore::new(process.id, base, owners, is_forced),
            phase: Phase::BeforeDownload,
            remaining: &[Step::Propose],
            current: None,
            downloaded_at,
            download: (now, now),
            is_forced,
            is_safe: !is_forced && process.node.known().members(process.id).len() == hosts,
        };

        process.restoring.insert(name.clone(), restore);
        self.continue_restore(host, name);
    }

    pub fn continue_restore(&mut self, host: Host, name: &ComponentName) {
        if let Some(mut restore) = self
            .process(host)
            .and_then(|process| process.restoring.remove(name))
            && self.advance_restore(host, name, &mut restore).is_some()
        {
            self.schedule_restore(host, name, restore);
        }
        self.tick(host);
    }

    fn schedule_restore(&mut self, host: Host, name: &ComponentName, restore: Restore) {
        if let Some(process) = self.process(host) {
            process.restoring.insert(name.clone(), restore);
            let at = self.net.now().after(POLL_INTERVAL);
            self.later(host, at, SimTask::AdvanceRestore(name.clone()));
        }
    }

    /// Returns `None` once the restore is over, whatever the outcome.
    fn advance_restore(
        &mut self,
        host: Host,
        name: &ComponentName,
        restore: &mut Restore,
    ) -> Option<()> {
        let now = self.net.now();
        if let Some((step, since)) = restore.current {
            let is_late = now > since.after(STEP_TIMEOUT);
            if !self.is_step_complete(host, name, restore, step, is_late)? {
                return Some(());
            }
            match step {
                Step::Propose => restore.download.0 = now,
                Step::Confirm => restore.download.1 = since,
                Step::Pause | Step::Commit => {}
            }
            restore.current = None;
        }

        if restore.remaining.is_empty() {
            (restore.phase, restore.remaining) = match restore.phase {
                Phase::BeforeDownload if now < restore.downloaded_at => return Some(()),
                Phase::BeforeDownload => (Phase::BeforeSwap, restore.protocol.steps_before_swap()),
                // The runtime refuses to replace a copy that is in use.
                Phase::BeforeSwap if self.writers(host, name) > 0 => return None,
                Phase::BeforeSwap => (Phase::AfterSwap, restore.protocol.steps_after_swap()),
                Phase::AfterSwap => {
                    self.acknowledge_restore(name, restore);
                    return None;
                }
            };
        }

        let step = *restore.remaining.split_off_first()?;
        restore.current = Some((step, now));
        self.begin_step(host, name, restore, step)
    }

    /// Writes the row of a step. Returns `None` if that fails.
    fn begin_step(
        &mut self,
        host: Host,
        name: &ComponentName,
        restore: &mut Restore,
        step: Step,
    ) -> Option<()> {
        match step {
            Step::Propose => self
                .edit(host, volume_restores::propose(&restore.protocol))
                .then_some(()),
            Step::Confirm => Some(()),
            Step::Pause => {
                let edit =
                    volume_restores::pause(restore.protocol.volumes(), self.machines[host].id);
                self.edit(host, edit).then_some(())
            }
            Step::Commit => self.commit_restore(host, name, restore),
        }
    }

    /// Returns `None` if the step has failed.
    fn is_step_complete(
        &mut self,
        host: Host,
        name: &ComponentName,
        restore: &mut Restore,
        step: Step,
        is_late: bool,
    ) -> Option<bool> {
        if step == Step::Pause {
            let writers = self.writers(host, name);
            let is_unused = self
                .process(host)?
                .definitions
                .volume_moves
                .get(name.as_str())?
                .may_read(writers);
            return (!is_late).then_some(is_unused);
        }

        let responses = (0..self.machines.len())
            .filter(|peer| self.responds(host, *peer))
            .map(|peer| (self.machines[peer].id, self.epochs(peer, name)))
            .collect();

        let process = self.process(host)?;
        let members = process.node.known().members(process.id);
        let mut result = restore.protocol.handle_poll(&responses, &members, is_late);
        if step == Step::Confirm && result == Ok(true) {
            let owners = self.restorable_owners(host, name)?;
            result = restore.protocol.check_owners(&owners).map(|()| true);
        }

        match result {
            Ok(_) | Err(ProtocolError::OwnerChanged) => {}
            Err(ProtocolError::Superseded(_) | ProtocolError::OfferReplaced) => {
                self.coverage.note("restore superseded")
            }
            Err(ProtocolError::NoQuorum(_) | ProtocolError::Unacknowledged) => {
                self.coverage.note("restore without a quorum");
            }
        }
        result.ok()
    }

    /// The owner of the volume as `host` knows it, or `None` if it cannot be restored now.
    fn restorable_owners(
        &self,
        host: Host,
        name: &ComponentName,
    ) -> Option<BTreeMap<String, NodeId>> {
        let process = self.machines[host].process.as_ref()?;
        let peers = process.node.membership().live_members();
        let peers = peers.map(|member| member.peer.node);
        let live = peers.chain([process.id]).collect();
        let last = process.definitions.volume_moves.get(name.as_str());
        let is_blocked = last.is_some_and(|last| last.blocks_restore(&live));
        let owner = process.volume_owner(name)?;
        (!is_blocked).then(|| [(name.to_string(), owner)].into())
    }

    fn acknowledge_restore(&mut self, name: &ComponentName, restore: &Restore) {
        let now = self.net.now();
        let volume = self.volume(name).expect("a restored volume");
        let committed = volume.restores.entry(restore.protocol.epoch()).or_default();
        committed.acknowledged_at = restore.is_safe.then_some(now);
        self.coverage.note(if restore.is_forced {
            "restore forced"
        } else {
            "volume restored"
        });
    }

    fn commit_restore(
        &mut self,
        host: Host,
        name: &ComponentName,
        restore: &mut Restore,
    ) -> Option<()> {
        let epoch = restore.protocol.epoch();
        let download = restore.is_safe.then_some(restore.download);
        let process = self.machines[host].process.as_ref()?;
        let from = process.volume_owner(name)?;
        let me = process.id;

        // The disk decides, because the power may fail between the write and its acknowledgment.
        self.edit(
            host,
            volume_restores::commit(&restore.protocol, me, me.to_string(), Recovery::default()),
        );
        if self.epochs(host, name)[name.as_str()].committed != epoch {
            return None;
        }

        restore.protocol.commit();
        self.coverage
            .count("volume restored in place", u64::from(from == me));

        let volume = self.volume(name)?;
        let mut others = volume.restores.values().filter_map(|other| other.download);
        let overlaps =
            download.is_some_and(|own| others.any(|other| own.0 < other.1 && other.0 < own.1));
        volume.copies.insert(host, VolumeCopy { epoch, writes: 0 });
        volume.restores.entry(epoch).or_default().download = download;

        if overlaps {
            let text = format!("host {host} also commits a restore of {name}");
            self.fail("at most one of two concurrent restores commits", text);
        }
        Some(())
    }

    /// The peers without a direct route that agree with a fenced node on the owners of all volumes,
    /// as in `src/daemon/volumes/fencing.rs`.
    pub fn synced_via_relay(&self, host: Host) -> BTreeSet<NodeId> {
        let own = self.machines[host].process.as_ref();
        let Some(own) = own.filter(|own| own.node.view().boot_fence() != BootFence::Open) else {
            return BTreeSet::new();
        };

        (0..self.machines.len())
            .filter(|peer| self.machines[*peer].paused.is_none())
            .filter(|peer| !self.responds(host, *peer) && self.find_relay(host, *peer).is_some())
            .filter_map(|peer| self.machines[peer].process.as_ref())
            .filter(|peer| {
                ownership_digest(&peer.definitions) == ownership_digest(&own.definitions)
            })
            .map(|peer| peer.id)
            .collect()
    }

    fn responds(&self, host: Host, peer: Host) -> bool {
        let machine = &self.machines[peer];
        let is_connected = host == peer || self.reaches(host, peer) && self.reaches(peer, host);
        is_connected && machine.process.is_some() && machine.paused.is_none()
    }

    /// The epochs on a host's disk.
    fn epochs(&self, host: Host, name: &ComponentName) -> VolumeEpochs {
        let values = |kind| {
            let key = Key::new(kind, name.as_str()).expect("a name");
            let register = self.machines[host].disk.rows.rows.get(&key);
            let siblings = register.into_iter().flat_map(Register::siblings);
            siblings.filter_map(|sibling| Some(&sibling.row.as_ref()?.bytes[..]))
        };

        let epochs = Epochs {
            proposed: read_proposal(values(Kind::RESTORE_PROPOSAL)).unwrap_or(0),
            committed: VolumeMove::read(values(Kind::MOVE)).map_or(0, |last| last.epoch),
        };
        [(name.to_string(), epochs)].into()
    }

    /// Checks that a starting instance does not use a copy that was replaced before its daemon
    /// started.
    pub fn check_fencing(&mut self, host: Host, name: &ComponentName) {
        let (Some(volume), Some(process)) = (self.volumes.get(name), &self.machines[host].process)
        else {
            return;
        };

        let epoch = volume.copies.get(&host).map_or(0, |copy| copy.epoch);
        let is_replaced = (volume.restores.range(epoch + 1..))
            .filter_map(|(_, restore)| restore.acknowledged_at)
            .any(|at| at.after(FRAME_AGE_MAX) < process.began);
        if is_replaced && process.initial_members >= self.machines.len().max(3) {
            let text = format!("{name} starts on host {host} in epoch {epoch}");
            self.fail(
                "a node that boots after a restore never uses its stale copy",
                text,
            );
        }
    }

    /// Checks that all writers of a converged cluster use the data of the last restore.
    pub fn check_restores_hold(&mut self) {
        let outdated = self.volumes.iter().find_map(|(name, volume)| {
            let (last, _) = volume.restores.last_key_value()?;
            let mut copies = volume.copies.iter();
            let (host, copy) = copies
                .find(|(host, copy)| copy.epoch != *last && self.writers(**host, name) > 0)?;
            Some(format!(
                "{name} uses {copy:?} on host {host}, not epoch {last}"
            ))
        });

        if let Some(text) = outdated {
            self.fail("only a later restore undoes a restore", text);
        }
    }
}
