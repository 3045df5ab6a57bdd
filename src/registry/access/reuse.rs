//! An admin vouches only for what the request contains. A patch or an undo also writes stored
//! inputs, which keep their authors.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::inputs::grants;
use super::{Authors, Principal};
use crate::model::Component;
use crate::model::cfg::CfgKey;
use crate::registry::rows::authors::{AuthorRows, Input};
use crate::registry::rows::releases::ProjectSnapshot;

impl Principal {
    pub(crate) fn is_admin(&self) -> bool {
        matches!(self, Self::Admin | Self::Derived(_))
    }

    /// The principal of an edit that reuses the inputs of `authors`.
    pub(crate) fn reusing(&self, authors: &Authors) -> Self {
        if *self == Self::Admin && !authors.is_empty() {
            return Self::Derived(authors.clone());
        }
        self.clone()
    }
}

/// The inputs that a definition consists of.
fn parts(component: &Component) -> impl Iterator<Item = Input> {
    grants(component).chain([Input::Definition(component.name.clone())])
}

impl AuthorRows {
    pub(crate) fn of_all(&self, inputs: impl IntoIterator<Item = Input>) -> Authors {
        inputs
            .into_iter()
            .filter_map(|input| Some((input.name(), self.of(&input)?.clone())))
            .collect()
    }

    /// The authors of the current definition.
    pub(crate) fn of_definition(&self, current: &Component) -> Authors {
        let mut authors = self.of_all(parts(current));
        // The row of a token whose definition lost a merge remains.
        authors.retain(|_, _| current.privilege().is_none());
        authors
    }

    /// The possible authors of an earlier revision. Revisions do not record theirs, so once a token
    /// has written one, only the privileged ones are known to be an admin's.
    pub(crate) fn of_revision(&self, earlier: &Component, current: &Component) -> Authors {
        let token = self.of(&Input::Revisions(earlier.name.clone()));
        let Some(token) = token.filter(|_| earlier.privilege().is_none()) else {
            return Authors::new();
        };
        let is_granted = |input: &Input| {
            matches!(input, Input::Call(..) | Input::Alias(..))
                && self.of(input).is_none()
                && parts(current).any(|one| one == *input)
        };
        parts(earlier)
            .filter(|input| !is_granted(input))
            .map(|input| (input.name(), token.clone()))
            .collect()
    }
}

impl ProjectSnapshot {
    /// The authors that the writer stored with this snapshot.
    pub(crate) fn authors(&self) -> Authors {
        match &self.principal {
            Principal::Rollback(authors) | Principal::Derived(authors) => authors.clone(),
            Principal::System | Principal::Admin | Principal::Token(_) => Authors::new(),
        }
    }

    /// The authors of the project's inputs after this target was applied to `before`.
    pub(crate) fn authors_after(&self, before: &Self) -> Authors {
        let (mut authors, old) = (before.authors(), before.values());
        for (input, value) in self.values() {
            if let Principal::Token(token) = &self.principal {
                if old.get(&input) != Some(&value) {
                    authors.insert(input.name(), token.clone());
                }
            } else {
                authors.remove(&input.name());
            }
        }
        authors.extend(self.authors());
        authors
    }

    /// The inputs in this snapshot, with values that show whether a release changed them.
    fn values(&self) -> BTreeMap<Input, Value> {
        let mut values = BTreeMap::new();
        for (name, wanted) in &self.components {
            if let Ok(component) = Component::parse_stored(name, &wanted.doc, &[]) {
                // A token's target may include a privileged component, but never changes it.
                if matches!(self.principal, Principal::Token(_)) && component.privilege().is_some()
                {
                    continue;
                }
                values.extend(parts(&component).map(|input| (input, Value::Null)));
                values.insert(Input::Definition(name.clone()), component.to_doc());
            }
            for (setting, row) in &wanted.settings {
                let key = CfgKey::from_row_name(&format!("{name}/{setting}"));
                values.extend(key.map(|key| (Input::Setting(key), json!(row))));
            }
        }
        for (name, doc) in &self.sources {
            values.insert(Input::Source(name.clone()), doc.clone());
        }
        values
    }
}
