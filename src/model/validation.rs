//! Per-field validation errors, worded so that users can correct them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A validation error for one field.
///
/// Invariant: never contains a secret value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldError {
    /// Dotted path, such as `health.path` or `volumes[1].target`; `document` for the whole.
    pub field: String,
    /// The given value as JSON, shortened; `***` if it is secret, empty if there is none.
    pub value: String,
    /// Description of the problem, phrased to follow the value.
    pub problem: String,
    pub allowed: String,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "field {}:", self.field)?;
        if !self.value.is_empty() {
            write!(f, " {}", self.value)?;
        }
        write!(f, " {}; allowed: {}", self.problem, self.allowed)
    }
}

/// All validation errors of a rejected definition; never empty. Nothing was stored. Serializes as a
/// list of [`FieldError`]s and displays as one line per error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ValidationErrors(pub Vec<FieldError>);

impl fmt::Display for ValidationErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for ValidationErrors {}

/// A validation error for a value, not yet associated with a field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; allowed: {allowed}")]
pub struct ValueError {
    /// Description of the problem, phrased to follow the value.
    pub problem: String,
    pub allowed: String,
}

impl ValueError {
    pub fn new(problem: impl Into<String>, allowed: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            allowed: allowed.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error() -> FieldError {
        FieldError {
            field: "health.interval".into(),
            value: "\"5 parsecs\"".into(),
            problem: "is not a duration".into(),
            allowed: "a number with unit ms, s, m or h, such as 10s".into(),
        }
    }

    #[test]
    fn an_error_reads_as_a_sentence_and_a_list_as_lines() {
        let line = "field health.interval: \"5 parsecs\" is not a duration; \
                    allowed: a number with unit ms, s, m or h, such as 10s";
        assert_eq!(error().to_string(), line);
        assert_eq!(
            ValidationErrors(vec![error(), error()]).to_string(),
            format!("{line}\n{line}")
        );
    }

    #[test]
    fn the_api_sends_a_list_of_errors_that_the_client_reads_back() {
        let sent = serde_json::to_value(ValidationErrors(vec![error()])).expect("JSON");
        assert_eq!(sent[0]["field"], "health.interval");
        assert_eq!(
            serde_json::from_value::<ValidationErrors>(sent).expect("errors"),
            ValidationErrors(vec![error()])
        );
    }
}
