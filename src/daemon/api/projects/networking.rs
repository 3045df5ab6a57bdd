//! Adapts a project's ports and names to the nodes' listeners and to the caller's permissions,
//! which the client does not know.

use serde_json::{Value, json};

use crate::admin::api::{ApiError, ProjectSpec};
use crate::daemon::api::ApiContext;
use crate::model::Component;
use crate::model::component::PortMapping;
use crate::placement::scheduler::needs;
use crate::registry::access::Principal;
use crate::registry::rows::authors::Input;
use crate::registry::rows::releases::ProjectSnapshot;

impl ApiContext {
    /// If the ingress has port 80, gives a project's own reverse proxy a catch-all route instead of
    /// that port. Returns warnings.
    pub(super) fn share_http_port(&self, spec: &mut ProjectSpec) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, one) in &mut spec.components {
            let Ok(Ok(component)) = name
                .parse()
                .map(|name| Component::parse(&name, &one.definition))
            else {
                continue;
            };
            let mappings = component.workload.published_ports();
            let is_public = |mapping: &PortMapping, port| {
                mapping.uses_tcp_port(port) && mapping.address.is_none_or(|ip| ip.is_unspecified())
            };
            let [Some(http), Some(_)] =
                [80, 443].map(|port| mappings.iter().find(|one| is_public(one, port)))
            else {
                continue;
            };
            let (placement, needs) = (self.view.placement(), needs(&component));
            let is_taken = self.view.status().nodes.iter().any(|(node, info)| {
                info.ports.contains(&80) && !placement.violates_constraints(*node, &needs)
            });
            // A catch-all route would bypass the access policies of the component's own routes.
            let has_route = spec
                .sources
                .values()
                .any(|source| source["component"] == **name && source["http"].is_object());
            if !is_taken || has_route || spec.sources.contains_key(name) {
                continue;
            }
            let kept = mappings.iter().filter(|one| !is_public(one, 80));
            one.definition["publish"] = Value::from_iter(kept.map(ToString::to_string));
            let route =
                json!({"component": name, "http": {"path": "/", "port": http.container_port}});
            spec.sources.insert(name.clone(), route);
            warnings.push(format!(
                "{name}: the ingress listens on port 80 and forwards requests that match no route to this component, with the client's address in X-Forwarded-For"
            ));
        }
        warnings
    }

    /// A new service changes the names of all others, but a token may not change a privileged
    /// component, which therefore keeps its names. Returns warnings about names that are not shared.
    pub(super) fn restrict_names(
        &self,
        target: &mut ProjectSnapshot,
    ) -> Result<Vec<String>, ApiError> {
        let mut warnings = Vec::new();
        let principal = self.principal()?;
        let definitions = self.catalog.read();
        for (name, wanted) in &mut target.components {
            let Ok(new) = definitions.wanted(name, wanted) else {
                continue;
            };
            let Principal::Token(token) = &principal else {
                if let Some(author) = definitions.authors.of(&Input::Definition(name.clone())) {
                    for network in author.restricted_networks(&definitions, &new) {
                        warnings.push(format!("{name} was deployed with a non-admin token; updating {name} as an admin exposes its DNS names on network {network} to components outside the scope of token {}", author.name));
                    }
                }
                continue;
            };
            for network in token.restricted_networks(&definitions, &new) {
                warnings.push(format!(
                    "service discovery for {name} on network {network} is limited to components within the API token's scope until an admin updates {name}"
                ));
            }
            if let Some(old) = definitions.component(name).map(|entry| &entry.value)
                && old.privilege().is_some()
                && old.peers != new.peers
                && let Some(doc) = wanted.doc.as_object_mut()
            {
                let old = old.to_doc();
                for field in ["peers", "uses", "expose"] {
                    doc.remove(field);
                    doc.extend(
                        old.get(field)
                            .map(|value| (field.to_owned(), value.clone())),
                    );
                }
                warnings.push(format!("{name} is privileged, so this non-admin token may not update it; {name} cannot resolve the DNS names of new services until an admin applies the project"));
            }
        }
        Ok(warnings)
    }
}
