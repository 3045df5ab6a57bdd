//! Client methods for restoring, exporting and importing volumes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Method;
use hyper::body::{Body, Frame};
use tokio::io::{AsyncRead, ReadBuf};

use super::http_client::{CHANGE_TIMEOUT, RESPONSE_TIMEOUT};
use super::{BodyStream, Client, ClientError};
use crate::admin::api::{
    ImportQuery, OperationView, RestorePlan, RestoreQuery, RestoreSelector, RestoreStep,
    VolumeQuery,
};

/// Read buffer size for archive uploads, in bytes.
const CHUNK_SIZE: usize = 256 * 1024;

/// Restore, export and import endpoints. Each method returns a [`ClientError`] on failure.
impl Client {
    /// Plans a restore or an import without changing anything.
    pub async fn plan_restore(
        &self,
        selector: &RestoreSelector,
    ) -> Result<RestorePlan, ClientError> {
        let body = serde_json::json!(selector).to_string();
        let request = self.request(Method::POST, &["restores", "plan"], &(), body)?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }

    /// Starts one step of a plan in the background.
    pub async fn start_restore(
        &self,
        step: &RestoreStep,
        query: RestoreQuery,
    ) -> Result<OperationView, ClientError> {
        let body = serde_json::json!(step).to_string();
        let request = self.request(Method::POST, &["restores"], &query, body)?;
        self.request_json(request, RESPONSE_TIMEOUT).await
    }

    /// Streams a crash-consistent tar archive of a volume.
    pub async fn export_volume(
        &self,
        name: &str,
        node: Option<&str>,
    ) -> Result<BodyStream, ClientError> {
        let (path, node) = (["volumes", name, "export"], node.map(str::to_owned));
        let request = self.request(Method::POST, &path, &VolumeQuery { node }, "")?;
        let response = self.send(request, CHANGE_TIMEOUT).await?;
        Ok(BodyStream::new(self.target().clone(), response.into_body()))
    }

    /// Uploads a tar archive, calling `on_chunk` with the size in bytes of each chunk. The returned
    /// operation reports whether the import succeeds.
    pub async fn import_volume(
        &self,
        name: &str,
        query: &ImportQuery,
        archive: impl AsyncRead + Unpin + Send + 'static,
        on_chunk: impl Fn(u64) + Unpin + Send + 'static,
    ) -> Result<OperationView, ClientError> {
        let request = self.request(Method::POST, &["volumes", name, "import"], query, "")?;
        let request = request.map(|_| ChunkedBody { archive, on_chunk });
        self.request_json(request, CHANGE_TIMEOUT).await
    }
}

/// A request body of unknown length.
struct ChunkedBody<R, F> {
    archive: R,
    on_chunk: F,
}

impl<R: AsyncRead + Unpin, F: Fn(u64) + Unpin> Body for ChunkedBody<R, F> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let mut bytes = vec![0; CHUNK_SIZE];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.archive).poll_read(task, &mut buffer))?;
        let read = buffer.filled().len();
        bytes.truncate(read);
        (self.on_chunk)(read as u64);
        Poll::Ready((read > 0).then(|| Ok(Frame::data(bytes.into()))))
    }
}
