//! Translates Traefik's routers, with the configuration of the project's own Traefik, if any.

use std::collections::BTreeSet;
use std::path::Path;

use super::{
    Labels, ROUTES_MAX, Route, Unsupported, middleware, mount_paths, mounts_docker_socket, rule,
    unsupported,
};
use crate::compose::diagnostics::Diagnostics;
use crate::compose::permissions::escapes;
use crate::compose::service::Service;
use crate::compose::yaml::{Node, Value, read_text};
use crate::model::source::Http;

const NO_RULE: &str = "no route created: Traefik's default rule is not supported; add the label `traefik.http.routers.NAME.rule`";

/// The conventional names of the public entry points, without punctuation.
const HTTP_ENTRY_POINTS: [&str; 4] = ["web", "http", "insecure", "webinsecure"];
const HTTPS_ENTRY_POINTS: [&str; 6] = [
    "websecure",
    "https",
    "secure",
    "websecured",
    "webssl",
    "ssl",
];

/// Limits on what is read from a mounted directory.
const FILES_MAX: usize = 64;
const KEY_MAX: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Config {
    /// Arguments, variables and mounted YAML files.
    pub(super) settings: Labels,
    labels: Labels,
    /// The project's Traefik services.
    proxies: Vec<Node>,
    /// The container ports that are published on all addresses.
    public_ports: BTreeSet<u16>,
    /// A static configuration file that was not parsed, and may attach middlewares to entry points.
    opaque: Option<Node>,
}

impl Config {
    /// Reads a Traefik service's configuration. Returns whether it uses the Docker provider.
    pub(super) fn read(&mut self, service: &Service<'_>, dir: &Path) -> bool {
        let node = &service.node;
        self.proxies.push(node.clone());
        for item in node.list("command") {
            for argument in format!(" {}", item.text().unwrap_or_default())
                .replace('\n', " ")
                .split(" --")
                .skip(1)
            {
                let (key, value) = argument
                    .trim()
                    .split_once(['=', ' '])
                    .unwrap_or_else(|| (argument.trim(), "true"));
                self.add(
                    key,
                    &item.with(Value::Text(value.trim_matches(['"', '\'']).to_owned())),
                );
            }
        }
        for (name, value) in node.get("environment").map(Node::pairs).unwrap_or_default() {
            if let Some(key) = name.strip_prefix("TRAEFIK_") {
                self.add(&key.replace('_', "."), &value);
            }
        }
        for mount in node.list("volumes") {
            let Some((source, target)) = mount_paths(mount) else {
                continue;
            };
            let path = dir.join(source);
            self.read_file(mount, &path, Path::new(target), dir);
            if !escapes(&path, dir) {
                for entry in path
                    .read_dir()
                    .into_iter()
                    .flatten()
                    .flatten()
                    .take(FILES_MAX)
                {
                    self.read_file(mount, &entry.path(), &entry.path(), dir);
                }
            } else if target.trim_end_matches('/') == "/etc/traefik" {
                self.opaque = Some(mount.clone());
            }
        }
        self.labels
            .0
            .extend(Labels::of(service).section("traefik").0);
        let published = service.published().into_iter();
        self.public_ports.extend(
            published
                .filter(|port| port.bound_address().is_none())
                .map(|port| port.target),
        );
        if service.is_detached() {
            self.public_ports.extend([80, 443]);
        }
        let providers = self.settings.section("providers");
        let reads_labels =
            |name: &&str| providers.names().contains(name) && providers.text(name) != Some("false");
        ["docker", "swarm"].iter().any(reads_labels)
            || (providers.0.is_empty() && mounts_docker_socket(service))
    }

    fn read_file(&mut self, mount: &Node, path: &Path, target: &Path, dir: &Path) {
        let Some(format @ ("yml" | "yaml" | "toml")) =
            target.extension().and_then(|one| one.to_str())
        else {
            return;
        };
        let is_readable = !escapes(path, dir) && path.is_file();
        let name = path.strip_prefix(dir).unwrap_or(path).to_string_lossy();
        if is_readable
            && format != "toml"
            && let Some(root) = Node::read(path, &name, &Diagnostics::default())
        {
            for (key, value) in root.entries() {
                self.add(key, value);
            }
        } else if target.file_stem().is_some_and(|stem| stem == "traefik") {
            let is_open = |text: String| {
                ["middlewares", "auth", "whitelist", "clientca"]
                    .iter()
                    .all(|word| !text.to_ascii_lowercase().contains(word))
            };
            if !(is_readable && read_text(path).is_ok_and(is_open)) {
                self.opaque = Some(mount.clone());
            }
        }
    }

