//! Test doubles for the proxy: an `Admission` implementation with fixed instances, instances that
//! misbehave on demand, and clients that write arbitrary bytes. Everything uses real sockets.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use maelstrom_activation::endpoints::{Endpoint, EndpointSet};
use maelstrom_base::id::{ClusterId, ComponentName, InstanceId, NodeId};
use maelstrom_base::time::{Mono, Wall};
use maelstrom_io::telemetry;
use maelstrom_model::Component;
use maelstrom_model::failure::{Failure, Phase};
use maelstrom_model::source::{Http, Source, Trigger};
use maelstrom_proxy::admission::{Admission, Destination, PermitRequest, WaitResult};
use maelstrom_proxy::ingress::{HttpSource, ListenerRole, Options, Stream, Tls, TlsKeys};
use maelstrom_proxy::{Forwarder, OpenStreamFuture, PeerStream, PeerStreamOpener};
use maelstrom_router::Table;
use maelstrom_transport::token::Secret;
use maelstrom_transport::trust::TlsIdentity;
use maelstrom_transport::{Hello, Transport};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::support::daemon::free_port;

/// Timeout for any step; exceeding it indicates a hang.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// An [`Admission`] that uses the instances that a test gives it.
#[derive(Debug)]
pub(crate) struct StaticAdmission {
    started: tokio::time::Instant,
    random: AtomicU64,
    pub(crate) suspects: Mutex<Vec<String>>,
    /// Number of events that waited for a permit.
    pub(crate) waits: AtomicU64,
    /// Whether queued events are redirected to other nodes.
    pub(crate) redirects: AtomicBool,
    /// The nodes to which events may be forwarded, in order of preference.
    pub(crate) destinations: Mutex<Vec<NodeId>>,
}

impl Admission for StaticAdmission {
    fn now(&self) -> Mono {
        Mono(u64::try_from(self.started.elapsed().as_nanos()).expect("a test is short"))
    }

    fn random(&self) -> u64 {
        self.random
            .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)
    }

    fn wait(
        &self,
        request: PermitRequest,
    ) -> Pin<Box<dyn Future<Output = WaitResult> + Send + '_>> {
        self.waits.fetch_add(1, Ordering::SeqCst);
        Box::pin(async move {
            if self.redirects.load(Ordering::SeqCst) {
                return Ok(None);
            }
            loop {
                if let Some(endpoint) = request.endpoints.acquire_waiting(self.random(), false) {
                    return Ok(Some(endpoint));
                }
                if self.now() >= request.deadline {
                    return Err(Failure::Deadline {
                        component: request.component.name.clone(),
                        phase: Phase::Start,
                        limit: request.component.request_timeout,
                    });
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        })
    }

    fn destination(&self, _component: &ComponentName, avoid: &[NodeId]) -> Destination {
        let destinations = self.destinations.lock().expect("no panic");
        destinations
            .iter()
            .find(|node| !avoid.contains(node))
            .map_or(Destination::Local, |node| Destination::Node(*node))
    }

    fn freed(&self, _component: &ComponentName) {}

    fn suspect(&self, instance: &InstanceId, _reason: &str) {
        self.suspects
            .lock()
            .expect("no panic")
            .push(instance.to_string());
    }
}

pub(crate) fn component() -> Component {
    let doc = serde_json::json!({
        "command": "x", "concurrency": 1, "request_timeout": "20s", "max_body": "unlimited",
    });
    Component::parse(&"api".parse().expect("a name"), &doc).expect("a component")
}

impl StaticAdmission {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            // Tests may not read the clock, but a timer's deadline gives the current time.
            started: tokio::time::sleep(Duration::ZERO).deadline(),
            random: AtomicU64::new(1),
            suspects: Mutex::default(),
            waits: AtomicU64::new(0),
            redirects: AtomicBool::new(false),
            destinations: Mutex::default(),
        })
    }

    /// Creates a proxy backed by this admission, and spawns its pool maintenance.
    fn forwarder(self: &Arc<Self>, peers: impl PeerStreamOpener) -> Arc<Forwarder> {
        let admission = Arc::<Self>::clone(self);
        let forwarder = Arc::new(Forwarder::new(
            admission,
            Arc::new(peers),
            maelstrom_proxy::Options::default(),
        ));
        telemetry::spawn(
            "pool",
            Arc::clone(&forwarder).maintain(CancellationToken::new()),
        );
        forwarder
    }
}

