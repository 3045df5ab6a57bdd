//! Immutable routing table mapping requests to sources and components.
//!
//! The most specific host with a matching path wins: exact, then longest wildcard, then catch-all.
//! Within a host, the longest literal prefix wins, and then a template over a prefix route. Prefix
//! lookups do not allocate and touch only a few cache lines regardless of table size.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use maelstrom_activation::endpoints::EndpointSet;
use maelstrom_base::id::{ComponentName, SourceName};
use maelstrom_model::Component;
use maelstrom_model::source::{AccessPolicy, Http, RouteOptions, Segment, Source, Trigger};

use crate::pattern::{self, HOST_MAX};
use crate::policy_index::PolicyIndex;
use crate::template::{Template, Templates, method_rank};

#[derive(Debug)]
pub struct RouteTarget {
    /// The matching source; `None` for service mesh calls.
    pub source: Option<SourceName>,
    /// The source's target component.
    pub component: ComponentName,
    /// The component and its live instances; `None` if the component does not exist.
    pub live: Option<(Arc<Component>, Arc<EndpointSet>)>,
    /// See [`Http::literal_prefix`].
    pub prefix: String,
    /// `None` for a prefix route.
    pub template: Option<Box<Template>>,
    /// The path prefix to remove, without a trailing slash.
    pub strip: Option<String>,
    /// The port of the instances; `None` for their main port.
    pub port: Option<u16>,
    /// See [`Source::written_former_ports`].
    pub former_ports: Option<String>,
    /// The source's access policy, if any.
    pub guards: Option<Box<AccessPolicy>>,
    /// The headers that forward auth sets on any route of the component, and that it therefore trusts.
    pub identity_headers: Option<Arc<BTreeSet<String>>>,
    /// The source's options, if it sets any.
    pub options: Option<Box<RouteOptions>>,
    /// Set if the instances expect TLS. Holds the route's host, if any, for SNI.
    pub upstream_tls: Option<String>,
    /// Whether the route's host is a `localhost` name.
    pub is_local: bool,
    /// Whether the requests are service mesh calls within a project.
    pub is_own_call: bool,
}

impl RouteTarget {
    fn of(source: &Source, http: &Http, live: Option<(Arc<Component>, Arc<EndpointSet>)>) -> Self {
        let prefix = http.literal_prefix();
        Self {
            source: Some(source.name.clone()),
            component: source.component.clone(),
            live,
            prefix: prefix.to_owned(),
            template: http.template_method().map(|method| {
                Box::new(Template {
                    method: method.to_owned(),
                    path: http.path.clone(),
                })
            }),
            strip: (http.strip_prefix && !prefix.is_empty()).then(|| prefix.to_owned()),
            port: http.port.map(u16::from),
            former_ports: source.written_former_ports(),
            guards: (http.guards != AccessPolicy::default()).then(|| Box::new(http.guards.clone())),
            identity_headers: None,
            options: (http.options != RouteOptions::default())
                .then(|| Box::new(http.options.clone())),
            upstream_tls: http
                .options
                .upstream_tls
                .then(|| http.host.clone().unwrap_or_default()),
            is_local: http.host.as_deref().is_some_and(pattern::is_localhost),
            is_own_call: false,
        }
    }

    /// Whether a request reads one of the route's `probes`, and its project sleeps.
    pub fn is_probe(&self, method: &str, path: &str) -> bool {
        let mut probes = self.options.iter().flat_map(|options| &options.probes);
        probes.any(|probe| probe == path)
            && matches!(method, "GET" | "HEAD")
            && self
                .live
                .as_ref()
                .is_some_and(|live| live.0.sleeps_with_project())
    }

    /// Whether the route exists for this client. A `localhost` name looks private, but anyone can
    /// send it in a `Host` header.
    pub fn is_visible_to(&self, client: IpAddr) -> bool {
        !self.is_local || client.to_canonical().is_loopback()
    }

    /// The main port of a component, for requests that do not come through a route.
    pub fn direct(
        component: ComponentName,
        live: Option<(Arc<Component>, Arc<EndpointSet>)>,
    ) -> Self {
        Self {
            source: None,
            component,
            live,
            prefix: String::new(),
            template: None,
            strip: None,
            port: None,
            former_ports: None,
            guards: None,
            identity_headers: None,
            options: None,
            upstream_tls: None,
            is_local: false,
            is_own_call: false,
        }
    }
}

