//! `maelctl node show`: prints the details of a node.

use crate::cli;
use crate::commands::node::ls;
use crate::context::Context;
use crate::exit::Failure;
use crate::output::{DetailView, age, bytes};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl node show node2\n  maelctl node show node2 -o json\n"
)]
pub(crate) struct Args {
    /// Name or ID of the node
    #[arg(value_parser = cli::name)]
    name: String,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let node = context.client.node(&args.name).await?;

    let mut details = DetailView::default();
    details
        .field("name", &node.name)
        .field("id", &node.id)
        .field("connected", if node.own { "yes" } else { "" })
        .field(
            "state",
            format!("{} for {}", node.state, age(node.since_ms)),
        )
        .field("mode", ls::mode(&node))
        .field("labels", ls::labels(&node))
        .field("peer address", &node.peer);
    if !node.answered {
        let note = "details are unavailable because the node did not respond";
        details.field("note", note);
        return context.show(&node, &node.name, details);
    }

    details
        .field("http address", &node.address)
        .field("api address", node.api.as_deref().unwrap_or_default())
        .field("version", &node.version)
        .field("age", age(node.age_ms))
        .field(
            "runtime",
            if node.runtime_lost {
                format!("{} (not responding)", node.runtime)
            } else {
                node.runtime.clone()
            },
        )
        .field("instances", node.instances)
        .field("components", node.components)
        .field("load", ls::load(&node));
    if let Some(memory) = node.memory {
        let free = bytes(memory.available);
        let total = bytes(memory.total);
        details
            .field("memory", format!("{free} of {total} free"))
            .field("memory reserved", bytes(memory.reserved));
    }

    details
        .field("round-trip time", ls::rtt(&node))
        .field("replication lag", ls::lag(&node))
        .field("clock offset", ls::offset(&node));

    for (controller, last) in &node.controller_errors {
        let subject = format!("{controller} {}", last.key);
        details.field(
            "controller error",
            format!(
                "{} at {}: {}",
                subject.trim_end(),
                last.failed_at,
                last.error
            ),
        );
    }
    context.show(&node, &node.name, details)
}