/// Peer stub for a single node.
#[derive(Debug)]
struct NoPeers;

impl PeerStreamOpener for NoPeers {
    fn open(&self, _: NodeId) -> OpenStreamFuture<'_> {
        Box::pin(async { Err(std::io::Error::other("this node has no peers")) })
    }
}

impl IngressNode {
    /// A node without instances that forwards requests to `far`.
    fn before(
        component: &Arc<Component>,
        far: &Arc<Forwarder>,
        endpoints: &Arc<EndpointSet>,
    ) -> Self {
        let near = quic(1);
        let remote = quic(2);
        let silence = watch::Sender::new(false);
        let drops_replies = watch::Sender::new(false);
        let peers = QuicPeers {
            drops_replies: drops_replies.subscribe(),
            transport: near,
            address: remote.local_addr(),
            silence: silence.clone(),
        };
        let local_admission = StaticAdmission::new();
        let local_endpoints = Arc::new(EndpointSet::new(component.name.clone()));
        let entry = Self {
            forwarder: local_admission.forwarder(peers),
            admission: local_admission,
            endpoints: local_endpoints,
            far: remote.clone(),
            silence,
            drops_replies,
        };
        *entry.admission.destinations.lock().expect("no panic") = vec![NodeId(2)];
        let far = Arc::clone(far);
        let live = (Arc::clone(component), Arc::clone(endpoints));
        telemetry::spawn("serving", async move {
            while let Some((_, stream)) = remote.accept_data().await {
                let abandoned = stream.abandoned();
                let (receive, send) = stream.into_halves();
                let far = Arc::clone(&far);
                let live = live.clone();
                telemetry::spawn("serve", async move {
                    let find = |_: &ComponentName| Some(live);
                    let unhandled = far
                        .serve_peer(find, PeerStream { send, receive }, abandoned)
                        .await;
                    assert!(unhandled.is_none(), "nobody asks for anything else here");
                });
            }
        });
        entry
    }
}

/// Path from the client to the instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topology {
    Local,
    /// The instances run on a node other than the ingress node.
    Hop,
    /// As `Local`, and the client speaks TLS.
    Tls,
}

/// A server with a certificate for `a`, and a client that trusts it.
fn tls() -> (Arc<Tls>, TlsConnector) {
    let generated = rcgen::generate_simple_self_signed(["a".to_owned()]).expect("a certificate");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let pair = CertifiedKey::from_der(vec![generated.cert.der().clone()], key.into(), &provider);
    let server = Tls::new(443).expect("TLS");
    server.set_keys(TlsKeys {
        certificates: [("a".to_owned(), Arc::new(pair.expect("a pair")))].into(),
        ..TlsKeys::default()
    });
    let mut roots = rustls::RootCertStore::empty();
    roots.add(generated.cert.der().clone()).expect("a root");
    let client =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let client = client
        .expect("TLS")
        .with_root_certificates(roots)
        .with_no_client_auth();
    (server, Arc::new(client).into())
}

/// An HTTP listener with its proxy and instances.
pub(crate) struct ProxyHarness {
    /// Plaintext listener address.
    pub(crate) address: SocketAddr,
    tls: Option<(SocketAddr, TlsConnector)>,
    pub(crate) admission: Arc<StaticAdmission>,
    pub(crate) endpoints: Arc<EndpointSet>,
    pub(crate) slots: Mutex<Vec<Arc<Endpoint>>>,
    /// A counter for instance IDs, which are never reused.
    count: AtomicU64,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) table: Arc<ArcSwap<Table>>,
    pub(crate) source: Option<HttpSource>,
    pub(crate) shutdown: CancellationToken,
    /// The node that receives the requests, if the instances are on another one.
    pub(crate) entry: Option<IngressNode>,
}

