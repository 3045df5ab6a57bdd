//! The join token, and how a machine trades it for the secret of the cluster.
//!
//! The token names the authority of the nodes, so the machine knows whom it talks to before it shows anything. Its
//! ticket is signed with the secret, so any node can check it without having heard of it. Whether a signed ticket still
//! counts is the matter of the daemon.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ring::hmac;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::close::{Code, DialError};
use super::frame;
use super::token::{self, Secret, Token, TokenError};
use super::trust::{self, SERVER_NAME, TrustError};
use crate::base::id::ClusterId;
use crate::base::time::Wall;
use crate::base::wire;
use crate::model::authority::Authority;

const PREFIX: &str = "mael2-";

/// The bytes of a ticket: three numbers, a flag and the signature.
const TICKET: usize = 3 * 8 + 1 + 32;

/// The longest answer in bytes: a secret or a sentence.
const ANSWER_MAX: usize = 1024;

/// How many machines may ask at once. Nobody has vouched for them, and each may fill a receive window.
pub(super) const JOINS_MAX: usize = 8;

/// For one node to answer: a handshake whose first packets are lost, and a write to its disk.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// What lets a machine join for a while. `Display` shows the text to hand out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    pub cluster: ClusterId,
    authority: Authority,
    ticket: Ticket,
    /// Addresses of nodes of the cluster, as `host:port`.
    pub seeds: Vec<String>,
}

/// The part of a [`JoinToken`] that is shown to a node.
#[derive(Clone, PartialEq, Eq)]
pub struct Ticket {
    /// A random number.
    pub id: u64,
    pub issued: Wall,
    pub expires: Wall,
    /// Whether only one machine may use it.
    pub is_single_use: bool,
    signature: [u8; 32],
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ticket({:x})", self.id)
    }
}

impl Ticket {
    /// A ticket that [`JoinToken::new`] has yet to sign.
    pub fn new(id: u64, issued: Wall, life: Duration, is_single_use: bool) -> Self {
        Self {
            id,
            issued,
            expires: issued.after(life),
            is_single_use,
            signature: [0; 32],
        }
    }

    /// Whether a node with this secret has issued it.
    pub fn is_signed(&self, secret: &Secret) -> bool {
        key(secret).is_ok_and(|key| hmac::verify(&key, &self.content(), &self.signature).is_ok())
    }

    fn content(&self) -> Vec<u8> {
        let numbers = [self.id, self.issued.0, self.expires.0].map(u64::to_be_bytes);
        [numbers.as_flattened(), &[u8::from(self.is_single_use)]].concat()
    }

    fn to_bytes(&self) -> Vec<u8> {
        [&self.content()[..], &self.signature].concat()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        Some(Self {
            id: number(0)?,
            issued: Wall(number(8)?),
            expires: Wall(number(16)?),
            is_single_use: *bytes.get(24)? != 0,
            signature: bytes.get(25..)?.try_into().ok()?,
        })
    }
}

fn key(secret: &Secret) -> Result<hmac::Key, TrustError> {
    let key = trust::derive(secret, b"maelstrom join token", &[])?;
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &key))
}

/// Why a machine did not get the secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// A node of the cluster has said no, and so would all others.
    #[error("{0}; print a new one with `maelstromd token` on a node of the cluster")]
    Refused(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Unreachable(String),
}

/// The reason for a token whose secret is not the newest one.
pub const OUTDATED: &str = "the secret of the cluster was rotated since the join token was printed";

impl JoinToken {
    /// Signs a ticket with the secret of a node.
    ///
    /// # Errors
    /// No key can be derived.
    pub fn new(of: Token, mut ticket: Ticket) -> Result<Self, TrustError> {
        let signature = hmac::sign(&key(&of.secret)?, &ticket.content());
        ticket.signature.copy_from_slice(signature.as_ref());
        Ok(Self {
            cluster: of.cluster,
            authority: trust::node_authority_key(of.cluster, &of.secret)?,
            ticket,
            seeds: of.seeds,
        })
    }

