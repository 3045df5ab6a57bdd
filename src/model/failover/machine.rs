//! The failover of one project on one node, which is either its home or a standby.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::mutants::{self, Mutant};
use maelstrom_base::time::{Mono, Now, Wall};

use super::{Claim, FailoverState, Lease, NODES_MIN, Offer, OfferId, Terms, Vote};
use crate::volume_restore::is_majority;

#[cfg(test)]
mod tests;

// These times are multiples of the lease, so five minutes give 2 min, 1 min, 1 min and 5.5 min.
/// The part of a lease between two snapshots. If one takes as long again, the lease is still renewed
/// in time.
pub const SNAPSHOT_INTERVAL: f64 = 0.4;
/// After a failed snapshot or check, and between the snapshots of a project that often falls asleep.
const RETRY_INTERVAL: f64 = 0.2;
/// What remains of a lease that the home withdraws for lack of a newer recovery point.
const WITHDRAWAL_MARGIN: f64 = 0.2;
/// A standby's wait, which allows for a clock that runs faster than the home's.
const STANDBY_WAIT: f64 = 1.1;

/// A standby's wait for a sleeping project that is needed. It lets a daemon or Docker restart.
const SEALED_WAIT: Duration = Duration::from_secs(10);

/// Time in which a home that has crashed hears from all its peers again.
const REJOIN_TIME: Duration = Duration::from_secs(4);

/// What a node knows about a project and the cluster.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The project's setting. `None` if failover is off.
    pub lease: Option<Duration>,
    pub state: FailoverState,
    /// The project's volumes, and the components that move with them.
    pub volumes: BTreeSet<String>,
    pub components: BTreeSet<ComponentName>,
    /// The restore epochs of those volumes, and of the ones that the lease names.
    pub epochs: BTreeMap<String, u64>,
    /// The volumes in `epochs` whose current data is on this node.
    pub held: BTreeSet<String>,
    /// The volumes whose copy on this node counts as diverged, with the point that a failover restored.
    pub diverged: BTreeMap<String, String>,
    /// The images of the project's services.
    pub images: BTreeSet<String>,
    pub members: BTreeSet<NodeId>,
    /// The nodes that are up and can write to their disk, including this one, but not an unable home.
    pub live: BTreeSet<NodeId>,
    /// The live nodes that accept new work.
    pub eligible: BTreeSet<NodeId>,
    /// Whether this node is the home, but its container engine is down and nothing of the project runs.
    pub is_unable: bool,
    /// Whether this node is the home, and the project's volumes keep returning I/O errors.
    pub has_failed_disk: bool,
    /// Whether this node has yet to sync with a majority since it started.
    pub is_fenced: bool,
    /// Whether a use that would wake the project is waiting on any node.
    pub is_awaited: bool,
    /// Any further reason why the project must not fail over now, such as a release.
    pub obstacle: Option<String>,
    /// Whether live peers still store [`Failover::point`], and nothing has replaced it.
    pub is_point_stored: bool,
    /// Identifies the project's present sleep, during which nothing runs or asks to.
    pub sleep: Option<Wall>,
}

impl Facts {
    fn epochs_of(&self, volumes: &BTreeSet<String>) -> BTreeMap<String, u64> {
        let mut epochs = self.epochs.clone();
        epochs.retain(|volume, _| volumes.contains(volume));
        epochs
    }

    /// Why no node could take up `offer` now, however long it has waited.
    pub fn takeover_obstacle(&self, offer: &Offer) -> Option<&'static str> {
        let mut standbys = self.live.clone();
        standbys.remove(&offer.id.home);

        if !is_majority(&standbys, &offer.voters) {
            Some("the remaining nodes are no majority")
        } else if standbys.is_disjoint(&self.eligible) {
            Some(NO_ELIGIBLE_NODE)
        } else {
            None
        }
    }

    /// Whether the other nodes must treat the home `me` as lost (rule 6). With a failed disk the project
    /// may still do some of its work, so it is given up only to a standby.
    pub fn counts_as_lost(&self, me: NodeId) -> bool {
        let has_standby = self
            .own_offer(me)
            .is_some_and(|offer| self.takeover_obstacle(offer).is_none());
        let gives_way = self.has_failed_disk && !mutants::is(Mutant::FailedDiskWithdraws);
        self.is_unable || gives_way && has_standby && self.may_fail_over()
    }

    fn may_fail_over(&self) -> bool {
        self.lease.is_some() && self.obstacle.is_none()
    }

    /// The current offer, if `me` has made it, and it has a recovery point that no restore has voided.
    fn own_offer(&self, me: NodeId) -> Option<&Offer> {
        self.state.offer.as_ref().filter(|offer| {
            offer.id.home == me
                && offer.terms.offered().is_some()
                && offer.epochs == self.epochs_of(&self.volumes)
        })
    }
}

