//! A node's copy of the cluster state: the [`writer`] thread, the [`store`] on disk, and the [`Catalog`],
//! which shares the rows, the routing table and change notifications. Only the writer changes it.

#![cfg_attr(not(test), warn(clippy::too_many_lines, clippy::allow_attributes))]

pub mod certificate_keys;
mod cluster_key;
mod encrypted_values;
mod image_credentials;
pub mod image_digest;
mod run_grants;
pub mod store;
pub mod tls_keys;
pub mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use maelstrom_activation::endpoints::{EndpointSet, EndpointSets};
use maelstrom_admin::api::{ApiError, ErrorCode};
use maelstrom_base::id::{ComponentName, InstanceId, NodeId, ProjectName, SourceName};
use maelstrom_crdt::{Key, Kind, Registry, Row};
use maelstrom_model::Component;
use maelstrom_model::blob::Artifact;
use maelstrom_model::cfg::{CfgKey, CfgName, NotTextError, SettingValue, VALUE_MAX};
use maelstrom_model::node_mode::NodeMode;
use maelstrom_node::ComponentDefinitions;
use maelstrom_node::binding::ProjectNode;
use maelstrom_proxy::components::ComponentLookup;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::nodes::NodeModes;
use maelstrom_registry::rows::settings::{Setting, SettingRows};
use maelstrom_registry::rows::snapshot_keys::SnapshotKeyRows;
use maelstrom_registry::rows::{Definitions, ParsedRow, Rows as _};
use maelstrom_registry::secrets::{self, SecretError};
use maelstrom_router::Table;
use maelstrom_runtime::InstanceSpec;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, watch};

pub use cluster_key::ClusterKey;

/// An error that prevents a setting from being delivered to an instance.
#[derive(Debug, thiserror::Error)]
pub enum SettingError {
    #[error("{key} does not exist but is required by component {component}; create the setting \
         with `maelctl cfg put {}=VALUE` (add --component {component} to set it for this component only)", key.name)]
    Missing {
        key: CfgKey,
        component: ComponentName,
    },
    #[error("{0}: {1}")]
    Key(CfgKey, EditError),
    #[error("{0} {1}")]
    Decrypt(CfgKey, SecretError),
    #[error("{0} {1}")]
    Value(CfgKey, NotTextError),
    #[error("{0}")]
    Variable(EditError),
}

/// The definitions and the routing table, shared by all readers.
#[derive(Debug)]
pub struct Catalog {
    definitions: RwLock<Definitions>,
    pub table: Arc<ArcSwap<Table>>,
    pub endpoint_sets: Arc<EndpointSets>,
    /// Encrypts secrets.
    pub cluster_key: ClusterKey,
    /// Nodes whose permanent removal is durable.
    pub removed: watch::Sender<BTreeSet<NodeId>>,
    pub modes: watch::Sender<NodeModes>,
    /// The peers whose rows this node has fetched since it started. Updated only while it has a
    /// subscriber, and after those rows were announced.
    pub synced: watch::Sender<BTreeSet<NodeId>>,
    changes: watch::Sender<u64>,
    /// Components whose definition or settings changed, for the node task.
    changed: Mutex<BTreeSet<ComponentName>>,
    has_changed: Notify,
    /// Wakes the embedded queue's controller.
    pub queue_changed: Notify,
    /// Notifies tasks that follow the runs of a schedule.
    run_updates: Mutex<BTreeMap<SourceName, watch::Sender<u64>>>,
}

impl Catalog {
    pub fn node_mode(&self, node: NodeId) -> NodeMode {
        let modes = self.modes.borrow();
        modes.get(&node).map(|set| set.mode).unwrap_or_default()
    }

    pub fn new(definitions: Definitions, cluster_key: ClusterKey) -> Self {
        cluster_key
            .keyring
            .send_replace(cluster_key.keyring_with(&definitions.keyring.0));
        let catalog = Self {
            removed: watch::Sender::new(definitions.nodes.removed()),
            modes: watch::Sender::new(definitions.nodes.modes()),
            definitions: RwLock::new(definitions),
            table: Arc::new(ArcSwap::from_pointee(Table::default())),
            endpoint_sets: Arc::default(),
            cluster_key,
            synced: watch::Sender::default(),
            changes: watch::Sender::new(0),
            changed: Mutex::default(),
            has_changed: Notify::new(),
            queue_changed: Notify::new(),
            run_updates: Mutex::default(),
        };
        catalog.rebuild_routes();
        catalog
    }

    /// Parses all rows on all CPUs.
    pub fn load(registry: &Registry, cluster_key: ClusterKey) -> Self {
        let rows: Vec<_> = registry.registers().collect();
        let parsed = parallel_map(&rows, |(key, register)| {
            ParsedRow::read(key, Some(register))
        });
        Self::new(parsed.into_iter().flatten().collect(), cluster_key)
    }

