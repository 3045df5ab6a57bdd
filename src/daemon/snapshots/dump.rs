//! Fills a staging copy from a dump command, for databases that are too large to freeze.

use bytes::BytesMut;
use futures_util::future::join3;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf};

use super::{ARCHIVE_TIMEOUT, SnapshotError};
use crate::base::id::ComponentName;
use crate::daemon::agent::Services;
use crate::daemon::rpc::stream::ExecRequest;
use crate::model::component::Kind;
use crate::model::session::{CHUNK, Exec, Frame, HEARTBEAT};
use crate::model::shell_words;
use crate::proxy::AllowedRevisions;
use crate::runtime::exec::Pipes;
use crate::runtime::volume::{ByteCounter, Staged};

/// Heartbeats without output after which the command counts as hung: ten minutes, which allows for
/// a spread checkpoint.
const SILENT_HEARTBEATS_MAX: u32 = 120;

/// Trailing bytes of stderr kept for the error message.
const STDERR_MAX: usize = 400;

const BUFFER: usize = 8 * CHUNK;

/// The component in which a volume's dump command runs: a writer with an instance on this node.
/// Without one, the volume can be copied directly.
pub(super) fn writer(services: &Services, volume: &String) -> Option<ComponentName> {
    let group = services.catalog.read().group([volume.clone()]);
    let status = services.view.status();
    let runs_here = |name: &ComponentName| {
        let mut loads = status.loads.get(name).into_iter().flatten();
        loads.any(|(node, load)| *node == services.me.node && load.ready > 0)
    };
    let writers = group.components.into_values().filter(|component| {
        component.kind != Kind::Job
            && component.writable_volumes().contains(volume)
            && runs_here(&component.name)
    });
    // Prefer the database to a sidecar that does not listen.
    let writer = writers.min_by_key(|component| component.kind != Kind::Service)?;
    Some(writer.name.clone())
}

/// Runs `command` and unpacks its output. The result counts only if the command exits with code 0.
pub(super) async fn stage(
    services: &Services,
    volume: &str,
    component: ComponentName,
    command: &str,
    copied: ByteCounter,
) -> Result<Staged, SnapshotError> {
    let failed = |cause: String| SnapshotError::Dump {
        volume: volume.to_owned(),
        cause,
    };
    let request = ExecRequest {
        component,
        instance: None,
        revisions: AllowedRevisions::Any,
        exec: Exec {
            command: shell_words::split(command).map_err(|error| failed(error.to_string()))?,
            ..Exec::default()
        },
    };
    let (client, server) = tokio::io::duplex(BUFFER);
    let (receive, send) = tokio::io::split(server);
    let pipes = Pipes {
        send: Box::new(send),
        receive: Box::new(receive),
    };
    let (stdout, archive) = tokio::io::duplex(BUFFER);
    let ((), exit, staged) = join3(
        services.sessions.serve(request, pipes),
        run_session(client, stdout),
        super::copier(services)?.stage_archive(volume, archive, copied),
    )
    .await;
    match (exit, staged) {
        (Ok(()), Ok(staged)) => Ok(staged),
        (Ok(()) | Err(DumpError::Unread), Err(error)) => Err(failed(error.to_string())),
        (Err(error), _) => Err(failed(error.to_string())),
    }
}

#[derive(Debug, thiserror::Error)]
enum DumpError {
    #[error("exit code {0}: {1}")]
    Exit(u8, String),
    #[error("{0}")]
    NotStarted(String),
    #[error("timed out after 10 minutes without output")]
    Stalled,
    #[error("timed out after {} hours", ARCHIVE_TIMEOUT.as_secs() / 3600)]
    TimedOut,
    #[error("the instance stopped")]
    Disconnected,
    #[error("unexpected output after the end of the archive")]
    Unread,
}

async fn run_session(session: DuplexStream, stdout: DuplexStream) -> Result<(), DumpError> {
    let (mut receive, mut send) = tokio::io::split(session);
    let mut buffer = BytesMut::new();
    if let Frame::Failed(reason) = next_frame(&mut receive, &mut buffer).await? {
        return Err(DumpError::NotStarted(reason));
    }
    let heartbeats = async {
        // The first frame closes the command's stdin.
        let mut frame = Frame::Input(Default::default());
        while send.write_all(&frame.encode()).await.is_ok() {
            tokio::time::sleep(HEARTBEAT).await;
            frame = Frame::Heartbeat;
        }
        std::future::pending().await
    };
    tokio::select! {
        result = copy_output(receive, buffer, stdout) => result,
        () = tokio::time::sleep(ARCHIVE_TIMEOUT) => Err(DumpError::TimedOut),
        never = heartbeats => never,
    }
}

async fn copy_output(
    mut receive: ReadHalf<DuplexStream>,
    mut buffer: BytesMut,
    mut stdout: DuplexStream,
) -> Result<(), DumpError> {
    let (mut stderr, mut silent) = (Vec::new(), 0);
    while silent < SILENT_HEARTBEATS_MAX {
        match next_frame(&mut receive, &mut buffer).await? {
            Frame::Stdout(bytes) => {
                silent = 0;
                // tar pads an archive with zeros, which the reader need not consume.
                if stdout.write_all(&bytes).await.is_err() && bytes.iter().any(|byte| *byte != 0) {
                    return Err(DumpError::Unread);
                }
            }
            Frame::Stderr(bytes) => {
                stderr.extend_from_slice(&bytes);
                stderr.drain(..stderr.len().saturating_sub(STDERR_MAX));
            }
            Frame::Exit(0) => return Ok(()),
            Frame::Exit(code) => {
                let stderr = String::from_utf8_lossy(&stderr);
                return Err(DumpError::Exit(code, stderr.trim().replace('\n', "; ")));
            }
            Frame::Heartbeat => silent += 1,
            Frame::Input(_)
            | Frame::Resize(_)
            | Frame::InputAck
            | Frame::Started
            | Frame::Failed(_) => {}
        }
    }
    Err(DumpError::Stalled)
}

async fn next_frame(
    receive: &mut ReadHalf<DuplexStream>,
    buffer: &mut BytesMut,
) -> Result<Frame, DumpError> {
    loop {
        if let Some(frame) = Frame::take(buffer).map_err(|_| DumpError::Disconnected)? {
            return Ok(frame);
        }
        buffer.reserve(CHUNK);
        let read =
            tokio::time::timeout(HEARTBEAT * SILENT_HEARTBEATS_MAX, receive.read_buf(buffer));
        if !matches!(read.await.map_err(|_| DumpError::Stalled)?, Ok(1..)) {
            return Err(DumpError::Disconnected);
        }
    }
}