const NO_ELIGIBLE_NODE: &str = "all other nodes are cordoned, draining or without Docker";

/// A snapshot of all of a project's volumes that another node could restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPoint {
    pub id: String,
    /// No later than the instant of its content.
    pub taken: Mono,
    /// The volumes' restore epochs and [`Facts::sleep`] at that time.
    pub epochs: BTreeMap<String, u64>,
    pub sleep: Option<Wall>,
}

/// A node that was found to have room for the project, and these of its [`Facts::images`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standby {
    pub node: NodeId,
    pub images: BTreeSet<String>,
}

/// What the driver does next. After a failure, it polls again with new facts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Make this lease durable and effective, and call [`Failover::handle_enforced`].
    Enforce(Option<Lease>),
    /// Write this offer to the cluster state.
    Publish(Offer),
    /// Collect votes on these volumes for [`Failover::handle_votes`].
    Poll(BTreeSet<String>),
    /// Run the claim's rounds on this node, and change no data.
    Outbid(Claim),
    /// Have a node restore the offered point, after [`Failover::takeover_lease`] is enforced there.
    TakeOver(Claim),
    /// Record that this node's copy of a volume is merely stale, and has not diverged.
    MarkStale(String),
}

/// This process's latest offer.
#[derive(Debug)]
struct Published {
    offer: Offer,
    /// When the lease expires under a timed offer.
    expires: Option<Mono>,
    is_acknowledged: bool,
}

/// The state machine. Only its lease must survive a restart.
#[derive(Debug)]
pub struct Failover {
    me: NodeId,
    lease: Option<Lease>,
    published: Option<Published>,
    point: Option<RecoveryPoint>,
    /// Why there is no newer point.
    failure: Option<String>,
    last_snapshot: Option<Mono>,
    /// The result of the last check for a standby, and when it arrived.
    standby: Option<(Result<Standby, String>, Mono)>,
    /// Since when this standby has seen an offer without its home.
    waiting: Option<(OfferId, Mono)>,
    /// The nodes that this standby has asked to take up that offer.
    asked: BTreeSet<NodeId>,
    /// Since when this home could have replaced the offer of the previous process.
    rejoined: Option<Mono>,
}

impl Failover {
    /// `lease` is the one that was last enforced on this node.
    pub fn new(me: NodeId, lease: Option<Lease>) -> Self {
        Self {
            me,
            lease,
            published: None,
            point: None,
            failure: None,
            last_snapshot: None,
            standby: None,
            waiting: None,
            asked: BTreeSet::new(),
            rejoined: None,
        }
    }

    pub fn lease(&self) -> Option<&Lease> {
        self.lease.as_ref()
    }

    pub fn point(&self) -> Option<&RecoveryPoint> {
        self.point.as_ref()
    }

    /// Returns the next action, or `None` until the facts change or time passes.
    pub fn poll(&mut self, facts: &Facts, now: Now) -> Option<Action> {
        if facts.held.is_empty() {
            self.poll_standby(facts, now.mono)
        } else {
            self.waiting = None;
            self.poll_home(facts, now)
        }
    }

    pub fn handle_enforced(&mut self, lease: Option<Lease>) {
        self.lease = lease;
    }

    /// Handles the votes of the nodes that responded to [`Action::Poll`], including this one.
    pub fn handle_votes(&mut self, votes: &BTreeMap<NodeId, Vote>, facts: &Facts) {
        let Some(Published {
            offer,
            is_acknowledged,
            ..
        }) = &mut self.published
        else {
            return;
        };

        let agrees = |vote: &Vote| {
            vote.offer == Some(offer.id)
                && vote.has_epochs(&offer.epochs)
                && !is_contested(offer, vote.claim)
        };
        let agreeing = votes.iter().filter(|(_, vote)| agrees(vote));
        let agreeing = agreeing.map(|(node, _)| *node).collect();

        let mut voters = offer.voters.clone();
        if mutants::is(Mutant::LiveNodesVote) {
            voters.clone_from(&facts.live);
        }
        *is_acknowledged |= is_majority(&agreeing, &voters);
    }

