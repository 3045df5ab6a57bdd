//! Locates and configures the supervisor (`src/supervisor.rs`), which runs a job or function as its
//! child, delivers events and reports the exit status. Other instances also launch through it if
//! they use the service mesh.

use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use serde_json::{Value, json};

use super::mesh_names::{CALL_PORT, MeshNames};
use crate::model::Component;
use crate::model::component::Kind;

pub(super) use crate::supervisor::VARIABLE;

/// The name of the supervisor binary, installed next to `maelstromd`.
const BINARY_NAME: &str = "maelstrom-supervisor";

/// Path of the current executable.
const SELF_EXE: &str = "/proc/self/exe";

/// Whether instances of this component have a supervisor.
pub(super) fn is_needed(component: &Component) -> bool {
    matches!(component.kind, Kind::Job | Kind::Function)
}

/// Returns the supervisor for local processes: the standalone binary if installed, else maelstromd
/// itself, which works even after an upgrade replaced its file.
pub(super) fn host_binary() -> PathBuf {
    installed().unwrap_or_else(|| SELF_EXE.into())
}

/// Locates the standalone supervisor. Packages link it statically so that it runs in containers.
pub(super) fn installed() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?;
    let here = program.parent()?;
    let dirs = [here.join("../lib/maelstrom"), here.to_owned()];
    let programs = dirs.into_iter().map(|place| place.join(BINARY_NAME));
    programs
        .filter_map(|program| program.canonicalize().ok())
        .next()
}

/// Checks whether this host permits mounting a hosts file for an instance. The first call spawns
/// a probe process; the result is cached.
pub(super) fn may_mount() -> Result<(), &'static io::Error> {
    static FOUND: OnceLock<io::Result<()>> = OnceLock::new();
    let probe = || {
        let config = json!({"kind": "check", "calls": {"hosts": "/etc/hosts"}});
        let mut command = Command::new(host_binary());
        command.arg0("maelstrom-supervisor").arg("check");
        command.env_clear().env(VARIABLE, config.to_string());
        let output = command.current_dir("/").stdin(Stdio::null()).output()?;
        if output.status.success() {
            return Ok(());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let why = stderr.trim().rsplit(": ").next().unwrap_or_default();
        Err(io::Error::other(why))
    };
    let found = FOUND.get_or_init(|| {
        probe().inspect_err(|why| {
            tracing::warn!(%why,
                "cannot mount an /etc/hosts per instance; host processes will share the host's"
            );
        })
    });
    found.as_ref().copied()
}

/// Per-instance addresses and paths for the supervisor.
#[derive(Debug, Clone, Copy)]
pub(super) struct LaunchOptions<'a> {
    pub(super) listen: SocketAddr,
    /// Whether stdin is a socket already listening on `listen`.
    pub(super) is_listening: bool,
    pub(super) exit_file: Option<&'a Path>,
    /// Directory containing a function's Lambda extensions.
    pub(super) extensions: Option<&'a str>,
}

/// Builds the supervisor's service mesh configuration. `folder` contains the daemon socket for the
/// socket holder (`None` for auxiliary commands); `hosts` is the process's hosts file.
pub(super) fn calls(names: &MeshNames, folder: Option<&Path>, hosts: Option<&Path>) -> Value {
    let has_names = names.has_names();
    let invoke_api = names.invoke_api.map(|at| SocketAddr::from((at, CALL_PORT)));
    json!({
        "folder": folder.filter(|_| has_names || invoke_api.is_some()),
        "hosts": hosts, "invoke_api": invoke_api, "has_names": has_names,
    })
}

/// Builds the supervisor configuration (the value of [`VARIABLE`]) for a service or worker. `arg0`
/// overrides the process's `argv[0]`.
pub(super) fn exec_config(calls: &Value, arg0: Option<&str>) -> String {
    json!({"kind": "exec", "calls": calls, "arg0": arg0}).to_string()
}

/// Builds the supervisor configuration (the value of [`VARIABLE`]) for a job or function.
pub(super) fn config(
    component: &Component,
    place: LaunchOptions<'_>,
    calls: Option<&Value>,
) -> String {
    let Component {
        name,
        kind,
        handler,
        event_timeout,
        events,
        freeze_after,
        max_body,
        ..
    } = component;
    let mut config = json!({
        "listen": place.listen, "is_listening": place.is_listening, "exit_file": place.exit_file,
        "calls": calls,
    });
    if place.listen.ip().is_loopback() {
        config["node_user"] = rustix::process::geteuid().as_raw().into();
    }
    if *kind == Kind::Function {
        // AWS's "MB" means MiB.
        let memory = component.memory_limit.unwrap_or(component.memory_reserve) >> 20;
        config["function"] = json!({
            "name": name,
            "handler": handler,
            "timeout_ms": u64::try_from(event_timeout.as_millis()).unwrap_or(u64::MAX),
            "memory_mb": memory,
            "concurrency": component.nominal_concurrency(),
            "events": events,
            "freeze": freeze_after.is_some(),
            "max_body": max_body.unwrap_or(u64::MAX),
            "extensions": place.extensions,
        });
    }
    config["kind"] = match kind {
        Kind::Function => "function".into(),
        Kind::Job | Kind::Service | Kind::Worker => "job".into(),
    };
    config.to_string()
}
