//! Contract tests for [`Runtime`], which `contract_tests!` instantiates per implementation. All
//! runtime-specific code lives behind [`RuntimeFixture`].
//!
//! The sample component is `tests/support/testapp.rs`.

#![allow(dead_code, unreachable_pub, reason = "each runtime uses its part")]

use std::future::Future;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use maelstrom_base::id::{ClusterId, InstanceId, NodeId};
use maelstrom_model::cfg::{InjectionMode, SettingValue};
use maelstrom_model::component::{Component, Workload};
use maelstrom_runtime::{
    BoxFuture, InstanceExit, InstanceOwner, InstanceSpec, LogStore, ProgressCallback,
    RunningInstance, Runtime, RuntimeEvent,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// Timeout for any wait. Generous, because the machine may be busy with other builds.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Runtime-specific hooks for the contract tests.
pub trait RuntimeFixture: Send + Sync + 'static {
    /// Opens a runtime on a data directory. Reopening the same directory simulates a restart after
    /// a crash.
    fn open<'a>(
        &'a self,
        data_dir: &'a Path,
        owner: InstanceOwner,
        logs: Arc<LogStore>,
        events: mpsc::Sender<RuntimeEvent>,
    ) -> BoxFuture<'a, Arc<dyn Runtime>>;

    /// The test application, and its port if that is fixed.
    fn testapp(&self) -> (Workload, Option<NonZeroU16>);

    /// Environment variables that the application needs with this runtime only.
    fn extra_env(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// A workload that cannot be started.
    fn broken(&self) -> Workload;

    /// Environment variables that make the application ignore SIGTERM.
    fn stubborn_env(&self) -> Vec<(String, String)> {
        vec![("IGNORE_TERM".into(), "1".into())]
    }

    /// The application's exit code after SIGTERM.
    fn code_of_sigterm(&self) -> i32 {
        143
    }

    /// Describes everything that is left of an instance outside the log: processes, containers,
    /// directories.
    fn remains<'a>(&'a self, data_dir: &'a Path, id: &'a InstanceId) -> BoxFuture<'a, Vec<String>>;

    /// Kills the instance without the runtime, as an administrator or the kernel would.
    fn kill<'a>(&'a self, started: &'a RunningInstance) -> BoxFuture<'a, ()>;
}

