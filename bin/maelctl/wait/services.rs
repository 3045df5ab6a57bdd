//! Waits until services are as a command has asked, and prints each when it is.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use maelstrom_admin::api::{
    FAILED_STARTS_MAX, MIN_READY_TIME, RolloutState, RolloutView, ServicePhase,
};
use maelstrom_model::units::{format_duration, parse_duration};

use super::WaitOptions;
use super::progress::Progress;
use crate::context::Context;
use crate::exit::Failure;
use crate::interrupt;
use crate::output::optional;

#[cfg(test)]
mod tests;

/// Time for which a service may keep failing on restored data.
const RECOVERY_TIME: Duration = Duration::from_secs(20);

/// What a command has asked of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// An instance is ready. One is started if nothing else would.
    Start,
    /// The same, and the instances from before have ended.
    Restart,
    /// It has as many instances as its definition asks for, which may be none.
    Scale,
    /// As for a start, but it may crash for a while, such as until a database has recovered.
    Recover,
    /// Its rollout has a verdict. An instance is started to get one.
    Rollout,
}

/// A service for which a command waits.
#[derive(Debug)]
pub(crate) struct Awaited {
    name: String,
    goal: Goal,
    /// Whether it gets new instances, which must stay ready for a moment.
    is_watched: bool,
    /// Whether the command line names it, so that it is required whatever its file says.
    is_named: bool,
    /// The time of the first poll, and its failed starts, which may be from before the command.
    first_poll: Option<(Instant, u32)>,
    was_ready: bool,
    /// Since when an instance has existed, without a failure.
    started_at: Option<Instant>,
    reached_at: Option<Instant>,
    is_done: bool,
    last: Option<RolloutView>,
}

/// What a poll of a service calls for.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    StartInstance,
    /// The goal is reached, but has yet to hold for a moment.
    Watch,
    Done,
    Fail(String),
}

impl Awaited {
    /// `is_changed` says that the command has started or replaced instances, which can be ready before the
    /// first poll.
    pub(crate) fn new(name: &str, goal: Goal, is_changed: bool, is_named: bool) -> Self {
        Self {
            name: name.to_owned(),
            goal,
            is_watched: is_changed,
            is_named,
            first_poll: None,
            was_ready: false,
            started_at: None,
            reached_at: None,
            is_done: false,
            last: None,
        }
    }

    fn step(&mut self, view: &RolloutView, now: Instant) -> Step {
        if let Some(step) = self.early_end(view, now) {
            return step;
        }

        let status = &view.status;
        self.was_ready |= status.ready > 0;
        self.is_watched |= status.ready < status.min || status.coming > status.ready;
        let is_reached = self.is_reached(view);
        if !is_reached && (self.reached_at.take().is_some() || status.failures > 0) {
            self.started_at = None;
        } else if status.coming + status.ready > 0 {
            self.started_at.get_or_insert(now);
        }

        if !is_reached {
            let has_none = status.min + status.ready + status.coming + status.old == 0;
            return if has_none && self.goal != Goal::Scale {
                Step::StartInstance
            } else {
                Step::Wait
            };
        }

        // A service is watched once: the time in which a worker has proven itself counts, and so does
        // the verdict on a rollout.
        let reached_at = *self.reached_at.get_or_insert(now);
        let since = self.started_at.filter(|_| status.ready_by_uptime);
        let is_proven = now - since.unwrap_or(reached_at) >= MIN_READY_TIME
            || (self.goal == Goal::Rollout && view.healthy);
        if is_proven || !self.is_watched || status.ready == 0 {
            Step::Done
        } else {
            Step::Watch
        }
    }

