//! Translates service mounts. Local paths do not exist on the nodes, so they are uploaded: as a volume
//! if any service can write to them, and otherwise as immutable files.
//!
//! A volume's name depends only on its own path, so other mounts never move its data. Services that mount
//! a directory above it also mount the volume, at the corresponding place.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Bound::{Excluded, Unbounded};
use std::path::{Component as Part, Path, PathBuf};

use maelstrom_base::hash::hash64;
use maelstrom_model::cfg::VALUE_MAX;
use maelstrom_model::component::{NOCOPY, SINGLE_FILE};
use maelstrom_model::units::parse_docker_bytes;
use serde_json::json;

use super::build_context::has_secrets;
use super::service::Service;
use super::tree::Keep;
use super::yaml::Node;
use super::{ComposeFiles, Listing, LocalTree, Project, merge};

/// Distinguishes the volume of a local path from a top-level volume of the same name.
pub const LOCAL_SUFFIX: &str = "__local";

/// Valid mount options in the short syntax.
const MOUNT_OPTIONS: &str =
    "ro rw z Z cached delegated consistent nocopy shared rshared slave rslave private rprivate";

/// One item of `volumes`.
#[derive(Clone)]
struct Mount<'a> {
    node: &'a Node,
    /// A volume name or path; `None` for an anonymous volume.
    source: Option<&'a str>,
    target: String,
    read_only: bool,
    is_path: bool,
}

fn is_mode(word: &str) -> bool {
    MOUNT_OPTIONS.split(' ').any(|mode| mode == word)
}

/// The options of a mount in the short syntax.
pub(super) fn short_options(mount: &Node) -> impl Iterator<Item = &str> {
    let options = mount.text().and_then(|text| text.split(':').nth(2));
    options.unwrap_or_default().split(',')
}

impl<'a> Mount<'a> {
    fn is_nocopy(&self) -> bool {
        self.node.is_on("volume.nocopy") || short_options(self.node).any(|option| option == NOCOPY)
    }

    /// Parses a mount in short or long syntax. Returns `None` for a tmpfs or an invalid mount.
    fn parse(node: &'a Node) -> Option<Self> {
        let (source, target, read_only) = match node
            .text()
            .map(|text| text.split(':').collect::<Vec<_>>())
            .as_deref()
        {
            Some([target]) => (None, *target, false),
            Some([target, "ro" | "rw"]) => (None, *target, false),
            Some([source, target]) => (Some(*source), *target, false),
            Some([source, target, mode]) if !mode.contains('/') => (
                Some(*source),
                *target,
                mode.split(',').any(|option| option == "ro"),
            ),
            Some(_) => return None,
            None if node.get_text("type") == Some("tmpfs") => return None,
            None => (
                node.get_text("source"),
                node.get_text("target")?,
                node.is_on("read_only"),
            ),
        };

        let is_path = node.get_text("type") == Some("bind")
            || source.is_some_and(|source| source.starts_with(['.', '/', '~']));
        let target = normal(Path::new(target)).to_string_lossy().into_owned();
        let lacks_source = source.map_or(is_path, str::is_empty);
        (!lacks_source).then_some(Self {
            node,
            source,
            target,
            read_only,
            is_path,
        })
    }

    /// Replaces a named volume that binds a relative path with that path.
    fn resolve_device(&mut self, volumes: &DeclaredVolumes<'a>) {
        let declared = if self.is_path {
            None
        } else {
            self.source.and_then(|name| volumes.get(name).copied())
        };
        if let Some(declared) = declared
            && let Some(device) = bind_device(declared).filter(|path| !path.starts_with('/'))
        {
            let options = declared.get_text("driver_opts.o").unwrap_or_default();
            self.read_only |= options.split(',').any(|option| option == "ro");
            self.source = Some(device);
            self.is_path = true;
        }
    }

