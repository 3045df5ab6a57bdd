//! `maelctl help`: prints the help of a command, a runbook, or the exit codes.

mod runbook;

use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::parser;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl help comp put\n  maelctl help runbook lost-disk\n  maelctl help exit-codes\n"
)]
pub(crate) struct Args {
    /// A command (such as `comp put`), `runbook [NAME]` or `exit-codes`
    #[arg(value_name = "TOPIC")]
    topic: Vec<String>,
}

pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    if args.topic == ["exit-codes"] {
        let lines: String = Exit::ALL
            .iter()
            .map(|(exit, meaning)| format!("{}  {meaning}\n", *exit as u8))
            .collect();
        return context.data(lines.as_bytes());
    }

    if let [first, name @ ..] = args.topic.as_slice()
        && first == "runbook"
    {
        return runbook::run(&name.join("-"), context);
    }

    // clap reports both the help and an unknown topic as an error.
    let topic = args.topic.iter().map(String::as_str);
    match parser::parse(["maelctl"].into_iter().chain(topic).chain(["--help"])) {
        Ok(_) => Ok(()),
        Err(error) => error.exit(),
    }
}