    pub(super) fn add_external(&mut self, root: &Node) {
        if self.proxies.is_empty() {
            self.public_ports.extend([80, 443]);
        }
        for (key, value) in root.entries() {
            self.add(key, value);
        }
    }

    fn add(&mut self, key: &str, node: &Node) {
        if node.entries().is_empty() || key.len() > KEY_MAX {
            self.settings
                .0
                .insert(key.to_ascii_lowercase(), node.clone());
            return;
        }
        for (name, value) in node.entries() {
            self.add(&format!("{key}.{name}"), value);
        }
    }

    /// Whether a public entry point serves HTTPS. `None` if it may be private.
    fn is_https(&self, entry_point: &str) -> Option<bool> {
        let name = entry_point.to_ascii_lowercase();
        let plain = name.replace(['-', '_'], "");
        let is_https = HTTPS_ENTRY_POINTS.contains(&plain.as_str());
        let is_conventional = is_https || HTTP_ENTRY_POINTS.contains(&plain.as_str());
        let Some(address) = self.settings.text(&format!("entrypoints.{name}.address")) else {
            return is_conventional.then_some(is_https);
        };
        let port: u16 = address
            .trim_start_matches("0.0.0.0")
            .strip_prefix(':')?
            .trim_end_matches("/tcp")
            .parse()
            .ok()?;
        (self.public_ports.contains(&port) && (is_conventional || [80, 443].contains(&port)))
            .then_some(is_https || port == 443)
    }
}

pub(super) struct Translator<'a, 'n> {
    pub(super) config: &'a Config,
    pub(super) services: &'a [Service<'n>],
}

impl Translator<'_, '_> {
    /// Finds a middleware's definition in the project's labels or in Traefik's files.
    pub(super) fn middleware(&self, reference: &str) -> Labels {
        let (name, provider) = reference.split_once('@').unwrap_or((reference, "docker"));
        let key = format!("http.middlewares.{name}");
        if provider == "file" {
            return self.config.settings.section(&key);
        }
        let mut all = self.config.labels.section(&key);
        for service in self.services {
            all.0
                .extend(Labels::of(service).section(&format!("traefik.{key}")).0);
        }
        all.0.retain(|_, _| ["docker", "swarm"].contains(&provider));
        all
    }

