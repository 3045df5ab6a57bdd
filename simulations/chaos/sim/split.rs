//! Checks that a node that is cut off does no harm: one side starts the scheduled runs, and the project
//! stays where it kept running. Other faults can excuse either, so only a clean split is checked.

use std::collections::BTreeMap;
use std::time::Duration;

use maelstrom_base::id::{InstanceId, SourceName};
use maelstrom_base::time::{Mono, Wall};
use maelstrom_cron::history::{Run, RunId};

use super::checks::is_active;
use super::faults::component;
use super::machine::REJOIN_GRACE;
use super::process::Process;
use super::project::project;
use super::script::ScriptAction;
use super::simulation::{Machine, Simulation};
use crate::net::Host;

/// Time within which each side notices a split. Runs that are due earlier may start on both.
const DETECTION_TIME: Duration = Duration::from_secs(10);

/// Time for which a mass failure keeps a project from moving, with a margin.
const MOVE_TIME: Duration = Duration::from_secs(70);

/// A split of a healthy cluster into two sides, with no other fault since.
#[derive(Debug)]
pub struct CleanSplit {
    side: Vec<Host>,
    began: Mono,
    /// The first scheduled time that only one side may start.
    noticed: Wall,
    /// The project's host before the split.
    home: Option<Host>,
    /// The host that has sent the first attempt of each run since.
    senders: BTreeMap<(SourceName, RunId), Host>,
}

impl Simulation {
    /// Begins or ends the checks, before a step is executed.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "any other step may be a fault"
    )]
    pub fn watch_split(&mut self, action: &ScriptAction) {
        match action {
            ScriptAction::Split {
                side,
                one_way: false,
            } if self.is_calm() => {
                self.coverage.note("clean split");
                self.clean_split = Some(CleanSplit {
                    side: side.clone(),
                    began: self.net.now(),
                    noticed: self.now(0).wall.after(DETECTION_TIME),
                    home: self.agreed_home(),
                    senders: BTreeMap::new(),
                });
            }
            // A fault of the project's node comes here again, as the step that it stands for.
            ScriptAction::HitProject { .. }
            | ScriptAction::Heal
            | ScriptAction::Ask { .. }
            | ScriptAction::Visit { .. }
            | ScriptAction::Probe { .. }
            | ScriptAction::Call { .. }
            | ScriptAction::Connect { .. }
            | ScriptAction::Send { .. }
            | ScriptAction::Note { .. } => {}
            _ => self.clean_split = None,
        }
    }

    /// Checks a run that a host sends, during a split or after it.
    pub fn check_side(&mut self, host: Host, name: &SourceName, run: &Run) {
        let data = self.script.mix.components.first().and_then(|it| it.home);
        let Some(split) = &mut self.clean_split else {
            return;
        };
        let id = run.id();
        if id.planned < split.noticed || run.attempt > 1 || self.oracle.at_most_once.contains(name)
        {
            return;
        }

        let earlier = split.senders.insert((name.clone(), id), host);
        let is_apart = |other| split.side.contains(&other) != split.side.contains(&host);
        let lacks_data = self.is_partitioned && data.is_some_and(is_apart);
        if let Some(other) = earlier.filter(|_| self.machines.len() > 2) {
            let text = format!("hosts {other} and {host} both send {id} of {name}");
            self.fail("only one side starts a scheduled run", text);
        } else if lacks_data {
            let text = format!("host {host} sends {id} of {name}");
            self.fail("a run starts on the side that can run it", text);
        }
    }

    /// Checks at the end of a split that the sides have not left the schedules to each other.
    pub fn check_some_side(&mut self) {
        let Some(split) = self.clean_split.as_ref().filter(|_| self.is_partitioned) else {
            return;
        };
        let Some(first) = self.script.mix.components.first() else {
            return;
        };
        let is_colocated = first.direct || first.sleep_tier.is_some();
        let delay = if is_colocated {
            MOVE_TIME
        } else {
            DETECTION_TIME
        };
        let is_stopped = self.processes().any(|it| it.is_stopped(&component(0)));
        if is_stopped || self.net.now().since(split.began) < delay + DETECTION_TIME {
            return;
        }

        for (index, schedule) in self.script.mix.schedules.clone().iter().enumerate() {
            let name: SourceName = format!("cron-{index}").parse().expect("a name");
            let histories = self.processes().filter_map(|it| it.run_history(&name));
            let Some(latest) = histories.map(|history| history.floor()).max() else {
                continue;
            };

            let period = Duration::from_secs(schedule.every_s);
            if latest.after(period + DETECTION_TIME) < self.now(0).wall {
                let text = format!("{name} has stood still since {latest}");
                return self.fail("one side keeps starting scheduled runs", text);
            }
            self.coverage.note("one side started the runs");
        }
    }

    /// Checks an instance that a host is told to stop, during a split or after it.
    pub fn check_displacement(&mut self, host: Host, id: &InstanceId) {
        let profile = self.profile(&id.component());
        let is_direct = profile.is_some_and(|it| it.direct && it.sleep_tier.is_none());
        if is_direct && self.home_before_split() == Some(host) && self.project_host(host) != host {
            let text = format!("{id} is stopped on host {host}");
            self.fail("a project stays where it kept running", text);
        }
    }

    pub fn home_before_split(&self) -> Option<Host> {
        self.clean_split.as_ref()?.home
    }

    fn processes(&self) -> impl Iterator<Item = &Process> {
        self.machines.iter().filter_map(|it| it.process.as_ref())
    }

    /// The project's host, if all agree on one that is still there.
    fn agreed_home(&self) -> Option<Host> {
        let processes = self.processes();
        let mut rows = processes.map(|it| it.definitions.project_nodes.get(&project()));
        let first = rows.next()??;
        let host = self.machines.iter().position(|it| it.id == first.node);
        host.filter(|_| rows.all(|row| row == Some(first)))
    }

    /// Whether all nodes are at rest and know each other, and no earlier fault has any effect left.
    fn is_calm(&self) -> bool {
        let is_past = |at: Mono| self.net.now().since(at) > REJOIN_GRACE;
        let hosts = 0..self.machines.len();
        let is_at_rest = |process: &Process| {
            is_past(process.began)
                && is_active(process)
                && process.node.known().others.len() + 1 == hosts.len()
                && process.node.membership().alive_count() + 1 == hosts.len()
                && process.sending.is_empty()
                && process.restoring.is_empty()
        };
        let is_sound = |(host, machine): (Host, &Machine)| {
            self.is_steady(host)
                && hosts.clone().all(|other| self.are_linked(host, other))
                && !machine.disk.rows.fails_writes
                && machine.planned_power_failure.is_none()
        };

        let mut steps = self.script.steps.iter();
        !steps.any(|step| matches!(step.act, ScriptAction::Clock { .. }))
            && is_past(self.last_fault_at)
            && self.air.loss == 0
            && self.machines.iter().enumerate().all(is_sound)
            && self.processes().all(is_at_rest)
    }
}
