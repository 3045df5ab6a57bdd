//! Sums up in one word what a project is doing.

use maelstrom_admin::api::ProjectStatus::{
    self, Asleep, Degraded, Down, Running, Starting, Stopped,
};
use maelstrom_deploy::release::Project;
use maelstrom_deploy::{ServicePhase, ServiceStatus};
use maelstrom_model::component::Kind;
use maelstrom_node::sleep::SleepPhase;

use crate::context::Context;
use crate::releases::status::Service;

pub(crate) fn project_status(context: &Context, project: &Project) -> ProjectStatus {
    let mut services = Vec::new();
    let mut jobs = Vec::new();
    for name in &project.members.components {
        let Some(service) = Service::find(context, name) else {
            continue;
        };
        let status = service.status(context);

        let (is_routed, is_stopped) = {
            let definitions = context.catalog.read();
            let is_stopped = definitions.overrides.of(name).is_stopped;
            (definitions.sources.is_routed(name), is_stopped)
        };
        let sleep = context
            .view
            .status()
            .sleep_status(&service.component)
            .map(|it| it.phase);
        let is_due = project.release.is_open() || sleep == Some(SleepPhase::Waking);

        let word = if is_stopped {
            Stopped
        } else {
            in_a_word(&status, is_routed, is_due)
        };
        let has_ended = service.component.is_completed() && word == Stopped;
        if service.component.kind == Kind::Job || (has_ended && !is_routed) {
            jobs.push((word, is_routed));
        } else {
            services.push((word, is_routed));
        }
    }

    combine(if services.is_empty() {
        &jobs
    } else {
        &services
    })
}

/// `is_due` says that a release or a wake is about to start the service.
fn in_a_word(status: &ServiceStatus, is_routed: bool, is_due: bool) -> ProjectStatus {
    let counts = status.counts;
    match status.phase {
        ServicePhase::Stopped | ServicePhase::Completed | ServicePhase::Removed => Stopped,
        ServicePhase::Failed => Down,
        ServicePhase::Asleep => Asleep,
        _ if counts.serving > 0 && (counts.serving < status.min || counts.unhealthy > 0) => {
            Degraded
        }
        _ if counts.serving > 0 => Running,
        _ if status.failures > 0 || (status.is_unschedulable && (is_routed || status.min > 0)) => {
            Down
        }
        _ if status.min == 0 => Running,
        _ if is_due || counts.live() + counts.stopping > 0 => Starting,
        ServicePhase::Waiting
        | ServicePhase::Pending
        | ServicePhase::Starting
        | ServicePhase::Failing
        | ServicePhase::Ready
        | ServicePhase::Unhealthy
        | ServicePhase::Running
        | ServicePhase::Idle => Down,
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
