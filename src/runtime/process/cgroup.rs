//! Per-instance cgroups for resource limits, freezing and process tracking. Supports v1, v2 and
//! hybrid setups. Without permission, instances run without cgroups.
//!
//! Each instance gets `maelstrom/<node>/<id>` in each hierarchy it needs.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::MountInfo;
use procfs::{FromRead as _, ProcessCGroups};

use super::tree;
use crate::base::id::{InstanceId, NodeId};
use crate::runtime::freezer::{Freezer, write};
use crate::runtime::oom;

/// CPU quota period in microseconds (the kernel default).
const CPU_PERIOD: u64 = 100_000;

/// The smallest quota in microseconds that the kernel accepts.
const CPU_QUOTA_MIN: u64 = 1000;

/// Attempts to remove a cgroup whose last process has just exited. The linear backoff (1 ms steps)
/// totals 55 ms; the kernel needs 1-2 ms to release a dead process.
const REMOVE_TRIES: u64 = 10;

/// Version and controllers of a cgroup hierarchy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HierarchyKind {
    V2 { memory: bool, cpu: bool },
    V1Freezer,
    V1Memory,
    V1Cpu,
}

impl HierarchyKind {
    fn freezes(self) -> bool {
        matches!(self, Self::V2 { .. } | Self::V1Freezer)
    }
    fn limits_memory(self) -> bool {
        matches!(self, Self::V1Memory | Self::V2 { memory: true, .. })
    }
    fn limits_cpu(self) -> bool {
        matches!(self, Self::V1Cpu | Self::V2 { cpu: true, .. })
    }
}

/// The cgroup hierarchies in which the daemon may create cgroups. On drop, removes this node's
/// parent cgroups unless they still contain instances.
#[derive(Debug, Default)]
pub(super) struct Hierarchies {
    /// Each hierarchy with its `…/maelstrom/<node>` directory.
    all: Vec<(HierarchyKind, PathBuf)>,
}

/// Limits of one instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Limits {
    /// Memory limit in bytes.
    pub(super) memory: Option<u64>,
    /// CPU limit in millicores.
    pub(super) cpu: Option<u32>,
    /// Total memory limit for all instances on the node, in bytes.
    pub(super) total_memory: Option<u64>,
}

/// An instance's cgroups, one per hierarchy.
#[derive(Debug, Clone, Default)]
pub(super) struct Cgroup {
    dirs: Vec<(HierarchyKind, PathBuf)>,
}

impl Hierarchies {
    /// Finds the hierarchies that are mounted and that we may use.
    pub(super) fn detect(node: NodeId) -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let mounts = mounts(&read("/proc/self/mountinfo"), &read("/proc/self/cgroup"));
        let all = mounts
            .into_iter()
            .filter_map(|mount| usable(&mount, node))
            .collect();
        Self { all }
    }

    /// Creates an instance's empty cgroups, skipping hierarchies where creation fails.
    pub(super) fn create(&self, id: &InstanceId, limits: Limits) -> Cgroup {
        let mut dirs = Vec::new();
        let mut frozen = false;
        for (kind, base) in &self.all {
            // One hierarchy that can freeze is enough. The others are only needed for limits.
            let freeze = kind.freezes() && !frozen;
            let memory = limits.memory.or(limits.total_memory).is_some() && kind.limits_memory();
            let cpu = limits.cpu.is_some() && kind.limits_cpu();
            if !(freeze || memory || cpu) {
                continue;
            }
            let dir = base.join(id.as_str());
            // The parent is missing for the first instance, or if another process of this node,
            // such as a fencing watchdog, removed it.
            let created = make(&dir).or_else(|_| create_base(base).and_then(|_| make(&dir)));
            if let Err(error) = created.and_then(|()| limit(*kind, &dir, limits)) {
                tracing::debug!(dir = %dir.display(), error = &error as &dyn std::error::Error, "cannot create a cgroup");
                _ = fs::remove_dir(&dir);
                continue;
            }
            frozen |= freeze;
            dirs.push((*kind, dir));
        }
        Cgroup { dirs }
    }

    /// Returns an instance's existing cgroups.
    pub(super) fn find(&self, id: &InstanceId) -> Cgroup {
        let dirs = self
            .all
            .iter()
            .map(|(kind, base)| (*kind, base.join(id.as_str())));
        Cgroup {
            dirs: dirs.filter(|(_, dir)| dir.is_dir()).collect(),
        }
    }

    /// Returns the IDs of all instances that have a cgroup.
    pub(super) fn ids(&self) -> Vec<InstanceId> {
        let entries = self
            .all
            .iter()
            .filter_map(|(_, base)| fs::read_dir(base).ok())
            .flatten()
            .flatten();
        let mut ids: Vec<InstanceId> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect();
        ids.sort();
        ids.dedup();
        ids
    }
}

