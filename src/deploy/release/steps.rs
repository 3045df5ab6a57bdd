//! Decides which steps of a release's plan are due.
//!
//! The state of each step follows from the release's row and from observations, so a node that takes
//! over after a crash arrives at the same actions.

use std::collections::BTreeMap;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Mono;
use maelstrom_model::reason::Reason;

use super::{MIN_READY_TIME, Release, ReleaseFailure, Stage};
use crate::plan::{Condition, HaltReason, Operation, Plan, Scope, Step};

/// The observed state of one component of a release.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observation {
    /// Whether its existence, definition or settings differ from the state that the release is
    /// heading for: the target, or the previous state during a rollback.
    pub differs: bool,
    pub presence: Presence,
    /// Whether an instance of the current definition has been started.
    pub has_started: bool,
    /// Whether it becomes ready by staying up, as a worker without a health check does.
    pub is_ready_by_uptime: bool,
    /// The health of the current definition.
    pub health: Health,
    /// The result of [`ReleaseAction::Pull`].
    pub pull: Health,
    /// The result of [`ReleaseAction::Run`].
    pub job: Health,
    /// The result of [`ReleaseAction::Probe`] since the last [`ReleaseAction::Put`].
    pub probe: Health,
    /// The result of [`ReleaseAction::CheckRoutes`]. `None` if no URL moves to the component.
    pub moved_routes: Option<Health>,
    /// Whether the current definition has done nothing but exit at each start.
    pub only_exits: bool,
    /// Whether instances of another definition have yet to be replaced.
    pub has_outdated: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Presence {
    #[default]
    Enabled,
    /// The component is stopped or removed, but may still have instances.
    Stopping,
    /// Its nodes have confirmed that it has no instances, and that they start none.
    Gone,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Health {
    /// Instances are starting, or the task has not finished.
    #[default]
    Pending,
    /// Instances are ready, so dependents may change, but the revision can still fail its bake.
    Baking,
    Ready,
    Failed(Reason),
}

/// What the driver of a release remembers. Losing it only repeats work. It starts afresh when a
/// rollback begins.
#[derive(Debug, Default)]
pub struct DriverState {
    /// The time since which all components have been ready, or only had to stay up.
    ready_since: Option<Mono>,
    /// Set by the driver after a [`ReleaseAction::Route`] that had the results of all checks.
    pub is_routed: bool,
    /// Set by the driver after any [`ReleaseAction::Route`].
    pub is_handed_over: bool,
    /// Whether a rollback has seen the last instance of the failed release go.
    is_replaced: bool,
}

/// An action for the release controller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReleaseAction {
    /// Pull the component's new image on its nodes, unless that is in progress.
    Pull(ComponentName),
    /// Start or poll the snapshot of [`Release::next_snapshot`], and record its state.
    Snapshot,
    /// Set [`Release::is_locked`] if every live node names this release as the lock holder, and has
    /// the results of its snapshots.
    Lock,
    /// Stop the component, and add it to [`Release::stopped`] in the same edit.
    Stop(ComponentName),
    /// Write or remove the component. In the same edit, add it to [`Release::put`], and undo a stop.
    Put(ComponentName),
    /// Add the component to [`Release::started`].
    Started(ComponentName),
    /// Run the job, unless it is already running.
    Run(ComponentName),
    /// Add the job to [`Release::ran`].
    Ran(ComponentName),
    /// Add the optional service to [`Release::tolerated`], with the reason why it has failed.
    Tolerate(ComponentName, Reason),
    /// Check that the service answers no worse than [`Release::answers`], unless that is in progress.
    Probe(ComponentName),
    /// Check that the ports to which URLs move are open, unless that is in progress.
    CheckRoutes(ComponentName),
    /// Write the event sources of the components that exist. A URL moves only once it has passed its
    /// check, or if the service that had it is stopped.
    Route,
    Enter(Stage),
}

/// How far a step has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Waiting,
    /// The step has failed, or waits for one that has.
    Blocked,
    Applied,
    Started,
    /// The instances only have to stay up.
    Watched,
    Done,
}

/// One evaluation of a release.
struct Pass<'a> {
    release: &'a Release,
    plan: &'a Plan,
    observations: &'a BTreeMap<ComponentName, Observation>,
    actions: Vec<ReleaseAction>,
}