/// Defines one test per guarantee of the trait. `$fixture` is an expression that builds the
/// [`RuntimeFixture`].
#[macro_export]
macro_rules! contract_tests {
    (@test [$(#[$attribute:meta])*] $fixture:expr, $name:ident) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$attribute])*
        async fn $name() {
            contract::$name($fixture).await;
        }
    };
    (@each $attributes:tt $fixture:expr; $($name:ident),* $(,)?) => {
        $($crate::contract_tests!(@test $attributes $fixture, $name);)*
    };
    ($fixture:expr $(, #[$attribute:meta])*) => {
        $crate::contract_tests!(@each [$(#[$attribute])*] $fixture;
            an_instance_starts_and_answers,
            an_instance_gets_its_identity_in_its_environment,
            an_instance_has_a_port_of_its_own,
            both_streams_are_logged_and_kept_after_the_end,
            a_line_of_one_mebibyte_is_logged_whole_and_once,
            a_follower_sees_lines_as_they_come,
            a_frozen_instance_does_not_answer_and_resumes_where_it_was,
            freezing_and_thawing_twice_is_no_error,
            a_stopped_instance_gets_the_signal_first,
            a_frozen_instance_can_be_stopped,
            an_instance_that_ignores_the_signal_is_killed_after_the_grace_period,
            stopping_an_instance_that_is_gone_is_no_error,
            freezing_an_instance_that_is_gone_is_an_error,
            children_of_an_instance_end_with_it,
            children_end_when_the_instance_ends_by_itself,
            an_exit_is_reported_exactly_once,
            an_instance_that_fails_at_once_reports_its_exit_code_and_last_lines,
            a_restarted_daemon_adopts_running_instances,
            a_restarted_daemon_adopts_a_frozen_instance,
            output_written_while_no_daemon_ran_is_logged,
            an_instance_that_ended_while_no_daemon_ran_is_cleaned_up,
            an_instance_of_another_owner_is_not_touched,
            a_start_that_fails_leaves_nothing,
            settings_are_variables_and_files_in_memory_that_are_removed_with_their_instance,
            settings_survive_a_daemon_crash_and_orphaned_ones_are_removed,
        );
    };
}

pub async fn an_instance_starts_and_answers(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("answers", &[]).await;
    let body = get(started.address, "/").await;
    assert!(body.contains(&format!("instance {}", spec.id)), "{body}");
    node.end(&spec.id).await;
}

pub async fn an_instance_gets_its_identity_in_its_environment(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("told", &[("GREETING", "hello there")]).await;
    let env = get(started.address, "/env").await;
    let id = &spec.id;
    for line in [
        "GREETING=hello there".to_owned(),
        "MAELSTROM_COMPONENT=told".to_owned(),
        format!("MAELSTROM_INSTANCE_ID={id}"),
        "MAELSTROM_VERSION=v1".to_owned(),
        format!("MAELSTROM_NODE_ID={}", node.owner.node),
        format!("MAELSTROM_CLUSTER_ID={}", node.owner.cluster),
    ] {
        assert!(
            env.lines().any(|found| found == line),
            "{line} is not in:\n{env}"
        );
    }
    assert!(env.lines().any(|line| line.starts_with("PORT=")), "{env}");
    assert!(
        !env.contains("CARGO_"),
        "the environment of the daemon leaks:\n{env}"
    );
    node.end(id).await;
}

pub async fn an_instance_has_a_port_of_its_own(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (one, at_one) = node.start("twice", &[]).await;
    let (two, at_two) = node.start("twice", &[]).await;
    assert_ne!(at_one.address, at_two.address);
    assert!(get(at_one.address, "/").await.contains(one.id.as_str()));
    assert!(get(at_two.address, "/").await.contains(two.id.as_str()));
    node.end(&one.id).await;
    node.end(&two.id).await;
}

pub async fn both_streams_are_logged_and_kept_after_the_end(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("writes", &[]).await;
    get(started.address, "/log?lines=100&text=hi").await;
    node.end(&spec.id).await;
    let lines = node.logs.tail(&spec.component.name, 1000, Some(&spec.id));
    let of = |stream: &str| {
        let lines = lines
            .iter()
            .filter(|line| line.stream.to_string() == stream);
        lines.map(|line| line.text.clone()).collect::<Vec<_>>()
    };
    let out = of("stdout");
    let err = of("stderr");
    assert_eq!(
        (
            out.first().map(String::as_str),
            err.first().map(String::as_str)
        ),
        (Some("testapp starts"), Some("testapp warns"))
    );
    assert_eq!(
        out.iter()
            .filter(|text| text.starts_with("out hi "))
            .count(),
        100
    );
    assert_eq!(
        err.iter()
            .filter(|text| text.starts_with("err hi "))
            .count(),
        100
    );
}

pub async fn a_line_of_one_mebibyte_is_logged_whole_and_once(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("long", &[]).await;
    let repeat = (1 << 20) - "out  0".len();
    get(started.address, &format!("/log?text=x&repeat={repeat}")).await;
    node.end(&spec.id).await;
    let lengths = || {
        let lines = node.logs.last_lines(&spec.id, 1000);
        lines
            .iter()
            .filter(|line| line.contains("xx"))
            .map(String::len)
            .collect::<Vec<_>>()
    };
    eventually("both lines are stored", || async { lengths().len() >= 2 }).await;
    assert_eq!(lengths(), [1 << 20; 2]);
}

pub async fn a_follower_sees_lines_as_they_come(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("followed", &[]).await;
    let (_, mut follow) = node.logs.follow(&spec.component.name, 0, None);
    get(started.address, "/log?lines=1&text=live").await;
    let seen = async {
        while let Some(line) = follow.next().await {
            if format!("{line:?}").contains("out live 0") {
                return true;
            }
        }
        false
    };
    assert!(
        tokio::time::timeout(TEST_TIMEOUT, seen)
            .await
            .expect("the line comes")
    );
    node.end(&spec.id).await;
}

pub async fn a_frozen_instance_does_not_answer_and_resumes_where_it_was(
    fixture: impl RuntimeFixture,
) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("frozen", &[]).await;
    let mut connection = TcpStream::connect(started.address)
        .await
        .expect("a connection");
    assert!(
        !send_request(&mut connection, "/count")
            .await
            .trim()
            .is_empty()
    );
    node.runtime.freeze(&spec.id).await.expect("frozen");
    send(&mut connection, "/count").await;
    let silent = tokio::time::timeout(Duration::from_millis(300), receive(&mut connection)).await;
    assert!(silent.is_err(), "a frozen instance answered: {silent:?}");
    node.runtime.thaw(&spec.id).await.expect("thawed");
    let body = tokio::time::timeout(TEST_TIMEOUT, receive(&mut connection))
        .await
        .expect("an answer after the thaw");
    assert!(body.trim().parse::<u64>().is_ok(), "{body}");
    node.end(&spec.id).await;
}

pub async fn freezing_and_thawing_twice_is_no_error(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("again", &[]).await;
    for _ in 0..2 {
        node.runtime.freeze(&spec.id).await.expect("frozen");
    }
    for _ in 0..2 {
        node.runtime.thaw(&spec.id).await.expect("thawed");
    }
    get(started.address, "/").await;
    node.end(&spec.id).await;
}

pub async fn a_stopped_instance_gets_the_signal_first(fixture: impl RuntimeFixture) {
    let expected = fixture.code_of_sigterm();
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, _) = node.start("asked", &[]).await;
    node.stop(&spec.id).await.expect("stopped");
    assert_eq!(node.exit_of(&spec.id).await.code, Some(expected));
    node.nothing_remains(&spec.id).await;
}

pub async fn a_frozen_instance_can_be_stopped(fixture: impl RuntimeFixture) {
    let expected = fixture.code_of_sigterm();
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, _) = node.start("cold", &[]).await;
    node.runtime.freeze(&spec.id).await.expect("frozen");
    node.stop(&spec.id).await.expect("stopped");
    assert_eq!(node.exit_of(&spec.id).await.code, Some(expected));
    node.nothing_remains(&spec.id).await;
}

pub async fn an_instance_that_ignores_the_signal_is_killed_after_the_grace_period(
    fixture: impl RuntimeFixture,
) {
    let env = fixture.stubborn_env();
    let env: Vec<(&str, &str)> = env
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, _) = node.start("stubborn", &env).await;
    node.runtime
        .stop(&spec.id, "SIGTERM", Duration::from_millis(1200))
        .await
        .expect("stopped");
    assert_eq!(node.exit_of(&spec.id).await.code, Some(137));
    node.nothing_remains(&spec.id).await;
}

pub async fn stopping_an_instance_that_is_gone_is_no_error(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, _) = node.start("gone", &[]).await;
    node.end(&spec.id).await;
    node.stop(&spec.id).await.expect("gone already");
    assert!(node.no_more_events().await);
}

