//! How a request finds an instance: which peer is asked next, when the request waits on the node
//! where it arrived, and when it fails.
//!
//! The proxy and the simulations carry out each [`Step`] and report the result. A request first returns
//! to the instance that its client had before. A request that a peer forwarded gets an instance of this
//! node or none. A call of another component waits where a request from outside would be refused: its
//! caller is a program, which would take the refusal for a broken database.

use std::time::Duration;

use crate::base::id::{InstanceId, NodeId};
use crate::base::time::Backoff;
use crate::model::Component;
use crate::model::failure::{Failure, Phase};
use crate::placement::forwarding::Destination;

/// The most peers that are asked to take one request; then it waits on this node. Each one costs a
/// round trip, and peers further down the ranking are no better.
const PEERS_MAX: u8 = 3;

/// How often a request begins again because this node cannot run the component and its peers did not
/// take it. With the pauses that is longer than nodes need to learn that an instance has stopped: until
/// then, each peer believes that another one has it.
const ROUNDS_MAX: u8 = 10;

/// The pauses of a call whose callee can run nowhere: thousands may wait, for minutes.
const CALL_PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// A call outlasts failed starts of its callee while the next start is so near. After a few failures in
/// a row it is later, and the callee is taken for broken.
const NEXT_START_MAX: Duration = Duration::from_secs(2);

/// The request waits on this node, and admission may send it to another one.
const WAITS: Step = Step::Wait {
    must_not_forward: false,
    waits_for_memory: false,
};

/// What to do with a request that finds no free permit on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Ask this peer to take it.
    Forward(NodeId),
    /// Wait for a permit on this node.
    Wait {
        /// Peers were asked in vain, so it waits until it is served.
        must_not_forward: bool,
        /// No node has memory for another instance, so it waits until one has.
        waits_for_memory: bool,
    },
    /// Wait a moment and begin again: by then, other nodes may have room.
    Pause,
    Fail(Failure),
}

/// Why a peer did not take a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotTaken {
    /// It believes that other nodes have the instances. That changes within moments.
    Elsewhere,
    /// It cannot run the component, or cannot start an instance.
    Refused,
    /// It could not be reached, or the connection to it was lost.
    Unreachable,
    /// Its starts of the component keep failing.
    Failing,
}

impl NotTaken {
    /// For a failure of a peer after which the request [`may_go_elsewhere`].
    pub fn of(failure: &Failure) -> Self {
        if matches!(failure, Failure::NotStarted { .. }) && !is_passing(failure) {
            Self::Failing
        } else {
            Self::Refused
        }
    }
}

/// What a call of another component has beside a request.
#[derive(Debug, Clone, Copy)]
struct Call {
    /// The only node that can run the callee.
    home: Option<NodeId>,
    /// How often it has begun again instead of failing.
    rounds: u32,
}

/// Which instances may get a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Those of all nodes: the request arrived on this node.
    Cluster,
    /// Those of this node: a peer forwarded the request.
    Node,
    /// Only the instance that the request names, on whatever node.
    Instance,
}

/// The state of one request on one node. The default is that of a new client's request.
#[derive(Debug, Clone)]
pub struct Dispatch {
    scope: Scope,
    /// The instance that the client had before, until it was tried.
    instance: Option<InstanceId>,
    /// Nodes that did not take it.
    tried: Vec<NodeId>,
    /// How many more peers may be asked.
    peers_left: u8,
    /// Admission sent it to other nodes, and none of them has refused it since.
    is_redirected: bool,
    /// A peer that should have taken it was unreachable: admission must not send it there again.
    peer_unreachable: bool,
    /// A peer has pointed to other nodes, so the component runs somewhere.
    runs_elsewhere: bool,
    must_pause: bool,
    waits_for_memory: bool,
    /// How many more times it may begin again.
    rounds_left: u8,
    /// Why it got no permit on this node.
    failure: Option<Failure>,
    /// Set while a call waits for its callee to come back.
    call: Option<Call>,
}

