//! What the home offers, and when. `simulations/failover/` checks the protocol as a whole.

use super::*;
use crate::volume_restore::Epochs;

const LEASE: Duration = Duration::from_secs(60);
const HOME: NodeId = NodeId(1);
const STANDBY: NodeId = NodeId(2);

/// The home of a project on three nodes, whose peers acknowledge everything.
struct Home {
    machine: Failover,
    facts: Facts,
    now: Now,
    snapshots: u32,
    checks: u32,
    snapshot_error: Option<String>,
    standby_error: Option<String>,
}

impl Home {
    fn ready(sleep: Option<Wall>) -> Self {
        let nodes = BTreeSet::from([1, 2, 3].map(NodeId));
        let volumes = BTreeSet::from(["data".to_owned()]);
        let mut home = Self {
            machine: Failover::new(HOME, None),
            facts: Facts {
                lease: Some(LEASE),
                epochs: [("data".to_owned(), 0)].into(),
                held: volumes.clone(),
                volumes,
                members: nodes.clone(),
                live: nodes.clone(),
                eligible: nodes,
                is_point_stored: true,
                sleep,
                ..Facts::default()
            },
            now: Now {
                mono: Mono(1),
                wall: Wall(1),
            },
            snapshots: 0,
            checks: 0,
            snapshot_error: None,
            standby_error: None,
        };
        home.run_for(1);
        assert!(home.terms().offered().is_some());
        home
    }

    fn terms(&self) -> Terms {
        self.facts.state.offer.clone().expect("an offer").terms
    }

    fn run_for(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.now.mono = self.now.mono.after(Duration::from_secs(1));
            self.take_snapshot();
            self.check_standby();
            while let Some(action) = self.machine.poll(&self.facts, self.now) {
                self.execute(action);
            }
        }
    }

    fn take_snapshot(&mut self) {
        if self.machine.poll_snapshot(&self.facts, self.now.mono) {
            self.snapshots += 1;
            let point = RecoveryPoint {
                id: format!("point-{}", self.snapshots),
                taken: self.now.mono,
                epochs: self.facts.epochs.clone(),
                sleep: self.facts.sleep,
            };
            let result = self.snapshot_error.clone().map_or(Ok(point), Err);
            self.machine.handle_snapshot(result, self.now.mono);
        }
    }

    fn check_standby(&mut self) {
        let now = self.now.mono;
        if self.machine.poll_standby_check(&self.facts, now).is_some() {
            self.checks += 1;
            let standby = Standby {
                node: STANDBY,
                images: self.facts.images.clone(),
            };
            let result = self.standby_error.clone().map_or(Ok(standby), Err);
            self.machine.handle_standby(result, now);
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Enforce(lease) => self.machine.handle_enforced(lease),
            Action::Publish(offer) => self.facts.state.offer = Some(offer),
            Action::Poll(_) => {
                let vote = Vote {
                    offer: self.facts.state.offer_id(),
                    claim: 0,
                    epochs: [("data".to_owned(), Epochs::default())].into(),
                };
                let votes = self.facts.live.iter().map(|node| (*node, vote.clone()));
                self.machine.handle_votes(&votes.collect(), &self.facts);
            }
            Action::Outbid(_) | Action::TakeOver(_) | Action::MarkStale(_) => panic!("{action:?}"),
        }
    }

    /// What the home does first when it learns that a failover has restored `point` elsewhere.
    fn meet_takeover(&mut self, point: &str) -> Option<Action> {
        self.facts.held.clear();
        self.facts.diverged = [("data".to_owned(), point.to_owned())].into();
        self.machine.poll(&self.facts, self.now)
    }
}

#[test]
fn a_sleeping_project_is_checked_once_per_lease_without_a_snapshot() {
    let mut home = Home::ready(Some(Wall(1)));
    home.run_for(3 * 60);
    assert_eq!((home.snapshots, home.checks), (1, 4));

    home.standby_error = Some("no image".to_owned());
    home.run_for(60);
    assert_eq!(home.terms(), Terms::Withdrawn("no image".to_owned()));

    home.standby_error = None;
    home.run_for(12);
    assert!(matches!(home.terms(), Terms::Sealed { .. }));
    assert_eq!(home.snapshots, 1);
}

#[test]
fn a_new_image_or_a_cordon_voids_the_last_check_at_once() {
    let changes: [fn(&mut Facts); 2] = [
        |facts| _ = facts.images.insert("app:2".to_owned()),
        |facts| _ = facts.eligible.remove(&STANDBY),
    ];
    for change in changes {
        let mut home = Home::ready(None);
        home.standby_error = Some("no image".to_owned());
        change(&mut home.facts);
        home.run_for(1);
        assert_eq!(home.terms(), Terms::Withdrawn("no image".to_owned()));
    }
}

