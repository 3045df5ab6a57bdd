//! Submits a release, which is how every handler changes a project or component. The release
//! controller executes it, even if the client or this node goes away.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use maelstrom_admin::api::{ApiError, ErrorCode, ProjectPlan, ReleaseQuery, VersionPrecondition};
use maelstrom_base::id::ComponentName;
use maelstrom_deploy::plan::Scope;
use maelstrom_deploy::release::{Project, Release};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_registry::edit::{Edit, EditError, EditOutcome};
use maelstrom_registry::rows::projects::{BeginRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_registry::rows::{components, previews};

use super::{ApiContext, change};
use crate::agent::host_checks::{HostSurvey, host_conflicts};
use crate::agent::route_probe::RouteProbe;
use crate::context::event_log::AUTHOR;
use crate::releases::controller::put_component;
use crate::releases::locks::{check_unlocked, replaceable};
use crate::releases::planner::{PlanOptions, Planned, ReleasePlanner};
use crate::releases::volume_checks::{
    check_planned_nodes, find_takeovers, locate_data, plan_conflicts, takeover_conflicts,
};
use crate::releases::{seeds, taken_ports};

/// Maximum length of a release's git commit; fits a SHA-256 commit ID with a suffix.
const COMMIT_MAX: usize = 80;

/// A release that has been planned and authorized.
pub(super) struct PlannedRelease {
    pub(super) plan: ProjectPlan,
    pub(super) begin: BeginRelease,
    /// What keeps the release from starting, which a dry run only warns of.
    conflicts: BTreeSet<String>,
}

impl PlannedRelease {
    /// Whether the release is one write, for which the controller is not needed.
    pub(super) fn is_single_edit(&self) -> bool {
        self.begin.target.plan.is_single_edit() && self.begin.release.snapshots.is_empty()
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
        let may_replace = query.dry_run && undo_to.is_none();
        let open = may_replace.then(|| replaceable(self, &owner)).flatten();
        if open.is_none() {
            check_unlocked(&self.catalog.read(), &owner, &target)?;
        }

        let strict = ReleaseQuery {
            dry_run: query.dry_run && open.is_none(),
            ..query.clone()
        };
        let mut planned = self.plan_release(owner, target, undo_to, &strict).await?;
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
            return Err(ApiError::new(ErrorCode::Conflict, message)
                .hint("`maelctl deploy --dry-run` lists all remaining conflicts"));
        }

        let target = &mut planned.begin.target;
        let is_undo = undo_to.is_some();
        seeds::resolve_seeds(self, &mut planned.plan, target, query.on_conflict, is_undo).await?;
        planned.begin.release.answers = self.current_answers(&planned.begin).await;
        let (plan, _) = self.submit(planned, VersionPrecondition::Any).await?;
        Ok(plan)
    }

    /// Probes the routed services before a release, so that it is not blamed for an outage that has
    /// already begun. One that is asleep or stopped keeps the answer of the last release.
    async fn current_answers(&self, begin: &BeginRelease) -> BTreeMap<ComponentName, u16> {
        let (history, before) = &begin.base;
        let last = history.as_deref().and_then(Project::in_place);
        let answers = begin.target.components.iter().map(async |(name, wanted)| {
            let new = self.catalog.read().wanted(name, wanted).ok()?;
            RouteProbe::of(&new, &begin.target)?;
            let status = RouteProbe::of(&new, before)?
                .send(self)
                .await
                .or_else(|| last?.answers.get(name).copied())?;
            Some((name.clone(), status))
        });
        join_all(answers).await.into_iter().flatten().collect()
    }

    pub(super) async fn plan_release(
        &self,
        owner: ReleaseOwner,
        mut target: ProjectState,
        undo_to: Option<u32>,
        query: &ReleaseQuery,
    ) -> Result<PlannedRelease, ApiError> {
        let planner = ReleasePlanner::of(self);
        planner.check_names(&owner, &target)?;
        let outside = self.may_release(&owner, &target)?;
        let closed_ports = taken_ports::leave_out(self, &owner, &mut target).await;
        let unnamed = planner.assign_container_names(&owner, &mut target);
        let takeovers = find_takeovers(self, &owner, &target).await;
        let origin = takeovers.first().map(|takeover| takeover.node);
        let placed = planner.components_to_place(&owner, &target);
        let search = locate_data(self, placed, &target.external_volumes).await;
        let confirmed = query.base.as_deref();
        let mut survey = HostSurvey::default();
        if owner.scope() == Scope::Project && self.catalog.read().projects.of(&owner).is_none() {
            survey = HostSurvey::gather(self, search.live.clone()).await;
        }
        let default_node =
            planner.place(&owner, &mut target, &search, confirmed, origin, &survey)?;
        let events_of = |component: &ComponentName| self.events_of(component);
        let options = PlanOptions {
            is_undo: undo_to.is_some(),
            is_dry_run: query.dry_run,
            https_port: self.https_port,
        };
        let Planned {
            mut plan,
            base,
            components,
        } = planner.plan(&owner, &mut target, options, &events_of)?;
        plan.warnings.extend(unnamed);
        plan.outside = outside.into_iter().collect();
        if let Some(node) = origin {
            plan.warnings.push(format!("after the release, run `docker compose down` on node {} so that a reboot cannot restart the old containers; do not add `-v`, which deletes the volumes", self.cluster.name(node)));
        }
        planner.describe_placement(&mut plan, &target, &search, default_node)?;
        self.may_mount_all(&components).await?;
        planner.plan_ports(&mut plan, &target, &components)?;
        planner.plan_seeds(&mut plan, &target);
        planner.plan_policies(&mut plan, &mut target, |volume, old, new| {
            self.may_set_policy(volume, old, new)
        })?;
        if let ReleaseOwner::Project(name) = &owner {
            // A rollback must not be refused. If it keeps the project from failing over, that is an alert.
            if undo_to.is_none() {
                let nodes = self.cluster.members.load().known.members(self.me.node);
                planner.check_failover(name, &target, &components, &closed_ports, nodes.len())?;
            }
            planner.plan_failover(&mut plan, name, &target, &components);
        }
        plan.warnings.extend(closed_ports);
        let snapshots = planner.plan_snapshots(&mut plan, &mut target, query.no_snapshot);
        check_planned_nodes(self, &mut plan, &snapshots)?;
        if confirmed.is_some_and(|base| base != plan.base) {
            return Err(EditError::Conflict.into());
        }
        let mut conflicts =
            takeover_conflicts(self, &takeovers, &target, query.directory.as_deref()).await;
        if conflicts.is_empty() && owner.scope() == Scope::Project {
            conflicts = plan_conflicts(self, &plan, &components).await;
        }
        if let ReleaseOwner::Project(name) = &owner {
            let node = target.project_node();
            let found = host_conflicts(self, name, &components, node, &mut plan.warnings);
            conflicts.extend(found.await);
        }
        let history = base.0.as_deref();
        let is_restored = |release: &&Release| Some(release.number) == undo_to;
        let restored = history.and_then(|project| project.releases().find(is_restored));
        let commit = restored.map_or(&query.commit, |restored| &restored.commit);
        let id = self.agent.admission.random();
        let release = Release {
            undo_to,
            snapshots,
            author: AUTHOR.try_with(Clone::clone).ok(),
            commit: commit
                .as_ref()
                .map(|commit| commit.chars().take(COMMIT_MAX).collect()),
            ..Release::new(history, id, Clock::wall(), self.me.node)
        };
        let begin = BeginRelease {
            name: owner,
            release,
            target,
            base,
        };
        Ok(PlannedRelease {
            plan,
            begin,
            conflicts,
        })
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

        let ReleaseOwner::Component(name) = begin.name.clone() else {
            return Ok((plan, self.edit(begin.into()).await?));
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

        match self.try_edit(edit).await {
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
                Some(old) if put.component.is_restart_of(&old.value) => false,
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
                return Err(ApiError::new(ErrorCode::Unavailable, message)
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
                ApiError::new(
                    ErrorCode::Unavailable,
                    format!("nothing was changed: {reason}"),
                )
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

    /// Applies [`Self::may_mount`] to components that have been placed.
    async fn may_mount_all(&self, components: &[Component]) -> Result<(), ApiError> {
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
}

pub(super) fn lost_race(name: &str) -> ApiError {
    busy(name, "is locked by a concurrent deploy")
}

pub(super) fn busy(name: &str, reason: &str) -> ApiError {
    ApiError::new(ErrorCode::Busy, format!("component {name} {reason}"))
        .hint("try again later; `maelctl` retries automatically")
}
