//! Plans a release: gathers the [`Findings`] from the nodes, decides without IO, and then checks the
//! result against the hosts. Nothing changes until the API submits it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use maelstrom_admin::api::{ApiError, ErrorCode, EventView, ProjectPlan, ReleaseQuery};
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_deploy::plan::Scope;
use maelstrom_deploy::release::{Project, Release, SnapshotState};
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::snapshot::SnapshotPolicy;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::projects::{BeginRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::ProjectState;

use super::taken_ports;
use super::volume_checks::{
    Takeover, check_planned_nodes, find_takeovers, locate_data, plan_conflicts, takeover_conflicts,
};
use super::{DataSearch, PlanOptions, Planned, ReleasePlanner};
use crate::agent::Agent;
use crate::agent::host_checks::{HostSurvey, host_conflicts};
use crate::agent::route_probe::RouteProbe;
use crate::context::Context;
use crate::context::event_log::AUTHOR;

/// Maximum length of a release's git commit; fits a SHA-256 commit ID with a suffix.
const COMMIT_MAX: usize = 80;

/// What planning needs from the admin API, which knows the caller and its permissions.
pub(crate) trait Api: Sync {
    fn agent(&self) -> &Agent;

    fn https_port(&self) -> Option<u16>;

    fn recent_events(&self, component: &ComponentName) -> Vec<EventView>;

    /// Also returns what the release refers to outside its project.
    fn authorize(
        &self,
        owner: &ReleaseOwner,
        target: &ProjectState,
    ) -> Result<BTreeSet<String>, ApiError>;

    /// `components` are bound to their nodes.
    fn authorize_mounts(
        &self,
        components: &[Component],
    ) -> impl Future<Output = Result<(), ApiError>> + Send;

    fn authorize_policy(
        &self,
        volume: &str,
        old: &SnapshotPolicy,
        new: &SnapshotPolicy,
    ) -> Result<(), ApiError>;
}

/// A release that has been planned and authorized.
pub(crate) struct PlannedRelease {
    pub(crate) plan: ProjectPlan,
    pub(crate) begin: BeginRelease,
    /// What keeps the release from starting, which a dry run only warns of.
    pub(crate) conflicts: BTreeSet<String>,
}

impl PlannedRelease {
    /// Whether the release is one write, for which the controller is not needed.
    pub(crate) fn is_single_edit(&self) -> bool {
        self.begin.target.plan.is_single_edit() && self.begin.release.snapshots.is_empty()
    }
}

/// What the decisions need to know besides the cluster state.
pub(super) struct Findings {
    /// Why optional TCP sources were left out of the target.
    pub(super) closed_ports: Vec<String>,
    /// Why container names were left out of the target.
    pub(super) dropped_names: Vec<String>,
    /// The node on which Docker Compose ran the project, and its name.
    pub(super) origin: Option<(NodeId, String)>,
    pub(super) search: DataSearch,
    pub(super) survey: HostSurvey,
    pub(super) cluster_size: usize,
}

pub(crate) async fn plan_release(
    api: &impl Api,
    owner: ReleaseOwner,
    mut target: ProjectState,
    undo_to: Option<u32>,
    query: &ReleaseQuery,
) -> Result<PlannedRelease, ApiError> {
    let context = &*api.agent().context;
    let planner = ReleasePlanner::of(context);
    planner.check_names(&owner, &target)?;
    let outside = api.authorize(&owner, &target)?;
    target.allow_empty = query.allow_empty;

    let wanted = planner.target_components(&target);
    let admitted = context.runtime.admit(&wanted).await;
    admitted.map_err(|error| ApiError::new(ErrorCode::Conflict, error.reason))?;

    let (findings, takeovers) = gather(context, &planner, &owner, &mut target).await;

    // Mounts can be authorized only once their nodes are known, and that asks those nodes.
    let confirmed = query.base.as_deref();
    let options = PlanOptions {
        is_undo: undo_to.is_some(),
        is_dry_run: query.dry_run,
        no_snapshot: query.no_snapshot,
        open_routes: query.open_routes,
        https_port: api.https_port(),
    };
    let events_of = |component: &ComponentName| api.recent_events(component);
    let mut planned = planner.decide_steps(
        &owner,
        &mut target,
        &findings,
        options,
        confirmed,
        &events_of,
    )?;
    api.authorize_mounts(&planned.components).await?;
    let snapshots = planner.decide_safeguards(
        &owner,
        &mut target,
        &findings,
        options,
        &mut planned,
        |volume, old, new| api.authorize_policy(volume, old, new),
    )?;

    let Planned {
        mut plan,
        base,
        components,
    } = planned;
    plan.outside = outside.into_iter().collect();
    check_planned_nodes(context, &mut plan, &snapshots)?;
    if confirmed.is_some_and(|base| base != plan.base) {
        return Err(EditError::Conflict.into());
    }

    let mut conflicts =
        takeover_conflicts(context, &takeovers, &target, query.directory.as_deref()).await;
    if let ReleaseOwner::Project(name) = &owner {
        if conflicts.is_empty() {
            conflicts = plan_conflicts(context, &plan, &components).await;
        }
        let node = target.project_node();
        let found = host_conflicts(context, name, &components, node, &mut plan.warnings);
        conflicts.extend(found.await);
    }

    let history = base.0.as_deref();
    let id = api.agent().admission.random();
    let release = Release {
        undo_to,
        snapshots,
        author: AUTHOR.try_with(Clone::clone).ok(),
        commit: commit(history, undo_to, query),
        ..Release::new(history, id, Clock::wall(), context.me.node)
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

/// Probes the routed services before a release, so that it is not blamed for an outage that has
/// already begun. One that is asleep or stopped keeps the answer of the last release.
pub(crate) async fn current_answers(
    context: &Context,
    begin: &BeginRelease,
) -> BTreeMap<ComponentName, u16> {
    let (history, before) = &begin.base;
    let last = history.as_deref().and_then(Project::in_place);
    let answers = begin.target.components.iter().map(async |(name, wanted)| {
        let new = context.catalog.read().wanted(name, wanted).ok()?;
        RouteProbe::of(&new, &begin.target)?;
        let status = RouteProbe::of(&new, before)?
            .send(context)
            .await
            .or_else(|| last?.answers.get(name).copied())?;
        Some((name.clone(), status))
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Asks the nodes about the release, and removes the ports and container names that it cannot have
/// from `target`.
async fn gather(
    context: &Context,
    planner: &ReleasePlanner<'_>,
    owner: &ReleaseOwner,
    target: &mut ProjectState,
) -> (Findings, Vec<Takeover>) {
    let closed_ports = taken_ports::leave_out(context, owner, target).await;
    let dropped_names = planner.assign_container_names(owner, target);

    let takeovers = find_takeovers(context, owner, target).await;
    let placed = planner.components_to_place(owner, target);
    let search = locate_data(context, placed, &target.external_volumes).await;
    let mut survey = HostSurvey::default();
    if owner.scope() == Scope::Project && context.catalog.read().projects.of(owner).is_none() {
        survey = HostSurvey::gather(context, search.live.clone()).await;
    }

    let cluster = &context.cluster;
    let findings = Findings {
        closed_ports,
        dropped_names,
        origin: takeovers.first().map(|it| (it.node, cluster.name(it.node))),
        search,
        survey,
        cluster_size: cluster.members.load().known.members(context.me.node).len(),
    };
    (findings, takeovers)
}

/// The git commit to record. An undo takes that of the release that it restores.
fn commit(history: Option<&Project>, undo_to: Option<u32>, query: &ReleaseQuery) -> Option<String> {
    let restored =
        history.and_then(|project| project.releases().find(|it| Some(it.number) == undo_to));
    let commit = restored.map_or(&query.commit, |restored| &restored.commit);
    Some(commit.as_ref()?.chars().take(COMMIT_MAX).collect())
}

impl ReleasePlanner<'_> {
    /// Chooses the nodes and the steps of a release, and records them in `target`. `confirmed` is the
    /// base of the plan that the user saw.
    pub(super) fn decide_steps(
        &self,
        owner: &ReleaseOwner,
        target: &mut ProjectState,
        findings: &Findings,
        options: PlanOptions,
        confirmed: Option<&str>,
        events_of: &dyn Fn(&ComponentName) -> Vec<EventView>,
    ) -> Result<Planned, ApiError> {
        let search = &findings.search;
        let origin = findings.origin.as_ref().map(|(node, _)| *node);
        let default_node =
            self.place(owner, target, search, confirmed, origin, &findings.survey)?;
        let mut planned = self.plan(owner, target, options, events_of)?;
        self.guard_data(owner, target, &planned, search, options)?;

        let plan = &mut planned.plan;
        plan.warnings.extend_from_slice(&findings.dropped_names);
        if let Some((_, node)) = &findings.origin {
            plan.warnings.push(format!("after the release, run `docker compose down` on node {node} so that a reboot cannot restart the old containers; do not add `-v`, which deletes the volumes"));
        }
        self.describe_placement(plan, target, search, default_node)?;
        Ok(planned)
    }

    /// Checks the ports and the failover setting of a release whose steps are decided, and plans the
    /// protection of its volumes. Returns the snapshots to take.
    pub(super) fn decide_safeguards(
        &self,
        owner: &ReleaseOwner,
        target: &mut ProjectState,
        findings: &Findings,
        options: PlanOptions,
        Planned {
            plan, components, ..
        }: &mut Planned,
        may_set_policy: impl Fn(&str, &SnapshotPolicy, &SnapshotPolicy) -> Result<(), ApiError>,
    ) -> Result<BTreeMap<String, SnapshotState>, ApiError> {
        self.plan_ports(plan, target, components)?;
        self.plan_seeds(plan, target);
        self.plan_policies(plan, target, may_set_policy)?;

        let closed_ports = &findings.closed_ports;
        if let ReleaseOwner::Project(name) = owner {
            // A rollback must not be refused. If it keeps the project from failing over, that is an alert.
            if !options.is_undo {
                self.check_failover(
                    name,
                    target,
                    components,
                    closed_ports,
                    findings.cluster_size,
                )?;
            }
            self.plan_failover(plan, name, target, components);
            self.plan_updates(plan, name, target);
        }
        plan.warnings.extend_from_slice(closed_ports);

        Ok(self.plan_snapshots(plan, target, options.no_snapshot))
    }
}
