//! Reduces a request path to a low-cardinality template, such as `GET /users/:id/orders`.
//!
//! A segment is kept only if it looks like words that a programmer chose. This allowlist removes
//! IDs, random tokens and email addresses, and leaves only ASCII letters, digits and `-._`, which are
//! safe in HTML and terminals. A secret that consists of ordinary words cannot be recognized.

/// Maximum template length in bytes.
const LENGTH_MAX: usize = 96;
const SEGMENTS_MAX: usize = 6;

const PLACEHOLDER: &[u8] = b":id";
const TRUNCATED: &[u8] = b"/...";

/// A method and a normalized path, stored inline.
#[derive(Debug, Clone)]
pub(super) struct PathTemplate {
    bytes: [u8; LENGTH_MAX],
    length: usize,
}

impl PathTemplate {
    /// `path` excludes the query string.
    pub(super) fn new(method: &str, path: &str) -> Self {
        let mut template = Self {
            bytes: [0; LENGTH_MAX],
            length: 0,
        };
        template.push(match method {
            "GET" => b"GET ",
            "POST" => b"POST ",
            "PUT" => b"PUT ",
            "PATCH" => b"PATCH ",
            "DELETE" => b"DELETE ",
            "HEAD" => b"HEAD ",
            "OPTIONS" => b"OPTIONS ",
            _ => b"OTHER ",
        });

        let path = path.strip_prefix('/').unwrap_or(path).as_bytes();
        let mut is_secret = false;
        for (index, segment) in path.split(|byte| *byte == b'/').enumerate() {
            let is_kept = segment.is_empty() || (!is_secret && is_literal(segment));
            let text = if is_kept { segment } else { PLACEHOLDER };
            if index == SEGMENTS_MAX
                || template.length + 1 + text.len() + TRUNCATED.len() > LENGTH_MAX
            {
                template.push(TRUNCATED);
                break;
            }
            template.push(b"/");
            template.push(text);
            is_secret = precedes_secret(segment);
        }
        template
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    fn push(&mut self, bytes: &[u8]) {
        self.bytes[self.length..][..bytes.len()].copy_from_slice(bytes);
        self.length += bytes.len();
    }
}

fn precedes_secret(segment: &[u8]) -> bool {
    matches!(
        segment,
        b"token"
            | b"tokens"
            | b"key"
            | b"keys"
            | b"secret"
            | b"secrets"
            | b"reset"
            | b"invite"
            | b"hook"
            | b"hooks"
            | b"webhook"
            | b"webhooks"
    )
}

fn is_literal(segment: &[u8]) -> bool {
    // Fast path for the most common kind of segment.
    if segment.len() < 16 && segment.iter().all(u8::is_ascii_lowercase) {
        return true;
    }
    let mut words = segment.split(|byte| matches!(byte, b'-' | b'.' | b'_'));
    segment.len() <= 48 && !segment.first().is_some_and(u8::is_ascii_digit) && words.all(is_word)
}

/// Accepts `orders`, `SayHello` and `oauth2`, but not `42` or `x7Kq2`.
fn is_word(word: &[u8]) -> bool {
    let mut uppercase = 0;
    let mut digits = 0;
    for byte in word {
        match byte {
            b'a'..=b'z' if digits == 0 => {}
            b'A'..=b'Z' => uppercase += 1,
            b'0'..=b'9' => digits += 1,
            _ => return false,
        }
    }

    match (uppercase, digits) {
        (0, 0) => word.len() < 16,
        (_, 0) => word.len() <= 24 && uppercase <= 1 + word.len() / 5,
        (0, 1 | 2) => (digits + 1..8).contains(&word.len()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn template(method: &str, path: &str) -> String {
        String::from_utf8_lossy(PathTemplate::new(method, path).as_bytes()).into_owned()
    }

    #[test]
    fn route_names_are_kept() {
        for path in [
            "/",
            "/api/v1/orders/",
            "/oauth2/sign_in",
            "/.well-known/openid-configuration",
            "/shop.v1.CartService/AddItem",
        ] {
            assert_eq!(template("GET", path), format!("GET {path}"));
        }
    }

    #[test]
    fn ids_secrets_and_markup_are_replaced() {
        for segment in [
            "42",
            "order-7",
            "f47ac10b-58cc-4372-a567-0e02b2c3d479",
            "dQw4w9WgXcQ",
            "XkQpLmZrTvBnWy",
            "mfrggzdfmztwqzlk",
            "ann@example.com",
            "cart;jsessionid=abc",
            "%1b%5b2J",
            "<script>",
            "\u{202e}",
        ] {
            let path = format!("/users/{segment}/edit");
            assert_eq!(template("PUT", &path), "PUT /users/:id/edit", "{segment}");
        }
        assert_eq!(template("SECRET", "/hooks/horse"), "OTHER /hooks/:id");
        assert_eq!(template("GET", &"/a".repeat(99)), "GET /a/a/a/a/a/a/...");
    }

    proptest! {
        #[test]
        fn any_path_yields_safe_text(path in "(/([a-c-]{0,50}|.{0,4})){0,9}") {
            let is_safe = |c: char| c.is_ascii_alphanumeric() || " /:-._".contains(c);
            prop_assert!(template("OPTIONS", &path).chars().all(is_safe));
        }
    }
}
