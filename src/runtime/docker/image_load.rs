//! Loads images from the blob store into Docker, like `docker load`, without a registry.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bollard::query_parameters::{ImportImageOptionsBuilder, ListImagesOptionsBuilder};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use maelstrom_io::disk::on_disk;
use maelstrom_model::blob::{Artifact, Digest, Manifest};
use maelstrom_model::component::Image;
use maelstrom_model::failure::Phase;
use maelstrom_model::image::ImageRef;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio_util::io::ReaderStream;

use super::client::{CallError, Client, LONG_TIMEOUT};
use super::local_image;
use crate::blobs::BlobStore;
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

    let store = blobs.store();
    let send = async |skipped: usize| {
        let contents = contents(store, &manifest, &tag, skipped).await;
        let (files, texts) = contents.map_err(|error| CallError::other(error.to_string()))?;
        let archive = archive(files, texts);

        let options = ImportImageOptionsBuilder::new().quiet(true).build();
        let call = client.call("load", LOAD_TIMEOUT, async |docker| {
            let docker = bollard::Docker::clone(&docker).with_timeout(LOAD_TIMEOUT);
            let lines = docker.import_image(options, bollard::body_try_stream(archive), None);
            lines.try_collect::<Vec<_>>().await
        });
        call.await
    };

    // The containerd store accepts an image without its layers, so the result must be checked.
    let known = known_layers(client, store, &manifest, &tag).await;
    if let Some(count @ 1..) = known
        && send(count).await.is_ok()
        && client.inspect_image(&tag.to_string()).await.is_ok()
    {
        tracing::debug!(
            image = image.reference,
            count,
            "left out the layers that Docker has"
        );
        return Ok(());
    }
    let Err(error) = send(0).await else {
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
            for digest in manifest.blobs() {
                store.remove_if_damaged(digest);
            }
        })
        .await;
    }
    Err(error.at(Phase::Pull))
}

/// The number of an image's first layers that Docker has from an earlier image of the same name.
async fn known_layers(
    client: &Client,
    store: &BlobStore,
    manifest: &Manifest,
    tag: &ImageRef,
) -> Option<usize> {
    let repository = ImageRef {
        tag: None,
        ..tag.clone()
    }
    .to_string();
    let filters = [("reference", vec![repository.as_str()])];
    let options = ListImagesOptionsBuilder::new()
        .filters(&filters.into_iter().collect())
        .build();
    let call = client.call("list images", LONG_TIMEOUT, async |docker| {
        docker.list_images(Some(options)).await
    });
    let newest = call.await.ok()?.into_iter().max_by_key(|it| it.created)?;
    let present = client
        .inspect_image(&newest.id)
        .await
        .ok()?
        .root_fs?
        .layers?;

    let config = tokio::fs::read(store.path(manifest.config)).await.ok()?;
    let config: Value = serde_json::from_slice(&config).ok()?;
    let wanted = config["rootfs"]["diff_ids"].as_array()?;
    let pairs = wanted.iter().zip(&present).take(manifest.layers.len());
    Some(
        pairs
            .take_while(|(wanted, present)| wanted == present)
            .count(),
    )
}

/// The entries of an image's archive, without its first `skipped` layers: blobs on disk, and texts.
async fn contents(
    store: &BlobStore,
    manifest: &Manifest,
    tag: &ImageRef,
    skipped: usize,
) -> io::Result<(BTreeMap<String, PathBuf>, Vec<(String, Bytes)>)> {
    let name = |digest: &Digest| format!("blobs/sha256/{}", digest.hex());
    let sent = manifest.layers[skipped..].iter().chain([&manifest.config]);
    let files = sent
        .map(|digest| (name(digest), store.path(*digest)))
        .collect();

    let index = json!([{
        "Config": name(&manifest.config),
        "RepoTags": [tag.to_string()],
        "Layers": manifest.layers.iter().map(name).collect::<Vec<_>>(),
    }]);
    let mut texts = vec![("manifest.json".to_owned(), index.to_string().into())];
    if skipped == 0 {
        return Ok((files, texts));
    }

    // The containerd store needs all layers of a `manifest.json`, but prefers an OCI layout.
    let mut layers = Vec::new();
    for layer in &manifest.layers {
        layers.push(descriptor(store, *layer, "layer.v1.tar").await?);
    }
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let config = descriptor(store, manifest.config, "config.v1+json").await?;
    let image = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": layers});
    let image = image.to_string();
    let digest = Digest::of(image.as_bytes())?;

    let mut full = tag.clone();
    if full.registry.is_none() && !full.name.contains('/') {
        full.name.insert_str(0, "library/");
    }
    full.registry.get_or_insert_with(|| "docker.io".to_owned());
    let index = json!({"schemaVersion": 2, "manifests": [{
        "mediaType": kind, "digest": digest, "size": image.len(),
        "annotations": {"io.containerd.image.name": full.to_string()},
    }]});

    texts.extend([
        (name(&digest), image.into()),
        ("index.json".to_owned(), index.to_string().into()),
        (
            "oci-layout".to_owned(),
            r#"{"imageLayoutVersion":"1.0.0"}"#.into(),
        ),
    ]);
    Ok((files, texts))
}

/// Describes a blob to an OCI manifest, whose media types name the compression.
async fn descriptor(store: &BlobStore, digest: Digest, kind: &str) -> io::Result<Value> {
    let mut file = tokio::fs::File::open(store.path(digest)).await?;
    let compression = match file.read_u16().await? {
        0x1f8b => "+gzip",
        0x28b5 => "+zstd",
        _ => "",
    };
    let kind = format!("application/vnd.oci.image.{kind}{compression}");
    Ok(json!({"mediaType": kind, "digest": digest, "size": file.metadata().await?.len()}))
}

/// Streams a tar archive, and reads its files from disk on demand.
fn archive(
    files: BTreeMap<String, PathBuf>,
    texts: Vec<(String, Bytes)>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let files = stream::iter(files).then(|(name, path)| async move {
        let file = tokio::fs::File::open(path).await?;
        let size = file.metadata().await?.len();
        let content = ReaderStream::with_capacity(file, 1 << 18);
        io::Result::Ok(entry(&name, size, content))
    });
    let texts = stream::iter(texts)
        .flat_map(|(name, text)| entry(&name, text.len() as u64, stream::iter([Ok(text)])));
    let end = stream::iter([Ok(zeros(2 * BLOCK))]);
    files.try_flatten().chain(texts).chain(end)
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
