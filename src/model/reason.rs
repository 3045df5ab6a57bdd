//! Explanations that keep Maelstrom's own words apart from what a user's program has printed.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::terminal::shortened;

/// Maximum length of a line of output in bytes.
const LINE_MAX: usize = 400;

/// A few lines that a user's program has printed, oldest first.
///
/// They may contain passwords, so they are only for those who may read the program's logs, and never
/// for an alert or the daemon's log. That is why neither `{}` nor `{:?}` prints them.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProgramOutput(Vec<String>);

impl ProgramOutput {
    /// Keeps the lines that are not blank.
    pub fn new<'a>(lines: impl IntoIterator<Item = &'a str>) -> Self {
        let lines = lines.into_iter().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty());
        Self(lines.map(|line| shortened(line, LINE_MAX)).collect())
    }

    /// The last line of a log, after any "permission denied" line, which a stack trace often buries.
    pub fn of_log(log: &[String]) -> Self {
        let lines = log.iter().rev().map(|line| line.trim());
        let mut lines = lines.filter(|line| !line.is_empty()).peekable();
        let last = lines.peek().copied();

        let denied = lines.find(|line| line.to_ascii_lowercase().contains("permission denied"));
        Self::new(
            denied
                .filter(|it| Some(*it) != last)
                .into_iter()
                .chain(last),
        )
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// `text` and this output on one line.
    pub fn after(&self, text: &str) -> String {
        if self.is_empty() {
            return text.to_owned();
        }
        let text = text.trim_end_matches('.');
        format!("{text}; last output: {}", self.0.join(" | "))
    }
}

impl fmt::Debug for ProgramOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({} lines of output)", self.0.len())
    }
}

/// Why something has happened. It displays as its text alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reason {
    pub text: String,
    pub output: ProgramOutput,
}

impl Reason {
    pub fn new(text: impl Into<String>, output: ProgramOutput) -> Self {
        let text = text.into();
        Self { text, output }
    }

    /// Another text for the same output, usually one that quotes this reason.
    #[must_use]
    pub fn reworded(&self, text: String) -> Self {
        Self::new(text, self.output.clone())
    }

    /// The text and the output on one line, for those who may read the program's logs.
    pub fn with_output(&self) -> String {
        self.output.after(&self.text)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self::new(text, ProgramOutput::default())
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<&String> for Reason {
    fn from(text: &String) -> Self {
        text.clone().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_printed_only_on_request() {
        let log = ["open x: Permission denied", "  at main", "hunter2", " "].map(str::to_owned);
        let reason = Reason::new("it exited", ProgramOutput::of_log(&log));

        assert_eq!(reason.to_string(), "it exited");
        assert!(!format!("{reason:?}").contains("hunter2"));
        assert_eq!(
            reason.with_output(),
            "it exited; last output: open x: Permission denied | hunter2"
        );
        assert_eq!(ProgramOutput::of_log(&log[..1]).lines().count(), 1);
        assert_eq!(ProgramOutput::of_log(&log[3..]).after("Done."), "Done.");
    }
}
