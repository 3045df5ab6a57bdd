//! The state machine of one project's gate, on the project's node.
//!
//! ```text
//!             use           memory          ready            idle           stopped
//! Asleep ----------> Waiting ------> Waking ------> Awake ----------> Stopping ------> Asleep
//!    ^                |  ^                                               |
//!    +-- no memory ---+  +--------------------- use ---------------------+
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use maelstrom_activation::StartState;
use maelstrom_activation::endpoints::UsageSample;
use maelstrom_base::id::ComponentName;
use maelstrom_base::time::{Mono, Now, Wall};
use maelstrom_model::component::WAKE_TIMEOUT;
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::units::format_duration;

use super::{SleepPhase, SleepStatus};

/// Time for which a wake waits for the projects that hold its memory to fall idle.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

/// An entry for the event log.
pub(super) type Report = (EventKind, String);

/// What a project's components on this node are doing.
#[derive(Debug, Clone, Default)]
pub(super) struct Observation {
    /// The time without use after which the project sleeps.
    pub(super) idle: Duration,
    pub(super) usage: UsageSample,
    pub(super) used_by: Option<Arc<str>>,
    /// What waits for the project to be awake: an event or a release.
    pub(super) cause: Option<Arc<str>>,
    /// Whether that is a scheduled update.
    pub(super) is_update: bool,
    /// Whether sleep would interrupt work that does not count as use.
    pub(super) is_busy: bool,
    pub(super) has_instances: bool,
    /// The components that run while the project is awake, and that are not ready.
    pub(super) unready: BTreeMap<ComponentName, StartState>,
}

#[derive(Debug, Clone)]
struct Wake {
    cause: Arc<str>,
    since: Mono,
    /// For each component that was awaited, the time from `since` until it was ready.
    ready: BTreeMap<ComponentName, Option<Duration>>,
}

#[derive(Debug, Clone)]
enum State {
    Asleep(Wall),
    /// A wake has yet to find its memory.
    Waiting(Wake),
    Waking(Wake),
    Awake,
    /// Carries what to report once the project is asleep.
    Stopping(Report),
}

#[derive(Debug)]
pub(super) struct Gate {
    state: State,
    last_use: Mono,
    /// The description and time of the last use.
    pub(super) used_by: Option<(Arc<str>, Wall)>,
    /// Whether the last observation allows sleep.
    is_idle: bool,
    /// Whether a scheduled update has woken the project, and nothing has used it since.
    is_only_updated: bool,
    failure: Option<Arc<str>>,
}

impl Gate {
    /// A project is asleep unless it `has_instances`, such as those of the previous daemon.
    pub(super) fn new(has_instances: bool, now: Now) -> Self {
        Self {
            state: if has_instances {
                State::Awake
            } else {
                State::Asleep(now.wall)
            },
            last_use: now.mono,
            used_by: None,
            is_idle: false,
            is_only_updated: false,
            failure: None,
        }
    }

    pub(super) fn status(&self) -> SleepStatus {
        let phase = match self.state {
            State::Asleep(since) => SleepPhase::Asleep { since },
            State::Waiting(_) | State::Waking(_) => SleepPhase::Waking,
            State::Awake => SleepPhase::Awake,
            State::Stopping(_) => SleepPhase::Stopping,
        };
        let failure = self.failure.as_deref().map(str::to_owned);
        SleepStatus { phase, failure }
    }

    /// Why the last wake failed.
    pub(super) fn failure(&self) -> Option<&Arc<str>> {
        self.failure.as_ref()
    }

    pub(super) fn is_asleep(&self) -> bool {
        matches!(self.state, State::Asleep(_))
    }

