//! `maelctl volume show`: prints the details of a volume, and its snapshots.

use maelstrom_admin::api::{SnapshotView, VolumeView};
use serde::Serialize;

use super::snapshot;
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::{DetailView, Table, bytes, optional};

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl volume show pgdata\n  maelctl volume show pgdata -o json | jq -r '.snapshots[].id'\n",
    after_help = "To restore a specific snapshot, pass its ID to `maelctl volume restore VOLUME \
                  --at ID`. The snapshots of a removed volume are kept for 7 days."
)]
pub(crate) struct Args {
    /// Name of the volume
    #[arg(add = names::volumes())]
    volume: String,
}

#[derive(Serialize)]
struct VolumeDetails {
    /// Absent if only snapshots are left.
    #[serde(flatten)]
    volume: Option<VolumeView>,
    snapshots: Vec<SnapshotView>,
}

pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let snapshots = context.client.snapshots(Some(&args.volume)).await?.items;
    let list = context.client.volumes().await?;
    context.warn_missing(&list.missing_nodes);
    let copies = list
        .items
        .into_iter()
        .filter(|volume| volume.name == args.volume);
    let volume = copies.min_by_key(|volume| volume.stale);

    let mut details = DetailView::default();
    details.field("name", &args.volume);
    if let Some(volume) = &volume {
        let protection = volume.protection.as_ref();
        let policy = protection.map(|protection| snapshot::describe(&protection.policy));
        let problem = protection.and_then(|protection| protection.error.as_ref());
        details
            .field("node", super::node(volume))
            .field("components", volume.components.join(", "))
            .field("in use", super::usage(volume))
            .field("size", optional(volume.bytes.map(bytes)))
            .field("backup", super::backup_age(volume, context))
            .field("policy", optional(policy))
            .field("problem", optional(problem));
        if let Some(protection) = protection
            && let Some(reason) = &protection.online_refusal
        {
            let text = format!("Postgres gets no online backup, so its pause is longer: {reason}");
            details.field("note", protection.online_output.after(&text));
        }
    }

    let text = if snapshots.is_empty() {
        details.field("snapshots", "none").to_string()
    } else {
        format!("{details}\n\n{}", table(&snapshots, context))
    };
    context.show(&VolumeDetails { volume, snapshots }, &args.volume, text)
}

fn table<'a>(snapshots: &'a [SnapshotView], context: &Context) -> Table<'a, SnapshotView> {
    let mut table = context
        .table(snapshots, |snapshot| &snapshot.id)
        .column("SNAPSHOT", |snapshot| &snapshot.id)
        .column("AGE", |snapshot| context.ago(&snapshot.taken))
        .wide("TAKEN", |snapshot| &snapshot.taken)
        .column("TRIGGER", |snapshot| &snapshot.trigger)
        .column("RELEASE", |snapshot| optional(snapshot.release))
        .column("SIZE", |snapshot| bytes(snapshot.bytes))
        .column("FREEZE", |snapshot| {
            let method = if snapshot.online { " (online)" } else { "" };
            optional(snapshot.freeze_ms.map(snapshot::duration)) + method
        })
        .column("STORED ON", snapshot::locations);

    if snapshots.iter().any(|it| it.before_second_writer.is_some()) {
        table = table.column("LAST BEFORE SECOND WRITER", |snapshot| {
            optional(snapshot.before_second_writer.as_ref())
        });
    }
    if snapshots.iter().all(|snapshot| snapshot.expires.is_none()) {
        return table;
    }
    table.column("EXPIRES IN", |snapshot| {
        optional(snapshot.expires.as_ref().map(|at| context.until(at)))
    })
}
