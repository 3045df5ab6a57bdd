//! Watches the rollout of each component, records the outcome, and goes back to an earlier
//! definition if the new one fails.
//!
//! Every node watches, but for each component only one acts. Decides nothing: `rollout::judge`
//! does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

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
use crate::model::instance::InstanceState;
use crate::node::ClusterView;
use crate::rollout::{Observation, Outcome, Verdict, judge};
use crate::time::Mono;

/// How often rollouts are checked. Three failed starts take about a second, and nobody notices
/// another half.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What was observed of a component while the outcome of its rollout is open.
#[derive(Debug)]
struct Trial {
    fingerprint: String,
    /// For how long it has been tried, without the time in which its image was fetched: a large image
    /// over a thin line is no failure. A fetch that gets no bytes ends by itself.
    tried: Duration,
    /// The last check.
    at: Mono,
    /// An instance that is ready, and since when.
    ready: Option<(String, Mono)>,
}

impl Trial {
    /// For how long it has been tried by now.
    fn tried(&mut self, now: Mono, is_fetched: bool) -> Duration {
        let passed = now.since(std::mem::replace(&mut self.at, now));
        if !is_fetched {
            self.tried += passed;
        }
        self.tried
    }
}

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

/// The rollouts whose outcome is open.
#[derive(Debug, Default)]
struct Trials {
    open: BTreeMap<ComponentName, Trial>,
    /// Since when this node knows what the others do, as it was last seen.
    current_since: Option<Mono>,
}

impl Trials {
    /// Whether this node stood still, and does not know yet what the others did. They may have finished
    /// what is open here, and time in which nothing was observed does not count.
    fn are_outdated(&mut self, current_since: Option<Mono>) -> bool {
        let stood_still = self.current_since.is_some() && current_since != self.current_since;
        if stood_still {
            self.open.clear();
        }
        self.current_since = current_since.or(self.current_since);
        stood_still && current_since.is_none()
    }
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
        self.trials
            .open
            .retain(|name, _| names.binary_search(name).is_ok());
        // A component that runs nowhere may do so for lack of a home.
        let others: Vec<ComponentName> = {
            let (definitions, removed) = (self.catalog.read(), self.homes.removed.borrow());
            let placement = self.view.placement();
            let is_lost = |node: NodeId| removed.contains(&node) || placement.is_gone(node);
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
            drop(definitions);
            self.trials.open.remove(&name);
            self.settled.insert(name, versions);
            return None;
        }
        if !self.acts_for(&name) {
            return None;
        }
        let rollout = definitions.component(&name)?.value.rollout;
        let all = definitions.revisions(&name)?;
        drop(definitions);
        let observation = self.observe(&name, &revision.fingerprint, now)?;
        match judge(
            &all,
            revision.number,
            &observation,
            rollout.deadline,
            rollout.rollback,
        ) {
            // A failed instance may still start.
            Verdict::Open | Verdict::Settled => None,
            Verdict::Healthy => Some(components::judge(
                name,
                revision.number,
                Outcome::Healthy,
                None,
            )),
            Verdict::Failed {
                mut problem,
                mut back_to,
            } => {
                let definitions = self.catalog.read();
                let good = back_to.and_then(|to| all.get(to));
                let is_setting = match good {
                    Some(good) => {
                        !revisions::is_other(&definitions, &name, good, &revision.fingerprint)
                    }
                    // There was never another definition, and instances of it serve.
                    None => all.iter().count() == 1 && !observation.serving.is_empty(),
                };
                drop(definitions);
                if is_setting {
                    back_to = None;
                    problem.push_str(
                        "; the definition is one that worked, so look at the settings that changed \
                         since: `maelctl cfg ls`",
                    );
                }
                tracing::warn!(component = %name, revision = revision.number, back_to, problem, "a rollout failed");
                let outcome = Outcome::Failed { problem };
                Some(components::judge(name, revision.number, outcome, back_to))
            }
        }
    }

    /// What the nodes report of a definition. `None` if no node has tried to start it yet.
    fn observe(
        &mut self,
        name: &ComponentName,
        fingerprint: &str,
        now: Mono,
    ) -> Option<Observation> {
        let status = self.view.status();
        let loads = status
            .loads
            .get(name)
            .into_iter()
            .flat_map(BTreeMap::values);
        let (mut ready, mut is_tried, mut observation) =
            (Vec::new(), false, Observation::default());
        let mut is_fetched = false;
        for load in loads {
            for instance in &load.instances {
                let is_ready =
                    matches!(instance.state, InstanceState::Ready | InstanceState::Frozen);
                is_tried |= instance.version == fingerprint;
                is_fetched |=
                    instance.version == fingerprint && instance.state == InstanceState::Pulling;
                if is_ready && instance.version == fingerprint {
                    ready.push(instance.id.as_str());
                } else if is_ready {
                    observation.serving.insert(instance.version.clone());
                }
            }
            if let Some(failure) = load
                .failure
                .as_ref()
                .filter(|failure| failure.version == fingerprint)
            {
                is_tried = true;
                observation.failures = observation.failures.saturating_add(failure.failures);
                observation.problem = Some(failure.problem.clone());
            }
        }
        if !is_tried {
            self.trials.open.remove(name);
            return None;
        }
        let new = || Trial {
            fingerprint: fingerprint.to_owned(),
            tried: Duration::ZERO,
            at: now,
            ready: None,
        };
        let trial = self.trials.open.entry(name.clone()).or_insert_with(new);
        if trial.fingerprint != fingerprint {
            *trial = new();
        }
        // The instance that was ready at the last check, if it still is.
        let known = trial
            .ready
            .take()
            .filter(|(id, _)| ready.contains(&id.as_str()));
        trial.ready = known.or_else(|| Some(((*ready.first()?).to_owned(), now)));
        observation.tried = trial.tried(now, is_fetched);
        observation.ready = trial.ready.as_ref().map(|(_, since)| now.since(*since));
        Some(observation)
    }

    /// Whether this node acts for a component. One node does, and all nodes with the same view of the
    /// cluster agree on it.
    fn acts_for(&self, component: &ComponentName) -> bool {
        self.view.placement().owner(component) == Some(self.view.me())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_in_which_an_image_is_fetched_does_not_count_for_the_deadline() {
        let at = |seconds| Mono(0).after(Duration::from_secs(seconds));
        let mut trial = Trial {
            fingerprint: String::new(),
            tried: Duration::ZERO,
            at: at(0),
            ready: None,
        };
        assert_eq!(trial.tried(at(600), true), Duration::ZERO);
        assert_eq!(trial.tried(at(602), false), Duration::from_secs(2));
        assert_eq!(trial.tried(at(900), true), Duration::from_secs(2));
    }

    #[test]
    fn after_a_standstill_an_open_rollout_is_observed_anew() {
        let mut trials = Trials::default();
        assert!(!trials.are_outdated(None), "it has just started");
        assert!(!trials.are_outdated(Some(Mono(1))));
        let open = |trials: &mut Trials| {
            let trial = Trial {
                fingerprint: "a".to_owned(),
                tried: Duration::ZERO,
                at: Mono(1),
                ready: None,
            };
            trials.open.insert("api".parse().expect("a name"), trial);
        };
        open(&mut trials);
        assert!(!trials.are_outdated(Some(Mono(1))));
        assert_eq!(trials.open.len(), 1);
        assert!(trials.are_outdated(None));
        assert!(trials.are_outdated(None));
        assert!(trials.open.is_empty());
        open(&mut trials);
        assert!(!trials.are_outdated(Some(Mono(2))));
        assert!(trials.open.is_empty());
    }
}