impl Default for Dispatch {
    fn default() -> Self {
        Self {
            scope: Scope::Cluster,
            instance: None,
            tried: Vec::new(),
            peers_left: PEERS_MAX,
            is_redirected: false,
            peer_unreachable: false,
            runs_elsewhere: false,
            must_pause: false,
            waits_for_memory: false,
            rounds_left: ROUNDS_MAX,
            failure: None,
            call: None,
        }
    }
}

impl Dispatch {
    /// `instance` is the one that the client had before.
    pub fn new(scope: Scope, instance: Option<InstanceId>) -> Self {
        Self {
            scope,
            instance,
            ..Self::default()
        }
    }

    /// For a call of another component, or a TCP connection. It waits while its callee has no node, until
    /// [`Self::stop_waiting`].
    pub fn call(callee: &Component) -> Self {
        let home = callee.home.as_ref().map(|home| home.node);
        Self {
            call: Some(Call { home, rounds: 0 }),
            ..Self::default()
        }
    }

    /// The same for a client that had this instance before.
    #[must_use]
    pub fn returning_to(self, instance: Option<InstanceId>) -> Self {
        Self { instance, ..self }
    }

    /// The deadline has passed: from now on a call fails as a request does.
    pub fn stop_waiting(&mut self) {
        self.call = None;
    }

    /// The length of a [`Step::Pause`], if a call waits for its callee to come back.
    pub fn long_pause(&self, random: impl FnOnce() -> u64) -> Option<Duration> {
        let call = self.call.filter(|call| call.rounds > 0)?;
        Some(CALL_PAUSES.pause(call.rounds, random()))
    }

    /// Lets a call begin again after a pause. False if the failure is final.
    fn outlasts(&mut self, failure: &Failure) -> bool {
        let Some(call) = self.call.as_mut().filter(|_| is_passing(failure)) else {
            return false;
        };
        call.rounds += 1;
        self.begin_again();
        // The node that was away may be back.
        self.peer_unreachable = false;
        true
    }

    /// The instance that the request returns to. While there is one, the request takes no permit of
    /// another instance, names this one to admission and to a peer, and gets its steps from
    /// [`Self::next_return`].
    pub fn instance(&self) -> Option<&InstanceId> {
        self.instance.as_ref()
    }

    /// Whether no instance in the scope will get the request. Never true for [`Scope::Cluster`].
    pub fn is_exhausted(&self) -> bool {
        match self.scope {
            Scope::Cluster => false,
            Scope::Node => self.is_redirected,
            Scope::Instance => self.instance.is_none(),
        }
    }

    /// The next step towards [`Self::instance`], which runs on `host`; `me` is this node. `None` if the
    /// instance is gone: the request then begins again like that of a new client.
    pub fn next_return(&mut self, me: Option<NodeId>, host: Option<NodeId>) -> Option<Step> {
        if self.scope == Scope::Node || (host.is_some() && host == me) {
            return Some(WAITS);
        }
        self.instance.take_if(|_| host.is_none());
        host.map(Step::Forward)
    }

