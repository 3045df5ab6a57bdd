//! Which images and blobs a scoped token may put in a definition. All projects share a node's image
//! cache, `docker login` and blob store, so knowing a name or digest must not grant access.
//!
//! This is an admission check, outside the registry writer, because it needs IO. Rollbacks only
//! restore what was admitted, and starting an instance needs no confirmation from a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;

use super::Caller;
use crate::admin::api::{ApiError, ErrorCode};
use crate::base::disk::on_disk;
use crate::daemon::api::ApiContext;
use crate::model::Component;
use crate::model::blob::{Artifact, Digest};
use crate::model::component::{Image, PullPolicy, Workload};
use crate::model::image::ImageRef;
use crate::registry::catalog::Catalog;
use crate::registry::rows::releases::ProjectSnapshot;
use crate::runtime::BlobFetcher as _;
use crate::runtime::blobs::BlobStore;

/// What the current and earlier revisions of components use, seen from one token's scope.
#[derive(Default)]
struct Usage {
    /// Resolved references within the scope. Excludes uploads, whose names anybody can choose.
    images: BTreeSet<String>,
    /// The repositories of `images`.
    repositories: BTreeSet<String>,
    /// The repositories of all images outside the scope.
    foreign_repositories: BTreeSet<String>,
    artifacts: BTreeSet<Artifact>,
    /// The blobs of `artifacts`, as far as this node has their manifests.
    blobs: BTreeSet<Digest>,
}

impl Usage {
    fn of(caller: &Caller, catalog: &Catalog, store: &BlobStore) -> Self {
        let mut usage = Self::default();
        catalog.for_each_revision(|component| {
            let is_ours = caller.has(component.name.as_str());
            if is_ours {
                usage.artifacts.extend(component.artifacts());
            }
            if let Workload::Image(image) = &component.workload {
                if !is_ours {
                    usage.foreign_repositories.insert(repository(image));
                } else if image.pull != PullPolicy::Cluster {
                    usage.images.insert(image.resolved_reference());
                    usage.repositories.insert(repository(image));
                }
            }
        });
        let blobs = usage.artifacts.iter().filter_map(|one| store.blobs(*one));
        usage.blobs = blobs.flatten().collect();
        usage
    }

    /// Whether the scope may run whatever a node resolves this name to.
    fn owns_name(&self, image: &Image) -> bool {
        let repository = repository(image);
        // No private registry image has an unqualified name, so it is either an official image or
        // one that an admin built on the node. It can be claimed like an unowned host.
        let is_unqualified = !repository.contains('/');
        (is_unqualified || self.repositories.contains(&repository))
            && !self.foreign_repositories.contains(&repository)
    }
}

fn repository(image: &Image) -> String {
    let name = ImageRef::parse(&image.reference).map(|parsed| ImageRef {
        tag: None,
        digest: None,
        ..parsed.listed()
    });
    name.map(|name| name.to_string()).unwrap_or_default()
}

impl Caller {
    /// Uploads belong to a scope rather than a token, so that they survive token rotation.
    fn uploader(&self) -> String {
        self.patterns().join(",")
    }
}

/// The current caller, unless it has access to all projects.
fn scoped_caller() -> Result<Option<Caller>, ApiError> {
    Ok(Some(Caller::current()?).filter(|caller| !caller.has_all()))
}

fn unavailable(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        ErrorCode::Unavailable,
        format!("nothing was changed: {reason}"),
    )
}

impl ApiContext {
    /// Checks that the caller may use the image and files of a definition.
    pub(in crate::daemon::api) async fn admit_component(
        &self,
        new: &Component,
    ) -> Result<(), ApiError> {
        let Some(caller) = scoped_caller()? else {
            return Ok(());
        };
        let usage = self.scope_usage(&caller).await?;
        self.admit_image(&caller, &usage, new).await?;
        self.admit_artifacts(&caller, &usage, BTreeSet::from_iter(new.artifacts()))
            .await
    }

    /// Checks that the caller may use the images, files and seeds of a release. A dry run precedes
    /// the upload, so it only returns the denied images, which the client may be able to upload.
    pub(in crate::daemon::api) async fn admit_release(
        &self,
        target: &ProjectSnapshot,
        dry_run: bool,
    ) -> Result<BTreeMap<String, ApiError>, ApiError> {
        let Some(caller) = scoped_caller()? else {
            return Ok(BTreeMap::new());
        };
        let usage = self.scope_usage(&caller).await?;
        let mut components = Vec::new();
        for (name, wanted) in &target.components {
            let new = self.catalog.read().wanted(name, wanted);
            components.push(
                new.map_err(|invalid| ApiError::fields(&format!("component {name}"), invalid))?,
            );
        }
        let checks = Vec::from_iter(
            components
                .iter()
                .map(|new| self.admit_image(&caller, &usage, new)),
        );
        let results = join_all(checks).await;
        let mut denied = BTreeMap::new();
        for (new, result) in components.iter().zip(results) {
            if !dry_run {
                result?;
            } else if let (Workload::Image(image), Err(error)) = (&new.workload, result) {
                denied.insert(image.reference.clone(), error);
            }
        }
        if !dry_run {
            let artifacts = BTreeSet::from_iter(components.iter().flat_map(Component::artifacts));
            self.admit_artifacts(&caller, &usage, artifacts).await?;
        }
        Ok(denied)
    }

