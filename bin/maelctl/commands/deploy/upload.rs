//! Uploads a project's local artifacts: images, files and data directories. Only blobs missing from
//! the cluster are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{BlobList, ComponentSpec, ProjectSpec, PutResponse};
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{Blob, Docker, LocalImage, Permission, Project};
use maelstrom_model::blob::Digest;
use maelstrom_model::image::ImageRef;
use maelstrom_model::units::round_bytes;
use serde_json::Value;

use crate::context::Context;
use crate::exit::Failure;
use crate::output::transfer_bar;

/// Upload attempts per blob. Connections can break, e.g. when a laptop sleeps.
const UPLOAD_ATTEMPTS: u32 = 3;

#[derive(Debug)]
pub(super) struct LocalArtifacts {
    pub(super) spec: ProjectSpec,
    pub(super) permissions: BTreeSet<Permission>,
    /// The names of the images that the project builds.
    built: Vec<String>,
    docker: Docker,
    /// CPU architectures of the nodes that run containers.
    architectures: BTreeSet<String>,
    blobs: BTreeMap<Digest, Blob>,
}

/// Uploads the image of a definition or patch if only the local Docker has it, and pins `doc` to
/// the upload. `validate` sends `doc` as a dry run.
pub(crate) async fn upload_local_image(
    doc: &mut Value,
    validate: impl AsyncFnOnce(&Value) -> Result<PutResponse, ClientError>,
    dry_run: bool,
    context: &Context,
) -> Result<(), Failure> {
    // `--image` writes the long form, in which any other key configures a pull.
    let long = doc["image"].as_object().filter(|image| image.len() == 1);
    let name = long
        .and_then(|image| image.get("reference"))
        .unwrap_or_else(|| &doc["image"])
        .as_str()
        .filter(|name| is_unpinned(doc) && local_docker().inspect(name).is_some());
    let Some(name) = name.map(str::to_owned) else {
        return Ok(());
    };
    match validate(doc).await {
        Ok(response) if response.unresolved => {}
        // The real request reports any error.
        Ok(_) | Err(_) => return Ok(()),
    }

    context.print_status(&format!("note: using local image {name}"));
    doc["image"] = name.as_str().into();
    let mut project = Project::default();
    let component = ComponentSpec {
        definition: doc.clone(),
        ..ComponentSpec::default()
    };
    project.spec.components.insert(name.clone(), component);

    let mut artifacts = LocalArtifacts::new(project, false, context).await?;
    artifacts.add_unresolved(&[name], context).await?;
    if !dry_run {
        artifacts.send(context).await?;
    }

    if let Some((_, component)) = artifacts.spec.components.pop_first() {
        *doc = component.definition;
    }
    Ok(())
}

/// Whether a definition sets neither `pinned` nor `pull`.
fn is_unpinned(doc: &Value) -> bool {
    doc.get("pinned").or_else(|| doc.get("pull")).is_none()
}

fn local_docker() -> Docker {
    Docker {
        cache: crate::config::xdg_dir("XDG_CACHE_HOME", ".cache").map(|dir| dir.join("images")),
        is_verbose: std::io::stderr().is_terminal(),
    }
}

fn failed(error: impl ToString) -> Failure {
    let text = error.to_string();
    let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
    let failure = Failure::other(first);
    if rest.is_empty() {
        failure
    } else {
        failure.hint(rest)
    }
}

fn list(sizes: impl IntoIterator<Item = (Digest, u64)>) -> BlobList {
    let blobs = sizes
        .into_iter()
        .map(|(digest, size)| (digest.to_string(), size));
    BlobList {
        blobs: blobs.collect(),
    }
}

impl LocalArtifacts {
    /// Builds and pins the images of services with `build`. Other images are uploaded only if no
    /// registry has them; see [`Self::add_unresolved`].
    pub(super) async fn new(
        project: Project,
        builds: bool,
        context: &Context,
    ) -> Result<Self, Failure> {
        let docker = local_docker();
        let nodes = context.client.nodes().await?.items.into_iter();
        let architectures: BTreeSet<_> = nodes
            .map(|node| node.processor)
            .filter(|processor| !processor.is_empty())
            .collect();
        let only = if architectures.len() == 1 {
            architectures.first()
        } else {
            None
        };

        if builds {
            for (build, images) in project.distinct_builds().iter() {
                context.print_status(&format!("building image {}", images.join(", ")));
                docker
                    .build(images, build, only.map(String::as_str))
                    .map_err(failed)?;
            }
        }

        let blobs = project
            .blobs
            .into_iter()
            .map(|blob| (blob.digest, blob))
            .collect();
        let built: Vec<_> = project.builds.into_keys().collect();
        let mut this = Self {
            built: built.clone(),
            spec: project.spec,
            permissions: project.permissions,
            docker,
            architectures,
            blobs,
        };
        this.add_unresolved(&built, context).await?;
        Ok(this)
    }

