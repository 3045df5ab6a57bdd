//! `maelstromd demo`: starts a cluster on loopback with a sample component, prints commands to try,
//! and cleans up at the end.
//!
//! Each node is a separate `maelstromd serve`, so that users can kill one; this process starts it
//! again.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use maelstrom_admin::api::VersionPrecondition;
use maelstrom_admin::client::{Client, DefinitionKind, Target};
use maelstrom_sys::atomic_file;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::cli::Demo;

/// Idle timeouts after which the sample component is frozen and then stopped. Both are short, so
/// that users can observe them.
const IDLE_FREEZE_AFTER: &str = "10s";
const IDLE_STOP_AFTER: &str = "60s";

/// Cron schedule of the demo, infrequent enough that the sample component stops between runs.
const SCHEDULE: &str = "@every 2m";

/// Delay before restarting a killed node, so that users can watch the others react.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// Node startup timeout. Startup takes about 10 ms, or a hundred times that under load.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval for polling the node processes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The demo's data directories, removed when dropped.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

struct Node {
    name: String,
    http: SocketAddr,
    api: SocketAddr,
    dir: PathBuf,
    child: Child,
    /// Poll intervals remaining until the exited node is restarted. `None` while the node is
    /// running.
    restart_in: Option<u128>,
}

impl Node {
    fn client(&self) -> anyhow::Result<Client> {
        let target: Target = format!("http://{}", self.api)
            .parse()
            .context("invalid admin API address")?;
        Client::new([target], None).context("cannot create the admin API client")
    }

    fn terminate(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // Fails harmlessly if the process has already exited.
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        }
    }
}

pub(crate) fn run(flags: &Demo) -> anyhow::Result<()> {
    let dir = std::env::temp_dir().join(format!("maelstrom-demo-{}", std::process::id()));
    std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let scratch = ScratchDir(dir);

    // Spawn the nodes from this thread: the parent-death signal fires when the spawning thread
    // exits.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut signals = maelstrom_daemon::Signals::new()?;
        let mut nodes = Vec::new();
        let done = tokio::select! {
            _ = signals.end() => Ok(()),
            done = serve(flags, &scratch.0, &mut nodes) => done,
        };

        println!("\nStopping the demo nodes and instances, and deleting the demo data.");
        let stopped = stop(&mut nodes, flags, &scratch.0).await;
        done.and(stopped)
    })
}

/// Starts the nodes, prints example commands to try, and restarts any node that exits.
async fn serve(flags: &Demo, dir: &Path, nodes: &mut Vec<Node>) -> anyhow::Result<()> {
    start_cluster(flags, dir, nodes).await?;

    let binary =
        std::env::current_exe().context("cannot determine the path of the current executable")?;
    set_up(nodes, &binary).await?;
    print_tour(nodes, &binary);

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for node in nodes.iter_mut() {
            restart_if_exited(node, flags).await?;
        }
    }
}

/// Adds each node to `nodes` as it starts, so that the caller can stop it even after an error.
async fn start_cluster(flags: &Demo, dir: &Path, nodes: &mut Vec<Node>) -> anyhow::Result<()> {
    let place = |base: SocketAddr, index: u16| {
        let port = base
            .port()
            .checked_add(index)
            .context("port out of range: the demo nodes would use ports above 65535; use lower ports for --http and --api")?;
        anyhow::Ok(SocketAddr::new(base.ip(), port))
    };

    let mut seeds = Vec::new();
    for index in 0..flags.nodes {
        seeds.push(place(flags.api, index)?.to_string());
    }
    let token = maelstrom_daemon::new_token(seeds)?;
    atomic_file::create_new(&dir.join("token"), token.to_string().as_bytes())?;

    for index in 0..flags.nodes {
        let name = format!("demo{}", index + 1);
        let http = place(flags.http, index)?;
        let api = place(flags.api, index)?;
        let dir = dir.join(&name);
        std::fs::create_dir_all(&dir)?;
        let child = start(flags, &name, http, api, &dir)?;
        nodes.push(Node {
            name,
            http,
            api,
            dir,
            child,
            restart_in: None,
        });
    }

    for node in nodes.iter_mut() {
        wait_until_ready(node).await?;
    }
    Ok(())
}

/// Restarts a node [`RESTART_DELAY`] after it has exited. Must be called once per [`POLL_INTERVAL`].
async fn restart_if_exited(node: &mut Node, flags: &Demo) -> anyhow::Result<()> {
    match node.restart_in {
        None => {
            if let Some(status) = node.child.try_wait()? {
                println!(
                    "{} exited ({status}); restarting in {} s",
                    node.name,
                    RESTART_DELAY.as_secs()
                );
                node.restart_in = Some(RESTART_DELAY.as_millis() / POLL_INTERVAL.as_millis());
            }
        }
        Some(0) => {
            node.child = start(flags, &node.name, node.http, node.api, &node.dir)?;
            node.restart_in = None;
            wait_until_ready(node).await?;
            println!("{} restarted with PID {}", node.name, node.child.id());
        }
        Some(polls) => node.restart_in = Some(polls - 1),
    }
    Ok(())
}

fn start(
    flags: &Demo,
    name: &str,
    http: SocketAddr,
    api: SocketAddr,
    dir: &Path,
) -> anyhow::Result<Child> {
    let binary =
        std::env::current_exe().context("cannot determine the path of the current executable")?;
    let mut command = Command::new(binary);
    for (key, _) in
        std::env::vars_os().filter(|(key, _)| key.to_string_lossy().starts_with("MAEL_"))
    {
        command.env_remove(key);
    }

    let token = dir.parent().unwrap_or(dir).join("token");
    command
        .args([
            "serve",
            "--end-with-parent",
            "--runtime",
            "process",
            "--drain-timeout",
            "5s",
            "--name",
            name,
        ])
        .args([
            "--http",
            &http.to_string(),
            "--api",
            &api.to_string(),
            "--peer",
            &api.to_string(),
        ])
        .args(["--log", &flags.log])
        .arg("--token-file")
        .arg(token)
        .arg("--data-dir")
        .arg(dir)
        .stdin(Stdio::null())
        // Use a separate process group, so that Ctrl-C reaches only the demo process, which then
        // stops the nodes gracefully.
        .process_group(0);

    command
        .spawn()
        .with_context(|| format!("cannot start {name}"))
}

