//! The invariant that a privileged component has no input that a non-admin wrote.

use std::collections::{BTreeMap, BTreeSet};

use super::change::{callees, receivers};
use super::{Change, Denied, Principal, Token};
use crate::base::id::ComponentName;
use crate::model::component::Kind;
use crate::model::{Component, Source};
use crate::registry::rows::Definitions;
use crate::registry::rows::authors::Input;

/// Checks an input at the time of use. Edits need no quorum, so two that were each authorized can
/// violate the invariant once they merge.
pub(crate) fn check_input(
    definitions: &Definitions,
    component: &Component,
    input: &Input,
) -> Result<(), Denied> {
    definitions
        .authors
        .of(input)
        .map_or(Ok(()), |author| check_author(component, input, author))
}

/// Checks every input before a process of the component starts: an instance, a health check or an
/// `exec`.
pub(crate) fn check_all_inputs(
    definitions: &Definitions,
    component: &Component,
) -> Result<(), Denied> {
    if definitions.authors.0.is_empty() || component.privilege().is_none() {
        return Ok(());
    }
    let mut inputs = Change::new(definitions, &Principal::System).inputs(component);
    // Only admins write privileged definitions, so this author wrote another revision.
    inputs.remove(&Input::Definition(component.name.clone()));
    inputs
        .iter()
        .try_for_each(|input| check_input(definitions, component, input))
}

/// Whether a source may deliver events, which also reach instances that started before a merge.
pub(crate) fn may_deliver(definitions: &Definitions, source: &Source) -> bool {
    if let Some(dependency) = source.dependency()
        && let Some(guarded) = definitions.component(&source.component)
        && guarded.value.privilege().is_some()
    {
        let inputs = Change::new(definitions, &Principal::System).dependency_inputs(&dependency);
        if inputs
            .iter()
            .any(|input| check_input(definitions, &guarded.value, input).is_err())
        {
            return false;
        }
    }
    let author = definitions.authors.of(&Input::Source(source.name.clone()));
    author.is_none_or(|_| {
        receivers(source)
            .into_iter()
            .filter_map(|name| definitions.component(&name))
            .all(|entry| entry.value.privilege().is_none())
    })
}

/// The parts of a definition that keep their author when a token changes the rest.
pub(super) fn grants(component: &Component) -> impl Iterator<Item = Input> {
    let calls =
        callees(component).map(|callee| Input::Call(component.name.clone(), callee.clone()));
    let aliases = component.network_aliases.iter();
    calls.chain(aliases.map(|alias| Input::Alias(component.name.clone(), alias.clone())))
}

fn check_author(component: &Component, input: &Input, author: &Token) -> Result<(), Denied> {
    let Some(privilege) = component.privilege() else {
        return Ok(());
    };
    let what = if *input == Input::Definition(component.name.clone()) {
        "its stored definition".to_owned()
    } else {
        input.name()
    };
    Err(Denied {
        message: format!(
            "component {} may not use {what}, which was written by token {} (not an admin): only an admin may control a component with a restricted option ({privilege})",
            component.name, author.name
        ),
        hint: input.remedy(),
    })
}

