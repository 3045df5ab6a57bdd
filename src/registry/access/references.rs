//! What a definition refers to, and whether that is within the projects of a token or a preview.

use std::collections::BTreeSet;
use std::fmt;

use maelstrom_base::id::ComponentName;
use maelstrom_model::address::CALL_PORT;
use maelstrom_model::cfg::{CfgKey, CfgName};
use maelstrom_model::component::VolumeKind;
use maelstrom_model::source::{Http, Sqs, Trigger};
use maelstrom_model::{Component, Source};

use super::policy::NEEDS_ROOT;
use super::{Change, Denied, Token, covers};
use crate::rows::settings::Setting;

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The default port of the admin API, and the port of the service mesh.
const RESERVED_PORTS: [u16; 2] = [8374, CALL_PORT];

/// The prefix of the volumes that nodes name: their own, and those that images declare.
pub(super) const NODE_VOLUME_PREFIX: &str = "maelstrom-";

/// Something that a definition uses, and that could belong to another project.
#[derive(Debug)]
pub(super) enum Reference<'a> {
    Volume {
        name: &'a str,
        is_written: bool,
    },
    Network {
        name: &'a str,
        alias: &'a str,
    },
    Component(ComponentName),
    /// A shared setting, and the queue that it is the key for.
    Setting {
        name: &'a CfgName,
        queue: Option<&'a Sqs>,
    },
    /// A fixed port on the nodes.
    Port(u16),
    /// A queue that needs the nodes' credentials or their network access.
    Queue(&'a Sqs),
    Route(&'a Http),
}

/// Whom a reference takes something from.
#[derive(Debug)]
pub(super) enum Holder<'a> {
    /// These projects, which may include the one that has the reference.
    Projects(BTreeSet<&'a str>),
    /// The cluster or its nodes. The text completes "..., which ...".
    Cluster(&'static str),
}

impl Reference<'_> {
    /// Whether a project may have this reference because it already has `old`.
    fn is_granted_by(&self, old: &Self, may_add_alias: impl Fn(&str, &str) -> bool) -> bool {
        let queue = |sqs: &Sqs| {
            let place = (sqs.queue.clone(), sqs.endpoint.clone(), sqs.region.clone());
            (place, sqs.prefix, sqs.uses_node_credentials())
        };

        match (self, old) {
            (
                Self::Volume { name, is_written },
                Self::Volume {
                    name: had,
                    is_written: was,
                },
            ) => name == had && (*was || !is_written),
            // A new alias on another project's network could take over one of its names.
            (
                Self::Network { name, alias },
                Self::Network {
                    name: had,
                    alias: was,
                },
            ) => name == had && (alias == was || may_add_alias(name, alias)),
            (Self::Component(name), Self::Component(had)) => name == had,
            (
                Self::Setting { name, queue: new },
                Self::Setting {
                    name: had,
                    queue: was,
                },
            ) => name == had && new.map(queue) == was.map(queue),
            (Self::Port(port), Self::Port(had)) => port == had,
            (Self::Queue(new), Self::Queue(had)) => queue(new) == queue(had),
            // Routes below a prefix inherit its access policy, even those of other projects.
            (Self::Route(new), Self::Route(had)) => {
                new.host == had.host && new.has_same_pattern(had) && new.guards == had.guards
            }
            _ => false,
        }
    }
}

impl fmt::Display for Reference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume { name, .. } => write!(f, "volume {name}"),
            Self::Network { name, .. } => write!(f, "network {name}"),
            Self::Component(name) => write!(f, "component {name}"),
            Self::Setting { name, .. } => write!(f, "the shared setting {name}"),
            Self::Port(port) => write!(f, "port {port}"),
            Self::Queue(sqs) => write!(f, "queue {}", sqs.queue),
            Self::Route(http) => write!(f, "hostname {}", http.host.as_deref().unwrap_or("*")),
        }
    }
}

