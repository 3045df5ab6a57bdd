//! The network of containers whose definition names none: a bridge on which they cannot reach each other.
//! On Docker's default bridge, any container reaches any port of the others.
//!
//! All nodes and clusters on an engine share the network, and it is never removed.

use std::sync::atomic::{AtomicBool, Ordering};

use bollard::models::NetworkCreateRequest;
use tokio::sync::Mutex;

use super::client::{CallError, Client, QUICK, SLOW};

const NAME: &str = "maelstrom";

/// The option of the bridge driver that lets containers of one network reach each other.
const ICC: &str = "com.docker.network.bridge.enable_icc";

#[derive(Debug, Default)]
pub(super) struct PrivateNetwork {
    /// Held while the network is made: older engines would make two with one name.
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
                // Another node on this engine may have made it.
                found = find().await.map_err(|error| made.err().unwrap_or(error));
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
        options: Some([(ICC.to_owned(), "false".to_owned())].into()),
        ..NetworkCreateRequest::default()
    };
    let call = client.call("create network", SLOW, async |docker| {
        docker.create_network(request).await
    });
    call.await.map(drop)
}
