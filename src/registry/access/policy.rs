//! What a `deploy` token may change, and which volumes, hosts and ports it may claim.

use std::collections::{BTreeMap, BTreeSet};

use super::change::{callees, receivers};
use super::{Change, Denied, Principal, Token};
use crate::base::id::ComponentName;
use crate::model::cfg::{CfgKey, CfgName};
use crate::model::component::Workload;
use crate::model::source::{Http, Trigger};
use crate::model::{Component, Source};
use crate::registry::audit::changed_fields;
use crate::registry::rows::Definitions;
use crate::registry::rows::authors::Input;
use crate::registry::rows::owners::Resource;
use crate::runtime::mesh_names::CALL_PORT;

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The default port of the admin API, and the port of the service mesh.
const RESERVED_PORTS: [u16; 2] = [8374, CALL_PORT];

const ASK_ADMIN: &str =
    "ask an admin to deploy this change first; this token can then deploy later updates";

impl Token {
    pub(super) fn has(&self, name: &str) -> bool {
        let matches = |pattern: &String| {
            pattern
                .strip_suffix('*')
                .map_or(name == pattern, |start| name.starts_with(start))
        };
        self.only.is_empty() || self.only.iter().any(matches)
    }

    fn is_scoped(&self) -> bool {
        !self.has("")
    }

    /// `what` completes the phrase "may not ...".
    fn deny(&self, what: &str, hint: &str) -> Denied {
        let only = self
            .is_scoped()
            .then(|| format!(", scoped to {}", self.only.join(",")));
        Denied {
            message: format!(
                "token {} (role deploy{}) may not {what}",
                self.name,
                only.unwrap_or_default()
            ),
            hint: hint.to_owned(),
        }
    }

    pub(crate) fn require(&self, kind: &str, name: &str) -> Result<(), Denied> {
        if self.has(name) {
            return Ok(());
        }
        Err(self.deny(
            &format!("use {kind} {name}"),
            "use a name within the token's scope",
        ))
    }

    pub(super) fn require_unprivileged(
        &self,
        action: &str,
        component: &Component,
    ) -> Result<(), Denied> {
        let Some(privilege) = component.privilege() else {
            return Ok(());
        };
        if !self.has(component.name.as_str()) {
            return Err(self.deny(
                &format!("{action} a privileged component"),
                "this operation requires the admin role",
            ));
        }
        let name = &component.name;
        let hint = match component.workload {
            Workload::Command(_) => {
                "host processes require the admin role; deploy an image instead"
            }
            Workload::Image(_) => "this operation requires the admin role",
        };
        Err(self.deny(&format!("{action} component {name} with {privilege}"), hint))
    }

    /// Checks that the token may modify and invoke a component, which confers its privileges.
    pub(crate) fn may_use(
        &self,
        definitions: &Definitions,
        name: &ComponentName,
    ) -> Result<(), Denied> {
        self.require("component", name.as_str())?;
        for source in definitions.sources.values().map(|entry| &entry.value) {
            if source.dependency().as_ref() == Some(name)
                && let Some(guarded) = definitions.component(&source.component)
            {
                self.require_unprivileged(
                    &format!("manage {name}, which controls the events sent to"),
                    &guarded.value,
                )?;
            }
        }
        definitions.component(name).map_or(Ok(()), |entry| {
            self.require_unprivileged("change or run", &entry.value)
        })
    }
}

