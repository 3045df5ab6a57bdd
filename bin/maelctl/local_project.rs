//! Finds the Compose project of the working directory.

use std::path::{Path, PathBuf};

use maelstrom_compose::{ComposeFiles, Diagnostics, FILE_NAMES, Options};

use crate::context::Context;
use crate::exit::Failure;

pub(crate) mod permissions;

/// Returns the project that a deployment of the current directory selects.
///
/// # Errors
/// Its files are invalid, so that its name is unknown, and `-p` gives none either.
pub(crate) fn local_project(context: &Context) -> Result<Option<ComposeFiles>, Failure> {
    let Ok(working_dir) = std::env::current_dir() else {
        return Ok(None);
    };
    let mut options = Options {
        name: context.project.clone(),
        environment: crate::input::environment(),
        working_dir,
        ..Options::default()
    };
    if !uses_compose_files(&options, true) {
        // The flags of a deployment change neither the name of its project nor that of its service.
        options.generated = Some("services: {app: {}}".to_owned());
    }

    let diagnostics = Diagnostics::default();
    let Some(mut files) = ComposeFiles::open(&options, &diagnostics) else {
        if options.generated.is_some() || options.name.is_some() {
            return Ok(None);
        }
        return report_diagnostics(None, &diagnostics, context)
            .map_err(|failure| failure.hint("or name the project with -p"));
    };
    files.consent.granted = permissions::granted(&files.dir);
    Ok(Some(files))
}

/// Whether Compose files define the project of the working directory. Like Docker Compose, this also
/// looks in `COMPOSE_FILE` and in the parent directories, but a Dockerfile here is the closer match
/// than a file up there.
pub(crate) fn uses_compose_files(options: &Options, searches_parents: bool) -> bool {
    let dir = &options.working_dir;
    let is_in_project = searches_parents
        && !dir.join("Dockerfile").is_file()
        && dir.ancestors().any(|dir| compose_file(dir).is_some());
    is_in_project || compose_file(dir).is_some() || options.listed_files().is_some()
}

/// The Compose file in `dir`. An empty one does not count, because `--print > compose.yaml` creates it.
pub(crate) fn compose_file(dir: &Path) -> Option<PathBuf> {
    let mut files = FILE_NAMES.iter().map(|name| dir.join(name));
    files.find(|file| file.metadata().is_ok_and(|file| file.len() > 0))
}

/// Prints the diagnostics. Fails if `result` is `None`.
pub(crate) fn report_diagnostics<T>(
    result: Option<T>,
    diagnostics: &Diagnostics,
    context: &Context,
) -> Result<T, Failure> {
    for diagnostic in diagnostics.take() {
        context.print_status(&diagnostic.to_string());
    }
    result.ok_or_else(|| Failure::other("nothing was changed; fix the errors above"))
}
