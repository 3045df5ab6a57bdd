//! The node's part in load balancing: moves queued events to peers with free permits, and runs
//! outlier detection over local instances and peers.

use std::collections::BTreeSet;
use std::time::Duration;

use maelstrom_activation::ActivationInput;
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Mono, Now};
use maelstrom_model::instance::InstanceState;
use maelstrom_observe::outliers::{self, Outlier, PassiveHealth};

use super::Node;

const OUTLIER_CHECK_INTERVAL: Duration = Duration::from_millis(200);

impl Node {
    /// Lets a component forward as many queued events as its peers have free permits.
    pub(super) fn offer_peer_capacity(&mut self, name: &ComponentName, now: Now) {
        let Some(activation) = self
            .instances
            .get(name)
            .filter(|activation| activation.waiting() > 0)
        else {
            return;
        };

        let free = self
            .view
            .free_peer_permits(activation.component(), now.mono);
        if free > 0 {
            let input = ActivationInput::PeerCapacity(free);
            self.instances.handle(name.clone(), input, now);
        }
    }

    pub(super) fn check_outliers(&mut self, now: Mono) {
        if now < self.next_outlier_check {
            return;
        }

        self.next_outlier_check = now.after(OUTLIER_CHECK_INTERVAL);
        let routed = self.view.status().routes.expire(now);
        for name in self.reported.keys().chain(&routed).collect::<BTreeSet<_>>() {
            self.detect_outliers(name, now);
        }
    }

    fn detect_outliers(&self, name: &ComponentName, now: Mono) {
        let status = self.view.status();
        let placement = self.view.placement();

        let endpoints = self.instances.endpoint_sets().get(name);
        let live = endpoints.live();
        let local: Vec<_> = live
            .iter()
            .filter(|endpoint| !endpoint.is_retiring())
            .collect();

        let mut peers = status.routes.of(name);
        peers.retain(|(node, _)| {
            placement.is_schedulable(*node)
                && status
                    .load(name, *node)
                    .is_some_and(|load| load.permits > 0)
        });
        let backends: Vec<&PassiveHealth> = local
            .iter()
            .map(|endpoint| &endpoint.health)
            .chain(peers.iter().map(|(_, route)| &route.health))
            .collect();

        let mut ready = status
            .instance_reports(name)
            .filter(|report| report.state == InstanceState::Ready);
        let first = ready.next().map(|report| report.fingerprint);
        if ready.any(|report| Some(report.fingerprint) != first) {
            // Ejecting a bad revision would starve the rollout analysis that rolls it back.
            backends.iter().for_each(|health| health.reset());
        }

        let mut confirmed = Vec::new();
        for index in outliers::detect(&backends, now) {
            let (node, instances) = match local.get(index) {
                Some(endpoint) => (self.me, vec![endpoint.instance.clone()]),
                None => {
                    let node = peers[index - local.len()].0;
                    let ready = status
                        .load(name, node)
                        .into_iter()
                        .flat_map(|load| load.ready_instances());
                    (
                        node,
                        ready
                            .filter_map(|instance| instance.id.parse().ok())
                            .collect(),
                    )
                }
            };
            confirmed.extend(
                instances
                    .into_iter()
                    .map(|instance| Outlier { instance, node }),
            );
        }
        endpoints.set_outliers(confirmed);
    }
}