impl Drop for Hierarchies {
    fn drop(&mut self) {
        self.all.iter().for_each(|(_, base)| remove_base(base));
    }
}

impl Cgroup {
    /// Moves a process into the cgroups. Future children inherit them.
    ///
    /// The first move after an idle period waits for an RCU grace period (13 ms observed).
    pub(super) fn add(&self, pid: i32) -> io::Result<()> {
        self.dirs
            .iter()
            .try_for_each(|(_, dir)| write(&dir.join("cgroup.procs"), &pid.to_string()))
    }

    /// Moves a process and its existing descendants into the cgroups.
    pub(super) fn add_tree(&self, pid: i32) -> io::Result<()> {
        self.add(pid)?;
        for child in tree::children(pid) {
            // The child may have exited in the meantime.
            _ = self.add_tree(child);
        }
        Ok(())
    }

    /// Whether the memory and CPU limits are enforced; true for an unset limit.
    pub(super) fn holds(&self, limits: Limits) -> (bool, bool) {
        let any = |can: fn(HierarchyKind) -> bool| self.dirs.iter().any(|(kind, _)| can(*kind));
        (
            limits.memory.is_none() || any(HierarchyKind::limits_memory),
            limits.cpu.is_none() || any(HierarchyKind::limits_cpu),
        )
    }

