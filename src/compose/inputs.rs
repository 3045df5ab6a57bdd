//! Detects variables, env files and flags that an earlier release had and this deploy lacks.
//!
//! Docker Compose reads `.env` on the server. Here, any checkout can deploy, and one without `.env`
//! would replace passwords with empty or default values.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_admin::api::ProjectSpec;
use maelstrom_model::shell_words::quote;

use super::diagnostics::{Diagnostics, Severity, SourceLocation};
use super::mounts::normal;
use super::service::is_secret;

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

fn missing(input: &str) -> String {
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
/// records an error and returns `None`. `diagnostics` must have been used to load `spec`.
pub fn check_inputs(
    spec: &ProjectSpec,
    mut required: BTreeSet<String>,
    shell: &BTreeMap<String, String>,
    diagnostics: &Diagnostics,
) -> Option<BTreeSet<String>> {
    for selection in diagnostics.selections.take() {
        selection.check(&mut required, diagnostics);
    }

    let secrets: Vec<_> = spec
        .components
        .values()
        .flat_map(|component| component.secrets.values().flatten())
        .filter_map(|encoded| String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok())
        .collect();

    for (name, Input { value, location }) in diagnostics.inputs.take() {
        if value.is_empty() {
            if required.contains(&name) {
                diagnostics.add(Severity::Error, location.as_ref(), missing(&name));
            }
            continue;
        }

        // `TAG=2 maelctl deploy` is a one-off override, unlike a password.
        if !shell.contains_key(&name)
            || is_secret(&name, &value)
            || secrets.iter().any(|secret| secret.contains(&value))
        {
            required.insert(name);
        }
    }

    (!diagnostics.has_errors()).then_some(required)
}
