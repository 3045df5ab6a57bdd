//! Simulates the direct services of one project, and the controller that chooses their node.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::{Key, Kind};
use maelstrom_node::binding::relocate;
use maelstrom_placement::controller::Scope;
use serde_json::json;

use super::faults::row;
use super::simulation::Simulation;
use crate::net::Host;

/// The project's name, which is the prefix of all simulated components.
pub const PROJECT: &str = "c";

impl Simulation {
    /// One pass of the daemon's `ProjectNodeController`.
    pub fn relocate_project(&mut self, host: Host) {
        let now = self.now(host);
        let Some(process) = self.process(host) else {
            return;
        };
        let all = process.components.all();
        let direct = all
            .values()
            .filter(|(component, _)| component.home_project().is_some());
        let members: Vec<_> = direct.map(|(component, _)| Arc::clone(component)).collect();
        drop(all);
        let Some(first) = members.first() else {
            return;
        };
        let view = process.node.view();
        let name: &ComponentName = &first.name;
        let election = view.election_view(|_| true, now);
        let scope = Scope::owner(name);
        if process
            .relocations
            .poll(name, &scope, &election, now.mono)
            .is_none()
        {
            return;
        }
        let live = process
            .node
            .membership()
            .members()
            .filter(|member| member.state.is_live());
        let live: BTreeSet<_> = live.map(|member| member.peer.node).collect();
        let current = process.project_node.as_ref().map(|binding| binding.node);
        let members: Vec<_> = members.iter().map(|component| &**component).collect();
        let Some(to) = relocate(&members, current, &view.placement(), &live, &[]) else {
            return;
        };
        self.note(host, || {
            format!("moves the project from {current:?} to {to}")
        });
        let key = Key::new(Kind::PROJECT_NODE, PROJECT).expect("a name");
        let binding = row(&json!({"node": to, "name": ""}));
        if self.write(host, vec![(key, Some(binding))]) && current.is_some() {
            self.coverage.note("project moved");
        }
    }

    /// Checks that the direct services and the members that sleep run on one host, once the cluster has settled.
    pub fn check_project(&self) -> Result<(), String> {
        let is_direct = |name| {
            self.shape(name)
                .is_some_and(|profile| profile.direct || profile.sleep_tier.is_some())
        };
        let mut hosts: Vec<_> = (0..self.machines.len()).collect();
        hosts.retain(|host| {
            let mut instances = self.machines[*host].instances.values();
            instances.any(|instance| is_direct(&instance.component))
        });
        if hosts.len() > 1 {
            return Err(format!("the direct services run on hosts {hosts:?}"));
        }
        Ok(())
    }
}
