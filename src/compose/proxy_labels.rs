//! Translates the labels and variables of Traefik, nginx-proxy and caddy-docker-proxy to routes.
//!
//! These proxies connect to container addresses on one Docker host, so the ingress replaces them.
//! Anything that might restrict access is either translated or an error.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value as Json, json};

use super::diagnostics::Diagnostics;
use super::permissions::escapes;
use super::service::{Service, image_name};
use super::yaml::{Node, read_text};
use crate::base::hash::hash64;
use crate::model::Source;
use crate::model::source::Http;

mod middleware;
mod rule;
#[cfg(test)]
mod tests;
mod traefik;

/// Images that configure a proxy from Docker's API. Traefik does so only with its Docker provider.
const PROXY_IMAGES: [&str; 4] = [
    "nginx-proxy",
    "acme-companion",
    "letsencrypt-nginx-proxy-companion",
    "caddy-docker-proxy",
];

/// The clients that nginx-proxy allows with `NETWORK_ACCESS=internal`.
const PRIVATE_NETWORKS: [&str; 5] = [
    "127.0.0.0/8",
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
];

const POLICY_FIELDS: [&str; 3] = ["allow", "basic_auth", "forward_auth"];

/// Maximum routes per project, and matchers per rule.
const ROUTES_MAX: usize = 256;

/// Values by lowercase dotted key.
#[derive(Debug, Default, Clone)]
struct Labels(BTreeMap<String, Node>);

impl Labels {
    fn of(service: &Service<'_>) -> Self {
        let pairs = ["labels", "deploy.labels"]
            .into_iter()
            .filter_map(|key| service.node.get(key))
            .flat_map(Node::pairs);
        Self(
            pairs
                .map(|(key, value)| (key.trim().to_ascii_lowercase(), value))
                .collect(),
        )
    }

    /// The keys that start with `prefix` and a dot, without them.
    fn section(&self, prefix: &str) -> Self {
        let prefix = format!("{}.", prefix.to_ascii_lowercase());
        let below = self.0.range(prefix.clone()..);
        Self(
            below
                .map_while(|(key, value)| {
                    Some((key.strip_prefix(&prefix)?.to_owned(), value.clone()))
                })
                .collect(),
        )
    }

    /// The first segments of the keys.
    fn names(&self) -> BTreeSet<&str> {
        self.0
            .keys()
            .filter_map(|key| key.split('.').next())
            .collect()
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.0
            .get(key)?
            .text()
            .map(str::trim)
            .filter(|text| !text.is_empty())
    }

    fn is_off(&self, key: &str) -> bool {
        self.0
            .get(key)
            .is_some_and(|value| !value.is_true() && value.text() != Some("1"))
    }

    /// A YAML list, comma-separated values, or keys with an index.
    fn list(&self, key: &str) -> Vec<&str> {
        let values = self
            .0
            .iter()
            .filter(|(name, _)| name.split('[').next() == Some(key));
        values
            .flat_map(|(_, value)| value.items())
            .filter_map(Node::text)
            .flat_map(split)
            .collect()
    }
}

fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// A part of the proxy's configuration that has no safe translation.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
struct Unsupported {
    at: Node,
    reason: String,
}

fn unsupported<T>(at: &Node, reason: impl Into<String>) -> Result<T, Unsupported> {
    Err(Unsupported {
        at: at.clone(),
        reason: reason.into(),
    })
}

#[derive(Debug, Clone)]
struct Route {
    at: Node,
    component: String,
    host: Option<String>,
    path: String,
    /// Of the routes that match a request, the proxy picks the highest.
    priority: i64,
    /// The other fields of the `http` source.
    http: Json,
    /// The content of the secret that `basic_auth` names.
    users: Option<String>,
}

impl Route {
    fn new(service: &Service<'_>, at: &Node, host: Option<&str>, path: &str) -> Self {
        Self {
            at: at.clone(),
            component: service.component.clone(),
            host: host.map(str::to_ascii_lowercase),
            path: path.to_owned(),
            priority: i64::try_from(path.len()).unwrap_or_default(),
            http: json!({}),
            users: None,
        }
    }

    /// Set if the route matches only its whole path.
    fn method(&self) -> Option<&str> {
        self.http["method"].as_str()
    }