    /// Whether the driver should take a snapshot now, and pass the result to [`Self::handle_snapshot`].
    pub fn poll_snapshot(&mut self, facts: &Facts, now: Mono) -> bool {
        let Ok(lease) = self.check_conditions(facts) else {
            return false;
        };
        let interval = match self.usable_point(facts) {
            Some(point) if point.is_unchanged(facts) => return false,
            Some(_) if facts.sleep.is_none() && self.failure.is_none() => SNAPSHOT_INTERVAL,
            Some(_) | None => RETRY_INTERVAL,
        };

        // The time of a wake stands in for that of a sealed point, however old its snapshot is.
        let last = self.last_snapshot.max(self.point().map(|it| it.taken));
        let is_due = last.is_none_or(|last| now.since(last) >= lease.mul_f64(interval));
        if is_due {
            self.last_snapshot = Some(now);
        }
        is_due
    }

    /// Takes a new recovery point, or the reason why none could be stored. The last one then stays on
    /// offer while it is recent enough, because what has failed may be the home itself.
    pub fn handle_snapshot(&mut self, result: Result<RecoveryPoint, String>, now: Mono) {
        match result {
            Ok(mut point) => {
                if mutants::is(Mutant::LeaseFromUpload) {
                    point.taken = now;
                }
                self.point = Some(point);
                self.failure = None;
            }
            Err(reason) => self.failure = Some(reason),
        }
    }

    /// Handles a failure of [`Action::Enforce`]. A home that cannot renew its lease then withdraws.
    pub fn handle_enforce_failed(&mut self, reason: String) {
        self.point = None;
        self.failure = Some(reason);
    }

    /// Returns a recovery point if the driver should now look for a node that could restore it, and
    /// pass the result to [`Self::handle_standby`]. Must not be called while it is looking.
    pub fn poll_standby_check(&self, facts: &Facts, now: Mono) -> Option<&str> {
        let lease = self.check_conditions(facts).ok()?;
        let point = self.usable_point(facts)?;

        let is_due = match &self.standby {
            Some((Ok(standby), at)) => !standby.still_fits(facts) || now.since(*at) >= lease,
            Some((Err(_), at)) => now.since(*at) >= lease.mul_f64(RETRY_INTERVAL),
            None => true,
        };
        is_due.then_some(&point.id)
    }

    /// Takes the node that could take the project over, or the reason why there is none.
    pub fn handle_standby(&mut self, result: Result<Standby, String>, now: Mono) {
        self.standby = Some((result, now));
    }

    /// Returns how long any restore must still wait, because the lost home may be running the project.
    /// `None` unless the home is lost and has an offer.
    pub fn poll_wait(&mut self, facts: &Facts, now: Mono) -> Option<Duration> {
        let waiting = self.waiting.take();
        let offer = facts.state.offer.as_ref()?;
        let (_, lease) = offer.terms.offered()?;
        if facts.epochs_of(&facts.volumes) != offer.epochs || facts.live.contains(&offer.id.home) {
            return None;
        }

        let mut since = match waiting {
            Some((id, since)) if id == offer.id => since,
            _ => now,
        };
        if mutants::is(Mutant::WaitNotRestarted) {
            since = waiting.map_or(now, |(_, since)| since);
        }
        self.waiting = Some((offer.id, since));

        // Without a use, a sleeping project waits like any other, or a reboot would move them all.
        let mut wait = match offer.terms {
            Terms::Sealed { .. } if facts.is_awaited => SEALED_WAIT,
            Terms::Sealed { .. } | Terms::Timed { .. } | Terms::Withdrawn(_) => {
                lease.mul_f64(STANDBY_WAIT)
            }
        };
        if mutants::is(Mutant::WaitTooShort) {
            wait = lease / 2;
        }
        Some(since.after(wait).since(now))
    }

    /// The nodes among which to plan an [`Action::TakeOver`]. If that is still due, the nodes that were
    /// asked before have failed, so the others get their turn first.
    pub fn takeover_candidates(&self, facts: &Facts) -> BTreeSet<NodeId> {
        let untried = &facts.eligible - &self.asked;
        if untried.is_empty() || mutants::is(Mutant::SameStandbyAgain) {
            facts.eligible.clone()
        } else {
            untried
        }
    }

    /// Takes the candidate that was asked, or `None` if none could restore the point.
    pub fn handle_takeover(&mut self, asked: Option<NodeId>) {
        if asked.is_none_or(|node| self.asked.contains(&node)) {
            self.asked.clear();
        }
        self.asked.extend(asked);
    }

