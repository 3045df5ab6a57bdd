//! The command line of the daemon. The settings of a node are in `maelstrom_daemon::config`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use maelstrom_daemon::config::{RawConfig, default_dir, host_port};
use maelstrom_daemon::fencing::WatchdogConfig;
use maelstrom_model::units::parse_duration;

/// Run a Maelstrom node, which starts containers and processes on demand for HTTP, cron and SQS
/// events
#[derive(Debug, Parser)]
#[command(
    name = "maelstromd",
    version,
    disable_help_subcommand = true,
    after_help = "\
Examples:
  maelstromd demo                                  # try Maelstrom locally, without Docker
  maelstromd demo --docker                         # try your own Compose project
  maelstromd serve                                 # run a node with the default configuration
  maelstromd serve --data-dir /srv/m --runtime docker
  maelstromd token > token                         # create a join token
  maelstromd join < token                          # run this on the new machine
  MAEL_HTTP=127.0.0.1:80 maelstromd serve --config /etc/maelstrom/maelstrom.toml"
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node
    ///
    /// SIGTERM or SIGINT starts a graceful shutdown, and a second signal forces an immediate exit.
    /// SIGUSR2 reloads the binary and the node configuration without downtime.
    Serve(Serve),
    /// Run a temporary local cluster with a sample application
    Demo(Demo),
    /// Create a node from an off-site backup, or from a file made with `maelctl backup run --file`
    ///
    /// Restore a backup only if all nodes are lost. Start the restored node, and then join the
    /// other machines to it with empty data directories. If any node survives, new nodes replicate
    /// the cluster state from that node and no backup is needed.
    Restore(Restore),
    /// Create a join token for adding nodes to this cluster
    ///
    /// Keep join tokens private, because anyone who has one can join the cluster and gain full
    /// control of it. A join token becomes invalid when it expires, when a node is removed, or when
    /// the cluster key is rotated.
    Token(Token),
    /// Join or rejoin a cluster, using a join token from stdin
    ///
    /// If maelstromd is already running on this machine, the join command reloads it automatically.
    /// A node can join only if it is a standalone node without components, or if it is rejoining
    /// its own cluster.
    Join(Join),
    /// Print the version
    Version,
    /// Run the sample application, which serves HTTP on $PORT
    #[command(hide = true)]
    Hello,
    /// Start a detached process and print its PID (used during upgrades)
    #[command(hide = true)]
    StartDetached {
        /// Command and arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
        words: Vec<std::ffi::OsString>,
    },
    /// Run the watchdog that kills a strict singleton, or a project with failover, when its lease expires
    #[command(hide = true)]
    Guard {
        #[command(flatten)]
        config: WatchdogConfig,
        /// File with the deadline
        file: PathBuf,
    },
    /// Run the watchdog that thaws containers if the daemon dies during a snapshot
    #[command(hide = true)]
    Thaw {
        /// Freeze budget in milliseconds
        budget: u64,
        /// Control files of the frozen cgroups
        controls: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    #[command(flatten)]
    pub(crate) settings: RawConfig,
    /// Check that a node can start with this configuration, and then exit
    #[arg(long)]
    pub(crate) check: bool,
    /// Exit when the parent process exits (used by the demo)
    #[arg(long, hide = true)]
    pub(crate) end_with_parent: bool,
    /// Use nothing of others in Docker, and list the images of projects in FILE (used by the demo)
    #[arg(long, hide = true, value_name = "FILE")]
    pub(crate) guest: Option<PathBuf>,
    /// Node configuration file in TOML format
    #[arg(long, value_name = "FILE", env = "MAEL_CONFIG")]
    pub(crate) config: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  maelstromd restore s3:HOST/BUCKET --key-file recovery.json
  maelstromd restore maelstrom.backup && maelstromd serve
  maelstromd restore maelstrom.backup --data-dir copy
  maelstromd serve --data-dir copy --isolated      # inspect the backup in isolation")]
pub(crate) struct Restore {
    /// Backup file, or with --key-file the address of an off-site repository
    #[arg(value_name = "BACKUP")]
    pub(crate) file: PathBuf,
    /// Recovery file from `maelctl backup put`. Storage credentials are read from environment
    /// variables such as `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// ID of the off-site backup to restore. An unknown ID lists the available backups [default: the
    /// latest]
    #[arg(long, value_name = "ID", requires = "key_file")]
    pub(crate) at: Option<String>,
    /// Data directory of the new node, which must be empty [default: same as `maelstromd serve`]
    #[arg(long, value_name = "DIR", env = "MAEL_DATA_DIR")]
    #[arg(default_value_os_t = default_dir(), hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  maelstromd token --once | ssh root@node2 maelstromd join
  maelstromd token --for 30d > token               # for use with --token-file
  maelstromd token --new > token                   # bootstrap a new cluster
  maelstromd token --seed 203.0.113.7:8374         # embed a public address")]
pub(crate) struct Token {
    /// Data directory of the node [default: same as `maelstromd serve`]
    #[arg(long, value_name = "DIR", env = "MAEL_DATA_DIR")]
    #[arg(default_value_os_t = default_dir(), hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
    /// Node address to embed in the token (repeatable) [default: the address of this node]
    #[arg(long = "seed", value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) seeds: Vec<String>,
    /// Lifetime of the token
    #[arg(long = "for", value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    pub(crate) life: std::time::Duration,
    /// Create a single-use token
    #[arg(long)]
    pub(crate) once: bool,
    /// Generate a bootstrap token for a new cluster. The bootstrap token stays valid until you
    /// rotate the cluster key. To form the cluster, start every node with the same bootstrap token
    /// and list the other nodes in --join
    #[arg(long, conflicts_with_all = ["life", "once"])]
    pub(crate) new: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  sudo maelstromd join                             # prompts for the token
  ssh node1 sudo maelstromd token --once | sudo maelstromd join")]
pub(crate) struct Join {
    /// Data directory of the node [default: same as `maelstromd serve`]
    #[arg(long, value_name = "DIR", env = "MAEL_DATA_DIR")]
    #[arg(default_value_os_t = default_dir(), hide_default_value = true)]
    pub(crate) data_dir: PathBuf,
    /// Node address to use if the address in the token is unreachable (repeatable)
    #[arg(long = "seed", value_name = "HOST:PORT", value_parser = host_port)]
    pub(crate) seeds: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Run containers on the local Docker, with a single node. The demo refuses a project whose
    /// volumes, networks or containers exist already, and removes its own when it ends
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) docker: bool,
    /// Number of nodes, from 1 to 9
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) nodes: u16,
    /// HTTP listen address of the first node. Additional nodes use consecutive ports
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8008")]
    pub(crate) http: SocketAddr,
    /// Admin API address of the first node. Cluster traffic uses the same port number over UDP
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8374")]
    pub(crate) api: SocketAddr,
    /// Log level of the daemon, with optional per-module overrides such as
    /// `warn,maelstrom_proxy=debug`
    #[arg(long, value_name = "FILTER", default_value = "error")]
    pub(crate) log: String,
}
