//! The names of node binding rows.

use std::str::FromStr;

use maelstrom_base::id::{ComponentName, NameError};

/// Whose volumes a row locates. A component's name has no `/`, so the three cannot collide.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum BindingName {
    /// `COMPONENT`: those that the component mounts.
    #[strum(to_string = "{0}")]
    Own(ComponentName),
    /// `COMPONENT/HASH`: some that it no longer mounts.
    #[strum(to_string = "{0}/{1}")]
    Former(ComponentName, String),
    /// `/HASH`: a restored one that no component's binding lists, such as a clone.
    #[strum(to_string = "/{0}")]
    Unattached(String),
}

impl BindingName {
    /// The component whose binding this is.
    pub fn owner(&self) -> Option<&ComponentName> {
        match self {
            Self::Own(name) => Some(name),
            Self::Former(..) | Self::Unattached(_) => None,
        }
    }

    /// The component that mounts the volumes, or once did.
    pub fn user(&self) -> Option<&str> {
        match self {
            Self::Own(name) => maelstrom_migrations::binding_user(name.as_str()),
            Self::Former(name, _) => Some(name.as_str()),
            Self::Unattached(_) => None,
        }
    }
}

impl From<&ComponentName> for BindingName {
    fn from(name: &ComponentName) -> Self {
        Self::Own(name.clone())
    }
}

impl FromStr for BindingName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        match text.split_once('/') {
            None => text.parse().map(Self::Own),
            Some(("", hash)) => Ok(Self::Unattached(hash.to_owned())),
            Some((name, hash)) => Ok(Self::Former(name.parse()?, hash.to_owned())),
        }
    }
}
