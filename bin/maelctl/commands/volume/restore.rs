//! `maelctl volume restore`: shows a restore plan, asks for confirmation, and executes the plan.

use maelstrom_admin::api::{
    OperationView, RestorePlan, RestoreQuery, RestoreSelector, RestoredVolume, VolumeContent,
    rfc3339,
};
use maelstrom_base::text::Join;

use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::time_spec::{self, TimeSpec};
use crate::wait::WaitOptions;
use crate::wait::operation;
use crate::wait::services::{Awaited, Goal, Wait};
use crate::{interrupt, names};

const EXAMPLES: &str = "\
Examples:
  maelctl volume restore --project shop --at 2h         # go back at least two hours
  maelctl volume restore --project shop --as staging    # create or refresh staging's data
  maelctl volume restore --from node1                   # after losing node1
  maelctl volume restore pgdata                         # one volume, from its latest snapshot
  maelctl volume restore pgdata --as rescue             # clone one volume
";

const AFTER_HELP: &str = "\
    The command shows a plan and asks for confirmation. If the volume's node is available, the \
    volume is restored in place, and a snapshot of the replaced data lets you undo the restore. \
    Otherwise, its project moves to another node with all of its volumes, and the jobs that the data \
    has missed run again. The command succeeds once the services are ready, and a timeout keeps the \
    restored data. A volume counts as lost if it is missing or its node is unavailable. You \
    can safely repeat an interrupted restore. If only some volumes are restored, maelctl exits with \
    code 9.";

/// A job may fail at first because its database is still recovering.
const FAILED_RUNS_MAX: u32 = 4;

#[derive(Debug, clap::Args)]
#[command(
    before_help = EXAMPLES,
    after_help = AFTER_HELP,
    group = clap::ArgGroup::new("selection").required(true)
)]
pub(crate) struct Args {
    /// Names of the volumes
    #[arg(value_name = "VOLUME", group = "selection", add = names::volumes())]
    volumes: Vec<String>,
    /// Restore a project's lost volumes, or all of its volumes if none is lost or --at is given
    #[arg(long, value_name = "NAME", group = "selection", add = names::projects())]
    project: Option<String>,
    /// Restore the lost volumes of this node
    #[arg(long, value_name = "NODE", group = "selection", add = names::nodes())]
    from: Option<String>,
    /// Restore all lost volumes
    #[arg(long, group = "selection")]
    all: bool,
    /// Snapshot ID, or a time such as 2h or "yesterday 14:05" to use the last snapshot up to then
    #[arg(long, value_name = "ID|TIME")]
    at: Option<String>,
    /// Restore into a new volume with this name, or with --project into the volumes of this project
    #[arg(long = "as", value_name = "NAME", conflicts_with_all = ["from", "all"])]
    clone_as: Option<String>,
    /// Repeat the project that --as names, to overwrite data of its own after saving it as a snapshot
    #[arg(long, value_name = "PROJECT", requires_all = ["clone_as", "project"])]
    replace: Option<String>,
    /// Recreate lost volumes that have no snapshot as empty volumes. If volumes are named, only those
    #[arg(long)]
    allow_empty: bool,
    /// Show the plan without restoring anything
    #[arg(long)]
    dry_run: bool,

    /// Name or ID of the target node (default: the volume's node if it is available)
    #[arg(long, value_name = "NODE", add = names::nodes())]
    on: Option<String>,
    /// Proceed without a majority of the nodes, and without waiting for the old node to stop a project with failover
    #[arg(long)]
    force: bool,
    /// Replace existing data without taking a snapshot of it first
    #[arg(long)]
    no_snapshot: bool,
    #[command(flatten)]
    confirm: Confirmation,
    #[command(flatten)]
    wait: WaitOptions,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let time = args.at.as_deref().map_or(Ok(None), parse_time)?;
    let (_, time) = time_spec::range(None, time, context.now)?;
    if let Some(time) = time.filter(|time| *time > context.now) {
        return Err(Failure::usage(format!("--at: {time} is in the future")));
    }