    pub(super) fn routes(&self, service: &Service<'_>) -> Result<Vec<Route>, Unsupported> {
        let (labels, settings) = (
            Labels::of(service).section("traefik"),
            &self.config.settings,
        );
        let is_opt_in = ["providers.docker", "providers.swarm", "docker"]
            .iter()
            .any(|provider| settings.is_off(&format!("{provider}.exposedbydefault")));
        if labels.0.is_empty()
            || labels.is_off("enable")
            || (is_opt_in && labels.text("enable").is_none())
        {
            return Ok(Vec::new());
        }
        if let [_, second, ..] = &self.config.proxies[..] {
            return unsupported(
                second,
                "multiple Traefik instances are not supported, because their routes would share one ingress, which could expose internal routes",
            );
        }
        for (_, at) in settings
            .0
            .iter()
            .filter(|(key, _)| key.ends_with("constraints"))
        {
            let Some((key, value)) = at.text().and_then(rule::parse_constraint) else {
                return unsupported(
                    at,
                    "unsupported Traefik provider constraint: expected Label(`KEY`,`VALUE`)",
                );
            };
            if Labels::of(service).text(&key.to_ascii_lowercase()) != Some(value) {
                return Ok(Vec::new());
            }
        }
        if let Some(mount) = &self.config.opaque {
            return unsupported(
                mount,
                "cannot check the Traefik configuration for access restrictions: it must be a YAML file in the project directory",
            );
        }
        if let Some(at) = settings
            .section("tls.options.default.clientauth")
            .0
            .values()
            .next()
        {
            return unsupported(at, "client certificates are not supported");
        }
        for protocol in ["tcp", "udp"] {
            if let Some(at) = labels
                .section(&format!("{protocol}.routers"))
                .0
                .values()
                .next()
                && !service.has_own_source("tcp")
                && service.extension("publish").is_none()
            {
                let text = format!(
                    "Traefik's {protocol} routers are not supported; publish the port with `x-maelstrom: {{publish: ['PORT:PORT/{protocol}']}}`"
                );
                service.diagnostics.error(at, text);
            }
        }
        let routers = labels.section("http.routers");
        if routers.0.is_empty() {
            return self.frontend(service, &labels);
        }
        let is_https = |router: &Labels| {
            (router.names().contains("tls") && router.text("tls") != Some("false"))
                || router
                    .list("entrypoints")
                    .iter()
                    .any(|name| self.config.is_https(name) == Some(true))
        };
        let (secure, plain): (Vec<_>, Vec<_>) = routers
            .names()
            .into_iter()
            .map(|name| routers.section(name))
            .partition(is_https);
        // The ingress has one route for both schemes, and redirects to HTTPS by itself.
        let is_needed = |router: &&Labels| {
            let redirects = router
                .list("middlewares")
                .iter()
                .any(|name| self.middleware(name).names().contains("redirectscheme"));
            router.list("entrypoints").is_empty() && !redirects
                || !secure
                    .iter()
                    .any(|other| redirects || other.text("rule") == router.text("rule"))
        };
        let mut routes = Vec::new();
        for router in secure.iter().chain(plain.iter().filter(is_needed)) {
            if routes.len() <= ROUTES_MAX {
                routes.extend(self.router(service, &labels, router)?);
            }
        }
        Ok(routes)
    }

    fn router(
        &self,
        service: &Service<'_>,
        labels: &Labels,
        router: &Labels,
    ) -> Result<Vec<Route>, Unsupported> {
        let at = |key: &str| router.0.get(key).unwrap_or(&service.node);
        let backends = labels.section("http.services");
        let backend = match router.text("service") {
            Some(name) if name.ends_with("@internal") => return Ok(Vec::new()),
            Some(name) => {
                let backend =
                    backends.section(name.trim_end_matches("@docker").trim_end_matches("@swarm"));
                if backend.0.is_empty() {
                    return unsupported(
                        at("service"),
                        format!(
                            "Traefik service `{name}` is not defined in this Compose service's labels"
                        ),
                    );
                }
                backend
            }
            None if backends.names().len() > 1 => {
                return unsupported(
                    at("rule"),
                    "multiple Traefik services are defined, so the router must select one with `traefik.http.routers.NAME.service`",
                );
            }
            None => backends.section(backends.names().first().copied().unwrap_or_default()),
        };
        let Some(text) = router.text("rule") else {
            service
                .diagnostics
                .warn(router.0.values().next().unwrap_or(&service.node), NO_RULE);
            return Ok(Vec::new());
        };
        let Some(matches) = rule::parse(text) else {
            return unsupported(
                at("rule"),
                "unsupported Traefik router rule: only `Host`, `PathPrefix`, `Path`, `Method` (with `Path`), `&&` and `||` are supported",
            );
        };
        let mut middlewares = Vec::new();
        let entry_points = self.entry_points(router, at("entrypoints"))?;
        for section in entry_points.iter().chain([router]) {
            if let Some(name) = section
                .text("tls.options")
                .map(|name| name.trim_end_matches("@file"))
                .filter(|name| *name != "default")
            {
                let options = self.config.settings.section(&format!("tls.options.{name}"));
                if options.0.is_empty() || options.names().contains("clientauth") {
                    return unsupported(
                        at("tls.options"),
                        format!(
                            "cannot convert Traefik TLS options `{name}`, which may require client certificates"
                        ),
                    );
                }
            }
            let at = section.0.get("middlewares").unwrap_or(&service.node);
            middlewares.extend(
                section
                    .list("middlewares")
                    .into_iter()
                    .map(|name| (name.to_owned(), at.clone())),
            );
        }
        let server = backend.section("loadbalancer.server");
        if let Some(url) = server.0.get("url") {
            return unsupported(
                url,
                "Traefik server URLs are not supported: use `loadbalancer.server.port` to route to a port of this service",
            );
        }
        let mut routes = new_routes(
            service,
            router,
            &matches,
            server.text("port"),
            server.text("scheme"),
        );
        for route in &mut routes {
            self.apply_middlewares(service, middlewares.clone(), route)?;
        }
        Ok(routes)
    }