pub async fn freezing_an_instance_that_is_gone_is_an_error(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, _) = node.start("nothing", &[]).await;
    node.end(&spec.id).await;
    assert!(node.runtime.freeze(&spec.id).await.is_err());
    assert!(node.runtime.thaw(&spec.id).await.is_err());
}

pub async fn children_of_an_instance_end_with_it(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("parent", &[]).await;
    for _ in 0..3 {
        spawn_child(started.address).await;
    }
    node.runtime
        .stop(&spec.id, "SIGTERM", Duration::from_secs(1))
        .await
        .expect("stopped");
    // Nothing may be left once `stop` has returned.
    node.nothing_remains(&spec.id).await;
}

/// Makes the sample application start a child process.
async fn spawn_child(address: SocketAddr) {
    let pid = get(address, "/spawn-child").await;
    assert!(pid.trim().parse::<u32>().is_ok());
}

pub async fn children_end_when_the_instance_ends_by_itself(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("orphans", &[]).await;
    spawn_child(started.address).await;
    try_get(started.address, "/exit?code=3").await;
    assert_eq!(node.exit_of(&spec.id).await.code, Some(3));
    node.stop(&spec.id).await.expect("nothing to stop");
    // Poll for the cleanup: removal began before the `stop` call, and Docker's container list lags
    // behind.
    node.nothing_remains_soon(&spec.id).await;
}

