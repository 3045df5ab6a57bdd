//! Simulates volumes of node-bound components and their moves. Each such component has one volume
//! of the same name. Instances write to the local copy on start and exit; writing to a stale copy
//! fails the run. Each restore epoch has its own history of writes; see `restore`.
//!
//! The stages follow `src/daemon/volumes/moves/`. The stream is not simulated: data flows whenever
//! both nodes are up and connected.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Mono;
use maelstrom_model::volume_move::Stage;
use maelstrom_registry::rows::volume_moves;

use super::restore::CommittedRestore;
use super::simulation::{SimTask, Simulation};
use crate::net::Host;

/// Interval at which the source node advances a volume move.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Overall timeout of a volume move, modeling the daemon's timeouts.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The copies of one volume.
#[derive(Debug)]
pub struct Volume {
    /// Total number of writes in each restore epoch.
    writes: BTreeMap<u64, u64>,
    /// The complete copies.
    pub copies: BTreeMap<Host, VolumeCopy>,
    /// The committed restores by epoch.
    pub restores: BTreeMap<u64, CommittedRestore>,
}

/// The content of one copy of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VolumeCopy {
    pub epoch: u64,
    /// Number of writes since the epoch began.
    pub writes: u64,
}

/// An outgoing volume move.
#[derive(Debug, Clone, Copy)]
pub struct VolumeTransfer {
    /// Start id of the receiving process.
    receiver: u64,
    until: Mono,
    /// Remaining copy time.
    left: Duration,
    /// The source copy when the transfer started reading it. `None` until then.
    read: Option<VolumeCopy>,
}

impl Simulation {
    /// Records a write to the component's volume, if it has one.
    pub fn write_volume(&mut self, host: Host, name: &ComponentName) {
        let Some(volume) = self.volume(name) else {
            return;
        };

        let has = volume.copies.get(&host).map(|copy| copy.writes);
        let copy = volume.copies.entry(host).or_default();
        let total = volume.writes.entry(copy.epoch).or_default();
        let writes = *total;
        *total = writes + 1;
        copy.writes = writes + 1;

        if volume.restores.keys().any(|epoch| *epoch > copy.epoch) {
            self.coverage.note("former owner wrote after a restore");
        }

        // Before the first write there is no data, so any host is valid.
        if writes > 0 && has != Some(writes) {
            let text = format!("{name} runs on host {host}, which has {has:?} of {writes} writes");
            self.fail("an instance has the latest data of its volume", text);
        }
    }

    pub fn volume(&mut self, name: &ComponentName) -> Option<&mut Volume> {
        let replicas = [(self.profile(name)?.home?, VolumeCopy::default())].into();
        let volume = self.volumes.entry(name.clone());
        Some(volume.or_insert(Volume {
            writes: BTreeMap::new(),
            restores: BTreeMap::new(),
            copies: replicas,
        }))
    }

    /// Requests a volume move on every node, so that any node that considers itself the bound node
    /// may start the move.
    pub fn move_volume(&mut self, name: &ComponentName, to: Host, duration: Duration) {
        let Some(receiver) = self.process(to).map(|process| process.start) else {
            return;
        };

        let target = self.machines[to].id;
        let now = self.net.now();
        for host in (0..self.machines.len()).filter(|host| *host != to) {
            let is_paused = self.machines[host].paused.is_some();
            let Some(process) = self.process(host).filter(|_| !is_paused) else {
                continue;
            };

            let begin = volume_moves::begin([name.to_string()].into(), process.id, target);
            if process.volume_owner(name) == Some(process.id)
                && !process.restoring.contains_key(name)
                && !process.sending.contains_key(name)
                && self.edit(host, begin)
                && let Some(process) = self.process(host)
            {
                let transfer = VolumeTransfer {
                    receiver,
                    until: now.after(MOVE_TIMEOUT),
                    left: duration,
                    read: None,
                };
                process.sending.insert(name.clone(), transfer);
                self.later(
                    host,
                    now.after(POLL_INTERVAL),
                    SimTask::AdvanceMove(name.clone()),
                );
            }

            self.tick(host);
        }
    }

    /// Advances a move on the source node.
    pub fn continue_move(&mut self, host: Host, name: &ComponentName) {
        let transfer = self
            .process(host)
            .and_then(|process| process.sending.remove(name));
        if let Some(transfer) = transfer.and_then(|transfer| self.step(host, name, transfer))
            && let Some(process) = self.process(host)
        {
            process.sending.insert(name.clone(), transfer);
            self.later(
                host,
                self.net.now().after(POLL_INTERVAL),
                SimTask::AdvanceMove(name.clone()),
            );
        }

        self.repair_moves(host);
        self.tick(host);
    }

    /// Advances the move. Returns `None` once it is over, whatever the outcome.
    fn step(
        &mut self,
        host: Host,
        name: &ComponentName,
        mut transfer: VolumeTransfer,
    ) -> Option<VolumeTransfer> {
        let last = self
            .process(host)?
            .definitions
            .volume_moves
            .get(name.as_str())?
            .clone();

        let to = self.at[&last.to];
        let target = self.machines[to].process.as_ref();
        let target = target.filter(|target| target.start == transfer.receiver)?;
        let is_superseded = !last.is_moved_by(self.machines[host].id);
        // The target refuses while it restores the volume or still uses a stale copy.
        let is_busy = target.restoring.contains_key(name) || self.writers(to, name) > 0;
        if self.net.now() > transfer.until || is_superseded || is_busy {
            return None;
        }

        let is_connected = self.reaches(host, to) && self.reaches(to, host);
        let known = target.definitions.volume_moves.get(name.as_str()).cloned();
        let known = known.filter(|_| is_connected && self.machines[to].paused.is_none());
        let numbers = [(name.to_string(), last.number)].into();
        let advance = volume_moves::advance(numbers, last.stage, last.to.to_string());

        if last.stage == Stage::Preparing {
            let is_prepared = known.is_some_and(|known| known.number == last.number);
            let continues = !is_prepared || self.edit(host, advance);
            return continues.then_some(transfer);
        }

        if transfer.read.is_none() && last.may_read(self.writers(host, name)) {
            transfer.read = self.volume(name)?.copies.get(&host).copied();
        }
        let may_write = known.is_some_and(|known| known.may_write(last.to, last.number));
        let Some(read) = transfer.read.filter(|_| may_write) else {
            return Some(transfer);
        };

        self.volume(name)?.copies.remove(&to);
        transfer.left = transfer.left.saturating_sub(POLL_INTERVAL);
        if !transfer.left.is_zero() {
            return Some(transfer);
        }

        self.volume(name)?.copies.insert(to, read);
        if self.edit(host, advance) {
            self.coverage.note("volume moved");
        }
        None
    }

    /// The number of instances on a host that mount the component's volume.
    pub fn writers(&self, host: Host, name: &ComponentName) -> usize {
        let instances = self.machines[host].instances.values();
        instances
            .filter(|instance| instance.component == *name)
            .count()
    }

    /// Fails this node's abandoned moves and corrects node bindings.
    pub fn repair_moves(&mut self, host: Host) {
        let Some(process) = self.process(host) else {
            return;
        };
        if process.sending.is_empty()
            && process.restoring.is_empty()
            && let Some(edit) = volume_moves::repair(
                &process.definitions,
                process.id,
                &process.id.to_string(),
                "given up",
            )
            && self.edit(host, edit)
        {
            self.coverage.note("move of a volume failed");
        }
    }
}
