//! Gets one event to an instance, on this node or a peer: acquires a permit, tries an instance or a
//! peer, and tries again. [`Dispatch`] decides each step.
//!
//! Knows nothing of HTTP: a [`Carrier`] sends the event, and knows when that is safe to repeat.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use crate::activation::endpoints::EndpointSet;
use crate::base::id::{InstanceId, NodeId};
use crate::base::time::Mono;
use crate::model::Component;
use crate::model::failure::{Failure, Phase};
use crate::placement::dispatch::{Dispatch, NotTaken, Step};
use crate::proxy::admission::{Admission, Admitted, ForwardGuard, Permit, PermitRequest};

/// How long after its deadline a waiting event may still be told why it got no instance: the core
/// refuses it at the deadline.
const REASON_TIME: Duration = Duration::from_millis(100);

/// Sends one kind of event, such as an HTTP request. An error of a method ends the delivery.
pub(super) trait Carrier {
    type Event;
    type Answer;

    /// Hands the event to the instance of this node that the permit is for.
    async fn try_instance(
        &mut self,
        delivery: &Delivery<'_>,
        permit: Permit,
        event: Self::Event,
    ) -> Result<Attempt<Self>, Failure>;

    /// Asks a peer to take the event, for `instance` if the client had that one before.
    async fn ask_peer(
        &mut self,
        delivery: &mut Delivery<'_>,
        node: NodeId,
        instance: Option<InstanceId>,
        event: Self::Event,
    ) -> Result<Attempt<Self>, Failure>;
}

/// The result of one attempt. The event is returned if another attempt is allowed.
pub(super) enum Attempt<C: Carrier + ?Sized> {
    Answered(C::Answer),
    /// The peer did not take the event, or was lost with it.
    NotTaken(C::Event, NotTaken),
    /// The instance did not take the event.
    Refused(C::Event),
    /// The event may have crashed the instance.
    Failed(C::Event),
}

/// How a delivery ends that did not fail.
pub(super) enum Outcome<A> {
    Answered(A),
    /// No instance in the scope of the [`Dispatch`] took the event. The guard is there if admission
    /// sent the event to other nodes.
    Elsewhere(Option<ForwardGuard>),
}

/// One event on its way: what stays the same in all attempts, and what they have shown.
pub(super) struct Delivery<'a> {
    admission: &'a Arc<dyn Admission>,
    pub(super) component: &'a Arc<Component>,
    endpoints: &'a Arc<EndpointSet>,
    /// The pause before an attempt that may reach the same instance or peer again.
    backoff: Duration,
    /// The time from the arrival of the event to its deadline.
    pub(super) limit: Duration,
    pub(super) deadline: Mono,
    /// Bytes of memory that the event uses while it waits.
    pub(super) held: u64,
    /// The event opens a long-lived connection, which needs no permit.
    pub(super) is_connection: bool,
    /// The event comes from a schedule, a queue or an invocation.
    pub(super) is_internal: bool,
    /// The client, if it comes back to an instance.
    pub(super) client: Option<IpAddr>,
    /// Held while the event waits for a permit. TCP connections wait one after the other: a thousand of them
    /// need one instance, and a thousand waiting events would start many.
    pub(super) turn: Option<Arc<Mutex<()>>>,
    /// The instances that failed with the event.
    pub(super) failed: Vec<InstanceId>,
    /// Why the last peer did not take the event, as a sentence.
    pub(super) not_taken: Option<String>,
    /// How long the event has waited for permits.
    pub(super) waited: Duration,
}

impl<'a> Delivery<'a> {
    pub(super) fn new(
        admission: &'a Arc<dyn Admission>,
        (component, endpoints): &'a (Arc<Component>, Arc<EndpointSet>),
        limit: Duration,
        backoff: Duration,
    ) -> Self {
        Self {
            admission,
            component,
            endpoints,
            backoff,
            limit,
            deadline: admission.now().after(limit),
            held: 0,
            is_connection: false,
            is_internal: false,
            client: None,
            turn: None,
            failed: Vec::new(),
            not_taken: None,
            waited: Duration::ZERO,
        }
    }

