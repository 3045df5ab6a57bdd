//! Host and path normalization for route matching.

use percent_encoding::percent_decode_str;

/// The length in bytes of the longest host that is compared. DNS names have at most 253; a longer
/// host never equals a configured one.
pub const HOST_MAX: usize = 256;

/// Normalizes a host: lower case, without port, brackets and trailing dot.
///
/// `None` for an empty host and for one longer than [`HOST_MAX`]. The port of an IPv6 literal
/// follows the bracket, so `[::1]:80` becomes `::1`; a bare `::1` is taken as it is.
pub fn normalize_host<'b>(raw: &str, buffer: &'b mut [u8; HOST_MAX]) -> Option<&'b [u8]> {
    let raw = raw.as_bytes();
    let without_port = match raw.first()? {
        b'[' => &raw[1..raw.iter().position(|&byte| byte == b']')?],
        _ => match raw.iter().position(|&byte| byte == b':') {
            Some(colon) if !raw[colon + 1..].contains(&b':') => &raw[..colon],
            _ => raw,
        },
    };
    let host = without_port.strip_suffix(b".").unwrap_or(without_port);
    if host.is_empty() || host.len() > HOST_MAX {
        return None;
    }

    let out = &mut buffer[..host.len()];
    for (to, from) in out.iter_mut().zip(host) {
        *to = from.to_ascii_lowercase();
    }
    Some(out)
}

/// Whether a host is `localhost` or a name below it (RFC 6761).
pub fn is_localhost(host: &str) -> bool {
    normalize_host(host, &mut [0; HOST_MAX])
        .is_some_and(|host| host == b"localhost" || host.ends_with(b".localhost"))
}

/// The domain of a wildcard host: `example.com` for `*.example.com`.
pub(crate) fn wildcard(host: &str) -> Option<&str> {
    host.strip_prefix("*.")
}

/// Whether `prefix` (without a trailing slash) covers `path` in whole segments: `/foo` covers
/// `/foo` and `/foo/bar`, not `/foobar`. Percent-encoding is compared literally.
pub fn covers(prefix: &str, path: &str) -> bool {
    path.starts_with('/')
        && path
            .strip_prefix(prefix)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Removes `prefix` from a path. The result is never empty: `/foo` without `/foo` is `/`.
///
/// `prefix` must cover `path`; otherwise the path is returned unchanged.
pub fn strip<'p>(prefix: &str, path: &'p str) -> &'p str {
    match path.strip_prefix(prefix) {
        Some("") => "/",
        Some(rest) if rest.starts_with('/') => rest,
        _ => path,
    }
}

/// Percent-decodes and case-folds a path, for [`may_cover`].
pub(crate) fn fold(path: &str) -> String {
    // Uppercasing first maps `ı` and `ſ` to ASCII, as case-insensitive comparisons do.
    let upper = percent_decode_str(path).decode_utf8_lossy().to_uppercase();
    let lower = upper.chars().filter_map(|char| char.to_lowercase().next());
    lower.collect()
}

/// Whether an application could resolve `path` to a resource under `prefix`. Both must be
/// [folded](fold), and the path must be free of [traversal](has_traversal).
///
/// Servers disagree on how to parse paths, so this does not enumerate their interpretations. A path
/// is outside the prefix only if it diverges from it at a character that all of them take
/// literally. What follows that character cannot lead back, and is unrestricted.
pub(crate) fn may_cover(prefix: &str, path: &str) -> bool {
    let pairs = prefix.chars().zip(path.chars());
    let equal = pairs.take_while(|(a, b)| a == b);
    let (common, rest) = path.split_at(equal.map(|(char, _)| char.len_utf8()).sum());
    let mut rest = rest.chars();
    match rest.next() {
        None => common == prefix,
        // An empty segment is dropped, or starts an authority as in `//host/admin`. A dot segment
        // is dropped even if its dot matched the prefix, as in `/./.git`.
        Some('/') => common == prefix || common.ends_with('/') || common.ends_with("/."),
        // Dot segments and trailing dots are dropped, unlike the dot in `.well-known`.
        Some('.') => !rest.next().is_some_and(is_literal),
        Some(char) => !is_literal(char),
    }
}

/// The start of a [folded](fold) segment that all servers take literally.
pub(super) fn unambiguous_start(segment: &str) -> &str {
    let end = segment.char_indices().find(|&(at, char)| match char {
        '.' => !segment[at + 1..].starts_with(is_literal),
        _ => !is_literal(char),
    });
    end.map_or(segment, |(at, _)| &segment[..at])
}

/// Whether no server splits a [folded](fold) segment or ends the path in it.
pub(super) fn is_single_segment(segment: &str) -> bool {
    segment
        .chars()
        .all(|char| is_literal(char) || matches!(char, ' ' | '.' | ':' | '+' | '|'))
}

