//! Image registry passwords. Stored encrypted in definitions, and hence in revisions and releases.

use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::{Key, PutError};
use maelstrom_model::Component;
use maelstrom_model::component::{Credentials, Image, Workload};
use maelstrom_model::image::ImageRef;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::components::ComponentRows;
use maelstrom_registry::secrets::row_of;

use crate::Catalog;

/// Prefix that distinguishes an encrypted password from the plaintext that a client submits.
const SEALED: &str = "sealed:";

fn login(component: &Component) -> Option<&Credentials> {
    match &component.workload {
        Workload::Image(image) => image.credentials.as_ref(),
        Workload::Command(_) => None,
    }
}

/// The associated data of an encrypted password, which binds it to a component and an image
/// registry.
fn binding(name: &ComponentName, reference: &str) -> Result<Key, EditError> {
    let parsed = ImageRef::parse(reference).ok();
    let registry = parsed.and_then(|parsed| parsed.listed().registry);
    let name = format!("{name}@{}", registry.unwrap_or_default());
    Ok(Key::new(ComponentRows::KIND, &name).map_err(PutError::from)?)
}

impl Catalog {
    /// Encrypts a new definition's password. An unchanged password reuses its ciphertext to keep
    /// the definition identical. A new one gets the same in a plan and in its confirmation.
    ///
    /// # Errors
    /// The stored password belongs to another registry, or the system RNG failed.
    pub fn seal_login(&self, new: &mut Component) -> Result<(), EditError> {
        let (
            name,
            Workload::Image(Image {
                credentials: Some(given),
                reference,
                ..
            }),
        ) = (&new.name, &mut new.workload)
        else {
            return Ok(());
        };

        let key = binding(name, reference)?;
        let plain = if given.password.starts_with(SEALED) {
            self.password(&key, &given.password).ok_or_else(|| {
                EditError::Rejected(format!(
                    "no registry password (`credentials.password`) is stored for image {reference}; provide \
                     credentials for that registry, or remove the `credentials` field"
                ))
            })?
        } else {
            given.password.clone()
        };

        let stored = self
            .read()
            .component(name)
            .and_then(|entry| Some(login(&entry.value)?.password.clone()));
        given.password =
            match stored.filter(|stored| self.password(&key, stored).as_ref() == Some(&plain)) {
                Some(stored) => stored,
                None => {
                    let sealed = self
                        .cluster_key
                        .seal_repeatably(&key, "password", plain.as_bytes())
                        .map_err(|error| {
                            EditError::Rejected(format!("credentials.password {error}"))
                        })?;
                    format!("{SEALED}{sealed}")
                }
            };
        Ok(())
    }

    /// Decrypts the password of an image of this component. Drops credentials that were stored for
    /// another registry.
    pub(crate) fn unseal_login(&self, name: &ComponentName, image: &mut Image) {
        if let Some(login) = &mut image.credentials
            && login.password.starts_with(SEALED)
        {
            let key = binding(name, &image.reference).ok();
            match key.and_then(|key| self.password(&key, &login.password)) {
                Some(plain) => login.password = plain,
                None => image.credentials = None,
            }
        }
    }

    /// Returns the component with its registry password decrypted for the runtime.
    pub fn with_login(&self, mut component: Arc<Component>) -> Arc<Component> {
        if login(&component).is_some()
            && let Component {
                name,
                workload: Workload::Image(image),
                ..
            } = Arc::make_mut(&mut component)
        {
            self.unseal_login(name, image);
        }
        component
    }

    /// Whether the component's image registry password is encrypted under an expired cluster
    /// secret.
    pub fn is_login_exposed(&self, component: &Component) -> bool {
        let sealed = login(component).and_then(|login| login.password.strip_prefix(SEALED));
        let Workload::Image(image) = &component.workload else {
            return false;
        };
        let both = binding(&component.name, &image.reference).ok().zip(sealed);
        both.is_some_and(|(row_key, sealed)| self.cluster_key.is_exposed(&row_key, &row_of(sealed)))
    }

    /// Decrypts a registry password. `None` unless `text` was encrypted for this [`binding`].
    fn password(&self, key: &Key, text: &str) -> Option<String> {
        let row = row_of(text.strip_prefix(SEALED)?);
        let plain = self.cluster_key.decrypt(key, &row);
        String::from_utf8(plain.ok()?).ok()
    }
}
