//! The HTML error page for browsers. It is self-contained, since the site's other URLs are likely
//! to fail too.

use http::StatusCode;

pub(super) fn render(status: StatusCode, message: &str, id: Option<&str>) -> String {
    let mut details = format!("<p>{}.</p>", escape(message));
    if let Some(id) = id.map(escape) {
        details = details.replace(&format!(" (error ID {id})"), "");
        details += &format!(
            "<footer>If you report this problem, include the error ID <code>{id}</code>.</footer>"
        );
    }
    include_str!("error_page.html")
        .replace("{code}", status.as_str())
        .replace("{reason}", status.canonical_reason().unwrap_or_default())
        .replace("{details}", &details)
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_escapes_the_message_and_shows_the_id_once() {
        let page = render(StatusCode::BAD_GATEWAY, "<b> (error ID a1f)", Some("a1f"));
        assert!(page.contains("<p>&lt;b>.</p>"), "{page}");
        assert_eq!(page.matches("a1f").count(), 1);
    }
}
