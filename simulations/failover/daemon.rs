//! Drives [`Failover`] as `src/daemon/volumes/failover/` does, with the restores, moves and snapshots
//! that it meets.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::NodeId;
use maelstrom_base::time::Wall;
use maelstrom_model::failover::{
    Action, Claim, Facts, Failover, RecoveryPoint, Standby, Terms, Vote,
};
use maelstrom_model::volume_move::{Stage, VolumeAccess};
use maelstrom_model::volume_restore::{Step, VolumeRestore, is_majority};
use maelstrom_registry::recovery::Recovery;
use maelstrom_registry::rows::{failovers, volume_moves, volume_restores};

use super::host::{component, id, index, project, volumes};
use super::{Data, LEASE, NO_HIDDEN_WRITES, NO_STOP, TICK, Weather, World};

/// Ticks after which a round of a restore, or a move, gives up.
const STEP_TIMEOUT: u64 = 15;

/// Ticks in which a majority acknowledges an offer on a healthy network.
const ROUND: u64 = 3;

/// Ticks that the project must be awake on a dead disk until the daemon has noticed.
const DISK_DETECTION: u64 = 4;

/// Ticks in which a daemon that has crashed syncs and takes a snapshot, on a healthy cluster.
const FIRST_SNAPSHOT: u64 = 5;

/// The most actions of the state machine in one tick.
const ACTIONS_MAX: usize = 6;

pub struct Daemon {
    pub failover: Failover,
    /// When each live node last responded.
    pub heard: BTreeMap<NodeId, u64>,
    /// The nodes whose rows it has fetched since it started, which open its boot fence.
    pub synced: BTreeSet<NodeId>,
    pub stalled_until: u64,
    pub is_stopping: bool,
    /// Whether it tells its peers that they must treat it as lost.
    pub is_lost: bool,
    /// The ticks for which the project has been awake on a dead disk.
    disk_errors: u64,
    /// When the snapshot is stored for which a start waits after a crash.
    resumes_at: u64,
    sleep: Option<Wall>,
    upload: Option<Upload>,
    restore: Option<Restore>,
    /// The target of a move, and when the move gives up.
    moving: Option<(usize, u64)>,
    /// The ticks for which the lease has kept the project from starting.
    blocked: u64,
}

struct Upload {
    point: RecoveryPoint,
    data: Data,
    done_at: u64,
}

struct Restore {
    protocol: VolumeRestore,
    /// `None` if an operator has asked for the restore.
    claim: Option<Claim>,
    /// `None` for an outbid.
    data: Option<Data>,
    steps: Vec<Step>,
    /// When the first of `steps` may begin.
    due: u64,
}

impl Daemon {
    pub fn is_about_to_commit(&self) -> bool {
        let restore = self.restore.as_ref();
        restore.is_some_and(|it| it.steps == [Step::Commit])
    }
}

impl World {
    pub(super) fn boot(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        if machine.daemon.is_some() || machine.is_destroyed {
            return;
        }

        machine.daemon = Some(Daemon {
            failover: Failover::new(machine.id, machine.lease.clone()),
            heard: BTreeMap::new(),
            synced: BTreeSet::new(),
            stalled_until: 0,
            is_stopping: false,
            is_lost: false,
            disk_errors: 0,
            resumes_at: machine
                .lease
                .as_ref()
                .map_or(0, |_| self.tick + FIRST_SNAPSHOT),
            sleep: None,
            upload: None,
            restore: None,
            moving: None,
            blocked: 0,
        });
    }

    fn daemon(&mut self, host: usize) -> &mut Daemon {
        self.hosts[host].daemon.as_mut().expect("a daemon")
    }

    pub(super) fn run_daemon(&mut self, host: usize) {
        self.run_instances(host);
        self.run_snapshots(host);
        self.check_standby(host);
        self.run_move(host);
        self.run_restore(host);

        for _ in 0..ACTIONS_MAX {
            if !self.act(host) {
                break;
            }
            if self.misfortune(150) {
                return self.kill_daemon(host);
            }
        }
    }

