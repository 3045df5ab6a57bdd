//! An HTTP connector for the AWS SDK that reaches a component through the proxy, on any node.

use std::sync::Arc;

use aws_sdk_sqs::config::http::{HttpRequest, HttpResponse};
use aws_sdk_sqs::error::{BoxError, ConnectorError};
use aws_smithy_runtime_api::client::http::{HttpConnector, HttpConnectorFuture};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt as _, Limited};
use maelstrom_base::id::ComponentName;
use maelstrom_model::address::CALL_PORT;
use maelstrom_proxy::components::ComponentLookup;
use maelstrom_proxy::{EVENT, Forwarder, Payload};
use maelstrom_router::RouteTarget;

use super::client::LONG_POLL_TIMEOUT;

/// Ten messages of the maximum size (1 MiB), with room for JSON escapes.
const RESPONSE_MAX: usize = 32 << 20;

#[derive(Debug, Clone)]
pub(super) struct ComponentConnector {
    pub(super) forwarder: Arc<Forwarder>,
    pub(super) components: Arc<dyn ComponentLookup>,
    pub(super) server: ComponentName,
    pub(super) port: Option<u16>,
}

impl HttpConnector for ComponentConnector {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let this = self.clone();
        HttpConnectorFuture::new(
            async move { this.send(request).await.map_err(ConnectorError::io) },
        )
    }
}

impl ComponentConnector {
    async fn send(self, request: HttpRequest) -> Result<HttpResponse, BoxError> {
        let live = self.components.live(&self.server);
        // As in the service mesh, which never reaches an undeclared port of the host.
        let port = self
            .port
            .filter(|port| *port != CALL_PORT)
            .and_then(|port| live.as_ref()?.0.port_for_caller(port));
        let target = RouteTarget {
            port,
            ..RouteTarget::direct(self.server, live)
        };

        let mut headers = HeaderMap::new();
        headers.insert(EVENT, HeaderValue::from_static("call"));
        // SQS has no streaming requests.
        let body = Bytes::copy_from_slice(request.body().bytes().unwrap_or_default());
        let request = request.try_into_http1x()?.map(|_| Payload::from(body));

        let call = self
            .forwarder
            .call(&target, request, headers, Some(LONG_POLL_TIMEOUT));
        let (head, body) = call.await?.into_parts();
        let body = Limited::new(body, RESPONSE_MAX).collect().await?.to_bytes();
        let response = aws_smithy_runtime_api::http::Response::<Bytes>::try_from(
            Response::from_parts(head, body),
        )?;
        Ok(response.map(Into::into))
    }
}
