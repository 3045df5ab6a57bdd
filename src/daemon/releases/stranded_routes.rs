//! Completes the move of a URL that a halted release has left on its previous port.
//!
//! A release moves a URL only to a port that is open. If it halts before that, its new version stays
//! deployed, and may yet start, replace the old one and so close the previous port.

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_base::id::ComponentName;
use maelstrom_model::Source;
use maelstrom_model::source::Trigger;
use maelstrom_placement::controller::Scope;
use maelstrom_registry::rows::projects::ReleaseOwner;
use maelstrom_registry::rows::releases::{ReleaseSide, is_same_trigger};
use maelstrom_registry::rows::{Definitions, sources};

use crate::agent::kept_routes::KeptRoute;
use crate::context::Context;
use crate::context::controller::{BoxError, Controller};

/// A pass only reads in-memory state, unless a route is due.
const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct StrandedRouteController(pub(crate) Arc<Context>);

impl Controller for StrandedRouteController {
    const NAME: &str = "stranded-routes";
    type Key = ComponentName;
    type State = ();

    fn keys(&mut self) -> BTreeSet<ComponentName> {
        let definitions = self.0.catalog.read();
        let projects = definitions.projects.values();
        let halted = projects.filter(|project| project.halted().is_some());
        halted
            .flat_map(|project| project.members.components.iter().cloned())
            .collect()
    }

    fn scope(&self, name: &ComponentName) -> Scope {
        Scope::owner(name)
    }

    async fn reconcile(&mut self, name: &ComponentName, (): &mut ()) -> Result<(), BoxError> {
        let routes = due_routes(&self.0.catalog.read(), name).unwrap_or_default();
        if routes.is_empty() || !self.only_new_version_serves(name) {
            return Ok(());
        }

        let edit = sources::apply(routes, Vec::new());
        self.0.audited_edit(edit).await?;
        tracing::info!(
            component = %name,
            "moved the routes of a halted release, because their previous ports have closed and the new ones are open"
        );
        Ok(())
    }

    async fn wait(&mut self) {
        tokio::time::sleep(INTERVAL).await;
    }
}

impl StrandedRouteController {
    /// Until then, the old version still needs its ports, and may be the one that recorded them.
    fn only_new_version_serves(&self, name: &ComponentName) -> bool {
        let fingerprint = {
            let definitions = self.0.catalog.read();
            let current = definitions.component(name);
            current.map(|current| definitions.fingerprint(&current.value))
        };

        let status = self.0.view.status();
        let serving = status.instance_reports(name).filter(|it| it.serves());
        let versions: BTreeSet<_> = serving.map(|it| it.fingerprint).collect();
        fingerprint.is_some_and(|current| versions == [&*current].into())
    }
}

/// The routes of a halted release whose previous port is closed, and whose new one is open. `None`
/// if the release has not reached the service, or another one is in progress.
fn due_routes(definitions: &Definitions, name: &ComponentName) -> Option<Vec<Source>> {
    let (owner, project) = definitions.projects.containing(name)?;
    let release = project.halted()?;
    let target = definitions
        .releases
        .get(owner, release.id, ReleaseSide::Target)?;
    let wanted = target.components.get(name)?;
    let is_undo = release.undo_to.is_some();
    if project.release.is_open() || definitions.differs(name, wanted, &project.members, is_undo) {
        return None;
    }

    let main_port = definitions.component(name)?.value.named_port();
    let port_of = |route: &Source| match &route.trigger {
        Trigger::Http(http) => http.port.or(main_port),
        Trigger::Tcp(_) | Trigger::Cron(_) | Trigger::Sqs(_) => None,
    };
    let open = definitions.observations.listening(name);
    let is_open = |port: Option<NonZeroU16>| port.is_some_and(|port| open.contains(&port.get()));

    let owner = ReleaseOwner::Project(owner.clone());
    let mut due = Vec::new();
    for kept in KeptRoute::halted(definitions, name) {
        // A route that someone has pointed elsewhere since the halt is left alone.
        if let Some(stored) = definitions.sources.get(&kept.previous.name)
            && kept.replaces(&stored.value)
            && port_of(&stored.value) == kept.previous_port
            && !is_open(kept.previous_port)
        {
            // The whole route is taken, because the new port may come with new protections.
            let routes = definitions.wanted_sources(&owner, target, None).ok()?;
            let new = routes
                .into_iter()
                .find(|new| is_same_trigger(new, &stored.value) && is_open(port_of(new)));
            due.extend(new.map(|new| Source {
                name: kept.previous.name,
                ..new
            }));
        }
    }
    Some(due)
}
