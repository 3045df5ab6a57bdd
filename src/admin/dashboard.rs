//! Serves the dashboard's static assets, embedded in the binary from `dashboard/`.
//!
//! The dashboard is an ordinary admin API client. Its URLs are relative, so it also works under the
//! secret path prefix of `maelctl ui`.

use axum::Router;
use axum::routing::get;
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY};

/// Content Security Policy: same-origin resources only, with Trusted Types to prevent DOM XSS.
const DASHBOARD_CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[
            ("/", include_str!("dashboard/index.html")),
            $((concat!("/page/", $name), include_str!(concat!("dashboard/", $name)))),*
        ]
    };
}

/// The embedded assets as (path, content).
const FILES: &[(&str, &str)] = files![
    "base.css",
    "views.css",
    "main.js",
    "cluster.js",
    "dom.js",
    "words.js",
    "parts.js",
    "now.js",
    "map.js",
    "project.js",
    "component.js",
    "actions.js",
    "timeline.js",
    "lists.js",
    "events.js",
    "logs.js",
];

/// Builds a router that serves each embedded dashboard asset.
pub fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |router, &(path, text)| {
        let kind = match path.rsplit_once('.') {
            Some((_, "js")) => "text/javascript; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            _ => "text/html; charset=utf-8",
        };
        let headers = [
            (CONTENT_TYPE, kind),
            (CONTENT_SECURITY_POLICY, DASHBOARD_CSP),
            // Send no `Referer`, because the URL contains the secret key of `maelctl ui`.
            (REFERRER_POLICY, "no-referrer"),
        ];
        router.route(path, get(move || std::future::ready((headers, text))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashboard_is_smaller_than_150_kb() {
        let size: usize = FILES.iter().map(|(_, text)| text.len()).sum();
        assert!(size < 150_000, "{size}");
    }

    #[test]
    fn all_dashboard_imports_are_served() {
        let imports: Vec<String> = FILES
            .iter()
            .flat_map(|(_, text)| text.split(" from './").skip(1))
            .filter_map(|rest| rest.split('\'').next())
            .map(|name| format!("/page/{name}"))
            .collect();
        assert!(!imports.is_empty());
        for import in imports {
            assert!(FILES.iter().any(|(path, _)| *path == import), "{import}");
        }
    }
}
