//! Request origin and forwarding headers (`X-Forwarded-*`, `Forwarded`).
//!
//! Client-supplied forwarding headers are stripped. Those from a trusted proxy are kept and its
//! address is appended, as in nginx, Caddy and Envoy.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::OnceLock;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;
use maelstrom_base::id::ComponentName;
use maelstrom_model::ValueError;

use super::headers::{FORWARDED_FOR, FORWARDED_PROTO};

/// Identifies the calling component. Stripped from all client requests.
pub(crate) const CALLER: HeaderName = HeaderName::from_static("maelstrom-caller");

const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");

/// Headers besides `Forwarded` and `X-Forwarded-*` in which proxies name the client. Frameworks and
/// log formats read them.
const CLIENT_ADDRESS_HEADERS: [&str; 13] = [
    "cf-connecting-ip",
    "client-ip",
    "fastly-client-ip",
    "fly-client-ip",
    "true-client-ip",
    "x-appengine-user-ip",
    "x-azure-clientip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-envoy-external-address",
    "x-original-forwarded-for",
    "x-original-host",
    "x-real-ip",
];

/// Non-standard headers with which proxies signal TLS, and the value that signals it. gunicorn
/// responds with 400 if one of them conflicts with `X-Forwarded-Proto: http`.
const HTTPS_HEADERS: [(&str, &str); 6] = [
    ("x-forwarded-ssl", "on"),
    ("x-forwarded-scheme", "https"),
    ("x-forwarded-protocol", "https"),
    ("x-forwarded-protocol", "ssl"),
    ("front-end-https", "on"),
    ("x-url-scheme", "https"),
];

const LOOPBACK: [&str; 2] = ["127.0.0.0/8", "::1/128"];

/// Private networks: RFC 1918, RFC 6598 (also Tailscale), link-local, and their IPv6 counterparts.
const PRIVATE_NETWORKS: [&str; 7] = [
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/10",
    "169.254.0.0/16",
    "fc00::/7",
    "fe80::/10",
];

/// Proxies whose forwarding headers are trusted. Defaults to loopback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedProxies(Vec<IpNet>);

impl Default for TrustedProxies {
    fn default() -> Self {
        Self(networks(&LOOPBACK).collect())
    }
}

fn networks(texts: &[&str]) -> impl Iterator<Item = IpNet> {
    texts.iter().filter_map(|text| text.parse().ok())
}

impl FromStr for TrustedProxies {
    type Err = ValueError;

    /// Parses a comma-separated list of networks, addresses, `private` and `loopback`, or the
    /// single word `none`. An empty string selects the default (loopback). As in Caddy, `private`
    /// includes loopback.
    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text.trim() == "none" {
            return Ok(Self(Vec::new()));
        }

        let mut trusted = Vec::new();
        for part in text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
        {
            match part {
                "loopback" => trusted.extend(networks(&LOOPBACK)),
                "private" => trusted.extend(networks(&LOOPBACK).chain(networks(&PRIVATE_NETWORKS))),
                _ => {
                    let network = part
                        .parse()
                        .or_else(|_| part.parse::<IpAddr>().map(IpNet::from));
                    let reject = |_| {
                        let allowed = "a list of CIDR ranges or addresses (such as \
                                       10.0.0.0/8,2001:db8::7), or the keyword `private`, `loopback` or `none`";
                        ValueError::new(
                            format!("{part:?} is not a valid IP address or CIDR range"),
                            allowed,
                        )
                    };
                    trusted.push(network.map_err(reject)?);
                }
            }
        }

        Ok(if trusted.is_empty() {
            Self::default()
        } else {
            Self(trusted)
        })
    }
}

impl TrustedProxies {
    /// Returns the rightmost untrusted `X-Forwarded-For` address; earlier ones can be spoofed. An
    /// unparsable entry yields `0.0.0.0`, so that the client cannot impersonate `proxy`.
    pub(crate) fn client_behind(&self, proxy: IpAddr, headers: &HeaderMap) -> IpAddr {
        let mut client = proxy;
        let values = headers.get_all(FORWARDED_FOR).iter().rev();
        for text in values.flat_map(|value| value.to_str().unwrap_or_default().rsplit(',')) {
            // Some proxies add the port.
            let with_port = |_| text.trim().parse().map(|end: SocketAddr| end.ip());
            client = text
                .trim()
                .parse()
                .or_else(with_port)
                .unwrap_or_else(|_| [0; 4].into());
            if !self.contains(client) {
                break;
            }
        }
        client
    }