pub async fn an_exit_is_reported_exactly_once(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("once", &[]).await;
    node.fixture.kill(&started).await;
    let exit = node.exit_of(&spec.id).await;
    assert_eq!((exit.code, exit.out_of_memory), (Some(137), false));
    node.stop(&spec.id).await.expect("gone already");
    assert!(node.no_more_events().await);
}

pub async fn an_instance_that_fails_at_once_reports_its_exit_code_and_last_lines(
    fixture: impl RuntimeFixture,
) {
    let mut node = RuntimeHarness::new(fixture).await;
    let spec = node.spec("fails", &[("EXIT_AT_ONCE", "42")]);
    node.runtime
        .start(&spec, quiet())
        .await
        .expect("it starts, and ends then");
    assert_eq!(node.exit_of(&spec.id).await.code, Some(42));
    // Output must reach the log store before the exit is reported.
    let lines = node.logs.last_lines(&spec.id, 10);
    assert!(
        lines.iter().any(|line| line == "testapp gives up"),
        "{lines:?}"
    );
    assert!(
        lines.iter().any(|line| line == "testapp starts"),
        "{lines:?}"
    );
    node.stop(&spec.id).await.expect("the instance stops");
    node.nothing_remains_soon(&spec.id).await;
}

pub async fn a_restarted_daemon_adopts_running_instances(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("adopted", &[]).await;
    let before: u64 = get(started.address, "/count")
        .await
        .trim()
        .parse()
        .expect("a number");
    node.crash().await;
    let found = node.runtime.adopt().await.expect("adopted");
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(
        (&found[0].id, found[0].version.as_str(), &found[0].started),
        (&spec.id, "v1", &started)
    );
    assert!(!found[0].frozen);
    assert!(found[0].started_at.is_some());
    let after: u64 = get(started.address, "/count")
        .await
        .trim()
        .parse()
        .expect("a number");
    assert!(after > before, "another program answers");
    get(started.address, "/log?lines=1&text=after").await;
    try_get(started.address, "/exit?code=7").await;
    // The exit code of an adopted instance may be unknown, because only its parent process can read
    // it and the parent may have exited.
    let exit = node.exit_of(&spec.id).await;
    assert!(matches!(exit.code, Some(7) | None), "{exit:?}");
    let lines = node.logs.last_lines(&spec.id, 10);
    assert!(lines.iter().any(|line| line == "out after 0"), "{lines:?}");
    assert!(node.no_more_events().await);
    node.nothing_remains_soon(&spec.id).await;
}

pub async fn a_restarted_daemon_adopts_a_frozen_instance(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("ice", &[]).await;
    node.runtime.freeze(&spec.id).await.expect("frozen");
    node.crash().await;
    let found = node.runtime.adopt().await.expect("adopted");
    assert!(found.len() == 1 && found[0].frozen, "{found:?}");
    node.runtime.thaw(&spec.id).await.expect("thawed");
    get(started.address, "/").await;
    node.end(&spec.id).await;
}

