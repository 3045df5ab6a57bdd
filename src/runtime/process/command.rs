//! Builds a component's command: executable, working directory, environment and port. Validates up
//! front and returns user-facing errors.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use maelstrom_model::Component;
use maelstrom_model::cfg::DIRECTORY_VARIABLE;
use maelstrom_model::component::{Command as CommandSpec, Kind, PORT_VARIABLE, Workload};
use rustix::process::{Pid, Signal};

use super::record::InstanceDir;
use super::{failed, user};
use crate::files::SettingsFiles;
use crate::mesh_names::HOSTS;
use crate::supervisor::SupervisorKey;
use crate::{CheckError, InstanceOwner, InstanceSpec, RuntimeError, supervisor};

/// The variables that an instance inherits from the daemon. Others may hold secrets of the daemon
/// (tokens, credentials of SQS) or break programs (`LD_*`, `RUST_*`).
const INHERITED_ENV_VARS: [&str; 4] = ["PATH", "LANG", "TZ", "TMPDIR"];

/// Directories, relative to an application, where package managers install executables.
const PROGRAM_DIRS: [&str; 5] = [
    "venv/bin",
    ".venv/bin",
    "node_modules/.bin",
    "vendor/bin",
    "bin",
];

/// Attempts to get a free port that none of our instances uses. The system picks ports at random
/// from some 28,000, so even with a thousand instances, eight failures in a row happen once in
/// 10^11 starts.
const PORT_TRIES: usize = 8;

/// The command of a component. A component with an image is an error.
pub(super) fn command_of(component: &Component) -> Result<&CommandSpec, RuntimeError> {
    match &component.workload {
        Workload::Command(command) => Ok(command),
        Workload::Image(image) => Err(failed(format!(
            "cannot run component {} from an image ({}): this node runs only host processes; \
             start maelstromd with `--runtime docker`, or replace the image with a command",
            component.name, image.reference
        ))),
    }
}

/// Binds the instance's fixed port, or a free port if none is configured. Jobs inherit the socket.
/// Other instances bind the port again themselves; if another process takes it first, they exit and
/// are restarted.
pub(super) fn listen(
    component: &Component,
    used_ports: &BTreeSet<u16>,
) -> Result<(TcpListener, SocketAddr), RuntimeError> {
    if let Some(port) = component.named_port() {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.get()));
        return match TcpListener::bind(address) {
            Ok(listener) => Ok((listener, address)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(failed(format!(
                "port {port} of component {} is in use by another process or instance; omit the \
                 port to assign each instance a free port through $PORT",
                component.name
            ))),
            Err(error) => Err(failed(format!(
                "port {port} of component {} cannot be used: {error}",
                component.name
            ))),
        };
    }

    for _ in 0..PORT_TRIES {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let bound = listener.and_then(|listener| Ok((listener.local_addr()?, listener)));
        let (address, listener) =
            bound.map_err(|error| failed(format!("no free port on this node: {error}")))?;
        if !used_ports.contains(&address.port()) {
            return Ok((listener, address));
        }
    }

    Err(failed(
        "no free port on this node: all candidate ports are assigned to running instances"
            .to_owned(),
    ))
}

/// Role of a command within an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommandRole {
    /// The instance's main process.
    Instance,
    /// An auxiliary command sharing the instance's mesh names and sockets.
    Auxiliary,
}

