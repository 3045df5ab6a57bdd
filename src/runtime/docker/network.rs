//! Default container network: a bridge with inter-container communication disabled, unlike Docker's
//! default bridge, and without access to the cloud metadata service.
//!
//! Shared by all nodes and clusters on an engine, and removed only by a demo that has created it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bollard::models::{NetworkCreateRequest, NetworkInspect};
use ipnet::Ipv4Net;
use maelstrom_base::id::ClusterId;
use maelstrom_base::time::Backoff;
use maelstrom_model::component::{BRIDGE_NAME_OPTION, MTU_OPTION};
use tokio::sync::Mutex;

use super::client::{CallError, Client, LONG_TIMEOUT, SHORT_TIMEOUT};
use super::{LABEL_CLUSTER, firewall};
use crate::mesh_names::{INTERNAL_NETWORK, SHARED_NETWORK};

/// The option of the bridge driver that lets containers of one network reach each other.
const ICC: &str = "com.docker.network.bridge.enable_icc";

/// The start of the interface name of every bridge that Maelstrom creates.
pub(super) const BRIDGE_PREFIX: &str = "br-maelstrom";

/// Fixed bridge interface name, which makes duplicate creation fail. Before Docker 25, concurrent
/// requests could create two networks with one name, leaving both unusable.
const INTERFACE: (&str, &str) = (BRIDGE_NAME_OPTION, BRIDGE_PREFIX);
const INTERNAL_INTERFACE: (&str, &str) = (BRIDGE_NAME_OPTION, "br-maelstrom-i");

/// Attempts and backoff when polling for a network that another node is creating.
const POLL_POLICY: (u32, Backoff) = (
    6,
    Backoff::new(Duration::from_millis(200), Duration::from_secs(2)),
);

#[derive(Debug, Default)]
pub(super) struct PrivateNetwork {
    /// Serializes the creation and removal of networks.
    pub(super) creation_lock: Mutex<()>,
    /// Cloned by each container that is starting on a project network.
    pub(super) starts: Arc<()>,
    /// The range for the subnets of project networks, if it is configured.
    pub(super) pool: OnceLock<Ipv4Net>,
    /// Whether the shared network had IPv6 when it was last inspected.
    has_ipv6: AtomicBool,
    has_warned: AtomicBool,
    /// Set once the metadata service could not be blocked.
    cannot_filter: AtomicBool,
}

