//! Builds a project's images with the Docker on the `maelctl` host, and saves them as blobs.
//!
//! Runs the `docker` CLI, so that the user's contexts, builders and logins apply.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use maelstrom_model::blob::{Digest, MANIFEST_MAX, Manifest};
use maelstrom_model::image::ImageRef;
use serde::{Deserialize, Serialize};

use super::Blob;

/// Name suffixes of the environment variables that a compose file may set for `docker`. An
/// allowlist, because many variables enable code execution in `docker` or its helpers: `PATH`,
/// `LD_PRELOAD`, `DOCKER_CONFIG`, and some that look like secrets, such as `GIT_ASKPASS`.
const CREDENTIAL_SUFFIXES: [&str; 13] = [
    "_APIKEY",
    "_AUTH",
    "_DATABASE_URL",
    "_DSN",
    "_KEY",
    "_KEY_BASE",
    "_PASS",
    "_PASSPHRASE",
    "_PASSWORD",
    "_PW",
    "_SALT",
    "_SECRET",
    "_TOKEN",
];

/// An error from building or saving an image.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("cannot run docker on this machine: {0}")]
    Spawn(io::Error),
    #[error("`docker {command}` failed\n{output}")]
    Failed { command: String, output: String },
    #[error("cannot save the image to {dir}: {0}", dir = std::env::temp_dir().display())]
    Archive(io::Error),
}

/// Build parameters of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildSpec {
    /// The arguments of `docker build`, without the name of the image.
    pub(super) arguments: Vec<String>,
    /// The values of `--build-arg`, which other users must not see on a command line.
    variables: BTreeMap<String, String>,
    pub(super) platform: Option<String>,
    /// The content of an inline Dockerfile.
    pub(super) dockerfile: Option<String>,
}

impl BuildSpec {
    /// Passes a value in the environment of `docker`, and returns the variable's generated name.
    pub(super) fn add_variable(&mut self, value: &str) -> String {
        let name = format!("MAEL_BUILD_SECRET_{}", self.variables.len());
        self.variables.insert(name.clone(), value.to_owned());
        name
    }

    /// Passes a build argument in the environment of `docker`, where other users cannot read it.
    /// Returns false, and adds nothing, if the variable could change what `docker` runs.
    pub(super) fn try_add_secret(&mut self, name: &str, value: &str) -> bool {
        let words = format!("_{}", name.to_ascii_uppercase());
        let is_credential = CREDENTIAL_SUFFIXES.iter().any(|end| words.ends_with(end));
        let is_inherited = std::env::var_os(name).is_some_and(|own| own == value);
        if !is_credential && !is_inherited {
            return false;
        }

        self.arguments.push(format!("--build-arg={name}"));
        self.variables.insert(name.to_owned(), value.to_owned());
        true
    }
}

/// An image on this machine.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LocalImage {
    id: String,
    /// CPU architecture, such as `amd64`.
    #[serde(default)]
    pub architecture: String,
    repo_digests: Option<Vec<String>>,
    /// Only the containerd store has one.
    descriptor: Option<Descriptor>,
    /// The platform to save, if the image has several.
    #[serde(skip)]
    platform: Option<String>,
}

/// An OCI content descriptor.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    annotations: BTreeMap<String, String>,
}

/// What `docker save` has shown of an image. It is cached, to avoid another save while the cluster has the
/// blobs.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedImage {
    pub manifest: Digest,
    pub sizes: BTreeMap<Digest, u64>,
    /// The repositories that the containerd store has pulled it from or pushed it to, without their host.
    repositories: Vec<String>,
}

impl LocalImage {
    /// Whether the registry of the name `reference` has had this image.
    pub fn is_from_registry(&self, reference: &str, saved: &SavedImage) -> bool {
        let path = |name: &str| Some(ImageRef::parse(name).ok()?.listed().name);
        // The containerd store makes up a digest from the ID, even for a build.
        let digests = self.repo_digests.iter().flatten();
        let digests = digests.filter(|it| !it.ends_with(&self.id));
        digests
            .chain(&saved.repositories)
            .any(|it| path(it) == path(reference))
    }
}