    pub fn read(&self) -> RwLockReadGuard<'_, Definitions> {
        self.definitions.read()
    }

    /// The current definition of a component, which is usable without holding the read lock.
    pub fn definition(&self, name: &ComponentName) -> Option<Arc<Component>> {
        Some(Arc::clone(&self.read().component(name)?.value))
    }

    fn change(&self, change: impl FnOnce(&mut Definitions)) {
        self.change_silently(change);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Like [`Self::change`], but without notifying definition watchers. Used for rows that are not
    /// definitions, such as run history.
    fn change_silently(&self, change: impl FnOnce(&mut Definitions)) {
        change(&mut self.definitions.write());
    }

    /// Subscribes to durable changes of a schedule's run history.
    pub fn run_updates(&self, name: &SourceName) -> watch::Receiver<u64> {
        let mut senders = self.run_updates.lock();
        senders
            .entry(name.clone())
            .or_insert_with(|| watch::Sender::new(0))
            .subscribe()
    }

    /// Notifies subscribers to a schedule's run history.
    fn notify_runs(&self, name: &SourceName) {
        let mut senders = self.run_updates.lock();
        if let Some(sender) = senders.get(name) {
            if sender.receiver_count() == 0 {
                senders.remove(name);
            } else {
                sender.send_modify(|count| *count += 1);
            }
        }
    }

    /// Notifies subscribers that changes to these rows were committed or rolled back.
    fn announce(&self, keys: &[Key]) {
        for key in keys {
            match key.kind() {
                Kind::KEYRING => {
                    let keyring = self.cluster_key.keyring_with(&self.read().keyring.0);
                    self.cluster_key.keyring.send_replace(keyring);
                }
                Kind::NODE => {
                    let removed = self.read().nodes.removed();
                    let modes = self.read().nodes.modes();
                    self.removed.send_replace(removed);
                    self.modes.send_replace(modes);
                }
                Kind::QUEUED_EVENT => self.queue_changed.notify_one(),
                Kind::RUNS => {
                    if let Ok(name) = key.name().parse() {
                        self.notify_runs(&name);
                    }
                }
                _ => {}
            }
        }

        let components = self.definitions.write().announce(keys);
        if !components.is_empty() {
            self.changed.lock().extend(components);
            self.has_changed.notify_one();
        }
    }

    /// The components that changed since the last call.
    pub fn take_changed(&self) -> BTreeSet<ComponentName> {
        std::mem::take(&mut *self.changed.lock())
    }

    /// Waits until a component has changed.
    pub async fn has_changed(&self) {
        self.has_changed.notified().await;
    }

    /// Subscribes to definition changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Encodes the value of a setting as a row. Returns a warning if a plain value is stored as a
    /// secret because the setting already is one.
    pub fn setting_row(
        &self,
        key: &CfgKey,
        value: &[u8],
        is_secret: bool,
    ) -> Result<(Row, Option<String>), ApiError> {
        if value.len() > VALUE_MAX {
            let size = value.len();
            let message =
                format!("{key} is {size} bytes; the limit for a setting is {VALUE_MAX} bytes");
            return Err(ApiError::new(ErrorCode::TooLarge, message)
                .hint("use a volume, or add the file to the image"));
        }

        let was_secret = self
            .read()
            .settings
            .get(key)
            .is_some_and(Setting::is_secret);
        if !is_secret && !was_secret {
            return Ok((secrets::plain(value), None));
        }

        let row_key = SettingRows::key(&key.row_name())?;
        let sealed = self.cluster_key.encrypt(&row_key, value);
        let row =
            sealed.map_err(|error| ApiError::new(ErrorCode::Internal, format!("{key} {error}")))?;
        let stays = || {
            format!(
                "{key} remains a secret; to store a plaintext value, first remove the secret with `maelctl cfg rm`"
            )
        };
        Ok((row, (!is_secret).then(stays)))
    }

    /// Decrypts a component's settings for a starting instance.
    ///
    /// # Errors
    /// A user-facing message if a setting is missing or cannot be decrypted.
    pub fn decrypted_settings(
        &self,
        component: &Component,
    ) -> Result<Vec<SettingValue>, SettingError> {
        let definitions = self.read();
        let mut values = Vec::new();
        for resolved in definitions.settings.resolve(component) {
            let key = || resolved.key.clone();
            let row =
                resolved
                    .setting
                    .and_then(Setting::row)
                    .ok_or_else(|| SettingError::Missing {
                        key: key(),
                        component: component.name.clone(),
                    })?;

            let row_key = SettingRows::key(&resolved.key.row_name())
                .map_err(|error| SettingError::Key(key(), error))?;
            let plain = self
                .cluster_key
                .decrypt(&row_key, row)
                .map_err(|error| SettingError::Decrypt(key(), error))?;
            let value = SettingValue::new(resolved.to.to, &plain);
            values.push(SettingValue {
                permissions: resolved.to.permissions,
                ..value.map_err(|error| SettingError::Value(key(), error))?
            });
        }
        Ok(values)
    }

    /// Decrypts the password of a snapshot key. `None` if the key is unknown or unreadable.
    pub fn snapshot_password(&self, id: &String) -> Option<String> {
        let row = self.read().snapshot_keys.0.get(id)?.clone();
        let row_key = SnapshotKeyRows::key(id).ok()?;
        Some(hex::encode(self.cluster_key.decrypt(&row_key, &row).ok()?))
    }

    /// Builds the spec of a new instance.
    ///
    /// # Errors
    /// As [`Self::decrypted_settings`].
    pub fn instance_spec(
        &self,
        id: InstanceId,
        component: Arc<Component>,
        fingerprint: String,
    ) -> Result<InstanceSpec, SettingError> {
        let cfg = self.decrypted_settings(&component)?;
        let component = self
            .with_variables(component)
            .map_err(SettingError::Variable)?;
        Ok(InstanceSpec::new(
            id,
            self.with_login(component),
            fingerprint,
            cfg,
        ))
    }

    /// Returns the artifacts referenced by definitions, revisions and releases. Blocks for a few
    /// milliseconds per hundred components.
    pub fn artifacts(&self) -> BTreeSet<Artifact> {
        let mut all = self.read().project_artifacts();
        self.for_each_revision(|_, component| all.extend(component.artifacts()));
        all
    }

    /// Visits the current and earlier definitions of all components, holding the read lock. Those
    /// of a newer version lack the fields that this one does not know.
    pub fn for_each_revision(&self, mut visit: impl FnMut(&Definitions, &Component)) {
        let names: Vec<_> = self.read().names().cloned().collect();
        for name in names {
            // Lock per component to avoid blocking the writer.
            let definitions = self.read();
            if let Some(current) = definitions.component(&name) {
                visit(&definitions, &current.value);
            }
            for doc in definitions.unparsed_documents(&name) {
                if let Some(component) = Component::parse_lossy(&name, &doc) {
                    visit(&definitions, &component);
                }
            }
        }
    }

    /// Returns the source that shadows `source` with the same host and path.
    pub fn shadowed_by(&self, source: &SourceName) -> Option<SourceName> {
        let table = self.table.load();
        let mut pairs = table.shadowed().iter();
        let pair = pairs.find(|pair| pair.loser == *source)?;
        Some(pair.winner.clone())
    }

    /// Builds a new routing table and publishes it to the data plane.
    fn rebuild_routes(&self) {
        let definitions = self.read();
        let routes = definitions.sources.values().map(|source| {
            let component = definitions.component(&source.value.component);
            let live = component.map(|entry| {
                (
                    Arc::clone(&entry.value),
                    self.endpoint_sets.get(&entry.value.name),
                )
            });
            (&*source.value, live)
        });
        let unreadable: Vec<_> = definitions.unreadable_routes().collect();
        let table = Table::build(routes.chain(unreadable.iter().map(|route| (route, None))));
        drop(definitions);

        for shadowed in table.shadowed() {
            tracing::warn!(
                winner = %shadowed.winner, loser = %shadowed.loser,
                "route conflict: two event sources have the same host and path"
            );
        }
        self.table.store(Arc::new(table));
    }
}