pub async fn output_written_while_no_daemon_ran_is_logged(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("alone", &[]).await;
    // Unlike a crash, `down` does not end a read that has begun, which would copy later lines too.
    eventually("the first lines are logged", || async {
        let lines = node.logs.last_lines(&spec.id, 100);
        let has = |start: &str| lines.iter().any(|line| line.starts_with(start));
        has("testapp listens") && has("testapp warns")
    })
    .await;
    node.down();
    get(started.address, "/log?lines=1&text=alone").await;
    node.up().await;
    assert_eq!(node.runtime.adopt().await.expect("adopted").len(), 1);
    node.end(&spec.id).await;
    let lines = node.logs.last_lines(&spec.id, 100);
    assert_eq!(
        lines.iter().filter(|line| *line == "out alone 0").count(),
        1,
        "{lines:?}"
    );
}

pub async fn an_instance_that_ended_while_no_daemon_ran_is_cleaned_up(
    fixture: impl RuntimeFixture,
) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("dead", &[]).await;
    spawn_child(started.address).await;
    node.down();
    node.fixture.kill(&started).await;
    eventually("it is dead", || async {
        // A bridge without containers drops the connection request instead of refusing it.
        let connect = TcpStream::connect(started.address);
        let connected = tokio::time::timeout(Duration::from_secs(1), connect).await;
        !matches!(connected, Ok(Ok(_)))
    })
    .await;
    node.up().await;
    assert_eq!(node.runtime.adopt().await.expect("adopted"), []);
    node.nothing_remains_soon(&spec.id).await;
}

pub async fn an_instance_of_another_owner_is_not_touched(fixture: impl RuntimeFixture) {
    let mut node = RuntimeHarness::new(fixture).await;
    let (spec, started) = node.start("mine", &[]).await;
    let other = tempfile::tempdir().expect("a directory");
    let logs = Arc::new(LogStore::open(other.path()).expect("a log book"));
    let (events, mut ends) = mpsc::channel(16);
    let other_runtime = node
        .fixture
        .open(other.path(), new_owner(), logs, events)
        .await;
    assert_eq!(other_runtime.adopt().await.expect("adopted"), []);
    _ = other_runtime
        .stop(&spec.id, "SIGKILL", Duration::ZERO)
        .await;
    assert!(get(started.address, "/").await.contains(spec.id.as_str()));
    assert!(ends.try_recv().is_err());
    node.end(&spec.id).await;
}

pub async fn a_start_that_fails_leaves_nothing(fixture: impl RuntimeFixture) {
    let broken = fixture.broken();
    let mut node = RuntimeHarness::new(fixture).await;
    let mut spec = node.spec("broken", &[]);
    Arc::make_mut(&mut spec.component).workload = broken;
    let error = node
        .runtime
        .start(&spec, quiet())
        .await
        .expect_err("it cannot start");
    assert!(!error.reason.is_empty() && !error.unavailable, "{error:?}");
    node.nothing_remains(&spec.id).await;
    assert!(node.no_more_events().await);
    assert_eq!(node.runtime.adopt().await.expect("adopted"), []);
}

/// Returns sample settings for each injection mode: environment variable, file, and file whose path
/// is passed in a variable.
fn settings() -> Vec<SettingValue> {
    let file = |path: &str, variable: Option<&str>| InjectionMode::File {
        path: path.to_owned(),
        variable: variable.map(str::to_owned),
    };
    let given = |to, value: &str| SettingValue::new(to, value.as_bytes()).expect("a text");
    vec![
        given(InjectionMode::Variable("TOKEN".into()), "of the token"),
        given(InjectionMode::Variable("GREETING".into()), "of the setting"),
        given(file("plain.txt", None), "of the file\n"),
        given(file("tls.key", Some("TLS_KEY_FILE")), "of the key\n"),
    ]
}

/// The directory on this machine with the instance's setting files.
fn files_of<B: RuntimeFixture>(node: &RuntimeHarness<B>, id: &InstanceId) -> PathBuf {
    let root = files_root(&node.owner.node.to_string());
    root.expect("the node has written files").join(id.as_str())
}

/// The directory with the files of a node's instances, once there have been any.
pub fn files_root(node_id: &str) -> Option<PathBuf> {
    let roots = ["/run", "/dev/shm"].map(|dir| Path::new(dir).join(format!("maelstrom-{node_id}")));
    roots.into_iter().find(|root| root.exists())
}

