//! Image metadata: exposed ports, health check and command.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::models::ImageInspect;
use bollard::query_parameters::{EventsOptionsBuilder, ListImagesOptions};
use futures_util::StreamExt as _;
use maelstrom_base::time::Wall;
use maelstrom_model::component::Image;
use parking_lot::Mutex;

use super::client::{CallError, Client, LONG_TIMEOUT};

/// Image cache capacity, sized for nodes with many components. Only immutable digest references are
/// cached.
const CACHE_MAX: usize = 1024;

/// Docker's default timeout and interval of a health check.
const CHECK_TIME: Duration = Duration::from_secs(30);

/// Docker's default number of failed checks after which a container is unhealthy.
const CHECK_RETRIES: u32 = 3;

/// The `HEALTHCHECK` of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ImageCheck {
    pub(super) command: Vec<String>,
    pub(super) timeout: Duration,
    pub(super) interval: Duration,
    /// The start period, and the intervals of all retries.
    pub(super) patience: Duration,
}

/// Runtime configuration declared by an image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ImageMetadata {
    pub(super) id: String,
    /// The TCP ports of `EXPOSE`.
    pub(super) ports: Vec<u16>,
    /// Whether `EXPOSE` has a port of any protocol.
    pub(super) has_ports: bool,
    pub(super) check: Option<ImageCheck>,
    /// The paths declared by the image's `VOLUME` instructions.
    pub(super) volumes: Vec<String>,
    pub(super) entrypoint: Vec<String>,
    pub(super) command: Vec<String>,
    /// CPU architecture (OCI name), such as `arm64`.
    pub(super) processor: Option<String>,
}

impl ImageMetadata {
    /// The port of `EXPOSE`, if there is exactly one.
    pub(super) fn port(&self) -> Option<u16> {
        match self.ports[..] {
            [port] => Some(port),
            _ => None,
        }
    }
}

/// A cache of inspected images.
#[derive(Debug, Default)]
pub(super) struct ImageCache(Mutex<BTreeMap<String, ImageMetadata>>);

impl ImageCache {
    /// Returns an image's metadata. Fails with Docker's error if the image is not present locally.
    pub(super) async fn metadata(
        &self,
        client: &Client,
        image: &Image,
    ) -> Result<ImageMetadata, CallError> {
        self.metadata_of(client, image.resolved_reference()).await
    }

    /// Like [`Self::metadata`], for a reference or an image ID.
    pub(super) async fn metadata_of(
        &self,
        client: &Client,
        name: String,
    ) -> Result<ImageMetadata, CallError> {
        // Tags are mutable, so images referenced by tag are inspected every time.
        let is_fixed = name.contains('@') || name.starts_with("sha256:");
        if is_fixed && let Some(metadata) = self.0.lock().get(&name).cloned() {
            return Ok(metadata);
        }

        let metadata = read(&client.inspect_image(&name).await?);
        if is_fixed {
            let mut cache = self.0.lock();
            if cache.len() >= CACHE_MAX {
                cache.clear();
            }
            cache.insert(name, metadata.clone());
        }
        Ok(metadata)
    }
}

/// The names of all images, with their tags or digests. An image that was built here has its ID as its
/// digest.
pub(super) async fn list(client: &Client) -> Result<Vec<String>, CallError> {
    let options: Option<ListImagesOptions> = None;
    let call = client.call("list images", LONG_TIMEOUT, async |docker| {
        docker.list_images(options).await
    });
    let names = call.await?.into_iter().flat_map(|image| {
        let id = &image.id;
        let repository = |tag: &String| Some(tag.rsplit_once(':')?.0.to_owned());
        let ids: Vec<String> = image
            .repo_tags
            .iter()
            .filter_map(repository)
            .map(|name| format!("{name}@{id}"))
            .collect();
        let tags = image.repo_tags.into_iter();
        tags.chain(image.repo_digests).chain(ids)
    });
    Ok(names.filter(|name| !name.starts_with("<none>")).collect())
}