#[test]
fn failing_snapshots_free_a_home_before_its_lease_ends() {
    let mut home = Home::ready(None);
    home.snapshot_error = Some("Docker is down".to_owned());
    home.run_for(50);
    assert_eq!(home.terms(), Terms::Withdrawn("Docker is down".to_owned()));
    assert_eq!(home.machine.lease(), None);

    // The others may have been told not to wait for a takeover.
    home.facts.is_unable = true;
    home.snapshot_error = None;
    home.run_for(120);
    assert_eq!(home.terms().offered(), None);
}

#[test]
fn an_unable_home_keeps_its_offer_and_lets_its_lease_run_out() {
    let mut home = Home::ready(None);
    let offer = home.facts.state.offer.clone();

    // A snapshot can fail while Docker is still stopping the containers.
    home.snapshot_error = Some("Docker is down".to_owned());
    home.run_for(30);
    home.facts.is_unable = true;
    home.run_for(90);

    assert_eq!(home.facts.state.offer, offer);
    let lease = home.machine.lease().expect("a lease");
    assert!(!lease.allows_running(home.now.mono));
}

#[test]
fn an_old_copy_is_stale_only_if_its_sealed_point_was_restored_and_nothing_ran() {
    let stale = Some(Action::MarkStale("data".to_owned()));
    let asleep = || Home::ready(Some(Wall(1)));
    assert_eq!(asleep().meet_takeover("point-1"), stale);
    assert_ne!(asleep().meet_takeover("point-0"), stale);

    // A wake offers the same point again.
    let mut woken = asleep();
    woken.facts.sleep = None;
    woken.run_for(1);
    assert_eq!(woken.terms().offered(), Some(("point-1", LEASE)));
    assert_ne!(woken.meet_takeover("point-1"), stale);

    let mut unfenced = asleep();
    unfenced.machine.handle_enforced(None);
    assert_ne!(unfenced.meet_takeover("point-1"), stale);
}

#[test]
fn a_home_with_a_failed_disk_gives_up_only_while_a_standby_can_take_over() {
    let mut home = Home::ready(None);
    let offer = home.facts.state.offer.clone();
    home.facts.has_failed_disk = true;
    home.run_for(55);
    assert!(home.facts.counts_as_lost(HOME));
    assert_eq!(home.facts.state.offer, offer);

    home.facts.eligible = [HOME].into();
    home.run_for(1);
    assert!(!home.facts.counts_as_lost(HOME));
    assert_eq!((home.terms().offered(), home.machine.lease()), (None, None));
}

/// Restarts the daemon with its host, which ends the time of a lease.
fn reboot(home: &mut Home) {
    let mut lease = home.machine.lease().cloned().expect("a lease");
    lease.expires = Mono(0);
    home.machine = Failover::new(HOME, Some(lease));
}

#[test]
fn a_home_that_has_crashed_keeps_its_offer_for_one_snapshot_at_most() {
    let mut home = Home::ready(None);
    let offer = home.facts.state.offer.clone();
    reboot(&mut home);
    home.facts.is_fenced = true;
    home.run_for(100);
    assert_eq!(home.facts.state.offer, offer);

    home.facts.is_fenced = false;
    assert_eq!(home.machine.poll(&home.facts, home.now), None);
    home.now.mono = home.now.mono.after(LEASE.mul_f64(SNAPSHOT_INTERVAL));
    let action = home.machine.poll(&home.facts, home.now);
    assert!(matches!(action, Some(Action::Publish(it)) if it.terms.offered().is_none()));
}

#[test]
fn a_sealed_point_is_offered_again_after_a_crash() {
    let mut home = Home::ready(Some(Wall(1)));
    reboot(&mut home);
    home.facts.sleep = None;
    assert_eq!(home.machine.poll(&home.facts, home.now), None);
    home.run_for(1);

    assert_eq!(home.terms().offered(), Some(("point-1", LEASE)));
    let lease = home.machine.lease().expect("a lease");
    assert!(lease.allows_running(home.now.mono));
}

#[test]
fn each_standby_gets_its_turn_at_a_takeover_that_keeps_failing() {
    let facts = Facts {
        eligible: [2, 3].map(NodeId).into(),
        ..Facts::default()
    };
    let mut machine = Failover::new(STANDBY, None);
    let asked = [(); 5].map(|()| {
        let best = machine.takeover_candidates(&facts).pop_first();
        machine.handle_takeover(best);
        best.expect("a node").0
    });
    assert_eq!(asked, [2, 3, 2, 3, 2]);
}
