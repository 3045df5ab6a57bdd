//! Loads of uploaded images.

use futures_util::future::join_all;
use maelstrom_model::blob::{Artifact, Digest};
use maelstrom_model::image::ImageRef;
use maelstrom_runtime::blobs::BlobStore;
use maelstrom_runtime::{BlobFetcher, ProgressCallback};
use ring::digest::{SHA256, digest};

use super::*;

/// The blobs of a node that received the upload itself.
#[derive(Debug)]
struct Uploads(BlobStore);

impl Uploads {
    fn add(&self, content: &[u8]) -> Digest {
        let hash = digest(&SHA256, content);
        let name = Digest(hash.as_ref().try_into().expect("32 bytes"));
        let mut blob = self.0.create(content.len() as u64).expect("a new blob");
        blob.write(content).expect("written");
        self.0.keep(blob, name).expect("the blob is stored");
        name
    }

    /// Adds an image with one layer that Docker does not have yet.
    fn add_image(&self, layer: Digest) -> Image {
        let config = json!({
            "os": "linux",
            "config": {"Env": [format!("MARK={}-{}", std::process::id(), unique())]},
            "rootfs": {"type": "layers", "diff_ids": [layer]},
        });
        let config = self.add(config.to_string().as_bytes());
        let manifest = json!({"config": config, "layers": [layer]});
        let manifest = self.add(manifest.to_string().as_bytes());
        let Workload::Image(image) = workload("maelstrom-test:upload") else {
            unreachable!("an image")
        };
        Image {
            pinned: Some(manifest.to_string()),
            pull: PullPolicy::Cluster,
            ..image
        }
    }
}

impl BlobFetcher for Uploads {
    fn store(&self) -> &BlobStore {
        &self.0
    }

    fn fetch(&self, _: Artifact, _: ProgressCallback) -> BoxFuture<'_, Result<(), RuntimeError>> {
        Box::pin(async { Ok(()) })
    }
}

/// With the containerd store, Docker fails one of the loads in most rounds.
#[tokio::test]
#[ignore = "requires Docker"]
async fn daemons_that_share_an_engine_load_an_image_at_the_same_time() {
    let dir = tempfile::tempdir().expect("a directory");
    let uploads = Arc::new(Uploads(BlobStore::new(dir.path())));
    let nodes = join_all((0..16).map(|_| RuntimeHarness::new())).await;
    let copiers: Vec<_> = nodes
        .iter()
        .map(|node| {
            node.runtime.set_blobs(Arc::<Uploads>::downgrade(&uploads));
            node.runtime.copier().expect("the Docker runtime")
        })
        .collect();
    for _ in 0..5 {
        let image = uploads.add_image(uploads.add(&[0; 1024]));
        let pinned = ImageRef::parse(&image.resolved_reference()).expect("a reference");
        let name = pinned.kept().expect("a digest").to_string();
        let loaded = TestImage { name };

        let results = join_all(copiers.iter().map(|copier| copier.fetch(&image))).await;

        assert!(results.iter().all(Result::is_ok), "{results:?}");
        image::json("GET", &format!("/images/{}/json", loaded.name), None);
    }
}

#[tokio::test]
#[ignore = "requires Docker"]
async fn image_that_lacks_a_layer_is_loaded_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let uploads = Arc::new(Uploads(BlobStore::new(dir.path())));
    let node = RuntimeHarness::new().await;
    node.runtime.set_blobs(Arc::<Uploads>::downgrade(&uploads));
    let copier = node.runtime.copier().expect("the Docker runtime");

    // No other test has an empty archive of this length.
    let layer = uploads.add(&[0; 2048]);
    let image = uploads.add_image(layer);
    let pinned = ImageRef::parse(&image.resolved_reference()).expect("a reference");
    let name = pinned.kept().expect("a digest").to_string();
    let loaded = TestImage { name };
    copier.fetch(&image).await.expect("the first load");

    // Only the containerd store can lose a layer of an image that it lists.
    let info = image::json("GET", "/info", None);
    if info["DriverStatus"].to_string().contains("io.containerd") {
        let containerd = &info["Containerd"];
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let removal = std::process::Command::new("ctr")
            .args(["--address", &text(&containerd["Address"])])
            .args([
                "--namespace",
                &text(&containerd["Namespaces"]["Containers"]),
            ])
            .args(["content", "remove", &layer.to_string()])
            .status();
        assert!(removal.expect("ctr runs").success());

        let local = Image {
            reference: loaded.name.clone(),
            pinned: None,
            pull: PullPolicy::Never,
            ..image.clone()
        };
        let error = copier.fetch(&local).await.expect_err("it is incomplete");
        assert!(!error.to_string().contains("JSON"), "{error}");
    }

    copier.fetch(&image).await.expect("the second load");
    let found = image::json("GET", &format!("/images/{}/json", loaded.name), None);
    assert_eq!(found["RootFS"]["Type"], "layers");
}
