//! Chooses the node of a project, for a first deployment, a drain, a restore or a rescheduling.
//!
//! As in the Kubernetes scheduler, nodes are first filtered and then ranked. Sleeping projects take
//! no memory in this, because the placement plan reserves none for them.

use std::collections::BTreeMap;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_model::Component;
use maelstrom_model::component::{PullPolicy, Workload};
use maelstrom_model::units::round_bytes;
use maelstrom_placement::PlacementSummary;

use super::combined_needs;
use crate::status::StatusView;

/// Number of rejected nodes that an error message lists.
const REJECTIONS_SHOWN: usize = 5;

/// What is known about a node beyond its status, with regard to one project.
#[derive(Debug, Clone, Default)]
pub struct Host {
    /// What rules the node out, such as a port or subnet that is taken, as a sentence.
    pub obstacle: Option<String>,
    /// Bytes that volumes may take.
    pub spare_disk: Option<u64>,
    /// Bytes of memory that earlier choices have taken, which the placement plan lacks so far.
    pub promised_memory: u64,
    /// Whether the project has run on another CPU architecture. Its images may lack this one.
    pub has_other_architecture: bool,
}

pub type Hosts = BTreeMap<NodeId, Host>;

/// Why each candidate was rejected.
#[derive(Debug, thiserror::Error)]
#[error("{}", if .0.is_empty() { "no node is available".to_owned() } else { .0.join("; ") })]
pub struct NoNode(Vec<String>);

/// The services that need one node, and the state of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct NodeChoice<'a> {
    pub members: &'a [&'a Component],
    /// Bytes of data that come along.
    pub data: u64,
    pub hosts: &'a Hosts,
    pub status: &'a StatusView,
    pub placement: &'a PlacementSummary,
}

impl NodeChoice<'_> {
    /// Returns the best of the `candidates` that fit. The usual architecture, free disk space and free
    /// memory come first, then the lowest `rank`, and then the rendezvous order of `key`, which
    /// defaults to the first member.
    ///
    /// # Errors
    /// No candidate fits.
    pub fn choose<R: Ord>(
        &self,
        key: Option<&ComponentName>,
        candidates: impl IntoIterator<Item = NodeId>,
        rank: impl Fn(NodeId) -> R,
    ) -> Result<NodeId, NoNode> {
        let needs = combined_needs(self.members);
        let mut rejections = Vec::new();
        let mut classes = BTreeMap::<_, Vec<_>>::new();
        for node in candidates {
            if let Some(reason) = self.misfit(node) {
                rejections.push(reason);
                continue;
            }

            let host = self.hosts.get(&node).cloned().unwrap_or_default();
            let memory = needs.reserve.saturating_add(host.promised_memory);
            let class = (
                host.has_other_architecture,
                host.spare_disk == Some(0),
                !self.placement.has_room(node, memory),
                rank(node),
            );
            classes.entry(class).or_default().push(node);
        }

        let best = classes.values().find_map(|class| {
            let Some(key) = key.or_else(|| Some(&self.members.first()?.name)) else {
                return class.first().copied();
            };
            let all = self.placement.candidates().map(|candidate| candidate.id);
            let avoid: Vec<_> = all.filter(|node| !class.contains(node)).collect();
            self.placement
                .first(key, &needs, &avoid, |node| self.has_images(node))
        });

        rejections.truncate(REJECTIONS_SHOWN);
        best.ok_or(NoNode(rejections))
    }

    /// Why the services cannot run on `node` even if it has nothing else to do, as a sentence.
    pub fn misfit(&self, node: NodeId) -> Option<String> {
        let name = self.status.node_name(node);
        let needs = combined_needs(self.members);
        if !self.members.is_empty() && self.placement.fits(node, &needs) != Some(true) {
            let reason = self.placement.ineligibility_reason(node, &needs);
            return Some(format!(
                "node {name} {}",
                reason.as_deref().unwrap_or("is unavailable")
            ));
        }

        for member in self.members {
            let has_image = self.status.has_image(member);
            if matches!(&member.workload, Workload::Image(image) if image.pull == PullPolicy::Never)
                && !has_image(node)
                && self.status.nodes.keys().copied().any(has_image)
            {
                return Some(format!("node {name} lacks the image of {}", member.name));
            }
        }

        let host = self.hosts.get(&node)?;
        if let Some(spare) = host.spare_disk.filter(|spare| *spare < self.data) {
            let [spare, data] = [spare, self.data].map(round_bytes);
            return Some(format!(
                "node {name} has not enough disk space: {spare} for {data} of data"
            ));
        }
        host.obstacle.clone()
    }

    pub fn has_images(&self, node: NodeId) -> bool {
        self.members
            .iter()
            .all(|member| self.status.has_image(member)(node))
    }
}

#[cfg(test)]
mod tests {
    use maelstrom_base::rng::Rng;
    use serde_json::json;

    use super::*;
    use crate::ClusterView;
    use crate::status::NodeInfo;

    /// Each node gets one flaw or none. They are numbered by severity, and those from 3 rule it out.
    #[test]
    fn the_least_flawed_node_is_chosen_whatever_its_rank() {
        let members = ["db", "web"].map(|name| {
            let constraints = Vec::from_iter((name == "web").then_some("tier=app"));
            let doc = json!({"image": name, "memory": "300MiB", "constraints": constraints});
            Component::parse(&name.parse().unwrap(), &doc).unwrap()
        });
        for seed in 0..500 {
            let mut rng = Rng::from_seed(seed);
            let flaws: BTreeMap<_, _> = (1..=3).map(|id| (NodeId(id), rng.below(7))).collect();
            let view = ClusterView::of_idle_nodes(flaws.values().map(|flaw| {
                NodeInfo {
                    name: "n".to_owned(),
                    runtime: "docker".to_owned(),
                    // Enough for either service, but not for both.
                    memory: if *flaw == 3 { 500 << 20 } else { 1 << 30 },
                    labels: (*flaw != 4)
                        .then(|| ("tier".into(), "app".into()))
                        .into_iter()
                        .collect(),
                    ..NodeInfo::default()
                }
            }));
            let host = |flaw| Host {
                promised_memory: if flaw == 1 { 600 << 20 } else { 0 },
                has_other_architecture: flaw == 2,
                spare_disk: Some(if flaw == 5 { 99 } else { 100 }),
                obstacle: (flaw == 6).then(|| "the port is taken".to_owned()),
            };
            let choice = NodeChoice {
                members: &members.each_ref(),
                data: 100,
                hosts: &flaws
                    .iter()
                    .map(|(node, flaw)| (*node, host(*flaw)))
                    .collect(),
                status: &view.status(),
                placement: &view.placement(),
            };
            let chosen = choice.choose(None, flaws.keys().copied(), |node| node);
            let fitting = flaws.iter().filter(|(_, flaw)| **flaw < 3);
            let expected = fitting
                .min_by_key(|(_, flaw)| **flaw)
                .map(|(node, _)| *node);
            assert_eq!(chosen.ok(), expected, "{flaws:?}");
        }
    }
}
