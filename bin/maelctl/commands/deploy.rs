//! `maelctl deploy`: releases a Compose project, or a directory or zip file for which it generates one.
//!
//! Parses the file and uploads its artifacts. The node computes and executes the plan.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{ProjectPlan, ProjectSpec, ReleaseQuery};
use maelstrom_admin::client::ClientError;
use maelstrom_base::text::Join as _;
use maelstrom_compose::{
    AllowRule, ComposeFiles, Consent, HostFlag, Hosts, PermissionKind, Project, check_inputs,
    unset_name,
};
use maelstrom_model::seed::OnConflict;
use strum::VariantNames as _;

use super::lifecycle::Waiting;
use crate::cli::{self, Confirmation};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::local_project::{permissions, report_diagnostics};
use crate::release::{self, Detail};

mod consent;
mod git;
pub(super) mod kept;
mod lambda;
mod notes;
pub(super) mod one_off;
mod routes;
mod seeds;
mod sharing;
mod source;
mod upload;

use notes::Notes;
use source::{ServiceArgs, Source};
pub(super) use upload::upload_local_image;
use upload::{Images, LocalArtifacts};

const EXAMPLES: &str = "\
Examples:
  maelctl deploy --host shop.example.com
  maelctl deploy --host shop.example.com=web --host api.example.com=api:3000
  maelctl deploy --host staging.example.com --idle 15m
  maelctl deploy --dry-run -f compose.yaml -f compose.prod.yaml --env-file prod.env
  maelctl deploy --preview pr-12 --env-file preview.env
  maelctl deploy -p shop --stored --pull
  maelctl deploy function.zip --handler index.handler
";

const AFTER_HELP: &str = "\
    maelctl shows the planned changes and then starts a release, which is a versioned deployment \
    of the whole project. The release runs in the cluster and continues if maelctl disconnects. If \
    any service fails to deploy, the whole release is rolled back. It halts in place instead if it \
    is the first, or if a new image may have upgraded the files of a volume. To revert a successful release, run `maelctl rollback`. If Docker \
    Compose is still running the project on a node, stop those \
    containers first, because Maelstrom does not take over a volume that another container is \
    writing to. Without a Compose file, maelctl builds the directory's Dockerfile, or runs its code \
    as an AWS Lambda function (--handler) or as a host process (--command). Env files, .git and the \
    entries of .gitignore and .maelignore are not uploaded as code, and --env-file sets the \
    application's environment variables. Each such deployment replaces the previous definition, so \
    pass all flags every time, or generate a Compose file with --print.";

