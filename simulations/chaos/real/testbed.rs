//! The testbed: a cluster and its supporting services, with cleanup on every exit path.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use super::Options;
use super::clock::{self, Clock};
use super::cluster::daemon;
use super::history::{ClientOutcome, Fault, History, Write};
use super::network::TestNetwork;
use super::nodes::{API_TIMEOUT, Node, send};
use super::queue::{Kind, Server};
use super::support::engine::{Engine, Store};
use super::support::image;
use super::workload::{self, RecordDir};

/// Name prefix of each run's temporary directory, followed by the process ID.
const PREFIX: &str = "maelstrom-chaos-";

/// Size of the tmpfs mounted on each node's data directory: several times what a node needs in ten
/// minutes.
const TMPFS_SIZE: &str = "256m";

/// Timeout for a new cluster's membership to converge.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Paths of libfaketime (Debian package `faketime`).
const FAKETIME: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
];

pub struct Testbed {
    pub clock: Clock,
    root: PathBuf,
    pub nodes: Vec<Node>,
    /// The Docker engine of each node, if it has one.
    pub engines: Vec<Option<Mutex<Engine>>>,
    /// The nodes whose data directory is a separate file system.
    pub disks: Vec<usize>,
    pub record_dir: RecordDir,
    pub queues: Option<Server>,
    /// The binary to upgrade to.
    pub binary: PathBuf,
    history: Mutex<History>,
    pub network: TestNetwork,
}

impl Testbed {
    pub fn build(options: &Options, clock: Clock, seed: u64) -> anyhow::Result<Self> {
        let count = usize::from(options.nodes);
        sweep_leftovers();
        let root = std::env::temp_dir().join(format!("{PREFIX}{}", std::process::id()));
        std::fs::create_dir_all(&root)?;

        let mut missing = Vec::new();
        let network = TestNetwork::build(count, &mut missing)?;
        let binary = options.daemon.clone().unwrap_or_else(daemon::binary);
        ensure!(
            binary.exists(),
            "{} is not there: build it, or say where it is by --daemon",
            binary.display()
        );

        let first = options.previous.as_ref().unwrap_or(&binary);
        let record_dir = RecordDir::new(&root)?;
        let mut testbed = Self {
            clock,
            nodes: Vec::new(),
            engines: (0..count).map(|_| None).collect(),
            disks: Vec::new(),
            record_dir,
            queues: None,
            binary: binary.clone(),
            history: Mutex::default(),
            network,
            root,
        };

        testbed.start_engines(&mut missing);
        for index in 0..count {
            let node = testbed.node(index, first);
            if testbed.mount(&node.dir) {
                testbed.disks.push(index);
            }
            testbed.nodes.push(node);
        }

        if testbed.disks.is_empty() {
            missing.push(
                "no file systems of their own (mounting needs root): no disk becomes full"
                    .to_owned(),
            );
        }
        if faketime().is_none() {
            missing.push("no libfaketime (Debian: faketime): no clock is shifted".to_owned());
        }

        if Kind::Fauxqs.is_installed() {
            testbed.queues = Some(Server::start_on(Kind::Fauxqs, testbed.network.shared()));
        } else {
            missing
                .push("no SQS server (`scripts/tools fauxqs` installs it): no queues".to_owned());
        }

        for sentence in &missing {
            clock.print_status(&format!("!!!! MISSING: {sentence}"));
        }

        *testbed.history() = History {
            seed,
            options: options.again(seed),
            commit: crate::chaos::seed_search::commit(),
            nodes: testbed.nodes.iter().map(|node| node.name.clone()).collect(),
            missing,
            began: clock.began,
            ..History::default()
        };

        testbed.form()?;
        Ok(testbed)
    }

    /// Starts a Docker engine for the last two nodes, or for the last one of three. All others run
    /// processes.
    fn start_engines(&mut self, missing: &mut Vec<String>) {
        let count = self.engines.len();
        let first = if count < 4 { count - 1 } else { count - 2 };
        let mut start = || {
            let tar = image::tarball()?;
            for index in first..count {
                let netns = self.network.sites[index]
                    .netns
                    .clone()
                    .context("it needs network namespaces")?;
                let engine = Engine::start(
                    self.root.join(format!("engine{index}")),
                    netns,
                    Store::Containerd,
                )?;
                engine.import(&tar)?;
                self.engines[index] = Some(Mutex::new(engine));
            }
            anyhow::Ok(())
        };

        if let Err(error) = start() {
            missing.push(format!(
                "no Docker ({error:#}): components are processes only"
            ));
            self.engines.iter_mut().for_each(|engine| *engine = None);
        }
    }

