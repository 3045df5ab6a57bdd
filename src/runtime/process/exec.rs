//! Starts an exec session's supervisor with the environment and working directory of a process
//! instance.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::Arc;

use maelstrom_io::disk::try_on_disk;
use maelstrom_model::component::Workload;
use maelstrom_session::Exec;

use super::{Inner, command, file_limit, tree};
use crate::exec::{Pipes, arguments};
use crate::{ExecError, InstanceSpec, supervisor};

pub(super) async fn start(
    inner: &Arc<Inner>,
    spec: &InstanceSpec,
    address: SocketAddr,
    exec: &Exec,
) -> Result<Pipes, ExecError> {
    if exec.user.is_some() {
        return Err(ExecError::UserOfProcess);
    }

    let inner = Arc::clone(inner);
    let spec = spec.clone();
    let exec = exec.clone();
    let ours = try_on_disk(move || spawn(&inner, &spec, address, &exec)).await?;

    ours.set_nonblocking(true)?;
    let (receive, send) = tokio::net::UnixStream::from_std(ours)?.into_split();
    Ok(Pipes {
        send: Box::new(send),
        receive: Box::new(receive),
    })
}

/// Spawns the command and returns our end of its stdin/stdout socket. Blocks.
fn spawn(
    inner: &Inner,
    spec: &InstanceSpec,
    address: SocketAddr,
    exec: &Exec,
) -> Result<UnixStream, ExecError> {
    inner.get(&spec.id).ok_or(ExecError::ProcessGone)?;

    let program = supervisor::host_binary().display().to_string();
    let argv = match &spec.component.workload {
        Workload::Command(command) => command.argv.as_slice(),
        Workload::Image(_) => &[],
    };
    let mut command =
        inner.auxiliary_command(spec, address, arguments(&program, exec, &[], argv))?;
    command.envs(&exec.env);
    if let Some(dir) = &exec.workdir {
        command.current_dir(dir);
    }

    let (ours, input) = UnixStream::pair()?;
    let output = input.try_clone()?;
    let newest = u64::try_from(output.as_raw_fd()).unwrap_or(u64::MAX);
    command.stdin(OwnedFd::from(input));
    command.stdout(OwnedFd::from(output)).stderr(Stdio::null());

    let mut child = file_limit::spawn(&mut command, newest)
        .map_err(|error| command::explain(&command, &error))?;

    let pid = rustix::process::Pid::from_child(&child);
    tree::set_mark(pid, &spec.id);
    // The daemon may be protected from the OOM killer; the command must not be.
    _ = std::fs::write(format!("/proc/{}/oom_score_adj", child.id()), "0");

    // Use a plain thread, since shutdown would wait for a tokio blocking thread.
    let reap = std::thread::Builder::new().spawn(move || child.wait());
    Ok(reap.map(|_| ours)?)
}
