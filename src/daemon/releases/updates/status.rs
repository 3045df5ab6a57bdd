//! Describes the scheduled updates of a project.

use maelstrom_admin::api::{UpdatesView, rfc3339};
use maelstrom_base::id::{ComponentName, ProjectName};
use maelstrom_model::alert::{LocalProblem, ProblemKind};
use maelstrom_model::reason::ProgramOutput;
use maelstrom_registry::rows::Definitions;
use maelstrom_registry::rows::updates::{Hold, Updates};

use crate::releases::planner::held_tags::image;

/// `None` unless the component exists and has an image.
pub(super) fn deployed_digest<'a>(
    definitions: &'a Definitions,
    name: &ComponentName,
) -> Option<Option<&'a String>> {
    Some(image(&definitions.component(name)?.value)?.pinned.as_ref())
}

/// The newer images that are still held back.
fn held<'a>(
    definitions: &'a Definitions,
    updates: &'a Updates,
) -> impl Iterator<Item = (&'a ComponentName, Hold)> {
    updates.newer.iter().filter_map(|(name, newer)| {
        let is_current = deployed_digest(definitions, name) == Some(newer.deployed.as_ref());
        Some((name, newer.hold.filter(|_| is_current)?))
    })
}

/// `None` unless the project's images update themselves.
pub(crate) fn view(definitions: &Definitions, project: &ProjectName) -> Option<UpdatesView> {
    let schedule = definitions
        .current_content(project)?
        .update
        .schedule
        .clone()?;
    let updates = definitions.updates.0.get(project);
    let held = updates.into_iter().flat_map(|it| held(definitions, it));
    Some(UpdatesView {
        schedule,
        checked_at: updates.map(|it| rfc3339(it.checked)),
        held: held
            .map(|(name, hold)| (name.to_string(), hold.to_string()))
            .collect(),
        error: updates.and_then(|it| Some(it.error.clone()?.0)),
    })
}

/// The projects whose tag has an image that has failed, or whose last two checks were incomplete.
pub(crate) fn problems(definitions: &Definitions) -> Vec<LocalProblem> {
    let problems = definitions.updates.0.iter().filter_map(|(project, updates)| {
        definitions.current_content(project)?.update.schedule.as_ref()?;
        let failed = held(definitions, updates).find(|(_, hold)| *hold == Hold::Failed);
        let (text, since) = match failed {
            Some((name, _)) => (
                format!("The release of a newer image of {name} has failed, so that image is not tried again."),
                updates.checked,
            ),
            None => {
                let (error, since) = updates.error.clone().filter(|(_, since)| *since < updates.checked)?;
                (format!("Its last checks were incomplete: {error}."), since)
            }
        };
        Some(LocalProblem {
            kind: ProblemKind::Update,
            subject: project.to_string(),
            since,
            text,
            output: ProgramOutput::default(),
        })
    });
    problems.collect()
}
