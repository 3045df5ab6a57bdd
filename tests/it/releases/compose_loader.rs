//! Compares the loader with `docker compose config` over generated files.
//!
//! `COMPOSE_INPUTS=3000` runs more than the fixed sample. The intended differences are in [`is_intended`].

use std::path::Path;
use std::process::Command;

use maelstrom_base::rng::Rng;
use maelstrom_compose::{ComposeFiles, Diagnostics, Options, Project};
use maelstrom_model::Component;
use serde_json::{Value as Json, json};

const SAMPLE: u64 = 150;

/// Valid values for the keys of a service.
fn service_keys() -> Json {
    json!({
        "image": ["app:1", "app:2"],
        "command": ["serve --fast", ["serve"], ["work", "--once"]],
        "entrypoint": ["/init", ["/bin/sh", "-c"]],
        "environment": [["A=1", "B=2"], {"A": "3", "test": "4"}, {"command": "5"}, ["test=6"]],
        "env_file": ["a.env", ["b.env"], [{"path": "c.env", "required": false}]],
        "labels": [["a=1"], {"a": "2", "labels": "3"}],
        "sysctls": [["net.core.somaxconn=1024"], {"net.ipv4.tcp_syncookies": "0"}],
        "user": ["1000", "www"],
        "read_only": [true, false],
        "init": [true, false],
        "tty": [true],
        "restart": ["always", "no", "on-failure"],
        "ports": [["8000:80"], ["127.0.0.1:9000:90"], [{"target": 70, "published": "7000"}]],
        "expose": [["81"], ["82", "83"]],
        "volumes": [
            ["test:/data"], ["files:/data:ro"], ["files:/files"],
            [{"type": "volume", "source": "test", "target": "/files", "read_only": true}],
        ],
        "tmpfs": ["/run", ["/run:size=1m"], ["/tmp"]],
        "devices": [["/dev/a:/dev/x"], ["/dev/b:/dev/x"], ["/dev/c:/dev/c:r"]],
        "secrets": [["one"], [{"source": "two", "target": "/run/secrets/one"}], ["two"]],
        "configs": [[{"source": "one", "target": "/c"}], [{"source": "two", "target": "/c"}]],
        "extra_hosts": [["a:10.0.0.1"], {"b": "10.0.0.2"}, ["a=10.0.0.3"]],
        "dns": ["10.0.0.1", ["10.0.0.2"]],
        "cap_add": [["NET_ADMIN"], ["NET_RAW", "NET_ADMIN"]],
        "ulimits": [{"nofile": 1024}, {"nofile": {"soft": 10, "hard": 20}}, {"nproc": 5}],
        "logging": [
            {"driver": "json-file", "options": {"max-size": "1m"}},
            {"driver": "local"}, {"options": {"max-file": "2"}},
        ],
        "healthcheck": [
            {"test": ["CMD", "true"], "retries": 2}, {"test": "exit 0", "interval": "5s"}, {"timeout": "2s"},
        ],
        "depends_on": [
            ["db"], {"db": {"condition": "service_healthy"}},
            {"db": {"condition": "service_healthy", "restart": true, "required": false}},
        ],
        "networks": [["back"], {"back": {"aliases": ["x"]}}, {"default": {"aliases": ["y"]}}],
        "deploy": [
            {"replicas": 2}, {"resources": {"limits": {"memory": "64m"}}},
            {"resources": {"limits": {"cpus": "0.5"}}, "restart_policy": {"condition": "any"}},
        ],
    })
}

/// Valid values for the top-level keys.
fn resources() -> Json {
    json!({
        "volumes": [
            {"test": {"name": "fixtures"}, "files": {"labels": ["a=1"]}},
            {"test": {"labels": {"a": "1"}}, "files": {"driver_opts": {"type": "tmpfs"}}},
        ],
        "networks": [{"back": {"internal": true}}, {"back": {"name": "shared"}}],
        "secrets": [{"one": {"file": "a.env"}, "two": {"file": "b.env"}}],
        "configs": [{"one": {"content": "1"}, "two": {"content": "2"}}],
    })
}

fn pick<'a, T>(rng: &mut Rng, all: &'a [T]) -> &'a T {
    &all[rng.below(all.len() as u64) as usize]
}

