//! `maelctl project` and `maelctl rollback`: manage projects and their releases.

use std::collections::{BTreeMap, BTreeSet};

use clap::Subcommand;
use maelstrom_admin::api::{
    ProjectStatus, ProjectView, ReleaseQuery, ReleaseState, ReleaseView, SnapshotView, UpdatesView,
};
use maelstrom_base::text::Join;

use crate::cli::Confirmation;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::local_project::local_project;
use crate::names;
use crate::output::{DetailView, Table, optional};
use crate::release::{
    abort, begun, confirm_plan, follow, has_address, print_restore_advice, problem, report_outcome,
    sources, unchanged, url_lines,
};
use crate::targets::{self, Kind, Scope};
use crate::wait::WaitOptions;

mod files;

/// Maximum width of the problem column without `-o wide`.
const PROBLEM_MAX: usize = 60;

/// `maelctl volume show` lists the older ones.
const RECOVERY_POINTS_SHOWN: usize = 10;

#[derive(Debug, Subcommand)]
#[command(
    before_help = "Examples:\n  maelctl project ls\n  maelctl project show shop\n",
    disable_help_subcommand = true
)]
pub(crate) enum ProjectCommand {
    /// List projects
    #[command(before_help = "Examples:\n  maelctl project ls\n")]
    Ls,
    /// Show a project's state, URLs, services and releases
    #[command(
        before_help = "Examples:\n  maelctl project show\n  maelctl project show shop --wait\n  maelctl project show shop --save-files shop\n",
        after_help = "A component outside any project counts as a project of its own."
    )]
    Show {
        #[command(flatten)]
        which: ProjectNameArg,
        /// Wait for the release to finish, and exit with code 1 if it fails
        #[arg(long)]
        wait: bool,
        /// Write the Compose files to this new or empty directory instead, as they were deployed
        #[arg(long, value_name = "DIR", conflicts_with = "wait")]
        save_files: Option<std::path::PathBuf>,
        /// Release whose files to write [default: the one in place]
        #[arg(long, value_name = "RELEASE", requires = "save_files")]
        release: Option<u32>,
        #[command(flatten)]
        time: WaitOptions,
    },
    /// Remove a project and its resources, but keep its volumes unless it is a preview
    #[command(
        before_help = "Examples:\n  maelctl project rm\n  maelctl project rm shop--pr-12 --yes\n"
    )]
    Rm {
        #[command(flatten)]
        which: ProjectNameArg,
        #[command(flatten)]
        confirm: Confirmation,
    },
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A rollback restores the project's definitions, files and routes as a new \
                  release. It keeps the current values of secrets, does not restore volume data, \
                  and does not run jobs such as database migrations. Each further rollback goes \
                  back one more release. After a failed release that was already rolled back, \
                  going back further needs `--to`. A component outside any project counts as a \
                  project of its own, of which only the definition is restored."
)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    which: ProjectNameArg,
    /// Release to restore, as listed by `maelctl project show`
    #[arg(long, value_name = "RELEASE")]
    to: Option<u32>,
    /// Skip the volume snapshots that are taken before a migration or an image change
    #[arg(long)]
    no_snapshot: bool,
    /// Let a service start on an empty or outdated volume, although its data is elsewhere
    #[arg(long)]
    allow_empty: bool,
    /// What the dashboard has shown: the ID of the release in progress, or else the base of the plan.
    #[arg(skip)]
    pub(super) shown: Option<String>,
    #[command(flatten)]
    confirm: Confirmation,
    #[command(flatten)]
    time: WaitOptions,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProjectNameArg {
    /// Name of the project [default: the one that `maelctl deploy` selects in this directory]
    #[arg(value_parser = targets::name, add = names::projects())]
    name: Option<String>,
}

impl ProjectNameArg {
    /// Resolves to one of `kinds`. A component counts as a project only outside any project.
    async fn resolve(self, kinds: &[Kind], context: &Context) -> Result<String, Failure> {
        let Some(name) = self.name else {
            return local_project(context)?
                .map(|files| files.name)
                .ok_or_else(|| {
                    Failure::usage(
                        "no project specified, and this directory has no valid Compose file",
                    )
                    .hint("add the name of the project; `maelctl project ls` lists them")
                });
        };

        let scope = Scope::gather(context).await?;
        if scope.current() == Some(&name) {
            return Ok(name);
        }
        let found = scope.resolve(&name, kinds, &[], context).await?;
        match scope
            .project_of(&found.name)
            .filter(|_| found.kind == Kind::Component)
        {
            Some(ProjectView { name: project, .. }) => Err(Failure::usage(format!(
                "{name} is a service of project {project}, whose releases cover all its services"
            ))
            .hint(format!(
                "to roll back the whole project, run `maelctl rollback {project}`"
            ))),
            None => Ok(found.name),
        }
    }
}

