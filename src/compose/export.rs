//! Exports a project as a compose file for which `apply` is a no-op.
//!
//! Secret values are omitted; `x-maelstrom.secrets` lists the names of those stored in the cluster.

use serde_json::{Map, Value as Json, json};

use crate::admin::api::ProjectSpec;

/// Definition fields and their equivalent compose keys.
const FIELD_TO_COMPOSE_KEY: [(&str, &str); 11] = [
    ("image", "image"),
    ("command", "command"),
    ("entrypoint", "entrypoint"),
    ("env", "environment"),
    ("user", "user"),
    ("cwd", "working_dir"),
    ("hostname", "hostname"),
    ("read_only", "read_only"),
    ("cap_add", "cap_add"),
    ("cap_drop", "cap_drop"),
    ("labels", "labels"),
];

/// Builds the compose document for a project.
pub fn export(name: &str, spec: &ProjectSpec) -> Json {
    let mut services = Map::new();
    for (component, one) in &spec.components {
        let (mut own, mut service) = (
            one.definition.as_object().cloned().unwrap_or_default(),
            Map::new(),
        );
        if own.contains_key("image") {
            for (field, key) in FIELD_TO_COMPOSE_KEY {
                service.extend(own.remove(field).map(|value| (key.to_owned(), value)));
            }
        }
        // Export the variables under `x-maelstrom.env` if any looks like a secret, because under
        // `environment` it would become a secret on import.
        let is_plain = |(name, value): (&String, &Json)| {
            !super::service::is_secret(name, value.as_str().unwrap_or_default())
        };
        if service
            .get("environment")
            .and_then(Json::as_object)
            .is_some_and(|all| !all.iter().all(is_plain))
        {
            own.extend(
                service
                    .remove("environment")
                    .map(|all| ("env".to_owned(), all)),
            );
        }
        let after = one
            .after
            .iter()
            .filter_map(|other| spec.components.get(other));
        let after = Vec::from_iter(after.map(|other| Json::from(&*other.service)));
        let sources = spec
            .sources
            .iter()
            .filter(|(_, source)| source["component"] == **component);
        let sources = Map::from_iter(sources.map(|(name, source)| {
            let mut source = source.as_object().cloned().unwrap_or_default();
            source.remove("component");
            (name.clone(), source.into())
        }));
        if !after.is_empty() {
            service.insert("depends_on".to_owned(), after.into());
        }
        if !sources.is_empty() {
            own.insert("sources".to_owned(), sources.into());
        }
        if !one.secrets.is_empty() {
            own.insert(
                "secrets".to_owned(),
                Json::from_iter(one.secrets.keys().cloned()),
            );
        }
        if own.get("kind").is_some_and(|kind| kind == "job") {
            own.insert("run".to_owned(), one.runs.into());
        }
        service.insert("x-maelstrom".to_owned(), own.into());
        services.insert(one.service.clone(), service.into());
    }
    let mut file = json!({"name": name, "services": services, "x-maelstrom": {"infer": false}});
    if let Some(host) = &spec.host {
        file["x-maelstrom"]["host"] = host.as_str().into();
    }
    for (volume, policy) in &spec.snapshot_policies {
        let mut settings = json!(policy).as_object().cloned().unwrap_or_default();
        settings.retain(|_, value| !value.is_null());
        file["volumes"][volume] = json!({"name": volume, "x-maelstrom": settings});
    }
    escape(&mut file);
    file
}

/// Escapes `$` as `$$` to prevent interpolation.
pub fn escape(value: &mut Json) {
    match value {
        Json::String(text) => *text = text.replace('$', "$$"),
        Json::Array(items) => items.iter_mut().for_each(escape),
        Json::Object(entries) => entries.values_mut().for_each(escape),
        Json::Null | Json::Bool(_) | Json::Number(_) => {}
    }
}
