//! Keeps uploaded files private to their project. All projects share the nodes' blob stores, so
//! knowing a digest must not grant access: a token has to upload what its projects do not use yet.
//!
//! This check is outside the registry writer, because it needs IO.

use std::collections::BTreeSet;
use std::sync::Arc;

use maelstrom_admin::api::ApiError;
use maelstrom_catalog::Catalog;
use maelstrom_io::disk::on_disk;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_registry::access::{Principal, Token};
use maelstrom_runtime::BlobFetcher as _;
use maelstrom_runtime::blobs::BlobStore;

use crate::api::ApiContext;

/// Uploads belong to a scope rather than a token, so that they survive token rotation.
fn uploader(token: &Token) -> String {
    token.only.join(",")
}

/// The artifacts of the current and earlier revisions in the projects that the token may change.
fn own_artifacts(token: &Token, catalog: &Catalog) -> BTreeSet<Artifact> {
    let mut artifacts = BTreeSet::new();
    catalog.for_each_revision(|definitions, component| {
        let project = definitions.project_of(&component.name);
        if token.may_change(definitions, project).is_ok() {
            artifacts.extend(component.artifacts());
        }
    });
    artifacts
}

/// Whether the token may use a blob, given its [`own_artifacts`].
fn is_usable(
    token: &Token,
    own: &BTreeSet<Artifact>,
    store: &BlobStore,
) -> impl Fn(&Digest) -> bool {
    let blobs = own.iter().filter_map(|artifact| store.blobs(*artifact));
    let used: BTreeSet<_> = blobs.flatten().collect();
    let uploader = uploader(token);
    move |digest| used.contains(digest) || store.has_uploader(*digest, &uploader)
}

impl ApiContext {
    /// Checks that the caller may put these artifacts in a definition. An image counts too, because
    /// its manifest could name another project's archive as a layer.
    pub(in crate::api) async fn check_uploads(
        &self,
        artifacts: BTreeSet<Artifact>,
    ) -> Result<(), ApiError> {
        let Principal::Token(token) = self.principal()? else {
            return Ok(());
        };
        self.with_blob_store(move |catalog, store| {
            let own = own_artifacts(&token, catalog);
            let is_usable = is_usable(&token, &own, store);
            for artifact in artifacts.difference(&own) {
                if !store
                    .blobs(*artifact)
                    .is_some_and(|all| all.iter().all(&is_usable))
                {
                    let what = format!(
                        "use blob {}, which it has not uploaded to this node",
                        artifact.digest()
                    );
                    return Err(token
                        .deny(&what, "upload the image or files with `maelctl deploy`")
                        .into());
                }
            }
            Ok(())
        })
        .await?
    }

    /// Records that the caller has proven possession of a blob by uploading it.
    pub(in crate::api) async fn record_upload(&self, digest: Digest) -> Result<(), ApiError> {
        let Principal::Token(token) = self.principal()? else {
            return Ok(());
        };
        let added =
            self.with_blob_store(move |_, store| store.add_uploader(digest, &uploader(&token)));
        added.await?.map_err(unavailable)
    }

    /// The subset of `digests` that the caller may use without uploading them.
    pub(in crate::api) async fn usable_blobs(
        &self,
        mut digests: Vec<Digest>,
    ) -> Result<Vec<Digest>, ApiError> {
        let Principal::Token(token) = self.principal()? else {
            return Ok(digests);
        };
        self.with_blob_store(move |catalog, store| {
            digests.retain(is_usable(&token, &own_artifacts(&token, catalog), store));
            digests
        })
        .await
    }

    async fn with_blob_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Catalog, &BlobStore) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let catalog = Arc::clone(&self.catalog);
        let store = self.agent.blobs.store().clone();
        let done = on_disk(move || work(&catalog, &store)).await;
        done.ok_or_else(|| unavailable("cannot access the blob store; see the maelstromd log"))
    }
}

fn unavailable(reason: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("nothing was changed: {reason}"))
}
