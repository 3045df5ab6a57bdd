//! `maelctl status`: the cluster's health verdict, with an exit code for scripts.

use maelstrom_admin::api::{HealthView, ProblemView, RotationView, Verdict};
use serde::Serialize;

use super::cluster::describe_rotation;
use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::output::Format;
use crate::terminal;

mod screen;

use screen::Screen;

/// The number of volumes that a note names.
const LISTED_MAX: usize = 10;

pub(super) const EXAMPLES: &str = "\
Examples:
  maelctl status
  watch maelctl status
  maelctl status -o json | jq -r .verdict
";

pub(super) const AFTER_HELP: &str = "\
    The dashboard shows the same health status. The exit code is 0 if the cluster is \
    healthy, 10 if it has problems, and 11 if its health is unknown, for example because a node did \
    not respond. A token that is restricted with `--only` sees only the problems of its own \
    components.";

#[derive(Serialize)]
struct Status<'a> {
    #[serde(flatten)]
    health: &'a HealthView,
    problems: &'a [&'a ProblemView],
    /// The key rotation in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    rotation: Option<RotationView>,
}

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let overview = context.client.overview().await?;

    let columns = if context.terminal {
        terminal::size().columns.into()
    } else {
        usize::MAX
    };
    let screen = Screen::new(&overview, context.style, columns);
    let health = &overview.health;
    let problems = &screen.problems;

    if context.format == Format::Name {
        problems
            .iter()
            .try_for_each(|problem| context.print(&problem.key))?;
    } else {
        let mut lines = screen.status();
        // Only admins may read the progress of a rotation.
        let rotation = if overview.rotating {
            context.client.rotation().await.ok()
        } else {
            None
        };
        if let Some(rotation) = &rotation {
            lines.extend([String::new(), describe_rotation(rotation, context)]);
        }
        let status = Status {
            health,
            problems,
            rotation,
        };
        context.show(&status, "", lines.join("\n"))?;
    }

    let mut at_risk = overview.volumes.clone();
    at_risk.retain(|_, is_backed_up| !*is_backed_up);
    if !at_risk.is_empty() && !context.format.is_for_scripts() {
        let mut names: Vec<_> = at_risk.keys().take(LISTED_MAX).cloned().collect();
        if at_risk.len() > LISTED_MAX {
            names.push(format!("and {} more", at_risk.len() - LISTED_MAX));
        }
        let names = names.join(", ");
        context.print_status(&format!("note: the following volumes are not protected against disk loss: {names}; see `maelctl volume ls`"));
    }
    exit_with(health.verdict.known().unwrap_or_default())
}

pub(super) fn exit_with(verdict: Verdict) -> Result<(), Failure> {
    match verdict {
        Verdict::Healthy => Ok(()),
        Verdict::Problems => Err(Failure::silent(Exit::Unhealthy)),
        Verdict::Unknown => Err(Failure::silent(Exit::HealthUnknown)),
    }
}