    /// Gets the event to an instance, with as many attempts as the carrier and `dispatch` allow.
    pub(super) async fn run<C: Carrier>(
        &mut self,
        carrier: &mut C,
        dispatch: &mut Dispatch,
        mut event: C::Event,
    ) -> Result<Outcome<C::Answer>, Failure> {
        // Counts the event as forwarded, from the moment when admission redirects it until it waits
        // again or until the answer begins. After that the peer's own permits limit the load.
        let mut forwarding = None;
        while !dispatch.is_exhausted() {
            let mut permit = self.try_acquire(dispatch.instance());
            if permit.is_none() {
                match self.next_step(dispatch) {
                    Some(Step::Forward(node)) => {
                        let instance = dispatch.instance().cloned();
                        let attempt = carrier.ask_peer(self, node, instance, event).await?;
                        let why;
                        (event, why) = match attempt {
                            Attempt::Answered(answer) => return Ok(Outcome::Answered(answer)),
                            Attempt::NotTaken(event, why) => (event, why),
                            Attempt::Refused(event) => (event, NotTaken::Refused),
                            Attempt::Failed(event) => (event, NotTaken::Unreachable),
                        };
                        dispatch.peer_failed(why);
                    }
                    Some(Step::Wait {
                        must_not_forward,
                        waits_for_memory,
                    }) => {
                        drop(forwarding.take());
                        let instance = dispatch.instance().cloned();
                        let admitted = self.wait(instance, must_not_forward, waits_for_memory);
                        match admitted.await {
                            Ok(Admitted::Permit(granted)) => permit = Some(granted),
                            Ok(Admitted::Elsewhere(guard)) => {
                                forwarding = Some(guard);
                                dispatch.redirected();
                            }
                            Err(failure) => dispatch
                                .refused(self.admission.node(), failure)
                                .map_err(|failure| self.explain(failure))?,
                        }
                    }
                    Some(Step::Pause) => {
                        let pause = dispatch.long_pause(|| self.admission.random());
                        let pause = pause.unwrap_or(self.backoff);
                        if self.remaining() <= pause {
                            dispatch.stop_waiting();
                        }
                        tokio::time::sleep(pause).await;
                    }
                    Some(Step::Fail(failure)) => return Err(self.explain(failure)),
                    None => {}
                }
            }
            let Some(permit) = permit else { continue };
            let instance = permit.endpoint().instance.clone();
            let attempt = carrier.try_instance(self, permit, event).await?;
            let is_sent = matches!(attempt, Attempt::Failed(_));
            event = match attempt {
                Attempt::Answered(answer) => return Ok(Outcome::Answered(answer)),
                Attempt::NotTaken(event, _) | Attempt::Refused(event) | Attempt::Failed(event) => {
                    event
                }
            };
            self.failed.push(instance);
            dispatch.instance_failed(is_sent);
        }
        Ok(Outcome::Elsewhere(forwarding))
    }

    pub(super) fn try_standby(&self) -> Option<Permit> {
        Permit::try_standby(self.admission, self.endpoints)
    }

    /// The time until the deadline.
    pub(super) fn remaining(&self) -> Duration {
        self.deadline.since(self.admission.now())
    }

    pub(super) fn deadline_passed(&self, phase: Phase) -> Failure {
        Failure::Deadline {
            component: self.component.name.clone(),
            phase,
            limit: self.limit,
        }
    }

    /// The right to use an instance of this node, if that is free at once: `instance`, or else any that
    /// has not failed with the event.
    fn try_acquire(&self, instance: Option<&InstanceId>) -> Option<Permit> {
        let (admission, endpoints) = (self.admission, self.endpoints);
        let connections = self.is_connection.then(|| self.component.connections.get());
        if let Some(instance) = instance {
            return Permit::try_return(admission, endpoints, instance, connections);
        }
        connections
            .and_then(|limit| Permit::try_connect(admission, endpoints, &self.failed, limit))
            .or_else(|| Permit::try_acquire(admission, endpoints, &self.failed))
    }

    /// What to do without a free permit; `None` to look for a permit again.
    fn next_step(&self, dispatch: &mut Dispatch) -> Option<Step> {
        let (admission, name) = (self.admission, &self.component.name);
        match dispatch.instance() {
            Some(instance) => dispatch.next_return(admission.node(), admission.host_of(instance)),
            None => {
                Some(dispatch.next(|tried, is_sent| admission.destination(name, tried, is_sent)))
            }
        }
    }

    /// Waits for a permit on this node.
    async fn wait(
        &mut self,
        instance: Option<InstanceId>,
        must_not_forward: bool,
        waits_for_memory: bool,
    ) -> Result<Admitted, Failure> {
        let started = self.admission.now();
        let request = PermitRequest {
            endpoints: Arc::clone(self.endpoints),
            component: Arc::clone(self.component),
            deadline: self.deadline,
            bytes: self.held,
            must_not_forward,
            waits_for_memory,
            is_internal: self.is_internal,
            client: self.client,
            instance,
        };
        let work = async {
            // The permit may be one of an instance that has failed.
            if !self.failed.is_empty() {
                tokio::time::sleep(self.backoff).await;
            }
            let _turn = match &self.turn {
                Some(turn) => Some(turn.lock().await),
                None => None,
            };
            Permit::acquire(self.admission, request).await
        };
        let limit = self.deadline.since(started) + REASON_TIME;
        let admitted = tokio::time::timeout(limit, work).await;
        self.waited += self.admission.now().since(started);
        admitted.unwrap_or_else(|_| Err(self.deadline_passed(Phase::Queue)))
    }

