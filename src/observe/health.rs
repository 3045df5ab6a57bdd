//! Sans-IO health evaluation: names the faults of a component, and attributes a failure to a dependency.

mod outage;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;

pub use outage::{OUTAGE_PERCENT, OutageDetector};

/// The reason why a component does not work as desired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Requests or health checks fail.
    Failing,
    Overloaded,
    BelowMinimum {
        actual: u32,
        min: u32,
    },
    Stopped,
    /// The component is referenced, but not defined.
    Missing,
    /// No node meets the component's requirements, for this reason.
    Unschedulable(String),
    /// Too few nodes can vote for a strict singleton, because these are down or stopped.
    NoQuorum(Vec<String>),
    /// The node to which the component is bound is down or stopped.
    NodeDown {
        node: String,
        since: Wall,
    },
    /// Docker does not respond on this node, and no other runs the component.
    DockerDown(String),
    /// The node to which the component is bound was removed. Another one may have its name.
    NodeRemoved(String),
    /// The last wake of the component's project failed, for this reason.
    WakeFailed(String),
    /// An operator is moving or restoring a volume that the component needs, or has just done so.
    Moving,
}

impl Fault {
    /// Ranks faults from symptoms (0) to those that no dependency can cause (3).
    fn rank(&self) -> u8 {
        match self {
            Self::Failing => 0,
            Self::Overloaded => 1,
            Self::BelowMinimum { .. } | Self::WakeFailed(_) => 2,
            Self::Stopped
            | Self::Missing
            | Self::Unschedulable(_)
            | Self::NoQuorum(_)
            | Self::NodeDown { .. }
            | Self::DockerDown(_)
            | Self::NodeRemoved(_)
            | Self::Moving => 3,
        }
    }

    /// Describes the fault in a sentence about its own component.
    pub fn sentence(&self) -> String {
        format!("{}.", self.clause("The component", "The component's"))
    }

    /// Describes the fault of `dependency` in a sentence about a component that uses it.
    pub fn sentence_as_cause(&self, dependency: &ComponentName) -> String {
        format!(
            "The component depends on {dependency}, {}.",
            self.clause("which", "whose")
        )
    }

    fn clause(&self, it: &str, its: &str) -> String {
        match self {
            Self::Failing => format!("{it} is failing"),
            Self::Overloaded => format!("{it} is overloaded"),
            Self::BelowMinimum { actual, min } => {
                format!("{it} has {actual} of {min} required instances")
            }
            Self::Moving => format!("{it} was interrupted to move or restore a volume"),
            Self::WakeFailed(reason) => format!("{its} project failed to wake: {reason}"),
            Self::Stopped => format!("{it} is stopped"),
            Self::Missing => format!("{it} does not exist"),
            Self::Unschedulable(reason) => format!("{it} cannot be scheduled: {reason}"),
            Self::NoQuorum(nodes) => format!(
                "{it} is a strict singleton, and too few nodes can vote. Start the missing nodes, or \
                 remove those that are permanently lost: `maelctl node rm {}`",
                nodes.join(" ")
            ),
            Self::DockerDown(node) => format!("{it} needs Docker on node {node}, which is down"),
            Self::NodeRemoved(node) => {
                format!("{its} former node {node} was removed from the cluster")
            }
            Self::NodeDown { node, since } => {
                let since = Timestamp::from(*since).strftime("%b %-d %H:%M UTC");
                format!("{its} node {node} has been down since {since}")
            }
        }
    }
}

/// Names the limit that keeps an overloaded component from scaling. `instances` holds the count on
/// each node that can run the component. `standalone` is its name, unless it belongs to a project.
pub fn scaling_limit(
    instances: &[u32],
    allowed: RangeInclusive<u32>,
    max_per_node: u32,
    standalone: Option<&str>,
) -> String {
    let increase = |flag: &str, key: &str| match standalone {
        Some(name) => format!("Increase it with `maelctl comp set {name} {flag}`"),
        None => format!("Increase `{key}` in the Compose file and run `maelctl deploy`"),
    };

    let (min, max) = allowed.into_inner();
    if instances.iter().sum::<u32>() >= max {
        let key = if min == max {
            "deploy.replicas"
        } else {
            "x-maelstrom.instances.max"
        };
        let advice = increase("--max N", key);
        format!("The component has reached its maximum instance count ({max}). {advice}.")
    } else if instances.iter().all(|count| *count >= max_per_node) {
        let advice = increase("--per-node N", "x-maelstrom.instances.per_node");
        format!(
            "The component has reached its per-node instance limit ({max_per_node}). {advice}, or add nodes."
        )
    } else {
        let setting = standalone.map_or("mem_reservation", |_| "--memory");
        format!(
            "The component is below its instance limits, so the likely cause is insufficient memory on the nodes. Add memory or nodes, or reduce the component's memory reservation (`{setting}`)."
        )
    }
}