/// Picks a value for about one in `sparseness` of the keys.
fn choose(rng: &mut Rng, keys: &Json, sparseness: u64) -> Json {
    let mut chosen = json!({});
    for (key, values) in keys.as_object().expect("a map") {
        if rng.below(sparseness) == 0 {
            chosen[key] = pick(rng, values.as_array().expect("a list")).clone();
        }
    }
    chosen
}

fn valid_file(rng: &mut Rng, service: &str) -> Json {
    let mut file = choose(rng, &resources(), 1);
    file["services"] = json!({
        service: choose(rng, &service_keys(), 2),
        "db": {"image": "db", "healthcheck": {"test": ["CMD", "true"]}},
    });
    file["services"][service]["image"] = "app:1".into();
    file
}

/// The JSON pointers of all values below `pointer`.
fn pointers(value: &Json, pointer: &str) -> Vec<String> {
    let children: Vec<_> = match value {
        Json::Object(map) => map.iter().map(|(key, it)| (key.clone(), it)).collect(),
        Json::Array(list) => (0..).map(|at: u32| at.to_string()).zip(list).collect(),
        Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => Vec::new(),
    };

    let mut all = Vec::new();
    for (key, child) in children {
        let pointer = format!("{pointer}/{key}");
        all.extend(pointers(child, &pointer));
        all.push(pointer);
    }
    all
}

/// Replaces one value with one of another shape. Returns a description of the change.
fn misshape(rng: &mut Rng, file: &mut Json) -> String {
    let pointer = pick(rng, &pointers(file, "")).clone();
    let value = file.pointer_mut(&pointer).expect("a value");

    let shapes = [
        json!("word"),
        json!(["word"]),
        json!({"word": "word"}),
        json!([{"word": "word"}]),
        json!([value]),
    ];
    let mut others = shapes.to_vec();
    others.retain(|it| !(it.is_string() && value.is_string()));
    *value = pick(rng, &others).clone();
    format!("{pointer} = {value}")
}

/// Writes `files` to `dir`, and returns their project and its diagnostics.
fn translate(dir: &Path, files: &[(&str, &str)]) -> (Option<Project>, String) {
    for (name, text) in files {
        std::fs::write(dir.join(name), text).expect("written");
    }
    let options = Options {
        name: Some("p".to_owned()),
        working_dir: dir.to_owned(),
        ..Options::default()
    };

    let diagnostics = Diagnostics::default();
    let files = ComposeFiles::open(&options, &diagnostics);
    let project = files.and_then(|mut files| files.translate(true, &diagnostics));

    let messages: Vec<_> = diagnostics.take().iter().map(ToString::to_string).collect();
    (project, messages.join("\n"))
}

