//! DNS responder of a container. Answers service names from a table that the daemon maintains, and
//! forwards other queries to Docker's resolver.
//!
//! It runs inside the container, so it outlives the daemon, and a flood of queries uses only that
//! container's resources. A NAT rule redirects the queries for 127.0.0.11 to it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use hickory_proto::op::{Message, MessageType, Metadata, ResponseCode};
use hickory_proto::rr::rdata::{A, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

/// File name of the [`DnsTable`] in the instance's directory.
pub const TABLE_FILE: &str = "dns.json";

/// The responder's address. Forwarded queries use its IP as source, which the NAT rule exempts.
pub const RESPONDER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 1, 0, 253), 61_000);

/// Docker's embedded resolver.
pub const DOCKER_RESOLVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);

/// Placeholder in the table for the container's own IP address.
pub const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// TTL in seconds. Short, because replicas change.
const TTL: u32 = 5;

/// The TTL of Docker's records for containers.
const DOCKER_TTL: u32 = 600;

/// Maximum size of a query in bytes.
const QUERY_MAX: u16 = 4096;

/// Maximum forwarded UDP queries in flight. Further ones are dropped, and their clients retry.
const FORWARDS_MAX: usize = 512;

/// Maximum TCP connections; further ones wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;

/// Deadline of one exchange. Docker tries up to three servers for 4 s each.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Delay after a socket error, such as running out of descriptors.
const ERROR_DELAY: Duration = Duration::from_millis(50);

/// The names that a container resolves. The format must stay compatible across releases.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsTable {
    /// Addresses by lowercase name, without the trailing dot.
    pub names: BTreeMap<String, Vec<Ipv4Addr>>,
    /// The addresses of the aliases that several services share. These take precedence over `names`.
    pub shared_aliases: BTreeMap<String, Vec<Ipv4Addr>>,
    /// The Docker network that the container shares with other projects, whose names are hidden.
    pub shared_network: Option<String>,
}

impl DnsTable {
    /// Reads the table from an instance's directory.
    pub fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(TABLE_FILE)).ok()?).ok()
    }

    /// Returns the response, or `None` if the query must be forwarded.
    fn answer(&self, request: &Message) -> Option<Message> {
        let [query] = &request.queries[..] else {
            return Some(response(request, ResponseCode::FormErr));
        };

        let name = key(&query.name);
        let kind = query.query_type;
        let shared = self.shared_aliases.get(&name);
        let records = if let Some(addresses) = shared.or_else(|| self.names.get(&name)) {
            // Other types get an empty answer: NXDOMAIN for AAAA would make musl discard the name.
            if matches!(kind, RecordType::A | RecordType::ANY) {
                addresses
                    .iter()
                    .map(|&ip| RData::A(A(if ip == OWN_ADDRESS { own_address() } else { ip })))
                    .collect::<Vec<_>>()
            } else {
                Vec::new()
            }
        } else if kind == RecordType::PTR {
            vec![RData::PTR(PTR(self.reverse(&name)?))]
        } else {
            let is_host = matches!(kind, RecordType::A | RecordType::AAAA | RecordType::MX);
            return (is_host && name.contains('.') && self.hides(&name))
                .then(|| response(request, ResponseCode::NXDomain));
        };

        let mut found = response(request, ResponseCode::NoError);
        found.metadata.authoritative = true;
        let record = |data| Record::from_rdata(query.name.clone(), TTL, data);
        found.answers.extend(records.into_iter().map(record));
        Some(found)
    }

    fn reverse(&self, name: &str) -> Option<Name> {
        let reversed: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
        let address = Ipv4Addr::from_bits(reversed.to_bits().swap_bytes());
        let (name, _) = self.names.iter().find(|(_, all)| all[..] == [address])?;
        Name::from_labels(name.split('.').map(str::as_bytes)).ok()
    }

    /// Docker publishes every container as `NAME` and `NAME.NETWORK`.
    fn hides(&self, name: &str) -> bool {
        let network = self.shared_network.as_deref();
        network.is_some_and(|network| {
            name.rsplit_once('.')
                .is_none_or(|(_, last)| last == network)
        })
    }

    /// Whether a forwarded lookup returned the name or address of another container. A name
    /// without a dot may also be a host on the LAN, so only the answer tells.
    fn leaks(&self, response: &[u8]) -> bool {
        let is_container = |name: String| name.contains('.') && self.hides(&name);
        let leaks = |record: &Record| {
            if let RData::PTR(name) = &record.data {
                return is_container(key(&name.0));
            }
            let is_local = |ip| match ip {
                IpAddr::V4(ip) => is_on_link(ip),
                IpAddr::V6(_) => record.ttl == DOCKER_TTL,
            };
            self.hides(&key(&record.name)) && record.data.ip_addr().is_some_and(is_local)
        };

        Message::from_vec(response).is_ok_and(|response| response.answers.iter().any(leaks))
    }
}

