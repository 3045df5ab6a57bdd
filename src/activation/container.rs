//! Chooses the ID of the next instance, and thereby its container: the runtime starts a retained or
//! parked container if it has one under that ID.

use maelstrom_base::id::InstanceId;
use maelstrom_base::rng::Rng;
use maelstrom_model::event_kind::EventKind;

use super::instance::Instance;
use super::{Activation, Effect};

/// Consecutive failed starts after which a new container is tried. A stale lock or PID file
/// would otherwise keep the service down.
const FAILURES_MAX: u32 = 3;

/// Raises that limit each time a new container fails too, as it does while a port is in use or a
/// database is down. Whichever container is started next when such an outage ends will stay, and that
/// should rarely be a new one.
const LIMIT_FACTOR: u32 = 10;

/// The container that a direct service ran last. An outdated one stays until another is ready, for a
/// rollback, and so that `docker volume prune` never takes the service's volumes for unused.
#[derive(Debug)]
pub(super) struct KeptContainer {
    id: InstanceId,
    fingerprint: String,
    handle: String,
    failures: u32,
    /// The number of failures after which a new container is tried.
    limit: u32,
}

impl KeptContainer {
    pub(super) fn reset_failures(&mut self) {
        self.failures = 0;
        self.limit = FAILURES_MAX;
    }
}

impl Activation {
    /// Whether the container of this instance is in use, or kept for a later start.
    pub fn needs_container(&self, id: &InstanceId) -> bool {
        let is_kept = self.container.as_ref().is_some_and(|kept| kept.id == *id);
        is_kept || self.instances.contains_key(id)
    }

    /// Takes a container of an earlier daemon, preferably one of the current definition.
    pub(super) fn offer_container(&mut self, id: InstanceId, fingerprint: String, handle: String) {
        if self.container.is_none() || fingerprint == self.fingerprint {
            self.container = Some(KeptContainer {
                id,
                fingerprint,
                handle,
                failures: 0,
                limit: FAILURES_MAX,
            });
        }
    }

    /// Remembers the container of the current instance, and reports if that has lost its files.
    pub(super) fn track_container(&mut self, out: &mut Vec<Effect>) {
        if self.removed || !self.component.keeps_container() {
            self.container = None;
            return;
        }

        let running = self.instances.values().filter(|instance| {
            self.is_current(instance) && !instance.is_terminating() && instance.address.is_some()
        });
        let Some(instance) = running.max_by_key(|instance| instance.timings.asked) else {
            return;
        };

        let is_starting = instance.endpoint.is_none();
        let cause = match &self.container {
            Some(kept) if kept.id == instance.id && kept.handle == instance.handle => return,
            Some(kept) if kept.id == instance.id => {
                Some("was removed, or its networks or mounts have changed")
            }
            Some(kept) if kept.fingerprint == self.fingerprint && kept.failures >= kept.limit => {
                if is_starting {
                    return;
                }
                Some("failed three starts in a row")
            }
            Some(kept) if kept.fingerprint != self.fingerprint && is_starting => return,
            Some(_) | None => None,
        };

        out.extend(cause.map(|cause| {
            let text = format!(
                "created a new container, because the previous one {cause}; its files outside volumes are lost"
            );
            instance.log(Some(EventKind::Recreated), text)
        }));
        self.offer_container(
            instance.id.clone(),
            instance.fingerprint.clone(),
            instance.handle.clone(),
        );
    }

    /// Counts a failed start of this instance against its container, unless the cause lies elsewhere.
    pub(super) fn blame_container(&mut self, id: &InstanceId) {
        let (Some(kept), Some(instance)) = (&mut self.container, self.instances.get(id)) else {
            return;
        };
        if !instance.has_container || instance.unready_dependency.is_some() {
            return;
        }

        if kept.id == *id {
            kept.failures += 1;
        } else if kept.failures >= kept.limit {
            kept.failures = 0;
            kept.limit = kept.limit.saturating_mul(LIMIT_FACTOR);
        }
    }

    /// The ID of the next instance. `None` while its container has yet to stop.
    pub(super) fn next_id(&mut self, rng: &mut Rng) -> Option<InstanceId> {
        if let Some(kept) = &self.container
            && kept.fingerprint == self.fingerprint
            && kept.failures < kept.limit
        {
            match self.instances.get(&kept.id).map(Instance::is_terminating) {
                None => return Some(kept.id.clone()),
                Some(true) => return None,
                // It is unhealthy, and serves until another has taken over.
                Some(false) => {}
            }
        }

        Some(match self.reserved_id.take() {
            Some((id, fingerprint)) if fingerprint == self.fingerprint => id,
            Some(_) | None => InstanceId::new(&self.component.name, rng.next_u64()),
        })
    }
}
