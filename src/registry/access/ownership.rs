//! Which project a volume, a network or a component name belongs to. That is recorded at the first
//! use, and never inferred from the name.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_crdt::Write;
use maelstrom_model::Source;
use maelstrom_model::source::Sqs;

use super::references::{Holder, NODE_VOLUME_PREFIX, Reference};
use super::{Change, Principal};
use crate::edit::EditError;
use crate::rows::Definitions;
use crate::rows::owners::{self, Owner, Resource};

impl Definitions {
    /// The project that has a component of this name, or else had it last.
    pub(super) fn name_owner<'a>(&'a self, name: &'a ComponentName) -> Option<&'a str> {
        if self.component(name).is_some() || self.projects.containing(name).is_some() {
            return Some(self.project_of(name));
        }
        let owner = self.owners.get(&Resource::Name(name.clone()))?;
        Some(&owner.project)
    }

    /// The project whose tokens may see a component's logs and history, also after its removal.
    pub fn owner_of<'a>(&'a self, name: &'a ComponentName) -> &'a str {
        self.name_owner(name).unwrap_or(name.as_str())
    }

    /// The project that owns a volume, and those that it is shared with.
    pub fn volume_owners(&self, volume: &str) -> BTreeSet<&str> {
        let users = self.volume_users(volume).map(|user| self.owner_of(user));
        let owner = self.owners.of_volume(volume);
        users.chain(owner.map(|owner| &*owner.project)).collect()
    }

    /// The image volumes of a removed component count as used, since they go to the next one of its
    /// name.
    fn volume_users<'a>(&'a self, volume: &str) -> impl Iterator<Item = &'a ComponentName> {
        let declared = self
            .image_volumes
            .iter()
            .filter(move |(_, mount)| mount.source == volume)
            .map(|(name, _)| name)
            .filter(move |name| {
                self.component(name).is_some() || volume.starts_with(NODE_VOLUME_PREFIX)
            });
        self.node_bindings.mounting(volume).chain(declared)
    }

    /// Whether no admin has asked for a volume. Only one can have given a user of it a privilege, such
    /// as a volume driver.
    pub fn is_only_named_by_token(&self, volume: &str) -> bool {
        let owner = self.owners.of_volume(volume);
        let mut users = self
            .volume_users(volume)
            .filter_map(|user| self.component(user));
        owner.is_some_and(|owner| owner.is_named_by_token)
            && users.all(|user| user.value.privilege().is_none())
    }

    /// Whether a node has a volume, or there are snapshots of it.
    pub(crate) fn has_data(&self, volume: &str) -> bool {
        !self.volume_claims.claimants(volume).is_empty() || self.snapshots.get(volume).is_some()
    }

    /// A network holds no data, so it has an owner only while it has members or may be about to.
    pub(super) fn network_owner(&self, network: &str) -> Option<&str> {
        let project = &self.owners.get(&Resource::Network(network.into()))?.project;
        let mut releases = self.projects.open();
        let is_used = self.network_members(network).next().is_some()
            || releases.any(|(owner, _)| self.project_released_by(&owner) == project);
        is_used.then_some(project)
    }
}

