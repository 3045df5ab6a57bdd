//! Immutable routing table mapping requests to sources and components.
//!
//! The most specific host with a matching path wins: exact, then longest wildcard, then catch-all.
//! Within a host, the longest path prefix wins. Lookups do not allocate and touch only a few cache
//! lines regardless of table size.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::activation::endpoints::EndpointSet;
use crate::base::id::{ComponentName, SourceName};
use crate::model::Component;
use crate::model::source::{AccessPolicy, Http, RouteOptions, Source, Trigger};
use crate::proxy::router::pattern::{self, HOST_MAX};

#[derive(Debug)]
pub struct RouteTarget {
    /// The matching source; `None` for service mesh calls.
    pub source: Option<SourceName>,
    /// The source's target component.
    pub component: ComponentName,
    /// The component and its live instances; `None` if the component does not exist.
    pub live: Option<(Arc<Component>, Arc<EndpointSet>)>,
    /// The path prefix to remove, in the form of [`pattern::normalize_prefix`].
    pub strip: Option<String>,
    /// The port of the instances; `None` for their main port.
    pub port: Option<u16>,
    /// The source's access policy, if any.
    pub guards: Option<Box<AccessPolicy>>,
    /// The source's options, if it sets any.
    pub options: Option<Box<RouteOptions>>,
    /// Set if the instances expect TLS. Holds the route's host, if any, for SNI.
    pub upstream_tls: Option<String>,
}

impl RouteTarget {
    /// The main port of a component, for requests that do not come through a route.
    pub fn direct(
        component: ComponentName,
        live: Option<(Arc<Component>, Arc<EndpointSet>)>,
    ) -> Self {
        Self {
            source: None,
            component,
            live,
            strip: None,
            port: None,
            guards: None,
            options: None,
            upstream_tls: None,
        }
    }
}

/// Two enabled sources claim the same host and path. Both were accepted (at the same time, on
/// different nodes); the one whose name sorts first serves until someone resolves the conflict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteConflict {
    /// The source that receives the requests.
    pub winner: SourceName,
    /// The shadowed source.
    pub loser: SourceName,
}

/// The immutable routing snapshot.
#[derive(Debug, Default)]
pub struct Table {
    hosts: Vec<Host>,
    routes: Vec<Route>,
    exact: HashIndex,
    wild: HashIndex,
    paths: HashIndex,
    /// The entry for requests that match no other host.
    any: Option<u32>,
    /// The number of labels of the longest wildcard domain: longer suffixes of a host need no
    /// lookup.
    wild_labels: usize,
    shadowed: Vec<RouteConflict>,
    /// The path prefixes of routes with an access policy.
    protected: BTreeMap<String, ProtectedPrefix>,
    /// Disabled sources that restrict access. They keep their route, so that their requests do not
    /// fall through to a broader one.
    disabled: BTreeSet<SourceName>,
}

#[derive(Debug, Default)]
struct ProtectedPrefix {
    /// The prefix after [`pattern::fold`].
    folded: String,
    /// The sources with this prefix, on all hosts.
    sources: BTreeSet<SourceName>,
}

/// Host key used while building the table. Must sort by variant first, then by hostname.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum HostKey {
    Any,
    Exact(Vec<u8>),
    Wild(Vec<u8>),
}

/// A host's routing entry. Fits in one cache line, so a lookup touches only one index slot and this
/// entry.
#[derive(Debug)]
#[repr(align(64))]
struct Host {
    key: InlineKey,
    /// The route of the empty prefix.
    root: Option<Arc<RouteTarget>>,
    /// Length in bytes of the host's longest path prefix; `depth` is the maximum segment count.
    /// Lookups ignore the path beyond these bounds.
    longest: u32,
    depth: u32,
}

/// A path prefix and its target. Fits in one cache line, like [`Host`].
#[derive(Debug)]
#[repr(align(64))]
struct Route {
    prefix: InlineKey,
    target: Arc<RouteTarget>,
    host: u32,
}

