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

/// Hides the secrets that are written out, as `NAME: VALUE`, `NAME=VALUE` or `--name=VALUE`.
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
        Json::Array(items) => items.iter_mut().for_each(mask),
        Json::String(text) => {
            if let Some((name, value)) = text.split_once('=')
                && is_secret(&name.trim_start_matches('-').replace('-', "_"), value)
            {
                *text = format!("{name}={MASK}");
            }
        }
        Json::Null | Json::Bool(_) | Json::Number(_) => {}
    }
}