impl PrivateNetwork {
    /// Returns the network's name, creating it if missing (`docker network prune` removes it when
    /// all components are scaled to zero). `None` if it cannot be created.
    ///
    /// # Errors
    /// The engine is unreachable, the firewall rule cannot be added, or the internal network, which
    /// has no safe fallback, is unavailable.
    pub(super) async fn name(
        &self,
        client: &Client,
        cluster: ClusterId,
        is_internal: bool,
    ) -> Result<Option<String>, CallError> {
        let name = default_name(is_internal);
        let find = || inspect(client, name);

        let mut found = find().await;
        if found.as_ref().is_err_and(CallError::is_missing) {
            let _guard = self.creation_lock.lock().await;
            found = find().await;
            if found.is_err() {
                let created = create_network(client, cluster, name, is_internal).await;
                found = find().await;
                // Another node on this engine may be creating the network concurrently.
                let is_taken = created
                    .as_ref()
                    .is_err_and(|error| error.message.contains("conflicts with network"));
                for attempt in 1..=POLL_POLICY.0 {
                    if is_taken && found.is_err() {
                        tokio::time::sleep(POLL_POLICY.1.pause(attempt, fastrand::u64(..))).await;
                        found = find().await;
                    }
                }
                found = found.map_err(|error| created.err().unwrap_or(error));
            }
        }

        let has_ipv6 = found
            .as_ref()
            .is_ok_and(|network| network.enable_ipv6 == Some(true));
        let is_same_kind = found
            .as_ref()
            .is_ok_and(|network| network.internal.unwrap_or_default() == is_internal);
        let why = match found.map(|network| network.options.unwrap_or_default()) {
            Ok(options) if is_same_kind && options.get(ICC).is_some_and(|icc| icc == "false") => {
                if !is_internal {
                    self.has_ipv6.store(has_ipv6, Ordering::Relaxed);
                    self.filter_shared().await?;
                }
                return Ok(Some(name.to_owned()));
            }
            Ok(_) => {
                format!(
                    "network {name} already exists and is not managed by Maelstrom; remove the network with `docker network rm`"
                )
            }
            Err(error) if error.unavailable => return Err(error),
            Err(error) => error.to_string(),
        };

        if is_internal {
            return Err(CallError::other(why));
        }
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                why,
                "falling back to Docker's default network, where containers can reach each other and the cloud metadata service"
            );
        }
        Ok(None)
    }

    /// Whether containers on the bridges that were prepared so far cannot reach the metadata service.
    pub(super) fn blocks_metadata(&self) -> bool {
        !self.cannot_filter.load(Ordering::Relaxed)
    }

    pub(super) async fn filter_shared(&self) -> Result<(), CallError> {
        let has_ipv6 = self.has_ipv6.load(Ordering::Relaxed);
        self.filter(BRIDGE_PREFIX, has_ipv6).await
    }

    /// Runs before every start, because a firewall reload removes the rules. They cover `bridge`
    /// and all others of Maelstrom.
    pub(super) async fn filter(&self, bridge: &str, has_ipv6: bool) -> Result<(), CallError> {
        if !firewall::can_filter(bridge) {
            if !self.cannot_filter.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    "containers can reach the cloud metadata service, which may expose this host's cloud credentials; to block access, run maelstromd as root on the Docker host"
                );
            }
            return Ok(());
        }

        let blocked = firewall::filter(&format!("{BRIDGE_PREFIX}+"), has_ipv6).await;
        blocked.map_err(|error| {
            CallError::other(format!(
                "cannot block container access to the cloud metadata service: {error}; install iptables, or allow metadata access with `network: bridge` (in a Compose file, under `x-maelstrom`)"
            ))
        })
    }
}

/// The options that every bridge starts from: the MTU of `dockerd --mtu`, which Docker itself applies
/// only to its default bridge.
pub(super) async fn default_options(client: &Client) -> BTreeMap<String, String> {
    let call = client.call("inspect network", SHORT_TIMEOUT, async |docker| {
        docker.inspect_network("bridge", None).await
    });
    let options = call.await.ok().and_then(|network| network.options);
    // Passing the standard value would override the engine's `default-network-opts`.
    let is_custom_mtu = |(key, value): &(String, String)| key == MTU_OPTION && value != "1500";
    options
        .into_iter()
        .flatten()
        .filter(is_custom_mtu)
        .collect()
}

pub(super) fn default_name(is_internal: bool) -> &'static str {
    if is_internal {
        INTERNAL_NETWORK
    } else {
        SHARED_NETWORK
    }
}

pub(super) async fn inspect(client: &Client, name: &str) -> Result<NetworkInspect, CallError> {
    let call = client.call("inspect network", SHORT_TIMEOUT, async |docker| {
        docker.inspect_network(name, None).await
    });
    call.await
}

async fn create_network(
    client: &Client,
    cluster: ClusterId,
    name: &str,
    is_internal: bool,
) -> Result<(), CallError> {
    let interface = if is_internal {
        INTERNAL_INTERFACE
    } else {
        INTERFACE
    };
    let mut options = default_options(client).await;
    options.extend([(ICC, "false"), interface].map(|(key, value)| (key.into(), value.into())));
    let request = NetworkCreateRequest {
        name: name.to_owned(),
        internal: Some(is_internal),
        driver: Some("bridge".to_owned()),
        options: Some(options.into_iter().collect()),
        labels: Some([(LABEL_CLUSTER.to_owned(), cluster.to_string())].into()),
        ..NetworkCreateRequest::default()
    };

    let call = client.call("create network", LONG_TIMEOUT, async |docker| {
        docker.create_network(request).await
    });
    call.await.map(drop)
}
