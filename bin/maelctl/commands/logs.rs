//! `maelctl logs`: prints and searches the output of components, and their access logs.

use std::borrow::Cow;

use clap::builder::RangedI64ValueParser;
use maelstrom_admin::api::{CONTEXT_MAX, LogLine, LogQuery, TAIL_MAX};
use maelstrom_base::id::InstanceId;
use maelstrom_model::terminal::sanitized;

use crate::cli::{self, Format};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::names;
use crate::time_spec::{self, TimeSpec};

const EXAMPLES: &str = "\
Examples:
  maelctl logs hello
  maelctl logs -f -n 0 hello
  maelctl logs web db --since 'yesterday 14:00' --until 'yesterday 14:10'
  maelctl logs --since 2d --grep '(?i)error|timeout'
  maelctl logs web --grep ZeroDivisionError -B 20
  maelctl logs --run nightly/2026-11-28T02:00:00Z
  maelctl logs hello --access --since 1d | goaccess --log-format=COMBINED -
  maelctl logs hello --stream stderr --raw
  maelctl logs hello -o json | jq -r .text
";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    /// Names of projects or components [default: all]
    #[arg(value_name = "NAME", value_parser = cli::name, add = names::components())]
    names: Vec<String>,
    /// Stream new log lines as they are written
    #[arg(short, long)]
    follow: bool,
    /// Show logs since this time: 10m, 14:05, "yesterday 14:05", "2026-01-31 14:05" or an RFC 3339
    /// timestamp
    #[arg(long, value_name = "TIME")]
    since: Option<TimeSpec>,
    /// Show logs up to this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<TimeSpec>,
    /// Filter logs by regular expression
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Also show this many lines after each match
    #[arg(short = 'A', long, value_name = "LINES", requires = "grep", value_parser = context_lines())]
    after_context: Option<u32>,
    /// Also show this many lines before each match
    #[arg(short = 'B', long, value_name = "LINES", requires = "grep", value_parser = context_lines())]
    before_context: Option<u32>,
    /// Also show this many lines before and after each match
    #[arg(short = 'C', long, value_name = "LINES", requires = "grep", value_parser = context_lines())]
    context_lines: Option<u32>,
    /// Show the logs of one scheduled run, using an ID from `maelctl es show NAME`
    #[arg(long, value_name = "ID")]
    run: Option<String>,
    /// Show the HTTP access log, which the component's `access_log` field enables
    #[arg(long, conflicts_with_all = ["stream", "instance", "run"])]
    access: bool,
    /// Number of most recent lines to show [default: 100, or 100000 with --since or --run]
    #[arg(short = 'n', long, value_name = "LINES", value_parser = clap::value_parser!(u32).range(0..=i64::from(TAIL_MAX)))]
    tail: Option<u32>,
    /// Filter logs by instance
    #[arg(long, value_name = "ID", add = names::instances())]
    instance: Option<InstanceId>,
    /// Filter logs by stream. The `system` stream contains messages from Maelstrom itself
    #[arg(long, value_parser = ["stdout", "stderr", "system"])]
    stream: Option<String>,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Omit the node and instance prefix from each line
    #[arg(long, conflicts_with = "timestamps")]
    raw: bool,
}

fn context_lines() -> RangedI64ValueParser<u32> {
    (0..=i64::from(CONTEXT_MAX)).into()
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if context.format == Format::Yaml {
        return Err(Failure::usage("this command does not support -o yaml")
            .hint("use -o json, which prints one object per line"));
    }
    let (since, until) = time_spec::range(args.since, args.until, context.now)?;
    let targets = super::targets::resolve(&args.names, context).await?;
    let components: Vec<_> = targets.into_iter().map(|target| target.name).collect();
    let query = LogQuery {
        components: Some(components.join(",")),
        since,
        until,
        grep: args.grep,
        before: args.before_context.or(args.context_lines),
        after: args.after_context.or(args.context_lines),
        run: args.run,
        tail: args.tail,
        follow: args.follow,
        instance: args.instance,
        stream: args
            .stream
            .or_else(|| args.access.then(|| "access".to_owned())),
    };
    let mut lines = context.client.all_logs(&query).await?;
    let mut count = 0;
    let mut partial = false;
    while let Some(line) = lines.next().await? {
        partial |= line.missing;
        // Access logs are machine-parsed, so notices go to stderr.
        if line.missing || (line.stream == "system" && line.instance.is_empty()) {
            context.print_status(&line.text);
            continue;
        }
        count += 1;
        let text = text(&line, args.raw, args.timestamps, context);
        context.stream(&line, &text, &text)?;
    }
    if args.follow {
        context.print_status("the node closed the connection; rerun the command to keep following");
    } else if count == 0 {
        context.print_status(&no_lines_message(&components, args.access));
    } else if count == TAIL_MAX && args.tail.is_none() {
        context.print_status(&format!(
            "showing the last {TAIL_MAX} lines; use --until to see earlier lines"
        ));
    }
    if partial {
        Err(Failure::silent(Exit::Partial))
    } else {
        Ok(())
    }
}

fn no_lines_message(names: &[String], access: bool) -> String {
    let of = match names {
        [] => String::new(),
        [name] => format!(" for component {name}"),
        names => format!(" for components {}", names.join(", ")),
    };
    if access {
        format!(
            "no log lines{of}; if the access log is off, add `x-maelstrom: {{access_log: combined}}` to \
             the service, or outside a project, run `maelctl comp set NAME --access-log combined`"
        )
    } else {
        format!("no log lines{of}")
    }
}

fn text(line: &LogLine, raw: bool, timestamps: bool, context: &Context) -> String {
    // Strip control characters only when writing to a terminal; files and pipes get the original
    // text.
    let text = if context.terminal {
        sanitized(&line.text)
    } else {
        Cow::Borrowed(line.text.as_str())
    };
    if raw {
        return text.into_owned();
    }
    let at = if timestamps {
        format!("{} ", line.at)
    } else {
        String::new()
    };
    if line.stream == "access" {
        return format!("{at}{text}");
    }
    let mark = if line.stream == "system" { '*' } else { '|' };
    format!("{at}{} {} {mark} {text}", line.node, line.instance)
}
