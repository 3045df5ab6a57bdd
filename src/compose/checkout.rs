//! Selects what the cluster keeps of a deploy, and edits the variables of a kept [`Checkout`].

use std::collections::BTreeSet;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use maelstrom_admin::api::{Checkout, ProjectSpec, Variable};
use maelstrom_base::text::Join as _;
use maelstrom_model::component::SINGLE_FILE;

use super::diagnostics::Severity;
use super::inputs::unset_name;
use super::preview::SHELL_VARIABLES;
use super::service::is_secret;
use super::{ComposeFiles, Diagnostics};

/// The origin of a variable that is in no file.
const SHELL: &str = "shell";

impl ComposeFiles {
    /// Whether `kept`, which has no values, has a variable that this machine lacks.
    pub fn lacks_values(&self, kept: &Checkout) -> bool {
        kept.variables.iter().any(|variable| match &variable.path {
            Some(path) => variable.manual || !self.dir.join(path).exists(),
            None => self.variables.get(&variable.name).is_none(),
        })
    }

    /// What the cluster is to keep of a translation that has led to `spec`, and the names of the variables
    /// that have come from the cluster. `diagnostics` must have been used for it.
    pub fn checkout(
        &self,
        spec: &ProjectSpec,
        diagnostics: &Diagnostics,
    ) -> (Checkout, BTreeSet<String>) {
        let disk = &self.disk;
        let mut checkout = disk.record.borrow().clone();
        checkout.directory = self.dir.display().to_string();
        checkout.profiles.clone_from(&self.profiles);

        // A `.env` may also hold what is meant for other tools.
        let inputs = diagnostics.inputs.borrow();
        let shell = &self.variables.shell;
        checkout.variables.retain(|it| it.path.is_some());
        checkout.variables.extend(shell.iter().map(|(name, value)| {
            Variable {
                name: name.clone(),
                value: Some(value.clone()),
                manual: disk
                    .kept
                    .variables
                    .iter()
                    .any(|it| it.manual && it.path.is_none() && it.name == *name),
                ..Variable::default()
            }
        }));
        checkout.variables.retain(|it| {
            let is_passed_on = it
                .path
                .as_ref()
                .is_some_and(|path| disk.passed_on.borrow().contains(path));
            let is_used = inputs.contains_key(&it.name) || it.name == "COMPOSE_PROFILES";
            let is_shadowed = it.path.is_some() && shell.contains_key(&it.name);
            // The translation sets the project's name itself.
            let is_own = it.name == "COMPOSE_PROJECT_NAME";
            it.file.is_some() || is_passed_on || (!is_shadowed && !is_own && (is_used || it.manual))
        });

        for set in disk.kept.variables.iter().filter(|it| it.manual) {
            let (name, project) = (&set.name, &self.name);
            let mut same = checkout.variables.iter().filter(|it| it.name == *name);
            let is_passed_on = set
                .path
                .as_ref()
                .is_some_and(|it| disk.passed_on.borrow().contains(it));
            let text = if !is_passed_on && !inputs.contains_key(name) && name != "COMPOSE_PROFILES"
            {
                format!(
                    "project {project} has the variable {name}, but its files do not use it; check the name, or remove it with `maelctl cfg rm -p {project} {name}`"
                )
            } else if set.value.is_some() && same.all(|it| it.value != set.value) {
                format!(
                    "your value of {name} replaces the one that `maelctl cfg put` or `secret put` has set"
                )
            } else {
                continue;
            };
            diagnostics.add(Severity::Warning, None, text);
        }

        let secrets = secret_values(spec);
        for variable in checkout.variables.iter_mut().filter(|it| it.file.is_none()) {
            let value = variable.value.as_deref().unwrap_or_default();
            let is_credential = is_secret(&variable.name, value) || secrets.contains(value);
            variable.declared = self.variables.declared.contains(&variable.name);
            variable.secret |= variable.declared
                || is_credential && !SHELL_VARIABLES.contains(&variable.name.as_str());
        }

        let is_used = |name: &String| {
            spec.components
                .values()
                .any(|it| it.definition["image"] == **name)
        };
        checkout.images = disk.kept.images.clone();
        checkout
            .images
            .retain(|name, _| is_used(name) || is_used(&name.replace(":latest", "")));
        record_seeds(spec, &mut checkout);

        let borrowed = disk.borrowed.borrow();
        let used = checkout
            .variables
            .iter()
            .filter(|it| borrowed.contains(&(it.path.clone(), it.name.clone())));
        let names: BTreeSet<_> = used.map(|it| it.name.clone()).collect();
        if disk.is_stored || !names.is_empty() {
            checkout.version.clone_from(&disk.kept.version);
        }
        (checkout, names)
    }

    /// Gives the mounts of a stored project the seeds of the release in place. Returns a volume that has none.
    pub fn recall_seeds<'a>(
        &self,
        spec: &mut ProjectSpec,
        volumes: impl Iterator<Item = &'a String>,
    ) -> Option<&'a String> {
        for volume in volumes {
            let Some(seed) = self.disk.recall(&format!("seed:{volume}")) else {
                return Some(volume);
            };
            let lists = spec
                .components
                .values_mut()
                .filter_map(|it| it.definition.get_mut("volumes")?.as_array_mut());
            for mount in lists.flatten().filter(|it| it["source"] == **volume) {
                mount["seed"] = seed.into();
                if self.disk.recall(&format!("single-file:{volume}")).is_some() {
                    mount["options"] = SINGLE_FILE.into();
                }
            }
        }
        None
    }
}