impl Change<'_> {
    /// The projects that a volume, network or component belongs to. Empty for other references.
    pub(super) fn owners<'r>(&'r self, reference: &'r Reference<'_>) -> BTreeSet<&'r str> {
        let before = self.before;
        match reference {
            Reference::Volume { name, .. } => before.volume_owners(name),
            Reference::Network { name, .. } => {
                let members = before
                    .network_members(name)
                    .map(|(member, _)| before.project_of(member));
                members.chain(before.network_owner(name)).collect()
            }
            Reference::Component(name) if self.components.contains_key(name) => {
                [self.project_of(name)].into()
            }
            Reference::Component(name) => before.name_owner(name).into_iter().collect(),
            Reference::Setting { .. }
            | Reference::Port(_)
            | Reference::Queue(_)
            | Reference::Route(_) => BTreeSet::new(),
        }
    }

    /// The owner of a volume or network, if using it gains nothing from the projects that it is
    /// shared with: they have no privileges, only read the volume, and do not have the alias.
    pub(super) fn sole_owner(&self, reference: &Reference<'_>) -> Option<&str> {
        let before = self.before;
        let (owner, rivals): (&str, Vec<_>) = match *reference {
            Reference::Volume { name, .. } => {
                let writes = |user: &&ComponentName| {
                    let user = before.component(user);
                    user.is_none_or(|user| user.value.writable_volumes().contains(&name.into()))
                };
                let writers = before.volume_users(name).filter(writes).collect();
                (&before.owners.of_volume(name)?.project, writers)
            }
            Reference::Network { name, alias } => {
                let members = before.network_members(name);
                let namesakes = members
                    .filter(|(_, its)| its.name == alias)
                    .map(|(member, _)| member)
                    .collect();
                (before.network_owner(name)?, namesakes)
            }
            Reference::Component(_)
            | Reference::Setting { .. }
            | Reference::Port(_)
            | Reference::Queue(_)
            | Reference::Route(_) => return None,
        };

        let mut projects = self.owners(reference).into_iter();
        (rivals.iter().all(|rival| before.owner_of(rival) == owner)
            && projects.all(|other| other == owner || before.privilege_of(other).is_none()))
        .then_some(owner)
    }

    /// The project that a name belongs to, if the change gives it to another one.
    pub(super) fn previous_owner<'n>(&'n self, name: &'n ComponentName) -> Option<&'n str> {
        let owner = self.before.name_owner(name);
        owner.filter(|owner| *owner != self.project_of(name))
    }

    /// What a release newly gets from outside its project, for which `deploy` needs consent. See
    /// `ProjectPlan::outside` of the admin API.
    pub fn outside_references(&self, now: Wall) -> BTreeSet<String> {
        let Some(project) = self.project.as_ref().map(|name| name.as_str()) else {
            return BTreeSet::new();
        };

        let mut found = BTreeSet::new();
        for reference in self.new_references(project) {
            // A missing setting may become a secret.
            let is_plain = self
                .shared_setting(&reference)
                .is_some_and(|it| !it.is_secret());
            let what = match &reference {
                Reference::Volume { name, .. } => format!("volume:{name}"),
                Reference::Network { name, .. } => format!("network:{name}"),
                Reference::Component(name) => format!("component:{name}"),
                // The plan refuses a port that is in use on the same node.
                Reference::Port(_) => continue,
                Reference::Setting { .. } if is_plain => continue,
                Reference::Setting { name, .. } => format!("secret:{name}"),
                Reference::Queue(sqs) => {
                    let kind = if sqs.uses_node_credentials() {
                        "aws-credentials"
                    } else {
                        "queue"
                    };
                    match &sqs.endpoint {
                        Some(endpoint) => format!("{kind}:{endpoint}/{}", sqs.queue),
                        None => format!("{kind}:{}", sqs.queue),
                    }
                }
                // Consent is for the hostname, whatever its paths and policies.
                Reference::Route(new)
                    if self
                        .route_owners(|old| old.host == new.host)
                        .contains(project) =>
                {
                    continue;
                }
                Reference::Route(new) => format!("hostname:{}", new.host.as_deref().unwrap_or("*")),
            };

            match self.holder(&reference) {
                Holder::Cluster(_) => _ = found.insert(what),
                Holder::Projects(owners) => {
                    let others = owners.into_iter().filter(|owner| *owner != project);
                    found.extend(others.map(|owner| format!("{what}@{owner}")));
                }
            }
        }

        found.extend(self.shared_queues(project));

        for name in self.components.keys() {
            // Admins can read the old logs anyway.
            let reveals = !self.before.image_volumes.of(name).is_empty()
                || self.before.ordinary_token(project, now).is_some();
            if reveals && let Some(owner) = self.previous_owner(name) {
                found.insert(format!("name:{name}@{owner}"));
            }
        }
        found
    }

    /// The SQS queues from which `project` would begin to take the messages of another project.
    fn shared_queues(&self, project: &str) -> BTreeSet<String> {
        let readers = |sqs: &Sqs| -> BTreeSet<&str> {
            let reads = |old: &&Source| old.sqs().is_some_and(|old| old.may_share_queue(sqs));
            self.old_sources()
                .filter(reads)
                .map(|old| self.project_of(&old.component))
                .collect()
        };

        let mut shared = BTreeSet::new();
        for sqs in self.sources.values().flatten().filter_map(Source::sqs) {
            let readers = readers(sqs);
            if !readers.contains(project) {
                let name = sqs.name();
                shared.extend(readers.iter().map(|other| format!("queue:{name}@{other}")));
            }
        }
        shared
    }

    /// The rows that record what an authorized change takes into use.
    pub(crate) fn record_owners(&self, principal: &Principal) -> Result<Vec<Write>, EditError> {
        let mut records = BTreeMap::new();
        for (name, new) in &self.components {
            let project = self.project_of(name);
            let resource = Resource::Name(name.clone());
            // A component outside any project needs no row while it exists.
            let is_due = match self.before.owners.get(&resource) {
                Some(owner) => new.is_some() && owner.project != project,
                None => new.is_none() || project != name.as_str(),
            };
            if is_due {
                records.insert(resource, Owner::new(project));
            }

            let old = || Some(&*self.before.component(name)?.value);
            let component = new.as_ref().or_else(old).into_iter();
            for reference in component.flat_map(|component| self.of_component(component)) {
                let Some((resource, owner)) = self.new_owner(&reference, project, principal) else {
                    continue;
                };
                // Of several mounts of a volume, one that changes its owner counts.
                if self.before.owners.get(&resource) != Some(&owner) {
                    records.insert(resource, owner);
                }
            }
        }

        let records = records.iter();
        records
            .map(|(resource, owner)| owners::write(resource, Some(owner)))
            .collect()
    }

    /// What nobody uses goes to the project that takes it, unless that only borrows another's data.
    fn new_owner(
        &self,
        reference: &Reference<'_>,
        project: &str,
        principal: &Principal,
    ) -> Option<(Resource, Owner)> {
        let before = self.before;
        // What is in use lacks a row only if an earlier version deployed it.
        let first = self.owners(reference).pop_first().unwrap_or(project);

        let (resource, owner) = match *reference {
            Reference::Network { name, .. } => {
                let project = before.network_owner(name).unwrap_or(first);
                (Resource::Network(name.to_owned()), Owner::new(project))
            }
            Reference::Volume { name, is_written } => {
                let recorded = before.owners.of_volume(name).cloned();
                let mut owner = recorded.unwrap_or_else(|| Owner::new(first));
                let is_unused = before.volume_users(name).next().is_none();
                // The node only carries out what was recorded when it was authorized.
                if is_unused && matches!(principal, Principal::Admin | Principal::Token(_)) {
                    owner.is_named_by_token =
                        matches!(principal, Principal::Token(token) if !token.is_privileged);
                    // Only a project's release has asked for consent.
                    if is_written && self.project.is_some() {
                        project.clone_into(&mut owner.project);
                    }
                }
                (Resource::Volume(name.to_owned()), owner)
            }
            Reference::Component(_)
            | Reference::Setting { .. }
            | Reference::Port(_)
            | Reference::Queue(_)
            | Reference::Route(_) => return None,
        };
        Some((resource, owner))
    }
}
