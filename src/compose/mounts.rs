//! Translates service mounts. Local paths do not exist on the nodes, so each bind mount is
//! classified as files uploaded with each release, data that becomes a volume, source code already
//! in the image, or a host path on the node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component as Part, Path, PathBuf};

use serde_json::json;

use super::diagnostics::Diagnostics;
use super::service::{Service, bytes};
use super::yaml::{Node, read_text};
use super::{Blob, ComposeFiles, Project};
use crate::base::hash::hash64;
use crate::model::cfg::VALUE_MAX;

/// Name prefixes that indicate a data directory, even inside a build context.
const DATA_WORDS: &str = "data db upload media storage log files backup volume state cache pg postgres mysql maria \
                          redis mongo";

/// Valid mount options in the short syntax.
const MOUNT_OPTIONS: &str =
    "ro rw z Z cached delegated consistent nocopy shared rshared slave rslave private rprivate";

/// Maximum number of files in a mounted directory to scan for service names.
const SCANNED_FILES_MAX: usize = 200;

/// One item of `volumes`.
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

impl<'a> Mount<'a> {
    /// Whether the source or target name suggests a data directory.
    fn is_named_data(&self) -> bool {
        let text = format!("{} {}", self.source.unwrap_or_default(), self.target).to_lowercase();
        let is_data = |word: &str| {
            word.ends_with("data") || DATA_WORDS.split(' ').any(|one| word.starts_with(one))
        };
        self.target.starts_with("/var/lib/")
            || text.split(|c: char| !c.is_alphanumeric()).any(is_data)
    }

