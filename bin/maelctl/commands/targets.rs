//! Resolves project names and short names.
//!
//! In a project's directory, a name that does not exist stands for `PROJECT-NAME`, if that belongs to
//! one of the project's services. So a full name means the same in every directory. The name of what
//! a command creates is never short.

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

/// Expands the short names of components, and of their queues such as `web.async`.
pub(super) async fn expand<'a, N: Display + FromStr + 'a>(
    names: impl IntoIterator<Item = &'a mut N>,
    context: &Context,
) -> Result<(), Failure> {
    for name in names {
        let text = name.to_string();
        let (service, suffix) = text.split_at(text.find(".async").unwrap_or(text.len()));
        let Some(files) = local_project() else { break };
        // Any directory could be deployed with a generated file, so its component must exist.
        if let Some(component) = files.component(service)
            && !exists(service, context).await?
            && (!files.is_generated || exists(&component, context).await?)
            && let Ok(component) = (component + suffix).parse()
        {
            *name = component;
        }
    }
    Ok(())
}

/// Expands the short names of event sources. A service also stands for its only event source, whose
/// generated name is not in the Compose file.
pub(super) async fn expand_sources(
    names: impl IntoIterator<Item = &mut String>,
    context: &Context,
) -> Result<(), Failure> {
    let Some(files) = local_project() else {
        return Ok(());
    };
    let prefix = format!("{}-", files.name);
    let sources = context.client.sources().await?.items;
    let find = |name: &str| sources.iter().find(|source| source.name == name);
    for name in names.into_iter().filter(|name| find(name).is_none()) {
        let full = format!("{prefix}{name}");
        let mut of_service = sources.iter().filter(|source| source.component == full);
        let only = match (of_service.next(), of_service.next()) {
            (Some(only), None) => Some(only),
            _ => None,
        };
        if let Some(source) = find(&full).or(only)
            && let Some(service) = source.component.strip_prefix(&prefix)
            && files.component(service).is_some()
        {
            name.clone_from(&source.name);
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