impl ComponentDefinitions for Catalog {
    fn component(&self, name: &ComponentName) -> Option<(Arc<Component>, String)> {
        let definitions = self.read();
        let component = &definitions.component(name)?.value;
        Some((Arc::clone(component), definitions.fingerprint(component)))
    }

    fn has_minimum(&self, name: &ComponentName) -> bool {
        self.read().components.has_minimum(name)
    }

    fn is_releasing(&self, project: &ProjectName) -> bool {
        self.read().is_releasing(project)
    }

    fn is_updating(&self, project: &ProjectName) -> bool {
        self.read().is_updating(project)
    }

    fn awaits_job(&self, name: &ComponentName) -> bool {
        self.read().awaited_job(name).is_some()
    }

    fn is_outgoing(&self, name: &ComponentName) -> bool {
        self.read().is_outgoing(name)
    }

    fn possible_dependencies(&self, name: &ComponentName) -> Vec<(ComponentName, bool)> {
        self.read().possible_dependencies(name)
    }

    fn members(&self, project: &ProjectName) -> Vec<Arc<Component>> {
        let definitions = self.read();
        let row = definitions.projects.get(project).into_iter();
        row.flat_map(|row| &row.members.components)
            .filter_map(|name| Some(Arc::clone(&definitions.component(name)?.value)))
            .collect()
    }

