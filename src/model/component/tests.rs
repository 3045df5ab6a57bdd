//! Tests for component parsing and serialization.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::cfg::InjectionMode;
use crate::fields::FieldSet;
use crate::fields::tests::{given, paths};
use crate::schema::tests::conforms;
use crate::{DOCUMENT_MAX, FieldError, ValidationErrors};

fn name() -> ComponentName {
    "api".parse().expect("a name")
}

/// Parses a definition and, if it is valid, asserts that its serialized forms conform to the JSON
/// Schema.
fn parse(doc: &Value) -> Result<Component, ValidationErrors> {
    static SCHEMA: LazyLock<Value> = LazyLock::new(Component::json_schema);
    let component = Component::parse(&name(), doc)?;
    for written in [component.to_doc(), component.redacted()] {
        assert!(conforms(&SCHEMA, &written), "{written}");
    }
    Ok(component)
}

fn good(doc: Value) -> Component {
    parse(&doc).unwrap_or_else(|errors| panic!("{doc}: {errors}"))
}

/// Returns a document's single validation error.
fn validation_error(doc: Value) -> FieldError {
    let ValidationErrors(mut errors) = parse(&doc).expect_err(&doc.to_string());
    assert_eq!(errors.len(), 1, "{doc}: {errors:?}");
    errors.remove(0)
}

/// Builds a minimal image definition with one extra field.
fn image_with(field: &str, value: Value) -> Value {
    json!({"image": "nginx:1", field: value})
}

#[test]
fn a_function_has_defaults_of_its_own_and_no_port() {
    let function = json!({"kind": "function", "image": "orders:3", "handler": "app.handler"});
    assert_eq!(good(function.clone()).max_concurrency().get(), 1);
    let shown = good(function.clone()).redacted();
    for (field, expected) in [
        ("/event_timeout", json!("30s")),
        ("/events", json!("2.0")),
        ("/idle/freeze", json!("0s")),
        ("/idle/stop", json!("auto")),
        ("/max_body", json!("6MiB")),
    ] {
        assert_eq!(shown.pointer(field), Some(&expected), "{field}");
    }
    for (field, value) in [
        ("port", json!(80)),
        ("health", json!("/")),
        ("freeze", json!("10s")),
    ] {
        let mut wrong = function.clone();
        match field {
            "freeze" => wrong["idle"] = json!({"freeze": value}),
            _ => wrong[field] = value,
        }
        assert!(validation_error(wrong).field.contains(field));
    }
    assert_eq!(
        validation_error(image_with("handler", json!("app.handler"))).field,
        "handler"
    );
    assert_eq!(
        validation_error(image_with("before", json!("api"))).field,
        "before"
    );
}

#[test]
fn changing_function_concurrency_replaces_instances() {
    let of = |kind: &str| {
        let print = |limit: u32| {
            let doc = json!({"kind": kind, "image": "orders:3", "concurrency": limit});
            good(doc).fingerprint(None)
        };
        print(3) == print(4)
    };
    assert!(of("service") && !of("function"));
}

#[test]
fn an_image_alone_gets_every_default() {
    let component = good(json!({"image": "nginx"}));
    assert_eq!(component.to_doc(), json!({"image": "nginx:latest"}));
    let container = json!({
        "user": null, "cwd": null, "hostname": null, "peers": [], "network_aliases": [], "network_links": [], "project": null, "host_number": null, "network_options": [], "container_name": null, "direct": false, "sleep_after": null, "read_only": false, "privileged": false, "host_access": false, "cap_add": [], "cap_drop": [], "security_opt": [],
        "ulimits": {}, "sysctls": {}, "shm_size": null, "pids_limit": null, "extra_hosts": [], "publish": [], "devices": [], "restart_policy": "always", "restart_limit": null,
    });
    let engine = json!({
        "tty": false, "stdin_open": false, "internal": false, "unset_env": [], "domainname": null, "dns": [], "dns_search": [],
        "dns_opt": [], "group_add": [], "pid": null, "ipc": null, "uts": null,
        "userns_mode": null, "cgroup": null, "cpu_shares": null, "cpuset": null, "memswap_limit": null,
        "mem_swappiness": null, "oom_score_adj": null, "oom_kill_disable": false, "device_cgroup_rules": [], "gpus": [],
        "runtime": null, "volume_drivers": [],
    });
    let mut shown = component.redacted();
    for (name, default) in [&container, &engine]
        .into_iter()
        .flat_map(|all| all.as_object().expect("an object"))
    {
        let value = shown.as_object_mut().and_then(|all| all.remove(name));
        assert_eq!(value.as_ref(), Some(default), "{name}");
    }
    // Checked apart, because one more field would exceed the recursion limit of `json!`.
    let queue_timeout = shown
        .as_object_mut()
        .and_then(|all| all.remove("queue_timeout"));
    assert_eq!(queue_timeout, Some(json!("30s")));
    assert_eq!(
        shown,
        json!({
            "kind": "service", "image": "nginx:latest", "pinned": null, "pull": "missing", "credentials": null, "entrypoint": [], "command": [], "init": false,
            "volumes": [], "network": null, "log": {"driver": null, "options": {}},
            "port": null, "port_variable": true, "expose": [], "protocol": null, "uses": [], "env": {}, "cfg": [], "memory": {"reserve": "128MiB", "limit": null}, "cpu": null,
            "concurrency": {"connections": 10000, "limit": null, "target": 56}, "instances": {"global": false, "min": 0, "max": 10, "per_node": 10},
            "idle": {"freeze": "never", "stop": "5m"}, "start_timeout": "5m", "request_timeout": "5m",
            "queue": 4096, "max_body": "64MiB", "access_log": null, "buffer": true,
            "health": {"command": [], "path": null, "host": null, "headers": {}, "interval": "10s", "timeout": "5s", "failures": 3,
                "start_period": "0s", "policy": "replace"},
            "affinity": null, "singleton": null, "before": null, "update_order": "start-first",
            "rollout": {"order": "series-first", "rollback": null, "deadline": "10m", "bake_time": "15s"}, "constraints": [], "labels": {}, "stop": {"signal": "SIGTERM", "grace": "10s"},
        })
    );
}

