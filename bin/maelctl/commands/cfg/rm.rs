//! `maelctl cfg rm`: removes settings.

use maelstrom_model::cfg::CfgName;

use super::ScopeArgs;
use crate::cli::{Confirmation, RmPrecondition};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl cfg rm LOG_LEVEL\n  maelctl cfg rm LOG_LEVEL --component api\n"
)]
pub(crate) struct Args {
    /// Names of the configuration values or secrets
    #[arg(required = true, value_name = "NAME", add = names::settings())]
    names: Vec<String>,
    #[command(flatten)]
    scope: ScopeArgs,
    /// Remove the configuration value or secret even if it is in use. Components that reference it
    /// cannot start new instances, and routes reject the credentials that it held
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    precondition: RmPrecondition,
    #[command(flatten)]
    confirm: Confirmation,
}

pub(crate) async fn run(mut args: Args, context: &Context) -> Result<(), Failure> {
    if let Some(project) = args.scope.project(context) {
        super::project::refuse_precondition(&args.precondition.expect(&args.names)?)?;
        context.confirm_removal("variable", &args.names, args.confirm.yes)?;
        return super::project::remove(project, &args.names, context).await;
    }

    let parse = |name: &String| {
        name.parse()
            .map_err(|it| Failure::usage(format!("name {name:?} {it}")))
    };
    let names: Vec<CfgName> = args.names.iter().map(parse).collect::<Result<_, _>>()?;
    let expect = args.precondition.expect(&names)?;
    args.scope.expand(context).await?;
    context.confirm_removal("setting", &names, args.confirm.yes)?;
    context
        .each(&names, async |name| {
            let key = args.scope.key(name);
            let removed = context
                .client
                .delete_setting(&key, args.force, &expect)
                .await?;
            context.show(&removed, name, format!("{key} removed"))
        })
        .await
}