#[derive(Debug, clap::Parser)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct DeployArgs {
    /// Directory or zip file to deploy [default: the current directory, or the Compose project that
    /// contains it]
    path: Option<PathBuf>,
    /// Compose file; repeat the flag to merge several files
    #[arg(short, long = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Variables for the Compose file, in place of the .env next to it. Without a Compose file, the
    /// application's environment variables
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Serve a hostname with this port of this service, or else with the only port that could serve
    /// HTTP. Repeat the flag for more hostnames; the one deployed first is the default for the routes in
    /// the Compose file. Later deployments keep these routes if you omit the flag [default:
    /// PROJECT.localhost]
    #[arg(long = "host", value_name = "NAME[=SERVICE[:PORT]]")]
    hosts: Vec<HostFlag>,
    /// Stop all services after this long without use, and start them again on the next use; `never`
    /// keeps them running. Later deployments reuse this value unless the Compose file sets one
    /// [default: never; 5m for a preview]
    #[arg(long, value_name = "DURATION")]
    idle: Option<String>,
    /// If the project's node is lost, restart the project on another after this long, and lose at
    /// most this much of its writes; `off` ends that. Needs three nodes. Later deployments reuse
    /// this value unless the Compose file sets one [default: off]
    #[arg(long, value_name = "DURATION")]
    failover: Option<String>,
    /// Deploy newer images of the project's tags on this cron schedule, in UTC; `off` ends that. Later
    /// deployments reuse this value unless the Compose file sets one [default: off]
    #[arg(long, value_name = "SCHEDULE")]
    update: Option<String>,
    /// Deploy the project that -p names from the Compose files, variables, built images and uploads that
    /// the cluster keeps. Reads nothing from this machine
    #[arg(long, conflicts_with_all = ["path", "files", "env_files", "profiles", "preview", "build", "print", "ServiceArgs"])]
    stored: bool,
    /// Show the full plan with all notes and requested permissions, and change nothing. Exits with
    /// code 3 if there are changes. Skips files outside the project directory unless you have
    /// allowed them
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run, build images locally to detect changes in them. This runs the project's
    /// Dockerfiles, as any other deployment does
    #[arg(long, conflicts_with = "no_build")]
    build: bool,
    /// Print the merged Compose file instead of deploying it, without the values of secrets
    #[arg(long, conflicts_with = "dry_run")]
    print: bool,
    /// Compose profile to enable
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// Deploy a preview: a temporary, isolated copy of the project, named PROJECT--NAME and served
    /// at NAME.HOST. It takes variables and secrets only from --env-file
    #[arg(long, value_name = "NAME", value_parser = cli::name)]
    preview: Option<String>,
    /// Time from this deployment until the preview is deleted with its volumes
    #[arg(long, value_name = "DURATION", requires = "preview", default_value = "48h", value_parser = cli::duration)]
    ttl: Duration,
    /// Remove the services and hostnames that are no longer in the project, but keep their volumes
    #[arg(long, alias = "remove-orphans")]
    prune: bool,
    /// Deploy without a variable, env file, Compose file or profile that an earlier release had
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    unset: Vec<String>,
    /// Let these credentials return to a value that a release has replaced
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    reuse: Vec<String>,
    /// Update these services, or all, to the images that their tags have now, and fail if a registry
    /// does not say which. Otherwise a service with a writable volume keeps its image until you change
    /// its tag
    #[arg(long, value_name = "SERVICE", num_args = 0..=1, value_delimiter = ',')]
    pull: Option<Vec<String>>,
    /// Use existing local images instead of building them
    #[arg(long)]
    no_build: bool,
    /// Skip the volume snapshots that are taken before a migration or an image change
    #[arg(long)]
    no_snapshot: bool,
    /// Let a service start on an empty or outdated volume, although its data is elsewhere
    #[arg(long)]
    allow_empty: bool,
    /// Grant permissions that the Compose file requests: local-paths, build, plain-secrets,
    /// host-paths (includes host-process), host-process, host-access, privileged, network,
    /// capabilities, devices, security-options, ulimits, sysctls, logging, host-namespaces, priority,
    /// runtime, volume-drivers, database-ports, open-routes, tcp-ports, other-projects, or all. Adds
    /// to those in `MAEL_ALLOW`. `--yes` grants none
    #[arg(long, value_name = "KIND[=VALUE]", value_delimiter = ',')]
    allow: Vec<AllowRule>,
    #[command(flatten)]
    confirm: Confirmation,
    /// Keep or overwrite the cluster's version of mounted files that were changed both locally and by
    /// a container [default: list them and change nothing]
    #[arg(long, value_name = "ACTION", value_parser = on_conflict_parser())]
    on_conflict: Option<OnConflict>,
    /// Whether no service follows its tag, because the command is about something else.
    #[arg(skip)]
    keeps_images: bool,
    #[command(flatten)]
    waiting: Waiting,
    #[command(flatten)]
    service: ServiceArgs,
}

fn on_conflict_parser() -> impl TypedValueParser<Value = OnConflict> {
    PossibleValuesParser::new(OnConflict::VARIANTS).try_map(|action| action.parse())
}

pub(crate) async fn run(mut args: DeployArgs, context: &Context) -> Result<(), Failure> {
    let source = if args.stored {
        Some(kept::stored(
            kept::fetch_all(context).await?,
            &args,
            context,
        )?)
    } else {
        source::select(&mut args, context)?
    };
    match source {
        Some(source) => deploy(args, source, context).await,
        None => Ok(()),
    }
}

