//! Detects variables, env files and flags that an earlier release had, and that neither this deploy nor the
//! cluster provides.
//!
//! Docker Compose reads `.env` on the server. Here, any checkout can deploy, and an incomplete one would
//! replace passwords with empty or default values.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use maelstrom_model::shell_words::quote;

use super::diagnostics::{Diagnostics, Severity, SourceLocation};
use super::mounts::normal;

/// A variable or optional env file that the project refers to.
pub(super) struct Input {
    /// Empty if the input is missing. CI systems pass an undefined secret as an empty variable.
    pub(super) value: String,
    pub(super) location: Option<SourceLocation>,
}

impl std::fmt::Debug for Input {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Input").finish_non_exhaustive()
    }
}

/// The files that `--file` or `--env-file` selects, relative to the project directory.
#[derive(Debug)]
pub(super) struct Selection {
    /// The flag and `=`, which precede each file among the inputs of a release.
    prefix: &'static str,
    files: BTreeSet<String>,
    /// False if these are the flag's default.
    is_given: bool,
}

impl Selection {
    pub(super) fn new(prefix: &'static str, files: &[PathBuf], dir: &Path, is_given: bool) -> Self {
        let names = files.iter().map(|file| {
            let file = normal(file);
            format!(
                "{prefix}{}",
                file.strip_prefix(dir).unwrap_or(&file).display()
            )
        });
        Self {
            prefix,
            files: names.collect(),
            is_given,
        }
    }

    /// Records an error if the caller has only left out earlier flags, and so gets other files.
    fn check(self, required: &mut BTreeSet<String>, diagnostics: &Diagnostics) {
        let earlier: BTreeSet<_> = required
            .extract_if(.., |name| name.starts_with(self.prefix))
            .collect();
        if self.files == earlier || (self.is_given && !self.files.is_subset(&earlier)) {
            required.extend(self.files);
        } else {
            let omitted = earlier
                .iter()
                .filter(|it| !self.is_given || !self.files.contains(*it));
            for flag in omitted {
                diagnostics.fail(missing(flag));
            }
        }
    }
}

/// The name by which `--unset` refers to an input. For a flag, that is its value.
pub fn unset_name(input: &str) -> &str {
    let flag = input.strip_prefix("--").and_then(|it| it.split_once('='));
    flag.map_or(input, |(_, value)| value)
}

pub(super) fn missing(input: &str) -> String {
    let name = unset_name(input);
    let flag = format!("--unset {}", quote(name));
    if name == input {
        format!(
            "{name} was set in an earlier release, but is now missing or empty; \
             restore this variable or env file, or pass `{flag}` to remove it"
        )
    } else {
        format!(
            "an earlier release was deployed with `{}`; pass it again, or pass `{flag}` to deploy without it",
            quote(input)
        )
    }
}

/// Returns the inputs that the next release will require. If one of `required` is missing now,
/// records an error and returns `None`. `diagnostics` must have been used to load the project.
pub fn check_inputs(
    mut required: BTreeSet<String>,
    diagnostics: &Diagnostics,
) -> Option<BTreeSet<String>> {
    for selection in diagnostics.selections.take() {
        selection.check(&mut required, diagnostics);
    }

    for (name, Input { value, location }) in diagnostics.inputs.take() {
        if !value.is_empty() {
            required.insert(name);
        } else if required.contains(&name) {
            diagnostics.add(Severity::Error, location.as_ref(), missing(&name));
        }
    }

    (!diagnostics.has_errors()).then_some(required)
}
