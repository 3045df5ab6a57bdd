//! Keeps the digest of an unchanged image tag for the services that have data, so that a deploy of
//! other code does not upgrade a database.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::ProjectSpec;
use maelstrom_base::id::ProjectName;
use maelstrom_model::Component;
use maelstrom_model::component::{Image, Kind, PullPolicy, Workload};
use maelstrom_model::image::ImagePin;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::releases::ProjectState;

/// What a deploy asks for the images of its components.
#[derive(Debug, Default)]
pub(crate) struct Pulls {
    /// Whether a component follows its tag, if that is not left to the rule for data.
    pub(crate) follows: BTreeMap<String, bool>,
    /// The components whose upload is a copy of a registry's image.
    pub(crate) stand_ins: BTreeSet<String>,
}

impl Pulls {
    /// A component that names its digest always gets that.
    pub(crate) fn of(spec: &ProjectSpec) -> Self {
        let mut pulls = Self::default();
        for (name, component) in &spec.components {
            let is_pinned = component.definition.get("pinned").is_some() && !component.stand_in;
            let follows = is_pinned.then_some(true).or(component.pull);
            pulls.follows.extend(follows.map(|it| (name.clone(), it)));
            pulls
                .stand_ins
                .extend(component.stand_in.then(|| name.clone()));
        }
        pulls
    }

    /// The image of a component, unless it is a build, or is pulled at every start.
    fn registry_image<'a>(&self, component: &'a Component) -> Option<&'a Image> {
        let is_stand_in = self.stand_ins.contains(component.name.as_str());
        image(component).filter(|it| it.pull == PullPolicy::Missing || is_stand_in)
    }
}

/// Gives the held tags of `target` their deployed images again. Returns a message for each service whose
/// tag has moved.
pub(crate) fn hold(
    definitions: &Definitions,
    project: &ProjectName,
    target: &mut ProjectState,
    pulls: &Pulls,
) -> Vec<String> {
    let row = definitions.projects.get(project).into_iter();
    let deployed: Vec<_> = row
        .flat_map(|row| &row.members.components)
        .filter_map(|name| Some(&*definitions.component(name)?.value))
        .collect();
    let requested: Vec<_> = target
        .components
        .iter()
        .filter_map(|(name, wanted)| definitions.wanted(name, wanted).ok())
        .collect();

    let mut messages = Vec::new();
    for new in &requested {
        if let Some(old) = holder(new, &requested, &deployed, pulls)
            && let Some(wanted) = target.components.get_mut(&new.name)
        {
            ImagePin::of(&old.to_doc()).apply(&mut wanted.doc);
            let service = &wanted.service;
            let tag = wanted.doc["image"].as_str().unwrap_or_default();
            messages.push(format!(
                "{service} keeps its image, although {tag} now names another; to update it, run `maelctl deploy --pull {service}`"
            ));
        }
    }
    messages
}

pub(crate) fn image(component: &Component) -> Option<&Image> {
    match &component.workload {
        Workload::Image(image) => Some(image),
        Workload::Command(_) => None,
    }
}

fn has_data(component: &Component) -> bool {
    component.kind != Kind::Job && !component.written_data().is_empty()
}

/// The deployed service whose image `new` keeps, if its tag now names another.
fn holder<'a>(
    new: &Component,
    requested: &[Component],
    deployed: &[&'a Component],
    pulls: &Pulls,
) -> Option<&'a Component> {
    let wanted = pulls.registry_image(new)?;
    let has_tag = |it: Option<&Image>| it.is_some_and(|it| it.reference == wanted.reference);

    let mut is_held = false;
    for other in requested
        .iter()
        .filter(|it| has_tag(pulls.registry_image(it)))
    {
        match pulls.follows.get(other.name.as_str()) {
            Some(true) if other.name == new.name => return None,
            Some(follows) => is_held |= !follows,
            None => is_held |= has_data(other),
        }
    }

    // A renamed service continues with the image that wrote its data.
    let shares_data = |old: &Component| !old.written_data().is_disjoint(&new.written_data());
    let old = deployed
        .iter()
        .filter(|old| has_tag(image(old)))
        .max_by_key(|old| (old.name == new.name, has_data(old), shares_data(old)))?;
    (is_held && image(old)?.pinned != wanted.pinned).then_some(old)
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
            let requested = file.map(|(name, tag, _)| service(name, tag, "2"));
            let follows = file
                .iter()
                .filter_map(|(name, _, pull)| Some(((*name).to_owned(), (*pull)?)));
            let pulls = Pulls {
                follows: follows.collect(),
                ..Pulls::default()
            };
            let held: Vec<_> = requested
                .iter()
                .filter(|new| holder(new, &requested, &deployed.each_ref(), &pulls).is_some())
                .map(|new| new.name.as_str())
                .collect();
            assert_eq!(held.join(" "), expected, "{file:?}");
        }
    }

    #[test]
    fn an_uploaded_copy_of_a_registry_image_is_held_but_a_build_is_not() {
        let uploaded = |digit| {
            let mut doc = service("db", "pg:17", digit).to_doc();
            doc["pull"] = "cluster".into();
            Component::parse(&"db".parse().unwrap(), &doc).unwrap()
        };
        let old = uploaded("1");

        for (new, is_stand_in, is_held) in [
            (uploaded("2"), true, true),
            (uploaded("2"), false, false),
            // The registry answers again.
            (service("db", "pg:17", "2"), false, true),
        ] {
            let pulls = Pulls {
                stand_ins: is_stand_in.then(|| "db".to_owned()).into_iter().collect(),
                ..Pulls::default()
            };
            let found = holder(&new, std::slice::from_ref(&new), &[&old], &pulls);
            assert_eq!(found.is_some(), is_held, "{pulls:?}");
        }
    }
}
