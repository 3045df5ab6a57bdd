//! Rotates the cluster secret: installs each new keyring, and retires old secrets.
//!
//! There is no election. A rotation may be meant to evict a compromised node, so no node relies on
//! another one to enforce the deadline.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_io::disk::on_disk;
use maelstrom_pki::keyring::Keyring;
use maelstrom_registry::rows::keyring;
use maelstrom_transport::token::Secret;
use tokio::sync::watch;

use crate::agent::Agent;
use crate::cluster::{identity, join_token};
use crate::config::Config;
use crate::context::Context;
use crate::context::controller::{BoxError, Controller, LocalController, SingletonKey};

/// Poll interval for rotation completion.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Installs the keyring in the transport, and advertises its newest secret to peers.
pub(crate) struct KeyringController {
    agent: Arc<Agent>,
    data_dir: PathBuf,
    keyring: watch::Receiver<Keyring>,
    /// The oldest secret that the transport accepts.
    oldest: [u8; 32],
}

impl KeyringController {
    pub(crate) fn new(agent: &Arc<Agent>, config: &Config) -> Self {
        let keyring = &agent.context.catalog.cluster_key.keyring;
        Self {
            agent: Arc::clone(agent),
            data_dir: config.data_dir.clone(),
            keyring: keyring.subscribe(),
            oldest: keyring.borrow().live()[0].secret,
        }
    }
}

impl LocalController for KeyringController {
    const NAME: &str = "keyring";

    async fn reconcile(&mut self) -> Result<(), BoxError> {
        let context = &self.agent.context;
        let keyring = self.keyring.borrow_and_update().clone();
        let trust = identity::trust(
            context.catalog.cluster_key.cluster,
            &keyring,
            context.me.node,
        )?;
        context.cluster.transport.set_trust(trust)?;

        let oldest = keyring.live()[0].secret;
        if std::mem::replace(&mut self.oldest, oldest) != oldest {
            tracing::info!(
                "an old cluster key has expired; closing the connections of all but live members"
            );
            // Close connections to all but live members, which have the new secret. The rest were
            // authenticated only with an expired secret.
            let members = context.cluster.members.load();
            context.cluster.transport.close_others(|node| {
                members
                    .all
                    .iter()
                    .any(|member| member.peer.node == node && member.state.is_live())
            });
        }

        let data_dir = self.data_dir.clone();
        let catalog = Arc::clone(&context.catalog);
        let write = move || {
            let newest =
                || Secret::from_bytes(catalog.cluster_key.keyring.borrow().newest().secret);
            if let Err(error) = join_token::replace_secret(&data_dir, newest) {
                tracing::warn!(%error, "cannot save the rotated cluster key to the data directory; `maelstromd token` may print an outdated token");
            }
        };
        maelstrom_io::telemetry::spawn("token file", on_disk(write));

        let newest = keyring.newest().id();
        self.agent
            .update_info(move |info| info.secret_id = Some(newest))
            .await;
        Ok(())
    }

    async fn wait(&mut self) {
        let _ = self.keyring.changed().await;
    }
}

/// Retires old secrets once all nodes have the newest one, or at the deadline.
pub(crate) struct RotationController(pub(crate) Arc<Context>);

impl RotationController {
    /// The ID of each node's newest secret, or `None` for a node that is not live.
    fn holders(&self) -> Vec<Option<String>> {
        let context = &self.0;
        // Include the nodes in node bindings, which after a restore from backup are the only record
        // of lost nodes.
        let mut nodes: BTreeSet<_> = context
            .catalog
            .read()
            .node_bindings
            .by_node()
            .into_keys()
            .collect();
        nodes.retain(|node| !context.catalog.removed.borrow().contains(node));
        let members = context.cluster.members.load();
        nodes.extend(members.all.iter().map(|member| member.peer.node));
        nodes.extend(&members.known.others);
        nodes.insert(context.view.me());

        let status = context.view.status();
        nodes
            .iter()
            .map(|node| status.nodes.get(node)?.secret_id.clone())
            .collect()
    }
}

impl Controller for RotationController {
    const NAME: &str = "rotation";
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        let deadline = self.0.catalog.cluster_key.keyring.borrow().deadline();
        deadline.map(|_| SingletonKey).into_iter().collect()
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        let edit = keyring::complete(self.0.catalog.cluster_key.own, self.holders());
        self.0.audited_edit(edit).await?;
        Ok(())
    }

    async fn wait(&mut self) {
        let mut keyring = self.0.catalog.cluster_key.keyring.subscribe();
        let _ = keyring
            .wait_for(|keyring| keyring.deadline().is_some())
            .await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