    /// Whether the project builds this image.
    pub(super) fn is_built(&self, image: &str) -> bool {
        let parse = |name: &str| ImageRef::parse(name).ok();
        self.built.iter().any(|name| parse(name) == parse(image))
    }

    /// Adds those `images` that exist locally to the upload. Returns whether any was added.
    pub(super) async fn add_unresolved(
        &mut self,
        images: &[String],
        context: &Context,
    ) -> Result<bool, Failure> {
        // Nodes report `app` as `app:latest`.
        let parse = |name: &str| ImageRef::parse(name).ok();
        let docs = self
            .spec
            .components
            .values()
            .map(|component| &component.definition);
        let names: BTreeSet<String> = docs
            .filter(|doc| is_unpinned(doc))
            .filter_map(|doc| Some(doc["image"].as_str()?.to_owned()))
            .filter(|name| images.iter().any(|image| parse(image) == parse(name)))
            .collect();

        let mut is_added = false;
        for name in &names {
            if let Some(image) = self.docker.inspect(name) {
                self.add_image(name, &image, context).await?;
                is_added = true;
            }
        }
        Ok(is_added)
    }

    async fn add_image(
        &mut self,
        name: &str,
        image: &LocalImage,
        context: &Context,
    ) -> Result<(), Failure> {
        let architecture = &image.architecture;
        let others: Vec<_> = self
            .architectures
            .iter()
            .filter(|other| *other != architecture)
            .map(String::as_str)
            .collect();
        if let Some(other) = others.first() {
            let problem = format!(
                "platform mismatch: image {name} is built for {architecture}, but the cluster has {} nodes",
                others.join(" and ")
            );
            if !self.architectures.contains(architecture) {
                let hint = format!(
                    "nothing was uploaded; build or pull the image with `--platform linux/{other}`"
                );
                return Err(Failure::other(problem).hint(hint));
            }
            context.print_status(&format!(
                "warning: {problem}; exclude incompatible nodes with `x-maelstrom: {{constraints: [...]}}`"
            ));
        }

        self.spec.architecture = Some(architecture.clone());

        let manifest = match self.docker.remembered(image) {
            // The image was already saved under another name.
            Some((manifest, _)) if self.blobs.contains_key(&manifest) => manifest,
            Some((manifest, sizes))
                if context
                    .client
                    .missing_blobs(&list(sizes.clone()))
                    .await?
                    .blobs
                    .is_empty() =>
            {
                manifest
            }
            Some(_) | None => {
                let (manifest, blobs) = self.docker.save(image).map_err(failed)?;
                self.blobs
                    .extend(blobs.into_iter().map(|blob| (blob.digest, blob)));
                manifest
            }
        };

        let docs = self
            .spec
            .components
            .values_mut()
            .map(|component| &mut component.definition);
        for doc in docs.filter(|doc| doc["image"] == name && is_unpinned(doc)) {
            let plain = name.split('@').next().unwrap_or(name);
            doc["image"] = plain.into();
            doc["pinned"] = format!("{plain}@{manifest}").into();
            doc["pull"] = "cluster".into();
        }
        Ok(())
    }

    /// Uploads missing blobs.
    pub(super) async fn send(&self, context: &Context) -> Result<(), Failure> {
        let all = list(self.blobs.values().map(|blob| (blob.digest, blob.size)));
        let missing = context.client.missing_blobs(&all).await?.blobs;
        let total: u64 = missing.values().sum();
        if !missing.is_empty() {
            let count = missing.len();
            let of = all.blobs.len();
            context.print_status(&format!(
                "uploading {} ({count} of {of} layers and files)",
                round_bytes(total)
            ));
        }

        let mut done = 0;
        let bar = transfer_bar(Some(total));
        for blob in self
            .blobs
            .values()
            .filter(|blob| missing.contains_key(&blob.digest.to_string()))
        {
            for tries in 1.. {
                let file = blob
                    .open()
                    .map_err(|error| failed(format!("cannot read a temporary file: {error}")))?;
                let progress = |sent| bar.set_position(done + sent);
                let sent = context
                    .client
                    .put_blob(
                        (blob.digest, blob.size),
                        tokio::fs::File::from_std(file),
                        progress,
                    )
                    .await;

                match sent {
                    Ok(()) => break,
                    // API errors are fatal, except `Unavailable`, which the node also returns when
                    // an upload stalls.
                    Err(ClientError::Api(error)) if error.code != ErrorCode::Unavailable => {
                        return Err(ClientError::Api(error).into());
                    }
                    Err(error) if tries < UPLOAD_ATTEMPTS => {
                        bar.suspend(|| {
                            context.print_status(&format!("{error}; retrying the upload"))
                        });
                    }
                    Err(error) => {
                        let hint =
                            "nothing was changed; run the command again to resume the upload";
                        return Err(Failure::from(error).hint(hint));
                    }
                }
                tokio::time::sleep(std::time::Duration::from_secs(tries.into())).await;
            }
            done += blob.size;
        }
        Ok(())
    }
}
