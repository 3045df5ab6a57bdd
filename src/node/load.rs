//! Disseminates this node's load selectively, so that per-request cost does not grow with the
//! cluster.
//!
//! - To all nodes: instances and sustained saturation ([`ComponentLoad`]).
//! - To the component's owner, which scales it and evaluates its rollout: event counts and bake
//!   counters.
//! - To other nodes that run the component and forward their overflow: whether events are queued.
//!
//! Forwarding nodes also learn the load from responses ([`maelstrom_placement::routes`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_base::time::Mono;
use maelstrom_crdt::Kind;
use maelstrom_model::bake::BakeReport;
use maelstrom_model::component::Kind as ComponentKind;
use serde::Serialize;

use super::Node;
use super::status::{self, ComponentLoad, LoadSample};
use super::status_sync::StatusSync;

/// Debounce time before saturation or an open connection is broadcast (five load polls). Without
/// it, every short request to a function would cause a broadcast. Decreases are broadcast
/// immediately, so the delay costs at most one extra hop and never hides a free instance.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// The last reported load of one component.
#[derive(Debug, Default)]
pub(super) struct ReportedLoad {
    /// Time at which saturation or connections rose above the broadcast value.
    rising_since: Option<Mono>,
    events: UnicastRows<u32>,
    bake: UnicastRows<BakeReport>,
}

impl ReportedLoad {
    /// Debounces increases in `load`. Returns whether to broadcast it.
    fn debounce(&mut self, known: &ComponentLoad, load: &mut ComponentLoad, now: Mono) -> bool {
        let since = self.rising_since.take().unwrap_or(now);
        if known.differs(load) {
            return true;
        }

        let rises = load.min_events > known.min_events || load.connected > known.connected;
        // Debounce only with a ready local instance. Otherwise queued events may need a peer to
        // start an instance.
        if rises && load.ready > 0 && now.since(since) < DEBOUNCE {
            self.rising_since = Some(since);
            load.min_events = load.min_events.min(known.min_events);
            load.connected = load.connected.min(known.connected);
        }
        (load.min_events, load.connected) != (known.min_events, known.connected)
    }
}

/// The last unicast value of one kind of status row, per recipient node.
#[derive(Debug, Default)]
struct UnicastRows<T>(BTreeMap<NodeId, T>);

impl<T: PartialEq + Serialize> UnicastRows<T> {
    /// Publishes each recipient's row if its value changed, and removes the rows of nodes that are
    /// no longer recipients.
    fn update(
        &mut self,
        sync: &mut StatusSync,
        (kind, name): (Kind, &ComponentName),
        values: BTreeMap<NodeId, T>,
        now: Mono,
    ) {
        let former = self.0.keys().filter(|node| !values.contains_key(node));
        for reader in values.keys().chain(former) {
            let value = values.get(reader);
            if value != self.0.get(reader)
                && let Some(key) = status::unicast_key(kind, name, *reader)
            {
                sync.set_for(*reader, key, value.and_then(status::row), now);
            }
        }
        self.0 = values;
    }
}

impl Node {
    /// Samples a component's load and publishes significant changes.
    pub(super) fn publish_load(&mut self, name: &ComponentName, now: Mono) {
        let activation = self.instances.get(name);
        let is_job =
            activation.is_some_and(|activation| activation.component().kind == ComponentKind::Job);
        let sample = activation.and_then(|activation| LoadSample::of(activation, now));
        let Some(LoadSample {
            mut load,
            events,
            bake: bake_report,
        }) = sample
        else {
            if self.reported.contains_key(name) {
                self.view.status_mut().set_counters(name, self.me, 0, None);
                self.broadcast_load(name, None);
                self.unicast_load(name, now);
                self.reported.remove(name);
            }
            return;
        };

        let status = self.view.status();
        let known = status.load(name, self.me);
        let has_new_events = known.is_none_or(|known| known.differs(&load))
            || events_differ(status.events(name, self.me), events, load.permits);
        let has_new_bake_report = match (status.bake_report(name, self.me), &bake_report) {
            (Some(known), Some(bake_report)) => known.differs(bake_report),
            (known, bake_report) => known != bake_report.as_ref(),
        };

        let is_broadcast = {
            let reported = self.reported.entry(name.clone()).or_default();
            if is_job {
                // Report a job's exact event count: each event starts an instance, which triggers a
                // broadcast anyway.
                load.min_events = events;
                has_new_events
            } else {
                let has_alternative = status.hosts(name).any(|node| node != self.me);
                load.min_events = saturation(events, load.permits, has_alternative);
                known.is_none_or(|known| reported.debounce(known, &mut load, now))
            }
        };
        drop(status);

        if has_new_events || has_new_bake_report {
            self.view
                .status_mut()
                .set_counters(name, self.me, events, bake_report);
            self.changes.components.insert(name.clone());
        }
        if is_broadcast {
            self.broadcast_load(name, Some(load));
        }

        // Update the unicast rows even if the load is unchanged, because the set of recipients may
        // have changed.
        self.unicast_load(name, now);
    }

