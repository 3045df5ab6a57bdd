//! Sanitizes and shortens text for terminal output.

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

/// Cuts `text` to at most `max` bytes, including an ellipsis. A command in backticks is kept or
/// dropped as a whole, because a part of one could do something else.
pub fn shortened(text: &str, max: usize) -> String {
    if text.len() <= max {
        return text.to_owned();
    }

    let (mut kept, dropped) = text.split_at(text.floor_char_boundary(max - '…'.len_utf8()));
    let is_in_command = kept.matches('`').count() % 2 == 1 && dropped.contains('`');
    if is_in_command && let Some((before, _)) = kept.rsplit_once('`') {
        kept = before;
    }
    format!("{kept}…")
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
    fn a_command_is_never_cut() {
        let text = "run `rm a b --on n1` ü ü now";
        for max in 3..=text.len() {
            let short = shortened(text, max);
            assert!(short.len() <= max, "{short}");
            assert_eq!(short.contains('`'), short.contains("`rm a b --on n1`"));
        }
        assert_eq!(shortened(text, text.len()), text);
    }

    #[test]
    fn colours_are_removed() {
        let coloured = "\u{1b}[1;31mPuma\u{1b}[0m starts\u{1b}[m";
        assert_eq!(sanitized(coloured), "Puma starts");
    }
}