pub(crate) async fn run(command: ProjectCommand, context: &Context) -> Result<(), Failure> {
    match command {
        ProjectCommand::Ls => list(context).await,
        ProjectCommand::Show {
            which,
            save_files: Some(to),
            release,
            ..
        } => {
            let name = which.resolve(&[Kind::Project], context).await?;
            files::run(&name, release, &to, context).await
        }
        ProjectCommand::Show {
            which, wait, time, ..
        } => {
            let view = context
                .client
                .project(&which.resolve(&[Kind::Project], context).await?)
                .await?;
            if wait {
                let view = follow(&view.name, &view.release, &[], time, context).await?;
                report_outcome(&view, context).await
            } else {
                show(&view, context).await
            }
        }
        ProjectCommand::Rm { which, confirm } => {
            remove(
                &which.resolve(&[Kind::Project], context).await?,
                confirm.yes,
                context,
            )
            .await
        }
    }
}

async fn list(context: &Context) -> Result<(), Failure> {
    let list = context.client.projects().await?;
    let table = context
        .table(&list.items, |project| &project.name)
        .column("NAME", |project| &project.name)
        .column("STATUS", |project| &project.status)
        .column("RELEASE", |project| project.number)
        .column("RESULT", |project| &project.state)
        .column("AGE", |project| context.ago(&project.began_at))
        .column("COMPONENTS", |project| project.components.len())
        .column("EXPIRES", |project| {
            optional(project.expires_at.as_ref().map(|at| context.until(at)))
        })
        .column("HELD BACK", |project| {
            project
                .updates
                .iter()
                .flat_map(|it| it.held.keys())
                .join(",")
        })
        .column("URL", |project| {
            optional(
                project
                    .sources
                    .values()
                    .find(|source| source.starts_with("http")),
            )
        });
    context.list(
        &list,
        &table,
        "no projects; deploy one with `maelctl deploy`",
    )
}

fn history<'a>(releases: &'a [ReleaseView], context: &Context) -> Table<'a, ReleaseView> {
    context
        .table(releases, |release| release.number)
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
            optional(release.problem.as_ref().map(|it| release.output.after(it)))
        })
}

/// The snapshots of a project's latest recovery points, newest first. No group is empty.
async fn recovery_points(view: &ProjectView, context: &Context) -> Vec<Vec<SnapshotView>> {
    let mut points = BTreeMap::<_, Vec<_>>::new();
    for volume in &view.volumes {
        // The caller may not see a volume that belongs to another project.
        let listed = context.client.snapshots(Some(volume)).await;
        for snapshot in listed.into_iter().flat_map(|list| list.items) {
            points
                .entry(snapshot.id.clone())
                .or_default()
                .push(snapshot);
        }
    }

    let mut points: Vec<_> = points.into_values().collect();
    points.sort_by(|a, b| b[0].taken.cmp(&a[0].taken));
    points.truncate(RECOVERY_POINTS_SHOWN);
    points
}

fn recovery_table<'a>(
    points: &'a [Vec<SnapshotView>],
    context: &Context,
) -> Table<'a, Vec<SnapshotView>> {
    context
        .table(points, |point| &point[0].id)
        .column("RECOVERY POINT", |point| &point[0].id)
        .column("AGE", |point| context.ago(&point[0].taken))
        .column("RELEASE", |point| optional(point[0].release))
        .column("TRIGGER", |point| &point[0].trigger)
        .column("VOLUMES", |point| {
            point.iter().map(|it| &it.volume).join(",")
        })
}

fn describe_updates(updates: &UpdatesView, context: &Context) -> String {
    let checked = updates
        .checked_at
        .as_ref()
        .map(|at| format!(", last checked {} ago", context.ago(at)));
    let held = updates
        .held
        .iter()
        .map(|(name, reason)| format!("{name} has a newer image, but {reason}"));
    let first = format!("{} (UTC){}", updates.schedule, optional(checked));
    [first]
        .into_iter()
        .chain(held)
        .chain(updates.error.clone())
        .join("\n")
}

