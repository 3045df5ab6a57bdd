//! `maelctl apply`, `diff` and `delete`: manage a project from its compose file.
//!
//! Parses the file and uploads its artifacts. The node computes and executes the plan.

use std::path::PathBuf;
use std::time::Duration;

use maelstrom::admin::ErrorCode;
use maelstrom::admin::api::{ProjectPlan, ReleaseQuery};
use maelstrom::admin::client::ClientError;
use maelstrom::compose::{AllowRule, ComposeFiles, Consent, Diagnostics, Options, check_inputs};
use maelstrom::model::seed::OnConflict;

use super::project::{self, ConfirmArgs};
use crate::cli;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::wait::WaitOptions;

mod consent;
mod deploy;
mod git;
mod lambda;
mod seeds;
mod upload;

pub(super) use deploy::{DeployArgs, deploy};
use upload::LocalArtifacts;
pub(super) use upload::upload_local_image;

const APPLY_EXAMPLES: &str = "\
Examples:
  maelctl apply
  maelctl apply --host shop.example.com
  maelctl apply -f compose.yaml -f compose.prod.yaml --env-file prod.env --yes
  maelctl apply --prune --profile workers
  maelctl apply --preview pr-12 --ttl 48h --env-file preview.env
";

const AFTER_HELP: &str = "\
    maelctl shows the planned changes and then starts a release, which is a versioned deployment \
    of the whole project. The release runs in the cluster and continues if maelctl disconnects. If \
    any service fails to deploy, the whole release is rolled back. To revert a successful release, \
    run `maelctl rollback PROJECT`. If Docker Compose is still running the project on a node, stop \
    those containers first, because Maelstrom does not take over a volume that another container \
    is writing to.";

/// The flags that select a project.
#[derive(Debug, clap::Args)]
pub(crate) struct ComposeArgs {
    /// Compose file; repeat the flag to merge several files [default: the file that Docker Compose
    /// would use]
    #[arg(short, long = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Project name [default: `name` in the Compose file, otherwise the directory name]
    #[arg(short = 'p', long, value_name = "NAME")]
    project_name: Option<String>,
    /// Environment file for variable interpolation [default: .env next to the Compose file]
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Select a preview: a temporary, isolated copy of the project, named PROJECT--NAME and served
    /// at NAME.HOST. It takes variables and secrets only from --env-file
    #[arg(long, value_name = "NAME", value_parser = cli::name)]
    preview: Option<String>,
    /// Compose profile to enable
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// The directory that `deploy` was given.
    #[arg(skip)]
    dir: Option<PathBuf>,
    /// The Compose file that `deploy` generated.
    #[arg(skip)]
    generated: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl diff\n  maelctl diff -f compose.prod.yaml --prune -o json\n",
    after_help = "The command exits with code 3 if there are changes. It does not prompt for \
                  consent: it lists the permissions that the file requests, and skips files \
                  outside the project directory unless you have allowed them."
)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    what: PlanArgs,
    /// Build images locally to detect changes in them. This runs the project's Dockerfiles
    #[arg(long, conflicts_with = "no_build")]
    build: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Diff { build: bool },
    Apply,
}

#[derive(Debug, clap::Args)]
struct PlanArgs {
    #[command(flatten)]
    which: ComposeArgs,
    /// Public hostname for the project's HTTP routes. Later deployments reuse this hostname if you
    /// omit the flag [default: PROJECT.localhost]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Time from this deployment until the preview is deleted with its volumes
    #[arg(long, value_name = "DURATION", requires = "preview", default_value = "48h", value_parser = cli::duration)]
    ttl: Duration,
    /// Remove components that are no longer in the Compose file, but keep their volumes
    #[arg(long)]
    prune: bool,
    /// Deploy without a variable or env file that an earlier release had
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    unset: Vec<String>,
    /// Use existing local images instead of building them
    #[arg(long)]
    no_build: bool,
    /// Skip the volume snapshots that are taken before a migration or an image change
    #[arg(long)]
    no_snapshot: bool,
    /// Grant permissions that the Compose file requests: local-paths, build, host-paths (includes
    /// host-process), host-process, host-access, privileged, network, capabilities, devices,
    /// security-options, ulimits, sysctls, logging, database-ports, or all. Adds to those in
    /// `MAEL_ALLOW`. `--yes` grants none
    #[arg(long, value_name = "KIND[=VALUE]", value_delimiter = ',')]
    allow: Vec<AllowRule>,
}