#[test]
fn worker_always_runs_and_has_the_fingerprint_of_a_service() {
    let worker = json!({"kind": "worker", "command": "celery worker"});
    let component = good(worker.clone());
    let Component {
        min_instances,
        max_instances,
        ..
    } = component;
    assert_eq!((min_instances, max_instances.get()), (1, 1));
    assert_eq!(component.stop_grace(), Duration::from_secs(60));
    assert_eq!(component.redacted()["stop"]["grace"], "1m");
    for (field, value) in [
        ("port", json!(80)),
        ("health", json!("/up")),
        ("concurrency", json!(2)),
    ] {
        let mut doc = worker.clone();
        doc[field] = value;
        assert!(
            validation_error(doc).problem.contains("a worker receives"),
            "{field}"
        );
    }
    let service = good(json!({"command": "celery worker", "min": 1}));
    assert!(service.may_be_worker());
    assert!(!good(json!({"command": "serve", "port": 80})).may_be_worker());
    let mut doc = service.to_doc();
    doc["kind"] = json!("worker");
    assert_eq!(good(doc).fingerprint(None), service.fingerprint(None));
}

#[test]
fn job_handles_one_event_without_timeout_and_rejects_server_fields() {
    let job = json!({"kind": "job", "command": "backup"});
    let component = good(job.clone());
    assert_eq!(component.max_concurrency().get(), 1);
    assert_eq!(
        component.request_timeout,
        Duration::from_secs(365 * 24 * 3600)
    );
    assert_eq!(
        component.to_doc(),
        json!({"kind": "job", "command": ["backup"]})
    );
    for (field, value) in [
        ("port", json!(80)),
        ("health", json!("/up")),
        ("min", json!(1)),
        ("concurrency", json!(2)),
        ("singleton", json!("strict")),
    ] {
        let mut doc = job.clone();
        doc[field] = value;
        assert!(
            validation_error(doc)
                .problem
                .contains("a job runs to completion"),
            "{field}"
        );
    }
}

#[test]
fn a_program_gets_a_free_port_for_each_instance() {
    let component = good(json!({"command": "server --name 'my api'"}));
    let argv = ["server", "--name", "my api"].map(str::to_owned).to_vec();
    assert_eq!(
        component.workload,
        Workload::Command(Command {
            argv,
            cwd: None,
            files: None,
        })
    );
    assert_eq!(component.named_port(), None);
}

#[test]
fn a_port_in_the_environment_counts_like_the_field() {
    let program = |env| json!({"command": "server", "env": env});
    let component = good(program(json!({"PORT": 3000})));
    assert_eq!(component.named_port().map(NonZeroU16::get), Some(3000));
    assert_eq!(component.max_per_node.get(), 1);
    assert_eq!(component.update_order, UpdateOrder::StopFirst);
    // `port` and `PORT` may differ, as for a server behind a proxy in the same container.
    let both = good(json!({"image": "shop", "port": 80, "env": {"PORT": 3000}}));
    assert_eq!(both.named_port().map(NonZeroU16::get), Some(80));
    for wrong in ["0", "65536", "tcp://10.0.0.1:80", ""] {
        for doc in [
            program(json!({"PORT": wrong})),
            json!({"image": "shop", "env": {"PORT": wrong}}),
        ] {
            let error = validation_error(doc.clone());
            assert_eq!(error.field, "env.PORT", "{error}");
            assert!(error.allowed.contains("1 to 65535"), "{error}");
            assert!(Component::parse_stored(&name(), &doc, &[]).is_ok());
        }
    }
    // For a job, `PORT` may mean something else, such as a database port.
    good(json!({"kind": "job", "command": "backup", "env": {"PORT": "a"}}));
}

#[test]
fn a_program_with_a_fixed_port_never_runs_twice_on_a_node() {
    let component = good(json!({"command": ["server"], "port": 9000}));
    assert_eq!(
        (component.max_per_node.get(), component.update_order),
        (1, UpdateOrder::StopFirst)
    );
    let side_by_side = json!({"command": ["server"], "port": 9000, "instances": {"per_node": 2}});
    assert!(
        validation_error(side_by_side)
            .problem
            .contains("multiple instances would listen on port 9000")
    );
    let overlap = json!({"command": ["server"], "port": 9000, "update_order": "start-first"});
    assert_eq!(validation_error(overlap).field, "update_order");
}

