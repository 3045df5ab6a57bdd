//! Detects variables and env files that an earlier release had and this checkout lacks.
//!
//! Docker Compose reads `.env` on the server. Here, any checkout can deploy, and one without `.env`
//! would replace passwords with empty or default values.

use std::collections::{BTreeMap, BTreeSet};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_admin::api::ProjectSpec;

use super::diagnostics::{Diagnostics, Severity, SourceLocation};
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

/// Returns the inputs that the next release will require. If one of `required` is missing now,
/// records an error and returns `None`. `diagnostics` must have been used to load `spec`.
pub fn check_inputs(
    spec: &ProjectSpec,
    mut required: BTreeSet<String>,
    shell: &BTreeMap<String, String>,
    diagnostics: &Diagnostics,
) -> Option<BTreeSet<String>> {
    let secrets = spec
        .components
        .values()
        .flat_map(|component| component.secrets.values().flatten());
    let secrets: Vec<_> = secrets
        .filter_map(|encoded| String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok())
        .collect();
    for (name, Input { value, location }) in diagnostics.inputs.take() {
        if value.is_empty() {
            if required.contains(&name) {
                let text = format!(
                    "{name} was set in an earlier release, but is now missing or empty; \
                     restore this variable or env file, or pass `--unset {name}` to remove it"
                );
                diagnostics.add(Severity::Error, location.as_ref(), text);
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
