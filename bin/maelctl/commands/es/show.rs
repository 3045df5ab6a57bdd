//! `maelctl es show`: prints the details of an event source.

use crate::cli;
use crate::commands::es::ls;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::{DetailView, optional};

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl es show web\n  maelctl es show web -o yaml\n")]
pub(crate) struct Args {
    /// Name of the event source
    #[arg(value_parser = cli::name, add = names::sources())]
    name: String,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let source = context.client.source(&args.name).await?;
    let updated = context.ago(&source.updated_at);
    let mut details = DetailView::default();
    details
        .field("name", &source.name)
        .field("version", &source.version)
        .field("updated", format!("{updated} ago"))
        .field("state", ls::state(&source));
    if let Some(at) = &source.next_at {
        let more = source.next.iter().skip(1).map(|at| format!("\n{at}"));
        let more: String = more.collect();
        details.field("next", format!("{at} (in {}){more}", context.until(at)));
    }
    details.field("problem", optional(source.problem.as_ref()));
    if let Some(conflict) = &source.conflict {
        let others = conflict.others.join(", ");
        details.conflict("definition", &format!("Conflicting versions: {others}"));
    }
    context.warn_missing(&source.missing_nodes);
    for poller in &source.pollers {
        let mut line = format!(
            "{} polled by node {} (partition {}): {} messages in flight (concurrency limit {}), {} received, {} deleted, {} failed",
            poller.queue,
            poller.node,
            poller.partition,
            poller.in_flight,
            poller.allowed,
            poller.received,
            poller.deleted,
            poller.failed,
        );
        let rare = [
            (poller.released, "returned to the queue"),
            (poller.buried, "moved to the dead-letter queue"),
            (poller.lease_lost, "exceeded the visibility timeout"),
        ];
        for (count, what) in rare.into_iter().filter(|(count, _)| *count > 0) {
            line.push_str(&format!(", {count} {what}"));
        }
        if let Some(oldest) = poller.oldest_ms {
            line.push_str(&format!(", oldest message {}s old", oldest / 1000));
        }
        if let Some(oldest) = poller.oldest_run_ms {
            line.push_str(&format!(", oldest run {}s old", oldest / 1000));
        }
        if let Some(backlog) = poller.backlog {
            line.push_str(&format!(", about {backlog} messages in the queue"));
        }
        line.push_str(&format!("; {} API calls", poller.api_calls));
        details.field("queue", line);
    }
    details.definition(&source.definition);
    context.show(&source, &source.name, details)
}
