//! Refuses a release that would start a service on an empty or outdated volume while its data is
//! elsewhere: on another node, or in a volume of another name.
//!
//! This judges the result of placement, whatever has led to it. `image_volumes` judges new images.

use std::collections::BTreeSet;

use maelstrom_admin::api::ApiError;
use maelstrom_base::id::{ComponentName, NodeId};
use maelstrom_deploy::plan::Operation;
use maelstrom_model::Component;
use maelstrom_model::component::{ONE_OFF_LABEL, Volume, VolumeKind, Workload};
use maelstrom_model::image::ImageRef;
use maelstrom_node::binding::combined_needs;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{ProjectState, ReleaseSide};
use maelstrom_registry::rows::{Definitions, volume_restores};

use super::{DataSearch, PlanOptions, Planned, ReleasePlanner};

/// Data that a service would lose sight of.
struct Loss {
    problem: String,
    remedy: String,
    /// Whether `--allow-empty` accepts it.
    is_optional: bool,
}

impl Loss {
    fn new(problem: String, remedy: String) -> Self {
        Self {
            problem,
            remedy,
            is_optional: true,
        }
    }
}

/// The node on which a service is meant to run.
struct Destination {
    /// `None` if it could be any, or does not exist yet.
    node: Option<NodeId>,
    /// Its name or ID, if the service asks for one node.
    name: Option<String>,
    /// Whether placement has overruled it, because it has only a stale copy.
    is_stale: bool,
}

