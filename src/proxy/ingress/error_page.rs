//! The HTML error and waiting pages for browsers. They are self-contained, since the site's other
//! URLs are likely to fail too.

use http::StatusCode;

pub(super) fn render(status: StatusCode, message: &str, id: Option<&str>) -> String {
    let mut details = format!("<p>{}.</p>", escape(message));
    if let Some(id) = id.map(escape) {
        details += &format!(
            "<footer>If you report this problem, include the error ID <code>{id}</code>.</footer>"
        );
    }

    let code = status.as_str();
    let reason = status.canonical_reason().unwrap_or_default();
    page(
        &format!("<title>{code} {reason}</title>"),
        &format!("<small>Error {code}</small><h1>{reason}</h1>{details}"),
    )
}

/// Each reload waits for the wake again, so the site usually appears as soon as it is ready.
pub(super) fn starting() -> String {
    page(
        r#"<title>Starting…</title><meta http-equiv="refresh" content="1">"#,
        "<h1>Starting…</h1><p>This site is starting. The page will load as soon as it is ready.</p>",
    )
}

fn page(head: &str, main: &str) -> String {
    include_str!("error_page.html")
        .replace("{head}", head)
        .replace("{main}", main)
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_escapes_the_message_and_shows_the_id_once() {
        let page = render(StatusCode::BAD_GATEWAY, "<b>", Some("a1f"));
        assert!(page.contains("<p>&lt;b>.</p>"), "{page}");
        assert_eq!(page.matches("a1f").count(), 1);
    }
}
