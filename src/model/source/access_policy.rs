//! Access policy of an HTTP source: IP allowlist, authentication, rate limit and HSTS.
//!
//! Enforced in `proxy/ingress/policy.rs`.

use std::fmt;
use std::net::IpAddr;
use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use ipnet::IpNet;
use maelstrom_base::id::ComponentName;
use serde_json::{Value, json};

use crate::cfg::CfgName;
use crate::component::component_name;
use crate::fields::{ToDocValue, fields};
use crate::reader::{Errors, Field};
use crate::source::header_name;
use crate::{ValueError, address};

/// A source's access policy. The default allows all clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessPolicy {
    /// Allowed client networks. Empty allows all.
    pub allow: Vec<IpNet>,
    /// The setting that holds basic auth credentials, as an htpasswd file.
    pub basic_auth: Option<CfgName>,
    /// The setting that holds bearer tokens, one per line.
    pub bearer_auth: Option<CfgName>,
    pub forward_auth: Option<ForwardAuth>,
    /// The headers to copy from the forward auth response to the request.
    pub forward_auth_headers: Vec<String>,
    pub rate: Option<RateLimit>,
    /// Whether requests are held at the node instead of being forwarded.
    pub hold: bool,
    /// The HSTS `max-age`.
    pub hsts: Option<Duration>,
}

fields! { AccessPolicy {
    allow: "allow" with(networks) = Vec::new(),
    basic_auth: "basic_auth" parsed(setting) => json!(basic_auth.as_ref().map(CfgName::as_str)),
    bearer_auth: "bearer_auth" parsed(setting) => json!(bearer_auth.as_ref().map(CfgName::as_str)),
    forward_auth: "forward_auth" parsed(ForwardAuth::parse)
        => json!(forward_auth.as_ref().map(ToString::to_string)),
    forward_auth_headers: "forward_auth_headers" with(header_names) = Vec::new(),
    rate: "rate" parsed(RateLimit::parse) => json!(rate.map(|rate| rate.to_string())),
    hold: "hold" flag() = false,
    hsts: "hsts" duration(Duration::ZERO..=Duration::from_secs(730 * 24 * 3600)),
}}

impl AccessPolicy {
    /// Whether the policy has an IP allowlist or requires authentication.
    pub fn restricts_access(&self) -> bool {
        !self.allow.is_empty()
            || self.basic_auth.is_some()
            || self.bearer_auth.is_some()
            || self.forward_auth.is_some()
    }
}

impl ToDocValue for IpNet {
    fn written(&self) -> Value {
        self.to_string().into()
    }
}

pub(super) fn networks(field: &Field<'_>, e: &mut Errors) -> Vec<IpNet> {
    const FORM: &str = "IP addresses and CIDR ranges, such as 10.0.0.0/8 or 2001:db8::7";
    let parse = |text: &str| {
        let network = text
            .parse()
            .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network.map_err(|_| ValueError::new("is not a valid IP address or CIDR range", FORM))
    };
    field.list(e, FORM, parse)
}

pub(super) fn setting(text: &str) -> Result<CfgName, ValueError> {
    let allowed =
        "the name of a secret or configuration value, as in `maelctl cfg put NAME --secret`";
    text.parse()
        .map_err(|_| ValueError::new("is not a valid name", allowed))
}

fn header_names(field: &Field<'_>, e: &mut Errors) -> Vec<String> {
    let form = "a list of header names such as Remote-User";
    field.list(e, form, header_name)
}

/// The endpoint that authorizes a route's requests. It is a component instead of a URL, so that a
/// route cannot make the nodes send requests to arbitrary addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardAuth {
    pub component: ComponentName,
    /// `None` for the component's main port.
    pub port: Option<NonZeroU16>,
    /// The path and query.
    pub path: String,
}

impl ForwardAuth {
    fn parse(text: &str) -> Result<Self, ValueError> {
        let allowed = "COMPONENT[:PORT]/PATH without a scheme, such as auth:9091/verify";
        let invalid = || ValueError::new("is not a valid forward auth address", allowed);
        // The path has no default, because `/` is often a login page with status 200.
        let (authority, path) = text.split_at(text.find('/').ok_or_else(invalid)?);
        let (name, port) = match authority.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().map_err(|_| invalid())?)),
            None => (authority, None),
        };
        Ok(Self {
            component: component_name(name).map_err(|_| invalid())?,
            port,
            path: address::target(path)?,
        })
    }
}

impl fmt::Display for ForwardAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(f, "{}:{port}{}", self.component, self.path),
            None => write!(f, "{}{}", self.component, self.path),
        }
    }
}

/// Per-client rate limit. The whole allowance may be used in one burst.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimit {
    pub requests: NonZeroU32,
    pub period: Duration,
}

const PERIODS: [(&str, Duration); 3] = [
    ("s", Duration::from_secs(1)),
    ("m", Duration::from_secs(60)),
    ("h", Duration::from_secs(3600)),
];

impl RateLimit {
    /// Parses a rate such as `10/s`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn parse(text: &str) -> Result<Self, ValueError> {
        let parsed = text.split_once('/').and_then(|(requests, unit)| {
            Some(Self {
                requests: requests.parse().ok()?,
                period: PERIODS.iter().find(|(name, _)| *name == unit)?.1,
            })
        });
        let allowed = "requests per second, minute or hour, such as 10/s, 300/m or 1000/h";
        parsed.ok_or_else(|| ValueError::new("is not a valid rate", allowed))
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = PERIODS.iter().find(|(_, period)| *period == self.period);
        write!(
            f,
            "{}/{}",
            self.requests,
            unit.map_or("s", |(name, _)| name)
        )
    }
}