    /// Whether this route matches all requests of `other`.
    fn covers(&self, other: &Self) -> bool {
        if let Some(method) = self.method() {
            return self.host == other.host
                && self.path == other.path
                && other
                    .method()
                    .is_some_and(|one| method == one || method == Http::ANY_METHOD);
        }
        let rest = other.path.strip_prefix(self.path.trim_end_matches('/'));
        self.host == other.host && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    fn has_policy(&self) -> bool {
        POLICY_FIELDS
            .iter()
            .any(|field| self.http.get(field).is_some())
    }

    fn is_stricter_than(&self, other: &Self) -> bool {
        POLICY_FIELDS.iter().any(|field| {
            self.http
                .get(field)
                .is_some_and(|own| *own != other.http[field])
        })
    }
}

/// Whether the definition of an event source has an access policy.
pub(super) fn is_protected(source: &Json) -> bool {
    POLICY_FIELDS
        .iter()
        .any(|field| source["http"].get(field).is_some())
}

/// The configuration of the project's own label-reading proxies.
#[derive(Debug, Default)]
pub(super) struct Proxies {
    traefik: traefik::Config,
    /// A mount of nginx-proxy that may hold logins or access rules.
    nginx_rules: Option<Node>,
}

/// The source and target of a mount.
fn mount_paths(mount: &Node) -> Option<(&str, &str)> {
    let mut parts = mount.text().unwrap_or_default().split(':');
    parts
        .next()
        .zip(parts.next())
        .or_else(|| mount.get_text("source").zip(mount.get_text("target")))
}

fn mounts_docker_socket(service: &Service<'_>) -> bool {
    service
        .node
        .list("volumes")
        .iter()
        .filter_map(mount_paths)
        .any(|(_, target)| target.ends_with("docker.sock"))
}

/// Whether a mount of nginx-proxy has access rules, or configuration that cannot be checked for them.
fn may_restrict_nginx(mount: &Node, dir: &Path) -> bool {
    let Some((source, target)) = mount_paths(mount) else {
        return false;
    };
    let is_open = |path: &Path| {
        let directives = [
            "deny",
            "auth_",
            "ssl_verify_client",
            "return",
            "include",
            "internal",
        ];
        !escapes(path, dir)
            && path.is_file()
            && read_text(path).is_ok_and(|text| directives.iter().all(|one| !text.contains(one)))
    };
    let path = dir.join(source);
    let has_rules = || match path.read_dir() {
        Ok(all) => !all.flatten().all(|entry| is_open(&entry.path())),
        Err(_) => path.exists() && !is_open(&path),
    };
    let is_config = ["vhost.d", "conf", ".tmpl"]
        .iter()
        .any(|part| target.contains(part))
        && target.contains("nginx");
    target.contains("htpasswd") || (is_config && (source.starts_with(['/', '~']) || has_rules()))
}

impl Proxies {
    /// Adds a configuration file of a Traefik outside the project.
    pub(super) fn read_traefik_file(&mut self, path: &Path, diagnostics: &Diagnostics) {
        if let Some(root) = Node::read(path, &path.to_string_lossy(), diagnostics) {
            self.traefik.add_external(&root);
        }
    }

    /// Removes the proxies from `services`, except those with an `x-maelstrom` section.
    pub(super) fn extract(services: &mut Vec<Service<'_>>, dir: &Path) -> Self {
        let (mut proxies, mut first) = (Self::default(), None);
        services.retain(|service| {
            let node = &service.node;
            let image = image_name(node.get_text("image").unwrap_or_default());
            let mounts = node.list("volumes");
            // Images that are built on nginx-proxy keep its socket path.
            let is_derived = mounts
                .iter()
                .filter_map(mount_paths)
                .any(|(_, target)| target == "/tmp/docker.sock")
                && service.published().iter().any(|port| port.target == 80);
            let is_traefik = image == "traefik" || service.name == "traefik";
            let is_proxy = if !is_traefik && (is_derived || PROXY_IMAGES.contains(&image)) {
                if let Some(mount) = mounts.iter().find(|one| may_restrict_nginx(one, dir)) {
                    proxies.nginx_rules = Some(mount.clone());
                }
                let variables = node.get("environment").map(Node::pairs).unwrap_or_default();
                mounts_docker_socket(service)
                    || variables.iter().any(|(name, _)| name == "DOCKER_HOST")
            } else {
                is_traefik && proxies.traefik.read(service, dir)
            };
            if !is_proxy || node.get("x-maelstrom").is_some() {
                return true;
            }
            let text = format!(
                "service {} is skipped, because the built-in ingress replaces it. Proxy labels \
                 are converted to routes (on ports 80 and 443 if `https` is enabled on the \
                 nodes). The proxy's dashboard and file-based routes are not available",
                service.name
            );
            service.diagnostics.warn(node, text);
            first.get_or_insert_with(|| (service.diagnostics, node.clone()));
            false
        });
        if let Some((diagnostics, node)) = first.filter(|_| services.is_empty()) {
            let text = "nothing to deploy: the project contains only a reverse proxy, which the \
                built-in ingress replaces; apply the backend projects directly, or add \
                `x-maelstrom: {kind: service}` to deploy the proxy";
            diagnostics.error(&node, text);
        }
        proxies
    }

