//! Shows the merged file, as `docker compose config --no-interpolate` does. Any variable could hold a
//! secret, so none is filled in.

use serde_json::Value as Json;

use super::service::is_secret;
use super::{ComposeFiles, Diagnostics, loader};

const MASK: &str = "***";

impl ComposeFiles {
    /// The merged files. On failure, records an error in `diagnostics` and returns `None`.
    pub fn merged(&self, diagnostics: &Diagnostics) -> Option<Json> {
        let (root, _) = loader::load(self, diagnostics)?;
        let mut file = root.json();
        mask(&mut file);

        file["name"] = self.name.as_str().into();
        (!diagnostics.has_errors()).then_some(file)
    }
}

/// Hides the secrets that are written out, as `NAME: VALUE`, `NAME=VALUE` or `--name VALUE`.
fn mask(value: &mut Json) {
    match value {
        Json::Object(entries) => {
            for (name, value) in entries {
                match value.as_str() {
                    Some(text) if is_secret(name, text) => *value = MASK.into(),
                    _ => mask(value),
                }
            }
        }
        Json::Array(items) => {
            let mut previous = String::new();
            for item in items {
                let text = item.as_str().unwrap_or_default().to_owned();
                if is_secret_argument(&previous, &text) {
                    *item = MASK.into();
                }
                mask(item);
                previous = text;
            }
        }
        Json::String(text) => *text = mask_words(text),
        Json::Null | Json::Bool(_) | Json::Number(_) => {}
    }
}

/// Hides all that follows the first secret name in a command line, because a value may have spaces.
fn mask_words(text: &str) -> String {
    let mut shown = String::new();
    let mut previous = "";
    for piece in text.split_inclusive(char::is_whitespace) {
        let word = piece.trim_end();
        if let Some((name, value)) = word.split_once('=')
            && is_secret(&variable_name(name), value)
        {
            return format!("{shown}{name}={MASK}");
        }

        // A backslash only continues the line.
        if !word.is_empty() && word != "\\" {
            if is_secret_argument(previous, word) {
                return shown + MASK;
            }
            previous = word;
        }
        shown.push_str(piece);
    }
    shown
}

fn is_secret_argument(flag: &str, value: &str) -> bool {
    flag.starts_with('-') && !value.starts_with('-') && is_secret(&variable_name(flag), value)
}

fn variable_name(flag: &str) -> String {
    flag.trim_start_matches('-').replace('-', "_")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_hidden_in_variables_and_in_commands() {
        let mut file = json!([
            "redis-server --port 1 --requirepass hunter2",
            "redis-server\n--requirepass \\\n  hunter2",
            ["serve", "--db-password", "hunter2", "--port", "1"],
            ["MODE=a b", "API_TOKEN=hunter 2", "--secret-key=hunter2"],
            {"DB_PASSWORD": "hunter2", "MODE": "a"},
        ]);
        mask(&mut file);

        let expected = json!([
            "redis-server --port 1 --requirepass ***",
            "redis-server\n--requirepass \\\n  ***",
            ["serve", "--db-password", "***", "--port", "1"],
            ["MODE=a b", "API_TOKEN=***", "--secret-key=***"],
            {"DB_PASSWORD": "***", "MODE": "a"},
        ]);
        assert_eq!(file, expected);
    }
}