    fn broadcast_load(&mut self, name: &ComponentName, load: Option<ComponentLoad>) {
        let row = load.as_ref().and_then(status::row);
        self.publish(Kind::LOAD, name.as_str(), row);
        self.view.status_mut().set_load(name, self.me, load);
        self.changes.components.insert(name.clone());
    }

    fn unicast_load(&mut self, name: &ComponentName, now: Mono) {
        let Some(reported) = self.reported.get_mut(name) else {
            return;
        };

        let status = self.view.status();
        let is_peer = |node: &NodeId| *node != self.me;
        // While membership views diverge, any node that publishes a desired count is treated as an
        // owner.
        let acting = status
            .desired
            .get(name)
            .into_iter()
            .flat_map(BTreeMap::keys);
        let owners: BTreeSet<NodeId> = acting
            .copied()
            .chain(self.scheduler.owner(name))
            .filter(is_peer)
            .collect();

        let events = status.events(name, self.me);
        let permits = status.load(name, self.me).map_or(0, |load| load.permits);
        let mut counts = BTreeMap::new();
        if events > permits {
            // Report queued events to the component's other hosts without debouncing, or two
            // saturated nodes would forward their queued events to each other.
            let hosts = status.hosts(name).filter(is_peer);
            counts.extend(hosts.map(|host| (host, permits + 1)));
        }
        if events > 0 {
            counts.extend(owners.iter().map(|owner| (*owner, events)));
        }

        let bake_report = status.bake_report(name, self.me);
        let bake_reports = owners
            .iter()
            .filter_map(|owner| Some((*owner, bake_report?.clone())))
            .collect();

        let sync = &mut self.status_sync;
        reported
            .events
            .update(sync, (Kind::DEMAND, name), counts, now);
        reported
            .bake
            .update(sync, (Kind::BAKE, name), bake_reports, now);
    }
}

/// Computes [`ComponentLoad::min_events`]. Exact saturation is reported only if another node could
/// take events.
fn saturation(events: u32, permits: u32, has_alternative: bool) -> u32 {
    if events > permits {
        permits + 1
    } else if events == permits && has_alternative {
        permits
    } else {
        0
    }
}

/// Whether a new event count must be reported to the owner: it changed by more than an eighth, or
/// it reached or crossed the permit count. The owner scales up even for a single queued event.
fn events_differ(known: u32, now: u32, permits: u32) -> bool {
    known.cmp(&permits) != now.cmp(&permits) || known.abs_diff(now) > known / 8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_notified_of_the_first_queued_event_but_not_of_every_event() {
        let differ = |known, now| events_differ(known, now, 80);
        assert!(differ(80, 81), "one waits");
        assert!(differ(81, 80), "none waits any more");
        assert!(!differ(81, 85) && !differ(70, 74), "less than an eighth");
        assert!(differ(70, 80) && differ(1, 0) && differ(0, 1));
    }

    #[test]
    fn a_connection_is_broadcast_once_it_has_lasted_and_its_end_at_once() {
        let mut reported = ReportedLoad::default();
        let load = |connected| ComponentLoad {
            ready: 1,
            connected,
            ..ComponentLoad::default()
        };
        let mut is_broadcast = |known, connected, periods: u32| {
            let now = Mono(0).after(DEBOUNCE * periods);
            reported.debounce(&load(known), &mut load(connected), now)
        };
        assert!(!is_broadcast(0, 1, 0) && !is_broadcast(0, 0, 1));
        assert!(!is_broadcast(0, 1, 2) && is_broadcast(0, 1, 3));
        assert!(is_broadcast(1, 0, 3));
    }
}