#[derive(Debug, Clone, Default)]
pub struct Docker {
    /// The image metadata cache directory.
    pub cache: Option<PathBuf>,
    /// Whether builds show their progress on standard error.
    pub is_verbose: bool,
}

/// One image in the `manifest.json` of `docker save`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedManifestEntry {
    config: String,
    layers: Vec<String>,
}

fn run(arguments: &[&str], change: impl FnOnce(&mut Command)) -> Result<Vec<u8>, DockerError> {
    let mut command = Command::new("docker");
    command.args(arguments).stdin(Stdio::null());
    command.env_remove("MAEL_TOKEN");
    change(&mut command);

    let output = command.output().map_err(DockerError::Spawn)?;
    if output.status.success() {
        Ok(output.stdout)
    } else {
        // The legacy builder prints the output of a failed step on stdout, and BuildKit on stderr.
        let text = [output.stdout, output.stderr].concat();
        Err(DockerError::Failed {
            command: arguments[0].to_owned(),
            output: String::from_utf8_lossy(&text).trim().to_owned(),
        })
    }
}

impl Docker {
    /// Inspects a local image, for the CPU architecture `processor` if it has several. Returns `None` if the
    /// image is missing or Docker is unavailable.
    pub fn inspect(&self, image: &str, processor: Option<&str>) -> Option<LocalImage> {
        let inspect = |flags: &[&str]| {
            let output = run(
                &[&["image", "inspect"], flags, &["--", image]].concat(),
                |_| {},
            );
            serde_json::from_slice::<Vec<LocalImage>>(&output.ok()?)
                .ok()?
                .pop()
        };
        let mut found = inspect(&[])?;

        let kind = found.descriptor.as_ref().map_or("", |it| &it.media_type);
        if (kind.contains("index") || kind.contains("list"))
            && let Some(platform) = processor.map(|it| format!("linux/{it}"))
            && let Some(variant) = inspect(&["--platform", &platform])
            && Some(&*variant.architecture) == processor
        {
            found.architecture = variant.architecture;
            found.platform = Some(platform);
        }
        Some(found)
    }

    /// Builds an image with all of these `names`, for the CPU architecture `processor` unless the
    /// compose file sets a platform.
    ///
    /// # Errors
    /// The build failed.
    pub fn build(
        &self,
        names: &[&str],
        build: &BuildSpec,
        processor: Option<&str>,
    ) -> Result<(), DockerError> {
        let native = run(&["version", "--format", "{{.Server.Arch}}"], |_| {})?;
        let foreign = processor.filter(|wanted| native.trim_ascii() != wanted.as_bytes());
        let platform = build
            .platform
            .clone()
            .or_else(|| foreign.map(|foreign| format!("linux/{foreign}")));

        let dockerfile = build
            .dockerfile
            .as_ref()
            .map(|text| {
                let file = tempfile::tempfile()?;
                file.write_all_at(text.as_bytes(), 0).map(|()| file)
            })
            .transpose()
            .map_err(DockerError::Spawn)?;

        // Some builders keep their result to themselves, and the legacy builder has no such flag.
        let help = run(&["build", "--help"], |_| {})?;
        let loads = String::from_utf8_lossy(&help).contains("--load");

        let built = run(&["build"], |command| {
            command.args(loads.then_some("--load"));
            command.args(names.iter().flat_map(|name| ["--tag", *name]));
            if let Some(dockerfile) = dockerfile {
                command.arg("--file=-").stdin(dockerfile);
            }
            command.args(
                platform
                    .iter()
                    .flat_map(|platform| ["--platform", platform]),
            );
            command.args(&build.arguments).envs(&build.variables);
            // Disable build attestations, which would change the image ID on every build.
            command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
            if self.is_verbose {
                command.stdout(io::stderr()).stderr(Stdio::inherit());
            }
        });
        built.map(drop)
    }

    fn cache_file(&self, image: &LocalImage) -> Option<PathBuf> {
        let id = image.id.parse::<Digest>().ok()?.hex();
        Some(
            self.cache
                .as_ref()?
                .join(format!("{id}-{}", image.architecture)),
        )
    }

    /// The result of an earlier [`Self::save`].
    pub fn remembered(&self, image: &LocalImage) -> Option<SavedImage> {
        serde_json::from_slice(&fs::read(self.cache_file(image)?).ok()?).ok()
    }