/// The `forward_auth_headers` of each component, except those with credentials that it checks itself.
fn identity_headers<'t>(
    targets: impl Iterator<Item = &'t RouteTarget>,
) -> BTreeMap<ComponentName, Arc<BTreeSet<String>>> {
    let mut all = BTreeMap::<_, Arc<BTreeSet<_>>>::new();
    for target in targets {
        let names = target.guards.iter().flat_map(|it| &it.forward_auth_headers);
        for name in names.filter(|name| !["authorization", "cookie"].contains(&name.as_str())) {
            Arc::make_mut(all.entry(target.component.clone()).or_default()).insert(name.clone());
        }
    }
    all
}

/// Two enabled sources match the same requests. Both were accepted (at the same time, on
/// different nodes); the one whose name sorts first serves until someone resolves the conflict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteConflict {
    /// The source that receives the requests.
    pub winner: SourceName,
    /// The shadowed source.
    pub loser: SourceName,
}

/// The immutable routing table.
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
    /// Whether any route has an access policy.
    has_policies: bool,
    /// Disabled sources that restrict access. They keep their route, so that their requests do not
    /// fall through to a broader one.
    disabled: BTreeSet<SourceName>,
}

/// The indexes that most hosts do not need.
#[derive(Debug, Default)]
struct HostIndexes {
    templates: Templates,
    policies: Option<PolicyIndex>,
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
    indexes: Option<Box<HostIndexes>>,
}

