//! The login for a registry: that of the component, or else the one that `docker login` has stored on
//! this node for the user of the daemon, also by a credential helper.
//!
//! Knows nothing of pulls.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bollard::auth::DockerCredentials;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use super::pull::Reference;
use crate::base::disk::on_disk;
use crate::model::component::Image;

/// The name under which `docker login` stores the login for Docker Hub.
const HUB: &str = "https://index.docker.io/v1/";

/// The user name with which a credential helper returns a token instead of a password.
const TOKEN: &str = "<token>";

/// How long a credential helper may take. One that asks a cloud for a new password takes a second.
const HELPER: Duration = Duration::from_secs(5);

/// A login, and whose it is.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) credentials: DockerCredentials,
    /// Stored on this node, and not in the component.
    pub(super) is_of_node: bool,
}

/// Finds the login for the registry of an image.
pub(super) async fn find(image: &Image, reference: &Reference<'_>) -> Option<Login> {
    let (credentials, is_of_node) = match &image.credentials {
        Some(own) => (login(&own.username, &own.password), false),
        None => (of_node(&config_dir()?, reference.registry).await?, true),
    };
    let credentials = DockerCredentials {
        serveraddress: Some(reference.registry.to_owned()),
        ..credentials
    };
    Some(Login {
        credentials,
        is_of_node,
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

/// Where the `docker` command keeps its settings. systemd gives services of root no `HOME`.
fn config_dir() -> Option<PathBuf> {
    let own = std::env::var_os("DOCKER_CONFIG").filter(|dir| !dir.is_empty());
    own.map(PathBuf::from)
        .or_else(|| Some(std::env::home_dir()?.join(".docker")))
}

async fn of_node(dir: &Path, registry: &str) -> Option<DockerCredentials> {
    let file = dir.join("config.json");
    // Most nodes have no such file.
    let text = on_disk(move || std::fs::read(file).ok()).await??;
    let config: Value = serde_json::from_slice(&text)
        .inspect_err(|error| tracing::warn!(?dir, %error, "cannot read config.json of Docker"))
        .ok()?;
    match stored(&config, registry)? {
        Stored::Here(login) => Some(login),
        Stored::Helper(name, server) => {
            let asked = ask(&name, &server);
            let answer = tokio::time::timeout(HELPER, asked).await;
            if !matches!(answer, Ok(Some(_))) {
                tracing::debug!(helper = name, server, "no login from a credential helper");
            }
            answer.ok().flatten()
        }
    }
}

/// Where a login is.
#[derive(Debug, PartialEq)]
enum Stored {
    Here(DockerCredentials),
    /// The name of a credential helper, and that of the registry for it.
    Helper(String, String),
}

/// Finds a registry in the settings of the `docker` command.
fn stored(config: &Value, registry: &str) -> Option<Stored> {
    let server = if registry == "docker.io" {
        HUB
    } else {
        registry
    };
    let helper = config["credHelpers"][server].as_str();
    let helper = helper.or_else(|| config["credsStore"].as_str());
    if let Some(helper) = helper.filter(|name| !name.is_empty()) {
        return Some(Stored::Helper(helper.to_owned(), server.to_owned()));
    }
    let all = config["auths"].as_object()?;
    // Old versions of Docker wrote addresses such as https://r.example/v2/.
    let host = |name: &str| {
        let name = name.split_once("://").map_or(name, |(_, name)| name);
        name.split('/').next().map(str::to_owned)
    };
    let entry = all.get(server).or_else(|| {
        let mut others = all.iter();
        others.find_map(|(name, entry)| (host(name) == host(server)).then_some(entry))
    })?;
    if let Some(given) = entry["identitytoken"]
        .as_str()
        .filter(|one| !one.is_empty())
    {
        return Some(Stored::Here(token(given)));
    }
    let pair = BASE64_STANDARD.decode(entry["auth"].as_str()?).ok()?;
    let pair = String::from_utf8(pair).ok()?;
    let (username, password) = pair.split_once(':')?;
    Some(Stored::Here(login(username, password)))
}

/// Asks a credential helper, which gets the name of the registry as its input.
async fn ask(helper: &str, server: &str) -> Option<DockerCredentials> {
    let mut command = tokio::process::Command::new(format!("docker-credential-{helper}"));
    command.arg("get").kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(Stdio::null());
    if let Some(home) = std::env::home_dir() {
        command.env("HOME", home);
    }
    let mut helper = command.spawn().ok()?;
    // Closed at the end of this statement, which ends the input.
    helper
        .stdin
        .take()?
        .write_all(server.as_bytes())
        .await
        .ok()?;
    let output = helper.wait_with_output().await.ok()?;
    let answer: Value = serde_json::from_slice(&output.stdout).ok()?;
    let secret = answer["Secret"].as_str()?;
    match answer["Username"].as_str()? {
        TOKEN => Some(token(secret)),
        username => Some(login(username, secret)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_login_is_found_as_the_docker_command_finds_it() {
        let config = json!({"auths": {
            HUB: {"auth": "aHViOnB3"},
            "r.example:5000": {"auth": "bWU6YTpi"},
            "https://old.example/v2/": {"auth": "b2xkOnB3"},
            "t.example": {"auth": "", "identitytoken": "long"},
            "empty.example": {},
        }});
        for (registry, expected) in [
            ("docker.io", Some(login("hub", "pw"))),
            ("r.example:5000", Some(login("me", "a:b"))),
            ("old.example", Some(login("old", "pw"))),
            ("t.example", Some(token("long"))),
            ("empty.example", None),
            ("r.example", None),
        ] {
            assert_eq!(
                stored(&config, registry),
                expected.map(Stored::Here),
                "{registry}"
            );
        }
        let helpers = json!({"credsStore": "pass", "credHelpers": {"r.example": "ecr-login"}});
        for (registry, helper, server) in [
            ("r.example", "ecr-login", "r.example"),
            ("docker.io", "pass", HUB),
        ] {
            let expected = Stored::Helper(helper.to_owned(), server.to_owned());
            assert_eq!(stored(&helpers, registry), Some(expected));
        }
        assert_eq!(stored(&json!({}), "docker.io"), None);
    }
}
