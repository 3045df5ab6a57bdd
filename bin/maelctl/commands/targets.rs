//! Resolves the names of projects and Compose services for the commands that operate on components.

use std::fmt::Display;
use std::str::FromStr;

use maelstrom_admin::api::ComponentSpec;
use maelstrom_admin::client::ClientError;

use super::deploy::local_project;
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
            .is_some_and(|spec| spec.depends_on.contains_key(&other.name))
    }
}

/// Replaces the name of a service of the local project with that of its component: `web` with
/// `shop-web`. An existing component keeps its name, so that a full name means the same in every
/// directory.
pub(super) async fn expand<'a, N: Display + FromStr + 'a>(
    names: impl IntoIterator<Item = &'a mut N>,
    context: &Context,
) -> Result<(), Failure> {
    for name in names {
        let service = name.to_string();
        let Some(files) = local_project() else { break };
        // Any directory could be deployed with a generated file, so its component must exist.
        if let Some(component) = files.component(&service)
            && !exists(&service, context).await?
            && (!files.is_generated || exists(&component, context).await?)
            && let Ok(component) = component.parse()
        {
            *name = component;
        }
    }
    Ok(())
}

async fn exists(component: &str, context: &Context) -> Result<bool, Failure> {
    match context.client.component(component).await {
        Ok(_) => Ok(true),
        Err(ClientError::Api(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Replaces each project with its components, dependencies first. A component takes precedence over
/// a project of the same name.
pub(super) async fn resolve(names: &[String], context: &Context) -> Result<Vec<Target>, Failure> {
    let client = &context.client;
    let mut targets = Vec::new();
    if names.is_empty() {
        return Ok(targets);
    }
    let projects = client.projects().await?.items;
    for name in names {
        if projects.iter().any(|project| project.name == *name) && !exists(name, context).await? {
            let components = client.project_spec(name).await?.components;
            if !components.is_empty() {
                targets.extend(components.into_iter().map(|(name, spec)| Target {
                    name,
                    spec: Some(spec),
                }));
                continue;
            }
        }
        let mut name = name.clone();
        expand([&mut name], context).await?;
        targets.push(Target { name, spec: None });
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
        let is_free = |target| !targets.iter().any(|other| waits_for(target, other));
        let next = targets.iter().position(is_free).unwrap_or_default();
        sorted.push(targets.remove(next));
    }
    sorted
}