#[test]
fn a_singleton_has_one_instance_and_a_strict_one_is_replaced_old_one_first() {
    let best = good(json!({"command": ["server"], "singleton": "best-effort"}));
    assert_eq!(
        (best.singleton, best.max_instances.get()),
        (Singleton::BestEffort, 1)
    );
    assert_eq!(best.update_order, UpdateOrder::StartFirst);
    let strict = good(json!({"command": ["server"], "singleton": "Strict", "min": 1}));
    assert_eq!(
        (
            strict.singleton,
            strict.min_instances,
            strict.max_instances.get()
        ),
        (Singleton::Strict, 1, 1)
    );
    assert_eq!(strict.update_order, UpdateOrder::StopFirst);
    let many = validation_error(json!({"command": ["server"], "singleton": "strict", "max": 2}));
    assert!(
        many.field == "max" && many.problem.contains("at most one instance"),
        "{many:?}"
    );
    let kept = validation_error(
        json!({"command": ["server"], "singleton": "best-effort", "instances": {"min": 2}}),
    );
    assert!(
        kept.field == "instances.min" && kept.allowed.contains("remove `singleton`"),
        "{kept:?}"
    );
    let overlap = validation_error(
        json!({"command": ["server"], "singleton": "strict", "update_order": "start-first"}),
    );
    assert!(
        overlap.field == "update_order" && overlap.allowed == "stop-first",
        "{overlap:?}"
    );
}

#[test]
fn the_spelling_does_not_matter() {
    let long = json!({
        "image": {"reference": "nginx:latest", "pull": "Always", "username": "u", "password": "p"},
        "env": {"A": "1", "B": "true"}, "memory": {"reserve": "131072KiB"}, "cpu": "500m",
        "concurrency": {"limit": 50.0, "target": "35"}, "instances": {"min": 1, "max": 3},
        "idle": {"stop": "300s"}, "health": {"path": "/up"}, "stop": {"signal": "int"},
        "volumes": [{"source": "/a/", "target": "//b/", "read_only": true}, {"source": "v", "target": "/c"}],
        "command": ["run", "it"], "queue": null,
    });
    let short = json!({
        "image": "nginx", "pull": "always", "credentials": {"username": "u", "password": "p"},
        "env": ["A=1", "B=true"], "memory": "128MiB", "cpu": 0.5, "concurrency": 50, "min": 1, "max": 3,
        "idle": "5m", "health": "/up", "stop": {"signal": "SIGINT"}, "volumes": ["/a:/b:ro", "v:/c"],
        "command": "run it",
    });
    assert_eq!(good(long.clone()), good(short));
    assert_eq!(
        good(long.clone()).to_doc(),
        good(good(long).to_doc()).to_doc()
    );
}

#[test]
fn missing_numbers_are_derived_from_the_given_ones() {
    assert_eq!(good(image_with("min", json!(20))).max_instances.get(), 20);
    assert_eq!(good(image_with("max", json!(3))).max_per_node.get(), 3);
    assert_eq!(
        good(image_with("concurrency", json!(1)))
            .concurrency_target
            .get(),
        1
    );
    assert_eq!(
        good(image_with("memory", json!({"limit": "64MiB"}))).memory_reserve,
        64 << 20
    );
    assert_eq!(good(image_with("idle", json!("20s"))).freeze_after, None);
    assert_eq!(
        good(image_with("idle", json!({"freeze": "never"}))).freeze_after,
        None
    );
    assert_eq!(
        good(image_with("max_body", json!("unlimited"))).max_body,
        None
    );
}

#[test]
fn a_component_that_writes_to_a_volume_is_replaced_stop_first_by_default() {
    let order = |doc: Value| good(doc).update_order;
    for (volume, expected) in [
        (
            json!("data:/var/lib/postgresql/data"),
            UpdateOrder::StopFirst,
        ),
        (json!("/srv/db:/data"), UpdateOrder::StopFirst),
        (json!("/srv/www:/data:ro"), UpdateOrder::StartFirst),
        (
            json!({"type": "tmpfs", "target": "/tmp"}),
            UpdateOrder::StartFirst,
        ),
    ] {
        assert_eq!(
            order(json!({"image": "a", "volumes": [volume]})),
            expected,
            "{volume}"
        );
    }
    let global = json!({"image": "a", "volumes": ["data:/data"], "instances": {"global": true}});
    assert_eq!(order(global), UpdateOrder::StopFirst);
    let decided = json!({"image": "a", "volumes": ["data:/data"], "update_order": "start-first", "min": 1, "max": 1});
    assert_eq!(order(decided.clone()), UpdateOrder::StartFirst);
    assert_eq!(good(decided).notes(), [""; 0]);
    let database = json!({"image": "postgres", "volumes": ["data:/data"]});
    let warnings = good(database.clone()).notes().join("\n");
    assert!(!warnings.contains("start-first"), "{warnings}");
    assert_eq!(good(database).max_instances.get(), 1);
    assert!(warnings.contains("idle for 5m"), "{warnings}");
    let several = json!({"image": "a", "volumes": ["data:/data"], "max": 3});
    assert!(good(several).notes().join("\n").contains("max: 1"));
}

#[test]
fn a_host_process_cannot_choose_its_user() {
    let error = validation_error(json!({"command": "a", "user": "app"}));
    assert_eq!(
        (&*error.field, &*error.problem),
        ("user", "requires an image")
    );
}

