//! Docker Compose variable interpolation (`${NAME:-default}`), and where its variables come from.
//!
//! Diagnostics never include variable values.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::Options;
use super::diagnostics::{Diagnostics, Severity, SourceLocation};
use super::disk::Disk;
use super::env_file::Format;
use super::inputs::Selection;
use super::permissions::escapes;
use super::preview::SHELL_VARIABLES;
use super::service::is_secret;
use super::yaml::{Node, Value};

/// Maximum nesting depth of default values.
pub(super) const DEPTH_MAX: usize = 16;

/// Maximum interpolated size in bytes. For comparison, an environment variable is limited to 128
/// KiB.
pub(super) const VALUE_MAX: usize = 1 << 20;

/// The keys of a service that hold a command.
pub(super) const COMMAND_KEYS: [&str; 3] = ["command", "entrypoint", "healthcheck.test"];

/// The setting name for a secret interpolated into a command. `None` if the value would affect word
/// splitting.
pub(super) fn argument_setting(name: &str, value: &str) -> Option<String> {
    let is_special = |c: char| c.is_whitespace() || ['"', '\'', '\\'].contains(&c);
    (!value.contains(is_special)).then(|| format!("COMPOSE_{name}"))
}

/// The variables of the shell and of `.env`.
#[derive(Debug, Default)]
pub(super) struct Variables {
    all: BTreeMap<String, String>,
    /// Those of the shell, and the cluster's that stand in for it.
    pub(super) shell: BTreeMap<String, String>,
    /// Those that are secrets whatever their names.
    pub(super) declared: BTreeSet<String>,
}

impl Variables {
    /// Reads the env files that the caller names, or else the `.env` of the project directory `dir`. One
    /// in `outer_dir`, which has led there with `COMPOSE_FILE`, takes precedence.
    pub(super) fn read(
        options: &Options,
        disk: &Disk,
        dir: &Path,
        outer_dir: Option<&Path>,
        diagnostics: &Diagnostics,
    ) -> Self {
        let mut shell = options.environment.clone();
        // A file could otherwise pass the caller's credentials to its own containers.
        shell.remove("MAEL_TOKEN");
        if options.preview.is_some() {
            shell.retain(|name, _| SHELL_VARIABLES.contains(&name.as_str()));
        }

        let groups = if disk.is_stored {
            let groups = disk.kept.project_env_files.iter();
            groups
                .map(|group| group.iter().map(|it| dir.join(it)).collect())
                .collect()
        } else {
            select_env_files(options, &shell, disk, dir, outer_dir, diagnostics)
        };
        let keys = groups
            .iter()
            .map(|group| group.iter().map(|it| disk.key(it)).collect());
        disk.record.borrow_mut().project_env_files = keys.collect();

        let read = |path: &PathBuf| {
            let name = path
                .strip_prefix(&options.working_dir)
                .unwrap_or(path)
                .to_string_lossy();
            let file = disk.read_env_file(path, &name, Format::Compose, diagnostics);
            file.map_err(|error| diagnostics.fail(format!("cannot read {name}: {error}")))
                .ok()
        };
        let groups: Vec<Vec<_>> = groups
            .iter()
            .map(|group| group.iter().filter_map(read).collect())
            .collect();

        // Any value on this machine wins over the cluster's.
        for (name, value) in disk.kept_shell() {
            let is_local = groups
                .iter()
                .flatten()
                .any(|it| it.size.is_some() && it.has(&name));
            if !is_local && !shell.contains_key(&name) {
                disk.borrowed.borrow_mut().insert((None, name.clone()));
                shell.insert(name, value);
            }
        }

        // In a group, the last file wins. Among groups, the first does.
        let mut all = shell.clone();
        for group in groups {
            let outer = |name: &str| all.get(name).map(String::as_str);
            let mut own = BTreeMap::new();
            for file in group {
                file.evaluate(&outer, &mut own, diagnostics);
            }
            own.append(&mut all);
            all = own;
        }

        let declared = disk.kept.variables.iter().filter(|it| it.declared);
        let declared = declared.map(|it| it.name.clone()).collect();
        Self {
            all,
            shell,
            declared,
        }
    }

    /// The variables of a preview's env files.
    pub(super) fn of_preview(&self) -> BTreeMap<String, String> {
        let mut all = self.all.clone();
        all.retain(|name, _| !SHELL_VARIABLES.contains(&name.as_str()));
        all
    }

    pub(super) fn with(mut self, name: &str, value: &str) -> Self {
        self.all.insert(name.to_owned(), value.to_owned());
        self
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.all.get(name).map(String::as_str)
    }

