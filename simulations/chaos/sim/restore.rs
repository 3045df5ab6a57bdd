//! Simulates volume restores, following `src/daemon/volumes/restore/takeover.rs`, and checks fencing.
//!
//! Rows replicate through the simulated network. A poll reads a peer's disk if both hosts are up and
//! connected.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_crdt::{Key, Kind, Register};
use maelstrom_model::volume_move::VolumeMove;
use maelstrom_model::volume_restore::{
    BootGate, Epochs, RestoreQuorum, VolumeEpochs, read_proposal,
};
use serde_json::json;

use super::faults::row;
use super::simulation::{SimTask, Simulation};
use super::volume::{POLL_INTERVAL, VolumeCopy};
use crate::net::Host;

/// Time after the download at which a restore gives up. Shorter than in the daemon, so that
/// simulated partitions outlast it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(6);

/// Maximum age of a delivered frame. Unlike QUIC, simulated streams deliver frames to a process
/// that started after they were sent.
const FRAME_AGE_MAX: Duration = Duration::from_secs(9);

/// A running restore on its target host.
#[derive(Debug)]
pub struct Restore {
    quorum: RestoreQuorum,
    phase: Phase,
    downloaded_at: Mono,
    is_forced: bool,
    /// Whether the guarantees apply: the restore is not forced, and its host knows all nodes.
    is_safe: bool,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Proposing,
    Downloading { since: Mono },
    Confirming { download: (Mono, Mono) },
    Replicating,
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
        let base = self.epochs(host, name);
        let hosts = self.machines.len();
        let is_up = self.responds(host, host);
        let Some(process) = self.process(host).filter(|_| is_up) else {
            return;
        };
        if process.sending.contains_key(name) || process.restoring.contains_key(name) {
            return;
        }
        let restore = Restore {
            quorum: RestoreQuorum::new(process.id, base),
            phase: Phase::Proposing,
            downloaded_at,
            is_forced,
            is_safe: !is_forced && process.node.known().members(process.id).len() == hosts,
        };
        let key = Key::new(Kind::RESTORE_PROPOSAL, name.as_str()).expect("a name");
        if self.write(host, vec![(key, Some(row(&json!(restore.quorum.epoch()))))]) {
            self.schedule_restore(host, name, restore);
        }
        self.tick(host);
    }

    pub fn continue_restore(&mut self, host: Host, name: &ComponentName) {
        if let Some(mut restore) = self
            .process(host)
            .and_then(|process| process.restoring.remove(name))
            && let Some(phase) = self.next_phase(host, name, &mut restore)
        {
            self.schedule_restore(host, name, Restore { phase, ..restore });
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
    fn next_phase(
        &mut self,
        host: Host,
        name: &ComponentName,
        restore: &mut Restore,
    ) -> Option<Phase> {
        let now = self.net.now();
        if now > restore.downloaded_at.after(RESTORE_TIMEOUT) {
            self.coverage.note("restore without a quorum");
            return None;
        }
        let phase = restore.phase;
        match phase {
            Phase::Downloading { .. } if now < restore.downloaded_at => Some(phase),
            Phase::Downloading { since } => {
                let process = self.process(host)?;
                if process.bindings.get(name)?.node == process.id {
                    let last = process.moves.get(name).map(|last| &**last);
                    let paused = VolumeMove::pause(last, process.id).ok()?;
                    self.write_move(host, name, &paused).then_some(())?;
                }
                restore.quorum.confirm();
                Some(Phase::Confirming {
                    download: (since, now),
                })
            }
            _ if !self.poll_quorum(host, name, restore)? => Some(phase),
            Phase::Proposing => Some(Phase::Downloading { since: now }),
            Phase::Confirming { .. } if self.writers(host, name) > 0 => Some(phase),
            Phase::Confirming { download } => {
                if restore
                    .quorum
                    .restored_meanwhile(&self.epochs(host, name))
                    .is_some()
                {
                    return None;
                }
                let download = restore.is_safe.then_some(download);
                self.commit_restore(host, name, restore.quorum.epoch(), download)?;
                restore.quorum.commit();
                Some(Phase::Replicating)
            }
            Phase::Replicating => {
                let committed = self
                    .volume(name)?
                    .restores
                    .get_mut(&restore.quorum.epoch())?;
                committed.acknowledged_at = restore.is_safe.then_some(now);
                self.coverage.note(if restore.is_forced {
                    "restore forced"
                } else {
                    "volume restored"
                });
                None
            }
        }
    }

    /// Returns whether the round is complete, or `None` if the restore was superseded.
    fn poll_quorum(
        &mut self,
        host: Host,
        name: &ComponentName,
        restore: &mut Restore,
    ) -> Option<bool> {
        for peer in 0..self.machines.len() {
            let node = self.machines[peer].id;
            let epochs = self.epochs(peer, name);
            if self.responds(host, peer) && restore.quorum.handle_response(node, &epochs).is_err() {
                self.coverage.note("restore superseded");
                return None;
            }
        }
        let process = self.process(host)?;
        let members = process.node.known().members(process.id);
        Some(restore.is_forced || restore.quorum.is_reached(&members))
    }

    fn commit_restore(
        &mut self,
        host: Host,
        name: &ComponentName,
        epoch: u64,
        download: Option<(Mono, Mono)>,
    ) -> Option<()> {
        let process = self.machines[host].process.as_ref()?;
        let from = process.bindings.get(name)?.node;
        let last = process.moves.get(name);
        let is_reachable = self.responds(host, self.at[&from]);
        let next = VolumeMove::restored(
            last.map(|last| &**last),
            epoch,
            from,
            process.id,
            is_reachable,
        );
        // The disk decides, because the power may fail between the write and its acknowledgment.
        self.write_move(host, name, &next);
        if self.epochs(host, name)[name.as_str()].committed != epoch {
            return None;
        }
        self.coverage
            .count("volume restored in place", u64::from(from == next.to));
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

    /// The peers without a direct route that agree with a gated node on the owners of all volumes,
    /// as in `src/daemon/volumes/fencing.rs`.
    pub fn synced_via_relay(&self, host: Host) -> BTreeSet<NodeId> {
        let own = self.machines[host].process.as_ref();
        let Some(own) = own.filter(|own| own.node.view().boot_gate() != BootGate::Open) else {
            return BTreeSet::new();
        };
        (0..self.machines.len())
            .filter(|peer| self.machines[*peer].paused.is_none())
            .filter(|peer| !self.responds(host, *peer) && self.find_relay(host, *peer).is_some())
            .filter_map(|peer| self.machines[peer].process.as_ref())
            .filter(|peer| peer.bindings == own.bindings && peer.moves == own.moves)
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
