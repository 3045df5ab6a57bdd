//! Parses env files, in the syntax of Docker Compose.
//!
//! Diagnostics never include variable values.

use std::collections::BTreeMap;
use std::rc::Rc;

use maelstrom_model::text::{InvalidText, Text};

use super::diagnostics::{Diagnostics, Severity, SourceLocation};
use super::variables::{VariableLookup, interpolate};

/// Parses a `.env` file, whose values may reference `environment`.
pub fn read_env_file(
    text: &Text,
    display_name: &str,
    environment: BTreeMap<String, String>,
    diagnostics: &Diagnostics,
) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let outer = |name: &str| environment.get(name).map(String::as_str);
    parse_env_file(text, display_name, &outer, &mut all, diagnostics);
    all
}

/// Parses an env file into `all`. References resolve to `outer` first, and then to `all`.
pub(super) fn parse_env_file(
    text: &Text,
    display_name: &str,
    outer: VariableLookup<'_, '_>,
    all: &mut BTreeMap<String, String>,
    diagnostics: &Diagnostics,
) {
    parse(Statement::take, text, display_name, outer, all, diagnostics);
}

/// Like [`parse_env_file`] for `format: raw`, which has neither quotes nor references.
pub(super) fn parse_raw_env_file(
    text: &Text,
    display_name: &str,
    outer: VariableLookup<'_, '_>,
    all: &mut BTreeMap<String, String>,
    diagnostics: &Diagnostics,
) {
    parse(
        Statement::take_raw,
        text,
        display_name,
        outer,
        all,
        diagnostics,
    );
}

fn parse<'a>(
    take: fn(&mut &'a str, &Text) -> Parsed<'a>,
    text: &'a Text,
    display_name: &str,
    outer: VariableLookup<'_, '_>,
    all: &mut BTreeMap<String, String>,
    diagnostics: &Diagnostics,
) {
    let mut location = SourceLocation {
        file: Rc::from(display_name),
        line: 1,
    };
    let mut rest: &'a str = text;
    while !rest.is_empty() {
        let start = rest;
        rest = rest.trim_start_matches(is_blank);
        let statement = if rest.is_empty() || rest.starts_with(['#', '\n']) {
            take_line(&mut rest);
            None
        } else {
            take(&mut rest, text).unwrap_or_else(|error| {
                diagnostics.add(Severity::Error, Some(&location), error.to_string());
                None
            })
        };

        if let Some(Statement { name, value }) = statement {
            let lookup = |name: &str| outer(name).or_else(|| all.get(name).map(String::as_str));
            let value = match value {
                Written::Literal(value) => Some(value),
                Written::Template(value) => {
                    Some(interpolate(&value, &lookup, (diagnostics, &location), 0))
                }
                Written::Inherited => {
                    diagnostics.input(name, lookup(name), Some(&location));
                    let value = outer(name).filter(|value| diagnostics.charge(value.len()));
                    value.map(str::to_owned)
                }
            };
            all.extend(value.map(|value| (name.to_owned(), value)));
        }
        location.line += start[..start.len() - rest.len()].matches('\n').count();
    }
}

/// What an env file says about one variable.
struct Statement<'a> {
    name: &'a str,
    value: Written,
}

enum Written {
    /// The name stands alone, so the value comes from the shell or the project's `.env`.
    Inherited,
    Literal(String),
    /// A value that may refer to variables.
    Template(String),
}

type Parsed<'a> = Result<Option<Statement<'a>>, StatementError<'a>>;