    /// Parses a mount in short or long syntax. Returns `None` for a tmpfs or an invalid mount.
    fn parse(node: &'a Node) -> Option<Self> {
        let (source, target, read_only) = match node
            .text()
            .map(|text| Vec::from_iter(text.split(':')))
            .as_deref()
        {
            Some([target]) => (None, *target, false),
            Some([target, "ro" | "rw"]) => (None, *target, false),
            Some([source, target]) => (Some(*source), *target, false),
            Some([source, target, mode]) if mode.split(',').all(is_mode) => (
                Some(*source),
                *target,
                mode.split(',').any(|one| one == "ro"),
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
            || source.is_some_and(|one| one.starts_with(['.', '/', '~']));
        let target = normal(Path::new(target)).to_string_lossy().into_owned();
        (source != Some("")).then_some(Self {
            node,
            source,
            target,
            read_only,
            is_path,
        })
    }

    /// The local path. `None` for volumes and for host paths on the nodes.
    fn local_path(&self, files: &ComposeFiles) -> Option<PathBuf> {
        let source = self.source.filter(|_| self.is_path)?;
        let path = normal(&match source.strip_prefix('~') {
            Some(rest) => PathBuf::from(format!("{}{rest}", files.variables.get("HOME")?)),
            None => files.dir.join(source),
        });
        let is_beside = path.starts_with(&files.dir) && files.dir.parent().is_some();
        (!source.starts_with('/') || is_beside).then_some(path)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MountContent {
    Files,
    Data,
    Sources,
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

/// The build context of a service's image, even if another service builds it.
fn build_context(service: &Service<'_>, files: &ComposeFiles) -> Option<PathBuf> {
    let all = files
        .root
        .get("services")
        .map(Node::entries)
        .unwrap_or_default();
    let builds_it = |(name, other): &(String, Node)| {
        // Interpolates only two keys, because this runs for every pair of mount and service.
        let interpolated = |node| files.variables.interpolated(node, &Diagnostics::default());
        let build = other.get("build")?;
        let image = other.get("image").map(interpolated);
        let image = image
            .as_ref()
            .and_then(Node::text)
            .filter(|image| !image.is_empty());
        let fallback = format!("{}-{name}", files.name);
        (service.node.get_text("image") == image.or(Some(&fallback))).then(|| interpolated(build))
    };
    let build = service.node.get("build").cloned();
    let build = build.or_else(|| all.iter().find_map(builds_it))?;
    let context = build.text().or_else(|| build.get_text("context"));
    Some(normal(&files.dir.join(context.unwrap_or(".")))).filter(|context| context.is_dir())
}

/// Classifies a local path mounted by a service.
fn content(
    service: &Service<'_>,
    mount: &Mount<'_>,
    path: &Path,
    files: &ComposeFiles,
) -> MountContent {
    let (context, target) = (build_context(service, files), &mount.target);
    let is_config =
        target.ends_with(".d") || target.contains("initdb") || target.contains("/conf.d/");
    if path.is_file() {
        MountContent::Files
    } else if context
        .as_ref()
        .is_some_and(|context| context.starts_with(path))
    {
        MountContent::Sources
    } else if has_entries(path) && (mount.read_only || is_config || files.dir.starts_with(path)) {
        MountContent::Files
    } else if context.is_some_and(|context| path.starts_with(context))
        && has_entries(path)
        && !mount.is_named_data()
    {
        MountContent::Sources
    } else {
        MountContent::Data
    }
}

/// Returns the local directories in which at least one service stores data. Each becomes a volume,
/// also for services that mount it read-only.
pub(super) fn data_dirs(services: &[Service<'_>], files: &ComposeFiles) -> BTreeSet<PathBuf> {
    let of = |service: &Service<'_>| {
        let mounts = service.node.list("volumes").iter().filter_map(Mount::parse);
        let paths = mounts.filter_map(|mount| Some((mount.local_path(files)?, mount)));
        let data = paths
            .filter(|(path, mount)| content(service, mount, path, files) == MountContent::Data);
        Vec::from_iter(data.map(|(path, _)| path))
    };
    services.iter().flat_map(of).collect()
}

/// Sanitizes a string for use in a volume or setting name.
fn plain(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c));
    let plain = Vec::from_iter(words.filter(|word| !["", ".", ".."].contains(word))).join("_");
    if text.is_ascii() {
        plain
    } else {
        // Non-ASCII characters are dropped, so append a hash to avoid collisions.
        format!("{plain}{:06x}", hash64(text.as_bytes()) >> 40)
    }
}

fn is_external(volume: &Node) -> bool {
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
pub(super) struct MountTranslator<'a> {
    pub(super) files: &'a ComposeFiles,
    /// The top-level keys, after interpolation.
    pub(super) top: &'a Node,
    pub(super) data_dirs: BTreeSet<PathBuf>,
    /// The source directory of each volume generated so far.
    pub(super) folders: BTreeMap<String, PathBuf>,
    pub(super) project: &'a mut Project,
}

impl MountTranslator<'_> {
    pub(super) fn read(&mut self, service: &mut Service<'_>) {
        let node = service.node.clone();
        let mut mounts: Vec<Mount<'_>> = Vec::new();
        for item in node.list("volumes") {
            if let Some(mount) = Mount::parse(item) {
                // The last mount for a target wins, so override files can replace mounts.
                mounts.retain(|other| other.target != mount.target);
                mounts.push(mount);
            } else if let (Some("tmpfs"), Some(target)) =
                (item.get_text("type"), item.get_text("target"))
            {
                let size = item
                    .get_text("tmpfs.size")
                    .and_then(bytes)
                    .map(|size| format!("size={size}"));
                let mode = item
                    .get_text("tmpfs.mode")
                    .map(|mode| format!("mode={}", mode.replace('o', "")));
                tmpfs(
                    service,
                    item,
                    target,
                    &Vec::from_iter(size.into_iter().chain(mode)).join(","),
                );
            } else {
                service.diagnostics.error(
                    item,
                    "this is not a mount; write SOURCE:TARGET or SOURCE:TARGET:ro",
                );
            }
        }
        let mut omitted = Vec::new();
        mounts.sort_by_key(|mount| mount.source.is_none());
        for mount in &mounts {
            match (mount.source, mount.local_path(self.files)) {
                // Skip an anonymous volume nested in an omitted source code mount. It only kept
                // that mount from hiding files in the image.
                (None, _)
                    if omitted
                        .iter()
                        .any(|outer| Path::new(&mount.target).starts_with(outer)) => {}
                (None, _) => {
                    let name = format!(
                        "{}_{}_{}",
                        self.files.name,
                        service.name,
                        plain(&mount.target)
                    );
                    volume(service, mount, &name);
                }
                (Some(source), Some(path)) => {
                    if self.local(service, mount, source, &path) == MountContent::Sources {
                        omitted.push(mount.target.clone());
                    }
                }
                (Some(source), None) if mount.is_path => node_path(service, mount, source),
                (Some(source), None) => self.named(service, mount, source),
            }
        }
        for item in node.list("tmpfs") {
            let text = item.text().unwrap_or_default();
            let (target, options) = text.split_once(':').unwrap_or((text, ""));
            tmpfs(service, item, target, options);
        }
        for kind in ["secrets", "configs"] {
            node.list(kind)
                .iter()
                .for_each(|item| self.file(service, item, kind));
        }
    }

    fn named(&mut self, service: &mut Service<'_>, mount: &Mount<'_>, source: &str) {
        let Some(declared) = self.top.get("volumes").and_then(|all| all.child(source)) else {
            let text = format!(
                "volume {source} is not listed under `volumes` at the top; a path begins with ./ or /"
            );
            return service.diagnostics.error(mount.node, text);
        };
        let is_bind = declared
            .get_text("driver_opts.o")
            .is_some_and(|options| options.contains("bind"));
        match declared.get_text("driver_opts.device") {
            Some(device) if is_bind && device.starts_with('/') => node_path(service, mount, device),
            Some(device) if is_bind => {
                let text = format!(
                    "the device of volume {source} is a relative path; mount it directly, as ./{}:{}",
                    device.trim_start_matches("./"),
                    mount.target
                );
                service.diagnostics.error(mount.node, text);
            }
            _ => {
                let name = volume_name(&self.files.name, source, declared);
                volume(service, mount, &name);
                if is_external(declared) {
                    self.project.spec.external_volumes.insert(name);
                } else {
                    service.read_volume_driver(&name, declared);
                }
            }
        }
    }

    /// Translates a mount of a local path and returns its classification.
    fn local(
        &mut self,
        service: &mut Service<'_>,
        mount: &Mount<'_>,
        source: &str,
        path: &Path,
    ) -> MountContent {
        let (diagnostics, node) = (service.diagnostics, mount.node);
        let content = match content(service, mount, path, self.files) {
            MountContent::Files if self.data_dirs.contains(path) => MountContent::Data,
            content @ (MountContent::Files | MountContent::Data | MountContent::Sources) => content,
        };
        match content {
            MountContent::Sources => {
                let text = format!("{source} is source code, which the image has, and is left out");
                if build_context(service, self.files)
                    .is_some_and(|context| context.starts_with(path))
                {
                    diagnostics.note(node, text)
                } else {
                    diagnostics.warn(
                        node,
                        format!("{text}; if the program writes data there, use a named volume"),
                    )
                }
            }
            MountContent::Files => {
                if !mount.read_only {
                    let text = "is sent with each release, and is read-only; what the program changes needs a volume";
                    diagnostics.note(node, format!("{source} {text}"));
                }
                if path.join(".env").exists() {
                    diagnostics.warn(
                        node,
                        format!("{source} has a file .env, which is sent along and not encrypted"),
                    );
                }
                self.send(service, node, path, &mount.target);
            }
            MountContent::Data => {
                let relative = path
                    .strip_prefix(&self.files.dir)
                    .unwrap_or_else(|_| Path::new(source));
                let name = format!("{}_{}", self.files.name, plain(&relative.to_string_lossy()));
                let is_file = Path::new(&mount.target)
                    .extension()
                    .is_some_and(|ending| ending != "d");
                let first = self
                    .folders
                    .entry(name.clone())
                    .or_insert_with(|| path.to_owned());
                let declared = self
                    .top
                    .get("volumes")
                    .and_then(|all| all.child(&name[self.files.name.len() + 1..]));
                if first != path || declared.is_some() {
                    let text = "which another folder or volume of this file is too; rename one, or use a named volume";
                    diagnostics.error(node, format!("{source} would be the volume {name}, {text}"));
                } else if has_entries(path) {
                    if service.may_read(path, &self.files.dir) {
                        self.project.folders.insert(name.clone(), path.to_owned());
                    }
                    let text =
                        format!("{source} becomes the volume {name}, which is filled from it once");
                    let advice =
                        "later changes here are not sent; if it is configuration or code, add :ro";
                    if mount.is_named_data() {
                        diagnostics.note(node, text)
                    } else {
                        diagnostics.warn(node, format!("{text}; {advice}"))
                    }
                } else if !path.exists() && is_file && path.extension().is_some() {
                    diagnostics.error(node, format!("there is no file {source}"));
                } else {
                    diagnostics.note(node, format!("{source} becomes the volume {name}"));
                }
                volume(service, mount, &name);
            }
        }
        content
    }

    fn send(&mut self, service: &mut Service<'_>, node: &Node, path: &Path, target: &str) {
        if !service.may_read(path, &self.files.dir) {
            return;
        }
        match Blob::of_files(path) {
            Ok(blob) => {
                service.push(
                    "volumes",
                    node,
                    json!({"type": "files", "source": blob.digest, "target": target}),
                );
                self.project.blobs.push(blob);
            }
            Err(error) => service
                .diagnostics
                .error(node, format!("cannot read {}: {error}", path.display())),
        }
        let mut open = vec![path.to_owned()];
        for _ in 0..SCANNED_FILES_MAX {
            let Some(path) = open.pop() else { break };
            let mut inner = Vec::from_iter(
                fs::read_dir(&path)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|one| one.path())
                    // The archive does not follow symlinks either.
                    .filter(|path| !path.is_symlink()),
            );
            inner.sort();
            open.extend(inner);
            service
                .texts
                .extend(path.is_file().then(|| read_text(&path).ok()).flatten());
        }
    }

    /// Translates one item of `secrets` or `configs`.
    fn file(&mut self, service: &mut Service<'_>, item: &Node, kind: &str) {
        let source = item
            .get("source")
            .unwrap_or(item)
            .text()
            .unwrap_or_default();
        let Some(declared) = self.top.get(kind).and_then(|all| all.child(source)) else {
            return service.diagnostics.error(
                item,
                format!("{source} is not listed under `{kind}` at the top"),
            );
        };
        let directory = Path::new(if kind == "secrets" {
            "/run/secrets"
        } else {
            "/"
        });
        let target = directory
            .join(item.get_text("target").unwrap_or(source))
            .to_string_lossy()
            .into_owned();
        let file = declared
            .get_text("file")
            .map(|file| self.files.local_path(file));
        let variable = declared.get_text("environment");
        let value = match (file, variable, declared.get("content").and_then(Node::text)) {
            (Some(path), ..) if kind == "configs" => {
                return self.send(service, declared, &path, &target);
            }
            (Some(path), ..) if !service.may_read(&path, &self.files.dir) => return,
            (Some(path), ..) => read_secret(&path)
                .map_err(|error| format!("cannot read {}: {error}", path.display())),
            (_, Some(name), _) => {
                let value = self.files.variables.get(name);
                service
                    .diagnostics
                    .input(name, value, Some(&declared.location));
                value.map(Vec::from).ok_or_else(|| {
                    format!("variable {name} has no value; set it in .env or in the shell")
                })
            }
            (_, _, Some(text)) => {
                if !service.diagnostics.charge(text.len()) {
                    return;
                }
                service.texts.push(text.to_owned());
                Ok(text.into())
            }
            // An `external` secret or config refers to an existing setting created with
            // `maelctl cfg put`.
            _ if declared.get("external").is_some() => {
                let name = declared.get_text("name").unwrap_or(source);
                return service.push("cfg", item, json!({"name": name, "file": target}));
            }
            _ => Err(format!("{source} has neither file nor environment")),
        };
        match value {
            Ok(value) if value.len() > VALUE_MAX => {
                service.diagnostics.error(
                    declared,
                    format!("{source} has more than {VALUE_MAX} bytes; mount it under volumes"),
                );
            }
            Ok(value) if !service.diagnostics.charge(value.len()) => {}
            Ok(value) => {
                let name = format!("{kind}.{}", plain(source));
                service.push("cfg", item, json!({"name": name, "file": target}));
                service.secrets.insert(name, Some(value));
            }
            Err(problem) => service.diagnostics.error(declared, problem),
        }
    }
}

/// Reads up to one byte past the secret size limit, so the caller can detect oversized files.
fn read_secret(path: &Path) -> std::io::Result<Vec<u8>> {
    let (mut bytes, file) = (Vec::new(), fs::File::open(path)?);
    std::io::Read::read_to_end(
        &mut std::io::Read::take(file, VALUE_MAX as u64 + 1),
        &mut bytes,
    )?;
    Ok(bytes)
}

fn volume(service: &mut Service<'_>, mount: &Mount<'_>, name: &str) {
    let Mount {
        target, read_only, ..
    } = mount;
    service.push(
        "volumes",
        mount.node,
        json!({"type": "volume", "source": name, "target": target, "read_only": read_only}),
    );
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
