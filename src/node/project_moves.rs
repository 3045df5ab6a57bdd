//! Stops and starts a project as one, while its volumes move or are restored in place.
//!
//! Every node holds the events that it receives for the project, from the moment at which it learns of
//! the copy until the services are ready again. The project's node lets the events in flight end, and
//! then stops the services in the order of sleep. They start in order by themselves.
//!
//! None of this protects data: the copy waits for the instances, and they check their access.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::Activation;
use maelstrom_activation::endpoints::EndpointSet;
use maelstrom_base::id::{ComponentName, NodeId, ProjectName};
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_model::volume_move::{Stage, VolumeAccess};

use super::Node;
use super::sleep::{SleepPhase, is_awaited};
use super::status::StatusView;

/// Time for the other nodes to learn of a move, and to finish the requests that they have let through.
const QUIET_TIME_MIN: Duration = Duration::from_secs(1);

/// Time after which the services stop although they still handle requests.
const QUIET_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct ProjectMove {
    began: Mono,
    /// When the copy completed or failed.
    ended: Option<Mono>,
    /// The project's components other than jobs, which wait for their dependencies anyway.
    held: Vec<Arc<EndpointSet>>,
    /// The services that worked when the move began. One that was broken must not prolong the hold.
    awaited: BTreeSet<ComponentName>,
    /// The components that run on the project's node, with what the move allows each on this node.
    access: BTreeMap<ComponentName, VolumeAccess>,
}

impl Node {
    /// Begins to follow the move of a component's project, if there is one.
    pub(super) fn watch_move(&mut self, component: &Component, now: Mono) {
        let Some(project) = component.locality().project() else {
            return;
        };
        if !self.moves.contains_key(project) && self.copy_source(component).is_some() {
            let state = self.begin_move(project, now);
            self.moves.insert(project.clone(), state);
        }

        if let Some(state) = self.moves.get_mut(project) {
            let access = state.access.entry(component.name.clone());
            access.or_insert(VolumeAccess::Open);
        }
    }

    /// Whether a component may run on this node, by its own volumes and by those of its project.
    pub(super) fn access(&self, component: &Component) -> VolumeAccess {
        if component.overrides.is_placement_unknown && self.has_other_owner(component) {
            return VolumeAccess::Stale;
        }

        let own = component.access(self.me);
        let project = component.locality().project();
        let ordered = project.and_then(|it| self.moves.get(it)?.access.get(&component.name));

        match (own, ordered) {
            (VolumeAccess::Paused, Some(VolumeAccess::Open)) => VolumeAccess::Pausing,
            (VolumeAccess::Stale | VolumeAccess::Pausing, _) | (_, None) => own,
            (_, Some(ordered)) => *ordered,
        }
    }

    /// Whether a peer runs a component that only one node may run.
    fn has_other_owner(&self, component: &Component) -> bool {
        let is_bound = component.locality().is_colocated() || component.has_pinned_volume();
        let status = self.view.status();
        is_bound
            && status
                .instance_reports(&component.name)
                .any(|it| it.node != self.me)
    }

    /// Advances all moves. Returns whether a component's access has changed.
    pub(super) fn run_moves(&mut self, now: Now) -> bool {
        let mut changed = Vec::new();
        for (project, mut state) in std::mem::take(&mut self.moves) {
            let members: Vec<_> = state
                .access
                .keys()
                .filter_map(|name| self.instances.get(name))
                .collect();
            let source = members
                .iter()
                .find_map(|member| self.copy_source(member.component()));
            state.ended = source.is_none().then(|| state.ended.unwrap_or(now.mono));

            let access = self.order_access(&members, source, now.mono.since(state.began));
            for (name, access) in access {
                if state.access.insert(name.clone(), access) != Some(access) {
                    changed.push(name);
                }
            }

            // Each access is applied before the move is forgotten, so that queued events are forwarded.
            if changed.is_empty() && state.is_over(&members, &self.view.status(), now.mono) {
                for endpoints in &state.held {
                    endpoints.set_held(false);
                }
                changed.extend(state.access.into_keys());
            } else {
                self.moves.insert(project, state);
            }
        }

        for name in &changed {
            self.define(name, now);
        }
        !changed.is_empty()
    }

