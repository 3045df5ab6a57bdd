//! The command line of the daemon. The settings of a node are in `maelstrom::daemon::config`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use maelstrom::base::id::{ClusterId, InstanceId, NodeId};
use maelstrom::daemon::config::{RawConfig, default_dir, host_port};
use maelstrom::model::units::parse_duration;

/// Lambda on your own machines: equal nodes start containers when HTTP, cron or SQS events ask for
/// them.
#[derive(Debug, Parser)]
#[command(
    name = "maelstromd",
    version,
    disable_help_subcommand = true,
    after_help = "\
Examples:
  maelstromd demo                                  try it out on this machine, without Docker
  maelstromd serve                                 run a node with the default settings
  maelstromd serve --data-dir /srv/m --runtime docker
  maelstromd token > token                         print a token with which other machines join
  maelstromd join < token                          join from another machine
  MAEL_HTTP=127.0.0.1:80 maelstromd serve --config /etc/maelstrom/maelstrom.toml"
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node. SIGTERM or SIGINT stops it, and a second signal ends it at once
    Serve(Serve),
    /// Run a small cluster with a sample component on this machine, and clean up at the end
    Demo(Demo),
    /// Make a new node from a backup that `maelctl backup` has saved
    Restore(Restore),
    /// Print a token with which other machines join this cluster
    Token(Token),
    /// Join a cluster with the token on standard input, also after this node has missed a rotation
    Join(Join),
    /// Print the version
    Version,
    /// The sample component, which answers HTTP on $PORT
    #[command(hide = true)]
    Hello,
    /// Starts a program and prints its process id. A daemon starts its successor with this
    #[command(hide = true)]
    StartDetached {
        /// The program and its arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        words: Vec<std::ffi::OsString>,
    },
    /// Kills an instance when its singleton lease ends. The daemon starts one for each strict
    /// singleton
    #[command(hide = true)]
    Guard(WatchdogArgs),
}

/// In the order in which the daemon passes them.
#[derive(Debug, Args)]
pub(crate) struct WatchdogArgs {
    pub(crate) data_dir: PathBuf,
    pub(crate) runtime: String,
    pub(crate) docker_host: String,
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) instance: InstanceId,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    #[command(flatten)]
    pub(crate) settings: RawConfig,
    /// Only check whether a node can start with these settings (exit code 0 if it can)
    #[arg(long)]
    pub(crate) check: bool,
    /// Stop when the parent process ends; for the demo
    #[arg(long, hide = true)]
    pub(crate) end_with_parent: bool,
    /// TOML file with these options, such as data_dir = "/srv/m"
    #[arg(long, value_name = "FILE", env = "MAEL_CONFIG")]
    pub(crate) config: Option<PathBuf>,
}

/// For a cluster that has lost all its nodes: start the restored node, and let the others join it with
/// empty data directories. As long as one node lives, you need no backup: a node with an empty data
/// directory gets everything from the living one.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  maelstromd restore maelstrom.backup && maelstromd serve
  maelstromd restore maelstrom.backup --data-dir look
  maelstromd serve --data-dir look --alone         look at it without the cluster")]
pub(crate) struct Restore {
    /// The backup
    pub(crate) file: PathBuf,
    /// Data directory of the new node, which must be empty [default: as for serve]
    #[arg(long, value_name = "DIR", env = "MAEL_DATA_DIR")]
    #[arg(default_value_os_t = default_dir(), hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
}

/// The output is a secret: anyone who has it can join, and read and change everything. It ends after
/// its time, when a node is removed, and when the secret of the cluster is rotated.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  maelstromd token --once | ssh root@node2 maelstromd join
  maelstromd token --for 30d > token               for machines that start with --token-file
  maelstromd token --new > token                   for all machines of a cluster that does not exist yet
  maelstromd token --seed 203.0.113.7:8374         if other machines use another address for this node")]
pub(crate) struct Token {
    /// Data directory of the node [default: as for serve]
    #[arg(long, value_name = "DIR", env = "MAEL_DATA_DIR")]
    #[arg(default_value_os_t = default_dir(), hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
    /// Address of a node to store in the token, so that others need no --join; may be given several
    /// times [default: the address of this node]
    #[arg(long = "seed", value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) seeds: Vec<String>,
    /// How long the token is valid
    #[arg(long = "for", value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    pub(crate) life: std::time::Duration,
    /// Let only one machine use it
    #[arg(long)]
    pub(crate) once: bool,
    /// Generate the secret of a new cluster, which is valid until it is rotated. Empty nodes that have
    /// it and list each other in --join create the cluster
    #[arg(long, conflicts_with_all = ["life", "once"])]
    pub(crate) new: bool,
}

/// A node that runs in the data directory is reloaded. It must be of the same cluster, or have no components and
/// no other nodes yet.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  sudo maelstromd join                             asks for the token
  ssh node1 sudo maelstromd token --once | sudo maelstromd join")]
pub(crate) struct Join {
    /// Data directory of the node [default: as for serve]
    #[arg(long, value_name = "DIR", env = "MAEL_DATA_DIR")]
    #[arg(default_value_os_t = default_dir(), hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
    /// Address of a node, if the one in the token cannot be reached; may be given several times
    #[arg(long = "seed", value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) seeds: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Number of nodes, 1 to 9
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: u16,
    /// Address for requests to the first node; each further node uses the next port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8008")]
    pub(crate) http: SocketAddr,
    /// Address of the admin API of the first node; the nodes use the same port over UDP
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8374")]
    pub(crate) api: SocketAddr,
    /// Log level, also per module
    #[arg(
        long,
        value_name = "FILTER",
        default_value = "error,maelstrom::daemon::agent::instance_worker=info"
    )]
    pub(crate) log: String,
}