    /// The next step. `destination` chooses a node as [`super::forwarding::choose`] does, from the
    /// nodes that were tried and whether admission sent the request to other nodes.
    pub fn next(&mut self, destination: impl FnOnce(&[NodeId], bool) -> Destination) -> Step {
        if self.scope == Scope::Node {
            return Step::Wait {
                // An instance may have had it, and the peer would not count that attempt.
                must_not_forward: self.peers_left == 0,
                waits_for_memory: false,
            };
        }
        if std::mem::take(&mut self.must_pause) {
            return Step::Pause;
        }
        // A first start on another node would probably fail as well.
        let needs_running = self.failure.as_ref().is_some_and(is_never_ready);
        let node = match destination(&self.tried, self.is_redirected) {
            Destination::Node(node) => Some(node),
            Destination::First(node) if !needs_running => Some(node),
            Destination::First(_) | Destination::Local => None,
        };
        // A node that is about to be upgraded gets no requests, but its own last requests may need this
        // call.
        let home = self.call.and_then(|call| call.home);
        let home = home.filter(|home| self.failure.is_some() && !self.tried.contains(home));
        if let Some(node) = node.or(home).filter(|_| self.peers_left > 0) {
            self.peers_left -= 1;
            self.tried.push(node);
            return Step::Forward(node);
        }
        match self.failure.take() {
            Some(Failure::NoRoom { .. }) => {
                *self = Self {
                    peer_unreachable: self.peer_unreachable,
                    waits_for_memory: true,
                    call: self.call,
                    rounds_left: self.rounds_left,
                    ..Self::default()
                };
            }
            // That this node cannot start the component says nothing about the others.
            Some(_) if self.runs_elsewhere && self.rounds_left > 0 => {
                self.rounds_left -= 1;
                self.begin_again();
                self.must_pause = false;
                return Step::Pause;
            }
            Some(failure) if self.outlasts(&failure) => {
                self.must_pause = false;
                return Step::Pause;
            }
            Some(failure) => return Step::Fail(failure),
            None => {}
        }
        Step::Wait {
            must_not_forward: self.must_not_forward() && !self.waits_for_memory,
            waits_for_memory: self.waits_for_memory,
        }
    }

    fn must_not_forward(&self) -> bool {
        self.is_redirected || self.peers_left == 0 || self.peer_unreachable
    }

    /// The peer did not take the request.
    pub fn peer_failed(&mut self, why: NotTaken) {
        if self.instance.take().is_some() {
            return;
        }
        self.is_redirected = false;
        self.peer_unreachable |= why == NotTaken::Unreachable;
        self.runs_elsewhere |= why == NotTaken::Elsewhere;
        self.call.take_if(|_| why == NotTaken::Failing);
    }

    /// Admission sent the waiting request to other nodes: one of them has room, or no instance may
    /// start on this one.
    pub fn redirected(&mut self) {
        if self.instance.take().is_some() && self.scope != Scope::Node {
            return;
        }
        // The nodes that had no memory a moment ago are not asked again at once.
        if (self.must_not_forward() || self.waits_for_memory) && self.scope != Scope::Node {
            self.begin_again();
        } else {
            self.is_redirected = true;
        }
    }

    fn begin_again(&mut self) {
        *self = Self {
            peer_unreachable: self.peer_unreachable,
            must_pause: true,
            call: self.call,
            rounds_left: self.rounds_left,
            ..Self::default()
        };
    }

    /// Admission refused the request on node `me`, this one.
    ///
    /// # Errors
    /// The failure, unless a peer may have what this node lacks: memory, the image, a working
    /// runtime or an instance.
    pub fn refused(&mut self, me: Option<NodeId>, failure: Failure) -> Result<(), Failure> {
        let may_fit_elsewhere = matches!(
            failure,
            Failure::NoRoom { .. }
                | Failure::Nowhere { .. }
                | Failure::NotStarted {
                    phase: Phase::Pull | Phase::Start | Phase::Ready,
                    ..
                }
        );
        // One that waited for memory in vain has no time left, or needs more than there is.
        let was_in_vain = self.waits_for_memory
            && (matches!(failure, Failure::NoRoom { .. }) || self.rounds_left == 0);
        let is_bound = self.scope == Scope::Node || self.instance.is_some();
        if !may_fit_elsewhere || was_in_vain || is_bound {
            return self.outlasts(&failure).then_some(()).ok_or(failure);
        }
        let were_peers_asked = self.peers_left < PEERS_MAX;
        let is_nowhere = were_peers_asked && matches!(failure, Failure::Nowhere { .. });
        // The other nodes were full a moment ago.
        if (is_nowhere || self.waits_for_memory) && self.rounds_left > 0 {
            self.rounds_left -= 1;
            self.begin_again();
            return Ok(());
        }
        self.tried.extend(me);
        self.failure = Some(failure);
        Ok(())
    }

