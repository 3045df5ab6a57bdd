//! Loads projects from Docker Compose files.
//!
//! [`ComposeFiles::open`] discovers and merges the files as Docker Compose does. [`ComposeFiles::translate`]
//! converts their services to components and event sources; `keys.rs` defines how each key is
//! handled. [`Docker`] builds and saves the images to upload. Never contacts a node.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use maelstrom_admin::api::{Checkout, ProjectSpec};
use maelstrom_base::id::check_name;

mod blob;
mod build_context;
mod build_options;
mod checkout;
mod diagnostics;
mod disk;
mod docker;
mod dockerfile;
mod encrypted;
mod env_file;
mod failover;
mod filter;
mod former_routes;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod hosts;
mod inputs;
mod keys;
mod loader;
mod merge;
mod mounts;
mod networks;
mod options;
mod package;
mod permissions;
mod ports;
mod preview;
mod print;
mod proxy_logins;
mod schema;
mod secret_files;
mod service;
mod setting;
mod sleep;
mod snapshots;
#[cfg(test)]
mod tests;
mod topology;
mod translate;
mod tree;
mod updates;
mod variables;
mod yaml;

pub use blob::Blob;
pub use checkout::{VariableError, origin, set_variable, unset_variable};
pub use diagnostics::{Diagnostic, Diagnostics, Severity};
pub use docker::{BuildSpec, Docker, DockerError, LocalImage, SavedImage};
pub use env_file::read_env_file;
pub use filter::Filter;
pub use hosts::{HostFlag, Hosts, InvalidHost, NewRoute};
pub use inputs::{check_inputs, unset_name};
pub use mounts::LOCAL_SUFFIX;
pub use permissions::{AllowRule, Consent, Permission, PermissionKind, UnknownPermission};
pub use ports::OWN_PROXY_RECIPE;
pub use preview::Preview;
pub use tree::{Listing, LocalTree};
pub use yaml::{YamlError, read_definition};

use disk::Disk;
use inputs::Selection;
use permissions::escapes;
use variables::Variables;
use yaml::Node;

/// Default compose file names, in Docker Compose's order of precedence.
pub const FILE_NAMES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];

/// Command-line options for loading a project.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The compose files to load. Later files are merged into earlier ones. If empty, files are
    /// discovered automatically.
    pub files: Vec<PathBuf>,
    /// The content of a compose file to load instead, as if it were in `working_dir`.
    pub generated: Option<String>,
    /// Env files to load instead of the `.env` next to the first compose file.
    pub env_files: Vec<PathBuf>,
    pub name: Option<String>,
    /// Loads the preview of this name instead of the project itself.
    pub preview: Option<String>,
    pub profiles: Vec<String>,
    pub one_off: Option<OneOff>,
    /// The shell environment, which takes precedence over env files.
    pub environment: BTreeMap<String, String>,
    /// Base directory for relative command-line paths.
    pub working_dir: PathBuf,
    /// What the cluster keeps of the project. Its values stand in for those that this machine lacks.
    pub kept: Option<Checkout>,
    /// Whether the project comes from `kept` alone.
    pub is_stored: bool,
}

/// Selects the services for a one-off run, regardless of their profiles.
#[derive(Debug, Clone)]
pub struct OneOff {
    /// The component to run.
    pub component: String,
    /// The components that it can refer to.
    pub deployed: BTreeSet<String>,
}

impl Options {
    /// Loads the project `name` from what the cluster keeps of it.
    pub fn stored(name: &str, kept: Checkout) -> Self {
        Self {
            files: kept.compose_files.iter().map(PathBuf::from).collect(),
            name: Some(name.to_owned()),
            profiles: kept.profiles.iter().cloned().collect(),
            working_dir: PathBuf::from(&kept.directory),
            kept: Some(kept),
            is_stored: true,
            ..Self::default()
        }
    }

    /// The value of `COMPOSE_FILE`, which may be set in the `.env` of the working directory.
    pub fn listed_files(&self) -> Option<String> {
        // Loading the project reads the variables again, and reports their diagnostics.
        let dir = &self.working_dir;
        let disk = Disk::new(self, dir);
        let variables = Variables::read(self, &disk, dir, None, &Diagnostics::default());

        // The cluster names its `.env` from the directory of the first file, which is not known yet.
        let mut kept = disk
            .kept
            .variables
            .iter()
            .filter(|_| !dir.join(".env").exists());
        let kept = kept
            .find(|it| it.name == "COMPOSE_FILE")
            .and_then(|it| it.value.as_deref());
        let listed = variables.get("COMPOSE_FILE").or(kept);
        listed.filter(|list| !list.is_empty()).map(str::to_owned)
    }
}