/// Starts the responder on its own thread, if the instance has a table.
pub(super) fn start(dir: &Path) -> io::Result<()> {
    if !dir.join(TABLE_FILE).exists() {
        return Ok(());
    }

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let udp = runtime.block_on(UdpSocket::bind(RESPONDER))?;
    let tcp = runtime.block_on(TcpListener::bind(RESPONDER))?;

    let dir = dir.to_owned();
    let run = move || {
        let responder = Rc::new(Responder {
            dir,
            cache: RefCell::default(),
        });
        let tasks = LocalSet::new();
        tasks.spawn_local(Rc::clone(&responder).serve_tcp(tcp));
        tasks.block_on(&runtime, responder.serve_udp(Rc::new(udp)));
    };
    std::thread::Builder::new().spawn(run).map(drop)
}

/// The inode and modification time of a file.
type FileVersion = (u64, i64, i64);

struct Responder {
    dir: PathBuf,
    cache: RefCell<(FileVersion, Rc<DnsTable>)>,
}

impl Responder {
    /// Returns the latest readable table.
    fn table(&self) -> Rc<DnsTable> {
        let mut cache = self.cache.borrow_mut();
        let file = fs::metadata(self.dir.join(TABLE_FILE));
        if let Ok(version) = file.map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))
            && version != cache.0
            && let Some(mut table) = DnsTable::read(&self.dir)
        {
            let hostname = rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .to_ascii_lowercase();
            for (name, address) in [
                (hostname, OWN_ADDRESS),
                ("localhost".to_owned(), Ipv4Addr::LOCALHOST),
            ] {
                table.names.entry(name).or_insert_with(|| vec![address]);
            }
            *cache = (version, Rc::new(table));
        }
        Rc::clone(&cache.1)
    }

    async fn serve_udp(self: Rc<Self>, socket: Rc<UdpSocket>) {
        let limit = Arc::new(Semaphore::new(FORWARDS_MAX));
        let mut buffer = vec![0; QUERY_MAX.into()];
        loop {
            let Ok((size, client)) = socket.recv_from(&mut buffer).await else {
                tokio::time::sleep(ERROR_DELAY).await;
                continue;
            };
            let Some(request) = parse(&buffer[..size]) else {
                continue;
            };

            let size_max = request.max_payload();
            if let Some(answer) = self.table().answer(&request) {
                let _ = socket.send_to(&encode(&answer, size_max), client).await;
            } else if let Ok(permit) = Arc::clone(&limit).try_acquire_owned() {
                let this = Rc::clone(&self);
                let socket = Rc::clone(&socket);
                // Keep only the question: parsed records can be much larger than their bytes.
                let query = buffer[..size].to_vec();
                let request = response(&request, ResponseCode::NoError);
                spawn_local(async move {
                    if let Ok(result) = timeout(TIMEOUT, forward_udp(&query, size_max)).await {
                        let _ = socket.send_to(&this.filter(&request, result), client).await;
                    }
                    drop(permit);
                });
            }
        }
    }

    async fn serve_tcp(self: Rc<Self>, listener: TcpListener) {
        let limit = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(permit) = Arc::clone(&limit).acquire_owned().await {
            let Ok((mut client, _)) = listener.accept().await else {
                tokio::time::sleep(ERROR_DELAY).await;
                continue;
            };
            let this = Rc::clone(&self);
            spawn_local(async move {
                while let Ok(Ok(())) = timeout(TIMEOUT, this.exchange(&mut client)).await {}
                drop(permit);
            });
        }
    }

    async fn exchange(&self, client: &mut TcpStream) -> io::Result<()> {
        let query = read_frame(client, QUERY_MAX).await?;
        let request = parse(&query).ok_or(io::ErrorKind::InvalidData)?;
        let bytes = match self.table().answer(&request) {
            Some(answer) => encode(&answer, u16::MAX),
            None => self.filter(&request, forward_tcp(&query).await),
        };
        write_frame(client, &bytes).await
    }

    /// Converts the result of a forwarded query to the client's response.
    fn filter(&self, request: &Message, result: io::Result<Vec<u8>>) -> Vec<u8> {
        let code = match result {
            Ok(bytes) if !self.table().leaks(&bytes) => return bytes,
            Ok(_) => ResponseCode::NXDomain,
            Err(_) => ResponseCode::ServFail,
        };
        encode(&response(request, code), u16::MAX)
    }
}

