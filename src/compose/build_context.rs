//! Finds the secret files that a build could copy into its image. Docker reads the context itself, so
//! the upload filter cannot omit them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::service::Service;
use super::yaml::read_text;
use super::{ComposeFiles, Filter};

/// Reports each secret file in a service's build contexts: as an error in a preview, else as a warning.
pub(super) fn check(service: &Service<'_>, files: &ComposeFiles, filter: &Filter) {
    let Some(build) = service.node.get("build") else {
        return;
    };
    // The build that `deploy` generates copies only the list of dependencies.
    if service.extension("code").is_some() && build.get("dockerfile_inline").is_some() {
        return;
    }

    let context = build.text().or_else(|| build.get_text("context"));
    let context = context.unwrap_or(".");
    let contexts = build.pairs_at("additional_contexts");
    let additional = contexts.iter().filter_map(|(_, node)| node.text());
    let mut ignore_files: Vec<_> = additional
        .chain([context])
        .map(|context| (context, ".dockerignore"))
        .collect();

    // BuildKit reads this file instead, and the legacy builder does not, so both must list a secret.
    let dockerfile = build.get_text("dockerfile").unwrap_or("Dockerfile");
    let own = format!("{dockerfile}.dockerignore");
    if files.local_path(context).join(&own).exists() {
        ignore_files.push((context, &own));
    }

    for (context, ignore_file) in ignore_files {
        let Ok(dir) = files.local_path(context).canonicalize() else {
            continue;
        };
        let ignore_file = dir.join(ignore_file);
        let rules = DockerIgnore::parse(&read_text(&ignore_file).unwrap_or_default());
        let ignore_file = ignore_file.strip_prefix(&files.dir).unwrap_or(&ignore_file);

        for path in rules.secrets(&dir, filter) {
            let text = format!(
                "the build could copy {} and any secrets in it into the image; add that path to {}",
                path.display(),
                ignore_file.display()
            );
            if !filter.is_preview {
                service.diagnostics.warn(build, text);
            // The files of `--env-file` are the preview's own.
            } else if !files.env_files.contains(&dir.join(path)) {
                service.diagnostics.error(build, text);
            }
        }
    }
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
            let pattern = exception
                .unwrap_or(line)
                .trim()
                .trim_start_matches("./")
                .trim_matches('/');
            if pattern.is_empty() {
                return None;
            }
            // Docker has no alternatives in braces.
            let pattern = pattern.replace('{', "[{]").replace('}', "[}]");
            let mut builder = GitignoreBuilder::new("");
            builder.add_line(None, &format!("/{pattern}")).ok()?;
            Some((builder.build().ok()?, exception.is_some()))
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
