//! Watches the rollout of each component, records the outcome, and goes back to an earlier
//! definition if the new one fails.
//!
//! Every node watches, but for each component only one acts. Decides nothing: `rollout` does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::base::clock::Clock;
use crate::base::id::{ComponentName, NodeId};
use crate::base::time::Now;
use crate::crdt::Version;
use crate::daemon::cluster::homes::HomeFinder;
use crate::daemon::monitor::audit;
use crate::daemon::monitor::event_log::EventLog;
use crate::deploy::{CHECK_INTERVAL, Decision, Revision, Trials, decide};
use crate::node::ClusterView;
use crate::registry::catalog::Catalog;
use crate::registry::edit::Edit;
use crate::registry::rows::homes;
use crate::registry::rows::{components, revisions};
use crate::registry::writer::RegistryWriter;

/// A component whose revision has started.
struct Settled {
    /// The versions of the definition and of the revisions, and the mark of the settings, for which that is known.
    versions: (Version, Option<Version>, Option<String>),
    /// The fingerprint of the revision, as long as its answers may take it back.
    on_trial: Option<String>,
}

/// The state of all rollouts.
struct Watch {
    view: Arc<ClusterView>,
    catalog: Arc<Catalog>,
    settled: BTreeMap<ComponentName, Settled>,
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
        for edit in watch.check(now) {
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
    fn check(&mut self, now: Now) -> Vec<Edit> {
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
        let (sharers, placement) = (
            self.catalog.read().sharers(&component),
            self.view.placement(),
        );
        let home = self.homes.with(|places| {
            let shared = places.shared_home(&component, &sharers, &placement);
            shared
                .ok()
                .flatten()
                .or_else(|| places.new_home(&component))
        })?;
        let from = component.home.as_ref().map(|home| home.node);
        self.acts_for(name)
            .then(|| homes::bind(name.clone(), from, home))
    }

    fn check_component(&mut self, name: ComponentName, now: Now) -> Option<Edit> {
        let definitions = self.catalog.read();
        let (version, revisions) = definitions.versions(&name)?;
        let component = Arc::clone(&definitions.component(&name)?.value);
        let versions = (version, revisions, definitions.settings.mark(&component));
        drop(definitions);
        if let Some(settled) = self
            .settled
            .get(&name)
            .filter(|one| one.versions == versions)
            && !self
                .view
                .status()
                .evidence(&name, settled.on_trial.as_ref()?)
                .is_decisive()
        {
            return None;
        }
        let definitions = self.catalog.read();
        let (revision, all) = (
            revisions::in_force(&definitions, &name)?,
            definitions.revisions(&name)?,
        );
        drop(definitions);
        let (number, fingerprint) = (revision.number, &revision.fingerprint);
        let age = now.wall.since(revision.at());
        self.settled.remove(&name);
        if revision.is_healthy() || revision.has_errors() {
            self.trials.retain(|open| *open != name);
            let on_trial = all.is_on_trial(number, age).then(|| fingerprint.clone());
            self.settled
                .insert(name.clone(), Settled { versions, on_trial });
        }
        if !self.acts_for(&name) {
            return None;
        }
        let status = self.view.status();
        let (instances, failures) = (status.instance_reports(&name), status.start_failures(&name));
        let observed = self
            .trials
            .observe(&name, fingerprint, instances, failures, now.mono);
        let evidence = status.evidence(&name, fingerprint);
        drop(status);
        let is_other =
            |good: &Revision| revisions::is_other(&self.catalog.read(), &name, good, fingerprint);
        let Decision { outcome, back_to } = evidence
            .decide(&all, (number, age), component.rollout, is_other)
            .or_else(|| decide(&all, number, &observed?, component.rollout, is_other))?;
        if let Some(problem) = outcome.problem() {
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