    /// The HTTP settings of a router's public entry points.
    fn entry_points(&self, router: &Labels, at: &Node) -> Result<Vec<Labels>, Unsupported> {
        let defined = self.config.settings.section("entrypoints");
        let mut names = router.list("entrypoints");
        if names.is_empty() {
            names.extend(
                defined
                    .names()
                    .into_iter()
                    .filter(|name| defined.text(&format!("{name}.asdefault")) == Some("true")),
            );
        }
        if names.is_empty() {
            names.extend(defined.names());
        }
        let public = names
            .iter()
            .filter(|name| self.config.is_https(name).is_some());
        let public = Vec::from_iter(public.map(|name| defined.section(&format!("{name}.http"))));
        match names.first() {
            Some(name) if public.is_empty() => unsupported(
                at,
                format!(
                    "cannot create a public route: Traefik entry point `{name}` may be private, so the route could expose an internal service (only entry points published on port 80 or 443 on all interfaces count as public)"
                ),
            ),
            _ => Ok(public),
        }
    }

    /// Translates the labels of Traefik 1.
    fn frontend(&self, service: &Service<'_>, labels: &Labels) -> Result<Vec<Route>, Unsupported> {
        for (key, at) in labels.0.iter().filter(|(key, _)| key.contains("frontend.")) {
            match key.trim_start_matches("frontend.") {
                "rule" | "priority" | "entrypoints" | "passhostheader" | "redirect.entrypoint" => {}
                key if key.starts_with("headers.") => middleware::ignore(service, at, key),
                _ => {
                    return unsupported(
                        at,
                        format!(
                            "cannot convert unsupported label `traefik.{key}`; skipping it could bypass access restrictions"
                        ),
                    );
                }
            }
        }
        let frontend = labels.section("frontend");
        let Some((at, text)) = frontend.0.get("rule").zip(frontend.text("rule")) else {
            if let Some(at) = labels.0.get("enable") {
                service.diagnostics.warn(at, NO_RULE);
            }
            return Ok(Vec::new());
        };
        self.entry_points(&frontend, at)?;
        let Some(matches) = rule::parse_v1(text) else {
            return unsupported(
                at,
                "unsupported Traefik frontend rule: only `Host`, `PathPrefix` and `PathPrefixStrip` are supported",
            );
        };
        let mut routes = new_routes(
            service,
            &frontend,
            &matches,
            labels.text("port"),
            labels.text("protocol"),
        );
        for route in routes.iter_mut().filter(|_| text.contains("Strip:")) {
            route.http["strip_prefix"] = true.into();
        }
        Ok(routes)
    }
}

fn new_routes(
    service: &Service<'_>,
    router: &Labels,
    matches: &[rule::Match<'_>],
    port: Option<&str>,
    scheme: Option<&str>,
) -> Vec<Route> {
    let at = router.0.get("rule").unwrap_or(&service.node);
    let priority = router
        .text("priority")
        .and_then(|text| text.parse::<i64>().ok())
        .filter(|priority| *priority != 0);
    let priority = priority.or_else(|| i64::try_from(at.text()?.len()).ok());
    let route = |one: &rule::Match<'_>| {
        let mut route = Route::new(service, at, one.host, one.path.unwrap_or("/"));
        route.priority = priority.unwrap_or_default();
        if one.is_exact {
            route.http["method"] = one
                .method
                .unwrap_or(Http::ANY_METHOD)
                .to_ascii_uppercase()
                .into();
        }
        if let Some(port) = port {
            route.http["port"] = port.into();
        }
        if scheme == Some("https") {
            route.http["upstream_tls"] = true.into();
        }
        route
    };
    matches.iter().map(route).collect()
}
