//! Sanitizes untrusted text for terminal output.

use std::borrow::Cow;

/// Removes ANSI colors, and escapes characters that could move the cursor or reorder text on a
/// terminal (`\u{1b}`). Tabs are preserved.
pub fn sanitized(text: &str) -> Cow<'_, str> {
    // Bidirectional control characters can be used to spoof text.
    let bad = |c: char| {
        (c.is_control() && c != '\t')
            || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(bad) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        if let Some(after) = strip_color(rest) {
            rest = after;
            continue;
        }
        if bad(c) {
            out.extend(c.escape_unicode());
        } else {
            out.push(c);
        }
        rest = &rest[c.len_utf8()..];
    }
    Cow::Owned(out)
}

/// Strips a leading ANSI SGR sequence, such as `ESC [ 1 ; 31 m`.
fn strip_color(text: &str) -> Option<&str> {
    let code = text.strip_prefix("\u{1b}[")?;
    let is_number = |c: char| c.is_ascii_digit() || matches!(c, ';' | ':');
    code.trim_start_matches(is_number).strip_prefix('m')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_move_the_cursor_and_keeps_its_tabs() {
        assert_eq!(sanitized("\u{1b}[2Jgone\ttab"), "\\u{1b}[2Jgone\ttab");
    }

    #[test]
    fn colours_are_removed() {
        let coloured = "\u{1b}[1;31mPuma\u{1b}[0m starts\u{1b}[m";
        assert_eq!(sanitized(coloured), "Puma starts");
    }
}