    /// The local path. `None` for volumes and for host paths on the nodes.
    fn local_path(&self, files: &ComposeFiles) -> Option<PathBuf> {
        if !self.is_path {
            return None;
        }
        let source = self.source?;
        let path = normal(&match source.strip_prefix('~') {
            Some(rest) => PathBuf::from(format!("{}{rest}", files.home()?)),
            None => files.dir.join(source),
        });
        let is_beside = path.starts_with(&files.dir) && files.dir.parent().is_some();
        (!source.starts_with('/') || is_beside).then_some(path)
    }
}

/// The path that a top-level volume binds through its driver options.
fn bind_device(volume: &Node) -> Option<&str> {
    let is_bind = volume.get_text("driver_opts.o")?.contains("bind");
    volume
        .get_text("driver_opts.device")
        .filter(|path| is_bind && !path.is_empty())
}

/// Lexically normalizes `.` and `..`, without following symlinks.
pub(super) fn normal(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Part::CurDir => {}
            Part::ParentDir => _ = normal.pop(),
            Part::Prefix(_) | Part::RootDir | Part::Normal(_) => normal.push(part),
        }
    }
    normal
}

fn has_entries(path: &Path) -> bool {
    // An unreadable directory is assumed to hold another user's data.
    fs::read_dir(path).map_or_else(|_| path.is_dir(), |mut entries| entries.next().is_some())
}

/// A service's mounts, each with the name of the service that declares it.
type Mounts<'a> = Vec<(&'a str, Mount<'a>)>;

/// The top-level `volumes`, by key.
type DeclaredVolumes<'a> = BTreeMap<&'a str, &'a Node>;

/// Lists the mounts of a service, including those from `volumes_from`.
fn mounts_of<'a>(
    name: &str,
    services: &'a BTreeMap<&str, Node>,
    seen: &mut BTreeSet<&'a str>,
) -> Mounts<'a> {
    let Some((&name, node)) = services.get_key_value(name) else {
        return Vec::new();
    };
    if !seen.insert(name) {
        return Vec::new();
    }

    let mut mounts = Vec::new();
    for text in node.list("volumes_from").iter().filter_map(Node::text) {
        let (other, mode) = text.split_once(':').unwrap_or((text, ""));
        for (owner, mut mount) in mounts_of(other, services, seen) {
            mount.read_only |= mode == "ro";
            mounts.push((owner, mount));
        }
    }
    let own = node.list("volumes").iter().filter_map(Mount::parse);
    mounts.extend(own.map(|mount| (name, mount)));

    // The last mount for a target wins, so override files can replace mounts.
    let mut targets = BTreeSet::new();
    mounts.reverse();
    mounts.retain(|(_, mount)| targets.insert(mount.target.clone()));
    mounts.reverse();
    mounts
}

