//! Event sources, as rows of the registry.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::ops::Deref;
use std::sync::Arc;

use maelstrom_base::id::{ComponentName, SourceName};
use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register, Write, WritePrecondition};
use maelstrom_model::Source;
use maelstrom_model::address::CALL_PORT;
use maelstrom_model::component::Kind as ComponentKind;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::source::{Http, Sqs, Tcp, Trigger};
use maelstrom_observe::events::Subject;
use maelstrom_router::table::conflict;
use serde_json::json;

use super::{Definitions, Entry, Rows, entry, json_row, runs};
use crate::audit::{AuditEntry, changed_fields, verb};
use crate::edit::{Edit, EditError, EditOutcome, not_found};
use crate::workers;

/// Maximum number of TCP sources, so that all listening sockets fit in the single message that
/// hands them over to a new daemon.
const TCP_SOURCES_MAX: usize = 200;

/// All event sources by name. Dereferences to the map.
#[derive(Debug, Default)]
pub struct SourceRows {
    all: BTreeMap<SourceName, Entry<Source>>,
    /// The hosts in the routes of each component.
    hosts: BTreeMap<ComponentName, BTreeMap<SourceName, String>>,
    /// The sources that open a port.
    tcp: BTreeMap<SourceName, Arc<Source>>,
}

impl Deref for SourceRows {
    type Target = BTreeMap<SourceName, Entry<Source>>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl Definitions {
    /// The hosts and paths of the unreadable routes. Their requests must not reach a broader route,
    /// which may lack their protection.
    pub fn unreadable_routes(&self) -> impl Iterator<Item = Source> {
        let sources = self.unknown.documents(SourceRows::KIND);
        sources.filter_map(|(name, doc)| {
            let mut http = doc["http"].as_object()?.clone();
            http.retain(|field, _| ["host", "path", "method"].contains(&field.as_str()));
            let route = json!({"component": doc["component"], "http": http});
            Source::parse(&name.parse().ok()?, &route).ok()
        })
    }
}

impl Rows for SourceRows {
    const KIND: Kind = Kind::SOURCE;
    type Name = SourceName;
    type Value = Entry<Source>;
    type Stored = super::Whole;

    fn read(name: &SourceName, register: &Register) -> Option<Entry<Source>> {
        entry(
            register,
            |doc| Source::parse_stored(name, doc),
            name.as_str(),
        )
    }

    fn set(definitions: &mut Definitions, name: SourceName, entry: Option<Entry<Source>>) {
        let Self { all, hosts, tcp } = &mut definitions.sources;
        tcp.remove(&name);
        if let Some(before) = all.remove(&name)
            && let Some(own) = hosts.get_mut(&before.value.component)
        {
            own.remove(&name);
            if own.is_empty() {
                hosts.remove(&before.value.component);
            }
        }

        let Some(entry) = entry else { return };
        if let Trigger::Http(http) = &entry.value.trigger
            && let Some(host) = &http.host
            && http.options.redirect.is_none()
        {
            let host = host.strip_prefix("*.").unwrap_or(host).to_owned();
            let own = hosts.entry(entry.value.component.clone());
            own.or_default().insert(name.clone(), host);
        }
        if entry.value.tcp_port().is_some() {
            tcp.insert(name.clone(), Arc::clone(&entry.value));
        }
        all.insert(name, entry);
    }

    fn restore(definitions: &Definitions, name: SourceName) -> Option<(ComponentName, Edit)> {
        let source = Source::clone(&definitions.sources.get(&name)?.value);
        Some((
            source.component.clone(),
            put(source, WritePrecondition::Absent),
        ))
    }
}

impl SourceRows {
    /// The sources of a component, ordered by name.
    pub fn of(&self, component: &ComponentName) -> impl Iterator<Item = &SourceName> {
        let all = self.all.iter();
        all.filter_map(move |(name, entry)| (entry.value.component == *component).then_some(name))
    }

