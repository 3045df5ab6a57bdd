//! Encrypts and decrypts the variables and headers inside definitions. `model::encrypted` has their form.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maelstrom_crdt::{Key, Kind, PutError};
use maelstrom_model::Component;
use maelstrom_model::encrypted::{self, Holder, MASK};
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_registry::secrets::{SecretError, row_of};

use crate::Catalog;

/// The associated data of a value. That of a header names no source, because a renamed schedule is
/// recognized by its equal definition.
fn binding(holder: &Holder) -> Result<Key, EditError> {
    let key = match holder {
        Holder::Component(name) => Key::new(Kind::COMPONENT, name.as_str()),
        Holder::Source(_) => Key::new(Kind::SOURCE, "headers"),
    };
    Ok(key.map_err(PutError::from)?)
}

fn unusable(holder: &Holder, name: &str, error: &SecretError) -> EditError {
    EditError::Rejected(format!("the value of {name} in {holder} {error}"))
}

impl Catalog {
    /// Encrypts a value. Equal arguments give equal results, until the cluster key is rotated.
    ///
    /// # Errors
    /// No key can be derived.
    pub fn encrypt_value(
        &self,
        holder: &Holder,
        name: &str,
        value: &str,
    ) -> Result<String, EditError> {
        let sealed = self
            .cluster_key
            .seal_repeatably(&binding(holder)?, name, value.as_bytes())
            .map_err(|error| unusable(holder, name, &error))?;
        Ok(encrypted::from_ciphertext(&sealed))
    }

    /// The text of a value, whether or not it is encrypted.
    fn plaintext(&self, holder: &Holder, name: &str, value: &str) -> Result<String, EditError> {
        let Some(ciphertext) = encrypted::ciphertext(value) else {
            return Ok(value.to_owned());
        };
        self.cluster_key
            .decrypt(&binding(holder)?, &row_of(ciphertext))
            .and_then(|bytes| String::from_utf8(bytes).map_err(|_| SecretError::Damaged))
            .map_err(|error| unusable(holder, name, &error))
    }

    /// Decrypts the variables or headers of a definition in place.
    ///
    /// # Errors
    /// A value is corrupt.
    pub fn decrypt_values<'a>(
        &self,
        holder: &Holder,
        values: impl IntoIterator<Item = (&'a String, &'a mut String)>,
    ) -> Result<(), EditError> {
        for (name, value) in values {
            *value = self.plaintext(holder, name, value)?;
        }
        Ok(())
    }

    /// Returns the component with its variables decrypted for the runtime.
    pub(crate) fn with_variables(
        &self,
        mut component: Arc<Component>,
    ) -> Result<Arc<Component>, EditError> {
        let is_encrypted = |value: &String| encrypted::ciphertext(value).is_some();
        if component.env.values().any(is_encrypted) {
            let holder = Holder::Component(component.name.clone());
            self.decrypt_values(&holder, &mut Arc::make_mut(&mut component).env)?;
        }
        Ok(component)
    }

    /// A copy of `state` that does not depend on which of its values are encrypted.
    pub fn decrypted_state(&self, state: &ProjectState) -> ProjectState {
        let mut state = state.clone();
        for (holder, doc) in state.documents_mut() {
            // A corrupt value must not prevent the release that replaces it.
            let _ = self.decrypt_values(&holder, encrypted::values_mut(doc));
        }
        state
    }

    /// Gives the values of a new definition the form in which they are stored. One that is masked or
    /// unchanged keeps its current form, so that it replaces no instance. Of the others, those in `names`
    /// are encrypted. Returns whether there were any.
    ///
    /// # Errors
    /// A mask stands for no stored value, or a ciphertext is not this definition's.
    pub fn store_values<'a>(
        &self,
        holder: &Holder,
        values: impl IntoIterator<Item = (&'a String, &'a mut String)>,
        names: &BTreeSet<String>,
    ) -> Result<bool, EditError> {
        let current = self.stored_values(holder);
        let mut has_encrypted = false;
        for (name, value) in values {
            let given = self.plaintext(holder, name, value)?;
            let is_same = |stored: &&String| {
                let is_masked = given == MASK && encrypted::ciphertext(stored).is_some();
                let text = self.plaintext(holder, name, stored);
                is_masked || text.is_ok_and(|text| text == given)
            };

            if let Some(stored) = current.get(name).filter(is_same) {
                value.clone_from(stored);
            } else if given == MASK {
                return Err(EditError::Rejected(format!(
                    "`{MASK}` keeps a stored value, but {holder} has none for {name}; give the value itself"
                )));
            } else if names.contains(name) && encrypted::is_exposed(name, value) {
                *value = self.encrypt_value(holder, name, value)?;
                has_encrypted = true;
            }
        }
        Ok(has_encrypted)
    }

    /// The names of a definition's values that are encrypted under an expired cluster secret.
    pub fn exposed_values(&self, holder: &Holder) -> Vec<String> {
        let is_exposed = |value: &str| {
            let both = binding(holder).ok().zip(encrypted::ciphertext(value));
            both.is_some_and(|(key, sealed)| self.cluster_key.is_exposed(&key, &row_of(sealed)))
        };
        let all = self.stored_values(holder).into_iter();
        all.filter_map(|(name, value)| is_exposed(&value).then_some(name))
            .collect()
    }

    fn stored_values(&self, holder: &Holder) -> BTreeMap<String, String> {
        let definitions = self.read();
        let values = match holder {
            Holder::Component(name) => definitions.component(name).map(|it| &it.value.env),
            Holder::Source(name) => definitions
                .sources
                .get(name)
                .and_then(|it| it.value.request_headers()),
        };
        values.cloned().unwrap_or_default()
    }
}
