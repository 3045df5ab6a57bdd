//! Remembers the ports that have had a route, because Docker would publish them without its protections.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_model::component::PortMapping;
use serde_json::Value as Json;

use super::hosts::{Hosts, Target};
use super::{ComposeFiles, Project};

/// What the last release says about the ports of one service.
#[derive(Debug, Default)]
pub(super) struct DeployedPorts {
    /// The container ports that have a route, or stay private because they have had one.
    pub(super) routed: BTreeSet<u16>,
    /// The main port, if the service has an event source.
    pub(super) main: Option<u16>,
    pub(super) published: Vec<PortMapping>,
}

impl Hosts {
    /// The ports of the last release, by service name.
    pub(super) fn deployed_ports(&self) -> BTreeMap<String, DeployedPorts> {
        let number = |port: &Json| u16::try_from(port.as_u64()?).ok();

        let mut all = BTreeMap::<String, DeployedPorts>::new();
        for (name, spec) in &self.last_components {
            let ports = all.entry(spec.service.clone()).or_default();
            let published = spec.definition["publish"].as_array().into_iter().flatten();
            let published = published.filter_map(|entry| PortMapping::parse(entry.as_str()?));
            ports.published.extend(published);

            let sources = self.last_sources.values().chain(&self.replaced_routes);
            for source in sources.filter(|source| source["component"] == *name) {
                ports.main = number(&spec.definition["port"]);
                if let Some(route) = guarded_section(source) {
                    ports.routed.extend(number(&route["port"]).or(ports.main));
                }
            }
        }

        for (service, unrouted) in &self.last_unrouted {
            let ports = all.entry(service.clone()).or_default();
            ports.routed.extend(unrouted);
        }

        // A first release that was rolled back has left only its flags.
        for target in self.last_flags.values().flat_map(|it| it.parse::<Target>()) {
            let ports = all.entry(target.service).or_default();
            ports.routed.extend(target.port);
        }
        all
    }
}

impl ComposeFiles {
    /// Carries over the ports of the `deployed` services that are in the file but not in this release,
    /// such as one with 0 replicas.
    pub(super) fn remember_skipped(
        &self,
        deployed: BTreeMap<String, DeployedPorts>,
        project: &mut Project,
    ) {
        let services = self.root.get("services");
        for (name, ports) in deployed {
            let has_ports = services.and_then(|all| all.get(&name)?.get("ports"));
            if has_ports.is_some() && !ports.routed.is_empty() && self.preview.is_none() {
                project.spec.unrouted_ports.insert(name, ports.routed);
            }
        }
    }
}

/// The trigger of a source that stands between a port and its clients. A TCP source without an allowlist
/// is as open as a published port.
fn guarded_section(source: &Json) -> Option<&Json> {
    if let Some(http) = source.get("http") {
        return http["redirect"].is_null().then_some(http);
    }
    let tcp = source.get("tcp")?;
    let has_allowlist = tcp["allow"].as_array().is_some_and(|all| !all.is_empty());
    has_allowlist.then_some(tcp)
}