    fn project_node(&self, project: &ProjectName) -> Option<ProjectNode> {
        self.read().project_nodes.get(project).cloned()
    }

    fn stop_order(&self, running: &[ComponentName]) -> BTreeMap<ComponentName, Vec<ComponentName>> {
        maelstrom_registry::stop_order::stop_order(&self.read(), running)
    }
}

impl ComponentLookup for Catalog {
    fn live(&self, name: &ComponentName) -> Option<(Arc<Component>, Arc<EndpointSet>)> {
        Some((self.definition(name)?, self.endpoint_sets.get(name)))
    }

    fn host(&self, name: &ComponentName) -> Option<String> {
        self.read().sources.host(name).map(str::to_owned)
    }

    fn setting(&self, component: &ComponentName, name: &CfgName) -> Option<Vec<u8>> {
        let definitions = self.read();
        let (key, setting) = definitions.settings.effective(component, name);
        let row_key = SettingRows::key(&key.row_name()).ok()?;
        self.cluster_key.decrypt(&row_key, setting?.row()?).ok()
    }
}

/// Maximum item count for single-threaded processing. At 2 µs per item, this takes about 0.25 ms,
/// less than spawning threads.
const PARALLEL_THRESHOLD: usize = 128;

/// Order-preserving map that runs in parallel on all CPUs for large inputs.
fn parallel_map<I: Sync, O: Send>(items: &[I], act: impl Fn(&I) -> O + Sync) -> Vec<O> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if items.len() <= PARALLEL_THRESHOLD || cores == 1 {
        return items.iter().map(act).collect();
    }

    let act = &act;
    std::thread::scope(|scope| {
        let parts = items.chunks(items.len().div_ceil(cores));
        let started: Vec<_> = parts
            .map(|part| scope.spawn(move || part.iter().map(act).collect::<Vec<O>>()))
            .collect();
        let mut all = Vec::with_capacity(items.len());
        for part in started {
            match part.join() {
                Ok(part) => all.extend(part),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        all
    })
}

/// Runs both closures and returns the result of the first. If `is_long`, the first runs on its own
/// thread at the same time.
fn run_both<O: Send>(is_long: bool, first: impl FnOnce() -> O + Send, second: impl FnOnce()) -> O {
    if !is_long {
        second();
        return first();
    }
    std::thread::scope(|scope| {
        let first = scope.spawn(first);
        second();
        first
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::ClusterId;
    use maelstrom_base::time::Wall;
    use maelstrom_crdt::{Hlc, WritePrecondition};
    use maelstrom_model::blob::Digest;
    use maelstrom_registry::rows::json_row;
    use maelstrom_registry::rows::projects::ReleaseOwner;
    use maelstrom_registry::rows::releases::{ReleaseRows, ReleaseSide};
    use maelstrom_transport::token::Secret;
    use serde_json::json;

    use super::*;

    #[test]
    fn parallel_map_preserves_order() {
        for count in [0, 1, PARALLEL_THRESHOLD, PARALLEL_THRESHOLD + 1, 1000] {
            let items: Vec<usize> = (0..count).collect();
            assert_eq!(
                parallel_map(&items, |item| item * 2),
                items.iter().map(|item| item * 2).collect::<Vec<_>>()
            );
        }
    }

    #[test]
    fn uploads_of_unreadable_definitions_revisions_and_releases_stay_referenced() {
        let newer = |upload| json!({"command": ["serve"], "files": Digest([upload; 32]), "brand_new": true});
        let revision =
            json!({"number": 1, "fingerprint": "a", "at": 1, "why": "put", "doc": newer(2)});
        let target = ReleaseSide::Target.row_name(&"shop".parse::<ReleaseOwner>().unwrap(), 7);
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        for (kind, name, doc) in [
            (Kind::COMPONENT, "shop-web", newer(1)),
            (
                Kind::REVISIONS,
                "shop-web",
                json!({"revisions": [revision]}),
            ),
            (
                ReleaseRows::KIND,
                &target,
                json!({"components": {"shop-web": {"doc": newer(3)}}}),
            ),
        ] {
            registry
                .put(kind, name, json_row(&doc), WritePrecondition::Any, Wall(1))
                .unwrap();
        }
        let key = ClusterKey::new(ClusterId(1), &Secret::from_bytes([1; 32]));
        let found = Catalog::load(&registry, key).artifacts();
        let expected = [1, 2, 3].map(|upload| Artifact::Archive(Digest([upload; 32])));
        assert_eq!(found.into_iter().collect::<Vec<_>>(), expected);
    }
}
