//! Tests the Docker runtime against the local engine: the shared runtime contract and
//! Docker-specific behavior.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use maelstrom_base::id::{InstanceId, NodeId};
use maelstrom_model::cfg::{InjectionMode, SettingValue};
use maelstrom_model::component::{
    Component, ContainerOptions, Image, PullPolicy, Volume, VolumeKind, Workload,
};
use maelstrom_model::failure::Phase;
use maelstrom_runtime::docker::DockerRuntime;
use maelstrom_runtime::{
    BoxFuture, InstanceExit, InstanceOwner, InstanceSpec, LogStore, RunningInstance, Runtime,
    RuntimeError, RuntimeEvent,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::support::contract::{
    self, RuntimeFixture, TEST_TIMEOUT, eventually, get, quiet, unique,
};
use crate::support::daemon::free_port;
use crate::support::image::{self, TestImage};

mod capture;
mod image_load;
mod parking;

crate::contract_tests!(DockerFixture::new(), #[ignore = "requires Docker"]);

struct DockerFixture {
    image: Arc<TestImage>,
    owners: Mutex<Vec<InstanceOwner>>,
}

impl DockerFixture {
    fn new() -> Self {
        Self {
            image: TestImage::get(),
            owners: Mutex::default(),
        }
    }
}

impl Drop for DockerFixture {
    fn drop(&mut self) {
        for owner in self.owners.lock().expect("no test panics in it").iter() {
            image::remove_containers(&format!("maelstrom.node={}", owner.node));
        }
    }
}

impl RuntimeFixture for DockerFixture {
    fn open<'a>(
        &'a self,
        data_dir: &'a Path,
        owner: InstanceOwner,
        logs: Arc<LogStore>,
        events: mpsc::Sender<RuntimeEvent>,
    ) -> BoxFuture<'a, Arc<dyn Runtime>> {
        self.owners
            .lock()
            .expect("no test panics in it")
            .push(owner);
        Box::pin(async move {
            let runtime =
                DockerRuntime::connect(image::socket().to_str(), data_dir, owner, logs, events)
                    .await;
            Arc::new(runtime.expect("Docker answers")) as Arc<dyn Runtime>
        })
    }

    fn testapp(&self) -> (Workload, Option<NonZeroU16>) {
        (workload(&self.image.name), None)
    }

    fn extra_env(&self) -> Vec<(String, String)> {
        vec![("BIND".into(), "0.0.0.0".into())]
    }

    fn broken(&self) -> Workload {
        absent()
    }

    fn remains<'a>(&'a self, _: &'a Path, id: &'a InstanceId) -> BoxFuture<'a, Vec<String>> {
        let left = image::containers(&format!("maelstrom.instance={id}"));
        let left = left
            .iter()
            .map(|container| format!("{} {}", container["Names"][0], container["Status"]));
        let left = left.collect();
        Box::pin(async move { left })
    }

    fn kill<'a>(&'a self, started: &'a RunningInstance) -> BoxFuture<'a, ()> {
        let path = format!("/containers/{}", started.handle);
        image::json("POST", &format!("{path}/kill"), None);
        // Wait until Docker has noticed the exit, since it lists the container as running until
        // then. Ignore errors, because the runtime may already have removed the container.
        let _ = image::call("POST", &format!("{path}/wait"), "text/plain", b"");
        Box::pin(async {})
    }
}

fn workload(reference: &str) -> Workload {
    Workload::Image(Image {
        container: ContainerOptions::default(),
        pinned: None,
        reference: reference.into(),
        command: Vec::new(),
        entrypoint: Vec::new(),
        // Use an init process: the test application has no signal handlers, so it would ignore
        // signals as PID 1.
        init: true,
        pull: PullPolicy::Missing,
        credentials: None,
    })
}

/// An image that does not exist and must not be pulled.
fn absent() -> Workload {
    let Workload::Image(image) = workload("no-such-image") else {
        unreachable!("an image")
    };
    Workload::Image(Image {
        pull: PullPolicy::Never,
        ..image
    })
}

/// A Docker runtime with its own owner id, logs and events.
struct RuntimeHarness {
    fixture: DockerFixture,
    owner: InstanceOwner,
    logs: Arc<LogStore>,
    runtime: Arc<dyn Runtime>,
    events: mpsc::Receiver<RuntimeEvent>,
    _dir: tempfile::TempDir,
}

