//! Dispatches requests from peers and from this node to their handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use maelstrom_io::telemetry;
use maelstrom_transport::Reply;
use tokio::sync::{mpsc, oneshot};

use super::codec::{self, Request};
use super::{Rpc, RpcError};

/// Capacity of the RPC queue. Requests wait only until their task is spawned, which takes
/// microseconds.
const QUEUE_CAPACITY: usize = 256;

#[derive(Debug)]
pub(crate) enum Responder {
    Peer(Reply),
    Local(oneshot::Sender<Bytes>),
}

impl Responder {
    fn send(self, response: Bytes) {
        match self {
            Self::Peer(reply) => reply.send(response),
            Self::Local(reply) => drop(reply.send(response)),
        }
    }
}

/// The queue in front of the [`Router`]. It accepts requests before the handlers exist.
#[derive(Debug, Clone)]
pub(crate) struct RequestQueue(mpsc::Sender<(Request, Responder)>);

pub(crate) type RequestReceiver = mpsc::Receiver<(Request, Responder)>;

impl RequestQueue {
    pub(crate) fn new() -> (Self, RequestReceiver) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (Self(sender), receiver)
    }

    /// Enqueues a request. Responds with `Overloaded` if the queue is full, because the node task
    /// must not block.
    pub(crate) fn submit(&self, request: Request, responder: Responder) {
        match self.0.try_reserve() {
            Ok(slot) => slot.send((request, responder)),
            Err(_) => responder.send(codec::encode_error(RpcError::Overloaded)),
        }
    }

    /// Executes an RPC on the local node. Waits for queue capacity and has no timeout, so that a
    /// busy node does not report itself as missing.
    pub(super) async fn call(&self, request: Request) -> Result<Bytes, RpcError> {
        let (reply, response) = oneshot::channel();
        let sent = self.0.send((request, Responder::Local(reply))).await;
        sent.map_err(|_| RpcError::Stopping)?;
        response.await.map_err(|_| RpcError::Stopping)
    }
}

type Handler = Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, RpcError>> + Send>;

/// Maps RPC method names to their handlers.
#[derive(Default)]
pub(crate) struct Router(BTreeMap<&'static str, Handler>);

impl Router {
    pub(crate) fn route<R: Rpc>(mut self, state: &Arc<R::State>) -> Self {
        let state = Arc::clone(state);
        let handler: Handler = Box::new(move |body| {
            let state = Arc::clone(&state);
            Box::pin(async move {
                let request: R = codec::decode(&body)?;
                codec::encode(&request.handle(state).await)
            })
        });

        let previous = self.0.insert(R::METHOD, handler);
        debug_assert!(previous.is_none(), "duplicate RPC method {}", R::METHOD);
        self
    }

    /// Spawns a task per request. The transport's stream limit bounds their number per peer.
    pub(crate) async fn serve(self, mut requests: RequestReceiver) {
        while let Some((Request { method, body }, responder)) = requests.recv().await {
            let Some(handler) = self.0.get(method.as_str()) else {
                responder.send(codec::encode_error(RpcError::UnknownMethod(method)));
                continue;
            };

            let response = handler(body);
            telemetry::spawn("rpc", async move {
                responder.send(response.await.unwrap_or_else(codec::encode_error));
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::cluster::rpc::RpcResult;

    #[derive(Serialize, Deserialize)]
    struct Subtract(String);

    impl Rpc for Subtract {
        const METHOD: &'static str = "subtract";
        type Response = Option<u8>;
        type State = u8;

        async fn handle(self, from: Arc<u8>) -> RpcResult<Self> {
            let number = self
                .0
                .parse()
                .map_err(|_| RpcError::remote("not a number"))?;
            Ok(from.checked_sub(number))
        }
    }

    fn request(method: &str, body: &'static str) -> Request {
        Request {
            method: method.to_owned(),
            body: body.into(),
        }
    }

    #[tokio::test]
    async fn an_empty_response_is_distinct_from_every_error() {
        let (queue, requests) = RequestQueue::new();
        let router = Router::default().route::<Subtract>(&Arc::new(5));
        telemetry::spawn("rpc server", router.serve(requests));
        let call = async |method, body| -> RpcResult<Subtract> {
            let response = queue.call(request(method, body)).await.expect("a response");
            codec::decode(&response).expect("a valid response")
        };

        assert_eq!(call("subtract", r#""2""#).await, Ok(Some(3)));
        assert_eq!(call("subtract", r#""6""#).await, Ok(None));
        assert_eq!(
            call("subtract", r#""x""#).await,
            Err(RpcError::remote("not a number"))
        );
        assert!(matches!(
            call("subtract", "{").await,
            Err(RpcError::Codec(_))
        ));
        assert_eq!(
            call("add", "").await,
            Err(RpcError::UnknownMethod("add".to_owned()))
        );
    }

    #[test]
    fn a_full_queue_responds_with_overloaded() {
        let (queue, _requests) = RequestQueue::new();
        let submit = || {
            let (reply, mut response) = oneshot::channel();
            queue.submit(request("subtract", ""), Responder::Local(reply));
            response.try_recv().ok()
        };
        assert!((0..QUEUE_CAPACITY).all(|_| submit().is_none()));

        let response = codec::decode::<RpcResult<Subtract>>(&submit().expect("a response"));

        assert_eq!(response, Ok(Err(RpcError::Overloaded)));
    }
}
