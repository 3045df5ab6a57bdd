//! The `http` source: external requests, matched by host and path.

use std::num::NonZeroU16;

use crate::model::address;
use crate::model::fields::fields;
use crate::model::reader::{Errors, Object};
use crate::model::source::{AccessPolicy, TriggerSection};

/// Requests to a host and path prefix. At least one of the two is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Http {
    /// Host in lower case and without port: an exact one, or `*.` and a domain; `None` for any
    /// host.
    pub host: Option<String>,
    /// The path prefix, matched on whole segments. Starts with `/` and has no trailing `/` unless
    /// it is the root.
    pub path: String,
    /// Whether the prefix is removed before the component sees the path.
    pub strip_prefix: bool,
    /// The port of the component that gets the requests; `None` for its main port.
    pub port: Option<NonZeroU16>,
    pub guards: AccessPolicy,
}

fields! { Http {
    host: "host" parsed(address::parse_host),
    // Defaults to all paths of the host. Required if no host is given.
    path: "path" parsed(address::parse_prefix)
        = (if host.is_some() { "/" } else { "" }).to_owned(),
    strip_prefix: "strip_prefix" flag() = false,
    port: "port" whole(1..=65_535),
    ..guards: AccessPolicy,
}}

impl TriggerSection for Http {
    const NAME: &'static str = "http";

    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        let host = object.get("host");
        if !host.is_given() && !object.get("path").is_given() {
            let allowed = "a host, a path or both; path / matches every request";
            host.reject(e, "is missing, and so is path", allowed);
        }
    }
}