/// The node without instances, in a test with two nodes.
pub(crate) struct IngressNode {
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) admission: Arc<StaticAdmission>,
    pub(crate) endpoints: Arc<EndpointSet>,
    /// QUIC transport of the remote node that hosts the instances. Closing it simulates the loss of
    /// that node.
    pub(crate) far: Transport,
    /// Whether the other node is reported as unresponsive.
    pub(crate) silence: watch::Sender<bool>,
    /// Whether new streams receive nothing from the other node, as in a one-way partition.
    pub(crate) drops_replies: watch::Sender<bool>,
}

/// Opens streams to the other node over real QUIC.
#[derive(Debug)]
struct QuicPeers {
    transport: Transport,
    address: SocketAddr,
    silence: watch::Sender<bool>,
    drops_replies: watch::Receiver<bool>,
}

impl PeerStreamOpener for QuicPeers {
    fn open(&self, node: NodeId) -> OpenStreamFuture<'_> {
        Box::pin(async move {
            let stream = self
                .transport
                .open_data(node, self.address, STEP_TIMEOUT)
                .await;
            let (mut receive, send) = stream.map_err(std::io::Error::other)?.into_halves();
            if *self.drops_replies.borrow() {
                // The chain blocks on its first reader, and keeps the others open.
                let (blocked, idle) = tokio::io::duplex(1);
                receive = Box::new(blocked.chain(idle).chain(receive));
            }
            Ok((PeerStream { send, receive }, self.silence.subscribe()))
        })
    }
}

pub(crate) fn quic(node: u64) -> Transport {
    let clock = || Wall(1_800_000_000_000);
    let secret = Secret::from_bytes([7; 32]);
    let trust =
        TlsIdentity::new(ClusterId(1), &secret, NodeId(node), clock()).expect("a TLS identity");
    let listen = ([127, 0, 0, 1], 0).into();
    let hello = Hello {
        node: NodeId(node),
        name: format!("node-{node}").parse().expect("a name"),
        address: listen,
        start: 1,
        version: "test".to_owned(),
        http: 0,
        wall: Wall(0),
    };
    let socket = std::net::UdpSocket::bind(listen).expect("bound");
    let (transport, mut reports) =
        Transport::start(socket, trust, hello, "/", clock).expect("bound");
    telemetry::spawn(
        "reports",
        async move { while reports.recv().await.is_some() {} },
    );
    transport
}

impl ProxyHarness {
    pub(crate) async fn new(topology: Topology, instances: &[SocketAddr]) -> Self {
        Self::with(topology, component(), Options::default(), instances).await
    }

    pub(crate) async fn with(
        topology: Topology,
        component: Component,
        mut options: Options,
        instances: &[SocketAddr],
    ) -> Self {
        let admission = StaticAdmission::new();
        let endpoints = Arc::new(EndpointSet::new(component.name.clone()));
        let source = Source {
            name: "web".parse().expect("a name"),
            component: component.name.clone(),
            enabled: true,
            former_ports: Default::default(),
            trigger: Trigger::Http(Http {
                guards: Default::default(),
                options: Default::default(),
                port: None,
                host: None,
                path: "/".into(),
                method: None,
                strip_prefix: false,
            }),
        };
        let cut = Source {
            name: "cut".parse().expect("a name"),
            trigger: Trigger::Http(Http {
                guards: Default::default(),
                options: Default::default(),
                port: None,
                host: Some("cut.example".into()),
                path: "/cut".into(),
                method: None,
                strip_prefix: true,
            }),
            ..source.clone()
        };
        let component = Arc::new(component);
        let far = admission.forwarder(NoPeers);
        let entry =
            (topology == Topology::Hop).then(|| IngressNode::before(&component, &far, &endpoints));
        let forwarder = Arc::clone(entry.as_ref().map_or(&far, |entry| &entry.forwarder));
        let shown = entry.as_ref().map_or(&endpoints, |entry| &entry.endpoints);
        let live = Some((Arc::clone(&component), Arc::clone(shown)));
        let table = Table::build([(&source, live.clone()), (&cut, live)]);
        let table = Arc::new(ArcSwap::from_pointee(table));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let shutdown = CancellationToken::new();
        let mut listeners = vec![(ListenerRole::Http, listener)];
        let mut secure = None;
        if topology == Topology::Tls {
            let (server, client) = tls();
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            secure = Some((listener.local_addr().expect("an address"), client));
            listeners.push((ListenerRole::Https, listener));
            options.tls = Some(server);
        }
        maelstrom_io::workers::start(2).expect("threads");
        let source = HttpSource::serve(
            listeners,
            Arc::clone(&table),
            Arc::clone(&forwarder),
            options,
            shutdown.clone(),
        );
        let harness = Self {
            address,
            tls: secure,
            admission,
            endpoints,
            slots: Mutex::default(),
            count: AtomicU64::new(0),
            forwarder: far,
            table,
            source: Some(source),
            shutdown,
            entry,
        };
        harness.set(instances);
        harness
    }

