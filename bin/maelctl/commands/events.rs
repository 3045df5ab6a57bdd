//! `maelctl events`: prints the cluster event log.

use maelstrom_admin::api::{EVENTS_MAX, EventQuery, EventView, List};
use maelstrom_base::id::{ComponentName, NodeName};
use maelstrom_model::terminal::sanitized;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::Format;
use crate::targets;
use crate::time_spec::{self, TimeSpec};

const EXAMPLES: &str = "\
Examples:
  maelctl events --since 10m
  maelctl events --since 'yesterday 14:00' --until 'yesterday 14:10'
  maelctl events -f --component hello
  maelctl events --on n2 -o wide
  maelctl events -f -o json | jq -r .text
";

const AFTER_HELP: &str = "\
    Events have the same retention period as logs, which is 7 days by default. With --since or \
    --until, the command searches the event history of all nodes.";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// Stream new events as they occur
    #[arg(short, long)]
    follow: bool,
    /// Filter events by component
    #[arg(long, value_name = "NAME", value_parser = targets::component_name, add = names::components())]
    component: Option<ComponentName>,
    /// Filter events by node name or ID
    #[arg(long, value_name = "NODE", add = names::nodes())]
    on: Option<NodeName>,
    /// Show events since this time: 10m, 14:05, "yesterday 14:05", "2026-01-31 14:05" or an RFC
    /// 3339 timestamp
    #[arg(long, value_name = "TIME")]
    since: Option<TimeSpec>,
    /// Show events up to this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<TimeSpec>,
    /// Number of most recent events to show [default: 100, or all with --since]
    #[arg(short = 'n', long, value_name = "ENTRIES", value_parser = clap::value_parser!(u32).range(0..=i64::from(EVENTS_MAX)))]
    tail: Option<u32>,
}

/// Default number of entries, sized for a large terminal.
const DEFAULT_TAIL: u32 = 100;

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand(&mut args.component, context).await?;
    if args.follow && context.format == Format::Yaml {
        return Err(
            Failure::usage("this command does not support -o yaml with --follow")
                .hint("use -o json, which prints one object per line"),
        );
    }

    let (since, until) = time_spec::range(args.since, args.until, context.now)?;
    let default_tail = since.is_none().then_some(DEFAULT_TAIL);
    let query = EventQuery {
        component: args.component,
        node: args.on,
        since_ms: None,
        since,
        until,
        tail: args.tail.or(default_tail),
        follow: args.follow,
    };
    let mut events = context.client.events(&query).await?;

    if !args.follow {
        let mut list = List::new(Vec::new());
        while let Some(event) = events.next().await? {
            match event.kind.as_str() {
                "gap" => context.print_status(&sanitized(&event.text)),
                _ => list.items.push(event),
            }
        }

        let table = context
            .table(&list.items, |event| &event.subject)
            .column("AGE", |event| context.ago(&event.at))
            .wide("TIME", |event| &event.at)
            .column("NODE", |event| &event.node)
            .column("KIND", |event| &event.kind)
            .column("SUBJECT", subject)
            .column("MESSAGE", describe_event);
        return context.list(&list, &table, "no events");
    }

    while let Some(event) = events.next().await? {
        context.stream(&event, sanitized(&event.subject), line(&event))?;
    }
    context.print_status("the node closed the connection; rerun the command to keep following");
    Ok(())
}

/// Formats the subject's kind and name. The kind is omitted for instances, whose ids are
/// recognizable.
pub(crate) fn subject(event: &EventView) -> String {
    match event.what.as_str() {
        "instance" | "" => event.subject.clone(),
        what => format!("{what} {}", event.subject),
    }
}

fn describe_event(event: &EventView) -> String {
    let text = event.output.after(&event.text);
    match &event.by {
        Some(by) => format!("{text} (by {by})"),
        None => text,
    }
}

/// Formats an entry for `--follow`, in fixed-width columns.
fn line(event: &EventView) -> String {
    let at = &event.at;
    let node = &event.node;
    let kind = &event.kind;
    let text = describe_event(event);
    let text = format!("{at}  {node:<8}  {kind:<9}  {:<24}  {text}", subject(event));
    sanitized(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use maelstrom_model::reason::ProgramOutput;

    use super::*;

    #[test]
    fn entry_is_one_line_without_control_characters() {
        let event = EventView {
            at: "2026-01-01T00:00:00.000Z".into(),
            node: "n1".into(),
            kind: "crashed".into(),
            what: "instance".into(),
            subject: "api-1".into(),
            component: Some("api".into()),
            text: "exited".into(),
            output: ProgramOutput::new(["\u{1b}[2J\nx"]),
            by: None,
        };
        let text = line(&event);
        assert!(
            text.contains("n1        crashed    api-1 ") && !text.contains('\u{1b}'),
            "{text}"
        );
        assert!(!text.contains('\n'), "{text}");
    }
}