/// The canonical form of the project in `dir`, or Compose's error.
fn compose_config(dir: &Path) -> Result<String, String> {
    let output = Command::new("docker-compose")
        .args(["--project-name", "p", "config", "--format", "json"])
        .current_dir(dir)
        .output()
        .unwrap_or_else(|error| panic!("cannot run docker-compose: {error}"));

    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// What a project would run, without the order of lists other than commands.
fn effect(project: &Project) -> Json {
    let mut all = json!({});
    for (name, spec) in &project.spec.components {
        let component = Component::parse(&name.parse().expect("a name"), &spec.definition);
        let mut doc = component.expect("a valid component").to_doc();

        for (field, value) in doc.as_object_mut().expect("a map") {
            if let Json::Array(items) = value
                && !["command", "entrypoint"].contains(&field.as_str())
            {
                items.sort_by_key(Json::to_string);
                items.dedup();
            }
        }
        doc["depends_on"] = json!(spec.depends_on);
        doc["secrets"] = json!(spec.secrets);
        all[name] = doc;
    }
    all
}

/// Whether a refusal by only one of the two is one of the intended differences.
fn is_intended(refusal: &str, is_ours: bool) -> bool {
    if is_ours {
        // We also check the values that Compose leaves to Docker, but accept every shape that it does.
        !refusal.contains("` must be") && !refusal.contains("is not a valid Compose key")
    } else {
        // We give `depends_on.NAME.condition` the default that its short syntax has.
        refusal.contains("missing property 'condition'")
    }
}

/// Compares one generated project. Returns how the two loaders differ.
fn compare(seed: u64) -> Option<String> {
    let mut rng = Rng::from_seed(seed);
    let service = *pick(&mut rng, &["web", "test", "command", "labels"]);
    let mut base = valid_file(&mut rng, service);

    let mut change = String::new();
    let mut over = json!({"services": {}});
    if seed.is_multiple_of(2) {
        change = misshape(&mut rng, &mut base);
    } else {
        over = choose(&mut rng, &resources(), 2);
        over["services"] = json!({service: choose(&mut rng, &service_keys(), 2)});
    }

    let dir = tempfile::tempdir().expect("a directory");
    let [base, over] = [base, over].map(|file| file.to_string());
    let files = [
        ("compose.yaml", &*base),
        ("compose.override.yaml", &*over),
        ("a.env", "A=a\nE=a\n"),
        ("b.env", "E=b\n"),
    ];
    let (ours, messages) = translate(dir.path(), &files);

    let difference = match (ours, compose_config(dir.path())) {
        (None, Err(_)) => return None,
        (None, Ok(_)) => (!is_intended(&messages, true)).then_some(messages)?,
        (Some(_), Err(refusal)) => (!is_intended(&refusal, false)).then_some(refusal)?,
        (Some(ours), Ok(canonical)) => {
            let files = [
                ("compose.yaml", &*canonical),
                ("compose.override.yaml", "{}"),
            ];
            let (theirs, messages) = translate(dir.path(), &files);
            let Some(theirs) = theirs else {
                return Some(format!("seed {seed}: {change}: {messages}"));
            };

            let [ours, theirs] = [ours, theirs].map(|project| effect(&project));
            let mut fields = pointers(&ours, "").into_iter().chain(pointers(&theirs, ""));
            let field = fields.find(|it| ours.pointer(it) != theirs.pointer(it))?;
            format!(
                "{field} is {:?}, not {:?}",
                ours.pointer(&field),
                theirs.pointer(&field)
            )
        }
    };
    Some(format!("seed {seed}: {change}: {}", difference.trim()))
}

#[test]
#[ignore = "requires docker-compose"]
fn the_loader_agrees_with_docker_compose() {
    let count = std::env::var("COMPOSE_INPUTS").map_or(SAMPLE, |it| it.parse().expect("a number"));
    let differences: Vec<_> = (0..count).filter_map(compare).collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
#[ignore = "requires docker-compose"]
fn env_files_agree_with_docker_compose() {
    let default: &[&[u8]] = &[
        b"export A=\"1\" B='2' export C=3 # c\n",
        b"A=\"x\ny\" B=$A\r\nC=\"z\"#c\r\n",
        b"# f\xfcr\nA=1 # f\xfcr\n",
        b"2FA=1\nhosts[0]=a\nA: b\n",
        b"A=\"{\"debug\":false}\"\n",
        b"A=\"Acme\" <a@example.com>\n",
        b"A=\"C:\\dir\\\"\nB=\"x\"\n",
        b"A=\"C:\\\\dir\\\\\"\nB=\"x\"\n",
    ];
    let raw: &[&[u8]] = &[
        b"\xef\xbb\xbfA=1\n  B=\"2\" # c \r\n  # C=3\n",
        b"Logging:Level=debug\nUNSET_IN_THE_SHELL\n",
        b"export A=1\n",
    ];

    for (format, files) in [("", default), (", format: raw", raw)] {
        let compose = format!("services: {{a: {{image: x, env_file: [{{path: a.env{format}}}]}}}}");
        for file in files {
            let dir = tempfile::tempdir().expect("a directory");
            std::fs::write(dir.path().join("a.env"), file).expect("written");

            let (ours, _) = translate(dir.path(), &[("compose.yaml", &compose)]);
            let ours = ours.map(|it| it.spec.components["p-a"].definition["env"].clone());
            let theirs = compose_config(dir.path()).ok().map(|text| {
                let project: Json = serde_json::from_str(&text).expect("JSON");
                project["services"]["a"]["environment"].clone()
            });
            assert_eq!(ours, theirs, "{}", file.escape_ascii());
        }
    }
}