#[derive(Debug, clap::Args)]
#[command(before_help = APPLY_EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    what: PlanArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Keep or overwrite the cluster's version of mounted files that were changed both locally and by
    /// a container [default: list them and change nothing]
    #[arg(long, value_enum, value_name = "ACTION")]
    on_conflict: Option<OnConflict>,
    /// Start the release and exit without waiting for it to finish
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    time: WaitOptions,
}

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  maelctl delete\n  maelctl delete -f shop/compose.yaml --yes\n",
    after_help = "The project's volumes are kept, unless it is a preview. To delete a volume, run `maelctl volume rm`."
)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    which: ComposeArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Prints the diagnostics. Fails if `result` is `None`.
pub(super) fn report_diagnostics<T>(
    result: Option<T>,
    diagnostics: &Diagnostics,
    context: &Context,
) -> Result<T, Failure> {
    diagnostics
        .take()
        .iter()
        .for_each(|diagnostic| context.print_status(&diagnostic.to_string()));
    result.ok_or_else(|| Failure::new(Exit::Failure, "nothing was changed; fix the errors above"))
}

impl ComposeArgs {
    fn open(self, diagnostics: &Diagnostics, context: &Context) -> Result<ComposeFiles, Failure> {
        let failed = |error| {
            Failure::new(
                Exit::Failure,
                format!("cannot determine the current directory: {error}"),
            )
        };
        let options = Options {
            files: self.files,
            generated: self.generated,
            env_files: self.env_files,
            name: self.project_name,
            preview: self.preview,
            profiles: self.profiles,
            environment: crate::input::environment(),
            working_dir: self
                .dir
                .map_or_else(std::env::current_dir, Ok)
                .map_err(failed)?,
        };
        ComposeFiles::open(&options, diagnostics)
            .map_or_else(|| report_diagnostics(None, diagnostics, context), Ok)
    }
}

/// Adds the rules in `MAEL_ALLOW`, which clap would ignore if the flag is also given.
fn with_environment(mut rules: Vec<AllowRule>) -> Result<Vec<AllowRule>, Failure> {
    let text = std::env::var("MAEL_ALLOW").unwrap_or_default();
    for rule in text.split_terminator(',') {
        rules.push(rule.parse::<AllowRule>().map_err(|error| {
            Failure::new(
                Exit::Usage,
                format!("invalid value for MAEL_ALLOW: {error}"),
            )
        })?);
    }
    Ok(rules)
}