    /// The end of a wait whose goal is out of reach.
    fn early_end(&mut self, view: &RolloutView, now: Instant) -> Option<Step> {
        let status = &view.status;
        let (began, old_failures) = *self.first_poll.get_or_insert((now, status.failures));
        let keeps_failing = status.failures != old_failures && status.failures >= FAILED_STARTS_MAX;
        // A check that cannot pass fails a new revision long before three starts do.
        let is_judged = self.goal == Goal::Restart && view.state == RolloutState::Failed;
        let problem = status.problem_with_output().unwrap_or_default();

        let text = match (self.goal, status.phase.known()?) {
            (Goal::Rollout, _) => return has_failed(view).then_some(Step::Done),
            (Goal::Start | Goal::Restart, ServicePhase::Stopped) => "was stopped meanwhile".into(),
            (Goal::Start | Goal::Restart | Goal::Recover, ServicePhase::Failed) => problem,
            (Goal::Recover, _) if now - began < RECOVERY_TIME => return None,
            (_, ServicePhase::Failing) if keeps_failing || is_judged => {
                format!("fails to start: {problem}")
            }
            _ => return None,
        };
        Some(Step::Fail(text))
    }

    fn is_reached(&self, view: &RolloutView) -> bool {
        let status = &view.status;
        if self.goal == Goal::Rollout {
            let is_tried = view.healthy || (self.was_ready && status.failures == 0);
            return view.state == RolloutState::Stopped
                || (view.state == RolloutState::Done && is_tried);
        }

        let is_settled = match status.phase.known() {
            Some(
                ServicePhase::Ready
                | ServicePhase::Unhealthy
                | ServicePhase::Running
                | ServicePhase::Completed
                | ServicePhase::Failed
                | ServicePhase::Stopped,
            ) => true,
            // An instance may stop for being idle while it is watched.
            Some(ServicePhase::Idle | ServicePhase::Asleep) => {
                self.goal == Goal::Scale || self.was_ready
            }
            // No node could start an instance, but none is asked for.
            Some(ServicePhase::Pending | ServicePhase::Failing) => {
                self.goal == Goal::Scale && status.min + status.old == 0
            }
            Some(ServicePhase::Waiting | ServicePhase::Starting | ServicePhase::Removed) | None => {
                false
            }
        };
        is_settled && (matches!(self.goal, Goal::Start | Goal::Recover) || status.surplus == 0)
    }

    fn is_required(&self) -> bool {
        self.is_named || !self.last.as_ref().is_some_and(|it| it.status.optional)
    }
}

/// Whether a rollout has ended without its definition in service.
pub(crate) fn has_failed(view: &RolloutView) -> bool {
    view.state == RolloutState::Failed
        || view.state == RolloutState::RolledBack
        || view.status.phase == ServicePhase::Failed
}

/// The wait of one command.
pub(crate) struct Wait<'a> {
    services: Vec<Awaited>,
    progress: Progress,
    time: WaitOptions,
    context: &'a Context,
}

impl<'a> Wait<'a> {
    pub(crate) fn new(time: WaitOptions, context: &'a Context) -> Self {
        Self {
            services: Vec::new(),
            progress: Progress::default(),
            time,
            context,
        }
    }

    pub(crate) fn add(&mut self, service: Awaited) {
        self.services.push(service);
    }

    /// Waits until the services that `delay` a start have reached their goals.
    pub(crate) async fn until_reached(
        &mut self,
        delays: impl Fn(&str, Goal) -> bool,
    ) -> Result<(), Failure> {
        self.until(|it| it.is_done || it.reached_at.is_some() || !delays(&it.name, it.goal))
            .await
    }

    /// Waits for all services, and returns their last statuses.
    pub(crate) async fn finish(mut self) -> Result<Vec<RolloutView>, Failure> {
        self.until(|it| it.is_done).await?;

        // Only now, because a check may need a service that has started later.
        for service in &self.services {
            let has_ended = service.goal == Goal::Rollout && service.last.iter().any(has_failed);
            if service.is_required() && !has_ended {
                require_healthy(&service.name, self.time, self.context).await?;
            }
        }
        Ok(self.services.into_iter().filter_map(|it| it.last).collect())
    }