    /// Whether `address` is trusted. IPv4 addresses mapped into IPv6 count as IPv4.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }
}

/// Client connection scheme: `Https` if this node terminated TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Scheme {
    Http,
    Https,
}

/// Addresses and scheme of a client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionInfo {
    pub client: SocketAddr,
    pub local: SocketAddr,
    pub scheme: Scheme,
}

impl ConnectionInfo {
    fn local_host(&self) -> HeaderValue {
        HeaderValue::try_from(self.local.to_string())
            .unwrap_or(HeaderValue::from_static("localhost"))
    }
}

/// Origin of a request; created once per connection.
#[derive(Debug, Clone)]
pub(crate) struct Origin(OriginKind);

#[derive(Debug, Clone)]
enum OriginKind {
    Connection(ClientOrigin),
    /// A service mesh call, with the caller's name and the dialed address.
    Mesh {
        caller: HeaderValue,
        host: HeaderValue,
    },
    /// An event generated by this node, with its event headers.
    Internal(HeaderMap),
}

/// A connection from a client or from a proxy in front of the node.
#[derive(Debug, Clone)]
struct ClientOrigin {
    address: HeaderValue,
    /// Our address, for clients that send no `Host`.
    host: HeaderValue,
    /// Precomputed prefix of the `Forwarded` header: `for=ADDRESS;proto=SCHEME;host=`.
    forwarded: String,
    /// Cached headers for the first requested host, which rarely changes within a connection.
    first_host: OnceLock<HostHeaders>,
    scheme: Scheme,
    is_trusted: bool,
}

/// The forwarding headers that depend on the host.
#[derive(Debug, Clone)]
struct HostHeaders {
    host: HeaderValue,
    port: HeaderValue,
    forwarded: Option<HeaderValue>,
}

impl Origin {
    /// A client's connection. If `is_trusted`, the client is a proxy and its forwarding headers are
    /// kept.
    pub(crate) fn connection(info: ConnectionInfo, is_trusted: bool) -> Self {
        let client = info.client.ip().to_canonical();
        let node = match client {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("\"[{address}]\""),
        };
        Self(OriginKind::Connection(ClientOrigin {
            // An IP address is always a valid header value.
            address: HeaderValue::try_from(client.to_string())
                .unwrap_or(HeaderValue::from_static("unknown")),
            host: info.local_host(),
            forwarded: format!("for={node};proto={};host=", info.scheme),
            first_host: OnceLock::new(),
            scheme: info.scheme,
            is_trusted,
        }))
    }

    /// A service mesh connection. Forwarding headers pass through unchanged, as on a Docker
    /// network, because applications that trust one proxy treat the last `X-Forwarded-For` entry as
    /// the client.
    pub(crate) fn call(info: ConnectionInfo, caller: &ComponentName) -> Self {
        Self(OriginKind::Mesh {
            // A component name is always a valid header value.
            caller: HeaderValue::from_str(caller.as_str())
                .unwrap_or(HeaderValue::from_static("unknown")),
            host: info.local_host(),
        })
    }

    pub(super) fn is_call(&self) -> bool {
        matches!(&self.0, OriginKind::Mesh { .. })
    }

    /// Creates the origin of an internal event: a scheduled run, queue message or invocation. No
    /// forwarding headers are added. `event_headers` are the `maelstrom-*` headers that describe
    /// the event; they replace any in the request.
    pub(crate) fn internal(event_headers: HeaderMap) -> Self {
        Self(OriginKind::Internal(event_headers))
    }

    /// Fallback host for HTTP/1.0 requests. Upstream requests use HTTP/1.1, which requires one.
    pub(super) fn host(&self) -> Option<&HeaderValue> {
        match &self.0 {
            OriginKind::Connection(ClientOrigin { host, .. }) | OriginKind::Mesh { host, .. } => {
                Some(host)
            }
            OriginKind::Internal(_) => None,
        }
    }

    /// Whether to keep the sender's forwarding headers. Events may define their own, since some
    /// applications redirect requests not marked as HTTPS.
    pub(super) fn is_trusted(&self) -> bool {
        match &self.0 {
            OriginKind::Connection(connection) => connection.is_trusted,
            OriginKind::Mesh { .. } | OriginKind::Internal(_) => true,
        }
    }

