//! Source side of a volume move. Each stage is written ahead to the registry before it is executed.
//! Moves are not resumed after a restart: the next daemon finds the row and rolls the move back.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use super::error::MoveError;
use super::{FRAME_MAX, POLL_INTERVAL, read_frame, write_frame};
use crate::base::id::ComponentName;
use crate::base::telemetry;
use crate::daemon::agent::Services;
use crate::daemon::agent::task::Message;
use crate::daemon::cluster::rpc::stream::{StreamRequest, VolumeOffer};
use crate::daemon::deadline::{STALL_TIMEOUT, STEP_TIMEOUT, within};
use crate::gossip::Peer;
use crate::model::event_kind::EventKind;
use crate::model::volume_move::{Stage, VolumeMove};
use crate::observe::events::Subject;
use crate::registry::rows::node_bindings::VolumeGroup;
use crate::registry::rows::volume_moves::{self, MoveSequenceNumbers};
use crate::runtime::VolumeWriter;
use crate::runtime::docker::CopyError;

/// Timeout for Docker to remove the containers of stopped instances.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for the target to pull images and to save its stale copies, which may be large.
const PREPARE_TIMEOUT: Duration = Duration::from_hours(6);

/// Starts moving a group of volumes off this node in a background task.
///
/// # Errors
/// Another move is running, or the registry rejects the edit. Nothing was started.
pub(crate) async fn begin(
    services: &Arc<Services>,
    group: VolumeGroup,
    to: Peer,
) -> Result<(), MoveError> {
    let move_lock = services.moves.acquire_lock().await;
    let move_lock =
        move_lock.map_err(|cause| MoveError::OnNode(services.own_name(), Box::new(cause)))?;
    let (services, (reply, started)) = (Arc::clone(services), oneshot::channel());
    telemetry::spawn("volume move", async move {
        let edit = volume_moves::begin(group.volumes.clone(), services.me.node, to.node);
        let edited = services.registry_writer.edit(edit).await;
        let is_started = edited.is_ok();
        let sending = &services.moves.sending;
        sending.send_replace((group.volumes.clone(), 0));
        // The move continues even if the caller is gone.
        let _ = reply.send(edited.map(drop).map_err(MoveError::Edit));
        if is_started {
            let stop = &services.moves.stop;
            stop.run_until_cancelled(services.execute_move(&group, to))
                .await;
        }
        sending.send_replace(Default::default());
        drop(move_lock);
    });
    started.await.map_err(|_| MoveError::Panicked)?
}

impl Services {
    async fn execute_move(&self, group: &VolumeGroup, to: Peer) {
        let target = self.cluster.name(to.node);
        let volumes = Vec::from_iter(group.volumes.iter().cloned()).join(", ");
        let note = |what, text: String| {
            for name in group.components.keys() {
                let subject = Subject::Component(name.to_string());
                self.event_log.note(what, subject, Some(name), &text);
            }
            tracing::info!("{text}");
        };
        let result = tokio::select! {
            result = self.copy(group, to, &target) => result,
            () = self.moves.gone(to.node) => Err(MoveError::TargetGone(target.clone())),
        };
        // Commit outside the `select!`, so the result reliably reflects whether the node binding
        // changed.
        let result = match result {
            Ok(numbers) => self.advance(numbers, Stage::Copying, &target).await,
            Err(problem) => Err(problem),
        };
        match result {
            Ok(()) => note(
                EventKind::Moved,
                format!("volume {volumes} moved to node {target}"),
            ),
            Err(problem) => {
                self.repair(&problem.to_string()).await;
                let text = format!("volume {volumes} was not moved to node {target}: {problem}");
                note(EventKind::Failed, text);
            }
        }
    }

    /// Copies the volumes to the target node and waits until its copy is durable.
    async fn copy(
        &self,
        group: &VolumeGroup,
        to: Peer,
        target: &str,
    ) -> Result<MoveSequenceNumbers, MoveError> {
        let copier = self.moves.copier()?;
        let names = Vec::from_iter(group.volumes.iter().cloned());
        let number = |name: &String| {
            let number = self.catalog.read().volume_moves.get(name)?.number;
            Some((name.clone(), number))
        };
        let numbers: MoveSequenceNumbers = names.iter().filter_map(number).collect();
        let at_source =
            |cause| MoveError::OnNode(self.own_name(), Box::new(MoveError::Copy(cause)));
        copier.check_access().map_err(at_source)?;
        copier.clear().await?;
        for name in &names {
            self.volume_guard.check_not_missing(name).await?;
            // Ignore whether the volume exists: one that was never mounted does not exist yet, and
            // arrives empty on the target.
            copier.has(name).await?;
        }
        self.check_no_foreign_writer(&names).await?;
        let at_target = |cause| MoveError::OnNode(target.to_owned(), Box::new(cause));
        let offer = StreamRequest::Volumes(VolumeOffer {
            from: self.me.node,
            volumes: numbers.clone(),
        });
        let stream = offer.send(&self.cluster.transport, to).await;
        let mut stream = stream.map_err(MoveError::Io).map_err(at_target)?;
        let prepared = read_response(&mut stream.receive);
        let prepared = within(PREPARE_TIMEOUT, "preparing the target node", prepared).await;
        prepared.map_err(at_target)?;

        self.advance(numbers.clone(), Stage::Preparing, target)
            .await?;
        let mut response = pin!(read_response(&mut stream.receive));
        let sent = async {
            self.until_unused(&numbers).await?;
            self.send(&names, &mut stream.send).await
        };
        tokio::select! {
            biased;
            sent = sent => match sent {
                Ok(()) => {}
                // If the target closed the stream, prefer its error message.
                Err(problem) => return Err(match tokio::time::timeout(POLL_INTERVAL, response).await {
                    Ok(Err(cause)) => at_target(cause),
                    Ok(Ok(())) | Err(_) => problem,
                }),
            },
            early = &mut response => {
                return Err(at_target(early.err().unwrap_or(MoveError::EarlyResponse)));
            }
        }
        let kept = within(STEP_TIMEOUT, "flushing volume data to disk", response).await;
        kept.map_err(at_target)?;
        Ok(numbers)
    }

