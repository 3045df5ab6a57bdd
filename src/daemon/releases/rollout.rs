//! Rollout controller: monitors each component's rollout, records the outcome and rolls back on
//! failure.
//!
//! Runs on every node, but only a component's owner acts. `ClusterView::evaluate_rollout` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::Version;
use maelstrom_deploy::{CHECK_INTERVAL, Revision, RolloutDecision, RolloutTracker};
use maelstrom_model::Component;
use maelstrom_placement::controller::Scope;
use maelstrom_registry::edit::Edit;
use maelstrom_registry::rows::{components, revisions};

use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

/// The definition version, the revision history version and the settings hash of a component.
type Versions = (Version, Option<Version>, Option<String>);

pub(crate) struct RolloutController {
    context: Arc<Context>,
    /// The components whose rollout has its final outcome.
    settled: BTreeMap<ComponentName, Versions>,
    tracker: RolloutTracker,
}

impl RolloutController {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: Arc::clone(context),
            settled: BTreeMap::new(),
            tracker: RolloutTracker::default(),
        }
    }

    /// Whether a rollout needs evaluation; `None` for an unknown component. Every node caches this, so
    /// that a settled component costs neither an election nor parsing its revisions.
    fn is_open(&mut self, name: &ComponentName) -> Option<bool> {
        let definitions = self.context.catalog.read();
        let (version, revisions) = definitions.versions(name)?;
        let component = &definitions.component(name)?.value;
        let versions = (version, revisions, definitions.settings.mark(component));
        if self.settled.get(name) == Some(&versions) {
            return Some(false);
        }

        let revision = revisions::current_revision(&definitions, name)?;
        let is_settled = revision.is_settled();
        if is_settled {
            self.tracker.retain(|open| open != name);
            self.settled.insert(name.clone(), versions);
        } else {
            self.settled.remove(name);
        }
        Some(!is_settled)
    }

    /// The edit that records the outcome of a rollout, once there is one.
    fn evaluate(&mut self, name: &ComponentName) -> Option<Edit> {
        let definitions = self.context.catalog.read();
        let now = self.context.clock.now();
        let component = Arc::clone(&definitions.component(name)?.value);
        let revision = revisions::current_revision(&definitions, name)?;
        let all = definitions.revisions(name)?;
        drop(definitions);

        let number = revision.number;
        let is_other = |good: &Revision| {
            let definitions = self.context.catalog.read();
            revisions::has_different_definition(&definitions, name, good, &revision.fingerprint)
        };
        let RolloutDecision {
            outcome,
            mut back_to,
        } = self.context.view.evaluate_rollout(
            &mut self.tracker,
            &component,
            &all,
            &revision,
            now,
            is_other,
        )?;

        // Unless the definition asks for a rollback, an older image is kept from data that the new one may
        // have upgraded.
        if component.rollout.rollback.is_none()
            && let Some(doc) = back_to.and_then(|to| all.get(to)?.doc.as_ref())
            && let Ok(old) = Component::parse_stored(name, doc, &component.image_volumes)
            && component.may_have_upgraded_data(&old)
            && !self
                .context
                .view
                .status()
                .only_exits(name, &revision.fingerprint)
        {
            back_to = None;
        }

        if let Some(problem) = outcome.problem() {
            tracing::warn!(component = %name, revision = number, back_to, %problem, "a rollout failed");
        }
        Some(components::record_outcome(
            name.clone(),
            number,
            outcome,
            back_to,
        ))
    }
}

impl Controller for RolloutController {
    const NAME: &str = "rollout";
    type Key = ComponentName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ComponentName> {
        let now = self.context.clock.now();
        if self
            .tracker
            .are_outdated(self.context.view.current_since(now))
        {
            return BTreeSet::new();
        }
        let mut names: BTreeSet<_> = self.context.view.status().loads.keys().cloned().collect();
        self.settled.retain(|name, _| names.contains(name));
        self.tracker.retain(|name| names.contains(name));
        names.retain(|name| self.is_open(name) == Some(true));
        names
    }

    fn scope(&self, name: &ComponentName) -> Scope {
        Scope::owner(name)
    }

    async fn reconcile(&mut self, name: &ComponentName, (): &mut ()) -> Result<(), BoxError> {
        if let Some(edit) = self.evaluate(name) {
            self.context.audited_edit(edit).await?;
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
