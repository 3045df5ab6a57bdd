//! Gives a preview its own names, and keeps production's local secrets out of it. The node, which
//! cannot tell where a value came from, enforces the rest of the isolation.

use std::collections::{BTreeMap, BTreeSet};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_base::hash::hash64;
use maelstrom_model::Component;
use serde_json::Value as Json;

use super::diagnostics::Diagnostics;
use super::mounts::is_external;
use super::yaml::{Node, Value};
use super::{ComposeFiles, Project};

/// The shell variables that a preview keeps, because they only locate the project.
pub(super) const SHELL_VARIABLES: [&str; 5] = [
    "COMPOSE_FILE",
    "COMPOSE_PROFILES",
    "COMPOSE_PROJECT_NAME",
    "HOME",
    "PWD",
];

/// The identity of a preview.
#[derive(Debug)]
pub struct Preview {
    /// The name of the project that it copies.
    pub project: String,
    pub(super) name: String,
}

/// The variable that provides a secret to a preview.
fn variable_of(secret: &str) -> String {
    secret.to_ascii_uppercase().replace(['-', '.'], "_")
}

impl Preview {
    /// Rewrites the top-level keys that would be shared with production.
    pub(super) fn isolate(top: &mut Node) {
        for key in ["volumes.*", "networks.*"] {
            top.visit(key, &mut |resource| {
                if !is_external(resource) {
                    resource.take("name");
                }
            });
        }

        for (name, secret) in top
            .get_mut("secrets")
            .into_iter()
            .flat_map(Node::entries_mut)
        {
            if let Some(file) = secret.take("file") {
                secret.insert("environment", file.with(Value::Text(variable_of(name))));
            }
        }
    }

    /// Gives the translated project its own hosts, image tags and settings.
    pub(super) fn finish(
        &self,
        files: &ComposeFiles,
        project: &mut Project,
        builds: bool,
        diagnostics: &Diagnostics,
    ) {
        let host = files.host_or_default(project).to_ascii_lowercase();
        self.rename_hosts(project, &host);
        if builds {
            rename_images(&files.name, project);
        }

        for (name, member) in &mut project.spec.components {
            let Ok(Ok(component)) = name
                .parse()
                .map(|name| Component::parse(&name, &member.definition))
            else {
                continue;
            };

            let routes = project
                .spec
                .sources
                .values()
                .filter(|doc| doc["component"] == **name);
            let logins =
                routes.flat_map(|doc| [&doc["http"]["basic_auth"], &doc["http"]["bearer_auth"]]);
            let named = component.cfg.iter().map(|setting| setting.name.as_str());
            for setting in named.chain(logins.filter_map(Json::as_str)) {
                member.secrets.entry(setting.to_owned()).or_default();
            }

            for (setting, value) in member
                .secrets
                .iter_mut()
                .filter(|(_, value)| value.is_none())
            {
                let variable = variable_of(setting);
                match files.variables.get(&variable) {
                    Some(text) if diagnostics.charge(text.len()) => *value = Some(BASE64_STANDARD.encode(text)),
                    Some(_) => return,
                    None => diagnostics.fail(format!("a preview environment does not inherit the setting {setting}; set {variable} in the file passed to `--env-file`")),
                }
            }
        }
    }

    /// Moves all routes to one new domain, so that one wildcard DNS record covers every preview.
    fn rename_hosts(&self, project: &mut Project, host: &str) {
        let host_of = |http: &Json| {
            Some(
                http["host"]
                    .as_str()?
                    .trim_end_matches('.')
                    .to_ascii_lowercase(),
            )
        };
        let hosts: BTreeSet<_> = project
            .spec
            .sources
            .values()
            .filter_map(|doc| host_of(&doc["http"]))
            .collect();

        let shortest = hosts
            .iter()
            .map(|name| name.trim_start_matches("*."))
            .min_by_key(|name| name.len());
        let old = match shortest {
            Some(shortest) if hosts.iter().all(|name| subdomain(name, host).is_none()) => shortest,
            _ => host,
        };
        let new = match &project.spec.host {
            Some(_) => format!("{}.{host}", self.name),
            None if old == host => {
                format!("{}.{}.localhost", self.name, self.project.replace('_', "-"))
            }
            None => format!("{}.{old}", self.name),
        };

        let renamed: BTreeMap<_, _> = hosts
            .iter()
            .map(|name| {
                let start = subdomain(name, old).map_or_else(|| format!("{name}."), str::to_owned);
                (name.clone(), format!("{start}{new}"))
            })
            .collect();
        let rename = |value: &mut Json| {
            let text = value.as_str().unwrap_or_default().to_ascii_lowercase();
            let (scheme, host) = text.split_at(text.rfind('/').map_or(0, |at| at + 1));
            if let Some(host) = renamed.get(host) {
                *value = format!("{scheme}{host}").into();
            }
        };

        for http in project
            .spec
            .sources
            .values_mut()
            .filter_map(|doc| doc.get_mut("http"))
        {
            http["host"] = host_of(http)
                .and_then(|name| renamed.get(&name))
                .unwrap_or(&new)
                .as_str()
                .into();
            http.get_mut("redirect").into_iter().for_each(rename);
            http.get_mut("cors")
                .and_then(Json::as_array_mut)
                .into_iter()
                .flatten()
                .for_each(rename);
        }
    }
}

/// The part of `host` before `domain`, including its dot.
fn subdomain<'a>(host: &'a str, domain: &str) -> Option<&'a str> {
    host.strip_suffix(domain)
        .filter(|start| start.is_empty() || start.ends_with('.'))
}

/// A build must not move a tag that production deploys.
fn rename_images(name: &str, project: &mut Project) {
    for (image, build) in std::mem::take(&mut project.builds) {
        let image = image.trim_end_matches(":latest");
        let tag = format!("{name}:{:016x}", hash64(image.as_bytes()));
        for component in project.spec.components.values_mut() {
            if component.definition["image"]
                .as_str()
                .is_some_and(|used| used.trim_end_matches(":latest") == image)
            {
                component.definition["image"] = tag.as_str().into();
            }
        }
        project.builds.insert(tag, build);
    }
}
