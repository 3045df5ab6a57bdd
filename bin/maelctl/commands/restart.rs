//! `maelctl restart`: replaces the instances of components with new ones of the same definition.

use maelstrom_admin::api::{PutQuery, VersionPrecondition, rfc3339};
use maelstrom_model::component::RESTART_LABEL;
use serde_json::json;

use crate::cli;
use crate::commands::{comp, targets};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::wait::WaitOptions;

#[derive(Debug, clap::Args)]
#[command(before_help = "Examples:\n  maelctl restart hello\n  maelctl restart hello --wait\n")]
pub(crate) struct Args {
    /// Names of projects or components. A project restarts in dependency order, without its jobs
    #[arg(required = true, value_name = "NAME", value_parser = cli::name, add = names::components())]
    names: Vec<String>,
    /// Wait for the rollout to finish, and exit with code 1 if it fails
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    time: WaitOptions,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let changes = json!({"labels": {RESTART_LABEL: rfc3339(context.now)}});
    let targets = targets::resolve(&args.names, context).await?;
    context
        .each(&targets, async |target| {
            if target
                .spec
                .as_ref()
                .is_some_and(|spec| spec.definition["kind"] == "job")
            {
                return Ok(());
            }
            let has_dependents = targets.iter().any(|other| other.depends_on(target));
            let wait = (args.wait || has_dependents).then_some(args.time);
            comp::change(
                &target.name,
                &changes,
                &VersionPrecondition::Any,
                &PutQuery::default(),
                wait,
                context,
            )
            .await
        })
        .await
}
