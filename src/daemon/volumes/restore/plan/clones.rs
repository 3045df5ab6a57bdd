//! Names the clones of a volume or a project. The results map each clone to its source.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{ApiError, RestoreSelector};
use maelstrom_base::id::ProjectName;
use maelstrom_catalog::Catalog;
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_registry::rows::volume_restores;

use super::{Planner, list};

type Clones = BTreeMap<String, String>;

impl Planner<'_> {
    /// The project that gets clones, if a project is cloned.
    pub(super) fn cloned_as(&self) -> Option<&String> {
        self.selector
            .project
            .as_ref()
            .and(self.selector.clone_as.as_ref())
    }

    fn exists(&self, volume: &str) -> bool {
        self.owners.contains_key(volume)
            || !volume_restores::owners(self.definitions, volume).is_empty()
    }

    pub(super) fn clone_volume(&self, source: &str, name: &str) -> Result<Clones, ApiError> {
        if self.exists(name) {
            return Err(ApiError::conflict(format!("volume {name} already exists"))
                .hint("choose another name"));
        }
        Ok([(name.to_owned(), source.to_owned())].into())
    }

    /// Replaces only earlier clones of the same volumes, unless the target is named twice, so that swapped
    /// names cannot overwrite production.
    pub(super) fn clone_project(&mut self, from: &str, to: &str) -> Result<Clones, ApiError> {
        let project: ProjectName = to
            .parse()
            .map_err(|error| ApiError::invalid(format!("--as: {error}")))?;
        if self.definitions.previews.0.contains_key(&project) {
            return Err(ApiError::conflict(format!(
                "{to} is a preview, which gets no data from other projects"
            )));
        }

        let may_replace = self.selector.replace.as_deref() == Some(to) && from != to;
        let sources = self.volumes_of(from)?;
        self.newer = self.newer_than_point(&sources);

        let mut clones = Clones::new();
        for source in &sources - &self.newer {
            let Some(name) = rename(&source, from, to) else {
                self.errors.push(ApiError::conflict(format!(
                    "volume {source} is not cloned, because its name lacks that of the project; clone it on its own, and use that name in the file of {to}"
                )));
                continue;
            };

            let origin = self
                .definitions
                .owners
                .of_volume(&name)
                .and_then(|it| it.clone_of.as_ref());
            if !self.definitions.wants_snapshots(&source) && self.history(&source).is_empty() {
                self.warnings.push(format!(
                    "volume {source} is not cloned, because it has no snapshots"
                ));
            } else if self.exists(&name) && origin != Some(&source) && !may_replace {
                let message =
                    format!("volume {name} already exists, and is not a clone of {source}");
                return Err(ApiError::conflict(message).hint(format!("`--project` names the source and `--as` the copy; to overwrite the data of {to} with that of {from}, add `--replace {to}`")));
            } else {
                clones.insert(name, source);
            }
        }

        if clones.is_empty() && self.errors.is_empty() {
            return Err(ApiError::conflict(format!(
                "project {from} has no volume that can be cloned"
            )));
        }
        self.warnings.push(format!(
            "the data keeps the passwords and accounts of {from}, and whoever may deploy {to} can read it"
        ));
        Ok(clones)
    }
}

/// Warns if the project that gets clones has other secrets than their source.
pub(super) fn compare_secrets(catalog: &Catalog, selector: &RestoreSelector) -> Option<String> {
    let (from, to) = selector.project.as_ref().zip(selector.clone_as.as_ref())?;
    let project = from.parse().ok()?;
    let secrets: Vec<_> = {
        let definitions = catalog.read();
        let services = &definitions.projects.get(&project)?.members.components;
        let all = definitions.settings.iter().filter(|(_, it)| it.is_secret());
        all.filter_map(|(key, _)| {
            Some((key.component.filter(|it| services.contains(it))?, key.name))
        })
        .collect()
    };

    let differing = secrets.iter().filter_map(|(service, name)| {
        let other = rename(service.as_str(), from, to)?.parse().ok()?;
        (catalog.setting(&other, name)? != catalog.setting(service, name)?).then_some(name)
    });
    let names: BTreeSet<_> = differing.map(ToString::to_string).collect();
    (!names.is_empty()).then(|| {
        format!(
            "these secrets of {to} differ from those of {from}: {}; if the data has one of them as a password, change it there after the restore",
            list(&names)
        )
    })
}

/// The name that the same file gives a volume in project `to`. One that an image declares is called
/// `maelstrom-CLUSTER-PROJECT-SERVICE` and so on.
fn rename(volume: &str, from: &str, to: &str) -> Option<String> {
    let replace = |name: &str| {
        let rest = name.strip_prefix(from)?;
        rest.starts_with(['_', '-']).then(|| format!("{to}{rest}"))
    };
    replace(volume).or_else(|| {
        let (cluster, rest) = volume.strip_prefix("maelstrom-")?.split_once('-')?;
        Some(format!("maelstrom-{cluster}-{}", replace(rest)?))
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_clone_has_the_name_that_its_project_would_give_it() {
        for (volume, expected) in [
            ("shop_shop_data", Some("test_shop_data")),
            (
                "maelstrom-1a2b3c-shop-db.data",
                Some("maelstrom-1a2b3c-test-db.data"),
            ),
            ("shopping", None),
            ("old_shop_data", None),
        ] {
            assert_eq!(super::rename(volume, "shop", "test").as_deref(), expected);
        }
    }
}