    /// Returns the event sources for the services' labels. `host` is for rules that name none.
    pub(super) fn sources(
        &self,
        services: &mut [Service<'_>],
        host: Option<&str>,
    ) -> BTreeMap<String, Json> {
        let traefik = traefik::Translator {
            config: &self.traefik,
            services,
        };
        let mut routes = Vec::new();
        for service in services.iter().filter(|one| !one.has_own_source("http")) {
            for found in [
                traefik.routes(service),
                self.nginx_routes(service),
                caddy_routes(service),
            ] {
                match found {
                    Ok(found) if routes.len() + found.len() <= ROUTES_MAX => routes.extend(found),
                    Ok(_) => service.diagnostics.error(
                        &service.node,
                        format!(
                            "the proxy labels define more than {ROUTES_MAX} routes; split the project"
                        ),
                    ),
                    Err(error) => {
                        let text = format!(
                            "{error}. You can replace the proxy labels or variables of service {} with `x-maelstrom: {{http: {{host: HOST, \
                             port: PORT}}}}`, plus `forward_auth`, `basic_auth` or `allow` to restrict access",
                            service.name
                        );
                        service.diagnostics.error(&error.at, text);
                    }
                }
            }
        }
        let routes = resolve_priorities(routes, host);
        let mut sources = BTreeMap::new();
        for service in services {
            let own = Vec::from_iter(
                routes
                    .iter()
                    .filter(|one| one.component == service.component),
            );
            for route in &own {
                if route.method().is_some()
                    && let Some(outer) = routes.iter().find(|one| {
                        one.method().is_none() && one.covers(route) && one.is_stricter_than(route)
                    })
                {
                    let text = format!(
                        "the access policy of path prefix {} also applies to this `Path` rule; to exempt the path and its subpaths from that policy, change `Path` to `PathPrefix`",
                        outer.path
                    );
                    service.diagnostics.warn(&route.at, text);
                }
                if route.method().is_none()
                    && !route.path.ends_with('/')
                    && own
                        .iter()
                        .any(|other| other.covers(route) && route.is_stricter_than(other))
                {
                    let text = format!(
                        "the access policy would not cover paths such as {0}.php, because routes \
                         match whole path segments, unlike the original proxy; if only {0} and \
                         its subpaths need protection, change \
                         the prefix to `{0}/`",
                        route.path
                    );
                    service.diagnostics.error(&route.at, text);
                }
                // The replaced proxies do not pass a policy on to longer prefixes.
                let mut route = (*route).clone();
                if route.method().is_none()
                    && !route.has_policy()
                    && routes
                        .iter()
                        .any(|one| one.covers(&route) && one.has_policy())
                {
                    route.http["allow"] = json!(["0.0.0.0/0", "::/0"]);
                }
                sources.extend([service.label_source(&route)]);
            }
        }
        sources
    }

    fn nginx_routes(&self, service: &Service<'_>) -> Result<Vec<Route>, Unsupported> {
        let get = |name: &str| {
            service
                .environment
                .get(name)
                .map(|text| text.trim())
                .filter(|text| !text.is_empty())
        };
        let at = service
            .origins
            .get("env.VIRTUAL_HOST")
            .unwrap_or(&service.node);
        if get("VIRTUAL_HOST_MULTIPORTS").is_some() {
            return unsupported(at, "VIRTUAL_HOST_MULTIPORTS is not supported");
        }
        let route = |host| {
            if let Some(mount) = &self.nginx_rules {
                return unsupported(
                    mount,
                    "cannot convert the mounted proxy configuration, which may contain access restrictions",
                );
            }
            let mut route = Route::new(service, at, Some(host), get("VIRTUAL_PATH").unwrap_or("/"));
            for name in [
                "VIRTUAL_PORT",
                "VIRTUAL_PROTO",
                "VIRTUAL_DEST",
                "NETWORK_ACCESS",
            ] {
                match (name, get(name)) {
                    (_, None)
                    | ("VIRTUAL_PROTO", Some("http"))
                    | ("NETWORK_ACCESS", Some("external")) => {}
                    ("VIRTUAL_PORT", Some(port)) => route.http["port"] = port.into(),
                    ("VIRTUAL_PROTO", Some("https")) => route.http["upstream_tls"] = true.into(),
                    ("VIRTUAL_DEST", Some("/")) => route.http["strip_prefix"] = true.into(),
                    ("NETWORK_ACCESS", Some("internal")) => {
                        route.http["allow"] = json!(PRIVATE_NETWORKS)
                    }
                    (_, Some(value)) => {
                        return unsupported(at, format!("{name}={value} is not supported"));
                    }
                }
            }
            Ok(route)
        };
        split(get("VIRTUAL_HOST").unwrap_or_default())
            .take(ROUTES_MAX + 1)
            .map(route)
            .collect()
    }
}

fn caddy_routes(service: &Service<'_>) -> Result<Vec<Route>, Unsupported> {
    let (labels, mut routes) = (Labels::of(service), Vec::new());
    for (site, at) in &labels.0 {
        let is_site = site == "caddy"
            || site
                .strip_prefix("caddy_")
                .is_some_and(|index| index.parse::<u32>().is_ok());
        let Some(addresses) = labels
            .text(site)
            .filter(|text| is_site && !text.starts_with('('))
        else {
            continue;
        };
        let (directives, mut http) = (labels.section(site), json!({"port": "80"}));
        for (key, value) in &directives.0 {
            let template = directives
                .text(key)
                .and_then(|text| text.strip_prefix("{{")?.strip_suffix("}}"));
            match (
                key.as_str(),
                template.and_then(|text| text.trim().strip_prefix("upstreams")),
            ) {
                ("reverse_proxy", Some(arguments)) => {
                    for word in arguments.split_whitespace() {
                        match word {
                            "http" => {}
                            "https" => http["upstream_tls"] = true.into(),
                            port => http["port"] = port.into(),
                        }
                    }
                }
                ("encode", _) => http["compress"] = true.into(),
                ("tls" | "tls.dns" | "log", _) => {}
                _ => {
                    return unsupported(
                        value,
                        format!(
                            "cannot convert unsupported label `{site}.{key}`; skipping it could bypass access restrictions"
                        ),
                    );
                }
            }
        }
        if directives.text("reverse_proxy").is_some() {
            for address in split(addresses)
                .flat_map(str::split_whitespace)
                .take(ROUTES_MAX + 1)
            {
                let host = address
                    .trim_start_matches("https://")
                    .trim_start_matches("http://");
                routes.push(Route {
                    http: http.clone(),
                    ..Route::new(service, at, Some(host), "/")
                });
            }
        }
    }
    Ok(routes)
}

/// Returns routes among which the most specific one, which the ingress picks, has the highest priority.
fn resolve_priorities(mut routes: Vec<Route>, default_host: Option<&str>) -> Vec<Route> {
    let hosts = BTreeSet::from_iter(
        routes
            .iter()
            .map(|one| one.host.as_deref().or(default_host).map(str::to_owned)),
    );
    routes.sort_by_key(|one| std::cmp::Reverse((one.priority, one.path.len())));
    let mut all = Vec::new();
    for host in hosts {
        let mut kept: Vec<Route> = Vec::new();
        for route in routes
            .iter()
            .filter(|one| one.host.is_none() || one.host == host)
        {
            let route = Route {
                host: host.clone(),
                ..route.clone()
            };
            match kept.iter_mut().find(|one| one.covers(&route)) {
                None => kept.push(route),
                // Equal rules on several entry points become one route.
                Some(same) if route.covers(same) && route.is_stricter_than(same) => *same = route,
                Some(_) => {}
            }
        }
        all.append(&mut kept);
    }
    all
}

impl Service<'_> {
    /// Whether one of these routes leads to the service, or uses it for forward auth.
    pub(super) fn receives_from(&self, sources: &BTreeMap<String, Json>) -> bool {
        sources.values().any(|source| {
            let auth = source["http"]["forward_auth"].as_str().unwrap_or_default();
            source["component"] == *self.component
                || auth.split(':').next() == Some(&self.component)
        })
    }

