//! Remembers the ports that have had a route, because Docker would publish them without its protections.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_model::Source;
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

        let parse = |(name, doc): (&String, _)| Source::parse_stored(&name.parse().ok()?, doc).ok();
        let sources: Vec<_> = self.last_sources.iter().filter_map(parse).collect();

        let mut all = BTreeMap::<String, DeployedPorts>::new();
        for (name, spec) in &self.last_components {
            let ports = all.entry(spec.service.clone()).or_default();
            let published = spec.definition["publish"].as_array().into_iter().flatten();
            let published = published.filter_map(|entry| PortMapping::parse(entry.as_str()?));
            ports.published.extend(published);

            for source in sources.iter().filter(|it| it.component.as_str() == name) {
                ports.main = number(&spec.definition["port"]);
                ports.routed.extend(source.shielded_port(ports.main));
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
