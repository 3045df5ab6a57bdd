//! `maelctl es pause` and `maelctl es resume`.

use maelstrom_admin::api::{PutOutcome, PutResponse, SourceView, VersionPrecondition};
use maelstrom_admin::client::DefinitionKind;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

#[derive(Debug, clap::Args)]
pub(crate) struct SourceNames {
    /// Names of the event sources
    #[arg(required = true, value_name = "NAME", value_parser = targets::name, add = names::sources())]
    names: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl es pause nightly\n  maelctl es pause --hold shop && ./migrate; maelctl es resume shop\n",
    after_help = "A paused route serves no requests, a paused queue is not polled, and a paused \
                  schedule skips the runs that are due."
)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    which: SourceNames,
    /// Queue the requests of an HTTP route until you resume it, for example during maintenance
    #[arg(long)]
    hold: bool,
}

pub(crate) async fn pause(mut args: PauseArgs, context: &Context) -> Result<(), Failure> {
    let can_pause = |source: &SourceView| !args.hold || source.kind == "http";
    targets::expand_sources(&mut args.which.names, can_pause, context).await?;
    let pause = async |name: &String| {
        if !args.hold {
            let response = context.client.set_source_enabled(name, false).await?;
            return report(&response, "paused", context);
        }

        let source = context.client.source(name).await?;
        if source.kind != "http" {
            let message = format!("event source {name} is not an HTTP route");
            return Err(Failure::usage(message).hint("pause it without --hold"));
        }
        let state = format!("paused; requests are queued until you run `maelctl es resume {name}`");
        report(&set_hold(source, true, context).await?, &state, context)
    };
    context.each(&args.which.names, pause).await
}

pub(crate) async fn resume(mut args: SourceNames, context: &Context) -> Result<(), Failure> {
    let is_paused = |it: &SourceView| !it.enabled || it.definition["http"]["hold"] == true;
    targets::expand_sources(&mut args.names, is_paused, context).await?;
    let resume = async |name: &String| {
        let source = context.client.source(name).await?;
        let response = if source.definition["http"]["hold"] == true {
            set_hold(source, false, context).await?
        } else {
            context.client.set_source_enabled(name, true).await?
        };
        report(&response, "resumed", context)
    };
    context.each(&args.names, resume).await
}

/// Also enables the route, because a disabled route neither holds nor serves requests.
async fn set_hold(
    mut route: SourceView,
    is_held: bool,
    context: &Context,
) -> Result<PutResponse, Failure> {
    route.definition["enabled"] = true.into();
    route.definition["http"]["hold"] = is_held.into();
    let expect = VersionPrecondition::Version(route.version);
    let client = &context.client;
    let kind = DefinitionKind::Source;
    let put = client.put(kind, &route.name, &route.definition, &expect, false);
    Ok(put.await?)
}

fn report(response: &PutResponse, state: &str, context: &Context) -> Result<(), Failure> {
    context.warn_all(&response.warnings);
    let already = if response.changed == PutOutcome::Unchanged {
        " already"
    } else {
        ""
    };
    let text = format!("event source {}{already} {state}", response.name);
    context.show(response, &response.name, text)
}
