//! What `start`, `stop`, `restart` and `scale` share: their services, and the wait for the requested state.

use maelstrom_admin::api::{ComponentView, PutResponse, RolloutState, RolloutView};

use super::targets::{self, Kind, Named, Scope};
use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::wait::WaitOptions;

/// Failed starts in a row after which a wait ends, as it does for a release.
const FAILED_STARTS_MAX: u32 = 3;

/// Number of polls (about ten seconds) after which a wait says what it is for.
const SLOW_POLLS: u32 = 50;

#[derive(Debug, clap::Args)]
pub(super) struct Services {
    /// Names of services, components or projects [default: the project of this directory]
    #[arg(value_name = "NAME", value_parser = targets::name, add = names::components())]
    pub(super) names: Vec<String>,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Waiting {
    /// Exit without waiting for the result
    #[arg(short, long, alias = "no-wait", conflicts_with_all = ["_wait", "timeout"])]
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
    /// New instances are to replace those that run.
    Restart,
    Scale,
}

/// The wait until one component is as requested.
pub(super) struct Wait {
    pub(super) request: Request,
    response: PutResponse,
    /// The failed starts at the first poll, which may be from before the request.
    old_failures: Option<u32>,
    has_reported_failure: bool,
    polls: u32,
}

impl Wait {
    pub(super) fn new(request: Request, response: PutResponse, context: &Context) -> Self {
        context.warn_all(&response.warnings);
        Self {
            request,
            response,
            old_failures: None,
            has_reported_failure: false,
            polls: 0,
        }
    }

    /// Leaves the component to the cluster.
    pub(super) async fn detach(&self, context: &Context) -> Result<(), Failure> {
        let (component, rollout) = self.observe(context).await?;
        let state = settled(self.request, &component, &rollout);
        self.report(state.as_deref().unwrap_or("in progress"), context)
    }

    /// Looks at the component, and asks for an instance if one is needed that nothing else would start.
    async fn observe(&self, context: &Context) -> Result<(ComponentView, RolloutView), Failure> {
        let name = &self.response.name;
        let component = context.client.component(name).await?;
        let rollout = context.client.rollout(name).await?;

        let is_empty = rollout.min + rollout.ready + rollout.coming + rollout.old == 0;
        if is_empty && settled(self.request, &component, &rollout).is_none() {
            context.client.start(name).await?;
        }
        Ok((component, rollout))
    }

    /// Prints the state in which the command leaves the component.
    fn report(&self, state: &str, context: &Context) -> Result<(), Failure> {
        let name = &self.response.name;
        context.show(&self.response, name, format!("{name}: {state}"))
    }

    /// Polls once and prints any progress. Returns whether the requested state holds.
    pub(super) async fn poll(&mut self, context: &Context) -> Result<bool, Failure> {
        let name = &self.response.name.clone();
        let (component, rollout) = self.observe(context).await?;
        if component.stopped && self.request != Request::Scale {
            return Err(Failure::other(format!("{name} was stopped meanwhile")));
        }
        if let Some(state) = settled(self.request, &component, &rollout) {
            return self.report(&state, context).map(|()| true);
        }

        let problem = rollout.problem.as_deref().unwrap_or("unknown reason");
        let is_new = *self.old_failures.get_or_insert(rollout.failures) != rollout.failures;
        let has_ended = self.request == Request::Restart
            && matches!(
                rollout.state,
                RolloutState::Failed | RolloutState::RolledBack
            );
        if has_ended || (is_new && rollout.failures >= FAILED_STARTS_MAX) {
            return Err(Failure::other(format!("{name} fails to start: {problem}"))
                .hint(format!("see `maelctl logs {name}`")));
        }

        self.polls += 1;
        if rollout.failures > 0 && !std::mem::replace(&mut self.has_reported_failure, true) {
            context.print_status(&format!("{name}: failing to start: {problem}"));
        } else if self.polls == SLOW_POLLS {
            let RolloutView { ready, min, .. } = rollout;
            context.print_status(&format!(
                "waiting: {name}: {ready} of {} instances are ready; `maelctl explain {name}` says why",
                min.max(1)
            ));
        }
        Ok(false)
    }
}

/// Describes the state of a component, if it is the requested one.
fn settled(request: Request, component: &ComponentView, rollout: &RolloutView) -> Option<String> {
    let RolloutView { ready, min, .. } = *rollout;
    let definition = &component.definition;
    let kind = &definition["kind"];
    let max = definition["instances"]["max"].as_u64().unwrap_or(u64::MAX);

    let is_undone = request == Request::Restart && rollout.state == RolloutState::RolledBack;
    let count: u32 = component.instances.values().sum();
    let is_too_many = request == Request::Scale
        && u64::from(count) > max
        && definition["instances"]["global"] != true;
    let must_run = request != Request::Scale && (kind == "service" || component.asleep);
    Some(match ready {
        _ if kind == "job" => "job".to_owned(),
        _ if is_undone || is_too_many || rollout.old > 0 || ready < min => return None,
        1.. => format!("{ready} ready"),
        0 if component.stopped => "stopped".to_owned(),
        0 if component.completed > 0 && !component.asleep => "completed".to_owned(),
        0 if must_run => return None,
        0 if component.asleep => "asleep".to_owned(),
        0 => "no instance".to_owned(),
    })
}

/// Polls until `is_done` returns true. The command goes on in the cluster if the wait ends early.
pub(super) async fn until(
    time: WaitOptions,
    mut is_done: impl AsyncFnMut() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let hint = "what has begun continues in the background; check it with `maelctl ps`";
    let wait = time.until("not all services are as requested", hint, async || {
        Ok(is_done().await?.then_some(()))
    });
    crate::interrupt::detach_on_interrupt(wait, hint).await
}
