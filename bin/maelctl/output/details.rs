//! The full view of one object: a line for each field, then its definition.

use std::fmt::{self, Display};

use maelstrom_model::terminal::sanitized;
use serde_json::Value;

/// Fields with their labels, in the order in which they were added.
#[derive(Debug, Default)]
pub(crate) struct DetailView(Vec<(String, String)>);

impl DetailView {
    /// Adds a field; an empty one is left out.
    pub(crate) fn field(&mut self, label: &str, value: impl Display) -> &mut Self {
        let value = value.to_string();
        if !value.is_empty() {
            self.0.push((label.to_owned(), value));
        }
        self
    }

    /// Adds a notice that the object was changed concurrently on two nodes, and that the value
    /// shown below is in effect.
    pub(crate) fn conflict(&mut self, noun: &str, others: &str) -> &mut Self {
        let text = format!(
            "modified concurrently on two nodes. The {noun} below is in effect; to resolve the \
             conflict, rerun the `put` subcommand with the version that you want to keep. {others}"
        );
        self.field("conflict", text)
    }

    /// Adds the fields of a definition as dotted paths, without those that are not set.
    pub(crate) fn definition(&mut self, definition: &Value) -> &mut Self {
        self.flatten("", definition);
        self
    }

    fn flatten(&mut self, path: &str, value: &Value) {
        match value {
            Value::Null => {}
            Value::Object(object) => {
                for (key, value) in object {
                    let path = if path.is_empty() {
                        key.clone()
                    } else {
                        format!("{path}.{key}")
                    };
                    self.flatten(&path, value);
                }
            }
            Value::String(text) => drop(self.field(path, text)),
            Value::Array(items) if items.is_empty() => {}
            Value::Bool(_) | Value::Number(_) | Value::Array(_) => drop(self.field(path, value)),
        }
    }
}

impl Display for DetailView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widths = self.0.iter().map(|(label, _)| label.chars().count());
        let width = widths.max().unwrap_or(0);

        let mut lines = Vec::new();
        for (label, value) in &self.0 {
            // Further lines of a value are aligned with the first.
            for (index, line) in value.lines().enumerate() {
                let label = if index == 0 { label } else { "" };
                let line = format!("{:width$}  {}", sanitized(label), sanitized(line));
                lines.push(line.trim_end().to_owned());
            }
        }
        f.write_str(&lines.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_is_flattened_and_omits_unset_fields() {
        let definition = serde_json::json!({"idle": {"stop": "5m"}, "cpu": null, "env": {}, "command": ["a", "b"]});
        let mut details = DetailView::default();
        details
            .field("name", "api")
            .field("problem", "")
            .field("log", "a\nb")
            .definition(&definition);
        assert_eq!(
            details.to_string(),
            "name       api\nlog        a\n           b\ncommand    [\"a\",\"b\"]\nidle.stop  5m"
        );
    }
}
