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
use super::pull::{ImageReferenceParts, LOGIN_HINT, is_denied, is_unreachable};
use crate::{ImageDigest, RuntimeError};

/// Registry request timeout. Responses take about 100 ms; kept short because a component put blocks
/// on it even when offline.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);

/// The same if only the registry's image will do. Docker makes up to five requests in a row.
const REQUIRED_TIMEOUT: Duration = Duration::from_secs(30);

/// See [`crate::Runtime::digest`].
pub(super) async fn digest(client: &Client, image: &Image) -> Result<ImageDigest, RuntimeError> {
    let name = image.reference.as_str();
    let reference = ImageReferenceParts::of(name);
    let is_required = image.pull == PullPolicy::Always;
    let limit = if is_required {
        REQUIRED_TIMEOUT
    } else {
        REGISTRY_TIMEOUT
    };
    let query = |login: Option<DockerCredentials>| {
        client.call("manifest inspect", limit, async move |docker| {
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

    let error = match response.map(|found| found.descriptor.digest.filter(|it| is_digest(it))) {
        Ok(Some(digest)) => {
            return Ok(ImageDigest {
                digest,
                is_local: false,
                outage: None,
            });
        }
        Ok(None) => CallError {
            status: Some(200),
            ..CallError::other("the digest is invalid".to_owned())
        },
        Err(error) => error,
    };

    // Docker Hub denies access to what does not exist, and an image without an owner is never private.
    let is_absent =
        error.is_missing() || (is_denied(&error.message) && !reference.name.contains('/'));
    let why = explain(reference.registry, &error, is_absent, limit);
    let failed = |reason| RuntimeError {
        unavailable: !is_absent,
        ..RuntimeError::new(Phase::Pull, reason)
    };

    // Fall back to this node's own image, unless the definition asks for the registry's.
    if image.pinned.is_some() || (is_required && !is_absent) {
        return Err(failed(why));
    }
    let local = client.inspect_image(name).await.ok();
    let Some(digest) = local.and_then(|it| it.id).filter(|id| is_digest(id)) else {
        return Err(failed(why));
    };

    local_image::keep(client, image, &digest, &digest).await;
    Ok(ImageDigest {
        digest,
        is_local: true,
        outage: (!is_absent).then_some(why),
    })
}

/// Says why a registry has returned no digest.
fn explain(registry: &str, error: &CallError, is_absent: bool, limit: Duration) -> String {
    if is_absent {
        format!("registry {registry} has no such tag")
    } else if error.status.is_none() {
        // An unresponsive registry shows up as a timeout of our Docker call.
        let seconds = limit.as_secs();
        format!("registry {registry} is unreachable, or has not answered within {seconds} s")
    } else if is_unreachable(&error.message) {
        format!("registry {registry} is unreachable")
    } else if is_denied(&error.message) {
        format!("registry {registry} has denied the node access ({LOGIN_HINT})")
    } else {
        format!("registry {registry} returned no digest ({error})")
    }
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
    const DENIED: (u16, &str) = (403, r#"{"message":"denied: requested access is denied"}"#);
    const LIMITED: (u16, &str) = (500, r#"{"message":"toomanyrequests: rate limit"}"#);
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
        assert_eq!(reason, "registry docker.io is unreachable");
    }

    #[tokio::test]
    async fn local_image_never_replaces_a_registry_pin() {
        for (registry, is_outage) in [
            (DOWN, true),
            (DENIED, true),
            (LIMITED, true),
            (ABSENT, false),
        ] {
            let found = resolve(registry, true, Some(ONE)).await;
            assert_eq!(found.map_err(|error| error.unavailable), Err(is_outage));
        }
    }
}