    /// Asks the node at an address for the secret. Must be called inside the runtime.
    ///
    /// # Errors
    /// The node does not answer, is of another cluster, or refuses the token.
    pub async fn redeem(&self, address: SocketAddr) -> Result<Secret, JoinError> {
        let failed = |error: &dyn fmt::Display| JoinError::Unreachable(error.to_string());
        let own: SocketAddr = match address {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let endpoint = quinn::Endpoint::client(own).map_err(|error| failed(&error))?;
        let tls = trust::joining(self.cluster, self.authority).map_err(|error| failed(&error))?;
        let ask = async {
            let connecting =
                endpoint.connect_with(quinn::ClientConfig::new(tls), address, SERVER_NAME);
            let connection = connecting.map_err(|error| failed(&error))?.await;
            let connection = connection.map_err(|error| {
                let error = DialError::of(&error);
                if error == DialError::OtherSecret {
                    JoinError::Refused(OUTDATED.to_owned())
                } else {
                    failed(&error)
                }
            })?;
            let (mut send, mut receive) =
                connection.open_bi().await.map_err(|error| failed(&error))?;
            let sent = frame::write(&mut send, &self.ticket.to_bytes().into()).await;
            sent.map_err(|error| failed(&error))?;
            let answer = read(&mut receive, ANSWER_MAX).await;
            connection.close(Code::Unused.number(), b"");
            let answer = answer.map_err(|error| failed(&error))?;
            wire::decode::<Result<[u8; 32], String>, ANSWER_MAX>(&answer)
                .map_err(|error| failed(&error))
        };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, ask).await;
        let answer = answer.map_err(|_| failed(&DialError::TimedOut))??;
        answer.map(Secret::from_bytes).map_err(JoinError::Refused)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [
            &self.cluster.0.to_be_bytes()[..],
            &self.authority.0,
            &self.ticket.to_bytes(),
        ]
        .concat();
        f.write_str(&token::pack(PREFIX, bytes, &self.seeds))
    }
}

/// What a machine is given to join a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnyToken {
    Join(JoinToken),
    /// The secret itself, as `maelstromd token --new` prints it.
    Secret(Token),
}

impl FromStr for AnyToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (bytes, seeds) = match token::unpack(PREFIX, text, 8 + 32 + TICKET) {
            Err(TokenError::NotAToken) => return text.parse().map(Self::Secret),
            unpacked => unpacked?,
        };
        let parse = || {
            let (cluster, rest) = bytes.split_first_chunk()?;
            let (authority, ticket) = rest.split_first_chunk()?;
            Some(JoinToken {
                cluster: ClusterId(u64::from_be_bytes(*cluster)),
                authority: Authority(*authority),
                ticket: Ticket::from_bytes(ticket)?,
                seeds,
            })
        };
        parse().map(Self::Join).ok_or(TokenError::Damaged)
    }
}

/// A machine that asks for the secret.
#[derive(Debug)]
pub struct JoinRequest {
    pub ticket: Ticket,
    pub from: SocketAddr,
    /// Takes the secret, or why the ticket does not count. If it is dropped, the machine asks again.
    pub reply: oneshot::Sender<Result<Secret, String>>,
}

/// Passes the request on a connection to the daemon, and sends its answer. The caller limits the time.
pub(super) async fn answer(
    connection: &quinn::Connection,
    requests: &mpsc::Sender<JoinRequest>,
) -> Option<()> {
    let (mut send, mut receive) = connection.accept_bi().await.ok()?;
    let ticket = Ticket::from_bytes(&read(&mut receive, TICKET).await.ok()?)?;
    let (from, (reply, answer)) = (super::hello::seen(connection), oneshot::channel());
    requests
        .try_send(JoinRequest {
            ticket,
            from,
            reply,
        })
        .ok()?;
    let answer = answer.await.ok()?.map(|secret| *secret.as_bytes());
    frame::write(&mut send, &wire::encode(&answer).ok()?.into())
        .await
        .ok()?;
    connection.closed().await;
    Some(())
}

async fn read(stream: &mut quinn::RecvStream, limit: usize) -> Result<Bytes, frame::FrameError> {
    frame::read(
        stream,
        limit,
        &Arc::new(Semaphore::new(limit)),
        ANSWER_TIMEOUT,
    )
    .await
}
