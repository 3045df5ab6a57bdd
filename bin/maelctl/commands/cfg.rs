//! `maelctl cfg`: subcommands for settings and secrets, and their shared `--component` flag.

use clap::Subcommand;
use maelstrom_base::id::ComponentName;
use maelstrom_model::cfg::{CfgKey, CfgName};

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::targets;

mod ls;
mod project;
mod put;
mod rm;
mod show;

const AFTER_HELP: &str = "\
    With -p and without --component, these commands act on the variables that the project keeps, and a \
    change is an ordinary release. To pass a cluster-wide configuration value to a component outside a project, run \
    `maelctl comp set COMPONENT --cfg NAME`. A configuration value that you create with \
    --component is passed to that component automatically. A component receives each configuration \
    value as an environment variable or as a file. Changing a configuration value triggers a \
    rolling update of the components that use it.";

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl cfg put -p shop LOG_LEVEL=debug\n  maelctl cfg put DATABASE_URL --secret --file - --component api\n  maelctl cfg ls\n",
    after_help = AFTER_HELP,
    disable_help_subcommand = true
)]
pub(crate) enum SettingCommand {
    /// Create or replace a setting (a named configuration value)
    Put(put::Args),
    /// List settings
    Ls(ls::Args),
    /// Show a configuration value (secret values are never displayed)
    Show(show::Args),
    /// Remove settings
    Rm(rm::Args),
}

pub(crate) async fn run(command: SettingCommand, context: &Context) -> Result<(), Failure> {
    match command {
        SettingCommand::Put(args) => put::run(args, context).await,
        SettingCommand::Ls(args) => ls::run(args, context).await,
        SettingCommand::Show(args) => show::run(args, context).await,
        SettingCommand::Rm(args) => rm::run(args, context).await,
    }
}

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl secret put -p shop API_KEY --file api.key\n  maelctl secret ls -p shop\n",
    after_help = "A secret is a configuration value that is stored encrypted. With -p and without \
                  --component, these commands act on the variables and secret files that the project \
                  keeps, and a change is an ordinary release. Outside a project, the --cfg flag \
                  injects both secrets and plain-text configuration values into a component, as in \
                  `maelctl comp set api --cfg API_KEY`. Creating a secret replaces any plain-text \
                  configuration value that was stored with the same name and --component.",
    disable_help_subcommand = true
)]
pub(crate) enum SecretCommand {
    /// Create or replace a secret
    #[command(
        mut_arg("secret", |arg| arg.hide(true)),
        before_help = "Examples:\n  maelctl secret put -p shop API_KEY --file api.key\n  maelctl secret put -p shop worker.env:API_KEY --file -\n  maelctl secret put --env-file .env --component api\n"
    )]
    Put(put::Args),
    /// List secrets without their values
    #[command(before_help = "Examples:\n  maelctl secret ls\n")]
    Ls(ls::Args),
    /// Remove secrets (same as `maelctl cfg rm`)
    #[command(before_help = "Examples:\n  maelctl secret rm API_KEY\n")]
    Rm(rm::Args),
}

pub(crate) async fn run_secret(command: SecretCommand, context: &Context) -> Result<(), Failure> {
    match command {
        SecretCommand::Put(mut args) => {
            args.secret = true;
            put::run(args, context).await
        }
        SecretCommand::Ls(mut args) => {
            args.secrets_only = true;
            ls::run(args, context).await
        }
        SecretCommand::Rm(args) => rm::run(args, context).await,
    }
}

/// The component that a setting belongs to.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ScopeArgs {
    /// Operate on the given component's configuration values or secrets. A value stored for one
    /// component overrides a cluster-wide value of the same name for that component
    #[arg(short, long, value_name = "COMPONENT", value_parser = targets::component_name, add = names::components())]
    component: Option<ComponentName>,
}

impl ScopeArgs {
    async fn expand(&mut self, context: &Context) -> Result<(), Failure> {
        targets::expand(&mut self.component, context).await
    }

    /// The project whose own variables the command is about.
    fn project<'a>(&self, context: &'a Context) -> Option<&'a str> {
        context
            .project
            .as_deref()
            .filter(|_| self.component.is_none())
    }

    fn key(&self, name: &CfgName) -> CfgKey {
        CfgKey {
            component: self.component.clone(),
            name: name.clone(),
        }
    }
}