impl ReleasePlanner<'_> {
    /// Checks a `target` that has been placed and planned.
    pub(crate) fn guard_data(
        &self,
        owner: &ReleaseOwner,
        target: &mut ProjectState,
        planned: &Planned,
        search: &DataSearch,
        options: PlanOptions,
    ) -> Result<(), ApiError> {
        let components = &planned.components;
        let mut losses = Vec::new();
        let mut created = Vec::new();
        for new in components {
            let entry = self.catalog.read().component(&new.name).cloned();
            let old = entry.as_ref().map(|entry| &*entry.value);
            losses.extend(self.on_other_node(old, new, search, options));
            losses.extend(second_server(old, new).filter(|_| !options.is_undo));
            match old {
                Some(old) => losses.extend(self.in_other_volume(old, new, search)),
                None => created.push(new),
            }
        }

        let dropped = dropped(&self.catalog.read(), owner, target);
        for old in dropped {
            for mount in self.data_of(&old, search) {
                if !components.iter().any(|new| mounts(new, &mount.source)) {
                    losses.extend(created.iter().find_map(|new| renamed(&old, mount, new)));
                }
            }
        }

        target.disposable = self.disposable(owner, target, components);
        if !planned.plan.changes.is_empty() {
            let mut shared = &target.volumes_from - &target.disposable;
            let shared = components.iter().filter(|it| shared.remove(&it.name));
            losses.extend(shared.filter_map(unshared));
        }

        if target.preview.is_none() {
            self.recheck_images(target, planned);
        }
        if !target.guards_data() {
            losses.retain(|loss| !loss.is_optional);
        }
        refuse(&losses)
    }

    /// See [`ProjectState::disposable`].
    fn disposable(
        &self,
        owner: &ReleaseOwner,
        target: &ProjectState,
        components: &[Component],
    ) -> BTreeSet<ComponentName> {
        let definitions = self.catalog.read();
        let own = definitions.projects.of(owner).and_then(|it| it.in_place());
        let own = own.and_then(|it| definitions.releases.get(owner, it.id, ReleaseSide::Target));
        let was_accepted = |name| {
            let project = definitions.projects.containing(name);
            let file = project.and_then(|(project, _)| definitions.current_content(project));
            own.into_iter()
                .chain(file)
                .any(|it| it.disposable.contains(name))
        };

        let relying = components
            .iter()
            .filter(|it| it.asks_for_replicas() || target.volumes_from.contains(&it.name));
        relying
            .map(|it| &it.name)
            .filter(|name| target.allow_empty || was_accepted(name))
            .cloned()
            .collect()
    }

    /// Says how to take a service's volumes to a node that its constraints allow, if theirs is none.
    pub(super) fn advise_move(&self, new: &Component) -> Option<String> {
        let home = new.home.as_ref()?;
        let volume = home.volumes.first()?;
        let placement = self.view.placement();
        let needs = combined_needs(&[new]);
        if !placement.violates_constraints(home.node, &needs) {
            return None;
        }

        let mut nodes = placement.candidates().map(|candidate| candidate.id);
        let node = nodes.find(|node| placement.fits(*node, &needs) == Some(true))?;
        let command = self.move_command(volume, Some(node), &self.node_bindings.name(node));
        Some(format!("; it stays with volume {volume}, so {command}"))
    }

    /// Finds the volumes and host paths of `new` that are not on the node where it would run.
    fn on_other_node(
        &self,
        old: Option<&Component>,
        new: &Component,
        search: &DataSearch,
        options: PlanOptions,
    ) -> Vec<Loss> {
        let to = self.destination(new, options);
        let is_unplaced = |it: &Component| it.home.is_none() && it.named_node().is_none();
        let stays = old.is_some_and(|old| match &old.home {
            Some(home) => to.node == Some(home.node),
            None => to.node.is_none() && old.named_node() == new.named_node(),
        });

        let mut losses = Vec::new();
        for mount in new.named_volumes() {
            let volume = &mount.source;
            let old = old.filter(|old| mounts(old, volume));
            let was_spread = old.is_some_and(|old| old.home.is_none() && old.spans_nodes());
            let is_bound = self.catalog.read().node_bindings.having(volume).count() > 0;
            let is_exempt = match old.and_then(|old| old.home.as_ref()) {
                _ if mount.read_only && !is_bound => true,
                // Such a service has asked for separate data on each node.
                None if is_unplaced(new) && new.spans_nodes() => true,
                _ => old.is_some() && stays && !was_spread,
            };
            if is_exempt {
                continue;
            }

            let holders = self.holders(volume, old, search);
            if let Some(from) = holders.first()
                && !holders
                    .iter()
                    .any(|holder| self.is_machine(to.node, *holder))
            {
                losses.push(self.left_on(*from, volume, new, &to));
            }
        }

        if let Some(old) = old
            && let Some(home) = &old.home
            && !self.is_machine(to.node, home.node)
            && let Some(path) = old.kept_paths().intersection(&new.kept_paths()).next()
        {
            let from = self.node_bindings.name(home.node);
            losses.push(Loss::new(
                format!("{} would leave host path {path} on node {from}", new.name),
                "keep the service on that node, or stop it and copy the path first".to_owned(),
            ));
        }
        losses
    }

    fn destination(&self, new: &Component, options: PlanOptions) -> Destination {
        let node = new.home.as_ref().map(|home| home.node);
        let Some(name) = new.named_node() else {
            return Destination {
                node,
                name: node.map(|node| self.node_bindings.name(node)),
                is_stale: false,
            };
        };

        // After a move, the constraint that was there before follows the volumes, also in a rollback.
        let is_new = !options.is_undo && self.catalog.read().node_bindings.of(new).is_none();
        let named = self.node_bindings.with(|directory| directory.named(name));
        let is_stale = is_new && node.is_some_and(|node| !named.contains(&node));
        Destination {
            node: if is_stale {
                named.first().copied()
            } else {
                node
            },
            name: Some(name.to_owned()),
            is_stale,
        }
    }

    /// The nodes that have the current data of a volume. `user` is a service that mounts it today.
    fn holders(
        &self,
        volume: &str,
        user: Option<&Component>,
        search: &DataSearch,
    ) -> BTreeSet<NodeId> {
        let definitions = self.catalog.read();
        let found = search.data.nodes.get(volume).cloned().unwrap_or_default();
        let node = |user: &Component| Some(user.home.as_ref()?.node);
        let users = definitions.users(volume);
        let users = users
            .iter()
            .filter_map(|name| Some(&*definitions.component(name)?.value))
            .filter(|user| mounts(user, volume));

        // A volume of that name on any other node may be an outdated copy.
        let by_priority = [
            user.and_then(node).into_iter().collect(),
            users.filter_map(node).collect(),
            volume_restores::owners(&definitions, volume),
        ];
        let Some(mut nodes) = by_priority.into_iter().find(|nodes| !nodes.is_empty()) else {
            return found;
        };

        // A service is bound before its first start creates the volume.
        let claimants = definitions.volume_claims.claimants(volume);
        drop(definitions);
        let status = self.view.status();
        nodes.retain(|node| {
            let info = status.nodes.get(node);
            claimants.contains(node) || info.is_none_or(|info| info.volumes.contains(volume))
        });
        nodes
    }

    /// Whether `node` is `holder`, or its machine under a new ID.
    fn is_machine(&self, node: Option<NodeId>, holder: NodeId) -> bool {
        let status = self.view.status();
        let info = node.and_then(|node| status.nodes.get(&node));
        node == Some(holder) || info.is_some_and(|info| info.formerly.contains(&holder))
    }

    fn left_on(&self, from: NodeId, volume: &str, new: &Component, to: &Destination) -> Loss {
        let is_removed = self.catalog.removed.borrow().contains(&from);
        let is_live = self.view.status().nodes.contains_key(&from);
        let is_movable = new.volume_driver(volume).is_none()
            && self.catalog.read().group([volume.to_owned()]).nodes() == [from].into();
        let from = self.node_bindings.name(from);

        let remedy = match &to.name {
            Some(name) if is_removed || !is_live => format!(
                "if node {from} is lost, run `maelctl volume restore {volume} --on {name}` first"
            ),
            Some(name) if is_movable && to.node.is_some() => {
                self.move_command(volume, to.node, name)
            }
            Some(_) | None => format!("use the constraint `node={from}`"),
        };
        let place = to.name.as_ref();
        let place = place.map_or_else(|| "another node".to_owned(), |name| format!("node {name}"));
        Loss {
            problem: format!(
                "{} would run on {place}, but the data of volume {volume} is on node {from}",
                new.name
            ),
            remedy,
            is_optional: !to.is_stale,
        }
    }

    /// A move keeps its services running, so their current constraints must allow its destination.
    fn move_command(&self, volume: &str, node: Option<NodeId>, name: &str) -> String {
        let group = self.catalog.read().moving_group([volume.to_owned()]);
        let needs = combined_needs(&group.members());
        let command = format!("`maelctl volume move {volume} {name}`");
        if node.is_some_and(|node| self.view.placement().violates_constraints(node, &needs)) {
            format!(
                "deploy without the label constraints, run {command}, and then set the new ones"
            )
        } else {
            format!("run {command} first")
        }
    }

    /// The mounts of a deployed service that it has written to.
    fn data_of<'c>(&self, old: &'c Component, search: &DataSearch) -> Vec<&'c Volume> {
        let mut written: Vec<_> = old.named_volumes().collect();
        written.retain(|mount| {
            !mount.read_only
                && !old.labels.contains_key(ONE_OFF_LABEL)
                && !self.holders(&mount.source, Some(old), search).is_empty()
        });
        written
    }

    /// Finds the paths at which `new` no longer has the data that `old` has there. To unmount a named
    /// volume, or to cover its path with a tmpfs or with uploaded files, is deliberate.
    fn in_other_volume(&self, old: &Component, new: &Component, search: &DataSearch) -> Vec<Loss> {
        let name = &new.name;
        let mut losses = Vec::new();
        for mount in self.data_of(old, search) {
            let Volume { source, target, .. } = mount;
            match mount_at(new, target) {
                _ if mounts(new, source) => {}
                Some(other) if holds_data(other) => losses.push(Loss::new(
                    format!(
                        "{name} would get {} at {target}, but its data is in volume {source}",
                        other.source
                    ),
                    mount_advice(mount),
                )),
                None if !old.volumes.contains(mount) => losses.push(Loss::new(
                    format!(
                        "{name} would lose volume {source}, because only a single instance keeps its image's `VOLUME {target}`"
                    ),
                    mount_advice(mount),
                )),
                Some(_) | None => {}
            }
        }

        let mut single = new.persistent_image_volumes();
        if let Some(Volume { target, .. }) =
            single.find(|volume| old.per_replica_image_volumes().any(|it| it == *volume))
        {
            losses.push(Loss::new(
                format!("a single instance of {name} would not get the files that its replicas have in their image's `VOLUME {target}`"),
                "save them with `maelctl cp` first".to_owned(),
            ));
        }
        losses
    }

    /// Has the image of each service pulled and checked that may get empty volumes for its `VOLUME` paths.
    /// The recorded paths do not decide that: they lack those of a new image, and include earlier ones.
    fn recheck_images(&self, target: &mut ProjectState, planned: &Planned) {
        let definitions = self.catalog.read();
        let (_, before) = &planned.base;
        let plan = &mut target.plan;
        for name in plan.forward.components(Operation::Put) {
            let old = definitions.component(name).map(|entry| &*entry.value);
            let new = planned.components.iter().find(|new| new.name == *name);
            let Some(new) = new.or(old) else { continue };

            let [was, wanted] = [&before.components, &target.components]
                .map(|all| all.get(name).map(|it| (&it.settings, it.restarted)));
            let keeps_replicas = old.is_some_and(|old| {
                old.per_replica_image_volumes().next().is_some()
                    && old.fingerprint(None) == new.fingerprint(None)
                    && (&old.cfg, &old.constraints, was) == (&new.cfg, &new.constraints, wanted)
            });
            let has_own_volumes = new.per_replica_image_volumes().next().is_some();
            let has_data = old.is_some_and(Component::is_stateful);
            let is_remounted = old.is_some_and(|old| {
                let mut kept = old
                    .volumes
                    .iter()
                    .filter(|it| old.kept_volumes().contains(&*it.source));
                kept.any(|it| mount_at(new, &it.target).is_none_or(|now| now.source != it.source))
            });
            if (has_own_volumes && !keeps_replicas)
                || (has_new_image(old, new) && (has_data || new.asks_for_replicas()))
                || is_remounted
            {
                plan.pulls.insert(name.clone());
            }
        }
    }
}

