//! Resolves an image tag to its registry digest, or else to the ID of the local image.
//!
//! Only the registry can tell whether it has an image: the containerd image store reports
//! `RepoDigests` even for an image that was built here.

use std::time::Duration;

use bollard::auth::DockerCredentials;
use maelstrom_model::component::{Image, PullPolicy};
use maelstrom_model::failure::Phase;
use maelstrom_model::image::ImageRef;

use super::client::{CallError, Client};
use super::local_image;
use super::login;
use super::pull::{ImageReferenceParts, is_denied, is_unreachable};
use crate::{ImageDigest, RuntimeError};

/// Registry request timeout. Responses take about 100 ms; kept short because a component put blocks
/// on it even when offline.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);

/// See [`crate::Runtime::digest`].
pub(super) async fn digest(client: &Client, image: &Image) -> Result<ImageDigest, RuntimeError> {
    let name = image.reference.as_str();
    let reference = ImageReferenceParts::of(name);
    let query = |login: Option<DockerCredentials>| {
        client.call("manifest inspect", REGISTRY_TIMEOUT, async move |docker| {
            docker.inspect_registry_image(name, login).await
        })
    };

    let login = login::find(image, &reference).await;
    let mut response = query(login.clone().map(|login| login.credentials)).await;
    if login.is_some_and(|login| login.is_from_node)
        && response
            .as_ref()
            .is_err_and(|error| is_denied(&error.message))
    {
        // Retry anonymously, as pulls do.
        response = query(None).await;
    }

    let is_absent = response.as_ref().is_err_and(CallError::is_missing);
    let why = match response {
        Ok(found) => match found.descriptor.digest.filter(|digest| is_digest(digest)) {
            Some(digest) => {
                return Ok(ImageDigest {
                    digest,
                    is_local: false,
                });
            }
            None => format!(
                "registry {} did not return a valid digest for the image",
                reference.registry
            ),
        },
        // An unresponsive registry shows up as a timeout of our Docker call.
        Err(error) if error.status.is_none() || is_unreachable(&error.message) => {
            format!("registry {} is unreachable", reference.registry)
        }
        Err(error) => format!(
            "registry {} returned no digest ({error})",
            reference.registry
        ),
    };

    // Fall back to this node's own image, unless the definition asks for the registry's.
    if image.pinned.is_some() || image.pull == PullPolicy::Always {
        return Err(RuntimeError {
            unavailable: !is_absent,
            ..RuntimeError::new(Phase::Pull, why)
        });
    }
    let Ok(local) = client.inspect_image(name).await else {
        let reason = format!("{why}, and this node does not have the image");
        return Err(RuntimeError::new(Phase::Pull, reason));
    };
    let Some(digest) = local.id.filter(|id| is_digest(id)) else {
        let reason = format!(
            "{why}; using this node's local image, which must also be loaded on the other nodes"
        );
        return Err(RuntimeError::new(Phase::Pull, reason));
    };

    local_image::keep(client, image, &digest, &digest).await;
    Ok(ImageDigest {
        digest,
        is_local: true,
    })
}

fn is_digest(text: &str) -> bool {
    ImageRef::parse(&format!("x@{text}")).is_ok()
}

#[cfg(test)]
mod tests {
    use maelstrom_model::component::Workload;

    use super::super::client::engine::Engine;
    use super::*;
    use crate::InstanceSpec;

    const ONE: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";
    const TWO: &str = "sha256:2222222222222222222222222222222222222222222222222222222222222222";

    /// Resolves `team/app:1` on an engine that has an image with the ID [`TWO`] under that name, if
    /// `has_local`. As in the containerd store, the image has a repository digest.
    async fn resolve(
        registry: (u16, &str),
        has_local: bool,
        pinned: Option<&str>,
    ) -> Result<(String, bool), RuntimeError> {
        let registry = (registry.0, registry.1.to_owned());
        let engine = Engine::start(move |line| {
            let response = match line {
                line if line.contains("/distribution/team/app:1/json") => registry.clone(),
                line if line.contains("/images/team/app:1/json") && has_local => (
                    200,
                    format!(r#"{{"Id":"{TWO}","RepoDigests":["team/app@{TWO}"]}}"#),
                ),
                line if line.contains("/images/team/app:1/json") => {
                    (404, r#"{"message":"no such image"}"#.to_owned())
                }
                _ => (200, "OK".to_owned()),
            };
            async { response }
        });
        let client = Client::connect(engine.host()).await.expect("it answers");
        let spec = InstanceSpec::example("team/app:1");
        let Workload::Image(image) = &spec.component.workload else {
            panic!("it has an image")
        };
        let image = Image {
            pinned: pinned.map(str::to_owned),
            ..image.clone()
        };
        digest(&client, &image)
            .await
            .map(|found| (found.digest, found.is_local))
    }

    const DOWN: (u16, &str) = (
        500,
        r#"{"message":"dial tcp: lookup registry-1.docker.io: no such host"}"#,
    );
    const ABSENT: (u16, &str) = (404, r#"{"message":"manifest unknown"}"#);

    #[tokio::test]
    async fn registry_digest_takes_precedence_over_local_image() {
        let body = format!(r#"{{"Descriptor":{{"digest":"{ONE}"}},"Platforms":[]}}"#);
        let found = resolve((200, &body), true, None).await;
        assert_eq!(found, Ok((ONE.to_owned(), false)));
    }

    #[tokio::test]
    async fn image_is_local_unless_the_registry_has_it() {
        for registry in [DOWN, ABSENT] {
            let found = resolve(registry, true, None).await;
            assert_eq!(found, Ok((TWO.to_owned(), true)), "{registry:?}");
        }
        let reason = resolve(DOWN, false, None)
            .await
            .expect_err("it is not there")
            .reason;
        assert!(
            reason.contains("registry docker.io is unreachable")
                && reason.contains("does not have the image"),
            "{reason}"
        );
    }

    #[tokio::test]
    async fn local_image_never_replaces_a_registry_pin() {
        for (registry, is_outage) in [(DOWN, true), (ABSENT, false)] {
            let found = resolve(registry, true, Some(ONE)).await;
            assert_eq!(found.map_err(|error| error.unavailable), Err(is_outage));
        }
    }
}
