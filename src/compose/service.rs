//! Per-service translation state, and translation of the keys that do not depend on other services.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use maelstrom_admin::api::Variable;
use maelstrom_base::hash::hash64;
use maelstrom_model::cfg::{CfgName, VALUE_MAX};
use maelstrom_model::component::START_TIMEOUT;
use maelstrom_model::units::{format_duration, parse_docker_bytes, parse_duration};
use serde_json::{Value as Json, json};

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::disk::Disk;
use super::docker::BuildSpec;
use super::env_file::Format;
use super::inputs::missing;
use super::mounts::normal;
use super::permissions::{Consent, Permission, PermissionKind};
use super::variables::{COMMAND_KEYS, VariableLookup, argument_setting};
use super::yaml::{Node, Value};

/// Compose keys that map directly to a definition field.
const DIRECT_MAPPED_KEYS: [(&str, &str); 23] = [
    ("user", "user"),
    ("working_dir", "cwd"),
    ("hostname", "hostname"),
    ("container_name", "container_name"),
    ("cap_add", "cap_add"),
    ("cap_drop", "cap_drop"),
    ("security_opt", "security_opt"),
    ("sysctls", "sysctls"),
    ("stop_signal", "stop.signal"),
    ("stop_grace_period", "stop.grace"),
    ("logging.driver", "log.driver"),
    ("logging.options", "log.options"),
    ("deploy.update_config.order", "update_order"),
    ("healthcheck.interval", "health.interval"),
    ("healthcheck.timeout", "health.timeout"),
    ("healthcheck.retries", "health.failures"),
    ("healthcheck.start_period", "health.start_period"),
    // For the PID and CPU limits below, 0 and -1 mean unlimited.
    ("pids_limit", "pids_limit"),
    ("deploy.resources.limits.pids", "pids_limit"),
    ("cpus", "cpu"),
    ("deploy.resources.limits.cpus", "cpu"),
    ("command", "command"),
    ("entrypoint", "entrypoint"),
];

/// Compose keys with byte-size values.
const BYTE_SIZE_KEYS: [(&str, &str); 5] = [
    ("shm_size", "shm_size"),
    ("mem_limit", "memory.limit"),
    ("deploy.resources.limits.memory", "memory.limit"),
    ("mem_reservation", "memory.reserve"),
    ("deploy.resources.reservations.memory", "memory.reserve"),
];

/// Substrings of a variable name that indicate a secret.
const SECRET_WORDS: [&str; 10] = [
    "PASS",
    "PWD",
    "SECRET",
    "TOKEN",
    "KEY",
    "SALT",
    "CREDENTIAL",
    "PRIVATE",
    "AUTH",
    "DSN",
];

#[derive(Debug)]
pub(super) struct Service<'a> {
    pub(super) name: &'a str,
    /// The component name, of the form `PROJECT-service`.
    pub(super) component: String,
    /// The service's YAML, after interpolation.
    pub(super) node: Node,
    pub(super) diagnostics: &'a Diagnostics,
    /// The definition being built. `origins` maps each field to its source key.
    pub(super) doc: Json,
    pub(super) origins: BTreeMap<String, Node>,
    /// Secret values by name. `None` keeps the value stored in the cluster.
    pub(super) secrets: BTreeMap<String, Option<Vec<u8>>>,
    /// The variables of the definition that the cluster encrypts.
    pub(super) encrypted_env: BTreeSet<String>,
    /// The same for the headers of the service's schedules.
    pub(super) encrypted_headers: BTreeSet<String>,
    /// The routes that `--host` gives the service, as named sources of `x-maelstrom`.
    pub(super) host_routes: Vec<(String, Node)>,
    /// The path or the inline text of the Dockerfile that builds the image, and the target in it.
    pub(super) dockerfile: Option<(String, Option<String>)>,
    pub(super) consent: &'a Consent,
    pub(super) disk: &'a Disk,
    /// The permissions requested on the caller's machine.
    pub(super) permissions: BTreeSet<Permission>,
}