/// The merged files of a project.
#[derive(Debug)]
pub struct ComposeFiles {
    /// The name of the project.
    pub name: String,
    pub preview: Option<Preview>,
    /// The project directory, which contains the first compose file.
    pub dir: PathBuf,
    /// Whether the project has no compose file of its own.
    pub is_generated: bool,
    /// Translation reads nothing outside the project directory that this does not cover.
    pub consent: Consent,
    pub hosts: Hosts,
    /// Overrides the top-level `x-maelstrom.idle`: a duration or `never`.
    pub idle: Option<String>,
    /// Overrides the top-level `x-maelstrom.failover`: a duration or `off`.
    pub failover: Option<String>,
    /// Overrides the top-level `x-maelstrom.update`: a schedule or `off`.
    pub update: Option<String>,
    disk: Disk,
    /// The files as written.
    documents: Vec<Node>,
    /// The merged files. Translation resolves `include` and `extends`, which may need consent.
    root: Node,
    variables: Variables,
    /// The canonical paths of the env files that the caller named.
    env_files: BTreeSet<PathBuf>,
    profiles: BTreeSet<String>,
    one_off: Option<OneOff>,
}

/// A translated project and its local artifacts.
#[derive(Debug, Default)]
pub struct Project {
    /// The spec, before locally built images are pinned and volume seeds are added.
    pub spec: ProjectSpec,
    /// Images to build, keyed by name.
    pub builds: BTreeMap<String, BuildSpec>,
    /// The archives of the files that are mounted.
    pub blobs: Vec<Blob>,
    /// The local paths that seed volumes, keyed by volume name.
    pub folders: BTreeMap<String, LocalTree>,
    /// Everything that needs consent. Files and builds that lack it are omitted from the project.
    pub permissions: BTreeSet<Permission>,
    pub filter: Filter,
    /// The components that served HTTPS themselves under Docker Compose, and now get plain HTTP.
    pub former_tls_servers: Vec<String>,
    pub new_routes: Vec<NewRoute>,
    /// The sources that are routes, and have no name in the file.
    unnamed_routes: BTreeSet<String>,
    /// The components whose labels make Traefik or Caddy restrict access.
    guarded: Vec<String>,
}

impl Project {
    /// The builds to run, each with the names of the images that it produces.
    pub fn distinct_builds(&self) -> BTreeMap<&BuildSpec, Vec<&str>> {
        let mut distinct = BTreeMap::<_, Vec<_>>::new();
        for (image, build) in &self.builds {
            distinct.entry(build).or_default().push(image.as_str());
        }
        distinct
    }
}

impl ComposeFiles {
    /// Discovers, parses and merges the files. On failure, records an error in `diagnostics` and returns
    /// `None`.
    pub fn open(options: &Options, diagnostics: &Diagnostics) -> Option<Self> {
        let given = options
            .files
            .iter()
            .map(|file| options.working_dir.join(file));
        let mut paths: Vec<_> = given.collect();
        let mut dir = match paths.first().and_then(|first| first.parent()) {
            Some(dir) => dir.to_owned(),
            None => options.working_dir.clone(),
        };

        let mut outer_dir = None;
        if paths.is_empty() && options.generated.is_none() {
            let listed_files = options.listed_files();
            let listed = listed_files.as_deref();
            diagnostics.input("COMPOSE_FILE", listed, None);
            paths = find(&dir, listed, diagnostics)?;
            dir = mounts::normal(paths.first()?.parent()?);

            // Only the caller may select files elsewhere; `.env` and symlinks belong to the project.
            let is_explicit = listed.is_some() && options.environment.contains_key("COMPOSE_FILE");
            if listed.is_some() && dir != options.working_dir {
                outer_dir = Some(options.working_dir.as_path());
            }
            let boundary = listed.map_or(&dir, |_| &options.working_dir);
            if !is_explicit
                && let Some(path) = paths
                    .iter()
                    .chain([&dir])
                    .find(|path| escapes(path, boundary))
            {
                diagnostics.fail(format!(
                    "{} resolves outside the project directory, so it is not loaded automatically; \
                     if you trust this path, specify the Compose files with `-f`",
                    path.display()
                ));
                return None;
            }
        }

        let dir = mounts::normal(&dir);
        let disk = Disk::new(options, &dir);
        diagnostics.hide(&disk.kept);
        let variables = Variables::read(options, &disk, &dir, outer_dir, diagnostics);
        // `maelctl run` has no such flag.
        if options.one_off.is_none() {
            let selection = Selection::new("--file=", &paths, &dir, !options.files.is_empty());
            diagnostics.selections.borrow_mut().push(selection);
        }
        for profile in &options.profiles {
            diagnostics.input(&format!("--profile={profile}"), Some(profile), None);
        }

        let documents = read_documents(options, &paths, &disk, diagnostics)?;
        let root = merge::merge_all(documents.clone())?;

        let in_file = root
            .get("name")
            .map(|name| variables.interpolated(name, diagnostics));
        let mut name = options
            .name
            .as_deref()
            .or_else(|| variables.get("COMPOSE_PROJECT_NAME"))
            .or_else(|| in_file.as_ref()?.text())
            .map_or_else(|| project_name_from_dir(&dir), str::to_owned);
        let preview = options.preview.as_ref().map(|preview| {
            let full = format!("{name}{}{preview}", ProjectSpec::PREVIEW_SEPARATOR);
            Preview {
                project: std::mem::replace(&mut name, full),
                name: preview.replace('_', "-"),
            }
        });
        if let Err(error) = check_name(&name) {
            diagnostics.fail(format!(
                "project name {name:?} {error}; set a different name with `--project-name`"
            ));
        }

        // Without any, the profile with the empty name is active, which `${PROFILE:-}` relies on.
        let listed = variables
            .get("COMPOSE_PROFILES")
            .unwrap_or_default()
            .split(',');
        let profiles = if options.profiles.is_empty() {
            listed.map(|profile| profile.trim().to_owned()).collect()
        } else {
            options.profiles.iter().cloned().collect()
        };

        let variables = variables.with("COMPOSE_PROJECT_NAME", &name);
        (!diagnostics.has_errors()).then_some(Self {
            name,
            preview,
            dir,
            is_generated: options.generated.is_some(),
            consent: Consent::default(),
            hosts: Hosts::default(),
            idle: None,
            failover: None,
            update: None,
            disk,
            documents,
            root,
            variables,
            env_files: options
                .env_files
                .iter()
                .filter_map(|file| options.working_dir.join(file).canonicalize().ok())
                .collect(),
            profiles,
            one_off: options.one_off.clone(),
        })
    }