    /// Whether the request came through a public listener, directly or from a proxy.
    pub(super) fn is_external(&self) -> bool {
        matches!(&self.0, OriginKind::Connection(_))
    }

    /// Whether the request comes from a source of events, not from an HTTP client.
    pub(super) fn is_internal(&self) -> bool {
        matches!(&self.0, OriginKind::Internal(_))
    }

    /// Adds the headers that describe the origin. `headers` must contain no forwarding headers
    /// except those of a trusted proxy.
    pub(super) fn mark(&self, headers: &mut HeaderMap, host: Option<&HeaderValue>) {
        match &self.0 {
            OriginKind::Mesh { caller, .. } => {
                headers.insert(CALLER, caller.clone());
            }
            OriginKind::Internal(event_headers) => headers.extend(
                event_headers
                    .iter()
                    .map(|(name, value)| (name.clone(), value.clone())),
            ),
            OriginKind::Connection(connection)
                if connection.is_trusted
                    && headers
                        .keys()
                        .any(|name| header_kind(name.as_str()) == HeaderKind::Forwarding) =>
            {
                connection.extend_for_proxy(headers, host);
            }
            OriginKind::Connection(connection) => connection.add_for_client(headers, host),
        }
    }
}

impl ClientOrigin {
    /// Sets the forwarding headers for a client that connected directly.
    fn add_for_client(&self, headers: &mut HeaderMap, host: Option<&HeaderValue>) {
        headers.insert(FORWARDED_FOR, self.address.clone());
        headers.insert(
            FORWARDED_PROTO,
            HeaderValue::from_static(self.scheme.into()),
        );

        let host = host.unwrap_or(&self.host);
        let first = self.first_host.get_or_init(|| self.for_host(host));
        let values = if first.host == host {
            first.clone()
        } else {
            self.for_host(host)
        };

        headers.insert(FORWARDED_PORT, values.port);
        if let Some(forwarded) = values.forwarded {
            headers.insert(header::FORWARDED, forwarded);
        }
        headers.insert(FORWARDED_HOST, values.host);
    }

    fn for_host(&self, host: &HeaderValue) -> HostHeaders {
        // Derive the port from the `Host` header or the scheme, because the local port differs
        // behind `docker run -p 80:8008` or a load balancer.
        let default = match self.scheme {
            Scheme::Http => 80,
            Scheme::Https => 443,
        };
        HostHeaders {
            // Copy to avoid retaining the connection's read buffer.
            host: HeaderValue::from_bytes(host.as_bytes()).unwrap_or_else(|_| host.clone()),
            port: port_of(host).unwrap_or(default).into(),
            forwarded: forwarded(&self.forwarded, host),
        }
    }

    /// Extends the forwarding headers of a trusted proxy. A header that the proxy did not send is
    /// only added if its value follows from the connection.
    fn extend_for_proxy(&self, headers: &mut HeaderMap, host: Option<&HeaderValue>) {
        append(headers, FORWARDED_FOR, self.address.as_bytes());
        if headers.contains_key(header::FORWARDED) {
            let node = self.forwarded.split(';').next().unwrap_or_default();
            append(headers, header::FORWARDED, node.as_bytes());
        }

        if !headers.contains_key(FORWARDED_PROTO) {
            let is_https = HTTPS_HEADERS.iter().any(|(name, value)| {
                headers
                    .get(*name)
                    .is_some_and(|found| found.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
            }) || headers.get(header::FORWARDED).is_some_and(|value| {
                value.to_str().is_ok_and(|text| {
                    text.to_ascii_lowercase()
                        .replace('"', "")
                        .contains("proto=https")
                })
            });
            let scheme = if is_https { Scheme::Https } else { self.scheme };
            headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme.into()));
        }

        if let (Some(host), false) = (host, headers.contains_key(FORWARDED_HOST)) {
            headers.insert(FORWARDED_HOST, host.clone());
        }
    }
}

/// Joins all values of a header into one and appends another.
fn append(headers: &mut HeaderMap, name: HeaderName, last: &[u8]) {
    let mut all = Vec::new();
    for value in headers.get_all(&name) {
        all.extend_from_slice(value.as_bytes());
        all.extend_from_slice(b", ");
    }
    all.extend_from_slice(last);
    if let Ok(all) = HeaderValue::from_bytes(&all) {
        headers.insert(name, all);
    }
}

