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
    names: Vec<CfgName>,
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
    let expect = args.precondition.expect(&args.names)?;
    args.scope.expand(context).await?;
    context.confirm_removal("setting", &args.names, args.confirm.yes)?;
    context
        .each(&args.names, async |name| {
            let key = args.scope.key(name);
            let removed = context
                .client
                .delete_setting(&key, args.force, &expect)
                .await?;
            context.show(&removed, name, format!("{key} removed"))
        })
        .await
}
