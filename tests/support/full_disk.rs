//! Clusters whose nodes can run out of disk space. Requires root.

use serde_json::json;

use super::cluster::{self, Cluster};
use super::disk::SmallDisk;

/// One small disk per node. Create it before the cluster, so that it is dropped after it.
pub struct ClusterDisks(Vec<SmallDisk>);

impl ClusterDisks {
    pub fn mount(test: &str, nodes: usize) -> Self {
        let dirs = (0..nodes).map(|index| cluster::dir(&format!("{test}-{index}")));
        Self(dirs.map(|dir| SmallDisk::mount(&dir, "64m")).collect())
    }

    /// Fills a node's disk, including the free pages inside its registry file.
    pub fn fill(&self, cluster: &Cluster, index: usize) {
        self.0[index].fill();
        let large = json!({"command": ["true"], "env": {"TEXT": "x".repeat(30_000)}}).to_string();
        let is_rejected = |n| {
            let path = format!("/v1/components/ballast-{n}");
            cluster.nodes[index].api("PUT", &path, &large).0 >= 500
        };
        assert!((0..400).any(is_rejected), "the disk is not full");
        // Small writes may still fit on the disk, so block them too with a backlog of replicated
        // rows.
        let peer = &cluster.nodes[(index + 1) % cluster.nodes.len()];
        for n in 0..20 {
            peer.put("components", &format!("backlog-{n}"), &large);
        }
    }
}
