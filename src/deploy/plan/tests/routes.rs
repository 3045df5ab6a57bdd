//! The routes of the model, and the rule that a URL that was served stays served.

use maelstrom_model::Source;

use super::host::Definition;
use super::project::LISTENS;
use super::*;
use crate::release::routes::{Move, Replacement, Standing, fall_back, follow, moves};

#[derive(Debug, Default)]
pub(super) struct Routes {
    pub(super) before: Vec<Source>,
    pub(super) wanted: Vec<Source>,
    /// The moves that the driver has checked, each with its result.
    pub(super) checks: BTreeMap<ComponentName, Vec<(Move, Health)>>,
    /// The services that the driver has seen to listen without becoming ready.
    unready: BTreeSet<ComponentName>,
}

impl Scenario {
    fn is_going_back(&self) -> bool {
        matches!(self.release.stage, Stage::GoingBack(_) | Stage::Failed(_))
    }

    fn goal_routes(&self) -> &[Source] {
        if self.is_going_back() {
            &self.routes.before
        } else {
            &self.routes.wanted
        }
    }

    fn moves(&self, name: &ComponentName) -> Vec<Move> {
        let current = self.host.definitions.get(name);
        let is_due = !self.is_going_back() && !differs(current, self.new.get(name));
        let sources = [
            &self.routes.before[..],
            &self.host.routes,
            &self.routes.wanted,
        ];
        let found = current
            .filter(|_| is_due)
            .map(|it| moves(sources, &it.component, &it.fingerprint));
        found.unwrap_or_default()
    }

    pub(super) fn moved_routes(&self, name: &ComponentName) -> Option<Health> {
        match self.routes.checks.get(name) {
            Some(checks) => Some(result(checks.iter().all(|it| it.1 == Health::Ready))),
            None => (!self.moves(name).is_empty()).then_some(Health::Pending),
        }
    }

    /// Connects to the new ports, unless the service is still on its way.
    pub(super) fn check_routes(&mut self, name: ComponentName) {
        if self.host.observe(&name, self.goal()).health == Health::Pending {
            return;
        }
        let checks = self.moves(&name).into_iter().map(|moved| {
            let mut ready = self.host.of(&name).filter(|it| it.phase == Phase::Ready);
            let accepts = ready.any(|it| it.definition.listens_on(moved.port));
            (moved, result(accepts))
        });
        self.routes.checks.insert(name.clone(), checks.collect());
    }

    /// Writes the routes that change together with the definition of `name`.
    pub(super) fn follow(&mut self, name: &ComponentName) {
        let Some(new) = self.goal().get(name) else {
            return self.host.routes.retain(|it| it.component != *name);
        };
        let old = self.host.definitions.get(name);
        let Some(old) = old.filter(|old| old.fingerprint != new.fingerprint) else {
            return;
        };

        let mut versions = self.host.outdated(name);
        versions.insert(old.fingerprint.clone());
        let stops_first = new.component.stops_first() || self.release.stopped.contains(name);
        let change = Replacement {
            old: &old.component,
            new: &new.component,
            versions,
            stops_first: stops_first && !self.is_going_back(),
        };
        for route in follow(&self.host.routes, self.goal_routes(), &change) {
            self.host.routes.retain(|it| it.name != route.name);
            self.host.routes.push(route);
        }
    }

