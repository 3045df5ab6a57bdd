//! Resolves project names for the commands that operate on components.

use maelstrom::admin::api::ComponentSpec;
use maelstrom::admin::client::ClientError;

use crate::context::Context;
use crate::exit::Failure;

/// A name from the command line, or a component of a project that was named there.
pub(super) struct Target {
    pub(super) name: String,
    /// Set for the component of a project.
    pub(super) spec: Option<ComponentSpec>,
}

impl Target {
    /// Whether this is a project's job or function, which has no instance to wait for.
    pub(super) fn runs_on_demand(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| {
            matches!(spec.definition["kind"].as_str(), Some("job" | "function"))
        })
    }

    pub(super) fn depends_on(&self, other: &Self) -> bool {
        self.spec
            .as_ref()
            .is_some_and(|spec| spec.after.contains(&other.name))
    }
}

/// Replaces each project with its components, dependencies first. A component takes precedence over
/// a project of the same name.
pub(super) async fn resolve(names: &[String], context: &Context) -> Result<Vec<Target>, Failure> {
    let (client, mut targets) = (&context.client, Vec::new());
    if names.is_empty() {
        return Ok(targets);
    }
    let projects = client.projects().await?.items;
    for name in names {
        if projects.iter().any(|project| project.name == *name)
            && matches!(client.component(name).await, Err(ClientError::Api(_)))
        {
            let components = client.project_spec(name).await?.components;
            if !components.is_empty() {
                targets.extend(components.into_iter().map(|(name, spec)| Target {
                    name,
                    spec: Some(spec),
                }));
                continue;
            }
        }
        targets.push(Target {
            name: name.clone(),
            spec: None,
        });
    }
    Ok(sorted(targets, Target::depends_on))
}

/// Sorts topologically, and otherwise keeps the order.
pub(super) fn sorted(
    mut targets: Vec<Target>,
    waits_for: impl Fn(&Target, &Target) -> bool,
) -> Vec<Target> {
    let mut sorted = Vec::new();
    while !targets.is_empty() {
        let is_free = |one| !targets.iter().any(|other| waits_for(one, other));
        let next = targets.iter().position(is_free).unwrap_or_default();
        sorted.push(targets.remove(next));
    }
    sorted
}