/// Returns the direct or indirect dependency whose fault best explains the failure of `component`:
/// the one with the highest rank and, among those, the most distant one.
///
/// Within a cycle, a dependency is blamed only if its fault ranks higher than the component's own.
pub fn root_cause(
    component: &ComponentName,
    uses: impl Fn(&ComponentName) -> Vec<ComponentName>,
    fault: impl Fn(&ComponentName) -> Option<Fault>,
) -> Option<(ComponentName, Fault)> {
    let own = fault(component).map_or(0, |fault| fault.rank());
    if own == Fault::Missing.rank() {
        return None;
    }

    dependencies(component, &uses)
        .into_iter()
        .filter_map(|name| fault(&name).map(|fault| (name, fault)))
        .filter(|(name, fault)| {
            fault.rank() > own || !dependencies(name, &uses).contains(component)
        })
        .max_by_key(|(_, fault)| fault.rank())
}

/// Lists the transitive dependencies in breadth-first order.
fn dependencies(
    component: &ComponentName,
    uses: &impl Fn(&ComponentName) -> Vec<ComponentName>,
) -> Vec<ComponentName> {
    let mut seen = BTreeSet::from([component.clone()]);
    let mut found = vec![component.clone()];
    let mut next = 0;
    while let Some(direct) = found.get(next).map(uses) {
        found.extend(direct.into_iter().filter(|name| seen.insert(name.clone())));
        next += 1;
    }
    found.split_off(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_down() -> Fault {
        Fault::NodeDown {
            node: "n3".to_owned(),
            since: Wall((14 * 60 + 5) * 60_000),
        }
    }

    #[test]
    fn overload_names_the_limit_that_was_reached() {
        assert!(scaling_limit(&[2, 2], 0..=4, 2, Some("api")).contains("set api --max"));
        assert!(scaling_limit(&[2, 2], 4..=4, 2, None).contains("deploy.replicas"));
        assert!(scaling_limit(&[2, 2], 0..=4, 2, None).contains("instances.max"));
        assert!(scaling_limit(&[2, 2], 0..=9, 2, Some("api")).contains("--per-node"));
        assert!(scaling_limit(&[2, 1], 0..=9, 2, None).contains("mem_reservation"));
    }

    #[test]
    fn the_root_cause_is_found_through_chains_and_cycles() {
        let name = |text: &str| text.parse::<ComponentName>().expect("a name");
        let cause = |of: &str, edges: &[(&str, &str)], db: Fault| {
            let uses = |from: &ComponentName| {
                let edges = edges.iter().filter(|edge| edge.0 == from.as_str());
                edges.map(|edge| name(edge.1)).collect()
            };
            let fault = |of: &ComponentName| {
                Some(if of.as_str() == "db" {
                    db.clone()
                } else {
                    Fault::Failing
                })
            };
            root_cause(&name(of), uses, fault).map(|(name, fault)| fault.sentence_as_cause(&name))
        };
        let cycle = [("web", "api"), ("api", "db"), ("db", "web")];
        assert_eq!(
            cause("web", &cycle[..2], Fault::Failing).as_deref(),
            Some("The component depends on db, which is failing.")
        );
        assert_eq!(
            cause("web", &cycle, node_down()).as_deref(),
            Some("The component depends on db, whose node n3 has been down since Jan 1 14:05 UTC.")
        );
        assert_eq!(cause("web", &cycle, Fault::Failing), None);
        assert_eq!(cause("db", &cycle, node_down()), None);
    }
}