#[test]
fn explicit_values_survive_image_volume_discovery() {
    let volumes = good(json!({"image": "a", "volumes": ["data:/data"]})).volumes;
    let later = |doc: &Value| {
        let known = Component::parse_stored(&name(), doc, &volumes).expect("a component");
        (known.max_instances.get(), known.update_order)
    };
    let plain = good(json!({"image": "shop"}));
    assert_eq!(later(&plain.to_doc()), (1, UpdateOrder::StopFirst));
    let set = good(json!({"image": "shop", "max": 10, "update_order": "start-first"}));
    let changed = good(set.merged(&json!({"env": {"A": "1"}})));
    for component in [set, changed] {
        let expected = (10, UpdateOrder::StartFirst);
        assert_eq!(later(&component.to_doc()), expected);
    }
}

#[test]
fn validation_errors_name_field_value_and_allowed_values() {
    for (field, value, at, shown, problem) in [
        ("image", json!("Nginx:"), "image", "\"Nginx:\"", "tag"),
        (
            "image",
            json!({"pull": "never"}),
            "image.reference",
            "",
            "missing",
        ),
        (
            "pull",
            json!("sometimes"),
            "pull",
            "\"sometimes\"",
            "supported value",
        ),
        (
            "cap_add",
            json!(["net admin"]),
            "cap_add[0]",
            "\"net admin\"",
            "is not a valid Linux capability",
        ),
        (
            "command",
            json!("a | b"),
            "command",
            "\"a | b\"",
            "unquoted",
        ),
        ("command", json!(""), "command", "\"\"", "empty"),
        (
            "entrypoint",
            json!([{}]),
            "entrypoint[0]",
            "an object with 0 field(s)",
            "not a string",
        ),
        ("port", json!(0), "port", "0", "out of range"),
        ("port", json!(65536), "port", "65536", "out of range"),
        (
            "port",
            json!("80/tcp"),
            "port",
            "\"80/tcp\"",
            "not an integer",
        ),
        ("env", json!("A=1"), "env", "***", "not a list"),
        ("env", json!(["A"]), "env[0]", "***", "missing an = sign"),
        (
            "env",
            json!(["A=1", "A=2"]),
            "env[1]",
            "\"A\"",
            "more than once",
        ),
        (
            "env",
            json!({"A B": "x"}),
            "env.A B",
            "\"A B\"",
            "variable name",
        ),
        (
            "env",
            json!({"MAELSTROM_X": "x"}),
            "env.MAELSTROM_X",
            "\"MAELSTROM_X\"",
            "reserved by",
        ),
        ("env", json!({"A": null}), "env.A", "***", "not a string"),
        ("env", json!({"A": "a\u{0}b"}), "env.A", "***", "NUL byte"),
        ("cfg", json!("A"), "cfg", "\"A\"", "not a list"),
        ("cfg", json!(["-A"]), "cfg[0]", "\"-A\"", "variable name"),
        (
            "cfg",
            json!(["A", "B=A"]),
            "cfg",
            "a list of 2 item(s)",
            "variable A more than once",
        ),
        (
            "cfg",
            json!(["A=/x", "B=/x"]),
            "cfg",
            "a list of 2 item(s)",
            "path /x more than once",
        ),
        ("cfg", json!([{"env": "A"}]), "cfg[0].name", "", "missing"),
        (
            "cfg",
            json!([{"name": "A", "file": "a/b"}]),
            "cfg[0].file",
            "\"a/b\"",
            "not a valid path",
        ),
        (
            "cfg",
            json!([{"name": "A", "flie": "a"}]),
            "cfg[0].flie",
            "\"flie\"",
            "did you mean file?",
        ),
        (
            "memory",
            json!("128M"),
            "memory",
            "\"128M\"",
            "ambiguous unit",
        ),
        (
            "memory",
            json!(128),
            "memory",
            "128",
            "interpreted as bytes",
        ),
        (
            "memory",
            json!({"limit": "5MiB"}),
            "memory.limit",
            "\"5MiB\"",
            "too small",
        ),
        (
            "memory",
            json!({"reserve": "2GiB", "limit": "1GiB"}),
            "memory.limit",
            "\"1GiB\"",
            "less than `memory.reserve` (2GiB)",
        ),
        ("cpu", json!(0), "cpu", "0", "cores"),
        ("cpu", json!(-1), "cpu", "-1", "cores"),
        ("concurrency", json!(0), "concurrency", "0", "out of range"),
        (
            "concurrency",
            json!({"limit": 5, "target": 6}),
            "concurrency.target",
            "6",
            "exceed `concurrency.limit` (5)",
        ),
        (
            "instances",
            json!({"min": 5, "max": 4}),
            "instances.max",
            "4",
            "minimum instance count (5)",
        ),
        (
            "instances",
            json!({"per_node": 0}),
            "instances.per_node",
            "0",
            "out of range",
        ),
        ("max", json!(0), "max", "0", "out of range"),
        (
            "singleton",
            json!("strickt"),
            "singleton",
            "\"strickt\"",
            "did you mean strict?",
        ),
        (
            "idle",
            json!({"freeze": "5m"}),
            "idle.freeze",
            "\"5m\"",
            "less than `idle.stop` (5m)",
        ),
        (
            "idle",
            json!(["5m"]),
            "idle",
            "a list of 1 item(s)",
            "not a string",
        ),
        (
            "start_timeout",
            json!("1ms"),
            "start_timeout",
            "\"1ms\"",
            "too short",
        ),
        (
            "request_timeout",
            json!("366d"),
            "request_timeout",
            "\"366d\"",
            "too long",
        ),
        ("queue", json!(0), "queue", "0", "too small to queue"),
        (
            "max_body",
            json!("lots"),
            "max_body",
            "\"lots\"",
            "not a valid size",
        ),
        ("health", json!("up"), "health", "\"up\"", "start with /"),
        (
            "health",
            json!({"interval": "5 parsecs"}),
            "health.interval",
            "\"5 parsecs\"",
            "not a valid duration",
        ),
        (
            "health",
            json!({"failures": 0}),
            "health.failures",
            "0",
            "out of range",
        ),
        (
            "update_order",
            json!("stopfirst"),
            "update_order",
            "\"stopfirst\"",
            "did you mean stop-first?",
        ),
        (
            "volumes",
            json!(["/a"]),
            "volumes[0]",
            "\"/a\"",
            "not a valid mount",
        ),
        (
            "volumes",
            json!(["./a:/b"]),
            "volumes[0]",
            "\"./a:/b\"",
            "not an absolute path",
        ),
        (
            "volumes",
            json!(["a:b"]),
            "volumes[0]",
            "\"a:b\"",
            "target that is not an absolute path",
        ),
        ("volumes", json!(["a:/"]), "volumes[0]", "\"a:/\"", "root"),
        (
            "volumes",
            json!(["a:/b", "c:/b/"]),
            "volumes[1]",
            "\"c:/b/\"",
            "duplicate mount target",
        ),
        (
            "volumes",
            json!([{"target": "/b"}]),
            "volumes[0].source",
            "",
            "missing",
        ),
        (
            "volumes",
            json!([{"source": "a"}]),
            "volumes[0].target",
            "",
            "missing",
        ),
        (
            "volumes",
            json!([{"type": "tmpfs", "source": "a", "target": "/b"}]),
            "volumes[0].source",
            "\"a\"",
            "tmpfs",
        ),
        (
            "network",
            json!("a b"),
            "network",
            "\"a b\"",
            "not a valid Docker name",
        ),
        (
            "log",
            json!("json-file"),
            "log",
            "\"json-file\"",
            "not an object",
        ),
        (
            "log",
            json!({"options": {"a b": 1}}),
            "log.options.a b",
            "\"a b\"",
            "invalid character",
        ),
        (
            "labels",
            json!({"Maelstrom.x": "1"}),
            "labels.Maelstrom.x",
            "\"Maelstrom.x\"",
            "reserved by",
        ),
        (
            "stop",
            json!({"signal": "SIGFOO"}),
            "stop.signal",
            "\"SIGFOO\"",
            "not a supported stop signal",
        ),
        (
            "stop",
            json!({"grace": "2h"}),
            "stop.grace",
            "\"2h\"",
            "too long",
        ),
        (
            "helth",
            json!("/"),
            "helth",
            "\"helth\"",
            "did you mean health?",
        ),
        (
            "environment",
            json!({}),
            "environment",
            "\"environment\"",
            "did you mean env?",
        ),
    ] {
        let error = validation_error(if field == "image" {
            json!({"image": value})
        } else {
            image_with(field, value)
        });
        // Error messages hide option values, and show only the size of an object.
        assert_eq!(
            (error.field.as_str(), error.value.as_str()),
            (at, shown),
            "{error}"
        );
        assert!(error.problem.contains(problem), "{error}");
        assert!(!error.allowed.is_empty(), "{error}");
    }
}