#[derive(Debug, thiserror::Error)]
enum StatementError<'a> {
    #[error("invalid line: expected `NAME=VALUE`")]
    Invalid,
    #[error("unterminated quote in the value of {0}")]
    Unterminated(&'a str),
    #[error(
        "text follows the closing quote in the value of {0}; quote the whole value, and in double quotes write `\"` as `\\\"` and `\\` as `\\\\`"
    )]
    AfterQuote(&'a str),
    #[error(transparent)]
    Encoding(#[from] InvalidText),
}

impl<'a> Statement<'a> {
    /// Removes a statement from the start of `rest`, which is a part of `file`, even if it is invalid.
    fn take(rest: &mut &'a str, file: &Text) -> Parsed<'a> {
        let (name, after_name) = split_name(rest);
        *rest = after_name;
        let statement = |value| Ok(Some(Self { name, value }));

        let Some(written) = after_name.strip_prefix(['=', ':']) else {
            let line = take_line(rest);
            file.check(line)?;
            if !line.is_empty() {
                return Err(StatementError::Invalid);
            }
            return statement(Written::Inherited);
        };
        // Docker Compose accepts a line such as `=====`.
        if name.is_empty() {
            take_line(rest);
            return Ok(None);
        }

        *rest = written.trim_start_matches(is_blank);
        let written = *rest;
        let Some(found) = quoted(written) else {
            let line = take_line(rest);
            let value = line.split(" #").next().unwrap_or_default().trim_end();
            file.check(value)?;
            return statement(Written::Template(value.to_owned()));
        };
        let Ok((value, after)) = found else {
            take_line(rest);
            return Err(StatementError::Unterminated(name));
        };

        *rest = after;
        if !may_follow_quote(after, value.contains('\n')) {
            take_line(rest);
            return Err(StatementError::AfterQuote(name));
        }
        file.check(&value)?;
        if written.starts_with('"') {
            statement(Written::Template(value))
        } else {
            statement(Written::Literal(value))
        }
    }

    /// Like [`Self::take`], for `format: raw`.
    fn take_raw(rest: &mut &'a str, file: &Text) -> Parsed<'a> {
        let line = take_line(rest);
        file.check(line)?;

        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Written::Literal(value.to_owned())),
            None => (line, Written::Inherited),
        };
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(StatementError::Invalid);
        }
        Ok(Some(Self { name, value }))
    }
}

fn is_blank(c: char) -> bool {
    c.is_whitespace() && c != '\n'
}

/// Removes the rest of the line, and returns it without its line ending.
fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, next) = rest.split_once('\n').unwrap_or((*rest, ""));
    *rest = next;
    line.strip_suffix('\r').unwrap_or(line)
}

/// Splits `[export] NAME` off a statement. The name may be empty.
fn split_name(statement: &str) -> (&str, &str) {
    let exported = statement.strip_prefix("export");
    let text = exported
        .filter(|rest| rest.starts_with(is_blank))
        .map(|rest| rest.trim_start_matches(is_blank))
        .filter(|rest| rest.starts_with(is_name))
        .unwrap_or(statement);
    let (name, rest) = text.split_at(text.find(|c| !is_name(c)).unwrap_or(text.len()));
    (name, rest.trim_start_matches(is_blank))
}

fn is_name(c: char) -> bool {
    c.is_alphanumeric() || "_.-[]".contains(c)
}

/// Whether the text `after` a closing quote is the end of the line, a comment or another assignment.
///
/// Docker Compose also takes a bare word, or an assignment without a space before it, for the next
/// statement. But those are the rest of a value, as in `A="ab"cd`, or show that this quote was meant to
/// open the value of a later line.
fn may_follow_quote(after: &str, is_multiline: bool) -> bool {
    let next = after.trim_start_matches(is_blank);
    let is_separated = next.len() < after.len();
    match next.chars().next() {
        None | Some('\n') => true,
        Some('#') => is_separated || !is_multiline,
        Some(_) => {
            let (name, rest) = split_name(next);
            is_separated && !name.is_empty() && rest.starts_with('=')
        }
    }
}

/// Parses a leading quoted string and returns it with the remaining input. `None` if there is no
/// opening quote.
fn quoted(text: &str) -> Option<Result<(String, &str), ()>> {
    let quote = text
        .chars()
        .next()
        .filter(|first| ['"', '\''].contains(first))?;

    let mut value = String::new();
    let mut rest = text[1..].chars();
    while let Some(found) = rest.next() {
        if found == quote {
            return Some(Ok((value, rest.as_str())));
        }
        let escaped = match (found, rest.clone().next()) {
            ('\\', Some(next)) if next == quote => &text[..1],
            ('\\', Some('n')) if quote == '"' => "\n",
            ('\\', Some('r')) if quote == '"' => "\r",
            ('\\', Some('t')) if quote == '"' => "\t",
            ('\\', Some('\\')) if quote == '"' => "\\",
            ('\\', Some('\\')) => r"\\",
            ('\\', Some('a')) if quote == '"' => "\x07",
            ('\\', Some('b')) if quote == '"' => "\x08",
            ('\\', Some('f')) if quote == '"' => "\x0c",
            ('\\', Some('v')) if quote == '"' => "\x0b",
            ('\\', Some('0'))
                if quote == '"'
                    && let Some(Ok(code)) = rest
                        .as_str()
                        .get(..4)
                        .map(|octal| u8::from_str_radix(octal, 8)) =>
            {
                value.push(code.into());
                rest.nth(3);
                continue;
            }
            ('\\', Some('$')) if quote == '"' => "$$",
            _ => {
                value.push(found);
                continue;
            }
        };
        value.push_str(escaped);
        rest.next();
    }
    Some(Err(()))
}