    pub(super) fn route(&mut self) {
        let goal = self.goal();
        let unchecked = goal
            .keys()
            .filter(|it| !self.routes.checks.contains_key(*it));
        let pending: Vec<_> = unchecked.flat_map(|name| self.moves(name)).collect();
        let checked = self.routes.checks.values().flatten();
        let failed = checked.filter(|it| it.1 != Health::Ready).map(|it| &it.0);

        let is_behind =
            |name: &&ComponentName| differs(self.host.definitions.get(*name), goal.get(*name));
        let standing = Standing {
            planned: goal.keys().collect(),
            behind: goal.keys().filter(is_behind).collect(),
            stopped: self.release.stopped.iter().collect(),
            has_failure: self.host.has_failures(),
            unproven: failed.chain(&pending).collect(),
            outdated: goal.keys().map(|it| (it, self.host.outdated(it))).collect(),
            is_going_back: self.is_going_back(),
        };
        let mut wanted = self.goal_routes().to_vec();
        let mut unready = BTreeSet::new();
        for (name, new) in &self.host.definitions {
            if let Some(old) = self.old.get(name).filter(|_| !self.is_going_back())
                && self.host.lacks_only_a_port(new)
            {
                let open = [new.component.env[LISTENS].parse().expect("a port")].into();
                let versions = [&old.component, &new.component];
                fall_back(&mut wanted, &self.routes.before, versions, &open);
                unready.insert(name.clone());
            }
        }

        let mut routes = standing.due(&self.host.routes, wanted);
        routes.extend(
            self.host
                .routes
                .iter()
                .filter(|it| standing.keeps(it))
                .cloned(),
        );

        self.host.routes = routes;
        self.routes.unready = unready;
        self.driver.is_handed_over = true;
        self.driver.is_routed = pending.is_empty();
    }

    /// The routes, before and after the release, of each URL that both files have.
    fn kept_urls(&self) -> impl Iterator<Item = (&Source, &Source)> {
        self.routes.before.iter().filter_map(|old| {
            let mut wanted = self.routes.wanted.iter();
            Some((old, wanted.find(|new| new.has_same_trigger(old))?))
        })
    }

    pub(super) fn is_misrouted(&self) -> bool {
        let mut kept = self.kept_urls();
        kept.any(|(_, new)| !self.new[&new.component].serves(new))
    }

    /// A URL that stays with its service reaches an open port on each instance that gets requests. One that
    /// goes to another service leaves a running one only for an open port.
    pub(super) fn check_urls(&self) -> Checked {
        for (old, new) in self.kept_urls() {
            let mut stored = self.host.routes.iter();
            let Some(route) = stored.find(|it| it.has_same_trigger(old)) else {
                return check(old.component != new.component, || {
                    format!("{} has a route", old.name)
                });
            };

            let mut ready = self
                .host
                .of(&route.component)
                .filter(|it| it.phase == Phase::Ready);
            let is_served = if old.component == new.component {
                // A halt can leave a version in place that listens on the port of neither file.
                let can_serve = |it: &Definition| [old, new].iter().any(|route| it.serves(route));
                let is_halted = matches!(self.release.stage, Stage::Halted(_));
                ready.all(|it| {
                    it.definition.serves(route) || (is_halted && !can_serve(&it.definition))
                })
            } else {
                let stops = self
                    .plan
                    .forward
                    .components(Operation::Stop)
                    .any(|it| *it == old.component);
                let is_open = self.new[&new.component].serves(new)
                    || ready.any(|it| it.definition.serves(route));
                route.component == old.component || stops || is_open
            };
            check(is_served, || format!("{route:?} leads to an open port"))?;
        }
        Ok(())
    }

    /// A version that has failed for a mistyped port gets the requests of its URL on the previous one.
    fn check_halted_urls(&self) -> Checked {
        for (old, new) in self
            .kept_urls()
            .filter(|(old, new)| old.component == new.component)
        {
            if self.routes.unready.contains(&new.component)
                && let Some(version) = self.host.definitions.get(&new.component)
                && version.serves(old)
            {
                let mut stored = self.host.routes.iter();
                let is_served = stored.any(|it| it.has_same_trigger(old) && version.serves(it));
                check(is_served, || format!("{old:?} is served after the halt"))?;
            }
        }
        Ok(())
    }

    /// Unless the release has halted, each URL is served in the end, by the file that is in place.
    pub(super) fn check_final_urls(&self) -> Checked {
        if let Stage::Halted(_) = self.release.stage {
            return self.check_halted_urls();
        }
        for (old, new) in self.kept_urls() {
            let route = if self.is_going_back() { old } else { new };
            let instance = self.host.current(&route.component);
            let is_served =
                instance.is_some_and(|it| it.phase == Phase::Ready && it.definition.serves(route));
            check(is_served && self.host.routes.contains(route), || {
                format!("{route:?} is stored and served: {:?}", self.host.routes)
            })?;
        }
        Ok(())
    }
}