    /// The triggers of the sources that send their events to a component.
    pub fn triggers(&self, component: &ComponentName) -> impl Iterator<Item = &Trigger> {
        let sources = self.all.values().map(|entry| &*entry.value);
        sources.filter_map(move |it| (it.component == *component).then_some(&it.trigger))
    }

    /// Whether an HTTP source routes requests to a component.
    pub fn is_routed(&self, component: &ComponentName) -> bool {
        self.triggers(component)
            .any(|trigger| matches!(trigger, Trigger::Http(_)))
    }

    /// A host name under which clients reach a component. `None` if it has no route, or only routes
    /// for any host. For `*.example.com` it is `example.com`, which frameworks that allow all
    /// subdomains accept too.
    pub fn host(&self, name: &ComponentName) -> Option<&str> {
        let hosts = self.hosts.get(name)?;
        hosts.values().next().map(String::as_str)
    }

    /// The hosts of all enabled HTTP sources.
    pub fn enabled_hosts(&self) -> impl Iterator<Item = &str> {
        self.all
            .values()
            .filter_map(|entry| match &entry.value.trigger {
                Trigger::Http(http) if entry.value.enabled => http.host.as_deref(),
                Trigger::Http(_) | Trigger::Tcp(_) | Trigger::Cron(_) | Trigger::Sqs(_) => None,
            })
    }

    /// Returns TCP sources by port. On a conflict from concurrent writes, the name that sorts first
    /// wins.
    pub fn tcp(&self) -> BTreeMap<u16, Arc<Source>> {
        let sources = self.tcp.values().rev();
        let by_port = sources.filter_map(|source| Some((source.tcp_port()?, Arc::clone(source))));
        by_port.collect()
    }

    fn all(&self) -> Vec<&Source> {
        self.all.values().map(|entry| &*entry.value).collect()
    }