    async fn advance(
        &self,
        numbers: MoveSequenceNumbers,
        stage: Stage,
        target: &str,
    ) -> Result<(), MoveError> {
        let edit = volume_moves::advance(numbers, stage, target.to_owned());
        self.registry_writer.edit(edit).await?;
        Ok(())
    }

    /// Waits until the volumes have no writers. Instances are checked first, because one that was
    /// starting before the move may have no container yet.
    pub(crate) async fn until_unused(
        &self,
        numbers: &MoveSequenceNumbers,
    ) -> Result<(), MoveError> {
        let stopped = async {
            loop {
                let group = self.catalog.read().group(numbers.keys().cloned());
                let mut instances = 0;
                for name in group.components.into_keys() {
                    instances += self.count_instances(name).await?;
                }
                let is_current = |last: &VolumeMove, number| last.number == number;
                if !self.catalog.read().volume_moves.all(numbers, is_current) {
                    return Err(MoveError::Superseded);
                }
                let may_read = |last: &_, _| VolumeMove::may_read(last, instances);
                if self.catalog.read().volume_moves.all(numbers, may_read) {
                    return Ok::<_, MoveError>(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        within(STEP_TIMEOUT, "stopping the instances", stopped).await?;
        let end = self.clock.mono().after(REMOVE_TIMEOUT);
        let names = Vec::from_iter(numbers.keys().cloned());
        while let Some(writer) = self.runtime.volume_writers(&names).await?.pop() {
            if self.clock.mono() > end {
                return Err(in_use(writer));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails if a container that this node cannot stop writes to one of the volumes.
    pub(crate) async fn check_no_foreign_writer(&self, names: &[String]) -> Result<(), MoveError> {
        let writers = self.runtime.volume_writers(names).await?;
        let foreign = writers.into_iter().find(|writer| writer.is_foreign);
        foreign.map_or(Ok(()), |writer| Err(in_use(writer)))
    }

    async fn count_instances(&self, name: ComponentName) -> Result<usize, MoveError> {
        let (component, (reply, response)) = (Some(name), oneshot::channel());
        // Ignore a send error: if the node task has exited, awaiting the reply fails below.
        let _ = self
            .messages
            .send(Message::GetStatus { component, reply })
            .await;
        let statuses = response.await.map_err(|_| MoveError::SourceStopping)?;
        Ok(statuses.iter().map(|status| status.instances.len()).sum())
    }

    async fn send(
        &self,
        names: &[String],
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), MoveError> {
        let archive = self.moves.copier()?.export(names).await?;
        let mut archive = pin!(archive.map_err(MoveError::Copy));
        let what = "reading volume data";
        while let Some(bytes) = within(STALL_TIMEOUT, what, archive.try_next()).await? {
            for frame in bytes.chunks(FRAME_MAX) {
                write_frame(to, frame).await?;
            }
            let sending = &self.moves.sending;
            sending.send_modify(|(_, sent)| *sent += bytes.len() as u64);
        }
        write_frame(to, &[]).await
    }

    /// Aborts this node's unfinished moves. The caller must hold the move lock. If the registry
    /// write fails, the move controller retries.
    async fn repair(&self, problem: &str) {
        let name = self.own_name();
        let edit = volume_moves::repair(&self.catalog.read(), self.me.node, &name, problem);
        if let Some(edit) = edit
            && let Err(error) = self.registry_writer.edit(edit).await
        {
            tracing::info!(%error, "cannot finalize a volume move; will retry");
        }
    }

    fn own_name(&self) -> String {
        self.node_bindings.name(self.me.node)
    }
}

fn in_use(
    VolumeWriter {
        volume, container, ..
    }: VolumeWriter,
) -> MoveError {
    CopyError::InUse { volume, container }.into()
}

async fn read_response(receive: &mut (impl AsyncRead + Unpin)) -> Result<(), MoveError> {
    match read_frame(receive).await? {
        response if response.is_empty() => Ok(()),
        response => Err(MoveError::Remote(
            String::from_utf8_lossy(&response).into_owned(),
        )),
    }
}