pub async fn settings_are_variables_and_files_in_memory_that_are_removed_with_their_instance(
    fixture: impl RuntimeFixture,
) {
    let mut node = RuntimeHarness::new(fixture).await;
    let mut spec = node.spec("told", &[("GREETING", "of the definition")]);
    spec.cfg = settings();
    let started = node.runtime.start(&spec, quiet()).await.expect("started");
    let env = get(started.address, "/env").await;
    let variable = |name: &str| {
        let of = |line: &str| {
            line.strip_prefix(name)?
                .strip_prefix('=')
                .map(str::to_owned)
        };
        let mut found = env.lines().filter_map(of);
        (found.next().unwrap_or_default(), found.next())
    };
    assert_eq!(variable("TOKEN"), ("of the token".to_owned(), None));
    assert_eq!(
        variable("GREETING"),
        ("of the setting".to_owned(), None),
        "a setting wins, and is there once"
    );
    let dir = variable("MAELSTROM_CFG").0;
    let key = variable("TLS_KEY_FILE").0;
    assert_eq!(key, format!("{dir}/tls.key"));
    assert_eq!(
        get(started.address, &format!("/read?path={key}")).await,
        "of the key\n"
    );
    assert_eq!(
        get(started.address, &format!("/read?path={dir}/plain.txt")).await,
        "of the file\n"
    );
    let files = files_of(&node, &spec.id);
    let data = node.dir.path().to_owned();
    assert!(files.join("named/tls.key").exists());
    let found = std::process::Command::new("grep")
        .args(["-rlF", "of the key"])
        .arg(&data)
        .output()
        .expect("grep");
    assert_eq!(
        String::from_utf8_lossy(&found.stdout),
        "",
        "a file is on the disk"
    );
    node.end(&spec.id).await;
    assert!(!files.exists(), "{files:?}");
    // Another user could otherwise create it.
    assert!(files.parent().expect("a root").exists(), "{files:?}");
}

pub async fn settings_survive_a_daemon_crash_and_orphaned_ones_are_removed(
    fixture: impl RuntimeFixture,
) {
    let mut node = RuntimeHarness::new(fixture).await;
    let mut spec = node.spec("kept", &[]);
    spec.cfg = settings();
    let started = node.runtime.start(&spec, quiet()).await.expect("started");
    get(started.address, "/").await;
    node.down();
    let orphaned_dir = files_of(&node, &InstanceId::new(&spec.component.name, unique()));
    std::fs::create_dir(&orphaned_dir).expect("as a daemon that was killed leaves it");
    node.up().await;
    assert_eq!(node.runtime.adopt().await.expect("adopted").len(), 1);
    assert!(!orphaned_dir.exists());
    let env = get(started.address, "/env").await;
    let dir = env
        .lines()
        .find_map(|line| line.strip_prefix("MAELSTROM_CFG="))
        .expect("a directory");
    assert_eq!(
        get(started.address, &format!("/read?path={dir}/tls.key")).await,
        "of the key\n"
    );
    node.end(&spec.id).await;
    assert!(!files_of(&node, &spec.id).exists());
}

/// One runtime with its data directory, logs and events.
struct RuntimeHarness<B: RuntimeFixture> {
    fixture: B,
    dir: tempfile::TempDir,
    owner: InstanceOwner,
    logs: Arc<LogStore>,
    runtime: Arc<dyn Runtime>,
    events: mpsc::Receiver<RuntimeEvent>,
}

