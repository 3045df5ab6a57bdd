//! Files of another version: while two versions of a component run, a page of one may ask the other
//! for its files; and later there are only the kept ones.

use http::{Request, Response, StatusCode, request};

use super::Forwarder;
use super::response::Delivered;
use super::sender::HttpCarrier;
use crate::placement::dispatch::{Dispatch, Scope};
use crate::proxy::asset_cache::FileRequest;
use crate::proxy::body::{Body, Payload};
use crate::proxy::deliver::{Delivery, Outcome};

impl Forwarder {
    /// Asks an instance of another version for a file. If that one has the file, its response replaces
    /// `first`, a 404.
    pub(super) async fn ask_other_version(
        &self,
        delivery: &mut Delivery<'_>,
        carrier: &mut HttpCarrier<'_>,
        first: &mut Delivered,
    ) {
        let is_file =
            |head: &&request::Parts| FileRequest::of(head, &delivery.component.name).is_some();
        let Some(head) = carrier.retries.head().filter(is_file).cloned() else {
            return;
        };
        let Some(other) = self.admission.other_version(first.instance()) else {
            return;
        };
        // If requests held a permit of one instance while they wait for the other, both could be
        // blocked for good.
        if let Delivered::Local(local) = first
            && !local.permit.become_connection(u32::MAX)
        {
            return;
        }
        let dispatch = &mut Dispatch::new(Scope::Instance, Some(other));
        let again = Request::from_parts(head, Payload::default());
        if let Ok(Outcome::Answered(second)) = delivery.run(carrier, dispatch, again).await
            && second.status() == StatusCode::OK
        {
            *first = second;
        }
    }

    /// Keeps a file that never changes, and replaces a 404 by such a file. `request` returns the
    /// request if that asks for something that is the same for everybody.
    pub(super) async fn with_kept_files(
        &self,
        response: Response<Body>,
        request: impl FnOnce() -> Option<FileRequest>,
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
            Some(request) => files.find(&request).await,
            None => None,
        };
        found.unwrap_or(response)
    }
}
