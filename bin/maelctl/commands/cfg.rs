//! `maelctl cfg`: subcommands for settings and secrets, and their shared `--component` flag.

use clap::Subcommand;
use maelstrom::base::id::ComponentName;
use maelstrom::model::cfg::{CfgKey, CfgName};

use crate::context::Context;
use crate::exit::Failure;
use crate::names;

mod ls;
mod put;
mod rm;
mod show;

const AFTER: &str = "\
    A component gets the settings that its definition names (`comp put --cfg NAME`), and all that were set with \
    --component for it (those need no --cfg). It gets each one as an environment variable of the same name, or as a \
    file. A new value replaces the instances that use it, without downtime.";

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl cfg put LOG_LEVEL=debug\n  maelctl cfg put DATABASE_URL --secret --file - --component api\n  maelctl cfg ls\n",
    after_help = AFTER,
    disable_help_subcommand = true
)]
pub(crate) enum SettingCommand {
    /// Create or replace a setting
    Put(put::Args),
    /// List settings
    #[command(alias = "list")]
    Ls(ls::Args),
    /// Show a setting; the value of a secret stays hidden
    #[command(alias = "get")]
    Show(show::Args),
    /// Remove settings
    #[command(alias = "delete")]
    Rm(rm::Args),
}

pub(crate) async fn run(command: SettingCommand, context: &Context) -> Result<(), Failure> {
    match command {
        SettingCommand::Put(args) => put::run(args, context).await,
        SettingCommand::Ls(args) => ls::run(&args, context).await,
        SettingCommand::Show(args) => show::run(args, context).await,
        SettingCommand::Rm(args) => rm::run(&args, context).await,
    }
}

/// The component that a setting belongs to.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ScopeArgs {
    /// For this component only; overrides the shared value
    #[arg(short, long, value_name = "COMPONENT", add = names::components())]
    component: Option<ComponentName>,
}

impl ScopeArgs {
    fn key(&self, name: &CfgName) -> CfgKey {
        CfgKey {
            component: self.component.clone(),
            name: name.clone(),
        }
    }
}
