//! Registry rows that record the project of each volume, network and component name. They outlive
//! the project, like its data: a volume's snapshots, and a component's logs and image volumes.

use std::collections::BTreeMap;
use std::str::FromStr;

use maelstrom_base::id::ComponentName;
use maelstrom_crdt::{Kind, Register, Write};
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, json_row};
use crate::edit::{Edit, EditError, EditOutcome};

/// Something that belongs to a project.
///
/// Displays as the row name. That has one letter for the kind, because a volume's name can take all
/// the rest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Resource {
    #[strum(to_string = "v{0}")]
    Volume(String),
    #[strum(to_string = "n{0}")]
    Network(String),
    #[strum(to_string = "c{0}")]
    Name(ComponentName),
}

impl FromStr for Resource {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.split_at_checked(1) {
            Some(("v", name)) => Ok(Self::Volume(name.to_owned())),
            Some(("n", name)) => Ok(Self::Network(name.to_owned())),
            Some(("c", name)) => name.parse().map(Self::Name).map_err(drop),
            Some(_) | None => Err(()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub project: String,
    /// Whether a token without privileges, and no admin, asked for this volume.
    pub is_named_by_token: bool,
    /// The volume of another project from which this one was cloned, and may be refreshed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clone_of: Option<String>,
}

impl Owner {
    pub(crate) fn new(project: &str) -> Self {
        Self {
            project: project.to_owned(),
            is_named_by_token: false,
            clone_of: None,
        }
    }
}

#[derive(Debug, Default)]
pub struct OwnerRows(BTreeMap<Resource, Owner>);

impl Rows for OwnerRows {
    const KIND: Kind = Kind(48);
    type Name = Resource;
    type Value = Owner;
    type Stored = Owner;

    fn read(_: &Resource, register: &Register) -> Option<Owner> {
        super::decode_winner(register)
    }

    fn set(definitions: &mut Definitions, resource: Resource, owner: Option<Owner>) {
        super::set(&mut definitions.owners.0, resource, owner);
    }
}

impl OwnerRows {
    pub fn get(&self, resource: &Resource) -> Option<&Owner> {
        self.0.get(resource)
    }

    pub fn of_volume(&self, name: &str) -> Option<&Owner> {
        self.get(&Resource::Volume(name.to_owned()))
    }
}

pub(crate) fn write(resource: &Resource, owner: Option<&Owner>) -> Result<Write, EditError> {
    OwnerRows::write(resource, owner.map(json_row))
}

/// Gives a new volume, which will be filled with the data of `source`, the owner of that data.
pub fn inherit(volume: String, source: String) -> Edit {
    Edit::new(move |definitions, _| {
        if definitions.has_data(&volume) || !definitions.users(&volume).is_empty() {
            return Ok(EditOutcome::default());
        }

        // An image volume has no row.
        let project = match definitions.owners.of_volume(&source) {
            Some(owner) => Some(&*owner.project),
            None => definitions.volume_owners(&source).pop_first(),
        };
        let owner = project.map(Owner::new);
        let written = write(&Resource::Volume(volume), owner.as_ref())?;
        Ok(EditOutcome::of([written]))
    })
}
