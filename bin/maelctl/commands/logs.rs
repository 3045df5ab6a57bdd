//! `maelctl logs`: prints and searches the output of components, and their access logs.

use std::borrow::Cow;

use maelstrom::admin::api::{LogLine, LogQuery, TAIL_MAX};
use maelstrom::base::id::InstanceId;
use maelstrom::model::terminal::sanitized;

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
  maelctl logs --run nightly/2026-11-28T02:00:00Z
  maelctl logs hello --access --since 1d | goaccess --log-format=COMBINED -
  maelctl logs hello --stream stderr --raw
  maelctl logs hello -o json | jq -r .text
";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    /// Names of components [default: all]
    #[arg(value_name = "NAME", value_parser = cli::name, add = names::components())]
    names: Vec<String>,
    /// Keep printing new lines
    #[arg(short, long)]
    follow: bool,
    /// Only lines from this time on: 10m, 14:05, "yesterday 14:05", "2026-01-31 14:05" or RFC 3339
    #[arg(long, value_name = "TIME")]
    since: Option<TimeSpec>,
    /// Only lines up to this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<TimeSpec>,
    /// Only lines that match this regular expression, each with its whole stack trace
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Only lines of this run of a schedule, as `maelctl cron history NAME -o name` prints it
    #[arg(long, value_name = "ID")]
    run: Option<String>,
    /// Print the access log instead, which `comp put --access-log` switches on
    #[arg(long, conflicts_with_all = ["stream", "instance", "run"])]
    access: bool,
    /// Number of lines, the newest ones [default: 100; with --since or --run 100000]
    #[arg(short = 'n', long, value_name = "LINES", value_parser = clap::value_parser!(u32).range(0..=i64::from(TAIL_MAX)))]
    tail: Option<u32>,
    /// Only lines of this instance
    #[arg(long, value_name = "ID", add = names::instances())]
    instance: Option<InstanceId>,
    /// Only lines of this stream; `system` has messages of Maelstrom
    #[arg(long, value_parser = ["stdout", "stderr", "system"])]
    stream: Option<String>,
    /// Print the time of each line
    #[arg(short, long)]
    timestamps: bool,
    /// Print only the text, without node and instance
    #[arg(long, conflicts_with = "timestamps")]
    raw: bool,
}

pub(crate) async fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if context.format == Format::Yaml {
        return Err(Failure::usage("this command does not support -o yaml")
            .hint("use -o json, which prints one object per line"));
    }
    let (since, until) = time_spec::range(args.since, args.until, context.now)?;
    let query = LogQuery {
        components: Some(args.names.join(",")),
        since,
        until,
        grep: args.grep,
        run: args.run,
        tail: args.tail,
        follow: args.follow,
        instance: args.instance,
        stream: args
            .stream
            .or_else(|| args.access.then(|| "access".to_owned())),
    };
    let mut lines = context.client.all_logs(&query).await?;
    let (mut count, mut partial) = (0, false);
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
        context.print_status("the node closed the connection");
    } else if count == 0 {
        context.print_status(&nothing(&args.names, args.access));
    } else if count == TAIL_MAX && args.tail.is_none() {
        context.print_status(&format!(
            "these are the last {TAIL_MAX} lines; --until shows earlier ones"
        ));
    }
    if partial {
        Err(Failure::silent(Exit::Partial))
    } else {
        Ok(())
    }
}

fn nothing(names: &[String], access: bool) -> String {
    let of = match names {
        [] => String::new(),
        [name] => format!(" for component {name}"),
        names => format!(" for components {}", names.join(", ")),
    };
    if access {
        format!(
            "no log lines{of}; `maelctl comp set NAME --access-log combined` switches an access log on"
        )
    } else {
        format!("no log lines{of}")
    }
}

fn text(line: &LogLine, raw: bool, timestamps: bool, context: &Context) -> String {
    // A file gets the original text; for a terminal, control characters are removed.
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
