//! The commands, one file each.
//!
//! A new command is a new file and one line in each of the lists here.

use clap::Subcommand;
use maelstrom::admin::client::{DIAL_COMMAND, serve_stdio};

use crate::context::Context;
use crate::exit::Failure;

mod alert;
mod apply;
mod backup;
mod cert;
mod cfg;
mod cluster;
mod comp;
mod completions;
mod context;
mod cron;
mod es;
mod events;
mod exec;
mod explain;
mod help;
mod invoke;
mod logs;
mod node;
mod port_forward;
mod project;
mod ps;
mod queue;
mod restart;
mod run;
mod scale;
mod stop;
mod token;
mod top;
mod ui;
mod version;
mod volume;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a project from its compose file: show the plan, and carry it out
    #[command(aliases = ["up", "deploy"])]
    Apply(apply::Apply),
    /// Show what `apply` would change
    Diff(apply::Diff),
    /// Roll back a project to an earlier release
    #[command(before_help = "Examples:\n  maelctl rollback shop\n  maelctl rollback shop --to 3\n")]
    Rollback(project::RollbackArgs),
    /// Remove the project of a compose file
    #[command(alias = "down")]
    Delete(apply::Delete),
    /// Projects: list them, follow a release, and undo it
    #[command(subcommand, alias = "projects")]
    Project(project::Project),
    /// Print a project as a compose file, without its secrets
    #[command(before_help = "Examples:\n  maelctl export shop > compose.yaml\n")]
    Export(project::ProjectNameArg),
    /// Components: deploy, list, change and remove them
    #[command(subcommand, alias = "component", alias = "components")]
    Comp(comp::ComponentCommand),
    /// Event sources: the HTTP routes, schedules and queues that start components
    #[command(subcommand, alias = "source", alias = "sources")]
    Es(es::EventSourceCommand),
    /// Schedules: list, run and pause them, and see their past runs
    #[command(subcommand)]
    Cron(cron::Cron),
    /// Settings and secrets for components
    #[command(subcommand, aliases = ["config", "setting", "settings"])]
    Cfg(cfg::SettingCommand),
    /// Manage secrets (encrypted settings)
    #[command(subcommand, alias = "secrets")]
    Secret(cfg::SecretCommand),
    /// Queues: see how full they are, and move or delete their messages
    #[command(subcommand, alias = "queues")]
    Queue(queue::Queue),
    /// Nodes: list, drain and remove them
    #[command(subcommand, alias = "nodes")]
    Node(node::Node),
    /// Volumes: see where the data of components are, move them, and remove them
    #[command(subcommand, alias = "volumes")]
    Volume(volume::Volume),
    /// Certificates for https: see their state, or put your own
    #[command(subcommand, alias = "certs")]
    Cert(cert::Cert),
    /// Alerts: get a message when something is wrong, and when it is over
    #[command(subcommand, alias = "alerts")]
    Alert(alert::Alert),
    /// Tokens: let people and CI use the cluster from other machines
    #[command(subcommand, alias = "tokens")]
    Token(token::Token),
    /// The cluster as a whole: replace its secret
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Explain why a request failed, or why a component runs where it does
    Explain(explain::Explain),
    /// Open the page: whether all is green, what is slow, and what happened
    #[command(alias = "dashboard")]
    Ui(ui::Args),
    /// Watch problems, nodes, components, schedules and queues in the terminal
    Top(top::Args),
    /// List instances
    Ps(ps::Args),
    /// Replace the instances of components with new ones
    Restart(restart::Args),
    /// Set the number of instances of a component
    Scale(scale::Args),
    /// Stop components until they are started again, or end single instances
    Stop(stop::Stop),
    /// Start components that were stopped
    Start(stop::Start),
    /// Print or search the logs of components
    Logs(logs::Args),
    /// Save what the cluster knows to a file, without the data of volumes
    Backup(backup::Args),
    /// Print what happened in the cluster, and why
    Events(events::Args),
    /// Send a request to a component and print the response
    Invoke(Box<invoke::Args>),
    /// Run a job, print its output and end with its exit code
    Run(run::Args),
    /// Run a command or a shell in an instance
    Exec(exec::Args),
    /// Forward a port of this machine to a component
    PortForward(port_forward::Args),
    /// Contexts: the clusters that this machine talks to, usually over ssh
    #[command(subcommand, alias = "contexts")]
    Context(context::Command),
    /// Connects standard input and output to the node, for `--node ssh://...`
    #[command(name = DIAL_COMMAND, hide = true, before_help = "Examples:\n  maelctl dial-stdio\n")]
    DialStdio,
    /// Print a completion script for your shell
    Completions(completions::Args),
    /// Print the versions of maelctl and the node
    #[command(
        before_help = "Examples:\n  maelctl version\n  maelctl version -o json | jq -r .node.version\n"
    )]
    Version,
    /// Print the help of a command, or the exit codes
    Help(help::Args),
}

impl Command {
    /// Whether the command must work regardless of the current context.
    pub(crate) fn ignores_context(&self) -> bool {
        matches!(
            self,
            Self::Context(_) | Self::DialStdio | Self::Help(_) | Self::Completions(_)
        )
    }
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<(), Failure> {
    match command {
        Command::Apply(args) => apply::apply(args, context).await,
        Command::Diff(args) => apply::diff(args, context).await,
        Command::Rollback(args) => project::run(project::Project::Undo(args), context).await,
        Command::Delete(args) => apply::delete(args, context).await,
        Command::Project(command) => project::run(command, context).await,
        Command::Export(which) => project::export(&which, context).await,
        Command::Context(command) => context::run(command, context).await,
        Command::DialStdio => Ok(serve_stdio(&context.client).await?),
        Command::Comp(command) => comp::run(command, context).await,
        Command::Es(command) => es::run(command, context).await,
        Command::Cron(command) => cron::run(command, context).await,
        Command::Cfg(command) => cfg::run(command, context).await,
        Command::Secret(command) => cfg::run_secret(command, context).await,
        Command::Queue(command) => queue::run(command, context).await,
        Command::Node(command) => node::run(command, context).await,
        Command::Volume(command) => volume::run(command, context).await,
        Command::Cert(command) => cert::run(command, context).await,
        Command::Alert(command) => alert::run(command, context).await,
        Command::Token(command) => token::run(command, context).await,
        Command::Cluster(command) => cluster::run(command, context).await,
        Command::Explain(command) => explain::run(command, context).await,
        Command::Ui(args) => ui::run(args, context).await,
        Command::Top(args) => top::run(&args, context).await,
        Command::Ps(args) => ps::run(&args, context).await,
        Command::Restart(args) => restart::run(&args, context).await,
        Command::Scale(args) => scale::run(&args, context).await,
        Command::Stop(args) => stop::stop(&args, context).await,
        Command::Start(args) => stop::start(&args, context).await,
        Command::Logs(args) => logs::run(args, context).await,
        Command::Backup(args) => backup::run(&args, context).await,
        Command::Events(args) => events::run(args, context).await,
        Command::Invoke(args) => invoke::run(*args, context).await,
        Command::Run(args) => run::run(args, context).await,
        Command::Exec(args) => exec::run(args, context).await,
        Command::PortForward(args) => port_forward::run(args, context).await,
        Command::Completions(args) => completions::run(&args, context),
        Command::Version => version::run(context).await,
        Command::Help(args) => help::run(&args, context),
    }
}