/// Resolves at Docker's first event since the given time that changes [`list`], or when the connection
/// breaks, because events may then be lost.
pub(super) async fn changed(client: &Client, since: Wall) {
    let events = ["create", "delete", "import", "load", "pull", "tag", "untag"];
    let filters = [("type", vec!["image"]), ("event", events.to_vec())];
    let options = EventsOptionsBuilder::new()
        .since(&format!("{}.{:03}", since.0 / 1000, since.0 % 1000))
        .filters(&filters.into_iter().collect())
        .build();

    let docker = client.docker();
    let mut events = std::pin::pin!(docker.events(Some(options)));
    tokio::select! {
        _ = events.next() => {}
        _ = client.lost() => {}
    }
}

fn read(found: &ImageInspect) -> ImageMetadata {
    let Some(config) = &found.config else {
        return ImageMetadata::default();
    };

    let ports = config
        .exposed_ports
        .iter()
        .flatten()
        .filter_map(|port| port.strip_suffix("/tcp")?.parse().ok());

    let check = config.healthcheck.as_ref().and_then(|check| {
        let (kind, words) = check.test.as_deref()?.split_first()?;
        let command = match kind.as_str() {
            "CMD" => words.to_vec(),
            "CMD-SHELL" => ["/bin/sh", "-c"]
                .into_iter()
                .map(str::to_owned)
                .chain(words.first().cloned())
                .collect(),
            _ => return None,
        };

        // Zero selects the default.
        let positive = |value: Option<i64>| u64::try_from(value?).ok().filter(|value| *value > 0);
        let time = |nanos| positive(nanos).map(Duration::from_nanos);
        let retries = positive(check.retries).and_then(|count| u32::try_from(count).ok());
        let interval = time(check.interval).unwrap_or(CHECK_TIME);
        let tries = interval.saturating_mul(retries.unwrap_or(CHECK_RETRIES));
        Some(ImageCheck {
            command,
            timeout: time(check.timeout).unwrap_or(CHECK_TIME),
            interval,
            patience: tries.saturating_add(time(check.start_period).unwrap_or_default()),
        })
    });

    ImageMetadata {
        id: found.id.clone().unwrap_or_default(),
        ports: ports.collect(),
        has_ports: config.exposed_ports.iter().flatten().next().is_some(),
        check: check.filter(|check| !check.command.is_empty()),
        volumes: config.volumes.clone().unwrap_or_default(),
        entrypoint: config.entrypoint.clone().unwrap_or_default(),
        command: config.cmd.clone().unwrap_or_default(),
        processor: found.architecture.clone(),
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::{HealthConfig, ImageConfig};

    use super::*;

    fn image_metadata(ports: &[&str], test: &[&str]) -> ImageMetadata {
        let texts = |all: &[&str]| {
            all.iter()
                .map(|text| (*text).to_owned())
                .collect::<Vec<_>>()
        };
        let healthcheck = HealthConfig {
            test: Some(texts(test)),
            ..HealthConfig::default()
        };
        let config = ImageConfig {
            exposed_ports: Some(texts(ports)),
            healthcheck: Some(healthcheck),
            ..ImageConfig::default()
        };
        read(&ImageInspect {
            config: Some(config),
            ..ImageInspect::default()
        })
    }

    #[test]
    fn a_single_exposed_port_is_used_and_several_are_ignored() {
        for (ports, port) in [
            (&["3000/tcp"][..], Some(3000)),
            (&["3000/tcp", "53/udp"], Some(3000)),
            (&["80/tcp", "443/tcp"], None),
            (&[], None),
        ] {
            assert_eq!(image_metadata(ports, &[]).port(), port, "{ports:?}");
        }
    }

    #[test]
    fn a_udp_port_is_a_port() {
        assert!(image_metadata(&["53/udp"], &[]).has_ports);
        assert!(!image_metadata(&[], &[]).has_ports);
    }

    #[test]
    fn a_health_check_is_read_in_both_of_its_forms() {
        let command = |test: &[&str]| {
            image_metadata(&[], test)
                .check
                .map(|check| check.command.join(" "))
        };
        assert_eq!(
            command(&["CMD", "pg_isready", "-q"]).as_deref(),
            Some("pg_isready -q")
        );
        assert_eq!(
            command(&["CMD-SHELL", "curl -f localhost || exit 1"]).as_deref(),
            Some("/bin/sh -c curl -f localhost || exit 1")
        );
        assert_eq!((command(&["NONE"]), command(&[])), (None, None));
    }
}
