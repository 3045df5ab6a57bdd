//! Resolves `include` and `extends`, and merges a project's files into one tree.
//!
//! The tree stays uninterpolated, so that translation can tell which values contain secrets. Values
//! from other files therefore carry a [`Scope`], and [`rebase`] fixes their paths after interpolation.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::ComposeFiles;
use super::diagnostics::Diagnostics;
use super::env_file::Format;
use super::merge::{merge, merge_all};
use super::mounts::normal;
use super::permissions::{Permission, PermissionKind};
use super::schema::{KeyPath, check_structure};
use super::yaml::{Node, Scope, Value};

/// Maximum length of an `include` or `extends` chain.
pub(super) const CHAIN_MAX: usize = 16;

/// What each referenced file counts towards the expansion limit, so that tiny files are bounded too.
const FILE_COST: usize = 4096;

/// The top-level keys that `include` imports.
const RESOURCE_KEYS: [&str; 6] = [
    "services", "volumes", "networks", "secrets", "configs", "models",
];

/// Returns the project's tree, and the permissions that were used to read it.
pub(super) fn load(
    files: &ComposeFiles,
    diagnostics: &Diagnostics,
) -> Option<(Node, BTreeSet<Permission>)> {
    let mut loader = Loader {
        files,
        diagnostics,
        permissions: BTreeSet::new(),
    };
    let root = loader.project(files.documents.clone(), 0)?;
    Some((root, loader.permissions))
}

struct Loader<'a> {
    files: &'a ComposeFiles,
    diagnostics: &'a Diagnostics,
    permissions: BTreeSet<Permission>,
}

