//! `maelctl es rm`: removes event sources.

use maelstrom_admin::client::DefinitionKind;

use crate::cli::{Confirmation, RmPrecondition};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl es rm web\n  maelctl es rm web nightly\n")]
pub(crate) struct Args {
    /// Names of the event sources
    #[arg(required = true, value_name = "NAME", value_parser = targets::name, add = names::sources())]
    names: Vec<String>,
    #[command(flatten)]
    precondition: RmPrecondition,
    #[command(flatten)]
    confirm: Confirmation,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand_sources(&mut args.names, |_| true, context).await?;
    let expect = args.precondition.expect(&args.names)?;
    // Scripts need no `--yes`, because one command creates it again.
    let yes = args.confirm.yes || !context.is_interactive();
    context.confirm_removal("event source", &args.names, yes)?;
    context
        .each(&args.names, async |name| {
            let removed = context
                .client
                .delete(DefinitionKind::Source, name, &expect)
                .await?;
            context.warn_all(&removed.warnings);
            context.show(&removed, name, format!("event source {name} removed"))
        })
        .await
}