    /// Returns the component of a service that the files define. Ignores included files if one is
    /// invalid or lacks consent.
    pub fn component(&self, service: &str) -> Option<String> {
        let component = self.component_name(service);
        let loaded = loader::load(self, &Diagnostics::default());
        let root = loaded.as_ref().map_or(&self.root, |(root, _)| root);
        let mut services = root.entries_at("services").iter();
        services
            .any(|(name, _)| self.component_name(name) == component)
            .then_some(component)
    }

    /// The value of a variable of the shell or of the project's env files.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name)
    }

    fn component_name(&self, service: &str) -> String {
        let service = service.to_ascii_lowercase().replace('.', "-");
        format!("{}-{service}", self.name)
    }

    /// The home directory of the deployer, for paths that begin with `~`.
    fn home(&self) -> Option<&str> {
        if self.disk.is_stored {
            return self.disk.recall("home");
        }
        let home = self.variables.get("HOME")?;
        self.disk.remember("home".to_owned(), home);
        Some(home)
    }

    /// Resolves a path of the compose file on this machine.
    fn local_path(&self, path: &str) -> PathBuf {
        let in_home = path
            .strip_prefix("~/")
            .and_then(|rest| Some(Path::new(self.home()?).join(rest)));
        mounts::normal(&self.dir.join(in_home.unwrap_or_else(|| path.into())))
    }
}

/// Parses the files that are merged into the project.
fn read_documents(
    options: &Options,
    paths: &[PathBuf],
    disk: &Disk,
    diagnostics: &Diagnostics,
) -> Option<Vec<Node>> {
    let mut documents = Vec::new();
    let mut keys = Vec::new();
    if let Some(text) = &options.generated {
        documents.extend(Node::parse(
            &text.as_str().into(),
            "<generated>",
            diagnostics,
        )?);
        disk.keep_compose_file(FILE_NAMES[0].to_owned(), text.as_bytes());
        keys.push(FILE_NAMES[0].to_owned());
    }

    for path in paths {
        let name = path
            .strip_prefix(&options.working_dir)
            .unwrap_or(path)
            .to_string_lossy();
        let text = disk.read_compose_file(path);
        let text = text.map_err(|error| diagnostics.fail(format!("cannot read {name}: {error}")));
        documents.extend(Node::parse(&text.ok()?, &name, diagnostics)?);
        keys.push(disk.key(path));
    }
    disk.record.borrow_mut().compose_files = keys;
    Some(documents)
}

/// Finds the compose files in `from` or its ancestors, as Docker Compose does.
fn find(from: &Path, listed: Option<&str>, diagnostics: &Diagnostics) -> Option<Vec<PathBuf>> {
    if let Some(listed) = listed.filter(|listed| !listed.is_empty()) {
        return Some(listed.split(':').map(|file| from.join(file)).collect());
    }

    let mut candidates = from
        .ancestors()
        .flat_map(|dir| FILE_NAMES.map(|name| dir.join(name)));
    let Some(first) = candidates.find(|path| path.is_file()) else {
        diagnostics.fail(format!(
            "no Compose file ({}) found in this directory or its parents; specify one with `-f`",
            FILE_NAMES.join(", ")
        ));
        return None;
    };

    let mut overrides = FILE_NAMES
        .iter()
        .map(|name| name.replace('.', ".override."));
    let second = overrides.find(|name| first.with_file_name(name).is_file());
    if let Some(second) = &second {
        let first = first.file_name().unwrap_or_default().display();
        diagnostics.note_global(format!(
            "merging {second}, as Docker Compose does; use `-f {first}` to ignore the override file"
        ));
    }
    let second = second.map(|name| first.with_file_name(name));
    Some([first].into_iter().chain(second).collect())
}

fn project_name_from_dir(dir: &Path) -> String {
    let name: String = dir
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase()
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || "-_".contains(*c))
        .collect();
    name.trim_start_matches(['-', '_']).to_owned()
}
