//! `maelctl volume`: manages the cluster's volumes and their snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Subcommand;
use maelstrom_admin::api::{NodeOutage, Open, SnapshotView, VolumeView};
use maelstrom_model::snapshot::FREEZE_WARNING;

use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::{bytes, optional};

pub(super) mod move_to;
mod restore;
mod show;
mod snapshot;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl volume ls\n  maelctl volume snapshot pgdata\n  maelctl volume restore pgdata\n  maelctl volume move pgdata node2\n  maelctl volume rm pgdata\n",
    disable_help_subcommand = true
)]
pub(crate) enum Volume {
    /// List volumes on all nodes, with their latest snapshots
    #[command(
        before_help = "Examples:\n  maelctl volume ls\n",
        after_help = "SIZE is measured at each snapshot. SNAPSHOT is the time since the volume last \
                      matched its latest snapshot, so a restore loses at most the writes of that \
                      period. BACKUP is the same for the newest snapshot that is reachable on \
                      another node or off-site: losing the volume's node loses that much."
    )]
    Ls,
    /// Show the details of a volume, and its snapshots
    Show(show::Args),
    /// Take a snapshot of volumes now
    Snapshot(snapshot::TakeArgs),
    /// Restore or clone volumes from snapshots
    Restore(restore::Args),
    /// Change the snapshot schedule or retention of a volume
    Set(snapshot::SetArgs),
    /// Move a volume and the components that mount it to another node
    Move(move_to::Args),
    /// Confirm that components may start even though their volume was deleted or recreated outside
    /// Maelstrom
    #[command(
        before_help = "Examples:\n  maelctl volume accept pgdata\n  maelctl volume accept pgdata --on node2\n",
        after_help = "As a safety check against data loss, Maelstrom does not start a component \
                      whose volume `maelctl volume ls` reports as missing or recreated. `maelctl \
                      volume accept` overrides the safety check, so the component starts with the \
                      volume's current contents, or with a new, empty volume if none exists. The \
                      volume's existing snapshots expire after 7 days. To recover the data instead, \
                      run `maelctl volume restore`."
    )]
    Accept(VolumeSelector),
    /// Remove volumes and delete their data
    #[command(
        before_help = "Examples:\n  maelctl volume rm pgdata\n  maelctl volume rm pgdata --on node2\n",
        after_help = "You cannot remove a volume that a component uses, but you can remove the stale copy \
            left by `maelctl volume move`. If a volume no longer exists on its node, `maelctl volume rm` \
            deletes the cluster's record of the volume. The snapshots of a removed volume are kept for 7 \
            days."
    )]
    Rm {
        #[command(flatten)]
        which: VolumeSelector,
        #[command(flatten)]
        confirm: Confirmation,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct VolumeSelector {
    /// Names of the volumes
    #[arg(required = true, add = names::volumes())]
    names: Vec<String>,
    /// Name or ID of the node (required if several nodes have a volume with this name)
    #[arg(long, value_name = "NODE", add = names::nodes())]
    on: Option<String>,
}

pub(crate) async fn run(command: Volume, context: &Context) -> Result<(), Failure> {
    match command {
        Volume::Ls => list(context).await,
        Volume::Show(args) => show::run(&args, context).await,
        Volume::Snapshot(args) => snapshot::take(&args, context).await,
        Volume::Restore(args) => restore::run(&args, context).await,
        Volume::Set(args) => snapshot::set(args, context).await,
        Volume::Move(args) => move_to::run(&args, context).await,
        Volume::Accept(args) => accept(&args, context).await,
        Volume::Rm { which, confirm } => remove(&which, confirm.yes, context).await,
    }
}

async fn list(context: &Context) -> Result<(), Failure> {
    let list = context.client.volumes().await?;
    let table = context
        .table(&list.items, |volume| &volume.name)
        .column("NAME", |volume| &volume.name)
        .column("NODE", node)
        .column("COMPONENT", |volume| volume.components.join(","))
        .column("IN USE", usage)
        .column("SIZE", |volume| optional(volume.bytes.map(bytes)))
        .column("SNAPSHOT", |volume| {
            optional(
                latest(volume).map(|snapshot| format!("{} ago", context.ago(&snapshot.verified))),
            )
        })
        .column("STORED ON", |volume| {
            optional(latest(volume).map(snapshot::locations))
        })
        .column("BACKUP", |volume| backup_age(volume, context))
        .wide("POLICY", |volume| {
            optional(
                volume
                    .protection
                    .as_ref()
                    .map(|protection| snapshot::describe(&protection.policy)),
            )
        });

    context.list(&list, &table, "no volumes")?;
    if !context.format.is_for_scripts() {
        explain_protection(&list.items, context);
    }
    Ok(())
}

fn node(volume: &VolumeView) -> String {
    match &volume.node_outage {
        Some(outage) => format!("{} ({outage})", volume.node),
        None => volume.node.clone(),
    }
}

fn usage(volume: &VolumeView) -> &'static str {
    match (volume.moving, volume.stale) {
        _ if volume.diverged => "no (diverged copy)",
        _ if volume.node_outage.is_some() => "unknown",
        _ if volume.recreated => "no (recreated)",
        _ if volume.missing => "no (missing)",
        (true, _) => "moving",
        (false, true) => "no (stale copy)",
        (false, false) if volume.in_use => "yes",
        (false, false) => "no",
    }
}

