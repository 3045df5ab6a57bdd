//! Image registry passwords. Stored encrypted in definitions, and hence in revisions and releases.

use std::sync::Arc;

use super::catalog::Catalog;
use super::edit::EditError;
use super::rows::Rows as _;
use super::rows::components::ComponentRows;
use super::secrets::row_of;
use crate::base::id::ComponentName;
use crate::model::Component;
use crate::model::component::{Credentials, Image, Workload};

/// Prefix that distinguishes an encrypted password from the plaintext that a client submits.
const SEALED: &str = "sealed:";

fn login(component: &Component) -> Option<&Credentials> {
    match &component.workload {
        Workload::Image(image) => image.credentials.as_ref(),
        Workload::Command(_) => None,
    }
}

impl Catalog {
    /// Encrypts a new definition's password. An unchanged password reuses its ciphertext to keep
    /// the definition identical.
    ///
    /// # Errors
    /// The system RNG failed.
    pub(crate) fn seal_login(&self, new: &mut Component) -> Result<(), EditError> {
        let (
            name,
            Workload::Image(Image {
                credentials: Some(given),
                ..
            }),
        ) = (&new.name, &mut new.workload)
        else {
            return Ok(());
        };
        let plain = self
            .password(name, &given.password)
            .unwrap_or_else(|| given.password.clone());
        let stored = self
            .read()
            .component(name)
            .and_then(|one| Some(login(&one.value)?.password.clone()));
        given.password =
            match stored.filter(|stored| self.password(name, stored).as_ref() == Some(&plain)) {
                Some(stored) => stored,
                None => {
                    let sealed = self
                        .cluster_key
                        .seal(&ComponentRows::key(name)?, plain.as_bytes());
                    let sealed = sealed.map_err(|error| {
                        EditError::Rejected(format!("credentials.password {error}"))
                    })?;
                    format!("{SEALED}{sealed}")
                }
            };
        Ok(())
    }

    /// Decrypts the password of an image of this component.
    pub(crate) fn unseal_login(&self, name: &ComponentName, image: &mut Image) {
        if let Some(login) = &mut image.credentials
            && let Some(plain) = self.password(name, &login.password)
        {
            login.password = plain;
        }
    }

    /// Returns the component with its registry password decrypted for the runtime.
    pub(crate) fn with_login(&self, mut component: Arc<Component>) -> Arc<Component> {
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
    pub(crate) fn is_login_exposed(&self, component: &Component) -> bool {
        let sealed = login(component).and_then(|login| login.password.strip_prefix(SEALED));
        let both = ComponentRows::key(&component.name).ok().zip(sealed);
        both.is_some_and(|(row_key, sealed)| self.cluster_key.is_exposed(&row_key, &row_of(sealed)))
    }

    /// Decrypts a registry password. `None` unless `text` was encrypted for this component.
    fn password(&self, name: &ComponentName, text: &str) -> Option<String> {
        let row = row_of(text.strip_prefix(SEALED)?);
        let plain = self
            .cluster_key
            .decrypt(&ComponentRows::key(name).ok()?, &row);
        String::from_utf8(plain.ok()?).ok()
    }
}
