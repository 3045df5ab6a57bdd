//! Decides which local files are uploaded.
//!
//! No upload has `.git` or the entries of `.maelignore`. Code and previews also omit secrets and,
//! except in read-only mounts, what Git ignores.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use maelstrom_model::text::{InvalidText, Text};

use super::service::Service;
use super::tree::at;
use super::yaml::{Node, read_text};
use super::{ComposeFiles, LocalTree};

pub(super) const MAELIGNORE: &str = ".maelignore";
pub(super) const GITIGNORE: &str = ".gitignore";

/// What an upload omits although `.maelignore` does not list it. By default nothing, because a mount
/// must look as it does under Docker Compose.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// The canonical paths of the env files and secret files that the project or the caller names.
    pub(super) secrets: BTreeSet<PathBuf>,
    pub(super) is_preview: bool,
    /// Set for code, and for the writable mounts of a preview, where the other files are data.
    pub(super) only_sources: bool,
}

impl Filter {
    /// `top` has the top-level keys.
    pub(super) fn new(files: &ComposeFiles, top: &Node, services: &[Service<'_>]) -> Self {
        if files.disk.is_stored {
            return Self::default();
        }

        let env_files = services
            .iter()
            .flat_map(|service| service.node.list("env_file"))
            .filter_map(|entry| entry.get("path").unwrap_or(entry).text());
        let secret_entries = top.entries_at("secrets");
        let secrets = secret_entries
            .iter()
            .filter_map(|(_, secret)| secret.get_text("file"));
        let named = env_files
            .chain(secrets)
            .chain([".env"])
            .filter_map(|path| files.local_path(path).canonicalize().ok());
        Self {
            secrets: named.chain(files.env_files.iter().cloned()).collect(),
            is_preview: files.preview.is_some(),
            only_sources: false,
        }
    }

    /// Whether a file is kept out of code, previews and builds.
    pub(super) fn is_secret(&self, path: &Path) -> bool {
        let is_harmless = path.ends_with(".npmrc")
            && read_text(path).is_ok_and(|text| !text.lines().any(has_npm_credentials));
        (has_secret_name(path) && !is_harmless)
            || path
                .canonicalize()
                .is_ok_and(|path| self.secrets.contains(&path))
    }

    /// Whether `path` is omitted. It is untracked if Git ignores it, and included if `.maelignore` has
    /// a `!` line for it.
    pub(super) fn omits(&self, path: &Path, is_untracked: bool, is_included: bool) -> bool {
        if is_included || !self.only_sources {
            // No line of `.maelignore` gives a preview the secrets of production.
            return self.is_preview && self.is_secret(path);
        }

        // Git ignores installed modules, but the code needs them.
        let is_module = path.iter().any(|part| part == "node_modules");
        // These work only with this machine's Python, and not every project tells Git to ignore them.
        let is_python_output = path.ends_with("__pycache__") || path.join("pyvenv.cfg").exists();
        (is_untracked && !is_module) || is_python_output || self.is_secret(path)
    }
}

/// Whether a file of this name usually holds secrets.
pub(super) fn has_secret_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let last_word = name.trim_end_matches(".env").rsplit(['.', '-', '_']).next();
    let is_template = matches!(last_word, Some("example" | "sample" | "template" | "dist"));
    let is_env_file = name.ends_with(".env") || name.starts_with(".env.") || name == ".envrc";
    (is_env_file && !is_template) || name == ".npmrc"
}

/// Whether a line of an `.npmrc` has a token, a password or a key, other than from a variable.
fn has_npm_credentials(line: &str) -> bool {
    let (key, value) = line.split_once('=').unwrap_or_default();
    let is_login = key.contains("_auth") || key.contains("_password") || key.trim() == "key";
    let has_user_info = value.contains("://") && value.contains('@');
    (is_login || has_user_info) && !value.contains("${")
}