#[test]
fn container_fields_are_rejected_for_a_process() {
    for (field, value) in [
        ("pull", json!("never")),
        ("credentials", json!({"username": "u", "password": "p"})),
        ("entrypoint", json!(["x"])),
        ("volumes", json!(["/a:/b"])),
        ("network", json!("n")),
        ("log", json!({"driver": "journald"})),
    ] {
        let error = validation_error(json!({"command": "server", field: value}));
        assert_eq!(error.field, field);
        assert!(error.problem.contains("requires an image"), "{error}");
    }
    good(json!({"command": "server", "volumes": [], "log": {"options": {}}, "cwd": "/srv/"}));
    assert!(
        validation_error(json!({"command": []}))
            .problem
            .contains("must specify an executable")
    );
    let file = validation_error(json!({"command": "server", "cfg": ["KEY=/etc/tls.key"]}));
    assert!(
        file.problem.contains("not supported for host processes")
            && file.allowed.contains("file: tls.key"),
        "{file}"
    );
    assert!(
        validation_error(json!({}))
            .problem
            .contains("required unless `command` is set")
    );
    assert_eq!(validation_error(json!("nginx")).field, "document");
}

#[test]
fn a_setting_has_a_short_and_a_long_form_and_no_two_conflict() {
    let short = json!({"image": "x", "cfg": ["A", "B=C", "K=/etc/k", "L=./l"]});
    let long = json!({"image": "x", "cfg": [
        {"name": "A"}, {"name": "B", "env": "C"}, {"name": "K", "file": "/etc/k"}, {"name": "L", "file": "l"},
    ]});
    assert_eq!(good(short).cfg, good(long).cfg);
    let both = good(json!({"command": "x", "cfg": [{"name": "K", "file": "k", "env": "K_FILE"}]}));
    let wanted = InjectionMode::File {
        path: "k".into(),
        variable: Some("K_FILE".into()),
    };
    assert_eq!(
        both.cfg
            .iter()
            .map(|setting| &setting.to)
            .collect::<Vec<_>>(),
        [&wanted]
    );
    for (field, value) in [("env", json!({"A": 1})), ("volumes", json!(["/x:/etc/k"]))] {
        let doc = json!({"image": "x", "cfg": ["A", "K=/etc/k"], field: value});
        assert_eq!(validation_error(doc).field, "cfg");
    }
}

