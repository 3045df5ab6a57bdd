//! Parsing and canonicalization of hosts, path prefixes and request targets.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

use crate::validation::ValueError;

/// Port on each mesh address that maps to the callee's main port. Above Linux's ephemeral range,
/// which ends at 60999.
pub const CALL_PORT: u16 = 61_000;

const HOST_FORM: &str =
    "a hostname without a port, such as api.example.com, *.example.com, or an IP address";
const PREFIX_FORM: &str = "a percent-encoded absolute path without a query string, such as /api/v1";
const TARGET_FORM: &str = "a percent-encoded absolute path, such as /tasks/clean?all=1";

/// The longest host name and the longest label in it, in bytes (RFC 1035).
const HOST_MAX: usize = 253;
const LABEL_MAX: usize = 63;
/// Maximum path length in bytes. Common servers reject request lines over 8 KiB; a quarter of that
/// leaves headroom for the rest of the URL.
const PATH_MAX: usize = 2048;

/// Parses the host of a route. The result is in lower case and has no trailing dot. IPv6 is
/// shortened and in brackets as in a `Host` header. `*` is only accepted as the whole first label.
///
/// # Errors
/// The text has a port, a scheme, letters beyond ASCII, or labels that DNS does not allow.
pub fn parse_host(text: &str) -> Result<String, ValueError> {
    let reject = |problem: &str| Err(ValueError::new(problem, HOST_FORM));
    if text.contains('/') {
        return reject("contains a `/`; omit `http://` or `https://`, and set the path separately");
    }

    if let Some(inner) = text.strip_prefix('[') {
        return match inner.strip_suffix(']').map(str::parse::<Ipv6Addr>) {
            Some(Ok(address)) => Ok(format!("[{address}]")),
            None if inner.contains("]:") => {
                reject("must not include a port (routes match any port)")
            }
            Some(Err(_)) | None => reject("is not a valid IPv6 address"),
        };
    }
    if let Ok(address) = text.parse::<Ipv6Addr>() {
        return Ok(format!("[{address}]"));
    }

    if text.contains(':') {
        return reject("must not include a port (routes match any port)");
    }
    if !text.is_ascii() {
        return reject("contains non-ASCII characters; use the Punycode (xn--) form");
    }

    let host = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let domain = host.strip_prefix("*.").unwrap_or(&host);
    if domain.contains('*') {
        return reject(
            "has an invalid wildcard (* must be the entire first label); omit the host to match any host",
        );
    }
    if host.len() > HOST_MAX {
        return reject("is longer than 253 bytes");
    }
    if !domain.split('.').all(is_label) {
        return reject(
            "has an invalid DNS label (1 to 63 characters of [a-z0-9_-], not starting or ending with -)",
        );
    }

    let last = domain.rsplit('.').next().unwrap_or_default();
    let numeric = last.bytes().all(|b| b.is_ascii_digit());
    if numeric && (domain != host || domain.parse::<Ipv4Addr>().is_err()) {
        return reject(
            "is not a valid IPv4 address or hostname (the top-level domain cannot be numeric)",
        );
    }
    Ok(host)
}

/// Returns the host of `HOST[:PORT]`, which may be an IPv6 address in brackets. `None` if the port
/// is invalid.
pub(super) fn without_port(text: &str) -> Option<&str> {
    match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => {
            let is_digits = port.bytes().all(|b| b.is_ascii_digit());
            (is_digits && port.parse::<NonZeroU16>().is_ok()).then_some(host)
        }
        _ => Some(text),
    }
}

fn is_label(label: &str) -> bool {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_';
    (1..=LABEL_MAX).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(inner)
}

/// Parses a path prefix. The result has no trailing `/` unless it is the root. Percent-encoding is
/// kept.
///
/// # Errors
/// The text has no leading `/`, or has a query, empty segments, `.` or `..` (encoded too), or `*`.
pub(crate) fn parse_prefix(text: &str) -> Result<String, ValueError> {
    let reject = |problem: &str| Err(ValueError::new(problem, PREFIX_FORM));
    check_characters(text, PREFIX_FORM)?;
    if text.contains('?') {
        return reject("must not include a query string (routes match only the path)");
    }

    let path = if text.len() > 1 {
        text.strip_suffix('/').unwrap_or(text)
    } else {
        text
    };
    if text == "/" {
        return Ok(text.to_owned());
    }

    for segment in path.split('/').skip(1) {
        let plain = segment.replace("%2e", ".").replace("%2E", ".");
        match plain.as_str() {
            "" => return reject("contains an empty path segment"),
            "." | ".." => {
                return reject("must not contain a `.` or `..` segment");
            }
            "*" | "**" => {
                return reject("must not contain `*` (a path prefix already matches all subpaths)");
            }
            _ => {}
        }
    }
    Ok(path.to_owned())
}