    /// Looks up a variable for the file that contains `node`.
    pub(super) fn get_at<'a>(&'a self, node: &'a Node, name: &str) -> Option<&'a str> {
        self.get(name).or_else(|| included_default(node, name))
    }

    /// Returns the names and values of the secret variables referenced under `node`.
    pub(super) fn secrets_in<'a>(&'a self, node: &'a Node) -> Vec<(String, &'a str)> {
        let mut all = self.referenced_in(node);
        all.retain(|(name, value)| {
            self.declared.contains(name) || (name != "PWD" && is_secret(name, value))
        });
        all
    }

    /// Returns the names and values of the variables referenced under `node` that are set.
    pub(super) fn referenced_in<'a>(&'a self, node: &'a Node) -> Vec<(String, &'a str)> {
        match &node.value {
            Value::Null => Vec::new(),
            Value::Text(text) => {
                let text = text.replace("$$", "");
                let names = text.split('$').skip(1).filter_map(|rest| {
                    let is_other = |c: char| !c.is_ascii_alphanumeric() && c != '_';
                    rest.trim_start_matches('{').split(is_other).next()
                });
                let named =
                    names.filter_map(|name| Some((name.to_owned(), self.get_at(node, name)?)));
                named.collect()
            }
            Value::List(items) => items
                .iter()
                .flat_map(|item| self.referenced_in(item))
                .collect(),
            Value::Map(entries) => entries
                .iter()
                .flat_map(|(_, value)| self.referenced_in(value))
                .collect(),
        }
    }

    /// Interpolates a service like [`Self::interpolated`], except that a secret in a command
    /// becomes a `$(SETTING)` reference instead of its value.
    pub(super) fn interpolated_service(&self, service: &Node, diagnostics: &Diagnostics) -> Node {
        let mut filled = self.interpolated(service, diagnostics);
        if diagnostics.is_exhausted() {
            return filled;
        }

        for path in COMMAND_KEYS {
            let location = path
                .split('.')
                .try_fold(&mut filled, |node, key| node.get_mut(key));
            if let Some((written, location)) = service.get(path).zip(location) {
                let reference = |(name, value): (String, &str)| {
                    let setting = argument_setting(&name, value)?;
                    Some((name, format!("$({setting})")))
                };
                let secrets = self.secrets_in(written).into_iter();
                let hidden: BTreeMap<_, _> = secrets.filter_map(reference).collect();
                let lookup = |name: &str| {
                    hidden
                        .get(name)
                        .map(String::as_str)
                        .or_else(|| self.get(name))
                };
                *location = interpolate_tree(written, &lookup, &Diagnostics::default());
            }
        }
        filled
    }

    /// Returns a copy of the tree with variables interpolated.
    pub(super) fn interpolated(&self, node: &Node, diagnostics: &Diagnostics) -> Node {
        interpolate_tree(node, &|name| self.get(name), diagnostics)
    }
}

/// The env files that fill in the Compose files, in groups.
fn select_env_files(
    options: &Options,
    shell: &BTreeMap<String, String>,
    disk: &Disk,
    dir: &Path,
    outer_dir: Option<&Path>,
    diagnostics: &Diagnostics,
) -> Vec<Vec<PathBuf>> {
    let shell = |name: &str| shell.get(name).map(String::as_str);
    let mut names = options.env_files.clone();
    if names.is_empty() {
        let listed = shell("COMPOSE_ENV_FILES").unwrap_or_default().split(',');
        names.extend(listed.filter(|name| !name.is_empty()).map(PathBuf::from));
    }
    let is_disabled = options.generated.is_some()
        || options.preview.is_some()
        || matches!(
            shell("COMPOSE_DISABLE_ENV_FILE"),
            Some("1" | "true" | "True" | "TRUE")
        );

    let given = names.iter().map(|name| options.working_dir.join(name));
    let mut groups: Vec<Vec<_>> = vec![given.collect()];
    if names.is_empty() && !is_disabled {
        let dirs = outer_dir.into_iter().chain([dir]);
        groups.extend(dirs.filter_map(|dir| Some(vec![default_env_file(disk, dir, diagnostics)?])));
    }
    if options.generated.is_none() {
        let is_given = !options.env_files.is_empty();
        let selection = Selection::new("--env-file=", &groups.concat(), dir, is_given);
        diagnostics.selections.borrow_mut().push(selection);
    }
    groups
}

fn default_env_file(disk: &Disk, dir: &Path, diagnostics: &Diagnostics) -> Option<PathBuf> {
    let path = Some(dir.join(".env")).filter(|path| disk.has_env_file(path))?;
    if escapes(&path, dir) {
        diagnostics.fail(
            "`.env` links to a file outside the project directory; to load it anyway, add `--env-file .env`",
        );
        return None;
    }
    Some(path)
}