    /// An instance of this node failed with the request. If it may have got the request, that stays on
    /// this node: a request that crashes its handler must not crash those of other nodes. The
    /// return to the client's instance does not count.
    pub fn instance_failed(&mut self, is_sent: bool) {
        self.failure = None;
        if self.instance.take().is_none() && is_sent {
            self.peers_left = 0;
        }
    }
}

/// Whether a failure may be over in a while, and no instance has got the event.
fn is_passing(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::Nowhere { .. } | Failure::Draining | Failure::QueueFull { .. }
    ) || matches!(failure, Failure::NotStarted { retry_after, .. } if *retry_after <= NEXT_START_MAX)
}

/// Whether an instance was started and did not become ready.
fn is_never_ready(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::NotStarted {
            phase: Phase::Ready,
            ..
        }
    )
}

/// Whether a peer's failure means that no instance got the request and another node may do better.
/// Not so for a full queue: the component has as many instances as it may have.
pub fn may_go_elsewhere(failure: &Failure) -> bool {
    match failure {
        Failure::Draining
        | Failure::NotStarted { .. }
        | Failure::NoComponent(_)
        | Failure::Stopped(_)
        | Failure::NoRoom { .. }
        | Failure::Nowhere { .. } => true,
        Failure::NoRoute
        | Failure::QueueFull { .. }
        | Failure::Deadline { .. }
        | Failure::Upstream { .. }
        | Failure::NodeLost { .. }
        | Failure::BodyTooLarge { .. }
        | Failure::BrokenBody(_)
        | Failure::Ended(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAITS_HERE: Step = Step::Wait {
        must_not_forward: true,
        waits_for_memory: false,
    };

    /// The next step if these nodes could take the request, the first ones rather than the others.
    fn next(dispatch: &mut Dispatch, nodes: &[u64]) -> Step {
        dispatch.next(|tried, _| {
            let nodes = nodes.iter().map(|&node| NodeId(node));
            let node = nodes.into_iter().find(|node| !tried.contains(node));
            node.map_or(Destination::Local, Destination::Node)
        })
    }

    fn not_started(phase: Phase) -> Failure {
        Failure::NotStarted {
            component: "api".parse().expect("a name"),
            phase,
            reason: String::new(),
            log: Vec::new(),
            retry_after: Duration::ZERO,
        }
    }

    const ME: Option<NodeId> = Some(NodeId(1));

    fn returning(scope: Scope) -> Dispatch {
        let instance = InstanceId::new(&"api".parse().expect("a name"), 7);
        Dispatch::new(scope, Some(instance))
    }

    #[test]
    fn a_forwarded_request_is_not_forwarded_again_after_an_instance_has_died_with_it() {
        let mut dispatch = Dispatch::new(Scope::Node, None);
        dispatch.instance_failed(true);
        let step = dispatch.next(|_, _| Destination::Node(NodeId(2)));
        assert!(matches!(
            step,
            Step::Wait {
                must_not_forward: true,
                ..
            }
        ));
        dispatch.redirected();
        assert!(dispatch.is_exhausted());
    }

    #[test]
    fn a_call_asks_the_home_of_its_callee_again_and_again_until_starts_fail_there() {
        let name = "db".parse().expect("a name");
        let mut db = Component::parse(&name, &serde_json::json!({"image": "db"})).expect("valid");
        let home = serde_json::json!({"node": NodeId(7), "name": "n7"});
        db.home = Some(serde_json::from_value(home).expect("a home"));
        let nowhere = Failure::Nowhere {
            component: name,
            reason: String::new(),
        };
        let mut dispatch = Dispatch::call(&db);
        let mut round = |why| {
            assert_eq!(dispatch.next(|_, _| Destination::Local), WAITS);
            let refused = dispatch.refused(Some(NodeId(1)), nowhere.clone());
            assert_eq!(refused, Ok(()));
            let step = dispatch.next(|_, _| Destination::Local);
            assert_eq!(step, Step::Forward(NodeId(7)));
            dispatch.peer_failed(why);
            dispatch.next(|_, _| Destination::Local)
        };
        for _ in 0..100 {
            assert_eq!(round(NotTaken::Unreachable), Step::Pause);
        }
        assert_eq!(round(NotTaken::Failing), Step::Fail(nowhere.clone()));
    }

    #[test]
    fn a_request_first_returns_to_the_instance_of_its_client_unless_that_is_gone() {
        for (host, expected) in [
            (ME, Some(WAITS)),
            (Some(NodeId(2)), Some(Step::Forward(NodeId(2)))),
            (None, None),
        ] {
            let mut dispatch = returning(Scope::Cluster);
            assert_eq!(dispatch.next_return(ME, host), expected);
            assert_eq!(dispatch.instance().is_some(), host.is_some());
        }
    }

    #[test]
    fn after_a_failed_return_a_request_is_like_a_new_one_unless_it_wants_no_other_instance() {
        let setbacks: [fn(&mut Dispatch); 3] = [
            |dispatch| dispatch.peer_failed(NotTaken::Unreachable),
            |dispatch| dispatch.instance_failed(true),
            Dispatch::redirected,
        ];
        for setback in setbacks {
            let (mut any, mut only) = (returning(Scope::Cluster), returning(Scope::Instance));
            setback(&mut any);
            assert_eq!((any.instance(), any.is_exhausted()), (None, false));
            assert_eq!(next(&mut any, &[]), WAITS);
            assert!(!only.is_exhausted());
            setback(&mut only);
            assert!(only.is_exhausted());
        }
    }

    #[test]
    fn a_request_that_a_peer_forwarded_is_not_forwarded_again() {
        let mut dispatch = returning(Scope::Node);
        assert_eq!(dispatch.next_return(ME, Some(NodeId(2))), Some(WAITS));
        dispatch.instance_failed(false);
        assert_eq!(next(&mut dispatch, &[2]), WAITS);
        let failure = not_started(Phase::Start);
        assert_eq!(dispatch.refused(ME, failure.clone()), Err(failure));
        assert!(!dispatch.is_exhausted());
        dispatch.redirected();
        assert!(dispatch.is_exhausted());
    }

    #[test]
    fn a_failed_start_on_this_node_is_not_the_answer_while_the_component_runs_on_others() {
        let failure = not_started(Phase::Start);
        for (why, expected) in [
            (NotTaken::Elsewhere, Step::Pause),
            (NotTaken::Refused, Step::Fail(failure.clone())),
        ] {
            let mut dispatch = Dispatch::default();
            assert_eq!(dispatch.refused(ME, failure.clone()), Ok(()));
            assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
            dispatch.peer_failed(why);
            assert_eq!(next(&mut dispatch, &[2]), expected);
        }
    }

    #[test]
    fn three_peers_are_asked_at_most_and_then_the_request_waits_until_it_is_served() {
        let mut dispatch = Dispatch::default();
        for node in 2..5 {
            assert_eq!(
                next(&mut dispatch, &[2, 3, 4, 5]),
                Step::Forward(NodeId(node))
            );
            dispatch.peer_failed(NotTaken::Refused);
        }
        assert_eq!(next(&mut dispatch, &[2, 3, 4, 5]), WAITS_HERE);
    }

    #[test]
    fn after_a_refusal_admission_may_send_the_request_to_others_but_not_to_an_unreachable_peer() {
        for (is_refused, expected) in [(true, WAITS), (false, WAITS_HERE)] {
            let mut dispatch = Dispatch::default();
            assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
            dispatch.peer_failed(if is_refused {
                NotTaken::Refused
            } else {
                NotTaken::Unreachable
            });
            assert_eq!(next(&mut dispatch, &[2]), expected);
        }
    }

    #[test]
    fn a_redirected_request_waits_until_it_is_served_if_no_peer_is_left() {
        let mut dispatch = Dispatch::default();
        assert_eq!(next(&mut dispatch, &[]), WAITS);
        dispatch.redirected();
        let step = dispatch.next(|_, is_redirected| {
            assert!(is_redirected);
            Destination::Local
        });
        assert_eq!(step, WAITS_HERE);
    }

    #[test]
    fn a_request_that_may_wait_nowhere_asks_all_peers_again_after_a_pause() {
        let mut dispatch = Dispatch::default();
        assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
        dispatch.peer_failed(NotTaken::Unreachable);
        assert_eq!(next(&mut dispatch, &[2]), WAITS_HERE);
        dispatch.redirected();
        assert_eq!(next(&mut dispatch, &[2]), Step::Pause);
        assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
    }

    #[test]
    fn peers_are_asked_if_they_may_have_what_this_node_lacks_and_then_the_reason_is_reported() {
        let (me, failure) = (Some(NodeId(1)), not_started(Phase::Start));
        let mut dispatch = Dispatch::default();
        assert_eq!(dispatch.refused(me, failure.clone()), Ok(()));
        assert_eq!(next(&mut dispatch, &[1, 2]), Step::Forward(NodeId(2)));
        dispatch.peer_failed(NotTaken::Refused);
        assert_eq!(next(&mut dispatch, &[1, 2]), Step::Fail(failure));
        let failure = Failure::Draining;
        assert_eq!(dispatch.refused(me, failure.clone()), Err(failure));
    }

    #[test]
    fn after_a_start_that_did_not_become_ready_only_peers_with_an_instance_are_asked() {
        let failure = not_started(Phase::Ready);
        for (destination, expected) in [
            (Destination::Node(NodeId(2)), Step::Forward(NodeId(2))),
            (Destination::First(NodeId(2)), Step::Fail(failure.clone())),
        ] {
            let mut dispatch = Dispatch::default();
            assert_eq!(dispatch.refused(Some(NodeId(1)), failure.clone()), Ok(()));
            assert_eq!(dispatch.next(|_, _| destination), expected);
        }
    }

    #[test]
    fn where_the_component_cannot_run_peers_that_refused_are_asked_some_more_times() {
        let mut dispatch = Dispatch::default();
        let nowhere = Failure::Nowhere {
            component: "api".parse().expect("a name"),
            reason: "no Docker".to_owned(),
        };
        for _ in 0..=ROUNDS_MAX {
            assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
            dispatch.peer_failed(NotTaken::Refused);
            assert_eq!(next(&mut dispatch, &[2]), WAITS);
            assert_eq!(dispatch.refused(Some(NodeId(1)), nowhere.clone()), Ok(()));
            if dispatch.must_pause {
                assert_eq!(next(&mut dispatch, &[2]), Step::Pause);
            }
        }
        assert_eq!(next(&mut dispatch, &[2]), Step::Fail(nowhere));
    }

    #[test]
    fn a_request_with_which_an_instance_failed_stays_here_unless_no_instance_may_start() {
        let mut dispatch = Dispatch::default();
        dispatch.instance_failed(true);
        assert_eq!(next(&mut dispatch, &[2]), WAITS_HERE);
        dispatch.redirected();
        assert_eq!(next(&mut dispatch, &[2]), Step::Pause);
        assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
    }

    #[test]
    fn a_request_that_no_instance_got_goes_to_another_node() {
        let mut dispatch = Dispatch::default();
        dispatch.instance_failed(false);
        assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
    }

    #[test]
    fn a_request_waits_for_memory_once_all_nodes_are_full() {
        let no_room = || Failure::NoRoom {
            component: "api".parse().expect("a name"),
            reserve: String::new(),
            left: String::new(),
            capacity: String::new(),
        };
        let mut dispatch = Dispatch::default();
        assert_eq!(next(&mut dispatch, &[]), WAITS);
        assert_eq!(dispatch.refused(Some(NodeId(1)), no_room()), Ok(()));
        assert_eq!(next(&mut dispatch, &[2]), Step::Forward(NodeId(2)));
        dispatch.peer_failed(NotTaken::Refused);
        let patient = Step::Wait {
            must_not_forward: false,
            waits_for_memory: true,
        };
        assert_eq!(next(&mut dispatch, &[]), patient);
        assert!(dispatch.refused(Some(NodeId(1)), no_room()).is_err());
    }
}