/// The bytes of a host or prefix; stored inline if they fit into the rest of the cache line.
#[derive(Debug)]
enum InlineKey {
    Short(u8, [u8; INLINE_KEY_CAPACITY]),
    Long(Box<[u8]>),
}

/// Inline key capacity in bytes. Fills the cache line and fits nearly all hosts and prefixes.
const INLINE_KEY_CAPACITY: usize = 38;

impl InlineKey {
    fn new(bytes: &[u8]) -> Self {
        let mut short = [0; INLINE_KEY_CAPACITY];
        match (short.get_mut(..bytes.len()), u8::try_from(bytes.len())) {
            (Some(prefix), Ok(length)) => {
                prefix.copy_from_slice(bytes);
                Self::Short(length, short)
            }
            _ => Self::Long(bytes.into()),
        }
    }

    fn is(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Short(length, short) => short[..usize::from(*length)] == *bytes,
            Self::Long(long) => **long == *bytes,
        }
    }
}

impl Table {
    /// Builds the snapshot from validated sources. The order of the input does not matter.
    pub fn build<'s>(
        sources: impl IntoIterator<Item = (&'s Source, Option<(Arc<Component>, Arc<EndpointSet>)>)>,
    ) -> Self {
        let mut routes: BTreeMap<(HostKey, &'s str), (&'s Source, RouteTarget)> = BTreeMap::new();
        let rank = |source: &'s Source| (!source.enabled, &source.name);
        let mut losers = Vec::new();
        for (source, live) in sources {
            let Some((http, host)) = route_of(source) else {
                continue;
            };
            if !source.enabled && !http.guards.restricts_access() {
                continue;
            }
            let prefix = pattern::normalize_prefix(&http.path);
            let target = RouteTarget {
                source: Some(source.name.clone()),
                component: source.component.clone(),
                live,
                strip: (http.strip_prefix && !prefix.is_empty()).then(|| prefix.to_owned()),
                port: http.port.map(u16::from),
                guards: (http.guards != AccessPolicy::default())
                    .then(|| Box::new(http.guards.clone())),
                options: (http.options != RouteOptions::default())
                    .then(|| Box::new(http.options.clone())),
                upstream_tls: (http.options.upstream_tls)
                    .then(|| http.host.clone().unwrap_or_default()),
            };
            let key = (host, prefix);
            match routes.get_mut(&key) {
                Some(served) if rank(source) < rank(served.0) => {
                    let (loser, _) = std::mem::replace(served, (source, target));
                    losers.push((key, loser));
                }
                Some(_) => losers.push((key, source)),
                None => {
                    routes.insert(key, (source, target));
                }
            }
        }
        losers.retain(|(_, loser)| loser.enabled);
        let mut table = Self::default();
        table
            .shadowed
            .extend(losers.iter().filter_map(|(key, loser)| {
                let (winner, _) = routes.get(key)?;
                Some(RouteConflict {
                    winner: winner.name.clone(),
                    loser: loser.name.clone(),
                })
            }));
        table.shadowed.sort_by(|a, b| a.loser.cmp(&b.loser));

        let (mut hosts, mut sums): (Vec<HostKey>, Vec<u64>) = Default::default();
        for ((key, prefix), (source, target)) in routes {
            if hosts.last() != Some(&key) {
                hosts.push(key.clone());
                let text = match key {
                    HostKey::Any => Vec::new(),
                    HostKey::Exact(text) | HostKey::Wild(text) => text,
                };
                table.hosts.push(Host {
                    key: InlineKey::new(&text),
                    root: None,
                    longest: 0,
                    depth: 0,
                });
            }
            if !source.enabled {
                table.disabled.insert(source.name.clone());
            }
            let at = table.hosts.len() - 1;
            let host = &mut table.hosts[at];
            let target = Arc::new(target);
            if prefix.is_empty() {
                host.root = Some(target);
                continue;
            }
            if target.guards.is_some() {
                let protected = table.protected.entry(prefix.to_owned()).or_default();
                protected.folded = pattern::fold(prefix);
                protected.sources.insert(source.name.clone());
            }
            host.depth = host
                .depth
                .max(index(prefix.bytes().filter(|&byte| byte == b'/').count()));
            host.longest = host.longest.max(index(prefix.len()));
            let segments = prefix.split('/').skip(1);
            sums.push(segments.fold(path_seed(index(at)), |sum, segment| {
                hash(sum, segment.as_bytes())
            }));
            table.routes.push(Route {
                host: index(at),
                prefix: InlineKey::new(prefix.as_bytes()),
                target,
            });
        }
        table.exact = HashIndex::sized(hosts.len());
        table.wild = HashIndex::sized(hosts.len());
        for (at, key) in hosts.iter().enumerate() {
            match key {
                HostKey::Any => table.any = Some(index(at)),
                HostKey::Exact(text) => table.exact.insert(hash(SEED, text), index(at)),
                HostKey::Wild(text) => {
                    table.wild_labels = table.wild_labels.max(labels(text));
                    table.wild.insert(hash(SEED, text), index(at));
                }
            }
        }
        table.paths = HashIndex::sized(table.routes.len());
        for (at, &sum) in sums.iter().enumerate() {
            table.paths.insert(sum, index(at));
        }
        table
    }