#[test]
fn all_errors_are_reported_together() {
    let doc = json!({"image": "A", "port": 0, "prt": 1, "health": {"interval": "x", "timeout": "y"}, "min": 2, "max": 1});
    let fields: Vec<String> = parse(&doc)
        .expect_err("errors")
        .0
        .into_iter()
        .map(|error| error.field)
        .collect();
    assert_eq!(
        fields,
        [
            "prt",
            "image",
            "port",
            "health.interval",
            "health.timeout",
            "max"
        ]
        .map(str::to_owned)
    );
}

#[test]
fn unprintable_field_name_is_escaped() {
    assert_eq!(validation_error(image_with("", json!(1))).field, "\"\"");
    assert_eq!(
        validation_error(image_with("\u{1b}[2J", json!(1))).field,
        "\\u{1b}[2J"
    );
}

#[test]
fn a_hostile_document_costs_a_bounded_list_of_errors() {
    let doc: serde_json::Map<String, Value> =
        (0..5_000).map(|n| (format!("x{n}"), json!(n))).collect();
    let errors = parse(&Value::Object(doc)).expect_err("errors").0;
    assert_eq!(errors.len(), 101);
    assert!(errors[100].problem.contains("4901 more"), "{}", errors[100]);
    let large: serde_json::Map<String, Value> = (0..4)
        .map(|n| (format!("X{n}"), json!("y".repeat(100_000))))
        .collect();
    let error = validation_error(image_with("env", Value::Object(large)));
    assert!(error.allowed.contains(&DOCUMENT_MAX.to_string()), "{error}");
    assert_eq!(
        validation_error(image_with("env", json!({"X": "y".repeat(131_072)}))).field,
        "env.X"
    );
}

#[test]
fn a_password_is_in_no_error_and_in_no_redacted_document() {
    for doc in [
        json!({"image": "nginx", "credentials": "u:hunter2"}),
        json!({"image": "nginx", "credentials": {"password": "hunter2"}}),
        json!({"image": "nginx", "credentials": {"pasword": "hunter2"}}),
        json!({"image": "nginx", "credentials": {"username": "u", "password": ["hunter2"]}}),
        json!({"image": {"reference": "x", "password": "hunter2"}, "credentials": {"password": "hunter2"}}),
        json!({"command": "x", "credentials": "hunter2"}),
        json!({"image": "https://u:hunter2@host/image"}),
        json!({"image": "nginx", "env": "A=hunter2"}),
        json!({"image": "nginx", "env": {"-": "hunter2"}}),
        json!("hunter2"),
    ] {
        let errors = parse(&doc).expect_err("errors");
        assert!(!errors.to_string().contains("hunter2"), "{errors}");
    }
    let component =
        good(json!({"image": "nginx", "credentials": {"username": "u", "password": "hunter2"}}));
    assert!(!component.redacted().to_string().contains("hunter2"));
    assert_eq!(component.redacted()["credentials"]["username"], "u");
    assert!(
        validation_error(component.redacted())
            .problem
            .contains("placeholder")
    );
}

#[test]
fn the_fingerprint_is_the_same_in_every_release() {
    let command = json!({"command": "serve --fast", "cpu": 0.5, "stop": {"grace": "3s"}});
    let image = json!({
        "image": "app:2", "port": 80, "env": {"A": "1"}, "memory": "1GiB", "volumes": ["a:/b"],
    });
    let fingerprints = [
        good(json!({"image": "nginx:1"})).fingerprint(None),
        good(json!({"image": "nginx:1"})).fingerprint(Some("mark")),
        good(image).fingerprint(None),
        good(command).fingerprint(None),
    ];
    assert_eq!(
        fingerprints,
        [
            "b85481b82284aa83",
            "3eb848c8b7ae54ce",
            "bbda11a6f159823e",
            "281123e83ef3ba3b"
        ]
    );
}

#[test]
fn a_field_at_its_default_does_not_change_the_fingerprint() {
    for doc in [json!({"image": "nginx:1"}), json!({"command": ["serve"]})] {
        let component = good(doc.clone());
        for (field, default) in component.redacted().as_object().expect("an object") {
            let mut explicit = doc.clone();
            explicit[field] = default.clone();
            let explicit = good(explicit);
            assert_eq!(explicit.fingerprint(None), component.fingerprint(None));
            assert_eq!(explicit.redacted(), component.redacted(), "{field}");
        }
        assert_eq!(component.to_doc(), doc);
    }
}