    /// The PIDs currently in the cgroup.
    pub(super) fn members(&self) -> Vec<i32> {
        let lists = self
            .dirs
            .iter()
            .filter_map(|(_, dir)| fs::read_to_string(dir.join("cgroup.procs")).ok());
        let mut pids: Vec<i32> = lists
            .flat_map(|list| list.lines().flat_map(str::parse).collect::<Vec<_>>())
            .collect();
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// Freezes or thaws all processes at once. `None` if no cgroup supports freezing.
    pub(super) fn set_frozen(&self, frozen: bool) -> Option<io::Result<()>> {
        Some(self.freezer()?.set(frozen))
    }

    /// Whether the members are frozen or being frozen.
    pub(super) fn is_frozen(&self) -> bool {
        self.freezer().is_some_and(|freezer| freezer.is_frozen())
    }

    pub(super) fn freezer(&self) -> Option<Freezer> {
        let (kind, dir) = self.dirs.iter().find(|(kind, _)| kind.freezes())?;
        Some(Freezer::of(dir, matches!(kind, HierarchyKind::V2 { .. })))
    }

    /// The number of members that were OOM-killed.
    pub(super) fn oom_kills(&self) -> u64 {
        let counts = self.dirs.iter().filter_map(|(kind, dir)| {
            let file = if *kind == HierarchyKind::V1Memory {
                "memory.oom_control"
            } else {
                "memory.events"
            };
            oom::kills(&dir.join(file))
        });
        counts.sum()
    }

    /// Removes the groups, which must be empty. Blocks.
    pub(super) fn remove(&self) {
        for (_, dir) in &self.dirs {
            for delay_ms in 1..=REMOVE_TRIES {
                match fs::remove_dir(dir) {
                    Ok(()) => break,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                    Err(_) => std::thread::sleep(Duration::from_millis(delay_ms)),
                }
            }
        }
    }
}

fn make(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

fn limit(kind: HierarchyKind, dir: &Path, limits: Limits) -> io::Result<()> {
    if let Some(bytes) = limits.total_memory.filter(|_| kind.limits_memory()) {
        let file = if kind == HierarchyKind::V1Memory {
            "memory.limit_in_bytes"
        } else {
            "memory.max"
        };
        // cgroup v1 rejects a limit below current usage. Retried on the next start.
        _ = write(&dir.with_file_name(file), &bytes.to_string());
    }
    if let Some(bytes) = limits.memory.filter(|_| kind.limits_memory()) {
        let bytes = bytes.to_string();
        if kind == HierarchyKind::V1Memory {
            write(&dir.join("memory.limit_in_bytes"), &bytes)?;
            // Ignore errors: this file does not exist if swap accounting is disabled.
            _ = write(&dir.join("memory.memsw.limit_in_bytes"), &bytes);
        } else {
            write(&dir.join("memory.max"), &bytes)?;
            // Disable swap so that the limit holds, and OOM-kill the whole instance at once.
            _ = write(&dir.join("memory.swap.max"), "0");
            _ = write(&dir.join("memory.oom.group"), "1");
        }
    }
    if let Some(millicores) = limits.cpu.filter(|_| kind.limits_cpu()) {
        let quota = (u64::from(millicores) * CPU_PERIOD / 1000).max(CPU_QUOTA_MIN);
        if kind == HierarchyKind::V1Cpu {
            write(&dir.join("cpu.cfs_period_us"), &CPU_PERIOD.to_string())?;
            write(&dir.join("cpu.cfs_quota_us"), &quota.to_string())?;
        } else {
            write(&dir.join("cpu.max"), &format!("{quota} {CPU_PERIOD}"))?;
        }
    }
    Ok(())
}

/// A mounted cgroup hierarchy.
#[derive(Debug, PartialEq, Eq)]
struct CgroupMount {
    is_v2: bool,
    /// Names of version 1 controllers.
    controllers: Vec<String>,
    point: PathBuf,
    /// The daemon's own cgroup, relative to the mount point.
    own: PathBuf,
}

/// Reads the hierarchies from `/proc/self/mountinfo`, and our own group in each from
/// `/proc/self/cgroup`.
fn mounts(mountinfo: &str, own: &str) -> Vec<CgroupMount> {
    let groups = ProcessCGroups::from_read(own.as_bytes()).map_or(Vec::new(), |all| all.0);
    let mounts = mountinfo.lines().flat_map(MountInfo::from_line);
    let mounts = mounts.filter(|mount| matches!(&*mount.fs_type, "cgroup" | "cgroup2"));
    Vec::from_iter(mounts.map(|mount| {
        let is_v2 = mount.fs_type == "cgroup2";
        let controllers = Vec::from_iter(mount.super_options.into_keys());
        let own = groups.iter().find(|group| match group.controllers.first() {
            Some(name) => controllers.contains(name),
            None => is_v2,
        });
        let path = own.map_or("", |group| &group.pathname);
        // In a container without a cgroup namespace, the hierarchy is mounted at the
        // container's group.
        let path = path.strip_prefix(&mount.root).unwrap_or(path);
        CgroupMount {
            is_v2,
            controllers,
            point: mount.mount_point,
            own: path.trim_start_matches('/').into(),
        }
    }))
}

/// Picks a location for `maelstrom/<node>`. Prefers our own cgroup, so that the daemon's limits
/// cover its instances. Falls back to the root, because v2's no-internal-processes rule can prevent
/// delegating controllers.
fn usable(mount: &CgroupMount, node: NodeId) -> Option<(HierarchyKind, PathBuf)> {
    let has = |name: &str| mount.controllers.iter().any(|one| one == name);
    let v1_kind = [
        ("freezer", HierarchyKind::V1Freezer),
        ("memory", HierarchyKind::V1Memory),
        ("cpu", HierarchyKind::V1Cpu),
    ];
    let v1_kind = v1_kind
        .iter()
        .find(|(name, _)| has(name))
        .map(|(_, kind)| *kind);
    if !mount.is_v2 && v1_kind.is_none() {
        return None;
    }
    let mut fallback = None;
    for parent in [mount.point.join(&mount.own), mount.point.clone()] {
        let base = parent.join("maelstrom").join(node.to_string());
        let offered = if mount.is_v2 {
            enable_controllers(&parent)
        } else {
            Vec::new()
        };
        let Ok(enabled) = create_base(&base) else {
            continue;
        };
        // The directories were only created as a probe; the first instance recreates them.
        remove_base(&base);
        if let Some(kind) = v1_kind.filter(|_| !mount.is_v2) {
            return Some((kind, base));
        }
        let can = |name: &str| enabled.iter().any(|one| one == name);
        let found = (
            HierarchyKind::V2 {
                memory: can("memory"),
                cpu: can("cpu"),
            },
            base,
        );
        if found.0
            == (HierarchyKind::V2 {
                memory: true,
                cpu: true,
            })
        {
            return Some(found);
        }
        // If even the v2 root offers no controllers (they are bound to v1), use the first candidate
        // location.
        if offered.is_empty() && parent == mount.point {
            return Some(fallback.unwrap_or(found));
        }
        fallback.get_or_insert(found);
    }
    fallback
}

/// Creates `maelstrom/<node>` and returns the controllers that groups in it have.
fn create_base(base: &Path) -> io::Result<Vec<String>> {
    let top = base.parent().unwrap_or(base);
    make(top)?;
    make(base)?;
    enable_controllers(top);
    Ok(enable_controllers(base))
}

/// Removes `maelstrom/<node>` and `maelstrom` if they are empty.
fn remove_base(base: &Path) {
    for dir in base.ancestors().take(2) {
        _ = fs::remove_dir(dir);
    }
}

/// Enables the memory and CPU controllers for the children of a v2 cgroup. Returns the controllers
/// enabled afterwards.
fn enable_controllers(dir: &Path) -> Vec<String> {
    for name in ["memory", "cpu"] {
        // Ignore errors: the write fails if the controller is unavailable or the cgroup itself
        // contains processes.
        _ = write(&dir.join("cgroup.subtree_control"), &format!("+{name}"));
    }
    let enabled = fs::read_to_string(dir.join("cgroup.subtree_control")).unwrap_or_default();
    enabled
        .split_ascii_whitespace()
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIXED: &str = "\
32 31 0:29 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu,cpuacct
35 31 0:32 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime shared:4 - cgroup2 cgroup2 rw
42 31 0:39 / /proc rw - proc proc rw";

    #[test]
    fn hierarchies_of_both_versions_are_found_with_our_own_group() {
        let found = mounts(
            MIXED,
            "9:name=systemd:/\n4:memory:/a/b\n1:cpu,cpuacct:/\n0::/user.slice",
        );
        let short: Vec<_> = found
            .iter()
            .map(|mount| (mount.is_v2, mount.point.to_str(), mount.own.to_str()))
            .collect();
        assert_eq!(
            short,
            [
                (false, Some("/sys/fs/cgroup/cpu"), Some("")),
                (false, Some("/sys/fs/cgroup/memory"), Some("a/b")),
                (true, Some("/sys/fs/cgroup/unified"), Some("user.slice")),
            ]
        );
    }

    #[test]
    fn a_container_without_a_cgroup_namespace_is_found_below_its_mount() {
        let info = "32 31 0:29 /docker/abc /sys/fs/cgroup rw - cgroup2 cgroup rw";
        assert_eq!(
            mounts(info, "0::/docker/abc/inner")[0].own,
            PathBuf::from("inner")
        );
    }

    #[test]
    fn without_cgroups_every_operation_does_nothing() {
        let id: InstanceId = "api-1".parse().expect("an id");
        let group = Hierarchies::default().create(
            &id,
            Limits {
                memory: Some(1),
                cpu: Some(1),
                total_memory: None,
            },
        );
        assert_eq!(
            group.holds(Limits {
                memory: Some(1),
                cpu: None,
                total_memory: None
            }),
            (false, true)
        );
        assert!(
            group.set_frozen(true).is_none() && group.members().is_empty() && group.add(1).is_ok()
        );
    }
}