async fn forward_udp(query: &[u8], size_max: u16) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((*RESPONDER.ip(), 0)).await?;
    socket.connect(DOCKER_RESOLVER).await?;
    socket.send(query).await?;
    // Allocate the buffer only once the response has arrived.
    socket.peek_from(&mut [0]).await?;
    let mut bytes = Vec::with_capacity(size_max.max(QUERY_MAX).into());
    socket.recv_buf(&mut bytes).await?;
    Ok(bytes)
}

async fn forward_tcp(query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((*RESPONDER.ip(), 0).into())?;
    let mut upstream = socket.connect(DOCKER_RESOLVER.into()).await?;
    write_frame(&mut upstream, query).await?;
    read_frame(&mut upstream, u16::MAX).await
}

async fn read_frame(stream: &mut TcpStream, size_max: u16) -> io::Result<Vec<u8>> {
    let size = stream.read_u16().await?;
    if size > size_max {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; size.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn write_frame(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    let size = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&size.to_be_bytes()[..], bytes].concat())
        .await
}

/// Parses a query. Responses are ignored, because answering them could cause a loop.
fn parse(bytes: &[u8]) -> Option<Message> {
    let message = Message::from_vec(bytes).ok()?;
    (message.metadata.message_type == MessageType::Query).then_some(message)
}

fn response(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.recursion_available = true;
    response.metadata.response_code = code;
    response.queries.extend(request.queries.first().cloned());
    response
}

/// Encodes a response. One that is too large is marked as truncated, so the client retries over TCP.
fn encode(response: &Message, size_max: u16) -> Vec<u8> {
    match response.to_vec() {
        Ok(bytes) if bytes.len() <= usize::from(size_max) => bytes,
        _ => response.truncate().to_vec().unwrap_or_default(),
    }
}

fn key(name: &Name) -> String {
    let labels: Vec<_> = name.iter().map(String::from_utf8_lossy).collect();
    labels.join(".").to_ascii_lowercase()
}

/// The network address and mask of each of the container's own subnets.
fn subnets() -> Option<Vec<(Ipv4Addr, Ipv4Addr)>> {
    let parse = |line: &str| {
        let column = |index| {
            let number = u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok()?;
            Some(Ipv4Addr::from(number.to_ne_bytes()))
        };
        let destination = column(1)?;
        let gateway = column(2)?;
        let mask = column(7)?;
        gateway.is_unspecified().then_some((destination, mask))
    };

    let routes = fs::read_to_string("/proc/net/route").ok()?;
    Some(routes.lines().filter_map(parse).collect())
}

fn is_on_link(address: Ipv4Addr) -> bool {
    subnets().is_none_or(|all| all.iter().any(|&(network, mask)| address & mask == network))
}

/// The source address of the default route, or of the subnet on an internal network, which has no
/// default route. Connecting a UDP socket sends no packet.
fn own_address() -> Ipv4Addr {
    let local = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        if let Err(error) = socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)) {
            let (network, _) = subnets().and_then(|mut all| all.pop()).ok_or(error)?;
            socket.connect((network | Ipv4Addr::from_bits(1), 9))?;
        }
        socket.local_addr()
    });
    match local.map(|local| local.ip()) {
        Ok(IpAddr::V4(address)) => address,
        _ => Ipv4Addr::LOCALHOST,
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;

    use super::*;

    #[test]
    fn bare_name_of_a_lan_host_is_forwarded_and_answered() {
        let table = DnsTable {
            shared_network: Some("maelstrom".to_owned()),
            ..DnsTable::default()
        };
        let name = Name::from_ascii("nas.").expect("a name");
        let mut message = Message::response(1, hickory_proto::op::OpCode::Query);
        message
            .queries
            .push(Query::query(name.clone(), RecordType::A));
        assert!(table.answer(&message).is_none());
        message.answers.push(Record::from_rdata(
            name,
            DOCKER_TTL,
            RData::A(A::new(203, 0, 113, 9)),
        ));
        assert!(!table.leaks(&encode(&message, u16::MAX)));
    }
}
