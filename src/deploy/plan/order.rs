//! Turns the differences between two states into steps that wait for each other.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;

use super::effects::{handovers, stale_callers};
use super::{Condition, Operation, Refusal, Sequence, Services, Step};

/// What each component waits for. Invariant: there is no cycle.
#[derive(Debug, Default)]
pub(super) struct Graph<'a>(BTreeMap<&'a ComponentName, BTreeMap<&'a ComponentName, Condition>>);

impl<'a> Graph<'a> {
    fn new(names: impl Iterator<Item = &'a ComponentName>) -> Self {
        Self(names.map(|name| (name, BTreeMap::new())).collect())
    }

    /// The `depends_on` among `names`.
    pub(super) fn of(
        services: &'a Services,
        names: impl Iterator<Item = &'a ComponentName>,
    ) -> Result<Self, Refusal> {
        let mut graph = Self::new(names);
        for (name, service) in services {
            for (other, dependency) in &service.depends_on {
                graph.require(name, other, dependency.condition)?;
            }
        }
        Ok(graph)
    }

    /// The order of removal: each of `removed` waits for its dependents.
    fn of_removal(old: &'a Services, removed: &'a BTreeSet<ComponentName>) -> Self {
        let mut graph = Self::new(removed.iter());
        // These come first, because a job cannot be removed while it is named in `before`.
        let users = old
            .iter()
            .filter_map(|(name, service)| Some((service.component.before.as_ref()?, name)));
        let dependents = old
            .iter()
            .flat_map(|(name, service)| service.depends_on.keys().map(move |other| (other, name)));
        for (name, dependent) in users.chain(dependents) {
            graph.prefer(name, dependent, Condition::Ready);
        }
        graph
    }

    pub(super) fn include(&mut self, names: impl Iterator<Item = &'a ComponentName>) {
        for name in names {
            self.0.entry(name).or_default();
        }
    }

    /// Makes `name` wait for `other`, if the graph has both.
    pub(super) fn require(
        &mut self,
        name: &'a ComponentName,
        other: &'a ComponentName,
        condition: Condition,
    ) -> Result<(), Refusal> {
        if !self.0.contains_key(name) || !self.0.contains_key(other) {
            return Ok(());
        }
        if self.sorted([other]).contains(&name) {
            return Err(Refusal::Cycle(name.clone(), other.clone()));
        }
        let known = self.0.entry(name).or_default().entry(other).or_default();
        *known = condition.max(*known);
        Ok(())
    }

    /// Like [`Self::require`], for an order that yields to the existing ones.
    fn prefer(&mut self, name: &'a ComponentName, other: &'a ComponentName, condition: Condition) {
        _ = self.require(name, other, condition);
    }

    /// Lists `roots` and all that they wait for, each after what it waits for.
    fn sorted(&self, roots: impl IntoIterator<Item = &'a ComponentName>) -> Vec<&'a ComponentName> {
        let mut sorted = Vec::new();
        for root in roots {
            self.visit(root, &mut sorted);
        }
        sorted
    }

    fn visit(&self, name: &'a ComponentName, sorted: &mut Vec<&'a ComponentName>) {
        if !sorted.contains(&name) {
            for other in self.0.get(name).into_iter().flat_map(BTreeMap::keys) {
                self.visit(other, sorted);
            }
            sorted.push(name);
        }
    }
}

type Prerequisites = Vec<(usize, Condition)>;

/// A list of steps, each of which occurs once.
#[derive(Debug, Default)]
struct Steps(Vec<Step>);

impl Steps {
    fn find(&self, operation: Operation, name: &ComponentName) -> Option<usize> {
        let mut steps = self.0.iter();
        steps.position(|step| step.operation == operation && step.component == *name)
    }

    /// Adds a step unless it exists, and returns its end as a prerequisite.
    fn add(
        &mut self,
        operation: Operation,
        name: &ComponentName,
        after: Prerequisites,
    ) -> (usize, Condition) {
        let index = self.find(operation, name).unwrap_or_else(|| {
            self.0.push(Step {
                operation,
                component: name.clone(),
                after,
            });
            self.0.len() - 1
        });
        (index, Condition::Ready)
    }

    /// The steps for which `name` waits according to `graph`. A job counts once it has run.
    fn before(
        &self,
        graph: &Graph<'_>,
        name: &ComponentName,
        operation: Operation,
    ) -> Prerequisites {
        let others = graph.0.get(name).into_iter().flatten();
        others
            .filter_map(
                |(other, condition)| match self.find(Operation::Run, other) {
                    Some(run) => Some((run, Condition::Ready)),
                    None => Some((self.find(operation, other)?, *condition)),
                },
            )
            .collect()
    }

    /// Stops `name` once `after` holds, and the removed services that depend on it before that.
    fn stop(
        &mut self,
        name: &ComponentName,
        after: &Prerequisites,
        removal: &Graph<'_>,
    ) -> (usize, Condition) {
        let mut stop = (0, Condition::Ready);
        for name in removal.sorted([name]) {
            let dependents = self.before(removal, name, Operation::Stop);
            stop = self.add(Operation::Stop, name, [&after[..], &dependents].concat());
        }
        stop
    }
}

/// Orders the steps from `old` to `new`. `graph` has the components that are `written` and the `jobs`.
pub(super) fn sequence<'a>(
    mut graph: Graph<'a>,
    old: &'a Services,
    new: &'a Services,
    written: &BTreeSet<&ComponentName>,
    jobs: &BTreeSet<&ComponentName>,
    removed: &'a BTreeSet<ComponentName>,
) -> Sequence {
    // A caller that started earlier would look up the old address again.
    for (caller, callee) in stale_callers(old, new) {
        graph.prefer(caller, callee, Condition::Started);
    }
    let handovers = handovers(old, new);
    let removal = Graph::of_removal(old, removed);

    let mut updates = Steps::default();
    for name in graph.sorted(graph.0.keys().copied()) {
        let mut after = updates.before(&graph, name, Operation::Put);
        if written.contains(name) {
            // A service stops as late as possible: when the first step that needs it is due.
            let stops: Vec<_> = handovers
                .iter()
                .filter(|handover| handover.to == name || handover.from == name)
                .map(|handover| updates.stop(handover.from, &after, &removal))
                .collect();
            after.extend(stops);
            after = vec![updates.add(Operation::Put, name, after)];
        }
        if jobs.contains(name) {
            updates.add(Operation::Run, name, after);
        }
    }

    let mut removals = Steps::default();
    for name in removal.sorted(removed) {
        let after = removals.before(&removal, name, Operation::Remove);
        removals.add(Operation::Remove, name, after);
    }
    Sequence {
        updates: updates.0,
        removals: removals.0,
    }
}