fn backup_age(volume: &VolumeView, context: &Context) -> String {
    let protection = volume.protection.as_ref();
    optional(protection.map(|protection| match &protection.backed_up_at {
        Some(at) => format!("{} ago", context.ago(at)),
        None => "none".to_owned(),
    }))
}

fn latest(volume: &VolumeView) -> Option<&SnapshotView> {
    volume.protection.as_ref()?.snapshot.as_ref()
}

/// Prints the snapshot errors and warnings, each only once, and how to restore lost ones.
fn explain_protection(volumes: &[VolumeView], context: &Context) {
    let mut reasons = BTreeMap::<String, BTreeSet<&str>>::new();
    let mut lost = Vec::new();
    for volume in volumes {
        let Some(protection) = &volume.protection else {
            continue;
        };

        let mut warn = |reason: String| reasons.entry(reason).or_default().insert(&volume.name);
        let freeze = protection
            .snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.freeze_ms);
        let freeze = Duration::from_millis(freeze.unwrap_or(0));

        if (volume.missing
            || matches!(
                volume.node_outage.as_ref().and_then(Open::known),
                Some(NodeOutage::Down | NodeOutage::Removed)
            ))
            && protection.snapshot.is_some()
        {
            lost.push(volume.name.as_str());
        } else if let Some(error) = &protection.error {
            warn(error.clone());
        } else if protection.snapshot.is_some() && protection.backed_up_at.is_none() {
            warn("no snapshot is reachable outside the volume's node; a backup needs another node with restic, or `maelctl backup put`".to_owned());
        } else if freeze > FREEZE_WARNING {
            warn(format!(
                "the last snapshot paused containers for {freeze:.1?}"
            ));
        }
    }

    for (reason, names) in reasons {
        let names = names.into_iter().collect::<Vec<_>>().join(", ");
        context.print_status(&format!("warning: {names}: {reason}"));
    }

    if !lost.is_empty() {
        let names = lost.join(" ");
        context.print_status(&format!(
            "note: to recover missing or unavailable volumes from their latest snapshots, run `maelctl volume restore {names}`"
        ));
    }
}

async fn accept(args: &VolumeSelector, context: &Context) -> Result<(), Failure> {
    context
        .each(&args.names, async |name| {
            let volume = context
                .client
                .accept_volume(name, args.on.as_deref())
                .await?;
            let text = format!(
                "accepted the current contents of volume {name} on node {}; instances that failed to start will be retried within 30s",
                volume.node
            );
            context.show(&volume, &volume.name, text)?;
            snapshot::note_retention(name, context).await;
            Ok(())
        })
        .await
}

async fn remove(args: &VolumeSelector, yes: bool, context: &Context) -> Result<(), Failure> {
    let on = optional(args.on.as_ref().map(|node| format!(" on node {node}")));
    let prompt = format!("Delete the data of volume {}{on}?", args.names.join(", "));
    context.require_confirmation(&prompt, yes)?;
    context
        .each(&args.names, async |name| {
            let volume = context
                .client
                .remove_volume(name, args.on.as_deref())
                .await?;
            let text = format!("volume {} on node {} removed", volume.name, volume.node);
            context.show(&volume, &volume.name, text)?;
            snapshot::note_retention(name, context).await;
            Ok(())
        })
        .await
}
