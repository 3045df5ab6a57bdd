//! Rotates the cluster secret: installs each new keyring, and retires old secrets.
//!
//! There is no election. A rotation may be meant to evict a compromised node, so no node relies on
//! another one to enforce the deadline.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use crate::base::disk::on_disk;
use crate::base::id::NodeId;
use crate::daemon::agent::Services;
use crate::daemon::agent::task::{Message, NodeInfoUpdate};
use crate::daemon::cluster::{Cluster, identity, join_token};
use crate::daemon::config::Config;
use crate::daemon::context::audit::AuditedWriter;
use crate::daemon::context::controller::{BoxError, Controller, SingletonKey};
use crate::node::ClusterView;
use crate::pki::keyring::Keyring;
use crate::registry::catalog::Catalog;
use crate::registry::rows::keyring;
use crate::transport::token::Secret;

/// Poll interval for rotation completion.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Installs the keyring in the transport, and advertises its newest secret to peers.
pub(crate) struct KeyringController {
    node: NodeId,
    catalog: Arc<Catalog>,
    cluster: Cluster,
    messages: mpsc::Sender<Message>,
    data_dir: PathBuf,
    keyring: watch::Receiver<Keyring>,
    /// The oldest secret that the transport accepts.
    oldest: [u8; 32],
}

impl KeyringController {
    pub(crate) fn new(services: &Services, config: &Config) -> Self {
        Self {
            node: services.me.node,
            catalog: Arc::clone(&services.catalog),
            cluster: services.cluster.clone(),
            messages: services.messages.clone(),
            data_dir: config.data_dir.clone(),
            keyring: services.catalog.cluster_key.keyring.subscribe(),
            oldest: services.catalog.cluster_key.keyring.borrow().live()[0].secret,
        }
    }
}

impl Controller for KeyringController {
    const NAME: &str = "keyring";
    type Key = SingletonKey;
    type State = ();

    fn keys(&mut self) -> BTreeSet<SingletonKey> {
        [SingletonKey].into()
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        let keyring = self.keyring.borrow_and_update().clone();
        let trust = identity::trust(self.catalog.cluster_key.cluster, &keyring, self.node)?;
        self.cluster.transport.set_trust(trust)?;
        let oldest = keyring.live()[0].secret;
        if std::mem::replace(&mut self.oldest, oldest) != oldest {
            // Close connections to all but live members, which have the new secret. The rest were
            // authenticated only with an expired secret.
            let members = self.cluster.members.load();
            self.cluster.transport.close_others(|node| {
                members
                    .all
                    .iter()
                    .any(|one| one.peer.node == node && one.state.is_live())
            });
        }
        let (data_dir, catalog) = (self.data_dir.clone(), Arc::clone(&self.catalog));
        let write = move || {
            let newest =
                || Secret::from_bytes(catalog.cluster_key.keyring.borrow().newest().secret);
            if let Err(error) = join_token::replace_secret(&data_dir, newest) {
                tracing::warn!(%error, "cannot save the rotated cluster key to the data directory; `maelstromd token` may print an outdated token");
            }
        };
        crate::base::telemetry::spawn("token file", on_disk(write));
        let newest = keyring.newest().id();
        let change = NodeInfoUpdate(Box::new(move |info| info.secret_id = Some(newest)));
        let _ = self.messages.send(Message::UpdateInfo(change)).await;
        Ok(())
    }

    async fn wait(&mut self) {
        let _ = self.keyring.changed().await;
    }
}

/// Retires old secrets once all nodes have the newest one, or at the deadline.
pub(crate) struct RotationController {
    catalog: Arc<Catalog>,
    cluster: Cluster,
    view: Arc<ClusterView>,
    writer: AuditedWriter,
    keyring: watch::Receiver<Keyring>,
}

impl RotationController {
    pub(crate) fn new(services: &Services) -> Self {
        Self {
            catalog: Arc::clone(&services.catalog),
            cluster: services.cluster.clone(),
            view: Arc::clone(&services.view),
            writer: services.audited_writer(),
            keyring: services.catalog.cluster_key.keyring.subscribe(),
        }
    }

    /// The ID of each node's newest secret, or `None` for a node that is not live.
    fn holders(&self) -> Vec<Option<String>> {
        // Include the nodes in node bindings, which after a restore from backup are the only record
        // of lost nodes.
        let mut nodes =
            BTreeSet::from_iter(self.catalog.read().node_bindings.by_node().into_keys());
        nodes.retain(|node| !self.catalog.removed.borrow().contains(node));
        let members = self.cluster.members.load();
        nodes.extend(members.all.iter().map(|member| member.peer.node));
        nodes.extend(&members.known.others);
        nodes.insert(self.view.me());
        let status = self.view.status();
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
        BTreeSet::from_iter(self.keyring.borrow().deadline().map(|_| SingletonKey))
    }

    async fn reconcile(&mut self, _: &SingletonKey, (): &mut ()) -> Result<(), BoxError> {
        let edit = keyring::complete(Arc::clone(&self.catalog), self.holders());
        self.writer.edit(edit).await?;
        Ok(())
    }

    async fn wait(&mut self) {
        let _ = self
            .keyring
            .wait_for(|keyring| keyring.deadline().is_some())
            .await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