/// Translates the mounts, secrets and configs of all services. `top` has the top-level keys.
pub(super) fn translate(
    services: &mut [Service<'_>],
    files: &ComposeFiles,
    top: &Node,
    project: &mut Project,
) {
    let nodes: BTreeMap<_, _> = services
        .iter()
        .map(|service| (service.name, service.node.clone()))
        .collect();
    let mut mounts: Vec<_> = services
        .iter()
        .map(|service| mounts_of(service.name, &nodes, &mut BTreeSet::new()))
        .collect();
    let declared = top.entries_at("volumes").iter();
    let declared: DeclaredVolumes<'_> = declared.map(|(key, it)| (key.as_str(), it)).collect();
    for (_, mount) in mounts.iter_mut().flatten() {
        mount.resolve_device(&declared);
    }

    let local: Vec<_> = mounts
        .iter()
        .flatten()
        .filter_map(|(_, mount)| Some((mount.local_path(files)?, mount)))
        .collect();
    let writable: BTreeSet<_> = local
        .iter()
        .filter(|(_, mount)| !mount.read_only)
        .map(|(path, _)| path.as_path())
        .collect();

    // A path at or below one that any service can write to becomes a volume.
    let mut volumes = BTreeMap::new();
    let taken: BTreeSet<_> = declared
        .iter()
        .map(|(key, volume)| volume_name(&files.name, key, volume))
        .collect();
    for (path, mount) in &local {
        if path.ancestors().any(|ancestor| writable.contains(ancestor)) {
            volumes
                .entry(path.clone())
                .or_insert_with(|| local_volume_name(path, mount, files, &taken));
        }
    }

    let mut translator = MountTranslator {
        files,
        top,
        declared,
        volumes,
        project,
    };
    for (service, mounts) in services.iter_mut().zip(&mounts) {
        let shared = volumes_from(service, &nodes).into_iter();
        let names = shared.map(|name| files.component_name(name));
        translator.project.spec.volumes_from.extend(names);
        translator.read(service, mounts);
    }
}

/// The services whose volumes `service` mounts.
fn volumes_from<'s>(service: &'s Service<'_>, services: &BTreeMap<&str, Node>) -> Vec<&'s str> {
    let mut names = Vec::new();
    for item in service.node.list("volumes_from") {
        let other = item
            .text()
            .and_then(|text| text.split(':').next())
            .unwrap_or_default();
        let has_mounts = |node: &Node| {
            node.get("volumes")
                .or_else(|| node.get("volumes_from"))
                .is_some()
        };
        if services.get(other).is_some_and(has_mounts) {
            names.push(other);
        } else {
            let text = "`volumes_from` must refer to a service in this project that defines `volumes`; mount the same named volume in both services instead";
            service.diagnostics.error(item, text);
        }
    }
    names
}

fn local_volume_name(
    path: &Path,
    mount: &Mount<'_>,
    files: &ComposeFiles,
    taken: &BTreeSet<String>,
) -> String {
    let source = mount.source.unwrap_or_default();
    let relative = path
        .strip_prefix(&files.dir)
        .unwrap_or_else(|_| Path::new(source));
    let key = match files.dir.strip_prefix(path) {
        Ok(below) => format!("_root{}", "_up".repeat(below.iter().count())),
        Err(_) => sanitize(&relative.to_string_lossy()),
    };

    let name = format!("{}_{key}", files.name);
    if taken.contains(&name) {
        name + LOCAL_SUFFIX
    } else {
        name
    }
}

/// Sanitizes a string for use in a volume or setting name.
fn sanitize(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c));
    let name = words
        .filter(|word| !["", ".", ".."].contains(word))
        .collect::<Vec<_>>()
        .join("_");
    if text.is_ascii() {
        name
    } else {
        // Non-ASCII characters are dropped, so append a hash to avoid collisions.
        format!("{name}{:06x}", hash64(text.as_bytes()) >> 40)
    }
}

pub(super) fn is_external(volume: &Node) -> bool {
    volume.is_on("external") || volume.get("external.name").is_some()
}

/// The name in the cluster of the top-level volume that is declared under `key`.
pub(super) fn volume_name(project: &str, key: &str, volume: &Node) -> String {
    match volume
        .get_text("name")
        .or_else(|| volume.get_text("external.name"))
    {
        Some(name) => name.to_owned(),
        None if is_external(volume) => key.to_owned(),
        None => format!("{project}_{key}"),
    }
}

/// Reads the mounts of the services of one project.
struct MountTranslator<'a> {
    files: &'a ComposeFiles,
    /// The top-level keys, after interpolation.
    top: &'a Node,
    declared: DeclaredVolumes<'a>,
    /// The volume of each mounted local path that a service can write to.
    volumes: BTreeMap<PathBuf, String>,
    project: &'a mut Project,
}

