//! Gives a deploy what the cluster keeps of its project. Values are fetched only if it needs one, and are
//! held only in memory.

use clap::Parser as _;
use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{Checkout, CheckoutQuery, ProjectSpec, ReleaseQuery, ReleaseState};
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{ComposeFiles, Diagnostics, Options, unset_variable};

use super::{DeployArgs, Images, LocalArtifacts, Notes, Source, request_plan};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::local_project::report_diagnostics;

const WITH_VALUES: CheckoutQuery = CheckoutQuery {
    release: None,
    values: true,
};

/// Opens the files of a project, with the cluster's variables except those that are `unset`.
pub(super) async fn open(
    options: &Options,
    unset: &[String],
    context: &Context,
) -> Result<(ComposeFiles, Diagnostics), Failure> {
    let mut diagnostics = Diagnostics::default();
    let mut files = ComposeFiles::open(options, &diagnostics);

    let name = files.as_ref().map(|it| &it.name).or(options.name.as_ref());
    if let Some(name) = name.filter(|_| !options.is_stored && options.preview.is_none()) {
        let fetch = async |query| {
            let mut kept = context.client.checkout(name, query).await?;
            unset
                .iter()
                .for_each(|name| _ = unset_variable(&mut kept, name));
            Ok(kept)
        };
        let kept = match fetch(&CheckoutQuery::default()).await {
            Ok(kept)
                if files
                    .as_ref()
                    .map_or(!kept.variables.is_empty(), |it| it.lacks_values(&kept)) =>
            {
                Some(fetch(&WITH_VALUES).await?)
            }
            Ok(kept) => Some(kept),
            Err(ClientError::Api(error)) if error.code != ErrorCode::NotFound => {
                return Err(ClientError::Api(error).into());
            }
            // The diagnostics are useful even if no node is reachable, which the next request reports.
            Err(_) => None,
        };

        if kept.is_some() {
            diagnostics = Diagnostics::default();
            files = ComposeFiles::open(
                &Options {
                    kept,
                    ..options.clone()
                },
                &diagnostics,
            );
        }
    }

    match files {
        Some(files) => Ok((files, diagnostics)),
        None => report_diagnostics(None, &diagnostics, context),
    }
}

fn project_name(context: &Context) -> Result<&str, Failure> {
    let name = context.project.as_deref();
    name.ok_or_else(|| {
        Failure::usage("--stored needs the name of the project").hint("add `-p NAME`")
    })
}

/// The checkout of the project that `-p` names, with its values.
pub(super) async fn fetch_all(context: &Context) -> Result<Checkout, Failure> {
    let name = project_name(context)?;
    let state = context.client.project(name).await?.state;
    if !matches!(
        state.known(),
        Some(ReleaseState::Done | ReleaseState::Failed)
    ) {
        return Err(busy(name));
    }

    let kept = context.client.checkout(name, &WITH_VALUES).await?;
    if kept.files.is_empty() {
        return Err(no_files(name));
    }
    Ok(kept)
}

pub(crate) fn no_files(name: &str) -> Failure {
    Failure::new(
        Exit::NotFound,
        format!("the cluster keeps no files for this release of project {name}"),
    )
    .hint("a project keeps them from its next `maelctl deploy`, unless it is a preview")
}

/// The stored files are those of the release before, so deploying them would undo the one in progress.
pub(super) fn busy(name: &str) -> Failure {
    Failure::new(
        Exit::Conflict,
        format!("nothing was changed: a release of project {name} is in progress"),
    )
    .hint(format!(
        "wait for it with `maelctl project show {name} --wait`"
    ))
}

pub(super) fn stored(
    mut kept: Checkout,
    args: &DeployArgs,
    context: &Context,
) -> Result<Source, Failure> {
    for name in &args.unset {
        unset_variable(&mut kept, name);
    }
    Ok(Source {
        options: Options::stored(project_name(context)?, kept),
        installs_dependencies: false,
    })
}

/// Lets no service follow its tag.
pub(super) fn keep_images(spec: &mut ProjectSpec) {
    for component in spec.components.values_mut() {
        component.pull = Some(false);
    }
}

/// Releases a change to the variables `names` of the project that `-p` names. `edit` makes it.
pub(crate) async fn release(
    names: &[&str],
    dry_run: bool,
    context: &Context,
    edit: impl FnOnce(&mut Checkout) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let old = fetch_all(context).await?;
    let mut new = old.clone();
    edit(&mut new)?;

    let mut args = DeployArgs::parse_from(["deploy", "--stored", "--yes"]);
    let plain = names.iter().filter_map(|it| it.rsplit(':').next());
    args.reuse = plain.map(str::to_owned).collect();
    require_unchanged(stored(old, &args, context)?, &args, context).await?;

    let is_removed = |name: &&String| new.variables.iter().all(|it| it.name != **name);
    args.unset = args.reuse.iter().filter(is_removed).cloned().collect();
    let source = stored(new, &args, context)?;
    args.dry_run = dry_run;
    args.keeps_images = true;
    super::deploy(args, source, context).await
}

/// Refuses if the stored files would undo what other commands have changed, except in the variables that
/// are about to change anyway.
async fn require_unchanged(
    source: Source,
    args: &DeployArgs,
    context: &Context,
) -> Result<(), Failure> {
    let (files, mut project) = args.load(&source, &mut Notes::default(), context).await?;
    keep_images(&mut project.spec);
    let mut artifacts = LocalArtifacts::new(project, Images::Stored, context).await?;
    let query = ReleaseQuery {
        dry_run: true,
        reuse: Some(args.reuse.join(",")),
        ..ReleaseQuery::default()
    };
    let plan = request_plan(&files.name, &mut artifacts, &query, context).await?;

    let is_named = |field: &String| {
        args.reuse
            .iter()
            .any(|it| field.rsplit(['.', ' ']).next() == Some(it))
    };
    let mut changes = plan.changes.iter();
    let Some(change) = changes.find(|it| !it.fields.iter().all(is_named)) else {
        return Ok(());
    };
    let problem = format!(
        "nothing was changed: {} differs from the project's stored files in {}, which this release would undo",
        change.name,
        change.fields.join(", ")
    );
    Err(Failure::new(Exit::Conflict, problem).hint(format!(
        "put that into the Compose file and deploy it, or undo it with `maelctl deploy -p {} --stored`",
        files.name
    )))
}
