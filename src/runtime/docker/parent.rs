//! The control group that has all containers of a node, and limits their memory together.
//!
//! Docker creates it with the first container, and has no call to limit it. So this writes to the files of the kernel.

use std::path::Path;
use std::{fs, io};

use crate::base::id::NodeId;
use crate::runtime::freezer::write;

const HIERARCHIES: &str = "/sys/fs/cgroup";

/// Its name at the top of each hierarchy.
#[derive(Debug)]
pub(super) struct Parent(String);

impl Parent {
    /// `has_systemd`: whether the engine lets systemd make its groups. To systemd a `-` would mean a further level.
    pub(super) fn new(node: NodeId, has_systemd: bool) -> Self {
        Self(if has_systemd {
            format!("maelstrom_{node}.slice")
        } else {
            format!("/maelstrom_{node}")
        })
    }

    /// As Docker takes it.
    pub(super) fn name(&self) -> &str {
        &self.0
    }

    /// Sets the limit in bytes, in version 1 or 2.
    pub(super) fn limit(&self, bytes: u64) -> io::Result<()> {
        let (name, bytes) = (self.0.trim_start_matches('/'), bytes.to_string());
        let set = |file: String| write(&Path::new(HIERARCHIES).join(file), &bytes);
        set(format!("memory/{name}/memory.limit_in_bytes"))
            .or_else(|_| set(format!("{name}/memory.max")))
    }

    /// Removes it if it has no container. That of systemd is left to systemd.
    pub(super) fn remove(&self) {
        let Some(name) = self.0.strip_prefix('/') else {
            return;
        };
        let hierarchies = fs::read_dir(HIERARCHIES).into_iter().flatten().flatten();
        for hierarchy in hierarchies
            .map(|entry| entry.path())
            .chain([HIERARCHIES.into()])
        {
            _ = fs::remove_dir(hierarchy.join(name));
        }
    }
}
