//! Simulates the direct services of one project, and the controller that chooses their node.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_deploy::release::{Release, Stage};
use maelstrom_node::binding::{Hosts, NodeChoice, ProjectNode, relocate};
use maelstrom_placement::controller::Scope;
use maelstrom_registry::rows::project_nodes;
use maelstrom_registry::rows::projects::{BeginRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::{DesiredComponent, ProjectState};

use super::simulation::Simulation;
use crate::net::Host;

/// The project's name, which is the prefix of all simulated components.
pub fn project() -> ProjectName {
    "c".parse().expect("a name")
}

impl Simulation {
    /// Gives the project its members, unless this host knows it. The release ends without steps,
    /// because the script puts each member.
    pub fn create_project(&mut self, host: Host) {
        let name = ReleaseOwner::Project(project());
        let mut target = ProjectState::default();
        for index in 0..self.script.mix.components.len() {
            let member = self.next_definition(index);
            if member.locality().is_colocated() {
                let desired = DesiredComponent {
                    doc: member.to_doc(),
                    ..DesiredComponent::default()
                };
                target.components.insert(member.name, desired);
            }
        }

        let now = self.now(host).wall;
        let Some(process) = self.process(host) else {
            return;
        };
        let definitions = &process.definitions;
        if definitions.projects.of(&name).is_some() {
            return;
        }

        let members = target.members();
        let begin = BeginRelease {
            name,
            release: Release {
                stage: Stage::Done,
                ..Release::new(None, now.0, now, process.id)
            },
            base: (None, definitions.project_state(&members, &[])),
            target,
        };
        self.edit(host, begin.into());
    }

    /// One pass of the daemon's `ProjectNodeController`.
    pub fn relocate_project(&mut self, host: Host) {
        let now = self.now(host);
        let Some(process) = self.process(host) else {
            return;
        };

        let all = process.components.all();
        let direct = all
            .values()
            .filter(|(component, _)| component.locality().is_colocated());
        let members: Vec<_> = direct.map(|(component, _)| Arc::clone(component)).collect();
        drop(all);
        let Some(first) = members.first() else {
            return;
        };

        let view = process.node.view();
        let members: Vec<_> = members.iter().map(|component| &**component).collect();
        let old = process.definitions.project_nodes.get(&project()).cloned();
        let answer = old.as_ref().and_then(|old| old.answered(&members, view));

        let name: &ComponentName = &first.name;
        let election = view.election_view(|_| true, now);
        let scope = answer
            .as_ref()
            .map_or_else(|| Scope::owner(name), |_| Scope::EveryNode);
        if process
            .relocations
            .poll(name, &scope, &election, now.mono)
            .is_none()
        {
            return;
        }

        if let Some(new) = answer {
            let has_returned = new.node == process.id;
            self.note(host, || format!("answers {old:?} with {new:?}"));
            if self.edit(host, project_nodes::replace(project(), old, new)) && has_returned {
                self.coverage.note("project returned to its node");
            }
            return;
        }

        let live = process
            .node
            .membership()
            .members()
            .filter(|member| member.state.is_live());
        let live: BTreeSet<_> = live.map(|member| member.peer.node).collect();
        let current = old.as_ref().map(|row| row.node);

        let chosen = relocate(
            &NodeChoice {
                members: &members,
                data: 0,
                hosts: &Hosts::new(),
                status: &view.status(),
                placement: &view.placement(),
            },
            current,
            &live,
        );
        let Some(to) = chosen else {
            return;
        };

        let mut new = ProjectNode::new(to, to.to_string());
        if let Some(old) = &old {
            new = old.moved(new, &members, &view.placement(), now.wall);
        }

        self.note(host, || {
            format!("moves the project from {current:?} to {to}")
        });
        let edit = project_nodes::replace(project(), old, new);
        if self.edit(host, edit) && current.is_some() {
            self.coverage.note("project moved");
        }
    }

    /// Checks that no node still holds events for a move, once the cluster has settled.
    pub fn check_holds(&self) -> Result<(), String> {
        let mut held = Vec::new();
        for (host, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else {
                continue;
            };
            process.endpoint_sets.for_each(|endpoints| {
                if endpoints.is_held() {
                    held.push(format!("{} on host {host}", endpoints.component));
                }
            });
        }

        if !held.is_empty() {
            return Err(format!("events are still held for {}", held.join(", ")));
        }
        Ok(())
    }

    /// Checks that every node which has lost the project has answered, because it may yet take it back.
    pub fn check_answers(&self) -> Result<(), String> {
        for (host, machine) in self.machines.iter().enumerate() {
            let Some(process) = &machine.process else {
                continue;
            };
            let all = process.components.all();
            let has_members = all.values().any(|(it, _)| it.locality().is_colocated());
            let row = process.definitions.project_nodes.get(&project());
            if has_members && row.is_some_and(|it| it.awaits(process.id)) {
                return Err(format!("host {host} has not answered the project's move"));
            }
        }
        Ok(())
    }

    /// Checks that the direct services and the members that sleep run on one host, once the cluster has settled.
    pub fn check_project(&self) -> Result<(), String> {
        let is_direct = |name| {
            self.profile(name)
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

        let home = self.home_before_split();
        if let Some(home) = home.filter(|home| self.project_host(0) != *home) {
            return Err(format!("a split has taken the project from host {home}"));
        }
        Ok(())
    }
}
