//! Decides what a name on the command line refers to.
//!
//! A name may be that of a component, project or event source, or that of a service of the current
//! project: the one of `-p`, or else of the working directory. Each command considers only the kinds
//! that it can act on. If several of those match, nothing is chosen. `KIND/NAME` is never ambiguous.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;

use maelstrom_admin::api::{ComponentSpec, ProjectView, SourceView};
use maelstrom_admin::client::ClientError;
use maelstrom_base::id::{ComponentName, InstanceId, NameError, check_name};
use maelstrom_compose::ComposeFiles;

use crate::context::Context;
use crate::exit::{Exit, Failure};
use crate::local_project::local_project;

/// Ends the name of a component's queue.
const QUEUE_SUFFIX: &str = ".async";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Kind {
    Component,
    Project,
    Source,
}

/// Something that a name could refer to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Named {
    pub(crate) kind: Kind,
    /// The full name.
    pub(crate) name: String,
}

impl Named {
    fn new(kind: Kind, name: &str) -> Self {
        let name = name.to_owned();
        Self { kind, name }
    }
}

/// Parses a name. A service is named as in its file, where capitals and dots are allowed.
pub(crate) fn name(text: &str) -> Result<String, NameError> {
    let name = text.to_ascii_lowercase().replace('.', "-");
    let (_, plain) = split_kind(&name);
    // The ID of an instance may be too long for a name.
    if plain.parse::<InstanceId>().is_err() {
        check_name(plain)?;
    }
    Ok(name)
}

/// Like [`name`], for an argument that must be a component.
pub(crate) fn component_name(text: &str) -> Result<ComponentName, NameError> {
    name(text)?.parse()
}

fn split_kind(name: &str) -> (Option<Kind>, &str) {
    match name
        .split_once('/')
        .map(|(kind, rest)| (kind.parse(), rest))
    {
        Some((Ok(kind), rest)) => (Some(kind), rest),
        Some((Err(_), _)) | None => (None, name),
    }
}

/// What the names of one command are resolved against.
pub(crate) struct Scope {
    /// The name of the current project, which need not be deployed.
    current: Option<String>,
    /// Whether the command line names the current project, which rules out all others.
    is_exclusive: bool,
    files: Option<ComposeFiles>,
    projects: Vec<ProjectView>,
}

impl Scope {
    pub(crate) async fn gather(context: &Context) -> Result<Self, Failure> {
        let projects = context.client.projects().await?.items;
        let files = local_project(context)?;

        // Any directory could be deployed with a generated file, so its project must exist.
        let is_project = |files: &&ComposeFiles| {
            !files.is_generated || projects.iter().any(|it| it.name == files.name)
        };
        let local = files.as_ref().filter(is_project).map(|it| it.name.clone());
        Ok(Self {
            current: context.project.clone().or(local),
            is_exclusive: context.project.is_some(),
            files,
            projects,
        })
    }

    pub(crate) fn current(&self) -> Option<&str> {
        self.current.as_deref()
    }

    pub(crate) fn project(&self, name: &str) -> Option<&ProjectView> {
        self.projects.iter().find(|project| project.name == name)
    }

    pub(crate) fn projects(&self) -> &[ProjectView] {
        &self.projects
    }

    pub(crate) fn project_of(&self, component: &str) -> Option<&ProjectView> {
        let mut projects = self.projects.iter();
        projects.find(|project| project.components.contains_key(component))
    }

    /// Whether the local Compose file has a service for this component.
    pub(crate) fn is_in_file(&self, component: &str) -> bool {
        self.files.as_ref().is_some_and(|files| {
            let service = component.strip_prefix(&format!("{}-", files.name));
            !files.is_generated && service.is_some_and(|it| files.component(it).is_some())
        })
    }

    /// Resolves a name to one of `kinds`, or to one of `sources`. A name that matches nothing is passed
    /// on as the first kind, so that the node can say what is similar.
    pub(crate) async fn resolve(
        &self,
        name: &str,
        kinds: &[Kind],
        sources: &[&SourceView],
        context: &Context,
    ) -> Result<Named, Failure> {
        let (given, name) = split_kind(name);
        if let Some(kind) = given {
            if !kinds.contains(&kind) {
                return Err(Failure::usage(format!(
                    "this command cannot act on a {kind}"
                )));
            }
            return Ok(Named::new(kind, name));
        }

        let mut found = self.matches(name, sources);
        // Only another match makes it matter whether a component of this name exists.
        if !found.is_empty() && !self.is_exclusive && exists(name, context).await? {
            found.insert(Named::new(Kind::Component, name));
        }
        found.retain(|named| kinds.contains(&named.kind));

        match self.choose(name, found)? {
            Some(named) => Ok(named),
            None => Ok(Named::new(kinds[0], &self.full_name(name)?)),
        }
    }