impl Change<'_> {
    pub(super) fn check_policy(&self) -> Result<(), Denied> {
        // The image chooses these names, so they are checked for whoever chose the image.
        for (name, volume) in &self.declared {
            if let Some(token) = self.before.authors.of(&Input::Definition(name.clone())) {
                let mut owners = self.volume_owners(volume).into_iter();
                owners.try_for_each(|owner| token.may_use(self.before, &owner))?;
            }
        }
        let Principal::Token(token) = self.principal else {
            return Ok(());
        };
        for (name, new) in &self.components {
            match new {
                Some(new) => self.check_component(token, new)?,
                None => token.may_use(self.before, name)?,
            }
        }
        for (name, new) in &self.sources {
            let both = self.old_source(name).into_iter().chain(new);
            both.flat_map(receivers)
                .try_for_each(|name| token.may_use(self.before, &name))?;
            new.iter()
                .try_for_each(|new| self.check_source(token, new))?;
        }
        for (key, exists) in &self.settings {
            self.check_setting(token, key, *exists)?;
        }
        for volume in &self.filled {
            self.check_volume(token, volume)?;
        }
        self.operated
            .iter()
            .try_for_each(|name| token.may_use(self.before, name))
    }

    fn check_component(&self, token: &Token, new: &Component) -> Result<(), Denied> {
        let (name, old) = (&new.name, self.old(&new.name));
        token.require("component", name.as_str())?;
        if let Some(old) = old {
            token
                .require_unprivileged("change or run", old)
                .map_err(|mut denied| {
                    denied.message +=
                        &format!(" (changed{})", changed_fields(&old.to_doc(), &new.to_doc()));
                    denied
                })?;
        }
        token.require_unprivileged("change or run", new)?;
        new.before
            .iter()
            .try_for_each(|job| token.may_use(self.before, job))?;
        self.volumes(new)
            .iter()
            .try_for_each(|volume| self.check_volume(token, volume))?;
        for port in host_ports(new)
            .filter(|port| old.into_iter().flat_map(host_ports).all(|had| had != *port))
        {
            self.check_port(token, port)?;
        }
        for callee in callees(new).filter(|callee| !token.has(callee.as_str())) {
            let ours = self
                .old_components()
                .filter(|one| token.has(one.name.as_str()));
            if ours.flat_map(callees).all(|called| called != callee) {
                token.require("component", callee.as_str())?;
            }
        }
        for peer in new.peers.iter().map(|one| &one.component) {
            if old.is_none_or(|old| old.peers.iter().all(|had| had.component != *peer)) {
                token.require("component", peer.as_str())?;
            }
        }
        new.cfg.iter().try_for_each(|setting| {
            let is_new = old.is_none_or(|old| old.cfg.iter().all(|had| had.name != setting.name));
            self.check_reference(token, name, &setting.name, is_new)
        })
    }

    /// A scoped token may reference a shared setting only if one of its components already gets it.
    fn check_reference(
        &self,
        token: &Token,
        component: &ComponentName,
        name: &CfgName,
        is_new: bool,
    ) -> Result<(), Denied> {
        let (settings, shared) = (
            &self.before.settings,
            CfgKey {
                component: None,
                name: name.clone(),
            },
        );
        if !token.is_scoped() || settings.users(&shared).any(|user| token.has(user.as_str())) {
            return Ok(());
        }
        // Shadowing a shared secret is not enough: deleting the override would expose the secret.
        let hint = if is_new && settings.get(&shared).is_some_and(|one| one.is_secret()) {
            "use a different secret name, or ask an admin to deploy the component with this secret first".to_owned()
        } else if self.resolve(component, name) == shared {
            format!(
                "set a component-specific value first: `maelctl cfg put {name}=VALUE --component {component}`"
            )
        } else {
            return Ok(());
        };
        Err(token.deny(
            &format!("use the shared setting {name}: a scoped token is limited to the shared settings that its components already use"),
            &hint,
        ))
    }

    fn check_setting(&self, token: &Token, key: &CfgKey, exists: bool) -> Result<(), Denied> {
        let shared = CfgKey {
            component: None,
            name: key.name.clone(),
        };
        let reads_shared = |one: &Component| {
            self.setting_inputs(one)
                .contains(&Input::Setting(shared.clone()))
        };
        let Some(owner) = &key.component else {
            if token.is_scoped() {
                return Err(token.deny("use a shared setting", "add --component NAME"));
            }
            let action = format!("change setting {}, which is used by", key.name);
            let mut users = self
                .all_components()
                .filter(|one| one.privilege().is_some() && reads_shared(one));
            return users.try_for_each(|user| token.require_unprivileged(&action, user));
        };
        token.may_use(self.before, owner)?;
        // Without its own setting, a component falls back to the shared one. A release removes
        // settings before the sources that reference them, which is harmless if there is none.
        let is_harmless = self.before.settings.get(&shared).is_none();
        let falls_back = |one: &Component| {
            reads_shared(one)
                && (!is_harmless || one.cfg.iter().any(|named| named.name == key.name))
        };
        if !exists
            && self
                .all_components()
                .any(|one| one.name == *owner && falls_back(one))
        {
            return self
                .check_reference(token, owner, &key.name, false)
                .map_err(|_| {
                    token.deny(
                        &format!("remove setting {} while component {owner} references it", key.name),
                        "first update the component and its event sources to stop using the setting",
                    )
                });
        }
        Ok(())
    }

    fn volume_users(&self, volume: &str) -> BTreeSet<ComponentName> {
        let mounting = self
            .old_components()
            .filter(|one| one.volumes.iter().any(|mount| mount.source == volume));
        let declaring = self
            .before
            .image_volumes
            .iter()
            .filter(|(_, one)| one.source == volume);
        mounting
            .map(|one| &one.name)
            .chain(declaring.map(|(name, _)| name))
            .cloned()
            .collect()
    }

    fn volume_owners(&self, volume: &str) -> BTreeSet<ComponentName> {
        &self.volume_users(volume) | &self.before.owners.of(&Resource::Volume(volume.to_owned()))
    }

    fn check_volume(&self, token: &Token, volume: &str) -> Result<(), Denied> {
        let (owners, action) = (
            self.volume_owners(volume),
            format!("use volume {volume}, which belongs to"),
        );
        owners
            .iter()
            .filter_map(|name| self.old(name))
            .try_for_each(|owner| token.require_unprivileged(&action, owner))?;
        let is_ours = |name: &ComponentName| token.has(name.as_str());
        if owners.is_empty() {
            // The snapshots of a volume that nothing mounts still name its former users.
            let history = self.before.snapshots.get(volume);
            let snapshots = history.iter().flat_map(|history| &history.snapshots);
            if !snapshots.flat_map(|one| &one.components).any(is_ours) {
                token.require("volume", volume)?;
            }
        } else if !owners.iter().all(is_ours) && !self.volume_users(volume).iter().any(is_ours) {
            return Err(token.deny(&format!("{action} another owner"), ASK_ADMIN));
        }
        Ok(())
    }

    fn check_source(&self, token: &Token, new: &Source) -> Result<(), Denied> {
        let ours = || {
            self.old_sources()
                .filter(|one| token.has(one.component.as_str()))
        };
        let unchanged = Self::new(self.before, self.principal);
        for name in new.credentials() {
            let key = self.resolve(&new.component, name);
            if !ours().any(|one| {
                // A secret that an admin assigned for one queue or a login unlocks no other queue.
                queue_access(one) == queue_access(new)
                    && one.credentials().contains(&name)
                    && unchanged.resolve(&one.component, name) == key
            }) {
                self.check_reference(token, &new.component, name, false)?;
            }
        }
        match &new.trigger {
            Trigger::Http(http) if !self.may_route(token, http) => Err(token.deny(
                &format!(
                    "create a route for hostname {}",
                    http.host.as_deref().unwrap_or("*")
                ),
                ASK_ADMIN,
            )),
            Trigger::Tcp(_) if self.old_source(&new.name).and_then(address) == address(new) => {
                Ok(())
            }
            Trigger::Tcp(tcp) => tcp
                .listen
                .map_or(Ok(()), |port| self.check_port(token, port.get())),
            Trigger::Sqs(_) if ours().any(|one| queue_access(one) == queue_access(new)) => Ok(()),
            Trigger::Sqs(sqs) if sqs.uses_node_credentials() => Err(token.deny(
                &format!(
                    "read the queue {} with the nodes' AWS credentials",
                    sqs.queue
                ),
                ASK_ADMIN,
            )),
            // The requests come from the node, which reaches more than the token's containers do.
            Trigger::Sqs(sqs) if sqs.endpoint.is_some() && sqs.server().is_none() => Err(token
                .deny(
                    "set `sqs.endpoint` to a server outside the cluster",
                    ASK_ADMIN,
                )),
            Trigger::Sqs(_) | Trigger::Http(_) | Trigger::Cron(_) => Ok(()),
        }
    }

    fn may_route(&self, token: &Token, new: &Http) -> bool {
        let is_ours = |name: &ComponentName| token.may_use(self.before, name).is_ok();
        let routes = |host: Option<&str>| {
            Vec::from_iter(self.old_sources().filter_map(|source| {
                let Trigger::Http(http) = &source.trigger else {
                    return None;
                };
                covers(http.host.as_deref(), host).then(|| (http, is_ours(&source.component)))
            }))
        };
        // The route that serves these requests now decides. Without one, the host's owners do.
        let on_host = routes(new.host.as_deref());
        let rank = |http: &Http| {
            (
                http.host == new.host,
                http.host.as_ref().map(String::len),
                http.literal_prefix().len(),
            )
        };
        let same = on_host
            .iter()
            .filter(|(http, _)| http.host == new.host && http.has_same_pattern(new));
        // Routes below a prefix inherit its policy, so its forward auth would see their requests.
        let is_new_policy = new.template_method().is_none()
            && new.guards.restricts_access()
            && same.clone().all(|(http, _)| http.guards != new.guards);
        let inherits = |http: &Http| {
            http.host == new.host
                && is_below(&http.path, &new.path)
                && (http.template_method().is_some() || !http.guards.restricts_access())
        };
        if is_new_policy
            && on_host
                .iter()
                .any(|(http, is_own)| !is_own && inherits(http))
        {
            return false;
        }
        if let Some(is_own) = same.map(|(_, is_own)| *is_own).min() {
            return is_own;
        }
        let serving = on_host
            .iter()
            .filter(|(http, _)| http.template_method().is_none() && is_below(&new.path, &http.path))
            .max_by_key(|(http, is_own)| (rank(http), !is_own));
        // Templates overlap without being nested. The new route could take another owner's
        // requests, or impose its access policy on them.
        if on_host.iter().any(|(http, is_own)| {
            !is_own
                && (http.template_method().is_some() || new.template_method().is_some())
                && serving.is_none_or(|(prefix, _)| rank(http) >= rank(prefix))
                && http.overlaps(new)
        }) {
            return false;
        }
        if let Some((_, is_own)) = serving {
            return *is_own;
        }
        if token.is_scoped() && new.host.as_ref().is_none_or(|host| host.starts_with('*')) {
            return false;
        }
        let stored = new
            .host
            .iter()
            .flat_map(|host| self.before.owners.of(&Resource::Host(host.clone())));
        let mut owned = Vec::from_iter(stored.map(|owner| is_ours(&owner)));
        owned.extend(on_host.iter().map(|(_, is_own)| *is_own));
        if owned.is_empty() {
            // Routes without a host serve every unowned host.
            owned.extend(routes(None).iter().map(|(_, is_own)| *is_own));
        }
        !owned.contains(&false)
    }

    fn check_port(&self, token: &Token, port: u16) -> Result<(), Denied> {
        let mut owners = self.before.owners.of(&Resource::Port(port));
        let sources = self
            .old_sources()
            .filter(|one| address(one) == Some(Resource::Port(port)));
        owners.extend(sources.map(|one| one.component.clone()));
        let programs = self
            .old_components()
            .filter(|one| host_ports(one).any(|used| used == port));
        owners.extend(programs.map(|one| one.name.clone()));
        let reason = if owners
            .iter()
            .any(|owner| token.may_use(self.before, owner).is_err())
        {
            "belongs to a component that this token may not manage"
        } else if token.node_ports.contains(&port) {
            "is reserved for maelstromd"
        } else if owners.is_empty()
            && (port < FIRST_UNPRIVILEGED_PORT || RESERVED_PORTS.contains(&port))
        {
            "is reserved"
        } else {
            return Ok(());
        };
        Err(token.deny(&format!("open port {port}, which {reason}"), ASK_ADMIN))
    }

    /// The owner rows to write or delete. A token claims the resources that it starts to use, and an
    /// admin who assigns a resource to another component overrides the claim.
    pub(super) fn owners(&self) -> BTreeMap<String, Option<&ComponentName>> {
        let resources = |one: &Component| {
            let volumes = self.volumes(one).into_iter().map(Resource::Volume);
            BTreeSet::from_iter(volumes.chain(host_ports(one).map(Resource::Port)))
        };
        let (mut rows, mut used) = (BTreeMap::new(), Vec::new());
        for (name, new) in &self.components {
            let [had, has] =
                [self.old(name), new.as_ref()].map(|one| one.map(resources).unwrap_or_default());
            used.extend(
                has.difference(&had)
                    .map(|resource| (resource.clone(), name)),
            );
            if new.is_none() {
                rows.extend(
                    self.before
                        .owners
                        .addresses_of(name)
                        .map(|row| (row.clone(), None)),
                );
            }
        }
        used.extend(
            self.sources
                .values()
                .flatten()
                .filter_map(|new| Some((address(new)?, &new.component))),
        );
        for (resource, name) in used {
            let owners = self.before.owners.of(&resource);
            let is_assigned = match self.principal {
                Principal::Token(_) => owners.is_empty(),
                Principal::Admin | Principal::Derived(_) => {
                    owners.iter().any(|owner| owner != name)
                }
                Principal::System | Principal::Rollback(_) => false,
            };
            if is_assigned {
                rows.insert(resource.name(), Some(name));
            }
        }
        rows
    }
}

