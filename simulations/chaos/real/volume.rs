//! Moves a volume back and forth between the Docker nodes during faults. Its component appends to
//! one file, so every copy must be a prefix of the longest. Mounting a stale, empty or partial copy
//! violates this.

use std::time::Duration;

use super::clock::wait;
use super::nodes::API_TIMEOUT;
use super::testbed::{Testbed, lock};
use super::workload::VOLUME;

/// Interval between moves, which take a few seconds each.
const MOVE_INTERVAL: Duration = Duration::from_secs(6);

/// Moves the volume until `is_over`, if two nodes have Docker.
pub fn move_repeatedly(testbed: &Testbed, is_over: impl Fn() -> bool) {
    let engines = testbed.nodes.iter().zip(&testbed.engines);
    let places = engines.filter_map(|(node, engine)| {
        let volumes = lock(engine.as_ref()?).volumes();
        Some((node, volumes.join(VOLUME).join("_data/lines")))
    });
    let places: Vec<_> = places.collect();

    let mut longest = Vec::new();
    let mut moves = 0;
    for (node, _) in places.iter().cycle().take_while(|_| !is_over()) {
        // Delete this node's stale copy, then move the volume here. Both calls are safe for any
        // target: a node refuses to delete the live copy or to move a volume to its current
        // location.
        let name = &node.name;
        let path = format!("/v1/volumes/{VOLUME}");
        let removed = node.call("DELETE", &format!("{path}?node={name}"), "", API_TIMEOUT);
        moves += u32::from(matches!(removed, Ok((200, _))));
        let _ = node.call("POST", &format!("{path}/move?node={name}"), "", API_TIMEOUT);
        wait(MOVE_INTERVAL);

        for (node, file) in &places {
            let lines = std::fs::read(file).unwrap_or_default();
            if lines.starts_with(&longest) {
                longest = lines;
            } else if !longest.starts_with(&lines) {
                let name = &node.name;
                return testbed.find(format!("an instance on {name} wrote to a stale volume"));
            }
        }
    }

    let text = format!("{moves} old copies of the volume were removed after its moves");
    testbed.clock.print_status(&text);
}