impl<B: RuntimeFixture> RuntimeHarness<B> {
    async fn new(fixture: B) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let owner = new_owner();
        let logs = Arc::new(LogStore::open(dir.path()).expect("a log book"));
        let (sender, events) = mpsc::channel(64);
        let runtime = fixture
            .open(dir.path(), owner, Arc::clone(&logs), sender)
            .await;
        Self {
            fixture,
            dir,
            owner,
            logs,
            runtime,
            events,
        }
    }

    fn spec(&self, name: &str, env: &[(&str, &str)]) -> InstanceSpec {
        let (workload, port) = self.fixture.testapp();
        let mut component = component(name, workload, port);
        component.env.extend(self.fixture.extra_env());
        component.env.extend(
            env.iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
        );
        let id = InstanceId::new(&component.name, unique());
        InstanceSpec {
            id,
            component: Arc::new(component),
            version: "v1".into(),
            cfg: Vec::new(),
        }
    }

    async fn start(&mut self, name: &str, env: &[(&str, &str)]) -> (InstanceSpec, RunningInstance) {
        loop {
            let spec = self.spec(name, env);
            let started = self.runtime.start(&spec, quiet()).await.expect("started");
            let response = get(started.address, "/");
            if tokio::time::timeout(FIRST_RESPONSE_TIMEOUT, response)
                .await
                .is_ok()
            {
                return (spec, started);
            }
            // Another test took the port first, so the instance exited. Retry, as the daemon would.
            let exit = self.exit_of(&spec.id).await;
            assert_ne!(exit.code, Some(0), "{name} has not answered");
        }
    }

    async fn exit_of(&mut self, id: &InstanceId) -> InstanceExit {
        let event = tokio::time::timeout(TEST_TIMEOUT, self.events.recv())
            .await
            .expect("an exit event")
            .expect("open");
        match event {
            RuntimeEvent::Exited(ended, exit) if ended == *id => exit,
            RuntimeEvent::Exited(..)
            | RuntimeEvent::ChildOomKilled(_)
            | RuntimeEvent::Disconnected(_)
            | RuntimeEvent::Reconnected => {
                panic!("unexpected: {event:?}")
            }
        }
    }

    /// Whether no runtime event arrives within 300 ms, which is long enough to catch a duplicate
    /// exit event.
    async fn no_more_events(&mut self) -> bool {
        tokio::time::timeout(Duration::from_millis(300), self.events.recv())
            .await
            .is_err()
    }

    async fn stop(&self, id: &InstanceId) -> Result<(), maelstrom_runtime::RuntimeError> {
        self.runtime.stop(id, "SIGTERM", TEST_TIMEOUT).await
    }

    async fn end(&mut self, id: &InstanceId) {
        self.runtime
            .stop(id, "SIGTERM", Duration::from_secs(2))
            .await
            .expect("stopped");
        self.exit_of(id).await;
        self.nothing_remains(id).await;
    }

    async fn nothing_remains(&self, id: &InstanceId) {
        assert_eq!(
            self.fixture.remains(self.dir.path(), id).await,
            Vec::<String>::new()
        );
    }

    async fn nothing_remains_soon(&self, id: &InstanceId) {
        eventually("nothing remains", || async {
            self.fixture.remains(self.dir.path(), id).await.is_empty()
        })
        .await;
    }

    /// Simulates a dead daemon: until [`RuntimeHarness::up`], every call of the runtime panics.
    fn down(&mut self) {
        self.runtime = Arc::new(DeadRuntime);
        // Replace the channel to discard events that the old runtime still sends.
        self.events = mpsc::channel(1).1;
    }

    async fn up(&mut self) {
        let (sender, events) = mpsc::channel(64);
        self.events = events;
        self.logs = Arc::new(LogStore::open(self.dir.path()).expect("a log book"));
        self.runtime = self
            .fixture
            .open(self.dir.path(), self.owner, Arc::clone(&self.logs), sender)
            .await;
    }

    async fn crash(&mut self) {
        self.down();
        self.up().await;
    }
}

/// The runtime of a daemon that is down.
#[derive(Debug)]
struct DeadRuntime;