impl Release {
    /// Returns the actions that are due, to be executed in order. `observations` must cover all
    /// components of `plan`.
    pub fn next(
        &self,
        plan: &Plan,
        observations: &BTreeMap<ComponentName, Observation>,
        driver: &mut DriverState,
        now: Mono,
    ) -> Vec<ReleaseAction> {
        let mut pass = Pass {
            release: self,
            plan,
            observations,
            actions: Vec::new(),
        };
        match &self.stage {
            Stage::Rolling if pass.prepare() => pass.roll_forward(driver, now),
            Stage::GoingBack(cause) => pass.roll_back(cause, driver),
            Stage::Rolling | Stage::Done | Stage::Failed(_) | Stage::Halted(_) => {}
        }
        pass.actions
    }
}

impl Pass<'_> {
    /// Does what precedes the first change, and returns whether it is done.
    fn prepare(&mut self) -> bool {
        let release = self.release;
        if release.put.is_empty() {
            for name in &self.plan.pulls {
                match &self.observations[name].pull {
                    Health::Failed(reason) => {
                        let stage = Stage::GoingBack(ReleaseFailure::of(name, reason.clone()));
                        self.actions = vec![ReleaseAction::Enter(stage)];
                        return false;
                    }
                    Health::Pending | Health::Baking => {
                        self.actions.push(ReleaseAction::Pull(name.clone()))
                    }
                    Health::Ready => {}
                }
            }
        }

        if self.actions.is_empty() {
            if release.next_snapshot().is_some() {
                self.actions.push(ReleaseAction::Snapshot);
            } else if release.needs_lock(self.plan) {
                self.actions.push(ReleaseAction::Lock);
            }
        }
        self.actions.is_empty()
    }

    fn roll_forward(&mut self, driver: &mut DriverState, now: Mono) {
        let release = self.release;
        let forward = &self.plan.forward;
        let mut written = forward
            .components(Operation::Put)
            .filter(|name| release.put.contains(*name))
            .map(|name| (name, &self.observations[name]));
        for (name, observed) in written.clone() {
            if observed.has_started && !release.started.contains(name) {
                self.actions.push(ReleaseAction::Started(name.clone()));
            }
        }

        let is_project = self.plan.scope == Scope::Project;
        if let Some(failure) = &release.aborted {
            return self.halt(failure.clone(), driver);
        }
        if let Some(failure) = self.failure() {
            return self.fail(failure, driver);
        }

        let progress = self.advance(&forward.updates);
        if is_project {
            if progress < Progress::Watched {
                driver.ready_since = None;
                return;
            }
            // The workers prove themselves during the same time as the others.
            let is_steady = now.since(*driver.ready_since.get_or_insert(now)) >= MIN_READY_TIME;
            if progress < Progress::Done {
                return;
            }

            // After a handover, the old routes may lead to a stopped service.
            if forward.components(Operation::Stop).next().is_some() && !self.route(driver) {
                return;
            }
            if written.any(|(_, observed)| !is_steady || observed.health == Health::Baking) {
                return;
            }

            // Probe before the removals, which a rollback undoes only in part, and again after them.
            let mut removed = forward.components(Operation::Remove);
            if !removed.any(|name| release.put.contains(name)) && !self.probe() {
                return;
            }
        }

        let last = forward.updates.last();
        let required = if last.is_some_and(|step| self.plan.awaits(&step.component)) {
            Progress::Done
        } else {
            Progress::Applied
        };
        if progress >= required
            && self.route(driver)
            && self.advance(&forward.removals) == Progress::Done
            && (!is_project || self.probe())
        {
            self.actions.push(ReleaseAction::Enter(Stage::Done));
        }
    }

    /// Probes the routed services, and returns whether all have passed. This comes last, and includes
    /// the unchanged ones, because the answer of a service depends on the others.
    fn probe(&mut self) -> bool {
        let mut have_passed = true;
        for (name, observed) in self.observations {
            if observed.probe == Health::Pending {
                self.act(ReleaseAction::Probe(name.clone()));
                have_passed = false;
            }
        }
        have_passed
    }

    /// Rolls the whole release back. If that is impossible or unsafe, starts all that still can, and
    /// halts.
    fn fail(&mut self, failure: ReleaseFailure, driver: &DriverState) {
        let is_project = self.plan.scope == Scope::Project;
        let mut must_halt = is_project && self.release.parent.is_none();
        for (name, reason) in self.release.irreversible(self.plan) {
            let observed = &self.observations[name];
            let has_started = observed.has_started || self.release.started.contains(name);
            must_halt |= match reason {
                HaltReason::Pause => true,
                // Nobody watches its health, so there is nothing to wait for.
                HaltReason::Upgrade if observed.differs || !is_project => !observed.only_exits,
                // It may be upgrading its files, or be about to refuse them.
                HaltReason::Upgrade if observed.health == Health::Pending => return,
                HaltReason::Upgrade => has_started && !observed.only_exits,
            };
        }

        if !must_halt {
            self.act(ReleaseAction::Enter(Stage::GoingBack(failure)));
        } else if self.advance(&self.plan.forward.updates) != Progress::Waiting {
            self.halt(failure, driver);
        }
    }

    /// Ends the release in place. It completes the handovers that it has begun, because no later
    /// release would know of them.
    fn halt(&mut self, failure: ReleaseFailure, driver: &DriverState) {
        let release = self.release;
        let forward = &self.plan.forward;
        let mut stopped = release.stopped.clone();
        stopped.retain(|name| !release.kept.contains_key(name));
        let restarted: Vec<_> = forward
            .components(Operation::Put)
            .filter(|name| stopped.contains(*name))
            .cloned()
            .collect();

        // A stopped service that starts again may take what another has yet to give up.
        let mut stops = forward.updates.iter().filter(|step| {
            step.operation == Operation::Stop
                && (!restarted.is_empty() || stopped.contains(&step.component))
        });
        if !stops.all(|step| self.step(step).0 == Progress::Done) {
            return;
        }

        if !restarted.is_empty() {
            self.actions
                .extend(restarted.into_iter().map(ReleaseAction::Put));
        } else if self.route(driver) {
            // The others are removed only now, because their successors inherit from their routes.
            self.actions
                .extend(stopped.into_iter().map(ReleaseAction::Put));
            self.act(ReleaseAction::Enter(Stage::Halted(failure)));
        }
    }

    /// Ends once the failed version has stopped serving, unless the restored one cannot take its place.
    fn roll_back(&mut self, cause: &ReleaseFailure, driver: &mut DriverState) {
        let rollback = &self.plan.rollback;
        if self.advance(&rollback.updates) < Progress::Applied {
            return;
        }

        let mut observed = self.observations.values();
        let is_replaced = !observed.any(|it| it.has_outdated && it.health == Health::Pending);
        if is_replaced && !std::mem::replace(&mut driver.is_replaced, true) {
            // The routes no longer need the ports of the failed version.
            driver.is_routed = false;
        }

        if self.route(driver) && self.advance(&rollback.removals) == Progress::Done && is_replaced {
            let mut cause = cause.clone();
            // A job or a stopped service may have outdated instances too, but nothing replaces those.
            let is_stuck =
                |it: &Observation| it.has_outdated && matches!(it.health, Health::Failed(_));
            for (name, _) in self.observations.iter().filter(|(_, it)| is_stuck(it)) {
                cause.text += &format!(
                    "; the restored {name} does not start, so the failed version still serves"
                );
            }
            self.act(ReleaseAction::Enter(Stage::Failed(cause)));
        }
    }

    /// Checks the URLs that move, then writes the event sources, and returns whether that is done.
    fn route(&mut self, driver: &DriverState) -> bool {
        if driver.is_routed || self.plan.scope == Scope::Component {
            return true;
        }

        let mut are_checked = true;
        for (name, observed) in self.observations {
            if observed.moved_routes == Some(Health::Pending) {
                self.act(ReleaseAction::CheckRoutes(name.clone()));
                are_checked = false;
            }
        }

        // The URLs of a stopped service must not wait for the checks of others.
        let must_hand_over = !self.release.stopped.is_empty() && !driver.is_handed_over;
        if are_checked || must_hand_over {
            self.act(ReleaseAction::Route);
        }
        false
    }

    /// The first failure in the order of the plan. The health of unchanged components does not count,
    /// because this release may be the fix for them.
    fn failure(&self) -> Option<ReleaseFailure> {
        self.plan.forward.updates.iter().find_map(|step| {
            let name = &step.component;
            let observed = &self.observations[name];
            if let (Some(Health::Failed(reason)), _) | (_, Health::Failed(reason)) =
                (&observed.moved_routes, &observed.probe)
            {
                return Some(ReleaseFailure::of(name, reason.clone()));
            }

            let health = match step.operation {
                _ if self.plan.optional.contains(name) => return None,
                Operation::Put if self.release.put.contains(name) => &observed.health,
                Operation::Run => &observed.job,
                Operation::Put | Operation::Stop | Operation::Remove => return None,
            };
            let Health::Failed(reason) = health else {
                return None;
            };
            Some(ReleaseFailure::of(name, reason.clone()))
        })
    }

    /// Adds the actions of the steps that are due, and returns the progress of the slowest step.
    fn advance(&mut self, steps: &[Step]) -> Progress {
        let mut all = Vec::with_capacity(steps.len());
        // A step that has failed after its start satisfies those that only wait for the start.
        let mut has_failed = Vec::with_capacity(steps.len());
        for step in steps {
            let mut unmet = step.after.iter().filter(|(index, condition)| {
                all[*index]
                    < match condition {
                        Condition::Started => Progress::Started,
                        Condition::Ready => Progress::Done,
                    }
            });
            let (progress, is_failure) = if unmet.clone().any(|(index, _)| has_failed[*index]) {
                (Progress::Blocked, true)
            } else if unmet.next().is_some() {
                (Progress::Waiting, false)
            } else {
                self.step(step)
            };
            all.push(progress);
            has_failed.push(is_failure);
        }
        all.into_iter().min().unwrap_or(Progress::Done)
    }

    /// Advances a step whose prerequisites hold. Returns its progress, and whether it has failed.
    fn step(&mut self, step: &Step) -> (Progress, bool) {
        let release = self.release;
        let name = &step.component;
        let observed = &self.observations[name];
        let is_forward = release.stage == Stage::Rolling;
        let is_written = release.put.contains(name);
        // A rollback reverts only what this release did, and not the work of a competing one.
        let differs = observed.differs && (is_forward || is_written);
        let is_pending = differs || release.stopped.contains(name);

        let progress = match step.operation {
            _ if release.kept.contains_key(name) => Progress::Done,
            Operation::Stop if !is_pending => Progress::Done,
            Operation::Put if is_pending => self.act(ReleaseAction::Put(name.clone())),
            Operation::Remove if differs => self.act(ReleaseAction::Put(name.clone())),
            Operation::Put | Operation::Remove if !is_written => Progress::Done,
            Operation::Stop | Operation::Remove => match observed.presence {
                Presence::Enabled => self.act(ReleaseAction::Stop(name.clone())),
                Presence::Stopping => Progress::Applied,
                Presence::Gone => Progress::Done,
            },
            Operation::Put | Operation::Run if release.tolerated.contains_key(name) => {
                Progress::Done
            }
            Operation::Put => {
                let so_far = if observed.has_started {
                    Progress::Started
                } else {
                    Progress::Applied
                };
                match &observed.health {
                    Health::Pending if observed.has_started && observed.is_ready_by_uptime => {
                        Progress::Watched
                    }
                    Health::Pending => so_far,
                    Health::Failed(reason) if is_forward => {
                        return self.fail_step(name, reason, so_far);
                    }
                    Health::Baking | Health::Ready | Health::Failed(_) => Progress::Done,
                }
            }
            Operation::Run if release.ran.contains(name) => Progress::Done,
            Operation::Run => match &observed.job {
                Health::Ready => self.act(ReleaseAction::Ran(name.clone())),
                Health::Failed(reason) => return self.fail_step(name, reason, Progress::Blocked),
                Health::Pending | Health::Baking => {
                    if !release.started.contains(name) {
                        self.act(ReleaseAction::Started(name.clone()));
                    }
                    self.act(ReleaseAction::Run(name.clone()))
                }
            },
        };
        (progress, false)
    }

    /// The result of a step that has failed after coming `so_far`.
    fn fail_step(
        &mut self,
        name: &ComponentName,
        reason: &Reason,
        so_far: Progress,
    ) -> (Progress, bool) {
        if !self.plan.optional.contains(name) {
            return (so_far, true);
        }
        let action = ReleaseAction::Tolerate(name.clone(), reason.clone());
        (self.act(action), false)
    }

    fn act(&mut self, action: ReleaseAction) -> Progress {
        self.actions.push(action);
        Progress::Waiting
    }
}
