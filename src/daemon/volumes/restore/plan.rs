//! Plans a restore: selects the volumes, a snapshot for each, and their target nodes.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{
    ApiError, ErrorCode, RestorePlan, RestoreSelector, RestoreStep, RestoredVolume, VolumeContent,
    VolumeView, rfc3339,
};
use maelstrom_base::id::NodeId;
use maelstrom_base::text::Join;
use maelstrom_base::time::Wall;
use maelstrom_model::component::Kind;
use maelstrom_model::snapshot::{Location, Replica, Snapshot, SnapshotHistory, Trigger};
use maelstrom_node::binding::{Host, NodeChoice};
use maelstrom_registry::rows::{Definitions, volume_restores};

use super::Nodes;
use super::takeover::{self, TakeoverError};
use crate::agent::host_checks::HostSurvey;
use crate::cluster::rpc::RpcResult;
use crate::context::Context;
use crate::volumes::fencing::FindForeignVolume;
use crate::volumes::rpc::{CheckDisk, ListVolumes};
use crate::volumes::{check_not_diverged, snapshots};

mod clones;
mod consistency;
#[cfg(test)]
mod tests;

type Volumes = BTreeSet<String>;

/// A call of [`FindForeignVolume`].
type Probe = (NodeId, Volumes);

/// What the nodes have told about their container engines.
#[derive(Debug, Default)]
struct Survey {
    /// The live nodes with a working runtime and disk.
    available: BTreeSet<NodeId>,
    /// The volumes of the available nodes that responded.
    volumes: BTreeMap<NodeId, Vec<VolumeView>>,
    /// The names of the other available nodes.
    unresponsive: Vec<String>,
    /// The error of each node whose disk has failed, by its name.
    failed_disks: BTreeMap<String, String>,
    hosts: HostSurvey,
    probes: BTreeMap<Probe, RpcResult<FindForeignVolume>>,
    /// Whether no operator will read the warnings.
    is_unattended: bool,
}

/// Queries the nodes and plans a restore. `target` is the ID of the selector's `node`. For a failover,
/// all nodes but the `standbys` count as lost, even if they are up.
pub(crate) async fn survey_and_plan(
    context: &Context,
    selector: &RestoreSelector,
    target: Option<NodeId>,
    standbys: Option<&BTreeSet<NodeId>>,
) -> Result<RestorePlan, ApiError> {
    let cluster = &context.cluster;
    let mut available = cluster.live_nodes();
    available.retain(|node| standbys.is_none_or(|it| it.contains(node)));
    available.retain(|node| {
        let status = context.view.status();
        let info = status.nodes.get(node);
        info.is_none_or(|info| !info.is_runtime_lost)
    });

    let mut failed_disks = BTreeMap::new();
    for (node, fault) in cluster
        .gather(available.clone(), &CheckDisk)
        .await
        .responses
    {
        if let Some(error) = fault {
            available.remove(&node);
            failed_disks.insert(cluster.name(node), error);
        }
    }

    let listed = cluster.gather(available.clone(), &ListVolumes).await;
    let mut survey = Survey {
        failed_disks,
        unresponsive: cluster.names(&(&listed.missing & &available)),
        hosts: HostSurvey::gather(context, &available - &listed.missing).await,
        available,
        volumes: listed.responses,
        probes: BTreeMap::new(),
        is_unattended: standbys.is_some(),
    };

    'plan: loop {
        let nodes = Nodes::of(context);
        let (result, assumed) = plan(&context.catalog.read(), &nodes, &survey, selector, target);
        for (node, volumes) in assumed {
            let request = FindForeignVolume(volumes);
            let response = cluster.call(node, &request).await;
            let has_passed = response == Ok(None);
            survey.probes.insert((node, request.0), response);
            if !has_passed {
                continue 'plan;
            }
        }
        return result.map(|mut plan| {
            plan.warnings
                .extend(clones::compare_secrets(&context.catalog, selector));
            plan
        });
    }
}