/// The projects that new references must stay within.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope<'a> {
    Token(&'a Token),
    Preview(&'a str),
}

impl Scope<'_> {
    /// `what` completes the phrase "may not ...".
    pub(super) fn deny(self, what: &str) -> Denied {
        match self {
            Self::Token(token) => token.deny(
                what,
                "use one of the project's own instead, or ask an admin to deploy this change first; this token can then deploy later updates",
            ),
            Self::Preview(name) => Denied {
                message: format!("preview environment {name} is isolated, so it may not {what}"),
                hint: "for previews, pass a Compose override file with -f that replaces this field or removes it with `!reset`".to_owned(),
            },
        }
    }

    /// Checks a reference that `project` does not have yet.
    pub(super) fn check(
        self,
        change: &Change<'_>,
        project: Option<&str>,
        reference: &Reference<'_>,
    ) -> Result<(), Denied> {
        let before = change.before;
        let deny = |reason: &str| Err(self.deny(&format!("use {reference}, which {reason}")));
        let mut owners = match change.holder(reference) {
            Holder::Projects(owners) => owners,
            Holder::Cluster(_) if matches!(reference, Reference::Component(_)) && self.has("") => {
                return Ok(());
            }
            Holder::Cluster(reason) => return deny(reason),
        };

        // These further rules do not apply to admins.
        match *reference {
            Reference::Volume { name, .. } | Reference::Network { name, .. }
                if owners.is_empty() =>
            {
                let is_volume = matches!(reference, Reference::Volume { .. });
                return if is_volume && name.starts_with(NODE_VOLUME_PREFIX) {
                    deny("has a reserved name")
                } else if is_volume && before.has_data(name) && !self.has("") {
                    deny("has data that belongs to no project")
                } else if !self.may_create(name) {
                    match project {
                        Some(project) => deny(&format!("is not named {project}_NAME")),
                        None => deny("does not start with a project's name and `_`"),
                    }
                } else {
                    Ok(())
                };
            }
            // What a project could not have created, such as a shared `proxy` network, an admin
            // can take from it for good.
            Reference::Volume { name, .. } | Reference::Network { name, .. } => {
                if !self.may_create(name) {
                    owners = change.owners(reference);
                }
            }
            Reference::Port(port) => {
                if port < FIRST_UNPRIVILEGED_PORT
                    || RESERVED_PORTS.contains(&port)
                    || matches!(self, Self::Token(token) if token.node_ports.contains(&port))
                {
                    return deny("is reserved");
                }
                owners = change.port_users(port);
            }
            // A route without a host serves unknown hostnames, which a preview does not guard.
            Reference::Route(new) => {
                let is_token = matches!(self, Self::Token(_));
                owners = change.route_owners(|old| shares_host(old, new, is_token));
            }
            Reference::Component(_) | Reference::Setting { .. } | Reference::Queue(_) => {}
        }

        let is_outside = |owner: &&str| match self {
            Self::Token(token) => token.may_change(before, owner).is_err(),
            Self::Preview(name) => *owner != name,
        };
        let Some(owner) = owners.into_iter().find(is_outside) else {
            return Ok(());
        };
        match (self, before.privilege_of(owner)) {
            (Self::Token(token), Some((name, privilege))) if self.has(owner) => {
                let what = format!(
                    "use {reference}, which belongs to project {owner}, because {name} has {privilege}"
                );
                Err(token.deny(&what, NEEDS_ROOT))
            }
            _ => deny(&format!("belongs to project {owner}")),
        }
    }

    /// Whether a project is in this scope. The empty name is only in that of all projects.
    fn has(self, project: &str) -> bool {
        match self {
            Self::Token(token) => covers(&token.only, project),
            Self::Preview(name) => project == name,
        }
    }

    /// Whether a new volume or network is named as Compose names those of a project in this scope.
    fn may_create(self, name: &str) -> bool {
        let prefixes = name.match_indices('_').map(|(end, _)| &name[..end]);
        prefixes.chain([name]).any(|project| self.has(project))
    }
}

