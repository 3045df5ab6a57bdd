//! Subcommand definitions and dispatch, with one module per command.
//!
//! To add a command, add its module, a `Command` variant and a match arm in `run`.

use clap::Subcommand;
use maelstrom_admin::client::{DIAL_COMMAND, serve_stdio};

use crate::context::Context;
use crate::exit::Failure;

mod alert;
mod backup;
mod cert;
mod cfg;
mod cluster;
mod comp;
mod completions;
mod context;
mod cp;
mod deploy;
mod doctor;
mod es;
mod events;
mod exec;
mod explain;
mod help;
mod invoke;
mod lifecycle;
mod logs;
mod node;
mod port_forward;
mod project;
mod ps;
mod queue;
mod run;
mod scale;
mod start;
mod status;
mod stop;
mod token;
mod ui;
mod version;
mod volume;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Deploy a Compose project, Dockerfile or function
    Deploy(Box<deploy::DeployArgs>),
    /// Roll back a project to an earlier release
    #[command(before_help = "Examples:\n  maelctl rollback shop\n  maelctl rollback shop --to 3\n")]
    Rollback(project::RollbackArgs),
    /// Manage projects and their releases
    #[command(subcommand)]
    Project(project::ProjectCommand),
    /// Manage components (services, workers, jobs and functions)
    #[command(subcommand)]
    Comp(comp::ComponentCommand),
    /// Manage event sources (routes, TCP ports, schedules and queues)
    #[command(subcommand)]
    Es(es::EventSourceCommand),
    /// Manage settings (configuration values)
    #[command(subcommand)]
    Cfg(cfg::SettingCommand),
    /// Manage secrets (encrypted configuration values)
    #[command(subcommand)]
    Secret(cfg::SecretCommand),
    /// Manage queues and their messages
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    /// Manage cluster nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage persistent volumes
    #[command(subcommand)]
    Volume(volume::Volume),
    /// Manage TLS certificates
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Manage alert notifications
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Manage API tokens for users and CI
    #[command(subcommand)]
    Token(token::Token),
    /// Create, upgrade or configure a cluster, or rotate its key
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Explain a failed request or a component's placement
    Explain(explain::Args),
    /// Open the dashboard in a browser
    Ui(ui::Args),
    /// Check whether the cluster is healthy, and list its problems
    #[command(before_help = status::EXAMPLES, after_help = status::AFTER_HELP)]
    Status,
    /// Check the network, clocks, Docker, disks, DNS and certificates
    #[command(before_help = doctor::EXAMPLES, after_help = doctor::AFTER_HELP)]
    Doctor(doctor::Args),
    /// List instances
    Ps(ps::Args),
    /// Restart services or projects
    Restart(start::Restart),
    /// Set a component's instance count or autoscaling range
    Scale(scale::Args),
    /// Stop services, projects or individual instances
    Stop(stop::Stop),
    /// Start services with their dependencies, or projects
    Start(start::Start),
    /// Show, follow or search component logs
    Logs(logs::Args),
    /// Back up volumes and the cluster state
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Show cluster events and the audit log
    Events(events::Args),
    /// Send a request to a component and print the response
    Invoke(Box<invoke::Args>),
    /// Run a job, or a one-off command of a service
    Run(run::Args),
    /// Run a command or a shell in an instance
    Exec(exec::Args),
    /// Copy files to or from an instance
    Cp(cp::Args),
    /// Forward a local port to a component
    PortForward(port_forward::Args),
    /// Manage saved cluster connections
    #[command(subcommand)]
    Context(context::Command),
    /// Proxy stdin and stdout to the local node (used by `--node ssh://...`)
    #[command(name = DIAL_COMMAND, hide = true, before_help = "Examples:\n  maelctl dial-stdio\n")]
    DialStdio,
    /// Generate a shell completion script
    Completions(completions::Args),
    /// Show the client and node versions
    #[command(
        before_help = "Examples:\n  maelctl version\n  maelctl version -o json | jq -r .node.version\n"
    )]
    Version,
    /// Show a command's help, a runbook or the exit codes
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

    /// Whether `-p` would have no effect.
    fn ignores_project(&self) -> bool {
        use {comp::ComponentCommand as Comp, es::EventSourceCommand as Es};

        matches!(
            self,
            Self::Project(project::ProjectCommand::Ls)
                | Self::Comp(Comp::Ls | Comp::Put(_))
                | Self::Es(Es::Ls)
                | Self::Queue(queue::QueueCommand::Ls)
                | Self::Node(_)
                | Self::Volume(_)
                | Self::Cert(_)
                | Self::Alert(_)
                | Self::Token(_)
                | Self::Cluster(_)
                | Self::Backup(_)
                | Self::Ui(_)
                | Self::Status
                | Self::Doctor(_)
        )
    }
}

pub(crate) async fn run(command: Command, context: &Context) -> Result<(), Failure> {
    if context.project.is_some() && command.ignores_project() {
        return Err(Failure::usage("-p does not apply to this command"));
    }

    match command {
        Command::Deploy(args) => deploy::run(*args, context).await,
        Command::Rollback(args) => project::rollback(args, context).await,
        Command::Project(command) => project::run(command, context).await,
        Command::Context(command) => context::run(command, context).await,
        Command::DialStdio => Ok(serve_stdio(&context.client).await?),
        Command::Comp(command) => comp::run(command, context).await,
        Command::Es(command) => es::run(command, context).await,
        Command::Cfg(command) => cfg::run(command, context).await,
        Command::Secret(command) => cfg::run_secret(command, context).await,
        Command::Queue(command) => queue::run(command, context).await,
        Command::Node(command) => node::run(command, context).await,
        Command::Volume(command) => volume::run(command, context).await,
        Command::Cert(command) => cert::run(command, context).await,
        Command::Alert(command) => alert::run(command, context).await,
        Command::Token(command) => token::run(command, context).await,
        Command::Cluster(command) => cluster::run(command, context).await,
        Command::Explain(args) => explain::run(args, context).await,
        Command::Ui(args) => ui::run(args, context).await,
        Command::Status => status::run(context).await,
        Command::Doctor(args) => doctor::run(args, context).await,
        Command::Ps(args) => ps::run(&args, context).await,
        Command::Restart(args) => start::restart(&args, context).await,
        Command::Scale(args) => scale::run(args, context).await,
        Command::Stop(args) => stop::stop(&args, context).await,
        Command::Start(args) => start::start(&args, context).await,
        Command::Logs(args) => logs::run(args, context).await,
        Command::Backup(command) => backup::run(command, context).await,
        Command::Events(args) => events::run(args, context).await,
        Command::Invoke(args) => invoke::run(*args, context).await,
        Command::Run(args) => run::run(args, context).await,
        Command::Cp(args) => cp::run(args, context).await,
        Command::Exec(args) => exec::run(args, context).await,
        Command::PortForward(args) => port_forward::run(args, context).await,
        Command::Completions(args) => completions::run(&args, context),
        Command::Version => version::run(context).await,
        Command::Help(args) => help::run(&args, context),
    }
}
