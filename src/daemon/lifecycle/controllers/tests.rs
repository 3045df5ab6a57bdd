//! Runs a whole daemon in the test's process under tokio's paused clock, to test when its controllers act.

mod docker;
mod releases;
mod snapshots;

use std::fs;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args as _, Command, FromArgMatches as _};
use futures_util::FutureExt as _;
use maelstrom_admin::client::{Client, Target};
use maelstrom_io::disk::on_disk;
use tokio::time;

use crate::config::Config;
use crate::context::Context;
use crate::lifecycle::Daemon;
use crate::network::listeners::Sockets;

/// How far the clock moves at once. The node would take a much longer step for a stall of its host.
const STEP: Duration = Duration::from_millis(100);

/// The virtual time after which a test has failed.
const TEST_TIMEOUT: Duration = Duration::from_mins(30);

struct TestNode {
    context: Arc<Context>,
    client: Client,
}

/// Runs `test` against a new single-node cluster. With `docker_root`, the node uses a fake Docker
/// engine with that data root instead of the process runtime.
fn run_paused(docker_root: Option<&Path>, test: impl AsyncFnOnce(&TestNode)) {
    let data_dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // One is the registry writer. The other does all remaining work in order, for `drive_clock`.
        .max_blocking_threads(2)
        .build()
        .unwrap();
    let result = runtime.block_on(async {
        let config = config(data_dir.path(), docker_root.map(docker::serve).as_deref());
        let client = Client::new([Target::Unix(config.socket())], None).unwrap();
        let mut sockets = Sockets::inherited(&config).unwrap();
        let daemon = Box::pin(Daemon::build(config, &mut sockets)).await.unwrap();
        let context = Arc::clone(&daemon.agent.context);
        let node = TestNode { context, client };

        time::pause();
        // A test that fails must stop its instances too.
        let test = AssertUnwindSafe(Box::pin(test(&node))).catch_unwind();
        let result = tokio::select! {
            result = time::timeout(TEST_TIMEOUT, test) => result,
            () = drive_clock(&node.context) => unreachable!(),
        };
        time::resume();
        Box::pin(daemon.stop()).await;
        result
    });
    if let Err(panic) = result.expect("the test timed out") {
        resume_unwind(panic);
    }
}

fn config(data_dir: &Path, docker_socket: Option<&Path>) -> Config {
    let runtime = match docker_socket {
        Some(socket) => format!("--docker-host={}", socket.display()),
        None => "--runtime=process".to_owned(),
    };
    let command = Config::augment_args(Command::default()).mut_args(|arg| arg.env(None::<&str>));
    let matches = command.try_get_matches_from([
        "maelstromd",
        "--name=n0",
        "--http=127.0.0.1:0",
        "--peer=127.0.0.1:0",
        "--parked-containers=0",
        &format!("--data-dir={}", data_dir.display()),
        &runtime,
    ]);
    Config::from_arg_matches(&matches.unwrap()).unwrap()
}

/// Advances the clock forever. tokio does not do so itself while a blocking task runs, and the
/// registry writer is one.
///
/// Each step waits for the work outside the runtime, so that a slow machine causes no timeouts.
async fn drive_clock(context: &Context) {
    loop {
        // The writer answers this query after it has committed all earlier edits.
        context.registry_writer.lags(Vec::new()).await;
        on_disk(|| ()).await;
        if is_restic_running() {
            on_disk(|| std::thread::sleep(Duration::from_millis(5))).await;
        } else {
            time::advance(STEP).await;
        }
    }
}

fn is_restic_running() -> bool {
    let children = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    children.split_whitespace().any(|pid| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "restic")
    })
}

/// Waits until `poll` returns a value.
async fn until<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    loop {
        if let Some(value) = poll() {
            return value;
        }
        time::sleep(STEP).await;
    }
}

/// Checks that a timer has fired on time. Poll intervals and round trips add some steps to it.
#[track_caller]
fn assert_elapsed(elapsed: Duration, timer: Duration) {
    let expected = timer..timer + Duration::from_secs(20);
    assert!(
        expected.contains(&elapsed),
        "{elapsed:?} is not in {expected:?}"
    );
}
