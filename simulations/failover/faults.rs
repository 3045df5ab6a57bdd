//! What happens to a world, and what must hold at its end.

use maelstrom_base::time::Mono;
use maelstrom_deploy::release::Stage;
use maelstrom_model::failover::Terms;
use maelstrom_registry::rows::nodes;

use super::daemon::Daemon;
use super::host::{id, index, project, volumes};
use super::{DETECTION, Data, FAILS_OVER, LEASE, MOVES_ON_USE, RECOVERS, Weather, World};

/// Ticks between two ordinary operations, in which the home notices one and withdraws its offer.
const PAUSE: u64 = DETECTION + 5;

/// Ticks for which a daemon that stops waits for the acknowledgment of its withdrawal.
const WITHDRAWAL_TIMEOUT: u64 = 5;

/// Ticks in which a sleeping project moves for a use: ten seconds, and the rounds of its restore.
const SEALED_TAKEOVER: u64 = DETECTION + 5 + 14;

impl World {
    pub(super) fn play(&mut self) {
        self.run_for(LEASE / 2);
        if self.weather == Weather::Storm {
            for _ in 0..14 {
                self.any_fault();
                let scale = [2, 10, LEASE, 2 * LEASE][self.below(4) as usize];
                let pause = self.below(scale);
                self.run_for(pause);
            }
        } else {
            let weather = std::mem::replace(&mut self.weather, Weather::Ordinary);
            for _ in 0..if weather == Weather::Loss { 2 } else { 7 } {
                self.ordinary_operation();
                self.run_for(PAUSE);
            }
            self.weather = weather;
        }

        if self.weather == Weather::Loss {
            self.lose_home();
        }
        self.heal();
    }

    fn any_host(&mut self) -> usize {
        self.below(self.hosts.len() as u64) as usize
    }

    /// The host that has the data, according to `host`.
    fn home_seen_by(&self, host: usize) -> usize {
        let owners = self.owners(host).expect("owners");
        index(*owners.values().next().expect("an owner"))
    }

    fn home(&mut self) -> usize {
        let host = self.any_host();
        self.home_seen_by(host)
    }

    /// The instances keep running.
    pub(super) fn kill_daemon(&mut self, host: usize) {
        self.note(host, "daemon ended");
        self.hosts[host].daemon = None;
    }

    fn power_off(&mut self, host: usize) {
        self.note(host, "powered off");
        let machine = &mut self.hosts[host];
        machine.daemon = None;
        machine.is_running = false;

        let mut lease = machine.lease.clone();
        if let Some(lease) = &mut lease {
            lease.expires = Mono(0);
        }
        machine.enforce(lease);
    }

    fn lose_docker(&mut self, host: usize, keeps_instances: bool) {
        self.note(host, "Docker down");
        self.hosts[host].is_docker_down = true;
        self.hosts[host].is_running &= keeps_instances;
    }

    fn lose_disk(&mut self, host: usize) {
        self.note(host, "disk dead");
        self.hosts[host].is_disk_dead = true;
    }

    /// Powers a host off, and again soon after it has returned.
    fn crash_twice(&mut self, host: usize) {
        self.note(host, "crashed twice");
        self.power_off(host);
        let outage = self.below(LEASE / 2);
        self.run_for(outage);

        self.boot(host);
        let uptime = self.below(PAUSE);
        self.run_for(uptime);
        self.power_off(host);
    }

    fn stop_daemon(&mut self, host: usize) {
        if let Some(daemon) = &mut self.hosts[host].daemon {
            daemon.is_stopping = true;
        }
        self.step();
        self.run_until(WITHDRAWAL_TIMEOUT, |it| it.hosts[host].lease.is_none());
        self.kill_daemon(host);
    }

