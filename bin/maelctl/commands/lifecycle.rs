//! The arguments that `start`, `stop`, `restart` and `scale` share.

use maelstrom_admin::api::{ComponentView, PutResponse};

use crate::context::Context;
use crate::exit::Failure;
use crate::names;
use crate::output::Format;
use crate::targets::{self, Kind, Named, Scope};
use crate::wait::WaitOptions;
use crate::wait::services::Wait;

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

impl Waiting {
    /// Ends `wait`, and prints the `responses` to the command's requests for scripts.
    pub(super) async fn finish(
        self,
        wait: Wait<'_>,
        responses: &[PutResponse],
        context: &Context,
    ) -> Result<(), Failure> {
        if self.detach {
            wait.detach().await?;
        } else {
            wait.finish().await?;
        }

        if !matches!(context.format, Format::Table | Format::Wide) {
            for response in responses {
                context.show(response, &response.name, "")?;
            }
        }
        Ok(())
    }
}
