//! Image pulls. Concurrent pulls of an image are coalesced, progress is summed over layers, and
//! registry errors get actionable messages.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bollard::errors::Error;
use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptionsBuilder;
use futures_util::StreamExt as _;
use maelstrom_base::time::{Backoff, Mono};
use maelstrom_io::clock::Clock;
use maelstrom_model::component::{Image, PullPolicy};
use maelstrom_model::failure::Phase;
use maelstrom_model::image::ImageRef;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::super::{BlobFetcher, Progress, ProgressCallback, RuntimeError};
use super::client::Client;
use super::image_load;
use super::local_image;
use super::login::{self, RegistryAuth};

/// Inactivity timeout for pulls. Docker reports progress several times a second, but can be silent
/// for 30 s while connecting or unpacking a large layer.
const INACTIVITY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a pull is repeated while its registry is overloaded, and the pause between attempts.
const RETRY_TIME: Duration = Duration::from_secs(90);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

pub(super) const LOGIN_HINT: &str = "for a private image, give its service `x-maelstrom: {credentials: {username: NAME, \
    password: \"${TOKEN}\"}}`, or run `docker login` on each node";

/// Image reference and credentials. Pulls with different credentials must not be coalesced.
type PullKey = (String, Option<(String, String)>);

#[derive(Debug, Clone, Default)]
struct PullState {
    done: u64,
    total: Option<u64>,
    result: Option<Result<(), RuntimeError>>,
}

/// Pulls images, coalescing concurrent pulls of the same image.
#[derive(Debug, Default)]
pub(super) struct ImagePuller {
    running: Arc<Mutex<BTreeMap<PullKey, watch::Receiver<PullState>>>>,
    pub(super) blobs: OnceLock<Weak<dyn BlobFetcher>>,
}

impl ImagePuller {
    /// Pulls an image, or joins a pull in progress. If the caller goes away, the pull continues,
    /// because the next start will need it.
    pub(super) async fn pull(
        &self,
        client: &Arc<Client>,
        image: &Image,
        progress: &ProgressCallback,
    ) -> Result<(), RuntimeError> {
        let login = image
            .credentials
            .as_ref()
            .map(|login| (login.username.clone(), login.password.clone()));
        let key = (image.resolved_reference(), login);
        let mut state = self.join(client, image, key);

        loop {
            let now = state.borrow_and_update().clone();
            if let Some(result) = now.result {
                return result;
            }
            progress(Progress::Pulling(now.done, now.total));
            if state.changed().await.is_err() {
                // The pull task was canceled by daemon shutdown.
                let reason = format!("the pull of image {} was canceled", image.reference);
                return Err(RuntimeError::new(Phase::Pull, reason));
            }
        }
    }

    /// Returns the fetcher for cluster-stored blobs.
    ///
    /// # Errors
    /// No blob store was configured, or the daemon is shutting down.
    pub(super) fn blobs(&self) -> Result<Arc<dyn BlobFetcher>, RuntimeError> {
        let missing = || {
            RuntimeError::new(
                Phase::Pull,
                "storage for uploaded images and files is not available on this node".to_owned(),
            )
        };
        self.blobs.get().and_then(Weak::upgrade).ok_or_else(missing)
    }

    fn join(
        &self,
        client: &Arc<Client>,
        image: &Image,
        key: PullKey,
    ) -> watch::Receiver<PullState> {
        let mut pulls = self.running.lock();
        // Share an in-flight pull of the same image, unless its task died without a result.
        if let Some(state) = pulls.get(&key)
            && state.has_changed().is_ok()
        {
            return state.clone();
        }

        let (sender, state) = watch::channel(PullState::default());
        pulls.insert(key.clone(), state.clone());
        drop(pulls);

        let all = Arc::clone(&self.running);
        let client = Arc::clone(client);
        let image = image.clone();
        let blobs = self.blobs();
        maelstrom_io::telemetry::spawn("docker-pull", async move {
            let result = match (image.pull, blobs) {
                (PullPolicy::Cluster, Ok(blobs)) => {
                    let state = sender.clone();
                    let progress = move |progress| {
                        if let Progress::Pulling(done, _) = progress {
                            state.send_modify(|state| state.done = done);
                        }
                    };
                    image_load::load(&client, &*blobs, &image, Arc::new(progress)).await
                }
                (PullPolicy::Cluster, Err(error)) => Err(error),
                _ => fetch(&client, &image, &sender).await,
            };

            // Remove the entry before publishing the result, so that later callers start a new
            // pull.
            all.lock().remove(&key);
            sender.send_modify(|state| state.result = Some(result));
        });
        state
    }
}

