//! `maelctl comp rm`: removes components with their event sources and settings.

use maelstrom_admin::client::DefinitionKind;

use crate::cli::{Confirmation, RmPrecondition};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl comp rm hello\n  maelctl comp rm hello twin\n")]
pub(crate) struct Args {
    /// Names of the components
    #[arg(required = true, value_name = "NAME", value_parser = targets::name, add = names::components())]
    names: Vec<String>,
    #[command(flatten)]
    precondition: RmPrecondition,
    #[command(flatten)]
    confirm: Confirmation,
}

/// Lists what will be removed.
async fn print_plan(args: &Args, context: &Context) -> Result<(), Failure> {
    let settings = context.client.settings().await?;

    for name in &args.names {
        let component = context.client.component(name).await?;
        let instances: u32 = component.instances.values().sum();
        context.print_status(&format!("component {name} (instances: {instances})"));
        for source in &component.sources {
            context.print_status(&format!("  event source {source}"));
        }
        for setting in settings
            .items
            .iter()
            .filter(|setting| setting.component.as_deref() == Some(name))
        {
            context.print_status(&format!("  setting {}", setting.name));
        }
    }
    Ok(())
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    targets::expand(&mut args.names, context).await?;
    let expect = args.precondition.expect(&args.names)?;

    if !args.confirm.yes && context.is_interactive() {
        print_plan(&args, context).await?;
    }
    // Scripts need no `--yes`, because one command creates it again.
    let yes = args.confirm.yes || !context.is_interactive();
    context.confirm_removal("component", &args.names, yes)?;

    context
        .each(&args.names, async |name| {
            let removed = context
                .client
                .delete(DefinitionKind::Component, name, &expect)
                .await?;
            context.warn_all(&removed.warnings);

            let mut lines = vec![format!("component {name} removed")];
            let sources = removed.sources.iter();
            lines.extend(sources.map(|source| format!("event source {source} removed")));
            let settings = removed.settings.iter();
            lines.extend(
                settings.map(|setting| format!("setting {setting} of component {name} removed")),
            );
            lines.extend(removed.queued_events.map(|count| {
                format!("queued events and dead letters of component {name} removed: {count}")
            }));
            context.show(&removed, name, lines.join("\n"))
        })
        .await
}