    /// Where this node cannot run the component, the reason of the last peer counts too: it may be an
    /// instance that did not start.
    fn explain(&self, failure: Failure) -> Failure {
        match (failure, &self.not_taken) {
            (Failure::Nowhere { component, reason }, Some(not_taken)) => Failure::Nowhere {
                component,
                reason: format!("{reason}, {not_taken}"),
            },
            (failure, _) => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{Future, ready};
    use std::pin::Pin;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;
    use crate::activation::endpoints::Endpoint;
    use crate::base::id::ComponentName;
    use crate::placement::dispatch::Scope;
    use crate::proxy::admission::{Destination, WaitResult};

    /// Knows the peers 2 and 3, and sends them every event that waits.
    #[derive(Debug)]
    struct TwoPeers;

    impl Admission for TwoPeers {
        fn now(&self) -> Mono {
            Mono(0)
        }

        fn random(&self) -> u64 {
            0
        }

        fn wait(&self, _: PermitRequest) -> Pin<Box<dyn Future<Output = WaitResult> + Send + '_>> {
            Box::pin(ready(Ok(None)))
        }

        fn destination(&self, _: &ComponentName, tried: &[NodeId], _: bool) -> Destination {
            let mut peers = [NodeId(2), NodeId(3)].into_iter();
            let peer = peers.find(|peer| !tried.contains(peer));
            peer.map_or(Destination::Local, Destination::Node)
        }

        fn freed(&self, _: &ComponentName) {}

        fn suspect(&self, _: &InstanceId, _: &str) {}
    }

    /// Carries a raw connection, which only peer 3 takes. Records who was asked.
    #[derive(Default)]
    struct Connections(Vec<String>);

    impl Carrier for Connections {
        type Event = DuplexStream;
        type Answer = DuplexStream;

        async fn try_instance(
            &mut self,
            _: &Delivery<'_>,
            _: Permit,
            connection: DuplexStream,
        ) -> Result<Attempt<Self>, Failure> {
            self.0.push("instance".to_owned());
            Ok(Attempt::Refused(connection))
        }

        async fn ask_peer(
            &mut self,
            _: &mut Delivery<'_>,
            node: NodeId,
            _: Option<InstanceId>,
            connection: DuplexStream,
        ) -> Result<Attempt<Self>, Failure> {
            self.0.push(format!("peer {}", node.0));
            Ok(match node {
                NodeId(3) => Attempt::Answered(connection),
                _ => Attempt::Refused(connection),
            })
        }
    }

    /// Delivers a connection on a node with one instance. Returns who was asked, and the outcome.
    async fn deliver(
        scope: Scope,
        connection: DuplexStream,
    ) -> (Vec<String>, Outcome<DuplexStream>) {
        let name: ComponentName = "db".parse().expect("a name");
        let definition = serde_json::json!({"command": "x"});
        let component = Component::parse(&name, &definition).expect("a component");
        let address = ([127, 0, 0, 1], 1).into();
        let endpoint = Arc::new(Endpoint::new(
            InstanceId::new(&name, 1),
            address,
            1,
            Mono(0),
        ));
        let endpoints = EndpointSet::new(name);
        endpoints.set_live(vec![Arc::clone(&endpoint)]);
        let live = (Arc::new(component), Arc::new(endpoints));
        let admission: Arc<dyn Admission> = Arc::new(TwoPeers);
        let mut delivery =
            Delivery::new(&admission, &live, Duration::from_secs(60), Duration::ZERO);
        let (mut carrier, mut dispatch) = (Connections::default(), Dispatch::new(scope, None));
        let outcome = delivery.run(&mut carrier, &mut dispatch, connection).await;
        assert_eq!(endpoint.in_flight(), 0, "the permit was released");
        (carrier.0, outcome.expect("no failure"))
    }

    #[tokio::test]
    async fn a_raw_connection_goes_past_an_instance_and_a_peer_that_refuse_it() {
        let (mut client, connection) = tokio::io::duplex(16);
        client.write_u8(42).await.expect("room");
        let (asked, outcome) = deliver(Scope::Cluster, connection).await;
        assert_eq!(asked, ["instance", "peer 2", "peer 3"]);
        let Outcome::Answered(mut arrived) = outcome else {
            panic!("nobody took the connection");
        };
        assert_eq!(arrived.read_u8().await.expect("a byte"), 42);
    }
}
