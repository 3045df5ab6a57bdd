//! Tests the process runtime: the shared runtime contract and process-specific behavior.

use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;

use maelstrom_base::id::InstanceId;
use maelstrom_model::component::{Command, ContainerOptions, Image, PullPolicy, Workload};
use maelstrom_model::failure::Phase;
use maelstrom_runtime::process::ProcessRuntime;
use maelstrom_runtime::{
    BoxFuture, InstanceOwner, InstanceSpec, LogStore, RunningInstance, Runtime, RuntimeEvent,
};
use tokio::sync::mpsc;

use crate::support::contract::{self, RuntimeFixture, component, eventually, new_owner, quiet};
use crate::support::daemon::kill;
use crate::support::sample::testapp;

crate::contract_tests!(ProcessFixture);

struct ProcessFixture;

fn program(argv: &[&str]) -> Workload {
    Workload::Command(Command {
        argv: argv.iter().map(|&word| word.into()).collect(),
        cwd: None,
        files: None,
    })
}

impl RuntimeFixture for ProcessFixture {
    fn open<'a>(
        &'a self,
        data_dir: &'a Path,
        owner: InstanceOwner,
        logs: Arc<LogStore>,
        events: mpsc::Sender<RuntimeEvent>,
    ) -> BoxFuture<'a, Arc<dyn Runtime>> {
        Box::pin(async move {
            let runtime =
                ProcessRuntime::open(data_dir, owner, logs, events).expect("a data directory");
            Arc::new(runtime) as Arc<dyn Runtime>
        })
    }

    fn testapp(&self) -> (Workload, Option<NonZeroU16>) {
        (program(&[&testapp().to_string_lossy()]), None)
    }

    fn broken(&self) -> Workload {
        program(&["no-such-program-anywhere"])
    }

    fn remains<'a>(&'a self, data_dir: &'a Path, id: &'a InstanceId) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mark = format!("MAELSTROM_INSTANCE_ID={id}");
            let mut left = Vec::new();
            for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
                let environ = std::fs::read(entry.path().join("environ")).unwrap_or_default();
                if environ
                    .split(|byte| *byte == 0)
                    .any(|variable| variable == mark.as_bytes())
                {
                    left.push(format!("process {}", entry.file_name().display()));
                }
            }
            let home = data_dir.join("instances").join(id.as_str());
            if home.exists() {
                left.push(home.display().to_string());
            }
            left
        })
    }

    fn kill<'a>(&'a self, started: &'a RunningInstance) -> BoxFuture<'a, ()> {
        kill(&started.handle, "KILL").expect("signalled");
        // Poll `/proc` for the exit rather than the port, which closes shortly before the process
        // exits.
        let stat = format!("/proc/{}/stat", started.handle);
        let is_running = move || {
            let text = std::fs::read_to_string(&stat).unwrap_or_default();
            !text.is_empty() && !text.contains(") Z ")
        };
        Box::pin(async move {
            eventually("the process has ended", || async { !is_running() }).await;
        })
    }
}

/// The error with which a component fails to start.
async fn start_error(workload: Workload, port: Option<NonZeroU16>) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let logs = Arc::new(LogStore::open(dir.path()).expect("a log book"));
    let (events, _receiver) = mpsc::channel(8);
    let runtime = ProcessFixture
        .open(dir.path(), new_owner(), logs, events)
        .await;
    let component = Arc::new(component("api", workload, port));
    let spec = InstanceSpec {
        // Use a unique instance ID, because leftover processes are found by this ID and tests run
        // concurrently.
        id: InstanceId::new(&component.name, contract::unique()),
        component,
        version: "1".into(),
        cfg: Vec::new(),
    };
    let error = runtime
        .start(&spec, quiet())
        .await
        .expect_err("it cannot be started");
    assert_eq!(error.phase, Phase::Start);
    assert_eq!(
        ProcessFixture.remains(dir.path(), &spec.id).await,
        Vec::<String>::new()
    );
    error.reason
}

#[tokio::test]
async fn a_command_that_is_not_found_is_refused_with_its_name_and_the_searched_path() {
    let reason = start_error(program(&["no-such-program-anywhere"]), None).await;
    assert!(
        reason.contains("no-such-program-anywhere") && reason.contains("PATH"),
        "{reason}"
    );
}

#[tokio::test]
async fn non_executable_file_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("notes.txt");
    std::fs::write(&file, "no program").expect("written");
    let reason = start_error(program(&[&file.to_string_lossy()]), None).await;
    assert!(reason.contains("not executable"), "{reason}");
}

#[tokio::test]
async fn image_is_rejected_with_a_hint() {
    let image = Image {
        container: ContainerOptions::default(),
        pinned: None,
        reference: "nginx:1".into(),
        command: Vec::new(),
        entrypoint: Vec::new(),
        init: false,
        pull: PullPolicy::Missing,
        credentials: None,
    };
    let reason = start_error(Workload::Image(image), None).await;
    assert!(
        reason.contains("nginx:1") && reason.contains("--runtime docker"),
        "{reason}"
    );
}

#[tokio::test]
async fn port_conflict_is_reported_before_start() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("its address").port();
    let reason = start_error(
        program(&[&testapp().to_string_lossy()]),
        NonZeroU16::new(port),
    )
    .await;
    assert!(
        reason.contains(&port.to_string()) && reason.contains("in use"),
        "{reason}"
    );
}

#[tokio::test]
async fn a_component_does_not_inherit_the_daemons_protection_from_the_oom_killer() {
    let dir = tempfile::tempdir().expect("a directory");
    let logs = Arc::new(LogStore::open(dir.path()).expect("a log book"));
    let (events, _receiver) = mpsc::channel(8);
    let runtime = ProcessFixture
        .open(dir.path(), new_owner(), logs, events)
        .await;
    let component = Arc::new(component("api", program(&["sleep", "100"]), None));
    let spec = InstanceSpec {
        id: InstanceId::new(&component.name, 7),
        component,
        version: "1".into(),
        cfg: Vec::new(),
    };
    let started = runtime.start(&spec, quiet()).await.expect("it starts");
    let score = std::fs::read_to_string(format!("/proc/{}/oom_score_adj", started.handle))
        .expect("its score");
    assert_eq!(score.trim(), "0");
    runtime
        .stop(&spec.id, "SIGKILL", std::time::Duration::from_secs(1))
        .await
        .expect("it stops");
}
