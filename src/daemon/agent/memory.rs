//! Host memory statistics, capped by the daemon's cgroup limits.

use std::path::Path;

use maelstrom_admin::api::NodeMemory;
use procfs::{Current as _, FromRead as _, Meminfo, ProcessCGroups};

/// Reads the memory statistics, or `None` if unavailable. `reserved` is the bytes reserved by
/// instances.
pub(crate) fn memory(reserved: u64) -> Option<NodeMemory> {
    let machine = Meminfo::current().ok()?;
    // The daemon's own limit, as in a container or a systemd slice, also holds for its instances.
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), "/proc/self/cgroup");
    let total = machine.mem_total.min(limit.unwrap_or(u64::MAX));
    Some(NodeMemory {
        total,
        available: machine.mem_available?.min(total),
        reserved,
    })
}

/// The lowest memory limit in this process's cgroup hierarchy, in bytes. `root` is the cgroup mount
/// point and `own` the process's cgroup file.
fn cgroup_limit(root: &Path, own: &str) -> Option<u64> {
    let own = ProcessCGroups::from_file(own).ok()?;
    let limits = own.into_iter().flat_map(|group| {
        let (mount, file) = match &group.controllers[..] {
            [] => (root.to_owned(), "memory.max"),
            [name] if name == "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return Vec::new(),
        };

        let own_group = mount.join(group.pathname.trim_start_matches('/'));
        let groups = own_group
            .ancestors()
            .take_while(|group| group.starts_with(&mount));
        let limit = |group: &Path| -> Option<u64> {
            let text = std::fs::read_to_string(group.join(file)).ok()?;
            text.trim().parse().ok()
        };
        groups.filter_map(limit).collect()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_cgroup_limit_applies() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path();
        let own = dir.path().join("own");
        let write = |path: &str, text: &str| {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().expect("a parent directory")).expect("created");
            std::fs::write(path, text).expect("written");
        };
        write("system.slice/maelstrom.service/memory.max", "max\n");
        write("system.slice/memory.max", "1073741824\n");
        write("memory/docker/abc/memory.limit_in_bytes", "536870912\n");
        write("memory/memory.limit_in_bytes", "9223372036854771712\n");
        for (text, limit) in [
            ("0::/system.slice/maelstrom.service\n", Some(1 << 30)),
            ("5:cpu:/x\n4:memory:/docker/abc\n0::/\n", Some(512 << 20)),
            ("0::/other\n", None),
        ] {
            std::fs::write(&own, text).expect("written");
            assert_eq!(cgroup_limit(root, &own.to_string_lossy()), limit, "{text}");
        }
    }
}