/// The port of a `Host` header, if it has one.
fn port_of(host: &HeaderValue) -> Option<u16> {
    let host = host.to_str().ok()?;
    let (name, port) = host.rsplit_once(':')?;
    // There is no port if the last colon is inside a bracketed IPv6 address.
    if name.starts_with('[') && !name.ends_with(']') {
        None
    } else {
        port.parse().ok()
    }
}

/// Classification of a header by its effect on the request's perceived origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeaderKind {
    /// Unrelated to the origin.
    Ordinary,
    /// A header in which a proxy describes its client.
    Forwarding,
    /// A header that some servers misread as a forwarding or proxy header. No legitimate request
    /// needs it.
    Lookalike,
    /// A header that some servers let override the path or client address, bypassing the access
    /// policy.
    Override,
}

/// Classifies a header by whether it could spoof the request's origin.
///
/// CGI and WSGI handlers cannot tell `X_Forwarded_For` and `X.Forwarded.For` from
/// `X-Forwarded-For`. They also read `Proxy` as the variable `HTTP_PROXY`, and then send their own
/// requests through that proxy (httpoxy).
pub(super) fn header_kind(name: &str) -> HeaderKind {
    if name == "proxy" {
        return HeaderKind::Lookalike;
    }
    if is_override(name) {
        return HeaderKind::Override;
    }

    // Fast path: every forwarding header and lookalike begins with one of these letters.
    if !matches!(name.as_bytes().first(), Some(b'c' | b'f' | b't' | b'x')) {
        return HeaderKind::Ordinary;
    }

    // BusyBox and lighttpd map all punctuation to `_`.
    let is_punctuation = |char: char| char != '-' && !char.is_ascii_alphanumeric();
    if name.contains(is_punctuation) {
        let normalized = name.replace(is_punctuation, "-");
        if describes_origin(&normalized) || is_override(&normalized) {
            return HeaderKind::Lookalike;
        }
    } else if describes_origin(name) {
        return HeaderKind::Forwarding;
    }
    HeaderKind::Ordinary
}

/// Whether the header overrides a CGI variable in gunicorn (benoitc/gunicorn#2650) or rewrites the
/// URL (CVE-2018-14773). Other names with `_`, such as `api_key`, are passed through, as with
/// Docker.
fn is_override(name: &str) -> bool {
    matches!(
        name,
        "script_name"
            | "script_filename"
            | "path_info"
            | "request_uri"
            | "remote_addr"
            | "remote_user"
            | "x-original-uri"
            | "x-original-url"
            | "x-rewrite-url"
            | "x-script-name"
    )
}

fn describes_origin(name: &str) -> bool {
    name == "forwarded"
        || name.starts_with("x-forwarded")
        || CLIENT_ADDRESS_HEADERS.contains(&name)
        || HTTPS_HEADERS.iter().any(|(known, _)| *known == name)
}