async fn deploy(args: DeployArgs, source: Source, context: &Context) -> Result<(), Failure> {
    let mut notes = Notes::default();
    let (mut files, mut project) = args.load(&source, &mut notes, context).await?;
    if let Some(services) = &args.pull {
        request_pulls(&mut project.spec, services)?;
    } else if args.keeps_images {
        kept::keep_images(&mut project.spec);
    }

    let images = if args.stored {
        Images::Stored
    } else if args.no_build || (args.dry_run && !args.build) {
        Images::Existing
    } else {
        Images::Built
    };
    let tls_servers = project.former_tls_servers.clone();
    let new_routes = project.new_routes.clone();
    let mut artifacts = LocalArtifacts::new(project, images, context).await?;

    let query = ReleaseQuery {
        dry_run: true,
        prune: args.prune,
        directory: (!args.stored)
            .then(|| files.dir.canonicalize().ok())
            .flatten()
            .map(|dir| dir.display().to_string()),
        reuse: Some(args.reuse.join(",")).filter(|it| !it.is_empty()),
        no_snapshot: args.no_snapshot,
        allow_empty: args.allow_empty,
        open_routes: files.consent.covers_all(PermissionKind::OpenRoutes),
        ..ReleaseQuery::default()
    };
    // A deployment from a script needs no --yes, because it can be rolled back.
    let yes = args.confirm.yes || !context.is_interactive();
    let mut plan = request_plan(&files.name, &mut artifacts, &query, context).await?;
    if let Some(open) = &plan.release
        && !args.dry_run
    {
        if args.stored {
            return Err(kept::busy(&files.name));
        }
        context.require_confirmation("A release is in progress. Replace it?", yes)?;
        context.print_status("replacing the release that is still in progress");
        release::abort(&files.name, open, true, args.waiting.time, context).await?;
        plan = request_plan(&files.name, &mut artifacts, &query, context).await?;
    }

    let outside = consent::outside(&plan);
    if args.dry_run {
        artifacts.permissions.extend(outside);
        return show_dry_run(&plan, &artifacts, context);
    }

    sharing::check(&outside, &artifacts.spec, &files.consent)?;
    let obtained = consent::obtain(&outside, &mut files.consent, context).await;
    // A warning may show that what needs consent is a typo.
    obtained.inspect_err(|_| context.warn_all(&plan.warnings))?;
    for permission in &outside {
        context.print_status(&permission.granted());
    }

    artifacts.spec.notes = notes.seen;
    artifacts.confirm(&plan);
    let is_changed = release::confirm_plan(&plan, yes, context)?;
    // Upload even if nothing changed: the nodes that stored an image may be gone.
    artifacts.send(context).await?;
    // Even without a change, the request renews a preview, encrypts what is stored in plain text, and
    // stores the files.
    if !is_changed && files.preview.is_none() && !plan.encrypts && !plan.stores_checkout {
        release::unchanged(&plan, context).await?;
        return routes::check_redirects(&tls_servers, &artifacts.spec, context).await;
    }

    let commit = if args.stored {
        let releases = context.client.releases(&files.name).await?.items;
        releases
            .into_iter()
            .find(|it| it.current)
            .and_then(|it| it.commit)
    } else {
        git::commit(&files.dir)
    };
    let query = ReleaseQuery {
        dry_run: false,
        on_conflict: args.on_conflict,
        base: Some(plan.base.clone()),
        commit,
        ..query
    };
    let started = context
        .client
        .release(&plan.name, Some(&artifacts.spec), &query)
        .await?;
    if !is_changed {
        return release::unchanged(&plan, context).await;
    }

    let time = (!args.waiting.detach).then_some(args.waiting.time);
    release::begun(&plan, &started, time, context).await?;
    if !args.waiting.detach {
        routes::check_answers(&new_routes, &artifacts.spec, context).await;
        routes::check_redirects(&tls_servers, &artifacts.spec, context).await?;
    }
    Ok(())
}