async fn fetch(
    client: &Client,
    image: &Image,
    state: &watch::Sender<PullState>,
) -> Result<(), RuntimeError> {
    let login = login::find(image, &ImageReferenceParts::of(&image.reference)).await;
    let result = fetch_with(client, image, login.as_ref(), state).await;
    match result {
        // Retry anonymously: the image may be public and the node's credentials expired.
        Err(error)
            if is_denied(&error.reason)
                && login.as_ref().is_some_and(|login| login.is_from_node) =>
        {
            let result = fetch_with(client, image, None, state).await;
            result.map_err(|_| error)
        }
        result => result,
    }
}

async fn fetch_with(
    client: &Client,
    image: &Image,
    login: Option<&RegistryAuth>,
    state: &watch::Sender<PullState>,
) -> Result<(), RuntimeError> {
    let exact = image.resolved_reference();
    let reference = ImageReferenceParts::of(&exact);
    let options = CreateImageOptionsBuilder::new()
        .from_image(reference.name)
        .tag(reference.tag)
        .build();
    let credentials = login.map(|login| login.credentials.clone());
    let docker = client.docker();
    let begin = || docker.create_image(Some(options.clone()), None, credentials.clone());
    let mut lines = begin();

    let clock = Clock::new();
    let mut failures = 0;
    let mut layers = LayerProgress::default();
    let mut lost = std::pin::pin!(client.lost());
    loop {
        let line = tokio::select! {
            line = tokio::time::timeout(INACTIVITY_TIMEOUT, lines.next()) => line,
            lost = &mut lost => return Err(lost.at(Phase::Pull)),
        };
        match line {
            Ok(Some(Ok(line))) => {
                layers.update(&line);
                let (done, total) = layers.sum();
                state.send_if_modified(|state| {
                    let changed = (state.done, state.total) != (done, total);
                    state.done = done;
                    state.total = total;
                    changed
                });
            }
            Ok(Some(Err(error)))
                if is_overloaded(&text_of(&error)) && clock.mono().since(Mono(0)) < RETRY_TIME =>
            {
                failures += 1;
                tracing::info!(image = image.reference, %error, failures, "retrying a pull");
                tokio::time::sleep(RETRY_BACKOFF.pause(failures, fastrand::u64(..))).await;
                lines = begin();
            }
            Ok(Some(Err(error))) => return Err(explain(client, image, &reference, login, &error)),
            Ok(None) => {
                let digest = ImageRef::parse(&exact).ok().and_then(|image| image.digest);
                if let Some(digest) = digest {
                    local_image::keep(client, image, &digest, &exact).await;
                }
                return Ok(());
            }
            Err(_) => {
                let registry = reference.registry;
                return Err(failed(format!(
                    "cannot pull image {}: registry {registry} sent no data for {} s; check the \
                     network, or load the image on this node with `docker load`",
                    image.reference,
                    INACTIVITY_TIMEOUT.as_secs()
                )));
            }
        }
    }
}

fn failed(reason: String) -> RuntimeError {
    RuntimeError::new(Phase::Pull, reason)
}

/// Builds the error for a missing image whose pull policy is `never`.
pub(super) fn missing_image_error(image: &Image) -> RuntimeError {
    failed(format!(
        "image {} is not present on this node and the pull policy is `never`; load the image with \
         `docker load`, or use the pull policy `missing`",
        image.reference
    ))
}

fn explain(
    client: &Client,
    image: &Image,
    reference: &ImageReferenceParts<'_>,
    login: Option<&RegistryAuth>,
    error: &Error,
) -> RuntimeError {
    let call = client.explain("pull", error);
    if call.unavailable {
        return call.at(Phase::Pull);
    }

    let text = if let Error::DockerStreamError { error } = error {
        error
    } else {
        &call.message
    };
    RuntimeError {
        unavailable: is_transient_outage(text),
        ..failed(advice(&image.reference, reference.registry, login, text))
    }
}