impl Service<'_> {
    /// Sets a definition field, given as `FIELD` or `GROUP.FIELD`, and records the YAML node it
    /// came from.
    pub(super) fn set(&mut self, field: &str, from: &Node, value: impl Into<Json>) {
        *field
            .split('.')
            .fold(&mut self.doc, |doc, part| &mut doc[part]) = value.into();
        self.origins.insert(field.to_owned(), from.clone());
    }

    /// Appends an item to a list field of the definition, and records the YAML node it came from.
    pub(super) fn push(&mut self, field: &str, from: &Node, value: impl Into<Json>) {
        let mut list = self.doc[field].take();
        let mut items = list.as_array_mut().map(std::mem::take).unwrap_or_default();
        self.origins
            .insert(format!("{field}[{}]", items.len()), from.clone());
        items.push(value.into());
        self.doc[field] = Json::Array(items);
    }

    /// Looks up a key under `x-maelstrom`.
    pub(super) fn extension(&self, path: &str) -> Option<&Node> {
        self.node.get("x-maelstrom")?.get(path)
    }

    /// Translates the keys that do not depend on other services.
    pub(super) fn read(&mut self, files: &ComposeFiles) {
        self.read_label_files(files);
        self.keep_database_single();
        let node = self.node.clone();
        for (key, field) in DIRECT_MAPPED_KEYS {
            let is_limit = ["pids_limit", "cpu"].contains(&field);
            match node.get(key).map(|value| (value, value.text())) {
                Some((value, Some(""))) if key == "entrypoint" => {
                    self.set(field, value, json!([""]))
                }
                Some((value, None)) if key == "entrypoint" && value.items().is_empty() => {
                    self.set(field, value, json!([""]))
                }
                Some((_, Some(text)))
                    if text.is_empty() || is_limit && text.parse().is_ok_and(|n: f64| n <= 0.0) => {
                }
                Some((value, _)) => self.set(field, value, value.json()),
                None => {}
            }
        }

        for (field, value) in BYTE_SIZE_KEYS
            .iter()
            .filter_map(|(key, field)| Some((field, node.get(key)?)))
        {
            match value.text().and_then(parse_docker_bytes) {
                Some(0) => {}
                Some(bytes) => self.set(field, value, bytes),
                None => self.diagnostics.error(
                    value,
                    "invalid size: expected a value such as `512m` or `2g`",
                ),
            }
        }

        if let Some(labels) = node.get("labels") {
            let pairs = labels
                .pairs()
                .into_iter()
                .map(|(name, value)| (name, Json::from(value.text().unwrap_or_default())));
            self.set("labels", labels, pairs.collect::<Json>());
        }

        self.read_lists(&node);
        self.read_health(&node);
        self.read_environment(&node, files);
        self.select_encrypted(files);
        self.read_options(&node);
    }

    /// Whether `pull_policy` asks for the current digest of an unchanged tag, if it says.
    pub(super) fn pull(&self) -> Option<bool> {
        let policy = self.node.get("pull_policy")?;
        match policy.text()? {
            "always" => Some(true),
            "missing" | "if_not_present" | "never" => Some(false),
            "build" => None,
            other => {
                let text = format!("`pull_policy: {other}` is ignored; use `always` or `missing`");
                self.diagnostics.warn(policy, text);
                None
            }
        }
    }

    fn read_lists(&mut self, node: &Node) {
        if let Some(all) = node.get("ulimits") {
            let limit = |(name, ulimit): &(String, Node)| {
                let [soft, hard] = ["soft", "hard"].map(|key| ulimit.key_or_text(key));
                (name.clone(), Json::from(format!("{soft}:{hard}")))
            };
            self.set(
                "ulimits",
                all,
                all.entries().iter().map(limit).collect::<Json>(),
            );
        }

        for entry in node.list("extra_hosts") {
            let addresses = entry
                .entries()
                .iter()
                .flat_map(|(name, all)| all.items().iter().map(move |address| (name, address)));
            for (name, address) in addresses {
                self.push(
                    "extra_hosts",
                    address,
                    format!("{name}:{}", address.text().unwrap_or_default()),
                );
            }
            if !entry.is_map() {
                self.push("extra_hosts", entry, entry.json());
            }
        }

        for device in node.list("devices") {
            // A Container Device Interface name, such as `nvidia.com/gpu=all`.
            if let Some(name) = device
                .text()
                .filter(|text| !text.starts_with('/') && text.contains('='))
            {
                let request = json!({"driver": "cdi", "device_ids": [name], "capabilities": []});
                self.push("gpus", device, request);
                continue;
            }
            let parts = ["source", "target", "permissions"]
                .iter()
                .filter_map(|key| device.get_text(key));
            self.push(
                "devices",
                device,
                device
                    .text()
                    .map_or_else(|| parts.collect::<Vec<_>>().join(":"), str::to_owned),
            );
        }

        for constraint in node.list("deploy.placement.constraints") {
            let text = constraint.text().unwrap_or_default().replace(' ', "");
            match (text.strip_prefix("node.labels."), text.strip_prefix("node.hostname")) {
                (Some(label), _) => self.push("constraints", constraint, label),
                (_, Some(name)) => self.push("constraints", constraint, format!("node{name}")),
                _ => self.diagnostics.warn(constraint, "this placement constraint is ignored: only `node.hostname` and `node.labels.NAME` are supported"),
            }
        }
    }

    fn read_health(&mut self, node: &Node) {
        let Some(check) = node.get("healthcheck") else {
            return;
        };

        let words: Vec<_> = check.list("test").iter().filter_map(Node::text).collect();
        let command = match (check.get_text("test"), &words[..]) {
            (_, ["NONE"]) => None,
            _ if check.is_on("disable") => None,
            (Some(line), _) => Some(json!(["/bin/sh", "-c", line])),
            (None, ["CMD-SHELL", line @ ..]) => Some(json!(["/bin/sh", "-c", line.join(" ")])),
            (None, ["CMD", words @ ..]) => Some(json!(words)),
            (None, []) => None,
            (None, _) => {
                return self.diagnostics.error(
                    check,
                    "`healthcheck.test` must begin with `CMD`, `CMD-SHELL` or `NONE`",
                );
            }
        };

        if let Some(command) = command {
            self.set("health.command", check, command);
            // The health check interval and timeout default to 30 s, as in Docker.
            for field in ["interval", "timeout"]
                .into_iter()
                .filter(|field| check.get(field).is_none())
            {
                self.set(&format!("health.{field}"), check, "30s");
            }
        } else if check.is_on("disable") || words == ["NONE"] {
            self.set("health.command", check, json!([""]));
        }

        let time = |key| {
            check
                .get_text(key)
                .and_then(|text| parse_duration(text).ok())
        };
        let retries = check
            .get_text("retries")
            .and_then(|text| text.parse().ok())
            .unwrap_or(3);
        let tries = time("interval").unwrap_or_default().saturating_mul(retries);
        let longest = time("start_period")
            .unwrap_or_default()
            .saturating_add(tries);
        if longest > START_TIMEOUT {
            let longest = longest.min(START_TIMEOUT * 12);
            self.set("start_timeout", check, format_duration(longest));
            self.set("rollout.deadline", check, format_duration(longest * 2));
        }
    }

    /// Adds the labels of `label_file` to the service's `labels`.
    fn read_label_files(&mut self, files: &ComposeFiles) {
        let Some(list) = self.node.get("label_file").cloned() else {
            return;
        };
        let mut labels: BTreeMap<_, _> = self
            .read_env_files(list.items(), &|_| None, files)
            .into_iter()
            .map(|(name, value)| (name, list.with(Value::Text(value))))
            .collect();
        labels.extend(self.node.pairs_at("labels"));
        self.node.insert(
            "labels",
            list.with(Value::Map(labels.into_iter().collect())),
        );
    }

    /// Reads env files, each of which may reference `lookup` and the files before it.
    fn read_env_files(
        &mut self,
        list: &[Node],
        lookup: VariableLookup<'_, '_>,
        files: &ComposeFiles,
    ) -> BTreeMap<String, String> {
        let mut all = BTreeMap::new();
        for entry in list {
            let path = entry.key_or_text("path");
            let file = files.local_path(path);
            if !self.may_read(&file, &files.dir) {
                continue;
            }

            let format = match entry.get_text("format") {
                Some("raw") => Format::Raw,
                _ => Format::Compose,
            };
            let read = self
                .disk
                .read_env_file(&file, path, format, self.diagnostics);
            let has_content = read.as_ref().is_ok_and(|it| it.size != Some(0));
            self.diagnostics
                .input(path, has_content.then_some(path), Some(&entry.location));
            match read {
                Ok(read) if !self.diagnostics.charge(read.size.unwrap_or_default()) => break,
                Ok(read) => {
                    self.disk
                        .passed_on
                        .borrow_mut()
                        .insert(self.disk.key(&file));
                    read.evaluate(lookup, &mut all, self.diagnostics);
                }
                Err(error)
                    if error.kind() == ErrorKind::NotFound
                        && entry
                            .get("required")
                            .is_some_and(|required| !required.is_true()) => {}
                Err(error) => self
                    .diagnostics
                    .error(entry, format!("cannot read {path}: {error}")),
            }
        }
        all
    }

    /// Refuses a variable that the cluster's copy of an env file in `list` has, and that `values` lack or
    /// have empty, unless the service `overrides` it. The local copy may be outdated.
    fn refuse_deleted(
        &self,
        list: &Node,
        values: &BTreeMap<String, String>,
        overrides: impl Fn(&str) -> bool,
        files: &ComposeFiles,
    ) {
        for entry in list.items() {
            let path = self.disk.key(&files.local_path(entry.key_or_text("path")));
            // It may have lacked consent.
            if !self.disk.passed_on.borrow().contains(&path) {
                continue;
            }
            let path = Some(path);
            let kept = self.disk.kept.variables.iter();
            let record = self.disk.record.borrow();
            let is_empty = |it: &Variable| it.value.as_deref() == Some("");
            let own = record.variables.iter().filter(|it| it.path == path);
            // The last line with a name counts.
            let empty: BTreeMap<_, _> = own.map(|it| (&it.name, is_empty(it))).collect();

            for variable in kept.filter(|it| it.path == path && !it.inherited) {
                let is_emptied = !is_empty(variable) && empty.get(&variable.name) == Some(&true);
                if !overrides(&variable.name)
                    && (is_emptied || !values.contains_key(&variable.name))
                {
                    self.diagnostics.error(entry, missing(&variable.name));
                }
            }
        }
    }

    fn read_environment(&mut self, node: &Node, files: &ComposeFiles) {
        let own: BTreeMap<_, _> = node.pairs_at("environment").into_iter().collect();
        let mut environment = BTreeMap::new();
        if let Some(list) = node.get("env_file") {
            let lookup = |name: &str| files.variables.get(name).or_else(|| own.get(name)?.text());
            if files.preview.is_some() {
                self.diagnostics.note(
                    list,
                    "`env_file` is ignored in a preview environment; the variables from `--env-file` are used instead",
                );
                let all = files.variables.of_preview().into_iter();
                environment = all
                    .take_while(|(name, value)| self.diagnostics.charge(name.len() + value.len()))
                    .collect();
            } else {
                environment = self.read_env_files(list.items(), &lookup, files);
                self.refuse_deleted(list, &environment, |name| own.contains_key(name), files);
            }

            // A copy of `.env.example` has the names of the secrets, but no values.
            for (name, value) in &environment {
                if !own.contains_key(name) && (value.is_empty() || is_secret(name, value)) {
                    self.diagnostics
                        .input(name, Some(value), Some(&list.location));
                }
            }
            self.origins.insert("env".to_owned(), list.clone());
        }

        for (name, value) in own {
            self.origins.insert(format!("env.{name}"), value.clone());
            if matches!(value.value, Value::Null) {
                self.diagnostics.input(
                    &name,
                    files.variables.get_at(&value, &name),
                    Some(&value.location),
                );
            }
            match (&value.value, files.variables.get_at(&value, &name)) {
                (Value::Text(text), _) => drop(environment.insert(name, text.clone())),
                (Value::Null, Some(text)) if !self.diagnostics.charge(text.len()) => return,
                (Value::Null, Some(text)) => drop(environment.insert(name, text.to_owned())),
                (Value::Null, None) => {
                    environment.remove(&name);
                    self.diagnostics.unset(&name);
                    if self.doc.get("image").is_some() {
                        self.push("unset_env", &value, name);
                    }
                }
                // The check of the file's structure has reported it.
                (Value::List(_) | Value::Map(_), _) => {}
            }
        }

        let made_of_secrets = self.find_secrets(files);
        for (name, value) in &environment {
            let is_known =
                made_of_secrets.contains(name) || files.variables.declared.contains(name);
            if is_secret(name, value) || is_known && fits_setting(name, value) {
                self.secrets
                    .insert(name.clone(), Some(value.clone().into_bytes()));
            } else if !(name == "PORT" && value.is_empty()) {
                self.doc["env"][name] = value.as_str().into();
            }
        }

        let kept = node.list("x-maelstrom.secrets").iter();
        for name in kept.filter_map(Node::text) {
            self.secrets.insert(name.to_owned(), None);
        }
    }

    /// Returns the variables that interpolate a secret. Secrets in commands become settings, or
    /// need consent if that is impossible.
    fn find_secrets(&mut self, files: &ComposeFiles) -> Vec<String> {
        let written = files
            .root
            .get("services")
            .and_then(|all| all.child(self.name));
        for key in COMMAND_KEYS.into_iter().chain(["labels"]) {
            let Some(node) = written.and_then(|service| service.get(key)) else {
                continue;
            };
            for (name, value) in files.variables.secrets_in(node) {
                if let Some(setting) = argument_setting(&name, value)
                    && key != "labels"
                {
                    self.secrets.insert(setting, Some(value.into()));
                    continue;
                }
                // The values of a preview are throwaway ones.
                if files.preview.is_none() {
                    let text = format!(
                        "`{key}` would show the value of {name} in `maelctl comp show`; pass it in \
                         `environment` instead, where a shell command reads it as `$${name}`"
                    );
                    self.refuse_plain_secret(node, name, &text);
                }
            }
        }

        let pairs = written
            .and_then(|service| service.get("environment"))
            .map(Node::pairs)
            .unwrap_or_default()
            .into_iter();
        let secret = pairs.filter(|(_, value)| !files.variables.secrets_in(value).is_empty());
        secret.map(|(name, _)| name).collect()
    }

    /// Sets the image and returns its build parameters, if any.
    pub(super) fn read_image(
        &mut self,
        files: &ComposeFiles,
        top: &Node,
        builds: bool,
    ) -> Option<BuildSpec> {
        let node = self.node.clone();
        let image = node.get("image").filter(|image| image.text() != Some(""));
        if let Some(image) = image {
            self.set("image", image, image.json());
        }

        let Some(build) = node.get("build") else {
            if image.is_none() {
                self.report_missing_image();
            }
            return None;
        };

        let context = build
            .text()
            .or_else(|| build.get_text("context"))
            .unwrap_or(".");
        // Docker prefers a local directory, even if its name looks like a URL.
        let is_remote = ["http://", "https://", "git://", "ssh://", "git@"]
            .iter()
            .any(|scheme| context.starts_with(scheme))
            && (self.disk.is_stored || !Path::new(context).exists());
        // Docker removes `..` before it resolves symlinks, so check the paths in that form.
        let dir = files.local_path(context);
        let file = normal(&dir.join(build.get_text("dockerfile").unwrap_or("Dockerfile")));
        let key = format!("build:{}", self.component);
        let exists = if self.disk.is_stored {
            self.disk.recall(&key).is_some()
        } else {
            file.exists()
        };
        if !is_remote && !exists && build.get("dockerfile_inline").is_none() {
            let missing = format!("{} not found", file.display());
            match image {
                Some(_) => self.diagnostics.note(
                    build,
                    format!("{missing}; skipping the build and using the existing image"),
                ),
                None => self.diagnostics.error(build, missing),
            }
            return None;
        }

        if image.is_none() {
            self.set("image", build, self.component.clone());
        }
        let inline = build.get_text("dockerfile_inline");
        let dockerfile = inline.map_or_else(|| file.display().to_string(), str::to_owned);
        self.dockerfile = Some((dockerfile, build.get_text("target").map(str::to_owned)));

        let hash = self.hash_build(build, files);
        if self.disk.is_stored {
            if self.disk.recall(&key) != Some(&hash) {
                let text = "a variable of this build has changed; to build the image again, deploy from the project's directory";
                self.diagnostics.error(build, text);
            }
            return None;
        }
        self.disk.remember(key, hash);

        let mut is_allowed = if is_remote {
            self.request_remote_context(context)
        } else {
            self.may_read(&dir, &files.dir)
        };
        if self.disk.escapes(&file, &dir) {
            is_allowed &= self.may_read(&file, &files.dir);
        }
        if let Some(network) = build.get_text("network")
            && !["default", "none"].contains(&network)
        {
            is_allowed &= self.request(PermissionKind::Build, format!("network:{network}"));
        }

        let mut new = BuildSpec::default();
        if builds {
            self.refuse_borrowed_values(build, files);
            is_allowed &= self.read_build_options(build, top, files, &mut new);
        }
        if !is_allowed {
            return None;
        }

        new.dockerfile = inline.map(str::to_owned);
        new.platform = node.get_text("platform").map(str::to_owned);
        // Services share a build only if its arguments are equal, so omit the default file.
        if let Some(name) = build.get_text("dockerfile")
            && (is_remote || file != dir.join("Dockerfile"))
        {
            let local = file.to_string_lossy();
            let path = if is_remote { name } else { &local };
            new.arguments.push(format!("--file={path}"));
        }

        self.read_build_arguments(build, files, &mut new)?;

        new.arguments.push(if is_remote {
            context.to_owned()
        } else {
            dir.to_string_lossy().into_owned()
        });
        Some(new)
    }

    /// A hash of all about a build that variables can change.
    fn hash_build(&self, build: &Node, files: &ComposeFiles) -> String {
        let mut passed = Vec::new();
        for (name, value) in build
            .pairs_at("args")
            .into_iter()
            .filter(|(_, it)| it.text().is_none())
        {
            self.diagnostics
                .input(&name, files.variables.get(&name), Some(&value.location));
            passed.push(files.variables.get(&name));
        }
        let all = json!([
            build.json(),
            passed,
            self.doc["image"],
            self.node.get_text("platform")
        ]);
        format!("{:016x}", hash64(all.to_string().as_bytes()))
    }

    /// Without `image` and `build`, a service can only be a host process.
    fn report_missing_image(&self) {
        if self.extension("image").is_some() || self.extension("command").is_some() {
            return;
        }

        let lack = format!("service {} has neither image nor build", self.name);
        match self.node.get("command") {
            Some(command) => self.diagnostics.note(
                command,
                format!("{lack}, so its command runs as a host process on nodes with `--runtime process`"),
            ),
            None => self.diagnostics.error(&self.node, lack),
        }
    }

    /// Adds `args` and the keys that map directly to an option of `docker build`. Returns `None` if
    /// the project expands beyond its limit.
    fn read_build_arguments(
        &self,
        build: &Node,
        files: &ComposeFiles,
        spec: &mut BuildSpec,
    ) -> Option<()> {
        for key in ["target", "network", "shm_size", "isolation"] {
            if let Some(value) = build.get_text(key) {
                spec.arguments
                    .push(format!("--{}={value}", key.replace('_', "-")));
            }
        }
        for key in ["pull", "no_cache"] {
            if build.is_on(key) {
                spec.arguments.push(format!("--{}", key.replace('_', "-")));
            }
        }

        for (name, value) in build.pairs_at("args") {
            let Some(value) = value.text().or_else(|| files.variables.get(&name)) else {
                continue;
            };
            self.diagnostics.charge(value.len()).then_some(())?;
            if is_secret(&name, value) {
                if spec.try_add_secret(&name, value) {
                    continue;
                }
                let text = format!(
                    "build argument {name} is visible in the process list during the build; to \
                     hide the value, export {name} with the same value in your shell, or add the suffix `_SECRET` \
                     to the argument name"
                );
                self.diagnostics.warn(build, text);
            }
            spec.arguments.push(format!("--build-arg={name}={value}"));
        }
        Some(())
    }
}

/// Whether to store a variable as a secret, based on its name or an embedded password. False if a
/// setting cannot represent the value.
pub(super) fn is_secret(name: &str, value: &str) -> bool {
    let upper = name.to_ascii_uppercase();
    let is_named = SECRET_WORDS.iter().any(|word| upper.contains(word)) || upper.ends_with("_PW");
    let login = value
        .split_once("://")
        .and_then(|(_, rest)| rest.rsplit_once('@'));
    let has_password = login.is_some_and(|(login, _)| login.contains(':'))
        || ["password=", "pwd="]
            .iter()
            .any(|marker| value.to_ascii_lowercase().contains(marker));
    (is_named && !upper.ends_with("_FILE") || has_password) && fits_setting(name, value)
}

fn fits_setting(name: &str, value: &str) -> bool {
    name.parse::<CfgName>().is_ok() && (1..=VALUE_MAX).contains(&value.len())
}