    /// Returns the source, or an error if it does not exist.
    pub(super) fn require(&self, name: &SourceName) -> Result<&Source, EditError> {
        let found = self.all.get(name).map(|entry| &*entry.value);
        let names = self.all.keys().map(SourceName::as_str);
        found.ok_or_else(|| not_found("source", name.as_str(), names))
    }
}

/// Creates or replaces an event source.
pub fn put(mut source: Source, expect: WritePrecondition) -> Edit {
    Edit::new(move |definitions, now| {
        // An earlier version may still serve the route, as after a halt.
        if let Some(old) = definitions.sources.get(&source.name).map(|it| &it.value)
            && (&old.component, old.port()) == (&source.component, source.port())
        {
            source.former_ports.clone_from(&old.former_ports);
        }

        let all = definitions.sources.all();
        Ok(EditOutcome {
            created: !definitions.sources.contains_key(&source.name),
            ..replaced(definitions, &source, &all, expect, now)?
                .logged(put_audit(definitions, &source))
        })
    })
}

/// Writes `wanted` and removes `dropped` atomically. Separate edits would expose a protected path
/// through a broader route in between, and could not swap the hosts or ports of two sources.
pub fn apply(wanted: Vec<Source>, dropped: Vec<SourceName>) -> Edit {
    Edit::new(move |definitions, now| {
        let mut all = definitions.sources.all();
        all.retain(|old| {
            !dropped.contains(&old.name) && wanted.iter().all(|new| new.name != old.name)
        });
        all.extend(&wanted);

        let mut outcome = EditOutcome::default();
        for source in &wanted {
            let put = replaced(definitions, source, &all, WritePrecondition::Any, now)?;
            outcome.writes.extend(put.writes);
            if definitions
                .sources
                .get(&source.name)
                .is_none_or(|old| *old.value != *source)
            {
                outcome.audit.push(put_audit(definitions, source));
            }
        }

        for name in dropped {
            let removal = remove(name, WritePrecondition::Any).check(definitions, now)?;
            outcome.writes.extend(removal.writes);
            outcome.audit.extend(removal.audit);
        }
        Ok(outcome)
    })
}

/// Adds `routes` to the edit that writes their component. They are stored ones with another port, which
/// only the new definition may declare, so they are not validated against the old one.
pub fn follow(put: Edit, routes: Vec<Source>) -> Edit {
    Edit::new(move |definitions, now| {
        let mut outcome = put.check(definitions, now)?;
        for route in &routes {
            let write = SourceRows::write(&route.name, Some(json_row(&route.to_doc())))?;
            outcome.writes.insert(0, write);
            outcome.audit.push(put_audit(definitions, route));
        }
        Ok(outcome)
    })
}

fn put_audit(definitions: &Definitions, source: &Source) -> AuditEntry {
    let before = definitions.sources.get(&source.name);
    let fields = before.map(|before| changed_fields(&flat(&before.value), &flat(source)));
    let text = format!("{}{}", verb(before.is_none()), fields.unwrap_or_default());
    audit(EventKind::Put, source, &text)
}

/// Flattens a source's trigger section into dotted fields such as `http.host`.
pub fn flat(source: &Source) -> serde_json::Value {
    let mut doc = source.to_doc();
    let kind = source.trigger.name();
    let section = doc[kind].take();
    for (field, value) in section.as_object().into_iter().flatten() {
        doc[format!("{kind}.{field}")] = value.clone();
    }
    doc
}

/// Enables or disables an event source.
pub fn enable(name: SourceName, enabled: bool) -> Edit {
    Edit::new(move |definitions, now| {
        let mut source = definitions.sources.require(&name)?.clone();
        source.enabled = enabled;
        let (kind, text) = if enabled {
            (EventKind::Enabled, "enabled")
        } else {
            (EventKind::Disabled, "disabled")
        };
        let all = definitions.sources.all();
        let outcome = replaced(definitions, &source, &all, WritePrecondition::Any, now)?;
        Ok(outcome.logged(audit(kind, &source, text)))
    })
}

/// Removes an event source with its recorded runs.
pub fn remove(name: SourceName, expect: WritePrecondition) -> Edit {
    Edit::new(move |definitions, _| {
        let entry = audit(
            EventKind::Removed,
            definitions.sources.require(&name)?,
            "removed",
        );
        Ok(EditOutcome::of(removed(definitions, &name, expect)?).logged(entry))
    })
}

/// Builds the writes that delete an event source and its run history.
pub(super) fn removed(
    definitions: &Definitions,
    name: &SourceName,
    expect: WritePrecondition,
) -> Result<Vec<Write>, EditError> {
    let source = SourceRows::write_if(name, None, expect)?;
    let runs = runs::removed(definitions, name)?;
    Ok(runs.into_iter().chain([source]).collect())
}

/// Validates `source`, including against `all` sources that exist after the edit.
fn replaced(
    definitions: &Definitions,
    source: &Source,
    all: &[&Source],
    expect: WritePrecondition,
    now: Wall,
) -> Result<EditOutcome, EditError> {
    workers::check_accepts_events(definitions.require_component(&source.component)?)?;
    if let Some(other) = conflict(source, all.iter().copied()).cloned() {
        return Err(EditError::RouteInUse { other });
    }

    if let Trigger::Http(Http { port, .. }) | Trigger::Tcp(Tcp { port, .. }) = &source.trigger
        && source.enabled
    {
        check_port(definitions, &source.component, *port)?;
    }
    if let Some(auth) = source.forward_auth()
        && source.enabled
    {
        workers::check_accepts_events(definitions.require_component(&auth.component)?)?;
        check_port(definitions, &auth.component, auth.port)?;
    }

    check_queue_server(definitions, source)?;
    check_tcp(definitions, source, all)?;
    check_logins(definitions, source)?;

    let history_reset = runs::reset_catch_up(definitions, source, now)?;
    let put = SourceRows::write_if(&source.name, Some(json_row(&source.to_doc())), expect)?;
    Ok(EditOutcome::of(history_reset.into_iter().chain([put])))
}

/// Rejects undeclared ports on the host network, where they could belong to any process.
fn check_port(
    definitions: &Definitions,
    name: &ComponentName,
    port: Option<NonZeroU16>,
) -> Result<(), EditError> {
    let Some(port) = port else { return Ok(()) };
    let component = definitions.require_component(name)?;
    let is_declared = component
        .declared_ports()
        .any(|declared| declared == port.get());
    if is_declared || !component.uses_host_network() {
        return Ok(());
    }

    let advice = match definitions.projects.containing(name) {
        Some(_) => "add the port to `expose` in the Compose file".to_owned(),
        None => format!("run `maelctl comp set {name} --expose {port}`"),
    };
    Err(EditError::Rejected(format!(
        "component {name} does not expose host port {port}; {advice}"
    )))
}

fn check_queue_server(definitions: &Definitions, source: &Source) -> Result<(), EditError> {
    if !source.enabled {
        return Ok(());
    }
    if let Some(problem) = source.sqs().and_then(Sqs::missing_endpoint) {
        return Err(EditError::Rejected(problem));
    }

    let Some((name, _)) = source.sqs().and_then(Sqs::server) else {
        return Ok(());
    };
    let server = definitions.component(&name);
    if server.is_some_and(|entry| entry.value.kind == ComponentKind::Service) {
        return Ok(());
    }
    Err(EditError::Rejected(format!(
        "sqs.endpoint: service {name} not found; deploy the service first, or use the fully \
         qualified domain name or IP address of an external server"
    )))
}

/// Rejects authentication that references a missing setting, which would lock everyone out.
fn check_logins(definitions: &Definitions, source: &Source) -> Result<(), EditError> {
    let secrets = match &source.trigger {
        Trigger::Http(Http { guards, .. }) => vec![
            (&guards.basic_auth, "\"$(htpasswd -nB USER)\""),
            (&guards.bearer_auth, "TOKEN"),
        ],
        Trigger::Sqs(sqs) => vec![(&sqs.credentials, "ACCESS_KEY_ID:SECRET_ACCESS_KEY")],
        Trigger::Tcp(_) | Trigger::Cron(_) => Vec::new(),
    };
    for (name, form) in secrets {
        let Some(name) = name else { continue };
        let (_, setting) = definitions.settings.effective(&source.component, name);
        if source.enabled && setting.is_none() {
            return Err(EditError::Rejected(format!(
                "setting {name} does not exist; create it with `maelctl cfg put {name}={form} --secret`"
            )));
        }
    }
    Ok(())
}

fn check_tcp(definitions: &Definitions, source: &Source, all: &[&Source]) -> Result<(), EditError> {
    let Some(port) = source.tcp_port() else {
        return Ok(());
    };

    let others: BTreeMap<_, _> = all
        .iter()
        .filter(|other| other.name != source.name)
        .filter_map(|other| Some((other.tcp_port()?, other)))
        .collect();
    let component = definitions.require_component(&source.component)?;
    let publisher = definitions.publishers().find(|publisher| {
        let mut mappings = publisher.workload.published_ports().iter();
        mappings.any(|mapping| mapping.uses_tcp_port(port))
    });

    Err(EditError::Rejected(
        if let Some(other) = others.get(&port) {
            let other = &other.name;
            format!(
                "port conflict: event source {other} already uses port {port}; change or disable one of the event sources"
            )
        } else if let Some(publisher) = publisher {
            format!(
                "tcp.listen: port conflict: component {} publishes port {port}; choose another port",
                publisher.name
            )
        } else if port == CALL_PORT {
            format!("tcp.listen: port {port} is reserved for the service mesh; choose another port")
        } else if others.len() >= TCP_SOURCES_MAX {
            format!(
                "the cluster has reached its limit of {TCP_SOURCES_MAX} TCP event sources; remove one with `maelctl es rm`"
            )
        } else if component.kind != ComponentKind::Service {
            let name = &component.name;
            format!("component {name} is not a service, so it cannot accept connections")
        } else {
            return Ok(());
        },
    ))
}

fn audit(kind: EventKind, source: &Source, text: &str) -> AuditEntry {
    let subject = Subject::Source(source.name.to_string());
    AuditEntry::new(kind, subject, Some(&source.component), text)
}
