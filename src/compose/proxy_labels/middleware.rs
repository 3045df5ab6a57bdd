//! Maps Traefik's middlewares to the fields of a route.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};

use super::traefik::Translator;
use super::{Labels, Route, Unsupported, unsupported};
use crate::base::hash::hash64;
use crate::compose::service::Service;
use crate::compose::yaml::Node;
use crate::model::units::parse_duration;

/// Warns about a setting that is known not to authorize requests.
pub(super) fn ignore(service: &Service<'_>, at: &Node, what: &str) {
    service.diagnostics.warn(at, format!("Traefik's `{what}` option is ignored: the built-in ingress has no equivalent; implement this feature in the application"));
}

impl Translator<'_, '_> {
    /// Applies the named middlewares, each given with the label that references it.
    pub(super) fn apply_middlewares(
        &self,
        service: &Service<'_>,
        mut pending: Vec<(String, Node)>,
        route: &mut Route,
    ) -> Result<(), Unsupported> {
        let mut seen = BTreeSet::new();
        while let Some((name, at)) = pending.pop() {
            if !seen.insert(name.clone()) {
                continue;
            }
            let definition = self.middleware(&name);
            if definition.0.is_empty() {
                let hint = if name.ends_with("@file") {
                    "; pass the YAML file that defines the middleware with `--traefik-config`"
                } else {
                    ""
                };
                return unsupported(
                    &at,
                    format!(
                        "middleware {name} is not defined in this project, and skipping it could bypass authentication{hint}"
                    ),
                );
            }
            for kind in definition.names() {
                let options = definition.section(kind);
                let at = options.0.values().next().unwrap_or(&at);
                match kind {
                    "chain" => {
                        pending.extend(options.list("middlewares").into_iter().map(|next| {
                            match name.split_once('@') {
                                Some((_, provider)) if !next.contains('@') => {
                                    (format!("{next}@{provider}"), at.clone())
                                }
                                _ => (next.to_owned(), at.clone()),
                            }
                        }))
                    }
                    "redirectscheme" | "retry" => {}
                    "compress" => route.http["compress"] = true.into(),
                    "headers" => headers(service, &options, &mut route.http)?,
                    "ratelimit" => rate_limit(&options, &mut route.http),
                    "stripprefix" => {
                        let path = route.path.trim_end_matches('/');
                        let mut prefixes = options
                            .list("prefixes")
                            .into_iter()
                            .map(|one| one.trim_end_matches('/'));
                        match prefixes.find(|one| one.starts_with(path) || path.starts_with(one)) {
                            Some(prefix) if prefix == path => {
                                route.http["strip_prefix"] = true.into()
                            }
                            Some(_) => {
                                return unsupported(
                                    at,
                                    "`stripprefix.prefixes` must match the `PathPrefix` of the router rule",
                                );
                            }
                            None => {}
                        }
                    }
                    "buffering" | "circuitbreaker" | "contenttype" | "errors" | "inflightreq"
                    | "redirectregex" => ignore(service, at, kind),
                    _ => {
                        let (field, value) =
                            self.access_policy(&name, kind, &options, at, route)?;
                        if route.http.get(field).is_some_and(|other| *other != value) {
                            return unsupported(
                                at,
                                format!("a route can have only one {kind} middleware"),
                            );
                        }
                        route.http[field] = value;
                    }
                }
            }
        }
        Ok(())
    }

    fn access_policy(
        &self,
        name: &str,
        kind: &str,
        options: &Labels,
        at: &Node,
        route: &mut Route,
    ) -> Result<(&'static str, Json), Unsupported> {
        let allow_only = |known: &[&str]| match options
            .0
            .iter()
            .find(|(key, _)| !known.contains(&key.as_str()))
        {
            Some((key, at)) => unsupported(
                at,
                format!("middleware option `{kind}.{key}` is not supported"),
            ),
            None => Ok(()),
        };
        match kind {
            "ipallowlist" | "ipwhitelist" if !options.list("sourcerange").is_empty() => {
                allow_only(&["sourcerange"])?;
                Ok(("allow", json!(options.list("sourcerange"))))
            }
            "basicauth" => {
                allow_only(&["users", "realm", "removeheader"])?;
                let users = options.list("users");
                if users.is_empty() || !users.iter().all(|user| user.contains(":$2")) {
                    return unsupported(
                        at,
                        "`basicauth.users` requires bcrypt hashes from `htpasswd -nB USER`, with each `$` escaped as `$$`",
                    );
                }
                let name = format!("BASIC_AUTH_{:08X}", hash64(name.as_bytes()) >> 32);
                route.users = Some(users.join("\n"));
                Ok(("basic_auth", name.into()))
            }
            "forwardauth" => {
                allow_only(&[
                    "address",
                    "trustforwardheader",
                    "authresponseheaders",
                    "maxresponsebodysize",
                ])?;
                let Some(endpoint) = options.text("address").and_then(|url| self.endpoint(url))
                else {
                    return unsupported(
                        at,
                        "`forwardauth.address` must be the http:// URL of a service in this project",
                    );
                };
                route.http["forward_auth_headers"] = json!(options.list("authresponseheaders"));
                Ok(("forward_auth", endpoint.into()))
            }
            _ => unsupported(
                at,
                format!(
                    "cannot convert unsupported {kind} middleware; skipping it could bypass access restrictions"
                ),
            ),
        }
    }

