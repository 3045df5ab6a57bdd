//! Parses an untrusted document field by field, collecting every error with its path.
//!
//! Secret values never appear in errors.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use serde_json::{Map, Value};

use crate::aliases::{ALIASES, SHORTHANDS, foreign_name};
use crate::encrypted;
use crate::fields::NamedEnum;
use crate::shell_words;
use crate::suggest::{did_you_mean, nearest};
use crate::units::{format_bytes, format_duration, parse_boolean, parse_bytes, parse_duration};
use crate::validation::{FieldError, ValidationErrors, ValueError};

/// Maximum errors reported per document. Bounds the cost of hostile input.
const ERRORS_MAX: usize = 100;

/// Maximum characters of a value or key shown in an error, so that it fits a terminal line.
const DISPLAY_CHARS_MAX: usize = 60;

/// Shown in place of a secret.
pub(crate) const MASK: &str = "***";

/// The errors found so far.
#[derive(Debug, Default)]
pub(crate) struct Errors {
    list: Vec<FieldError>,
    more: usize,
    ignores_unknown_fields: bool,
}

impl Errors {
    /// Records a validation error. `value` is the offending value as displayed to the user.
    pub(crate) fn add(&mut self, field: &str, value: String, error: ValueError) {
        if self.list.len() < ERRORS_MAX {
            let ValueError { problem, allowed } = error;
            self.list.push(FieldError {
                field: field.to_owned(),
                value,
                problem,
                allowed,
            });
        } else {
            self.more += 1;
        }
    }

    /// Returns the parsed value if there was no error.
    pub(crate) fn finish<T>(mut self, parsed: Option<T>) -> Result<T, ValidationErrors> {
        if self.more > 0 {
            let problem = format!("has {} more errors", self.more);
            let allowed = "fix the errors above to see the rest".to_owned();
            self.list.push(FieldError {
                field: "document".into(),
                value: String::new(),
                problem,
                allowed,
            });
        }
        match parsed {
            Some(parsed) if self.list.is_empty() => Ok(parsed),
            _ => Err(ValidationErrors(self.list)),
        }
    }
}