    /// Keeps a name that matches nothing within the project of `-p`.
    fn full_name(&self, name: &str) -> Result<String, Failure> {
        let Some(project) = self.current().filter(|_| self.is_exclusive) else {
            return Ok(name.to_owned());
        };
        let service = name.strip_prefix(&format!("{project}-")).unwrap_or(name);
        let full = format!("{project}-{service}");

        // The name of another project, such as `shop-staging`, may begin with this one's.
        let owner = self.project_of(&full).or_else(|| self.project(&full));
        if owner.is_some_and(|owner| owner.name != project) {
            let problem = format!("project {project} has no service {service}");
            return Err(Failure::new(Exit::NotFound, problem));
        }
        Ok(full)
    }

    /// All that `name` could mean, apart from a component whose full name it is.
    fn matches(&self, name: &str, sources: &[&SourceView]) -> BTreeSet<Named> {
        let mut found = BTreeSet::new();
        let is_own = |component: &str| {
            let project = self.project_of(component).map(|it| it.name.as_str());
            (project.is_some() && project == self.current()) || self.is_in_file(component)
        };

        let service = self.current().map(|project| format!("{project}-{name}"));
        if let Some(service) = service.as_deref().filter(|it| is_own(it)) {
            found.insert(Named::new(Kind::Component, service));
        }
        if self.project(name).is_some() && (!self.is_exclusive || self.current() == Some(name)) {
            found.insert(Named::new(Kind::Project, name));
        }

        for source in sources {
            let names = [&source.name, &source.component];
            let is_short = service.as_ref().is_some_and(|it| names.contains(&it));
            let is_own = is_own(&source.component);
            if (is_short && is_own) || (source.name == name && (is_own || !self.is_exclusive)) {
                found.insert(Named::new(Kind::Source, &source.name));
            }
        }
        found
    }

    fn choose(&self, name: &str, mut found: BTreeSet<Named>) -> Result<Option<Named>, Failure> {
        // A service is often named after its project, which needs no name here.
        let service = Named::new(Kind::Component, &format!("{name}-{name}"));
        if self.current() == Some(name) && found.contains(&service) {
            found.remove(&Named::new(Kind::Project, name));
        }
        if found.len() <= 1 {
            return Ok(found.pop_first());
        }

        let full = |it: &Named| match it.kind {
            kind if it.name == name => format!("{kind}/{name}"),
            _ => it.name.clone(),
        };
        let names: Vec<_> = found.iter().map(full).collect();
        let hint = format!("nothing was changed; use one of {}", names.join(", "));
        Err(Failure::new(Exit::Conflict, format!("the name {name} is ambiguous")).hint(hint))
    }

    /// Resolves the names of projects and components. No name means the current project, if any.
    pub(crate) async fn resolve_all(
        &self,
        names: &[String],
        context: &Context,
    ) -> Result<Vec<Named>, Failure> {
        let mut all = Vec::new();
        if names.is_empty() {
            all.extend(self.current().map(|it| Named::new(Kind::Project, it)));
        }
        for name in names {
            let kinds = [Kind::Component, Kind::Project];
            all.push(self.resolve(name, &kinds, &[], context).await?);
        }
        Ok(all)
    }

    /// Replaces each project with its components.
    pub(crate) async fn components(
        &self,
        named: &[Named],
        context: &Context,
    ) -> Result<Vec<String>, Failure> {
        let mut components = Vec::new();
        for Named { kind, name } in named {
            if *kind == Kind::Component {
                components.push(name.clone());
                continue;
            }
            let project = match self.project(name) {
                Some(project) => project,
                // The node says whether it is missing, or out of the caller's reach.
                None => &context.client.project(name).await?,
            };
            components.extend(project.components.keys().cloned());
        }
        Ok(components)
    }
}

