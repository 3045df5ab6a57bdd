//! A dedicated Docker engine for a node, in its network namespace and with its own images. It can
//! be stopped independently, and isolates containers between runs.

#![allow(
    dead_code,
    clippy::disallowed_methods,
    reason = "each test uses its part, and waits in real time"
)]
#![allow(unreachable_pub, reason = "shared by tests only")]

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::{image, sample};

/// Start and stop timeout. An engine starts in half a second on an idle machine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);

/// The image of the sample component.
pub const IMAGE: &str = "maelstrom-chaos:1";

/// The kind of engine, named after its image store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    /// The current engine of `scripts/with-docker`, with the defaults of Docker 29.0. Without a
    /// current engine, this is the same as `Classic`.
    Containerd,
    /// The engine that is installed on this machine.
    Classic,
}

impl Store {
    /// The `PATH` on which `dockerd` and its helpers are found.
    fn path(self) -> OsString {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let tools = sample::tools_dir();
        let dirs = std::env::split_paths(&path)
            .filter(|dir| self == Self::Containerd || !dir.starts_with(&tools));
        std::env::join_paths(dirs).expect("the parts of a PATH")
    }

    /// Makes a command that runs `dockerd` start this kind of engine.
    fn configure(self, command: &mut Command) -> anyhow::Result<()> {
        let version = Command::new("dockerd")
            .env("PATH", self.path())
            .arg("--version")
            .output();
        let version = String::from_utf8(version.context("dockerd is not installed")?.stdout)?;
        let major = version.split([' ', '.']).find_map(|word| word.parse().ok());
        command.env("PATH", self.path());
        if major >= Some(28) {
            let is_containerd = self == Self::Containerd;
            command.arg(format!("--feature=containerd-snapshotter={is_containerd}"));
            command.env("DOCKER_MIN_API_VERSION", "1.44");
        }
        Ok(())
    }
}

pub struct Engine {
    store: Store,
    dir: PathBuf,
    netns: String,
    child: Option<Child>,
}

impl Engine {
    /// Starts an engine with its data in `dir`, which must not be on an overlay file system.
    pub fn start(dir: PathBuf, netns: String, store: Store) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&dir)?;
        let mut engine = Self {
            store,
            dir,
            netns,
            child: None,
        };
        engine.begin()?;
        Ok(engine)
    }

    /// Starts the engine again after [`Self::stop`].
    pub fn begin(&mut self) -> anyhow::Result<()> {
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.dir.join("log"))?;
        // Use `nsenter`, because `ip netns exec` would hide the cgroups that Docker needs.
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/run/netns/{}", self.netns))
            .arg("dockerd");
        self.store.configure(&mut command)?;
        // Engines use the machine's containerd if it is running, and would share its images.
        command.args(["--containerd-namespace", &self.netns]);
        for (flag, name) in [
            ("--data-root", "data"),
            ("--exec-root", "run"),
            ("--pidfile", "pid"),
        ] {
            command.arg(flag).arg(self.dir.join(name));
        }
        // The test network, where registries have no certificates.
        command.args([
            "--host",
            &self.host(),
            "--insecure-registry",
            "198.18.0.0/24",
        ]);
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        // Use a separate process group, so that Ctrl-C does not reach the child.
        let child = command.process_group(0).spawn();
        self.child = Some(child.context("dockerd does not start")?);
        let responds = || {
            image::call_at(&self.socket(), "GET", "/_ping", "text/plain", b"")
                .is_ok_and(|(is, _)| is == 200)
        };
        let is_up = until(responds);
        ensure!(
            is_up,
            "dockerd does not answer: {}",
            last_line(&self.dir.join("log"))
        );
        Ok(())
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("docker.sock")
    }

    /// The value of `DOCKER_HOST` for this engine.
    pub fn host(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Imports the image of the sample component from a tarball.
    pub fn import(&self, tar: &[u8]) -> anyhow::Result<()> {
        let (name, tag) = IMAGE.split_once(':').context("a tag")?;
        let changes = "ENTRYPOINT%20%5B%22%2Ftestapp%22%5D";
        let path = format!("/images/create?fromSrc=-&repo={name}&tag={tag}&changes={changes}");
        let (status, response) =
            image::call_at(&self.socket(), "POST", &path, "application/x-tar", tar)?;
        ensure!(
            status == 200,
            "the image was refused: {}",
            String::from_utf8_lossy(&response)
        );
        Ok(())
    }

    /// Calls the Docker API with an optional JSON body. Panics unless the call succeeds.
    pub fn call(&self, method: &str, path: &str, body: Option<&Value>) {
        let socket = self.socket();
        let body = body.map(Value::to_string).unwrap_or_default();
        let response = image::call_at(&socket, method, path, "application/json", body.as_bytes());
        let (status, response) = response.expect("Docker answers");
        let response = String::from_utf8_lossy(&response);
        assert!(status < 300, "{method} {path}: {status} {response}");
    }

    /// The ids of all running containers.
    pub fn containers(&self) -> anyhow::Result<Vec<String>> {
        let (status, response) =
            image::call_at(&self.socket(), "GET", "/containers/json", "text/plain", b"")?;
        ensure!(
            status == 200,
            "the list of containers was refused with {status}"
        );
        let all: Vec<Value> = serde_json::from_slice(&response)?;
        Ok(all
            .iter()
            .filter_map(|container| container["Id"].as_str().map(str::to_owned))
            .collect())
    }

    /// Removes all running containers.
    pub fn clear(&self) {
        for id in self.containers().unwrap_or_default() {
            let _ = image::call_at(
                &self.socket(),
                "DELETE",
                &format!("/containers/{id}?force=1&v=1"),
                "text/plain",
                b"",
            );
        }
    }

    /// Stops the engine gracefully, with all its containers.
    pub fn stop(&mut self) {
        self.signal("TERM");
        if let Some(mut child) = self.child.take() {
            if !until(|| matches!(child.try_wait(), Ok(Some(_)))) {
                let _ = child.kill();
            }
            let _ = child.wait();
        }
    }

    /// Signals the engine. `STOP` pauses it while its containers keep running.
    pub fn signal(&self, name: &str) {
        if let Some(child) = &self.child {
            let arguments = [format!("-{name}"), child.id().to_string()];
            let _ = Command::new("kill").args(arguments).status();
        }
    }

    /// The engine's volume directory. Each volume's files are in `NAME/_data`.
    pub fn volumes(&self) -> PathBuf {
        self.dir.join("data/volumes")
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.signal("CONT");
        self.clear();
        self.stop();
    }
}

/// Waits until `done`. Returns false after [`ENGINE_TIMEOUT`].
fn until(mut done: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !done() {
        if start.elapsed() > ENGINE_TIMEOUT {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}

fn last_line(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().last().unwrap_or("it wrote nothing").to_owned()
}
