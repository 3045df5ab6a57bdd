//! Simulated browsers: sticky-session clients that enter through any host and hold WebSockets open.
//! Checks the guarantees in `docs/guides/ingress.md`.
//!
//! Service mesh callers use the same model, with a fixed host, no cookie, and a TCP connection in
//! place of the WebSocket.
//!
//! Requests take the normal path in `request`.

use std::time::Duration;

use maelstrom_activation::endpoints::{GracePeriod, Use};
use maelstrom_activation::{ActivationInput, GateOrder};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;
use maelstrom_model::instance::InstanceState;
use maelstrom_node::ComponentDefinitions as _;
use maelstrom_placement::dispatch::{DispatchScope, DispatchState};

use super::request::{CLIENT_TIMEOUT, Permit, Request, RequestKind, RequestOutcome};
use super::simulation::{SimTask, Simulation};
use super::sleep::Sender;
use super::wire::Message;
use crate::net::Host;

/// Documented maximum time that a request waits for the instance of its sticky session.
const AFFINITY_WAIT: Duration = Duration::from_secs(10);

/// Maximum one-second sweeps that a WebSocket may stay open on a draining instance; the documented
/// limit is ten seconds.
const SWEEPS_MAX: u32 = 10;

/// Idle time before a simulated service is frozen.
const IDLE_FREEZE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Browser {
    component: ComponentName,
    /// Time at which the browser's session ends.
    until: Mono,
    pause_ms: u64,
    has_websocket: bool,
    /// Deadline of the pending WebSocket handshake.
    connects_until: Mono,
    cookie: Option<InstanceId>,
    /// The caller's host, for a service mesh client.
    caller: Option<Host>,
    sender: Sender,
}

/// Browser-specific state of a request.
#[derive(Debug, Clone)]
pub struct BrowserRequestState {
    browser: usize,
    pub opens_websocket: bool,
    cookie: Option<InstanceId>,
    has_arrived: bool,
    /// Whether this mesh call had to wait for an unavailable callee.
    pub has_waited: bool,
    /// Host and daemon start ID of the sticky instance that must receive the request. `None` if a
    /// fault may prevent that.
    pub expected: Option<(Host, u64)>,
}

impl BrowserRequestState {
    /// The simulated browser's IP address.
    pub fn client(&self) -> std::net::IpAddr {
        [192, 0, 2, self.browser.to_le_bytes()[0]].into()
    }
}

/// An open WebSocket, on the host of its instance.
#[derive(Debug)]
pub struct WebSocket {
    browser: usize,
    /// The ingress host and the start ID of its daemon process.
    ingress: (Host, u64),
    pub permit: Permit,
    pub sender: Sender,
    _project_use: Option<Use>,
    grace: GracePeriod,
    /// Number of once-per-second sweeps that found the WebSocket's instance draining.
    sweeps: u32,
}

impl Simulation {
    pub fn begin_visit(
        &mut self,
        component: ComponentName,
        until: Mono,
        pause_ms: u64,
        has_websocket: bool,
        caller: Option<Host>,
        sender: Sender,
    ) {
        self.browsers.push(Browser {
            component,
            until,
            pause_ms,
            has_websocket,
            connects_until: Mono(0),
            cookie: None,
            caller,
            sender,
        });
        self.browse(self.browsers.len() - 1);
    }

    /// Reopens a browser's WebSocket if closed, or sends a burst of requests.
    pub fn browse(&mut self, index: usize) {
        let now = self.net.now();
        let browser = &self.browsers[index];
        if now >= browser.until {
            return;
        }

        let name = browser.component.clone();
        let cookie = browser.cookie.clone();
        let mut websockets = self.machines.iter().flat_map(|machine| &machine.websockets);
        let opens_websocket = browser.has_websocket
            && now >= browser.connects_until
            && !websockets.any(|websocket| websocket.browser == index);

        let (caller, sender) = (browser.caller, browser.sender);
        let host = caller.unwrap_or_else(|| self.rng.below(self.machines.len() as u64) as Host);
        let next = now.after(Duration::from_millis(self.rng.below(browser.pause_ms)));
        self.net.later(
            host,
            next,
            Message::SimTask(None, SimTask::BrowserRequest(index).into()),
        );

        if self.machines[host].process.is_none() || self.machines[host].paused.is_some() {
            return;
        }

        if opens_websocket {
            self.browsers[index].connects_until = now.after(CLIENT_TIMEOUT);
        }
        let count = if opens_websocket {
            1
        } else {
            1 + self.rng.below(3)
        };

        for _ in 0..count {
            let duration = Duration::from_millis(1 + self.rng.below(200));
            let mut request = self.new_request(
                host,
                name.clone(),
                duration,
                RequestKind::Client { once: false },
            );
            request.sender = sender;
            request.dispatch = DispatchState::new(DispatchScope::Cluster, cookie.clone());

            let callee = self
                .process(host)
                .and_then(|process| process.components.component(&name));
            if let (Some((callee, _)), Some(_)) = (callee, caller) {
                request.dispatch = DispatchState::call(&callee);
                request.may_wait = true;
            }

            request.visit = Some(BrowserRequestState {
                browser: index,
                opens_websocket,
                cookie: cookie.clone(),
                has_arrived: false,
                has_waited: false,
                expected: None,
            });

            self.oracle.record_request(&request);
            self.later(host, now, SimTask::RequestArrival(request));
        }
    }

