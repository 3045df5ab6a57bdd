//! Checks a password or token file when a route gets it: by a release, `es put` or `secret put`.
//!
//! A file that is in use already passes as it is. The monitor reports its unusable lines, which must not
//! hold up other changes.

use maelstrom_admin::api::ApiError;
use maelstrom_catalog::Catalog;
use maelstrom_model::Source;
use maelstrom_model::cfg::{CfgKey, CfgName};
use maelstrom_proxy::components::ComponentLookup as _;
use maelstrom_proxy::ingress::login_file::LoginFile;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_registry::rows::settings::{self, SettingRows};

/// Checks the routes of a release's components, whose files the release may bring itself.
pub(super) fn check_release(
    catalog: &Catalog,
    owner: &ReleaseOwner,
    before: &ProjectState,
    target: &ProjectState,
) -> Result<(), ApiError> {
    // The plan of the sources reports an invalid one.
    let wanted = catalog.read().wanted_sources(owner, target, None);
    let mut routes = wanted.unwrap_or_default();
    routes.extend(deployed(catalog, |route| {
        target.components.contains_key(&route.component)
            && !before.sources.contains_key(&route.name)
    }));

    for route in &routes {
        let component = target.components.get(&route.component);
        for (kind, name) in LoginFile::of(route) {
            let file = match component.and_then(|it| it.settings.get(name.as_str())) {
                Some(row) => {
                    let key = CfgKey {
                        component: Some(route.component.clone()),
                        name: name.clone(),
                    };
                    let row_key = SettingRows::key(&key.row_name())?;
                    catalog.cluster_key.decrypt(&row_key, &row.row()).ok()
                }
                None => catalog.setting(&route.component, name),
            };

            // A hostname may move to another service, and take its file along.
            let is_related = |old: &Source| {
                before.sources.contains_key(&old.name) || is_same_setting(catalog, old, route, name)
            };
            check(catalog, kind, name, &file.unwrap_or_default(), is_related)?;
        }
    }
    Ok(())
}

pub(crate) fn check_route(catalog: &Catalog, route: &Source) -> Result<(), ApiError> {
    for (kind, name) in LoginFile::of(route) {
        let file = catalog.setting(&route.component, name).unwrap_or_default();
        check(catalog, kind, name, &file, |old| {
            old.name == route.name || is_same_setting(catalog, old, route, name)
        })?;
    }
    Ok(())
}

/// Checks the new value of a setting for the routes that would read it.
pub(crate) fn check_setting(catalog: &Catalog, key: &CfgKey, file: &[u8]) -> Result<(), ApiError> {
    let users = settings::sources_using(&catalog.read(), key);
    for route in deployed(catalog, |route| users.contains(&route.name)) {
        for (kind, name) in LoginFile::of(&route).filter(|(_, name)| **name == key.name) {
            check(catalog, kind, name, file, |old| old.name == route.name)?;
        }
    }
    Ok(())
}

/// Only related routes count as users of `file`, so that a refusal tells nothing about the secrets of
/// other projects.
fn check(
    catalog: &Catalog,
    kind: LoginFile,
    name: &CfgName,
    file: &[u8],
    is_related: impl Fn(&Source) -> bool,
) -> Result<(), ApiError> {
    let Err(error) = kind.check_new(file) else {
        return Ok(());
    };

    let users = deployed(catalog, |old| {
        LoginFile::of(old).any(|it| it == (kind, name))
    });
    let has_file = |old: &Source| catalog.setting(&old.component, name).as_deref() == Some(file);
    if users.iter().any(|old| is_related(old) && has_file(old)) {
        return Ok(());
    }
    Err(ApiError::invalid(format!(
        "nothing was changed: in secret {name}, {error}"
    )))
}

/// The routes that have a login and match `filter`.
fn deployed(catalog: &Catalog, filter: impl Fn(&Source) -> bool) -> Vec<Source> {
    let definitions = catalog.read();
    let all = definitions.sources.values().map(|entry| &*entry.value);
    let routes = all.filter(|route| LoginFile::of(route).next().is_some() && filter(route));
    routes.cloned().collect()
}

fn is_same_setting(catalog: &Catalog, a: &Source, b: &Source, name: &CfgName) -> bool {
    let definitions = catalog.read();
    let key = |route: &Source| definitions.settings.effective(&route.component, name).0;
    key(a) == key(b)
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::{ClusterId, NodeId};
    use maelstrom_base::time::Wall;
    use maelstrom_catalog::ClusterKey;
    use maelstrom_crdt::{Hlc, Registry};
    use maelstrom_registry::rows::releases::{DesiredComponent, SettingRow};
    use maelstrom_registry::rows::sources::SourceRows;
    use maelstrom_registry::rows::{Definitions, json_row};
    use maelstrom_registry::secrets;
    use maelstrom_transport::token::Secret;
    use serde_json::json;

    use super::*;

    const PLAIN: &[u8] = b"ann:hush";

    fn route(component: &str) -> Source {
        let doc =
            json!({"component": component, "http": {"host": "a.test", "basic_auth": "USERS"}});
        Source::parse(&component.parse().unwrap(), &doc).unwrap()
    }

    /// A cluster in which an earlier version has given the route `blue` a plain password.
    fn catalog(setting: &str) -> Catalog {
        let blue = route("blue");
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        for write in [
            SettingRows::write(&setting.to_owned(), Some(secrets::plain(PLAIN))),
            SourceRows::write(&blue.name, Some(json_row(&blue.to_doc()))),
        ] {
            registry.write(vec![write.unwrap()], Wall(1)).unwrap();
        }
        let key = ClusterKey::new(ClusterId(1), &Secret::from_bytes([1; 32]));
        Catalog::new(Definitions::of(&registry), key)
    }

    /// A project with one service and its route, which brings `file`.
    fn project(service: &str, file: &[u8]) -> ProjectState {
        let route = route(service);
        let component = DesiredComponent {
            settings: [("USERS".to_owned(), SettingRow::from(&secrets::plain(file)))].into(),
            ..DesiredComponent::default()
        };
        ProjectState {
            sources: [(route.name.clone(), route.to_doc())].into(),
            components: [(route.component, component)].into(),
            ..ProjectState::default()
        }
    }

    #[test]
    fn a_project_deploys_its_plain_passwords_until_they_change() {
        let catalog = catalog("blue/USERS");
        let owner = ReleaseOwner::Project("shop".parse().unwrap());
        let passes = |before: &ProjectState, service: &str, file: &[u8]| {
            check_release(&catalog, &owner, before, &project(service, file)).is_ok()
        };
        let before = project("blue", PLAIN);

        assert!(passes(&before, "blue", PLAIN) && passes(&before, "green", PLAIN));
        assert!(!passes(&before, "blue", b"ann:hush\nbob:new"));
        assert!(!passes(&ProjectState::default(), "green", PLAIN));
    }

    #[test]
    fn a_shared_file_that_is_in_use_passes_until_it_changes() {
        let key = CfgKey {
            component: None,
            name: "USERS".parse().unwrap(),
        };
        let catalog = catalog(&key.row_name());

        assert!(check_route(&catalog, &route("green")).is_ok());
        assert!(check_setting(&catalog, &key, PLAIN).is_ok());
        assert!(check_setting(&catalog, &key, b"ann:other").is_err());
    }
}
