//! `maelctl cluster`: creates and upgrades a cluster, and rotates its key.

use std::time::Duration;

use clap::Subcommand;
use maelstrom_admin::api::{RotationSpec, RotationView};

use crate::cli::{self, Confirmation};
use crate::context::Context;
use crate::exit::Failure;
use crate::provision::{init, upgrade};

/// Poll interval while waiting for reachable nodes to adopt the new secret.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLLS_MAX: u32 = 16;

const ROTATE_AFTER_HELP: &str = "\
    Key rotation does not interrupt requests or restart instances. After the rotation, old join \
    tokens and old copies of data directories can no longer be used to join the cluster. Automatic \
    TLS certificates are reissued, and API tokens remain valid. If a machine was lost or \
    compromised, remove it with `maelctl node rm` first, because anyone who holds the old key can \
    obtain the new key until the old key expires. `maelctl status` shows a rotation in progress.";

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl cluster init ssh://admin@n1 --https\n  maelctl cluster upgrade\n  maelctl cluster rotate\n",
    disable_help_subcommand = true
)]
pub(crate) enum ClusterCommand {
    /// Create a cluster by installing its first node over SSH
    Init(Box<init::Args>),
    /// Upgrade or reconfigure all nodes over SSH, one at a time
    Upgrade(upgrade::Args),
    /// Rotate the cluster key (the shared key that nodes use to authenticate each other) without
    /// downtime
    #[command(before_help = "Examples:\n  maelctl cluster rotate\n  maelctl cluster rotate --grace 10m\n", after_help = ROTATE_AFTER_HELP)]
    Rotate {
        /// How long the old cluster key remains valid, so that offline nodes can reconnect and
        /// receive the new key. Nodes that reconnect after the old key expires must rejoin with
        /// `maelstromd join` [default: 24h]
        #[arg(long, value_name = "DURATION", value_parser = cli::duration)]
        grace: Option<Duration>,
        /// Rotate even if no majority of the nodes is reachable. Unreachable nodes that are still
        /// running can become a separate cluster
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: Confirmation,
    },
}

pub(crate) async fn run(command: ClusterCommand, context: &Context) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init(args) => init::run(&args, context).await,
        ClusterCommand::Upgrade(args) => upgrade::run(&args, context).await,
        ClusterCommand::Rotate {
            grace,
            force,
            confirm,
        } => {
            let prompt = "Rotate the cluster key? Existing join tokens stop working.";
            context.require_confirmation(prompt, confirm.yes)?;
            let grace_ms = grace.map(|grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
            rotate(&RotationSpec { grace_ms, force }, context).await
        }
    }
}

async fn rotate(spec: &RotationSpec, context: &Context) -> Result<(), Failure> {
    let mut view = context.client.rotate(spec).await?;
    for _ in 0..POLLS_MAX {
        if view.deadline.is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
            view = context.client.rotation().await?;
        }
    }

    context.print_status(
        "note: existing backups still use the old cluster key; take a new backup. Anyone with the \
         old key can impersonate the cluster to clients that use existing API tokens; revoke and \
         recreate the tokens (see `maelctl token ls`)",
    );
    context.show(&view, view.number, describe_rotation(&view, context))
}

pub(super) fn describe_rotation(view: &RotationView, context: &Context) -> String {
    let number = view.number;
    let pending_nodes = view.waiting_for.join(", ");
    let mut text = match &view.deadline {
        None if pending_nodes.is_empty() => {
            format!("cluster key version {number} is active, and all previous keys have expired")
        }
        None => format!(
            "cluster key version {number} is active, and all previous keys have expired\nunreachable \
             nodes: {pending_nodes}; a node that missed the rotation must rejoin with `maelstromd \
             join`"
        ),
        Some(deadline) => format!(
            "cluster key version {number} is active; the previous key is still valid for up to {}\nwaiting for \
             nodes to receive the new key: {pending_nodes}; if a node is permanently lost, remove it with `maelctl node rm`",
            context.until(deadline)
        ),
    };

    if !view.exposed.is_empty() {
        text.push_str(
            "\n\nAnyone with an old backup or data directory can still read the following \
            secrets. Rotate each secret and store its new value:",
        );
        text.extend(view.exposed.iter().map(|secret| format!("\n  {secret}")));
    }
    text
}