    fn facts(&mut self, host: usize) -> Facts {
        let mut facts = self.hosts[host].stored_facts();
        facts.is_unable = self.hosts[host].is_unable();
        facts.is_awaited = self.is_used;

        let daemon = self.hosts[host].daemon.as_ref().expect("a daemon");
        facts.live = daemon.heard.keys().copied().collect();
        facts.eligible = facts.live.clone();
        facts
            .eligible
            .retain(|node| !self.hosts[index(*node)].is_docker_down);
        facts.sleep = daemon.sleep;
        facts.is_point_stored = daemon
            .failover
            .point()
            .is_some_and(|point| !self.points[&point.id].1.is_disjoint(&facts.live));

        facts.has_failed_disk = daemon.disk_errors >= DISK_DETECTION && !facts.held.is_empty();
        facts.is_fenced = !is_majority(&daemon.synced, &facts.members);
        if daemon.is_stopping {
            facts.obstacle = Some("its node is stopping".to_owned());
        }
        facts
    }

    fn votes(&self, host: usize, volumes: &BTreeSet<String>) -> BTreeMap<NodeId, Vote> {
        let peers = (0..self.hosts.len()).filter(|peer| self.reaches(host, *peer));
        let vote =
            |peer: usize| failovers::vote(&self.hosts[peer].definitions, &project(), volumes);
        peers.map(|peer| (id(peer), vote(peer))).collect()
    }

    /// Executes the state machine's next action. Returns whether another may follow at once.
    fn act(&mut self, host: usize) -> bool {
        let facts = self.facts(host);
        let now = self.hosts[host].now(self.tick);
        self.daemon(host).is_lost = facts.counts_as_lost(id(host));
        let Some(action) = self.daemon(host).failover.poll(&facts, now) else {
            return false;
        };

        self.trace(host, || format!("{action:?}"));
        match action {
            Action::Enforce(Some(_)) if self.hosts[host].is_disk_full => {
                self.note(host, "lease not stored");
                self.expect_new_offer();
                let failover = &mut self.daemon(host).failover;
                failover.handle_enforce_failed("its disk is full".to_owned());
            }
            Action::Enforce(lease) => self.hosts[host].enforce(lease),
            Action::Publish(offer) => {
                return self.hosts[host].edit(failovers::publish(project(), offer));
            }
            Action::Poll(volumes) => {
                let votes = self.votes(host, &volumes);
                let failover = &mut self.daemon(host).failover;
                failover.handle_votes(&votes, &facts);
                return !matches!(failover.poll(&facts, now), Some(Action::Poll(_)));
            }
            Action::Outbid(claim) => {
                self.begin_restore(host, Some(claim), None);
                return false;
            }
            Action::TakeOver(claim) => {
                self.take_over(host, claim, &facts);
                return false;
            }
            Action::MarkStale(volume) => {
                let restored = self.points[&facts.diverged[&volume]].0;
                if self.hosts[host].data.writes > restored.writes {
                    self.fail(NO_HIDDEN_WRITES, &format!("host {host} has some"));
                }
                self.note(host, "marked stale");
                return self.hosts[host].edit(volume_moves::mark_stale(volume, id(host)));
            }
        }
        true
    }

    /// Starts and stops the project as the node task would.
    fn run_instances(&mut self, host: usize) {
        let now = self.hosts[host].now(self.tick);
        let machine = &mut self.hosts[host];

        let definition = &machine
            .definitions
            .component(&component())
            .expect("deployed")
            .value;
        let is_home = definition
            .home
            .as_ref()
            .is_some_and(|it| it.node == machine.id);
        let is_wanted =
            self.is_used && is_home && definition.access(machine.id) == VolumeAccess::Open;

        let members = &machine.members - &machine.definitions.nodes.removed();
        let daemon = machine.daemon.as_mut().expect("a daemon");
        let has_lease = machine
            .lease
            .as_ref()
            .is_none_or(|it| it.allows_running(now.mono));
        let may_start = machine.is_running || is_majority(&daemon.synced, &members);

        if !machine.is_docker_down {
            machine.is_running = is_wanted && has_lease && may_start;
        }

        daemon.sleep = if self.is_used || machine.is_running {
            None
        } else {
            daemon.sleep.or(Some(now.wall))
        };
        daemon.disk_errors = if machine.is_disk_dead {
            daemon.disk_errors + u64::from(daemon.sleep.is_none())
        } else {
            0
        };
        let is_resumed = self.tick > daemon.resumes_at;
        daemon.blocked = if is_wanted && may_start && !has_lease && is_resumed {
            daemon.blocked + 1
        } else {
            0
        };
        // A start waits for a majority: of a withdrawal, and of the offer that may overtake it.
        if daemon.blocked > 2 * ROUND && self.weather == Weather::Ordinary {
            self.fail(NO_STOP, &format!("host {host} cannot start it"));
        }
    }