async fn exists(component: &str, context: &Context) -> Result<bool, Failure> {
    match context.client.component(component).await {
        Ok(_) => Ok(true),
        Err(ClientError::Api(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Replaces the names of components, and of their queues such as `web.async`, with the full ones.
pub(crate) async fn expand<'a, N: Display + FromStr + 'a>(
    names: impl IntoIterator<Item = &'a mut N>,
    context: &Context,
) -> Result<(), Failure> {
    let mut names = names.into_iter().peekable();
    if names.peek().is_none() {
        // Without a service, the command would act on the whole cluster.
        return match context.project {
            Some(_) => Err(Failure::usage("-p needs the name of a service here")),
            None => Ok(()),
        };
    }

    let scope = Scope::gather(context).await?;
    for name in names {
        let text = name.to_string();
        let (component, suffix) = text.split_at(text.find(QUEUE_SUFFIX).unwrap_or(text.len()));
        let found = scope
            .resolve(component, &[Kind::Component], &[], context)
            .await?;
        if let Ok(full) = (found.name + suffix).parse() {
            *name = full;
        }
    }
    Ok(())
}

/// Replaces the names of event sources with the full ones. A service stands for its event source, whose
/// name is not in the Compose file. Those that the command `can_act_on` come first.
pub(crate) async fn expand_sources(
    names: impl IntoIterator<Item = &mut String>,
    can_act_on: impl Fn(&SourceView) -> bool,
    context: &Context,
) -> Result<(), Failure> {
    let scope = Scope::gather(context).await?;
    let sources = context.client.sources().await?.items;
    let all: Vec<_> = sources.iter().collect();
    let suitable: Vec<_> = sources.iter().filter(|it| can_act_on(it)).collect();

    for name in names {
        // The node explains why another one is unsuitable.
        let matches = scope.matches(name, &suitable);
        let has_suitable = matches.iter().any(|it| it.kind == Kind::Source);
        let sources = if has_suitable { &suitable } else { &all };
        *name = scope
            .resolve(name, &[Kind::Source], sources, context)
            .await?
            .name;
    }
    Ok(())
}

/// A component with what its project says about it.
pub(crate) struct Target {
    pub(crate) name: String,
    /// Empty outside a project.
    pub(crate) spec: ComponentSpec,
}

impl Target {
    pub(crate) fn depends_on(&self, other: &Self) -> bool {
        self.spec.depends_on.contains_key(&other.name)
    }
}

/// Looks up `components`, with all that they depend on if `has_dependencies`. Each occurs once.
///
/// # Errors
/// One of them is a service of the local file that is not deployed.
pub(crate) async fn load(
    scope: &Scope,
    components: &[String],
    has_dependencies: bool,
    context: &Context,
) -> Result<Vec<Target>, Failure> {
    let mut specs = BTreeMap::new();
    for name in components {
        match scope.project_of(name) {
            Some(_) if specs.contains_key(name) => {}
            Some(project) => {
                specs.extend(context.client.project_spec(&project.name).await?.components)
            }
            None if scope.is_in_file(name) && !exists(name, context).await? => {
                let hint = "a deploy skips a service with 0 replicas or an inactive profile; change that, and run `maelctl deploy`";
                return Err(
                    Failure::new(Exit::NotFound, format!("{name} is not deployed")).hint(hint),
                );
            }
            None => {}
        }
    }

    let mut targets: Vec<Target> = Vec::new();
    let mut pending: Vec<_> = components.iter().rev().cloned().collect();
    while let Some(name) = pending.pop() {
        if targets.iter().all(|known| known.name != name) {
            let spec = specs.remove(&name).unwrap_or_default();
            if has_dependencies {
                pending.extend(spec.depends_on.keys().cloned());
            }
            targets.push(Target { name, spec });
        }
    }
    Ok(targets)
}

/// Sorts topologically, and otherwise keeps the order.
pub(crate) fn sorted(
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The current project is `shop`, and there is also a project `api`.
    fn scope(is_exclusive: bool) -> Scope {
        let project = |name: &str, services: &[&str]| {
            let components = services
                .iter()
                .map(|it| (format!("{name}-{it}"), json!({})));
            let view = json!({
                "name": name, "state": "done", "number": 1, "release": "", "undo": false, "began_at": "",
                "components": components.collect::<serde_json::Value>(), "sources": {},
            });
            serde_json::from_value(view).expect("a project")
        };
        Scope {
            current: Some("shop".to_owned()),
            is_exclusive,
            files: None,
            projects: vec![
                project("shop", &["api", "shop", "web"]),
                project("api", &["db"]),
                project("shop-staging", &["web"]),
            ],
        }
    }

    fn chosen(scope: &Scope, name: &str) -> Option<String> {
        let named = scope.choose(name, scope.matches(name, &[])).ok()?;
        Some(named.map(|it| it.name).unwrap_or_default())
    }

    #[test]
    fn a_service_with_the_name_of_another_project_is_ambiguous_unless_its_project_is_named() {
        assert_eq!(chosen(&scope(false), "api"), None);
        assert_eq!(chosen(&scope(true), "api").as_deref(), Some("shop-api"));
    }

    #[test]
    fn a_short_name_is_a_service_of_the_current_project_only() {
        for (name, full) in [("web", "shop-web"), ("shop", "shop-shop"), ("db", "")] {
            assert_eq!(chosen(&scope(false), name).as_deref(), Some(full), "{name}");
        }
    }

    #[test]
    fn a_named_project_rules_out_those_whose_names_begin_with_its_own() {
        let full = |name| scope(true).full_name(name).ok();
        assert_eq!(full("shop-web").as_deref(), Some("shop-web"));
        assert_eq!((full("staging-web"), full("staging")), (None, None));
    }

    #[test]
    fn a_name_may_be_spelled_as_in_a_compose_file() {
        assert_eq!(name("Laravel.test").as_deref(), Ok("laravel-test"));
        assert_eq!(name("project/api").as_deref(), Ok("project/api"));
        assert!(name("other/api").is_err() && name("a b").is_err());
    }
}