/// The ignore files of one name that apply in a directory, outermost first.
///
/// The walker of the `ignore` crate cannot replace this: it applies outer rules inside an ignored root,
/// and does not report what it skips.
#[derive(Clone)]
pub(super) struct Rules(&'static str, Vec<Rc<Gitignore>>);

impl Rules {
    /// Reads the files above the tree, and returns whether they exclude it.
    pub(super) fn above(name: &'static str, tree: &LocalTree) -> io::Result<(Self, bool)> {
        let path = tree.path.as_path();
        let mut rules = Self(name, Vec::new());
        let mut is_excluded = false;
        for step in path.ancestors().collect::<Vec<_>>().into_iter().rev() {
            is_excluded |= rules.verdict(step, !step.is_file()) == Some(true);
            // Rules that exclude the whole project belong to another one.
            if is_excluded && tree.project_dir.starts_with(step) {
                rules.1 = Vec::new();
                is_excluded = false;
            }
            if step != path {
                rules.enter(step)?;
            }
        }
        Ok((rules, is_excluded))
    }

    pub(super) fn enter(&mut self, dir: &Path) -> io::Result<()> {
        let exclude = (self.0 == GITIGNORE).then(|| git_dir(dir).join("info/exclude"));
        let files = exclude.into_iter().chain([dir.join(self.0)]);
        for file in files.filter(|file| file.is_file()) {
            match self.read(dir, &file) {
                Ok(rules) => self.1.push(Rc::new(rules)),
                // Git also goes on without a file that it cannot read.
                Err(_) if self.0 == GITIGNORE => {}
                Err(error) => return Err(at(&file)(error)),
            }
        }
        Ok(())
    }

    fn read(&self, dir: &Path, file: &Path) -> io::Result<Gitignore> {
        let text = read_text(file)?;
        let mut builder = GitignoreBuilder::new(dir);
        for (line, number) in text.lines().zip(1..) {
            let added = check_pattern(&text, line)
                .and_then(|()| builder.add_line(None, line).map_err(io::Error::other));
            // Git skips an invalid pattern. In our own file, that would upload what it means to keep out.
            if let Err(error) = added
                && self.0 == MAELIGNORE
            {
                return Err(io::Error::other(format!("line {number}: {error}")));
            }
        }
        builder.build().map_err(io::Error::other)
    }

    /// Whether the innermost matching pattern excludes `path`. `None` if no pattern matches.
    pub(super) fn verdict(&self, path: &Path, is_dir: bool) -> Option<bool> {
        let mut matches = self.1.iter().rev().map(|file| file.matched(path, is_dir));
        matches
            .find(|matched| !matched.is_none())
            .map(|matched| matched.is_ignore())
    }
}

/// Refuses a line of an ignore file that its encoding keeps from matching.
fn check_pattern(file: &Text, line: &str) -> io::Result<()> {
    // UTF-16 without a byte order mark, as when PowerShell appends to a file, decodes to NUL characters.
    if line.contains('\0') {
        return Err(io::Error::other(InvalidText));
    }
    if line.starts_with('#') {
        return Ok(());
    }
    file.check(line).map_err(io::Error::other)
}

/// Reads a `.dockerignore`, which is empty if it is missing. Refuses one that Docker would misread,
/// because the build would then get the files that it lists.
pub(super) fn read_dockerignore(path: &Path) -> io::Result<Text> {
    let text = match read_text(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Text::default(),
        read => read?,
    };
    if text.is_utf16() {
        return Err(io::Error::other(
            "Docker cannot read UTF-16; save the file as UTF-8",
        ));
    }
    for (line, number) in text.lines().zip(1..) {
        check_pattern(&text, line)
            .map_err(|error| io::Error::other(format!("line {number}: {error}")))?;
    }
    Ok(text)
}

/// The repository of a checkout at `dir`. In a submodule or worktree, `.git` only points to it.
fn git_dir(dir: &Path) -> PathBuf {
    let pointer = read_text(&dir.join(".git")).unwrap_or_default();
    let own = dir.join(pointer.strip_prefix("gitdir: ").unwrap_or(".git").trim());
    let shared = read_text(&own.join("commondir")).unwrap_or_default();
    own.join(shared.trim())
}
