//! Keeps a parked container for the most recently used components that are scaled to zero and that
//! this node would start.
//!
//! Correctness does not depend on this loop: the runtime validates a container when it is claimed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_base::time::Mono;
use maelstrom_io::clock::Clock;
use maelstrom_model::component::Kind;
use maelstrom_placement::forwarding::Destination;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_runtime::InstanceSpec;
use maelstrom_runtime::docker::ParkedContainers;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::task::Message;
use super::{Agent, memory};
use crate::config::Config;
use crate::context::Context;
use crate::context::controller::{BoxError, LocalController};

/// Memory budgeted per parked container: its shim, its supervisor and its kernel objects.
const CONTAINER_MEMORY: u64 = 8 << 20;

/// The share of the node's memory that parked containers may use.
const MEMORY_PERCENT: u64 = 2;

/// Poll interval for changes in placement and node status.
const INTERVAL: Duration = Duration::from_secs(1);

/// Batches changes, and lets the node status reflect a stop.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// After a failure, uses of the component within this time do not cause another attempt.
const FAILURE_BACKOFF: Duration = Duration::from_secs(60);

/// Maximum number of recently used components. A Linux bridge has no more ports than this.
const COMPONENTS_MAX: usize = 1024;

/// How long a use counts as recent. Covers daily schedules.
const RETENTION: Duration = Duration::from_secs(25 * 3600);

pub(crate) struct ParkingController {
    agent: Arc<Agent>,
    pool: ParkedContainers,
    capacity: usize,
    changes: watch::Receiver<u64>,
    /// The parked containers, and when they were parked.
    parked: BTreeMap<ComponentName, (InstanceId, Mono)>,
    /// Components that are parked again only if they are used after this time.
    suspended: BTreeMap<ComponentName, Mono>,
}

impl ParkingController {
    /// Returns `None` if parking is disabled or the runtime does not support it.
    pub(crate) fn new(agent: &Arc<Agent>, config: &Config) -> Option<Self> {
        let pool = agent.context.runtime.parked()?;
        let total = memory::memory(0)?
            .total
            .min(config.memory.unwrap_or(u64::MAX));
        let affordable = usize::try_from(total / 100 * MEMORY_PERCENT / CONTAINER_MEMORY).ok()?;
        let capacity = affordable.min(config.parked_containers.into());

        (capacity > 0).then(|| Self {
            agent: Arc::clone(agent),
            pool,
            capacity,
            changes: agent.context.catalog.changes(),
            parked: BTreeMap::new(),
            suspended: BTreeMap::new(),
        })
    }

    /// The components that should have a parked container, most recently used first.
    fn desired(&mut self) -> Vec<ComponentName> {
        let recent = self.agent.recently_used.list();
        self.suspended.retain(|name, until| {
            recent
                .iter()
                .any(|(at, used)| used == name && *at <= *until)
        });

        let names = recent.into_iter().map(|(_, name)| name);
        names
            .filter(|name| !self.suspended.contains_key(name) && self.would_cold_start(name))
            .take(self.capacity)
            .collect()
    }

    /// Whether a component's next event would cause a cold start on this node.
    fn would_cold_start(&self, name: &ComponentName) -> bool {
        let Context {
            catalog,
            view,
            clock,
            ..
        } = &*self.agent.context;
        let live = catalog.live(name);
        let Some((component, _)) = live.filter(|(it, _)| !it.sleeps_with_project()) else {
            return false;
        };

        // An instance appears in the status just before it claims its container.
        let parked = self.parked.get(name).map(|(id, _)| id.as_str());
        let is_at_zero = view
            .status()
            .instance_reports(name)
            .all(|report| Some(report.id) == parked);
        let is_next_start_local = if is_at_zero {
            matches!(
                view.destination(&component, &[], clock.mono(), 0),
                Destination::Local
            )
        } else {
            // Every run of a job needs a container, so one that missed this run serves the next.
            component.kind == Kind::Job && parked.is_some()
        };

        is_next_start_local
            && component.min_instances == 0
            && !component.overrides.is_stopped
            && ParkedContainers::supports(&component)
            && view.placement().is_schedulable(view.me())
            && view.can_wait(&component)
    }

