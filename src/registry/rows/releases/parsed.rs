//! Remembers the parsed definitions of open releases. A release reads all of them several times a second,
//! and each lists all other services of its project, so parsing them anew would dominate a large deploy.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use maelstrom_base::id::ComponentName;
use maelstrom_model::{Component, ValidationErrors};
use serde_json::Value;

use crate::rows::{Definitions, Entry};

/// The documents kept for each component: those before and after a release.
const VERSIONS_MAX: usize = 2;

#[derive(Debug, Default)]
pub struct ParsedDefinitions(Mutex<BTreeMap<ComponentName, Vec<Parsed>>>);

#[derive(Debug)]
struct Parsed {
    doc: Value,
    component: Arc<Component>,
    comparison: Option<Comparison>,
}

/// Whether a document differs from the definition that was current when they were last compared.
#[derive(Debug)]
struct Comparison {
    current: Weak<Entry<Component>>,
    is_undo: bool,
    differs: bool,
}

impl ParsedDefinitions {
    /// Forgets a component, whose documents would now parse differently.
    pub(in crate::rows) fn forget(&self, name: &ComponentName) {
        self.lock().remove(name);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ComponentName, Vec<Parsed>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(
        &self,
        name: &ComponentName,
        doc: &Value,
        read: impl FnOnce(&mut Parsed) -> T,
    ) -> Option<T> {
        let mut all = self.lock();
        all.get_mut(name)?
            .iter_mut()
            .find(|it| it.doc == *doc)
            .map(read)
    }
}

impl Definitions {
    /// Parses a stored document of a component.
    pub(in crate::rows) fn parse(
        &self,
        name: &ComponentName,
        doc: &Value,
    ) -> Result<Arc<Component>, ValidationErrors> {
        if let Some(known) = self.parsed.with(name, doc, |it| Arc::clone(&it.component)) {
            return Ok(known);
        }

        let component = Arc::new(Component::parse_stored(
            name,
            doc,
            self.image_volumes.of(name),
        )?);
        // The end of a release frees the memory, so nothing is kept outside one.
        if self.projects.open().next().is_some() {
            let mut all = self.parsed.lock();
            let versions = all.entry(name.clone()).or_default();
            versions.truncate(VERSIONS_MAX - 1);
            let parsed = Parsed {
                doc: doc.clone(),
                component: Arc::clone(&component),
                comparison: None,
            };
            versions.insert(0, parsed);
        }
        Ok(component)
    }

    /// The result of `compare`, unless that is known for this document and `current` definition.
    pub(super) fn compare_once(
        &self,
        current: &Arc<Entry<Component>>,
        doc: &Value,
        is_undo: bool,
        compare: impl FnOnce() -> bool,
    ) -> bool {
        let name = &current.value.name;
        let current = Arc::downgrade(current);
        let known = self.parsed.with(name, doc, |parsed| {
            let last = parsed.comparison.as_ref()?;
            (last.current.ptr_eq(&current) && last.is_undo == is_undo).then_some(last.differs)
        });
        if let Some(Some(differs)) = known {
            return differs;
        }

        let differs = compare();
        let comparison = Comparison {
            current,
            is_undo,
            differs,
        };
        self.parsed
            .with(name, doc, |it| it.comparison = Some(comparison));
        differs
    }
}