    /// Saves an image as blobs.
    ///
    /// # Errors
    /// Docker failed, or the temporary directory is full.
    pub fn save(&self, image: &LocalImage) -> Result<(SavedImage, Vec<Blob>), DockerError> {
        let file = tempfile::tempfile().map_err(DockerError::Archive)?;
        let output = file.try_clone().map_err(DockerError::Archive)?;
        run(&["save", &image.id], |command| {
            command.args(image.platform.iter().flat_map(|it| ["--platform", it]));
            command.stdout(output);
        })?;
        let (saved, blobs) = split(&Arc::new(file)).map_err(DockerError::Archive)?;

        if let Some((dir, path)) = self.cache.as_ref().zip(self.cache_file(image)) {
            let text = serde_json::to_vec(&saved).unwrap_or_default();
            // Best effort: a cache miss only costs another save.
            let _ = fs::create_dir_all(dir).and_then(|()| fs::write(path, text));
        }
        Ok((saved, blobs))
    }
}

/// The repositories that the `index.json` of an OCI layout names as the sources of its image.
fn repositories(index: impl io::Read) -> io::Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Index {
        manifests: Option<Vec<Descriptor>>,
    }

    let index: Index = serde_json::from_reader(io::BufReader::new(index))?;
    let mut all = Vec::new();
    for (key, list) in index
        .manifests
        .iter()
        .flatten()
        .flat_map(|it| &it.annotations)
    {
        if key.starts_with("containerd.io/distribution.source.") {
            all.extend(list.split(',').map(str::to_owned));
        }
    }
    Ok(all)
}

/// Splits a `docker save` archive into blobs. Supports the legacy layout and the OCI layout, whose
/// layers may be compressed.
pub(super) fn split(file: &Arc<File>) -> io::Result<(SavedImage, Vec<Blob>)> {
    let mut parts = BTreeMap::new();
    let mut links = BTreeMap::new();
    let mut index = Vec::new();
    let mut sources = Vec::new();
    io::Seek::rewind(&mut &**file)?;
    for entry in tar::Archive::new(&**file).entries_with_seek()? {
        let entry = entry?;
        let name = entry.path()?.into_owned();
        // Duplicate layers are stored as links.
        if let Some(to) = entry.link_name()? {
            links.insert(
                name.clone(),
                super::mounts::normal(&name.with_file_name(&*to)),
            );
        } else if name.as_os_str() == "manifest.json" {
            entry.take(MANIFEST_MAX).read_to_end(&mut index)?;
        } else if name.as_os_str() == "index.json" {
            sources = repositories(entry.take(MANIFEST_MAX))?;
        } else {
            parts.insert(name, (entry.raw_file_position(), entry.size()));
        }
    }

    let blob = |name: &String| {
        let name = PathBuf::from(name);
        let part = parts.get(links.get(&name).unwrap_or(&name));
        let (offset, size) = part.ok_or_else(|| {
            io::Error::other(format!("the output of `docker save` is missing {name:?}"))
        })?;

        // An OCI layout names a blob after its digest, which the node verifies.
        let hex = name
            .strip_prefix("blobs/sha256")
            .ok()
            .and_then(|it| it.to_str());
        let digest = hex.and_then(|hex| format!("sha256:{hex}").parse().ok());
        Blob::within(file, *offset, *size, digest)
    };
    let index = serde_json::from_slice::<Vec<SavedManifestEntry>>(&index)?
        .pop()
        .ok_or_else(|| io::Error::other("the output of `docker save` contains no image"))?;
    let config = blob(&index.config)?;
    let mut blobs = index
        .layers
        .iter()
        .map(blob)
        .collect::<io::Result<Vec<_>>>()?;

    let manifest = Manifest {
        config: config.digest,
        layers: blobs.iter().map(|layer| layer.digest).collect(),
    };
    let manifest = Blob::of_bytes(&serde_json::to_vec(&manifest)?)?;
    let digest = manifest.digest;
    blobs.extend([config, manifest]);
    let saved = SavedImage {
        manifest: digest,
        sizes: blobs.iter().map(|blob| (blob.digest, blob.size)).collect(),
        repositories: sources,
    };
    Ok((saved, blobs))
}
