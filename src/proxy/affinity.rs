//! Cookie-based session affinity.

use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Response, StatusCode, request};
use maelstrom_base::id::{ComponentName, InstanceId};
use maelstrom_model::Component;
use maelstrom_model::component::{Affinity, Kind};

use super::headers::{has_token, join_cookies};

/// Prefix of the affinity cookie's name, followed by the component name.
const COOKIE_PREFIX: &[u8] = b"maelstrom-instance-";

/// Session affinity state of one request.
#[derive(Debug)]
pub(super) struct StickySession {
    /// The instance named by the request's cookie.
    pub(super) instance: Option<InstanceId>,
    affinity: Affinity,
    /// Whether the request method allows a shared cache to store the response.
    may_be_cached: bool,
    is_https: bool,
}

impl StickySession {
    /// Extracts and removes the affinity cookie. Call after rewriting the other headers for the
    /// instance.
    pub(super) fn of(parts: &mut request::Parts, component: &Component) -> Self {
        let instance = take_cookie(&mut parts.headers, &component.name);
        let is_single = component.max_instances.get() == 1 && component.affinity == Affinity::Auto;
        let affinity = match component.kind {
            Kind::Service if !is_single => component.affinity,
            Kind::Service | Kind::Job | Kind::Function | Kind::Worker => Affinity::None,
        };

        let proto = parts.headers.get("x-forwarded-proto");
        Self {
            instance: if affinity != Affinity::None {
                instance
            } else {
                None
            },
            affinity,
            may_be_cached: matches!(parts.method, Method::GET | Method::HEAD),
            is_https: proto.is_some_and(|proto| proto == "https"),
        }
    }

