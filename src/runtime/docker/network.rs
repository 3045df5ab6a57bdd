//! The network of containers whose definition names none: a bridge on which they cannot reach each other.
//! On Docker's default bridge, any container reaches any port of the others.
//!
//! All nodes and clusters on an engine share the network, and it is never removed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bollard::models::NetworkCreateRequest;
use tokio::sync::Mutex;

use super::client::{CallError, Client, QUICK, SLOW};
use crate::base::time::Backoff;

const NAME: &str = "maelstrom";

/// The option of the bridge driver that lets containers of one network reach each other.
const ICC: &str = "com.docker.network.bridge.enable_icc";

/// The option that names the interface, and its name. Engines before 25 make two networks with one name if two
/// nodes ask at once, and then know neither. They refuse a second one with the same interface.
const INTERFACE: (&str, &str) = ("com.docker.network.bridge.name", "br-maelstrom");

/// How often, and after which pauses, a node looks for the network that another one is making.
const LOOKS: (u32, Backoff) = (
    6,
    Backoff::new(Duration::from_millis(200), Duration::from_secs(2)),
);

#[derive(Debug, Default)]
pub(super) struct PrivateNetwork {
    /// Held while the network is made.
    making: Mutex<()>,
    has_warned: AtomicBool,
}

impl PrivateNetwork {
    /// The name of the network, which is made if it is missing: `docker network prune` removes it while
    /// all components sleep. `None` if this engine cannot make it.
    ///
    /// # Errors
    /// The engine does not answer.
    pub(super) async fn name(&self, client: &Client) -> Result<Option<String>, CallError> {
        let find = || {
            client.call("inspect network", QUICK, async |docker| {
                docker.inspect_network(NAME, None).await
            })
        };
        let mut found = find().await;
        if found.as_ref().is_err_and(CallError::is_missing) {
            let _making = self.making.lock().await;
            found = find().await;
            if found.is_err() {
                let made = make(client).await;
                found = find().await;
                // Another node on this engine may be making it.
                let is_taken = made
                    .as_ref()
                    .is_err_and(|error| error.message.contains("conflicts with network"));
                for looks in 1..=LOOKS.0 {
                    if is_taken && found.is_err() {
                        tokio::time::sleep(LOOKS.1.pause(looks, fastrand::u64(..))).await;
                        found = find().await;
                    }
                }
                found = found.map_err(|error| made.err().unwrap_or(error));
            }
        }
        let why = match found.map(|network| network.options.unwrap_or_default()) {
            Ok(options) if options.get(ICC).is_some_and(|icc| icc == "false") => {
                return Ok(Some(NAME.to_owned()));
            }
            Ok(_) => format!("somebody else has made a network {NAME}; remove it"),
            Err(error) if error.unavailable => return Err(error),
            Err(error) => error.to_string(),
        };
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                why,
                "containers use Docker's default network, and can reach each other"
            );
        }
        Ok(None)
    }
}

async fn make(client: &Client) -> Result<(), CallError> {
    let request = NetworkCreateRequest {
        name: NAME.to_owned(),
        driver: Some("bridge".to_owned()),
        options: Some(
            [(ICC, "false"), INTERFACE]
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
        ),
        ..NetworkCreateRequest::default()
    };
    let call = client.call("create network", SLOW, async |docker| {
        docker.create_network(request).await
    });
    call.await.map(drop)
}
