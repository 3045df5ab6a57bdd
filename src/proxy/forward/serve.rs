//! Serves requests that peers forwarded, with the instances of this node.

use std::future::Future;
use std::sync::Arc;

use bytes::BytesMut;
use http::StatusCode;
use hyper::upgrade::OnUpgrade;
use tokio::io::AsyncWrite;

use super::Forwarder;
use super::response::{Delivered, LocalResponse};
use crate::admission::Permit;
use crate::endpoints::EndpointSet;
use crate::failure::Failure;
use crate::id::ComponentName;
use crate::model::Component;
use crate::placement::dispatch::{Dispatch, Scope};
use crate::proxy::body::Payload;
use crate::proxy::deliver::Outcome;
use crate::proxy::hop::serve::{BodyReader, First};
use crate::proxy::hop::wire::{RequestHead, ResponseHead};
use crate::proxy::hop::{self, PeerStream, Question};
use crate::proxy::upstream::Link;
use crate::telemetry;

impl Forwarder {
    /// Serves a request that a peer forwarded, with an instance of this node. `find` looks up the
    /// component. `abandoned` completes when the peer no longer wants the response. Returns when
    /// the response was sent or abandoned; at once, with the question, if the stream carries one
    /// instead of a request.
    pub async fn serve_peer<F, A>(
        &self,
        find: F,
        stream: PeerStream,
        abandoned: A,
    ) -> Option<Question<A>>
    where
        F: FnOnce(&ComponentName) -> Option<(Arc<Component>, Arc<EndpointSet>)>,
        A: Future<Output = ()>,
    {
        let mut send = stream.send;
        let (head, frames) = match hop::serve::read_first(stream.receive).await {
            Ok(First::Request(head, frames)) => (head, frames),
            Ok(First::Question(bytes)) => {
                return Some(Question {
                    bytes,
                    send,
                    abandoned,
                });
            }
            Err(error) => {
                tracing::debug!(%error, "cannot read the request of another node");
                return None;
            }
        };
        let live = find(&head.component);
        let (mut body_reader, payload) = BodyReader::new(frames, &head);
        let switched = tokio::select! {
            biased;
            switched = self.serve_one(live, head, payload, &mut send) => switched,
            () = body_reader.run() => None,
            () = abandoned => None,
        };
        if let Some((instance, permit, link)) = switched {
            let stream = PeerStream {
                send,
                receive: body_reader.into_raw(),
            };
            self.tunnels.run_hop(instance, stream, Some(permit)).await;
            drop(link);
        }
        None
    }

    /// Returns the instance's end of the connection if it switched the protocol.
    async fn serve_one(
        &self,
        live: Option<(Arc<Component>, Arc<EndpointSet>)>,
        head: RequestHead,
        payload: Payload,
        send: &mut Box<dyn AsyncWrite + Send + Unpin>,
    ) -> Option<(OnUpgrade, Permit, Link)> {
        let mut buf = BytesMut::with_capacity(hop::ROOM);
        let served = match &live {
            None => Err(Failure::NoComponent(head.component.clone())),
            Some(live) => {
                let (limit, has_body) = (head.remaining, head.has_body);
                let dispatch = &mut Dispatch::new(Scope::Node, head.instance.clone());
                let request = head.into_request(payload);
                let (mut delivery, mut carrier) = self.prepare(live, limit, &request);
                carrier.body_owner = has_body.then_some(&mut *send);
                delivery.run(&mut carrier, dispatch, request).await
            }
        };
        // A failed write needs no handling here: the peer notices that the response is missing.
        let _ = match served {
            Ok(Outcome::Answered(Delivered::Local(local))) => {
                let LocalResponse {
                    mut response,
                    link,
                    permit,
                    is_events,
                    timing,
                } = local;
                let switched = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                let instance = switched.then(|| hyper::upgrade::on(&mut response));
                let (parts, body) = response.into_parts();
                let (status, headers) = (parts.status, parts.headers);
                ResponseHead {
                    status,
                    headers,
                    timing,
                }
                .put(&mut buf);
                if let Some(instance) = instance {
                    let written = hop::call::write(send, &mut buf, false).await.is_ok();
                    return written.then_some((instance, permit, link));
                }
                let mut body = self.body(body, link, permit, is_events);
                hop::call::send_rest(&mut body, send, &mut buf).await
            }
            Ok(Outcome::Answered(Delivered::Remote(..))) => {
                unreachable!("a request that a peer forwarded is not forwarded again")
            }
            Ok(Outcome::Elsewhere(guard)) => {
                // Count it as forwarded until the node status of the others shows it.
                let pause = self.options.backoff;
                telemetry::spawn("sent back", async move {
                    tokio::time::sleep(pause).await;
                    drop(guard);
                });
                hop::wire::put_elsewhere(&mut buf);
                hop::call::write(send, &mut buf, true).await
            }
            Err(failure) => {
                hop::wire::put_failure(&mut buf, &failure);
                hop::call::write(send, &mut buf, true).await
            }
        };
        None
    }
}