    /// The node that is copying or replacing a volume of the component. A dead one holds up nothing.
    fn copy_source(&self, component: &Component) -> Option<NodeId> {
        let mut moves = component.moves.iter();
        let source = moves.find(|it| it.stage == Stage::Copying)?.from;
        let is_alive = self.view.status().nodes.contains_key(&source);
        is_alive.then_some(source)
    }

    fn begin_move(&self, project: &ProjectName, now: Mono) -> ProjectMove {
        let mut state = ProjectMove {
            began: now,
            ended: None,
            held: Vec::new(),
            awaited: BTreeSet::new(),
            access: BTreeMap::new(),
        };

        for member in self.definitions.members(project) {
            let name = &member.name;
            if member.kind != Kind::Job {
                let endpoints = self.instances.endpoint_sets().get(name);
                endpoints.set_held(true);
                state.held.push(endpoints);
            }
            if member.locality().is_colocated() {
                state.access.insert(name.clone(), VolumeAccess::Open);
            }

            let status = self.view.status();
            if status.is_asleep(&member) || status.is_serving(name) {
                state.awaited.insert(name.clone());
            }
        }
        state
    }

    /// The access of each member, `elapsed` after `source` has begun to copy.
    fn order_access(
        &self,
        members: &[&Activation],
        source: Option<NodeId>,
        elapsed: Duration,
    ) -> BTreeMap<ComponentName, VolumeAccess> {
        let mut all = BTreeMap::new();
        let mut stopping = Vec::new();
        for member in members {
            let component = member.component();
            let own = component.access(self.me);
            let home = component.home.as_ref().map(|binding| binding.node);

            let access = match own {
                VolumeAccess::Paused => own,
                // A job runs to its end, unless it mounts a volume.
                _ if component.kind == Kind::Job => own,
                _ if home.is_some_and(|node| node != self.me) => VolumeAccess::Stale,
                _ if source == Some(self.me) => VolumeAccess::Paused,
                VolumeAccess::Open | VolumeAccess::Pausing | VolumeAccess::Stale => own,
            };
            if access == VolumeAccess::Paused && member.instance_count() > 0 {
                stopping.push(component.name.clone());
            }
            all.insert(component.name.clone(), access);
        }

        // Many files have no `depends_on`, so the order alone does not protect a request.
        let mut instances = members.iter().flat_map(|member| member.instances());
        let is_busy = elapsed < QUIET_TIME_MAX && instances.any(|it| it.in_flight > 0);
        let is_quiet = elapsed >= QUIET_TIME_MIN && !is_busy;
        for (name, clients) in self.definitions.stop_order(&stopping) {
            if !is_quiet || !clients.is_empty() {
                all.insert(name, VolumeAccess::Pausing);
            }
        }
        all
    }
}

impl ProjectMove {
    /// Whether the copy has ended, and each awaited service is ready or will not be.
    fn is_over(&self, members: &[&Activation], status: &StatusView, now: Mono) -> bool {
        let Some(elapsed) = self.ended.map(|ended| now.since(ended)) else {
            return false;
        };

        let is_coming = |service: &Component| {
            let mut homes = service.home.iter();
            let is_home_alive = homes.all(|home| status.nodes.contains_key(&home.node));
            // The project's gate takes over: it needs an event to wake, and holds that itself.
            let sleep = status.sleep_status(service);
            let is_asleep = sleep.is_some_and(|it| it.phase != SleepPhase::Awake);

            is_home_alive
                && !is_asleep
                && elapsed < service.start_timeout
                && is_awaited(status.start_state(service, now), elapsed)
        };
        !members.iter().any(|member| {
            let service = member.component();
            self.awaited.contains(&service.name) && member.awake_count() > 0 && is_coming(service)
        })
    }
}