    /// Converts a service's URL to `COMPONENT:PORT/PATH`.
    fn endpoint(&self, url: &str) -> Option<String> {
        let url = url::Url::parse(url)
            .ok()
            .filter(|url| url.scheme() == "http")?;
        let host = url.host_str()?;
        let is_named = |one: &&Service<'_>| {
            one.name == host
                || ["container_name", "hostname"]
                    .iter()
                    .any(|key| one.node.get_text(key) == Some(host))
        };
        let component = &self.services.iter().find(is_named)?.component;
        Some(format!(
            "{component}:{}{}",
            url.port_or_known_default()?,
            &url[url::Position::BeforePath..]
        ))
    }
}

fn rate_limit(options: &Labels, http: &mut Json) {
    let number = |key| options.text(key)?.parse::<f64>().ok();
    let period = number("period")
        .or_else(|| Some(parse_duration(options.text("period")?).ok()?.as_secs_f64()));
    let period = period.unwrap_or(1.0);
    let (unit, seconds) = [("s", 1.0), ("m", 60.0)]
        .into_iter()
        .find(|(_, seconds)| period <= *seconds)
        .unwrap_or(("h", 3600.0));
    if let Some(average) = number("average").filter(|average| *average > 0.0) {
        http["rate"] = format!("{}/{unit}", (average * seconds / period).ceil()).into();
    }
}

/// The options that set a response header, with the value if the option is a flag. Later ones win.
const HEADER_OPTIONS: [(&str, &str, Option<&str>); 10] = [
    ("framedeny", "x-frame-options", Some("DENY")),
    ("customframeoptionsvalue", "x-frame-options", None),
    (
        "contenttypenosniff",
        "x-content-type-options",
        Some("nosniff"),
    ),
    (
        "browserxssfilter",
        "x-xss-protection",
        Some("1; mode=block"),
    ),
    ("custombrowserxssvalue", "x-xss-protection", None),
    ("contentsecuritypolicy", "content-security-policy", None),
    (
        "contentsecuritypolicyreportonly",
        "content-security-policy-report-only",
        None,
    ),
    ("referrerpolicy", "referrer-policy", None),
    ("permissionspolicy", "permissions-policy", None),
    ("featurepolicy", "feature-policy", None),
];

fn response_headers(options: &Labels) -> Vec<String> {
    let is_on = |key: &str| options.0.contains_key(key) && !options.is_off(key);
    let custom = options.section("customresponseheaders");
    let mut all = BTreeMap::from_iter(custom.0.keys().map(|name| {
        (
            name.as_str(),
            custom.text(name).unwrap_or_default().to_owned(),
        )
    }));
    for (key, name, fixed) in HEADER_OPTIONS {
        if let Some(text) = options.text(key)
            && (fixed.is_none() || is_on(key))
        {
            all.insert(name, fixed.unwrap_or(text).to_owned());
        }
    }
    // The `hsts` field has only a max-age, and applies only to HTTPS.
    let flags = [
        ("stsincludesubdomains", "; includeSubDomains"),
        ("stspreload", "; preload"),
        ("forcestsheader", ""),
    ];
    let flags = Vec::from_iter(
        flags
            .into_iter()
            .filter_map(|(key, text)| is_on(key).then_some(text)),
    );
    if let Some(age) = options
        .text("stsseconds")
        .filter(|age| *age != "0" && !flags.is_empty())
    {
        all.insert(
            "strict-transport-security",
            format!("max-age={age}{}", flags.concat()),
        );
    }
    all.iter()
        .map(|(name, value)| format!("{name}: {}", value.replace('\n', " ")))
        .collect()
}

fn headers(service: &Service<'_>, options: &Labels, http: &mut Json) -> Result<(), Unsupported> {
    // Middlewares are visited from the last to the first, which is the order that a response takes.
    for line in response_headers(options) {
        if let Some(all) = http["response_headers"].as_array_mut() {
            all.push(line.into());
        } else {
            http["response_headers"] = json!([line]);
        }
    }
    for (key, at) in &options.0 {
        match key.as_str() {
            "stsseconds" => {
                http["hsts"] = format!(
                    "{}s",
                    options
                        .text(key)
                        .and_then(|text| text.parse::<u32>().ok())
                        .unwrap_or(0)
                        .min(730 * 86_400)
                )
                .into()
            }
            "accesscontrolalloworiginlist" => http["cors"] = json!(options.list(key)),
            "accesscontrolallowcredentials"
                if options
                    .list("accesscontrolalloworiginlist")
                    .first()
                    .is_some_and(|origin| *origin != "*") =>
            {
                http["cors_credentials"] = at.is_true().into()
            }
            "sslredirect"
            | "stsincludesubdomains"
            | "stspreload"
            | "forcestsheader"
            | "addvaryheader"
            | "customrequestheaders.x-forwarded-proto"
            | "sslproxyheaders.x-forwarded-proto" => {}
            _ if key.starts_with("customresponseheaders.")
                || HEADER_OPTIONS.iter().any(|(option, ..)| option == key) => {}
            // The application may trust a header that the proxy overwrites.
            _ if key == "allowedhosts" || key.starts_with("customrequestheaders.") => {
                return unsupported(
                    at,
                    format!(
                        "cannot convert unsupported middleware option `headers.{key}`; skipping it could bypass access restrictions"
                    ),
                );
            }
            _ => ignore(service, at, &format!("headers.{key}")),
        }
    }
    Ok(())
}