impl DeployArgs {
    /// Translates the project, and obtains consent to its permissions unless this is a dry run.
    async fn load(
        &self,
        source: &Source,
        notes: &mut Notes,
        context: &Context,
    ) -> Result<(ComposeFiles, Project), Failure> {
        let client = &context.client;
        let (mut files, diagnostics) = kept::open(&source.options, &self.unset, context).await?;
        let before = match client.project(&files.name).await {
            Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => Ok(None),
            view => view.map(Some),
        };

        let mut spec = ProjectSpec::default();
        if matches!(before, Ok(Some(_))) {
            spec = client.project_spec(&files.name).await?;
        }
        if !self.dry_run {
            notes.known = spec.notes.clone();
        }
        if self.stored {
            // Those about this machine's paths stay known.
            notes.seen = spec.notes;
        }

        let deployed = before.as_ref().ok().and_then(Option::as_ref);
        let idle = deployed.and_then(|it| it.idle.as_deref());
        let failover = deployed.and_then(|it| it.failover_flag.as_deref());
        files.idle = files.remembered("idle", self.idle.as_deref(), idle);
        files.failover = files.remembered("failover", self.failover.as_deref(), failover);
        files.update = files.remembered(
            "update",
            self.update.as_deref(),
            spec.update.flag.as_deref(),
        );

        let mut last = deployed.cloned();
        if let Some(preview) = &files.preview {
            notes.print("note: preview environments ignore .env, shell variables and secret files; use --env-file to set variables", context);
            if last.as_ref().is_none_or(|view| view.host.is_none()) {
                last = client.project(&preview.project).await.ok();
            }
        }
        let (last_name, last_flags) = last.map(|view| (view.host, view.hosts)).unwrap_or_default();
        files.hosts = Hosts {
            given: self.hosts.clone(),
            last_name,
            last_flags,
            last_sources: spec.sources,
            last_components: spec.components,
            last_unrouted: spec.unrouted_ports,
        };

        if files.is_generated && self.env_files.is_empty() && files.dir.join(".env").is_file() {
            notes.print("note: the application gets no variables from .env unless you add `--env-file .env`", context);
        }
        if source.installs_dependencies {
            notes.print("note: dependencies are installed with the local Docker daemon; add --no-install if the code already includes them", context);
        }

        files.consent = Consent {
            rules: with_environment(self.allow.clone())?,
            granted: if self.stored {
                [].into()
            } else {
                permissions::granted(&files.dir)
            },
        };

        let translate = |files: &mut ComposeFiles, notes: &mut Notes| {
            let project = files.translate(!self.no_build, &diagnostics);
            notes.report(project, &diagnostics, context)
        };
        let mut project = translate(&mut files, notes)?;
        // Report a failed project lookup only after printing the compose diagnostics, which are
        // useful even if no node is reachable.
        let mut required = before?.map(|view| view.inputs).unwrap_or_default();
        required.retain(|name| self.unset.iter().all(|it| it != unset_name(name)));
        if files.is_generated && self.env_files.is_empty() && !required.is_empty() {
            return Err(source::missing_env_file(&required));
        }

        if self.dry_run {
            self.warn_if_incomplete(&project, &files.consent, context);
        } else {
            while consent::obtain(&project.permissions, &mut files.consent, context).await? {
                project = translate(&mut files, notes)?;
            }
            let may_ask = context.is_interactive() && !self.confirm.yes;
            if consent::offer(
                &project.permissions,
                &mut files.consent,
                may_ask,
                notes,
                context,
            )? {
                project = translate(&mut files, notes)?;
            }

            project.permissions.retain(|it| files.consent.covers(it));
            for permission in &project.permissions {
                notes.print(&permission.granted(), context);
            }
            if let Err(error) = permissions::remember(&files.dir, &project.permissions) {
                context.print_status(&format!(
                    "warning: cannot save the permissions that you granted to this project, so you may be asked again: {error}"
                ));
            }
        }

        project.spec.preview_ttl_seconds = files.preview.is_some().then_some(self.ttl.as_secs());
        if self.stored {
            project.spec.architecture = spec.architecture;
        }
        self.attach_seeds(source, &files, &mut project, context)
            .await?;

        let (checkout, borrowed) = files.checkout(&project.spec, &diagnostics);
        project.spec.checkout = files.preview.is_none().then_some(checkout);
        let inputs = if self.stored {
            Some(required)
        } else {
            check_inputs(required, &diagnostics)
        };
        project.spec.inputs = report_diagnostics(inputs, &diagnostics, context)?;
        if !self.stored && !borrowed.is_empty() {
            context.print_status(&format!(
                "note: using the cluster's values of {}",
                borrowed.iter().join(", ")
            ));
        }
        Ok((files, project))
    }