impl<'a> Change<'a> {
    /// The author of an input that this change writes.
    fn author(&self, input: &Input) -> Option<&'a Token> {
        match self.principal {
            Principal::System => self.before.authors.of(input),
            Principal::Admin => None,
            Principal::Token(token) => Some(token),
            Principal::Rollback(authors) | Principal::Derived(authors) => {
                authors.get(&input.name())
            }
        }
    }

    /// The new authors of the inputs that this change writes. `None` means trusted or removed.
    pub(super) fn authors(&self) -> BTreeMap<Input, Option<&'a Token>> {
        let settings = self
            .settings
            .iter()
            .map(|(key, exists)| (Input::Setting(key.clone()), *exists));
        let sources = self
            .sources
            .iter()
            .map(|(name, new)| (Input::Source(name.clone()), new.is_some()));
        let mut authors = BTreeMap::new();
        for (input, exists) in settings.chain(sources) {
            let author = self.author(&input).filter(|_| exists);
            authors.insert(input, author);
        }
        for (name, new) in &self.components {
            self.add_component_authors(name, new.as_ref(), &mut authors);
        }
        for (name, volume) in &self.declared {
            if let Some(token) = self.before.authors.of(&Input::Definition(name.clone())) {
                authors.insert(Input::Volume(volume.clone()), Some(token));
            }
        }
        if let Principal::Token(token) = self.principal {
            authors.extend(
                self.filled
                    .iter()
                    .map(|volume| (Input::Volume(volume.clone()), Some(token))),
            );
        }
        authors
    }

    fn add_component_authors(
        &self,
        name: &ComponentName,
        new: Option<&Component>,
        authors: &mut BTreeMap<Input, Option<&'a Token>>,
    ) {
        let (definition, revisions) = (
            Input::Definition(name.clone()),
            Input::Revisions(name.clone()),
        );
        let mut author = new.and_then(|_| self.author(&definition));
        if *self.principal == Principal::System
            && let Some(new) = new
        {
            // An automatic rollback may restore a token's revision, which is never privileged.
            let earlier = self
                .before
                .authors
                .of(&revisions)
                .filter(|_| new.privilege().is_none());
            author = author.or(earlier);
        }
        authors.insert(definition, author);
        if author.is_some() || new.is_none() {
            authors.insert(revisions, author);
        }
        let [had, has] =
            [self.old(name), new].map(|one| BTreeSet::from_iter(one.into_iter().flat_map(grants)));
        for grant in had.union(&has) {
            if author.is_none() || !has.contains(grant) {
                authors.insert(grant.clone(), None);
            } else if matches!(
                self.principal,
                Principal::Rollback(_) | Principal::Derived(_)
            ) {
                authors.insert(grant.clone(), self.author(grant));
            } else if !had.contains(grant) {
                authors.insert(grant.clone(), author);
            }
        }
        if let Some(new) = new.filter(|_| author.is_some()) {
            authors.extend(
                new.writable_volumes()
                    .into_iter()
                    .map(|volume| (Input::Volume(volume), author)),
            );
        }
    }

    /// The component that an input is removed with.
    pub(super) fn component_of(&self, input: &Input) -> Option<ComponentName> {
        match input {
            Input::Definition(name)
            | Input::Revisions(name)
            | Input::Call(name, _)
            | Input::Alias(name, _) => Some(name.clone()),
            Input::Setting(key) => key.component.clone(),
            Input::Source(name) => Some(self.sources.get(name)?.as_ref()?.component.clone()),
            Input::Volume(_) => None,
        }
    }

    /// The settings that a component and its sources read after the change.
    pub(super) fn setting_inputs(&self, component: &Component) -> BTreeSet<Input> {
        let name = &component.name;
        let written = self
            .settings
            .keys()
            .filter(|key| key.component.as_ref() == Some(name));
        let own = self
            .before
            .settings
            .own(name)
            .chain(written.map(|key| &key.name));
        let own = own
            .map(|setting| self.resolve(name, setting))
            .filter(|key| key.component.is_some());
        let sources = self
            .all_sources()
            .filter(|source| source.component == *name);
        let named = component
            .cfg
            .iter()
            .map(|one| &one.name)
            .chain(sources.flat_map(|source| source.credentials()));
        named
            .map(|setting| self.resolve(name, setting))
            .chain(own)
            .map(Input::Setting)
            .collect()
    }

    /// The inputs of a [`Source::dependency`], which control the events that the source delivers.
    fn dependency_inputs(&self, name: &ComponentName) -> BTreeSet<Input> {
        let mut inputs = BTreeSet::from([Input::Definition(name.clone())]);
        if let Some(dependency) = self.all_components().find(|one| one.name == *name) {
            inputs.extend(self.own_inputs(dependency));
        }
        inputs
    }

    /// All inputs of a component after the change.
    fn inputs(&self, component: &Component) -> BTreeSet<Input> {
        let mut inputs = self.own_inputs(component);
        let sources = self
            .all_sources()
            .filter(|source| source.component == component.name);
        for dependency in sources.filter_map(Source::dependency) {
            inputs.extend(self.dependency_inputs(&dependency));
        }
        inputs
    }

    fn own_inputs(&self, component: &Component) -> BTreeSet<Input> {
        let name = &component.name;
        let mut inputs = self.setting_inputs(component);
        inputs.insert(Input::Definition(name.clone()));
        let sources = self
            .all_sources()
            .filter(|source| receivers(source).contains(name));
        inputs.extend(sources.map(|source| Input::Source(source.name.clone())));
        for volume in self.volumes(component) {
            // Whoever controls a writer of the volume controls its data.
            for writer in self
                .all_components()
                .filter(|one| one.writable_volumes().contains(&volume))
            {
                inputs.insert(Input::Definition(writer.name.clone()));
                inputs.extend(self.setting_inputs(writer));
            }
            inputs.insert(Input::Volume(volume));
        }
        // A call runs a job or function with input that the caller chooses.
        if matches!(component.kind, Kind::Job | Kind::Function) {
            let callers = self
                .all_components()
                .filter(|one| callees(one).any(|callee| callee == name));
            inputs.extend(callers.map(|caller| Input::Call(caller.name.clone(), name.clone())));
        }
        inputs
    }

    pub(super) fn check_inputs(&self) -> Result<(), Denied> {
        let (written, stored) = (self.authors(), &self.before.authors);
        let tokens = || {
            written
                .values()
                .flatten()
                .copied()
                .chain(stored.0.values().map(|author| &author.token))
        };
        if (written.is_empty() && self.declared.is_empty()) || tokens().next().is_none() {
            return Ok(());
        }
        let unchanged = Self::new(self.before, self.principal);
        for component in self
            .all_components()
            .filter(|one| one.privilege().is_some())
        {
            for input in self.inputs(component) {
                let author = written
                    .get(&input)
                    .copied()
                    .unwrap_or_else(|| stored.of(&input));
                let Some(Err(denied)) =
                    author.map(|author| check_author(component, &input, author))
                else {
                    continue;
                };
                if let Principal::Token(token) = self.principal
                    && written.contains_key(&input)
                {
                    return token.require_unprivileged(
                        &format!("change {}, which is used by", input.name()),
                        component,
                    );
                }
                // A violation that a merge caused must not block other edits, or its own repair.
                let existed = self.old(&component.name).is_some_and(|old| {
                    check_input(self.before, old, &input).is_err()
                        && unchanged.inputs(old).contains(&input)
                });
                if !existed {
                    return Err(denied);
                }
            }
        }
        Ok(())
    }
}
