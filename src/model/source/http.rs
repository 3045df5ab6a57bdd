//! The `http` source: external requests, matched by host, path and method.

use std::num::NonZeroU16;

use super::request::{METHODS, header_name, header_value};
use super::route_path::{self, Segment};
use crate::fields::fields;
use crate::reader::{Errors, Field, Object, choose};
use crate::source::{AccessPolicy, TriggerSection};
use crate::{ValueError, address};

/// Requests to a host and path. At least one of the two is given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Http {
    /// Host in lower case and without port: an exact one, or `*.` and a domain; `None` for any
    /// host.
    pub host: Option<String>,
    /// A path prefix or a [template](Self::template_method), matched on whole segments. Starts with
    /// `/` and has no trailing `/` unless it is the root.
    pub path: String,
    /// An HTTP method in upper case, or [`Self::ANY_METHOD`].
    pub method: Option<String>,
    /// Whether the literal prefix is removed before the component sees the path.
    pub strip_prefix: bool,
    /// The port of the component that gets the requests; `None` for its main port.
    pub port: Option<NonZeroU16>,
    pub guards: AccessPolicy,
    pub options: RouteOptions,
}

fields! { Http {
    host: "host" parsed(address::parse_host),
    // Defaults to all paths of the host. Required if no host is given.
    path: "path" parsed(route_path::parse)
        = (if host.is_some() { "/" } else { "" }).to_owned(),
    method: "method" parsed(parse_method),
    strip_prefix: "strip_prefix" flag() = false,
    port: "port" whole(1..=65_535),
    ..guards: AccessPolicy,
    ..options: RouteOptions,
}}

impl Http {
    pub const ANY_METHOD: &'static str = "ANY";

    /// Returns the method of a template route, or `None` for a prefix route. A route with a method
    /// or a path parameter is a template, and matches only whole paths.
    pub fn template_method(&self) -> Option<&str> {
        self.method
            .as_deref()
            .or_else(|| self.path.contains('{').then_some(Self::ANY_METHOD))
    }

    /// The path to open in a browser. Relative links below a stripped prefix need a trailing slash.
    pub fn browser_path(&self) -> String {
        let is_directory =
            self.strip_prefix && self.path != "/" && self.template_method().is_none();
        let slash = if is_directory { "/" } else { "" };
        format!("{}{slash}", self.path)
    }

    /// The path up to its first parameter, without a trailing slash.
    pub fn literal_prefix(&self) -> &str {
        self.path
            .split('{')
            .next()
            .unwrap_or_default()
            .trim_end_matches('/')
    }

    /// Whether both routes match the same methods and paths.
    pub fn has_same_pattern(&self, other: &Self) -> bool {
        self.template_method() == other.template_method()
            && Segment::split(&self.path).eq(Segment::split(&other.path))
    }

    /// Whether some path matches both routes.
    pub fn overlaps(&self, other: &Self) -> bool {
        let mut ours = Segment::split(&self.path);
        let mut theirs = Segment::split(&other.path);
        loop {
            match (ours.next(), theirs.next()) {
                (None, Some(_)) => return self.template_method().is_none(),
                (Some(_), None) => return other.template_method().is_none(),
                (None, None) | (Some(Segment::Greedy), _) | (_, Some(Segment::Greedy)) => {
                    return true;
                }
                (Some(Segment::Literal(a)), Some(Segment::Literal(b)))
                    if !a.eq_ignore_ascii_case(b) =>
                {
                    return false;
                }
                (Some(_), Some(_)) => {}
            }
        }
    }

    /// The method as a suffix for the route's URL, such as ` (GET)`.
    pub fn method_label(&self) -> String {
        self.method
            .as_ref()
            .map(|method| format!(" ({method})"))
            .unwrap_or_default()
    }
}

fn parse_method(text: &str) -> Result<String, ValueError> {
    let methods = METHODS.into_iter().chain([Http::ANY_METHOD]);
    choose(
        text,
        &methods.map(|method| (method, method)).collect::<Vec<_>>(),
    )
    .map(str::to_owned)
}