    let selector = RestoreSelector {
        volumes: args.volumes.clone(),
        project: args.project.clone(),
        from: args.from.clone(),
        all: args.all,
        at: time.map(rfc3339).or_else(|| args.at.clone()),
        node: args.on.clone(),
        clone_as: args.clone_as.clone(),
        replace: args.replace.clone(),
        allow_empty: args.allow_empty,
        force: args.force,
    };

    let mut plan = context.client.plan_restore(&selector).await?;
    print_plan(&plan, args, context);
    if plan.steps.is_empty() {
        return context.show(
            &plan,
            "",
            "nothing to restore: all selected volumes exist and their nodes are available",
        );
    }
    if args.dry_run {
        return show_result(&plan, "would be restored", context);
    }

    let mut volumes = plan.steps.iter().flat_map(|step| &step.volumes);
    if args.clone_as.is_none() || volumes.any(|volume| volume.from.is_some()) {
        context.require_confirmation("Restore these volumes?", args.confirm.yes)?;
    }

    let query = RestoreQuery {
        force: args.force,
        no_snapshot: args.no_snapshot,
    };
    let steps = std::mem::take(&mut plan.steps);
    let restored = context
        .each(&steps, async |step| {
            let started = context.client.start_restore(step, query).await?;
            watch(started, &step.volumes, context).await?;
            plan.steps.push(step.clone());
            Ok(())
        })
        .await;

    if !plan.steps.is_empty() {
        show_result(&plan, "restored", context)?;
    }
    restored?;

    // Wait only after the last step, because a component may depend on one of a later step.
    wait_until_ready(&plan, args.wait, context).await?;
    if plan.skipped.is_empty() {
        Ok(())
    } else {
        Err(
            Failure::new(Exit::Partial, "some volumes were not restored")
                .hint(plan.skipped.join("\n")),
        )
    }
}

/// Parses `--at` as a time. Snapshot IDs such as `1234567d` or `20260131` would also parse as one.
fn parse_time(text: &str) -> Result<Option<TimeSpec>, Failure> {
    let is_id = text.len() >= 6 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id {
        return Ok(None);
    }
    // A bare number would count as seconds, and so select the latest snapshot.
    let time = text.parse().ok();
    if time.is_none() || text.parse::<f64>().is_ok() {
        return Err(Failure::usage(format!(
            "--at: `{text}` is neither a snapshot ID nor a time; {}",
            time_spec::FORMAT_HINT
        )));
    }
    Ok(time)
}

fn print_plan(plan: &RestorePlan, args: &Args, context: &Context) {
    for step in &plan.steps {
        let to = &step.node;
        for volume in &step.volumes {
            let (content, loss) = match &volume.content {
                VolumeContent::Snapshot {
                    id,
                    created_at,
                    verified_at,
                    release,
                    ..
                } => (
                    format!(
                        "snapshot {id} ({} old{})",
                        context.ago(created_at),
                        release
                            .map(|it| format!(", release {it}"))
                            .unwrap_or_default()
                    ),
                    format!(
                        "changes from the last {} will be lost",
                        context.ago(verified_at)
                    ),
                ),
                VolumeContent::Empty => (
                    "no snapshot available, will be recreated empty".to_owned(),
                    "all data will be lost".to_owned(),
                ),
            };

            let effect = match &volume.from {
                None => format!("to be created as a new volume on node {to}"),
                Some(_) if args.clone_as.is_some() => {
                    format!("replacing all of its data on node {to}")
                }
                Some(from) if from == to => {
                    format!("replacing the data in place on node {to}; {loss}")
                }
                Some(from) => format!("relocating from node {from} to node {to}; {loss}"),
            };
            context.print_status(&format!("volume {}: {content}, {effect}", volume.name));
        }

        let mut restarted = step.restarted.clone();
        restarted.extend(step.components.iter().cloned());
        if !restarted.is_empty() {
            let components = Vec::from_iter(restarted).join(", ");
            context.print_status(&format!(
                "components that will restart on node {to}: {components}"
            ));
        }
        for job in &step.jobs {
            context.print_status(&format!(
                "{job} will run again, because the data predates its last run"
            ));
        }
    }

    for reason in &plan.skipped {
        context.print_status(&format!("skipped: {reason}"));
    }
    context.warn_all(&plan.warnings);
    if args.no_snapshot {
        context.print_status("warning: with --no-snapshot, overwritten data cannot be recovered");
    }
}

