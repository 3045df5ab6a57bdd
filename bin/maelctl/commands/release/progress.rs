//! Turns the polled states of a release into progress lines: one for each service when it has
//! settled, and another only if it is failing or slow.

use std::collections::{BTreeMap, BTreeSet};

use maelstrom_admin::api::{PlannedChange, ProjectView, ReleaseState};

/// Number of polls (about ten seconds) after which a step is slow.
const SLOW_POLLS: u32 = 50;

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The components that the release is known to change or to wait for.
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
    /// A change can be finished before the first poll, so the plan has to name its component.
    pub(super) fn new(changes: &[PlannedChange]) -> Self {
        let components = changes
            .iter()
            .filter(|it| it.kind == "component" && !it.is_incidental());
        let kept = components
            .clone()
            .filter(|it| it.effect == PlannedChange::KEEPS_RUNNING);
        Self {
            kept: kept.map(|change| change.name.clone()).collect(),
            involved: components.map(|change| change.name.clone()).collect(),
            ..Self::default()
        }
    }

    /// Returns the lines to print for the result of a poll.
    pub(super) fn update(&mut self, view: &ProjectView) -> Vec<String> {
        let snapshots = view.snapshots.iter();
        let mut lines: Vec<_> = snapshots
            .map(|(volume, outcome)| format!("volume {volume}: {outcome}"))
            .collect();
        match view.state.known() {
            Some(ReleaseState::Rolling | ReleaseState::Done) => {
                lines.extend(self.settled_lines(view));
                lines.extend(
                    view.waiting
                        .iter()
                        .filter_map(|waiting| self.waiting_line(waiting)),
                );
            }
            Some(ReleaseState::GoingBack) => {
                lines.push(format!("rolling back release {}", view.number))
            }
            Some(ReleaseState::Failed) => {}
            None => lines.push(format!("release {}: {}", view.number, view.state)),
        }

        lines.retain(|line| self.printed.insert(line.clone()));
        lines
    }

    /// Counts a poll that found `step` unfinished, and returns whether the step is slow.
    pub(super) fn is_slow(&mut self, step: &str) -> bool {
        let polls = self.polls.entry(step.to_owned()).or_default();
        *polls += 1;
        *polls >= SLOW_POLLS
    }

    fn settled_lines(&mut self, view: &ProjectView) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, state) in &view.components {
            let is_awaited = view.waiting.iter().any(|reason| subject(reason) == name);
            if is_awaited || state == "waiting" {
                self.involved.insert(name.clone());
            }

            let is_settled = match state.as_str() {
                // The plan has said all there is to say about these.
                "job" | "removed" => false,
                "job completed" | "completed" | "exited" | "stopped" => true,
                _ if view.state == ReleaseState::Done => true,
                // Starting and old instances are listed after the ready ones.
                counts => counts.ends_with(" ready") && !is_awaited,
            };

            if is_settled && self.involved.contains(name) && self.settled.insert(name.clone()) {
                // Its route has answered before the release, and so leads to it already.
                let serves = view.state == ReleaseState::Rolling
                    && view.answers.contains_key(name)
                    && !self.kept.contains(name);
                let remark = if serves {
                    "; the new version is serving"
                } else {
                    ""
                };
                lines.push(format!("{name}: {state}{remark}"));
            }
        }
        lines
    }

    fn waiting_line(&mut self, reason: &str) -> Option<String> {
        let name = subject(reason);
        if self.failing.contains(name) {
            None
        } else if reason.starts_with(&format!("{name}: failing")) {
            self.failing.insert(name.to_owned());
            Some(reason.to_owned())
        } else {
            self.is_slow(name).then(|| format!("waiting: {reason}"))
        }
    }
}

/// The component that a reason to wait is about, or else the whole reason.
fn subject(reason: &str) -> &str {
    reason.split_once(": ").map_or(reason, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A project with an unchanged database, a cron job, and `web` in the given state.
    fn view(release: &str, web: &str, waiting: &[&str]) -> ProjectView {
        let view = json!({
            "name": "p", "state": release, "number": 2, "release": "", "undo": false, "began_at": "",
            "components": {"db": "1 ready", "report": "job", "web": web},
            "sources": {}, "waiting": waiting,
        });
        serde_json::from_value(view).unwrap()
    }

    fn lines<'a>(views: impl IntoIterator<Item = &'a ProjectView>) -> Vec<String> {
        let mut progress = Progress::default();
        views
            .into_iter()
            .flat_map(|view| progress.update(view))
            .collect()
    }

    #[test]
    fn a_changed_service_gets_one_line_when_it_has_settled() {
        let views = [
            view("rolling", "waiting", &[]),
            view("rolling", "1 ready, 1 old", &[]),
            view("rolling", "1 ready", &["web: 1 of 2 instances are ready"]),
            view("rolling", "2 ready", &[]),
            view("done", "3 ready", &[]),
        ];
        assert_eq!(lines(&views), ["web: 2 ready"]);
    }

    #[test]
    fn a_slow_service_is_reported_once() {
        let slow = view("rolling", "1 starting", &["web: not ready yet"]);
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
            view("rolling", "1 old", &["web: failing to start: code 1"]),
            view("rolling", "1 old", &["web: failing to start: code 2"]),
            view("going-back", "1 ready", &[]),
            view("going-back", "1 ready", &[]),
            view("failed", "1 ready", &[]),
        ];
        assert_eq!(
            lines(&views),
            ["web: failing to start: code 1", "rolling back release 2"]
        );
    }
}
