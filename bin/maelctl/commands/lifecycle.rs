//! What `start`, `stop`, `restart` and `scale` share: their services, and the wait for the requested state.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use maelstrom_admin::api::{
    ComponentSpec, ComponentView, InstanceView, PutOutcome, PutResponse, RolloutState, RolloutView,
};
use maelstrom_model::instance::InstanceState;
use maelstrom_model::units::parse_duration;

use super::targets::{self, Kind, Named, Scope};
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::names;
use crate::wait::WaitOptions;

/// Failed starts in a row after which a wait ends, as it does for a release.
const FAILED_STARTS_MAX: u32 = 3;

/// Number of polls (about ten seconds) after which a wait says what it is for.
const SLOW_POLLS: u32 = 50;

/// Time for which new instances must stay ready, as in a release. Many processes open their port, and
/// then exit on first use of a missing dependency.
const WATCH_PERIOD: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub(super) struct Services {
    /// Names of services, components or projects [default: the project of this directory]
    #[arg(value_name = "NAME", value_parser = targets::name, add = names::components())]
    pub(super) names: Vec<String>,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Waiting {
    /// Exit without waiting for the result
    #[arg(short, long, conflicts_with_all = ["_wait", "timeout"])]
    pub(super) detach: bool,
    /// What happens anyway
    #[arg(long = "wait", hide = true)]
    _wait: bool,
    #[command(flatten)]
    pub(super) time: WaitOptions,
}

impl Services {
    /// Resolves the names, of which there must be one outside a project.
    pub(super) async fn resolve(&self, context: &Context) -> Result<(Scope, Vec<Named>), Failure> {
        let scope = Scope::gather(context).await?;
        let named = scope.resolve_all(&self.names, context).await?;
        if named.is_empty() {
            return Err(
                Failure::usage("no name is given, and this directory has no Compose file")
                    .hint("name a project or component; `maelctl project ls` lists the projects"),
            );
        }
        Ok((scope, named))
    }

    /// Asks before `action`, such as `Stop`, hits a whole project that the command line does not name.
    pub(super) fn confirm(
        &self,
        action: &str,
        scope: &Scope,
        yes: bool,
        context: &Context,
    ) -> Result<(), Failure> {
        let Some(project) = scope.current().filter(|_| self.names.is_empty()) else {
            return Ok(());
        };
        context.print_status(&format!("project {project} on {}", context.cluster()));
        context.require_confirmation(&format!("{action} all of its services?"), yes)
    }
}

/// Refuses a job that is named and not stopped, because the command would do nothing to it.
pub(super) fn check_not_job(view: &ComponentView, named: &[Named]) -> Result<(), Failure> {
    let name = &view.name;
    let is_named = named
        .iter()
        .any(|it| it.kind == Kind::Component && it.name == *name);
    if is_named && view.definition["kind"] == "job" && !view.stopped {
        let problem = format!("{name} is a job, which runs only for a release or an event");
        return Err(Failure::usage(problem).hint(format!("run it now with `maelctl run {name}`")));
    }
    Ok(())
}

/// What a command has asked of a component.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Request {
    Start,
    /// The instances that run are to end, and others to start.
    Restart,
    Scale,
}

/// A component as it was before its restart. A service that keeps its container also keeps its
/// definition and instance ID, so its rollout does not show whether it has restarted.
pub(super) struct BeforeRestart {
    version: String,
    instances: Vec<InstanceView>,
}

impl BeforeRestart {
    pub(super) async fn look_up(name: &str, context: &Context) -> Result<Self, Failure> {
        Ok(Self {
            version: context.client.component(name).await?.version,
            instances: instances(name, context).await?,
        })
    }

    /// Takes out of `rollout` what is from before the restart. `now` are the current instances.
    fn discount(&self, rollout: &mut RolloutView, version: &str, now: &[InstanceView]) {
        let mut old = 0;
        let mut ready = 0;
        for instance in now {
            let mut earlier = self.instances.iter();
            let is_old =
                earlier.any(|it| it.id == instance.id && it.started_at == instance.started_at);
            if instance.state == InstanceState::Ready || instance.state == InstanceState::Frozen {
                old += u32::from(is_old);
                ready += u32::from(!is_old);
            }
        }

        rollout.old = rollout.old.max(old);
        rollout.ready = rollout.ready.min(ready);
        if version == self.version {
            rollout.state = RolloutState::Rolling.into();
        }
    }
}

