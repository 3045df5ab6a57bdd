//! Uploads a project's local artifacts: images, files and data directories. Only blobs missing from
//! the cluster are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use maelstrom_admin::ErrorCode;
use maelstrom_admin::api::{BlobList, ComponentSpec, ProjectPlan, ProjectSpec, PutResponse};
use maelstrom_admin::client::ClientError;
use maelstrom_compose::{Blob, Docker, LocalImage, Permission, Project, SavedImage};
use maelstrom_model::blob::Digest;
use maelstrom_model::image::{ImagePin, ImageRef};
use maelstrom_model::units::round_bytes;
use serde_json::Value;

use crate::context::Context;
use crate::exit::Failure;
use crate::output::transfer_bar;

/// Upload attempts per blob. Connections can break, e.g. when a laptop sleeps.
const UPLOAD_ATTEMPTS: u32 = 3;

/// Where the images of services with `build` come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Images {
    Built,
    /// This machine's Docker, without a build.
    Existing,
    /// The release in place. This machine's Docker is not used at all.
    Stored,
}

#[derive(Debug)]
pub(super) struct LocalArtifacts {
    images: Images,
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
        .filter(|name| is_unpinned(doc) && local_docker().inspect(name, None).is_some());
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

    let mut artifacts = LocalArtifacts::new(project, Images::Existing, context).await?;
    artifacts.add_local(&name, context).await?;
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

/// Where an image on this machine has come from.
#[derive(Debug, Clone, Copy)]
enum Origin {
    Registry,
    /// It was built or loaded here, and so deploys like a build.
    Own,
}

/// Nodes report `app` as `app:latest`.
fn is_same_image(left: &str, right: &str) -> bool {
    ImageRef::parse(left).ok() == ImageRef::parse(right).ok()
}

/// Whether a service has this image, and has yet to get a digest.
fn uses(component: &ComponentSpec, image: &str) -> bool {
    let doc = &component.definition;
    is_unpinned(doc)
        && doc["image"]
            .as_str()
            .is_some_and(|it| is_same_image(it, image))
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
    /// Pins the images of services with `build`. For the others, see [`Self::add_unresolved`].
    pub(super) async fn new(
        project: Project,
        images: Images,
        context: &Context,
    ) -> Result<Self, Failure> {
        let nodes = context.client.nodes().await?.items.into_iter();
        let architectures = nodes.map(|node| node.processor).filter(|it| !it.is_empty());
        let mut this = Self {
            images,
            built: project.builds.keys().cloned().collect(),
            spec: project.spec.clone(),
            permissions: project.permissions.clone(),
            docker: local_docker(),
            architectures: architectures.collect(),
            blobs: project
                .blobs
                .iter()
                .map(|it| (it.digest, it.clone()))
                .collect(),
        };

        for (build, names) in project.distinct_builds() {
            if images == Images::Built {
                context.print_status(&format!("building image {}", names.join(", ")));
                this.docker
                    .build(&names, build, this.processor())
                    .map_err(failed)?;
            }

            for name in names {
                let is_found = this.add_local(name, context).await?.is_some();
                if !is_found && images == Images::Built {
                    return Err(failed(format!(
                        "the build has not given Docker an image {name}"
                    )));
                }
            }
        }

        if images == Images::Stored {
            for (name, pinned) in this.own_images().map(std::mem::take).unwrap_or_default() {
                this.pin(&name, &pinned, false);
            }
        }
        Ok(this)
    }

    /// The CPU architecture of the nodes, if all have the same.
    fn processor(&self) -> Option<&str> {
        let only = self
            .architectures
            .first()
            .filter(|_| self.architectures.len() == 1);
        only.map(String::as_str)
    }

    fn own_images(&mut self) -> Option<&mut BTreeMap<String, String>> {
        Some(&mut self.spec.checkout.as_mut()?.images)
    }

    fn is_built(&self, image: &str) -> bool {
        self.built.iter().any(|name| is_same_image(name, image))
    }

    /// Lets this machine's copies stand in for the images that no registry has returned. Returns whether any
    /// was added, and warnings.
    pub(super) async fn add_unresolved(
        &mut self,
        plan: &ProjectPlan,
        context: &Context,
    ) -> Result<(bool, Vec<String>), Failure> {
        let mut is_added = false;
        let mut warnings = Vec::new();
        for image in &plan.unresolved {
            if self.is_built(image) {
                continue;
            }

            let mut users = self.spec.components.values().filter(|it| uses(it, image));
            let is_pulled = users.any(|it| it.pull == Some(true));
            let mut own = self.spec.checkout.iter().flat_map(|it| it.images.keys());
            let was_own = own.any(|it| is_same_image(it, image));
            let error = plan.registry_errors.get(image);
            let reason = error.map_or("its registry has no such tag", String::as_str);

            let copy = self.add_local(image, context).await?;
            is_added |= copy.is_some();
            match copy {
                Some(Origin::Own) => {}
                None if was_own => {}
                _ if is_pulled && (copy.is_some() || error.is_some()) => {
                    let hint = "nothing was changed; to use a copy of the image, deploy without `--pull` and `pull_policy: always`";
                    return Err(Failure::other(format!("cannot pull image {image}: {reason}")).hint(hint));
                }
                Some(Origin::Registry) => warnings.push(format!(
                    "this machine's copy of image {image} stands in, and may be outdated: {reason}"
                )),
                None => warnings.push(format!(
                    "image {image} is not on this machine, and only nodes that have a copy can run it: {reason}"
                )),
            }
        }
        Ok((is_added, warnings))
    }

    /// Gives each service the image that `plan` has shown, whatever its registry answers next.
    pub(super) fn confirm(&mut self, plan: &ProjectPlan) {
        for (name, component) in &mut self.spec.components {
            if let Some(pin) = plan.images.get(name) {
                pin.apply(&mut component.definition);
                component.definition["pinned"] = pin.pinned.clone().into();
                component.stand_in = false;
            }
        }

        if let Some(own) = self.own_images() {
            let digest = |pinned: &str| Some(ImageRef::parse(pinned).ok()?.digest);
            let planned: Vec<_> = plan
                .images
                .values()
                .filter_map(|it| digest(it.pinned.as_ref()?))
                .collect();
            own.retain(|_, pinned| digest(pinned).is_some_and(|it| planned.contains(&it)));
        }
    }

    /// Adds this machine's image of that name to the upload, if there is one.
    async fn add_local(
        &mut self,
        name: &str,
        context: &Context,
    ) -> Result<Option<Origin>, Failure> {
        if self.images == Images::Stored {
            return Ok(None);
        }
        let Some(image) = self.docker.inspect(name, self.processor()) else {
            return Ok(None);
        };
        self.check_platform(name, &image.architecture, context)?;
        self.spec.architecture = Some(image.architecture.clone());

        let saved = self.save(name, &image, context).await?;
        let is_copy = !self.is_built(name) && image.is_from_registry(name, &saved);
        let plain = name.split('@').next().unwrap_or(name);
        self.pin(name, &format!("{plain}@{}", saved.manifest), is_copy);
        Ok(Some(if is_copy {
            Origin::Registry
        } else {
            Origin::Own
        }))
    }

    fn check_platform(
        &self,
        name: &str,
        architecture: &str,
        context: &Context,
    ) -> Result<(), Failure> {
        let others = self.architectures.iter().map(String::as_str);
        let others: Vec<_> = others.filter(|other| *other != architecture).collect();
        let Some(other) = others.first() else {
            return Ok(());
        };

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
        Ok(())
    }

    /// Saves an image, unless this deploy or the cluster has its blobs.
    async fn save(
        &mut self,
        name: &str,
        image: &LocalImage,
        context: &Context,
    ) -> Result<SavedImage, Failure> {
        if let Some(saved) = self.docker.remembered(image) {
            let blobs = list(saved.sizes.clone());
            if self.blobs.contains_key(&saved.manifest)
                || context.client.missing_blobs(&blobs).await?.blobs.is_empty()
            {
                return Ok(saved);
            }
        }

        context.print_status(&format!("saving image {name}"));
        let (saved, blobs) = self.docker.save(image).map_err(failed)?;
        self.blobs
            .extend(blobs.into_iter().map(|blob| (blob.digest, blob)));
        Ok(saved)
    }

    /// Gives the services with the image `name` an upload.
    fn pin(&mut self, name: &str, pinned: &str, is_copy: bool) {
        let (plain, digest) = pinned.split_once('@').unwrap_or((name, ""));
        for component in self
            .spec
            .components
            .values_mut()
            .filter(|it| uses(it, name))
        {
            let doc = &mut component.definition;
            let written = doc["image"]
                .as_str()
                .filter(|it| !it.contains('@'))
                .unwrap_or(plain)
                .to_owned();
            let pinned = format!("{written}@{digest}");
            doc["image"] = written.into();
            ImagePin::new(pinned, Some("cluster")).apply(doc);
            component.stand_in = is_copy;
        }

        if let Some(own) = self.own_images() {
            own.retain(|other, _| !is_same_image(other, name));
            own.extend((!is_copy).then(|| (name.to_owned(), pinned.to_owned())));
        }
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