    /// Records that the caller has proven possession of a blob by uploading it.
    pub(in crate::daemon::api) async fn record_upload(
        &self,
        digest: Digest,
    ) -> Result<(), ApiError> {
        let Some(caller) = scoped_caller()? else {
            return Ok(());
        };
        let added =
            self.with_blob_store(move |store| store.add_uploader(digest, &caller.uploader()));
        added.await?.map_err(unavailable)
    }

    /// The subset of `digests` that the caller may use without uploading them.
    pub(in crate::daemon::api) async fn usable_blobs(
        &self,
        mut digests: Vec<Digest>,
    ) -> Result<Vec<Digest>, ApiError> {
        if let Some(caller) = scoped_caller()? {
            let usage = self.scope_usage(&caller).await?;
            let foreign = self.foreign_blobs(&caller, &usage, &digests).await?;
            digests.retain(|digest| !foreign.contains(digest));
        }
        Ok(digests)
    }

    async fn admit_image(
        &self,
        caller: &Caller,
        usage: &Usage,
        new: &Component,
    ) -> Result<(), ApiError> {
        let Workload::Image(image) = &new.workload else {
            return Ok(());
        };
        let deny = |reason: &str| {
            caller.deny(&format!("use image {}: {reason}", image.reference)).hint(
                "set registry credentials on the component, upload the image with `maelctl apply`, or ask an admin to deploy the image first",
            )
        };
        let resolved = image.resolved_reference();
        if image.pull == PullPolicy::Cluster || usage.images.contains(&resolved) {
            return Ok(());
        }
        // Docker resolves `sha256:` and any unique prefix of an ID.
        if repository(image) == "sha256"
            || ImageRef::parse(&image.reference).is_ok_and(|parsed| parsed.is_kept())
        {
            return Err(deny(
                "image IDs and Maelstrom's internal image tags are not allowed",
            ));
        }
        let mut image = image.clone();
        self.catalog.unseal_login(&new.name, &mut image);
        if usage.owns_name(&image) {
            let mut tag = image.clone();
            let Some(pinned) = tag.pinned.take() else {
                return Ok(());
            };
            // A digest that the client chose could select the retention tag of another image.
            let current = self.runtime.digest(&tag).await;
            if current.is_ok_and(|current| current.digest == pinned) {
                return Ok(());
            }
        }
        if !resolved.contains('@') {
            // A node may have cached another image under this tag than the registry serves.
            return Err(deny(
                "the image is outside the token's scope and is not pinned to a registry digest",
            ));
        }
        let verified = self.runtime.verify_pull_access(&image).await;
        verified.map_err(|error| deny(&error.reason))
    }

    async fn admit_artifacts(
        &self,
        caller: &Caller,
        usage: &Usage,
        artifacts: BTreeSet<Artifact>,
    ) -> Result<(), ApiError> {
        for &artifact in artifacts.difference(&usage.artifacts) {
            self.require_blobs(caller, usage, &[artifact.digest()])
                .await?;
            let Artifact::Image(digest) = artifact else {
                continue;
            };
            let manifest = self
                .with_blob_store(move |store| store.manifest(digest))
                .await?;
            let manifest = manifest.ok_or_else(|| {
                ApiError::invalid(format!(
                    "invalid pinned digest: {digest} is not an image manifest"
                ))
            })?;
            let blobs = Vec::from_iter(manifest.blobs());
            self.require_blobs(caller, usage, &blobs).await?;
            let fetched = self.blobs.fetch(artifact, Arc::new(|_| {})).await;
            fetched.map_err(|error| unavailable(error.reason))?;
            let verified = self
                .with_blob_store(move |store| store.verify_layers(&manifest))
                .await?;
            verified.map_err(|error| caller.deny(&format!("use image {digest}: {error}")))?;
        }
        Ok(())
    }

    async fn require_blobs(
        &self,
        caller: &Caller,
        usage: &Usage,
        digests: &[Digest],
    ) -> Result<(), ApiError> {
        match self.foreign_blobs(caller, usage, digests).await?.first() {
            Some(digest) => Err(caller
                .deny(&format!(
                    "use blob {digest}, which this token has not uploaded to this node"
                ))
                .hint("upload the image or files with `maelctl apply`")),
            None => Ok(()),
        }
    }

    /// The subset of `digests` that the scope neither uses nor has uploaded.
    async fn foreign_blobs(
        &self,
        caller: &Caller,
        usage: &Usage,
        digests: &[Digest],
    ) -> Result<BTreeSet<Digest>, ApiError> {
        let mut foreign = &BTreeSet::from_iter(digests.iter().copied()) - &usage.blobs;
        let uploader = caller.uploader();
        self.with_blob_store(move |store| {
            foreign.retain(|digest| !store.has_uploader(*digest, &uploader));
            foreign
        })
        .await
    }

    async fn scope_usage(&self, caller: &Caller) -> Result<Usage, ApiError> {
        let (caller, catalog) = (caller.clone(), Arc::clone(&self.catalog));
        self.with_blob_store(move |store| Usage::of(&caller, &catalog, store))
            .await
    }

    async fn with_blob_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BlobStore) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let store = self.blobs.store().clone();
        let done = on_disk(move || work(&store)).await;
        done.ok_or_else(|| unavailable("cannot access the blob store; see the maelstromd log"))
    }
}
