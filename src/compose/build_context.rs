//! Finds the secret files that a build could copy into its image. Docker reads the context itself, so
//! the upload filter cannot omit them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use maelstrom_model::text::Text;

use super::dockerfile::{self, Read};
use super::filter::read_dockerignore;
use super::mounts::normal;
use super::service::{Service, is_secret};
use super::yaml::{Node, read_text};
use super::{ComposeFiles, Filter};

/// The longest value that counts as an ordinary setting, such as `development`, in a build context.
const SETTING_MAX: usize = 11;

/// Refuses a build that could copy a secret file, unless the caller has allowed it. `top` has the
/// top-level keys.
pub(super) fn check(service: &mut Service<'_>, files: &ComposeFiles, top: &Node, filter: &Filter) {
    let Some(build) = service.node.get("build").cloned() else {
        return;
    };
    // The build that `deploy` generates copies only the list of dependencies.
    if service.extension("code").is_some() && build.get("dockerfile_inline").is_some() {
        return;
    }

    let context = build.text().or_else(|| build.get_text("context"));
    let context = context.unwrap_or(".");
    let contexts = build.pairs_at("additional_contexts");
    let mut ignore_files: Vec<_> = contexts
        .iter()
        .filter_map(|(name, node)| Some((Some(name.as_str()), node.text()?, ".dockerignore")))
        .chain([(None, context, ".dockerignore")])
        .collect();

    // BuildKit reads this file instead, and the legacy builder does not, so both must list a secret.
    let dockerfile = build.get_text("dockerfile").unwrap_or("Dockerfile");
    let own = format!("{dockerfile}.dockerignore");
    if files.local_path(context).join(&own).exists() {
        ignore_files.push((None, context, &own));
    }
    let instructions = match build.get_text("dockerfile_inline") {
        Some(text) => text.to_owned(),
        None => read_text(&normal(&files.local_path(context).join(dockerfile)))
            .map(|text| str::to_owned(&text))
            .unwrap_or_default(),
    };

    for (name, context, ignore_file) in ignore_files {
        let Ok(dir) = files.local_path(context).canonicalize() else {
            continue;
        };
        let ignore_file = dir.join(ignore_file);
        let rules = match read_dockerignore(&ignore_file) {
            Ok(text) => DockerIgnore::parse(&text),
            Err(error) => {
                let text = format!("cannot read {}: {error}", ignore_file.display());
                return service.diagnostics.error(&build, text);
            }
        };
        let ignore_file = ignore_file.strip_prefix(&files.dir).unwrap_or(&ignore_file);
        let reads = dockerfile::reads(&instructions, name);

        for path in rules.secrets(&dir, filter) {
            let file = dir.join(&path);
            let text = format!(
                "the build could copy {} and any secrets in it into the image; add the line `{}` to {}",
                path.display(),
                literal_pattern(&path),
                ignore_file.display()
            );

            // Whoever wrote a preview's Dockerfile is not trusted. The files of `--env-file` are its own.
            if filter.is_preview {
                if !files.env_files.contains(&file) {
                    service.diagnostics.error(&build, text);
                }
            } else if reads.iter().any(|read| covers(read, &dir, &path))
                && has_secrets(&file, files, top)
            {
                let shown = file.strip_prefix(&files.dir).unwrap_or(&file);
                service.refuse_plain_secret(&build, shown.display().to_string(), &text);
            }
        }
    }
}

/// Whether an instruction reads `path` of the context `dir`.
fn covers(read: &Read, dir: &Path, path: &Path) -> bool {
    let source = normal(&Path::new("/").join(&read.source));
    let source = source.strip_prefix("/").unwrap_or(&source);
    // Docker follows a source that is a link.
    let resolved = dir.join(source).canonicalize().unwrap_or_default();
    let source = resolved.strip_prefix(dir).unwrap_or(source);

    let matches = |text: &str, path: &Path| {
        pattern(text).is_some_and(|it| it.matched_path_or_any_parents(path, false).is_ignore())
    };
    match path.strip_prefix(source) {
        Ok(inner) => !read.excluded.iter().any(|text| matches(text, inner)),
        Err(_) => matches(&source.to_string_lossy(), path),
    }
}

