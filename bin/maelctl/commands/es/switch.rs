//! `maelctl es enable`, `disable`, `hold` and `resume`.

use maelstrom::admin::api::{PutOutcome, VersionPrecondition};
use maelstrom::admin::client::DefinitionKind;

use crate::cli;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Names of the event sources
    #[arg(required = true, value_name = "NAME", value_parser = cli::name, add = names::sources())]
    names: Vec<String>,
}

pub(crate) async fn run(args: &Args, enabled: bool, context: &Context) -> Result<(), Failure> {
    context
        .each(&args.names, async |name| {
            let response = context.client.set_source_enabled(name, enabled).await?;
            for warning in &response.warnings {
                context.print_status(&format!("warning: {warning}"));
            }
            let word = if enabled { "enabled" } else { "disabled" };
            let already = match response.changed {
                PutOutcome::Unchanged => " already",
                PutOutcome::Created | PutOutcome::Updated => "",
            };
            let text = format!("event source {name}{already} {word}");
            context.show(&response, name, text)
        })
        .await
}

pub(crate) async fn hold(args: &Args, is_held: bool, context: &Context) -> Result<(), Failure> {
    let change = async |name: &String| {
        let mut source = context.client.source(name).await?;
        let Some(http) = source.definition.get_mut("http") else {
            return Err(
                Failure::usage(format!("event source {name} is not an HTTP route")).hint(format!(
                    "`es pause` and `es resume` apply only to HTTP routes; use `maelctl es disable {name}` or `maelctl es enable {name}`"
                )),
            );
        };
        http["hold"] = is_held.into();
        let expect = VersionPrecondition::Version(source.version);
        let put = (context.client).put(
            DefinitionKind::Source,
            name,
            &source.definition,
            &expect,
            false,
        );
        let text = if is_held {
            format!(
                "event source {name} paused; requests are queued until you run `maelctl es resume {name}`"
            )
        } else {
            format!("event source {name} resumed")
        };
        context.show(&put.await?, name, text)
    };
    context.each(&args.names, change).await
}
