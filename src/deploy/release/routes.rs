//! Keeps the URLs of a project served while a release changes its services.
//!
//! A route that changes its port together with its service is written with the new definition, and
//! remembers the port of each earlier version. So every instance gets requests where it listens, and a
//! halt leaves nothing to complete. Any other URL moves only once its new port has accepted a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use maelstrom_base::id::ComponentName;
use maelstrom_model::source::{Http, Tcp, Trigger};
use maelstrom_model::{Component, Source};

#[cfg(test)]
mod tests;

/// The route of a source, unless it only redirects.
fn route(source: &Source) -> Option<&Http> {
    let Trigger::Http(http) = &source.trigger else {
        return None;
    };
    http.options.redirect.is_none().then_some(http)
}

/// A definition whose instances replace those of another.
#[derive(Debug)]
pub struct Replacement<'a> {
    pub old: &'a Component,
    pub new: &'a Component,
    /// The fingerprints that may still run.
    pub versions: BTreeSet<String>,
    /// Whether the old instances end before the new ones start.
    pub stops_first: bool,
}

impl Replacement<'_> {
    /// Whether a route had better stay on `port` until its new one has been checked. If that is mistyped,
    /// the new instance would never be ready, and no old one would serve meanwhile.
    fn can_wait_on(&self, port: NonZeroU16, wanted: &[Source]) -> bool {
        let mut declared = self.new.declared_ports();
        self.stops_first
            && declared.any(|it| it == port.get())
            && !is_private(self.new, port, wanted)
    }
}

/// Whether one of `sources` leads to this port behind a login or an allowlist.
fn is_private(component: &Component, port: NonZeroU16, sources: &[Source]) -> bool {
    let mut own = sources.iter().filter(|it| it.component == component.name);
    own.any(|it| {
        it.port().or_else(|| component.named_port()) == Some(port)
            && route(it).is_some_and(|http| http.guards.restricts_access())
    })
}

/// The sources to write together with a new definition. `wanted` are those after the release.
pub fn follow(stored: &[Source], wanted: &[Source], change: &Replacement<'_>) -> Vec<Source> {
    let Replacement {
        old, new, versions, ..
    } = change;
    let own = stored.iter().filter(|it| it.component == new.name);
    let changed = own.filter_map(|source| {
        let next = wanted.iter().find(|it| it.has_same_trigger(source));
        let next = next.filter(|it| it.component == new.name);
        let from = source.port().or_else(|| old.named_port());
        let to = next.map(|it| it.port().or_else(|| new.named_port()));

        let waits = next.is_some_and(|it| it.port().is_some())
            && source.former_ports.is_empty()
            && from.is_some_and(|port| change.can_wait_on(port, wanted));
        // All versions get a route's requests with TLS, or all without.
        let has_tls = |it| route(it).map(|http| http.options.upstream_tls);
        let moves = to != Some(from) && has_tls(source) == next.and_then(has_tls) && !waits;

        let mut followed = source.clone();
        match next.zip(next.and_then(route)) {
            Some((next, http)) if moves => {
                let ports = versions.iter().map(|it| (it.clone(), source.port_of(it)));
                followed.former_ports = ports.collect();
                set_port(&mut followed, next.port());
                protect(&mut followed, http);
            }
            // The new main port belongs to another route, which may be less public.
            _ if old.named_port() != new.named_port() && to != Some(new.named_port()) => {
                set_port(&mut followed, from);
            }
            _ => {}
        }
        (followed != *source).then_some(followed)
    });
    changed.collect()
}

/// Leaves the URLs of a version that has not become ready on their previous ports, if those are `open` and
/// the new ones are not. Such a port is probably mistyped, and a halt would lose the URL.
pub fn fall_back(
    wanted: &mut [Source],
    before: &[Source],
    [old, new]: [&Component; 2],
    open: &BTreeSet<u16>,
) {
    let file = wanted.to_vec();
    let is_open = |port: &NonZeroU16| open.contains(&port.get());

    for source in wanted.iter_mut().filter(|it| it.component == new.name) {
        let mut own = before.iter().filter(|it| it.component == new.name);
        let previous = own.find(|it| it.has_same_trigger(source)).and_then(route);
        let Some((previous, next)) = previous.zip(route(source)) else {
            continue;
        };

        let from = previous.port.or_else(|| old.named_port()).filter(is_open);
        let to = next.port.or_else(|| new.named_port());
        if let Some(from) = from
            && to.is_some_and(|it| !is_open(&it))
            && previous.options.upstream_tls == next.options.upstream_tls
            && !is_private(new, from, &file)
            // On the host network, an undeclared port could belong to any process.
            && (!new.uses_host_network() || new.declared_ports().any(|it| it == from.get()))
        {
            let is_public = !next.guards.restricts_access();
            set_port(source, Some(from));
            if is_public {
                protect(source, previous);
            }
        }
    }
}