    /// Finds the target of a request. `host` is as the client wrote it, including the port; `path`
    /// is without the query.
    pub fn lookup(&self, host: &str, path: &str) -> Option<&Arc<RouteTarget>> {
        let is_disabled = |name| self.disabled.contains(name);
        self.best_match(host, path)
            .filter(|target| !target.source.as_ref().is_some_and(is_disabled))
    }

    fn best_match(&self, host: &str, path: &str) -> Option<&Arc<RouteTarget>> {
        if !path.starts_with('/') {
            return None;
        }
        let mut buffer = [0; HOST_MAX];
        if let Some(host) = pattern::normalize_host(host, &mut buffer) {
            if let Some(target) = self
                .host(&self.exact, host)
                .and_then(|at| self.longest_prefix(at, path))
            {
                return Some(target);
            }
            if self.wild_labels > 0
                && let Some(target) = self.by_wildcard(host, path)
            {
                return Some(target);
            }
        }
        self.any.and_then(|at| self.longest_prefix(at, path))
    }

    /// Returns the other protected routes under which an application [could
    /// resolve](pattern::may_cover) the path. Their access policies also apply, or `//x/admin` and
    /// `/%61dmin` would bypass that of `/admin`.
    pub fn protected_aliases(&self, host: &str, path: &str) -> Vec<Arc<RouteTarget>> {
        if self.protected.is_empty() {
            return Vec::new();
        }
        let folded = pattern::fold(path);
        let alias = |(prefix, protected): (&String, &ProtectedPrefix)| {
            // A prefix that matches literally is the request's own route, or lost to a longer one.
            if !pattern::may_cover(&protected.folded, &folded) || pattern::covers(prefix, path) {
                return None;
            }
            let target = self.best_match(host, prefix)?;
            let is_on_this_host = protected.sources.contains(target.source.as_ref()?);
            is_on_this_host.then(|| Arc::clone(target))
        };
        self.protected.iter().filter_map(alias).collect()
    }

    /// Whether a route that names exactly this host matches the path.
    pub fn has_exact_route(&self, host: &str, path: &str) -> bool {
        pattern::normalize_host(host, &mut [0; HOST_MAX])
            .and_then(|host| self.host(&self.exact, host))
            .is_some_and(|at| self.longest_prefix(at, path).is_some())
    }

    /// The sources shadowed by another one with the same host and path, sorted by name.
    pub fn shadowed(&self) -> &[RouteConflict] {
        &self.shadowed
    }

    /// The number of routes.
    pub fn len(&self) -> usize {
        self.routes.len() + self.hosts.iter().filter(|host| host.root.is_some()).count()
    }

