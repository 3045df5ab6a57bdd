//! Merges override files and extended services by the [rules] of the Compose specification.
//!
//! [rules]: https://compose-spec.github.io/compose-spec/13-merge.html

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::schema::{KeyPath, Shape};
use super::yaml::{Node, Value};

/// Merges each file into the ones before it.
pub(super) fn merge_all(documents: Vec<Node>) -> Option<Node> {
    documents.into_iter().reduce(|mut root, later| {
        merge(&KeyPath::default(), &mut root, later);
        root
    })
}

/// Merges the value that a later file has at `path` into that of the earlier files.
pub(super) fn merge(path: &KeyPath, earlier: &mut Node, mut later: Node) {
    if is_replaced(path, earlier, &later) {
        *earlier = later;
        return;
    }
    expand(path, earlier);
    expand(path, &mut later);

    match (&mut earlier.value, &mut later.value) {
        (Value::Map(entries), Value::Map(new)) => {
            // A list of `NAME=VALUE` may repeat a name, and then its last value counts.
            let names = entries.iter().map(|(name, _)| name.clone());
            let mut positions: BTreeMap<_, _> = names.zip(0..).collect();
            for (name, node) in new.drain(..) {
                let at = *positions.entry(name.clone()).or_insert(entries.len());
                match entries.get_mut(at) {
                    Some((_, old)) => merge(&path.child(&name), old, node),
                    None => entries.push((name, node)),
                }
            }
        }
        (Value::List(items), Value::List(new)) => {
            // Equal relative paths from different directories are not duplicates.
            let identity = |item: &Node| {
                let dir = item.scope.as_ref().map(|scope| scope.dir.clone());
                (item.json().to_string(), dir)
            };
            let repeated: BTreeSet<_> = new.iter().map(identity).collect();
            items.retain(|item| !repeated.contains(&identity(item)));
            items.append(new);
        }
        (Value::Map(_) | Value::List(_), Value::Null) => {}
        _ => *earlier = later,
    }
}

fn is_replaced(path: &KeyPath, earlier: &Node, later: &Node) -> bool {
    let is_special = match path.name().as_str() {
        "x-maelstrom.command" | "x-maelstrom.entrypoint" | "x-maelstrom.health.command" => true,
        // One driver does not know the options of another.
        "logging" => {
            let drivers = earlier.get_text("driver").zip(later.get_text("driver"));
            drivers.is_some_and(|(old, new)| old != new)
        }
        _ => false,
    };
    is_special || later.replaces || path.shape() == Shape::COMMAND
}

/// Rewrites a value that has several syntaxes in the one that can be merged.
fn expand(path: &KeyPath, node: &mut Node) {
    let entry = |name: &str, text: &str| (name.to_owned(), node.with(Value::Text(text.to_owned())));

    node.value = match (path.name().as_str(), &node.value) {
        ("build", Value::Text(context)) => Value::Map(vec![entry("context", context)]),
        ("extra_hosts" | "build.extra_hosts", Value::List(_)) => return,
        ("extra_hosts" | "build.extra_hosts", Value::Map(hosts)) => {
            let lines = hosts.iter().flat_map(|(host, addresses)| {
                let addresses = addresses.items().iter().filter_map(Node::text);
                addresses.map(move |address| Value::Text(format!("{host}={address}")))
            });
            Value::List(lines.map(|line| node.with(line)).collect())
        }
        ("depends_on", Value::List(_)) => {
            let defaults = vec![
                entry("condition", "service_started"),
                entry("required", "true"),
            ];
            let mut services = node.pairs();
            for (_, service) in &mut services {
                service.value = Value::Map(defaults.clone());
            }
            Value::Map(services)
        }
        (_, Value::List(_)) if path.shape() == Shape::LIST_OR_MAP => Value::Map(node.pairs()),
        (_, Value::Text(_)) if path.shape() == Shape::TEXT_OR_LIST => {
            Value::List(vec![node.clone()])
        }
        _ => return,
    };
}

/// Keeps only the last of an interpolated service's files and devices for each path in the container.
pub(super) fn keep_last_for_each_target(service: &mut Node) {
    for key in ["secrets", "configs", "devices"] {
        if let Some(Value::List(items)) = service.get_mut(key).map(|list| &mut list.value) {
            let mut seen = BTreeSet::new();
            items.reverse();
            items.retain(|item| seen.insert(target(key, item)));
            items.reverse();
        }
    }
}

/// The path in the container of an item of the list `key`.
pub(super) fn target(key: &str, item: &Node) -> PathBuf {
    let source = item.key_or_text("source");
    let mut paths = source.split(':').filter(|_| key == "devices");
    let default = paths.rfind(|part| part.starts_with('/'));

    let dir = if key == "secrets" {
        "/run/secrets"
    } else {
        "/"
    };
    Path::new(dir).join(item.get_text("target").or(default).unwrap_or(source))
}