    /// A start that is already waiting takes one more round if its offer has to be replaced.
    pub(super) fn expect_new_offer(&mut self) {
        for daemon in self.hosts.iter_mut().filter_map(|it| it.daemon.as_mut()) {
            daemon.blocked = daemon.blocked.saturating_sub(ROUND);
        }
    }

    fn run_snapshots(&mut self, host: usize) {
        let tick = self.tick;
        let now = self.hosts[host].now(tick).mono;
        if let Some(upload) = self.daemon(host).upload.take_if(|it| it.done_at <= tick) {
            let peers = (0..self.hosts.len()).filter(|it| *it != host && self.reaches(host, *it));
            let replicas: BTreeSet<_> = peers.take(2).map(id).collect();
            let machine = &self.hosts[host];
            let has_failed =
                self.upload_max.is_none() || machine.is_docker_down || machine.is_disk_dead;
            let result = if replicas.is_empty() || has_failed {
                Err("its snapshots fail".to_owned())
            } else {
                let id = upload.point.id.clone();
                self.points.insert(id, (upload.data, replicas));
                Ok(upload.point)
            };
            self.daemon(host).failover.handle_snapshot(result, now);
        }

        let daemon = self.daemon(host);
        // A restore holds the lock of the volumes.
        if daemon.upload.is_some() || daemon.restore.as_ref().is_some_and(|it| it.data.is_some()) {
            return;
        }

        let facts = self.facts(host);
        if self.daemon(host).failover.poll_snapshot(&facts, now) {
            let upload = Upload {
                point: RecoveryPoint {
                    id: format!("{host}-{tick}"),
                    taken: now,
                    epochs: facts.epochs,
                    sleep: facts.sleep,
                },
                data: self.hosts[host].data,
                done_at: tick + 1 + self.below(self.upload_max.unwrap_or(2)),
            };
            self.daemon(host).upload = Some(upload);
        }
    }

    fn check_standby(&mut self, host: usize) {
        let facts = self.facts(host);
        let now = self.hosts[host].now(self.tick).mono;
        let failover = &self.daemon(host).failover;
        if failover.poll_standby_check(&facts, now).is_none() {
            return;
        }

        let node = facts.eligible.iter().find(|node| **node != id(host));
        let result = match node {
            Some(node) if !self.misfortune(10) => Ok(Standby {
                node: *node,
                images: facts.images,
            }),
            Some(_) | None => Err("no node can get its images".to_owned()),
        };
        self.daemon(host).failover.handle_standby(result, now);
    }

    /// In a storm, any standby may ask any other, because elections and plans can disagree.
    fn take_over(&mut self, host: usize, claim: Claim, facts: &Facts) {
        let terms = &claim.offer.as_ref().expect("an offer").terms;
        let (point, lease) = terms.offered().expect("a point");
        let ticks = lease.as_secs() / TICK.as_secs();

        let data = self.points[point].0;
        let data = Data {
            // The snapshot of a restored copy that has not run yet inherits its loss.
            may_lose: data.may_lose.saturating_add(match terms {
                // A slow clock stretches the lease.
                Terms::Timed { .. } => ticks + ticks / 25 + 1,
                Terms::Sealed { .. } | Terms::Withdrawn(_) => 0,
            }),
            ..data
        };

        let live: Vec<_> = facts.eligible.iter().copied().map(index).collect();
        let candidates = self.daemon(host).failover.takeover_candidates(facts);
        let mut target = index(*candidates.first().expect("an eligible node"));
        if self.weather == Weather::Storm {
            target = live[self.below(live.len() as u64) as usize];
        }

        let is_restoring = |peer: &usize| {
            let daemon = self.hosts[*peer].daemon.as_ref();
            self.reaches(host, *peer) && daemon.is_some_and(|it| it.restore.is_some())
        };
        if self.reaches(host, target) && (!live.iter().any(is_restoring) || self.misfortune(10)) {
            self.daemon(host).failover.handle_takeover(Some(id(target)));
            self.begin_restore(target, Some(claim), Some(data));
        }
    }

