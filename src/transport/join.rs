//! Join tokens and their exchange for the cluster secret.
//!
//! A token pins the cluster's CA, so the joining node authenticates the server before revealing
//! anything. Its ticket is signed with the secret, so any node can verify it statelessly. The
//! daemon checks expiry and revocation.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use maelstrom_base::id::ClusterId;
use maelstrom_base::time::Wall;
use maelstrom_base::wire;
use maelstrom_model::authority::CaPublicKey;
use ring::hmac;
use tokio::sync::{mpsc, oneshot};

use super::close::{CloseCode, DialError};
use super::frame;
use super::token::{self, Secret, Token, TokenError};
use super::trust::{self, SERVER_NAME, TrustError};

const PREFIX: &str = "mael2-";

/// Encoded ticket size: three `u64`s, a flag and the signature.
const TICKET_LEN: usize = 3 * 8 + 1 + 32;

/// Maximum response size in bytes: a secret or an error message.
const RESPONSE_MAX: usize = 1024;

/// Maximum concurrent join requests. They are unauthenticated, and each can fill a receive window.
pub(super) const JOINS_MAX: usize = 8;

/// Per-node response timeout; allows for handshake retransmissions and a disk write.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A time-limited credential for joining a cluster. `Display` yields its text form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    pub cluster: ClusterId,
    authority: CaPublicKey,
    ticket: JoinTicket,
    /// Addresses of nodes of the cluster, as `host:port`.
    pub seeds: Vec<String>,
}

/// The part of a [`JoinToken`] that is presented to a node.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinTicket {
    /// Random ticket ID.
    pub id: u64,
    pub issued: Wall,
    pub expires: Wall,
    /// Whether the token is valid for only one join.
    pub is_single_use: bool,
    signature: [u8; 32],
}

impl fmt::Debug for JoinTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ticket({:x})", self.id)
    }
}

impl JoinTicket {
    /// Creates an unsigned ticket, to be signed by [`JoinToken::new`].
    pub fn new(id: u64, issued: Wall, lifetime: Duration, is_single_use: bool) -> Self {
        Self {
            id,
            issued,
            expires: issued.after(lifetime),
            is_single_use,
            signature: [0; 32],
        }
    }

    /// Verifies the ticket's signature against `secret`.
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

/// Failure to redeem a join token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum JoinError {
    /// The token was rejected; other nodes would reject it too.
    #[error("{0}; create a new join token with `maelstromd token` on a node of the cluster")]
    Rejected(String),
    /// A transient failure; retrying may succeed.
    #[error("{0}")]
    Unreachable(String),
}

/// Rejection message for a token issued before the last rotation.
pub const OUTDATED: &str = "the cluster key was rotated after the join token was issued";

impl JoinToken {
    /// Signs a ticket with the secret of a node.
    ///
    /// # Errors
    /// No key can be derived.
    pub fn new(of: Token, mut ticket: JoinTicket) -> Result<Self, TrustError> {
        let signature = hmac::sign(&key(&of.secret)?, &ticket.content());
        ticket.signature.copy_from_slice(signature.as_ref());
        Ok(Self {
            cluster: of.cluster,
            authority: trust::node_authority_key(of.cluster, &of.secret)?,
            ticket,
            seeds: of.seeds,
        })
    }

    /// Exchanges the token for the cluster secret at `address`. Requires a tokio runtime.
    ///
    /// # Errors
    /// The node is unreachable, belongs to another cluster, or rejects the token.
    pub async fn redeem(&self, address: SocketAddr) -> Result<Secret, JoinError> {
        let failed = |error: &dyn fmt::Display| JoinError::Unreachable(error.to_string());
        let own: SocketAddr = match address {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let endpoint = quinn::Endpoint::client(own).map_err(|error| failed(&error))?;
        let tls = trust::joining(self.cluster, self.authority, trust::ALPN_JOIN)
            .map_err(|error| failed(&error))?;

        let exchange = async {
            let connecting =
                endpoint.connect_with(quinn::ClientConfig::new(tls), address, SERVER_NAME);
            let connection =
                connecting
                    .map_err(|error| failed(&error))?
                    .await
                    .map_err(|error| {
                        let error = DialError::of(&error);
                        if error == DialError::OtherSecret {
                            JoinError::Rejected(OUTDATED.to_owned())
                        } else {
                            failed(&error)
                        }
                    })?;

            let (mut send, mut receive) =
                connection.open_bi().await.map_err(|error| failed(&error))?;
            let sent = frame::write(&mut send, &self.ticket.to_bytes().into()).await;
            sent.map_err(|error| failed(&error))?;
            let response = frame::read_unshared(&mut receive, RESPONSE_MAX, RESPONSE_TIMEOUT).await;
            connection.close(CloseCode::Unused.number(), b"");
            let response = response.map_err(|error| failed(&error))?;
            wire::decode::<Result<[u8; 32], JoinError>, RESPONSE_MAX>(&response)
                .map_err(|error| failed(&error))
        };

        let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
            .await
            .map_err(|_| failed(&DialError::TimedOut))??;
        response.map(Secret::from_bytes)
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

/// Either kind of credential for joining a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnyToken {
    Join(JoinToken),
    /// The secret itself, as `maelstromd token --new` prints it.
    Secret(Token),
}

impl FromStr for AnyToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (bytes, seeds) = match token::unpack(PREFIX, text, 8 + 32 + TICKET_LEN) {
            Err(TokenError::NotAToken) => return text.parse().map(Self::Secret),
            unpacked => unpacked?,
        };

        let parse = || {
            let (cluster, rest) = bytes.split_first_chunk()?;
            let (authority, ticket) = rest.split_first_chunk()?;
            Some(JoinToken {
                cluster: ClusterId(u64::from_be_bytes(*cluster)),
                authority: CaPublicKey(*authority),
                ticket: JoinTicket::from_bytes(ticket)?,
                seeds,
            })
        };
        parse().map(Self::Join).ok_or(TokenError::Damaged)
    }
}

/// A joining node's request for the cluster secret.
#[derive(Debug)]
pub struct JoinRequest {
    pub ticket: JoinTicket,
    pub from: SocketAddr,
    /// Reply channel for the secret or a rejection reason. If dropped, the client retries.
    pub reply: oneshot::Sender<Result<Secret, JoinError>>,
}

/// Forwards a join request to the daemon and sends its response. The caller enforces a timeout.
pub(super) async fn handle_join(
    connection: &quinn::Connection,
    requests: &mpsc::Sender<JoinRequest>,
) -> Option<()> {
    let (mut send, mut receive) = connection.accept_bi().await.ok()?;
    let ticket = frame::read_unshared(&mut receive, TICKET_LEN, RESPONSE_TIMEOUT).await;
    let ticket = JoinTicket::from_bytes(&ticket.ok()?)?;

    let from = super::hello::seen(connection);
    let (reply, response) = oneshot::channel();
    requests
        .try_send(JoinRequest {
            ticket,
            from,
            reply,
        })
        .ok()?;

    let response = response.await.ok()?.map(|secret| *secret.as_bytes());
    frame::write(&mut send, &wire::encode(&response).ok()?.into())
        .await
        .ok()?;
    connection.closed().await;
    Some(())
}