/// Checks the target of a request that Maelstrom itself makes: a path with an optional query.
///
/// # Errors
/// The text has no leading `/`, or has a fragment or characters that must be percent-encoded.
pub(crate) fn target(text: &str) -> Result<String, ValueError> {
    check_characters(text, TARGET_FORM).map(|()| text.to_owned())
}

fn check_characters(text: &str, form: &str) -> Result<(), ValueError> {
    let reject = |problem: String| Err(ValueError::new(problem, form));
    if !text.starts_with('/') {
        return reject("must start with /".to_owned());
    }
    if text.len() > PATH_MAX {
        return reject(format!("is longer than {PATH_MAX} bytes"));
    }

    // RFC 3986: unreserved, sub-delims, `:` and `@`, the separators, and `%`.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(c);
    if let Some(found) = text.chars().find(|c| !is_allowed(*c)) {
        return reject(format!(
            "contains {found:?}, which must be percent-encoded in a path"
        ));
    }

    let hex =
        |digits: Option<&str>| digits.is_some_and(|d| d.bytes().all(|b| b.is_ascii_hexdigit()));
    if text
        .match_indices('%')
        .any(|(at, _)| !hex(text.get(at + 1..at + 3)))
    {
        return reject(
            "has invalid percent-encoding (% must be followed by two hexadecimal digits)"
                .to_owned(),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn hosts_are_canonicalized() {
        for (text, host) in [
            ("API.Example.com", "api.example.com"),
            ("example.com.", "example.com"),
            ("*.Example.com", "*.example.com"),
            ("localhost", "localhost"),
            ("my_host", "my_host"),
            ("10.0.0.1", "10.0.0.1"),
            ("[0:0::1]", "[::1]"),
            ("FE80::1", "[fe80::1]"),
            ("xn--bcher-kva.example", "xn--bcher-kva.example"),
        ] {
            assert_eq!(parse_host(text).expect(text), host);
        }
    }

    #[test]
    fn invalid_host_is_rejected_with_a_reason() {
        for (text, word) in [
            ("example.com:80", "port"),
            ("[::1]:80", "port"),
            ("http://example.com", "http://"),
            ("a.*.com", "first label"),
            ("*a.com", "first label"),
            ("*", "any"),
            ("bücher.example", "xn--"),
            ("a..b", "label"),
            ("-a.com", "label"),
            ("a b", "label"),
            ("", "label"),
            (".", "label"),
            ("1.2.3.400", "IPv4"),
            ("*.1.2.3.4", "IPv4"),
            ("[::g]", "IPv6"),
        ] {
            assert!(
                parse_host(text).expect_err(text).problem.contains(word),
                "{text}"
            );
        }
        assert!(parse_host(&"a.".repeat(130)).is_err());
    }

    #[test]
    fn prefixes_are_canonicalized_and_keep_their_encoding() {
        for (text, path) in [
            ("/", "/"),
            ("/a/", "/a"),
            ("/a/b%2Fc", "/a/b%2Fc"),
            ("/...", "/..."),
            ("/a*", "/a*"),
        ] {
            assert_eq!(parse_prefix(text).expect(text), path);
        }
        for text in [
            "",
            "a",
            "//",
            "/a//b",
            "/a/../b",
            "/%2e%2E/a",
            "/./a",
            "/a?b",
            "/a#b",
            "/a b",
            "/é",
            "/%",
            "/%2",
            "/%zz",
            "/a/*",
            "/\n",
        ] {
            assert_eq!(parse_prefix(text).expect_err(text).allowed, PREFIX_FORM);
        }
    }

    #[test]
    fn a_target_may_have_a_query_and_no_fragment() {
        assert!(target("/tasks/clean?all=1&x=%20").is_ok());
        for text in ["tasks", "/a#b", "/a b", "http://h/a", "/a\r\nX: y"] {
            assert!(target(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn parsers_never_panic_and_are_idempotent(text in "[a-zA-Z0-9.:*\\[\\]/%?_-]{0,30}|\\PC{0,30}") {
            if let Ok(host) = parse_host(&text) {
                prop_assert_eq!(parse_host(&host).ok(), Some(host));
            }
            if let Ok(path) = parse_prefix(&text) {
                prop_assert_eq!(parse_prefix(&path).ok(), Some(path));
            }
        }
    }
}
