//! Parent cgroup that limits the total memory of a node's containers.
//!
//! Docker creates it with the first container but has no API to limit it, so this module writes to
//! cgroupfs.

use std::path::Path;
use std::{fs, io};

use crate::base::id::NodeId;
use crate::runtime::freezer::write;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The parent cgroup, by its name at the root of each hierarchy.
#[derive(Debug)]
pub(super) struct ParentCgroup(String);

impl ParentCgroup {
    /// Builds the name of the node's parent cgroup: a slice if Docker uses the systemd cgroup
    /// driver (`has_systemd`), otherwise a path. The name avoids `-`, which systemd treats as
    /// nesting.
    pub(super) fn new(node: NodeId, has_systemd: bool) -> Self {
        Self(if has_systemd {
            format!("maelstrom_{node}.slice")
        } else {
            format!("/maelstrom_{node}")
        })
    }

    /// Returns the value for Docker's `CgroupParent`.
    pub(super) fn name(&self) -> &str {
        &self.0
    }

    /// Sets the memory limit in bytes (cgroup v1 or v2).
    pub(super) fn limit(&self, bytes: u64) -> io::Result<()> {
        let (name, bytes) = (self.0.trim_start_matches('/'), bytes.to_string());
        let set = |file: String| write(&Path::new(CGROUP_ROOT).join(file), &bytes);
        set(format!("memory/{name}/memory.limit_in_bytes"))
            .or_else(|_| set(format!("{name}/memory.max")))
    }

    /// Removes the cgroup if it is empty and not managed by systemd.
    pub(super) fn remove(&self) {
        let Some(name) = self.0.strip_prefix('/') else {
            return;
        };
        let hierarchies = fs::read_dir(CGROUP_ROOT).into_iter().flatten().flatten();
        for hierarchy in hierarchies
            .map(|entry| entry.path())
            .chain([CGROUP_ROOT.into()])
        {
            _ = fs::remove_dir(hierarchy.join(name));
        }
    }
}
