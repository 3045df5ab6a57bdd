//! Gives a deploy what the cluster keeps of its project. Values are fetched only if it needs one, and are
//! held only in memory.

use clap::Parser as _;
use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{Checkout, CheckoutQuery, ReleaseState};
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{ComposeFiles, Diagnostics, Options, unset_variable};

use super::{DeployArgs, Source};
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
pub(crate) async fn fetch_all(context: &Context) -> Result<Checkout, Failure> {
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

/// A change to the variables of a stored project.
#[derive(Debug)]
pub(crate) struct Change {
    /// The checkout after the change.
    pub(crate) kept: Checkout,
    /// The names of the variables that the user has set or removed.
    pub(crate) names: Vec<String>,
    pub(crate) is_removal: bool,
    pub(crate) dry_run: bool,
}

/// Releases a change to the variables of the project that `-p` names.
pub(crate) async fn release(change: Change, context: &Context) -> Result<(), Failure> {
    let mut args = DeployArgs::parse_from(["deploy", "--stored", "--yes"]);
    args.dry_run = change.dry_run;
    let source = stored(change.kept, &args, context)?;

    let plain = change
        .names
        .iter()
        .map(|it| it.rsplit(':').next().unwrap_or(it).to_owned());
    args.reuse = plain.collect();
    if change.is_removal {
        args.unset.clone_from(&args.reuse);
    }
    args.keeps_images = true;
    super::deploy(args, source, context).await
}