/// Builds the command, except for its output redirection.
pub(super) fn build(
    spec: &InstanceSpec,
    owner: &InstanceOwner,
    key: &SupervisorKey,
    address: SocketAddr,
    home: &InstanceDir,
    settings_files: &SettingsFiles,
    role: CommandRole,
) -> Result<Command, RuntimeError> {
    let component = &spec.component;
    let workload = command_of(component)?;
    let cwd = working_directory(component, workload, home)?;
    let Some((name, arguments)) = workload.argv.split_first() else {
        return Err(failed(format!(
            "component {} has an empty command",
            component.name
        )));
    };
    let program = program(name, &search_path(component), &cwd)?;

    let is_supervised = component.kind.is_supervised();
    let mesh_config = mesh_config(component, settings_files, role);

    let mut command = if is_supervised || mesh_config.is_some() {
        let mut command = Command::new(supervisor::host_binary());
        command.arg0("maelstrom-supervisor").arg(program);
        command
    } else {
        let mut command = Command::new(program);
        command.arg0(name);
        command
    };
    command
        .args(arguments)
        .current_dir(cwd)
        .stdin(Stdio::null())
        .process_group(0);

    reset_environment(&mut command);
    // Use a per-instance PID file; Rails and others refuse to start if they share one.
    command.env("PIDFILE", home.pid_file());
    command.envs(spec.variables());

    // Set Maelstrom's variables after the component's so that they cannot be overridden: they
    // identify our processes.
    if is_supervised {
        let launch_options = supervisor::LaunchOptions {
            listen: address,
            secret: &key.secret(&spec.id),
            is_listening: component.kind == Kind::Job,
            exit_file: Some(&home.exit_file()),
            // Load no Lambda extensions: any installed on the host do not belong to this function.
            extensions: None,
            is_metadata_blocked: false,
        };
        let config = supervisor::config(component, launch_options, mesh_config.as_ref());
        command.env(supervisor::VARIABLE, config);
    } else if let Some(mesh_config) = &mesh_config {
        let config = supervisor::exec_config(mesh_config, Some(name));
        command.env(supervisor::VARIABLE, config);
    }

    if !is_supervised && !component.env.contains_key(PORT_VARIABLE) {
        command.env(PORT_VARIABLE, address.port().to_string());
    }
    if let Some((names, _)) = &settings_files.calls {
        command.envs(names.variables(spec, address.port()));
    }
    add_settings(&mut command, settings_files);

    command
        .env("MAELSTROM_COMPONENT", component.name.as_str())
        .env("MAELSTROM_INSTANCE_ID", spec.id.as_str())
        .env("MAELSTROM_VERSION", &spec.version)
        .env("MAELSTROM_NODE_ID", owner.node.to_string())
        .env("MAELSTROM_CLUSTER_ID", owner.cluster.to_string());
    Ok(command)
}

/// The supervisor's service mesh configuration, if the instance has mesh names.
fn mesh_config(
    component: &Component,
    settings_files: &SettingsFiles,
    role: CommandRole,
) -> Option<serde_json::Value> {
    let has_hosts = !component.uses.is_empty() && supervisor::may_mount().is_ok();
    let (names, dir) = settings_files.calls.as_ref()?;

    let hosts = has_hosts.then(|| dir.join(HOSTS));
    let dir = (role == CommandRole::Instance).then_some(dir.as_path());
    Some(supervisor::calls(names, dir, hosts.as_deref()))
}

/// Replaces the daemon's environment with the few variables that an instance may inherit.
fn reset_environment(command: &mut Command) {
    command.env_clear().envs(user::variables().iter().cloned());
    for name in INHERITED_ENV_VARS {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }
}

fn working_directory(
    component: &Component,
    workload: &CommandSpec,
    home: &InstanceDir,
) -> Result<PathBuf, RuntimeError> {
    let cwd = workload
        .cwd
        .as_ref()
        .map_or_else(|| home.scratch(), PathBuf::from);
    if !cwd.is_dir() {
        let cwd = cwd.display();
        let name = &component.name;
        return Err(failed(format!(
            "working directory {cwd} of component {name} does not exist"
        )));
    }
    Ok(cwd)
}

fn search_path(component: &Component) -> OsString {
    let own = component.env.get("PATH").map(OsString::from);
    own.or_else(|| std::env::var_os("PATH")).unwrap_or_default()
}

/// Sets the environment variables that point to the settings files.
fn add_settings(command: &mut Command, settings_files: &SettingsFiles) {
    let Some(dir) = &settings_files.dir else {
        return;
    };
    command.env(DIRECTORY_VARIABLE, dir);
    for (variable, name) in &settings_files.variables {
        command.env(variable, dir.join(name));
    }
}

