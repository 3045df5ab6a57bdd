//! Reads and tokenizes the repository's Rust files, for tests that check the source code.

use std::fs;
use std::path::{Path, PathBuf};

use crate::root;

#[derive(Debug, Clone, PartialEq)]
pub struct Token {
    pub line: usize,
    pub text: String,
}

/// Splits Rust source into tokens: words, `::` and single characters. Comments, strings and
/// character literals are omitted.
pub fn tokens(text: &str) -> Vec<Token> {
    let chars: Vec<char> = text.chars().collect();
    let peek = |at: usize| chars.get(at).copied().unwrap_or('\0');
    let mut out = Vec::new();
    let mut at = 0;
    let mut line = 1;
    while at < chars.len() {
        let start = at;
        match (chars[at], peek(at + 1)) {
            ('/', '/') => at += chars[at..].iter().take_while(|ch| **ch != '\n').count(),
            ('/', '*') => at = comment_end(&chars, at),
            ('"', _) => at = string_end(&chars, at, '"'),
            // Distinguish a character literal from a lifetime, which has no closing quote after its
            // first character.
            ('\'', next) => {
                at = if next == '\\' || peek(at + 2) == '\'' {
                    string_end(&chars, at, '\'')
                } else {
                    at + 1
                }
            }
            (':', ':') => {
                out.push(Token {
                    line,
                    text: "::".into(),
                });
                at += 2;
            }
            (ch, _) if is_word(ch) => {
                at += chars[at..].iter().take_while(|ch| is_word(**ch)).count();
                let word: String = chars[start..at].iter().collect();
                let hashes = chars[at..].iter().take_while(|ch| **ch == '#').count();
                if matches!(word.as_str(), "r" | "br" | "cr") && peek(at + hashes) == '"' {
                    at = raw_string_end(&chars, at + hashes, hashes);
                } else if !(matches!(word.as_str(), "b" | "c") && matches!(peek(at), '"' | '\'')) {
                    out.push(Token { line, text: word });
                }
            }
            (ch, _) => {
                if !ch.is_whitespace() {
                    out.push(Token {
                        line,
                        text: ch.into(),
                    });
                }
                at += 1;
            }
        }
        at = at.min(chars.len());
        line += chars[start..at].iter().filter(|ch| **ch == '\n').count();
    }
    out
}

fn is_word(ch: char) -> bool {
    ch.is_alphanumeric() || ch == '_'
}

fn comment_end(chars: &[char], mut at: usize) -> usize {
    let mut depth = 0_usize;
    while at + 1 < chars.len() {
        match (chars[at], chars[at + 1]) {
            ('/', '*') => (depth, at) = (depth + 1, at + 2),
            ('*', '/') => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    chars.len()
}

fn string_end(chars: &[char], open: usize, quote: char) -> usize {
    let mut at = open + 1;
    while at < chars.len() && chars[at] != quote {
        at += if chars[at] == '\\' { 2 } else { 1 };
    }
    at + 1
}

fn raw_string_end(chars: &[char], open: usize, hashes: usize) -> usize {
    let closes =
        |at: &usize| chars[*at] == '"' && chars[at + 1..].iter().take(hashes).all(|ch| *ch == '#');
    (open + 1..chars.len())
        .find(closes)
        .map_or(chars.len(), |end| end + 1 + hashes)
}

pub fn is(tokens: &[Token], at: usize, text: &str) -> bool {
    tokens.get(at).is_some_and(|token| token.text == text)
}

pub fn is_name(tokens: &[Token], at: usize) -> bool {
    tokens
        .get(at)
        .is_some_and(|token| token.text.starts_with(is_word))
}

/// The index of the bracket that closes the one at `open`, or of the last token if none does.
fn closing(tokens: &[Token], open: usize) -> usize {
    let mut depth = 0_usize;
    for (at, token) in tokens.iter().enumerate().skip(open) {
        match token.text.as_str() {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 {
            return at;
        }
    }
    tokens.len().saturating_sub(1)
}

#[derive(Debug)]
pub struct Reference {
    pub line: usize,
    pub path: Vec<String>,
}

/// Parses the path that continues with the `::` token at index `at` and adds it to `found`,
/// recursively expanding brace groups.
pub fn spread(tokens: &[Token], mut at: usize, prefix: &[String], found: &mut Vec<Reference>) {
    let mut path = prefix.to_vec();
    while is(tokens, at, "::") && is_name(tokens, at + 1) {
        path.push(tokens[at + 1].text.clone());
        at += 2;
    }
    if !(is(tokens, at, "::") && is(tokens, at + 1, "{")) {
        if !path.is_empty() {
            found.push(Reference {
                line: tokens[at - 1].line,
                path,
            });
        }
        return;
    }
    let end = closing(tokens, at + 1);
    let mut item = at + 2;
    while item < end {
        let mut inner = path.clone();
        if is_name(tokens, item) && !is(tokens, item, "self") {
            inner.push(tokens[item].text.clone());
        }
        spread(tokens, item + 1, &inner, found);
        while item < end && !is(tokens, item, ",") {
            item = if is(tokens, item, "{") {
                closing(tokens, item)
            } else {
                item
            } + 1;
        }
        item += 1;
    }
}

#[derive(Debug)]
pub struct File {
    /// File path relative to the repository root, with `/` as separator.
    pub path: String,
    pub text: String,
}

pub fn rust_files(directories: &[&str]) -> Vec<File> {
    let mut paths = Vec::new();
    for directory in directories {
        collect(&root().join(directory), &mut paths);
    }
    paths.sort();
    let read = |path: PathBuf| File {
        text: fs::read_to_string(&path).expect("a source file is text"),
        path: path
            .strip_prefix(root())
            .expect("it is below the root")
            .to_string_lossy()
            .into_owned(),
    };
    paths.into_iter().map(read).collect()
}

fn collect(directory: &Path, into: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(directory) else {
        return; // The folder does not exist yet.
    };
    for entry in entries {
        let path = entry.expect("a folder that can be read").path();
        if path.is_dir() {
            collect(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            into.push(path);
        }
    }
}