/// The services that leave the project's file with this release, or that it prunes.
pub(in crate::releases) fn dropped(
    definitions: &Definitions,
    owner: &ReleaseOwner,
    target: &ProjectState,
) -> Vec<Component> {
    let ReleaseOwner::Project(project) = owner else {
        return Vec::new();
    };
    let last = definitions.current_content(project);
    let was_in_file = |name| last.is_some_and(|last| last.components.contains_key(name));

    let row = definitions.projects.get(project);
    let members = row.into_iter().flat_map(|row| &row.members.components);
    members
        .filter(|name| !target.components.contains_key(*name))
        .filter(|name| target.prune || was_in_file(*name))
        .filter_map(|name| Some(Component::clone(&definitions.component(name)?.value)))
        .collect()
}

/// The loss if `new` is `old` under another name. Nothing says so, but it would start empty where `old`
/// has `mount`. Whether another image declares that path too is known only after the pull.
fn renamed(old: &Component, mount: &Volume, new: &Component) -> Option<Loss> {
    let Volume { source, target, .. } = mount;
    let may_declare = !old.volumes.contains(mount)
        && new.keeps_image_volumes()
        && repository(old).is_some_and(|it| Some(it) == repository(new));

    mount_at(new, target).map_or(may_declare, holds_data).then(|| {
        let problem = format!(
            "if {} replaces {}, it would not get the data at {target}, which is in volume {source}",
            new.name, old.name
        );
        Loss::new(problem, mount_advice(mount))
    })
}