/// Shows the progress of a restore and, if it has replaced data, how to undo it.
async fn watch(
    started: OperationView,
    volumes: &[RestoredVolume],
    context: &Context,
) -> Result<(), Failure> {
    let finished = operation::watch(context, started).await?;
    if let Some(id) = &finished.snapshot {
        let replaced = volumes
            .iter()
            .filter(|volume| !volume.lost && volume.from.as_ref() == Some(&finished.node));
        let names = replaced.map(|volume| volume.name.as_str()).join(" ");
        context.print_status(&if names.is_empty() {
            format!(
                "the replaced data on node {} was saved as snapshot {id}",
                finished.node
            )
        } else {
            format!("to undo the restore, run `maelctl volume restore {names} --at {id}`")
        });
    }
    Ok(())
}

fn show_result(plan: &RestorePlan, verb: &str, context: &Context) -> Result<(), Failure> {
    let mut names = Vec::new();
    let mut lines = Vec::new();
    for step in &plan.steps {
        for volume in &step.volumes {
            let note = if volume.content == VolumeContent::Empty {
                " (empty)"
            } else {
                ""
            };
            names.push(volume.name.as_str());
            lines.push(format!(
                "volume {} {verb} on node {}{note}",
                volume.name, step.node
            ));
        }
    }
    context.show(plan, names.join("\n"), lines.join("\n"))
}

/// Waits until the components that should be running are ready.
async fn wait_until_ready(
    plan: &RestorePlan,
    time: WaitOptions,
    context: &Context,
) -> Result<(), Failure> {
    let mut wait = Wait::new(time, context);
    for step in &plan.steps {
        if let Some(project) = &step.project {
            let done = wait_for_jobs(project, time, context);
            interrupt::detach_on_interrupt(done, "data restored; jobs are running").await?;
        }

        // This also wakes a sleeping project, which shows that it works with this data.
        for name in &step.restarted {
            wait.add(Awaited::new(name, Goal::Recover, true, false));
        }
    }

    wait.finish().await.map(drop).map_err(|mut failure| {
        failure
            .message
            .insert_str(0, "the volume data was restored, but ");
        let hint = "if a password has changed since the snapshot, the data has the old one";
        failure.hint = failure.hint.map(|first| format!("{first}; {hint}"));
        failure
    })
}

async fn wait_for_jobs(project: &str, wait: WaitOptions, context: &Context) -> Result<(), Failure> {
    let pending = format!(
        "the volume data was restored, but the jobs of project {project} have not finished"
    );
    let hint = format!("check `maelctl project show {project}`");
    wait.until(&pending, &hint, async || {
        let jobs = context.client.project(project).await?.pending_jobs;
        if let Some((job, _)) = jobs.iter().find(|(_, failures)| **failures >= FAILED_RUNS_MAX) {
            let message = format!("the volume data was restored, but job {job} keeps failing, and its dependents wait for it");
            let hint = format!("check `maelctl logs {job}`; to go on without it, run `maelctl stop {job}`");
            return Err(Failure::other(message).hint(hint));
        }
        Ok(jobs.is_empty().then_some(()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_ids_are_not_parsed_as_times() {
        let is_time = |text| parse_time(text).ok().map(|time| time.is_some());
        assert_eq!(["2d", "2026-01-31"].map(is_time), [Some(true); 2]);
        assert_eq!(["0000012d", "20260131"].map(is_time), [Some(false); 2]);
        assert_eq!(["2", "2hh"].map(is_time), [None; 2]);
    }
}