fn is_literal(char: char) -> bool {
    match char {
        '-' | '_' | '~' | '@' | '!' | '$' | '&' | '\'' | '(' | ')' | '*' | ',' | '=' => true,
        // Fullwidth forms become ASCII under Unicode normalization (NFKC).
        '\u{ff00}'..='\u{ffef}' => false,
        _ => char.is_alphanumeric(),
    }
}

/// Whether an application could find a `..` segment in the path, and so leave the route's prefix.
pub fn has_traversal(path: &str) -> bool {
    if !path.contains("..") && !path.contains('%') {
        return false;
    }

    // A proxy, a server and a framework inside the instance may each decode the path.
    let decode = |path: &str| {
        let mut path = percent_decode_str(path).decode_utf8_lossy().into_owned();
        // The WHATWG URL parser removes these, even from the middle of an escape.
        path.retain(|char| !matches!(char, '\t' | '\r' | '\n'));
        path
    };
    let path = decode(&decode(&decode(path)));
    path.split(['/', '\\'])
        .filter_map(|segment| segment.split([';', '?', '#', '\0']).next())
        .any(|name| name.trim_matches(|char| char <= ' ') == "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normal(raw: &str) -> Option<String> {
        normalize_host(raw, &mut [0; HOST_MAX])
            .map(|host| String::from_utf8_lossy(host).into_owned())
    }

    #[test]
    fn a_host_is_compared_without_port_case_and_final_dot() {
        for (raw, expected) in [
            ("Example.COM:8080", Some("example.com")),
            ("example.com.", Some("example.com")),
            ("[::1]:80", Some("::1")),
            ("[2001:DB8::1]", Some("2001:db8::1")),
            ("::1", Some("::1")),
            ("", None),
            ("[::1", None),
            (":80", None),
        ] {
            assert_eq!(normal(raw).as_deref(), expected, "{raw}");
        }
        assert_eq!(normal(&"a".repeat(HOST_MAX + 1)), None);
    }

    #[test]
    fn a_prefix_covers_whole_segments_only() {
        for (prefix, path, expected) in [
            ("", "/", true),
            ("", "/a", true),
            ("", "*", false),
            ("/foo", "/foo", true),
            ("/foo", "/foo/", true),
            ("/foo", "/foo/bar", true),
            ("/foo", "/foobar", false),
            ("/foo", "/", false),
        ] {
            assert_eq!(covers(prefix, path), expected, "{prefix} {path}");
        }
    }

    #[test]
    fn path_traversal_is_rejected() {
        for path in [
            "/pub/../x",
            "/pub/%2e%2E/x",
            "/pub/.%2e%2fx",
            "/pub/..%5Cx",
            "/pub/..;a=1/x",
            "/..",
            "/pub/%252e%252e/x",
            "/pub/.%09./x",
            "/pub/.%252%09e/x",
            "/pub/..%3bx/y",
            "/pub\\..\\x",
        ] {
            assert!(has_traversal(path), "{path}");
        }
        for path in ["/", "/a..b/..c/d..", "/...", "/v1.2/%2e", "/a%2fb"] {
            assert!(!has_traversal(path), "{path}");
        }
    }

    #[test]
    fn only_unambiguous_paths_are_outside_a_prefix() {
        let inside = "/admin /ADMIN/x //x/admin /\\x/admin /./admin /;x/admin /admin;x /admin. \
                      /admin%20 /admin%3fx /%2561dmin /ad%09min /adm%C4%B1n /%EF%BD%81dmin /%c0%afadmin";
        for path in inside.split(' ') {
            assert!(may_cover("/admin", &fold(path)), "{path}");
        }
        let outside = "/ /adm /adm/in /admins /admin.css /.well-known/x /x//admin /@scope%2fname \
                       /login;jsessionid=1 /caf%C3%A9 /%E6%97%A5 /my%20file";
        for path in outside.split(' ') {
            assert!(!may_cover("/admin", &fold(path)), "{path}");
        }
    }

    #[test]
    fn a_dot_segment_does_not_bypass_a_prefix_that_starts_with_a_dot() {
        assert!(may_cover("/.git", "/./.git/config"));
        assert!(may_cover("/app/.env", &fold("/app/%2e/.env")));
        assert!(!may_cover("/.git", "/.well-known/x"));
    }

    #[test]
    fn a_stripped_path_is_never_empty() {
        assert_eq!(strip("/foo", "/foo"), "/");
        assert_eq!(strip("/foo", "/foo/"), "/");
        assert_eq!(strip("/foo", "/foo/%2Fbar"), "/%2Fbar");
        assert_eq!(strip("/foo", "/foobar"), "/foobar");
    }
}