    fn isolate(&mut self, host: usize) {
        self.note(host, "cut off");
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.cuts.insert((host.min(other), host.max(other)));
        }
    }

    fn release(&mut self, host: usize, lease: Option<u64>) {
        self.note(host, "release");
        self.hosts[host].release(Stage::Rolling, lease);
        self.expect_new_offer();
        let duration = self.below(LEASE);
        self.run_for(duration);
        self.hosts[host].release(Stage::Done, lease);
        self.expect_new_offer();
    }

    fn restore_by_hand(&mut self, host: usize) {
        let data = Data {
            writes: 0,
            may_lose: u64::MAX,
        };
        if self.hosts[host].daemon.is_some() {
            self.begin_restore(host, None, Some(data));
        }
    }

    fn ordinary_operation(&mut self) {
        let home = self.home();
        let other = self.any_host();
        let long = self.below(3 * LEASE);

        match self.below(12) {
            0 => {
                self.stop_daemon(home);
                self.run_for(long);
            }
            1 => {
                self.stop_daemon(home);
                self.power_off(home);
                self.run_for(long);
            }
            2 => {
                // A use would move it, if it is asleep.
                let sleeps = std::mem::take(&mut self.sleeps);
                self.is_used &= !sleeps;
                self.power_off(home);
                self.run_for(long / 3);
                self.boot(home);
                self.run_for(PAUSE);
                self.sleeps = sleeps;
            }
            3 => self.kill_daemon(home),
            4 => self.release(other, Some(LEASE)),
            5 => {
                self.begin_move(home, other);
                self.run_for(PAUSE);
            }
            6 => {
                self.upload_max = [None, Some(3 * LEASE)][self.below(2) as usize];
                self.run_for(long);
                self.upload_max = Some(3);
            }
            7 => {
                for peer in (0..self.hosts.len()).filter(|peer| *peer != home) {
                    self.power_off(peer);
                    self.run_for(PAUSE);
                }
                self.run_for(long);
            }
            8 => {
                self.restore_by_hand(home);
                self.run_for(PAUSE);
            }
            9 if self.hosts[home].is_running => {
                self.lose_docker(home, true);
                self.run_for(long);
                self.hosts[home].is_docker_down = false;
            }
            10 => {
                self.hosts[home].is_disk_full = true;
                self.run_for(long);
                self.hosts[home].is_disk_full = false;
            }
            _ => self.add_host(Some(other)),
        }

        for host in 0..self.hosts.len() {
            self.boot(host);
        }
    }

    fn any_fault(&mut self) {
        let home = self.home();
        let other = self.any_host();
        let host = if self.below(3) > 0 { home } else { other };
        let is_up = self.hosts[host].is_responsive(self.tick);

        match self.below(29) {
            0 => self.kill_daemon(host),
            1 => self.power_off(host),
            2 => self.stop_daemon(host),
            3..=5 => self.isolate(host),
            6 | 7 if home != other => {
                self.cuts.insert((home.min(other), home.max(other)));
                self.note(home, "link cut");
            }
            8 => self.cuts.retain(|(a, b)| *a != other && *b != other),
            9 => {
                self.congested.insert(host);
                self.note(host, "congested");
            }
            10 => {
                let ticks = self.below(2 * LEASE);
                self.stall(host, ticks);
            }
            11 => self.upload_max = [None, Some(3), Some(LEASE / 2)][self.below(3) as usize],
            12 if is_up => {
                let lease = [None, Some(LEASE), Some(2 * LEASE)][self.below(3) as usize];
                self.release(host, lease);
            }
            13 => self.begin_move(home, other),
            14 if is_up && self.hosts.len() < 6 => {
                // Two new nodes can give one side of a partition a majority of its own.
                self.add_host(Some(host));
                self.add_host(Some(host));
                self.note(host, "nodes joined");
            }
            15 if self.hosts.iter().all(|it| !it.is_destroyed) => {
                self.power_off(host);
                self.hosts[host].is_destroyed = true;
                self.note(host, "disk lost");
            }
            16 | 17 => self.operate(other),
            18 if home != other => {
                // The others keep acknowledging offers of which `other` never learns.
                self.reconnect();
                self.cuts.insert((home.min(other), home.max(other)));
                let rest = (0..self.hosts.len()).filter(|it| ![home, other].contains(it));
                self.congested.extend(rest);
                self.note(other, "left behind");
                self.run_for(2 * LEASE);
                // It then learns of a fresh one, just as the home is lost to all.
                if self.below(2) == 0 {
                    self.congested.clear();
                    self.isolate(home);
                }
            }
            19 => self.delay_takeover(home),
            20 => {
                let keeps_instances = self.below(2) == 0;
                self.lose_docker(host, keeps_instances);
            }
            21 => self.hosts[host].is_disk_full = true,
            22 => self.lose_disk(host),
            23 => self.crash_twice(host),
            _ => self.reconnect(),
        }
    }

    /// Lets a takeover commit only after the home has returned, on a host that cannot know that.
    fn delay_takeover(&mut self, home: usize) {
        let committing = |world: &Self| {
            let mut daemons = world.hosts.iter().map(|host| host.daemon.as_ref());
            daemons.position(|it| it.is_some_and(Daemon::is_about_to_commit))
        };

        self.reconnect();
        self.isolate(home);
        self.run_until(3 * LEASE, |world| committing(world).is_some());
        let Some(host) = committing(self) else {
            return;
        };

        self.stall(host, LEASE);
        self.reconnect();
        self.isolate(host);
        self.run_for(2 * LEASE);
    }

    fn stall(&mut self, host: usize, ticks: u64) {
        if let Some(daemon) = &mut self.hosts[host].daemon {
            daemon.stalled_until = self.tick + ticks;
            self.note(host, "stalled");
        }
    }

    /// Does through `host` what an operator may: restores the project in place, or from a node that is
    /// gone for good, which they also remove.
    fn operate(&mut self, host: usize) {
        if !self.hosts[host].is_responsive(self.tick) {
            return;
        }
        let home = self.home_seen_by(host);
        if home == host || self.hosts[home].is_destroyed {
            self.restore_by_hand(host);
        }
        if let Some(lost) = self.hosts.iter().position(|it| it.is_destroyed)
            && self.below(2) == 0
        {
            self.hosts[host].edit(nodes::remove(id(lost), lost.to_string()));
        }
    }

    fn reconnect(&mut self) {
        self.trace(0, || "all hosts are connected".to_owned());
        self.cuts.clear();
        self.congested.clear();
        for host in 0..self.hosts.len() {
            self.hosts[host].is_docker_down = false;
            self.hosts[host].is_disk_full = false;
            self.hosts[host].is_disk_dead = false;
            self.boot(host);
        }
    }

    fn lose_home(&mut self) {
        let is_ready = |world: &Self| {
            let mut offers = world.hosts.iter().map(|host| {
                let state = host.definitions.failovers.get(&project());
                state.offer.filter(|offer| offer.terms.offered().is_some())
            });
            let first = offers.next().flatten();
            first.is_some() && offers.all(|offer| offer == first)
        };

        let pause = self.below(LEASE);
        self.run_for(pause);
        if !self.run_until(5 * LEASE, is_ready) {
            return self.fail(FAILS_OVER, "it never becomes ready");
        }

        let home = self.home();
        let offer = self.hosts[home].definitions.failovers.get(&project()).offer;
        let is_sealed = offer.is_some_and(|it| matches!(it.terms, Terms::Sealed { .. }));

        self.sleeps = false;
        let fault = self.below(8);
        match fault {
            0 => self.power_off(home),
            1 => self.kill_daemon(home),
            2 => self.lose_docker(home, false),
            6 => self.lose_disk(home),
            7 => {
                // A use would move it before its home is back.
                self.is_used &= !is_sealed;
                self.crash_twice(home);
            }
            _ => self.isolate(home),
        }
        // Only a use shows that a disk is dead.
        self.is_used = self.below(2) == 0 || fault == 6;

        let has_broken_standby = fault != 3 && self.below(4) == 0;
        if has_broken_standby {
            self.lose_disk(usize::from(home == 0));
        }
        // Otherwise the home has replaced its sealed offer, or the first attempt fails.
        let is_prompt = fault < 6 && !has_broken_standby;

        // What an impatient operator may do, on either side of a partition.
        let other = (home + 1) % self.hosts.len();
        if fault == 3 {
            self.run_for(DETECTION + 1);
            self.restore_by_hand(other);
        } else if fault == 4 {
            for peer in (0..self.hosts.len()).filter(|peer| *peer != home) {
                self.hosts[home].edit(nodes::remove(id(peer), peer.to_string()));
            }
        }

        let has_moved = |world: &Self| world.running().iter().any(|it| *it != home);
        if is_sealed && is_prompt && self.is_used && !self.run_until(SEALED_TAKEOVER, has_moved) {
            self.fail(MOVES_ON_USE, "no other host runs it");
        }

        self.run_for(LEASE);
        self.is_used = true;
        if !self.run_until(if is_prompt { LEASE } else { 2 * LEASE }, has_moved) {
            self.fail(FAILS_OVER, "no other host runs it");
        }

        // A node that has removed its peers cannot rejoin them.
        if fault == 4 {
            self.power_off(home);
            self.hosts[home].is_destroyed = true;
        }
    }

    fn heal(&mut self) {
        self.weather = Weather::Loss;
        self.reconnect();
        self.upload_max = Some(3);
        self.sleeps = false;
        self.is_used = true;

        // Stalled daemons and restores come to an end.
        self.run_for(3 * LEASE);

        // After two rival takeovers, the binding can name the loser until the winner corrects it.
        let is_target = |it: &usize| !self.hosts[*it].is_destroyed && self.home_seen_by(*it) != *it;
        let target = (0..self.hosts.len()).find(is_target);

        for _ in 0..4 {
            if self.run_until(2 * LEASE, |world| !world.running().is_empty()) {
                return;
            }
            // Each of the remaining hosts can take itself for the home.
            let Some(target) = target else { continue };
            // A node can be lost while only some rows of its takeover have left it.
            let moves = &self.hosts[target].definitions.volume_moves;
            let holder = |volume| moves.get(volume).map_or(0, |it| index(it.holder()));
            let is_lost = |volume| self.hosts[holder(volume)].is_destroyed;
            if volumes().iter().map(String::as_str).any(is_lost) {
                self.restore_by_hand(target);
            }
        }

        self.fail(RECOVERS, "no host runs it");
    }
}
