//! Gathers the facts for [`maelstrom_deploy::release::routes`], and builds the edits of event sources.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::WritePrecondition;
use maelstrom_deploy::release::Project;
use maelstrom_deploy::release::routes::{self, Move, Replacement, Standing};
use maelstrom_model::component::Kind;
use maelstrom_model::instance::InstanceState;
use maelstrom_model::{Component, Source};
use maelstrom_registry::edit::{Edit, EditError};
use maelstrom_registry::rows::releases::{DesiredComponent, dropped_sources};
use maelstrom_registry::rows::{revisions, sources};

use super::Pass;
use crate::releases::status::Service;

impl Pass<'_> {
    fn stored_sources(&self) -> Vec<Source> {
        let definitions = self.agent.context.catalog.read();
        let names = self.observed.project.members.sources.iter();
        let found = names.filter_map(|name| definitions.sources.get(name));
        found.map(|entry| Source::clone(&entry.value)).collect()
    }

    fn wanted_sources(&self) -> Result<Vec<Source>, EditError> {
        let definitions = self.agent.context.catalog.read();
        let reverted = self.is_going_back.then_some(self.target);
        let wanted = definitions.wanted_sources(&self.observed.name, self.content, reverted);
        wanted.map_err(EditError::Invalid)
    }

    /// The project's sources before the release, now, and after it.
    pub(super) fn sources(&self) -> [Vec<Source>; 3] {
        let [before, wanted] = [self.before, self.target].map(|it| it.parsed_sources().collect());
        [before, self.stored_sources(), wanted]
    }

    /// The URLs that move to a service. A rollback checks none, because it has nothing to go back to.
    pub(super) fn moves(&self, sources: &[Vec<Source>; 3], name: &ComponentName) -> Vec<Move> {
        let service = Service::find(&self.agent.context, name).filter(|_| !self.is_going_back);
        let sources = sources.each_ref().map(Vec::as_slice);
        let moves = service.map(|it| routes::moves(sources, &it.component, &it.fingerprint));
        moves.unwrap_or_default()
    }

    /// The fingerprints of the instances that take events, or will, but are not of the current definition.
    pub(super) fn outdated_versions(&self, name: &ComponentName) -> BTreeSet<String> {
        let context = &self.agent.context;
        let current = Service::find(context, name).map(|it| it.fingerprint);
        let status = context.view.status();
        let live = status.instance_reports(name).filter(|it| {
            !matches!(it.state, InstanceState::Draining | InstanceState::Stopping)
                && Some(it.fingerprint) != current.as_deref()
        });
        live.map(|it| it.fingerprint.to_owned()).collect()
    }

    /// Removes the sources that cannot exist beside a new definition.
    pub(super) async fn remove_displaced_sources(&self, new: &Component) -> Result<(), EditError> {
        let published = new.workload.published_ports();
        let is_published = |port| published.iter().any(|it| it.uses_tcp_port(port));

        for source in self.stored_sources() {
            let is_own = source.component == new.name;
            if (is_own && new.kind == Kind::Worker) || source.tcp_port().is_some_and(is_published) {
                self.edit(sources::remove(source.name, WritePrecondition::Any))
                    .await?;
            }
        }
        Ok(())
    }

    /// The sources to write together with a new definition. If that replaces no instance, its routes move
    /// later, once their ports have been checked.
    pub(super) fn following_routes(
        &self,
        new: &Component,
        wanted: &DesiredComponent,
    ) -> Result<Vec<Source>, EditError> {
        let context = &self.agent.context;
        let stored = self.stored_sources();
        let is_routed = stored.iter().any(|it| it.component == new.name);
        let Some(old) = Service::find(context, &new.name).filter(|_| is_routed) else {
            return Ok(Vec::new());
        };

        let members = &self.observed.project.members;
        let definitions = context.catalog.read();
        let is_replaced = definitions.fingerprint_after(new, wanted.restarted) != old.fingerprint
            || definitions.member_settings(&new.name, members) != wanted.settings;
        drop(definitions);
        if !is_replaced {
            return Ok(Vec::new());
        }

        let mut versions = self.outdated_versions(&new.name);
        versions.insert(old.fingerprint);
        let is_stopped = self.observed.project.release.stopped.contains(&new.name);
        let change = Replacement {
            old: &old.component,
            new,
            versions,
            // A rollback checks no port, and its routes have worked before.
            stops_first: (new.stops_first() || is_stopped) && !self.is_going_back,
        };
        Ok(routes::follow(&stored, &self.wanted_sources()?, &change))
    }

    /// The edit that reconciles the project's event sources to `content`, as far as its services allow.
    /// `open_ports` are those of the services that are not ready.
    pub(super) fn source_edit(
        &self,
        unproven: Vec<&Move>,
        open_ports: &BTreeMap<ComponentName, BTreeSet<u16>>,
    ) -> Result<Edit, EditError> {
        let Project {
            release, members, ..
        } = &*self.observed.project;
        let mut standing = Standing {
            stopped: release.stopped.iter().collect(),
            unproven,
            is_going_back: self.is_going_back,
            ..Standing::default()
        };

        for (name, wanted) in &self.content.components {
            standing.planned.insert(name);
            standing.outdated.insert(name, self.outdated_versions(name));

            let definitions = self.agent.context.catalog.read();
            if definitions.differs(name, wanted, members, self.is_undo()) {
                standing.behind.insert(name);
            }
            let must_work = release.put.contains(name) && !release.tolerated.contains_key(name);
            let revision = revisions::current_revision(&definitions, name);
            standing.has_failure |= must_work && revision.is_some_and(|it| it.has_failed());
        }

        let [before, stored, _] = self.sources();
        let mut wanted = self.wanted_sources()?;
        for (name, open) in open_ports {
            let old = self.before.definitions().find(|it| it.name == *name);
            if let Some((old, new)) = old.zip(Service::find(&self.agent.context, name)) {
                routes::fall_back(&mut wanted, &before, [&old, &new.component], open);
            }
        }

        let replaceable = stored.iter().filter(|old| !standing.keeps(old));
        let dropped = dropped_sources(replaceable, self.content).map(|it| it.name.clone());
        let due = standing.due(&stored, wanted);
        Ok(sources::apply(due, dropped.collect()))
    }
}
