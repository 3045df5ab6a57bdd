//! `maelctl volume snapshot` and `set`: takes and configures snapshots.

use std::time::Duration;

use maelstrom_admin::api::{SnapshotPolicyView, SnapshotView};
use maelstrom_base::text::Join;
use maelstrom_model::snapshot::{PolicyUpdate, RETIRED_RETENTION, SnapshotPolicy};
use maelstrom_model::units::format_duration;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::age;
use crate::wait::operation;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl volume snapshot pgdata\n",
    after_help = "The other volumes of the project on that node are captured at the same instant, as \
                  one recovery point. Containers that write to them are frozen briefly. The \
                  snapshot is stored on up to two other nodes. Maelstrom also takes one every hour \
                  by default, after a migration, and when the project falls asleep."
)]
pub(crate) struct TakeArgs {
    /// Names of the volumes
    #[arg(required = true, value_name = "VOLUME", add = names::volumes())]
    volumes: Vec<String>,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl volume set pgdata --every 15m --keep 30d\n  maelctl volume set cache --every off\n",
    after_help = "Omitted options keep their values. Without options, the command prints the \
                  current values. Shortening the retention period requires the admin role."
)]
pub(crate) struct SetArgs {
    /// Name of the volume
    #[arg(add = names::volumes())]
    volume: String,
    /// Interval between automatic snapshots, or `off` (initially 1h)
    #[arg(long, value_name = "DURATION")]
    every: Option<String>,
    /// Retention period of daily, manual, pre-release and displaced snapshots (initially 7d)
    #[arg(long, value_name = "DURATION")]
    keep: Option<String>,
    /// Maximum time for which a snapshot may freeze containers before it fails (initially 30s)
    #[arg(long, value_name = "DURATION")]
    max_freeze: Option<String>,
}

pub(super) async fn take(args: &TakeArgs, context: &Context) -> Result<(), Failure> {
    let mut captured: Vec<String> = Vec::new();
    context
        .each(&args.volumes, async |volume| {
            // A snapshot includes the other volumes of the project.
            if captured.contains(volume) {
                return Ok(());
            }

            let started = context.client.start_snapshot(volume).await?;
            let done = operation::watch(context, started).await?;
            captured.extend_from_slice(&done.volumes);

            let id = done.snapshot.as_deref().unwrap_or_default();
            let text = format!("snapshot {id} of volume {} saved", done.volumes.join(", "));
            if let Ok(list) = context.client.snapshots(Some(volume)).await
                && list.items.iter().any(|snapshot| snapshot.id == id && snapshot.stored_on == [done.node.as_str()])
            {
                context.print_status(&format!(
                    "warning: the snapshot is stored only on node {} and will be lost if that node's disk fails",
                    done.node
                ));
            }
            context.show(&done, id, text)
        })
        .await
}

pub(super) async fn set(args: SetArgs, context: &Context) -> Result<(), Failure> {
    let update = PolicyUpdate {
        every: args.every,
        keep: args.keep,
        max_freeze: args.max_freeze,
    };
    if let Err((field, error)) = SnapshotPolicy::default().updated(&update) {
        let flag = field.replace('_', "-");
        return Err(Failure::usage(format!("--{flag} {error}")));
    }

    let policy = context
        .client
        .set_snapshot_policy(&args.volume, &update)
        .await?;
    let text = format!(
        "volume {} snapshot policy: {}",
        args.volume,
        describe(&policy)
    );
    context.show(&policy, &args.volume, text)
}

/// Points out that the former data of a removed or accepted volume can still be restored.
pub(super) async fn note_retention(volume: &str, context: &Context) {
    if let Ok(list) = context.client.snapshots(Some(volume)).await
        && let Some(latest) = list
            .items
            .first()
            .filter(|snapshot| snapshot.expires.is_some())
    {
        let age = context.ago(&latest.verified);
        let days = RETIRED_RETENTION.as_secs() / 86_400;
        context.print_status(&format!(
            "note: you can still restore the volume's previous data: its snapshots are \
             kept for {days} days, and the latest snapshot is {age} old; see `maelctl volume show {volume}`"
        ));
    }
}

pub(super) fn describe(policy: &SnapshotPolicyView) -> String {
    let every = policy
        .every_ms
        .map_or_else(|| "off".to_owned(), |ms| format!("every {}", duration(ms)));
    let keep = age(policy.keep_ms);
    let freeze = duration(policy.max_freeze_ms);
    format!("{every}, keep {keep}, pause containers for at most {freeze}")
}

pub(super) fn locations(snapshot: &SnapshotView) -> String {
    let damaged = snapshot
        .damaged_on
        .iter()
        .map(|at| format!("{at} (damaged)"));
    let down = snapshot
        .unavailable_on
        .iter()
        .map(|at| format!("{at} (down)"));
    let available = snapshot.stored_on.iter().cloned();
    available.chain(down).chain(damaged).join(",")
}

pub(super) fn duration(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}
