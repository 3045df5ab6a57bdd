//! `maelctl es run`: triggers a run of a schedule.

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl es run nightly\n")]
pub(crate) struct Args {
    /// Name of the schedule
    #[arg(value_parser = targets::name, add = names::sources())]
    name: String,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand_sources([&mut args.name], |it| it.kind == "cron", context).await?;
    let run = context.client.trigger_run(&args.name).await?;
    let text = format!(
        "run {} triggered; check its result with `maelctl es show {}`",
        run.run, args.name
    );
    context.show(&run, &run.run, text)
}
