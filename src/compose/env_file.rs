//! Parses env files, in the syntax of Docker Compose.
//!
//! Diagnostics never include variable values.

use std::collections::BTreeMap;
use std::rc::Rc;

use maelstrom_admin::api::Variable;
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
    let file = EnvFile::parse(text, display_name, Format::Compose, diagnostics);
    file.evaluate(&outer, &mut all, diagnostics);
    all
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Format {
    Compose,
    /// Has neither quotes nor references.
    Raw,
}

/// The statements of an env file, before their references are resolved.
#[derive(Debug)]
pub(super) struct EnvFile {
    name: Rc<str>,
    /// Each with its line number.
    pub(super) variables: Vec<(Variable, usize)>,
    /// The size of its text. `None` if it has come from the cluster.
    pub(super) size: Option<usize>,
}

impl EnvFile {
    pub(super) fn empty(display_name: &str) -> Self {
        Self {
            name: display_name.into(),
            variables: Vec::new(),
            size: None,
        }
    }

    pub(super) fn parse(
        text: &Text,
        display_name: &str,
        format: Format,
        diagnostics: &Diagnostics,
    ) -> Self {
        let take = match format {
            Format::Compose => Statement::take,
            Format::Raw => Statement::take_raw,
        };
        let mut file = Self::empty(display_name);
        file.size = Some(text.len());

        let mut line = 1;
        let mut rest: &str = text;
        while !rest.is_empty() {
            let start = rest;
            rest = rest.trim_start_matches(is_blank);
            if rest.is_empty() || rest.starts_with(['#', '\n']) {
                take_line(&mut rest);
            } else {
                match take(&mut rest, text) {
                    Ok(found) => file.variables.extend(found.map(|it| (it.into(), line))),
                    Err(error) => {
                        diagnostics.add(Severity::Error, Some(&file.at(line)), error.to_string())
                    }
                }
            }
            line += start[..start.len() - rest.len()].matches('\n').count();
        }
        file
    }

    fn at(&self, line: usize) -> SourceLocation {
        let file = Rc::clone(&self.name);
        SourceLocation { file, line }
    }

    /// Whether it gives a variable a value of its own.
    pub(super) fn has(&self, name: &str) -> bool {
        self.variables
            .iter()
            .any(|(it, _)| it.name == name && !it.inherited)
    }

    /// Adds the variables to `all`. References resolve to `outer` first, and then to `all`.
    pub(super) fn evaluate(
        &self,
        outer: VariableLookup<'_, '_>,
        all: &mut BTreeMap<String, String>,
        diagnostics: &Diagnostics,
    ) {
        for (variable, line) in &self.variables {
            let location = self.at(*line);
            let name = &variable.name;
            let written = variable.value.as_deref().unwrap_or_default();
            let lookup = |name: &str| outer(name).or_else(|| all.get(name).map(String::as_str));

            let value = if variable.inherited {
                diagnostics.input(name, lookup(name), Some(&location));
                outer(name)
                    .filter(|value| diagnostics.charge(value.len()))
                    .map(str::to_owned)
            } else if variable.template {
                Some(interpolate(written, &lookup, (diagnostics, &location), 0))
            } else {
                Some(written.to_owned())
            };
            all.extend(value.map(|value| (name.clone(), value)));
        }
    }
}

impl From<Statement<'_>> for Variable {
    fn from(Statement { name, value }: Statement<'_>) -> Self {
        let inherited = matches!(value, Written::Inherited);
        let (template, value) = match value {
            Written::Inherited => (false, String::new()),
            Written::Literal(text) => (false, text),
            Written::Template(text) => (text.contains('$'), text),
        };
        Self {
            name: name.to_owned(),
            value: Some(value),
            template,
            inherited,
            ..Self::default()
        }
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
