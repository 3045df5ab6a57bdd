//! HTTP protocol upgrades. Web pages cannot trigger these, because browsers only set `Upgrade` for
//! WebSockets.

use axum::extract::FromRequestParts;
use axum::response::{IntoResponse as _, Response};
use http::header::{CONNECTION, UPGRADE};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use maelstrom_io::telemetry;
use tokio::sync::oneshot;

use super::StreamPermit;
use crate::api::ApiError;

/// Extractor for an upgrade request. Holds a [`StreamPermit`].
#[derive(Debug)]
pub struct Upgrade {
    permit: StreamPermit,
    requested: Option<(HeaderValue, OnUpgrade)>,
}

impl<S: Sync> FromRequestParts<S> for Upgrade {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let protocol = parts.headers.get(UPGRADE).cloned();
        Ok(Self {
            requested: protocol.zip(parts.extensions.remove()),
            permit: StreamPermit::from_request_parts(parts, state).await?,
        })
    }
}

impl Upgrade {
    /// Spawns `serve` and responds once it accepts or rejects the upgrade. The task is cancelled on
    /// server shutdown, so it cannot delay a daemon upgrade.
    ///
    /// # Errors
    /// The client did not request `protocol`, or `serve` rejected the upgrade.
    pub async fn serve<F: Future<Output = ()> + Send + 'static>(
        self,
        protocol: &'static str,
        serve: impl FnOnce(PendingUpgrade) -> F,
    ) -> Result<Response, ApiError> {
        let Some((_, upgraded)) = self
            .requested
            .filter(|(requested, _)| requested == protocol)
        else {
            let hint = format!("send the headers `Connection: upgrade` and `Upgrade: {protocol}`");
            return Err(
                ApiError::invalid("this endpoint requires a connection upgrade").hint(hint),
            );
        };

        let (decision_tx, decision_rx) = oneshot::channel();
        let served = self.permit.during(serve(PendingUpgrade {
            decision_tx,
            upgraded,
        }));
        telemetry::spawn("upgraded connection", served);

        let stopping = |_| ApiError::unavailable("this node is shutting down");
        decision_rx.await.map_err(stopping)??;
        let headers = [(CONNECTION, "upgrade"), (UPGRADE, protocol)];
        Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
    }
}

/// An upgrade that has not been accepted or rejected yet.
#[derive(Debug)]
pub struct PendingUpgrade {
    decision_tx: oneshot::Sender<Result<(), ApiError>>,
    upgraded: OnUpgrade,
}

impl PendingUpgrade {
    /// Accepts the upgrade. Returns `None` if the client has disconnected.
    pub async fn accept(self) -> Option<TokioIo<Upgraded>> {
        self.decision_tx.send(Ok(())).ok()?;
        self.upgraded.await.ok().map(TokioIo::new)
    }

    pub fn reject(self, error: ApiError) {
        // Ignore a send error, which only means that the client has disconnected.
        let _ = self.decision_tx.send(Err(error));
    }
}