    /// Whether the project's instances should run.
    pub(super) fn runs(&self) -> bool {
        matches!(self.state, State::Waking(_) | State::Awake)
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, State::Awake)
    }

    /// How long the wake has lasted, while its components are starting.
    pub(super) fn waking_for(&self, now: Mono) -> Option<Duration> {
        let State::Waking(wake) = &self.state else {
            return None;
        };
        Some(now.since(wake.since))
    }

    /// Whether the caller must answer with [`Self::handle_memory`].
    pub(super) fn needs_memory(&self) -> bool {
        matches!(self.state, State::Waiting(_))
    }

    /// The time of the last use, if the project is awake and may be put to sleep.
    pub(super) fn idle_since(&self) -> Option<Mono> {
        (self.is_open() && self.is_idle).then_some(self.last_use)
    }

    /// The reason for sleep, if the project has been idle for long enough.
    pub(super) fn expiry(&self, seen: &Observation, now: Mono) -> Option<String> {
        let since = self.idle_since()?;
        if self.is_only_updated {
            return Some("its update has ended".to_owned());
        }
        let is_due = now.since(since) >= seen.idle;
        is_due.then(|| format!("unused for {}", format_duration(seen.idle)))
    }

    pub(super) fn handle(&mut self, seen: &Observation, now: Now) -> Option<Report> {
        if seen.usage != UsageSample::Unused || seen.cause.is_some() {
            self.last_use = now.mono;
        }
        if let Some(by) = seen.used_by.as_ref().or(seen.cause.as_ref()) {
            self.used_by = Some((Arc::clone(by), now.wall));
        }
        if seen.usage != UsageSample::Unused || (seen.cause.is_some() && !seen.is_update) {
            self.is_only_updated = false;
        } else if seen.is_update && matches!(self.state, State::Asleep(_) | State::Stopping(_)) {
            self.is_only_updated = true;
        }
        self.is_idle = seen.usage != UsageSample::InUse && seen.cause.is_none() && !seen.is_busy;

        match (&mut self.state, &seen.cause) {
            (State::Asleep(_) | State::Stopping(_), Some(cause)) => {
                self.state = State::Waiting(Wake {
                    cause: Arc::clone(cause),
                    since: now.mono,
                    ready: BTreeMap::new(),
                });
                None
            }
            (State::Stopping(report), None) if !seen.has_instances => {
                let report = report.clone();
                self.state = State::Asleep(now.wall);
                Some(report)
            }
            (State::Waking(wake), _) => {
                let report = wake.advance(&seen.unready, now.mono)?;
                self.state = State::Awake;
                self.last_use = now.mono;
                self.failure = None;
                Some(report)
            }
            (State::Asleep(_) | State::Stopping(_) | State::Waiting(_) | State::Awake, _) => None,
        }
    }

    /// Takes the result of the search for a wake's memory. Returns true if the wake has failed.
    pub(super) fn handle_memory(&mut self, found: Result<(), String>, now: Now) -> bool {
        let State::Waiting(wake) = &self.state else {
            return false;
        };

        match found {
            Ok(()) => self.state = State::Waking(wake.clone()),
            Err(reason) if now.mono.since(wake.since) >= MEMORY_TIMEOUT => {
                let text = format!("cannot wake for {}: {reason}", wake.cause);
                self.state = State::Stopping((EventKind::Failed, text));
                self.failure = Some(reason.into());
                return true;
            }
            Err(_) => {}
        }
        false
    }

    /// Begins to stop an awake project. One that is not ready by now has failed to wake.
    pub(super) fn sleep(&mut self, reason: String, seen: &Observation) {
        debug_assert!(self.is_open(), "only an awake project falls asleep");

        self.state = State::Stopping((EventKind::Asleep, reason));
        self.failure = seen
            .unready
            .keys()
            .next()
            .map(|name| format!("{name} did not become ready").into());
    }
}

/// Whether a wake that has lasted for `elapsed` still waits for a component.
pub(crate) fn is_awaited(state: StartState, elapsed: Duration) -> bool {
    state.is_starting() || (state == StartState::Blocked && elapsed < WAKE_TIMEOUT)
}