async fn instances(name: &str, context: &Context) -> Result<Vec<InstanceView>, Failure> {
    let name = name.parse().ok();
    Ok(context.client.instances(name.as_ref()).await?.items)
}

/// The wait until one component is as requested.
pub(super) struct Wait {
    pub(super) request: Request,
    /// Whether its failure is only a warning.
    pub(super) is_optional: bool,
    pub(super) before_restart: Option<BeforeRestart>,
    response: PutResponse,
    /// The failed starts at the first poll, which may be from before the request.
    old_failures: Option<u32>,
    has_reported_failure: bool,
    /// The number of polls at which an instance was missing.
    short_polls: u32,
    /// When the requested state was reached, and its description.
    settled: Option<(Instant, String)>,
}

impl Wait {
    pub(super) fn new(request: Request, response: PutResponse, context: &Context) -> Self {
        context.warn_all(&response.warnings);
        Self {
            request,
            is_optional: false,
            before_restart: None,
            response,
            old_failures: None,
            has_reported_failure: false,
            short_polls: 0,
            settled: None,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.response.name
    }

    /// Waits until the requested state has held for `period`, and describes it. A component that
    /// needed no new instance is not watched.
    pub(super) async fn until_settled(
        &mut self,
        period: Duration,
        time: WaitOptions,
        context: &Context,
    ) -> Result<String, Failure> {
        let problem = format!("{} is not as requested yet", self.name());
        let hint = "what has begun continues in the background; check it with `maelctl ps`";
        let wait = time.until(&problem, hint, async || {
            let state = match self.poll(context).await {
                Err(failure) if self.is_optional && failure.exit == Exit::Failure => {
                    return Ok(Some(format!("not required, and {}", failure.message)));
                }
                state => state?,
            };

            let is_watched = matches!(&self.settled, Some((at, _)) if at.elapsed() >= period);
            Ok(state.filter(|_| is_watched || !self.has_new_instances()))
        });
        crate::interrupt::detach_on_interrupt(wait, hint).await
    }

    fn has_new_instances(&self) -> bool {
        // A process can be ready before the first poll.
        let is_changed = self.response.changed != PutOutcome::Unchanged;
        self.short_polls > 0 || (is_changed && self.request != Request::Scale)
    }

    /// Polls once and prints any progress. Describes the state if it is the requested one.
    async fn poll(&mut self, context: &Context) -> Result<Option<String>, Failure> {
        let name = &self.response.name;
        let component = context.client.component(name).await?;
        let mut rollout = context.client.rollout(name).await?;
        if let Some(before) = &self.before_restart {
            let now = instances(name, context).await?;
            before.discount(&mut rollout, &component.version, &now);
        }

        if component.stopped && component.completed == 0 && self.request != Request::Scale {
            return Err(Failure::other(format!("{name} was stopped meanwhile")));
        }
        if let Some(code) = component.failed_with
            && self.request != Request::Scale
        {
            return Err(Failure::other(format!("{name} exited with code {code}"))
                .hint(format!("see `maelctl logs {name}`")));
        }

        let is_new = *self.old_failures.get_or_insert(rollout.failures) != rollout.failures;
        if let Some(state) = settled(self.request, &component, &rollout) {
            #[expect(clippy::disallowed_methods, reason = "the client is not simulated")]
            let now = Instant::now();
            self.settled.get_or_insert_with(|| (now, state.clone()));
            return Ok(Some(state));
        }
        // An instance may stop for being idle while it is watched.
        self.settled.take_if(|_| rollout.failures > 0);
        if let Some((_, state)) = &self.settled {
            return Ok(Some(state.clone()));
        }

        let problem = rollout.problem.as_deref().unwrap_or("unknown reason");
        let has_ended = self.request == Request::Restart
            && matches!(
                rollout.state.known(),
                Some(RolloutState::Failed | RolloutState::RolledBack)
            );
        if has_ended || (is_new && rollout.failures >= FAILED_STARTS_MAX) {
            return Err(Failure::other(format!("{name} fails to start: {problem}"))
                .hint(format!("see `maelctl logs {name}`")));
        }

        // Nothing else would start an instance of a component without a minimum.
        let RolloutView { ready, min, .. } = rollout;
        if min + ready + rollout.coming + rollout.old == 0 {
            context.client.start(name).await?;
        }

        if rollout.failures > 0 && !std::mem::replace(&mut self.has_reported_failure, true) {
            context.print_status(&format!("{name}: failing to start: {problem}"));
        }

        let wanted = min.max(1);
        if ready < wanted {
            self.short_polls += 1;
            if self.short_polls == SLOW_POLLS {
                context.print_status(&format!(
                    "waiting: {name}: {ready} of {wanted} instances are ready; `maelctl explain {name}` says why"
                ));
            }
        }
        Ok(None)
    }
}

/// Watches all components at once, and prints the state in which the command leaves each.
pub(super) async fn finish(
    mut waits: Vec<Wait>,
    waiting: Waiting,
    context: &Context,
) -> Result<(), Failure> {
    let settle = async |(wait, state): (&mut Wait, &mut Option<String>)| {
        *state = Some(if waiting.detach {
            let state = wait.poll(context).await?;
            state.unwrap_or_else(|| "in progress".to_owned())
        } else {
            wait.until_settled(WATCH_PERIOD, waiting.time, context)
                .await?
        });
        Ok::<_, Failure>(())
    };
    let mut states = vec![None; waits.len()];
    let result = try_join_all(waits.iter_mut().zip(&mut states).map(settle)).await;

    // The order of the lines is that of the starts, and not that in which the polls happened to end.
    for (wait, state) in waits.iter().zip(states) {
        if let Some(state) = state {
            let name = wait.name();
            context.show(&wait.response, name, format!("{name}: {state}"))?;
        }
    }
    result?;

    // Only now, because a check may need a service that has started later.
    let required = waits
        .iter()
        .filter(|wait| !wait.is_optional && !waiting.detach);
    for name in required.map(Wait::name) {
        if !passes_health_check(name, waiting.time, context).await? {
            return Err(
                Failure::other(format!("{name} runs, but fails its health check"))
                    .hint(format!("see `maelctl logs {name}`")),
            );
        }
    }
    Ok(())
}

/// Whether no instance of a component is unhealthy. One that is gets the time of its next check, because
/// the command may have removed the cause.
pub(super) async fn passes_health_check(
    name: &str,
    time: WaitOptions,
    context: &Context,
) -> Result<bool, Failure> {
    let is_healthy = async || {
        let instances = instances(name, context).await?;
        Ok::<_, Failure>(!instances.iter().any(InstanceView::serves_unhealthy))
    };
    if is_healthy().await? {
        return Ok(true);
    }

    let definition = context.client.component(name).await?.definition;
    let next_check = ["interval", "timeout"]
        .iter()
        .filter_map(|field| parse_duration(definition["health"][field].as_str()?).ok())
        .sum();
    context.print_status(&format!(
        "waiting: {name} is unhealthy; it gets one more health check"
    ));

    let problem = format!("{name} fails its health check");
    let hint = format!("see `maelctl logs {name}`");
    let recovery = time.until(&problem, &hint, async || {
        Ok(is_healthy().await?.then_some(true))
    });
    tokio::time::timeout(next_check, recovery)
        .await
        .unwrap_or(Ok(false))
}

/// Whether some of `services` depend on `name`, and all of those say `required: false`.
pub(super) fn is_optional<'a>(
    name: &str,
    services: impl Iterator<Item = &'a ComponentSpec>,
) -> bool {
    let mut entries = services.filter_map(|it| it.depends_on.get(name)).peekable();
    entries.peek().is_some() && entries.all(|entry| entry.optional)
}

