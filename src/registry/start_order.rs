//! The order in which a project's services start: in a release, at a wake and after a reboot.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_deploy::plan::{Condition, Dependency, Operation};
use maelstrom_deploy::release::Stage;
use maelstrom_model::component::Kind;

use crate::rows::Definitions;
use crate::rows::releases::ReleaseSide;
use crate::stop_order::reachable;

impl Definitions {
    /// The `depends_on` of a component in the file that its project runs, or is changing to.
    fn dependencies(&self, name: &ComponentName) -> Option<&BTreeMap<ComponentName, Dependency>> {
        let (project, row) = self.projects.containing(name)?;
        let mut target = None;
        if row.release.stage == Stage::Rolling {
            target = self
                .releases
                .get(project, row.release.id, ReleaseSide::Target);
        }
        let mut contents = target.into_iter().chain(self.current_content(project));
        Some(
            &contents
                .find_map(|content| content.components.get(name))?
                .depends_on,
        )
    }

    /// The names in a component's `depends_on`.
    pub fn depends_on(&self, name: &ComponentName) -> Vec<ComponentName> {
        let all = self.dependencies(name).into_iter();
        all.flat_map(BTreeMap::keys).cloned().collect()
    }

    /// What a component waits for before it starts: its `depends_on`, with each job or mesh worker
    /// replaced by its own. A job is never run again for this.
    pub fn required_services(&self, name: &ComponentName) -> BTreeMap<ComponentName, Condition> {
        let mut seen = BTreeSet::new();
        let mut services = BTreeMap::new();
        let mut pending: Vec<_> = self.dependencies(name).into_iter().flatten().collect();
        while let Some((next, Dependency { condition, .. })) = pending.pop() {
            let Some(entry) = self.component(next) else {
                continue;
            };

            let dependency = &entry.value;
            let is_awaited = match dependency.kind {
                Kind::Service => true,
                Kind::Worker => {
                    dependency.locality().is_colocated() && dependency.min_instances > 0
                }
                Kind::Job | Kind::Function => false,
            };

            if !is_awaited || dependency.is_completed() {
                if seen.insert(next) {
                    pending.extend(self.dependencies(next).into_iter().flatten());
                }
            } else if !dependency.overrides.is_stopped {
                let strictest = services.entry(next.clone()).or_insert(*condition);
                *strictest = (*condition).max(*strictest);
            }
        }
        services
    }

    /// See [`maelstrom_node::ComponentDefinitions::possible_dependencies`].
    pub fn possible_dependencies(&self, name: &ComponentName) -> Vec<(ComponentName, bool)> {
        let service = self.component(name).filter(|it| it.value.kind != Kind::Job);
        let Some(project) = service.and_then(|it| it.value.locality().project()) else {
            return Vec::new();
        };

        let declared = self.all_dependencies(name);
        let mut others = Vec::new();
        for other in self.colocated_services(project) {
            if other.name != *name && !self.all_dependencies(&other.name).contains(name) {
                others.push((other.name.clone(), declared.contains(&other.name)));
            }
        }
        others.sort_by_key(|(_, is_declared)| !is_declared);
        others
    }

    /// See [`maelstrom_node::ComponentDefinitions::is_outgoing`].
    pub fn is_outgoing(&self, name: &ComponentName) -> bool {
        let mut names = self.all_dependencies(name);
        names.insert(name.clone());
        self.projects.open().any(|(owner, row)| {
            let release = &row.release;
            let target = self.releases.get(&owner, release.id, ReleaseSide::Target);
            let (Some(target), Stage::Rolling) = (target, &release.stage) else {
                return false;
            };

            let is_undo = release.undo_to.is_some();
            names.difference(&release.put).any(|name| {
                let mut stops = target.plan.forward.components(Operation::Stop);
                match target.components.get(name) {
                    Some(wanted) => self.differs(name, wanted, &row.members, is_undo),
                    None => stops.any(|it| it == name) && !release.stopped.contains(name),
                }
            })
        })
    }

    /// The transitive closure of [`Self::depends_on`].
    pub fn all_dependencies(&self, name: &ComponentName) -> BTreeSet<ComponentName> {
        reachable(name, |name| self.depends_on(name))
    }
}