    /// Prepares the service for a route, and returns the route's name and definition.
    fn label_source(&mut self, route: &Route) -> (String, Json) {
        let mut http = route.http.clone();
        http["path"] = route.path.as_str().into();
        if let Some(host) = &route.host {
            http["host"] = host.as_str().into();
        }
        let port = match http["port"].as_str() {
            Some(port) => port.parse::<u16>().ok(),
            None => self.exposed().min(),
        };
        if let Some(port) = port {
            http["port"] = port.into();
            if self.doc.get("port").is_none() {
                self.set("port", &route.at, port);
            }
        }
        // It would become a template, whose access policy does not cover the paths below it.
        if route.path.contains('{') {
            let text = "path patterns are not supported; define the route under `x-maelstrom.http`";
            self.diagnostics.error(&route.at, text);
        }
        self.set("max_body", &route.at, "unlimited");
        if let Some((name, users)) = http["basic_auth"].as_str().zip(route.users.clone()) {
            self.secrets
                .insert(name.to_owned(), Some(users.into_bytes()));
        }
        let method = route.method().unwrap_or_default();
        let hash =
            hash64(format!("{} {method}{}{}", self.component, http["host"], route.path).as_bytes());
        let name = format!("{:.51}-{:08x}", self.component, hash >> 32);
        let doc = json!({"component": self.component, "http": http});
        if let Ok(Err(errors)) = name.parse().map(|name| Source::parse(&name, &doc)) {
            for error in errors.0 {
                self.diagnostics.error(&route.at, error.to_string());
            }
        }
        (name, doc)
    }
}