impl Host {
    fn add_to_indexes(&mut self, target: &Arc<RouteTarget>) {
        let path = target
            .template
            .as_ref()
            .map_or(&target.prefix, |template| &template.path);
        if target.guards.is_some() && !path.is_empty() {
            let policies = &mut self.indexes.get_or_insert_default().policies;
            policies
                .get_or_insert_default()
                .insert(path, Arc::clone(target));
        }
        if let Some(template) = &target.template {
            let templates = &mut self.indexes.get_or_insert_default().templates;
            let inserted = templates.insert(template, Arc::clone(target));
            debug_assert!(inserted.is_ok(), "{path} is valid and unique: {inserted:?}");
        }
    }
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
    /// Builds the table from validated sources. The order of the input does not matter.
    pub fn build<'s>(
        sources: impl IntoIterator<Item = (&'s Source, Option<(Arc<Component>, Arc<EndpointSet>)>)>,
    ) -> Self {
        let mut routes: BTreeMap<_, (&'s Source, RouteTarget)> = BTreeMap::new();
        let rank = |source: &'s Source| (!source.enabled, &source.name);
        let mut losers = Vec::new();
        for (source, live) in sources {
            let Some((http, host)) = route_of(source) else {
                continue;
            };
            if !source.enabled && !http.guards.restricts_access() {
                continue;
            }

            let prefix = http.literal_prefix();
            let method = http.template_method();
            let target = RouteTarget::of(source, http, live);
            let key = (
                host,
                prefix,
                method,
                method.map(|_| Segment::split(&http.path).collect::<Vec<_>>()),
            );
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

        let (mut hosts, mut path_hashes): (Vec<HostKey>, Vec<u64>) = Default::default();
        let identity_headers = identity_headers(routes.values().map(|(_, target)| target));
        for ((key, prefix, ..), (source, mut target)) in routes {
            target.identity_headers = identity_headers.get(&target.component).cloned();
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
                    indexes: None,
                });
            }

            if !source.enabled {
                table.disabled.insert(source.name.clone());
            }

            let at = table.hosts.len() - 1;
            let host = &mut table.hosts[at];
            let target = Arc::new(target);
            table.has_policies |= target.guards.is_some();
            host.add_to_indexes(&target);
            if target.template.is_some() {
                continue;
            }
            if prefix.is_empty() {
                host.root = Some(target);
                continue;
            }

            host.depth = host
                .depth
                .max(index(prefix.bytes().filter(|&byte| byte == b'/').count()));
            host.longest = host.longest.max(index(prefix.len()));
            let segments = prefix.split('/').skip(1);
            path_hashes.push(segments.fold(path_seed(index(at)), |sum, segment| {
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
        for (at, &sum) in path_hashes.iter().enumerate() {
            table.paths.insert(sum, index(at));
        }
        table
    }

    /// Finds the target of a request. `host` is as the client wrote it, including the port; `path`
    /// is without the query.
    pub fn lookup(&self, method: &str, host: &str, path: &str) -> Option<&Arc<RouteTarget>> {
        if !path.starts_with('/') {
            return None;
        }
        let is_disabled = |name| self.disabled.contains(name);
        self.find_in_hosts(host, |at| self.best_match(at, method, path))
            .filter(|target| !target.source.as_ref().is_some_and(is_disabled))
    }

    /// Returns the other routes whose access policies apply to a request for `target`:
    ///
    /// - The prefix route that would serve it if there were no templates and, unless that one
    ///   restricts access, the nearest prefix above it that does.
    /// - Prefixes under which an application [could resolve](pattern::may_cover) the path, or
    ///   `//x/admin` and `/%61dmin` would bypass the policy of `/admin`.
    /// - Templates that match the request, or could after such resolution.
    ///
    /// `method` is `None` if the application could take the request for any method.
    pub fn other_policies(
        &self,
        target: &RouteTarget,
        method: Option<&str>,
        host: &str,
        path: &str,
    ) -> Vec<Arc<RouteTarget>> {
        let mut routes = Vec::new();
        if !self.has_policies {
            return routes;
        }

        let prefix_of = |path: &str| self.find_in_hosts(host, |at| self.longest_prefix(at, path));
        let mut enclosing: Option<(u32, &Arc<RouteTarget>)> = None;
        self.find_in_hosts(host, |at| {
            enclosing = enclosing.or_else(|| Some((at, self.longest_prefix(at, path)?)));
            let policies = self.hosts[at as usize]
                .indexes
                .as_ref()?
                .policies
                .as_ref()?;
            let applies = |route: &&Arc<RouteTarget>| {
                let Some(template) = &route.template else {
                    // A prefix that matches literally is the enclosing one, or lost to it.
                    return !pattern::covers(&route.prefix, path)
                        && prefix_of(&route.prefix).is_some_and(|best| Arc::ptr_eq(best, route));
                };
                // Otherwise the forward auth of `/{x}/login` would see another owner's `/bank/login`.
                let is_delegated = enclosing.is_some_and(|(host, prefix)| {
                    prefix.component != route.component
                        && target.component != route.component
                        && (host != at || prefix.prefix.len() > route.prefix.len())
                });
                !is_delegated
                    && method.is_none_or(|method| method_rank(&template.method, method).is_some())
            };
            routes.extend(policies.find(path).into_iter().filter(applies).cloned());
            // Never report a find, so that every matching host is visited.
            None::<()>
        });

        let inherited = enclosing.and_then(|(at, route)| self.inherited_policy(at, route));
        routes.extend(inherited.cloned());
        let enclosing = enclosing.filter(|(_, route)| route.guards.is_some());
        routes.extend(enclosing.map(|(_, route)| Arc::clone(route)));
        routes.retain(|route| route.source != target.source);
        routes
    }

    /// The route whose restrictions a prefix route inherits, like a nested `location` in nginx.
    fn inherited_policy(&self, at: u32, route: &RouteTarget) -> Option<&Arc<RouteTarget>> {
        let restricts = |target: &RouteTarget| {
            target
                .guards
                .as_deref()
                .is_some_and(AccessPolicy::restricts_access)
        };
        if restricts(route) {
            return None;
        }

        let mut prefix = route.prefix.as_str();
        loop {
            let parent = self.longest_prefix(at, &prefix[..=prefix.rfind('/')?])?;
            if restricts(parent) {
                return Some(parent);
            }
            if parent.prefix.len() >= prefix.len() {
                return None;
            }
            prefix = &parent.prefix;
        }
    }

    /// Whether a route that names exactly this host matches a `GET` of the path.
    pub fn has_exact_route(&self, host: &str, path: &str) -> bool {
        pattern::normalize_host(host, &mut [0; HOST_MAX])
            .and_then(|host| self.host(&self.exact, host))
            .is_some_and(|at| self.best_match(at, "GET", path).is_some())
    }

    /// The sources shadowed by another one with the same host and path, sorted by name.
    pub fn shadowed(&self) -> &[RouteConflict] {
        &self.shadowed
    }

    fn best_match(&self, at: u32, method: &str, path: &str) -> Option<&Arc<RouteTarget>> {
        let prefix = self.longest_prefix(at, path);
        let indexes = self.hosts[at as usize].indexes.as_ref();
        indexes
            .and_then(|indexes| indexes.templates.lookup(method, path))
            .filter(|found| prefix.is_none_or(|route| route.prefix.len() <= found.prefix.len()))
            .or(prefix)
    }

    /// Visits the entries that match `host`, most specific first, until `visit` returns a value.
    fn find_in_hosts<T>(&self, host: &str, mut visit: impl FnMut(u32) -> Option<T>) -> Option<T> {
        let mut buffer = [0; HOST_MAX];
        if let Some(host) = pattern::normalize_host(host, &mut buffer) {
            if let Some(found) = self.host(&self.exact, host).and_then(&mut visit) {
                return Some(found);
            }
            if self.wild_labels > 0
                && let Some(found) = self.by_wildcard(host, &mut visit)
            {
                return Some(found);
            }
        }
        self.any.and_then(visit)
    }

    /// Visits the wildcard hosts, longest domain first.
    fn by_wildcard<T>(&self, host: &[u8], mut visit: impl FnMut(u32) -> Option<T>) -> Option<T> {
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
            if let Some(target) = self.host(&self.wild, &host[dot + 1..]).and_then(&mut visit) {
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
        let mut sum = path_seed(at);
        let mut start = 1;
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

/// The other enabled source that matches the same requests as `candidate`; if there are
/// several, the one whose name sorts first. To be called when a source is written or enabled; a
/// disabled candidate never conflicts.
pub fn conflict<'s>(
    candidate: &Source,
    others: impl IntoIterator<Item = &'s Source>,
) -> Option<&'s SourceName> {
    if !candidate.enabled {
        return None;
    }
    let (http, host) = route_of(candidate)?;
    others
        .into_iter()
        .filter(|other| other.enabled && other.name != candidate.name)
        .filter(|other| {
            route_of(other)
                .is_some_and(|(route, other)| other == host && route.has_same_pattern(http))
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

    fn source(name: &str, host: Option<&str>, route: &str) -> Source {
        let (method, path) = route.split_once(' ').unzip();
        Source {
            name: name.parse().expect("a name"),
            component: "api".parse().expect("a name"),
            enabled: true,
            former_ports: Default::default(),
            trigger: Trigger::Http(Http {
                guards: AccessPolicy::default(),
                options: RouteOptions::default(),
                port: None,
                host: host.map(str::to_owned),
                path: path.unwrap_or(route).to_owned(),
                method: method.map(str::to_owned),
                strip_prefix: false,
            }),
        }
    }

    fn found<'t>(table: &'t Table, host: &str, path: &str) -> Option<&'t str> {
        table
            .lookup("GET", host, path)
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
        assert!(table(std::slice::from_ref(&off)).hosts.is_empty());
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
        assert!(table.shadowed().is_empty());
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

    /// Builds sources named `s0`, `s1` and so on. A leading `!` protects a route.
    fn numbered(routes: &[&str]) -> Vec<Source> {
        routes
            .iter()
            .enumerate()
            .map(|(n, route)| {
                let mut source = source(&format!("s{n}"), Some("h"), route.trim_start_matches('!'));
                if let Trigger::Http(http) = &mut source.trigger
                    && route.starts_with('!')
                {
                    http.guards.bearer_auth = Some("T".parse().expect("a name"));
                }
                source
            })
            .collect()
    }

    fn is_protected(table: &Table, request: &str) -> bool {
        let (method, path) = request.split_once(' ').expect("a method");
        let target = table.lookup(method, "h", path).expect(request);
        target.guards.is_some()
            || !table
                .other_policies(target, Some(method), "h", path)
                .is_empty()
    }

    #[test]
    fn the_most_specific_path_wins_and_then_the_closest_method() {
        let cases = [
            ("/", "GET /"),
            ("/{proxy+}", "GET /a/7/x"),
            ("/a/{id}", "PUT /a/7"),
            ("GET /a/{id}", "HEAD /a/7/"),
            ("ANY /a/new", "GET /a/new"),
            ("/{x}/b/{rest+}", "GET /a/b/c/d"),
            ("/c", "GET /c/b/d"),
            ("GET /c", "GET /c"),
            ("HEAD /c", "HEAD /c"),
        ];
        let table = table(&numbered(&cases.map(|(route, _)| route)));
        for (n, (_, request)) in cases.into_iter().enumerate() {
            let (method, path) = request.split_once(' ').expect("a method");
            let target = table.lookup(method, "h", path).expect(request);
            assert_eq!(target.source, format!("s{n}").parse().ok(), "{request}");
        }
    }

    #[test]
    fn templates_that_differ_only_in_names_conflict_in_any_order() {
        let mut sources = numbered(&["/a/{id}", "ANY /a/{key}", "GET /a/{id}", "/a/{id+}"]);
        assert_eq!(conflict(&sources[1], &sources), Some(&sources[0].name));
        let expected = [RouteConflict {
            winner: sources[0].name.clone(),
            loser: sources[1].name.clone(),
        }];
        for _ in 0..sources.len() {
            sources.rotate_left(1);
            assert_eq!(table(&sources).shadowed(), expected);
        }
    }

    #[test]
    fn a_more_specific_route_never_bypasses_an_access_policy() {
        for (routes, protected, open) in [
            (
                "/,!/a,GET /a/{id},/a/b,/a/b/c/d,/a/b/{id},/ab",
                "GET /a/1,GET /a/b,GET /a/b/1,GET /a/b/c/d/e",
                "GET /ab",
            ),
            (
                "!/admin,/{x}/secret,GET /admin/a",
                "GET /admin/secret,GET /%41dmin/secret,GET /admin/a",
                "GET /b/secret",
            ),
            (
                "!/a/{rest+},GET /a/b/c,/a/d,/",
                "GET /a/b/c,GET /a/d",
                "GET /a",
            ),
            (
                "/,!PUT /a/{id}",
                "PUT /a/1//,PUT //x/a/1,PUT /A/1%2F2,PUT /a%2F1,PUT /a/./1,PUT /a/1%3F/b",
                "GET /a/1,PUT /a/,PUT /a/1/b",
            ),
            (
                "/,!GET /a/{id}/key",
                "HEAD /a/1/KEY,GET /a/1%2Fkey,GET /a/1%5Ckey,GET /a/1/key;x",
                "GET /a/b%20c,GET /a/1/keys",
            ),
        ] {
            let table = table(&numbered(&routes.split(',').collect::<Vec<_>>()));
            for (requests, expected) in [(protected, true), (open, false)] {
                for request in requests.split(',') {
                    assert_eq!(
                        is_protected(&table, request),
                        expected,
                        "{routes}: {request}"
                    );
                }
            }
        }
    }

    #[test]
    fn only_its_own_restriction_exempts_a_prefix_from_the_policy_of_the_root() {
        let table = table(&numbered(&["!/", "GET /a/{id}", "/b", "!/own"]));
        assert!(is_protected(&table, "GET /a/1") && is_protected(&table, "GET /b"));
        let own = table.lookup("GET", "h", "/own").expect("a route");
        assert!(table.other_policies(own, None, "h", "/own").is_empty());
    }

    #[test]
    fn a_template_does_not_see_requests_to_a_longer_prefix_of_another_component() {
        let mut sources = numbered(&["!/{x}/login", "/bank"]);
        sources[1].component = "bank".parse().expect("a name");
        assert!(!is_protected(&table(&sources), "GET /bank/login"));
    }

    /// Reference implementation: sort by specificity and take the first match.
    fn reference<'s>(sources: &'s [Source], host: &str, path: &str) -> Option<&'s str> {
        let mut matching: Vec<(u8, usize, usize, std::cmp::Reverse<&str>)> = Vec::new();
        for source in sources {
            let Trigger::Http(http) = &source.trigger else {
                continue;
            };
            let prefix = http.literal_prefix();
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
        fn policy_index_finds_every_prefix_that_may_cover_a_path(
            prefix in "(/\\.?a(a|\\.|;|%2F|%20)?){1,2}",
            paths in proptest::collection::vec("/(a|A|/a|/|\\.|;|%2F|%20){0,5}", 50),
        ) {
            let table = table(&numbered(&["/", &format!("!{prefix}")]));
            for path in paths {
                let may_cover = pattern::may_cover(&pattern::fold(&prefix), &pattern::fold(&path));
                let request = format!("GET {path}");
                prop_assert_eq!(is_protected(&table, &request), may_cover, "{}", path);
            }
        }

        #[test]
        fn the_most_specific_of_any_templates_is_found(
            routes in proptest::collection::vec("GET (/(x|xy|y|\\{p\\})){1,3}(/\\{r\\+\\})?", 1..20),
            paths in proptest::collection::vec("(/[xy]{1,2}){1,5}", 20),
        ) {
            let table = table(&numbered(&routes.iter().map(String::as_str).collect::<Vec<_>>()));
            let http = |route: &str| route_of(&source("s", None, route)).expect("a route").0.clone();
            for path in paths {
                let request = http(&format!("GET {path}"));
                let expected = routes.iter().map(|route| http(route))
                    .filter(|route| route.overlaps(&request))
                    .map(|route| route.path)
                    .max_by(|a, b| Segment::split(a).cmp(Segment::split(b)));
                let found = table.lookup("GET", "h", &path).and_then(|route| route.template.as_ref());
                prop_assert_eq!(found.map(|template| template.path.clone()), expected, "{}", path);
            }
        }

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
