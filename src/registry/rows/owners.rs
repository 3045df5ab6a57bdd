//! The owners of volumes, hosts and ports that a token claimed, and of cloned volumes. Ownership
//! persists while a resource is unused. A resource without a row belongs to its current users.

use std::collections::{BTreeMap, BTreeSet};

use super::authors::{Author, AuthorRows, Input};
use super::{Definitions, Rows, decode_siblings, json_row};
use crate::base::id::ComponentName;
use crate::crdt::{Kind, Register};
use crate::registry::edit::{Edit, EditOutcome};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    Volume(String),
    Host(String),
    Port(u16),
}

impl Resource {
    /// The row name, which is also shown in errors.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Volume(name) => format!("volume {name}"),
            Self::Host(name) => format!("host {name}"),
            Self::Port(port) => format!("port {port}"),
        }
    }
}

/// Owning components by [`Resource::name`].
#[derive(Debug, Default)]
pub(crate) struct OwnerRows(BTreeMap<String, BTreeSet<ComponentName>>);

impl Rows for OwnerRows {
    const KIND: Kind = Kind(34);
    type Name = String;
    type Value = BTreeSet<ComponentName>;

    fn read(_: &String, register: &Register) -> Option<Self::Value> {
        decode_siblings::<Self::Value>(register).reduce(|all, one| &all | &one)
    }

    fn set(definitions: &mut Definitions, name: String, owners: Option<Self::Value>) {
        super::set(&mut definitions.owners.0, name, owners);
    }
}

impl OwnerRows {
    pub(crate) fn of(&self, resource: &Resource) -> BTreeSet<ComponentName> {
        self.0.get(&resource.name()).cloned().unwrap_or_default()
    }

    /// The rows that are released with a component. Volumes are not, because their data remains.
    pub(crate) fn addresses_of(&self, component: &ComponentName) -> impl Iterator<Item = &String> {
        let owned = self
            .0
            .iter()
            .filter(move |(_, owners)| owners.iter().eq([component]));
        owned
            .map(|(name, _)| name)
            .filter(|name| !name.starts_with("volume "))
    }
}

/// Announces a restore into `volume`, before any data is written.
pub(crate) fn fill_volume(volume: String) -> Edit {
    Edit::new(|_, _| {
        Ok(EditOutcome {
            filled_volume: Some(volume),
            ..EditOutcome::default()
        })
    })
}

/// Like [`fill_volume`] for a clone, which inherits the author and the `owners` of its source.
pub(crate) fn clone_volume(
    source: String,
    volume: String,
    owners: BTreeSet<ComponentName>,
) -> Edit {
    Edit::new(move |definitions, at| {
        let resource = Resource::Volume(volume.clone());
        let owners = &owners | &definitions.owners.of(&resource);
        let mut writes = vec![OwnerRows::write(&resource.name(), Some(json_row(&owners)))?];
        if let Some(token) = definitions.authors.of(&Input::Volume(source)).cloned() {
            let row = json_row(&Author {
                token,
                component: None,
                at,
            });
            writes.push(AuthorRows::write(
                &Input::Volume(volume.clone()).name(),
                Some(row),
            )?);
        }
        Ok(EditOutcome {
            filled_volume: Some(volume),
            ..EditOutcome::of(writes)
        })
    })
}

/// Releases the name of a deleted volume.
pub(crate) fn release_volume(volume: &str) -> Edit {
    let name = Resource::Volume(volume.to_owned()).name();
    Edit::new(move |definitions, _| {
        let write = definitions
            .owners
            .0
            .get(&name)
            .map(|_| OwnerRows::write(&name, None));
        Ok(EditOutcome::of(write.transpose()?))
    })
}
