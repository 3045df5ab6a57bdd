//! Watches the rollout of each component, records the outcome, and goes back to an earlier
//! definition if the new one fails.
//!
//! Every node watches, but for each component only one acts. Decides nothing: `rollout` does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::audit;
use super::catalog::Catalog;
use super::edit::Edit;
use super::rows::homes::{self, HomeFinder};
use super::rows::{components, revisions};
use super::writer::RegistryWriter;
use crate::crdt::Version;
use crate::daemon::clock::Clock;
use crate::daemon::cluster::event_log::EventLog;
use crate::id::{ComponentName, NodeId};
use crate::node::ClusterView;
use crate::rollout::{CHECK_INTERVAL, Decision, Outcome, Revision, Trials, decide};
use crate::time::Mono;

/// The state of all rollouts.
struct Watch {
    view: Arc<ClusterView>,
    catalog: Arc<Catalog>,
    /// Components whose rollout was successful, with the versions and settings for which that is
    /// known.
    settled: BTreeMap<ComponentName, (Version, Option<Version>, Option<String>)>,
    trials: Trials,
    homes: HomeFinder,
}

/// Runs until this node stops.
pub(crate) async fn run(
    event_log: Arc<EventLog>,
    catalog: Arc<Catalog>,
    registry_writer: RegistryWriter,
    homes: HomeFinder,
    clock: Clock,
    stop: CancellationToken,
) {
    let view = Arc::clone(&homes.view);
    let mut watch = Watch {
        homes,
        view: Arc::clone(&view),
        catalog: Arc::clone(&catalog),
        settled: BTreeMap::new(),
        trials: Trials::default(),
    };
    while stop
        .run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL))
        .await
        .is_some()
    {
        let now = clock.now();
        if watch.trials.are_outdated(view.current_since(now)) {
            continue;
        }
        for edit in watch.check(now.mono) {
            let edited = audit::edit(edit, &registry_writer, &catalog, &event_log);
            if let Err(error) = edited.await {
                tracing::info!(
                    %error,
                    "cannot store the result of a rollout; retrying at the next check"
                );
            }
        }
    }
}

impl Watch {
    fn check(&mut self, now: Mono) -> Vec<Edit> {
        let names: Vec<ComponentName> = self.view.status().loads.keys().cloned().collect();
        self.settled
            .retain(|name, _| names.binary_search(name).is_ok());
        self.trials.retain(|name| names.binary_search(name).is_ok());
        // A component that runs nowhere may do so for lack of a home.
        let others: Vec<ComponentName> = {
            let (definitions, removed) = (self.catalog.read(), self.homes.removed.borrow());
            let is_lost = |node: NodeId| removed.contains(&node);
            let without = definitions.without_home(is_lost).cloned();
            without.chain(definitions.homes.on(&removed)).collect()
        };
        let may_move: BTreeSet<&ComponentName> = names.iter().chain(&others).collect();
        let homes = may_move.into_iter().filter_map(|name| self.find_home(name));
        let homes: Vec<Edit> = homes.collect();
        homes
            .into_iter()
            .chain(
                names
                    .into_iter()
                    .filter_map(|name| self.check_component(name, now)),
            )
            .collect()
    }

    /// Binds a component to the node that has its data, or that its definition means.
    fn find_home(&self, name: &ComponentName) -> Option<Edit> {
        let component = Arc::clone(&self.catalog.read().component(name)?.value);
        if component.named_node().is_none()
            && component.volumes.is_empty()
            && component.image_volumes.is_empty()
        {
            return None;
        }
        let home = self.homes.with(|places| places.new_home(&component))?;
        let from = component.home.as_ref().map(|home| home.node);
        self.acts_for(name)
            .then(|| homes::bind(name.clone(), from, home))
    }

    fn check_component(&mut self, name: ComponentName, now: Mono) -> Option<Edit> {
        let definitions = self.catalog.read();
        let (version, revisions) = definitions.versions(&name)?;
        let versions = (
            version,
            revisions,
            definitions
                .settings
                .mark(&definitions.component(&name)?.value),
        );
        if self.settled.get(&name) == Some(&versions) {
            return None;
        }
        let revision = revisions::in_force(&definitions, &name)?;
        if revision.is_healthy() {
            self.trials.retain(|open| *open != name);
            self.settled.insert(name, versions);
            return None;
        }
        if !self.acts_for(&name) {
            return None;
        }
        let rollout = definitions.component(&name)?.value.rollout;
        let all = definitions.revisions(&name)?;
        drop(definitions);
        let (status, fingerprint) = (self.view.status(), &revision.fingerprint);
        let (instances, failures) = (status.instance_reports(&name), status.start_failures(&name));
        let observed = self
            .trials
            .observe(&name, fingerprint, instances, failures, now)?;
        drop(status);
        let is_other =
            |good: &Revision| revisions::is_other(&self.catalog.read(), &name, good, fingerprint);
        let number = revision.number;
        let Decision { outcome, back_to } = decide(&all, number, &observed, rollout, is_other)?;
        if let Outcome::Failed { problem } = &outcome {
            tracing::warn!(component = %name, revision = number, back_to, problem, "a rollout failed");
        }
        Some(components::judge(name, number, outcome, back_to))
    }

    /// Whether this node acts for a component. One node does, and all nodes with the same view of the
    /// cluster agree on it.
    fn acts_for(&self, component: &ComponentName) -> bool {
        self.view.placement().owner(component) == Some(self.view.me())
    }
}