fn included_default<'a>(node: &'a Node, name: &str) -> Option<&'a str> {
    node.scope.as_ref()?.variables.get(name).map(String::as_str)
}

pub(super) type VariableLookup<'a, 'v> = &'a dyn Fn(&str) -> Option<&'v str>;

fn interpolate_tree(
    node: &Node,
    lookup: VariableLookup<'_, '_>,
    diagnostics: &Diagnostics,
) -> Node {
    let child = |node| interpolate_tree(node, lookup, diagnostics);
    node.with(match &node.value {
        Value::Null => Value::Null,
        Value::Text(text) => {
            let lookup = |name: &str| lookup(name).or_else(|| included_default(node, name));
            Value::Text(interpolate(text, &lookup, (diagnostics, &node.location), 0))
        }
        Value::List(items) => Value::List(items.iter().map(child).collect()),
        Value::Map(entries) => Value::Map(
            entries
                .iter()
                .map(|(key, value)| (key.clone(), child(value)))
                .collect(),
        ),
    })
}

/// Interpolates variables into a string.
pub(super) fn interpolate(
    text: &str,
    lookup: VariableLookup<'_, '_>,
    at: (&Diagnostics, &SourceLocation),
    depth: usize,
) -> String {
    let report = |level, text: String| at.0.add(level, Some(at.1), text);
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        filled.push_str(before);
        let (expression, next) = match after.strip_prefix('{') {
            Some(inner) => match closing_brace(inner) {
                Some(end) if depth < DEPTH_MAX => (&inner[..end], &inner[end + 1..]),
                Some(_) => {
                    let text = format!("`${{...}}` is nested more than {DEPTH_MAX} levels deep");
                    report(Severity::Error, text);
                    return filled;
                }
                None => {
                    report(
                        Severity::Error,
                        "unterminated `${`; add the closing `}`, or use `$$` for a literal dollar sign".to_owned(),
                    );
                    return filled;
                }
            },
            None if name_length(after) > 0 => after.split_at(name_length(after)),
            None => {
                filled.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            }
        };
        rest = next;

        let (name, operation) = expression.split_at(name_length(expression));
        let value = lookup(name).filter(|value| !value.is_empty() || !operation.starts_with(':'));
        if !at.0.charge(value.map_or(0, str::len)) {
            return String::new();
        }
        at.0.input(name, value, Some(at.1));

        let mut word = operation.strip_prefix(':').unwrap_or(operation).chars();
        let sign = word.next();
        let word = || interpolate(word.as_str(), lookup, at, depth + 1);
        match (sign, value) {
            _ if name.is_empty() || operation == ":" => {
                report(Severity::Error, SYNTAX_HINT.to_owned())
            }
            (None | Some('-' | '?'), Some(value)) => filled.push_str(value),
            (Some('-'), None) | (Some('+'), Some(_)) => filled.push_str(&word()),
            (Some('+'), None) => {}
            (Some('?'), None) => {
                let reason = Some(word())
                    .filter(|reason| !reason.is_empty())
                    .map(|reason| format!(": {reason}"))
                    .unwrap_or_default();
                report(
                    Severity::Error,
                    format!("variable {name} has no value{reason}; set it in .env or in the shell"),
                );
            }
            (None, None) => report(
                Severity::Warning,
                format!(
                    "variable {name} has no value, defaulting to an empty string; set the \
                     variable in .env, or use `$$` for a literal dollar sign"
                ),
            ),
            (Some(_), _) => report(Severity::Error, SYNTAX_HINT.to_owned()),
        }

        if filled.len() > VALUE_MAX {
            report(
                Severity::Error,
                format!("the interpolated value exceeds the limit of {VALUE_MAX} bytes"),
            );
            return String::new();
        }
    }
    filled + rest
}

const SYNTAX_HINT: &str = "invalid interpolation: expected `${NAME}`, `${NAME:-default}`, `${NAME:+other}` or \
    `${NAME:?error}`; use `$$` for a literal dollar sign";

fn name_length(text: &str) -> usize {
    let length = text
        .bytes()
        .take_while(|b| b.is_ascii_alphanumeric() || *b == b'_')
        .count();
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        0
    } else {
        length
    }
}

/// The position of the matching `}`, allowing for nested expressions.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0;
    text.bytes().position(|byte| {
        open += i32::from(byte == b'{') - i32::from(byte == b'}');
        open < 0
    })
}