impl MountTranslator<'_> {
    fn read(&mut self, service: &mut Service<'_>, mounts: &Mounts<'_>) {
        let node = service.node.clone();
        for item in node
            .list("volumes")
            .iter()
            .filter(|item| Mount::parse(item).is_none())
        {
            if let (Some("tmpfs"), Some(target)) = (item.get_text("type"), item.get_text("target"))
            {
                let size = item
                    .get_text("tmpfs.size")
                    .and_then(parse_docker_bytes)
                    .map(|size| format!("size={size}"));
                let mode = item
                    .get_text("tmpfs.mode")
                    .map(|mode| format!("mode={}", mode.replace('o', "")));
                tmpfs(
                    service,
                    item,
                    target,
                    &size.into_iter().chain(mode).collect::<Vec<_>>().join(","),
                );
            } else {
                service.diagnostics.error(
                    item,
                    "invalid mount: expected SOURCE:TARGET or SOURCE:TARGET:ro, or `source` and `target`",
                );
            }
        }

        for (owner, mount) in mounts {
            let unknown =
                short_options(mount.node).find(|option| !option.is_empty() && !is_mode(option));
            if let Some(unknown) = unknown {
                let access = if mount.read_only {
                    "read-only"
                } else {
                    "writable"
                };
                let text = format!(
                    "unknown mount option {unknown} is ignored, as in Docker Compose; the mount is {access}"
                );
                service.diagnostics.warn(mount.node, text);
            }
            match (mount.source, mount.local_path(self.files)) {
                (None, _) => {
                    let name = format!("{}_{owner}_{}", self.files.name, sanitize(&mount.target));
                    volume(service, mount, &name);
                }
                (Some(source), Some(path)) => self.mount_local_path(service, mount, source, &path),
                (Some(source), None) if mount.is_path => node_path(service, mount, source),
                (Some(source), None) => self.mount_named_volume(service, mount, source),
            }
        }

        for item in node.list("tmpfs") {
            let text = item.text().unwrap_or_default();
            let (target, options) = text.split_once(':').unwrap_or((text, ""));
            tmpfs(service, item, target, options);
        }
        for kind in ["secrets", "configs"] {
            for item in node.list(kind) {
                self.mount_secret_or_config(service, item, kind);
            }
        }

        self.share_nested(service, mounts);
    }

    fn mount_named_volume(&mut self, service: &mut Service<'_>, mount: &Mount<'_>, source: &str) {
        let Some(&declared) = self.declared.get(source) else {
            let text = format!(
                "volume {source} is not defined in the top-level `volumes`; a host path must start with `./` or `/`"
            );
            return service.diagnostics.error(mount.node, text);
        };
        if let Some(device) = bind_device(declared) {
            return node_path(service, mount, device);
        }

        let name = volume_name(&self.files.name, source, declared);
        volume(service, mount, &name);
        if is_external(declared) {
            self.project.spec.external_volumes.insert(name);
        } else {
            service.read_volume_driver(&name, declared);
        }
    }

    /// The volumes of the local paths below `dir`.
    fn nested(&self, dir: &Path) -> Vec<(&PathBuf, &String)> {
        // Paths are ordered by their components, so these directly follow `dir`.
        let later = self.volumes.range::<Path, _>((Excluded(dir), Unbounded));
        later
            .take_while(|(path, _)| path.starts_with(dir))
            .collect()
    }

    /// Adds the volumes that are nested in a service's local mounts, unless another mount covers them.
    fn share_nested(&self, service: &mut Service<'_>, mounts: &Mounts<'_>) {
        let mut targets = Vec::new();
        for (field, key) in [("volumes", "target"), ("cfg", "file")] {
            let items = service.doc[field].as_array().into_iter().flatten();
            targets.extend(items.filter_map(|item| item[key].as_str().map(PathBuf::from)));
        }

        for (_, outer) in mounts {
            let Some(dir) = outer.local_path(self.files) else {
                continue;
            };
            let root = Path::new(&outer.target);
            for (path, name) in self.nested(&dir) {
                let target = root.join(path.strip_prefix(&dir).unwrap_or(path));

                if !service
                    .diagnostics
                    .charge(target.as_os_str().len() + name.len())
                {
                    return;
                }

                // Another mount of the service already covers this place.
                if targets
                    .iter()
                    .any(|other| target.starts_with(other) && !root.starts_with(other))
                {
                    continue;
                }

                let target = target.to_string_lossy().into_owned();
                if !outer.read_only {
                    let text = format!(
                        "{target} is a separate mount (volume {name}), so renames and hard links across this mount point will fail"
                    );
                    service.diagnostics.warn(outer.node, text);
                }
                local_volume(
                    service,
                    &Mount {
                        target,
                        ..outer.clone()
                    },
                    name,
                    path,
                );
            }
        }
    }

    /// Translates a mount of a local path.
    fn mount_local_path(
        &mut self,
        service: &mut Service<'_>,
        mount: &Mount<'_>,
        source: &str,
        path: &Path,
    ) {
        let diagnostics = service.diagnostics;
        let node = mount.node;
        if self.files.disk.is_stored {
            return self.mount_stored_path(service, mount, path);
        }

        if !path.exists() && self.files.disk.keeps(path) {
            let text = "the cluster keeps its values, but not the file; restore it, or mount it as a secret";
            return diagnostics.error(
                node,
                format!("bind mount source {source} does not exist: {text}"),
            );
        }

        let nested = self.nested(path).into_iter();
        let mut filter = self.project.filter.clone();
        filter.only_sources = filter.is_preview && self.volumes.contains_key(path);
        if filter.is_preview && filter.is_secret(path) {
            diagnostics.warn(
                node,
                format!("the contents of {source} are omitted from the preview environment because they may include secrets"),
            );
        } else if filter.only_sources {
            diagnostics.note(
                node,
                format!(
                    "Git-ignored files in the writable mount {source} are omitted from the preview environment"
                ),
            );
        }

        let tree = LocalTree {
            filter,
            project_dir: self.files.dir.clone(),
            path: path.to_owned(),
            mount_points: nested
                .map(|(path, _)| (path.clone(), path.is_file()))
                .collect(),
        };

        let name = self.volumes.get(path).cloned();
        if tree.is_excluded() {
            diagnostics.warn(
                node,
                format!("{source} is listed in .maelignore, so its content is not uploaded"),
            );
        } else if !path.exists() && (name.is_none() || path.extension().is_some()) {
            diagnostics.warn(
                node,
                format!("bind mount source {source} does not exist; mounting an empty directory, as Docker does"),
            );
        }

        let may_read =
            !(path.is_file() || has_entries(path)) || service.may_read(path, &self.files.dir);
        let Some(name) = name else {
            if may_read {
                self.upload_files(service, node, &tree, &mount.target, Keep::Privacy);
            }
            return;
        };

        if self
            .project
            .folders
            .get(&name)
            .is_some_and(|first| first.path != path)
        {
            let text = "which is already used for another directory; rename one of the directories, or use a named volume";
            return diagnostics.error(
                node,
                format!("volume name conflict: {source} maps to volume {name}, {text}"),
            );
        }

        let advice = if !mount.read_only && (path.is_file() || has_entries(path)) {
            "; if the service does not write to it, add `:ro`"
        } else {
            ""
        };
        diagnostics.note(
            node,
            format!("bind mount {source} is converted to volume {name}{advice}"),
        );
        local_volume(service, mount, &name, path);

        if may_read {
            // The upload reports unreadable files.
            if let Ok(listing) = tree.list() {
                self.check_secrets(service, node, path, &listing);
            }
            self.project.folders.insert(name, tree);
        }
    }

    /// Mounts what the release in place has uploaded from a local path. The caller adds the seeds.
    fn mount_stored_path(&mut self, service: &mut Service<'_>, mount: &Mount<'_>, path: &Path) {
        let tree = self.whole_tree(path);
        match self.volumes.get(path) {
            Some(name) => {
                local_volume(service, mount, name, path);
                self.project.folders.insert(name.clone(), tree);
            }
            None => self.upload_files(service, mount.node, &tree, &mount.target, Keep::Privacy),
        }
    }

    fn whole_tree(&self, path: &Path) -> LocalTree {
        LocalTree {
            project_dir: self.files.dir.clone(),
            path: path.to_owned(),
            mount_points: BTreeMap::new(),
            filter: self.project.filter.clone(),
        }
    }

    fn upload_files(
        &mut self,
        service: &mut Service<'_>,
        node: &Node,
        tree: &LocalTree,
        target: &str,
        keep: Keep,
    ) {
        let disk = &self.files.disk;
        let path = disk.key(&tree.path);
        let key = format!("files:{}:{target}:{path}", service.name);
        let mount = |digest: &str| json!({"type": "files", "source": digest, "target": target});
        if disk.is_stored {
            return match disk.recall(&key) {
                Some(digest) => service.push("volumes", node, mount(digest)),
                None => service.diagnostics.error(node, not_uploaded(&path)),
            };
        }

        match tree
            .list()
            .and_then(|listing| Ok((listing.files_archive(keep)?, listing)))
        {
            Ok((blob, listing)) => {
                disk.remember(key, blob.digest);
                service.push("volumes", node, mount(&blob.digest.to_string()));
                self.project.blobs.push(blob);
                self.check_secrets(service, node, &tree.path, &listing);
            }
            Err(error) => service.diagnostics.error(
                node,
                format!("cannot read {}: {error}", tree.path.display()),
            ),
        }
    }

    /// Refuses to upload one of the project's env files or secret files as part of the directory `dir`.
    fn check_secrets(&self, service: &mut Service<'_>, node: &Node, dir: &Path, listing: &Listing) {
        let canonical = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
        let uploaded = listing.files();
        for secret in &self.project.filter.secrets {
            let Ok(file) = secret.strip_prefix(&canonical).map(|it| dir.join(it)) else {
                continue;
            };
            // A mount of the file itself asks for it.
            if file != dir
                && uploaded.contains(file.as_path())
                && file.metadata().is_ok_and(|it| it.len() > 0)
                && has_secrets(&file, self.files, self.top)
            {
                let shown = file
                    .strip_prefix(&self.files.dir)
                    .unwrap_or(&file)
                    .display();
                let text = format!(
                    "this mount would upload {shown}, and store its secrets unencrypted; add that path to .maelignore"
                );
                service.refuse_plain_secret(node, shown.to_string(), &text);
            }
        }
    }

    /// Translates one item of `secrets` or `configs`.
    fn mount_secret_or_config(&mut self, service: &mut Service<'_>, item: &Node, kind: &str) {
        let source = item.key_or_text("source");
        let Some(declared) = self.top.get(kind).and_then(|all| all.child(source)) else {
            return service.diagnostics.error(
                item,
                format!("{source} is not defined in the top-level `{kind}`"),
            );
        };

        let target = merge::target(kind, item).to_string_lossy().into_owned();
        let file = declared
            .get_text("file")
            .map(|file| self.files.local_path(file));

        let disk = &self.files.disk;
        let mut access = None;
        let variable = declared.get_text("environment");
        let value = match (file.clone(), variable, declared.get_text("content")) {
            (Some(path), ..) if !service.may_read(&path, &self.files.dir) => return,
            (Some(path), ..) if kind == "configs" && (disk.is_stored || path.exists()) => {
                let tree = self.whole_tree(&path);
                // Like a secret, a config is meant for the service, whichever user it runs as.
                return self.upload_files(service, declared, &tree, &target, Keep::Executable);
            }
            (Some(path), ..) if kind == "configs" => Err(format!("{} not found", path.display())),
            (Some(path), ..) => match disk.read_secret_file(source, &path) {
                Ok((bytes, found)) => {
                    access = Some(found);
                    Ok(bytes)
                }
                Err(_) if disk.is_stored => {
                    Err("a service uses it, so it cannot be removed".to_owned())
                }
                Err(error) => Err(format!("cannot read {}: {error}", path.display())),
            },
            (_, Some(name), _) => self.variable_value(service, declared, name),
            (_, _, Some(text)) => {
                if !service.diagnostics.charge(text.len()) {
                    return;
                }
                Ok(text.into())
            }
            // An `external` secret or config refers to an existing setting created with
            // `maelctl cfg put`.
            _ if is_external(declared) => {
                let name = declared.get_text("name");
                let name = name
                    .or_else(|| declared.get_text("external.name"))
                    .unwrap_or(source);
                return service.mount_setting(item, name, &target, None, self.files);
            }
            _ => Err(format!(
                "the top-level definition of {source} must set `file` or `environment`"
            )),
        };

        match value {
            Ok(value) if value.len() > VALUE_MAX => {
                service.diagnostics.error(
                    declared,
                    format!("{source} exceeds the size limit of {VALUE_MAX} bytes; mount the file with `volumes` instead"),
                );
            }
            Ok(value) if !service.diagnostics.charge(value.len()) => {}
            Ok(value) => {
                let name = format!("{kind}.{}", sanitize(source));
                let local = file
                    .as_deref()
                    .filter(|path| !disk.is_stored && path.exists());
                service.mount_setting(
                    item,
                    &name,
                    &target,
                    access.map(|it| (it, local)),
                    self.files,
                );
                service.secrets.insert(name, Some(value));
            }
            Err(problem) => service.diagnostics.error(declared, problem),
        }
    }

    /// The content of a secret or config that is `declared` to come from the variable `name`.
    fn variable_value(
        &self,
        service: &Service<'_>,
        declared: &Node,
        name: &str,
    ) -> Result<Vec<u8>, String> {
        let value = self.files.variables.get_at(declared, name);
        service
            .diagnostics
            .input(name, value, Some(&declared.location));

        let place = if self.files.preview.is_some() {
            "the file passed to `--env-file`"
        } else {
            ".env or in the shell"
        };
        value
            .map(Vec::from)
            .ok_or_else(|| format!("variable {name} has no value; set it in {place}"))
    }
}

