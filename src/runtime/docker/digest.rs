//! Resolves an image tag to its registry digest, falling back to the locally pulled digest. Locally
//! built images use their ID.

use std::time::Duration;

use bollard::auth::DockerCredentials;

use super::client::Client;
use super::local_image;
use super::login;
use super::pull::{ImageReferenceParts, is_denied, is_unreachable};
use crate::model::component::Image;
use crate::model::failure::Phase;
use crate::model::image::ImageRef;
use crate::runtime::{ImageDigest, RuntimeError};

/// Registry request timeout. Responses take about 100 ms; kept short because a component put blocks
/// on it even when offline.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Longer than [`REGISTRY_TIMEOUT`], because an access check has no fallback.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(6);

/// Resolves an image's digest. The error explains why resolution failed.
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
        && (response.as_ref()).is_err_and(|error| is_denied(&error.message))
    {
        // Retry anonymously, as pulls do.
        response = query(None).await;
    }
    let why = match response {
        Ok(found) => match found.descriptor.digest.filter(|digest| is_digest(digest)) {
            Some(digest) => return Ok(of_registry(digest)),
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
    let request = client.call("inspect", REGISTRY_TIMEOUT, async |docker| {
        docker.inspect_image(name).await
    });
    let Ok(local) = request.await else {
        let reason = format!("{why}, and this node does not have the image");
        return Err(RuntimeError::new(Phase::Pull, reason));
    };
    if let Some(digest) = fetched(name, &local.repo_digests.unwrap_or_default()) {
        return Ok(of_registry(digest));
    }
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

/// See [`crate::runtime::Runtime::verify_pull_access`].
pub(super) async fn verify_pull_access(client: &Client, image: &Image) -> Result<(), RuntimeError> {
    let name = image.resolved_reference();
    let reference = ImageReferenceParts::of(&name);
    let (login, how) = match image.credentials {
        Some(_) => (
            login::find(image, &reference).await,
            "with the component's credentials",
        ),
        None => (None, "without credentials"),
    };
    let credentials = login.map(|login| login.credentials);
    let call = client.call("manifest inspect", VERIFY_TIMEOUT, async |docker| {
        docker.inspect_registry_image(&name, credentials).await
    });
    call.await.map(drop).map_err(|error| {
        let reason = format!(
            "cannot verify pull access to registry {} {how} ({error})",
            reference.registry
        );
        RuntimeError::new(Phase::Pull, reason)
    })
}

fn of_registry(digest: String) -> ImageDigest {
    ImageDigest {
        digest,
        is_local: false,
    }
}

/// The image's digest in the repository that `name` refers to.
fn fetched(name: &str, digests: &[String]) -> Option<String> {
    let wanted = repository(name);
    let found = digests.iter().filter(|text| repository(text) == wanted);
    found
        .filter_map(|text| text.split_once('@'))
        .map(|(_, digest)| digest.to_owned())
        .find(|digest| is_digest(digest))
}

/// The name without tag and digest, in Docker's short form.
fn repository(text: &str) -> &str {
    let name = ImageReferenceParts::of(text).name;
    let name = name
        .strip_prefix("docker.io/")
        .or_else(|| name.strip_prefix("index.docker.io/"))
        .unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

fn is_digest(text: &str) -> bool {
    ImageRef::parse(&format!("x@{text}")).is_ok()
}

#[cfg(test)]
mod tests {
    use super::super::client::engine::Engine;
    use super::*;
    use crate::model::component::Workload;
    use crate::runtime::InstanceSpec;

    const ONE: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";
    const TWO: &str = "sha256:2222222222222222222222222222222222222222222222222222222222222222";

    async fn resolve(registry: (u16, String), local: (u16, String)) -> Result<String, String> {
        let engine = Engine::start(move |line| {
            let response = match line {
                line if line.contains("/distribution/team/app:1/json") => registry.clone(),
                line if line.contains("/images/team/app:1/json") => local.clone(),
                _ => (200, "OK".to_owned()),
            };
            async { response }
        });
        let client = Client::connect(engine.host()).await.expect("it answers");
        let spec = InstanceSpec::example("team/app:1");
        let Workload::Image(image) = &spec.component.workload else {
            panic!("it has an image")
        };
        digest(&client, image)
            .await
            .map(|found| found.digest)
            .map_err(|error| error.reason)
    }

    fn registry_down() -> (u16, String) {
        (
            500,
            r#"{"message":"dial tcp: lookup registry-1.docker.io: no such host"}"#.to_owned(),
        )
    }

    fn local_image(digests: &str) -> (u16, String) {
        (
            200,
            format!(r#"{{"Id":"sha256:00","RepoDigests":{digests}}}"#),
        )
    }

    #[tokio::test]
    async fn registry_digest_takes_precedence_over_local_image() {
        let body = format!(r#"{{"Descriptor":{{"digest":"{ONE}"}},"Platforms":[]}}"#);
        let local = local_image(&format!(r#"["team/app@{TWO}"]"#));
        assert_eq!(resolve((200, body), local).await, Ok(ONE.to_owned()));
    }

    #[tokio::test]
    async fn unreachable_registry_falls_back_to_pulled_digest() {
        let local = local_image(&format!(
            r#"["mirror.example/team/app@{ONE}","team/app@{TWO}"]"#
        ));
        assert_eq!(resolve(registry_down(), local).await, Ok(TWO.to_owned()));
        let reason = resolve(registry_down(), local_image("[]"))
            .await
            .expect_err("an image that was loaded has none");
        assert!(
            reason.contains("is unreachable") && reason.contains("loaded on the other nodes"),
            "{reason}"
        );
        let built = (200, format!(r#"{{"Id":"{ONE}","RepoDigests":[]}}"#));
        assert_eq!(resolve(registry_down(), built).await, Ok(ONE.to_owned()));
        let reason = resolve(
            registry_down(),
            (404, r#"{"message":"no such image"}"#.to_owned()),
        )
        .await
        .expect_err("it is not there");
        assert!(
            reason.contains("registry docker.io is unreachable")
                && reason.contains("does not have the image"),
            "{reason}"
        );
    }

    #[test]
    fn equivalent_image_names_are_recognized() {
        let digests = [format!("nginx@{ONE}")];
        for name in [
            "nginx:1",
            "library/nginx:1",
            "docker.io/library/nginx",
            "docker.io/nginx:2",
        ] {
            assert_eq!(fetched(name, &digests), Some(ONE.to_owned()), "{name}");
        }
        for name in ["other:1", "ghcr.io/nginx:1", "team/nginx:1"] {
            assert_eq!(fetched(name, &digests), None, "{name}");
        }
    }
}