#[test]
fn only_what_an_instance_depends_on_changes_the_fingerprint() {
    let plain = good(json!({"image": "nginx:1"})).fingerprint(None);
    for (field, value, is_replaced) in [
        ("env", json!({"A": "1"}), true),
        ("image", json!("nginx:2"), true),
        ("memory", json!({"limit": "1GiB"}), true),
        // Strict singleton mode requires new instances, because they must start with a fencing
        // watchdog.
        ("singleton", json!("strict"), true),
        ("singleton", json!("best-effort"), false),
        ("affinity", json!("cookie"), false),
        ("access_log", json!("json"), false),
        ("buffer", json!("off"), false),
        ("concurrency", json!(5), false),
        ("health", json!("/up"), false),
        ("idle", json!("1h"), false),
        ("max", json!(3), false),
        ("update_order", json!("stop-first"), false),
        ("rollout", json!("series"), false),
        // `cfg` affects the fingerprint only through the separate settings hash.
        ("cfg", json!(["A"]), false),
    ] {
        let changed = good(image_with(field, value.clone())).fingerprint(None);
        assert_eq!(changed != plain, is_replaced, "{field}: {value}");
    }
}

/// Generates arbitrary JSON, biased towards component field names.
fn any_json() -> impl Strategy<Value = Value> {
    let all = good(json!({"image": "nginx"})).redacted();
    let names: Vec<String> = paths(&all)
        .iter()
        .filter_map(|path| path.rsplit('.').next())
        .chain(["min", "max", "source", "target"])
        .map(str::to_owned)
        .collect();
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        "\\PC{0,12}".prop_map(Value::from),
        prop::sample::select(vec![
            "nginx:1", "5m", "128MiB", "/a", "a:/b", "never", "A=b", "***"
        ])
        .prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 64, 8, move |inner| {
        let key = prop_oneof![3 => prop::sample::select(names.clone()), 1 => "\\PC{0,8}"];
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((key, inner), 0..8)
                .prop_map(|pairs| Value::Object(pairs.into_iter().collect())),
        ]
    })
}

fn pairs(key: &'static str) -> impl Strategy<Value = BTreeMap<String, String>> {
    prop::collection::btree_map(key, "\\PC{0,12}", 0..4)
}