impl Loader<'_> {
    fn project(&mut self, mut documents: Vec<Node>, depth: usize) -> Option<Node> {
        for document in &mut documents {
            check_structure(&KeyPath::default(), document, self.diagnostics);
            for entry in document.take("include").iter().flat_map(Node::items) {
                let mut imported = self.include(entry, depth)?;
                imported.location = document.location.clone();
                let own = std::mem::replace(document, imported);
                merge(&KeyPath::default(), document, own);
            }
            self.extend_services(document)?;
        }

        let mut root = merge_all(documents)?;
        root.remove_resets();
        for path in ["environment", "labels", "build.args"] {
            root.visit(
                &format!("services.*.{path}.*"),
                &mut Node::canonicalize_scalar,
            );
        }
        for path in ["services.*.secrets.[].mode", "services.*.configs.[].mode"] {
            root.visit(path, &mut super::secret_files::spell_in_octal);
        }
        Some(root)
    }

    /// Loads the resources of one item of `include`.
    fn include(&mut self, entry: &Node, depth: usize) -> Option<Node> {
        let entry = self.files.variables.interpolated(entry, self.diagnostics);
        if depth >= CHAIN_MAX {
            let text =
                format!("`include` forms a cycle or is nested more than {CHAIN_MAX} levels deep");
            self.diagnostics.error(&entry, text);
            return None;
        }

        let paths = entry.get("path").unwrap_or(&entry).items();
        let first = self.path(paths.first().unwrap_or(&entry))?;
        let dir = match entry.get("project_directory") {
            Some(dir) => self.path(dir)?,
            None => normal(&first.join("..")),
        };
        let variables = Rc::new(self.included_variables(&entry, &dir)?);
        let scope = Rc::new(Scope { dir, variables });

        let mut documents = Vec::new();
        for path in paths {
            documents.extend(self.read(path, &scope)?);
        }
        let mut root = self.project(documents, depth + 1)?;

        root.visit("services.*.build", &mut |build| {
            if build.is_map() && build.get("context").is_none() {
                let mut context = build.with(Value::Text(".".to_owned()));
                context.set_scope(&scope);
                build.insert("context", context);
            }
        });

        let resources = RESOURCE_KEYS.map(|key| Some((key.to_owned(), root.take(key)?)));
        Some(entry.with(Value::Map(resources.into_iter().flatten().collect())))
    }

    /// Reads the env files of an included project. The including project's variables take precedence.
    fn included_variables(&mut self, entry: &Node, dir: &Path) -> Option<BTreeMap<String, String>> {
        if self.files.preview.is_some() {
            return Some(BTreeMap::new());
        }

        let mut paths: Vec<_> = entry
            .list("env_file")
            .iter()
            .map(|file| self.path(file))
            .collect::<Option<_>>()?;
        if paths.is_empty() && self.files.disk.has_env_file(&dir.join(".env")) {
            paths.push(dir.join(".env"));
        }

        let mut all = BTreeMap::new();
        for path in paths.iter().filter(|path| path.as_os_str() != "/dev/null") {
            let (disk, diagnostics) = (&self.files.disk, self.diagnostics);
            let read = |name: &str| disk.read_env_file(path, name, Format::Compose, diagnostics);
            let file = self.read_file(entry, path, read)?;
            self.diagnostics
                .charge(file.size.unwrap_or_default())
                .then_some(())?;
            let lookup = |name: &str| self.files.variables.get_at(entry, name);
            file.evaluate(&lookup, &mut all, self.diagnostics);
        }

        for (name, value) in entry.scope.iter().flat_map(|scope| scope.variables.iter()) {
            let size = size_of::<(String, String)>() + name.len() + value.len();
            self.diagnostics.charge(size).then_some(())?;
            all.insert(name.clone(), value.clone());
        }
        Some(all)
    }

    /// Merges each service over its base service.
    fn extend_services(&mut self, document: &mut Node) -> Option<()> {
        let original: BTreeMap<_, _> = document.entries_at("services").iter().cloned().collect();
        for (_, service) in document
            .get_mut("services")
            .into_iter()
            .flat_map(Node::entries_mut)
        {
            let mut from = None;
            for depth in 0.. {
                let Some(extends) = service.take("extends") else {
                    break;
                };

                let extends = self
                    .files
                    .variables
                    .interpolated(&extends, self.diagnostics);
                if let Some(file) = extends.get("file") {
                    let scope = Scope {
                        dir: normal(&self.path(file)?.join("..")),
                        variables: file
                            .scope
                            .as_ref()
                            .map(|scope| Rc::clone(&scope.variables))
                            .unwrap_or_default(),
                    };
                    from = merge_all(self.read(file, &Rc::new(scope))?);
                }

                let name = extends.key_or_text("service");
                let base = match &from {
                    Some(file) => file.get("services").and_then(|all| all.child(name)),
                    None => original.get(name),
                };
                let Some(mut base) = base.cloned() else {
                    let text = format!("extends: service {name:?} does not exist");
                    self.diagnostics.error(&extends, text);
                    return None;
                };
                if depth >= CHAIN_MAX {
                    let text = format!(
                        "`extends` forms a cycle or is nested more than {CHAIN_MAX} levels deep"
                    );
                    self.diagnostics.error(&extends, text);
                    return None;
                }

                self.diagnostics.charge(base.size()).then_some(())?;
                check_structure(&KeyPath::service(), &base, self.diagnostics);
                base.location = service.location.clone();
                merge(&KeyPath::service(), &mut base, service.clone());
                *service = base;
            }
        }
        Some(())
    }

    /// The absolute path that an interpolated value names.
    fn path(&self, node: &Node) -> Option<PathBuf> {
        let Some(text) = node.text().filter(|text| !is_url(text)) else {
            self.diagnostics.error(
                node,
                "remote Compose files are not supported; download the file into the project and use a local path",
            );
            return None;
        };
        let dir = node
            .scope
            .as_ref()
            .map_or(&self.files.dir, |scope| &scope.dir);
        Some(normal(&dir.join(text)))
    }

    fn read(&mut self, reference: &Node, scope: &Rc<Scope>) -> Option<Vec<Node>> {
        let path = self.path(reference)?;
        let disk = &self.files.disk;
        let read = |name: &str| Ok((name.to_owned(), disk.read_compose_file(&path)?));
        let (name, text) = self.read_file(reference, &path, read)?;
        self.diagnostics.charge(text.len()).then_some(())?;
        let mut documents = Node::parse(&text, &name, self.diagnostics)?;
        for document in &mut documents {
            document.set_scope(scope);
        }
        Some(documents)
    }

    /// Calls `read` with a file's display name, if the file may be read. This is the loader's only access to
    /// file contents.
    fn read_file<T>(
        &mut self,
        at: &Node,
        path: &Path,
        read: impl FnOnce(&str) -> std::io::Result<T>,
    ) -> Option<T> {
        let files = self.files;
        let diagnostics = self.diagnostics;
        let name = relative(path, &files.dir).display().to_string();
        let report =
            |error: std::io::Error| diagnostics.error(at, format!("cannot read {name}: {error}"));

        if files.disk.escapes(path, &files.dir) {
            let permission = Permission {
                component: files.name.clone(),
                kind: PermissionKind::LocalPaths,
                value: path
                    .canonicalize()
                    .map_err(report)
                    .ok()?
                    .display()
                    .to_string(),
            };
            // An error rather than a line of the plan, because the services are unknown without it.
            if !files.consent.covers(&permission) {
                let text = format!(
                    "{:?} is outside the project directory; if you trust the Compose file, add `--allow local-paths`",
                    permission.value
                );
                diagnostics.error(at, text);
                return None;
            }
            self.permissions.insert(permission);
        }

        let content = read(&name).map_err(report).ok()?;
        diagnostics.charge(FILE_COST).then_some(content)
    }
}

