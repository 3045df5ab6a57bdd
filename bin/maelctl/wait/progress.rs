//! Turns polled statuses into progress lines: one for each service when it has settled, and another only
//! if it is failing or slow.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{PlannedChange, ProjectView, ReleaseState, ServicePhase, ServiceStatus};

/// Number of polls (about ten seconds) after which a step is slow.
const SLOW_POLLS: u32 = 50;

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The services that the release is known to change or to wait for.
    involved: BTreeSet<String>,
    /// Those among them whose instances stay.
    kept: BTreeSet<String>,
    settled: BTreeSet<String>,
    failing: BTreeSet<String>,
    /// The number of polls that have found each step unfinished.
    polls: BTreeMap<String, u32>,
    printed: BTreeSet<String>,
}

impl Progress {
    /// A change can be finished before the first poll, so the plan has to name its service.
    pub(crate) fn of_plan(changes: &[PlannedChange]) -> Self {
        let components = changes
            .iter()
            .filter(|it| it.kind == "component" && !it.is_incidental());
        let kept = components.clone().filter(|it| it.keeps_instances);
        Self {
            kept: kept.map(|change| change.name.clone()).collect(),
            involved: components.map(|change| change.name.clone()).collect(),
            ..Self::default()
        }
    }

    /// The line to print for one poll of a service, if any.
    pub(super) fn service(
        &mut self,
        name: &str,
        status: &ServiceStatus,
        is_settled: bool,
    ) -> Option<String> {
        if is_settled {
            let is_new = self.settled.insert(name.to_owned());
            is_new.then(|| format!("{name}: {}", status.summary))
        } else if status.phase == ServicePhase::Failing || self.failing.contains(name) {
            let is_new = self.failing.insert(name.to_owned());
            is_new.then(|| format!("{name}: {}", status.describe()))
        } else {
            self.waiting(name, format!("{name}: {}", status.describe()))
        }
    }

    /// The lines to print for one poll of a release.
    pub(crate) fn release(&mut self, view: &ProjectView) -> Vec<String> {
        let snapshots = view.snapshots.iter();
        let mut lines: Vec<_> = snapshots
            .map(|(volume, outcome)| format!("volume {volume}: {outcome}"))
            .collect();
        match view.state.known() {
            Some(ReleaseState::GoingBack) => {
                lines.push(format!("rolling back release {}", view.number))
            }
            None => lines.push(format!("release {}: {}", view.number, view.state)),
            Some(ReleaseState::Rolling | ReleaseState::Done | ReleaseState::Failed) => {}
        }
        lines.retain(|line| self.printed.insert(line.clone()));

        if view.state == ReleaseState::Rolling || view.state == ReleaseState::Done {
            for (name, status) in &view.components {
                lines.extend(self.service_in(view, name, status));
            }
            for reason in &view.waiting {
                lines.extend(self.waiting(reason, reason.clone()));
            }
        }
        lines
    }

    fn service_in(
        &mut self,
        view: &ProjectView,
        name: &str,
        status: &ServiceStatus,
    ) -> Option<String> {
        let is_settled = match status.phase.known()? {
            ServicePhase::Waiting => {
                self.involved.insert(name.to_owned());
                return None;
            }
            ServicePhase::Removed => return None,
            ServicePhase::Idle | ServicePhase::Asleep => view.state == ReleaseState::Done,
            ServicePhase::Ready
            | ServicePhase::Unhealthy
            | ServicePhase::Completed
            | ServicePhase::Stopped => true,
            ServicePhase::Pending
            | ServicePhase::Starting
            | ServicePhase::Running
            | ServicePhase::Failing
            | ServicePhase::Failed => false,
        };

        let is_at_rest = status.phase == ServicePhase::Idle || status.phase == ServicePhase::Asleep;
        if is_at_rest && status.problem.is_none() && !is_settled {
            return None;
        }
        if !self.involved.contains(name) {
            // Its failure is from before the release, but may be what a migration waits for.
            let reason = format!("{name}: {}", status.describe());
            return (!is_settled).then(|| self.waiting(name, reason))?;
        }

        let mut line = self.service(name, status, is_settled)?;
        // Its route has answered before the release, and so leads to it already.
        if status.phase == ServicePhase::Ready
            && view.state == ReleaseState::Rolling
            && view.answers.contains_key(name)
            && !self.kept.contains(name)
        {
            line += "; the new version is serving";
        }
        Some(line)
    }

    /// Whether the release has changed or awaited a service.
    pub(crate) fn involves(&self, name: &str) -> bool {
        self.involved.contains(name)
    }

    /// Counts a poll that found `step` unfinished, and returns whether the step is slow.
    pub(crate) fn is_slow(&mut self, step: &str) -> bool {
        let polls = self.polls.entry(step.to_owned()).or_default();
        *polls += 1;
        *polls >= SLOW_POLLS
    }

    fn waiting(&mut self, step: &str, reason: String) -> Option<String> {
        let line = format!("waiting: {reason}");
        (self.is_slow(step) && self.printed.insert(line.clone())).then_some(line)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A project with an unchanged database, a cron job, and `web` in the given phase.
    fn view(release: &str, phase: &str, summary: &str) -> ProjectView {
        let view = json!({
            "name": "p", "state": release, "number": 2, "release": "", "undo": false, "began_at": "",
            "components": {
                "db": {"phase": "ready"},
                "report": {"phase": "idle"},
                "web": {"phase": phase, "summary": summary},
            },
            "sources": {},
        });
        serde_json::from_value(view).unwrap()
    }

    /// The lines of a release that changes `web`.
    fn lines<'a>(views: impl IntoIterator<Item = &'a ProjectView>) -> Vec<String> {
        let mut progress = Progress::default();
        progress.release(&view("rolling", "waiting", "waiting"));
        let lines = views.into_iter().flat_map(|view| progress.release(view));
        lines.collect()
    }

    #[test]
    fn a_changed_service_gets_one_line_when_it_has_settled() {
        let views = [
            view("rolling", "starting", "1 ready, 1 old"),
            view("rolling", "pending", "1 of 2 instances are ready"),
            view("rolling", "ready", "2 ready"),
            view("done", "ready", "3 ready"),
        ];
        assert_eq!(lines(&views), ["web: 2 ready"]);
    }

    #[test]
    fn a_slow_service_is_reported_once() {
        let slow = view("rolling", "starting", "not ready yet");
        let polls = SLOW_POLLS as usize;
        assert!(lines(std::iter::repeat_n(&slow, polls - 1)).is_empty());
        assert_eq!(
            lines(std::iter::repeat_n(&slow, 2 * polls)),
            ["waiting: web: not ready yet"]
        );
    }

    #[test]
    fn a_failing_service_is_reported_at_once_and_its_rollback_is_no_progress() {
        let views = [
            view("rolling", "failing", "code 1"),
            view("rolling", "failing", "code 2"),
            view("going-back", "ready", "1 ready"),
            view("going-back", "ready", "1 ready"),
            view("failed", "ready", "1 ready"),
        ];
        assert_eq!(lines(&views), ["web: code 1", "rolling back release 2"]);
    }

    #[test]
    fn a_failure_from_before_the_release_is_not_shown_as_new() {
        let failing = view("rolling", "failing", "code 1");
        assert!(Progress::default().release(&failing).is_empty());
    }
}
