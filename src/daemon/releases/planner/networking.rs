//! Describes published ports, and rejects known port conflicts before a stop-first update takes a
//! component down. Docker detects conflicts with other programs when the instance starts.

use maelstrom_admin::api::{ApiError, PlannedAction, ProjectPlan};
use maelstrom_base::id::NodeId;
use maelstrom_base::text::Join;
use maelstrom_deploy::plan::Operation;
use maelstrom_model::address::CALL_PORT;
use maelstrom_model::component::PortMapping;
use maelstrom_model::source::Trigger;
use maelstrom_model::{Component, Source};
use maelstrom_placement::scheduler::needs;
use maelstrom_registry::rows::releases::ProjectState;

use super::ReleasePlanner;

impl ReleasePlanner<'_> {
    /// Checks the ports of a release's bound `components`, and adds new ones to its plan.
    pub(crate) fn plan_ports(
        &self,
        plan: &mut ProjectPlan,
        target: &ProjectState,
        components: &[Component],
    ) -> Result<(), ApiError> {
        let removals = plan
            .changes
            .iter()
            .filter(|it| it.action == PlannedAction::Remove);
        let removed_sources: Vec<_> = removals
            .filter(|change| change.kind == "source")
            .map(|change| change.name.clone())
            .collect();

        for change in plan
            .changes
            .iter_mut()
            .filter(|change| change.kind == "component")
        {
            let has_new_ports = change.action == PlannedAction::Create
                || change
                    .fields
                    .iter()
                    .any(|field| field.starts_with("publish"));
            let mut all = components.iter();
            let Some(component) = all.find(|component| component.name.as_str() == change.name)
            else {
                continue;
            };
            self.check_published_ports(component, components, target, &removed_sources)?;
            if let Some(text) = describe_ports(component)
                && has_new_ports
            {
                change.effect = format!("{}; {text}", change.effect);
            }
        }

        for (name, doc) in &target.sources {
            let Ok(source) = Source::parse(name, doc) else {
                continue;
            };
            if let Some(port) = source.tcp_port() {
                let definitions = self.catalog.read();
                // A release writes its sources after its components.
                let kept = definitions
                    .publishers()
                    .filter(|other| !target.components.contains_key(&other.name));
                let publisher = kept.chain(components).find(|other| {
                    other
                        .workload
                        .published_ports()
                        .iter()
                        .any(|mapping| mapping.uses_tcp_port(port))
                });
                if let Some(publisher) = publisher {
                    let message = format!(
                        "event source {name}: port conflict: component {} publishes port {port}",
                        publisher.name
                    );
                    return Err(ApiError::conflict(message)
                        .hint("free up the port, or set a different port in `tcp.listen`"));
                }
            }

            if let Trigger::Tcp(tcp) = &source.trigger
                && let Some(component) = components
                    .iter()
                    .find(|component| component.name == source.component)
                && let Some(warning) = tcp.warning(component)
                // The question for consent has said so.
                && (tcp.is_local_only(component) || !target.optional_sources.contains(name.as_str()))
            {
                plan.warnings.push(format!("{name}: {warning}"));
            }
        }
        Ok(())
    }

    /// Fails if a published port of a bound component is taken. `coming` are the components of `target`.
    fn check_published_ports(
        &self,
        component: &Component,
        coming: &[Component],
        target: &ProjectState,
        removed_sources: &[String],
    ) -> Result<(), ApiError> {
        for mapping in component.workload.published_ports() {
            let listener = self.listener_on(component, mapping);
            let is_ingress = listener.is_some();
            if let Some(owner) = listener
                .or_else(|| self.source_on(mapping, removed_sources))
                .or_else(|| self.port_owner(component, mapping, coming, target))
            {
                let name = &component.name;
                let port = mapping.host_port;
                let message =
                    format!("component {name}: published port {port} is already used by {owner}");
                // A route would serve clients that the port's address keeps out.
                let is_public = mapping
                    .address
                    .is_none_or(|address| address.is_unspecified());
                let hint = if is_ingress && is_public {
                    format!(
                        "publish a different port, or serve this one through the ingress: add `--host HOST`, or \
                         `x-maelstrom: {{http: {{host: HOST, port: {}}}}}` (with `upstream_tls: true` for an HTTPS port)",
                        mapping.container_port
                    )
                } else {
                    "free up the port, publish a different port, or select another node with the constraint `node=NAME`".to_owned()
                };
                return Err(ApiError::conflict(message).hint(hint));
            }
        }
        Ok(())
    }

    /// Names a listener of the daemon that has this port on a node where the component may run.
    fn listener_on(&self, component: &Component, mapping: &PortMapping) -> Option<String> {
        let placement = self.view.placement();
        let status = self.view.status();
        let (_, info) = status.nodes.iter().find(|(node, info)| {
            let mut ports = info.ports.iter().copied().chain([CALL_PORT]);
            ports.any(|port| mapping.uses_tcp_port(port))
                && !placement.violates_constraints(**node, &needs(component))
        })?;
        Some(format!("a listener of node {}", info.name))
    }

    /// Names a TCP source that has this port, and keeps it.
    fn source_on(&self, mapping: &PortMapping, removed: &[String]) -> Option<String> {
        let sources = self.catalog.read().sources.tcp();
        let name = sources.get(&mapping.host_port.get())?.name.to_string();
        (!mapping.is_udp && !removed.contains(&name)).then(|| format!("event source {name}"))
    }

    fn port_owner(
        &self,
        component: &Component,
        mapping: &PortMapping,
        coming: &[Component],
        target: &ProjectState,
    ) -> Option<String> {
        let placement = self.view.placement();
        let may_run = |candidate: &Component, node: NodeId| {
            !placement.violates_constraints(node, &needs(candidate))
        };
        let mut nodes: Vec<_> = self.view.status().nodes.keys().copied().collect();
        nodes.retain(|node| may_run(component, *node));

        let definitions = self.catalog.read();
        // The plan stops a service before another takes its port.
        let stays = |other: &&Component| {
            let mut stopped = target.plan.forward.components(Operation::Stop);
            !stopped.any(|name| *name == other.name)
        };
        let other = definitions
            .publishers()
            .filter(stays)
            .chain(coming)
            .find(|other| {
                let mut theirs = other.workload.published_ports().iter();
                other.name != component.name
                    && theirs.any(|published| published.conflicts_with(mapping))
                    && nodes.iter().any(|node| may_run(other, *node))
            })?;
        Some(format!("component {}", other.name))
    }
}

/// Describes the published ports of a bound component, if it has any.
pub(crate) fn describe_ports(component: &Component) -> Option<String> {
    let mappings = component.workload.published_ports();
    let mut addresses = mappings.iter().map(|mapping| mapping.address);
    let is_loopback = addresses.all(|address| address.is_some_and(|it| it.is_loopback()));

    let place = match &component.home {
        Some(binding) if component.locality().is_direct() && is_loopback => {
            format!("pins its project to node {}", binding.name)
        }
        Some(binding) if component.locality().is_direct() => format!(
            "is open to other machines and projects on node {}, pins its project there",
            binding.name
        ),
        Some(binding) => format!("is pinned to node {}", binding.name),
        None => "is limited to one instance per node".to_owned(),
    };
    let ports = mappings.iter().join(", ");
    (!mappings.is_empty())
        .then(|| format!("publishes {ports}, so the component {place} and uses stop-first updates"))
}