    /// Whether there are no routes.
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    /// Looks up the target among wildcard hosts, longest domain first.
    fn by_wildcard(&self, host: &[u8], path: &str) -> Option<&Arc<RouteTarget>> {
        let mut left = labels(host);
        for (dot, _) in host
            .iter()
            .enumerate()
            .filter(|&(at, &byte)| byte == b'.' && at > 0)
        {
            left -= 1;
            if left > self.wild_labels {
                continue;
            }
            if let Some(target) = self
                .host(&self.wild, &host[dot + 1..])
                .and_then(|at| self.longest_prefix(at, path))
            {
                return Some(target);
            }
        }
        None
    }

    fn host(&self, index: &HashIndex, host: &[u8]) -> Option<u32> {
        index.find(hash(SEED, host), |at| self.hosts[at as usize].key.is(host))
    }

    /// Finds the longest prefix that covers the path, in one pass with one lookup per segment.
    fn longest_prefix(&self, at: u32, path: &str) -> Option<&Arc<RouteTarget>> {
        let host = &self.hosts[at as usize];
        let mut best = host.root.as_ref();
        let path = path.as_bytes();
        let (mut sum, mut start) = (path_seed(at), 1);
        for _ in 0..host.depth {
            let rest = &path[start..path.len().min(host.longest as usize + 1)];
            let end = start
                + rest
                    .iter()
                    .position(|&byte| byte == b'/')
                    .unwrap_or(rest.len());
            if end > host.longest as usize {
                break;
            }
            sum = hash(sum, &path[start..end]);
            let found = self.paths.find(sum, |route| {
                let route = &self.routes[route as usize];
                route.host == at && route.prefix.is(&path[..end])
            });
            if let Some(route) = found {
                best = Some(&self.routes[route as usize].target);
            }
            if end == path.len() {
                break;
            }
            start = end + 1;
        }
        best
    }
}

/// The other enabled source that claims the same host and path as `candidate`; if there are
/// several, the one whose name sorts first. To be called when a source is written or enabled; a
/// disabled candidate never conflicts.
pub fn conflict<'s>(
    candidate: &Source,
    others: impl IntoIterator<Item = &'s Source>,
) -> Option<&'s SourceName> {
    let (http, host) = route_of(candidate).filter(|_| candidate.enabled)?;
    let prefix = pattern::normalize_prefix(&http.path);
    others
        .into_iter()
        .filter(|other| other.enabled && other.name != candidate.name)
        .filter(|other| {
            route_of(other).is_some_and(|(http, other)| {
                other == host && pattern::normalize_prefix(&http.path) == prefix
            })
        })
        .map(|other| &other.name)
        .min()
}

/// The route of a source; `None` if the source is of another kind, or if no request can match its
/// host.
fn route_of(source: &Source) -> Option<(&Http, HostKey)> {
    let Trigger::Http(http) = &source.trigger else {
        return None;
    };
    let mut buffer = [0; HOST_MAX];
    let key = match http.host.as_deref() {
        None => HostKey::Any,
        Some(host) => match pattern::wildcard(host) {
            Some(domain) => HostKey::Wild(pattern::normalize_host(domain, &mut buffer)?.to_vec()),
            None => HostKey::Exact(pattern::normalize_host(host, &mut buffer)?.to_vec()),
        },
    };
    Some((http, key))
}

fn labels(host: &[u8]) -> usize {
    1 + host.iter().filter(|&&byte| byte == b'.').count()
}

/// Narrows a position to 32 bits, which halves the index size. More than four billion routes would
/// not fit in memory.
fn index(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX)
}

/// Arbitrary odd constants: the fractional digits of pi and the golden ratio.
const SEED: u64 = 0x243f_6a88_85a3_08d3;
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hashes `bytes` into `seed`, eight at a time. Not vulnerable to hash flooding, since only
/// administrators choose the keys.
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let mut sum = seed ^ bytes.len() as u64;
    for word in words {
        sum = fold(sum ^ u64::from_le_bytes(*word));
    }
    let rest = rest
        .iter()
        .fold(0, |word, &byte| word << 8 | u64::from(byte));
    fold(sum ^ rest)
}