impl Change<'_> {
    /// What a reference takes from a project or from the nodes' identity. A token is refused that
    /// outside its scope, and an admin consents to it.
    pub(super) fn holder<'r>(&'r self, reference: &'r Reference<'_>) -> Holder<'r> {
        let owners = self.owners(reference);
        match reference {
            // The name could go to any project.
            Reference::Component(_) if owners.is_empty() => Holder::Cluster("does not exist"),
            Reference::Setting { .. } if self.shared_setting(reference).is_none() => {
                Holder::Cluster("does not exist")
            }
            Reference::Setting { .. } => Holder::Cluster("belongs to no project"),
            Reference::Queue(sqs) if sqs.uses_node_credentials() => {
                Holder::Cluster("would be read with the nodes' AWS credentials")
            }
            Reference::Queue(_) => Holder::Cluster("is on a server outside AWS and the cluster"),
            Reference::Route(new) => {
                let is_local = new
                    .host
                    .as_ref()
                    .is_some_and(|host| host.ends_with(".localhost"));
                let is_public = !is_local && !self.is_preview;
                Holder::Projects(self.route_owners(|old| shares_host(old, new, is_public)))
            }
            Reference::Volume { .. }
            | Reference::Network { .. }
            | Reference::Component(_)
            | Reference::Port(_) => Holder::Projects(
                self.sole_owner(reference)
                    .map_or(owners, |owner| [owner].into()),
            ),
        }
    }

    /// Checks the references that the change adds to a project.
    pub(super) fn check_references(&self, scope: Scope<'_>, project: &str) -> Result<(), Denied> {
        let added = self.new_references(project);
        added
            .iter()
            .try_for_each(|new| scope.check(self, Some(project), new))
    }

    /// The shared setting that a reference is to, if it exists.
    pub(super) fn shared_setting(&self, reference: &Reference<'_>) -> Option<&Setting> {
        let Reference::Setting { name, .. } = *reference else {
            return None;
        };
        let component = None;
        let name = name.clone();
        self.before.settings.get(&CfgKey { component, name })
    }

    /// The references that a project has after the change, and that its old ones do not grant.
    pub(super) fn new_references(&self, project: &str) -> Vec<Reference<'_>> {
        let is_ours = |name: &ComponentName| self.project_of(name) == project;
        let members: Vec<_> = self.before.members(project).collect();
        let unchanged = Self::new(self.before);
        let sources: Vec<_> = self
            .old_sources()
            .filter(|source| is_ours(&source.component))
            .collect();
        let granted: Vec<_> = members
            .iter()
            .flat_map(|member| unchanged.of_component(member))
            .chain(
                sources
                    .iter()
                    .flat_map(|source| unchanged.of_source(source)),
            )
            .collect();

        // Without its own setting, an unchanged definition falls back to the shared one.
        let kept = members
            .iter()
            .filter(|member| !self.components.contains_key(&member.name));
        let components = kept
            .copied()
            .chain(self.components.values().flatten())
            .filter(|component| is_ours(&component.name));
        let mut wanted: Vec<_> = components
            .flat_map(|component| self.of_component(component))
            .collect();

        let new_sources = self
            .sources
            .values()
            .flatten()
            .filter(|source| is_ours(&source.component));
        wanted.extend(new_sources.flat_map(|source| self.of_source(source)));

        // A release changes the settings before the sources, and its author can stall it in between.
        let remaining = sources
            .iter()
            .filter(|source| !matches!(self.sources.get(&source.name), Some(None)))
            .flat_map(|source| self.of_source(source));
        wanted.extend(remaining.filter(|reference| self.shared_setting(reference).is_some()));
        wanted.extend(self.seeded.iter().map(|name| Reference::Volume {
            name,
            is_written: true,
        }));

        let may_add_alias = |network: &str, alias: &str| {
            let mut members = self.before.network_members(network);
            self.before.network_owner(network) == Some(project)
                && !members.any(|(member, its)| its.name == alias && !is_ours(member))
        };
        wanted.retain(|new| {
            !granted
                .iter()
                .any(|old| new.is_granted_by(old, may_add_alias))
        });
        wanted
    }

    pub(super) fn of_component<'c>(&self, component: &'c Component) -> Vec<Reference<'c>> {
        let volumes = component
            .volumes
            .iter()
            .filter(|volume| volume.kind == VolumeKind::Volume);
        let mut all: Vec<_> = volumes
            .map(|volume| Reference::Volume {
                name: &volume.source,
                is_written: !volume.read_only || volume.seed.is_some(),
            })
            .collect();

        all.extend(
            component
                .network_aliases
                .iter()
                .map(|alias| Reference::Network {
                    name: &alias.network,
                    alias: &alias.name,
                }),
        );

        let used = component.uses.iter().chain(&component.peers);
        let callees = used
            .map(|dependency| &dependency.component)
            .chain(&component.before);
        all.extend(
            callees
                .chain(&component.dead_letter)
                .cloned()
                .map(Reference::Component),
        );
        all.extend(host_ports(component).map(Reference::Port));

        let settings = component
            .cfg
            .iter()
            .map(|setting| &setting.name)
            .filter(|name| !self.has_own_setting(&component.name, name));
        all.extend(settings.map(|name| Reference::Setting { name, queue: None }));
        all
    }

    pub(super) fn of_source<'c>(&self, source: &'c Source) -> Vec<Reference<'c>> {
        let settings = source.credentials().into_iter();
        let queue = source.sqs();
        let settings = settings.filter(|name| !self.has_own_setting(&source.component, name));
        let mut all: Vec<_> = settings
            .map(|name| Reference::Setting { name, queue })
            .collect();
        all.extend(source.dependency().map(Reference::Component));

        all.extend(match &source.trigger {
            Trigger::Http(http) => Some(Reference::Route(http)),
            Trigger::Tcp(tcp) => tcp.listen.map(|port| Reference::Port(port.get())),
            // The requests come from the node, which reaches more than a container does.
            Trigger::Sqs(sqs) => {
                let is_external = sqs.endpoint.is_some() && sqs.server().is_none();
                (is_external || sqs.uses_node_credentials()).then_some(Reference::Queue(sqs))
            }
            Trigger::Cron(_) => None,
        });
        all
    }

    /// Whether a component has its own value for a setting after the change.
    fn has_own_setting(&self, component: &ComponentName, name: &CfgName) -> bool {
        let key = CfgKey {
            component: Some(component.clone()),
            name: name.clone(),
        };
        let written = self.settings.get(&key).copied();
        written.unwrap_or_else(|| self.before.settings.get(&key).is_some())
    }

    fn port_users(&self, port: u16) -> BTreeSet<&str> {
        let listens = |source: &&Source| matches!(&source.trigger, Trigger::Tcp(tcp) if tcp.listen.is_some_and(|listen| listen.get() == port));
        let sources = self
            .old_sources()
            .filter(listens)
            .map(|source| &source.component);
        let programs = self
            .old_components()
            .filter(|program| host_ports(program).any(|used| used == port));
        sources
            .chain(programs.map(|program| &program.name))
            .map(|name| self.project_of(name))
            .collect()
    }

    /// The projects that have such a route, even a disabled one.
    pub(super) fn route_owners(&self, is_match: impl Fn(&Http) -> bool) -> BTreeSet<&str> {
        self.old_sources()
            .filter(|source| matches!(&source.trigger, Trigger::Http(old) if is_match(old)))
            .map(|route| self.project_of(&route.component))
            .collect()
    }
}

/// Whether `new` matches a hostname that `old` names, or with `counts_default`, that it serves
/// because it names none.
fn shares_host(old: &Http, new: &Http, counts_default: bool) -> bool {
    match (&old.host, &new.host) {
        (Some(old), Some(new)) => matches_host(old, new) || matches_host(new, old),
        (None, Some(_)) => counts_default,
        (_, None) => true,
    }
}

/// The fixed ports that a component opens on its node.
fn host_ports(component: &Component) -> impl Iterator<Item = u16> {
    let published = component.workload.published_ports().iter();
    let on_host = component
        .uses_host_network()
        .then(|| component.declared_ports());
    on_host
        .into_iter()
        .flatten()
        .chain(published.map(|mapping| mapping.host_port.get()))
}

fn matches_host(pattern: &str, host: &str) -> bool {
    let domain = pattern.strip_prefix('*');
    domain.map_or(pattern == host, |domain| host.ends_with(domain))
}