/// Runs a command to completion, killing its process group after `limit`. Fails unless it exits
/// with code 0.
pub(super) async fn run(mut command: Command, limit: Duration) -> Result<(), CheckError> {
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let program = Path::new(command.get_program()).to_owned();
    let mut child = tokio::process::Command::from(command)
        // Kill the check if the instance is stopped meanwhile.
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| CheckError::Spawn(program.clone(), error))?;
    let group = child
        .id()
        .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));

    let ended = tokio::time::timeout(limit, child.wait()).await;
    if let (Err(_), Some(group)) = (&ended, group) {
        _ = rustix::process::kill_process_group(group, Signal::KILL);
        _ = child.wait().await;
    }

    match ended {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(CheckError::ProcessFailed(program, status)),
        Ok(Err(error)) => Err(CheckError::Wait(program, error)),
        Err(_) => Err(CheckError::ProcessTimedOut(program, limit)),
    }
}

/// Resolves a command name to an executable file, as a shell would.
fn program(name: &str, path: &OsString, cwd: &Path) -> Result<PathBuf, RuntimeError> {
    let executable = |file: &Path| {
        file.is_file() && rustix::fs::access(file, rustix::fs::Access::EXEC_OK).is_ok()
    };

    if name.contains('/') {
        let file = cwd.join(name);
        return match file.try_exists() {
            Ok(true) if executable(&file) => Ok(file),
            Ok(true) => Err(failed(format!(
                "command {} is not executable; add execute permission with `chmod +x`",
                file.display()
            ))),
            Ok(false) => Err(failed(format!("command {} does not exist", file.display()))),
            Err(error) => Err(failed(format!(
                "cannot access command {}: {error}",
                file.display()
            ))),
        };
    }

    let files = std::env::split_paths(path).map(|directory| directory.join(name));
    let mut non_executable = None;
    for file in files {
        if executable(&file) {
            return Ok(file);
        }
        if file.is_file() {
            non_executable = Some(file);
        }
    }

    let local = PROGRAM_DIRS
        .iter()
        .map(|dir| format!("{dir}/{name}"))
        .find(|file| executable(&cwd.join(file)));
    Err(failed(match (non_executable, local) {
        (Some(file), _) => format!(
            "command {} is not executable; add execute permission with `chmod +x`",
            file.display()
        ),
        (None, Some(local)) => {
            format!("command {name:?} not found in PATH; did you mean `{local}`?")
        }
        (None, None) => format!(
            "command {name:?} not found in PATH ({})",
            path.to_string_lossy()
        ),
    }))
}

/// Explains why a program could not be started.
pub(super) fn explain(command: &Command, error: &io::Error) -> RuntimeError {
    let program = Path::new(command.get_program()).display();
    failed(
        match error
            .raw_os_error()
            .map(rustix::io::Errno::from_raw_os_error)
        {
            Some(rustix::io::Errno::NOENT) => {
                format!(
                    "cannot run command {program}: its `#!` interpreter or dynamic loader is \
                     missing"
                )
            }
            Some(rustix::io::Errno::NOEXEC) => {
                format!(
                    "cannot run command {program}: exec format error (no `#!` line, or built for \
                     another architecture)"
                )
            }
            _ => format!("cannot start command {program}: {error}"),
        },
    )
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn error_suggests_application_local_executable() {
        let dir = tempfile::tempdir().expect("a directory");
        let refused = || program("flask", &"/nowhere".into(), dir.path());
        let reason = refused().expect_err("not found").reason;
        assert!(reason.ends_with("not found in PATH (/nowhere)"), "{reason}");
        let folder = dir.path().join(".venv/bin");
        fs::create_dir_all(&folder).expect("a directory");
        fs::write(folder.join("flask"), "").expect("a file");
        let mode = fs::Permissions::from_mode(0o755);
        fs::set_permissions(folder.join("flask"), mode).expect("a mode");
        let reason = refused().expect_err("not in PATH").reason;
        assert!(reason.contains("mean `.venv/bin/flask`"), "{reason}");
    }
}
