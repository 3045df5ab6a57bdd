//! The URLs that a release takes over from the previous one, and the ports that must serve them.

use std::num::NonZeroU16;

use maelstrom_base::id::ComponentName;
use maelstrom_deploy::release::Stage;
use maelstrom_model::Source;
use maelstrom_model::source::Trigger;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::releases::{ProjectState, ReleaseSide, is_same_trigger};
use serde::Deserialize as _;

/// A route whose URL a project had before the release that is in progress, and keeps.
#[derive(Debug, Clone)]
pub(crate) struct KeptRoute {
    pub(crate) url: String,
    /// `None` is the main port of each instance.
    pub(crate) port: Option<u16>,
    /// Whether the URL led to another port or service before.
    pub(crate) has_moved: bool,
    /// The route that had the URL before.
    pub(crate) previous: Source,
    /// The port to which that led, if it or its service named one.
    pub(crate) previous_port: Option<NonZeroU16>,
}

impl KeptRoute {
    /// The kept routes of a component. Empty unless a release of its project is rolling.
    pub(crate) fn all(definitions: &Definitions, name: &ComponentName) -> Vec<Self> {
        let state = |side| {
            let (project, row) = definitions.projects.containing(name)?;
            let state = definitions.releases.get(project, row.release.id, side)?;
            (row.release.stage == Stage::Rolling).then_some(state)
        };
        match (state(ReleaseSide::Before), state(ReleaseSide::Target)) {
            (Some(before), Some(target)) => Self::between(before, target, name),
            _ => Vec::new(),
        }
    }

    /// Those of them that move.
    pub(crate) fn moved(definitions: &Definitions, name: &ComponentName) -> Vec<Self> {
        let mut routes = Self::all(definitions, name);
        routes.retain(|route| route.has_moved);
        routes
    }

    /// The routes that a halted release was to move to another port of the same component.
    pub(crate) fn halted(definitions: &Definitions, name: &ComponentName) -> Vec<Self> {
        let state = |side| {
            let (project, row) = definitions.projects.containing(name)?;
            definitions.releases.get(project, row.halted()?.id, side)
        };
        let Some((before, target)) = state(ReleaseSide::Before).zip(state(ReleaseSide::Target))
        else {
            return Vec::new();
        };

        let mut routes = Self::between(before, target, name);
        routes.retain(|route| route.has_moved && route.previous.component == *name);
        routes
    }

    /// Whether `stored` is the route that had the URL before.
    pub(crate) fn replaces(&self, stored: &Source) -> bool {
        stored.component == self.previous.component && is_same_trigger(stored, &self.previous)
    }

    fn between(before: &ProjectState, target: &ProjectState, name: &ComponentName) -> Vec<Self> {
        let previous: Vec<_> = sources(before).collect();
        let mut kept = Vec::new();
        for new in sources(target).filter(|source| source.component == *name) {
            if let Trigger::Http(http) = &new.trigger
                && http.options.redirect.is_none()
                && let Some(old) = previous.iter().find(|old| is_same_trigger(old, &new))
            {
                let previous_port = declared_port(before, old);
                kept.push(Self {
                    url: format!("{}{}", http.host.as_deref().unwrap_or_default(), http.path),
                    port: http.port.map(u16::from),
                    has_moved: old.component != new.component
                        || previous_port != declared_port(target, &new),
                    previous: old.clone(),
                    previous_port,
                });
            }
        }
        kept
    }
}

fn sources(state: &ProjectState) -> impl Iterator<Item = Source> {
    let all = state.sources.iter();
    all.filter_map(|(name, doc)| Source::parse_stored(name, doc).ok())
}

/// The port that a route names, or else the one that its component does.
fn declared_port(state: &ProjectState, route: &Source) -> Option<NonZeroU16> {
    if let Trigger::Http(http) = &route.trigger
        && http.port.is_some()
    {
        return http.port;
    }
    NonZeroU16::deserialize(&state.components.get(&route.component)?.doc["port"]).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A project with one route, whose service `web` has `main_port`.
    fn project(main_port: u16, component: &str, http: &Value) -> ProjectState {
        let state = json!({
            "components": {"web": {"doc": {"port": main_port}}, "api": {"doc": {"port": 80}}},
            "sources": {"site": {"component": component, "http": http}},
        });
        serde_json::from_value(state).unwrap()
    }

    fn kept(before: &ProjectState, target: &ProjectState) -> Option<KeptRoute> {
        KeptRoute::between(before, target, &"web".parse().unwrap()).pop()
    }

    #[test]
    fn a_route_has_moved_if_its_url_leads_to_another_port_or_service() {
        let site = json!({"host": "a.test"});
        let on_port = |port: u16| json!({"host": "a.test", "port": port});
        let before = project(80, "web", &site);

        for (target, has_moved) in [
            (project(80, "web", &site), false),
            (project(81, "web", &on_port(80)), false),
            (project(81, "web", &site), true),
            (project(80, "web", &on_port(81)), true),
        ] {
            let route = kept(&before, &target).unwrap();
            assert_eq!(route.has_moved, has_moved, "{target:?}");
        }
        assert!(kept(&project(80, "api", &site), &before).unwrap().has_moved);
    }

    #[test]
    fn a_new_url_and_a_redirect_need_no_open_port() {
        let before = project(80, "web", &json!({"host": "a.test"}));

        for http in [
            json!({"host": "b.test"}),
            json!({"host": "a.test", "path": "/admin"}),
            json!({"host": "a.test", "redirect": "b.test"}),
        ] {
            assert!(
                kept(&before, &project(81, "web", &http)).is_none(),
                "{http}"
            );
        }
    }
}