/// The loss if `volumes_from` names a service with an image volume, which only that service can mount.
fn unshared(service: &Component) -> Option<Loss> {
    let mount = service.persistent_image_volumes().next()?;
    let problem = format!(
        "`volumes_from` would not share the `VOLUME {}` of {}",
        mount.target, service.name
    );
    Some(Loss::new(problem, mount_advice(mount)))
}

/// The loss if a well-known database would begin to run several servers on the same files.
fn second_server(old: Option<&Component>, new: &Component) -> Option<Loss> {
    let shares_files = |it: &Component| {
        it.has_database_image()
            && it.keeps_image_volumes()
            && it.has_shared_writes()
            && it.max_instances.get().min(it.max_per_node.get()) > 1
    };
    (shares_files(new) && !old.is_some_and(shares_files)).then(|| Loss {
        problem: format!(
            "{} is a database, whose replicas would corrupt the files that they share",
            new.name
        ),
        remedy: "run one instance, or give each node its own data with `instances.per_node: 1`"
            .to_owned(),
        is_optional: false,
    })
}

fn has_new_image(old: Option<&Component>, new: &Component) -> bool {
    let Workload::Image(image) = &new.workload else {
        return false;
    };
    old.is_none_or(|old| image.may_need_pull_after(&old.workload))
}

fn repository(component: &Component) -> Option<(Option<String>, String)> {
    let Workload::Image(image) = &component.workload else {
        return None;
    };
    let ImageRef { registry, name, .. } = ImageRef::parse(&image.reference).ok()?;
    Some((registry, name))
}

fn mounts(component: &Component, volume: &str) -> bool {
    component.named_volumes().any(|it| it.source == volume)
}

fn mount_at<'a>(component: &'a Component, path: &str) -> Option<&'a Volume> {
    let declared = component.persistent_image_volumes();
    let mut all = component.volumes.iter().chain(declared);
    all.find(|mount| mount.target == path)
}

fn holds_data(mount: &Volume) -> bool {
    matches!(mount.kind, VolumeKind::Volume | VolumeKind::Bind) && !mount.is_single_file()
}

pub(in crate::releases) fn mount_advice(Volume { source, target, .. }: &Volume) -> String {
    format!(
        "mount that volume at {target}; under a Compose file's `volumes`, its entry needs `name: {source}`"
    )
}

fn refuse(losses: &[Loss]) -> Result<(), ApiError> {
    let Some(first) = losses.first() else {
        return Ok(());
    };

    // One remedy often resolves the rest, as a move takes all of a project's volumes along.
    let problems: Vec<_> = losses.iter().map(|loss| &*loss.problem).collect();
    let message = format!("nothing was changed: {}", problems.join("; "));
    let mut hint = first.remedy.clone();
    if losses.iter().all(|loss| loss.is_optional) {
        hint.push_str("; to go on without that data, add `--allow-empty`");
    }
    Err(ApiError::conflict(message).hint(hint))
}