    fn node(&self, index: usize, binary: &Path) -> Node {
        let engine = self.engines[index]
            .as_ref()
            .map(|engine| lock(engine).socket());
        let runtime = if engine.is_some() {
            "docker"
        } else {
            "process"
        };

        let mut flags = vec!["--label".to_owned(), format!("runtime={runtime}")];
        flags.extend([
            "--advertise".to_owned(),
            self.network.peer(index).to_string(),
        ]);
        // Give each node enough memory to host all instances of the run.
        flags.extend(["--memory", "1GiB", "--drain-timeout", "10s"].map(str::to_owned));
        if let Some(socket) = engine {
            flags.extend([
                "--docker-host".to_owned(),
                format!("unix://{}", socket.display()),
            ]);
        }

        Node::new(
            index,
            self.network.sites[index].clone(),
            &self.root,
            runtime,
            binary,
            flags,
        )
    }

    fn mount(&self, dir: &Path) -> bool {
        let size = format!("size={TMPFS_SIZE}");
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o", &size, "maelstrom-chaos"])
            .arg(dir);
        std::fs::create_dir_all(dir).is_ok()
            && mount.output().is_ok_and(|output| output.status.success())
    }

    /// Starts the first node, lets the others join, and deploys the components and event sources.
    fn form(&self) -> anyhow::Result<()> {
        let first = self.nodes.first().context("no nodes")?;
        first.start()?;
        let token = first.token()?;

        for node in &self.nodes {
            let others = (0..self.nodes.len()).filter(|other| *other != node.index);
            let seeds = others
                .flat_map(|other| ["--join".to_owned(), self.network.peer(other).to_string()]);
            node.state().join = seeds.collect();
            node.state().token = Some(token.clone());
        }

        for node in &self.nodes[1..] {
            node.start()?;
        }
        ensure!(
            clock::until(JOIN_TIMEOUT, || self.all_see_all()),
            "the nodes did not find each other within {JOIN_TIMEOUT:?}"
        );
        self.deploy()
    }

    fn deploy(&self) -> anyhow::Result<()> {
        self.put("components/web", &self.record_dir.web("w0"))?;
        self.put("sources/web", &workload::http(workload::WEB))?;
        self.put("components/callee", &self.record_dir.callee())?;
        self.put("components/caller", &self.record_dir.caller())?;
        self.put("sources/caller", &workload::http(workload::CALLER))?;

        self.put("components/jobs", &self.record_dir.jobs())?;
        for (name, kind) in [(workload::TASK, "job"), (workload::FUNCTION, "function")] {
            let document = self.record_dir.event_program(name, kind);
            self.put(&format!("components/{name}"), &document)?;
        }
        self.put("components/single", &self.record_dir.single())?;
        self.put("sources/function", &workload::http(workload::FUNCTION))?;

        if self.has_docker() {
            self.put("components/box", &self.record_dir.container("b0"))?;
            self.put("sources/box", &workload::http(workload::BOX))?;
            self.put("components/keeper", &workload::volume_writer())?;
        }

        for (name, component, seconds, at_most_once) in workload::SCHEDULES {
            self.put(
                &format!("sources/{name}"),
                &workload::schedule(component, seconds, at_most_once),
            )?;
        }
        Ok(())
    }

    /// Creates or updates a definition through the first node. Component definitions carry a
    /// version marker and are recorded as writes in the history.
    pub fn put(&self, path: &str, document: &Value) -> anyhow::Result<()> {
        let at_ms = self.clock.ms();
        match self.nodes[0].call(
            "PUT",
            &format!("/v1/{path}"),
            &document.to_string(),
            API_TIMEOUT,
        ) {
            Ok((status @ 200..=299, _)) => {
                if let Some(name) = path.strip_prefix("components/") {
                    let value = document["env"]["VERSION"].as_str().map(str::to_owned);
                    let ended_ms = self.clock.ms();
                    let response = ClientOutcome::Status(status, String::new());
                    let key = format!("component {name}");
                    self.history().writes.push(Write {
                        at_ms,
                        ended_ms,
                        node: 0,
                        key,
                        value,
                        answer: response,
                    });
                }
                Ok(())
            }
            Ok((status, body)) => bail!("{path} was refused with {status}: {body}"),
            Err(reason) => bail!("{path} could not be put: {reason}"),
        }
    }

    pub fn has_docker(&self) -> bool {
        self.engines.iter().any(Option::is_some)
    }