/// Combines both halves of the 128-bit product, so that every input bit affects every output bit.
fn fold(word: u64) -> u64 {
    let wide = u128::from(word ^ SEED) * u128::from(FACTOR);
    (wide >> 64) as u64 ^ wide as u64
}

fn path_seed(host: u32) -> u64 {
    fold(u64::from(host))
}

/// An open-addressing hash index that maps a hash to a position in an external vector. Fixed in
/// size and at most half full.
#[derive(Debug, Default)]
struct HashIndex {
    /// The upper half of the hash, and the position + 1 (0 means free).
    cells: Vec<(u32, u32)>,
}

impl HashIndex {
    fn sized(entries: usize) -> Self {
        Self {
            cells: if entries == 0 {
                Vec::new()
            } else {
                vec![(0, 0); (entries * 2).next_power_of_two()]
            },
        }
    }

    fn insert(&mut self, sum: u64, at: u32) {
        let mask = self.cells.len() - 1;
        let (tag, mut cell) = parts(sum, mask);
        while self.cells[cell].1 != 0 {
            cell = (cell + 1) & mask;
        }
        self.cells[cell] = (tag, at + 1);
    }

    fn find(&self, sum: u64, same: impl Fn(u32) -> bool) -> Option<u32> {
        if self.cells.is_empty() {
            return None;
        }
        let mask = self.cells.len() - 1;
        let (tag, mut cell) = parts(sum, mask);
        loop {
            match self.cells[cell] {
                (_, 0) => return None,
                (found, at) if found == tag && same(at - 1) => return Some(at - 1),
                _ => cell = (cell + 1) & mask,
            }
        }
    }
}