fn set_port(source: &mut Source, number: Option<NonZeroU16>) {
    if let Trigger::Http(Http { port, .. }) | Trigger::Tcp(Tcp { port, .. }) = &mut source.trigger {
        *port = number;
    }
}

/// Gives a route the protection of `other`, if that has one. While a route leads to two ports, neither
/// may be public unless both are meant to be.
fn protect(source: &mut Source, other: &Http) {
    if let Trigger::Http(http) = &mut source.trigger
        && other.guards.restricts_access()
    {
        let hold = http.guards.hold;
        http.guards = other.guards.clone();
        http.guards.hold = hold;
    }
}

/// A URL that was served, and that a release leads to a port which no readiness check covers.
#[derive(Debug, Clone)]
pub struct Move {
    pub url: String,
    /// `None` is the main port.
    pub port: Option<NonZeroU16>,
    /// The route that has had the URL.
    previous: Source,
}

/// The URLs that move to `component`, whose definition is written and has this `fingerprint`. `before` are
/// the sources at the start of the release.
pub fn moves(
    [before, stored, wanted]: [&[Source]; 3],
    component: &Component,
    fingerprint: &str,
) -> Vec<Move> {
    let own = wanted.iter().filter(|it| it.component == component.name);
    let moved = own.filter_map(|new| {
        let http = route(new)?;
        let previous = before.iter().find(|it| it.has_same_trigger(new))?;
        let now = stored.iter().find(|it| it.has_same_trigger(new))?;

        let main = component.named_port();
        let has_moved = previous.component != new.component
            || now.port_of(fingerprint).or(main) != http.port.or(main);
        has_moved.then(|| Move {
            url: format!("{}{}", http.host.as_deref().unwrap_or_default(), http.path),
            port: http.port,
            previous: previous.clone(),
        })
    });
    moved.collect()
}

/// How far a release has come with its services.
#[derive(Debug, Default)]
pub struct Standing<'a> {
    /// The services of the state that the release is heading for.
    pub planned: BTreeSet<&'a ComponentName>,
    /// Those that a halting release has not reached.
    pub behind: BTreeSet<&'a ComponentName>,
    /// The services that have been stopped for a handover.
    pub stopped: BTreeSet<&'a ComponentName>,
    /// Whether a required service has failed.
    pub has_failure: bool,
    /// The moves whose port has yet to accept a connection.
    pub unproven: Vec<&'a Move>,
    /// The fingerprints of each service's outdated instances.
    pub outdated: BTreeMap<&'a ComponentName, BTreeSet<String>>,
    pub is_going_back: bool,
}

impl Standing<'_> {
    /// Whether a stored source stays as it is. A service that the release has not reached keeps its
    /// routes, and so does one that is to be removed, unless all required services work.
    pub fn keeps(&self, old: &Source) -> bool {
        let is_unproven = self
            .unproven
            .iter()
            .any(|it| it.previous.component == old.component && it.previous.has_same_trigger(old));

        if self.is_going_back {
            false
        } else if self.planned.contains(&old.component) {
            is_unproven || self.behind.contains(&old.component)
        } else {
            let is_incomplete = self.has_failure || !self.behind.is_empty();
            !self.stopped.contains(&old.component) && (is_unproven || is_incomplete)
        }
    }

    /// Those of `wanted` that can be written now.
    pub fn due(&self, stored: &[Source], mut wanted: Vec<Source>) -> Vec<Source> {
        wanted.retain(|new| {
            let displaces = |old: &Source| old.has_same_trigger(new) || old.name == new.name;
            !self.behind.contains(&new.component)
                && !stored.iter().any(|old| displaces(old) && self.keeps(old))
        });

        for new in &mut wanted {
            let mut same = stored.iter().filter(|old| old.component == new.component);
            let Some(old) = same.find(|old| old.has_same_trigger(new)) else {
                new.former_ports.clear();
                continue;
            };

            let outdated = self.outdated.get(&new.component).into_iter().flatten();
            let ports = outdated.map(|version| (version.clone(), old.port_of(version)));
            let is_moving =
                !old.former_ports.is_empty() || (old.port() != new.port() && route(new).is_some());
            new.former_ports = ports.filter(|_| is_moving).collect();

            let is_public = route(new).is_some_and(|it| !it.guards.restricts_access());
            if let Some(http) = route(old).filter(|_| is_public && !new.former_ports.is_empty()) {
                protect(new, http);
            }
        }
        wanted
    }
}