    /// Whether every node responds and sees all nodes as alive.
    pub fn all_see_all(&self) -> bool {
        self.nodes
            .iter()
            .all(|node| alive(node, API_TIMEOUT) == Some(self.nodes.len()))
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    /// Prints and records an anomaly that the test harness detected. It is later reported as a
    /// violation.
    pub fn find(&self, finding: String) {
        self.clock.print_status(&format!("!!!! {finding}"));
        self.history().found.push(finding);
    }

    pub fn fault(&self, kind: &str, nodes: &[usize], from_ms: u64) {
        let fault = Fault {
            kind: kind.to_owned(),
            nodes: nodes.to_vec(),
            from_ms,
            to_ms: self.clock.ms(),
        };
        self.history().faults.push(fault);
    }

    /// PIDs of all instances on a process-runtime node.
    pub fn processes_of(&self, node: &Node) -> Vec<u32> {
        // The working directories of instances are below the data directory of their daemon.
        let is_here = |pid: &u32| {
            std::fs::read_link(format!("/proc/{pid}/cwd"))
                .is_ok_and(|cwd| cwd.starts_with(&node.dir))
        };
        self.processes().into_iter().filter(is_here).collect()
    }

    /// Kills the instances and socket holders of node `id`, whose daemon has exited.
    pub fn clear(&self, node: &Node, id: &str) {
        processes_with(&format!("MAELSTROM_NODE_ID={id}"))
            .into_iter()
            .for_each(|pid| send(pid, "KILL"));
        if let Some(engine) = &self.engines[node.index] {
            lock(engine).clear();
        }
    }

    /// Root PID of each non-container instance, identified by this run's `LEDGER` variable.
    pub fn instances(&self) -> Vec<u32> {
        let all = self.processes();
        let parent = |pid: u32| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let line = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
            line.trim().parse::<u32>().ok()
        };
        let is_root = |pid: &u32| parent(*pid).is_none_or(|parent| !all.contains(&parent));

        // Exclude socket holder processes, which look like root processes because they are not
        // children of their instance. `processes` still detects leaked holders.
        let is_socket_holder = |pid: &u32| {
            let command = std::fs::read(format!("/proc/{pid}/cmdline"));
            command.is_ok_and(|command| command.starts_with(b"maelstrom-keeper\0"))
        };

        let roots = all.iter().copied().filter(is_root);
        roots.filter(|pid| !is_socket_holder(pid)).collect()
    }

    /// The processes of all components, recognized by the `LEDGER` variable of this run.
    pub fn processes(&self) -> Vec<u32> {
        processes_with(&format!("LEDGER={}", self.record_dir.notes().display()))
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        self.nodes.iter().for_each(|node| node.signal("CONT"));
        self.nodes.iter().for_each(Node::kill);

        // Kill the instances that the killed daemons left behind.
        self.processes()
            .into_iter()
            .for_each(|pid| send(pid, "KILL"));

        self.engines.clear();
        sweep(&self.root);
    }
}

/// The processes whose environment has this `NAME=VALUE`.
fn processes_with(mark: &str) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_ours = |pid: &u32| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment
            .split(|byte| *byte == 0)
            .any(|entry| entry == mark.as_bytes())
    };
    pids.filter(is_ours).collect()
}

/// Number of live members reported by a node.
pub fn alive(node: &Node, timeout: Duration) -> Option<usize> {
    let all = node.list("/v1/nodes", timeout)?;
    Some(all.iter().filter(|item| item["state"] == "alive").count())
}

/// Removes the directory of a run, with all processes and mounts below it.
fn sweep(root: &Path) {
    let path = root.to_string_lossy();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let command = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let is_below = String::from_utf8_lossy(&command)
            .split('\0')
            .any(|word| word.contains(&format!("{path}/")));
        if let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
            .filter(|_| is_below)
        {
            send(pid, "KILL");
        }
    }

    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    let below = mounts
        .lines()
        .rev()
        .filter_map(|line| line.split(' ').nth(1))
        .filter(|at| Path::new(at).starts_with(root));
    for at in below {
        let _ = Command::new("umount").args(["--lazy", at]).status();
    }

    let _ = std::fs::remove_dir_all(root);
}

/// Cleans up after earlier runs that were killed.
fn sweep_leftovers() {
    for entry in std::fs::read_dir(std::env::temp_dir())
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name
            .strip_prefix(PREFIX)
            .and_then(|pid| pid.parse::<u32>().ok());
        if pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            sweep(&entry.path());
        }
    }
}

/// Path of libfaketime, if installed.
pub fn faketime() -> Option<&'static str> {
    FAKETIME.into_iter().find(|path| Path::new(path).exists())
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
