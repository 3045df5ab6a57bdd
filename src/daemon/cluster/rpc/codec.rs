//! The wire format of calls between nodes.
//!
//! Every RPC body is JSON, because responses reuse the admin API's types, whose optional fields need a
//! self-describing format. Map keys must therefore serialize as strings or integers. The envelope is
//! binary, so that the node state machine's frequent status deltas and lease votes stay compact.

use bytes::Bytes;
use maelstrom_base::wire;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Rpc, RpcError};

/// Maximum message size in bytes. Fits a status delta including row overhead, or lease votes for
/// ten thousand components.
pub(super) const MESSAGE_MAX: usize = 2 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Envelope {
    /// Served inline by the node task, so that RPC load cannot delay leases. The response is a binary
    /// `Option<maelstrom_node::NodeResponse>`.
    Node(maelstrom_node::Request),
    /// The response is a JSON `Result<Rpc::Response, RpcError>`.
    Rpc(Request),
}

impl Envelope {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RpcError> {
        wire::decode::<Self, MESSAGE_MAX>(bytes).map_err(RpcError::codec)
    }
}

/// An encoded [`Rpc`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(super) method: String,
    pub(super) body: Bytes,
}

impl Request {
    pub(super) fn new<R: Rpc>(request: &R) -> Result<Self, RpcError> {
        Ok(Self {
            method: R::METHOD.to_owned(),
            body: encode(request)?,
        })
    }
}

pub(super) fn encode(value: &impl Serialize) -> Result<Bytes, RpcError> {
    Ok(serde_json::to_vec(value).map_err(RpcError::codec)?.into())
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcError> {
    serde_json::from_slice(bytes).map_err(RpcError::codec)
}

/// Encodes an error response. The encoding is the same for every RPC method.
pub(crate) fn encode_error(error: RpcError) -> Bytes {
    // Serializing `RpcError` cannot fail, because it contains only strings.
    encode(&Err::<(), _>(error)).unwrap_or_default()
}