    /// The lease that a node must enforce before it commits a restore from another node (rule 4).
    /// `None` if the restore is an operator's, and nothing else can take the volumes meanwhile.
    pub fn takeover_lease(facts: &Facts, claim: Option<&Claim>) -> Option<Lease> {
        if mutants::is(Mutant::StartsAtCommit) {
            return None;
        }

        // A claim may have passed its last round before failover was turned off.
        let voters = match claim {
            Some(claim) => &claim.voters,
            None => {
                let offer = facts.state.offer.as_ref()?;
                let has_rivals = facts.lease.is_some()
                    || offer.terms.offered().is_some()
                    || is_contested(offer, facts.state.claim);
                // A cluster that has lost most of the voters for good could never acknowledge an offer.
                (has_rivals && is_majority(&facts.members, &offer.voters))
                    .then_some(&offer.voters)?
            }
        };

        Some(Lease {
            expires: Mono(0),
            is_sealed: true,
            sealed_point: None,
            voters: voters.clone(),
            volumes: facts.volumes.clone(),
            components: facts.components.clone(),
        })
    }

    fn poll_standby(&mut self, facts: &Facts, now: Mono) -> Option<Action> {
        self.published = None;
        self.point = None;
        self.failure = None;
        self.last_snapshot = None;
        self.standby = None;

        // A former home ends its lease last, because that is the proof that its copy is unchanged.
        if let Some(lease) = &self.lease {
            for (volume, point) in &facts.diverged {
                let mut is_unchanged = lease.sealed_point.as_ref() == Some(point);
                if mutants::is(Mutant::AnyPointIsStale) {
                    is_unchanged = lease.is_sealed;
                }
                if is_unchanged {
                    return Some(Action::MarkStale(volume.clone()));
                }
            }
            return Some(Action::Enforce(None));
        }

        let Some(wait) = self.poll_wait(facts, now) else {
            self.asked.clear();
            return None;
        };
        let offer = facts.state.offer.as_ref()?;
        if !wait.is_zero() || facts.lease.is_none() || facts.takeover_obstacle(offer).is_some() {
            return None;
        }
        Some(Action::TakeOver(Claim {
            offer: Some(offer.clone()),
            epochs: offer.epochs.clone(),
            voters: offer.voters.clone(),
        }))
    }

    fn poll_home(&mut self, facts: &Facts, now: Now) -> Option<Action> {
        // Two nodes with a part of the data would replace each other's offers without end.
        if self.lease.is_none() && !facts.volumes.is_subset(&facts.held) {
            return None;
        }
        if facts.counts_as_lost(self.me) && facts.may_fail_over() {
            return None;
        }
        if self.keeps_inherited_offer(facts, now.mono) {
            return None;
        }

        // A stricter offer binds this node before it is published.
        self.handle_wake(facts, now.mono);
        let (terms, expires) = self.terms(facts, now.mono);
        debug_assert_eq!(expires.is_some(), matches!(terms, Terms::Timed { .. }));
        let stricter = self.stricter_lease(&terms, expires, facts);
        if stricter != self.lease {
            return Some(Action::Enforce(stricter));
        }

        // Rule 2: no point is on offer while the home is free.
        debug_assert!(terms.offered().is_none() || self.lease.is_some());
        let offer = self.offer(terms, facts, now.wall);
        let is_published = self.published.as_ref().is_some_and(|last| {
            facts.state.offer.as_ref() == Some(&last.offer)
                && (&last.offer.terms, last.expires) == (&offer.terms, expires)
                && (&last.offer.epochs, &last.offer.voters) == (&offer.epochs, &offer.voters)
        });
        if !is_published {
            self.published = Some(Published {
                offer: offer.clone(),
                expires,
                is_acknowledged: false,
            });
            return Some(Action::Publish(offer));
        }

        // Without a lease, a majority matters only as the condition for the next offer.
        if self.lease.is_none() && self.check_conditions(facts).is_err() {
            return None;
        }

        let volumes: BTreeSet<_> = offer.epochs.keys().cloned().collect();
        let is_acknowledged = self.is_acknowledged();
        if is_contested(&offer, facts.state.claim) && !is_acknowledged {
            if mutants::is(Mutant::NeverOutbids) {
                return None;
            }
            // Otherwise the other claim has won, and the rest of its rows is on the way.
            let claim = Claim {
                offer: None,
                epochs: offer.epochs,
                voters: offer.voters,
            };
            return volumes
                .is_subset(&facts.held)
                .then_some(Action::Outbid(claim));
        }

        if !is_acknowledged {
            return Some(Action::Poll(volumes));
        }

        let granted = self.granted_lease(&offer.terms, expires);
        (granted != self.lease).then_some(Action::Enforce(granted))
    }