    /// Gives the volumes that are made from local paths their content.
    async fn attach_seeds(
        &self,
        source: &Source,
        files: &ComposeFiles,
        project: &mut Project,
        context: &Context,
    ) -> Result<(), Failure> {
        let is_one_off = source.options.one_off.is_some();
        if self.stored {
            if let Some(volume) = files.recall_seeds(&mut project.spec, project.folders.keys()) {
                let problem =
                    format!("the release in place has uploaded nothing for volume {volume}");
                return Err(Failure::other(problem).hint("deploy from the project's directory"));
            }
        } else if let Some(file) = seeds::attach(&files.name, project, is_one_off, context).await?
            && !self.dry_run
        {
            let problem = format!("{} changed while it was being read", file.display());
            let hint = "nothing was changed; stop the process that is writing to the path (for \
                example, with `docker compose stop`), or add the path to .maelignore";
            return Err(Failure::other(problem).hint(hint));
        }
        Ok(())
    }

    /// Warns about the changes that a dry run cannot detect.
    fn warn_if_incomplete(&self, project: &Project, consent: &Consent, context: &Context) {
        let mut local = project
            .permissions
            .iter()
            .filter(|permission| permission.kind.is_local());
        if local.any(|permission| !consent.covers(permission)) {
            context.print_status("warning: the plan is incomplete: it omits local paths and builds that you have not approved; if you trust the Compose file, add `--allow local-paths,build`");
        }
        if !self.build && !self.no_build && !project.builds.is_empty() {
            context.print_status(
                "warning: images were not rebuilt; add --build to detect image changes",
            );
        }
    }
}

/// Applies `--pull` to `services` and to those with the same image, or to all if none is named.
fn request_pulls(spec: &mut ProjectSpec, services: &[String]) -> Result<(), Failure> {
    let mut images = Vec::new();
    for service in services {
        let mut all = spec.components.iter();
        let Some((_, found)) = all.find(|(name, it)| *name == service || it.service == *service)
        else {
            let known: Vec<_> = spec.components.values().map(|it| &*it.service).collect();
            return Err(
                Failure::usage(format!("--pull: the project has no service {service}"))
                    .hint(format!("its services are {}", known.join(", "))),
            );
        };
        images.push(found.definition["image"].clone());
    }

    for component in spec.components.values_mut() {
        if images.is_empty() || images.contains(&component.definition["image"]) {
            component.pull = Some(true);
        }
    }
    Ok(())
}

/// Requests a plan from the node. Local images that no registry has are added to `artifacts`.
async fn request_plan(
    name: &str,
    artifacts: &mut LocalArtifacts,
    query: &ReleaseQuery,
    context: &Context,
) -> Result<ProjectPlan, Failure> {
    let client = &context.client;
    let mut plan = client.release(name, Some(&artifacts.spec), query).await?;
    let (is_added, warnings) = artifacts.add_unresolved(&plan, context).await?;
    if is_added {
        plan = client.release(name, Some(&artifacts.spec), query).await?;
    }
    plan.warnings.extend(warnings);
    Ok(plan)
}

fn show_dry_run(
    plan: &ProjectPlan,
    artifacts: &LocalArtifacts,
    context: &Context,
) -> Result<(), Failure> {
    release::print_advice(plan, context);
    let mut lines = vec![release::plan_text(plan, Detail::Full)];
    lines.extend(
        artifacts
            .permissions
            .iter()
            .map(|permission| format!("  ! {permission}")),
    );

    let mut value = serde_json::json!(plan);
    value["permissions"] = serde_json::json!(artifacts.permissions);
    context.show(&value, &plan.name, lines.join("\n"))?;
    if plan.changes.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Diff))
    }
}

/// Adds the rules in `MAEL_ALLOW`, which clap would ignore if the flag is also given.
fn with_environment(mut rules: Vec<AllowRule>) -> Result<Vec<AllowRule>, Failure> {
    let text = std::env::var("MAEL_ALLOW").unwrap_or_default();
    for rule in text.split_terminator(',') {
        let invalid = |error| Failure::usage(format!("invalid value for MAEL_ALLOW: {error}"));
        rules.push(rule.parse::<AllowRule>().map_err(invalid)?);
    }
    Ok(rules)
}
