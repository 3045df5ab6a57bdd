//! Locally built or loaded images, which have no registry digest. Those in use get a retention tag,
//! so that they survive rebuilds under the same name and remain available for rollback.

use bollard::query_parameters::TagImageOptionsBuilder;
use maelstrom_model::component::Image;
use maelstrom_model::image::ImageRef;

use super::client::{Client, SHORT_TIMEOUT};

/// Resolves a pinned image to its retention tag. `None` if this node lacks that exact image.
pub(super) async fn find(client: &Client, image: &Image) -> Option<Image> {
    let digest = image.pinned.as_deref()?;
    let kept = kept(image, digest)?.to_string();
    if client.inspect_image(&kept).await.is_err() {
        let named = client.inspect_image(&image.reference).await.ok()?;
        if named.id? != digest {
            return None;
        }
        keep(client, image, digest, digest).await;
    }

    Some(Image {
        reference: kept,
        pinned: None,
        ..image.clone()
    })
}

/// Tags the image `found` with a tag derived from `digest`, so that `docker image prune` does not
/// remove the image when its component scales to zero.
pub(super) async fn keep(client: &Client, image: &Image, digest: &str, found: &str) {
    let Some(kept) = kept(image, digest) else {
        return;
    };

    let tag = kept.tag.clone().unwrap_or_default();
    let repository = ImageRef { tag: None, ..kept }.to_string();
    let options = TagImageOptionsBuilder::new()
        .repo(&repository)
        .tag(&tag)
        .build();
    let call = client.call("tag", SHORT_TIMEOUT, async |docker| {
        docker.tag_image(found, Some(options)).await
    });
    if let Err(error) = call.await {
        tracing::warn!(image = image.reference, %error, "failed to tag an image, so `docker image prune` may remove it");
    }
}

pub(super) fn kept(image: &Image, digest: &str) -> Option<ImageRef> {
    let named = ImageRef::parse(&image.reference).ok()?;
    let digest = Some(digest.to_owned());
    ImageRef { digest, ..named }.kept()
}