/// False for an env file that has only short values under harmless names, such as `PORT=3000`.
pub(super) fn has_secrets(file: &Path, files: &ComposeFiles, top: &Node) -> bool {
    // Docker sends a link without its target, and a directory `.env` is a Python environment.
    if !file.symlink_metadata().is_ok_and(|found| found.is_file()) {
        return false;
    }

    let declared = top.entries_at("secrets").iter();
    let mut declared = declared.filter_map(|(_, secret)| secret.get_text("file"));
    let is_file =
        |path: &str| files.local_path(path).canonicalize().ok() == file.canonicalize().ok();
    if file.ends_with(".npmrc") || declared.any(is_file) {
        return true;
    }

    let is_setting = |line: &str| {
        line.split_once('=').is_some_and(|(name, value)| {
            let name = name.split_whitespace().last().unwrap_or_default();
            let value = value.split(" #").next().unwrap_or_default();
            let value = value.trim().trim_matches(['"', '\'']);
            value.len() <= SETTING_MAX && !is_secret(name, value)
        })
    };
    let is_harmless = |text: Text| {
        let mut lines = text.lines().map(str::trim);
        lines.all(|line| line.is_empty() || line.starts_with('#') || is_setting(line))
    };
    !read_text(file).is_ok_and(is_harmless)
}

/// The line of a `.dockerignore` that matches only `path`.
fn literal_pattern(path: &Path) -> String {
    let mut line = String::new();
    for found in path.to_string_lossy().chars() {
        if "\\*?[#!".contains(found) {
            line.push('\\');
        }
        line.push(found);
    }
    line
}

/// A pattern as Docker reads it: anchored at the root, and without alternatives in braces.
fn pattern(text: &str) -> Option<Gitignore> {
    let text = text.trim().trim_start_matches("./").trim_matches('/');
    if text.is_empty() {
        return None;
    }
    let text = text.replace('{', "[{]").replace('}', "[}]");
    let mut builder = GitignoreBuilder::new("");
    builder.add_line(None, &format!("/{text}")).ok()?;
    builder.build().ok()
}

/// The patterns of a `.dockerignore`, each with whether it is an exception.
///
/// Unlike Git, Docker anchors every pattern at the root, and obeys the last one that matches a path or
/// any of its parents.
struct DockerIgnore(Vec<(Gitignore, bool)>);

impl DockerIgnore {
    fn parse(text: &str) -> Self {
        let rule = |line: &str| {
            let exception = line.strip_prefix('!');
            Some((pattern(exception.unwrap_or(line))?, exception.is_some()))
        };
        Self(text.lines().map(str::trim).filter_map(rule).collect())
    }

    /// The secrets in `root` that Docker would get, relative to it.
    fn secrets(&self, root: &Path, filter: &Filter) -> BTreeSet<PathBuf> {
        let has_exceptions = self.0.iter().any(|(_, is_exception)| *is_exception);
        let mut found = BTreeSet::new();
        let mut dirs = vec![PathBuf::new()];
        while let Some(dir) = dirs.pop() {
            for entry in root.join(&dir).read_dir().into_iter().flatten().flatten() {
                let path = dir.join(entry.file_name());
                let last = self.0.iter().rfind(|(pattern, _)| {
                    pattern
                        .matched_path_or_any_parents(&path, false)
                        .is_ignore()
                });
                let is_sent = last.is_none_or(|(_, is_exception)| *is_exception);
                if is_sent && filter.is_secret(&entry.path()) {
                    found.insert(path);
                } else if (is_sent || has_exceptions)
                    && entry.file_type().is_ok_and(|kind| kind.is_dir())
                    // The env files of published packages are no secrets.
                    && !["node_modules", "site-packages", ".git"].iter().any(|name| path.ends_with(name))
                {
                    dirs.push(path);
                }
            }
        }
        found
    }
}
