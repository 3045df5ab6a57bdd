//! Submits a release, which is how every handler changes a project or component. The release
//! controller executes it, even if the client or this node goes away.

use std::collections::BTreeSet;

use maelstrom_admin::api::{
    ApiError, ErrorCode, EventView, ProjectPlan, ReleaseQuery, VersionPrecondition,
};
use maelstrom_base::id::ComponentName;
use maelstrom_deploy::plan::Scope;
use maelstrom_deploy::release::Release;
use maelstrom_model::Component;
use maelstrom_model::snapshot::SnapshotPolicy;
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rows::projects::{BeginRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_registry::rows::{components, previews};

use super::{ApiContext, change};
use crate::agent::Agent;
use crate::releases::controller::put_component;
use crate::releases::locks::{check_unlocked, replaceable};
use crate::releases::planner::gather::{Api, PlannedRelease, current_answers, plan_release};
use crate::releases::planner::seeds;

impl Api for ApiContext {
    fn agent(&self) -> &Agent {
        &self.agent
    }

    fn https_port(&self) -> Option<u16> {
        self.https_port
    }

    fn recent_events(&self, component: &ComponentName) -> Vec<EventView> {
        self.events_of(component)
    }

    fn authorize(
        &self,
        owner: &ReleaseOwner,
        target: &ProjectState,
    ) -> Result<BTreeSet<String>, ApiError> {
        self.may_release(owner, target)
    }

    async fn authorize_mounts(&self, components: &[Component]) -> Result<(), ApiError> {
        for new in components {
            // Any other binding does not keep the component on its node.
            let binding = new.home.as_deref();
            let pinned =
                binding.filter(|binding| !binding.volumes.is_empty() || binding.named.is_some());
            self.may_mount(new, pinned.map(|binding| binding.node))
                .await?;
        }
        Ok(())
    }

    fn authorize_policy(
        &self,
        volume: &str,
        old: &SnapshotPolicy,
        new: &SnapshotPolicy,
    ) -> Result<(), ApiError> {
        self.may_set_policy(volume, old, new)
    }
}

impl ApiContext {
    /// Plans a release of `target`, and begins it unless this is a dry run or nothing changes.
    pub(super) async fn release(
        &self,
        owner: ReleaseOwner,
        target: ProjectState,
        undo_to: Option<u32>,
        query: &ReleaseQuery,
    ) -> Result<ProjectPlan, ApiError> {
        // The client aborts a release in progress only once it knows that its own is valid.
        let open = if query.dry_run && undo_to.is_none() {
            replaceable(self, &owner)
        } else {
            None
        };
        if open.is_none() {
            check_unlocked(&self.catalog.read(), &owner, &target)?;
        }

        let strict = ReleaseQuery {
            dry_run: query.dry_run && open.is_none(),
            ..query.clone()
        };
        let mut planned = plan_release(self, owner, target, undo_to, &strict).await?;
        planned.plan.release = open;

        if query.dry_run || planned.plan.changes.is_empty() {
            // This lets a migration be previewed while Docker Compose still runs the project.
            planned.plan.warnings.extend(planned.conflicts);
            if let Some(preview) = planned.begin.target.preview
                && !query.dry_run
            {
                self.edit(previews::renew(preview)).await?;
            }
            return Ok(planned.plan);
        }
        if let Some(conflict) = planned.conflicts.first() {
            let message = format!("nothing was changed: {conflict}");
            return Err(ApiError::conflict(message)
                .hint("`maelctl deploy --dry-run` lists all remaining conflicts"));
        }

        let target = &mut planned.begin.target;
        let is_undo = undo_to.is_some();
        seeds::resolve_seeds(self, &mut planned.plan, target, query.on_conflict, is_undo).await?;
        planned.begin.release.answers = current_answers(self, &planned.begin).await;
        let (plan, _) = self.submit(planned, VersionPrecondition::Any).await?;
        Ok(plan)
    }

    /// Begins a release, or applies it if it is a single edit. `precondition` applies to the owner of
    /// a component's release.
    pub(super) async fn submit(
        &self,
        planned: PlannedRelease,
        precondition: VersionPrecondition,
    ) -> Result<(ProjectPlan, EditOutcome), ApiError> {
        let is_single_edit = planned.is_single_edit();
        let PlannedRelease {
            mut plan, begin, ..
        } = planned;
        self.secure_artifacts(&mut plan, &begin).await?;
        check_unlocked(&self.catalog.read(), &begin.name, &begin.target)?;
        plan.release = Some(format!("{:016x}", begin.release.id));

        // Another release can begin while this edit waits for its turn.
        let (owner, target) = (begin.name.clone(), begin.target.clone());
        let if_unlocked = move |edit: Edit| {
            edit.verified(move |definitions, _| {
                check_unlocked(definitions, &owner, &target).map_err(|_| EditError::Conflict)
            })
        };

        let ReleaseOwner::Component(name) = begin.name.clone() else {
            return Ok((plan, self.edit(if_unlocked(begin.into())).await?));
        };

        let edit = if is_single_edit {
            self.only_step(&name, begin, precondition)?
        } else {
            let version = self
                .catalog
                .read()
                .component(&name)
                .map(|entry| entry.version)
                .map(|version| version.to_string());
            precondition.check(name.as_str(), version.as_deref())?;
            begin.into()
        };

        match self.try_edit(if_unlocked(edit)).await {
            Err(EditError::Conflict) => Err(lost_race(name.as_str())),
            outcome => Ok((plan, outcome?)),
        }
    }

    fn only_step(
        &self,
        name: &ComponentName,
        begin: BeginRelease,
        precondition: VersionPrecondition,
    ) -> Result<Edit, ApiError> {
        let precondition = change::expected(precondition)?;
        if begin.target.is_removal() {
            return Ok(components::remove(name.clone(), precondition));
        }

        let is_undo = begin.release.undo_to.is_some();
        let put = components::PutComponent {
            precondition,
            ..put_component(self, &begin.target, name, is_undo)?
        };

        // The history leaves out restarts and what replaces no instance, such as scaling, and implies
        // the creation.
        let is_recorded = {
            let definitions = self.catalog.read();
            let new = definitions.fingerprint(&put.component);
            match definitions.component(name) {
                Some(old) => is_undo || definitions.fingerprint(&old.value) != new,
                None => begin.base.0.is_some(),
            }
        };

        Ok(if is_recorded {
            begin.with_only_step(put.into())
        } else {
            put.into()
        })
    }

    /// Waits until a release has ended. `None` if its row is gone, or another release has replaced it.
    pub(super) async fn await_release(
        &self,
        owner: &ReleaseOwner,
        id: u64,
    ) -> Result<Option<Release>, ApiError> {
        let mut changes = self.catalog.changes();
        loop {
            let row = self.catalog.read().projects.of(owner).cloned();
            let mut releases = row.iter().flat_map(|row| row.releases());
            let release = releases.find(|release| release.id == id);
            if release.is_none_or(|release| !release.is_open()) {
                return Ok(release.cloned());
            }

            let changed = self.stopping.run_until_cancelled(changes.changed());
            if changed.await.is_none() {
                let message = "this node is shutting down; the change will resume on another node or after this node restarts";
                return Err(ApiError::unavailable(message)
                    .hint("check whether the change was applied with `maelctl comp ls`"));
            }
        }
    }

    /// Authorizes and replicates the uploads that a release needs, which must survive the loss of the
    /// node that received them.
    async fn secure_artifacts(
        &self,
        plan: &mut ProjectPlan,
        begin: &BeginRelease,
    ) -> Result<(), ApiError> {
        let mut artifacts: BTreeSet<_> = begin.target.artifacts().collect();
        if begin.release.undo_to.is_none() {
            self.check_uploads(artifacts.clone()).await?;
        }
        if begin.name.scope() == Scope::Component {
            // The client has not sent these again, and their nodes may be out of reach.
            artifacts = &artifacts - &begin.base.1.artifacts().collect();
        }

        for artifact in artifacts {
            let shortfall = self.agent.blobs.secure(artifact).await.map_err(|reason| {
                ApiError::unavailable(format!("nothing was changed: {reason}"))
            })?;
            let warning = shortfall.map(|reason| {
                format!(
                    "uploaded image or directory {} is stored on only one node: {reason}",
                    artifact.digest()
                )
            });
            plan.warnings.extend(warning);
        }
        Ok(())
    }
}

pub(super) fn lost_race(name: &str) -> ApiError {
    busy(name, "is locked by a concurrent deploy")
}

pub(super) fn busy(name: &str, reason: &str) -> ApiError {
    ApiError::new(ErrorCode::Busy, format!("component {name} {reason}"))
        .hint("try again later; `maelctl` retries automatically")
}
