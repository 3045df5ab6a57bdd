//! Asks before a route of the ingress bypasses the login or allowlist that a service's labels configure
//! in Traefik or Caddy.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_model::Source;
use maelstrom_model::source::{Http, Trigger};
use serde_json::Value as Json;

use super::Project;
use super::permissions::{Permission, PermissionKind};
use super::service::Service;
use super::yaml::Node;

/// The types of Traefik middleware that can deny a request.
const TRAEFIK_GUARDS: [&str; 7] = [
    "basicauth",
    "chain",
    "digestauth",
    "forwardauth",
    "ipallowlist",
    "ipwhitelist",
    "plugin",
];

/// The Caddy directives that ask for a login.
const CADDY_GUARDS: [&str; 4] = ["authorize", "basic_auth", "basicauth", "forward_auth"];

/// The components whose labels may restrict access.
pub(super) fn guarded(services: &[Service<'_>]) -> Vec<String> {
    let labels: Vec<_> = services.iter().map(labels).collect();
    let harmless = harmless_middlewares(labels.iter().flatten());

    let all = services.iter().zip(&labels);
    all.filter(|(_, labels)| labels.iter().any(|label| is_guard(label, &harmless)))
        .map(|(service, _)| service.component.clone())
        .collect()
}

/// Requests consent to each hostname that newly leads to a guarded component without any protection.
pub(super) fn request_open_routes(project: &mut Project, last_sources: &BTreeMap<String, Json>) {
    for component in &project.guarded {
        let deployed = open_hosts(last_sources, component);
        for host in open_hosts(&project.spec.sources, component).difference(&deployed) {
            project.permissions.insert(Permission {
                component: component.clone(),
                kind: PermissionKind::OpenRoutes,
                value: host.clone(),
            });
        }
    }
}

/// The labels of a service, in lower case.
fn labels(service: &Service<'_>) -> Vec<(String, String)> {
    let pairs = ["labels", "deploy.labels"].map(|key| service.node.pairs_at(key));
    let lower = |(name, value): (String, Node)| {
        let value = value.text().unwrap_or_default();
        (name.to_ascii_lowercase(), value.to_ascii_lowercase())
    };
    pairs.into_iter().flatten().map(lower).collect()
}

/// The middlewares that the project defines itself, and that deny nothing. Any other may be a login.
fn harmless_middlewares<'a>(
    labels: impl Iterator<Item = &'a (String, String)>,
) -> BTreeSet<&'a str> {
    let harmless = labels.filter_map(|(label, _)| {
        let mut parts = label.strip_prefix("traefik.http.middlewares.")?.split('.');
        let (name, kind) = (parts.next()?, parts.next()?);
        (!TRAEFIK_GUARDS.contains(&kind)).then_some(name)
    });
    harmless.collect()
}

fn is_guard((name, value): &(String, String), harmless: &BTreeSet<&str>) -> bool {
    if name.starts_with("traefik.http.routers.") && name.ends_with(".middlewares") {
        let mut used = value.split(',').map(str::trim).filter(|it| !it.is_empty());
        return used.any(|it| !harmless.contains(it.trim_end_matches("@docker")));
    }
    name.starts_with("caddy") && CADDY_GUARDS.iter().any(|guard| name.contains(guard))
}

/// The public hostnames at which no route of `component` restricts access.
fn open_hosts(sources: &BTreeMap<String, Json>, component: &str) -> BTreeSet<String> {
    let route =
        |(name, doc): (&String, &Json)| match Source::parse(&name.parse().ok()?, doc).ok()?.trigger
        {
            Trigger::Http(http) if http.options.redirect.is_none() => Some(http),
            Trigger::Http(_) | Trigger::Tcp(_) | Trigger::Cron(_) | Trigger::Sqs(_) => None,
        };
    let own = sources
        .iter()
        .filter(|(_, doc)| doc["component"] == component);
    let (protected, open): (Vec<Http>, _) = own
        .filter_map(route)
        .partition(|http| http.guards.restricts_access());

    open.into_iter()
        .filter(|http| protected.iter().all(|other| other.host != http.host))
        .map(|http| http.host.unwrap_or_else(|| "*".to_owned()))
        .filter(|host| host.rsplit('.').next() != Some("localhost"))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{ComposeFiles, Diagnostics, Options};

    /// The hostnames that need consent, and the sources, of the deploy that follows `last_sources`.
    fn deploy(
        labels: &[&str],
        http: &Json,
        last_sources: BTreeMap<String, Json>,
    ) -> (Vec<String>, BTreeMap<String, Json>) {
        let web = json!({"image": "web", "expose": [80], "labels": labels, "x-maelstrom": {"http": http}});
        let proxy = json!({"image": "proxy", "labels": [
            "traefik.http.middlewares.Gzip.compress=true",
            "traefik.http.middlewares.login.basicAuth.usersFile=/users",
        ]});
        let dir = tempfile::tempdir().expect("a directory");
        let options = Options {
            generated: Some(json!({"services": {"web": web, "proxy": proxy}}).to_string()),
            name: Some("p".to_owned()),
            working_dir: dir.path().to_owned(),
            ..Options::default()
        };

        let diagnostics = Diagnostics::default();
        let mut files = ComposeFiles::open(&options, &diagnostics).expect("a valid file");
        files.hosts.last_sources = last_sources;
        let project = files.translate(true, &diagnostics).expect("a project");
        let hosts = project.permissions.into_iter().map(|it| it.value);
        (hosts.collect(), project.spec.sources)
    }

    const LOGIN: &str = "traefik.http.routers.web.middlewares=gzip, login";

    #[test]
    fn a_route_past_a_login_in_the_labels_needs_consent() {
        let cases = [
            (LOGIN, true),
            ("traefik.http.routers.web.middlewares=authelia@file", true),
            ("caddy_0.basicauth.ann=hash", true),
            ("traefik.http.routers.web.middlewares=Gzip@docker", false),
            ("traefik.http.routers.web.middlewares=", false),
            ("caddy.reverse_proxy=web:80", false),
        ];
        for (label, asks) in cases {
            let (hosts, _) = deploy(&[label], &json!({"host": "a.test"}), BTreeMap::new());
            assert_eq!(hosts == ["a.test"], asks, "{label}");
        }
    }

    #[test]
    fn only_a_hostname_that_becomes_open_needs_consent() {
        let open = json!({"host": "a.test"});
        let protected = json!({"host": "a.test", "allow": ["192.0.2.0/24"]});
        let asked = |http, last| deploy(&[LOGIN], http, last).0;
        let sources = |http| deploy(&[LOGIN], http, BTreeMap::new()).1;

        let local = json!({"host": "a.localhost"});
        assert!(asked(&local, BTreeMap::new()).is_empty());
        assert!(asked(&protected, BTreeMap::new()).is_empty());
        assert!(asked(&open, sources(&open)).is_empty());
        assert_eq!(asked(&open, sources(&protected)), ["a.test"]);
    }
}