    /// Sets the affinity cookie for `instance` on the response, if needed.
    pub(super) fn mark<B>(&self, response: &mut Response<B>, instance: &InstanceId) {
        let is_wanted = match self.affinity {
            Affinity::None => false,
            Affinity::Cookie => true,
            Affinity::Auto => !self.may_be_cached || is_private(response),
        };
        if !is_wanted || self.instance.as_ref() == Some(instance) {
            return;
        }

        let Some((component, suffix)) = instance.as_str().rsplit_once('-') else {
            return;
        };
        let name = String::from_utf8_lossy(COOKIE_PREFIX);
        // `SameSite=None` keeps affinity working in cross-site iframes.
        let others = if self.is_https {
            "; Secure; SameSite=None"
        } else {
            ""
        };
        let cookie = format!("{name}{component}={suffix}; Path=/; HttpOnly{others}");
        if let Ok(cookie) = HeaderValue::from_str(&cookie) {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
    }
}

/// Whether shared caches will not store this response to a GET.
fn is_private<B>(response: &Response<B>) -> bool {
    let headers = response.headers();
    response.status() == StatusCode::SWITCHING_PROTOCOLS
        || headers.contains_key(header::SET_COOKIE)
        || has_token(headers, &header::CACHE_CONTROL, "private")
        || has_token(headers, &header::CACHE_CONTROL, "no-store")
}

/// Strips Maelstrom's affinity cookies, including those of other components on the same host.
fn take_cookie(headers: &mut HeaderMap, component: &ComponentName) -> Option<InstanceId> {
    join_cookies(headers);
    let cookies = headers.get(header::COOKIE)?.as_bytes();

    let ours = |cookie: &[u8]| {
        cookie
            .trim_ascii()
            .strip_prefix(COOKIE_PREFIX)
            .map(<[u8]>::to_vec)
    };
    let parts = || cookies.split(|byte| *byte == b';');
    let found: Vec<_> = parts().filter_map(ours).collect();
    if found.is_empty() {
        return None;
    }

    let others: Vec<_> = parts().filter(|part| ours(part).is_none()).collect();
    match HeaderValue::from_bytes(others.join(&b';').trim_ascii()) {
        Ok(rest) if !rest.is_empty() => drop(headers.insert(header::COOKIE, rest)),
        Ok(_) | Err(_) => drop(headers.remove(header::COOKIE)),
    }

    found.iter().find_map(|cookie| {
        let (name, suffix) = std::str::from_utf8(cookie).ok()?.split_once('=')?;
        (name == component.as_str()).then(|| format!("{name}-{suffix}").parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn component(more: &[(&str, &str)]) -> Component {
        let mut doc = json!({"command": ["serve"]});
        for (field, value) in more {
            doc[field] = json!(value);
        }
        Component::parse(&"shop".parse().expect("a name"), &doc).expect("a component")
    }

    fn sticky_session(
        component: &Component,
        method: Method,
        headers: &[(&'static str, &str)],
    ) -> StickySession {
        parts(component, method, headers).0
    }

    /// Returns the affinity state and the cookies that the instance receives.
    fn parts(
        component: &Component,
        method: Method,
        headers: &[(&'static str, &str)],
    ) -> (StickySession, Option<String>) {
        let mut request = http::Request::builder().method(method);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut parts = request.body(()).expect("a request").into_parts().0;
        let session = StickySession::of(&mut parts, component);
        let cookie = parts
            .headers
            .get(header::COOKIE)
            .map(|cookie| cookie.to_str().expect("valid text").to_owned());
        (session, cookie)
    }

    /// Returns the affinity cookie set on a response with this header.
    fn response_cookie(session: &StickySession, header: (&'static str, &str)) -> Option<String> {
        let mut response = Response::builder()
            .header(header.0, header.1)
            .body(())
            .expect("one");
        let before = response
            .headers()
            .get_all(header::SET_COOKIE)
            .iter()
            .count();
        session.mark(&mut response, &"shop-abcdefgh".parse().expect("an id"));
        let mut cookies = response
            .headers()
            .get_all(header::SET_COOKIE)
            .iter()
            .skip(before);
        let cookie = cookies.next()?.to_str().expect("valid text").to_owned();
        Some(cookie)
    }

    #[test]
    fn affinity_cookies_are_hidden_from_the_instance() {
        let shop = component(&[]);
        for (sent, seen, instance) in [
            ("a=1; b=2", Some("a=1; b=2"), None),
            (
                "maelstrom-instance-shop=abcdefgh",
                None,
                Some("shop-abcdefgh"),
            ),
            (
                "a=1; maelstrom-instance-shop=abcdefgh; maelstrom-instance-api=x; b=2",
                Some("a=1; b=2"),
                Some("shop-abcdefgh"),
            ),
            ("maelstrom-instance-api=abcdefgh; a=1", Some("a=1"), None),
            ("maelstrom-instance-shop=../x y; a=1", Some("a=1"), None),
            (
                "a=1|maelstrom-instance-shop=abcdefgh; b=2",
                Some("a=1; b=2"),
                Some("shop-abcdefgh"),
            ),
        ] {
            let sent_as: Vec<_> = sent.split('|').map(|cookie| ("cookie", cookie)).collect();
            let (session, cookie) = parts(&shop, Method::GET, &sent_as);
            assert_eq!(cookie.as_deref(), seen, "{sent}");
            let found = session.instance.as_ref().map(InstanceId::as_str);
            assert_eq!(found, instance, "{sent}");
        }
    }

    #[test]
    fn by_default_only_private_responses_set_the_cookie() {
        let shop = component(&[]);
        let get = sticky_session(&shop, Method::GET, &[]);
        for (header, is_set) in [
            (("cache-control", "max-age=60, public"), false),
            (("cache-control", "no-cache"), false),
            (("cache-control", "Private, max-age=0"), true),
            (("cache-control", "no-store"), true),
            (("set-cookie", "session=1"), true),
        ] {
            assert_eq!(
                response_cookie(&get, header).is_some(),
                is_set,
                "{header:?}"
            );
        }
        let post = sticky_session(&shop, Method::POST, &[("x-forwarded-proto", "https")]);
        assert_eq!(
            response_cookie(&post, ("x-a", "1")).as_deref(),
            Some("maelstrom-instance-shop=abcdefgh; Path=/; HttpOnly; Secure; SameSite=None")
        );
        let known = [("cookie", "maelstrom-instance-shop=abcdefgh")];
        let again = sticky_session(&shop, Method::POST, &known);
        assert_eq!(
            response_cookie(&again, ("x-a", "1")),
            None,
            "it has the cookie"
        );
    }

    #[test]
    fn affinity_can_be_forced_or_disabled_and_single_instance_needs_none() {
        let plain = ("x-a", "1");
        let always = component(&[("affinity", "cookie"), ("max", "1")]);
        assert!(response_cookie(&sticky_session(&always, Method::GET, &[]), plain).is_some());
        for more in [("affinity", "none"), ("max", "1"), ("kind", "function")] {
            let never = component(&[more]);
            let post = sticky_session(&never, Method::POST, &[]);
            assert_eq!(response_cookie(&post, plain), None, "{more:?}");
        }
    }
}