    /// The proxy of the node that receives the requests.
    pub(crate) fn entrance(&self) -> &Forwarder {
        self.entry
            .as_ref()
            .map_or(&self.forwarder, |entry| &entry.forwarder)
    }

    /// Replaces the live instances.
    pub(crate) fn set(&self, instances: &[SocketAddr]) {
        let name: ComponentName = "api".parse().expect("a name");
        let slots: Vec<Arc<Endpoint>> = instances
            .iter()
            .map(|&address| {
                let id = InstanceId::new(&name, self.count.fetch_add(1, Ordering::SeqCst));
                Arc::new(Endpoint::new(id, address, 100, Mono(0)))
            })
            .collect();
        *self.slots.lock().expect("no panic") = slots.clone();
        self.endpoints.set_live(slots);
    }

    /// Replaces the live instances of the node that receives the requests.
    pub(crate) fn set_here(&self, instances: &[SocketAddr]) {
        let name: ComponentName = "api".parse().expect("a name");
        let slots = |&address| {
            Arc::new(Endpoint::new(
                InstanceId::new(&name, 77),
                address,
                100,
                Mono(0),
            ))
        };
        let endpoints = self
            .entry
            .as_ref()
            .map_or(&self.endpoints, |entry| &entry.endpoints);
        endpoints.set_live(instances.iter().map(slots).collect());
    }

    pub(crate) fn in_flight(&self) -> u32 {
        self.slots
            .lock()
            .expect("no panic")
            .iter()
            .map(|endpoint| endpoint.in_flight())
            .sum()
    }

    pub(crate) fn served(&self) -> u64 {
        self.slots
            .lock()
            .expect("no panic")
            .iter()
            .map(|endpoint| endpoint.served())
            .sum()
    }

    /// Whether the proxy has reported no instance as suspect.
    pub(crate) fn has_no_suspects(&self) -> bool {
        self.admission.suspects.lock().expect("no panic").is_empty()
    }

    /// Waits until every permit is returned, and fails if one never is. An [`Endpoint`] itself
    /// panics if a permit is returned twice.
    pub(crate) async fn all_released(&self) {
        eventually("all slots are released", || self.in_flight() == 0).await;
    }

    /// The address to which clients connect.
    pub(crate) fn client_address(&self) -> SocketAddr {
        self.tls
            .as_ref()
            .map_or(self.address, |(address, _)| *address)
    }

    pub(crate) async fn stream(&self) -> Box<dyn Stream> {
        self.stream_after(&[]).await
    }

