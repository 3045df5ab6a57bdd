//! 404 fallback for version skew. During a rollout, one version's pages may request their assets
//! from the other version; afterwards only the asset cache has them.

use http::{Request, Response, StatusCode, request};

use super::Forwarder;
use super::response::UpstreamResponse;
use super::sender::HttpSender;
use crate::placement::dispatch::{DispatchScope, DispatchState};
use crate::proxy::asset_cache::AssetRequest;
use crate::proxy::body::{Body, Payload};
use crate::proxy::deliver::{Delivery, DeliveryOutcome};

impl Forwarder {
    /// Retries a 404 on an instance of another version, and replaces `first` if it succeeds.
    pub(super) async fn retry_on_other_version(
        &self,
        delivery: &mut Delivery<'_>,
        sender: &mut HttpSender<'_>,
        first: &mut UpstreamResponse,
    ) {
        let is_file =
            |head: &&request::Parts| AssetRequest::of(head, &delivery.component.name).is_some();
        let Some(head) = sender.retries.head().filter(is_file).cloned() else {
            return;
        };
        let Some(other) = self.admission.other_version(first.instance()) else {
            return;
        };
        // Release the permit first: holding one instance's permit while waiting for the other's
        // could deadlock.
        if let UpstreamResponse::Local(local) = first
            && !local.permit.become_connection(u32::MAX)
        {
            return;
        }
        let dispatch = &mut DispatchState::new(DispatchScope::Instance, Some(other));
        let again = Request::from_parts(head, Payload::default());
        if let Ok(DeliveryOutcome::Responded(second)) = delivery.run(sender, dispatch, again).await
            && second.status() == StatusCode::OK
        {
            *first = second;
        }
    }

    /// Caches immutable assets, and replaces a 404 with a cached asset. `request` returns the
    /// request if it is cacheable.
    pub(super) async fn apply_asset_cache(
        &self,
        response: Response<Body>,
        request: impl FnOnce() -> Option<AssetRequest>,
    ) -> Response<Body> {
        let is_missing = response.status() == StatusCode::NOT_FOUND;
        let Some(files) = self
            .files
            .as_ref()
            .filter(|_| is_missing || response.status() == StatusCode::OK)
        else {
            return response;
        };
        if !is_missing {
            return files.keep(response, request);
        }
        let found = match request() {
            Some(request) => Box::pin(files.find(&request)).await,
            None => None,
        };
        found.unwrap_or(response)
    }
}