    fn spec(&self, id: &InstanceId) -> Option<InstanceSpec> {
        let catalog = &self.agent.context.catalog;
        let (component, _) = catalog.live(&id.component())?;
        let fingerprint = catalog.read().fingerprint(&component);
        catalog
            .instance_spec(id.clone(), component, fingerprint)
            .ok()
    }

    /// Forgets the containers that are no longer parked, and discards unwanted and outdated ones.
    async fn prune(&mut self) {
        let has_changed = self.changes.borrow_and_update().has_changed();
        let desired = self.desired();
        for (name, (id, since)) in self.parked.clone() {
            let is_current = || self.spec(&id).is_some_and(|spec| self.pool.matches(&spec));
            if !self.pool.contains(&id) {
                // Do not fight an operator who removes the container, for example to remove its image.
                self.suspended.insert(name.clone(), since);
            } else if desired.contains(&name) && (!has_changed || is_current()) {
                continue;
            }

            self.parked.remove(&name);
            self.reserve(name, None).await;
            self.pool.discard(&id);
        }
    }

    async fn park(&mut self, name: ComponentName) -> Result<(), BoxError> {
        let id = InstanceId::new(&name, fastrand::u64(..));
        let spec = self
            .spec(&id)
            .ok_or("cannot load the component's settings")?;

        let fingerprint = spec.version.clone();
        let since = self.agent.context.clock.mono();
        self.pool.park(spec).await?;

        self.parked.insert(name.clone(), (id.clone(), since));
        self.reserve(name, Some((id.clone(), fingerprint))).await;
        tracing::info!(instance = %id, "parked a container (prewarmed for the next cold start)");
        Ok(())
    }

    async fn reserve(&self, name: ComponentName, next: Option<(InstanceId, String)>) {
        let message = Message::Input(name, ActivationInput::ReserveId(next));
        self.agent.send(message).await;
    }
}

impl LocalController for ParkingController {
    const NAME: &str = "parking";

    /// Parks one container at a time, to leave Docker to the starts that events wait for.
    async fn reconcile(&mut self) -> Result<(), BoxError> {
        loop {
            self.prune().await;
            if self.parked.len() >= self.capacity {
                return Ok(());
            }

            let missing = self
                .desired()
                .into_iter()
                .find(|name| !self.parked.contains_key(name));
            let Some(name) = missing else {
                return Ok(());
            };

            if let Err(error) = self.park(name.clone()).await {
                tracing::info!(component = %name, %error, "cannot prewarm (park) a container; the next cold start will be slower");
                self.suspended
                    .insert(name, self.agent.context.clock.mono().after(FAILURE_BACKOFF));
            }
        }
    }

    async fn wait(&mut self) {
        // A clone, so that the next pass still sees the change.
        let mut changes = self.changes.clone();
        tokio::select! {
            () = self.agent.recently_used.stopped.notified() => {}
            _ = changes.changed() => {}
            () = tokio::time::sleep(INTERVAL) => return,
        }
        tokio::time::sleep(DEBOUNCE).await;
    }
}

/// The components that recently ran on this node, which are the candidates for parking.
#[derive(Debug)]
pub(super) struct RecentlyUsed {
    clock: Clock,
    last_used: Mutex<BTreeMap<ComponentName, Mono>>,
    /// Notified when an instance of a tracked component is gone.
    stopped: Notify,
}

impl RecentlyUsed {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            last_used: Mutex::default(),
            stopped: Notify::new(),
        }
    }

    pub(super) fn record_ready(&self, name: ComponentName) {
        let mut all = self.last_used.lock();
        all.insert(name, self.clock.mono());
        if all.len() > COMPONENTS_MAX {
            let oldest = all.values().min().copied();
            all.retain(|_, at| Some(*at) != oldest);
        }
    }

    pub(super) fn record_stop(&self, name: &ComponentName) {
        if let Some(at) = self.last_used.lock().get_mut(name) {
            *at = self.clock.mono();
            self.stopped.notify_one();
        }
    }

    /// Lists the components with the time of their last use, most recent first.
    fn list(&self) -> Vec<(Mono, ComponentName)> {
        let mut all = self.last_used.lock();
        let now = self.clock.mono();
        all.retain(|_, at| now.since(*at) < RETENTION);
        let mut list: Vec<_> = all.iter().map(|(name, at)| (*at, name.clone())).collect();
        list.sort_unstable_by(|left, right| right.cmp(left));
        list
    }
}