    /// Opens a client connection that begins with the given PROXY protocol header.
    pub(crate) async fn stream_after(&self, header: &[u8]) -> Box<dyn Stream> {
        let mut stream = TcpStream::connect(self.client_address())
            .await
            .expect("a connection");
        // Disable Nagle's algorithm, like Node.js and browsers.
        stream.set_nodelay(true).expect("an option");
        // Send the PROXY header byte by byte, because a network may split it anywhere.
        for byte in header {
            stream
                .write_all(&[*byte])
                .await
                .expect("the write succeeds");
        }
        let Some((_, client)) = &self.tls else {
            return Box::new(stream);
        };
        let handshake = client.connect("a".try_into().expect("a name"), stream);
        Box::new(handshake.await.expect("a handshake"))
    }

    pub(crate) async fn connect(&self) -> Client {
        Client::of(self.stream().await)
    }

    /// Sends one request on a new connection and returns the full response.
    pub(crate) async fn ask(&self, request: &str) -> String {
        let mut client = self.connect().await;
        client.send(request).await;
        client.read_response().await
    }

    /// Creates an HTTP/2 client with prior knowledge.
    pub(crate) async fn http2<B>(&self) -> hyper::client::conn::http2::SendRequest<B>
    where
        B: hyper::body::Body + Unpin + Send + 'static,
        B::Data: Send,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let stream = self.stream().await;
        let (sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
                .await
                .expect("HTTP/2");
        telemetry::spawn("test client", connection);
        sender
    }
}

pub(crate) async fn eventually(what: &str, mut is: impl FnMut() -> bool) {
    let wait = async {
        while !is() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(STEP_TIMEOUT, wait).await.is_ok(),
        "never: {what}"
    );
}

/// A client that sends arbitrary bytes.
pub(crate) struct Client {
    pub(crate) stream: Box<dyn Stream>,
    read: Vec<u8>,
}

impl Client {
    pub(crate) fn of(stream: impl Stream) -> Self {
        Self {
            stream: Box::new(stream),
            read: Vec::new(),
        }
    }

    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream
            .write_all(bytes.as_ref())
            .await
            .expect("the connection takes bytes");
        self.stream.flush().await.expect("they are sent");
    }

    /// Reads until the buffer contains `text`. Returns everything up to its end.
    pub(crate) async fn until(&mut self, text: &str) -> String {
        let wait = async {
            loop {
                if let Some(at) = find(&self.read, text.as_bytes()) {
                    let rest = self.read.split_off(at + text.len());
                    return String::from_utf8_lossy(&std::mem::replace(&mut self.read, rest))
                        .into_owned();
                }
                if self.stream.read_buf(&mut self.read).await.expect("bytes") == 0 {
                    panic!(
                        "closed before {text:?}; got {:?}",
                        String::from_utf8_lossy(&self.read)
                    );
                }
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, wait)
            .await
            .unwrap_or_else(|_| panic!("never came: {text:?}"))
    }

    /// Reads until the buffer contains `text`. Returns `false` if the other side closes first.
    pub(crate) async fn has(&mut self, text: &str) -> bool {
        loop {
            if let Some(at) = find(&self.read, text.as_bytes()) {
                self.read.drain(..at + text.len());
                return true;
            }
            if self.stream.read_buf(&mut self.read).await.unwrap_or(0) == 0 {
                return false;
            }
        }
    }

    /// Reads one response: with `Content-Length`, chunked or without a body.
    pub(crate) async fn read_response(&mut self) -> String {
        let head = self.until("\r\n\r\n").await;
        let lower = head.to_ascii_lowercase();
        if lower.contains("transfer-encoding: chunked") {
            return head + &self.until("0\r\n\r\n").await;
        }
        let length = lower
            .split("content-length: ")
            .nth(1)
            .and_then(|rest| rest.split("\r\n").next());
        let length: usize = length.map_or(0, |text| text.parse().expect("a length"));
        head + &self.bytes(length).await
    }

    pub(crate) async fn bytes(&mut self, count: usize) -> String {
        let wait = async {
            while self.read.len() < count {
                assert!(
                    self.stream.read_buf(&mut self.read).await.expect("bytes") > 0,
                    "closed early"
                );
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, wait)
            .await
            .expect("the bytes come");
        let rest = self.read.split_off(count);
        String::from_utf8_lossy(&std::mem::replace(&mut self.read, rest)).into_owned()
    }

    /// Counts how often `byte` occurs in the body until the other side closes.
    pub(crate) async fn body_until_closed(&mut self, byte: u8) -> usize {
        self.until("\r\n\r\n").await;
        let mut total = 0;
        loop {
            total += self.read.iter().filter(|&&found| found == byte).count();
            self.read.clear();
            if self.stream.read_buf(&mut self.read).await.unwrap_or(0) == 0 {
                return total;
            }
        }
    }

    /// Reads everything until the other side closes or resets the connection.
    pub(crate) async fn rest(&mut self) -> String {
        let wait = async { while self.stream.read_buf(&mut self.read).await.unwrap_or(0) > 0 {} };
        tokio::time::timeout(STEP_TIMEOUT, wait)
            .await
            .expect("the connection is closed");
        String::from_utf8_lossy(&std::mem::take(&mut self.read)).into_owned()
    }
}

pub(crate) fn find(all: &[u8], part: &[u8]) -> Option<usize> {
    all.windows(part.len()).position(|window| window == part)
}

/// An address that refuses connections. No other test gets the port.
pub(crate) fn refusing() -> SocketAddr {
    ([127, 0, 0, 1], free_port()).into()
}

/// An instance that runs `script` for each connection.
pub(crate) async fn scripted<F, R>(script: F) -> SocketAddr
where
    F: Fn(usize, Client) -> R + Send + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    telemetry::spawn("test instance", async move {
        let mut count = 0;
        while let Ok((stream, _)) = listener.accept().await {
            telemetry::spawn("test script", script(count, Client::of(stream)));
            count += 1;
        }
    });
    address
}

