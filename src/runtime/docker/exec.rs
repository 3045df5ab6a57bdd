//! Starts an exec session's supervisor in a container. The binary is copied in first, so any image
//! works; read-only containers have it mounted instead.
//!
//! Docker's own TTYs are not used, because Docker leaves the process running after its client
//! disconnects.

use std::io;

use bollard::container::LogOutput;
use bollard::exec::StartExecResults;
use bollard::models::ExecConfig;
use bollard::query_parameters::UploadToContainerOptionsBuilder;
use futures_util::TryStreamExt as _;
use maelstrom_io::disk::try_on_disk;
use maelstrom_model::component::Workload;
use maelstrom_session::Exec;
use tokio_util::io::StreamReader;

use super::Shared;
use super::client::{LONG_TIMEOUT, SHORT_TIMEOUT};
use super::create::SUPERVISOR;
use crate::exec::{Pipes, arguments, static_supervisor};
use crate::{ExecError, InstanceSpec, RuntimeError};

/// File name of the supervisor binary, which is copied to the container's root directory because
/// any other directory may be a mount.
const SUPERVISOR_FILE_NAME: &str = ".maelstrom-exec";

pub(super) async fn start(
    shared: &Shared,
    spec: &InstanceSpec,
    exec: &Exec,
) -> Result<Pipes, ExecError> {
    let instance = shared.table.get(&spec.id).ok_or(ExecError::ContainerGone)?;
    let container = instance.container().ok_or(ExecError::ContainerGone)?;
    instance.wait_for_snapshot().await;
    let copied = instance
        .supervisor
        .get_or_try_init(|| copy_supervisor(shared, container));
    let config = ExecConfig {
        cmd: Some(arguments(copied.await?, exec)),
        user: exec.user.clone().or_else(|| {
            (exec.copy.is_some() && root_overrides_permissions(spec)).then(|| "0:0".to_owned())
        }),
        // As with `docker cp`, paths are relative to the root directory.
        working_dir: exec.copy.as_ref().map(|_| "/".to_owned()),
        attach_stdin: Some(true),
        attach_stdout: Some(true),
        // stderr carries only startup errors from Docker or the loader.
        attach_stderr: Some(true),
        ..ExecConfig::default()
    };
    let started = shared.client.call("exec", SHORT_TIMEOUT, async |docker| {
        let created = docker.create_exec(container, config).await?;
        docker.start_exec(&created.id, None).await
    });
    match started.await.map_err(RuntimeError::from)? {
        StartExecResults::Attached { output, input } => {
            let output = output.map_ok(LogOutput::into_bytes);
            Ok(Pipes {
                send: Box::new(input),
                receive: Box::new(StreamReader::new(output.map_err(io::Error::other))),
            })
        }
        StartExecResults::Detached => Err(ExecError::Detached),
    }
}

/// Whether root can access every file. Otherwise, the container's own user can copy more.
fn root_overrides_permissions(spec: &InstanceSpec) -> bool {
    let Workload::Image(image) = &spec.component.workload else {
        return false;
    };
    let lists = |all: &[String]| {
        all.iter()
            .any(|capability| capability == "ALL" || capability.ends_with("DAC_OVERRIDE"))
    };
    !lists(&image.container.cap_drop) || lists(&image.container.cap_add)
}

/// Copies the supervisor binary into the container, unless its file system is read-only, and
/// returns the in-container path.
async fn copy_supervisor(shared: &Shared, container: &str) -> Result<String, ExecError> {
    let read = try_on_disk(|| {
        let path = static_supervisor()?;
        std::fs::read(&path).map_err(|error| ExecError::SupervisorUnreadable(path, error))
    });
    let archive = archive(&read.await?)?;
    let options = UploadToContainerOptionsBuilder::new().path("/").build();
    let copied = shared.client.call("copy", LONG_TIMEOUT, async |docker| {
        let body = bollard::body_full(archive.into());
        (docker.upload_to_container(container, Some(options), body)).await
    });
    match copied.await {
        Ok(()) => Ok(format!("/{SUPERVISOR_FILE_NAME}")),
        Err(error) if error.message.contains("marked read-only") => Ok(SUPERVISOR.to_owned()),
        Err(error) => Err(ExecError::Runtime(error.into())),
    }
}

/// Builds a tar archive containing `program` as a world-executable file.
fn archive(program: &[u8]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(program.len() as u64);
    archive.append_data(&mut header, SUPERVISOR_FILE_NAME, program)?;
    archive.into_inner()
}
