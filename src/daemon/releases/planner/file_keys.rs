//! Names the changed fields of a service as its Compose file does.

use maelstrom_model::Component;

/// The fields whose key in the file has another name. The first match wins.
const KEYS: [(&str, &str); 16] = [
    ("env", "environment"),
    ("cfg", "secrets"),
    ("cwd", "working_dir"),
    ("cpu", "cpus"),
    ("health.command", "healthcheck.test"),
    ("health.failures", "healthcheck.retries"),
    ("health", "healthcheck"),
    ("memory.limit", "mem_limit"),
    ("memory.reserve", "mem_reservation"),
    ("network_aliases", "networks"),
    ("port", "routed port"),
    ("publish", "published ports"),
    ("restart_limit", "restart limit"),
    ("restart_policy", "restart"),
    ("sleep_after", "idle"),
    ("stop.grace", "stop_grace_period"),
];

/// The fields that follow from other services, or from fields that are shown.
const DERIVED: [&str; 5] = ["direct", "instances", "network_links", "peers", "uses"];

/// Renames `fields`, each a path with an optional `: DETAIL`, and drops those that the user did not change.
pub(super) fn rename(fields: Vec<String>, old: &Component, new: &Component) -> Vec<String> {
    let mut named = Vec::new();
    let mut derived = DERIVED.to_vec();
    if replicas(old) != replicas(new) {
        named.push(format!("replicas: {} -> {}", replicas(old), replicas(new)));
        derived.extend(["hostname", "network_aliases", "restart_policy"]);
    }
    if old.port != new.port {
        derived.extend(["expose", "max_body"]);
    }

    for field in fields {
        let rest_after = |path: &str| {
            let rest = field.strip_prefix(path)?;
            (rest.is_empty() || rest.starts_with(['.', ':'])).then_some(rest)
        };
        if derived.iter().all(|path| rest_after(path).is_none()) {
            let mut keys = KEYS.iter();
            let renamed = keys.find_map(|(path, key)| Some(format!("{key}{}", rest_after(path)?)));
            named.push(renamed.unwrap_or_else(|| field.clone()));
        }
    }
    named
}

/// The number of instances, as `maelctl scale` takes it.
fn replicas(component: &Component) -> String {
    match (component.min_instances, component.max_instances.get()) {
        _ if component.is_global => "one per node".to_owned(),
        (min, max) if min == max => min.to_string(),
        (min, max) => format!("{min}-{max}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn changes(patch: &Value) -> Vec<String> {
        let name = "web".parse().expect("a name");
        let doc = json!({"image": "app", "min": 1, "max": 1, "port": 8000, "hostname": "web"});
        let old = Component::parse(&name, &doc).expect("valid");
        let new = Component::parse(&name, &old.merged(patch)).expect("valid");
        rename(super::super::fields(&old, &new), &old, &new)
    }

    #[test]
    fn a_change_has_the_words_of_the_file() {
        let scaled = json!({"instances": {"min": 3, "max": 3, "per_node": null}, "hostname": null});
        assert_eq!(changes(&scaled), ["replicas: 1 -> 3"]);

        let unrouted = json!({"port": null, "expose": [8000], "env": {"A": "1"}});
        assert_eq!(
            changes(&unrouted),
            ["environment.A", "routed port: 8000 -> none"]
        );
        assert!(changes(&json!({"peers": ["db=shop-db"]})).is_empty());
    }
}