    /// Stores the affinity cookie from a response.
    pub fn keep_cookie(&mut self, request: &Request, end: &RequestOutcome) {
        let Some(visit) = &request.visit else { return };
        let browser = &mut self.browsers[visit.browser];
        if visit.opens_websocket {
            browser.connects_until = Mono(0);
        }
        if let RequestOutcome::Responded { instance, .. } = end {
            browser.cookie = instance.clone().filter(|_| browser.caller.is_none());
            if visit.has_waited {
                self.coverage
                    .note("call waited for its callee to come back");
            }
        }
    }

    // ---- affinity ----

    /// Returns the process hosting this instance, if the instance is serving, and neither the
    /// process nor its project is stopping.
    fn serving_process(&self, id: &InstanceId) -> Option<(Host, u64)> {
        let host = self
            .machines
            .iter()
            .position(|machine| machine.instances.contains_key(id))?;
        let process = self.machines[host].process.as_ref()?;
        let serves = matches!(
            process.state_of(id)?,
            InstanceState::Ready | InstanceState::Frozen
        );

        // A project stops in order, so an instance stays ready for its dependents alone.
        let activation = process.node.instances().get(&id.component())?;
        let is_leaving = activation.component().sleeps_with_project()
            && activation.gate().order == GateOrder::Keep;
        (serves && !is_leaving && !process.stops).then_some((host, process.start))
    }

    /// Records that a new request must reach the instance named in its affinity cookie, provided
    /// the ingress host's view includes that instance.
    pub fn expect_return(&self, host: Host, request: &mut Request) {
        let Some(visit) = request.visit.as_mut().filter(|visit| !visit.has_arrived) else {
            return;
        };
        visit.has_arrived = true;

        if let (Some(cookie), Some(process)) = (&visit.cookie, &self.machines[host].process) {
            let status = process.node.view().status();
            let is_known = status
                .instance_reports(&request.component)
                .any(|report| report.id == cookie.as_str());
            visit.expected = self.serving_process(cookie).filter(|_| is_known);
        }
    }

    /// Checks session affinity: a request may switch away from a serving instance only after the
    /// affinity wait.
    pub fn check_affinity(&mut self, host: Host, request: &Request, got: &InstanceId) {
        let Some(BrowserRequestState {
            cookie: Some(cookie),
            expected,
            ..
        }) = &request.visit
        else {
            return;
        };

        if cookie == got {
            return self.coverage.note(if host == request.ingress.0 {
                "client returned to its instance"
            } else {
                "client returned through another node"
            });
        }

        self.coverage.note("client got another instance");
        let waited = CLIENT_TIMEOUT - request.deadline.since(self.net.now());
        if waited < AFFINITY_WAIT && expected.is_some() && *expected == self.serving_process(cookie)
        {
            let text = format!(
                "request {} for {cookie} got {got} after {waited:?}",
                request.id
            );
            self.fail("a client returns to its instance", text);
        }
    }

    /// Checks that a new client did not acquire a retiring instance. Queued requests are exempt, as
    /// no other node accepted them.
    pub fn check_retiring(&mut self, host: Host, request: &Request, got: Option<&Permit>) {
        if self.browsers.is_empty() {
            return;
        }

        let is_new = request.dispatch.instance().is_none();
        match got
            .map(|permit| &permit.endpoint)
            .filter(|endpoint| endpoint.is_retiring())
        {
            Some(endpoint) if is_new => {
                let text = format!("request {} got {}", request.id, endpoint.instance);
                self.fail("a retiring instance takes no new client", text);
            }
            Some(_) => self.coverage.note("retiring instance took its client"),
            None => {
                let live = self
                    .process(host)
                    .map(|process| process.endpoint_sets.get(&request.component).live());
                if is_new
                    && live.is_some_and(|live| live.iter().any(|endpoint| endpoint.is_retiring()))
                {
                    self.coverage.note("new client passed a retiring instance");
                }
            }
        }
    }

