//! Starts an exec session's supervisor in a container. The binary is mounted, so any image works.
//! It is copied in only if the engine is remote: what runs in a container can race Docker's archive
//! API (CVE-2026-42306).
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
use super::create::{EXEC_SUPERVISOR, command_line};
use crate::exec::{Pipes, arguments, static_supervisor};
use crate::{ExecError, InstanceSpec, RuntimeError};

pub(super) async fn start(
    shared: &Shared,
    spec: &InstanceSpec,
    exec: &Exec,
) -> Result<Pipes, ExecError> {
    let instance = shared.table.get(&spec.id).ok_or(ExecError::ContainerGone)?;
    let container = instance.container().ok_or(ExecError::ContainerGone)?;
    instance.wait_for_snapshot().await;

    if shared.client.is_local() {
        try_on_disk(static_supervisor).await?;
    } else {
        let copy = || copy_supervisor(shared, container);
        instance.has_supervisor.get_or_try_init(copy).await?;
    }

    let metadata = instance.image.get().cloned().unwrap_or_default();
    let (entrypoint, command) = command_line(&spec.component, &metadata);
    let env = exec
        .env
        .iter()
        .map(|(name, value)| format!("{name}={value}"));
    let config = ExecConfig {
        cmd: Some(arguments(EXEC_SUPERVISOR, exec, entrypoint, command)),
        env: Some(env.collect()),
        user: exec.user.clone().or_else(|| {
            (exec.copy.is_some() && root_overrides_permissions(spec)).then(|| "0:0".to_owned())
        }),
        // As with `docker cp`, paths are relative to the root directory.
        working_dir: exec
            .workdir
            .clone()
            .or_else(|| exec.copy.as_ref().map(|_| "/".to_owned())),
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
    let started = match started.await {
        Err(error) if error.is_conflict() && !is_running(shared, container).await => {
            return Err(ExecError::Exited);
        }
        result => result.map_err(RuntimeError::from)?,
    };
    match started {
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

async fn is_running(shared: &Shared, container: &str) -> bool {
    let state = shared.client.inspect(container).await.map(|it| it.state);
    state.is_ok_and(|state| state.and_then(|it| it.running) == Some(true))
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

async fn copy_supervisor(shared: &Shared, container: &str) -> Result<(), ExecError> {
    let read = try_on_disk(|| {
        let path = static_supervisor()?;
        std::fs::read(&path).map_err(|error| ExecError::SupervisorUnreadable(path, error))
    });
    let archive = archive(&read.await?)?;

    let options = UploadToContainerOptionsBuilder::new().path("/").build();
    let copied = shared.client.call("copy", LONG_TIMEOUT, async |docker| {
        let body = bollard::body_full(archive.into());
        docker
            .upload_to_container(container, Some(options), body)
            .await
    });
    Ok(copied.await.map_err(RuntimeError::from)?)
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

    archive.append_data(
        &mut header,
        EXEC_SUPERVISOR.trim_start_matches('/'),
        program,
    )?;
    archive.into_inner()
}