    /// Whether to leave the offer of a process that has crashed in place (rule 7). Its lease still binds
    /// this node, so a project that has stopped waits for one snapshot.
    fn keeps_inherited_offer(&mut self, facts: &Facts, now: Mono) -> bool {
        let (None, Some(lease)) = (&self.published, &self.lease) else {
            return false;
        };
        let Some(offer) = facts.own_offer(self.me) else {
            return false;
        };
        let Some((point, duration)) = offer.terms.offered() else {
            return false;
        };

        let is_running = lease.allows_running(now);
        let is_expiring =
            is_running && lease.expires.since(now) < duration.mul_f64(WITHDRAWAL_MARGIN);
        let is_needed = facts.may_fail_over() && !mutants::is(Mutant::CrashWithdraws);
        if !is_needed
            || is_expiring
            || self.failure.is_some()
            || is_contested(offer, facts.state.claim)
        {
            return false;
        }
        if facts.is_fenced {
            return true;
        }

        // Nothing has run since a sealed point, so it is as good as a new snapshot.
        let is_current = matches!(offer.terms, Terms::Sealed { .. })
            && lease.sealed_point.as_deref() == Some(point);
        if self.point.is_none() && (is_current || mutants::is(Mutant::CrashRenewsPoint)) {
            self.point = Some(RecoveryPoint {
                id: point.to_owned(),
                taken: now,
                epochs: offer.epochs.clone(),
                sleep: facts.sleep,
            });
        }

        let waited = now.since(*self.rejoined.get_or_insert(now));
        if self.check_conditions(facts).is_err() {
            return waited < REJOIN_TIME;
        }
        let is_pending = self.point.is_none() || self.standby.is_none();
        is_pending && (is_running || waited < duration.mul_f64(SNAPSHOT_INTERVAL))
    }

    fn is_acknowledged(&self) -> bool {
        if mutants::is(Mutant::RenewsWithoutMajority) {
            return true;
        }
        self.published.as_ref().is_some_and(|it| it.is_acknowledged)
    }

    /// Nothing has run since a sealed point, so the loss counts from the wake.
    fn handle_wake(&mut self, facts: &Facts, now: Mono) {
        let offered = self.published.as_ref().map(|last| &last.offer.terms);
        if let Some(Terms::Sealed { point: sealed, .. }) = offered
            && let Some(point) = &mut self.point
            && point.id == *sealed
            && point.sleep.is_some()
            && !point.is_unchanged(facts)
        {
            point.taken = now;
            point.sleep = None;
        }
    }

    /// Returns the duration of the lease, or why no recovery point could be offered (rule 6).
    fn check_conditions(&self, facts: &Facts) -> Result<Duration, String> {
        let lease = facts.lease.ok_or("it is turned off")?;
        if let Some(obstacle) = &facts.obstacle {
            return Err(obstacle.clone());
        }
        if facts.is_fenced {
            return Err("its node has not synced with a majority".to_owned());
        }
        if facts.is_unable {
            return Err("Docker is down on its node".to_owned());
        }
        if facts.has_failed_disk {
            return Err("the disk of its volumes returns I/O errors".to_owned());
        }
        if facts.volumes.is_empty() || !facts.volumes.is_subset(&facts.held) {
            return Err("its data is not on one node".to_owned());
        }
        if facts.members.len() < NODES_MIN {
            return Err("the cluster has fewer than three nodes".to_owned());
        }
        if mutants::is(Mutant::OffersWithoutStandbys) {
            return Ok(lease);
        }

        let mut others = facts.live.clone();
        others.remove(&self.me);
        if !is_majority(&others, &facts.members) {
            return Err("losing its node would leave no majority".to_owned());
        }
        if others.is_disjoint(&facts.eligible) {
            return Err(NO_ELIGIBLE_NODE.to_owned());
        }
        Ok(lease)
    }

    fn usable_point(&self, facts: &Facts) -> Option<&RecoveryPoint> {
        let epochs = facts.epochs_of(&facts.volumes);
        self.point()
            .filter(|point| facts.is_point_stored && point.epochs == epochs)
    }

    fn check_standby(&self, facts: &Facts) -> Result<(), String> {
        match &self.standby {
            Some((Ok(standby), _)) if standby.still_fits(facts) => Ok(()),
            Some((Err(reason), _)) => Err(reason.clone()),
            Some((Ok(_), _)) | None => {
                Err("it is waiting for another node to get its images".to_owned())
            }
        }
    }