pub(crate) type AnyBody = UnsyncBoxBody<Bytes, Infallible>;

/// Counters of an instance started by [`well_behaved`].
#[derive(Debug, Default)]
pub(crate) struct BackendCounters {
    pub(crate) requests: AtomicU64,
    pub(crate) sent: AtomicU64,
    /// Number of requests that were canceled before the response was sent.
    pub(crate) cancelled: AtomicU64,
}

struct CancelGuard<'a>(&'a BackendCounters, bool);

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if !self.1 {
            self.0.cancelled.fetch_add(1, Ordering::SeqCst);
        }
    }
}

/// Starts an HTTP/1.1 and HTTP/2 instance whose behavior is selected by the request path.
pub(crate) async fn well_behaved() -> (SocketAddr, Arc<BackendCounters>) {
    let counters = Arc::<BackendCounters>::default();
    let shared = Arc::clone(&counters);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    telemetry::spawn("test instance", async move {
        while let Ok((stream, _)) = listener.accept().await {
            let counters = Arc::clone(&shared);
            telemetry::spawn("test connection", async move {
                let service = hyper::service::service_fn(move |request| {
                    let counters = Arc::clone(&counters);
                    async move { Ok::<_, Infallible>(serve(request, counters).await) }
                });
                let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                builder
                    .serve_connection_with_upgrades(TokioIo::new(stream), service)
                    .await
                    .ok();
            });
        }
    });
    (address, counters)
}

fn text(text: String) -> Response<AnyBody> {
    Response::new(Full::new(Bytes::from(text)).boxed_unsync())
}

