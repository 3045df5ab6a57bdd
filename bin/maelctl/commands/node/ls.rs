//! `maelctl node ls`: lists nodes.

use std::collections::BTreeSet;
use std::fmt::Display;

use maelstrom_admin::api::{ByteUsage, NodeState, NodeView};
use maelstrom_base::text::Join;

use crate::context::Context;
use crate::exit::Failure;
use crate::output::{age, bytes, optional};

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let list = context.client.nodes().await?;
    let memory = |node: &NodeView| {
        optional(node.memory.map(|memory| {
            let used = memory.total.saturating_sub(memory.available);
            format!("{}/{}", bytes(used), bytes(memory.total))
        }))
    };
    let queried = list.items.iter().find(|node| node.own);
    let reached = |node: &NodeView| match queried {
        Some(queried) if !node.answered && node.state == NodeState::Alive => {
            format!("{}, unreachable from {}", node.state, queried.name)
        }
        Some(_) | None => state(node),
    };
    // Leave a cell empty if its node did not respond.
    let known = |node: &NodeView, value: &dyn Display| optional(node.answered.then_some(value));

    let shared = shared_names(&list.items);
    for name in &shared {
        context.print_status(&format!(
            "multiple nodes are named {name}; refer to them by ID, or rename one with `maelctl node set ID --name NAME`"
        ));
    }
    let name = |node: &NodeView| {
        if shared.contains(node.name.as_str()) {
            format!("{} ({})", node.name, node.id)
        } else {
            node.name.clone()
        }
    };

    let table = context
        .table(&list.items, |node| {
            if shared.contains(node.name.as_str()) {
                &node.id
            } else {
                &node.name
            }
        })
        .column("NAME", name)
        .column("STATE", reached)
        .column("MODE", mode)
        .column("ADDRESS", |node| &node.peer)
        .column("INSTANCES", |node| known(node, &node.instances))
        .column("LOAD", load)
        .column("MEMORY", memory)
        .column("DISK", disks)
        .column("RTT", rtt)
        .column("LAG", lag)
        .column("CLOCK", offset)
        .wide("RUNTIME", |node| &node.runtime)
        .wide("COMPONENTS", |node| known(node, &node.components))
        .wide("RESERVED", |node| {
            optional(node.memory.map(|memory| bytes(memory.reserved)))
        })
        .wide("LABELS", labels)
        .wide("HTTP", |node| &node.address)
        .wide("ID", |node| &node.id)
        .column("VERSION", |node| &node.version)
        .column("AGE", |node| known(node, &age(node.age_ms)));
    context.list(&list, &table, "no nodes")
}

/// Formats the disk usage, followed by that of Docker's disk if it is separate.
fn disks(node: &NodeView) -> String {
    let usage = |disk: ByteUsage| format!("{}%", (disk.used * 100).div_ceil(disk.total.max(1)));
    let docker = node.docker_disk.map(|it| format!("docker:{}", usage(it)));
    node.disk.map(usage).into_iter().chain(docker).join(",")
}

/// Returns duplicate node names.
fn shared_names(nodes: &[NodeView]) -> BTreeSet<&str> {
    let mut seen = BTreeSet::new();
    let names = nodes.iter().map(|node| node.name.as_str());
    names.filter(|name| !seen.insert(*name)).collect()
}

/// Formats the membership state, noting an unresponsive runtime.
pub(super) fn state(node: &NodeView) -> String {
    if node.runtime_lost {
        format!("{}, {} runtime is not responding", node.state, node.runtime)
    } else {
        node.state.to_string()
    }
}

/// Formats the effective mode, which includes an automatic drain.
pub(super) fn mode(node: &NodeView) -> String {
    if node.disk_pressure {
        "draining (disk pressure)".to_owned()
    } else {
        node.mode.to_string()
    }
}

/// Formats the labels as comma-separated `key=value` pairs.
pub(super) fn labels(node: &NodeView) -> String {
    let labels = node.labels.iter();
    labels
        .map(|(key, value)| format!("{key}={value}"))
        .join(",")
}

pub(super) fn load(node: &NodeView) -> String {
    optional(node.load.map(|load| format!("{load:.2}")))
}

/// Round-trip time to the node.
pub(super) fn rtt(node: &NodeView) -> String {
    optional(node.rtt_ms.map(|rtt| format!("{rtt:.1}ms")))
}

/// Registry replication lag relative to the queried node.
pub(super) fn lag(node: &NodeView) -> String {
    match node.registry_lag_ms {
        None => String::new(),
        Some(0) => "none".to_owned(),
        Some(ms) if ms < 1000 => format!("{ms}ms"),
        Some(ms) => age(ms),
    }
}

/// Wall clock offset of the node; positive if ahead.
pub(super) fn offset(node: &NodeView) -> String {
    optional(node.clock_offset_ms.map(|ms| format!("{ms:+}ms")))
}
