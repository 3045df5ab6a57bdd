//! Target side of a volume move. Writes no registry rows; it only reports whether its copy is
//! durable.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryFutureExt as _};
use maelstrom_model::component::Workload;
use maelstrom_model::snapshot::Trigger;
use maelstrom_model::volume_move::VolumeMove;
use maelstrom_proxy::PeerStream;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;
use tracing::Instrument as _;

use super::source::check_no_foreign_writer;
use super::{MoveError, POLL_INTERVAL, read_frame, write_frame};
use crate::cluster::rpc::frames::{FrameReader, FrameStream};
use crate::cluster::rpc::stream::VolumeOffer;
use crate::deadline::{STALL_TIMEOUT, STEP_TIMEOUT, within};
use crate::volumes::snapshots::operation::Progress;
use crate::volumes::{VolumeManager, check_not_diverged, is_stale, snapshots};

/// Timeout for the source's move row to replicate here. Usually milliseconds, or one anti-entropy
/// round if the push was lost.
const ROW_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of frames buffered for the disk, in addition to the stream's own buffer.
const FRAME_BUFFER_CAPACITY: usize = 8;

/// Receives the volumes offered by a peer.
pub(crate) async fn serve(
    manager: &VolumeManager,
    offer: VolumeOffer,
    stream: PeerStream,
    abandoned: impl Future<Output = ()>,
) {
    let span = tracing::info_span!("move", volumes = ?offer.volumes, from = %offer.from);
    let mut stream = FrameStream::from(stream);
    let result = match manager.agent.acquire_move_lock().await {
        Ok(_lock) => {
            let result = tokio::select! {
                result = manager.receive(&offer, &mut stream).instrument(span) => result,
                () = abandoned => Err(MoveError::Abandoned),
                () = manager.gone(offer.from) => Err(MoveError::SourceGone),
                () = manager.stop.cancelled() => Err(MoveError::TargetStopping),
            };
            manager.agent.clear_copier().await;
            result
        }
        Err(busy) => Err(busy.into()),
    };

    let answer = result
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default();
    if let Err(error) = write_frame(&mut stream.send, answer.as_bytes()).await {
        tracing::info!(answer, %error, "cannot respond to the source node of a volume move");
    }
}

impl VolumeManager {
    async fn receive(
        &self,
        offer: &VolumeOffer,
        stream: &mut FrameStream,
    ) -> Result<(), MoveError> {
        let copier = self.agent.copier()?;
        let me = self.context.me.node;
        let names: Vec<String> = offer.volumes.keys().cloned().collect();

        copier.check_access()?;
        copier.clear().await?;
        self.until_known(offer, |last, number| last.number == number)
            .await?;

        let mut leftovers = Vec::new();
        for name in &names {
            // A claim remains where a component was pinned to another node without its data.
            let is_claimed = self
                .context
                .catalog
                .read()
                .volume_claims
                .on(me)
                .contains(name);
            let is_stale = is_stale(&self.context.catalog.read(), name, me);
            if (is_claimed || is_stale) && copier.has(name).await? {
                leftovers.push(name.clone());
            }
        }

        self.check_absent(&names, &leftovers).await?;
        check_not_diverged(
            &self.context.catalog.read(),
            &leftovers,
            me,
            self.context.name.as_str(),
        )?;
        check_no_foreign_writer(&self.context, &leftovers).await?;

        let group = self.context.catalog.read().moving_group(names.clone());
        for component in group.components.into_values() {
            let component = self.context.catalog.with_login(component);
            if let Workload::Image(image) = &component.workload {
                let fetch = copier
                    .fetch(image)
                    .map_err(|cause| MoveError::Image(component.name.clone(), cause));
                within(STEP_TIMEOUT, "pulling the images", fetch).await?;
            }
        }

        displace(self, &leftovers).await?;
        write_frame(&mut stream.send, &[]).await?;

        let mut import = None;
        for rounds_left in (0..=offer.rounds_ahead.unwrap_or(0)).rev() {
            let first = read_frame(&mut stream.receive);
            let first = within(STEP_TIMEOUT, "waiting for the source node", first).await?;
            // The earlier rounds only fill a private directory.
            if rounds_left == 0 {
                self.until_known(offer, |last, number| last.may_write(me, number))
                    .await?;
            }

            let pending = if let Some(pending) = import.take() {
                pending
            } else {
                self.check_absent(&names, &leftovers).await?;
                copier.begin_import(&names).await?
            };
            let (frames, mut archive) = mpsc::channel(FRAME_BUFFER_CAPACITY);
            let archive = futures_util::stream::poll_fn(move |task| archive.poll_recv(task));
            let archive = StreamReader::new(archive.map(std::io::Result::Ok));
            let filled = copier.import(pending, archive).map_err(MoveError::Copy);
            let (filled, ()) =
                tokio::try_join!(filled, forward_frames(first, &mut stream.receive, frames))?;

            if rounds_left == 0 {
                copier.keep(filled).await?;
            } else {
                import = Some(filled);
                write_frame(&mut stream.send, &[]).await?;
            }
        }
        Ok(())
    }

    /// Waits until `check` holds for the rows of all volumes.
    async fn until_known(
        &self,
        offer: &VolumeOffer,
        check: impl Fn(&VolumeMove, u64) -> bool,
    ) -> Result<(), MoveError> {
        let is_known = || {
            self.context
                .catalog
                .read()
                .volume_moves
                .all(&offer.volumes, &check)
        };
        let wait = async {
            while !is_known() {
                tokio::time::sleep(POLL_INTERVAL / 10).await;
            }
            Ok(())
        };
        within(ROW_TIMEOUT, "syncing the cluster state", wait).await
    }

    /// Fails if one of the volumes exists here, apart from the `leftovers` of the same volumes.
    async fn check_absent(&self, names: &[String], leftovers: &[String]) -> Result<(), MoveError> {
        for name in names.iter().filter(|name| !leftovers.contains(name)) {
            if self.agent.copier()?.has(name).await? {
                return Err(MoveError::Exists(name.clone()));
            }
        }
        Ok(())
    }
}

/// Saves the stale copies that the move replaces.
async fn displace(manager: &VolumeManager, names: &[String]) -> Result<(), MoveError> {
    if names.is_empty() {
        return Ok(());
    }
    let lock = manager.snapshots.lock(names.to_vec()).await;
    let progress = Progress::default();
    let saved = snapshots::create(manager, &lock, &lock.volumes, Trigger::Restore, &progress).await;
    for name in names {
        manager.agent.copier()?.discard_staging(name).await?;
    }
    saved.map_err(|cause| MoveError::StaleCopy {
        name: names.join(" "),
        node: manager.context.cluster.name(manager.context.me.node),
        cause: Box::new(cause),
    })
}

/// Forwards frames until the empty terminator. Fails if the stream ends before it.
async fn forward_frames(
    mut frame: Bytes,
    receive: &mut FrameReader,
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