/// Converts Docker's error into an actionable message. Wording varies across registries and Docker
/// releases, so unrecognized errors pass through unchanged.
fn advice(image: &str, registry: &str, login: Option<&RegistryAuth>, text: &str) -> String {
    let lowercase = text.to_lowercase();
    let has = |words: &[&str]| words.iter().any(|word| lowercase.contains(word));

    if is_unreachable(text) {
        return format!(
            "cannot pull image {image}: registry {registry} is unreachable; check the network, or \
             load the image on this node with `docker load` (Docker: {text})"
        );
    }
    if has(&["toomanyrequests", "too many requests", "rate limit"]) {
        return format!(
            "registry {registry} is rate limiting pulls of image {image}; set registry credentials on the component, or try \
             again later"
        );
    }
    if has(&[
        "manifest unknown",
        "manifest for",
        "name unknown",
        "not found: manifest",
        ": not found",
    ]) {
        return format!(
            "image {image} not found in registry {registry}; check the image name and tag (Docker: {text})"
        );
    }
    if is_denied(text) {
        let hint = match login {
            Some(login) if login.is_from_node => {
                "the registry rejected the credentials stored by `docker login` on this node; log \
                 in again, or set credentials on the component"
            }
            Some(_) => {
                "the registry rejected the component's credentials; check that they are valid and grant pull access"
            }
            None => &format!(
                "image not found or pull access denied; check the image name; {LOGIN_HINT}"
            ),
        };
        return format!(
            "cannot pull image {image} from registry {registry}: {hint} (Docker: {text})"
        );
    }
    format!("cannot pull image {image} from registry {registry}: {text}")
}

/// Whether the error is a registry authentication or authorization failure.
pub(super) fn is_denied(text: &str) -> bool {
    let lowercase = text.to_lowercase();
    [
        "unauthorized",
        "authentication required",
        "incorrect username",
        "no basic auth",
        "denied",
    ]
    .iter()
    .any(|pattern| lowercase.contains(pattern))
}

fn text_of(error: &Error) -> String {
    if let Error::DockerStreamError { error: text }
    | Error::DockerResponseServerError { message: text, .. } = error
    {
        text.to_lowercase()
    } else {
        String::new()
    }
}

/// Whether the registry has reset the connection, or answered with 429 or 5xx. Docker passes that on only
/// as text.
fn is_overloaded(lowercase: &str) -> bool {
    [
        "connection reset",
        "unexpected eof",
        "\": eof",
        "toomanyrequests",
        "too many requests",
        "500 internal server error",
        "502 bad gateway",
        "503 service unavailable",
        "504 gateway",
    ]
    .iter()
    .any(|pattern| lowercase.contains(pattern))
}

/// Whether the error is a transient registry outage. An unknown host is more likely a typo.
fn is_transient_outage(text: &str) -> bool {
    is_overloaded(&text.to_lowercase()) || (is_unreachable(text) && !text.contains("no such host"))
}

/// Whether a Docker error indicates an unreachable registry.
pub(super) fn is_unreachable(text: &str) -> bool {
    let lowercase = text.to_lowercase();
    [
        "no such host",
        "connection refused",
        "i/o timeout",
        "deadline exceeded",
        "network is unreachable",
        "no route to host",
        "client.timeout",
        "tls handshake timeout",
        "server misbehaving",
        "temporary failure",
        "connection reset",
        "awaiting headers",
    ]
    .iter()
    .any(|pattern| lowercase.contains(pattern))
}

/// The parts of an image reference that a pull needs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ImageReferenceParts<'a> {
    pub(super) name: &'a str,
    /// Tag or digest. Never empty, or Docker would pull all tags.
    tag: &'a str,
    pub(super) registry: &'a str,
}

impl<'a> ImageReferenceParts<'a> {
    pub(super) fn of(text: &'a str) -> Self {
        let (name, tag) = if let Some((name, digest)) = text.split_once('@') {
            // A tag next to a digest has no effect.
            (split_tag(name).0, digest)
        } else {
            split_tag(text)
        };
        let registry = match name.split_once('/') {
            Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
            _ => "docker.io",
        };
        Self {
            name,
            tag,
            registry,
        }
    }
}

fn split_tag(text: &str) -> (&str, &str) {
    match text.rsplit_once(':') {
        // A colon before the last slash introduces the registry's port, not a tag.
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (text, "latest"),
    }
}

/// The downloaded bytes and the size of each layer, as far as Docker has reported them.
#[derive(Debug, Default)]
struct LayerProgress(BTreeMap<String, (u64, Option<u64>)>);

