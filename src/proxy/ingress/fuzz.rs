//! Fuzz harnesses for the bytes that HTTP clients send.

use std::io::{self, Cursor};
use std::sync::LazyLock;

use futures_util::FutureExt as _;
use http::{HeaderValue, Request, Uri, request};
use maelstrom_model::{Component, Source};
use maelstrom_router::{Table, pattern};
use percent_encoding::percent_decode_str;
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use url::Url;

use super::stream;
use crate::affinity::StickySession;
use crate::headers::{self, ForwardingInfo};
use crate::{ConnectionInfo, Origin, Scheme, TrustedProxies};

/// What proxies, servers and frameworks do to a path. An application may apply any subset.
const PATH_STEPS: [fn(&str) -> String; 8] = [
    decode,
    // `new URL(path, base)` in Node.js.
    |path| {
        let url = Url::parse("http://a").and_then(|base| base.join(path));
        url.map(|url| url.path().to_owned()).unwrap_or_default()
    },
    decode,
    |path| path.split(['\0', '?', '#']).take(1).collect(),
    |path| path.replace('\\', "/"),
    // Servlet containers remove path parameters.
    |path| {
        path.split('/')
            .filter_map(|name| name.split(';').next())
            .collect::<Vec<_>>()
            .join("/")
    },
    clean,
    str::to_lowercase,
];

/// A public route for every path, and protected prefixes and templates below it.
static ROUTES: LazyLock<Table> = LazyLock::new(|| {
    let protected = ["/k", "/a/b", "/.c", "/a/{id}/k", "/b/{rest+}"]
        .map(|path| json!({"path": path, "allow": ["10.0.0.0/8"]}));
    let routes = protected.into_iter().chain([json!({"path": "/"})]);
    let sources: Vec<_> = routes
        .enumerate()
        .map(|(index, http)| {
            let name = format!("s{index}").parse().expect("a name");
            Source::parse(&name, &json!({"component": "web", "http": http})).expect("a source")
        })
        .collect();
    Table::build(sources.iter().map(|source| (source, None)))
});

/// A path that resolves to a protected route is rejected or gets that route's access policy. The
/// bits of the first byte select from [`PATH_STEPS`].
pub fn path(data: &[u8]) {
    let [steps, target @ ..] = data else { return };
    let Ok(uri) = Uri::try_from(target) else {
        return;
    };
    let path = uri.path();
    if !path.starts_with('/') || pattern::has_traversal(path) {
        return;
    }

    let steps = (0..8).filter(|bit| steps & (1 << bit) != 0);
    let resolved = steps.fold(path.to_owned(), |path, bit| PATH_STEPS[bit](&path));
    let reached = ROUTES.lookup("GET", "a", &resolved);
    let Some(protected) = reached.filter(|route| route.guards.is_some()) else {
        return;
    };

    let route = ROUTES.lookup("GET", "a", path).expect("a route");
    let others = ROUTES.other_policies(route, Some("GET"), "a", path);
    let mut applied = others.iter().chain([route]);
    assert!(
        applied.any(|route| route.source == protected.source),
        "{path} resolves to {resolved}"
    );
}

/// Protocol detection consumes a PROXY header and nothing else, wherever TCP splits the bytes.
pub fn preamble(data: &[u8]) {
    let detect = |at: usize| {
        let (first, second) = data.split_at(at.min(data.len()));
        let reads = Cursor::new(first.to_vec()).chain(Cursor::new(second.to_vec()));
        let mut client = tokio::io::join(reads, tokio::io::sink());
        let mut rest = Vec::new();
        let detected = async move {
            let addresses = stream::proxied(&mut client, &mut rest).await?;
            let is_http2 = stream::is_http2(&mut client, &mut rest).await?;
            client.read_to_end(&mut rest).await?;
            assert_eq!(is_http2, rest.starts_with(stream::PREFACE));
            assert!(data.ends_with(&rest));
            io::Result::Ok((addresses, rest))
        };
        detected.now_or_never()?.ok()
    };

    let at = data.last().copied().unwrap_or_default();
    assert_eq!(detect(data.len()), detect(at.into()), "split at {at}");
}

/// The request smuggling check agrees with hyper's parser, and clients cannot forge their origin.
pub fn head(data: &[u8]) {
    let mut fields = [httparse::EMPTY_HEADER; 32];
    let mut parsed = httparse::Request::new(&mut fields);
    if !parsed.parse(data).is_ok_and(|status| status.is_complete()) {
        return;
    }

    let mut request = Request::get(parsed.path.unwrap_or_default());
    for field in &*parsed.headers {
        request = request.header(field.name, field.value);
    }
    let Ok((parts, ())) = request.body(()).map(Request::into_parts) else {
        return;
    };

    let has = |name: &str| parts.headers.contains_key(name);
    assert_eq!(
        stream::has_two_lengths(data),
        has("content-length") && has("transfer-encoding")
    );
    rewrite(parts.clone(), false);
    rewrite(parts, true);
}

fn rewrite(mut parts: request::Parts, is_trusted: bool) {
    static COMPONENT: LazyLock<Component> = LazyLock::new(|| {
        let definition = json!({"image": "web", "affinity": "cookie"});
        Component::parse(&"web".parse().expect("a name"), &definition).expect("a component")
    });

    let peer = if is_trusted {
        [127, 0, 0, 1]
    } else {
        [192, 0, 2, 7]
    };
    let connection = ConnectionInfo {
        client: (peer, 50_000).into(),
        local: ([127, 0, 0, 1], 80).into(),
        scheme: Scheme::Http,
    };
    let info = ForwardingInfo {
        origin: &Origin::connection(connection, is_trusted),
        component: &COMPONENT.name,
        request_id: HeaderValue::from_static("1"),
        upgrade: headers::upgrade(&parts),
    };

    headers::to_instance(&mut parts, &info);
    headers::trace(&mut parts.headers, headers::ids(1).1);
    headers::set_client_ip(&mut parts.headers, &TrustedProxies::default());
    let instance = StickySession::of(&mut parts, &COMPONENT).instance;
    assert!(instance.is_none_or(|id| id.as_str().starts_with("web-")));
    assert_eq!(StickySession::of(&mut parts, &COMPONENT).instance, None);

    for (name, value) in &parts.headers {
        // CGI servers do not distinguish punctuation in header names.
        let variable = name
            .as_str()
            .replace(|char: char| !char.is_ascii_alphanumeric(), "_");
        let is_genuine = match variable.as_str() {
            "x_forwarded_for" | "maelstrom_client_ip" => is_trusted || value == "192.0.2.7",
            "x_forwarded_proto" => is_trusted || value == "http",
            "forwarded" => is_trusted || value.as_bytes().starts_with(b"for=192.0.2.7;"),
            "x_real_ip" => is_trusted,
            "maelstrom_component" => value == "web",
            "maelstrom_request_id" => value == "1",
            "proxy" | "x_original_url" | "x_rewrite_url" => false,
            other => !other.starts_with("maelstrom_"),
        };
        assert!(is_genuine, "the instance receives {name}: {value:?}");
    }
}

fn decode(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// Removes empty and dot segments, like nginx and Go's `path.Clean`.
fn clean(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}
