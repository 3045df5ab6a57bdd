//! Workload definitions: components that record the events they handle, and their event sources.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::cluster::sample::testapp;
use super::queue::REGION;
use super::support::engine::IMAGE;

/// The HTTP components: one runs as processes and one as containers.
pub const WEB: &str = "web";
pub const BOX: &str = "box";

/// The component that handles schedules and queues. It scales to zero without events.
pub const JOBS: &str = "jobs";

/// Job and function variants of `JOBS`.
pub const TASK: &str = "task";
pub const FUNCTION: &str = "function";

/// A component that proxies its connections to a callee over the service mesh. The callee scales to
/// zero between requests.
pub const CALLER: &str = "caller";
pub const CALLEE: &str = "callee";

/// The strict singleton.
pub const SINGLE: &str = "single";

/// Names of the container component that appends to a file in a named volume, and of that volume.
pub const VOLUME_WRITER: &str = "keeper";
pub const VOLUME: &str = "kept";

/// Components that are broken on purpose to check monitoring, each with its `testapp` fault.
pub const VICTIMS: [(&str, &str); 3] = [
    ("hanging", "hang"),
    ("failing", "error"),
    ("closing", "close"),
];

/// The smallest and largest number of instances of each component.
pub const SCALE: [(&str, u32, u32); 11] = [
    (VICTIMS[0].0, 1, 1),
    (VICTIMS[1].0, 1, 1),
    (VICTIMS[2].0, 1, 1),
    (CALLER, 2, 2),
    (CALLEE, 0, 2),
    (WEB, 2, 6),
    (BOX, 1, 3),
    (JOBS, 0, 4),
    (TASK, 0, 4),
    (FUNCTION, 0, 4),
    // Allow zero instances although the volume writer's minimum is 1: it waits for an operator if
    // its node was wiped during a volume move.
    (VOLUME_WRITER, 0, 1),
];

/// Name, component, interval in seconds and at-most-once flag of each schedule.
pub const SCHEDULES: [(&str, &str, u64, bool); 6] = [
    ("often", JOBS, 2, false),
    ("once", JOBS, 3, true),
    ("task-often", TASK, 3, false),
    ("task-once", TASK, 2, true),
    ("function-often", FUNCTION, 2, false),
    ("function-once", FUNCTION, 3, true),
];

/// The directory in which components record events.
pub struct RecordDir {
    dir: PathBuf,
}

impl RecordDir {
    pub fn new(root: &Path) -> std::io::Result<Self> {
        let dir = root.join("ledger");
        std::fs::create_dir_all(&dir)?;
        Ok(Self { dir })
    }

    pub fn notes(&self) -> PathBuf {
        self.dir.join("notes")
    }

    /// The file to which all instances of [`SINGLE`] append their ids while they run.
    pub fn witness(&self) -> PathBuf {
        self.dir.join("witness")
    }

    fn process(&self, name: &str, version: &str) -> Value {
        let mut document = json!({
            "command": [testapp()], "constraints": ["runtime=process"], "memory": "16MiB",
            "env": {"VERSION": version, "LEDGER": self.notes()},
            "concurrency": 20, "request_timeout": "10s", "stop": {"grace": "2s"},
        });
        scale(&mut document, name);
        document
    }

    pub fn web(&self, version: &str) -> Value {
        self.process(WEB, version)
    }

    pub fn caller(&self) -> Value {
        let mut document = self.process(CALLER, "c1");
        document["uses"] = json!([CALLEE]);
        document["env"]["FORWARD"] = json!(format!("{CALLEE}:8000"));
        document
    }

    pub fn callee(&self) -> Value {
        let mut document = self.process(CALLEE, "c1");
        document["protocol"] = json!("http");
        document["idle"] = json!({"stop": "300ms"});
        document
    }

    /// The file that breaks one of the [`VICTIMS`].
    pub fn fault_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("fault-{name}"))
    }

    /// One of the [`VICTIMS`], with the default request timeout and concurrency.
    pub fn victim(&self, name: &str) -> Value {
        let mut document = json!({
            "command": [testapp()], "constraints": ["runtime=process"], "memory": "16MiB",
            "env": {"VERSION": "v1", "LEDGER": self.notes(), "FAULT_FILE": self.fault_file(name)},
        });
        scale(&mut document, name);
        document
    }

    pub fn jobs(&self) -> Value {
        self.process(JOBS, "j1")
    }

    /// A component that is started for events only: `kind` is `job` or `function`.
    pub fn event_program(&self, name: &str, kind: &str) -> Value {
        let mut document = json!({
            "kind": kind, "command": [testapp(), kind], "constraints": ["runtime=process"],
            "memory": "16MiB", "env": {"VERSION": "e1", "LEDGER": self.notes()},
        });
        scale(&mut document, name);
        document
    }

    pub fn single(&self) -> Value {
        let mut document = self.process(SINGLE, "s1");
        document["env"]["WITNESS"] = json!(self.witness());
        document["singleton"] = json!("strict");
        document["min"] = json!(1);
        document["max"] = json!(1);
        document
    }

    pub fn container(&self, version: &str) -> Value {
        let mut document = json!({
            "image": IMAGE, "pull": "never", "constraints": ["runtime=docker"], "memory": "16MiB",
            "env": {"VERSION": version, "LEDGER": "/ledger/notes", "BIND": "0.0.0.0"},
            "volumes": [{"source": self.dir, "target": "/ledger", "options": "unpinned"}],
            "concurrency": 20, "request_timeout": "10s", "stop": {"grace": "2s"},
        });
        scale(&mut document, BOX);
        document
    }
}

fn scale(document: &mut Value, name: &str) {
    if let Some((_, min, max)) = SCALE.iter().find(|(is, ..)| *is == name) {
        document["min"] = json!(min);
        document["max"] = json!(max);
    }
}

pub fn volume_writer() -> Value {
    json!({
        "image": IMAGE, "pull": "never", "constraints": ["runtime=docker"], "memory": "16MiB", "min": 1,
        "env": {"VERSION": "k1", "WITNESS": "/data/lines", "BIND": "0.0.0.0"},
        "volumes": [format!("{VOLUME}:/data")], "stop": {"grace": "2s"},
    })
}

/// An HTTP source whose host is the name of the component.
pub fn http(component: &str) -> Value {
    json!({"component": component, "http": {"host": component}})
}

/// Builds a cron source. At-least-once schedules get retries, because a run fails if a network
/// partition makes its component unreachable.
pub fn schedule(component: &str, seconds: u64, at_most_once: bool) -> Value {
    let mut cron =
        json!({"schedule": format!("*/{seconds} * * * * *"), "path": "/note", "missed": "all"});
    if at_most_once {
        cron["delivery"] = json!("at-most-once")
    } else {
        cron["retries"] = json!(16)
    }
    json!({"component": component, "cron": cron})
}

/// A queue source with short timeouts, so that messages of a lost node return soon and a stopping
/// node need not wait long.
pub fn queue(name: &str, component: &str, server: SocketAddr) -> Value {
    json!({"component": component, "sqs": {
        "queue": name, "path": "/note", "region": REGION, "endpoint": format!("http://{server}"),
        "wait": "2s", "visibility": "10s", "backoff": "1s",
    }})
}

/// A component that never runs, with `mark` as its version marker.
pub fn spare(mark: &str) -> Value {
    json!({"command": ["sleep", "1000"], "env": {"VERSION": mark}})
}
