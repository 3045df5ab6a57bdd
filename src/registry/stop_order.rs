//! The order in which components stop, so that a client can use its services during its grace period.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_model::component::Kind;

use crate::rows::Definitions;

/// See [`maelstrom_node::ComponentDefinitions::stop_order`].
pub fn stop_order(
    definitions: &Definitions,
    running: &[ComponentName],
) -> BTreeMap<ComponentName, Vec<ComponentName>> {
    let uses = |name: &ComponentName| {
        let uses = definitions
            .component(name)
            .into_iter()
            .flat_map(|entry| &entry.value.uses);
        uses.filter_map(|used| definitions.component(&used.component))
            .filter(|used| used.value.kind != Kind::Worker)
            .map(|used| used.value.name.clone())
            .collect()
    };
    let clients = clients(running, |name| definitions.depends_on(name), uses);
    running.iter().cloned().zip(clients).collect()
}

/// For each of `running`, those that must stop before it. Within a cycle of `uses`,
/// only the acyclic `depends_on` counts.
fn clients<T: Ord + Clone>(
    running: &[T],
    depends_on: impl Fn(&T) -> Vec<T>,
    uses: impl Fn(&T) -> Vec<T>,
) -> Vec<Vec<T>> {
    let both = |item: &T| [depends_on(item), uses(item)].concat();
    let declared: Vec<_> = running
        .iter()
        .map(|name| reachable(name, &depends_on))
        .collect();
    let used: Vec<_> = running.iter().map(|name| reachable(name, both)).collect();

    let precedes = |client: usize, server: usize| {
        declared[client].contains(&running[server])
            || (used[client].contains(&running[server]) && !used[server].contains(&running[client]))
    };
    let all = || 0..running.len();
    all()
        .map(|server| {
            let clients = all().filter(|client| precedes(*client, server));
            clients.map(|client| running[client].clone()).collect()
        })
        .collect()
}

pub(crate) fn reachable<T: Ord + Clone>(from: &T, edges: impl Fn(&T) -> Vec<T>) -> BTreeSet<T> {
    let mut seen = BTreeSet::new();
    let mut pending = edges(from);
    while let Some(next) = pending.pop() {
        if seen.insert(next.clone()) {
            pending.extend(edges(&next));
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edges(all: &[(u8, u8)]) -> impl Fn(&u8) -> Vec<u8> {
        move |from| {
            all.iter()
                .filter(|edge| edge.0 == *from)
                .map(|edge| edge.1)
                .collect()
        }
    }

    #[test]
    fn order_holds_through_components_on_other_nodes() {
        let found = clients(&[0, 1, 2], edges(&[]), edges(&[(0, 9), (9, 1)]));
        assert_eq!(found, [vec![], vec![0], vec![]]);
    }

    #[test]
    fn a_cycle_stops_together_unless_depends_on_orders_it() {
        let uses = [(0, 0), (0, 1), (1, 0), (1, 2)];
        let found = clients(&[0, 1, 2], edges(&[]), edges(&uses));
        assert_eq!(found, [vec![], vec![], vec![0, 1]]);
        let found = clients(&[0, 1, 2], edges(&[(1, 0)]), edges(&uses));
        assert_eq!(found, [vec![1], vec![], vec![0, 1]]);
    }
}