fn record_seeds(spec: &ProjectSpec, checkout: &mut Checkout) {
    let lists = spec
        .components
        .values()
        .filter_map(|it| it.definition["volumes"].as_array());
    for mount in lists.flatten() {
        if let Some((volume, seed)) = mount["source"].as_str().zip(mount["seed"].as_str()) {
            checkout
                .artifacts
                .insert(format!("seed:{volume}"), seed.to_owned());
            if mount["options"] == SINGLE_FILE {
                checkout
                    .artifacts
                    .insert(format!("single-file:{volume}"), String::new());
            }
        }
    }
}

/// The values that `spec` has the cluster store as secrets.
fn secret_values(spec: &ProjectSpec) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for component in spec.components.values() {
        let secrets = component.secrets.values().flatten();
        all.extend(
            secrets.filter_map(|it| String::from_utf8(BASE64_STANDARD.decode(it).ok()?).ok()),
        );
        all.extend(
            component.definition["credentials"]["password"]
                .as_str()
                .map(str::to_owned),
        );
    }
    all.remove("");
    all
}

/// The env file or secret file of a variable, or `shell`.
pub fn origin(variable: &Variable) -> &str {
    variable.path.as_deref().unwrap_or(SHELL)
}

/// Whether `name`, which is `NAME` or `ORIGIN:NAME`, means this variable.
fn is_named(variable: &Variable, name: &str) -> bool {
    name == variable.name || name.rsplit_once(':') == Some((origin(variable), &variable.name))
}

/// Removes the variables, env files and secret files that `name` means. Returns whether there were any.
pub fn unset_variable(checkout: &mut Checkout, name: &str) -> bool {
    let is_file = |path: &str| {
        Path::new(path)
            .components()
            .eq(Path::new(unset_name(name).trim_start_matches("./")).components())
    };
    let count = checkout.variables.len() + checkout.env_files.len();
    checkout
        .variables
        .retain(|it| !is_named(it, name) && !it.path.as_deref().is_some_and(is_file));
    checkout.env_files.retain(|path| !is_file(path));
    for group in &mut checkout.project_env_files {
        group.retain(|path| !is_file(path));
    }
    count > checkout.variables.len() + checkout.env_files.len()
}

/// A variable that cannot be set.
#[derive(Debug, thiserror::Error)]
pub enum VariableError {
    #[error("{0} has different values in several places; name one of them: {1}")]
    Ambiguous(String, String),
    #[error("the project has no env file {0}")]
    NoFile(String),
    #[error("the value of {0} is not text; only a secret file can hold it")]
    Binary(String),
    #[error("the value of {0} is empty; to remove the variable, run `maelctl cfg rm`")]
    Empty(String),
}

/// Sets a variable or secret file, which `name` gives as `NAME` or `ORIGIN:NAME`. A new one goes into the
/// project's `.env`, if it has one.
///
/// # Errors
/// The name is ambiguous or names an unknown file, the value is empty, or that of a variable is not text.
pub fn set_variable(
    checkout: &mut Checkout,
    name: &str,
    value: &[u8],
    is_secret: bool,
) -> Result<(), VariableError> {
    // The command before a pipe may have failed.
    if value.trim_ascii().is_empty() {
        return Err(VariableError::Empty(name.to_owned()));
    }

    let named: Vec<_> = checkout
        .variables
        .iter()
        .filter(|it| is_named(it, name) && !it.inherited)
        .collect();
    if named.iter().any(|it| it.value != named[0].value) {
        let places: BTreeSet<_> = named
            .iter()
            .map(|it| format!("{}:{}", origin(it), it.name))
            .collect();
        if places.len() > 1 {
            return Err(VariableError::Ambiguous(
                name.to_owned(),
                places.iter().join(", "),
            ));
        }
    }

    if named.is_empty() {
        let default = checkout
            .project_env_files
            .iter()
            .find_map(|group| group.last());
        let (path, own) = match name.rsplit_once(':') {
            Some((path, own)) if checkout.env_files.contains(path) => (Some(path.to_owned()), own),
            Some((path, _)) => return Err(VariableError::NoFile(path.to_owned())),
            None => (default.cloned(), name),
        };
        let variable = Variable {
            name: own.to_owned(),
            path,
            ..Variable::default()
        };
        // First, so that the file's other variables can refer to it.
        checkout.variables.insert(0, variable);
    }

    let named = checkout
        .variables
        .iter_mut()
        .filter(|it| is_named(it, name) && !it.inherited);
    for variable in named {
        let text = match variable.file {
            Some(_) => BASE64_STANDARD.encode(value),
            None => {
                let text = std::str::from_utf8(value)
                    .map_err(|_| VariableError::Binary(name.to_owned()))?;
                text.trim_end_matches(['\r', '\n']).to_owned()
            }
        };
        variable.value = Some(text);
        variable.template = false;
        variable.declared |= is_secret && variable.file.is_none();
        variable.manual = variable.file.is_none();
    }
    Ok(())
}