impl PlanArgs {
    /// Loads the project, builds its images and requests a plan from the node.
    async fn plan(
        self,
        mode: Mode,
        context: &Context,
    ) -> Result<(LocalArtifacts, ReleaseQuery, ProjectPlan), Failure> {
        let diagnostics = Diagnostics::default();
        let has_no_inputs = self.which.generated.is_some() && self.which.env_files.is_empty();
        let mut files = self.which.open(&diagnostics, context)?;
        let (name, client) = (&files.name.clone(), &context.client);
        let before = match client.project(name).await {
            Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => Ok(None),
            view => view.map(Some),
        };
        let mut host = self
            .host
            .or_else(|| files.host())
            .or_else(|| before.as_ref().ok()?.as_ref()?.host.clone());
        if let Some(preview) = &files.preview {
            context.print_status("note: preview environments ignore .env, shell variables and secret files; use --env-file to set variables");
            if host.is_none() {
                host = client
                    .project(&preview.project)
                    .await
                    .ok()
                    .and_then(|view| view.host);
            }
        }
        files.consent = Consent {
            rules: with_environment(self.allow)?,
            granted: consent::load().remove(&files.dir).unwrap_or_default(),
        };
        let translate = |files: &mut ComposeFiles| {
            let project = files.translate(host.as_deref(), !self.no_build, &diagnostics);
            report_diagnostics(project, &diagnostics, context)
        };
        let mut project = translate(&mut files)?;
        // Report a failed project lookup only after printing the compose diagnostics, which are
        // useful even if no node is reachable.
        let mut required = before?.map(|view| view.inputs).unwrap_or_default();
        required.retain(|name| !self.unset.contains(name));
        if has_no_inputs && !required.is_empty() {
            return Err(deploy::missing_env_file(&required));
        }
        let builds = match mode {
            Mode::Apply => {
                while consent::obtain(&project.permissions, &mut files.consent, context).await? {
                    project = translate(&mut files)?;
                }
                if let Err(error) = consent::remember(&files.dir, &project.permissions) {
                    context.print_status(&format!(
                        "warning: cannot save the permissions that you granted to this project, so you may be asked again: {error}"
                    ));
                }
                !self.no_build
            }
            Mode::Diff { build } => {
                let mut local = project.permissions.iter().filter(|one| one.kind.is_local());
                if local.any(|one| !files.consent.covers(one)) {
                    context.print_status("warning: the plan is incomplete: it omits local paths and builds that you have not approved; if you trust the Compose file, add `--allow local-paths,build`");
                }
                if !build && !self.no_build && !project.builds.is_empty() {
                    context.print_status(
                        "warning: images were not rebuilt; add --build to detect image changes",
                    );
                }
                build
            }
        };
        project.spec.preview_ttl_seconds = files.preview.is_some().then_some(self.ttl.as_secs());
        let inputs = check_inputs(
            &project.spec,
            required,
            &crate::input::environment(),
            &diagnostics,
        );
        project.spec.inputs = report_diagnostics(inputs, &diagnostics, context)?;
        if let Some(file) = seeds::attach(name, &mut project, context).await?
            && mode == Mode::Apply
        {
            let problem = format!("{} changed while it was being read", file.display());
            let hint = "nothing was changed; stop the process that is writing to the path (for \
                example, with `docker compose stop`), or add the path to .maelignore";
            return Err(Failure::new(Exit::Failure, problem).hint(hint));
        }
        let mut artifacts = LocalArtifacts::new(project, builds, context).await?;
        let query = ReleaseQuery {
            dry_run: true,
            prune: self.prune,
            directory: files
                .dir
                .canonicalize()
                .ok()
                .map(|dir| dir.display().to_string()),
            no_snapshot: self.no_snapshot,
            commit: (mode == Mode::Apply)
                .then(|| git::commit(&files.dir))
                .flatten(),
            ..ReleaseQuery::default()
        };
        let mut plan = client.release(name, Some(&artifacts.spec), &query).await?;
        if artifacts.add_unresolved(&plan.unresolved, context).await? {
            plan = client.release(name, Some(&artifacts.spec), &query).await?;
        }
        let unknown = plan.unresolved.iter().map(|image| {
            format!("image {image} is not on this machine, and no registry returned it; check its name and tag, because only nodes that have it cached can run it")
        });
        plan.warnings.extend(Vec::from_iter(unknown));
        Ok((artifacts, query, plan))
    }
}

pub(crate) async fn diff(args: DiffArgs, context: &Context) -> Result<(), Failure> {
    let mode = Mode::Diff { build: args.build };
    let (artifacts, _, plan) = args.what.plan(mode, context).await?;
    project::warn(&plan, context);
    let mut lines = vec![project::plan_text(&plan)];
    lines.extend(artifacts.permissions.iter().map(|one| format!("  ! {one}")));
    let mut value = serde_json::json!(plan);
    value["permissions"] = serde_json::json!(artifacts.permissions);
    context.show(&value, &plan.name, lines.join("\n"))?;
    if plan.changes.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Diff))
    }
}

pub(crate) async fn apply(args: ApplyArgs, context: &Context) -> Result<(), Failure> {
    let (artifacts, query, plan) = args.what.plan(Mode::Apply, context).await?;
    let is_changed = args.confirm.plan(&plan, context)?;
    // Upload even if nothing changed: the nodes that stored an image may be gone.
    artifacts.send(context).await?;
    // Deploying an unchanged preview renews it.
    if !is_changed && artifacts.spec.preview_ttl_seconds.is_none() {
        return project::unchanged(&plan, context).await;
    }
    let query = ReleaseQuery {
        dry_run: false,
        on_conflict: args.on_conflict,
        base: Some(plan.base.clone()),
        ..query
    };
    let started = context
        .client
        .release(&plan.name, Some(&artifacts.spec), &query)
        .await?;
    if !is_changed {
        return project::unchanged(&plan, context).await;
    }
    project::begun(
        &plan,
        &started,
        (!args.detach).then_some(args.time),
        context,
    )
    .await
}

pub(crate) async fn delete(args: DeleteArgs, context: &Context) -> Result<(), Failure> {
    let files = args.which.open(&Diagnostics::default(), context)?;
    project::remove(&files.name, args.confirm, context).await
}