    /// What to offer now, and when the lease expires if the offer is timed.
    fn terms(&self, facts: &Facts, now: Mono) -> (Terms, Option<Mono>) {
        self.try_terms(facts, now)
            .unwrap_or_else(|reason| (Terms::Withdrawn(reason), None))
    }

    fn try_terms(&self, facts: &Facts, now: Mono) -> Result<(Terms, Option<Mono>), String> {
        let lease = self.check_conditions(facts)?;
        let failure_or = |reason| self.failure.as_deref().unwrap_or(reason).to_owned();
        let Some(usable) = self.usable_point(facts) else {
            return Err(failure_or("it is waiting for a snapshot"));
        };
        self.check_standby(facts)?;

        let may_offer = match &self.lease {
            Some(held) => (&held.voters, &held.volumes) == (&facts.members, &facts.volumes),
            // A home that cannot get a majority now could not withdraw either.
            None => self.is_acknowledged(),
        };
        if !may_offer {
            return Err("it is waiting for a majority of the nodes".to_owned());
        }

        let point = usable.id.clone();
        if usable.is_unchanged(facts) {
            return Ok((Terms::Sealed { point, lease }, None));
        }

        let expires = usable.taken.after(lease);
        if mutants::is(Mutant::NeverWithdraws) {
            return Ok((Terms::Timed { point, lease }, Some(expires)));
        }
        if expires.since(now) < lease.mul_f64(WITHDRAWAL_MARGIN) {
            return Err(failure_or("its snapshots take too long"));
        }
        Ok((Terms::Timed { point, lease }, Some(expires)))
    }

    /// The lease that must be in force before `terms` are published.
    fn stricter_lease(&self, terms: &Terms, expires: Option<Mono>, facts: &Facts) -> Option<Lease> {
        let new = terms.offered().map(|_| Lease {
            expires: expires.unwrap_or_default(),
            is_sealed: false,
            sealed_point: None,
            voters: facts.members.clone(),
            volumes: facts.volumes.clone(),
            components: BTreeSet::new(),
        });
        let mut lease = self.lease.clone().or(new)?;
        lease.components.extend(facts.components.iter().cloned());

        if mutants::is(Mutant::SealedButFree) {
            return Some(lease);
        }
        lease.is_sealed |= matches!(terms, Terms::Sealed { .. });
        lease.expires = lease.expires.min(expires.unwrap_or(lease.expires));
        Some(lease)
    }

    /// The lease once a majority has acknowledged `terms`.
    fn granted_lease(&self, terms: &Terms, expires: Option<Mono>) -> Option<Lease> {
        let (point, _) = terms.offered()?;
        let mut lease = self.lease.clone()?;
        if let Some(expires) = expires {
            lease.expires = expires;
            lease.is_sealed = false;
            lease.sealed_point = None;
        } else {
            lease.sealed_point = Some(point.to_owned());
        }
        Some(lease)
    }

    fn offer(&self, terms: Terms, facts: &Facts, now: Wall) -> Offer {
        let last = facts.state.offer.as_ref();
        let since = match last {
            Some(last) if last.terms.offered().is_some() == terms.offered().is_some() => last.since,
            _ => now,
        };
        let (voters, volumes) = match &self.lease {
            Some(lease) => (&lease.voters, &lease.volumes),
            None => (&facts.members, &facts.volumes),
        };

        Offer {
            id: OfferId {
                number: last.map_or(0, |last| last.id.number).saturating_add(1),
                home: self.me,
            },
            terms,
            epochs: facts.epochs_of(volumes),
            voters: voters.clone(),
            since,
        }
    }
}

impl RecoveryPoint {
    /// Whether the project has slept ever since.
    fn is_unchanged(&self, facts: &Facts) -> bool {
        if mutants::is(Mutant::SealedAfterWake) {
            return facts.sleep.is_some();
        }
        self.sleep.is_some() && self.sleep == facts.sleep
    }
}

impl Standby {
    fn still_fits(&self, facts: &Facts) -> bool {
        facts.eligible.contains(&self.node) && self.images == facts.images
    }
}

/// Whether the claim with this epoch could still take a volume of `offer`.
fn is_contested(offer: &Offer, claim: u64) -> bool {
    if mutants::is(Mutant::ClaimsIgnored) {
        return false;
    }
    offer.epochs.values().any(|epoch| claim > *epoch)
}