/// Optional processing of a route's requests and responses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteOptions {
    /// The host to which all requests are redirected.
    pub redirect: Option<String>,
    /// Headers to set on responses, as `name: value`. An empty value removes the header.
    pub response_headers: Vec<String>,
    pub compress: bool,
    /// The allowed origins, serialized as in the `Origin` header, or `*`.
    pub cors: Vec<String>,
    pub cors_credentials: bool,
    /// Whether the instance's port expects TLS.
    pub upstream_tls: bool,
    /// Whether requests are queued and answered with 202.
    pub is_async: bool,
    pub async_retries: Option<u32>,
    /// The paths that monitors request, which do not count as use of a project that sleeps.
    pub probes: Vec<String>,
}

fields! { RouteOptions {
    redirect: "redirect" parsed(address::parse_host),
    response_headers: "response_headers" with(header_lines) = Vec::new(),
    compress: "compress" flag() = false,
    cors: "cors" with(origins) = Vec::new(),
    cors_credentials: "cors_credentials" flag() = false,
    upstream_tls: "upstream_tls" flag() = false,
    is_async: "async" flag() = false,
    async_retries: "async_retries" whole(0..=100),
    probes: "probes" with(probe_paths) = Vec::new(),
}}

fn probe_paths(field: &Field<'_>, e: &mut Errors) -> Vec<String> {
    const FORM: &str = "a list of paths without a query, such as /health";
    let parse = |text: &str| {
        if text.contains('?') {
            return Err(ValueError::new("has a query", FORM));
        }
        address::target(text)
    };
    field.list(e, FORM, parse)
}

fn header_lines(field: &Field<'_>, e: &mut Errors) -> Vec<String> {
    const FORM: &str = "a list of strings such as \"X-Frame-Options: DENY\"";
    let parse = |text: &str| {
        let (name, value) = text
            .split_once(':')
            .ok_or_else(|| ValueError::new("is not a valid header", FORM))?;
        header_value(value.trim())?;
        header_name(name).map(|name| format!("{name}: {}", value.trim()))
    };
    field.list(e, FORM, parse)
}

fn origins(field: &Field<'_>, e: &mut Errors) -> Vec<String> {
    const FORM: &str = "a list of origins without a path, such as https://app.example.com, or *";
    let parse = |text: &str| {
        if text == "*" {
            return Ok(text.to_owned());
        }
        // `Url::origin` is opaque for the schemes of mobile apps, such as `capacitor://localhost`.
        let origin = url::Url::parse(text).ok().and_then(|url| {
            let port = url
                .port()
                .map(|port| format!(":{port}"))
                .unwrap_or_default();
            let origin = format!("{}://{}{port}", url.scheme(), url.host_str()?);
            (origin == url.as_str().trim_end_matches('/') && !origin.contains('*'))
                .then_some(origin)
        });
        origin.ok_or_else(|| ValueError::new("is not a valid origin", FORM))
    };
    field.list(e, FORM, parse)
}

impl TriggerSection for Http {
    const NAME: &'static str = "http";

    fn check(&self, object: &Object<'_>, e: &mut Errors) {
        let host = object.get("host");
        if !host.is_given() && !object.get("path").is_given() {
            let allowed = "a hostname, a path or both; use `path: /` to match every request";
            host.reject(e, "is required unless `path` is set", allowed);
        }

        let auth = object.get("forward_auth");
        if !auth.is_given() && !self.guards.forward_auth_headers.is_empty() {
            auth.reject(
                e,
                "is required if `forward_auth_headers` is set",
                "COMPONENT[:PORT]/PATH",
            );
        }

        if self.options.async_retries.is_some() && !self.options.is_async {
            object
                .get("async")
                .reject(e, "must be `true` if `async_retries` is set", "true");
        }

        let RouteOptions { redirect, cors, .. } = &self.options;
        if redirect
            .as_ref()
            .is_some_and(|to| to.starts_with('*') || *redirect == self.host)
        {
            object.get("redirect").reject(
                e,
                "must not be a wildcard or the route's own hostname",
                "another hostname, such as example.com",
            );
        }

        if self.options.cors_credentials
            && (cors.is_empty() || cors.iter().any(|origin| origin == "*"))
        {
            let allowed =
                "specific origins in `cors` (`*` would let any site send authenticated requests)";
            object.get("cors_credentials").reject(
                e,
                "requires explicit origins in `cors`",
                allowed,
            );
        }
    }
}