/// Makes the paths of an interpolated service, or of the top-level keys, relative to the project
/// directory `dir`.
pub(super) fn rebase(tree: &mut Node, dir: &Path, diagnostics: &Diagnostics) {
    let rebased = |node: &Node, path: &str| {
        let scope = node.scope.as_ref()?;
        let is_relative =
            !path.starts_with(['/', '~']) && !path.starts_with("service:") && !is_url(path);
        (is_relative && diagnostics.charge(scope.dir.as_os_str().len())).then(|| {
            let path = relative(&normal(&scope.dir.join(path)), dir);
            let prefix = if path.starts_with("..") { "" } else { "./" };
            format!("{prefix}{}", path.display())
        })
    };
    let mut rebase_value = |node: &mut Node| {
        if let Some(path) = node.text().and_then(|path| rebased(node, path)) {
            node.value = Value::Text(path);
        }
    };

    // These may be lists of `NAME=PATH`. As maps, their paths are matched by `*` below.
    for key in ["build.additional_contexts", "build.ssh"] {
        tree.visit(key, &mut |node| node.value = Value::Map(node.pairs()));
    }
    for key in [
        "build",
        "build.context",
        "build.additional_contexts.*",
        "build.ssh.*",
        "env_file.[]",
        "env_file.[].path",
        "label_file.[]",
        "x-maelstrom.code.[]",
        "x-maelstrom.layers.[]",
        "secrets.*.file",
        "configs.*.file",
    ] {
        tree.visit(key, &mut rebase_value);
    }

    tree.visit("volumes.*.driver_opts", &mut |options| {
        if options.get_text("o") == Some("bind") {
            options.visit("device", &mut rebase_value);
        }
    });
    tree.visit("volumes.[]", &mut |mount| {
        if mount.get_text("type") == Some("bind") {
            mount.visit("source", &mut rebase_value);
        } else if let Some((source, rest)) = mount.text().and_then(|text| text.split_once(':'))
            && source.starts_with('.')
            && let Some(source) = rebased(mount, source)
        {
            mount.value = Value::Text(format!("{source}:{rest}"));
        }
    });
}

pub(super) fn is_url(text: &str) -> bool {
    text.contains("://") || text.starts_with("git@")
}

/// The path from `base` to `path`, both of which are absolute and normalized.
pub(super) fn relative(path: &Path, base: &Path) -> PathBuf {
    let shared = path.iter().zip(base).take_while(|(a, b)| a == b).count();
    let up = base.iter().skip(shared).map(|_| std::ffi::OsStr::new(".."));
    up.chain(path.iter().skip(shared)).collect()
}