    // ---- WebSockets ----

    /// Registers an accepted WebSocket, exchanging its permit for a connection slot if one is free.
    pub fn open_websocket(&mut self, host: Host, request: &Request, mut permit: Permit) {
        let (Some(visit), Some(process)) = (&request.visit, self.process(host)) else {
            return;
        };
        let limit = process.connection_limit(&request.component);
        if !permit.is_connection && permit.endpoint.try_connect(limit) {
            permit.release(self.net.now());
            permit.is_connection = true;
        }

        self.note(host, || {
            format!(
                "{}: a WebSocket to {}",
                request.id, permit.endpoint.instance
            )
        });
        self.machines[host].websockets.push(WebSocket {
            browser: visit.browser,
            ingress: request.ingress,
            permit,
            sender: request.sender,
            _project_use: request.project_use.clone(),
            grace: GracePeriod::default(),
            sweeps: 0,
        });
    }

    /// Closes WebSockets whose session or ingress is gone or whose instance is draining. Runs every
    /// second, as in the proxy.
    pub fn sweep_websockets(&mut self, host: Host) {
        let now = self.net.now();
        let mut closed = Vec::new();
        for mut websocket in std::mem::take(&mut self.machines[host].websockets) {
            let (ingress, start) = websocket.ingress;
            let is_wanted = now < self.browsers[websocket.browser].until
                && self
                    .process(ingress)
                    .is_some_and(|process| process.start == start);
            let is_over = websocket
                .grace
                .is_over(&websocket.permit.endpoint, None, now);
            self.check_websocket(host, &mut websocket, is_over);

            if is_wanted && !is_over {
                self.machines[host].websockets.push(websocket)
            } else {
                closed.push(websocket)
            }
        }

        self.close_websockets(host, closed);
    }

    /// Checks that the node closes a WebSocket if and only if its instance is draining.
    fn check_websocket(&mut self, host: Host, websocket: &mut WebSocket, is_over: bool) {
        let endpoint = &websocket.permit.endpoint;
        let id = &endpoint.instance;
        let state = self
            .process(host)
            .and_then(|process| process.state_of(&endpoint.instance));
        let stays = state == Some(InstanceState::Ready);
        websocket.sweeps += u32::from(!stays);

        if is_over && stays {
            self.fail(
                "a WebSocket stays open while its instance stays",
                format!("{id} on host {host}"),
            );
        } else if is_over {
            self.coverage
                .note("WebSocket closed because its instance left");
        } else if websocket.sweeps > SWEEPS_MAX {
            self.fail(
                "a WebSocket is closed when its instance leaves",
                format!("{id} on host {host} is {state:?}"),
            );
        } else if stays && self.net.now().since(endpoint.last_release()) > IDLE_FREEZE_AFTER {
            self.coverage.note("WebSocket kept an instance awake");
        }
    }

    /// Closes the WebSockets of an instance that exited.
    pub fn break_websockets(&mut self, host: Host, id: &InstanceId) {
        let all = std::mem::take(&mut self.machines[host].websockets).into_iter();
        let (closed, open) = all.partition(|websocket| websocket.permit.endpoint.instance == *id);
        self.machines[host].websockets = open;
        self.close_websockets(host, closed);
    }

    fn close_websockets(&mut self, host: Host, closed: Vec<WebSocket>) {
        for WebSocket { permit, .. } in closed {
            let now = self.net.now();
            let id = &permit.endpoint.instance;
            self.note(host, || format!("a WebSocket to {id} is closed"));
            permit.release(now);
            self.later(
                host,
                now,
                SimTask::Input(id.component(), ActivationInput::PermitReleased),
            );
        }
    }

    /// Checks that all browser sessions have ended and all WebSockets are closed.
    pub fn check_visits(&self) -> Result<(), String> {
        let is_open = self
            .browsers
            .iter()
            .any(|browser| self.net.now() < browser.until)
            || self
                .machines
                .iter()
                .any(|machine| !machine.websockets.is_empty());

        if is_open {
            Err("pages are open".to_owned())
        } else {
            Ok(())
        }
    }
}
