//! The requests about projects and their blobs.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use hyper::body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::watch;

use super::http_client::CHANGE_TIMEOUT;
use super::{Client, ClientError};
use crate::admin::api::{
    BlobList, Expect, List, ProjectPlan, ProjectSpec, ProjectView, ReleaseQuery, ReleaseView,
};
use crate::model::blob::Digest;

/// How long an upload may stand still. After its last byte the node writes it to its disk.
const STALL: Duration = Duration::from_secs(120);

/// How many bytes of a blob are read at once.
const CHUNK: u64 = 256 * 1024;

/// A method for each request. All of them fail with a [`ClientError`].
impl Client {
    pub async fn projects(&self) -> Result<List<ProjectView>, ClientError> {
        self.get(&["projects"], &()).await
    }

    pub async fn project(&self, name: &str) -> Result<ProjectView, ClientError> {
        self.get(&["projects", name], &()).await
    }

    /// The history of a project, newest first.
    pub async fn releases(&self, name: &str) -> Result<List<ReleaseView>, ClientError> {
        self.get(&["projects", name, "releases"], &()).await
    }

    /// What a project consists of now, without its secrets.
    pub async fn project_spec(&self, name: &str) -> Result<ProjectSpec, ClientError> {
        self.get(&["projects", name, "spec"], &()).await
    }

    /// Begins a release of this state, or without one the undo of the last release.
    pub async fn release(
        &self,
        name: &str,
        spec: Option<&ProjectSpec>,
        query: &ReleaseQuery,
    ) -> Result<ProjectPlan, ClientError> {
        let (method, path, body) = match spec {
            Some(spec) => (
                Method::PUT,
                vec!["projects", name],
                serde_json::json!(spec).to_string(),
            ),
            None => (Method::POST, vec!["projects", name, "undo"], String::new()),
        };
        self.edit(method, &path, query, body, &Expect::Any).await
    }

    /// Removes a project with all that it has put, and returns what it was.
    pub async fn remove_project(&self, name: &str) -> Result<ProjectView, ClientError> {
        self.edit(Method::DELETE, &["projects", name], &(), "", &Expect::Any)
            .await
    }

    /// Those of these blobs that the cluster lacks.
    pub async fn missing_blobs(&self, blobs: &BlobList) -> Result<BlobList, ClientError> {
        let body = serde_json::json!(blobs).to_string();
        self.edit(Method::POST, &["blobs", "missing"], &(), body, &Expect::Any)
            .await
    }

    /// Sends the next `size` bytes of `from` as a blob. `progress` gets how many of them are sent.
    pub async fn put_blob(
        &self,
        (digest, size): (Digest, u64),
        from: impl AsyncRead + Unpin + Send + 'static,
        mut progress: impl FnMut(u64),
    ) -> Result<(), ClientError> {
        let (left, mut changes) = watch::channel(size);
        // The body is dropped after its last byte, and the wait for the answer still needs its deadline.
        let _kept = left.clone();
        let mut request = self.request(Method::PUT, &["blobs", &digest.to_string()], &(), "")?;
        request
            .headers_mut()
            .insert(http::header::CONTENT_LENGTH, size.into());
        let answer = self.ask::<BlobList>(request.map(|_| Upload { from, left }), CHANGE_TIMEOUT);
        let stalled = async {
            while tokio::time::timeout(STALL, changes.changed()).await.is_ok() {
                progress(size - *changes.borrow());
            }
        };
        tokio::select! {
            answer = answer => answer.map(drop),
            () = stalled => Err(ClientError::Timeout { target: self.target().clone(), limit: STALL }),
        }
    }
}

/// The body of an upload.
struct Upload<R> {
    from: R,
    /// How many bytes are still to be read.
    left: watch::Sender<u64>,
}

impl<R: AsyncRead + Unpin> Body for Upload<R> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let left = *self.left.borrow();
        if left == 0 {
            return Poll::Ready(None);
        }
        let mut bytes = vec![0; left.min(CHUNK) as usize];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.from).poll_read(task, &mut buffer))?;
        let read = buffer.filled().len();
        bytes.truncate(read);
        self.left.send_replace(left - read as u64);
        Poll::Ready(Some(match read {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(Frame::data(bytes.into())),
        }))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(*self.left.borrow())
    }
}