impl RuntimeHarness {
    async fn new() -> Self {
        let fixture = DockerFixture::new();
        let dir = tempfile::tempdir().expect("a directory");
        let logs = Arc::new(LogStore::open(dir.path()).expect("a log book"));
        let owner = contract::new_owner();
        let (sender, events) = mpsc::channel(64);
        let runtime = fixture
            .open(dir.path(), owner, Arc::clone(&logs), sender)
            .await;
        Self {
            fixture,
            owner,
            logs,
            runtime,
            events,
            _dir: dir,
        }
    }

    fn spec(&self, change: impl FnOnce(&mut Component)) -> InstanceSpec {
        let mut component =
            contract::component("docker-test", workload(&self.fixture.image.name), None);
        component.env = BTreeMap::from([("BIND".to_owned(), "0.0.0.0".to_owned())]);
        change(&mut component);
        let id = InstanceId::new(&component.name, unique());
        InstanceSpec {
            id,
            component: Arc::new(component),
            version: "v7".into(),
            cfg: Vec::new(),
        }
    }

    async fn start(&self, spec: &InstanceSpec) -> RunningInstance {
        let started = self.runtime.start(spec, quiet()).await.expect("started");
        get(started.address, "/").await;
        started
    }

    async fn stop(&self, spec: &InstanceSpec) {
        self.runtime
            .stop(&spec.id, "SIGTERM", Duration::from_secs(2))
            .await
            .expect("stopped");
    }

    async fn refused(&self, spec: &InstanceSpec) -> RuntimeError {
        self.runtime
            .start(spec, quiet())
            .await
            .expect_err("it cannot start")
    }

    async fn exit(&mut self) -> InstanceExit {
        let event = tokio::time::timeout(TEST_TIMEOUT, self.events.recv())
            .await
            .expect("an event")
            .expect("open");
        let RuntimeEvent::Exited(_, exit) = event else {
            panic!("{event:?}")
        };
        exit
    }
}

fn inspect(started: &RunningInstance) -> Value {
    image::json("GET", &format!("/containers/{}/json", started.handle), None)
}