async fn serve(
    mut request: Request<Incoming>,
    counters: Arc<BackendCounters>,
) -> Response<AnyBody> {
    counters.requests.fetch_add(1, Ordering::SeqCst);
    match request.uri().path().to_owned().as_str() {
        // Echo the request head as received.
        "/head" | "/" | "/x" => {
            let mut lines = format!(
                "{} {} {:?}\n",
                request.method(),
                request.uri(),
                request.version()
            );
            for (name, value) in request.headers() {
                lines.push_str(&format!("{name}: {}\n", value.to_str().expect("text")));
            }
            text(lines)
        }
        "/count" => {
            let mut trailers = HeaderMap::new();
            let mut count = 0;
            let mut body = request.into_body();
            while let Some(frame) = body.frame().await {
                let Ok(frame) = frame else {
                    return text("broken".into());
                };
                if let Some(data) = frame.data_ref() {
                    count += data.len();
                }
                if let Ok(found) = frame.into_trailers() {
                    trailers = found;
                }
            }
            text(format!("{count} {trailers:?}"))
        }
        "/echo" => Response::new(
            request
                .into_body()
                .map_err(|_| panic!("body broke"))
                .boxed_unsync(),
        ),
        "/big" => {
            const CHUNK: usize = 64 * 1024;
            let total: u64 = request
                .uri()
                .query()
                .expect("a size")
                .parse()
                .expect("a number");
            let stream = futures_util::stream::unfold(total, move |left| {
                let counters = Arc::clone(&counters);
                async move {
                    let next = usize::try_from(left).expect("a size").min(CHUNK);
                    counters.sent.fetch_add(next as u64, Ordering::SeqCst);
                    (next > 0).then(|| {
                        (
                            Ok(Frame::data(Bytes::from(vec![b'x'; next]))),
                            left - next as u64,
                        )
                    })
                }
            });
            Response::new(StreamBody::new(stream).boxed_unsync())
        }
        "/trailers" => {
            let mut trailers = HeaderMap::new();
            trailers.insert("x-sum", "42".parse().expect("a value"));
            trailers.insert("maelstrom-evil", "1".parse().expect("a value"));
            // An unknown length forces chunked encoding, which HTTP/1.1 trailers require.
            let frames = [
                Frame::data(Bytes::from_static(b"data")),
                Frame::trailers(trailers),
            ];
            let body = StreamBody::new(futures_util::stream::iter(frames.map(Ok)));
            let mut response = Response::new(body.boxed_unsync());
            response
                .headers_mut()
                .insert("trailer", "x-sum, maelstrom-evil".parse().expect("a value"));
            response
        }
        "/grpc/only-trailers" => {
            let mut response = Response::new(Empty::new().boxed_unsync());
            response
                .headers_mut()
                .insert("content-type", "application/grpc".parse().expect("a value"));
            response
                .headers_mut()
                .insert("grpc-status", "5".parse().expect("a value"));
            response.headers_mut().insert(
                "x-version",
                format!("{:?}", request.version()).parse().expect("a value"),
            );
            response
        }
        "/hang" => {
            let mut cancelled = CancelGuard(&counters, false);
            tokio::time::sleep(STEP_TIMEOUT).await;
            cancelled.1 = true;
            text("late".into())
        }
        "/status" => {
            let status: u16 = request
                .uri()
                .query()
                .expect("a status")
                .parse()
                .expect("a number");
            let mut response = Response::new(Empty::new().boxed_unsync());
            *response.status_mut() = StatusCode::from_u16(status).expect("a status");
            response
        }
        "/reply-headers" => {
            let mut response = text("ok".into());
            for (name, value) in [
                ("connection", "x-hop"),
                ("x-hop", "1"),
                ("keep-alive", "timeout=9"),
                ("maelstrom-x", "1"),
                ("x-own", "1"),
            ] {
                response
                    .headers_mut()
                    .insert(name, value.parse().expect("a value"));
            }
            response
        }
        "/ws" => {
            let upgrade = hyper::upgrade::on(&mut request);
            telemetry::spawn("test upgrade", async move {
                let mut stream = TokioIo::new(upgrade.await.expect("an upgrade"));
                let mut buffer = [0; 1024];
                while let Ok(count @ 1..) = stream.read(&mut buffer).await {
                    stream.write_all(&buffer[..count]).await.expect("a reader");
                }
            });
            let mut response = Response::new(Empty::new().boxed_unsync());
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response
                .headers_mut()
                .insert("connection", "upgrade".parse().expect("a value"));
            response
                .headers_mut()
                .insert("upgrade", "websocket".parse().expect("a value"));
            response
        }
        other => {
            let mut response = text(format!("nothing at {other}"));
            *response.status_mut() = StatusCode::NOT_FOUND;
            response
        }
    }
}
