//! What this node knows about the takeover of projects that may fail over. The data plane, the failover
//! tasks and the monitor share it.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::id::ProjectName;
use maelstrom_base::time::{Mono, Wall};
use maelstrom_model::failover::{Facts, Terms};
use maelstrom_model::node_mode::NodeMode;
use parking_lot::Mutex;

use super::Context;

/// Time for which a use still asks for a takeover. Its client may leave before the wait is over.
const USE_DURATION: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    /// When a use last waited here for each project.
    uses: Mutex<BTreeMap<ProjectName, Mono>>,
    /// Since when each project that has an offer has been without its home.
    pub(crate) lost_since: Mutex<BTreeMap<ProjectName, Wall>>,
}

impl Takeovers {
    pub(crate) fn is_awaited(&self, project: &ProjectName, now: Mono) -> bool {
        let mut uses = self.uses.lock();
        uses.retain(|_, at| now.since(*at) < USE_DURATION);
        uses.contains_key(project)
    }
}

impl Context {
    /// The facts that follow from the nodes' status.
    pub(crate) fn add_node_facts(&self, project: &ProjectName, facts: &mut Facts) {
        facts.members = self.cluster.members.load().known.members(self.me.node);
        facts.live = self.cluster.live_nodes();

        for (node, info) in &self.view.status().nodes {
            facts.is_awaited |= info.awaited.contains(project);
            // Without a disk, a node can neither renew its lease nor acknowledge an offer.
            if info.lacks_disk || info.unable.contains(project) {
                facts.live.remove(node);
            }
            let accepts_work =
                info.mode == NodeMode::Active && !info.draining && !info.is_runtime_lost;
            if accepts_work && facts.live.contains(node) {
                facts.eligible.insert(*node);
            }
        }
    }

    /// Asks for the takeover of a sleeping project. Returns false if that could not happen soon.
    pub(crate) fn request_takeover(&self, project: &ProjectName) -> bool {
        let offer = self.catalog.read().failovers.get(project).offer;
        let Some(offer) = offer.filter(|it| matches!(it.terms, Terms::Sealed { .. })) else {
            return false;
        };

        let mut facts = Facts::default();
        self.add_node_facts(project, &mut facts);
        if facts.takeover_obstacle(&offer).is_some() {
            return false;
        }

        let now = self.clock.mono();
        self.takeovers.uses.lock().insert(project.clone(), now);
        true
    }
}
