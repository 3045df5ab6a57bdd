//! Loads images from the blob store into Docker, like `docker load`, without a registry.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bollard::query_parameters::ImportImageOptionsBuilder;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use maelstrom_io::disk::on_disk;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_model::component::Image;
use maelstrom_model::failure::Phase;
use serde_json::json;
use tokio_util::io::ReaderStream;

use super::client::Client;
use super::local_image;
use crate::{BlobFetcher, ProgressCallback, RuntimeError};

/// How long Docker may take to unpack an image: tens of gigabytes on a slow disk.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// The size of a block of a tar archive in bytes.
const BLOCK: u64 = 512;

/// Fetches the blobs of an image and loads it under the tag that [`local_image::find`] looks for.
pub(super) async fn load(
    client: &Client,
    blobs: &dyn BlobFetcher,
    image: &Image,
    progress: ProgressCallback,
) -> Result<(), RuntimeError> {
    let failed = |reason: String| {
        RuntimeError::new(Phase::Pull, format!("image {}: {reason}", image.reference))
    };
    let pinned = image.pinned.as_deref().unwrap_or_default();
    let (Ok(digest), Some(tag)) = (pinned.parse::<Digest>(), local_image::kept(image, pinned))
    else {
        return Err(failed("not pinned to a manifest digest".to_owned()));
    };

    blobs.fetch(Artifact::Image(digest), progress).await?;
    let store = blobs.store().clone();
    let manifest = on_disk(move || store.manifest(digest))
        .await
        .flatten()
        .ok_or_else(|| failed(format!("{digest} is not an image manifest")))?;

    let index = json!([{
        "Config": manifest.config.hex(),
        "RepoTags": [tag.to_string()],
        "Layers": manifest.layers.iter().map(Digest::hex).collect::<Vec<_>>(),
    }]);
    let all: std::collections::BTreeSet<_> = manifest.blobs().collect();
    let files = all
        .iter()
        .map(|digest| (digest.hex(), blobs.store().path(*digest)));
    let archive = archive(files.collect(), index.to_string().into());

    let options = ImportImageOptionsBuilder::new().quiet(true).build();
    let call = client.call("load", LOAD_TIMEOUT, async |docker| {
        let docker = bollard::Docker::clone(&docker).with_timeout(LOAD_TIMEOUT);
        let lines = docker.import_image(options, bollard::body_try_stream(archive), None);
        lines.try_collect::<Vec<_>>().await
    });
    let Err(error) = call.await else {
        return Ok(());
    };

    // With the containerd store, concurrent loads race to create the tag. It is derived from the
    // digest, so the winner has loaded the same image.
    if error.message.contains("AlreadyExists: image") {
        return Ok(());
    }

    // Docker may have rejected a corrupt blob, which the next attempt would otherwise load again.
    if !error.unavailable {
        let store = blobs.store().clone();
        on_disk(move || {
            for digest in all {
                store.remove_if_damaged(digest);
            }
        })
        .await;
    }
    Err(error.at(Phase::Pull))
}

/// Streams a tar archive of the given files and `manifest.json`, reading the files from disk on
/// demand.
fn archive(
    files: Vec<(String, PathBuf)>,
    index: Bytes,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let files = stream::iter(files).then(|(name, path)| async move {
        let file = tokio::fs::File::open(path).await?;
        let size = file.metadata().await?.len();
        let content = ReaderStream::with_capacity(file, 1 << 18);
        io::Result::Ok(entry(&name, size, content))
    });
    let index = entry(
        "manifest.json",
        index.len() as u64,
        stream::iter([Ok(index)]),
    );
    let end = stream::iter([Ok(zeros(2 * BLOCK))]);
    files.try_flatten().chain(index).chain(end)
}

fn entry<S: Stream<Item = io::Result<Bytes>>>(
    name: &str,
    size: u64,
    content: S,
) -> impl Stream<Item = io::Result<Bytes>> + use<S> {
    let mut header = tar::Header::new_gnu();
    header.set_size(size);
    header.set_mode(0o644);
    header.set_entry_type(tar::EntryType::Regular);
    let head = header.set_path(name).map(|()| {
        header.set_cksum();
        Bytes::copy_from_slice(header.as_bytes())
    });

    let padding = zeros(size.next_multiple_of(BLOCK) - size);
    let head = stream::iter([head]);
    let padding = stream::iter([Ok(padding)]);
    head.chain(content).chain(padding)
}

fn zeros(count: u64) -> Bytes {
    vec![0; count as usize].into()
}
