//! Protects the API and `maelctl ui` against CSRF and DNS rebinding.
//!
//! A web page can make the user's browser send requests to loopback, and can read the responses if
//! its host name is rebound to loopback. Both are detectable from headers that scripts cannot set.

use http::Method;
use http::header::{HOST, HeaderMap, ORIGIN};

use crate::api::{ApiError, ErrorCode};

/// Rejects cross-site browser requests.
///
/// # Errors
/// Names the offending header.
pub fn check(headers: &HeaderMap) -> Result<(), ApiError> {
    let Some(host) = headers.get(HOST) else {
        return Err(ApiError::invalid("the request has no Host header")
            .hint("set the header `Host: localhost`"));
    };
    let host = host.to_str().unwrap_or_default();
    if !is_local(host) {
        let hint = "use an IP address or localhost in the URL; other hostnames are rejected to prevent DNS \
            rebinding attacks from web pages";
        return Err(ApiError::new(
            ErrorCode::Unauthorized,
            format!("Host header {host:?} is not allowed"),
        )
        .hint(hint));
    }

    if let Some(origin) = headers.get(ORIGIN) {
        let origin = origin.to_str().unwrap_or_default();
        if origin
            .split_once("://")
            .is_none_or(|(_, authority)| authority != host)
        {
            return Err(cross_site(&format!("origin {origin:?}")));
        }
    }

    let site = headers
        .get("sec-fetch-site")
        .map(|value| value.to_str().unwrap_or_default());
    match site {
        None | Some("none" | "same-origin") => Ok(()),
        Some(site) => Err(cross_site(&format!("Sec-Fetch-Site {site:?}"))),
    }
}

/// Like `check`, for an API reachable under any host name. It serves no pages, so every `Origin` is
/// rejected. GET navigations are allowed.
///
/// # Errors
/// Names the offending header.
pub fn check_public(method: &Method, headers: &HeaderMap) -> Result<(), ApiError> {
    let text = |name: &str| Some(headers.get(name)?.to_str().unwrap_or_default());
    let is_link = method == Method::GET && text("sec-fetch-mode") == Some("navigate");
    match (text("origin"), text("sec-fetch-site")) {
        (Some(origin), _) => Err(cross_site(&format!("origin {origin:?}"))),
        (None, Some(site)) if site != "none" && !is_link => {
            Err(cross_site(&format!("Sec-Fetch-Site {site:?}")))
        }
        (None, _) => Ok(()),
    }
}

fn cross_site(what: &str) -> ApiError {
    let message = format!("cross-site requests from web pages are not allowed ({what})");
    ApiError::new(ErrorCode::Unauthorized, message)
        .hint("use a non-browser client, such as maelctl or curl")
}

/// Whether `host` is `localhost` or an IP literal, and thus immune to DNS rebinding.
fn is_local(host: &str) -> bool {
    let Ok(authority) = host.parse::<http::uri::Authority>() else {
        return false;
    };

    let name = authority.host();
    let address = name
        .strip_prefix('[')
        .and_then(|name| name.strip_suffix(']'))
        .unwrap_or(name);
    name.eq_ignore_ascii_case("localhost") || address.parse::<std::net::IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_api_allows_clients_and_navigation_but_rejects_scripts() {
        let site = ("sec-fetch-site", "cross-site");
        let mode = ("sec-fetch-mode", "navigate");
        for (method, sent, is_allowed) in [
            (Method::POST, &[("host", "lambda.internal")][..], true),
            (Method::GET, &[site, mode], true),
            (Method::POST, &[site, mode], false),
            (Method::GET, &[site], false),
            (
                Method::POST,
                &[("host", "evil.example"), ("origin", "http://evil.example")],
                false,
            ),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in sent {
                headers.insert(*name, value.parse().expect("a value"));
            }
            assert_eq!(
                check_public(&method, &headers).is_ok(),
                is_allowed,
                "{method} {sent:?}"
            );
        }
    }

    fn verdict(headers: &[(&str, &str)]) -> Option<ErrorCode> {
        let header = |(name, value): &(&str, &str)| {
            let name = name.parse();
            let value = value.parse();
            (name.expect("a name"), value.expect("a value"))
        };
        let headers: HeaderMap = headers.iter().map(header).collect();
        check(&headers).err()?.code.known()
    }

    #[test]
    fn local_clients_are_allowed() {
        for host in [
            "localhost",
            "localhost:8374",
            "127.0.0.1:8374",
            "[::1]:8374",
            "10.0.0.7:1",
        ] {
            assert_eq!(verdict(&[("host", host)]), None, "{host}");
        }
        assert_eq!(
            verdict(&[("host", "localhost:1"), ("sec-fetch-site", "none")]),
            None
        );
        assert_eq!(
            verdict(&[("host", "localhost:1"), ("origin", "http://localhost:1")]),
            None
        );
    }

    #[test]
    fn rebindable_host_name_is_rejected() {
        for host in [
            "evil.example",
            "localhost.evil.example:8374",
            "127.0.0.1.evil.example",
            "a b",
            "",
        ] {
            assert_eq!(
                verdict(&[("host", host)]),
                Some(ErrorCode::Unauthorized),
                "{host}"
            );
        }
        assert_eq!(verdict(&[]), Some(ErrorCode::Invalid));
    }

    #[test]
    fn cross_site_request_is_rejected() {
        for (name, value) in [
            ("origin", "https://evil.example"),
            ("origin", "null"),
            ("origin", "http://localhost:2"),
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
        ] {
            assert_eq!(
                verdict(&[("host", "localhost:1"), (name, value)]),
                Some(ErrorCode::Unauthorized),
                "{name}: {value}"
            );
        }
    }
}