impl Wake {
    /// Records which components are ready. Returns a report once the wake is over.
    fn advance(
        &mut self,
        unready: &BTreeMap<ComponentName, StartState>,
        now: Mono,
    ) -> Option<Report> {
        let elapsed = now.since(self.since);
        for time in self.ready.values_mut() {
            time.get_or_insert(elapsed);
        }
        self.ready
            .extend(unready.keys().map(|name| (name.clone(), None)));
        if unready.values().any(|state| is_awaited(*state, elapsed)) {
            return None;
        }

        let mut ready: Vec<_> = self.ready.iter().collect();
        ready.sort_by_key(|(_, time)| time.unwrap_or(Duration::MAX));
        let mut text = format!("woken by {} in {} ms", self.cause, elapsed.as_millis());
        for (index, (name, time)) in ready.into_iter().enumerate() {
            text += if index == 0 { ": " } else { ", " };
            text += &match time {
                Some(time) => format!("{name} ready after {} ms", time.as_millis()),
                None => format!("{name} not ready"),
            };
        }

        let kind = if unready.is_empty() {
            EventKind::Awake
        } else {
            EventKind::Failed
        };
        Some((kind, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now {
            mono: Mono(0).after(Duration::from_millis(ms)),
            wall: Wall(ms),
        }
    }

    /// A request waits, and so do these components.
    fn waiting_for(unready: &[&str]) -> Observation {
        Observation {
            cause: Some("a request".into()),
            unready: unready
                .iter()
                .map(|name| (name.parse().unwrap(), StartState::Blocked))
                .collect(),
            ..Observation::default()
        }
    }

    /// A gate that has yet to find the memory for a request that arrived at time 0.
    fn asked() -> Gate {
        let mut gate = Gate::new(false, at(0));
        assert_eq!(gate.handle(&waiting_for(&["db", "web"]), at(0)), None);
        gate
    }

    #[test]
    fn a_wake_reports_its_cause_and_when_each_component_was_ready() {
        let mut gate = asked();
        gate.handle_memory(Ok(()), at(0));
        assert_eq!(gate.handle(&waiting_for(&["db", "web"]), at(0)), None);
        assert_eq!(gate.handle(&waiting_for(&["db"]), at(300)), None);
        assert!(gate.runs() && !gate.is_open());
        let text = "woken by a request in 900 ms: web ready after 300 ms, db ready after 900 ms";
        let report = gate.handle(&waiting_for(&[]), at(900));
        assert_eq!(report, Some((EventKind::Awake, text.to_owned())));
        assert!(gate.is_open());
    }

    #[test]
    fn a_wake_that_times_out_opens_and_names_the_component() {
        let mut gate = asked();
        gate.handle_memory(Ok(()), at(0));
        let seen = waiting_for(&["db"]);
        assert_eq!(gate.handle(&seen, at(59_999)), None);
        let text = "woken by a request in 60000 ms: db not ready";
        let report = gate.handle(&seen, at(60_000));
        assert_eq!(report, Some((EventKind::Failed, text.to_owned())));
        assert!(gate.is_open());
        gate.sleep(String::new(), &seen);
        assert_eq!(gate.status().failure.unwrap(), "db did not become ready");
    }

    #[test]
    fn a_wake_without_memory_fails_after_five_seconds() {
        let mut gate = asked();
        assert!(!gate.handle_memory(Err("no memory".to_owned()), at(4_999)));
        assert!(gate.handle_memory(Err("no memory".to_owned()), at(5_000)));
        let text = "cannot wake for a request: no memory";
        let report = gate.handle(&Observation::default(), at(5_000));
        assert_eq!(report, Some((EventKind::Failed, text.to_owned())));
        assert!(gate.is_asleep());
        assert_eq!(gate.status().failure.unwrap(), "no memory");
    }

    #[test]
    fn sleep_follows_the_last_use_and_is_reported_after_the_last_exit() {
        let mut gate = Gate::new(true, at(0));
        let mut seen = Observation {
            idle: Duration::from_secs(2),
            usage: UsageSample::Used,
            has_instances: true,
            ..Observation::default()
        };
        gate.handle(&seen, at(1_000));
        seen.usage = UsageSample::Unused;
        gate.handle(&seen, at(2_999));
        assert_eq!(gate.expiry(&seen, at(2_999).mono), None);
        let reason = gate.expiry(&seen, at(3_000).mono).unwrap();
        gate.sleep(reason, &seen);
        assert_eq!(gate.handle(&seen, at(3_500)), None);
        seen.has_instances = false;
        let report = gate.handle(&seen, at(4_000));
        assert_eq!(
            report,
            Some((EventKind::Asleep, "unused for 2s".to_owned()))
        );
        assert_eq!(
            gate.status().phase,
            SleepPhase::Asleep { since: Wall(4_000) }
        );
    }
}