/// Parses a document with `read`, returning the result or all errors.
pub(crate) fn read<T>(
    doc: &Value,
    read: impl FnOnce(&Object<'_>, &mut Errors) -> Option<T>,
) -> Result<T, ValidationErrors> {
    read_into(Errors::default(), doc, read)
}

/// Like [`read`], but an unknown field is no error.
pub(crate) fn read_known<T>(
    doc: &Value,
    read: impl FnOnce(&Object<'_>, &mut Errors) -> Option<T>,
) -> Result<T, ValidationErrors> {
    let errors = Errors {
        ignores_unknown_fields: true,
        ..Errors::default()
    };
    read_into(errors, doc, read)
}

fn read_into<T>(
    mut errors: Errors,
    doc: &Value,
    read: impl FnOnce(&Object<'_>, &mut Errors) -> Option<T>,
) -> Result<T, ValidationErrors> {
    let document = Field {
        path: "".into(),
        value: Some(doc),
        secret: true,
    };
    let parsed = document.object(&mut errors, read);
    errors.finish(parsed)
}

/// A document object. Tracks which fields are read, in order to detect unknown ones.
#[derive(Debug)]
pub(crate) struct Object<'a> {
    path: &'a str,
    map: &'a Map<String, Value>,
    known: RefCell<Vec<&'static str>>,
}

impl<'a> Object<'a> {
    /// Returns the field `NAME` or `GROUP.NAME`, resolving short forms and aliases. Null counts as
    /// missing.
    pub(crate) fn get(&self, name: &'static str) -> Field<'a> {
        let field = self.at(name);
        self.known.borrow_mut().push(name);

        let Some((_, alias)) = ALIASES.iter().find(|(long, _)| *long == name) else {
            return field;
        };
        self.known.borrow_mut().push(alias);
        let other = self.at(alias);
        if field.is_given() || !other.is_given() {
            field
        } else {
            other
        }
    }

    /// Looks up a field without resolving aliases or marking it as known. For error reporting only.
    pub(crate) fn at(&self, name: &'a str) -> Field<'a> {
        let (path, value) = match name.split_once('.') {
            None => (name, self.map.get(name)),
            Some((group, part)) => match self.map.get(group) {
                Some(Value::Object(parts)) => (name, parts.get(part)),
                Some(short) if SHORTHANDS.contains(&(group, part)) => (group, Some(short)),
                _ => (name, None),
            },
        };
        Field {
            // Borrow the path of top-level fields, so that the common lookup of an absent field
            // does not allocate.
            path: match self.path {
                "" => path.into(),
                group => join(group, path).into(),
            },
            value: value.filter(|value| !value.is_null()),
            secret: false,
        }
    }

    /// Adds an error for each field that is not known, is given twice, or should be an object.
    fn check_names(&self, e: &mut Errors) {
        let known = self.known.borrow();
        for (name, value) in self.map {
            let mut groups = known.iter().filter_map(|path| path.split_once('.'));
            let is_group = groups.any(|(group, _)| group == name);
            let is_field = known.contains(&name.as_str());
            let has_short_form = SHORTHANDS.iter().any(|(group, _)| group == name);
            if !is_field && !is_group {
                self.reject_name(e, None, name);
            } else if let (Value::Object(parts), true) = (value, is_group) {
                let names = self.names(Some(name));
                let unknown = parts.keys().filter(|part| !names.contains(&part.as_str()));
                for part in unknown {
                    self.reject_name(e, Some(name), part);
                }
            } else if !(value.is_null() || value.is_object() || is_field || has_short_form) {
                let allowed = object_of(&self.names(Some(name)));
                self.at(name).reject(e, "is not an object", allowed);
            }
        }

        for (name, alias) in ALIASES.iter().filter(|(name, _)| known.contains(name)) {
            if self.at(name).is_given() && self.at(alias).is_given() {
                let problem = format!("is an alias of `{name}`, which is also set");
                e.add(
                    alias,
                    String::new(),
                    ValueError::new(problem, "only one of the two fields"),
                );
            }
        }
    }

    fn reject_name(&self, e: &mut Errors, group: Option<&str>, name: &str) {
        if e.ignores_unknown_fields {
            return;
        }

        let known = self.names(group);
        let suggestion = nearest(name, known.iter().copied());
        let suggestion = did_you_mean(',', suggestion.or_else(|| foreign_name(name, &known)));
        let error = ValueError::new(
            format!("is not a known field{suggestion}"),
            known.join(", "),
        );
        let path = group.map_or_else(|| self.path.to_owned(), |group| join(self.path, group));
        e.add(&join(&path, name), shorten(name), error);
    }

    /// Returns the known field names inside `group`, or the top-level names if it is `None`.
    fn names(&self, group: Option<&str>) -> Vec<&'static str> {
        let mut names = Vec::new();
        for path in self.known.borrow().iter() {
            let name = match (group, path.split_once('.')) {
                (None, parts) => parts.map_or(*path, |(group, _)| group),
                (Some(group), Some((of, part))) if of == group => part,
                (Some(_), _) => continue,
            };
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }
}

fn object_of(names: &[&str]) -> String {
    format!("an object with the fields {}", names.join(", "))
}

/// A field of the document, which may be missing.
#[derive(Debug, Clone)]
pub(crate) struct Field<'a> {
    path: Cow<'a, str>,
    value: Option<&'a Value>,
    secret: bool,
}

impl<'a> Field<'a> {
    /// Marks the field as secret, redacting its value in errors.
    pub(crate) fn secret(self) -> Self {
        Self {
            secret: true,
            ..self
        }
    }

    /// Whether the field has a value other than null.
    pub(crate) fn is_given(&self) -> bool {
        self.value.is_some()
    }

    /// Whether the field holds an object, for fields that have a short and a long form.
    pub(crate) fn is_object(&self) -> bool {
        self.value.is_some_and(Value::is_object)
    }

    /// Whether the field holds an empty list.
    pub(crate) fn is_empty_list(&self) -> bool {
        self.value
            .and_then(Value::as_array)
            .is_some_and(Vec::is_empty)
    }

    /// Adds an error about this field.
    pub(crate) fn reject(
        &self,
        e: &mut Errors,
        problem: impl Into<String>,
        allowed: impl Into<String>,
    ) {
        let path = if self.path.is_empty() {
            "document"
        } else {
            &self.path
        };
        e.add(path, self.shown(), ValueError::new(problem, allowed));
    }

    /// Parses a nested object with `read`. Returns `None` if the field is missing or not an object.
    pub(crate) fn object<T>(
        &self,
        e: &mut Errors,
        read: impl FnOnce(&Object<'_>, &mut Errors) -> Option<T>,
    ) -> Option<T> {
        let value = self.value?;
        let empty = Map::new();
        let object = Object {
            path: &self.path,
            map: value.as_object().unwrap_or(&empty),
            known: RefCell::default(),
        };

        if !value.is_object() {
            // Dry run to collect the field names for the error.
            read(&object, &mut Errors::default());
            self.reject(e, "is not an object", object_of(&object.names(None)));
            return None;
        }

        let first = e.list.len();
        let parsed = read(&object, e);
        let end = e.list.len();
        object.check_names(e);
        // Report unknown field names first, because a typo may explain the other errors.
        let found = e.list.len() - end;
        e.list[first..].rotate_right(found);
        parsed
    }

    /// Parses the field with `read`, if present.
    pub(crate) fn with<T>(
        &self,
        e: &mut Errors,
        read: impl FnOnce(&Self, &mut Errors) -> T,
    ) -> Option<T> {
        self.is_given().then(|| read(self, e))
    }

    /// Returns the elements of a list field, or records an error if the value is not a list.
    pub(crate) fn items(&self, e: &mut Errors, form: &str) -> Vec<Self> {
        let Some(value) = self.value else {
            return Vec::new();
        };
        let Some(list) = value.as_array() else {
            self.reject(e, "is not a list", form);
            return Vec::new();
        };
        let to_field = |(index, item)| Self {
            path: format!("{}[{index}]", self.path).into(),
            value: Some(item),
            ..*self
        };
        list.iter().enumerate().map(to_field).collect()
    }

    /// Parses the text of each element of a list field, and omits the invalid ones.
    pub(crate) fn list<T>(
        &self,
        e: &mut Errors,
        form: &str,
        parse: impl Fn(&str) -> Result<T, ValueError>,
    ) -> Vec<T> {
        let items = self.items(e, form);
        items
            .iter()
            .filter_map(|item| item.parsed(e, &parse))
            .collect()
    }

    /// Reads a string, number or boolean as a string, because YAML parses unquoted values such as
    /// `10` and `yes` as non-strings.
    pub(crate) fn scalar(&self, e: &mut Errors) -> Option<Cow<'a, str>> {
        let value = self.value?;
        let text = match (value.as_str(), value.is_number() || value.is_boolean()) {
            (Some(text), _) => Cow::Borrowed(text),
            (None, true) => Cow::Owned(value.to_string()),
            (None, false) => {
                self.reject(e, "is not a string", "a string");
                return None;
            }
        };
        if text.contains('\0') {
            self.reject(e, "contains a NUL byte", "a string without NUL bytes");
            return None;
        }
        Some(text)
    }

    /// Reads a string that is redacted in errors.
    pub(crate) fn secret_text(&self, e: &mut Errors) -> Option<String> {
        self.clone().secret().scalar(e).map(Cow::into_owned)
    }

    /// Parses the text of the field.
    pub(crate) fn parsed<T>(
        &self,
        e: &mut Errors,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> Option<T> {
        let text = self.scalar(e)?;
        parse(&text)
            .map_err(|error| self.reject(e, error.problem, error.allowed))
            .ok()
    }

    /// Parses a required field.
    pub(crate) fn required<T>(
        &self,
        e: &mut Errors,
        form: &str,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> Option<T> {
        if !self.is_given() {
            self.reject(e, "is missing", form);
        }
        self.parsed(e, parse)
    }

    /// Parses an integer within `range`.
    pub(crate) fn whole<T: FromStr>(
        &self,
        e: &mut Errors,
        range: RangeInclusive<u32>,
    ) -> Option<T> {
        self.parsed(e, |text| {
            // Accept 50.0 as 50, because some YAML emitters do not distinguish integers from
            // floats.
            let digits = text.strip_suffix(".0").unwrap_or(text);
            let plain = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
            let fits = plain && digits.parse().is_ok_and(|number| range.contains(&number));
            let number = if fits { digits.parse().ok() } else { None };
            number.ok_or_else(|| {
                let problem = if plain {
                    "is out of range"
                } else {
                    "is not an integer"
                };
                ValueError::new(problem, format!("{} to {}", range.start(), range.end()))
            })
        })
    }

    /// Parses a duration within `range`.
    pub(crate) fn duration(
        &self,
        e: &mut Errors,
        range: RangeInclusive<Duration>,
    ) -> Option<Duration> {
        let problems = ["is too short", "is too long"];
        self.parsed(e, |text| {
            within(parse_duration(text)?, &range, problems, format_duration)
        })
    }

    /// Parses a byte size within `range`.
    pub(crate) fn bytes(&self, e: &mut Errors, range: RangeInclusive<u64>) -> Option<u64> {
        let problems = ["is too small", "is too large"];
        self.parsed(e, |text| {
            within(parse_bytes(text)?, &range, problems, format_bytes)
        })
    }

    pub(crate) fn flag(&self, e: &mut Errors) -> Option<bool> {
        self.boolean(e, &[("true", true), ("false", false)])
    }

    /// A flag that is usually written as `on` or `off`.
    pub(crate) fn switch(&self, e: &mut Errors) -> Option<bool> {
        let words = [
            ("on", true),
            ("off", false),
            ("true", true),
            ("false", false),
        ];
        self.boolean(e, &words)
    }

    /// Accepts every boolean of YAML. An error suggests only `words`.
    fn boolean(&self, e: &mut Errors, words: &[(&str, bool)]) -> Option<bool> {
        self.parsed(e, |text| {
            parse_boolean(text).map_or_else(|| choose(text, words), Ok)
        })
    }

    pub(crate) fn choice<T: NamedEnum>(&self, e: &mut Errors) -> Option<T> {
        self.parsed(e, |text| choose(text, &T::choices().collect::<Vec<_>>()))
    }

    /// Maps the keyword `word` to `None`, and parses anything else with `read`.
    pub(crate) fn unless<T>(
        &self,
        e: &mut Errors,
        word: &str,
        read: impl FnOnce(&Self, &mut Errors) -> Option<T>,
    ) -> Option<Option<T>> {
        let text = self.scalar(&mut Errors::default());
        if text.is_some_and(|text| text.eq_ignore_ascii_case(word)) {
            return Some(None);
        }
        read(self, e).map(Some)
    }

    /// Parses a command line: a string with shell-style splitting, or a list of arguments.
    pub(crate) fn command_line(&self, e: &mut Errors) -> Option<Vec<String>> {
        if self.value?.is_array() {
            let items = self.items(e, "");
            let words = items.iter().filter_map(|item| item.scalar(e));
            return Some(words.map(Cow::into_owned).collect());
        }

        let form =
            "a string such as \"server --port 80\" or a list such as [server, --port, \"80\"]";
        if self.is_object() {
            self.reject(e, "is not a valid command line", form);
            return None;
        }
        let line = self.parsed(e, shell_words::split);
        if line.as_ref().is_some_and(Vec::is_empty) {
            self.reject(e, "is empty", form);
        }
        line
    }

    /// Parses key-value pairs from an object or a list of `NAME=VALUE`. Values are redacted in
    /// errors.
    pub(crate) fn pairs(
        &self,
        e: &mut Errors,
        name: impl Fn(&str) -> Result<String, ValueError>,
        value: impl Fn(&str) -> Result<(), ValueError>,
    ) -> Option<BTreeMap<String, String>> {
        self.read_pairs(e, name, value, |_| false)
    }

    /// Like [`Self::pairs`], but an object may also have [`encrypted`] values.
    pub(crate) fn encryptable_pairs(
        &self,
        e: &mut Errors,
        name: impl Fn(&str) -> Result<String, ValueError>,
        value: impl Fn(&str) -> Result<(), ValueError>,
    ) -> Option<BTreeMap<String, String>> {
        self.read_pairs(e, name, value, |text| encrypted::ciphertext(text).is_some())
    }

    fn read_pairs(
        &self,
        e: &mut Errors,
        name: impl Fn(&str) -> Result<String, ValueError>,
        value: impl Fn(&str) -> Result<(), ValueError>,
        is_opaque: fn(&str) -> bool,
    ) -> Option<BTreeMap<String, String>> {
        let form = "an object, or a list of NAME=VALUE";
        let mut given: Vec<(String, Cow<'a, str>, Self)> = Vec::new();
        if let Some(map) = self.value?.as_object() {
            for (key, item) in map {
                let field = Self {
                    path: join(&self.path, key).into(),
                    value: Some(item),
                    secret: true,
                };
                let opaque = item.as_str().filter(|text| is_opaque(text));
                let text = opaque.map(Cow::Borrowed).or_else(|| field.scalar(e));
                given.extend(text.map(|text| (key.clone(), text, field)));
            }
        } else {
            for item in self.clone().secret().items(e, form) {
                let Some(text) = item.scalar(e) else {
                    continue;
                };
                match text.split_once('=') {
                    Some((key, text)) => {
                        given.push((key.to_owned(), Cow::Owned(text.to_owned()), item))
                    }
                    None => item.reject(e, "is missing an = sign", "NAME=VALUE"),
                }
            }
        }

        let mut pairs = BTreeMap::new();
        for (key, text, field) in given {
            if !is_opaque(&text)
                && let Err(error) = value(&text)
            {
                field.reject(e, error.problem, error.allowed);
            }
            match name(&key) {
                Err(error) => e.add(&field.path, shorten(&key), error),
                Ok(name) if pairs.contains_key(&name) => {
                    let error = ValueError::new("is set more than once", "unique names");
                    e.add(&field.path, shorten(&key), error);
                }
                Ok(name) => drop(pairs.insert(name, text.into_owned())),
            }
        }
        Some(pairs)
    }

    /// The value as displayed in error messages.
    fn shown(&self) -> String {
        let Some(value) = self.value else {
            return String::new();
        };
        if let Some(map) = value.as_object() {
            return format!("an object with {} field(s)", map.len());
        }
        if let Some(list) = value.as_array() {
            return format!("a list of {} item(s)", list.len());
        }
        if self.secret {
            return MASK.to_owned();
        }
        value.as_str().map_or_else(|| value.to_string(), shorten)
    }
}

/// Looks up a keyword case-insensitively.
pub(crate) fn choose<T: Copy>(text: &str, words: &[(&str, T)]) -> Result<T, ValueError> {
    let found = words
        .iter()
        .find(|(word, _)| word.eq_ignore_ascii_case(text));
    found.map(|(_, value)| *value).ok_or_else(|| {
        let words: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let suggestion = did_you_mean(',', nearest(text, words.iter().copied()));
        ValueError::new(
            format!("is not a supported value{suggestion}"),
            words.join(", "),
        )
    })
}

/// Rejects a value outside `range`, with the message `below` or `above`.
fn within<T: PartialOrd + Copy>(
    value: T,
    range: &RangeInclusive<T>,
    [below, above]: [&str; 2],
    show: fn(T) -> String,
) -> Result<T, ValueError> {
    if range.contains(&value) {
        return Ok(value);
    }
    let problem = if value < *range.start() { below } else { above };
    let allowed = format!("{} to {}", show(*range.start()), show(*range.end()));
    Err(ValueError::new(problem, allowed))
}

/// Formats a truncated JSON string, masking possible URL credentials between `://` and the last
/// `@`.
fn shorten(text: &str) -> String {
    let mut text = Cow::Borrowed(text);
    if let Some((scheme, rest)) = text.split_once("://")
        && let Some((_, rest)) = rest.rsplit_once('@')
    {
        text = Cow::Owned(format!("{scheme}://{MASK}@{rest}"));
    }

    let mut start: String = text.chars().take(DISPLAY_CHARS_MAX).collect();
    if start.len() < text.len() {
        start.push('…');
    }
    Value::String(start).to_string()
}

/// The path of a field in an object. The name is shortened, and its control characters are escaped.
fn join(path: &str, name: &str) -> String {
    let mut name = match name {
        "" => Cow::Borrowed("\"\""),
        _ => Cow::Borrowed(name),
    };
    if name.chars().count() > DISPLAY_CHARS_MAX {
        name = Cow::Owned(name.chars().take(DISPLAY_CHARS_MAX).chain(['…']).collect());
    }
    if name.contains(char::is_control) {
        name = Cow::Owned(name.escape_debug().to_string());
    }
    if path.is_empty() {
        name.into_owned()
    } else {
        format!("{path}.{name}")
    }
}