impl LayerProgress {
    fn update(&mut self, line: &CreateImageInfo) {
        let (Some(layer), Some(status)) = (&line.id, &line.status) else {
            return;
        };

        let number = |value: Option<i64>| value.and_then(|value| u64::try_from(value).ok());
        let detail = line.progress_detail.as_ref();
        let entry = self.0.entry(layer.clone()).or_default();
        match status.as_str() {
            "Downloading" => {
                entry.0 = number(detail.and_then(|detail| detail.current)).unwrap_or(entry.0);
                entry.1 = number(detail.and_then(|detail| detail.total)).or(entry.1);
            }
            "Download complete" | "Pull complete" | "Verifying Checksum" => {
                entry.0 = entry.1.unwrap_or(entry.0)
            }
            _ => {}
        }
    }

    /// Bytes so far, and the total once the size of every layer in progress is known.
    fn sum(&self) -> (u64, Option<u64>) {
        let done = self.0.values().map(|layer| layer.0).sum();
        let known: u64 = self.0.values().filter_map(|layer| layer.1).sum();
        let open = self
            .0
            .values()
            .any(|layer| layer.0 > 0 && layer.1.is_none());
        (done, (known > 0 && !open).then_some(known))
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::ProgressDetail;

    use super::*;

    fn line(layer: &str, status: &str, current: i64, total: i64) -> CreateImageInfo {
        let detail = ProgressDetail {
            current: Some(current),
            total: Some(total),
        };
        let progress_detail = (total > 0).then_some(detail);
        CreateImageInfo {
            id: Some(layer.into()),
            status: Some(status.into()),
            progress_detail,
            ..Default::default()
        }
    }

    #[test]
    fn reference_is_parsed_like_docker() {
        for (text, name, tag, registry) in [
            ("nginx", "nginx", "latest", "docker.io"),
            ("team/app:1.2", "team/app", "1.2", "docker.io"),
            (
                "localhost:5000/app",
                "localhost:5000/app",
                "latest",
                "localhost:5000",
            ),
            (
                "ghcr.io/a/b:3@sha256:00",
                "ghcr.io/a/b",
                "sha256:00",
                "ghcr.io",
            ),
        ] {
            assert_eq!(
                ImageReferenceParts::of(text),
                ImageReferenceParts {
                    name,
                    tag,
                    registry
                },
                "{text}"
            );
        }
    }

    #[test]
    fn progress_is_the_sum_over_all_layers() {
        let mut layers = LayerProgress::default();
        layers.update(&line("a", "Pulling fs layer", 0, 0));
        assert_eq!(layers.sum(), (0, None));
        layers.update(&line("a", "Downloading", 10, 100));
        layers.update(&line("b", "Downloading", 5, 50));
        assert_eq!(layers.sum(), (15, Some(150)));
        layers.update(&line("a", "Download complete", 0, 0));
        layers.update(&line("a", "Extracting", 3, 100));
        assert_eq!(layers.sum(), (105, Some(150)));
    }

    #[test]
    fn registry_outage_is_not_a_definition_error() {
        assert!(is_transient_outage(
            "dial tcp 10.0.0.1:5000: connect: connection refused"
        ));
        assert!(!is_transient_outage(
            "dial tcp: lookup typo.example: no such host"
        ));
        assert!(!is_transient_outage("manifest unknown"));
        assert!(is_transient_outage(
            "received unexpected HTTP status: 503 Service Unavailable"
        ));
    }

    #[test]
    fn errors_of_registries_say_which_image_and_what_to_do() {
        for (text, expected) in [
            (
                "Get \"https://r.example/v2/\": dial tcp: lookup r.example: no such host",
                "is unreachable",
            ),
            (
                "manifest for r.example/x:9 not found: manifest unknown",
                "not found in registry r.example",
            ),
            (
                "failed to resolve reference \"r.example/x:9\": r.example/x:9: not found",
                "not found in registry r.example",
            ),
            (
                "pull access denied for x, repository does not exist or may require 'docker login'",
                "credentials",
            ),
            (
                "toomanyrequests: You have reached your pull rate limit",
                "is rate limiting pulls",
            ),
            ("disk full", "from registry r.example: disk full"),
        ] {
            let words = advice("r.example/x:9", "r.example", None, text);
            assert!(
                words.contains(expected) && words.contains("r.example/x:9"),
                "{words}"
            );
        }
    }
}
