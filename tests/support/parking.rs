//! The containers that a node has parked, according to its log.

use super::daemon::Daemon;

/// The IDs of all containers that the node has parked for a component.
pub fn parked(node: &Daemon, name: &str) -> Vec<String> {
    let log = node.log();
    let lines = log
        .lines()
        .filter(|line| line.contains("parked a container"));
    let ids = lines.filter_map(|line| line.split_once("instance=")?.1.split(' ').next());
    ids.filter(|id| id.starts_with(name))
        .map(str::to_owned)
        .collect()
}

/// Waits for a component's parked container with this index, and returns its instance ID.
pub fn until_parked(node: &Daemon, name: &str, index: usize) -> String {
    node.until("a container is parked", || parked(node, name).len() > index);
    parked(node, name).swap_remove(index)
}