/// Generates component documents, possibly with conflicting fields.
fn any_doc() -> impl Strategy<Value = Value> {
    let words = || prop::collection::vec("\\PC{1,8}", 1..4);
    let image =
        "([a-z]{1,8}\\.io(:[1-9][0-9]{0,3})?/)?[a-z0-9]{1,8}(/[a-z0-9]{1,8})?:[a-z0-9]{1,8}";
    let what = prop_oneof![
        (image, prop::option::of(words()), prop::option::of(words())).prop_map(
            |(image, command, entrypoint)| {
                json!({"image": image, "command": command, "entrypoint": entrypoint})
            }
        ),
        words().prop_map(|command| json!({"command": command})),
    ];
    let seconds = |range: std::ops::Range<u32>| range.prop_map(|seconds| format!("{seconds}s"));
    let word = |words: &[&'static str]| prop::sample::select(words.to_vec());
    let credentials = ("\\PC{1,8}", "\\PC{4,12}")
        .prop_map(|(username, password)| json!({"username": username, "password": password}));
    let volume = word(&["/a:/b", "/:/c:ro", "data:/d", "x.y:/e/f:ro"]);
    let cfg = prop::sample::subsequence(vec!["M_A", "M_B=M_C", "M_D=./d", "M_E=/etc/e"], 1..4);
    let fields = vec![
        given("credentials", credentials),
        given("port", 1u16..),
        given("env", pairs("[A-LN-Z_][A-Z0-9_.-]{5,9}")),
        given("cfg", cfg),
        given("memory.reserve", 1u64 << 20..1 << 40),
        given("memory.limit", 1u64 << 30..1 << 40),
        given("cpu", (1u32..4_096_000).prop_map(|n| f64::from(n) / 1000.0)),
        given("concurrency.limit", 1u32..1000),
        given("concurrency.target", 1u32..100),
        given("instances.min", 0u32..100),
        given("instances.max", 1u32..200),
        given("instances.per_node", 1u32..200),
        given("singleton", word(&["strict", "best-effort"])),
        given("affinity", word(&["cookie", "none"])),
        given("access_log", word(&["json", "combined"])),
        given("idle.freeze", seconds(1..300)),
        given("idle.stop", seconds(200..80_000)),
        given("start_timeout", seconds(1..80_000)),
        given("request_timeout", seconds(1..80_000)),
        given("queue", 1u32..1_000_000),
        given("max_body", 0u64..1 << 60),
        given("health.path", "/[a-z?=]{0,9}"),
        given("health.host", "[a-z]{1,9}[.]example"),
        given(
            "health.headers",
            prop::collection::btree_map("[a-g][a-g-]{0,9}x", "[ -~]{0,8}", 0..3),
        ),
        given("health.interval", seconds(1..3_600)),
        given("health.timeout", seconds(1..3_600)),
        given("health.failures", 1u32..1000),
        given("update_order", word(&["start-first", "stop-first"])),
        given("rollout.order", word(&["parallel", "series"])),
        given("rollout.rollback", any::<bool>()),
        given("rollout.deadline", seconds(1..80_000)),
        given("volumes", prop::collection::vec(volume, 1..2)),
        given("network", "[a-z][a-z0-9_.-]{0,9}"),
        given("log.driver", "[a-z-]{1,9}"),
        given("log.options", pairs("[a-z.-]{1,9}")),
        given(
            "constraints",
            prop::collection::vec("[a-z]{1,5}!?=[a-z0-9.]{1,5}", 0..4),
        ),
        given("labels", pairs("[a-l][a-z./-]{0,9}")),
        given("stop.signal", word(&values::STOP_SIGNALS)),
        given("stop.grace", seconds(0..3_600)),
    ];
    (what, fields).prop_map(|(mut doc, fields)| {
        let top = doc.as_object_mut().expect("an object");
        fields
            .into_iter()
            .flatten()
            .for_each(|(name, value)| FieldSet::All.put(top, name, value));
        doc
    })
}

#[test]
fn a_pinned_digest_only_applies_to_its_own_image() {
    let digest = format!("sha256:{}", "1".repeat(64));
    let image = |doc: Value| match good(doc).workload {
        Workload::Image(image) => image,
        Workload::Command(_) => panic!("an image was given"),
    };
    let pinned = image(
        json!({"image": "host:5000/app", "pinned": format!("host:5000/app:latest@{digest}")}),
    );
    assert_eq!(
        (pinned.resolved_reference(), pinned.pinned.as_ref()),
        (format!("host:5000/app@{digest}"), Some(&digest))
    );
    for reference in [
        "app:2".to_owned(),
        "other:1".to_owned(),
        format!("app@{digest}"),
        format!("app:1@{digest}"),
    ] {
        let other = image(json!({"image": reference, "pinned": format!("app:1@{digest}")}));
        assert_eq!(
            (other.resolved_reference(), other.pinned),
            (other.reference, None)
        );
    }
    let untagged = image(json!({"image": "app", "pinned": format!("app@{digest}")}));
    assert_eq!(untagged.pinned.as_ref(), Some(&digest));
    let doc = json!({"image": "app:1", "pinned": format!("app:1@{digest}")});
    assert_eq!(good(good(doc.clone()).to_doc()), good(doc));
    assert_eq!(
        validation_error(json!({"image": "app:1", "pinned": "app:1"})).field,
        "pinned"
    );
    assert_eq!(
        validation_error(json!({"command": "app", "pinned": "app:1"})).field,
        "pinned"
    );
}

#[test]
fn by_default_a_rollout_starts_with_one_node_and_rolls_back() {
    let rollout = good(image_with("rollout", json!(null))).rollout;
    let deadline = Duration::from_secs(600);
    assert_eq!(
        rollout,
        RolloutStrategy {
            order: RolloutOrder::SeriesFirst,
            rollback: None,
            deadline,
            bake_time: Duration::from_secs(15),
        }
    );
    assert_eq!(
        good(image_with("rollout", json!("Parallel"))).rollout.order,
        RolloutOrder::Parallel
    );
    let document =
        json!({"order": "series", "rollback": "false", "deadline": "2m", "bake_time": "0s"});
    let deadline = Duration::from_secs(120);
    let expected = RolloutStrategy {
        order: RolloutOrder::Series,
        rollback: Some(false),
        deadline,
        bake_time: Duration::ZERO,
    };
    assert_eq!(good(image_with("rollout", document)).rollout, expected);
    for (value, field, allowed) in [
        (json!("serial"), "rollout", "parallel, series, series-first"),
        (
            json!({"order": "first"}),
            "rollout.order",
            "parallel, series, series-first",
        ),
        (
            json!({"rollback": "maybe"}),
            "rollout.rollback",
            "true, false",
        ),
        (
            json!({"deadline": "25h"}),
            "rollout.deadline",
            "10ms to 24h",
        ),
        (
            json!({"orders": "series"}),
            "rollout.orders",
            "order, rollback, deadline, bake_time",
        ),
    ] {
        let error = validation_error(image_with("rollout", value));
        assert_eq!(
            (error.field.as_str(), error.allowed.as_str()),
            (field, allowed)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_json_makes_parse_panic_and_an_accepted_one_is_canonical(doc in any_json()) {
        match parse(&doc) {
            Ok(component) => prop_assert_eq!(parse(&component.to_doc()), Ok(component)),
            Err(ValidationErrors(errors)) => {
                prop_assert!(!errors.is_empty());
                prop_assert!(errors.iter().all(|e| !e.field.is_empty() && !e.problem.is_empty() && !e.allowed.is_empty()));
            }
        }
    }

    #[test]
    fn a_component_survives_a_round_trip_through_its_documents(doc in any_doc()) {
        let component = parse(&doc);
        prop_assume!(component.is_ok());
        let component = component.expect("a component");
        prop_assert_eq!(parse(&component.to_doc()), Ok(component.clone()));
        if doc.get("credentials").is_none() {
            let shown = component.redacted();
            prop_assert_eq!(parse(&shown).map(|again| again.redacted()), Ok(shown));
        }
    }
}

#[test]
fn earlier_definition_gets_current_registry_credentials() {
    let login = |image: &str, password: &str| {
        let credentials = json!({"username": "u", "password": password});
        good(json!({"image": image, "credentials": credentials}))
    };
    let newer = login("host:5000/app:2", "new");
    for (image, password) in [("host:5000/app:1", "new"), ("other:5000/app:1", "old")] {
        let mut earlier = login(image, "old");
        earlier.inherit_credentials(&newer);
        assert_eq!(earlier, login(image, password));
        let kept = earlier.clone();
        earlier.inherit_credentials(&good(json!({"image": image})));
        assert_eq!(earlier, kept, "the newer one has no login");
    }
}

#[test]
fn a_job_cannot_be_global() {
    let doc = json!({"image": "a", "kind": "job", "instances": {"global": true}});
    assert_eq!(validation_error(doc).field, "instances.global");
}
