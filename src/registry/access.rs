//! Authorization of registry edits. The project is the boundary, and a component outside any
//! project counts as a project of its own name.
//!
//! The writer derives a [`Change`] from the rows of each edit, so that puts, rollbacks and releases
//! all pass the same checks. A release is checked once, when it begins.
//!
//! - `policy`: a token changes only the unprivileged projects that it covers, and a project that an
//!   ordinary token could change gains no privileges.
//! - `ownership`: the project of each volume, network and component name is recorded.
//! - `references`: a token or a preview adds no reference to anything outside its projects. Any
//!   such reference that a project has was therefore written by an admin, who thereby shared it.
//! - `calls`: what an instance may call, whoever deployed it.

use std::collections::BTreeSet;

use maelstrom_base::id::ComponentName;
use maelstrom_model::Component;

use super::rows::Definitions;
use super::rows::projects::ReleaseOwner;

mod calls;
mod change;
mod ownership;
mod policy;
mod references;
#[cfg(test)]
mod tests;

pub use calls::{Caller, shared_aliases, visible_names};
pub use change::Change;

/// On whose behalf an edit is made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Principal {
    /// The node itself, which only carries out what was authorized before.
    #[default]
    System,
    /// The node, when it restores the definitions from before a failed change.
    Rollback,
    Admin,
    Token(Token),
}

/// An API token with the `deploy` role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Token {
    pub name: String,
    /// The patterns of the projects that it [`covers`].
    pub only: Vec<String>,
    /// Whether it may use host privileges, which makes it equivalent to root.
    pub is_privileged: bool,
    /// The listener ports of all nodes.
    pub node_ports: BTreeSet<u16>,
}

/// An authorization failure.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}; {hint}")]
pub struct Denied {
    pub message: String,
    pub hint: String,
}

/// Whether any pattern, a name or `prefix*`, matches `name`. An empty list matches all names.
pub fn covers(patterns: &[String], name: &str) -> bool {
    let matches = |pattern: &String| {
        pattern
            .strip_suffix('*')
            .map_or(name == pattern, |start| name.starts_with(start))
    };
    patterns.is_empty() || patterns.iter().any(matches)
}

impl Definitions {
    /// The project of a component, which need not exist.
    pub fn project_of<'a>(&'a self, name: &'a ComponentName) -> &'a str {
        let project = self.projects.containing(name);
        project.map_or(name.as_str(), |(project, _)| project.as_str())
    }

    fn project_released_by<'a>(&'a self, owner: &'a ReleaseOwner) -> &'a str {
        match owner {
            ReleaseOwner::Project(name) => name.as_str(),
            ReleaseOwner::Component(name) => self.project_of(name),
        }
    }

    /// The existing components of a project.
    fn members<'a>(&'a self, project: &str) -> impl Iterator<Item = &'a Component> + use<'a> {
        let row = project
            .parse()
            .ok()
            .and_then(|name| self.projects.get(&name));
        let members = row.into_iter().flat_map(|row| &row.members.components);
        let namesake = project
            .parse()
            .ok()
            .filter(|name| self.projects.containing(name).is_none());
        let names = members.cloned().chain(namesake);
        names.filter_map(|name| Some(&*self.component(&name)?.value))
    }
}