/// Plans a restore. Which probes it needs depends on the nodes that it chooses, so it assumes that
/// those missing from `survey` pass, and returns them. The result is valid only if they do.
fn plan(
    definitions: &Definitions,
    nodes: &Nodes,
    survey: &Survey,
    selector: &RestoreSelector,
    target: Option<NodeId>,
) -> (Result<RestorePlan, ApiError>, Vec<Probe>) {
    let warnings = survey.unresponsive.iter().map(|node| {
        format!("cannot check node {node} for missing volumes: the node did not respond")
    });
    let warnings = warnings.chain(survey.failed_disks.iter().map(|(node, error)| {
        format!("the volumes of node {node} count as lost, because their disk fails: {error}")
    }));

    let mut owners = snapshots::owners(definitions);
    for volume in &selector.volumes {
        if let Some(node) = volume_restores::owners(definitions, volume).pop_first() {
            owners.entry(volume.clone()).or_insert(node);
        }
    }

    let mut lost = Volumes::new();
    for (volume, node) in &owners {
        let mut local = survey.volumes.get(node).into_iter().flatten();
        if !survey.available.contains(node)
            || local.any(|copy| copy.name == *volume && copy.missing)
        {
            lost.insert(volume.clone());
        }
    }

    let projects = definitions
        .projects
        .keys()
        .map(|name| (name.to_string(), definitions.project_volumes(name)));
    let mut planner = Planner {
        definitions,
        nodes,
        survey,
        selector,
        target,
        owners,
        lost,
        newer: Volumes::new(),
        projects: projects.collect(),
        hosts: survey.hosts.clone(),
        clones: BTreeMap::new(),
        steps: BTreeMap::new(),
        warnings: warnings.collect(),
        errors: Vec::new(),
        assumed: Vec::new(),
    };

    let result = planner.add_selected().map(|skipped| RestorePlan {
        steps: planner.steps.into_values().collect(),
        skipped,
        warnings: planner.warnings,
    });
    (result, planner.assumed)
}

/// Volumes with the same key and target node are restored in one operation.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum StepKey {
    Project(String),
    Group(Volumes),
}

/// Orders the nodes that could take a group of volumes. The lowest is best, and earlier fields count more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NodeRank {
    /// The node has none of the project's volumes.
    lacks_project: bool,
    /// The rest of the lost project would not fit, or a clone would compete for ports and subnets.
    is_crowded: bool,
    lacks_images: bool,
    has_stale_copy: bool,
    lacks_replica: bool,
    volumes: usize,
}

struct Planner<'a> {
    definitions: &'a Definitions,
    nodes: &'a Nodes,
    survey: &'a Survey,
    selector: &'a RestoreSelector,
    /// The node that the user has chosen.
    target: Option<NodeId>,
    /// The node of each volume, and the lost volumes, as they will be after `steps`.
    owners: BTreeMap<String, NodeId>,
    lost: Volumes,
    /// The volumes of the selected project that its recovery point predates.
    newer: Volumes,
    hosts: HostSurvey,
    /// The source of each volume that is a clone.
    clones: BTreeMap<String, String>,
    /// The volumes of each project.
    projects: BTreeMap<String, Volumes>,
    steps: BTreeMap<(StepKey, NodeId), RestoreStep>,
    warnings: Vec<String>,
    /// Why some of the selected volumes are left out.
    errors: Vec<ApiError>,
    assumed: Vec<Probe>,
}

