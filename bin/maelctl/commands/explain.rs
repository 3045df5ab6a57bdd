//! `maelctl explain`: why a request failed, and why a component runs where it does.

use maelstrom_admin::api::{LogQuery, NodePlacementView, error_line};
use maelstrom_base::text::Join;
use maelstrom_model::terminal::sanitized;

use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::names;
use crate::output::{DetailView, optional};
use crate::targets;

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl explain 5c1e09a7d3b8f246\n  maelctl explain hello\n")]
pub(crate) struct Args {
    /// Error ID from the response to a failed request, or the name of a component to explain its
    /// scaling and placement
    #[arg(value_name = "ID|NAME", value_parser = targets::name, add = names::components())]
    subject: String,
}

pub(crate) async fn run(Args { mut subject }: Args, context: &Context) -> Result<(), Failure> {
    if subject.len() == 16 && subject.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return error(&subject, context).await;
    }
    targets::expand([&mut subject], context).await?;
    component(&subject, context).await
}

/// Looks up an error ID. The node that responded to the client logged the reason in the component's
/// log.
async fn error(id: &str, context: &Context) -> Result<(), Failure> {
    let query = LogQuery {
        grep: Some(format!("^{}", error_line(id))),
        stream: Some("system".to_owned()),
        ..LogQuery::default()
    };
    let mut lines = context.client.all_logs(&query).await?;
    while let Some(line) = lines.next().await? {
        if !line.missing {
            let mut details = DetailView::default();
            details
                .field("time", &line.at)
                .field("node", &line.node)
                .field("reason", sanitized(&line.text));
            return context.show(&line, id, details);
        }
        context.print_status(&line.text);
    }

    Err(Failure::new(
        Exit::NotFound,
        format!("error ID {id} not found in the logs"),
    )
    .hint(
        "the log entry may have expired, or the node that handled the request may be unavailable",
    ))
}

async fn component(name: &str, context: &Context) -> Result<(), Failure> {
    let plan = context.client.explain(name).await?;
    let mut details = DetailView::default();
    details
        .field("component", &plan.component)
        .field("desired", format!("{}: {}", plan.wanted, plan.why));
    if plan.unplaced > 0 {
        let text = format!("{} (no node can run more instances)", plan.unplaced);
        details.field("unschedulable", text);
    }
    details.field("autoscaler node", optional(plan.counted_by.as_ref()));
    if plan.connections > 0 {
        let text = format!("{} (WebSocket and Server-Sent Events)", plan.connections);
        details.field("connections", text);
    }

    let table = context
        .table(&plan.nodes, |node| &node.node)
        .column("NODE", |node| &node.node)
        .column("RANK", |node| node.rank)
        .column("PLANNED", |node| node.planned)
        .column("READY", |node| node.ready)
        .column("STARTING", |node| node.coming)
        .column("EVENTS", |node| node.events)
        .column("REASON", placement_reason);
    context.show(&plan, &plan.component, format!("{details}\n\n{table}"))
}

/// Explains why a node does not run more instances.
fn placement_reason(node: &NodePlacementView) -> String {
    let refused = node.refused.as_ref().map(|reason| match node.planned {
        0 => format!("no instances, because the node {reason}"),
        _ => format!("no additional instances, because the node {reason}"),
    });
    let waits = node
        .waits_for
        .as_ref()
        .map(|what| format!("waiting for {what}"));
    match (refused, waits) {
        (None, None) if node.planned == 0 => "eligible, no instances assigned".to_owned(),
        (refused, waits) => refused.into_iter().chain(waits).join("; "),
    }
}
