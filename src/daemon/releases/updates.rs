//! Looks up the image tags of projects on their schedules, and releases those that have moved.
//!
//! Two nodes may both believe that they are elected. They derive the release's ID and content from the same
//! facts, so their writes merge into one release.

mod decide;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use maelstrom_admin::api::{ApiError, EventView, ReleaseQuery};
use maelstrom_base::hash::hash64;
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_base::time::Wall;
use maelstrom_cron::sides::Sides;
use maelstrom_deploy::release::Project;
use maelstrom_io::clock::Clock;
use maelstrom_model::Component;
use maelstrom_model::component::{Image, PullPolicy};
use maelstrom_model::image::ImagePin;
use maelstrom_model::overrides::later;
use maelstrom_model::snapshot::SnapshotPolicy;
use maelstrom_node::status::NodeInfo;
use maelstrom_placement::controller::Scope;
use maelstrom_placement::rendezvous::Key;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::projects::{BeginRelease, ReleaseOwner};
use maelstrom_registry::rows::releases::{ProjectState, ReleaseSide};
use maelstrom_registry::rows::updates::{self, Hold, Newer, Updates};
use tokio::sync::watch;

use super::planner::gather::{Api, current_answers, plan_release};
use super::planner::held_tags::{self, Pulls};
use crate::agent::Agent;
use crate::context::controller::{BoxError, Controller};
use crate::context::edit_lock;

/// Minimum interval between passes.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum interval between passes, because the wall clock may jump.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// The author of the releases.
const AUTHOR: &str = "scheduled update";

pub(crate) struct UpdateController {
    agent: Arc<Agent>,
    https_port: Option<u16>,
    changes: watch::Receiver<u64>,
    next_due: Option<Wall>,
}

impl UpdateController {
    pub(crate) fn new(agent: &Arc<Agent>, https_port: Option<u16>) -> Self {
        Self {
            agent: Arc::clone(agent),
            https_port,
            changes: agent.context.catalog.changes(),
            next_due: None,
        }
    }
}

impl Controller for UpdateController {
    const NAME: &str = "updates";
    type Key = ProjectName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ProjectName> {
        self.changes.mark_unchanged();
        let now = Clock::wall();
        let definitions = self.agent.context.catalog.read();
        let all = definitions.projects.iter().filter_map(|(name, project)| {
            let schedule = definitions
                .current_content(name)?
                .update
                .schedule
                .as_ref()?;
            Some((
                name,
                decide::due(schedule, project, definitions.updates.0.get(name), now)?,
            ))
        });

        let all: Vec<_> = all.collect();
        self.next_due = all.iter().map(|(_, due)| *due).min();
        let due = all.into_iter().filter(|(_, due)| *due <= now);
        due.map(|(name, _)| name.clone()).collect()
    }

    fn scope(&self, name: &ProjectName) -> Scope {
        Scope::Leader(Key::controller(Self::NAME, name.as_str()))
    }

    fn is_eligible(node: &NodeInfo) -> bool {
        node.runtime == "docker"
    }

