//! HTTP/1.1 client connections, and a pool that balances them.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::super::cluster::daemon::parse;
use super::lock;

/// A connection with one request at a time.
pub struct Connection {
    stream: TcpStream,
    read: Vec<u8>,
}

#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// In lower case.
    pub head: String,
    pub body: String,
}

impl HttpResponse {
    /// Parses all that a connection received before it was closed.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = String::from_utf8_lossy(bytes);
        let Some((head, _)) = text.split_once("\r\n\r\n") else {
            return Err(format!("the connection was closed after {text:?}"));
        };
        let head = head.to_ascii_lowercase();
        let (status, body) = parse(bytes);
        Ok(Self { status, head, body })
    }
}

impl Connection {
    pub async fn open(address: SocketAddr) -> std::io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            read: Vec::with_capacity(4096),
        })
    }

    pub async fn write(&mut self, request: &[u8]) -> Result<(), String> {
        let written = self.stream.write_all(request).await;
        written.map_err(|error| format!("sending: {error}"))
    }

    /// Reads a response that ends with the connection.
    pub async fn read_until_closed(&mut self) -> Result<HttpResponse, String> {
        let read = self.stream.read_to_end(&mut self.read).await;
        read.map_err(|error| format!("reading: {error}"))?;
        HttpResponse::parse(&self.read)
    }

    /// Reads a response head, leaving the remainder buffered.
    pub async fn head(&mut self) -> Result<String, String> {
        loop {
            if let Some(at) = self.read.windows(4).position(|four| four == b"\r\n\r\n") {
                let rest = self.read.split_off(at + 4);
                return Ok(
                    String::from_utf8_lossy(&std::mem::replace(&mut self.read, rest))
                        .to_ascii_lowercase(),
                );
            }
            self.more().await?;
        }
    }

    async fn more(&mut self) -> Result<(), String> {
        match self.stream.read_buf(&mut self.read).await {
            Ok(0) if self.read.is_empty() => {
                Err("the connection was closed before an answer".to_owned())
            }
            Ok(0) => Err("the connection was closed within an answer".to_owned()),
            Ok(_) => Ok(()),
            Err(error) => Err(format!("reading: {error}")),
        }
    }

    /// Reads a response that has a `Content-Length`.
    pub async fn read_response(&mut self) -> Result<HttpResponse, String> {
        let head = self.head().await?;
        let length = head
            .split("content-length: ")
            .nth(1)
            .and_then(|rest| rest.split("\r\n").next());
        let length: usize = length
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| format!("no length: {head}"))?;
        while self.read.len() < length {
            self.more().await?;
        }
        let rest = self.read.split_off(length);
        let body = String::from_utf8_lossy(&std::mem::replace(&mut self.read, rest)).into_owned();
        let status = head
            .split(' ')
            .nth(1)
            .and_then(|code| code.parse().ok())
            .unwrap_or(0);
        Ok(HttpResponse { status, head, body })
    }

    /// Whether the connection is reusable, i.e. not known to be closed by the peer.
    fn is_open(&self) -> bool {
        let mut byte = [0; 1];
        matches!(self.stream.try_read(&mut byte), Err(error) if error.kind() == std::io::ErrorKind::WouldBlock)
    }

    /// The raw stream after an upgrade.
    pub fn into_stream(self) -> TcpStream {
        self.stream
    }
}

/// Load balancer pool. Addresses that refuse a connection are ejected.
pub struct IngressPool(Mutex<Vec<IngressTarget>>);

struct IngressTarget {
    address: SocketAddr,
    in_rotation: bool,
    idle: Vec<Connection>,
}

impl IngressPool {
    pub fn new(addresses: &[SocketAddr]) -> Arc<Self> {
        let ingress = |&address| IngressTarget {
            address,
            in_rotation: true,
            idle: Vec::new(),
        };
        Arc::new(Self(Mutex::new(addresses.iter().map(ingress).collect())))
    }

    /// Puts all addresses back into rotation.
    pub fn restore(&self) {
        lock(&self.0)
            .iter_mut()
            .for_each(|ingress| ingress.in_rotation = true);
    }

    /// Returns a connection for this request, round robin. Addresses that refuse connections are
    /// skipped, which is safe because nothing was sent to them.
    pub async fn connect(&self, number: u64) -> Result<(usize, Connection), String> {
        loop {
            let (index, address, mut idle) = {
                let mut all = lock(&self.0);
                let used: Vec<usize> = (0..all.len())
                    .filter(|index| all[*index].in_rotation)
                    .collect();
                if used.is_empty() {
                    return Err("no entrance takes connections".to_owned());
                }
                let index = used[number as usize % used.len()];
                (index, all[index].address, all[index].idle.pop())
            };
            if let Some(idle) = idle.take() {
                if idle.is_open() {
                    return Ok((index, idle));
                }
                continue;
            }
            match Connection::open(address).await {
                Ok(connection) => return Ok((index, connection)),
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                    let mut all = lock(&self.0);
                    all[index].in_rotation = false;
                    all[index].idle.clear();
                }
                Err(error) => return Err(format!("connecting: {error}")),
            }
        }
    }

    pub fn give_back(&self, index: usize, connection: Connection) {
        let mut all = lock(&self.0);
        if all[index].in_rotation {
            all[index].idle.push(connection);
        }
    }
}