pub(super) fn not_uploaded(path: &str) -> String {
    format!("the release in place has not uploaded {path}; deploy from the project's directory")
}

fn volume(service: &mut Service<'_>, mount: &Mount<'_>, name: &str) {
    push_volume(service, mount, name, mount.is_nocopy().then_some(NOCOPY));
}

/// Mounts the volume of a local path. Like a bind mount, it hides what the image has at the target.
fn local_volume(service: &mut Service<'_>, mount: &Mount<'_>, name: &str, path: &Path) {
    let is_file = !service.disk.is_stored && path.is_file();
    push_volume(
        service,
        mount,
        name,
        Some(if is_file { SINGLE_FILE } else { NOCOPY }),
    );
}

fn push_volume(service: &mut Service<'_>, mount: &Mount<'_>, name: &str, option: Option<&str>) {
    let mut doc = json!({"type": "volume", "source": name, "target": mount.target, "read_only": mount.read_only});
    if let Some(option) = option {
        doc["options"] = option.into();
    }
    service.push("volumes", mount.node, doc);
}

fn tmpfs(service: &mut Service<'_>, node: &Node, target: &str, options: &str) {
    service.push(
        "volumes",
        node,
        json!({"type": "tmpfs", "target": target, "options": options}),
    );
}

/// Bind-mounts a host path of the node that runs the instance.
fn node_path(service: &mut Service<'_>, mount: &Mount<'_>, source: &str) {
    let Mount {
        node,
        target,
        read_only,
        ..
    } = mount;
    let source = normal(Path::new(source));
    let options = service.read_bind_options(node, &source);
    let bind = json!({"type": "bind", "source": source, "target": target, "read_only": read_only, "options": options});
    service.push("volumes", node, bind);
}
