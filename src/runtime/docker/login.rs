//! Resolves registry credentials from the component, falling back to the daemon user's
//! `docker login` configuration or credential helper.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bollard::auth::DockerCredentials;
use docker_credential::{CredentialRetrievalError, DockerCredential};
use maelstrom_io::disk::on_disk;
use maelstrom_model::component::Image;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Semaphore, oneshot};

use super::pull::ImageReferenceParts;

/// The name under which `docker login` stores the login for Docker Hub.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

/// Timeout for a credential helper. Fetching a new password from a cloud provider takes about a
/// second.
const HELPER_TIMEOUT: Duration = Duration::from_secs(5);

/// Bounds the threads that a hung credential helper can hold: the library cannot cancel a lookup.
const LOOKUPS_MAX: usize = 32;

/// Concurrency limits for credential lookups. Kept per registry, so that one hung helper does not
/// block other registries.
static LOOKUPS: Mutex<BTreeMap<String, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Registry credentials and their origin.
#[derive(Clone)]
pub(super) struct RegistryAuth {
    pub(super) credentials: DockerCredentials,
    /// Whether the credentials come from the node rather than the component.
    pub(super) is_from_node: bool,
}

/// Finds the credentials for an image's registry: the component's if set, otherwise the node's.
pub(super) async fn find(
    image: &Image,
    reference: &ImageReferenceParts<'_>,
) -> Option<RegistryAuth> {
    let (credentials, is_from_node) = match &image.credentials {
        Some(own) => (login(&own.username, &own.password), false),
        None => (of_node(&config_dir()?, reference.registry).await?, true),
    };
    let credentials = DockerCredentials {
        serveraddress: Some(reference.registry.to_owned()),
        ..credentials
    };
    Some(RegistryAuth {
        credentials,
        is_from_node,
    })
}

fn login(username: &str, password: &str) -> DockerCredentials {
    DockerCredentials {
        username: Some(username.to_owned()),
        password: Some(password.to_owned()),
        ..DockerCredentials::default()
    }
}

fn token(token: &str) -> DockerCredentials {
    DockerCredentials {
        identitytoken: Some(token.to_owned()),
        ..DockerCredentials::default()
    }
}

/// The Docker CLI's configuration directory. systemd does not set `HOME` for root services.
fn config_dir() -> Option<PathBuf> {
    let own = std::env::var_os("DOCKER_CONFIG").filter(|dir| !dir.is_empty());
    own.map(PathBuf::from)
        .or_else(|| Some(std::env::home_dir()?.join(".docker")))
}

async fn of_node(dir: &Path, registry: &str) -> Option<DockerCredentials> {
    let file = dir.join("config.json");
    // A read error is not reported, because most nodes have no Docker `config.json`.
    let text = on_disk(move || std::fs::read(file).ok()).await??;

    let permits = Arc::clone(
        LOOKUPS
            .lock()
            .entry(registry.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(LOOKUPS_MAX))),
    );

    let lookup = async {
        let permit = permits.acquire_owned().await.ok()?;
        let registry = registry.to_owned();
        let (reply, response) = oneshot::channel();
        // Use a dedicated thread: on the blocking pool, a hung credential helper would delay
        // shutdown.
        let thread = std::thread::Builder::new().spawn(move || {
            let _permit = permit;
            _ = reply.send(stored(&text, &registry));
        });
        thread.ok()?;
        response.await.ok()?
    };

    let found = tokio::time::timeout(HELPER_TIMEOUT, lookup).await;
    found
        .inspect_err(|_| tracing::warn!(registry, "the Docker credential helper timed out"))
        .ok()?
}

/// Looks up a registry in Docker's `config.json`. Blocks while a credential helper runs.
fn stored(config: &[u8], registry: &str) -> Option<DockerCredentials> {
    let server = if registry == "docker.io" {
        DOCKER_HUB_SERVER
    } else {
        registry
    };

    let normalized = normalize(config);
    match docker_credential::get_credential_from_reader(
        normalized.as_deref().unwrap_or(config),
        server,
    ) {
        Ok(DockerCredential::IdentityToken(secret)) => return Some(token(&secret)),
        Ok(DockerCredential::UsernamePassword(user, secret)) => return Some(login(&user, &secret)),
        Err(CredentialRetrievalError::ConfigReadError) => {
            tracing::warn!("cannot read Docker's config.json")
        }
        // Do not log the error: it may contain a secret from the helper's output.
        Err(_) => tracing::debug!(server, "no stored registry credentials"),
    }
    None
}

/// Normalizes `config.json` so that the credential library matches Docker, which ignores empty
/// fields, and all inline logins if `credsStore` is set.
fn normalize(config: &[u8]) -> Option<Vec<u8>> {
    let mut config: Value = serde_json::from_slice(config).ok()?;
    let has_store = config["credsStore"]
        .as_str()
        .is_some_and(|name| !name.is_empty());
    let logins = config.get_mut("auths")?.as_object_mut()?;

    if has_store {
        logins.clear();
    }
    for fields in logins.values_mut().filter_map(Value::as_object_mut) {
        fields.retain(|_, value| value.as_str() != Some(""));
    }
    serde_json::to_vec(&config).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn credential_lookup_matches_docker_cli() {
        let config = json!({"auths": {
            DOCKER_HUB_SERVER: {"auth": "aHViOnB3"},
            "r.example:5000": {"auth": "bWU6YTpi", "identitytoken": ""},
            "https://old.example/v2/": {"auth": "b2xkOnB3"},
            "t.example": {"auth": "", "identitytoken": "long"},
            "empty.example": {},
        }});
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("config.json"), config.to_string()).expect("written");
        for (registry, expected) in [
            ("docker.io", Some(login("hub", "pw"))),
            ("r.example:5000", Some(login("me", "a:b"))),
            ("old.example", Some(login("old", "pw"))),
            ("t.example", Some(token("long"))),
            ("empty.example", None),
            ("r.example", None),
        ] {
            assert_eq!(of_node(dir.path(), registry).await, expected, "{registry}");
        }
        // A registry's helper takes precedence over its inline login, even if the helper fails.
        let mut config = config;
        config["credHelpers"] = json!({DOCKER_HUB_SERVER: "not-installed"});
        assert_eq!(stored(config.to_string().as_bytes(), "docker.io"), None);
        config["credsStore"] = json!("not-installed");
        assert_eq!(stored(config.to_string().as_bytes(), "old.example"), None);
        assert_eq!(stored(b"{}", "docker.io"), None);
    }
}