impl Runtime for DeadRuntime {
    fn name(&self) -> &'static str {
        "down"
    }
    fn detach(&self) {}
    fn start<'a>(
        &'a self,
        _: &'a InstanceSpec,
        _: ProgressCallback,
    ) -> BoxFuture<'a, Result<RunningInstance, maelstrom_runtime::RuntimeError>> {
        panic!("the daemon is down")
    }
    fn freeze<'a>(
        &'a self,
        _: &'a InstanceId,
    ) -> BoxFuture<'a, Result<(), maelstrom_runtime::RuntimeError>> {
        panic!("the daemon is down")
    }
    fn thaw<'a>(
        &'a self,
        _: &'a InstanceId,
    ) -> BoxFuture<'a, Result<(), maelstrom_runtime::RuntimeError>> {
        panic!("the daemon is down")
    }
    fn stop<'a>(
        &'a self,
        _: &'a InstanceId,
        _: &'a str,
        _: Duration,
    ) -> BoxFuture<'a, Result<(), maelstrom_runtime::RuntimeError>> {
        panic!("the daemon is down")
    }
    fn adopt(
        &self,
    ) -> BoxFuture<
        '_,
        Result<Vec<maelstrom_runtime::AdoptedInstance>, maelstrom_runtime::RuntimeError>,
    > {
        panic!("the daemon is down")
    }
}

/// Builds a component with the given name, workload and port, and defaults for all other fields.
pub fn component(name: &str, workload: Workload, port: Option<NonZeroU16>) -> Component {
    let doc = serde_json::json!({"command": "x", "memory": "16MiB"});
    let name = name.parse().expect("a name");
    let mut component = Component::parse(&name, &doc).expect("a component");
    component.workload = workload;
    component.port = port;
    component
}

/// Returns a no-op callback for instance start progress.
pub fn quiet() -> ProgressCallback {
    Arc::new(|_| {})
}

/// A number that no other test uses, in this run or another.
pub fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let time = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("after 1970");
    let seed = time.as_nanos() as u64 ^ (u64::from(std::process::id()) << 40);
    seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(17)
        .wrapping_add(NEXT.fetch_add(0x1_0001, Ordering::Relaxed))
}

pub fn new_owner() -> InstanceOwner {
    InstanceOwner {
        node: NodeId(unique()),
        cluster: ClusterId(unique()),
    }
}

pub async fn eventually<F: Future<Output = bool>>(what: &str, done: impl Fn() -> F) {
    let wait = async {
        while !done().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    if tokio::time::timeout(TEST_TIMEOUT, wait).await.is_err() {
        panic!("not within {TEST_TIMEOUT:?}: {what}");
    }
}

/// Timeout for an instance's first response on a busy machine.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends a GET on a new connection and returns the response body.
pub async fn get(address: SocketAddr, path: &str) -> String {
    let response = tokio::time::timeout(TEST_TIMEOUT, async {
        // A published port accepts and closes connections before the process listens, so an open
        // port may not respond yet.
        loop {
            match try_get(address, path).await {
                Some(body) => return body,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    });
    response
        .await
        .unwrap_or_else(|_| panic!("no answer from {address}{path}"))
}

/// Like [`get`], but the instance may exit without responding.
pub async fn try_get(address: SocketAddr, path: &str) -> Option<String> {
    let mut connection = TcpStream::connect(address).await.ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await.ok()?;
    Some(response.split_once("\r\n\r\n")?.1.to_owned())
}

/// Sends one request on a connection that stays open.
pub async fn send_request(connection: &mut TcpStream, path: &str) -> String {
    send(connection, path).await;
    receive(connection).await
}

async fn send(connection: &mut TcpStream, path: &str) {
    let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\n\r\n");
    connection
        .write_all(request.as_bytes())
        .await
        .expect("sent");
}

async fn receive(connection: &mut TcpStream) -> String {
    let mut response = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&response);
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length = head
                .lines()
                .find_map(|line| line.strip_prefix("content-length: "));
            let length: usize = length.and_then(|text| text.parse().ok()).expect("a length");
            if body.len() >= length {
                return body.to_owned();
            }
        }
        let count = connection.read_buf(&mut response).await.expect("an answer");
        assert!(count > 0, "closed after {response:?}");
    }
}
