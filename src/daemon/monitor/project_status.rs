//! Sums up in one word what a project is doing.

use maelstrom_admin::api::ProjectStatus::{
    self, Asleep, Degraded, Down, Running, Starting, Stopped,
};
use maelstrom_deploy::release::Project;
use maelstrom_model::Component;
use maelstrom_model::component::Kind;
use maelstrom_node::sleep::SleepPhase;
use maelstrom_node::status::StatusView;
use maelstrom_proxy::components::ComponentLookup as _;

use crate::context::Context;

pub(crate) fn project_status(context: &Context, project: &Project) -> ProjectStatus {
    let mut services = Vec::new();
    let mut jobs = Vec::new();
    for name in &project.members.components {
        let Some((component, _)) = context.catalog.live(name) else {
            continue;
        };
        let is_routed = context.catalog.read().sources.is_routed(name);
        let status = service_status(&context.view.status(), &component, project);
        let has_failed = {
            let definitions = context.catalog.read();
            definitions.final_failure(&component).is_some()
                && !definitions.overrides.of(name).is_stopped
        };
        if has_failed && component.is_completed() {
            services.push((Down, is_routed));
        } else if component.kind == Kind::Job || (component.is_completed() && !is_routed) {
            jobs.push((status, is_routed));
        } else {
            services.push((status, is_routed));
        }
    }

    combine(if services.is_empty() {
        &jobs
    } else {
        &services
    })
}

fn service_status(view: &StatusView, component: &Component, project: &Project) -> ProjectStatus {
    let name = &component.name;
    let sleep = view.sleep_status(component);
    let instances = || view.instance_reports(name);
    let ready = instances().filter(|it| it.serves()).count();
    let is_home_down = component
        .home
        .as_ref()
        .is_some_and(|it| !view.nodes.contains_key(&it.node));

    if component.overrides.is_stopped {
        Stopped
    } else if view.is_asleep(component) {
        Asleep
    } else if ready > 0 {
        let is_short = ready < component.remaining_min() as usize;
        let loads = view
            .loads
            .get(name)
            .into_iter()
            .flat_map(|loads| loads.values());
        if is_short
            || loads
                .flat_map(|load| &load.instances)
                .any(|it| it.unhealthy)
        {
            Degraded
        } else {
            Running
        }
    } else if is_home_down || view.start_failures(name).any(|it| it.count > 0) {
        Down
    } else if component.min_instances == 0 {
        Running
    } else if instances().next().is_some()
        || project.release.is_open()
        || sleep.is_some_and(|it| it.phase == SleepPhase::Waking)
    {
        Starting
    } else {
        Down
    }
}

/// Combines the statuses of services, each with whether it has a route.
fn combine(services: &[(ProjectStatus, bool)]) -> ProjectStatus {
    let any = |wanted| services.iter().any(|(status, _)| *status == wanted);
    let has_routes = services.iter().any(|(_, is_routed)| *is_routed);
    let mut visible = services
        .iter()
        .filter(|(_, is_routed)| *is_routed == has_routes);

    if services.iter().all(|(status, _)| *status == Stopped) {
        Stopped
    } else if visible.all(|(status, _)| matches!(status, Down | Stopped)) {
        Down
    } else if any(Asleep) {
        Asleep
    } else if any(Down) || any(Stopped) || any(Degraded) {
        Degraded
    } else if any(Starting) {
        Starting
    } else {
        Running
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_is_down_with_its_site_and_degraded_with_any_other_service() {
        for (web, worker, expected) in [
            (Running, Running, Running),
            (Running, Starting, Starting),
            (Running, Down, Degraded),
            (Running, Stopped, Degraded),
            (Down, Running, Down),
            (Stopped, Asleep, Down),
            (Asleep, Stopped, Asleep),
            (Stopped, Stopped, Stopped),
        ] {
            assert_eq!(
                combine(&[(web, true), (worker, false)]),
                expected,
                "{web}, {worker}"
            );
        }
        assert_eq!(combine(&[(Down, false), (Running, false)]), Degraded);
        assert_eq!(combine(&[(Down, false), (Stopped, false)]), Down);
    }
}