async fn show(view: &ProjectView, context: &Context) -> Result<(), Failure> {
    let releases = context.client.releases(&view.name).await?.items;

    let sources = sources(view, context).await;
    let urls = url_lines(view, &sources, context)
        .await
        .trim()
        .lines()
        .map(str::trim)
        .join("\n");
    let mut other_sources = view.sources.clone();
    other_sources.retain(|name, _| !sources.iter().any(|it| it.name == *name && has_address(it)));
    let services = view.components.iter();
    let services = services
        .map(|(name, it)| (name.clone(), it.describe()))
        .collect();
    let lines = |all: &BTreeMap<String, String>| {
        all.iter()
            .map(|(name, text)| format!("{name}: {text}"))
            .join("\n")
    };

    let undo = if view.undo { " (rollback)" } else { "" };
    let outcome = match view.state.known() {
        Some(ReleaseState::Failed) if view.halted => " and left in place",
        Some(ReleaseState::Failed) => " and rolled back",
        _ => "",
    };
    let last_use = view.last_used_by.as_ref().zip(view.last_used_at.as_ref());
    let sleeps = match &view.sleeps_at {
        _ if view.asleep || view.status == ProjectStatus::Stopped => String::new(),
        Some(at) => format!("in {}, unless it is used again", context.until(at)),
        None if last_use.is_some() => {
            "not while a request, connection or job is in progress".to_owned()
        }
        None => String::new(),
    };

    let mut details = DetailView::default();
    details
        .field("name", &view.name)
        .field("status", &view.status)
        .field(
            "last use",
            optional(last_use.map(|(by, at)| format!("{by}, {} ago", context.ago(at)))),
        )
        .field("sleeps", sleeps)
        .field(
            "failover",
            optional(view.failover.as_ref().map(|it| &it.text)),
        )
        .field(
            "updates",
            optional(
                view.updates
                    .as_ref()
                    .map(|it| describe_updates(it, context)),
            ),
        )
        .field(
            "release",
            format!(
                "{}{undo}, started {} ago",
                view.number,
                context.ago(&view.began_at)
            ),
        )
        .field("state", format!("{}{outcome}", view.state))
        .field("expires", optional(view.expires_at.as_ref()))
        .field("problem", problem(view))
        .field("not rolled back", lines(&view.kept))
        .field("snapshots", lines(&view.snapshots))
        .field("restore", view.restore_commands.join("\n"))
        .field("waiting", view.waiting.join("\n"))
        .field("url", urls)
        .field("services", lines(&services))
        .field("sources", lines(&other_sources));

    let mut value = serde_json::json!(view);
    value["releases"] = serde_json::json!(releases);
    let mut text = format!("{details}\n\n{}", history(&releases, context));
    let points = recovery_points(view, context).await;
    if !points.is_empty() {
        text = format!("{text}\n\n{}", recovery_table(&points, context));
    }
    value["recovery_points"] = serde_json::json!(points);
    context.show(&value, &view.name, text)
}

pub(crate) async fn rollback(args: RollbackArgs, context: &Context) -> Result<(), Failure> {
    let name = &args
        .which
        .resolve(&[Kind::Project, Kind::Component], context)
        .await?;
    let yes = args.confirm.yes;
    let time = args.time;
    let query = ReleaseQuery {
        dry_run: true,
        to: args.to,
        no_snapshot: args.no_snapshot,
        allow_empty: args.allow_empty,
        ..ReleaseQuery::default()
    };
    let mut plan = context.client.release(name, None, &query).await?;

    if let Some(shown) = &args.shown
        && shown != plan.release.as_ref().unwrap_or(&plan.base)
    {
        let text = format!("{name} has changed since this rollback was planned");
        let hint = "nothing was changed; look at its releases, and then roll back again";
        return Err(Failure::new(Exit::Conflict, text).hint(hint));
    }

    if let Some(open) = &plan.release {
        let prompt = format!("A release of {name} is in progress. Cancel it and roll back?");
        context.require_confirmation(&prompt, yes)?;
        let view = abort(name, open, false, time, context).await?;
        if !view.halted {
            print_restore_advice(&view, context);
            let text = format!("project {name}: release {} was rolled back", view.number);
            return context.show(&view, name, text);
        }
        // A release of its own returns to the new image if the old one refuses the files.
        plan = context.client.release(name, None, &query).await?;
    }

    let query = ReleaseQuery {
        dry_run: false,
        base: Some(plan.base.clone()),
        ..query
    };
    if !confirm_plan(&plan, yes, context)? {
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

async fn remove(name: &str, yes: bool, context: &Context) -> Result<(), Failure> {
    let view = context.client.project(name).await?;
    if view.expires_at.is_some() {
        let prompt = format!("Remove preview environment {name} and delete its volumes?");
        context.require_confirmation(&prompt, yes)?;
        let view = context.client.remove_project(name).await?;
        return context.show(
            &view,
            name,
            format!("preview environment {name} removed; its volumes are being deleted"),
        );
    }

    let components: Vec<_> = view.components.into_keys().collect();
    let prompt = format!(
        "Remove project {name}, its stored files and variables, and its components ({})?",
        components.join(", ")
    );
    context.require_confirmation(&prompt, yes)?;

    // The volumes are kept. Find those that no other component uses, to say how to delete them.
    let volumes = context.client.volumes().await?;
    context.warn_missing(&volumes.missing_nodes);
    let others: Vec<_> = context
        .client
        .components()
        .await?
        .items
        .into_iter()
        .map(|other| other.name)
        .filter(|name| !components.contains(name))
        .collect();
    let distinct: BTreeSet<_> = volumes
        .items
        .into_iter()
        .filter(|volume| {
            let is_used = |component: &String| volume.components.contains(component);
            components.iter().any(is_used) && !others.iter().any(is_used)
        })
        .map(|volume| volume.name)
        .collect();
    let volumes = distinct.into_iter().join(" ");

    let view = context.client.remove_project(name).await?;
    if !volumes.is_empty() {
        context.print_status(&format!(
            "note: the project's volumes were kept; you can delete them with `maelctl volume rm {volumes}`"
        ));
    }
    context.show(&view, name, format!("project {name} removed"))
}