/// Builds a `Forwarded` header value, quoting the host unless it is a plain token (e.g. if it has a
/// port). Returns `None` if the host contains quotes or backslashes.
fn forwarded(prefix: &str, host: &HeaderValue) -> Option<HeaderValue> {
    let host = host.to_str().ok()?;
    if host.contains(['"', '\\']) {
        return None;
    }

    let mut text = String::with_capacity(prefix.len() + host.len() + 2);
    text.push_str(prefix);
    if host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
    {
        text.push_str(host);
    } else {
        write!(text, "\"{host}\"").ok()?;
    }
    HeaderValue::try_from(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_list_replaces_loopback_default() {
        let trusts = |list: &str, address: &str| {
            let trusted: TrustedProxies = list.parse().expect("a list");
            trusted.contains(address.parse().expect("an address"))
        };
        for (list, address, expected) in [
            ("", "127.0.0.1", true),
            ("", "::1", true),
            ("", "::ffff:127.0.0.1", true),
            ("", "10.0.0.1", false),
            ("none", "127.0.0.1", false),
            ("private", "10.1.2.3", true),
            ("private", "172.32.0.1", false),
            ("private", "fd00::1", true),
            ("203.0.113.0/24, 2001:db8::7", "203.0.113.200", true),
            ("203.0.113.0/24, 2001:db8::7", "::ffff:203.0.113.200", true),
            ("203.0.113.0/24, 2001:db8::7", "2001:db8::7", true),
            ("203.0.113.0/24, 2001:db8::7", "2001:db8::8", false),
            ("private", "127.0.0.1", true),
            ("203.0.113.0/24", "127.0.0.1", false),
            ("203.0.113.0/24", "::1", false),
            ("203.0.113.0/24,loopback", "127.0.0.7", true),
        ] {
            assert_eq!(trusts(list, address), expected, "{list:?} {address}");
        }
        let refused = "10.0.0.0/8,all".parse::<TrustedProxies>();
        assert!(refused.is_err_and(|error| error.problem.contains("\"all\"")));
    }

    #[test]
    fn a_client_behind_a_trusted_proxy_cannot_forge_its_address() {
        for (way, client) in [
            ("6.6.6.6, 192.0.2.7, 127.0.0.2", "192.0.2.7"),
            ("6.6.6.6, 192.0.2.7:4711", "192.0.2.7"),
            ("6.6.6.6, unknown", "0.0.0.0"),
        ] {
            let headers: HeaderMap = [(FORWARDED_FOR, HeaderValue::from_static(way))]
                .into_iter()
                .collect();
            let found = TrustedProxies::default().client_behind([127, 0, 0, 1].into(), &headers);
            assert_eq!(found.to_string(), client, "{way}");
        }
    }

    fn marked(
        is_trusted: bool,
        host: &'static str,
        sent: &[(&'static str, &'static str)],
    ) -> HeaderMap {
        let origin = Origin::connection(
            ConnectionInfo {
                client: ([192, 0, 2, 7], 50_000).into(),
                local: ([127, 0, 0, 1], 8008).into(),
                scheme: Scheme::Http,
            },
            is_trusted,
        );
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(*name, HeaderValue::from_static(value));
        }
        origin.mark(&mut headers, Some(&HeaderValue::from_static(host)));
        headers
    }

    #[test]
    fn forwarded_port_comes_from_host_header() {
        for (host, port) in [
            ("shop.example", "80"),
            ("shop.example:9000", "9000"),
            ("[::1]", "80"),
            ("[::1]:81", "81"),
        ] {
            assert_eq!(marked(false, host, &[])["x-forwarded-port"], port, "{host}");
        }
    }

    #[test]
    fn forwarding_headers_of_a_trusted_proxy_are_kept_and_its_address_added() {
        let headers = marked(
            true,
            "shop.example",
            &[
                ("x-forwarded-for", "198.51.100.1"),
                ("x-forwarded-proto", "https"),
                ("x-forwarded-port", "8443"),
            ],
        );
        assert_eq!(headers["x-forwarded-for"], "198.51.100.1, 192.0.2.7");
        assert_eq!(headers["x-forwarded-proto"], "https");
        assert_eq!(headers["x-forwarded-port"], "8443");
        assert_eq!(headers["x-forwarded-host"], "shop.example");
        // No `Forwarded` header is added: it would report `http`, and Rack gives it precedence.
        assert!(!headers.contains_key("forwarded"));
        let headers = marked(true, "a", &[("forwarded", "for=198.51.100.1;proto=https")]);
        assert_eq!(
            headers["forwarded"],
            "for=198.51.100.1;proto=https, for=192.0.2.7"
        );
        assert_eq!(headers["x-forwarded-proto"], "https");
        assert_eq!(
            marked(true, "a", &[("x-forwarded-ssl", "on")])["x-forwarded-proto"],
            "https"
        );
    }

    #[test]
    fn trusted_peer_without_forwarding_headers_is_the_client() {
        assert_eq!(marked(true, "a", &[]), marked(false, "a", &[]));
    }

    #[test]
    fn detects_forwarding_header_lookalikes() {
        for (name, expected) in [
            ("x-forwarded-for", HeaderKind::Forwarding),
            ("x-real-ip", HeaderKind::Forwarding),
            ("true-client-ip", HeaderKind::Forwarding),
            ("fly-client-ip", HeaderKind::Forwarding),
            ("x-envoy-external-address", HeaderKind::Forwarding),
            ("forwarded", HeaderKind::Forwarding),
            ("x_forwarded_for", HeaderKind::Lookalike),
            ("x.forwarded.for", HeaderKind::Lookalike),
            ("x_real.ip", HeaderKind::Lookalike),
            ("proxy", HeaderKind::Lookalike),
            ("x-custom", HeaderKind::Ordinary),
            ("x_custom", HeaderKind::Ordinary),
            ("cookie", HeaderKind::Ordinary),
        ] {
            assert_eq!(header_kind(name), expected, "{name}");
        }
    }
}
