//! Diagnostics for compose files, with source locations.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use super::yaml::Node;

/// A file name and line number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) file: Rc<str>,
    /// 1-based line number.
    pub(super) line: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Level {
    /// Reports an inferred choice.
    Note,
    /// Behavior differs from Docker Compose.
    Warning,
    /// Prevents the project from being applied.
    Error,
}

/// A user-facing diagnostic message.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    pub level: Level,
    place: Option<Place>,
    text: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.level)?;
        if let Some(Place { file, line }) = &self.place {
            write!(f, "{file}:{line}: ")?;
        }
        f.write_str(&self.text)
    }
}

/// Collects diagnostics, deduplicating those repeated through YAML anchors.
#[derive(Debug, Default)]
pub struct Notes {
    all: RefCell<BTreeSet<Note>>,
    harmless: RefCell<BTreeSet<String>>,
}

impl Notes {
    pub(super) fn add(&self, level: Level, place: Option<&Place>, text: impl Into<String>) {
        let (place, text) = (place.cloned(), text.into());
        self.all.borrow_mut().insert(Note { level, place, text });
    }

    pub(super) fn error(&self, at: &Node, text: impl Into<String>) {
        self.add(Level::Error, Some(&at.place), text);
    }

    pub(super) fn warn(&self, at: &Node, text: impl Into<String>) {
        self.add(Level::Warning, Some(&at.place), text);
    }

    pub(super) fn note(&self, at: &Node, text: impl Into<String>) {
        self.add(Level::Note, Some(&at.place), text);
    }

    /// Records an error without a location.
    pub(super) fn fail(&self, text: impl Into<String>) {
        self.add(Level::Error, None, text);
    }

    /// Records a note without a location.
    pub(super) fn tell(&self, text: impl Into<String>) {
        self.add(Level::Note, None, text);
    }

    /// Records a key that is safe to ignore.
    pub(super) fn harmless(&self, key: &str) {
        self.harmless.borrow_mut().insert(key.to_owned());
    }

    pub fn has_errors(&self) -> bool {
        self.all
            .borrow()
            .iter()
            .any(|note| note.level == Level::Error)
    }

    /// Takes all diagnostics, sorted by severity (errors last) and then by location.
    pub fn take(&self) -> Vec<Note> {
        let harmless = Vec::from_iter(self.harmless.take());
        if !harmless.is_empty() {
            self.tell(format!(
                "not needed here, and ignored: {}",
                harmless.join(", ")
            ));
        }
        Vec::from_iter(self.all.take())
    }
}