    pub(super) fn owners(&self, host: usize) -> Option<BTreeMap<String, NodeId>> {
        let owner = |volume: String| {
            let mut all = volume_restores::owners(&self.hosts[host].definitions, &volume);
            Some((volume, all.pop_first()?))
        };
        volumes().into_iter().map(owner).collect()
    }

    pub(super) fn begin_restore(&mut self, host: usize, claim: Option<Claim>, data: Option<Data>) {
        let daemon = self.daemon(host);
        if daemon.restore.is_some() || daemon.moving.is_some() {
            return;
        }
        let Some(owners) = self.owners(host) else {
            return;
        };

        let own = failovers::vote(&self.hosts[host].definitions, &project(), &volumes());
        let (protocol, proposal) = match &claim {
            Some(claim) => {
                let Ok(protocol) = claim.begin(id(host), own, owners) else {
                    return;
                };
                let proposal = failovers::propose(project(), &protocol);
                (protocol, proposal)
            }
            None => {
                let protocol = VolumeRestore::new(id(host), own.epochs, owners, false);
                let proposal = volume_restores::propose(&protocol);
                (protocol, proposal)
            }
        };

        let steps = match data {
            Some(_) => [protocol.steps_before_swap(), protocol.steps_after_swap()].concat(),
            None => vec![Step::Confirm, Step::Commit],
        };

        self.trace(host, || format!("proposes {:x}", protocol.epoch()));
        self.hosts[host].edit(proposal);
        self.daemon(host).restore = Some(Restore {
            protocol,
            claim,
            data,
            steps: [&[Step::Propose], &steps[..]].concat(),
            due: self.tick,
        });
    }

    fn run_restore(&mut self, host: usize) {
        let tick = self.tick;
        let Some(mut restore) = self.daemon(host).restore.take_if(|it| it.due <= tick) else {
            return;
        };
        let step = restore.steps[0];
        if restore.claim.is_none() && step == Step::Confirm && self.must_wait_for_lease(host) {
            restore.due = tick;
            self.daemon(host).restore = Some(restore);
            return;
        }

        if step != Step::Propose && restore.data.is_some() && self.hosts[host].is_disk_dead {
            return self.note(host, "restore failed on a dead disk");
        }

        let is_complete = match step {
            Step::Propose | Step::Confirm => self.run_round(host, &mut restore),
            Step::Pause => {
                let is_paused = self.hosts[host].edit(volume_restores::pause(volumes(), id(host)));
                is_paused.then_some(!self.hosts[host].is_running)
            }
            Step::Commit => return self.commit(host, restore),
        };

        let Some(is_complete) = is_complete else {
            return self.note(host, "restore given up");
        };

        if is_complete {
            restore.steps.remove(0);
            // The download, or a disk that hangs just before the commit.
            let delay = if self.misfortune(3) { 2 * LEASE } else { 2 };
            restore.due = tick + self.below(delay);
        }
        self.daemon(host).restore = Some(restore);
    }

    /// Whether an operator's restore must wait, because the lost home may still run the project.
    fn must_wait_for_lease(&mut self, host: usize) -> bool {
        let facts = Facts {
            is_awaited: true,
            ..self.facts(host)
        };
        let now = self.hosts[host].now(self.tick).mono;
        let wait = self.daemon(host).failover.poll_wait(&facts, now);
        wait.is_some_and(|wait| !wait.is_zero())
    }

