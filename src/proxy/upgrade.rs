//! Tunnels for upgraded connections such as WebSockets. Copies opaque bytes until both directions
//! close; the instance counts as in use throughout.

use std::future::Future;
use std::sync::Arc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use maelstrom_io::wake::poll_on_wake;
use tokio::io::copy_bidirectional;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admission::Permit;
use crate::hop::PeerStream;
use crate::long_lived::LongLivedTracker;

/// All open tunnels. Their number is bounded by `concurrency.connections`.
#[derive(Debug, Default)]
pub(crate) struct Tunnels {
    open: TaskTracker,
    closing: CancellationToken,
    pub(crate) long_lived: Arc<LongLivedTracker>,
}

impl Tunnels {
    pub(crate) fn open(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    /// Copies until both directions have ended, one has failed, the instance is stopping, or the
    /// node closes its tunnels.
    pub(crate) async fn run(&self, client: OnUpgrade, instance: OnUpgrade, permit: Permit) {
        self.run_copy(copy(client, instance), Some(&permit)).await;
        drop(permit);
    }

    /// As [`Tunnels::run`], between the client or the instance and a stream to a peer. Only the
    /// instance's node has a `permit`.
    pub(crate) async fn run_hop(&self, end: OnUpgrade, stream: PeerStream, permit: Option<Permit>) {
        let copied = async {
            let mut end = TokioIo::new(end.await.map_err(TunnelError::Upgrade)?);
            let mut stream = tokio::io::join(stream.receive, stream.send);
            let copied = copy_bidirectional(&mut end, &mut stream).await;
            copied.map_err(TunnelError::Copy)
        };
        self.run_copy(copied, permit.as_ref()).await;
        drop(permit);
    }

    async fn run_copy(
        &self,
        copied: impl Future<Output = Result<(u64, u64), TunnelError>>,
        permit: Option<&Permit>,
    ) {
        let _open = self.open.token();
        let registered = permit.map(|permit| self.long_lived.tunnel(permit.endpoint()));
        let stopping = async {
            match &registered {
                Some(registered) => registered.end.cancelled().await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            copied = copied => match copied {
                Ok((sent, received)) => tracing::debug!(sent, received, "upgraded connection closed"),
                Err(error) => tracing::debug!(%error, "upgraded connection failed"),
            },
            () = poll_on_wake(self.closing.cancelled()) => tracing::debug!("upgraded connection closed: the node is stopping"),
            () = poll_on_wake(stopping) => tracing::debug!("upgraded connection closed: the instance is stopping"),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum TunnelError {
    #[error("the HTTP protocol upgrade failed")]
    Upgrade(#[source] hyper::Error),
    #[error("cannot relay data between the client and the instance")]
    Copy(#[source] std::io::Error),
}

async fn copy(client: OnUpgrade, instance: OnUpgrade) -> Result<(u64, u64), TunnelError> {
    let (client, instance) = tokio::try_join!(client, instance).map_err(TunnelError::Upgrade)?;
    let mut client = TokioIo::new(client);
    let mut instance = TokioIo::new(instance);
    copy_bidirectional(&mut client, &mut instance)
        .await
        .map_err(TunnelError::Copy)
}