/// What an admin grants by writing an SQS source: its queues, with or without the node's credentials.
fn queue_access(source: &Source) -> Option<impl PartialEq> {
    let sqs = source.sqs()?;
    Some((
        &sqs.queue,
        sqs.prefix,
        &sqs.endpoint,
        &sqs.region,
        sqs.uses_node_credentials(),
    ))
}

/// The fixed ports that a component opens on its node.
pub(super) fn host_ports(component: &Component) -> impl Iterator<Item = u16> {
    let published = component.workload.published_ports().iter();
    component
        .declared_ports()
        .filter(|_| component.uses_host_network())
        .chain(published.map(|mapping| mapping.host_port.get()))
}

/// The host or port of a source, even if it is disabled.
fn address(source: &Source) -> Option<Resource> {
    match &source.trigger {
        Trigger::Http(http) => http.host.clone().map(Resource::Host),
        Trigger::Tcp(tcp) => tcp.listen.map(|port| Resource::Port(port.get())),
        Trigger::Cron(_) | Trigger::Sqs(_) => None,
    }
}

/// Whether the host pattern matches `host`. A source without a host claims no specific host.
pub(super) fn covers(pattern: Option<&str>, host: Option<&str>) -> bool {
    let domain = pattern.and_then(|pattern| pattern.strip_prefix('*'));
    pattern == host
        || domain
            .zip(host)
            .is_some_and(|(domain, host)| host.ends_with(domain))
}

fn is_below(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent.trim_end_matches('/'))
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
