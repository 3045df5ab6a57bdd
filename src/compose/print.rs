//! Shows the merged file, as `docker compose config` does, but without the values of secrets.

use serde_json::Value as Json;

use super::service::is_secret;
use super::variables::MASK;
use super::{ComposeFiles, Diagnostics, loader};

impl ComposeFiles {
    /// The merged and interpolated files. On failure, records an error in `diagnostics` and returns
    /// `None`.
    pub fn merged(&self, diagnostics: &Diagnostics) -> Option<Json> {
        let (root, _) = loader::load(self, diagnostics)?;
        let mut file = self.variables.masked(&root, diagnostics).json();
        file["name"] = self.name.as_str().into();

        for (key, section) in file.as_object_mut()? {
            // Anchors may be defined in an extension, and the names of services are no variables.
            match section.as_object_mut() {
                Some(services) if key == "services" => services.values_mut().for_each(mask),
                _ if key.starts_with("x-") => mask(section),
                _ => {}
            }
        }
        (!diagnostics.has_errors()).then_some(file)
    }
}

/// Hides the secrets that are written out, as `NAME: VALUE` or as `NAME=VALUE`.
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
                && is_secret(name, value)
            {
                *text = format!("{name}={MASK}");
            }
        }
        Json::Null | Json::Bool(_) | Json::Number(_) => {}
    }
}
