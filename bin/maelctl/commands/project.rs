//! `maelctl project`: manages projects created by `apply`. Also prints release plans and follows
//! releases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Subcommand;
use maelstrom::admin::api::{
    CertificateState, LogQuery, PlannedAction, PlannedVolume, ProjectPlan, ProjectView,
    ReleaseQuery, ReleaseState, restore_advice,
};
use maelstrom::admin::client::ClientError;
use maelstrom::model::terminal::sanitized;
use maelstrom::proxy::router::pattern::is_localhost;

use super::volume::operation;
use crate::cli::{self, Format};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::output::{DetailView, optional};
use crate::wait::WaitOptions;
use crate::{interrupt, names};

/// Number of log lines printed for a failed component.
const FAILURE_LOG_LINES: u32 = 15;

/// Number of polls (about two seconds) that must report the same reason for a blocked release
/// before it is printed.
const WAITING_POLLS: u32 = 10;

/// Seconds to wait for new certificates, which usually take less than ten.
const CERTIFICATE_WAIT_SECONDS: u32 = 30;

/// Maximum width of the problem column without `-o wide`.
const PROBLEM_MAX: usize = 60;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl project ls\n  maelctl project show shop\n  maelctl project undo shop\n",
    disable_help_subcommand = true
)]
pub(crate) enum ProjectCommand {
    /// List projects
    #[command(alias = "list", before_help = "Examples:\n  maelctl project ls\n")]
    Ls,
    /// Show a project and its latest release
    #[command(
        aliases = ["get", "inspect", "describe"],
        before_help = "Examples:\n  maelctl project show shop\n  maelctl project show shop --wait\n"
    )]
    Show {
        #[command(flatten)]
        which: ProjectNameArg,
        /// Wait for the release to finish, and exit with code 1 if it fails
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        time: WaitOptions,
    },
    /// List the last ten releases of a project
    #[command(before_help = "Examples:\n  maelctl project history shop\n")]
    History(ProjectNameArg),
    /// Roll back the latest release, or abort a release that is in progress
    #[command(
        visible_alias = "rollback",
        before_help = "Examples:\n  maelctl project undo shop\n  maelctl project undo shop --to 3\n"
    )]
    Undo(RollbackArgs),
    /// Remove a project and its resources, but keep its volumes unless it is a preview
    #[command(
        aliases = ["delete", "remove"],
        before_help = "Examples:\n  maelctl project rm shop\n"
    )]
    Rm {
        #[command(flatten)]
        which: ProjectNameArg,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A rollback restores the project's definitions, files, secrets and routes. A \
                  rollback does not restore volume data, and does not run jobs such as database \
                  migrations. If you run the rollback command again, the project goes back one \
                  more release. To roll back a component that is not part of a Compose project, \
                  use `maelctl comp rollout undo`."
)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    which: ProjectNameArg,
    /// Release to restore, as listed by `maelctl project history`
    #[arg(long, value_name = "RELEASE")]
    to: Option<u32>,
    /// Skip the volume snapshots that are taken before a migration or an image change
    #[arg(long)]
    no_snapshot: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    time: WaitOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProjectNameArg {
    /// Name of the project
    #[arg(value_parser = cli::name, add = names::projects())]
    name: String,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ConfirmArgs {
    /// Skip the confirmation prompt (also skipped in non-interactive sessions)
    #[arg(short, long)]
    yes: bool,
}

impl ConfirmArgs {
    fn confirm(self, prompt: &str, context: &Context) -> Result<(), Failure> {
        if self.yes || !context.is_interactive() || context.confirm(&format!("{prompt} [y/N] "))? {
            Ok(())
        } else {
            Err(Failure::new(Exit::Failure, "nothing was changed"))
        }
    }

    /// Prints a plan and prompts for confirmation. Returns whether the plan has changes.
    pub(super) fn plan(self, plan: &ProjectPlan, context: &Context) -> Result<bool, Failure> {
        warn(plan, context);
        if plan.changes.is_empty() {
            return Ok(false);
        }
        match context.format {
            Format::Table | Format::Wide => context.print(plan_text(plan))?,
            Format::Json | Format::Yaml | Format::Name => plan_text(plan)
                .lines()
                .for_each(|line| context.print_status(line)),
        }
        self.confirm("Apply these changes?", context).map(|()| true)
    }
}

pub(super) fn warn(plan: &ProjectPlan, context: &Context) {
    plan.warnings
        .iter()
        .for_each(|warning| context.print_status(&format!("warning: {warning}")));
}

pub(super) fn plan_text(plan: &ProjectPlan) -> String {
    if plan.changes.is_empty() {
        return format!("project {}: no changes", plan.name);
    }
    let mut lines = vec![format!("project {}:", plan.name)];
    let width = plan
        .changes
        .iter()
        .map(|change| change.name.len())
        .max()
        .unwrap_or(0);
    for change in &plan.changes {
        let action = match change.action {
            PlannedAction::Create => "+ create",
            PlannedAction::Change => "~ change",
            PlannedAction::Remove => "- remove",
            PlannedAction::Run => "> run   ",
        };
        lines.push(format!(
            "  {action} {:9} {:width$}  {}",
            change.kind, change.name, change.effect
        ));
        lines.extend(change.fields.iter().map(|field| format!("      {field}")));
    }
    lines.extend(plan.volumes.iter().map(volume_line));
    if !plan.direct.is_empty() {
        let node = plan.node.as_ref();
        let node = node.map_or_else(|| "one node".to_owned(), |name| format!("node {name}"));
        let names = plan.direct.join(", ");
        lines.push(format!(
            "  direct, on {node} and the project's networks: {names}"
        ));
        if !plan.mesh.is_empty() {
            lines.push(format!(
                "  through the service mesh: {}",
                plan.mesh.join(", ")
            ));
        }
    }
    Vec::from_iter(lines.iter().map(|line| sanitized(line))).join("\n")
}

fn volume_line(volume: &PlannedVolume) -> String {
    let kind = if volume.host_path {
        "host path"
    } else {
        "volume"
    };
    let state = if volume.new { "will be" } else { "is" };
    let protection = match (volume.snapshot, &volume.unprotected) {
        (false, None) => String::new(),
        (true, None) => "; a snapshot will be taken first".to_owned(),
        (false, Some(reason)) => format!("; its data is not backed up: {reason}"),
        (true, Some(reason)) => {
            format!(
                "; a snapshot will be attempted first, but may fail ({reason}); the release continues either way"
            )
        }
    };
    format!(
        "  {kind} {} {state} on node {}{protection}",
        volume.name, volume.node
    )
}

pub(crate) async fn run(command: ProjectCommand, context: &Context) -> Result<(), Failure> {
    match command {
        ProjectCommand::Ls => list(context).await,
        ProjectCommand::Show { which, wait, time } => {
            let view = context.client.project(&which.name).await?;
            if wait {
                report_outcome(
                    &follow(&view.name, &view.release, time, context).await?,
                    context,
                )
                .await
            } else {
                show(&view, context)
            }
        }
        ProjectCommand::History(which) => history(&which.name, context).await,
        ProjectCommand::Undo(args) => undo(args, context).await,
        ProjectCommand::Rm { which, confirm } => remove(&which.name, confirm, context).await,
    }
}

async fn list(context: &Context) -> Result<(), Failure> {
    let list = context.client.projects().await?;
    let table = context
        .table(&list.items, |project| &project.name)
        .column("NAME", |project| &project.name)
        .column("RELEASE", |project| project.number)
        .column("STATE", |project| &project.state)
        .column("AGE", |project| context.ago(&project.began_at))
        .column("COMPONENTS", |project| project.components.len())
        .column("EXPIRES", |project| {
            optional(project.expires_at.as_ref().map(|at| context.until(at)))
        })
        .column("URL", |project| {
            optional(project.sources.values().find(|one| one.starts_with("http")))
        });
    context.list(
        &list,
        &table,
        "no projects; deploy one with `maelctl apply`",
    )
}

async fn history(name: &str, context: &Context) -> Result<(), Failure> {
    let list = context.client.releases(name).await?;
    let table = context
        .table(&list.items, |release| release.number)
        .column("RELEASE", |release| release.number)
        .column("STATE", |release| {
            let current = if release.current { "current, " } else { "" };
            let undo = optional(release.undo_to.map(|to| format!(" (rollback to {to})")));
            format!("{current}{}{undo}", release.state)
        })
        .column("AGE", |release| context.ago(&release.began_at))
        .wide("TIME", |release| &release.began_at)
        .column("AUTHOR", |release| optional(release.author.as_ref()))
        .column("COMMIT", |release| optional(release.commit.as_ref()))
        .long("PROBLEM", PROBLEM_MAX, |release| {
            optional(release.problem.as_ref())
        });
    context.list(&list, &table, "no releases")
}

fn show(view: &ProjectView, context: &Context) -> Result<(), Failure> {
    let lines = |all: &BTreeMap<String, String>| {
        Vec::from_iter(all.iter().map(|(name, text)| format!("{name}: {text}"))).join("\n")
    };
    let undo = if view.undo { " (rollback)" } else { "" };
    let mut details = DetailView::default();
    details
        .field("name", &view.name)
        .field(
            "release",
            format!(
                "{}{undo}, started {} ago",
                view.number,
                context.ago(&view.began_at)
            ),
        )
        .field("state", view.state)
        .field("expires", optional(view.expires_at.as_ref()))
        .field("problem", problem(view))
        .field("not rolled back", lines(&view.kept))
        .field("snapshots", lines(&view.snapshots))
        .field("restore", view.restore_commands.join("\n"))
        .field("waiting", view.waiting.join("\n"))
        .field("components", lines(&view.components))
        .field("sources", lines(&view.sources));
    context.show(view, &view.name, details)
}

fn problem(view: &ProjectView) -> String {
    optional(view.failed.as_ref().map(|name| format!("{name}: ")))
        + view.problem.as_deref().unwrap_or_default()
}

async fn undo(args: RollbackArgs, context: &Context) -> Result<(), Failure> {
    let (name, confirm, time) = (args.which.name.as_str(), args.confirm, args.time);
    let query = ReleaseQuery {
        dry_run: true,
        to: args.to,
        no_snapshot: args.no_snapshot,
        ..ReleaseQuery::default()
    };
    let plan = context.client.release(name, None, &query).await?;
    let query = ReleaseQuery {
        dry_run: false,
        base: Some(plan.base.clone()),
        ..query
    };
    if let Some(open) = &plan.release {
        confirm.confirm(
            &format!("A release of {name} is in progress. Cancel it and roll back?"),
            context,
        )?;
        context.client.release(name, None, &query).await?;
        let view = follow(name, open, time, context).await?;
        return context.show(
            &view,
            name,
            format!("project {name}: release {} was rolled back", view.number),
        );
    }
    if !confirm.plan(&plan, context)? {
        return unchanged(&plan, context).await;
    }
    begun(
        &plan,
        &context.client.release(name, None, &query).await?,
        Some(time),
        context,
    )
    .await
}

pub(super) async fn remove(
    name: &str,
    confirm: ConfirmArgs,
    context: &Context,
) -> Result<(), Failure> {
    let view = context.client.project(name).await?;
    if view.expires_at.is_some() {
        confirm.confirm(
            &format!("Remove preview environment {name} and delete its volumes?"),
            context,
        )?;
        let view = context.client.remove_project(name).await?;
        return context.show(
            &view,
            name,
            format!("preview environment {name} removed; its volumes are being deleted"),
        );
    }
    let components = Vec::from_iter(view.components.into_keys());
    confirm.confirm(
        &format!(
            "Remove project {name} and its components ({})?",
            components.join(", ")
        ),
        context,
    )?;
    let volumes = context.client.volumes().await?;
    context.warn_missing(&volumes.missing_nodes);
    let volumes = volumes.items.into_iter();
    let volumes =
        volumes.filter(|volume| volume.components.iter().any(|one| components.contains(one)));
    let volumes = BTreeSet::from_iter(volumes.map(|volume| volume.name));
    let volumes = Vec::from_iter(volumes).join(" ");
    let view = context.client.remove_project(name).await?;
    if !volumes.is_empty() {
        context.print_status(&format!(
            "note: the project's volumes were kept; after the instances stop, you can delete the \
             volumes with `maelctl volume rm {volumes}`"
        ));
    }
    context.show(&view, name, format!("project {name} removed"))
}

fn print_expiry(view: &ProjectView, context: &Context) {
    if let Some(at) = &view.expires_at {
        context.print_status(&format!(
            "preview environment {} and its volumes will be deleted at {at}",
            view.name
        ));
    }
}

/// Prints the result for an empty plan.
pub(super) async fn unchanged(plan: &ProjectPlan, context: &Context) -> Result<(), Failure> {
    let view = context.client.project(&plan.name).await?;
    print_expiry(&view, context);
    warn_about_queues(&view, context).await;
    context.show(
        &view,
        &plan.name,
        plan_text(plan) + &url_lines(&view, context).await,
    )
}

/// Reports a started release, with any warnings not already `shown`. Follows it if `time` is set.
pub(super) async fn begun(
    shown: &ProjectPlan,
    begun: &ProjectPlan,
    time: Option<WaitOptions>,
    context: &Context,
) -> Result<(), Failure> {
    let name = &begun.name;
    for warning in begun
        .warnings
        .iter()
        .filter(|one| !shown.warnings.contains(one))
    {
        context.print_status(&format!("warning: {warning}"));
    }
    match begun.release.as_ref().zip(time) {
        Some((release, time)) => {
            report_outcome(&follow(name, release, time, context).await?, context).await
        }
        None => {
            let text = format!(
                "project {name}: release started; watch its progress with `maelctl project show {name} --wait`"
            );
            context.show(&context.client.project(name).await?, name, text)
        }
    }
}

/// Prints the progress of a release until it finishes.
async fn follow(
    name: &str,
    release: &str,
    time: WaitOptions,
    context: &Context,
) -> Result<ProjectView, Failure> {
    let hint = format!(
        "the release continues in the background; watch its progress with `maelctl project show \
         {name} --wait`, or roll it back with `maelctl project undo {name}`"
    );
    let (mut printed, mut is_lost, problem) = (
        None::<ProjectView>,
        false,
        format!("the release of {name} is still in progress"),
    );
    let mut waiting = BTreeMap::<String, u32>::new();
    let mut watched = None;
    let view = time.until(&problem, &hint, async || {
        let view = match context.client.project(name).await {
            Err(error @ ClientError::Api(_)) => return Err(error.into()),
            // Keep polling after a transient error, e.g. a suspended client or a restarting node.
            Err(error) => {
                if !std::mem::replace(&mut is_lost, true) {
                    context.print_status(&format!(
                        "{error}; reconnecting (the release continues in the background)"
                    ));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
                return Ok(None);
            }
            Ok(view) => view,
        };
        is_lost = false;
        if view.release != release {
            let text = format!(
                "this release was superseded by release {} of project {name}",
                view.number
            );
            return Err(Failure::new(Exit::Conflict, text).hint(
                "run `maelctl diff` to compare your Compose files with the deployed project",
            ));
        }
        for (volume, outcome) in &view.snapshots {
            if printed
                .as_ref()
                .is_none_or(|before| !before.snapshots.contains_key(volume))
            {
                context.print_status(&format!("volume {volume}: {outcome}"));
            }
        }
        if let Some(running) = &view.operation
            && watched.as_ref() != Some(&running.id)
        {
            watched = Some(running.id.clone());
            context.print_status(&format!(
                "taking a snapshot of volume {}",
                running.volumes.join(", ")
            ));
            // The release retries or reports a failure.
            let _ = operation::follow(context, running.clone()).await;
        }
        if [ReleaseState::Done, ReleaseState::Failed].contains(&view.state) {
            for (component, reason) in &view.kept {
                context.print_status(&format!("not rolled back: {component}: {reason}"));
            }
            for command in &view.restore_commands {
                context.print_status(&format!("note: {}", restore_advice(command)));
            }
            return Ok(Some(view));
        }
        for (component, state) in view
            .components
            .iter()
            .filter(|_| view.state == ReleaseState::Rolling)
        {
            let before = printed
                .as_ref()
                .and_then(|before| before.components.get(component));
            if before.is_some_and(|before| before != state) && state != "no instance" {
                context.print_status(&format!("{component}: {state}"));
            }
        }
        for reason in &view.waiting {
            let polls = waiting.entry(reason.clone()).or_default();
            *polls += 1;
            if *polls == WAITING_POLLS {
                context.print_status(&format!("waiting: {reason}"));
            }
        }
        printed = Some(view);
        Ok(None)
    });
    interrupt::detach_on_interrupt(view, &hint).await
}

/// Warns about the project's queues whose last poll failed. They do not fail the release, because a
/// queue can be created only after its server is deployed.
async fn warn_about_queues(view: &ProjectView, context: &Context) {
    if !view.sources.values().any(|one| one == "a queue") {
        return;
    }
    let sources = match context.client.sources().await {
        Ok(sources) => sources,
        Err(error) => {
            return context.print_status(&format!("warning: cannot check queue status: {error}"));
        }
    };
    for source in sources.items {
        let name = &source.name;
        if source.kind != "sqs" || !source.enabled || !view.sources.contains_key(name) {
            continue;
        }
        if let Some(problem) = &source.problem {
            context.print_status(&format!(
                "warning: the last poll of event source {name} failed: {problem}"
            ));
        }
    }
}

/// Waits for the first certificates of the project's HTTPS URLs, and warns about missing ones. They
/// do not fail the release, because DNS is often switched after deploying.
async fn await_certificates(view: &ProjectView, context: &Context) {
    let urls = view.sources.values();
    let hosts = BTreeSet::from_iter(
        urls.filter_map(|url| url.strip_prefix("https://")?.split([':', '/']).next()),
    );
    if hosts.is_empty() {
        return;
    }
    let mut missing = Vec::new();
    for second in 0..CERTIFICATE_WAIT_SECONDS {
        missing = match context.client.certificates().await {
            Ok(list) => list.items,
            Err(error) => {
                return context.print_status(&format!(
                    "warning: cannot check TLS certificate status: {error}"
                ));
            }
        };
        missing.retain(|one| {
            hosts.contains(one.name.as_str())
                && (one.expires_at.is_none() || one.state == CertificateState::Expired)
        });
        match missing
            .iter()
            .find(|one| one.state == CertificateState::Ordering)
        {
            None => break,
            Some(one) if second == 0 => {
                context.print_status(&format!("waiting for a TLS certificate for {}", one.name))
            }
            Some(_) => {}
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    for one in missing {
        let reason = one.error.unwrap_or_else(|| one.state.to_string());
        context.print_status(&format!(
            "warning: {} has no valid certificate ({reason}); run `maelctl doctor` to diagnose the problem",
            one.name
        ));
    }
}

/// The project's addresses, each on a new line.
async fn url_lines(view: &ProjectView, context: &Context) -> String {
    let urls = view
        .sources
        .values()
        .filter(|one| one.starts_with("http") || one.starts_with("TCP"));
    let port = context.client.nodes().await.ok().and_then(|nodes| {
        let own = nodes.items.into_iter().find(|node| node.own)?;
        Some(own.address.rsplit_once(':')?.1.to_owned()).filter(|port| port != "80")
    });
    let with_port = |url: &String| match (
        url.strip_prefix("http://")
            .and_then(|rest| rest.split_once('/')),
        &port,
    ) {
        (Some((host, path)), Some(port)) => format!("\n  http://{host}:{port}/{path}"),
        _ => format!("\n  {url}"),
    };
    let with_note = |line: String| match line.split('/').nth(2) {
        Some(host) if is_localhost(host) => format!("{line} (reachable only on a node itself)"),
        Some(_) | None => line,
    };
    let mut lines = Vec::from_iter(urls.map(with_port).map(with_note));
    lines.sort();
    lines.concat()
}

/// Prints the outcome of a release: the project's URLs, or the log tail of the failed component.
async fn report_outcome(view: &ProjectView, context: &Context) -> Result<(), Failure> {
    let ProjectView { name, number, .. } = view;
    print_expiry(view, context);
    if view.state == ReleaseState::Done {
        warn_about_queues(view, context).await;
        await_certificates(view, context).await;
        return context.show(
            view,
            name,
            format!(
                "project {name}: release {number} is done{}",
                url_lines(view, context).await
            ),
        );
    }
    let mut hint = "check `maelctl events` for details".to_owned();
    if let Some(component) = &view.failed {
        let query = LogQuery {
            tail: Some(FAILURE_LOG_LINES),
            ..LogQuery::default()
        };
        if let Ok(mut lines) = context.client.logs(component, &query).await {
            while let Ok(Some(line)) = lines.next().await {
                // Compare at second precision; both timestamps are UTC.
                if line.at.get(..19) < view.began_at.get(..19) {
                    continue;
                }
                context.print_status(&format!(
                    "{} {} {}",
                    line.instance,
                    if line.stream == "system" { '*' } else { '|' },
                    line.text
                ));
            }
        }
        hint = if problem(view).contains("exited with code 0") {
            "if the service is expected to exit, add `x-maelstrom: {kind: job}` to the service definition".to_owned()
        } else {
            format!("for more output, run `maelctl logs {component}`")
        };
    }
    let text = format!(
        "release {number} of project {name} failed and was rolled back: {}",
        problem(view)
    );
    Err(Failure::new(Exit::Failure, text).hint(hint))
}