/// Splits a hash into its tag and the first cell to probe.
fn parts(sum: u64, mask: usize) -> (u32, usize) {
    ((sum >> 32) as u32, sum as usize & mask)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn source(name: &str, host: Option<&str>, path: &str) -> Source {
        Source {
            name: name.parse().expect("a name"),
            component: "api".parse().expect("a name"),
            enabled: true,
            trigger: Trigger::Http(Http {
                guards: AccessPolicy::default(),
                options: RouteOptions::default(),
                port: None,
                host: host.map(str::to_owned),
                path: path.to_owned(),
                strip_prefix: true,
            }),
        }
    }

    fn found<'t>(table: &'t Table, host: &str, path: &str) -> Option<&'t str> {
        table
            .lookup(host, path)
            .and_then(|target| Some(target.source.as_ref()?.as_str()))
    }

    fn table(sources: &[Source]) -> Table {
        Table::build(sources.iter().map(|source| (source, None)))
    }

    #[test]
    fn the_most_specific_host_with_a_matching_path_wins() {
        let table = table(&[
            source("any", None, "/"),
            source("wide", Some("*.example.com"), "/"),
            source("narrow", Some("*.eu.example.com"), "/only"),
            source("exact", Some("www.eu.example.com"), "/api"),
            source("deep", Some("www.eu.example.com"), "/api/v1"),
        ]);
        for (host, path, expected) in [
            ("WWW.eu.example.com:8080", "/api", "exact"),
            ("www.eu.example.com", "/api/v1/x", "deep"),
            ("www.eu.example.com", "/api/v10", "exact"),
            ("www.eu.example.com", "/only", "narrow"),
            ("www.eu.example.com", "/other", "wide"),
            ("a.b.c.example.com", "/", "wide"),
            ("example.com", "/", "any"),
            ("", "/", "any"),
            (".example.com", "/", "any"),
        ] {
            assert_eq!(found(&table, host, path), Some(expected), "{host} {path}");
        }
        assert_eq!(found(&table, "example.com", "*"), None);
    }

    #[test]
    fn an_ipv6_literal_is_a_host_with_and_without_port() {
        let table = table(&[source("six", Some("[2001:db8::1]"), "/")]);
        assert_eq!(found(&table, "[2001:DB8::1]:8080", "/"), Some("six"));
        assert_eq!(found(&table, "[2001:db8::1]", "/"), Some("six"));
        assert_eq!(found(&table, "[2001:db8::2]", "/"), None);
    }

    #[test]
    fn first_name_wins_route_conflict_and_losers_are_reported() {
        let sources = [
            source("c", None, "/x"),
            source("a", None, "/x"),
            source("b", None, "/x"),
        ];
        let table = table(&sources);
        assert_eq!(found(&table, "", "/x"), Some("a"));
        let pair = |loser: &str| RouteConflict {
            winner: "a".parse().expect("a name"),
            loser: loser.parse().expect("a name"),
        };
        assert_eq!(table.shadowed(), [pair("b"), pair("c")]);
        assert_eq!(
            conflict(&sources[0], &sources).map(SourceName::as_str),
            Some("a")
        );
        let other = source("d", Some("h"), "/x");
        assert_eq!(conflict(&other, &sources), None);
    }

    #[test]
    fn disabled_source_neither_matches_nor_conflicts() {
        let mut off = source("off", None, "/");
        off.enabled = false;
        assert!(table(std::slice::from_ref(&off)).is_empty());
        assert_eq!(conflict(&source("on", None, "/"), [&off]), None);
    }

    #[test]
    fn each_of_a_hundred_thousand_routes_is_found() {
        let sources: Vec<Source> = (0..100_000)
            .map(|n| match n % 2 {
                0 => source(&format!("s{n}"), Some(&format!("app-{n}.example.com")), "/"),
                _ => source(&format!("s{n}"), None, &format!("/team-{}/app-{n}", n % 97)),
            })
            .collect();
        let table = table(&sources);
        assert_eq!(table.len(), sources.len());
        for n in (0..100_000).step_by(7) {
            let (host, path) = match n % 2 {
                0 => (format!("app-{n}.example.com:80"), "/some/page".to_owned()),
                _ => (
                    "other.example.com".to_owned(),
                    format!("/team-{}/app-{n}/page", n % 97),
                ),
            };
            assert_eq!(found(&table, &host, &path), Some(format!("s{n}").as_str()));
        }
    }

    /// Reference implementation: sort by specificity and take the first match.
    fn reference<'s>(sources: &'s [Source], host: &str, path: &str) -> Option<&'s str> {
        let mut matching: Vec<(u8, usize, usize, std::cmp::Reverse<&str>)> = Vec::new();
        for source in sources {
            let Trigger::Http(http) = &source.trigger else {
                continue;
            };
            let prefix = pattern::normalize_prefix(&http.path);
            if !pattern::covers(prefix, path) {
                continue;
            }
            let name = std::cmp::Reverse(source.name.as_str());
            match &http.host {
                None => matching.push((0, 0, prefix.len(), name)),
                Some(text) if text == host => matching.push((2, 0, prefix.len(), name)),
                Some(text) => {
                    let before = text
                        .strip_prefix("*.")
                        .and_then(|domain| Some((domain, host.strip_suffix(domain)?)));
                    if let Some((domain, before)) = before
                        && before.len() > 1
                        && before.ends_with('.')
                    {
                        matching.push((1, domain.len(), prefix.len(), name));
                    }
                }
            }
        }
        matching.into_iter().max().map(|(_, _, _, name)| name.0)
    }

    proptest! {
        #[test]
        fn lookup_matches_reference_implementation(
            routes in proptest::collection::vec(
                (proptest::option::of("(\\*\\.)?[ab](\\.[ab]){0,3}"), "(/[xy]{1,2}){0,3}"), 0..20),
            asks in proptest::collection::vec(("[ab](\\.[ab]){0,4}", "/|(/[xy]{0,2}){1,4}"), 1..20),
        ) {
            let sources: Vec<Source> = routes
                .iter()
                .enumerate()
                .map(|(n, (host, path))| {
                    source(&format!("s{n:02}"), host.as_deref(), if path.is_empty() { "/" } else { path })
                })
                .collect();
            let table = table(&sources);
            for (host, path) in &asks {
                prop_assert_eq!(found(&table, host, path), reference(&sources, host, path), "{} {}", host, path);
            }
        }
    }
}
