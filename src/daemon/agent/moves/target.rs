//! Target side of a volume move. Writes no registry rows; it only reports whether its copy is
//! durable.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryFutureExt as _};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use super::error::MoveError;
use super::{POLL_INTERVAL, VolumeMover, read_frame, write_frame};
use crate::daemon::deadline::{STALL_TIMEOUT, STEP_TIMEOUT, within};
use crate::daemon::rpc::stream::VolumeOffer;
use crate::model::component::Workload;
use crate::model::volume_move::{VolumeAccess, VolumeMove};
use crate::proxy::PeerStream;

/// Timeout for the source's move row to replicate here. Usually milliseconds, or one anti-entropy
/// round if the push was lost.
const ROW_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of frames buffered for the disk, in addition to the stream's own buffer.
const FRAME_BUFFER_CAPACITY: usize = 8;

/// Receives the volumes offered by a peer.
pub(crate) async fn serve(
    moves: Arc<VolumeMover>,
    offer: VolumeOffer,
    mut stream: PeerStream,
    abandoned: impl Future<Output = ()>,
) {
    let result = match moves.acquire_lock().await {
        Ok(_lock) => {
            let result = tokio::select! {
                result = moves.receive(&offer, &mut stream) => result,
                () = abandoned => Err(MoveError::Abandoned),
                () = moves.gone(offer.from) => Err(MoveError::SourceGone),
                () = moves.stop.cancelled() => Err(MoveError::TargetStopping),
            };
            moves.clear().await;
            result
        }
        Err(busy) => Err(busy),
    };
    let answer = result.err().map(|error| error.to_string());
    let answer = answer.unwrap_or_default();
    if let Err(error) = write_frame(&mut stream.send, answer.as_bytes()).await {
        tracing::info!(answer, %error, "cannot respond to the source node of a volume move");
    }
}

impl VolumeMover {
    async fn receive(&self, offer: &VolumeOffer, stream: &mut PeerStream) -> Result<(), MoveError> {
        let (copier, me) = (self.copier()?, self.view.me());
        let names: Vec<String> = offer.volumes.keys().cloned().collect();
        copier.check_access()?;
        copier.clear().await?;
        self.until_known(offer, |last, number| last.number == number)
            .await?;
        self.check_absent(&names).await?;
        let group = self.catalog.read().moving_group(names.clone());
        for component in group.components.values() {
            if let Workload::Image(image) = &component.workload {
                let fetched = copier.fetch(image).await;
                fetched.map_err(|cause| MoveError::Image(component.name.clone(), cause))?;
            }
        }
        write_frame(&mut stream.send, &[]).await?;

        let first = read_frame(&mut stream.receive);
        let first = within(STEP_TIMEOUT, "stopping the instances", first).await?;
        self.until_known(offer, |last, number| last.may_write(me, number))
            .await?;
        self.check_absent(&names).await?;
        let (frames, mut archive) = mpsc::channel(FRAME_BUFFER_CAPACITY);
        let archive = futures_util::stream::poll_fn(move |task| archive.poll_recv(task));
        let archive = StreamReader::new(archive.map(std::io::Result::Ok));
        let import = copier.import(&names, archive).map_err(MoveError::Copy);
        let (imported, ()) =
            tokio::try_join!(import, forward_frames(first, &mut stream.receive, frames))?;
        Ok(copier.keep(imported).await?)
    }

    /// Waits until `check` holds for the rows of all volumes.
    async fn until_known(
        &self,
        offer: &VolumeOffer,
        check: impl Fn(&VolumeMove, u64) -> bool,
    ) -> Result<(), MoveError> {
        let is_known = || self.catalog.read().volume_moves.all(&offer.volumes, &check);
        let wait = async {
            while !is_known() {
                tokio::time::sleep(POLL_INTERVAL / 10).await;
            }
            Ok(())
        };
        within(ROW_TIMEOUT, "syncing the cluster state", wait).await
    }

    /// Fails if any of the volumes already exists here. A move never overwrites data.
    async fn check_absent(&self, names: &[String]) -> Result<(), MoveError> {
        for name in names {
            if !self.copier()?.has(name).await? {
                continue;
            }
            let me = self.view.me();
            let node = self
                .view
                .status()
                .nodes
                .get(&me)
                .map(|info| info.name.clone());
            let node = node.unwrap_or_else(|| me.to_string());
            let definitions = self.catalog.read();
            let last = definitions.volume_moves.get(name);
            return Err(match last.map(|last| last.access(me)) {
                Some(VolumeAccess::Stale) => MoveError::StaleCopy {
                    name: name.clone(),
                    node,
                },
                Some(VolumeAccess::Open | VolumeAccess::Paused) | None => {
                    MoveError::Exists(name.clone())
                }
            });
        }
        Ok(())
    }
}

/// Forwards frames until the empty terminator. Fails if the stream ends before it.
async fn forward_frames(
    mut frame: Bytes,
    receive: &mut (impl AsyncRead + Unpin),
    frames: mpsc::Sender<Bytes>,
) -> Result<(), MoveError> {
    while !frame.is_empty() {
        let next = async {
            // Ignore a send error: if the import stops reading, it reports the cause.
            let _ = frames.send(frame).await;
            read_frame(receive).await
        };
        frame = within(STALL_TIMEOUT, "writing volume data", next).await?;
    }
    Ok(())
}