impl Planner<'_> {
    /// Plans the restore of each selected group. Returns the reasons for skipping some of them.
    fn add_selected(&mut self) -> Result<Vec<String>, ApiError> {
        let mut pending = self.select()?;
        let mut errors = std::mem::take(&mut self.errors);
        let mut optional = Vec::new();
        while let Some(first) = pending.first().cloned() {
            // The clones of a project share a node, although no component joins them yet.
            let together = self.clones.keys().cloned().chain([first]);
            let group = self.definitions.moving_group(together).volumes;
            let selected = &pending & &group;
            pending = &pending - &group;

            let warnings = self.warnings.len();
            // Such as a member of a replicated database, which has a procedure of its own.
            let is_optional = (self.selector.from.is_some() || self.selector.all)
                && group
                    .iter()
                    .all(|it| !self.definitions.wants_snapshots(it) && self.history(it).is_empty());
            if let Err(error) = self.add_group(selected, group) {
                self.warnings.truncate(warnings);
                if is_optional {
                    optional.push(error);
                } else if !errors.contains(&error) {
                    errors.push(error);
                }
            }
        }

        if self.steps.is_empty() {
            errors.append(&mut optional);
        }
        self.warnings
            .extend(optional.iter().map(ToString::to_string));

        let skipped: Vec<_> = errors.iter().map(ToString::to_string).collect();
        if let Some(first) = errors.first()
            && self.steps.is_empty()
        {
            return Err(ApiError {
                code: first.code.clone(),
                ..ApiError::invalid(skipped.join("; "))
            });
        }

        self.warn_about_remaining();
        let restored = self.steps.values().flat_map(|step| &step.volumes);
        let restored: Volumes = restored.map(|it| it.name.clone()).collect();
        let fate = if self.clones.is_empty() {
            "left alone"
        } else {
            "not cloned"
        };
        for name in self.newer.difference(&restored) {
            self.warnings.push(format!(
                "volume {name} is newer than the recovery point, and is {fate}"
            ));
        }

        for step in self.steps.values_mut() {
            self.warnings.extend(consistency::compare_instants(
                self.definitions,
                step,
                &self.newer,
            ));
            self.warnings
                .extend(consistency::match_release(self.definitions, step));
            self.warnings
                .extend(consistency::compare_secrets(self.definitions, step));
        }

        for volume in self.steps.values().flat_map(|step| &step.volumes) {
            let desired = self.definitions.seed(&volume.name);
            if desired.is_some_and(|desired| !desired.seed.is_empty) {
                self.warnings.push(format!("restoring volume {} does not revert files synced from the project directory by the current release; to revert them, run `maelctl rollback`", volume.name));
            }
        }
        Ok(skipped)
    }

    /// Returns the selected volumes. A clone is selected under its new name.
    fn select(&mut self) -> Result<Volumes, ApiError> {
        let RestoreSelector {
            volumes,
            project,
            from,
            all,
            clone_as,
            ..
        } = self.selector;
        let is_unknown =
            |name: &&String| !self.owners.contains_key(*name) && self.history(name).is_empty();
        if let Some(name) = volumes.iter().find(is_unknown) {
            let known = self
                .definitions
                .snapshots
                .iter()
                .map(|(known, _)| known.as_str());
            let others = known.filter(|known| *known != name.as_str());
            return Err(ApiError::not_found("volume", name, others));
        }

        if let Some(name) = clone_as {
            self.clones = match (&volumes[..], project) {
                ([source], None) => self.clone_volume(source, name)?,
                ([], Some(source)) => self.clone_project(source, name)?,
                _ => {
                    return Err(ApiError::invalid(
                        "restoring under a new name (`--as`) requires exactly one volume, or a project",
                    ));
                }
            };
            return Ok(self.clones.keys().cloned().collect());
        }

        match (volumes.is_empty(), project, from, *all) {
            (false, None, None, false) => Ok(volumes.iter().cloned().collect()),
            (true, Some(project), None, false) => self.select_project(project),
            (true, None, Some(from), false) => {
                // Match by volume, because the membership no longer knows a removed node.
                let on_node: Volumes = self
                    .owners
                    .iter()
                    .filter(|(volume, node)| {
                        node.to_string() == *from || self.node_name(volume, **node) == *from
                    })
                    .map(|(volume, _)| volume.clone())
                    .collect();
                if on_node.is_empty() && self.nodes.directory().named(from).is_empty() {
                    return Err(ApiError::new(
                        ErrorCode::NotFound,
                        format!("no volumes found on node {from:.80}"),
                    ));
                }
                Ok(&on_node & &self.lost)
            }
            (true, None, None, true) => Ok(self.lost.clone()),
            _ => Err(ApiError::invalid(
                "set exactly one of `volumes`, `project`, `from` or `all`",
            )),
        }
    }

    fn volumes_of(&self, project: &str) -> Result<Volumes, ApiError> {
        let unknown =
            || ApiError::not_found("project", project, self.projects.keys().map(String::as_str));
        self.projects.get(project).cloned().ok_or_else(unknown)
    }

    fn select_project(&mut self, project: &str) -> Result<Volumes, ApiError> {
        let all = &self.volumes_of(project)?;
        self.newer = self.newer_than_point(all);
        // Recovering from a loss must not roll back the volumes that survived it.
        let mut selected = all & &self.lost;
        if selected.is_empty() || self.selector.at.is_some() {
            selected.extend(
                all.iter()
                    .filter(|name| !self.history(name).is_empty())
                    .cloned(),
            );
        }

        selected.retain(|name| !self.newer.contains(name) || self.lost.contains(name));

        if selected.is_empty() {
            return Err(ApiError::conflict(format!(
                "project {project} has no volume with a snapshot"
            )));
        }
        for name in all.difference(&selected) {
            if !self.newer.contains(name) {
                self.warnings
                    .push(format!("volume {name} is intact and will not be restored"));
            }
        }
        Ok(selected)
    }

    /// Those of a project's `volumes` that did not exist yet at the recovery point which `--at` selects.
    fn newer_than_point(&self, volumes: &Volumes) -> Volumes {
        let histories = volumes
            .iter()
            .filter_map(|name| Some((name, self.definitions.snapshots.get(name)?)));
        let point = self.selector.at.as_ref().and_then(|at| {
            let until = Wall::parse(at).or_else(|| self.time_of(at))?;
            let points = histories.clone().flat_map(|(_, it)| it.restore_points());
            let times = points.map(|it| it.taken);
            times.filter(|it| it.0 / 1000 <= until.0 / 1000).max()
        });

        let newer = histories.filter(|(_, it)| point.is_some() && it.created > point);
        newer.map(|(name, _)| name.clone()).collect()
    }

    /// Plans the restore of the `selected` members of a volume group.
    fn add_group(&mut self, selected: Volumes, group: Volumes) -> Result<(), ApiError> {
        let owner = group.iter().find_map(|name| self.owners.get(name)).copied();
        let in_place = owner.filter(|node| {
            self.survey.available.contains(node) && self.target.is_none_or(|target| target == *node)
        });
        let names = if owner == in_place { selected } else { group };
        if let Some(project) = self.cloned_as()
            && let Some(other) = names.iter().find(|it| !self.clones.contains_key(*it))
        {
            return Err(ApiError::conflict(format!(
                "volume {other} is no clone, but would have to move with the clones; move or restore project {project} first"
            )));
        }

        let mut chosen = BTreeMap::new();
        for name in &names {
            chosen.insert(name.clone(), self.choose_snapshot(name, &names));
        }

        let mut volumes = Vec::new();
        for (name, snapshot) in &chosen {
            let content = match snapshot {
                None => self.without_snapshot(name)?,
                Some(snapshot) => VolumeContent::Snapshot {
                    volume: self.source(name).to_owned(),
                    id: snapshot.id.clone(),
                    created_at: rfc3339(snapshot.taken),
                    verified_at: rfc3339(snapshot.verified),
                    release: snapshot.release.map(|it| it.number),
                },
            };
            let version = super::version(self.definitions, name);
            volumes.push(RestoredVolume {
                name: name.clone(),
                content,
                from: owner.map(|node| self.owner_name(name, node)),
                lost: self.lost.contains(name),
                version,
            });
        }

        let chosen: Vec<_> = chosen.into_values().flatten().collect();
        if owner.is_none() {
            self.check_unused_names(&names)?;
        }

        let node = match in_place {
            Some(node) => self
                .obstacle(&names, node, &chosen)?
                .map_or(Ok(node), |it| Err(ApiError::conflict(it)))?,
            None => self.choose_node(&names, &chosen)?,
        };

        if let Some(owner) = owner.filter(|owner| *owner != node) {
            self.warn_about_failover(&names, owner, node);
        }
        self.add_step(node, names, volumes);
        Ok(())
    }

    /// The name of a volume's node. The node binding remembers it after the node was removed.
    fn node_name(&self, volume: &str, node: NodeId) -> String {
        let mut bindings = self.definitions.node_bindings.having(volume);
        match bindings.find(|(_, binding)| binding.node == node) {
            Some((_, binding)) => self.nodes.directory().name_of(&binding),
            None => self.nodes.member_name(node),
        }
    }

    /// The name of a volume's node, with its ID if a replacement has taken over the name.
    fn owner_name(&self, volume: &str, owner: NodeId) -> String {
        let name = self.node_name(volume, owner);
        let is_namesake = |node: &NodeId| self.nodes.member_name(*node) == name;
        if !self.survey.available.contains(&owner) && self.survey.available.iter().any(is_namesake)
        {
            format!("{owner} (the former {name})")
        } else {
            name
        }
    }

    /// The volume whose snapshots are restored into volume `name`.
    fn source<'b>(&'b self, name: &'b str) -> &'b str {
        self.clones.get(name).map_or(name, String::as_str)
    }

    /// A volume's snapshots, newest first.
    fn history(&self, volume: &str) -> Vec<Snapshot> {
        let history = self.definitions.snapshots.get(volume);
        history
            .map(|history| history.snapshots.clone())
            .unwrap_or_default()
    }

    /// Chooses the newest matching snapshot that is also readable for the other volumes of its recovery
    /// point, so that they are restored to one instant.
    fn choose_snapshot(&mut self, name: &str, group: &Volumes) -> Option<Snapshot> {
        let source = self.source(name).to_owned();
        let mut history = self.history(&source);
        let until = match &self.selector.at {
            None => Wall(u64::MAX),
            // It has to move with the others, and this is the closest to leaving it alone.
            Some(_) if self.newer.contains(name) => {
                self.warnings.push(format!(
                    "volume {name} is newer than the recovery point, and gets its latest snapshot"
                ));
                Wall(u64::MAX)
            }
            Some(at) => match history.iter().find(|snapshot| snapshot.id == *at) {
                Some(exact) => return Some(exact.clone()),
                // For a volume that was not named, another volume's snapshot ID stands for its time.
                None => Wall::parse(at).or_else(|| {
                    if self.selector.volumes.contains(&source) {
                        return None;
                    }
                    self.time_of(at)
                })?,
            },
        };

        // Times are displayed in whole seconds.
        history.retain(|snapshot| {
            snapshot.trigger != Trigger::Restore && snapshot.taken.0 / 1000 <= until.0 / 1000
        });

        let chosen = self.newest_readable(name, group, &history)?;
        if let Some(newest) = history.first().filter(|newest| newest.id != chosen.id) {
            self.warnings.push(format!(
                "snapshot {} of volume {source} is corrupt or unreachable, or lacks another volume; using an older snapshot",
                newest.id
            ));
        }
        if chosen.retired.is_some() && self.owners.contains_key(&source) {
            self.warnings.push(format!(
                "snapshot {} belongs to an earlier, deleted volume named {source}",
                chosen.id
            ));
        }
        Some(chosen.clone())
    }

    /// The best of the snapshots in `history` that can be restored into volume `name` of `group`.
    fn newest_readable<'h>(
        &self,
        name: &str,
        group: &Volumes,
        history: &'h [Snapshot],
    ) -> Option<&'h Snapshot> {
        let source = self.source(name).to_owned();
        let sharing = &self.definitions.group([source]).volumes & &self.sources(group);
        let mut usable = history.iter().filter(|it| {
            sharing
                .iter()
                .all(|volume| self.is_readable(volume, &it.id) != Some(false))
        });

        // A point that was interrupted is worth one step back. A volume that keeps failing
        // must not cost the others their newer snapshots.
        let expected = self.expected_volumes(name, group);
        let complete = usable.clone().take(2).find(|it| {
            expected
                .iter()
                .all(|volume| self.is_readable(volume, &it.id) == Some(true))
        });

        // A damaged repository may still hold everything that one snapshot needs.
        complete.or_else(|| usable.next()).or_else(|| {
            history
                .iter()
                .find(|snapshot| snapshot.replicas.iter().any(|it| self.is_reachable(it)))
        })
    }

    fn sources(&self, group: &Volumes) -> Volumes {
        group.iter().map(|it| self.source(it).to_owned()).collect()
    }

    /// The volumes that a complete recovery point of volume `name` has.
    fn expected_volumes(&self, name: &str, group: &Volumes) -> Volumes {
        let mut expected = self.sources(group);
        // A lost node takes all of the project's volumes with it, also those of other groups.
        if let Some((_, project)) = self.project_of(group)
            && let Some(node) = self.owners.get(name)
            && !self.survey.available.contains(node)
        {
            expected.extend(project.iter().cloned());
        }

        let home = volume_restores::owners(self.definitions, self.source(name));
        expected.retain(|it| {
            let history = self.definitions.snapshots.get(it);
            volume_restores::owners(self.definitions, it) == home
                && self.definitions.wants_snapshots(it)
                && !history.is_some_and(SnapshotHistory::keeps_failing)
        });
        expected
    }

    /// `None` if the volume is not part of the recovery point `id`.
    fn is_readable(&self, volume: &str, id: &str) -> Option<bool> {
        let snapshot = self.definitions.snapshots.get(volume)?.find(id)?;
        let mut replicas = snapshot.replicas.iter();
        Some(replicas.any(|it| self.is_reachable(it) && !it.is_damaged))
    }

    fn is_reachable(&self, replica: &Replica) -> bool {
        match replica.location {
            Location::Node(node) => self.nodes.live.contains(&node),
            Location::Offsite => true,
        }
    }

    fn time_of(&self, id: &str) -> Option<Wall> {
        let mut all = self
            .definitions
            .snapshots
            .iter()
            .flat_map(|(_, history)| &history.snapshots);
        all.find(|snapshot| snapshot.id == id)
            .map(|snapshot| snapshot.taken)
    }

    /// Decides whether a volume may start empty. If volumes are named, `allow_empty` covers no others.
    fn without_snapshot(&self, name: &String) -> Result<VolumeContent, ApiError> {
        let source = self.source(name);
        let is_lost = self.lost.contains(name);
        let has_none = self.history(source).is_empty();
        let named = &self.selector.volumes;
        // A mistyped --at must not empty a volume.
        let may_be_empty = is_lost && (has_none || self.selector.at.is_none());
        // The command that `status` prints names a database beside its cache. Replicas that are out of
        // reach by then must not empty it.
        let is_meant = named.contains(name) && (has_none || named.len() == 1);
        if may_be_empty && self.selector.allow_empty && (named.is_empty() || is_meant) {
            return Ok(VolumeContent::Empty);
        }

        let mut message = format!("volume {source} has no snapshot");
        if !has_none {
            let condition = if self.selector.at.is_some() {
                "matches --at and is"
            } else {
                "is"
            };
            message += &format!(" that {condition} reachable (see `maelctl volume show {source}`)");
        }

        if may_be_empty {
            let mut empty = self.definitions.moving_group([name.clone()]).volumes;
            empty.retain(|it| {
                it == name
                    || named.contains(it)
                    || self.lost.contains(it) && self.history(it).is_empty()
            });
            let names = match self.project_of(&empty) {
                _ if has_none || empty.len() == 1 => Vec::from_iter(empty).join(" "),
                Some((project, _)) => format!("--project {project}"),
                None => "--all".to_owned(),
            };
            message += &format!(
                "; `maelctl volume restore {names} --allow-empty` goes on without that data"
            );
        }
        Err(ApiError::new(ErrorCode::NotFound, message))
    }

    fn project_of(&self, names: &Volumes) -> Option<(&String, &Volumes)> {
        let project = names
            .iter()
            .find_map(|name| self.definitions.project_using(name))?;
        self.projects.get_key_value(project.as_str())
    }

    /// Chooses the new node of a group, by its [`NodeRank`].
    fn choose_node(&mut self, names: &Volumes, snapshots: &[Snapshot]) -> Result<NodeId, ApiError> {
        let Nodes {
            status, placement, ..
        } = self.nodes;
        let candidates = match self.target {
            Some(node) => vec![node],
            None => self.keep_named(names, self.survey.available.iter().copied().collect())?,
        };

        let mut group = self.definitions.moving_group(names.clone());
        let is_new_project = self.cloned_as().is_some() && group.components.is_empty();
        if is_new_project {
            // The new project will need what its source needs.
            group = self.definitions.moving_group(self.clones.values().cloned());
        }
        let members = &group.members();

        let project = self
            .project_of(names)
            .map_or(names, |(_, volumes)| volumes)
            .clone();
        let lost = self.definitions.moving_group(&project & &self.lost);
        let architecture = snapshots.first().map_or("", |it| &it.architecture);
        let data = snapshots.iter().map(|snapshot| snapshot.bytes).sum();

        let mut hosts = self.hosts.hosts(self.definitions, members, architecture);
        let mut contested = BTreeSet::new();
        if is_new_project {
            // It may get other ports and subnets than its source, so they rule out no node.
            contested = group.nodes();
            contested.extend(
                hosts
                    .iter_mut()
                    .filter_map(|(node, host)| host.obstacle.take().and(Some(*node))),
            );
        }

        // The remaining checks need a probe, so they are made only for the node that is chosen.
        loop {
            let choice = NodeChoice {
                members,
                data,
                hosts: &hosts,
                status,
                placement,
            };
            let whole = NodeChoice {
                members: &lost.members(),
                ..choice
            };
            let rank = |node| NodeRank {
                lacks_project: project
                    .iter()
                    .all(|name| self.owners.get(name) != Some(&node)),
                is_crowded: whole.misfit(node).is_some() || contested.contains(&node),
                lacks_images: !choice.has_images(node),
                has_stale_copy: names.iter().any(|name| self.has_stale_copy(name, node)),
                lacks_replica: snapshots
                    .iter()
                    .any(|it| it.replica(Location::Node(node)).is_none()),
                volumes: self.owners.values().filter(|owner| **owner == node).count(),
            };
            let node = choice
                .choose(None, candidates.clone(), rank)
                .map_err(|reasons| {
                    ApiError::conflict(format!(
                        "no eligible node for volume {}: {reasons}",
                        list(names)
                    ))
                })?;

            let host = hosts.entry(node).or_default();
            self.check_host(names, node, snapshots, host)?;
            if host.obstacle.is_none() {
                self.hosts.promise(node, members, data);
                return Ok(node);
            }
        }
    }

    /// Records in `host` what keeps the chosen `node` from taking the volumes, if anything does.
    fn check_host(
        &mut self,
        names: &Volumes,
        node: NodeId,
        snapshots: &[Snapshot],
        host: &mut Host,
    ) -> Result<(), ApiError> {
        host.obstacle = self.obstacle(names, node, snapshots)?;
        if !host.has_other_architecture {
            return Ok(());
        }

        // Only an operator can judge whether the data works on another architecture.
        let architecture = snapshots.first().map_or("", |it| &it.architecture);
        let name = self.nodes.name(node);
        if self.survey.is_unattended {
            host.obstacle = Some(format!("node {name} is not an {architecture} host"));
        } else if host.obstacle.is_none() {
            self.warnings.push(format!(
                "volume {} comes from an {architecture} host, which node {name} is not; its images and files may not work there",
                list(names)
            ));
        }
        Ok(())
    }

    /// Keeps those of `nodes` that the `node=NAME` constraints of the volumes' components allow.
    fn keep_named(&self, names: &Volumes, mut nodes: Vec<NodeId>) -> Result<Vec<NodeId>, ApiError> {
        for (name, component) in self.definitions.moving_group(names.clone()).components {
            let Some(wanted) = component.named_node() else {
                continue;
            };
            let named = self.nodes.directory().named(wanted);
            nodes.retain(|node| named.contains(node));
            if nodes.is_empty() {
                return Err(ApiError::conflict(format!(
                    "component {name} has the constraint node={wanted}; replace that node first, or choose another with `--on`"
                )));
            }
        }
        Ok(nodes)
    }

    fn has_stale_copy(&self, volume: &str, node: NodeId) -> bool {
        self.owners.get(volume) != Some(&node) && self.nodes.with_volume(volume).contains(&node)
    }

    fn check_takeover(
        &mut self,
        names: &Volumes,
        node: NodeId,
        force: bool,
    ) -> Result<(), TakeoverError> {
        let incoming = takeover::check(self.definitions, self.nodes, names, node, force)?;
        let probe = (node, incoming);
        let Some(response) = self.survey.probes.get(&probe) else {
            self.assumed.push(probe);
            return Ok(());
        };
        takeover::check_probe(response.clone(), self.nodes.name(node))
    }

    /// Rejects a new volume that would shadow an unmanaged one on another node.
    fn check_unused_names(&mut self, names: &Volumes) -> Result<(), ApiError> {
        for name in names {
            // The replicated status may still list a removed volume, so ask the node itself.
            for node in self.nodes.with_volume(name) {
                if let Err(TakeoverError::Exists { volume, node }) =
                    self.check_takeover(names, node, true)
                {
                    return Err(ApiError::conflict(format!(
                        "volume {volume} already exists on node {node} and is not managed by Maelstrom; choose another name, or delete that volume and its data with `docker volume rm {volume}` on that node"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Describes what keeps `node` from taking the volumes. Fails if that holds for every node.
    fn obstacle(
        &mut self,
        names: &Volumes,
        node: NodeId,
        snapshots: &[Snapshot],
    ) -> Result<Option<String>, ApiError> {
        let name = self.nodes.name(node);
        if let Some(error) = self.survey.failed_disks.get(&name) {
            return Ok(Some(format!("the disk of node {name} fails: {error}")));
        }
        if let Err(error) = super::check_support(self.nodes, node, !snapshots.is_empty()) {
            return Ok(Some(error.to_string()));
        }

        let local = self.survey.volumes.get(&node).into_iter().flatten();
        let copies = local.filter_map(|copy| names.get(&copy.name));
        if let Err(error) = check_not_diverged(self.definitions, copies, node, &name) {
            return Ok(Some(error.to_string()));
        }

        match self.check_takeover(names, node, self.selector.force) {
            Ok(()) => Ok(None),
            Err(error @ (TakeoverError::Exists { .. } | TakeoverError::Target(..))) => {
                Ok(Some(error.to_string()))
            }
            Err(error) => Err(ApiError::conflict(error.to_string())),
        }
    }

    fn add_step(&mut self, node: NodeId, names: Volumes, volumes: Vec<RestoredVolume>) {
        let components = super::components(self.definitions, &names, node);
        let project = self.project_of(&names).map(|(project, _)| project.clone());

        self.lost = &self.lost - &names;
        self.owners
            .extend(names.iter().map(|name| (name.clone(), node)));

        let group = self.definitions.moving_group(names.clone());
        let key = project
            .clone()
            .map_or(StepKey::Group(names), StepKey::Project);
        let cloned_as = self.cloned_as().cloned();
        let step = self
            .steps
            .entry((key, node))
            .or_insert_with(|| RestoreStep {
                node: self.nodes.name(node),
                node_id: node.to_string(),
                volumes: Vec::new(),
                components: Vec::new(),
                restarted: BTreeSet::new(),
                jobs: BTreeSet::new(),
                cloned_as,
                project,
            });

        step.volumes.extend(volumes);
        step.components
            .extend(components.iter().map(|it| it.name.to_string()));
        for component in group.components.values() {
            if component.kind != Kind::Job
                && component.min_instances > 0
                && !component.overrides.is_stopped
            {
                step.restarted.insert(component.name.to_string());
            }
        }
    }

    fn warn_about_failover(&mut self, names: &Volumes, owner: NodeId, to: NodeId) {
        let node = self.owner_name(names.first().map_or("", String::as_str), owner);
        let warning = if self.survey.available.contains(&owner) {
            format!(
                "the current data will remain on node {node} as an unmounted stale copy; to move a volume with its current data, use `maelctl volume move` instead"
            )
        } else {
            format!(
                "if node {node} is unreachable but still running, any new writes there will be lost; power off the node first"
            )
        };
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }

        for name in names {
            if self.has_stale_copy(name, to) {
                self.warnings.push(format!("the restore replaces the stale copy of volume {name} on node {}, after saving that copy as a snapshot", self.nodes.name(to)));
            }
            self.warnings.extend(self.newer_copy(name));
        }

        let paths = self.definitions.moving_group(names.clone()).host_paths();
        for path in paths {
            self.warnings.push(format!(
                "host path {path} is not included in snapshots, so its data stays on node {node}"
            ));
        }
    }

    /// Describes the copy that a move left behind, if no snapshot was taken after that move.
    fn newer_copy(&self, volume: &str) -> Option<String> {
        let last = self.definitions.volume_moves.get(volume)?;
        let history = self.definitions.snapshots.get(volume)?;
        let snapshot = history.current(last.epoch)?;
        let source =
            (last.holder() != last.from && snapshot.node != last.holder()).then_some(last.from)?;
        let node = self.nodes.name(source);
        self.nodes.with_volume(volume).contains(&source).then(|| {
            format!(
                "the stale copy of volume {volume} on node {node} is newer than the latest \
                 snapshot; a restore with `--on {node}` saves that copy as a snapshot, which \
                     you can then restore with `--at`"
            )
        })
    }

    /// Points to the lost volumes of the affected projects that the user has not named.
    fn warn_about_remaining(&mut self) {
        let named: Volumes = self.selector.volumes.iter().cloned().collect();
        for (project, volumes) in &self.projects {
            let remaining = &(volumes & &self.lost) - &named;
            if !remaining.is_empty() && !volumes.is_disjoint(&named) {
                self.warnings.push(format!(
                    "project {project} has other lost volumes ({}); restore them with `maelctl volume restore --project {project}`",
                    list(&remaining)
                ));
            }
        }
    }
}

fn list(names: &Volumes) -> String {
    names.iter().join(", ")
}