    /// Polls once, so that instances get started, and says what is left.
    pub(crate) async fn detach(mut self) -> Result<(), Failure> {
        self.poll().await?;
        for service in self.services.iter().filter(|it| it.reached_at.is_none()) {
            let line = format!("{}: in progress", service.name);
            self.context.print_status(&line);
        }
        Ok(())
    }

    async fn until(&mut self, is_enough: impl Fn(&Awaited) -> bool) -> Result<(), Failure> {
        if self.services.iter().all(&is_enough) {
            return Ok(());
        }

        let hint = "what has begun continues in the background; check it with `maelctl ps`";
        let time = self.time;
        let polls = time.poll(async || {
            self.poll().await?;
            Ok(self.services.iter().all(&is_enough).then_some(()))
        });
        if interrupt::detach_on_interrupt(polls, hint).await?.is_some() {
            return Ok(());
        }

        let late = self.services.iter().filter(|it| !is_enough(it)).map(|it| {
            let status = it
                .last
                .as_ref()
                .map(|view| format!(" ({})", view.status.describe()));
            format!("component {} is not ready yet{}", it.name, optional(status))
        });
        Err(time.timed_out(&late.collect::<Vec<_>>().join("; "), hint))
    }

    async fn poll(&mut self) -> Result<(), Failure> {
        let context = self.context;
        let open: Vec<_> = self.services.iter_mut().filter(|it| !it.is_done).collect();
        let views = try_join_all(open.iter().map(|it| context.client.rollout(&it.name))).await?;
        #[expect(clippy::disallowed_methods, reason = "the client is not simulated")]
        let now = Instant::now();

        for (service, view) in open.into_iter().zip(views) {
            let step = service.step(&view, now);
            let name = service.name.clone();
            let is_ready = view.status.phase == ServicePhase::Ready;
            let is_settled =
                service.reached_at.is_some() || (service.goal == Goal::Rollout && is_ready);
            let is_over = matches!(step, Step::Fail(_))
                || (service.goal == Goal::Rollout && has_failed(&view));
            if !is_over && let Some(line) = self.progress.service(&name, &view.status, is_settled) {
                context.print_status(&line);
            }
            service.last = Some(view);

            match step {
                Step::Wait | Step::Watch => continue,
                Step::StartInstance => {
                    context.client.start(&name).await?;
                    continue;
                }
                Step::Done => {}
                Step::Fail(text) if service.is_required() => {
                    let hint = format!("see `maelctl logs {name}`");
                    return Err(Failure::other(format!("{name} {text}")).hint(hint));
                }
                Step::Fail(text) => {
                    context.print_status(&format!("{name}: not required, and {text}"))
                }
            }
            service.is_done = true;
        }
        Ok(())
    }
}

/// Fails if a service runs but is unhealthy. It gets the time of its next check, because the command may
/// have removed the cause.
pub(crate) async fn require_healthy(
    name: &str,
    time: WaitOptions,
    context: &Context,
) -> Result<(), Failure> {
    let is_healthy = async || {
        let status = context.client.rollout(name).await?.status;
        Ok((status.phase != ServicePhase::Unhealthy).then_some(status))
    };
    if is_healthy().await?.is_some() {
        return Ok(());
    }

    let definition = context.client.component(name).await?.definition;
    let next_check: Duration = ["interval", "timeout"]
        .iter()
        .filter_map(|field| parse_duration(definition["health"][field].as_str()?).ok())
        .sum();
    context.print_status(&format!(
        "waiting: {name} is unhealthy; it gets {} to pass a health check",
        format_duration(next_check)
    ));

    let recovery = time.at_most(next_check).poll(is_healthy).await?;
    let status = recovery.ok_or_else(|| {
        Failure::other(format!("{name} runs, but fails its health check"))
            .hint(format!("see `maelctl logs {name}`"))
    })?;
    context.print_status(&format!("{name}: {}", status.summary));
    Ok(())
}