    /// Returns whether the round is complete, or `None` if the restore has failed.
    fn run_round(&mut self, host: usize, restore: &mut Restore) -> Option<bool> {
        let votes = self.votes(host, &volumes());
        let is_late = self.tick > restore.due + STEP_TIMEOUT;
        let result = match &restore.claim {
            Some(claim) => claim.handle_poll(&mut restore.protocol, &votes, is_late),
            None => {
                let members = self.hosts[host].stored_facts().members;
                let epochs = votes.into_iter().map(|(node, vote)| (node, vote.epochs));
                let epochs = epochs.collect();
                restore.protocol.handle_poll(&epochs, &members, is_late)
            }
        };

        restore.protocol.check_owners(&self.owners(host)?).ok()?;
        result.ok()
    }

    fn commit(&mut self, host: usize, restore: Restore) {
        let is_in_place = volumes().iter().all(|it| restore.protocol.is_in_place(it));
        if !is_in_place
            && let Some(lease) = Failover::takeover_lease(&self.facts(host), restore.claim.as_ref())
        {
            self.hosts[host].enforce(Some(lease));
        }

        let node = id(host);
        let edit = volume_restores::commit(
            &restore.protocol,
            node,
            node.to_string(),
            Recovery::default(),
        );
        if !self.hosts[host].edit(edit) {
            return;
        }

        if let Some(data) = restore.data {
            self.hosts[host].data = data;
        }

        let offer = restore.claim.map(|claim| claim.offer.map(|it| it.terms));
        let what = match offer {
            None if is_in_place => "restored in place",
            None => "restored by the operator",
            Some(None) => "outbid",
            Some(Some(Terms::Sealed { .. })) => "sealed takeover",
            Some(Some(_)) => "timed takeover",
        };
        self.note(host, what);

        if !is_in_place && self.weather == Weather::Ordinary {
            self.fail(NO_STOP, &format!("host {host} has taken it over"));
        }
    }

    pub(super) fn begin_move(&mut self, host: usize, to: usize) {
        let is_owner = |owners: BTreeMap<_, _>| owners.values().all(|it| *it == id(host));
        if host != to
            && self.reaches(host, to)
            && self.daemon(host).restore.is_none()
            && self.owners(host).is_some_and(is_owner)
            && self.hosts[host].edit(volume_moves::begin(volumes(), id(host), id(to)))
        {
            self.daemon(host).moving = Some((to, self.tick + STEP_TIMEOUT));
        }
    }

    fn run_move(&mut self, host: usize) {
        let tick = self.tick;
        let daemon = self.daemon(host);
        daemon.moving.take_if(|(_, until)| *until < tick);
        let is_restoring = daemon.restore.is_some();

        let Some((to, _)) = daemon.moving else {
            let node = id(host);
            let definitions = &self.hosts[host].definitions;
            let repair = volume_moves::repair(definitions, node, &node.to_string(), "given up");
            if !is_restoring && let Some(edit) = repair {
                self.hosts[host].edit(edit);
            }
            return;
        };

        let rows = |host: usize| -> Vec<_> {
            let moves = &self.hosts[host].definitions.volume_moves;
            volumes().iter().map(|it| moves.get(it).cloned()).collect()
        };
        let own = rows(host);
        let last = own.iter().flatten().next().expect("a move").clone();

        let source = &self.hosts[host];
        let is_due = match last.stage {
            Stage::Preparing => source.lease.is_none(),
            Stage::Copying => !source.is_running && !self.hosts[to].is_running,
            Stage::Failed | Stage::Done => false,
        };
        let is_followed = self.reaches(host, to) && rows(to) == own;
        if !is_due || !is_followed || self.daemon(to).restore.is_some() {
            return;
        }

        let numbers = volumes().into_iter().zip(own);
        let numbers = numbers.filter_map(|(volume, last)| Some((volume, last?.number)));
        let advance = volume_moves::advance(numbers.collect(), last.stage, id(to).to_string());
        if self.hosts[host].edit(advance) && last.stage == Stage::Copying {
            self.hosts[to].data = self.hosts[host].data;
            self.daemon(host).moving = None;
            self.note(host, "moved");
        }
    }
}
