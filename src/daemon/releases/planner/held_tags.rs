//! Keeps the digest of an unchanged image tag for the services that have data, so that a deploy of
//! other code does not upgrade a database.

use std::collections::BTreeMap;

use maelstrom_admin::api::ProjectSpec;
use maelstrom_base::id::ProjectName;
use maelstrom_model::Component;
use maelstrom_model::component::{Image, Kind, PullPolicy, Workload};
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::releases::ProjectState;

/// The `pull` of each component that sets it. One that names its digest always gets that.
pub(crate) fn requested_pulls(spec: &ProjectSpec) -> BTreeMap<String, bool> {
    let pulls = spec.components.iter().filter_map(|(name, component)| {
        let is_pinned = component.definition.get("pinned").is_some();
        Some((name.clone(), is_pinned || component.pull?))
    });
    pulls.collect()
}

/// Gives the held tags of `target` their deployed digests again. Returns a message for each service
/// whose tag has moved.
pub(crate) fn hold(
    definitions: &Definitions,
    project: &ProjectName,
    target: &mut ProjectState,
    pulls: &BTreeMap<String, bool>,
) -> Vec<String> {
    let row = definitions.projects.get(project).into_iter();
    let deployed: Vec<_> = row
        .flat_map(|row| &row.members.components)
        .filter_map(|name| Some(&*definitions.component(name)?.value))
        .collect();
    let requested: Vec<_> = target
        .components
        .iter()
        .filter_map(|(name, wanted)| {
            let pull = pulls.get(name.as_str()).copied();
            Some((definitions.wanted(name, wanted).ok()?, pull))
        })
        .collect();

    let mut messages = Vec::new();
    for (new, _) in &requested {
        if let Some((tag, digest)) = held_digest(new, &requested, &deployed)
            && let Some(wanted) = target.components.get_mut(&new.name)
        {
            wanted.doc["pinned"] = format!("{tag}@{digest}").into();
            let service = &wanted.service;
            messages.push(format!(
                "{service} keeps its image, although {tag} has a newer one; to update it, run `maelctl deploy --pull {service}`"
            ));
        }
    }
    messages
}

/// The image of a component, unless it is built, uploaded, or pulled at every start.
fn registry_image(component: &Component) -> Option<&Image> {
    match &component.workload {
        Workload::Image(image) if image.pull == PullPolicy::Missing => Some(image),
        Workload::Image(_) | Workload::Command(_) => None,
    }
}

fn has_data(component: &Component) -> bool {
    component.kind != Kind::Job && !component.written_data().is_empty()
}

/// The tag of `new` and the digest that it keeps, if the registry now has another.
fn held_digest<'a>(
    new: &'a Component,
    requested: &[(Component, Option<bool>)],
    deployed: &[&'a Component],
) -> Option<(&'a str, &'a str)> {
    let image = registry_image(new)?;
    let has_tag =
        |other: &Component| registry_image(other).is_some_and(|it| it.reference == image.reference);

    let mut is_held = false;
    for (other, pull) in requested.iter().filter(|(other, _)| has_tag(other)) {
        match pull {
            Some(true) if other.name == new.name => return None,
            Some(pull) => is_held |= !pull,
            None => is_held |= has_data(other),
        }
    }

    // A renamed service continues with the image that wrote its data.
    let shares_data = |old: &Component| !old.written_data().is_disjoint(&new.written_data());
    let old = deployed
        .iter()
        .filter(|old| has_tag(old))
        .max_by_key(|old| (old.name == new.name, has_data(old), shares_data(old)))?;
    let digest = registry_image(old)?.pinned.as_ref()?;
    (is_held && image.pinned.as_ref() != Some(digest)).then_some((&image.reference, digest))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A service whose digest repeats `digit`. Those named `db...` have a volume.
    fn service(name: &str, tag: &str, digit: &str) -> Component {
        let volumes: &[&str] = if name.starts_with("db") {
            &["data:/data"]
        } else {
            &[]
        };
        let pinned = format!("{tag}@sha256:{}", digit.repeat(64));
        let doc = json!({"image": tag, "pinned": pinned, "volumes": volumes});
        Component::parse(&name.parse().unwrap(), &doc).unwrap()
    }

    #[test]
    fn a_moved_tag_is_held_by_data_or_by_request() {
        let deployed = [("db", "pg:17"), ("admin", "pg:17"), ("web", "app:1")]
            .map(|(name, tag)| service(name, tag, "1"));
        for (file, expected) in [
            ([("db", "pg:17", None), ("web", "app:1", None)], "db"),
            (
                [("db", "pg:17", None), ("admin", "pg:17", None)],
                "db admin",
            ),
            ([("db2", "pg:17", None), ("new", "pg:17", None)], "db2 new"),
            ([("db", "pg:17", Some(true)), ("admin", "pg:17", None)], ""),
            (
                [("db", "pg:17", None), ("admin", "pg:17", Some(true))],
                "db",
            ),
            (
                [("db", "pg:18", None), ("web", "app:1", Some(false))],
                "web",
            ),
        ] {
            let requested = file.map(|(name, tag, pull)| (service(name, tag, "2"), pull));
            let held: Vec<_> = requested
                .iter()
                .filter(|(new, _)| held_digest(new, &requested, &deployed.each_ref()).is_some())
                .map(|(new, _)| new.name.as_str())
                .collect();
            assert_eq!(held.join(" "), expected, "{file:?}");
        }
    }
}