/// Whether the container's cgroup is frozen. Supports cgroup v1 and v2.
fn is_frozen(started: &RunningInstance) -> bool {
    let read = |path: String| std::fs::read_to_string(&path).expect(&path);
    let groups = read(format!("/proc/{}/cgroup", inspect(started)["State"]["Pid"]));
    let group = |marker| {
        groups
            .lines()
            .find_map(|line| Some(line.split_once(marker)?.1))
    };
    if let Some(group) = group(":freezer:") {
        return read(format!("/sys/fs/cgroup/freezer{group}/freezer.state")) == "FROZEN\n";
    }
    let group = group("0::").expect("a cgroup");
    read(format!("/sys/fs/cgroup{group}/cgroup.freeze")) == "1\n"
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn an_image_whose_registry_cannot_be_reached_is_a_pull_error_that_names_it() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|component| component.workload = workload("registry.invalid/no/such:1"));
    let error = node.refused(&spec).await;
    assert_eq!((error.phase, error.unavailable), (Phase::Pull, false));
    for part in [
        "registry.invalid/no/such:1",
        "is unreachable",
        "docker load",
    ] {
        assert!(error.reason.contains(part), "{error}");
    }
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn an_image_that_must_not_be_pulled_and_is_not_there_says_so() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|component| component.workload = absent());
    let error = node.refused(&spec).await;
    assert_eq!(error.phase, Phase::Pull);
    assert!(
        error.reason.contains("no-such-image") && error.reason.contains("`never`"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_container_that_was_created_and_cannot_be_started_is_removed() {
    let mut node = RuntimeHarness::new().await;
    let spec = node.spec(|component| component.network = Some("no-such-network".into()));
    let error = node.refused(&spec).await;
    assert!(
        error.phase == Phase::Start && error.reason.contains("no-such-network"),
        "{error}"
    );
    assert_eq!(
        image::containers(&format!("maelstrom.instance={}", spec.id)),
        Vec::<Value>::new()
    );
    assert!(node.events.try_recv().is_err());
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn the_error_names_an_entry_point_that_does_not_exist() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|component| {
        if let Workload::Image(image) = &mut component.workload {
            image.entrypoint = vec!["/does-not-exist".into()];
            image.init = false;
        }
    });
    let error = node.refused(&spec).await.reason;
    assert!(error.contains("/does-not-exist"), "{error}");
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn grace_period_applies_only_if_the_container_handles_the_signal() {
    let node = RuntimeHarness::new().await;
    let server = "trap 'sleep 0.2; echo saved; exit' TERM; echo up; while :; do sleep 0.05; done";
    let of_child = format!("sh -c \"{server}\"; echo over");
    for (script, init, expected) in [
        (server, false, vec!["up", "saved"]),
        (&*of_child, false, vec!["up", "saved"]),
        ("echo up; while :; do sleep 0.05; done", false, vec!["up"]),
        ("echo up; while :; do sleep 0.05; done", true, vec!["up"]),
    ] {
        let spec = node.spec(|component| {
            if let Workload::Image(image) = &mut component.workload {
                image.entrypoint = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
                image.init = init;
            }
        });
        node.runtime.start(&spec, quiet()).await.expect("started");
        eventually("it is up", async || {
            !node.logs.last_lines(&spec.id, 1).is_empty()
        })
        .await;
        // Use a grace period far above the test timeout, so that the test fails if the runtime
        // waits it out.
        let stop = node.runtime.stop(&spec.id, "SIGTERM", 60 * TEST_TIMEOUT);
        let stopped = tokio::time::timeout(TEST_TIMEOUT, stop).await;
        stopped.expect(script).expect("stopped");
        let mut lines = node.logs.last_lines(&spec.id, 10);
        lines.retain(|line| line != "over");
        assert_eq!(lines, expected, "{script}");
    }
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn docker_gets_the_limits_labels_and_volumes_of_the_definition() {
    let node = RuntimeHarness::new().await;
    let volume = |kind, source: &str, target: &str| Volume {
        kind,
        source: source.into(),
        target: target.into(),
        read_only: true,
        options: String::new(),
        seed: None,
    };
    let dir = tempfile::tempdir().expect("a directory");
    let spec = node.spec(|component| {
        component.memory_limit = Some(64 << 20);
        component.cpu = NonZeroU32::new(500);
        component.labels.insert("team".into(), "blue".into());
        component.volumes = vec![
            volume(
                VolumeKind::Bind,
                dir.path().to_str().expect("text"),
                "/data",
            ),
            Volume {
                read_only: false,
                ..volume(VolumeKind::Tmpfs, "", "/scratch")
            },
        ];
    });
    let started = node.start(&spec).await;
    let found = inspect(&started);
    let host = &found["HostConfig"];
    assert_eq!(host["Memory"], 64 << 20);
    assert_eq!(host["MemorySwap"], 64 << 20);
    assert_eq!(host["MemoryReservation"], 16 << 20);
    assert_eq!(host["NanoCpus"], 500_000_000);
    assert_eq!(host["RestartPolicy"]["Name"], "no");
    let labels = &found["Config"]["Labels"];
    assert_eq!(labels["maelstrom.node"], node.owner.node.to_string());
    assert_eq!(labels["maelstrom.cluster"], node.owner.cluster.to_string());
    assert_eq!(labels["maelstrom.component"], "docker-test");
    assert_eq!(labels["maelstrom.instance"], spec.id.as_str());
    assert_eq!(
        (&labels["maelstrom.version"], &labels["team"]),
        (&json!("v7"), &json!("blue"))
    );
    assert_eq!(found["Name"], format!("/maelstrom-{}", spec.id));
    let mut mounts: Vec<_> = found["Mounts"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|mount| &mount["Destination"])
        // The runtime adds this one if a supervisor is installed beside the test binary.
        .filter(|target| *target != "/.maelstrom-exec")
        .collect();
    mounts.sort_by_key(|mount| mount.to_string());
    assert_eq!(mounts, ["/data", "/scratch"]);
    node.stop(&spec).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_setting_is_a_file_at_the_path_that_the_definition_names_and_in_no_label() {
    let node = RuntimeHarness::new().await;
    let mut spec = node.spec(|_| {});
    let file = InjectionMode::File {
        path: "/etc/tls/api.key".into(),
        variable: Some("KEY_FILE".into()),
    };
    spec.cfg = vec![SettingValue::new(file, b"hush of the key\n").expect("a file")];
    let started = node.start(&spec).await;
    assert!(
        get(started.address, "/env")
            .await
            .lines()
            .any(|line| line == "KEY_FILE=/etc/tls/api.key")
    );
    assert_eq!(
        get(started.address, "/read?path=/etc/tls/api.key").await,
        "hush of the key\n"
    );
    let found = inspect(&started);
    let mounts = found["Mounts"].as_array().expect("a list");
    let mount = mounts
        .iter()
        .find(|mount| mount["Destination"] == "/etc/tls/api.key")
        .expect("a mount");
    assert_eq!(
        (&mount["Type"], &mount["RW"]),
        (&json!("bind"), &json!(false))
    );
    assert!(
        !found.to_string().contains("hush of the key"),
        "Docker was told the value: {found}"
    );
    let source = std::path::PathBuf::from(mount["Source"].as_str().expect("a path"));
    assert!(
        (source.starts_with("/run") || source.starts_with("/dev/shm")) && source.exists(),
        "{source:?}"
    );
    node.stop(&spec).await;
    eventually("its file is gone", || async { !source.exists() }).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn host_network_instance_uses_loopback() {
    let node = RuntimeHarness::new().await;
    let port = free_port();
    let spec = node.spec(|component| {
        component.network = Some("host".into());
        component.port = NonZeroU16::new(port);
    });
    let started = node.start(&spec).await;
    assert_eq!(started.address, ([127, 0, 0, 1], port).into());
    node.stop(&spec).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn host_network_instances_never_share_a_port() {
    let node = RuntimeHarness::new().await;
    let port = free_port();
    let listener = std::net::TcpListener::bind(("127.0.0.1", port)).expect("a port");
    let spec = || {
        node.spec(|component| {
            component.network = Some("host".into());
            component.port = NonZeroU16::new(port);
        })
    };
    let error = node.refused(&spec()).await;
    assert!(
        error
            .reason
            .contains(&format!("host port {port} is in use")),
        "{error}"
    );
    drop(listener);
    let first = spec();
    node.start(&first).await;
    // On the host network, a container's listening ports are indistinguishable from those of other
    // processes.
    assert_eq!(node.runtime.listening(&first.id).await, None);
    let error = node.refused(&spec()).await;
    assert!(
        error.reason.contains("another component or process"),
        "{error}"
    );
    node.stop(&first).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn the_port_and_the_health_check_default_to_those_of_the_image() {
    let node = RuntimeHarness::new().await;
    // The image's health check succeeds once `/tmp/well` exists.
    let check = "HEALTHCHECK CMD [\"/bin/sh\", \"-c\", \"[ -e /tmp/well ]\"]";
    let image = node.fixture.image.derived(&["EXPOSE 3000", check]);
    let spec = node.spec(|component| component.workload = workload(&image.name));
    let started = node.start(&spec).await;
    assert_eq!(started.address.port(), 3000);
    let listening = node.runtime.listening(&spec.id).await;
    let listening = listening.expect("the engine is on this machine");
    assert_eq!(
        listening
            .iter()
            .map(|address| address.port())
            .collect::<Vec<_>>(),
        [3000]
    );
    assert_eq!(node.runtime.queued(&spec.id, 3000).await, Some(0));
    assert_eq!(node.runtime.queued(&spec.id, 3001).await, None);
    assert!(matches!(node.runtime.check(&spec.id).await, Some(Err(_))));
    let touch = json!({"Cmd": ["/bin/sh", "-c", "echo >/tmp/well"]});
    let exec = image::json(
        "POST",
        &format!("/containers/{}/exec", started.handle),
        Some(&touch),
    );
    image::json(
        "POST",
        &format!("/exec/{}/start", exec["Id"].as_str().expect("an id")),
        Some(&json!({"Detach": true})),
    );
    eventually("it is well", || async {
        matches!(node.runtime.check(&spec.id).await, Some(Ok(())))
    })
    .await;
    node.stop(&spec).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_container_that_somebody_starts_from_a_copy_of_an_instance_is_left_alone() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|_| {});
    let started = node.start(&spec).await;
    let name = format!("maelstrom-copy-{}", unique());
    let path = format!("/commit?container={}&repo={name}&tag=1", started.handle);
    image::json("POST", &path, None);
    let copy = json!({"Image": format!("{name}:1"), "Env": ["PORT=8080"]});
    let copy = image::json(
        "POST",
        &format!("/containers/create?name={name}"),
        Some(&copy),
    );
    let id = copy["Id"].as_str().expect("an id").to_owned();
    image::json("POST", &format!("/containers/{id}/start"), None);
    node.stop(&spec).await;
    assert_eq!(node.runtime.adopt().await.expect("adopted"), []);
    let state =
        image::json("GET", &format!("/containers/{id}/json"), None)["State"]["Running"].clone();
    image::json("DELETE", &format!("/containers/{id}?force=1&v=1"), None);
    image::json("DELETE", &format!("/images/{name}:1?force=1"), None);
    assert_eq!(state, json!(true));
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn an_instance_that_exceeds_its_memory_is_reported_as_out_of_memory() {
    let mut node = RuntimeHarness::new().await;
    let spec = node.spec(|component| component.memory_limit = Some(32 << 20));
    let started = node.start(&spec).await;
    assert_eq!(
        contract::try_get(started.address, "/alloc?mb=200").await,
        None
    );
    assert_eq!(
        node.exit().await,
        InstanceExit {
            code: Some(137),
            out_of_memory: true,
            ..InstanceExit::default()
        }
    );
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn where_permitted_an_instance_is_frozen_through_its_cgroup_without_docker() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|_| {});
    let started = node.start(&spec).await;
    node.runtime.freeze(&spec.id).await.expect("frozen");
    assert!(is_frozen(&started));
    assert_eq!(inspect(&started)["State"]["Paused"], false);
    node.runtime.thaw(&spec.id).await.expect("thawed");
    assert!(!is_frozen(&started));
    node.stop(&spec).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn an_instance_that_someone_else_paused_is_adopted_as_frozen_and_unpaused_by_docker() {
    let mut node = RuntimeHarness::new().await;
    let spec = node.spec(|_| {});
    let started = node.start(&spec).await;
    let (sender, events) = mpsc::channel(64);
    node.events = events;
    let dir = tempfile::tempdir().expect("a directory");
    image::json(
        "POST",
        &format!("/containers/{}/pause", started.handle),
        None,
    );
    node.runtime = node
        .fixture
        .open(dir.path(), node.owner, Arc::clone(&node.logs), sender)
        .await;
    let found = node.runtime.adopt().await.expect("adopted");
    assert!(
        found[0].frozen && found[0].started == started && found[0].version == "v7",
        "{found:?}"
    );
    node.runtime.thaw(&spec.id).await.expect("thawed");
    assert_eq!(inspect(&started)["State"]["Paused"], false);
    get(started.address, "/").await;
    node.stop(&spec).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn an_instance_that_someone_else_paused_is_unpaused_before_it_is_stopped() {
    let mut node = RuntimeHarness::new().await;
    let spec = node.spec(|_| {});
    let started = node.start(&spec).await;
    image::json(
        "POST",
        &format!("/containers/{}/pause", started.handle),
        None,
    );
    // The runtime learns of the pause from a Docker event. Freezing then has no effect.
    eventually("the runtime knows of the pause", || async {
        let found = node.runtime.adopt().await.expect("adopted");
        found.iter().any(|found| found.frozen)
    })
    .await;
    node.runtime.freeze(&spec.id).await.expect("frozen already");
    node.stop(&spec).await;
    assert_eq!(node.exit().await.code, Some(143));
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_foreign_container_with_the_same_name_is_reported_and_left_alone() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|_| {});
    let label = format!("maelstrom.test.stranger={}", unique());
    let (name, value) = label.split_once('=').expect("two parts");
    let body = json!({ "Image": node.fixture.image.name, "Labels": { name: value } });
    image::json(
        "POST",
        &format!("/containers/create?name=maelstrom-{}", spec.id),
        Some(&body),
    );
    let error = node.refused(&spec).await;
    assert!(
        error.reason.contains("unmanaged container") && error.phase == Phase::Start,
        "{error}"
    );
    assert_eq!(image::containers(&label).len(), 1);
    image::remove_containers(&label);
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_leftover_container_of_ours_with_the_same_name_is_replaced() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|_| {});
    let labels = json!({
        "maelstrom.node": node.owner.node.to_string(), "maelstrom.cluster": node.owner.cluster.to_string(),
    });
    let body = json!({ "Image": node.fixture.image.name, "Labels": labels });
    image::json(
        "POST",
        &format!("/containers/create?name=maelstrom-{}", spec.id),
        Some(&body),
    );
    node.start(&spec).await;
    node.stop(&spec).await;
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn containers_of_a_removed_node_are_removed_and_those_of_other_nodes_stay() {
    let node = RuntimeHarness::new().await;
    let left_by = |gone: NodeId| {
        let id = InstanceId::new(&"left".parse().expect("a name"), unique());
        let labels = json!({
            "maelstrom.node": gone.to_string(), "maelstrom.cluster": node.owner.cluster.to_string(),
            "maelstrom.instance": id.as_str(),
        });
        let body = json!({ "Image": node.fixture.image.name, "Labels": labels });
        image::json(
            "POST",
            &format!("/containers/create?name=maelstrom-{id}"),
            Some(&body),
        );
        format!("maelstrom.node={gone}")
    };
    let gone = NodeId(node.owner.node.0 ^ 1);
    let removed = left_by(gone);
    let alive = left_by(NodeId(node.owner.node.0 ^ 2));
    node.runtime
        .remove_left_by(&[gone, node.owner.node].into())
        .await
        .expect("Docker answers");
    eventually("its container is gone", async || {
        image::containers(&removed).is_empty()
    })
    .await;
    assert_eq!(image::containers(&alive).len(), 1);
    image::remove_containers(&alive);
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_canceled_start_leaves_nothing() {
    let mut node = RuntimeHarness::new().await;
    for wait in [0, 5, 20, 60, 120] {
        let spec = node.spec(|_| {});
        let start = node.runtime.start(&spec, quiet());
        if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_millis(wait), start).await {
            node.stop(&spec).await;
            node.exit().await;
        }
        eventually("nothing remains", || async {
            image::containers(&format!("maelstrom.node={}", node.owner.node)).is_empty()
        })
        .await;
    }
    assert!(node.events.try_recv().is_err());
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn locally_built_image_is_found_after_its_tag_moves() {
    let node = RuntimeHarness::new().await;
    let builds = ["old", "new"].map(|mark| {
        let mark = format!("ENV MARK={mark}");
        node.fixture.image.derived(&[&mark])
    });
    let name = &builds[0].name;
    let Workload::Image(named) = workload(name) else {
        unreachable!("an image")
    };
    let old = node.runtime.digest(&named).await.expect("its ID");
    let (repository, tag) = name.split_once(':').expect("a tag");
    let path = format!("/images/{}/tag?repo={repository}&tag={tag}", builds[1].name);
    image::call("POST", &path, "text/plain", b"").expect("tagged");
    let new = node.runtime.digest(&named).await.expect("its ID");
    assert!(old.is_local && new.is_local && old != new);
    let moved = format!("/images/{}?force=1", old.digest);
    for (digest, mark) in [(old.digest, "MARK=old"), (new.digest, "MARK=new")] {
        let pinned = Workload::Image(Image {
            pinned: Some(digest),
            ..named.clone()
        });
        let spec = node.spec(|component| component.workload = pinned.clone());
        let started = node.start(&spec).await;
        let env = get(started.address, "/env").await;
        assert!(env.contains(mark), "{env}");
        node.stop(&spec).await;
    }
    image::call("DELETE", &moved, "text/plain", b"").expect("removed");
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_log_driver_that_cannot_be_read_is_reported_in_the_log() {
    let node = RuntimeHarness::new().await;
    let spec = node.spec(|component| component.log.driver = Some("none".into()));
    node.start(&spec).await;
    eventually("a line says so", || async {
        let lines = node.logs.tail(&spec.id.component(), 10, Some(&spec.id));
        lines
            .iter()
            .any(|line| line.text.contains("log driver does not support reading"))
    })
    .await;
    node.stop(&spec).await;
}

#[tokio::test]
async fn without_docker_the_error_says_where_and_what_to_do() {
    let dir = tempfile::tempdir().expect("a directory");
    let logs = Arc::new(LogStore::open(dir.path()).expect("a log book"));
    let (sender, _events) = mpsc::channel(1);
    let host = Some("/nonexistent/docker.sock");
    let error = DockerRuntime::connect(host, dir.path(), contract::new_owner(), logs, sender).await;
    let error = error.expect_err("no Docker there");
    assert!(error.unavailable);
    assert_eq!(
        error.reason,
        "cannot connect to Docker at /nonexistent/docker.sock: is the Docker daemon running? (systemctl status docker)"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires Docker"]
async fn when_docker_stops_and_returns_both_are_reported_and_no_exit_is_missed() {
    let mut node = RuntimeHarness::new().await;
    let dir = tempfile::tempdir().expect("a directory");
    let proxy_socket = dir.path().join("docker.sock");
    let open = DockerProxy::open(&proxy_socket);
    let (sender, events) = mpsc::channel(64);
    node.events = events;
    let runtime = DockerRuntime::connect(
        proxy_socket.to_str(),
        dir.path(),
        node.owner,
        Arc::clone(&node.logs),
        sender,
    )
    .await;
    node.runtime = Arc::new(runtime.expect("Docker answers"));
    let stays = node.spec(|_| {});
    let ends = node.spec(|_| {});
    let stays_at = node.start(&stays).await;
    let ends_at = node.start(&ends).await;
    node.runtime.freeze(&stays.id).await.expect("frozen");

    open.close();
    let lost = tokio::time::timeout(TEST_TIMEOUT, node.events.recv())
        .await
        .expect("an event before the timeout")
        .expect("open");
    assert!(
        matches!(&lost, RuntimeEvent::Disconnected(reason) if reason.contains("is the Docker daemon running?")),
        "{lost:?}"
    );
    let error = node.refused(&node.spec(|_| {})).await;
    assert!(error.unavailable, "{error:?}");
    node.runtime
        .thaw(&stays.id)
        .await
        .expect("a thaw needs no Docker");
    get(stays_at.address, "/log?lines=2&text=meanwhile").await;
    image::json(
        "POST",
        &format!("/containers/{}/kill", ends_at.handle),
        None,
    );

    let _open = DockerProxy::open(&proxy_socket);
    let mut back = 0;
    let mut exit = None;
    while back == 0 || exit.is_none() {
        match tokio::time::timeout(TEST_TIMEOUT, node.events.recv())
            .await
            .expect("an event before the timeout")
            .expect("open")
        {
            RuntimeEvent::Reconnected => back += 1,
            RuntimeEvent::Exited(id, end) if id == ends.id && exit.is_none() => exit = Some(end),
            event @ (RuntimeEvent::Exited(..)
            | RuntimeEvent::ChildOomKilled(_)
            | RuntimeEvent::Disconnected(_)) => {
                panic!("{event:?}")
            }
        }
    }
    assert_eq!(
        exit,
        Some(InstanceExit {
            code: Some(137),
            ..InstanceExit::default()
        })
    );
    let found = node.runtime.adopt().await.expect("adopted");
    assert_eq!(
        found.iter().map(|found| &found.id).collect::<Vec<_>>(),
        [&stays.id]
    );
    let count = || {
        node.logs
            .last_lines(&stays.id, 100)
            .iter()
            .filter(|line| line.contains("out meanwhile"))
            .count()
    };
    eventually("what was written meanwhile is in the book", || async {
        count() >= 2
    })
    .await;
    node.stop(&stays).await;
    assert_eq!(node.exit().await.code, Some(143));
    let lines = node.logs.last_lines(&stays.id, 100);
    let starts = lines
        .iter()
        .filter(|line| *line == "testapp starts")
        .count();
    assert_eq!(
        (
            starts,
            lines
                .iter()
                .filter(|line| line.contains("out meanwhile"))
                .count()
        ),
        (1, 2),
        "{lines:?}"
    );
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn a_frozen_instance_can_be_stopped_by_someone_else() {
    let mut node = RuntimeHarness::new().await;
    let spec = node.spec(|_| {});
    let started = node.start(&spec).await;
    node.runtime.freeze(&spec.id).await.expect("frozen");
    let path = format!("/containers/{}/stop?t=30", started.handle);
    tokio::task::spawn_blocking(move || image::json("POST", &path, None))
        .await
        .expect("stopped");
    // Expect exit code 143 (SIGTERM). A process that stayed frozen would get SIGKILL and exit with
    // 137.
    assert_eq!(node.exit().await.code, Some(143));
}

/// A proxy to Docker's socket. Closing it looks as if Docker had stopped.
struct DockerProxy(tokio::task::JoinHandle<()>, std::path::PathBuf);

impl DockerProxy {
    fn open(path: &Path) -> Self {
        let listener = tokio::net::UnixListener::bind(path).expect("a socket");
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                connections.spawn(async move {
                    let mut other = tokio::net::UnixStream::connect(image::socket())
                        .await
                        .expect("Docker answers");
                    _ = tokio::io::copy_bidirectional(&mut client, &mut other).await;
                });
            }
        });
        Self(task, path.to_owned())
    }

    fn close(self) {
        self.0.abort();
        std::fs::remove_file(self.1).expect("removed");
    }
}