    async fn reconcile(&mut self, name: &ProjectName, (): &mut ()) -> Result<(), BoxError> {
        let context = &self.agent.context;
        let (project, old) = {
            let definitions = context.catalog.read();
            let old = definitions.updates.0.get(name).cloned().unwrap_or_default();
            let project = definitions.projects.get(name).cloned();
            let is_free = |it: &Arc<Project>| {
                definitions
                    .projects
                    .lock_holder(&it.members.components)
                    .is_none()
            };
            (project.filter(is_free), old)
        };
        let Some(project) = project.filter(|_| !self.is_outnumbered()) else {
            return Ok(());
        };

        let (new, begin) = match old.release {
            Some(_) => (decide::concluded(old.clone(), &project), None),
            None => self.check(name, &project, old.clone()).await,
        };
        let edit = updates::put(name.clone(), old, new, begin.map(Into::into));
        match edit_lock::edit(context, edit).await {
            // The next pass sees what has changed.
            Ok(_) | Err(EditError::Conflict) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn wait(&mut self) {
        tokio::time::sleep(MIN_INTERVAL).await;
        let left = self
            .next_due
            .map_or(MAX_INTERVAL, |due| due.since(Clock::wall()));
        _ = tokio::time::timeout(left.min(MAX_INTERVAL), self.changes.changed()).await;
    }
}

impl UpdateController {
    /// Whether this node is on the side of a partition that starts no scheduled runs either.
    fn is_outnumbered(&self) -> bool {
        let context = &self.agent.context;
        let others = context.cluster.members.load().known.others.clone();
        let sides = Sides {
            members: others.into_iter().chain([context.me.node]).collect(),
            needs: Vec::new(),
        };
        sides.hold(&context.cluster.live_nodes()).is_some()
    }

    /// Looks up a project's tags, and plans the release of those that it may follow.
    async fn check(
        &self,
        name: &ProjectName,
        project: &Project,
        old: Updates,
    ) -> (Updates, Option<BeginRelease>) {
        let context = &self.agent.context;
        let (mut newer, mut error) = self.look_up(project).await;

        // The state is read after the slow part, and the release fails with a conflict if it changes again.
        let mut target = {
            let definitions = context.catalog.read();
            let mut target = definitions.running_state(name, &project.members);
            let is_stopped = project
                .members
                .components
                .iter()
                .any(|it| definitions.overrides.of(it).is_stopped);
            let current = definitions.projects.get(name).map_or(project, |it| it);
            let undone = decide::undone(current)
                .filter_map(|it| definitions.releases.get(name, it.id, ReleaseSide::Target))
                .flat_map(|it| it.components.values())
                .filter_map(|it| {
                    Some(ImagePin::of(&it.doc).pinned?.rsplit('@').next()?.to_owned())
                });
            decide::hold(
                &mut newer,
                &old.failed,
                &undone.collect(),
                current,
                is_stopped,
            );
            newer.retain(|name, it| {
                status::deployed_digest(&definitions, name) == Some(it.deployed.as_ref())
            });
            move_pins(&mut target, &newer);

            let pulls = Pulls {
                follows: target.update.follows.clone(),
                ..Pulls::default()
            };
            held_tags::hold(&definitions, name, &mut target, &pulls);
            target.checkout = definitions.current_checkout(name).cloned();
            target
        };
        for (component, entry) in newer.iter_mut().filter(|(_, it)| it.hold.is_none()) {
            let pinned = ImagePin::of(&target.components[component].doc).pinned;
            if !pinned.is_some_and(|it| it.ends_with(&entry.digest)) {
                entry.hold = Some(Hold::Policy);
            }
        }

        let mut begin = None;
        if newer.values().any(|it| it.hold.is_none()) {
            target.seeds = target
                .mounts()
                .filter_map(|it| Some((it.source, it.seed?)))
                .collect();
            match self.plan(name, project, target).await {
                Ok(planned) => begin = Some(planned),
                Err(refusal) => error = Some(refusal.message),
            }
        }
        tracing::info!(project = %name, ?newer, error, "looked up the project's image tags");

        let checked = Clock::wall();
        let since = old.error.map_or(checked, |(_, since)| since);
        let new = Updates {
            checked,
            newer,
            release: begin.as_ref().map(|it| it.release.id),
            failed: old.failed,
            error: error.map(|text| (text, since)),
        };
        (new, begin)
    }

    /// Returns the components whose tag has moved, and the first error. Each tag is looked up once, because
    /// registries count the requests.
    async fn look_up(&self, project: &Project) -> (BTreeMap<ComponentName, Newer>, Option<String>) {
        let context = &self.agent.context;
        let mut tags = BTreeMap::<String, Vec<(&ComponentName, Image)>>::new();
        for name in &project.members.components {
            let component = context
                .catalog
                .definition(name)
                .map(|it| context.catalog.with_login(it));
            if let Some(image) = component.as_deref().and_then(held_tags::image)
                && matches!(image.pull, PullPolicy::Missing | PullPolicy::Always)
                && !image.reference.contains('@')
            {
                tags.entry(image.reference.clone())
                    .or_default()
                    .push((name, image.clone()));
            }
        }

        let lookups = tags.values().map(async |users| {
            let with_login = users.iter().find(|(_, it)| it.credentials.is_some());
            let mut image = with_login.unwrap_or(&users[0]).1.clone();
            image.pull = PullPolicy::Always;
            context.runtime.digest(&image).await
        });

        let mut newer = BTreeMap::new();
        let mut error = None;
        for ((tag, users), found) in tags.iter().zip(join_all(lookups).await) {
            match found {
                Ok(found) if found.is_local => {}
                Ok(found) => {
                    let outdated = users
                        .iter()
                        .filter(|(_, it)| it.pinned.as_ref() != Some(&found.digest));
                    for (name, image) in outdated {
                        let entry = Newer {
                            digest: found.digest.clone(),
                            deployed: image.pinned.clone(),
                            hold: None,
                        };
                        newer.insert((*name).clone(), entry);
                    }
                }
                Err(why) => {
                    _ = error.get_or_insert_with(|| format!("cannot look up image {tag}: {why}"))
                }
            }
        }
        (newer, error)
    }

    async fn plan(
        &self,
        name: &ProjectName,
        project: &Project,
        mut target: ProjectState,
    ) -> Result<BeginRelease, ApiError> {
        let context = &self.agent.context;
        if let Some(content) = context.catalog.read().current_content(name) {
            target
                .external_volumes
                .clone_from(&content.external_volumes);
            target.volumes_from.clone_from(&content.volumes_from);
        }
        let pins: Vec<_> = target
            .components
            .values()
            .map(|it| ImagePin::of(&it.doc).pinned)
            .collect();
        let id = hash64(format!("{name} {} {pins:?}", project.release.id).as_bytes());

        let query = ReleaseQuery {
            commit: project.in_place().and_then(|it| it.commit.clone()),
            ..ReleaseQuery::default()
        };
        let owner = ReleaseOwner::Project(name.clone());
        let planned = plan_release(self, owner, target, None, &query).await?;
        if let Some(conflict) = planned.conflicts.first() {
            return Err(ApiError::conflict(conflict.clone()));
        }

        let mut begin = planned.begin;
        if begin.base.0.as_deref() != Some(project) {
            return Err(EditError::Conflict.into());
        }
        begin.release.id = id;
        begin.release.author = Some(AUTHOR.to_owned());
        begin.release.answers = current_answers(context, &begin).await;
        // With the time of day, two nodes would restart a dependent twice.
        for (name, wanted) in &mut begin.target.components {
            if begin.target.plan.restarts.contains_key(name) {
                wanted.restarted = later(
                    begin.base.1.components[name].restarted,
                    project.release.began,
                );
            }
        }
        Ok(begin)
    }
}

/// Gives the components the newer images that are not held.
fn move_pins(target: &mut ProjectState, newer: &BTreeMap<ComponentName, Newer>) {
    for (name, wanted) in &mut target.components {
        if let Some(entry) = newer.get(name).filter(|it| it.hold.is_none()) {
            let tag = wanted.doc["image"].as_str().unwrap_or_default();
            ImagePin::new(format!("{tag}@{}", entry.digest), None).apply(&mut wanted.doc);
        }
    }
}

/// An update changes only digests, of a project whose last release was authorized with this schedule.
impl Api for UpdateController {
    fn agent(&self) -> &Agent {
        &self.agent
    }

    fn https_port(&self) -> Option<u16> {
        self.https_port
    }

    fn recent_events(&self, _: &ComponentName) -> Vec<EventView> {
        Vec::new()
    }

    fn authorize(&self, _: &ReleaseOwner, _: &ProjectState) -> Result<BTreeSet<String>, ApiError> {
        Ok(BTreeSet::new())
    }

    async fn authorize_mounts(&self, _: &[Component]) -> Result<(), ApiError> {
        Ok(())
    }

    fn authorize_policy(
        &self,
        _: &str,
        _: &SnapshotPolicy,
        _: &SnapshotPolicy,
    ) -> Result<(), ApiError> {
        Ok(())
    }
}