async fn wait_until_ready(node: &mut Node) -> anyhow::Result<()> {
    let client = node.client()?;
    let wait = async {
        while client.version().await.is_err() {
            if let Some(status) = node.child.try_wait()? {
                bail!(
                    "{} failed to start ({status}); see the error above",
                    node.name
                );
            }
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
        Ok(())
    };
    tokio::time::timeout(START_TIMEOUT, wait)
        .await
        .with_context(|| format!("{} is not responding", node.name))?
}

/// Stops all nodes. A node that was killed is started again first, to stop its instances.
async fn stop(nodes: &mut [Node], flags: &Demo, dir: &Path) -> anyhow::Result<()> {
    debug_assert!(dir.exists(), "removed after the nodes");
    for node in nodes.iter_mut() {
        if node.child.try_wait()?.is_some() {
            node.child = start(flags, &node.name, node.http, node.api, &node.dir)?;
            wait_until_ready(node).await?;
        }
        node.terminate();
    }

    for node in nodes.iter_mut() {
        while node.child.try_wait()?.is_none() {
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
    }
    Ok(())
}

/// Creates the sample component and its event sources through the first node's admin API, and waits
/// for replication to the last node.
async fn set_up(nodes: &[Node], binary: &Path) -> anyhow::Result<()> {
    let (Some(first), Some(last)) = (nodes.first(), nodes.last()) else {
        return Ok(());
    };

    let component = json!({"command": [binary, "hello"], "idle": {"freeze": IDLE_FREEZE_AFTER, "stop": IDLE_STOP_AFTER}});
    let web = json!({"component": "hello", "http": {"host": "hello.localhost"}});
    let queue = json!({"component": "hello", "http": {"host": "hello.localhost", "path": "/later", "async": true}});
    let schedule = json!({"component": "hello", "cron": {"schedule": SCHEDULE, "path": "/tick"}});
    for (kind, name, document) in [
        (DefinitionKind::Component, "hello", component),
        (DefinitionKind::Source, "later", queue),
        (DefinitionKind::Source, "hello", web),
        (DefinitionKind::Source, "every-two-minutes", schedule),
    ] {
        let put = first.client()?;
        put.put(kind, name, &document, &VersionPrecondition::Any, false)
            .await
            .context("cannot create the sample component")?;
    }

    let client = last.client()?;
    let replicated = async {
        while client.source("hello").await.is_err() {
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
    };
    tokio::time::timeout(START_TIMEOUT, replicated)
        .await
        .context("the demo nodes failed to form a cluster")
}

fn print_tour(nodes: &[Node], binary: &Path) {
    let (Some(first), Some(last)) = (nodes.first(), nodes.last()) else {
        return;
    };

    let sibling = binary.with_file_name("maelctl");
    // `cargo run` builds only the binary it runs, so `maelctl` may be missing.
    let maelctl = if sibling.exists() {
        sibling.display().to_string()
    } else {
        "cargo run --bin maelctl --".to_owned()
    };
    let at = |node: &Node| format!("{maelctl} --node http://{}", node.api);
    let ctl = if first.api.port() == 8374 {
        maelctl.clone()
    } else {
        at(first)
    };

    let port = first.http.port();
    let list: Vec<String> = nodes
        .iter()
        .map(|node| {
            format!(
                "  {}  HTTP {}  admin API {}  PID {}",
                node.name,
                node.http,
                node.api,
                node.child.id()
            )
        })
        .collect();
    println!(
        "Maelstrom demo: {} nodes, which run components as processes. All data is deleted on exit.\n\n{}",
        nodes.len(),
        list.join("\n")
    );

    println!(
        "
The component `hello` is deployed and scaled to zero. This request starts it:

  curl http://hello.localhost:{port}/

Inspect it. When idle, it freezes after {IDLE_FREEZE_AFTER} and stops after {IDLE_STOP_AFTER}:

  {ctl} ps
  {ctl} logs -f hello
  {ctl} invoke hello --show-timing
  {ctl} comp show hello

A schedule ({SCHEDULE}) also starts it, and so does a delayed request:

  {ctl} es show every-two-minutes
  {ctl} invoke hello --in 20s
  {ctl} events -f

Its queue accepts messages immediately and delivers them with retries:

  curl -d 'a message' http://hello.localhost:{port}/later
  {ctl} invoke hello --async -d 'another message'
  {ctl} queue ls

Deploy your own application (anything that serves HTTP on $PORT):

  {ctl} comp put files --command \"sh -c 'exec python3 -u -m http.server \\$PORT'\"
  {ctl} es put files --component files --http-host files.localhost"
    );

    if nodes.len() > 1 {
        println!(
            "
There is no leader, and every node can serve every component. Try another node:

  {other} comp ls
  {other} node ls
  curl http://hello.localhost:{other_port}/

Kill that node and watch the others react. It restarts {restart_in} s later with all its data:

  kill -9 {pid}
  {ctl} node ls",
            other = at(last),
            other_port = last.http.port(),
            pid = last.child.id(),
            restart_in = RESTART_DELAY.as_secs(),
        );
    }
    println!("\nPress Ctrl-C to stop the demo and delete its data.");
}