/// Describes the state of a component, if it is the requested one.
fn settled(request: Request, component: &ComponentView, rollout: &RolloutView) -> Option<String> {
    let RolloutView { ready, min, .. } = *rollout;
    let definition = &component.definition;
    let kind = &definition["kind"];
    let max = definition["instances"]["max"].as_u64().unwrap_or(u64::MAX);

    let is_undone = request == Request::Restart && rollout.state == RolloutState::RolledBack;
    // Unlike the rollout, this counts the instances that are still stopping.
    let count: u32 = component.instances.values().sum();
    let is_too_many = request != Request::Start
        && u64::from(count) > max
        && definition["instances"]["global"] != true;
    let is_kept = kind == "worker" && definition["instances"]["min"] != 0;
    let must_run = request != Request::Scale && (kind == "service" || is_kept || component.asleep);

    Some(match ready {
        _ if kind == "job" => "job".to_owned(),
        _ if is_undone || is_too_many || rollout.old > 0 || ready < min => return None,
        1.. => format!("{ready} ready"),
        0 if component.completed > 0 && !component.asleep => "completed".to_owned(),
        0 if component.stopped => "stopped".to_owned(),
        0 if must_run => return None,
        0 if component.asleep => "asleep".to_owned(),
        0 => "no instance".to_owned(),
    })
}
